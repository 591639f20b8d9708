//! Recovers from permanent quorum loss by turning one surviving replica into a new cluster.
//!
//! Paxos cannot do this safely, because the lost members may have chosen values that no survivor
//! has. Recovery therefore runs offline, on the directories of stopped replicas, and gives the
//! result a new cluster ID (rule N7). `docs/internals/design.md` explains what may be lost.

use crate::checkpoint::read_head;
use crate::node::ReplayCheck;
use bytes::Bytes;
use quorate_consensus::{
    Ballot, BootstrapRecord, Configuration, Configurations, Entry, Incarnation, LostCluster,
    Member, NodeId, Origin, Slot, Value, ValueKind, chosen_by_finalization,
};
use quorate_pmem_log::{
    CheckpointStore, Identity, Log, LogError, LogOptions, LogReader, OpenError, Record, Recovered,
    StorageBackend,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Payload bytes per read of a log.
const READ_BYTES: usize = 1 << 20;
/// The segment size to pass when opening a log. An existing log keeps its own size.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Why a recovery failed. Nothing was changed unless the message says so.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// A log could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A log could not be read or written.
    #[error("{}: {source}. Check the disk and its free space, then retry", directory.display())]
    Log {
        /// The log's directory.
        directory: PathBuf,
        /// The cause.
        source: LogError,
    },
    /// The checkpoint store is unreadable.
    #[error(
        "{}: cannot read the checkpoints: {source}. Check the disk and the file permissions",
        directory.display()
    )]
    Checkpoints {
        /// The store's directory.
        directory: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A log is corrupt, or was lost in a reboot.
    #[error(
        "{}: this log may have lost records that it acknowledged, so its replica could not vote \
         after a recovery. Recover from another directory, or restore a backup",
        directory.display()
    )]
    IncompleteLog {
        /// The log's directory.
        directory: PathBuf,
    },
    /// Another survivor has already trimmed entries that the first survivor is missing.
    #[error(
        "{}: this directory is too far ahead to merge. Its commit slot is {commit_slot}, but its \
         log no longer goes back to the first directory's commit slot {first_commit_slot}. \
         Recover this directory instead, and merge the other one into it",
        directory.display()
    )]
    TooFarAhead {
        /// That survivor's directory.
        directory: PathBuf,
        /// Its commit slot.
        commit_slot: Slot,
        /// The first survivor's commit slot.
        first_commit_slot: Slot,
    },
    /// No recovery is needed: the survivors are a majority of every configuration that may still
    /// decide a slot.
    #[error(
        "no recovery is needed: the given replicas are enough for a majority, so start them \
         instead"
    )]
    HasQuorum,
    /// The directory does not belong to a voter, so it may hold only part of the data, or none. See
    /// [`Recovery::plan_from_non_voter`].
    #[error(
        "{} is not a voter's directory (it is a replacement disk, belongs to a learner, or was \
         rolled back), so it may be missing any amount of data. Recover from a replica that kept \
         its original disk, and do not delete any directory until you have",
        directory.display()
    )]
    NotAVoter {
        /// The directory.
        directory: PathBuf,
    },
    /// The directory cannot be used for this recovery.
    #[error("{}: {what}", directory.display())]
    Unfit {
        /// The directory.
        directory: PathBuf,
        /// Why, and what to do.
        what: String,
    },
}

/// A surviving replica's directory, opened read-only.
struct Survivor {
    directory: PathBuf,
    log: LogReader,
    cluster: u64,
    /// The plan of an earlier recovery of this directory, if that recovery was interrupted.
    interrupted: Option<LostCluster>,
    /// The clusters that the lost one had replaced, whose replicas may also come back.
    lost_earlier: Vec<u64>,
    origin: Option<Origin>,
    /// The application version that the cluster began with.
    first_configuration: Configuration,
    /// Every slot up to this one is known to be chosen.
    certain: Slot,
    /// First usable slot of the log.
    log_from: Slot,
    /// The last slot in the log that belongs to `cluster`.
    last: Slot,
    /// The membership as of `certain`.
    configurations: Configurations,
    /// Whether no slot is missing between the newest checkpoint and `certain`.
    complete: bool,
}

impl Survivor {
    fn open(directory: &Path, log: LogReader) -> Result<Self, RecoverError> {
        let unfit = |what: &str| RecoverError::Unfit {
            directory: directory.to_owned(),
            what: what.to_owned(),
        };
        let unreadable =
            |source| RecoverError::Checkpoints { directory: directory.to_owned(), source };

        let recovered = log.recovered();
        let document = recovered.identity.bootstrap_record.as_ref();
        let document = document.ok_or_else(|| {
            unfit(
                "this replica has never been part of a cluster; check the path, or use another \
             replica's directory",
            )
        })?;
        let record = BootstrapRecord::decode(document).ok_or_else(|| {
            unfit(
                "the cluster's identity (the bootstrap record) is corrupt, or was written by a \
                 newer version. Use that version, or another replica's directory",
            )
        })?;

        let store = log.checkpoints().map_err(unreadable)?;
        let (beginning, first) = record.beginning();
        let (covered, configurations) = match newest_membership(&store).map_err(unreadable)? {
            // The backup that the cluster started from lists another cluster's members.
            Some((slot, _)) if slot == beginning => (slot, first),
            found => found.unwrap_or((Slot::ZERO, first)),
        };

        // As at startup, corruption in slots that a checkpoint covers loses nothing, but we must
        // not use the entries there.
        let is_corrupt = recovered.end_lost || log.first_corrupt_above(covered).is_some();
        if is_corrupt || recovered.lost_by_reboot {
            return Err(RecoverError::IncompleteLog { directory: directory.to_owned() });
        }
        let mut log_from = store.log_from().max(recovered.valid_from);
        if recovered.intact_through < covered {
            log_from = log_from.max(covered.next());
        }

        // A snapshot that replaced the log only covered chosen slots, even if it is corrupt now.
        let replaced = store.log_from().previous();
        let certain = recovered.commit_slot.max(covered).max(replaced).max(beginning);
        let interrupted = interrupted_recovery(&record, &recovered.identity, certain);
        let mut survivor = Self {
            directory: directory.to_owned(),
            cluster: interrupted.map_or(record.cluster, |lost| lost.cluster),
            interrupted,
            lost_earlier: record.lost_clusters().skip(usize::from(interrupted.is_some())).collect(),
            origin: record.origin,
            first_configuration: record.configuration.clone(),
            certain,
            log_from,
            last: interrupted.map_or(recovered.last_slot, |lost| lost.last),
            configurations,
            complete: false,
            log,
        };
        if interrupted.is_none() {
            survivor.certain = certain.max(survivor.chosen_by_finalization()?);
        }
        survivor.read_membership(covered)?;
        Ok(survivor)
    }

    /// The highest slot that an uncommitted entry proves to be chosen, by the same reasoning as at
    /// startup (rule C7).
    fn chosen_by_finalization(&self) -> Result<Slot, RecoverError> {
        let mut chosen = Slot::ZERO;
        self.each(self.certain.next(), self.last, &mut |entry| {
            chosen = chosen.max(chosen_by_finalization([(entry.slot, &entry.value)].into_iter()));
        })?;
        Ok(chosen)
    }

    /// Adds the configurations between the slots `covered` and `certain`.
    fn read_membership(&mut self, covered: Slot) -> Result<(), RecoverError> {
        let mut configurations = self.configurations.clone();
        let mut count = 0;
        self.each(covered.next(), self.certain, &mut |entry| {
            count += 1;
            note(&mut configurations, &entry);
        })?;
        self.complete = count == self.certain.0 - covered.0;
        self.configurations = configurations.as_of(self.certain);
        Ok(())
    }

    fn identity(&self) -> &Identity {
        &self.log.recovered().identity
    }

    /// Calls `each` for the entries in slots `first` to `last`, in order. Skips missing slots,
    /// since another survivor may have them.
    fn each(
        &self,
        first: Slot,
        last: Slot,
        each: &mut dyn FnMut(Entry),
    ) -> Result<(), RecoverError> {
        let recovered = self.log.recovered();
        let mut next = first.max(self.log_from).max(recovered.first_slot);
        let mut found = Vec::new();
        while next <= last.min(recovered.last_slot) {
            self.log.read(next, READ_BYTES, &mut found).map_err(|source| {
                let directory = self.directory.clone();
                RecoverError::Log { directory, source }
            })?;
            next = found.last().map_or(next, |last| last.slot).next();
            found.drain(..).filter(|entry| entry.slot <= last).for_each(&mut *each);
        }
        Ok(())
    }

    /// This disk's identity, as a configuration would list it.
    fn member(&self) -> Member {
        Member { node: self.identity().node, incarnation: self.identity().incarnation }
    }

    fn unfit(&self, what: impl Into<String>) -> RecoverError {
        RecoverError::Unfit { directory: self.directory.clone(), what: what.into() }
    }
}

/// If the recovery that wrote `record` into the intact log of `identity` was interrupted, returns
/// its plan. We can tell because a recovery's last step commits the slot after the ones that it
/// keeps.
pub(crate) fn interrupted_recovery(
    record: &BootstrapRecord,
    identity: &Identity,
    commit_slot: Slot,
) -> Option<LostCluster> {
    let is_recovered_here = record.configuration.votes(identity.node, identity.incarnation);
    record.recovered_from.filter(|lost| is_recovered_here && commit_slot <= lost.last)
}

/// Adds `entry` to `configurations` if it is a configuration.
fn note(configurations: &mut Configurations, entry: &Entry) {
    if entry.value.kind == ValueKind::Configuration {
        configurations.note(entry.slot, Configuration::decode(&entry.value.bytes));
    }
}

/// Slot and configurations of the newest valid checkpoint.
fn newest_membership(store: &CheckpointStore) -> io::Result<Option<(Slot, Configurations)>> {
    let Some(newest) = store.installed().iter().rfind(|found| store.verify(found).is_ok()) else {
        return Ok(None);
    };
    let mut image = store.reader(newest).map_err(io::Error::other)?;
    let head = read_head(&mut image)?;
    Ok(Some((newest.id.slot, head.configurations)))
}

/// A planned recovery, which tells you what may be lost before you carry it out. Planning does not
/// modify any directory.
pub struct Recovery {
    /// The survivor that becomes the new cluster.
    first: Survivor,
    /// The replicas for which a voter's directory was given.
    here: Vec<NodeId>,
    /// Voters of the open configurations for which no directory was given.
    missing: Vec<NodeId>,
    /// The first open configuration in which the survivors do not form a quorum.
    configuration: Configuration,
    may_lose: bool,
    /// The highest commit slot of all survivors.
    certain: Slot,
    /// Values for the slots above `first.certain`.
    values: Vec<Value>,
    /// How many of those slots no survivor has.
    holes: u64,
    /// See [`LostCluster::ballot_min`].
    ballot_min: Ballot,
    /// The highest promise of any survivor.
    promised: Ballot,
    /// The highest configuration ID in use.
    newest_id: u64,
    /// The configuration in force after `values`.
    latest: Configuration,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery").field("missing", &self.missing).finish_non_exhaustive()
    }
}

/// The end of a cluster's log, as far as some stopped replicas know it.
pub(super) struct MergedEnd {
    /// The first directory has the chosen values up to this slot.
    pub(super) after: Slot,
    /// The values that a recovery would keep for the following slots.
    pub(super) values: Vec<Value>,
    /// See [`Recovery::may_lose`].
    pub(super) may_lose: bool,
}

impl MergedEnd {
    pub(super) fn of(directory: &Path, others: &[PathBuf]) -> Result<Self, RecoverError> {
        let (plan, _) = Recovery::survey(directory, others, LogReader::open)?;
        Ok(Self { after: plan.first.certain, values: plan.values, may_lose: plan.may_lose })
    }
}

/// A recovered cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecoveredCluster {
    /// Cluster ID.
    pub cluster: u64,
    /// All slots up to this one are now chosen.
    pub through: Slot,
}

impl Recovery {
    /// Plans the recovery of `directory`. `others` are copies of other survivors' directories,
    /// which may contribute missing entries.
    ///
    /// # Errors
    /// See [`RecoverError`]. In particular, this fails if the survivors still form a quorum, or if
    /// `directory` does not belong to a voter.
    pub fn plan(directory: &Path, others: &[PathBuf]) -> Result<Self, RecoverError> {
        let plan = Self::plan_from_non_voter(directory, others)?;
        if !plan.here.contains(&plan.node()) {
            return Err(RecoverError::NotAVoter { directory: directory.to_owned() });
        }
        Ok(plan)
    }

    /// Like [`Recovery::plan`], but accepts a directory that does not belong to a voter. Use this
    /// only as a last resort when no voter's directory is left, because any amount of acknowledged
    /// data may be missing.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn plan_from_non_voter(directory: &Path, others: &[PathBuf]) -> Result<Self, RecoverError> {
        Self::plan_with(directory, others, LogReader::open)
    }

    /// Like [`Recovery::plan_from_non_voter`], for logs on any storage backend, such as the
    /// simulator's.
    ///
    /// # Errors
    /// See [`RecoverError`].
    #[doc(hidden)]
    pub fn plan_with(
        directory: &Path,
        others: &[PathBuf],
        open: impl Fn(&Path) -> Result<LogReader, OpenError>,
    ) -> Result<Self, RecoverError> {
        let (plan, has_quorum) = Self::survey(directory, others, open)?;
        if has_quorum { Err(RecoverError::HasQuorum) } else { Ok(plan) }
    }

    /// Plans a recovery, and also returns whether the survivors could serve without one.
    fn survey(
        directory: &Path,
        others: &[PathBuf],
        open: impl Fn(&Path) -> Result<LogReader, OpenError>,
    ) -> Result<(Self, bool), RecoverError> {
        let first = Survivor::open(directory, open(directory)?)?;
        let others = others.iter().map(|other| Survivor::open(other, open(other)?));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        check_survivors(&first, &others)?;
        let all = || std::iter::once(&first).chain(&others);
        let newest = all().max_by_key(|survivor| survivor.certain).unwrap_or(&first);
        let entries = surviving_entries(&first, &others, newest)?;

        // We reason like a candidate that holds the survivors' promises (rule C3). A membership
        // change that any survivor accepted may have been chosen, in which case its members decide
        // the later slots.
        let mut known = first.configurations.clone();
        entries.iter().flatten().for_each(|entry| note(&mut known, entry));
        let open = newest.certain.next();
        let survives = |member| all().any(|survivor| survivor.member() == member);
        // An interrupted recovery has rewritten its entries with a new ballot, so the ballots no
        // longer show which of two values may have been chosen. We must complete it, but cannot
        // promise that nothing is lost.
        let is_repeated = all().any(|survivor| survivor.interrupted.is_some());
        let without_quorum = known.deciding(open).find(|it| !it.is_quorum(survives));
        let has_quorum = without_quorum.is_none() && !is_repeated;
        let configuration = without_quorum.unwrap_or(known.latest()).clone();
        let may_lose =
            is_repeated || known.deciding(open).any(|it| it.is_quorum(|member| !survives(member)));

        let voters = known.deciding(open).flat_map(|configuration| &configuration.voters);
        let missing: BTreeSet<NodeId> =
            voters.filter(|voter| !survives(**voter)).map(|voter| voter.node).collect();
        // Like `missing`, this counts disks rather than IDs, because a replacement disk reuses the
        // old replica ID.
        let was_voter = |member: &Member| known.iter().any(|(_, it)| it.voters.contains(member));
        let here = all().map(Survivor::member).filter(was_voter).map(|it| it.node).collect();
        let holes = entries.iter().filter(|entry| entry.is_none()).count() as u64;
        let uncertain = entries.iter().skip((newest.certain.0 - first.certain.0) as usize);
        let ballots = uncertain.map(|entry| entry.as_ref().map_or(Ballot::ZERO, |it| it.ballot));
        let earlier = all().filter_map(|survivor| Some(survivor.interrupted?.ballot_min));
        // If the survivors intersect every quorum, each chosen slot keeps its value at any ballot.
        let ballot_min =
            if may_lose { ballots.chain(earlier).min() } else { Some(LostCluster::NO_LOSS) };
        let values = entries.into_iter().map(|it| it.map_or_else(Value::noop, |it| it.value));
        let promised = all().map(|survivor| survivor.log.recovered().promised).max();
        let plan = Self {
            here,
            missing: missing.into_iter().collect(),
            configuration,
            may_lose,
            certain: newest.certain,
            values: values.collect(),
            holes,
            ballot_min: ballot_min.unwrap_or(Ballot::ZERO),
            promised: promised.unwrap_or(Ballot::ZERO),
            latest: known.latest().clone(),
            newest_id: known.iter().map(|(_, configuration)| configuration.id).max().unwrap_or(0),
            first,
        };
        Ok((plan, has_quorum))
    }

    /// The replica that becomes the new cluster.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.first.identity().node
    }

    /// ID of the cluster that lost its quorum.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.first.cluster
    }

    /// The configuration that lost its quorum. During a membership change, this may be the new
    /// configuration.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The surviving voters. Other directories contribute their entries, but are not listed.
    #[must_use]
    pub fn here(&self) -> &[NodeId] {
        &self.here
    }

    /// Voters whose directories are not among the survivors, or whose disks were replaced.
    #[must_use]
    pub fn missing(&self) -> &[NodeId] {
        &self.missing
    }

    /// Every slot up to this one is known to be chosen, and stays unchanged.
    #[must_use]
    pub fn certain(&self) -> Slot {
        self.certain
    }

    /// The newest slot that any survivor accepted. Slots above [`Recovery::certain`] may or may not
    /// have been chosen, and keep the value with the highest ballot.
    #[must_use]
    pub fn last(&self) -> Slot {
        Slot(self.first.certain.0 + self.values.len() as u64)
    }

    /// The number of slots between [`Recovery::certain`] and [`Recovery::last`] that no survivor
    /// has. They become empty entries.
    #[must_use]
    pub fn holes(&self) -> u64 {
        self.holes
    }

    /// Whether acknowledged writes may be lost. This is the case if, in a configuration that
    /// decides an open slot, the missing replicas could have chosen a value without any survivor.
    #[must_use]
    pub fn may_lose(&self) -> bool {
        self.may_lose
    }

    /// Turns the first directory into a single-replica cluster with the ID `cluster`, which must be
    /// random and not 0. The result is durable when this returns.
    ///
    /// If this fails midway, the replica refuses to start until you run the recovery again with the
    /// same survivors.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn carry_out(self, cluster: u64) -> Result<RecoveredCluster, RecoverError> {
        self.carry_out_with(cluster, open_log)
    }

    /// Like [`Recovery::carry_out`], for a log on any storage backend, such as the simulator's.
    ///
    /// # Errors
    /// See [`RecoverError`].
    #[doc(hidden)]
    pub fn carry_out_with(
        self,
        cluster: u64,
        open: impl FnOnce(&LogOptions) -> Result<(Log, Recovered), OpenError>,
    ) -> Result<RecoveredCluster, RecoverError> {
        let through = self.last().next();
        let lost = LostCluster {
            cluster: self.cluster(),
            certain: self.certain,
            last: self.last(),
            ballot_min: self.ballot_min,
        };
        let Self { first, configuration, values, promised, newest_id, latest, .. } = self;
        let Survivor { log: reader, certain, origin, first_configuration, lost_earlier, .. } =
            first;
        let directory = reader.directory();
        let identity = reader.recovered().identity.clone();
        let last_slot = reader.recovered().last_slot;
        let own_promise = Record::Promise(reader.recovered().promised);
        let kind = reader.kind();
        let Identity { node, incarnation, .. } = identity.clone();
        drop(reader);

        let mut writer = Writer::open(&directory, kind, node, open)?;
        if writer.found != (identity, last_slot) {
            let what =
                "the directory changed after the recovery was planned; run the recovery again"
                    .into();
            return Err(RecoverError::Unfit { directory, what });
        }

        // An uncommitted entry may be the only proof of `certain` (rule C7), and we overwrite it
        // below. If we are interrupted, the retry must begin at the same slot, because the other
        // logs may not go back any further.
        writer.append(&own_promise, certain)?;
        writer.sync()?;

        // Rule N7: write the new cluster ID before any value. The replica refuses to start until
        // the steps below are done.
        let voters = vec![Member { node, incarnation }];
        let record = BootstrapRecord {
            cluster,
            configuration: Configuration { voters: voters.clone(), ..first_configuration },
            recovered_from: Some(lost),
            lost_earlier,
            origin,
        };
        writer.set_bootstrap_record(record.encode())?;

        let addresses = configuration.addresses.into_iter().filter(|at| at.node == node).collect();
        // The state may already depend on the active versions, so they carry over (rules V2, V4).
        let Configuration { protocol, application_version, is_unversioned, .. } = latest;
        let single = Configuration {
            id: newest_id + 1,
            protocol,
            application_version,
            is_unversioned,
            addresses,
            ..Configuration::of_voters(1, voters)
        };
        let ballot = Ballot { round: promised.round + 1, node };
        writer.append(&Record::Promise(ballot), certain)?;
        let mut slot = certain;
        for value in values.into_iter().chain([single.to_value()]) {
            slot = slot.next();
            writer.append(&Record::Entry(Entry { slot, ballot, value }), certain)?;
        }
        writer.sync()?;

        // This record's commit slot marks all entries as chosen.
        writer.append(&Record::Promise(ballot), through)?;
        writer.close()?;
        Ok(RecoveredCluster { cluster, through })
    }
}

/// Checks that the survivors are different replicas of one cluster.
fn check_survivors(first: &Survivor, others: &[Survivor]) -> Result<(), RecoverError> {
    let mut here = vec![first.identity().node];
    for other in others {
        if other.cluster != first.cluster {
            return Err(other.unfit(format!(
                "this directory belongs to cluster {:016x}, but the first one belongs to cluster \
                 {:016x}; pass only directories of the same cluster",
                other.cluster, first.cluster
            )));
        }
        if here.contains(&other.identity().node) {
            return Err(other.unfit(
                "a directory of the same replica was already given; pass each replica only once",
            ));
        }
        here.push(other.identity().node);
    }
    if !first.complete {
        return Err(first.unfit(
            "slots are missing between the newest valid checkpoint and the commit slot, so this \
             replica's state is lost; recover from another directory",
        ));
    }
    Ok(())
}

/// Returns the entries above `first`'s certain slots, with `None` for a slot that no survivor has.
/// `newest` is the survivor with the highest certain slot.
fn surviving_entries(
    first: &Survivor,
    others: &[Survivor],
    newest: &Survivor,
) -> Result<Vec<Option<Entry>>, RecoverError> {
    // Rule P3 among the survivors: each slot gets the value with the highest ballot.
    let start = first.certain.next();
    let mut entries: BTreeMap<Slot, Entry> = BTreeMap::new();
    for survivor in std::iter::once(first).chain(others) {
        survivor.each(start, survivor.last, &mut |entry| {
            let known = entries.get(&entry.slot);
            if known.is_none_or(|known| known.ballot < entry.ballot) {
                entries.insert(entry.slot, entry);
            }
        })?;
    }

    // A value that is known to be chosen wins over any ballot.
    let mut count = 0;
    newest.each(start, newest.certain, &mut |entry| {
        count += 1;
        entries.insert(entry.slot, entry);
    })?;
    if count < newest.certain.0 - first.certain.0 {
        return Err(RecoverError::TooFarAhead {
            directory: newest.directory.clone(),
            commit_slot: newest.certain,
            first_commit_slot: first.certain,
        });
    }

    let last = entries.last_key_value().map_or(first.certain, |(last, _)| *last);
    Ok((start.0..=last.0).map(|slot| entries.remove(&Slot(slot))).collect())
}

/// Opens an existing log, which keeps its incarnation.
pub(crate) fn open_log(options: &LogOptions) -> Result<(Log, Recovered), OpenError> {
    Log::open(options, Incarnation(0), Arc::new(|| {}))
}

/// A stopped replica's log, open for writing.
pub(crate) struct Writer {
    directory: PathBuf,
    log: Log,
    /// The log's identity and last slot when it was opened.
    found: (Identity, Slot),
}

impl Writer {
    pub(crate) fn open(
        directory: &Path,
        medium: StorageBackend,
        node: NodeId,
        open: impl FnOnce(&LogOptions) -> Result<(Log, Recovered), OpenError>,
    ) -> Result<Self, RecoverError> {
        let directory = directory.to_owned();
        let options =
            LogOptions { directory: directory.clone(), medium, node, segment_bytes: SEGMENT_BYTES };
        let (log, recovered) = open(&options)?;
        Ok(Self { directory, log, found: (recovered.identity, recovered.last_slot) })
    }

    fn error(&self) -> impl Fn(LogError) -> RecoverError + use<> {
        let directory = self.directory.clone();
        move |source| RecoverError::Log { directory: directory.clone(), source }
    }

    fn set_bootstrap_record(&mut self, document: Bytes) -> Result<(), RecoverError> {
        let error = self.error();
        self.log.replace_bootstrap_record(document).map_err(error)
    }

    pub(crate) fn append(
        &mut self,
        record: &Record,
        commit_slot: Slot,
    ) -> Result<(), RecoverError> {
        let error = self.error();
        match self.log.append(record, commit_slot) {
            Err(LogError::Full { .. }) => {
                self.sync()?;
                self.log.append(record, commit_slot).map(drop).map_err(error)
            }
            appended => appended.map(drop).map_err(error),
        }
    }

    /// Removes the record of earlier replies, which a change to a chosen value makes wrong.
    pub(crate) fn forget_replies(&self) -> Result<(), RecoverError> {
        ReplayCheck::remove(&*self.log.shared_medium()).map_err(|error| RecoverError::Unfit {
            directory: self.directory.clone(),
            what: format!("cannot remove the file `replies`: {error}"),
        })
    }

    pub(crate) fn sync(&mut self) -> Result<(), RecoverError> {
        let error = self.error();
        let appended = self.log.appended();
        self.log.wait_durable(appended).map_err(error)
    }

    pub(crate) fn close(self) -> Result<(), RecoverError> {
        let error = self.error();
        self.log.close().map_err(error)
    }
}
