//! Scripts: the leader runs them ahead of the commit, and the log contains their effects
//! (`docs/decisions/0032-the-leader-runs-scripts.md`).
//!
//! [`Store::resolve`] executes a batch on the leader's state, turns each script into
//! [`Command::Effects`], and undoes everything. The store has no interpreter.
//!
//! The interpreter limits the processor time of a script, which also bounds the time to apply its
//! effects. The effects carry that time, so that every replica charges the same for them.
//!
//! # Why a script that removes data gets more time
//!
//! Queues empty themselves in one script, with a few commands for each job, and no fixed limit is
//! both above a million jobs and tolerable for an endless loop. But a cleanup ends with its data.
//! So each command that takes the data to a new low extends the limit. So does a reply that is
//! longer than all before it, since such a script begins by reading its backlog. A loop that only
//! repeats itself earns neither.
//!
//! # Where a batch ends
//!
//! The leader stops when the batch has had its work, or when effects find no room in the batch. The
//! later scripts stay as they are. The first of them ends the entry when it is applied, and its
//! sender repeats it; the others are deferred (rule S7).
//!
//! # Why effects carry a digest
//!
//! Replicas find a difference between their states by the replies that they compute (rule D1). The
//! reply to a script is not computed: it is in the log. So the effects also have a digest of what
//! the writes replied at the leader. A replica at which they reply something else answers with an
//! error instead. Its reply then differs from the leader's, and the majority decides which of the
//! two has diverged. If that is the leader, the clients of the others do not get its wrong reply.

use super::transaction::discarded;
use crate::Resource;
use crate::commands::{Failure, Outcome};
use crate::formats::command::{Command, Malformed, code, split_database};
use crate::formats::frame::SLACK_BYTES;
use crate::formats::items::{Items, PackedItems};
use crate::formats::reply::{Token, take_reply};
use crate::limits::budget::{LARGE_WORK, TOO_MUCH_WORK, TURN_WORK};
use crate::limits::disks::DiskLimit;
use crate::limits::room::Size;
use crate::store::Store;
use bytes::{Bytes, BytesMut};
use siphasher::sip::SipHasher13;
use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Size of all known scripts beyond which some are forgotten. Clients react to `NOSCRIPT`.
/// Within this range it is a part of `maxmemory`.
const SCRIPTS_BYTES_RANGE: RangeInclusive<u64> = 4 << 20..=32 << 20;
const SCRIPTS_PART: u64 = 64;
/// What a command that removes data adds to the time limit: this work, and this multiple of its
/// own. It pays for the other commands of its job, and for the script around them.
const REMOVAL_CREDIT: u64 = 250_000;
const REMOVAL_MULTIPLE: u64 = 10;
/// What each byte of the longest reply to a command adds.
const REPLY_BYTE_CREDIT: u64 = 200;
/// With all its credit, a script may take this multiple of the time limit.
const EXTENSION_MAX: u32 = 40;
/// No further script runs in a batch that has grown by this much.
const BATCH_GROWTH_BYTES: usize = 4 << 20;
const OTHER_STATE: &str = "ERR the writes of the script were executed, but with other results \
                           than at the leader: the state of a replica differs, see its status";
const TOO_LARGE: Failure = Failure::ceiling(
    "ERR the writes and the reply of the script need too much memory, and nothing was executed: \
     split it, or raise maxmemory",
);

const TOO_LARGE_FOR_DISKS: Failure = Failure::ceiling(
    "OOM command not allowed when disk space is low: the writes and the reply of the script are \
     too long; nothing was executed",
);

/// A call of a script.
#[derive(Clone, Copy, Debug)]
pub struct Script<'a> {
    /// The SHA-1 of the source, as 40 hexadecimal digits in lower case.
    pub sha: &'a [u8],
    /// `None` for `EVALSHA`.
    pub source: Option<&'a [u8]>,
    /// The name of the user whose permissions apply.
    pub user: &'a [u8],
    /// The address of the client, for the audit log.
    pub peer: &'a [u8],
    /// Whether the script must not write.
    pub is_read_only: bool,
    /// Whether it is only compiled and remembered (`SCRIPT LOAD`).
    pub only_loads: bool,
    /// The number of keys at the front of `arguments`.
    pub key_count: u64,
    /// The keys, and the other arguments.
    pub arguments: Items<'a>,
}

/// The ceiling that a script has met, so that it has no effect: the text of its error reply.
pub type Aborted = Cow<'static, str>;

/// Runs scripts at the leader. It need not be deterministic.
pub trait Interpreter {
    /// Called before the first script of a batch.
    fn begin_batch(&mut self) {}

    /// Runs a script and appends one reply, which may be an error. It stops the script after
    /// [`Workspace::time_left`], and reports the time that it has taken to [`Workspace::spend`].
    ///
    /// # Errors
    /// If the script met a ceiling. Its writes are undone.
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted>;
}

/// No interpreter: every script fails.
impl Interpreter for () {
    fn run(
        &mut self,
        _: &Script<'_>,
        _: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        Token::Error(b"ERR the leader does not run scripts").encode(reply);
        Ok(())
    }
}

/// The store as a script sees it. It records the writes.
#[derive(Debug)]
pub struct Workspace<'a> {
    store: &'a mut Store,
    /// The size of the state before the script.
    before: Size,
    /// Nanoseconds of processor time so far.
    work: u64,
    /// See [`Workspace::delay`].
    delay: Duration,
    /// The least memory that the data has had, the longest reply, and the time that they have
    /// earned.
    lowest_bytes: usize,
    longest_bytes: usize,
    credit: Duration,
    writes: PackedItems,
    /// Computes the digest of the replies to `writes`.
    hasher: SipHasher13,
    /// Whether a full store rejects further data. As in Redis, only the first write checks that.
    checks_memory: bool,
    working_bytes: usize,
    /// The limit of the writes and the reply, and the error beyond it.
    bytes_max: usize,
    too_large: Failure,
}

impl Workspace<'_> {
    /// The replicated time, in milliseconds since the Unix epoch. It is constant during a script.
    pub fn time_ms(&self) -> u64 {
        self.store.time_ms()
    }

    /// The processor time that the script may take. The scripts of a transaction share it.
    /// It grows while the script removes data.
    pub fn time_left(&self) -> Duration {
        let limit = self.store.time_limit();
        let extended = (limit + self.credit).min(EXTENSION_MAX * limit);
        extended.saturating_sub(Duration::from_nanos(self.work))
    }

    /// The working memory of the script in bytes (`limits/room.rs`). No reply is longer, and the
    /// interpreter may hold a few times as much.
    pub fn working_bytes(&self) -> usize {
        self.working_bytes
    }

    /// Counts processor time that a script has taken, with its commands.
    pub fn spend(&mut self, time: Duration) {
        self.work = self.work.saturating_add(time.as_nanos().try_into().unwrap_or(u64::MAX));
    }

    /// Counts further time in which a script was waiting for a processor. That is not part of its
    /// limit. But the cluster has stood still meanwhile, so a large script pays for it.
    pub fn delay(&mut self, time: Duration) {
        self.delay += time;
    }

    /// The source of a known script.
    pub fn source(&self, sha: &[u8]) -> Option<&[u8]> {
        self.store.scripts.find(sha).map(crate::data::tree::Element::value)
    }

    /// Executes a command and appends its reply, which may be an error.
    ///
    /// # Errors
    /// If the script has met a ceiling, and must end.
    pub fn execute(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        self.execute_counted(command, reply).map(drop).map_err(Failure::into_text)
    }

    /// As `execute`, and returns the work of the command.
    fn execute_counted(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Outcome<u64> {
        let start = reply.len();
        if self.checks_memory
            && command.adds_data()
            && let Err(full) = self.store.check_limits(0)
        {
            full.replace_reply(start, reply);
            return Ok(0);
        }

        let work = self.store.run_effect(command, reply)?;
        if reply.len() - start > self.longest_bytes {
            // `MGET` can repeat one value any number of times. That is no backlog, so a reply earns
            // time only up to the size of the data.
            let length = (reply.len() - start).min(self.store.memory_bytes());
            let more = length.saturating_sub(self.longest_bytes);
            self.longest_bytes += more;
            self.credit += Duration::from_nanos(REPLY_BYTE_CREDIT * more as u64);
        }
        if command.is_write() {
            self.writes.push(|out| command.encode_addressed(self.store.selected, out));
            self.hasher.write(&reply[start..]);
            // Redis asks whether a write was called, and not whether it has changed anything.
            self.checks_memory &= !matches!(command, Command::Call { operation, .. }
                if operation.has(crate::category::WRITE));
            self.store.check_ceiling(Resource::Memory, self.before)?;
            if self.store.memory_bytes() < self.lowest_bytes {
                self.lowest_bytes = self.store.memory_bytes();
                self.credit += Duration::from_nanos(REMOVAL_CREDIT + REMOVAL_MULTIPLE * work);
            }
        }
        if self.writes.bytes() > self.bytes_max { Err(self.too_large.clone()) } else { Ok(work) }
    }

    /// Runs a script, a transaction, or a command of one.
    fn run(
        &mut self,
        command: &Command<'_>,
        interpreter: &mut dyn Interpreter,
        reply: &mut BytesMut,
    ) -> Outcome {
        match *command {
            Command::Eval(script) => {
                let database = self.store.selected;
                let start = reply.len();
                let ran = interpreter.run(&script, self, reply);
                // A `SELECT` inside the script ends with the script.
                self.store.select(database);
                ran.map_err(Failure::aborted)?;
                match Token::take(&mut &reply[start..]) {
                    // The front end would run the script again. No sound interpreter replies this.
                    Some(Token::Postponed) | None => Err(Malformed.into()),
                    Some(_) => Ok(()),
                }
            }
            Command::Transaction { watches, commands, .. } => {
                let mut budget = self.store.budget();
                if !self.store.begin_transaction(watches, commands, &mut budget, reply)? {
                    return Ok(());
                }
                self.work += budget.spent();
                // A full store admits a transaction whose only data is added by scripts.
                // One that begins below the limit is not checked again, as in Redis.
                self.checks_memory = self.store.check_limits(0).is_err();
                let run_inner = |inner| match Command::decode_inner(inner)? {
                    _ if reply.len() > self.bytes_max => Err(self.too_large.clone()),
                    _ if self.time_left().is_zero() => Err(TOO_MUCH_WORK),
                    inner => self.run(&inner, interpreter, reply),
                };
                commands.iter().try_for_each(run_inner).map_err(discarded)
            }
            _ => self.execute_counted(command, reply).map(|work| self.work += work),
        }
    }
}

pub(crate) fn is_script(command: &[u8]) -> bool {
    command.first() == Some(&code::EVAL)
}

/// Whether an encoded command is a script, or a transaction with one.
pub fn is_unresolved(command: &[u8]) -> bool {
    let (_, command) = split_database(command);
    matches!(command.first(), Some(&(code::EVAL | code::TRANSACTION)))
        && Command::decode(command).is_ok_and(|it| crate::execution::is_unresolved(&it))
}

/// A script that the leader has run.
struct Resolved {
    effects: Bytes,
    /// Nanoseconds of work.
    work: u64,
    /// Whether it has met a ceiling after a write. The store then holds writes that its effects
    /// lack, so no further command of the batch may run ahead on this state.
    is_undone: bool,
}

impl Store {
    /// The replacements for the first commands of the next batch: [`Command::Effects`] for those
    /// that satisfy [`is_unresolved`]. Together they are at most `room` bytes longer. The store is
    /// unchanged afterwards, and records no events.
    pub fn resolve(
        &mut self,
        now_ms: u64,
        commands: &[&[u8]],
        room: usize,
        interpreter: &mut dyn Interpreter,
    ) -> Vec<Option<Bytes>> {
        // Plain commands run here only so that later scripts see their writes. Those behind the
        // last script are therefore left out.
        let end =
            commands.iter().rposition(|command| is_unresolved(command)).map_or(0, |at| at + 1);
        let events = std::mem::take(&mut self.events);
        let savepoint = self.savepoint();
        self.advance(now_ms);
        interpreter.begin_batch();

        let mut room_left = room;
        let mut work = Duration::ZERO;
        let mut replacements = Vec::with_capacity(end);
        for command in &commands[..end] {
            if work >= Duration::from_nanos(TURN_WORK) {
                break;
            }
            let (database, rest) = split_database(command);
            let Some(script) = is_unresolved(command).then(|| Command::decode(rest).ok()).flatten()
            else {
                let reply = &mut BytesMut::new();
                self.journal.copied_bytes = 0;
                work += self.apply(now_ms, command, reply);
                // Under the savepoint a change in place copies its string. Only the leader has that
                // cost, so it is in no count, but it must end this batch all the same.
                // A byte counts as a nanosecond, as in the budget of a transaction.
                work += Duration::from_nanos(self.journal.copied_bytes as u64);
                replacements.push(None);
                continue;
            };

            let resolved = self.run_ahead((database, &script), room + command.len(), interpreter);
            // The effects fit an entry, but not the room that earlier scripts have left in this
            // one. The script stays unresolved, and its sender repeats it.
            let Some(left) = (room_left + command.len()).checked_sub(resolved.effects.len()) else {
                break;
            };
            room_left = left;
            replacements.push(Some(resolved.effects));
            // To continue behind a failed script would take a savepoint for each script, and each
            // would then make its own copies. Ceilings are rare, and the later scripts only move to
            // the next entry. The batch also ends behind long effects, or it would hold the working
            // memory many times over.
            if resolved.is_undone || room - room_left.min(room) >= BATCH_GROWTH_BYTES {
                break;
            }
            work += Duration::from_nanos(resolved.work);
        }

        self.roll_back(savepoint);
        self.events = events;
        replacements
    }

    /// Runs one script or transaction. If it meets a ceiling, such as `bytes_max`, its effects have
    /// only the error.
    fn run_ahead(
        &mut self,
        (database, command): (u8, &Command<'_>),
        bytes_max: usize,
        interpreter: &mut dyn Interpreter,
    ) -> Resolved {
        // These are the steps of `Store::apply` before a command. The script must see the state in
        // which its effects will be applied.
        self.sequence += 1;
        self.update_ceilings();
        self.select(database);
        let before = self.size();
        let working_bytes = self.working_bytes();
        let in_memory = bytes_max.min(working_bytes);
        let (bytes_max, too_large) =
            match self.disks.lowest(self.time_ms).map(DiskLimit::command_bytes_max) {
                Some(on_disk) if on_disk < in_memory as u64 => {
                    (on_disk as usize, TOO_LARGE_FOR_DISKS)
                }
                _ => (in_memory, TOO_LARGE),
            };
        let mut workspace = Workspace {
            lowest_bytes: self.memory_bytes(),
            delay: Duration::ZERO,
            longest_bytes: 0,
            credit: Duration::ZERO,
            store: self,
            before,
            work: 0,
            writes: PackedItems::default(),
            hasher: SipHasher13::new(),
            checks_memory: true,
            working_bytes,
            bytes_max,
            too_large,
        };
        let mut reply = BytesMut::new();
        let ran = workspace.run(command, interpreter, &mut reply);
        let Workspace { work, delay, writes, hasher, too_large, .. } = workspace;
        let work =
            if work < LARGE_WORK { work } else { work.saturating_add(delay.as_nanos() as u64) };
        self.selected = 0;

        let encode = |writes: &PackedItems, hasher: &SipHasher13, reply: &[u8]| {
            let mut out = BytesMut::with_capacity(writes.bytes() + reply.len() + SLACK_BYTES);
            Command::Effects { digest: hasher.finish(), work, writes: writes.items(), reply }
                .encode_addressed(0, &mut out);
            out.freeze()
        };
        let effects = ran.and_then(|()| self.check_ceilings(before)).and_then(|()| {
            Some(encode(&writes, &hasher, &reply))
                .filter(|it| it.len() <= bytes_max)
                .ok_or(too_large)
        });
        match effects {
            Ok(effects) => Resolved { effects, work, is_undone: false },
            Err(failure) => {
                failure.replace_reply(0, &mut reply);
                let effects = encode(&PackedItems::default(), &SipHasher13::new(), &reply);
                Resolved { effects, work, is_undone: writes.count() > 0 }
            }
        }
    }

    /// Applies [`Command::Effects`]. The store is in the state that the script saw (rule S13).
    pub(crate) fn apply_effects(
        &mut self,
        digest: u64,
        writes: Items<'_>,
        mut result: &[u8],
        reply: &mut BytesMut,
    ) -> Outcome {
        let result = take_reply(&mut result).ok_or(Malformed)?;
        let start = reply.len();
        let mut work = 0;
        let mut hasher = SipHasher13::new();
        for (database, write) in writes.iter().map(split_database) {
            // A write that this build cannot decode is missing from the digest, which then differs.
            let Ok(write) = Command::decode_inner(write) else { continue };
            self.select(database);
            // At the leader it has met no ceiling. If it does here, the digest differs.
            work += self.run_effect(&write, reply).unwrap_or(0);
            hasher.write(&reply[start..]);
            reply.truncate(start);

            // Values that the script builds and replaces must not pile up until its end.
            if work >= TURN_WORK {
                work = 0;
                self.free_discarded();
            }
        }

        if hasher.finish() != digest {
            // With the own digest, two replicas that differ in two ways do not seem to agree.
            return Err(format!("{OTHER_STATE} (digest {:016x})", hasher.finish()).into());
        }
        reply.extend_from_slice(result);
        Ok(())
    }

    /// Executes a command of a script, appends its reply or its error, and returns its work. Each
    /// has a budget of its own, so that it does the same at the leader, where reads run in between,
    /// and when the effects are applied.
    ///
    /// # Errors
    /// If it meets a ceiling.
    fn run_effect(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Outcome<u64> {
        let start = reply.len();
        let mut budget = self.budget();
        let ran = if command.is_write() {
            budget.room = self.room();
            self.write(command, &mut budget, reply)
        } else {
            self.read_selected(command, &mut budget, reply)
        };
        match ran {
            Err(failure) if failure.is_ceiling() => return Err(failure),
            Err(failure) => failure.replace_reply(start, reply),
            Ok(()) => {}
        }
        Ok(budget.spent())
    }

    /// Remembers a script, for `SCRIPT LOAD` and for the first `EVAL` of a source. If the scripts
    /// then exceed their part of the memory or of a disk, others are evicted.
    pub(crate) fn load_script(&mut self, sha: &[u8], source: &[u8]) {
        if self.scripts.find(sha).is_some() {
            return;
        }
        let (least, most) = SCRIPTS_BYTES_RANGE.into_inner();
        let memory_max = self.memory_max().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let bytes_max = (memory_max / SCRIPTS_PART).clamp(least, most) as usize;
        let is_crowded = |store: &Self| {
            let bytes = store.scripts.bytes() + source.len();
            bytes > bytes_max || store.do_scripts_crowd_disks(bytes)
        };
        while self.scripts.len() > 0 && is_crowded(self) {
            // Evict a script at a varying position. The position comes from the command counter, so
            // every replica evicts the same one. Always taking the lowest hash could evict one busy
            // script each time.
            self.scripts.remove_at((self.sequence % self.scripts.len() as u64) as usize);
        }
        self.scripts.put(sha, source);
    }
}
