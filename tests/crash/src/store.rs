//! Plugs the checkpoint store into the crash explorer.
//!
//! The workload writes checkpoints, receives them block by block, installs and prunes them. A
//! recovery must return every installed checkpoint, and may return the one that was being
//! installed.

use crate::disk::CrashModel;
use crate::explore::{Budget, Durable, Statistics, Subject, medium, record};
use crate::mutants::{Mutants, Reorder, Verdict, try_all};
use crate::random::Random;
use crate::recorder::{Event, Recorder};
use parking_lot::Mutex;
use quorate_consensus::Slot;
use quorate_pmem_log::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, Checkpoint, CheckpointId, CheckpointReceiver,
    CheckpointStore, Profile, StorageBackend,
};
use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

/// Number of checkpoints to keep, including the fallback.
const KEEP: usize = 2;

/// A checkpoint store on one kind of medium.
#[derive(Clone, Copy, Debug)]
pub struct StoreSubject {
    profile: Profile,
    /// Sizes of the images: number of full blocks, and bytes in the last one.
    sizes: &'static [(u64, usize)],
}

impl StoreSubject {
    /// Persistent memory with 8-byte units.
    pub const PMEM: Self = Self {
        profile: Profile {
            kind: StorageBackend::Emulated,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        },
        sizes: &[(0, 100), (1, 1000), (2, 40), (1, 900), (0, 9), (3, 1)],
    };

    /// Disk with sectors. One image is large enough to be synced in the middle of a part.
    pub const FILE: Self = Self {
        profile: Profile {
            kind: StorageBackend::File,
            alignment: 4096,
            sync_thread: true,
            zero_fill: true,
        },
        sizes: &[(0, 100), (1, 1000), (2, 40), (17, 900), (0, 9), (3, 1)],
    };

    /// Crash model of this medium.
    #[must_use]
    pub fn crash_model(&self) -> CrashModel {
        match self.profile.kind {
            StorageBackend::File => CrashModel { unit: 512, open_persists: true },
            _ => CrashModel { unit: 8, open_persists: false },
        }
    }

    /// The image of the checkpoint at a slot. The contents depend on the slot in every place.
    fn image(&self, slot: Slot) -> Vec<u8> {
        let (blocks, rest) = self.sizes[slot.0 as usize / 10 % self.sizes.len()];
        let bytes = blocks as usize * BLOCK_PAYLOAD_BYTES + rest;
        let mut random = Random::new(slot.0);
        let mut image = Vec::with_capacity(bytes + 8);
        while image.len() < bytes {
            image.extend_from_slice(&random.next().to_le_bytes());
        }
        image.truncate(bytes);
        image
    }
}

fn id(slot: Slot) -> CheckpointId {
    CheckpointId { slot, digest: slot.0.wrapping_mul(0x9e37_79b9), cluster: 7 }
}

/// Current activity of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    /// Opening the store.
    #[default]
    Opening,
    /// Writing a local checkpoint.
    Writing,
    /// Receiving a checkpoint from a peer.
    Receiving,
    /// Resuming a partly received checkpoint.
    Resuming,
    /// Installing a checkpoint.
    Installing,
    /// Removing old checkpoints.
    Pruning,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Opening => "opening",
            Self::Writing => "writing",
            Self::Receiving => "receiving",
            Self::Resuming => "resuming",
            Self::Installing => "installing",
            Self::Pruning => "pruning",
        })
    }
}

/// Annotations of a run.
#[derive(Clone, Debug)]
pub enum Mark {
    /// A new activity starts.
    Phase(Phase),
    /// A checkpoint of this slot and number of blocks starts. A partial one of another slot is
    /// dropped.
    Begin(Slot, u64),
    /// Number of blocks accepted from a peer. They are not requested again.
    Taken(u64),
    /// The checkpoint is being installed. The log below this slot is unused afterwards.
    Install(Slot),
    /// The installation is complete.
    Installed,
    /// Result of a recovery: the installed checkpoints, and the slot and blocks of a partial one.
    Recovered(Vec<(Slot, Slot)>, Option<(Slot, u64)>),
}

/// Expected state of the store.
#[derive(Clone, Debug, Default)]
pub struct Model {
    phase: Phase,
    /// Installed checkpoints, each with the first slot of the log that is still used.
    installed: BTreeMap<Slot, Slot>,
    /// Checkpoint being written or received, with its total number of blocks.
    current: Option<(Slot, u64)>,
    /// Number of its blocks that must not be requested again.
    taken: u64,
    /// First used slot of the log, while the checkpoint is being installed.
    installing: Option<Slot>,
}

impl Model {
    /// Checkpoints that must exist: older ones may be pruned.
    fn needed(&self) -> Vec<Slot> {
        self.installed.keys().rev().take(KEEP).copied().collect()
    }

    fn check(&self, subject: &StoreSubject, store: &CheckpointStore) -> Result<(), String> {
        if !store.corrupted().is_empty() {
            return Err(format!("the crash corrupted checkpoints: {:?}", store.corrupted()));
        }

        // Every checkpoint has its complete image.
        let mut found = BTreeMap::new();
        for checkpoint in store.installed() {
            check_image(subject, store, checkpoint)?;
            found.insert(checkpoint.id.slot, checkpoint.log_from);
        }

        // All required checkpoints exist, and the only new one is the one being installed.
        let installing = self.current.map(|(slot, _)| slot).zip(self.installing);
        if let Some(lost) = self.needed().iter().find(|slot| !found.contains_key(slot)) {
            return Err(format!("the checkpoint at {lost} is missing: {found:?}"));
        }
        for (slot, log_from) in &found {
            let is_known = self.installed.get(slot) == Some(log_from);
            if !is_known && installing != Some((*slot, *log_from)) {
                return Err(format!("the checkpoint at {slot} with {log_from} was not installed"));
            }
        }

        let log_from = found.values().max().copied().unwrap_or_default();
        let before = self.installed.values().max().copied().unwrap_or_default();
        if store.log_from() != log_from || log_from < before {
            return Err(format!("the log is used from {}, not {before}", store.log_from()));
        }

        self.check_partial(store, &found)
    }

    /// Accepted blocks must not get lost unless the checkpoint was installed.
    fn check_partial(
        &self,
        store: &CheckpointStore,
        installed: &BTreeMap<Slot, Slot>,
    ) -> Result<(), String> {
        let Some((slot, _)) = self.current.filter(|(slot, _)| !installed.contains_key(slot)) else {
            return Ok(());
        };
        let partial = store.partial().filter(|(id, _)| id.slot == slot);
        let blocks = partial.map_or(0, |(_, blocks)| blocks);
        if blocks < self.taken {
            return Err(format!("{blocks} of {} accepted blocks are left", self.taken));
        }
        Ok(())
    }
}

/// Reads a checkpoint and compares it with the image of its slot.
fn check_image(
    subject: &StoreSubject,
    store: &CheckpointStore,
    checkpoint: &Checkpoint,
) -> Result<(), String> {
    let slot = checkpoint.id.slot;
    let mut reader = store.reader(checkpoint).map_err(|error| error.to_string())?;
    let mut image = Vec::new();
    reader.read_to_end(&mut image).map_err(|error| format!("slot {slot}: {error}"))?;

    if image != subject.image(slot) {
        return Err(format!("the checkpoint at {slot} has a wrong image"));
    }
    Ok(())
}

/// An open store with its expected state.
struct Run<'a> {
    subject: &'a StoreSubject,
    recorder: &'a Recorder<Mark>,
    model: Model,
    store: CheckpointStore,
}

/// Describes an unexpected error of a store on a healthy medium.
fn unexpected(error: impl fmt::Display) -> String {
    format!("unexpected error: {error}")
}

impl<'a> Run<'a> {
    fn open(
        subject: &'a StoreSubject,
        recorder: &'a Recorder<Mark>,
        model: &Model,
    ) -> Result<Self, String> {
        let before = model.clone();
        let mut model = model.clone();
        recorder.mark(Mark::Phase(Phase::Opening));
        model.observe(&Mark::Phase(Phase::Opening));

        let store = CheckpointStore::open(medium(recorder), KEEP)
            .map_err(|error| format!("cannot open the store: {error}"))?;
        before.check(subject, &store)?;

        let mut run = Self { subject, recorder, model, store };

        let found = run.store.installed().iter().map(|it| (it.id.slot, it.log_from)).collect();
        let partial = run.store.partial().map(|(id, blocks)| (id.slot, blocks));
        run.mark(Mark::Recovered(found, partial));

        Ok(run)
    }

    fn mark(&mut self, mark: Mark) {
        self.model.observe(&mark);
        self.recorder.mark(mark);
    }

    fn phase(&mut self, phase: Phase) {
        self.mark(Mark::Phase(phase));
    }

    fn begin(&mut self, slot: Slot, phase: Phase) {
        let blocks = self.subject.image(slot).len().div_ceil(BLOCK_PAYLOAD_BYTES).max(1);
        self.mark(Mark::Begin(slot, blocks as u64));
        self.phase(phase);
    }

    fn install(
        &mut self,
        finished: quorate_pmem_log::Finished,
        log_from: Slot,
    ) -> Result<(), String> {
        let log_from = log_from.max(self.store.log_from());
        self.mark(Mark::Install(log_from));
        self.phase(Phase::Installing);
        self.store.install(finished, log_from).map_err(unexpected)?;
        self.mark(Mark::Installed);
        self.phase(Phase::Pruning);
        self.store.prune(&[]).map_err(unexpected)
    }

    /// Writes and installs a local checkpoint.
    fn write(&mut self, slot: Slot) -> Result<(), String> {
        self.begin(slot, Phase::Writing);
        let mut writer = self.store.create(id(slot)).map_err(unexpected)?;
        for piece in self.subject.image(slot).chunks(40_000) {
            writer.write(piece).map_err(unexpected)?;
        }
        let finished = writer.finish().map_err(unexpected)?;
        self.install(finished, Slot::ZERO)
    }

    /// Receives the first `blocks` blocks of a peer's checkpoint, and installs it if it is
    /// complete.
    fn receive(&mut self, slot: Slot, blocks: u64) -> Result<(), String> {
        let resumed = self.store.partial().is_some_and(|(partial, _)| partial == id(slot));

        if resumed {
            self.phase(Phase::Resuming);
        } else {
            self.begin(slot, Phase::Receiving);
        }

        let mut receiver = self.store.receive(id(slot)).map_err(unexpected)?;
        if receiver.next() < self.model.taken {
            return Err(format!("block {} is requested again", receiver.next()));
        }

        self.take(&mut receiver, slot, blocks)?;
        if receiver.is_whole() {
            let finished = receiver.finish().map_err(unexpected)?;
            return self.install(finished, slot.next());
        }
        self.store.set_aside(&receiver);
        Ok(())
    }

    fn take(
        &mut self,
        receiver: &mut CheckpointReceiver,
        slot: Slot,
        blocks: u64,
    ) -> Result<(), String> {
        while !receiver.is_whole() && receiver.next() < blocks {
            let next = source(self.subject, slot, receiver.next())?;
            receiver.take(&next).map_err(unexpected)?;
            self.mark(Mark::Taken(receiver.next()));
        }
        Ok(())
    }

    /// Simulates a process crash and restart.
    fn reopen(&mut self) -> Result<(), String> {
        *self = Self::open(self.subject, self.recorder, &self.model)?;
        Ok(())
    }

    /// Completes a partial checkpoint, if there is one, and writes another.
    fn continue_work(&mut self) -> Result<(), String> {
        if let Some((partial, _)) = self.store.partial() {
            self.receive(partial.slot, u64::MAX)?;
        }
        let newest = self.store.installed().last().map_or(Slot::ZERO, |it| it.id.slot);
        self.write(Slot((newest.0 / 10 + 1) * 10))?;
        self.reopen()
    }
}

/// Up to two blocks of a checkpoint, as a peer sends them.
fn source(subject: &StoreSubject, slot: Slot, first: u64) -> Result<Vec<u8>, String> {
    /// Blocks by subject and slot, cached because thousands of images are recovered.
    static CACHE: Mutex<BTreeMap<(usize, u64), Vec<u8>>> = Mutex::new(BTreeMap::new());

    let mut cache = CACHE.lock();
    let key = (subject.profile.alignment as usize, slot.0);

    if let std::collections::btree_map::Entry::Vacant(entry) = cache.entry(key) {
        let recorder = Recorder::<()>::new(subject.profile, Default::default(), false);
        let mut store = CheckpointStore::open(medium(&recorder), KEEP).map_err(unexpected)?;
        let mut writer = store.create(id(slot)).map_err(unexpected)?;
        writer.write(&subject.image(slot)).map_err(unexpected)?;
        let finished = writer.finish().map_err(unexpected)?;
        let checkpoint = store.install(finished, Slot::ZERO).map_err(unexpected)?;
        entry.insert(store.blocks(&checkpoint, 0, usize::MAX).map_err(unexpected)?);
    }

    let whole = &cache[&key];
    let from = first as usize * BLOCK_BYTES;
    Ok(whole[from..whole.len().min(from + 2 * BLOCK_BYTES)].to_vec())
}

impl Model {
    fn observe(&mut self, mark: &Mark) {
        match mark {
            Mark::Phase(phase) => self.phase = *phase,
            Mark::Begin(slot, blocks) => {
                (self.current, self.taken, self.installing) = (Some((*slot, *blocks)), 0, None);
            }
            Mark::Taken(blocks) => self.taken = *blocks,
            Mark::Install(log_from) => self.installing = Some(*log_from),
            Mark::Installed => {
                if let (Some((slot, _)), Some(log_from)) = (self.current, self.installing) {
                    self.installed.insert(slot, log_from);
                }
                (self.current, self.taken, self.installing) = (None, 0, None);
            }
            Mark::Recovered(found, partial) => {
                self.installed = found.iter().copied().collect();
                self.installing = None;
                // Visible blocks may not be durable, so rely only on those that were accepted
                // before.
                let is_same = partial.map(|(slot, _)| slot) == self.current.map(|(slot, _)| slot);
                self.taken = if is_same { self.taken } else { 0 };
                let blocks = |slot| self.current.filter(|it| it.0 == slot).map_or(0, |it| it.1);
                self.current = partial.map(|(slot, _)| (slot, blocks(slot)));
            }
        }
    }
}

impl Subject for StoreSubject {
    type Mark = Mark;
    type Model = Model;

    fn profile(&self) -> Profile {
        self.profile
    }

    fn initial_model(&self) -> Model {
        Model::default()
    }

    fn observe(&self, model: &mut Model, mark: &Mark) -> bool {
        model.observe(mark);
        self.acknowledges(mark)
    }

    fn acknowledges(&self, mark: &Mark) -> bool {
        matches!(mark, Mark::Taken(_) | Mark::Installed | Mark::Recovered(..))
    }

    fn recover(
        &self,
        recorder: &Recorder<Mark>,
        model: &Model,
        continues: bool,
    ) -> Result<(), String> {
        let mut run = Run::open(self, recorder, model)?;
        if continues { run.continue_work() } else { Ok(()) }
    }

    fn site(&self, model: &Model, durable: &Durable<'_>) -> Option<String> {
        let phase = model.phase;
        Some(match *durable {
            // Only a wrong order persists a certificate under its final name.
            Durable::Persist { name, .. } if part(name).is_none() => {
                kind(name)?;
                "a certificate".to_owned()
            }
            Durable::Persist { name, .. } => {
                let part = part(name)?;
                let last = model.current.map_or(0, |(_, blocks)| blocks.max(1).ilog2());
                let which = if part == last { "the last part" } else { "an earlier part" };
                format!("{which}, {phase}")
            }
            Durable::Open { name } => format!("open {}", kind(name)?),
            Durable::Create { name } => format!("create {}", kind(name)?),
            Durable::Rename { from: "checkpoint.new", .. } => "rename a certificate".to_owned(),
            Durable::Rename { .. } => return None,
            Durable::Remove { name } => format!("remove {}, {phase}", kind(name)?),
        })
    }
}

fn part(name: &str) -> Option<u32> {
    let (_, part) = name.strip_prefix("checkpoint-")?.split_once('-')?;
    u32::from_str_radix(part, 16).ok()
}

fn kind(name: &str) -> Option<&'static str> {
    match name {
        "checkpoint.new" => Some("a new certificate"),
        _ if part(name).is_some() => Some("a part"),
        _ if name.starts_with("checkpoint-") => Some("a certificate"),
        _ => None,
    }
}

/// Runs a workload that covers every operation of the store. Returns its events.
///
/// # Errors
/// Fails if the store misbehaves without any crash.
pub fn workload(subject: &StoreSubject) -> Result<Vec<Event<Mark>>, String> {
    let (events, done) = record(subject.profile, |recorder| {
        let mut run = Run::open(subject, recorder, &Model::default())?;
        run.write(Slot(10))?;
        run.write(Slot(20))?;
        run.write(Slot(30))?;
        run.reopen()?;
        // A peer's checkpoint, received across a restart.
        run.receive(Slot(50), 2)?;
        run.reopen()?;
        run.receive(Slot(50), u64::MAX)?;
        // A partial checkpoint that is dropped for another one.
        run.receive(Slot(80), 2)?;
        run.receive(Slot(110), u64::MAX)?;
        run.receive(Slot(140), 2)?;
        run.write(Slot(160))?;
        run.reopen()
    });
    done.map(|()| events)
}

/// Sites that do not need to persist anything, with the reason.
pub const HARMLESS: [(&str, &str); 10] = [
    ("create a new certificate", "its rename makes it durable"),
    ("open a certificate", "it was durable before its rename"),
    ("open a part", "resuming persists a partial one; installed ones were durable before"),
    ("remove a new certificate, opening", "the next opening removes it again"),
    ("remove a certificate, pruning", "its parts are removed later: until then it is complete"),
    ("remove a part, opening", PARTIAL),
    ("remove a part, pruning", PARTIAL),
    ("remove a part, receiving", PARTIAL),
    ("remove a part, resuming", PARTIAL),
    ("remove a part, writing", PARTIAL),
];

const PARTIAL: &str = "without a certificate the part is partial: it is resumed or removed";

/// Wrong orders, all of which must be found.
pub const REORDERS: [Reorder; 3] = [
    Reorder {
        name: "a certificate is renamed before the blocks are durable",
        moved: &["the last part, writing", "the last part, receiving", "the last part, resuming"],
        behind: &["rename a certificate"],
        adjacent: false,
    },
    Reorder {
        name: "a certificate is renamed before it is durable",
        moved: &["a certificate"],
        behind: &["rename a certificate"],
        adjacent: false,
    },
    Reorder {
        name: "parts are removed before the certificate",
        moved: &["remove a certificate, pruning"],
        behind: &["remove a part, pruning"],
        adjacent: false,
    },
];

/// Tries every mutant of a run.
#[must_use]
pub fn try_mutants(
    subject: &StoreSubject,
    events: &[Event<Mark>],
    budget: Budget,
    met: &Statistics,
    jobs: usize,
) -> Vec<Verdict> {
    let harmless =
        |site: &str| HARMLESS.iter().find(|(harmless, _)| *harmless == site).map(|(_, why)| *why);
    let mutants = Mutants { harmless: &harmless, reorders: &REORDERS };
    let mut verdicts = try_all(subject, subject.crash_model(), events, budget, met, jobs, &mutants);

    for verdict in &mut verdicts {
        if verdict.found.is_some() && RARELY_FOUND.iter().any(|site| verdict.mutant.ends_with(site))
        {
            verdict.harmless = None;
        }
    }

    verdicts
}

/// Harmless sites that a deep search may still flag. It takes three crashes in a row, two of them
/// during recovery, to show a difference, so we accept either result.
const RARELY_FOUND: [&str; 1] = ["remove a part, pruning"];
