//! The store's side of Lua scripts. The leader runs each script before it is committed, and the log
//! contains only the script's effects (see `docs/internals/design.md`).
//!
//! [`Store::resolve`] executes a batch on the leader's state, turns each script into a
//! [`Command::Effects`], and then rolls everything back. The interpreter is supplied by the caller.
//!
//! The interpreter limits a script's CPU time, which also bounds how long its effects take to
//! apply. The effects include that time, so that every replica charges the same amount of work for
//! them.
//!
//! # Why a script that removes data gets more time
//!
//! Job queues clean up in a single script that runs a few commands per job. No fixed time limit is
//! both long enough for a million jobs and short enough for an endless loop. Unlike an endless
//! loop, however, a cleanup runs out of data. We therefore extend the limit whenever a command
//! makes the data set smaller than it has been at any point in the script. We also extend it when a
//! command returns the script's longest reply so far, because such scripts start by reading their
//! backlog. A loop that just repeats itself gets neither extension.
//!
//! # Where a batch ends
//!
//! The leader stops running scripts once the batch has used up its work budget, or when a script's
//! effects don't fit into the batch. The remaining scripts go into the log without having been run.
//! When a replica reaches the first of them, it stops applying that log entry, and the script's
//! sender resubmits it. The others are deferred (rule S7).
//!
//! # Why effects include a digest
//!
//! Replicas detect divergence by comparing the replies that they compute (rule D1). A script's
//! reply is read from the log rather than computed, so it would not reveal any difference. The
//! effects therefore include a digest of the replies that the script's writes got on the leader. If
//! the writes get different replies on another replica, that replica answers with an error instead.
//! Its reply then differs from the leader's, and the majority decides which of the two has
//! diverged. If it is the leader, clients of the other replicas never see its wrong reply.

use super::transaction::discarded;
use super::watches::has_marker;
use crate::Resource;
use crate::commands::category::{PUBSUB, SCRIPTING, STREAM};
use crate::commands::{Failure, Outcome};
use crate::dialect::Dialect;
use crate::execution::has_script;
use crate::formats::command::{Command, Malformed, code, split_database};
use crate::formats::frame::SLACK_BYTES;
use crate::formats::items::{Items, PackedItems};
use crate::formats::reply::{Token, take_reply};
use crate::limits::budget::{LARGE_WORK, TOO_MUCH_WORK, TURN_WORK};
use crate::limits::disks::DiskLimit;
use crate::limits::headroom::Size;
use crate::store::Store;
use bytes::{Bytes, BytesMut};
use siphasher::sip::SipHasher13;
use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The bounds on the script cache's size. Within this range, the size is a fraction of `maxmemory`.
/// When the cache is full we evict scripts, and clients reload them when they get `NOSCRIPT`.
const SCRIPTS_BYTES_RANGE: RangeInclusive<u64> = 4 << 20..=32 << 20;
const SCRIPTS_PART: u64 = 64;
/// A command that removes data extends the time limit by this fixed amount of work plus this
/// multiple of its own work. That covers the job's other commands and the script code around them.
const REMOVAL_CREDIT: u64 = 250_000;
const REMOVAL_MULTIPLE: u64 = 10;
/// How much each byte of the longest command reply extends the time limit.
const REPLY_BYTE_CREDIT: u64 = 200;
/// With all extensions, a script may run for at most this multiple of the time limit.
const EXTENSION_MAX: u32 = 40;
/// Once a batch has grown by this many bytes, no more scripts are run in it.
const BATCH_GROWTH_BYTES: usize = 4 << 20;
/// The number of commands whose keys are prefetched together.
const PREPARED: usize = 32;
/// Most scripts have shorter replies, so their buffers do not grow.
const USUAL_REPLY_BYTES: usize = 256;
const OTHER_STATE: &str = "ERR the script's writes were applied, but gave different results than on the leader. This \
     means that a replica's state has diverged. Run `quorate status` to find out which";
const TOO_LARGE: Failure = Failure::hard_limit(
    "ERR the script's writes and reply need too much memory, so nothing was executed. Split up \
     its work, or raise maxmemory",
);

const TOO_LARGE_FOR_DISKS: Failure = Failure::hard_limit(
    "OOM command not allowed when disk space is low: the script's writes and reply are too large, \
     so nothing was executed. Split up its work, or free disk space",
);

/// Stops a trial. No client sees it.
const HAS_CHANGED: Failure = Failure::hard_limit("ERR the script has to go through the log");

/// A script invocation.
#[derive(Clone, Copy, Debug)]
pub struct Script<'a> {
    /// The SHA-1 of the source, as 40 hexadecimal digits in lower case.
    pub sha: &'a [u8],
    /// The source code, or `None` for `EVALSHA`.
    pub source: Option<&'a [u8]>,
    /// The name of the user whose permissions apply.
    pub user: &'a [u8],
    /// The address of the client, for the audit log.
    pub peer: &'a [u8],
    /// Whether the script must not write.
    pub is_read_only: bool,
    /// Whether to only compile and cache the script (`SCRIPT LOAD`).
    pub only_loads: bool,
    /// The number of keys at the front of `arguments`.
    pub key_count: u64,
    /// The keys, followed by the other arguments.
    pub arguments: Items<'a>,
}

impl<'a> Script<'a> {
    /// The declared keys.
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.arguments.iter().take(self.key_count as usize)
    }
}

/// Where a script runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The index of the script, or of its transaction, among the batch's commands.
    pub position: usize,
    /// The selected database.
    pub database: u8,
}

/// The error reply for a script that exceeded a hard limit and therefore has no effect.
pub type Aborted = Cow<'static, str>;

/// Runs scripts. It need not be deterministic, because only one replica runs each of them.
pub trait Interpreter {
    /// Called before the first script of a batch. The scripts may only call commands up to the
    /// active application version.
    fn begin_batch(&mut self, _version: u32) {}

    /// Called after the last script that a batch runs, which may not be the last one that it has.
    fn end_batch(&mut self) {}

    /// Runs a script and appends one reply, which may be an error. The implementation must stop the
    /// script once [`Workspace::time_left`] has passed, and report the time it took to
    /// [`Workspace::spend`].
    ///
    /// # Errors
    /// Fails if the script exceeded a hard limit. Its writes are then undone.
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted>;
}

/// A stand-in for builds without an interpreter. Every script fails.
impl Interpreter for () {
    fn run(
        &mut self,
        _: &Script<'_>,
        _: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        Token::Error(
            b"ERR the leader was built without Lua support. To run scripts, rebuild it with the \
             `scripts` feature",
        )
        .encode(reply);
        Ok(())
    }
}

/// A script's view of the store. It records the script's writes.
#[derive(Debug)]
pub struct Workspace<'a> {
    store: &'a mut Store,
    /// See [`Place::position`].
    position: usize,
    /// The batch's later commands. Empty in a transaction, whose own scripts come first.
    later: &'a [&'a [u8]],
    /// The size of the state before the script.
    before: Size,
    /// The CPU time used so far, in nanoseconds.
    work: u64,
    /// See [`Workspace::delay`].
    delay: Duration,
    /// The smallest data size so far, the longest reply so far, and the extra time earned by both.
    lowest_bytes: usize,
    longest_bytes: usize,
    credit: Duration,
    purpose: Purpose,
    /// Whether one of `writes` has had any effect.
    has_changed: bool,
    writes: PackedItems,
    /// Computes the digest of the replies to `writes`.
    hasher: SipHasher13,
    /// Whether to reject new data if the store is full. As in Redis, only the script's first write
    /// is checked.
    checks_memory: bool,
    working_bytes: usize,
    /// The size limit for the writes plus the reply, and the error to return if it is exceeded.
    bytes_max: usize,
    too_large: Failure,
}

impl<'a> Workspace<'a> {
    /// The place of the running script.
    pub fn place(&self) -> Place {
        Place { position: self.position, database: self.store.selected }
    }

    /// The scripts that run next unless the batch ends. The list stops at a transaction that has to
    /// be resolved.
    pub fn next_scripts(&self) -> impl Iterator<Item = (Place, Script<'a>)> + use<'a> {
        let commands = (self.position + 1..).zip(self.later);
        let unresolved = commands.filter_map(|(position, command)| {
            let (database, command) = decode_unresolved(command)?;
            Some((Place { position, database }, command))
        });
        unresolved.map_while(|(place, command)| match command {
            Command::Eval(script) => Some((place, script)),
            _ => None,
        })
    }

    /// What `GET` would reply now, unless that is an error.
    pub fn peek(&self, database: u8, key: &[u8]) -> Option<Token<'_>> {
        let database = self.store.databases.get(usize::from(database));
        let value = database.map_or(Ok(None), |database| database.string(key)).ok()?;
        Some(value.map_or(Token::Nil, Token::Bulk))
    }

    /// The replicated time, in milliseconds since the Unix epoch. It is constant during a script.
    pub fn time_ms(&self) -> u64 {
        self.store.time_ms()
    }

    /// The CPU time that the script may still use. All scripts in a transaction share this budget,
    /// and it grows while a script removes data.
    pub fn time_left(&self) -> Duration {
        let limit = self.store.time_limit();
        let extended = (limit + self.credit).min(EXTENSION_MAX * limit);
        extended.saturating_sub(Duration::from_nanos(self.work))
    }

    /// The script's working memory in bytes (see `limits/headroom.rs`). No reply may be longer than
    /// this, and the interpreter may use a small multiple of it.
    pub fn working_bytes(&self) -> usize {
        self.working_bytes
    }

    /// Charges the CPU time that a script used, including its commands.
    pub fn spend(&mut self, time: Duration) {
        self.work = self.work.saturating_add(time.as_nanos().try_into().unwrap_or(u64::MAX));
    }

    /// Records time that a script spent waiting for a CPU. This doesn't count towards its time
    /// limit. The cluster was stalled in the meantime, though, so it is added to the work of a
    /// large script.
    pub fn delay(&mut self, time: Duration) {
        self.delay += time;
    }

    /// Returns the source of a cached script.
    pub fn source(&self, sha: &[u8]) -> Option<&[u8]> {
        self.store.scripts.find(sha).map(crate::data::tree::Element::value)
    }

    /// Executes a command and appends its reply, which may be an error.
    ///
    /// # Errors
    /// Fails if the script exceeded a hard limit and must be aborted.
    pub fn execute(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        self.execute_counted(command, reply).map(drop).map_err(Failure::into_text)
    }

    /// Like `execute`, but also returns the command's work.
    fn execute_counted(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Outcome<u64> {
        let start = reply.len();
        if self.checks_memory
            && command.adds_data()
            && let Err(full) = self.store.check_soft_limits(0)
        {
            full.replace_reply(start, reply);
            return Ok(0);
        }

        let before = (self.store.modifications, self.store.memory_bytes());
        let work = self.store.run_effect(command, reply);
        if command.is_write() {
            // A flush counts no modification. Nor do consumer groups, messages and cached scripts.
            let is_counted = matches!(command, Command::Call { operation, .. }
                if !operation.has(STREAM | PUBSUB | SCRIPTING));
            self.has_changed |=
                !is_counted || before != (self.store.modifications, self.store.memory_bytes());
            if self.has_changed && self.purpose == Purpose::Trial {
                return Err(HAS_CHANGED);
            }
        }
        let work = work?;
        if reply.len() - start > self.longest_bytes {
            // `MGET` can return the same value any number of times, which is not a backlog. A reply
            // therefore only earns time up to the size of the data set.
            let length = (reply.len() - start).min(self.store.memory_bytes());
            let more = length.saturating_sub(self.longest_bytes);
            self.longest_bytes += more;
            self.credit += Duration::from_nanos(REPLY_BYTE_CREDIT * more as u64);
        }
        if command.is_write() {
            self.writes.push(|out| command.encode_addressed(self.store.selected, out));
            self.hasher.write(&reply[start..]);
            // Redis checks whether a write was called, not whether it changed anything.
            self.checks_memory &= !matches!(command, Command::Call { operation, .. }
                if operation.has(crate::category::WRITE));
            self.store.check_hard_limit(Resource::Memory, self.before)?;
            if self.store.memory_bytes() < self.lowest_bytes {
                self.lowest_bytes = self.store.memory_bytes();
                self.credit += Duration::from_nanos(REMOVAL_CREDIT + REMOVAL_MULTIPLE * work);
            }
        }
        if self.writes.bytes() > self.bytes_max { Err(self.too_large.clone()) } else { Ok(work) }
    }

    /// Runs a script, a transaction, or one command inside a transaction.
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
                // A `SELECT` inside a script only lasts until the script ends.
                self.store.select(database);
                ran.map_err(Failure::aborted)?;
                if !self.store.dialect.is_valkey() {
                    simplify(start, reply).ok_or(Malformed)?;
                }
                match Token::take(&mut &reply[start..]) {
                    // `Postponed` would make the front end run the script again. A correct
                    // interpreter never returns it.
                    Some(Token::Postponed | Token::Unchanged) | None => Err(Malformed.into()),
                    Some(_) => Ok(()),
                }
            }
            Command::Transaction { watches, commands, .. } => {
                let mut budget = self.store.budget();
                if !self.store.begin_transaction(watches, commands, &mut budget, reply)? {
                    return Ok(());
                }
                self.work += budget.spent();
                // A full store admits a transaction in which only scripts add data, so those
                // scripts must check for themselves. As in Redis, a transaction that starts below
                // the soft limit is not checked again.
                self.checks_memory = self.store.check_soft_limits(0).is_err();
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

/// Removes the tokens that application version 1 can't decode from the reply at `start`.
fn simplify(start: usize, reply: &mut BytesMut) -> Option<()> {
    let mut tokens = &reply.split_off(start)[..];
    while !tokens.is_empty() {
        Token::take(&mut tokens)?.simplified().encode(reply);
    }
    Some(())
}

pub(crate) fn is_script(command: &[u8]) -> bool {
    command.first() == Some(&code::EVAL)
}

/// Whether the leader must resolve an encoded command, because it is a script, or a transaction
/// that has a script or watches a missing key.
pub fn is_unresolved(command: &[u8]) -> bool {
    decode_unresolved(command).is_some()
}

fn decode_unresolved(command: &[u8]) -> Option<(u8, Command<'_>)> {
    let (database, command) = split_database(command);
    let (code::EVAL | code::TRANSACTION) = *command.first()? else { return None };
    let command = Command::decode(command).ok().filter(|it| has_script(it) || has_marker(it))?;
    Some((database, command))
}

/// Why a script runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// For effects of at most this length.
    Effects(usize),
    /// For its reply, unless it changes something (see `trials.rs`).
    Trial,
}

/// A script that has run.
pub(super) struct Resolved {
    /// What its [`Purpose`] asks for.
    pub(super) output: Bytes,
    /// Nanoseconds of work.
    pub(super) work: u64,
    pub(super) has_changed: bool,
    /// Whether the script exceeded a hard limit after it had written something. The store then
    /// holds writes that are missing from the effects, so no later command in the batch may run on
    /// this state.
    is_undone: bool,
}

impl Store {
    /// Runs the scripts in the next batch, and returns replacements for a prefix of its commands.
    /// Each script, or transaction with one, is replaced by a [`Command::Effects`], and the watches
    /// of other transactions are settled. In total, the replacements are at most `space` bytes
    /// longer than the originals.
    ///
    /// This leaves the store unchanged and records no events.
    pub fn resolve(
        &mut self,
        now_ms: u64,
        commands: &[&[u8]],
        space: usize,
        interpreter: &mut dyn Interpreter,
    ) -> Vec<Option<Bytes>> {
        // We only run plain commands here so that unresolved ones see their writes, so skip any
        // that come after the last of those.
        let end =
            commands.iter().rposition(|command| is_unresolved(command)).map_or(0, |at| at + 1);
        let events = std::mem::take(&mut self.events);
        let savepoint = self.savepoint();
        self.advance(now_ms);

        let mut space_left = space;
        let mut work = Duration::ZERO;
        let mut replacements = Vec::with_capacity(end);
        for (position, command) in commands[..end].iter().enumerate() {
            if work >= Duration::from_nanos(TURN_WORK) {
                break;
            }
            if position.is_multiple_of(PREPARED) {
                self.prepare(&commands[position..end.min(position + PREPARED)]);
            }
            let settled = self.settle(command).map(BytesMut::freeze);
            let encoded = settled.as_deref().unwrap_or(command);
            let (database, rest) = split_database(encoded);
            let Some(script) = Command::decode(rest).ok().filter(has_script) else {
                work += self.apply(now_ms, encoded, &mut BytesMut::new());
                replacements.push(settled);
                continue;
            };

            let later = &commands[position + 1..end];
            let purpose = Purpose::Effects(space + command.len());
            let resolved =
                self.run_ahead((database, &script), (position, later), purpose, interpreter);
            // The effects would fit into an empty entry, but not into the space that earlier
            // scripts left in this one. Leave the script unresolved, so that its sender resubmits
            // it.
            let Some(left) = (space_left + command.len()).checked_sub(resolved.output.len()) else {
                break;
            };
            space_left = left;
            replacements.push(Some(resolved.output));
            // Continuing after an aborted script would need a savepoint per script, and each script
            // would then make its own copies. Scripts rarely exceed a hard limit, and the later
            // ones just move to the next entry, so we end the batch instead. We also end it after
            // large effects, because it could otherwise hold many times the working memory.
            if resolved.is_undone || space - space_left.min(space) >= BATCH_GROWTH_BYTES {
                break;
            }
            work += Duration::from_nanos(resolved.work);
        }

        interpreter.end_batch();
        self.roll_back(savepoint);
        self.events = events;
        replacements
    }

    /// Runs one script or transaction. If it exceeds a hard limit, its output contains only the
    /// error.
    pub(super) fn run_ahead(
        &mut self,
        (database, command): (u8, &Command<'_>),
        (position, later): (usize, &[&[u8]]),
        purpose: Purpose,
        interpreter: &mut dyn Interpreter,
    ) -> Resolved {
        // Repeat the steps that `Store::apply` takes before each command, because the script must
        // see the same state that its effects will be applied to.
        self.sequence += 1;
        self.update_hard_limits();
        self.select(database);
        let before = self.size();
        let working_bytes = self.working_bytes();
        let (in_memory, disk) = match purpose {
            Purpose::Effects(bytes) => (bytes.min(working_bytes), self.disks.lowest(self.time_ms)),
            Purpose::Trial => (working_bytes, None),
        };
        let (bytes_max, too_large) = match disk.map(DiskLimit::command_bytes_max) {
            Some(on_disk) if on_disk < in_memory as u64 => (on_disk as usize, TOO_LARGE_FOR_DISKS),
            _ => (in_memory, TOO_LARGE),
        };
        let mut workspace = Workspace {
            lowest_bytes: self.memory_bytes(),
            delay: Duration::ZERO,
            longest_bytes: 0,
            credit: Duration::ZERO,
            store: self,
            position,
            later: if let Command::Eval(_) = command { later } else { &[] },
            before,
            work: 0,
            purpose,
            has_changed: false,
            writes: PackedItems::default(),
            hasher: SipHasher13::new(),
            checks_memory: true,
            working_bytes,
            bytes_max,
            too_large,
        };
        let mut reply = BytesMut::with_capacity(USUAL_REPLY_BYTES);
        let ran = workspace.run(command, interpreter, &mut reply);
        let Workspace { work, delay, has_changed, writes, hasher, too_large, .. } = workspace;
        let work =
            if work < LARGE_WORK { work } else { work.saturating_add(delay.as_nanos() as u64) };
        self.selected = 0;

        // This tells the sender's replica to try the script as a read next time.
        let is_marked = matches!((command, purpose), (Command::Eval(_), Purpose::Effects(_)));
        if is_marked && !has_changed && self.dialect >= Dialect::ExactScores {
            let unmarked = reply.split();
            Token::Unchanged.encode(&mut reply);
            reply.extend_from_slice(&unmarked);
        }

        let encode = |writes: &PackedItems, hasher: &SipHasher13, reply: BytesMut| {
            if purpose == Purpose::Trial {
                return reply.freeze();
            }
            let mut out = BytesMut::with_capacity(writes.bytes() + reply.len() + SLACK_BYTES);
            Command::Effects {
                digest: hasher.finish(),
                work,
                writes: writes.items(),
                reply: &reply,
            }
            .encode_addressed(0, &mut out);
            out.freeze()
        };
        let effects = ran.and_then(|()| self.check_hard_limits(before)).and_then(|()| {
            Some(encode(&writes, &hasher, reply))
                .filter(|it| it.len() <= bytes_max)
                .ok_or(too_large)
        });
        match effects {
            Ok(output) => Resolved { output, work, has_changed, is_undone: false },
            Err(failure) => {
                let mut reply = BytesMut::new();
                failure.replace_reply(0, &mut reply);
                let output = encode(&PackedItems::default(), &SipHasher13::new(), reply);
                Resolved { output, work, has_changed, is_undone: writes.count() > 0 }
            }
        }
    }

    /// Applies a [`Command::Effects`]. The store is in the same state that the script saw (rule
    /// S13).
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
            // If this build cannot decode a write, the write is left out of the digest, which then
            // won't match.
            let Ok(write) = Command::decode_inner(write) else { continue };
            self.select(database);
            // The write stayed within the hard limits on the leader. If it exceeds one here, the
            // digest won't match.
            work += self.run_effect(&write, reply).unwrap_or(0);
            hasher.write(&reply[start..]);
            reply.truncate(start);

            // Free values that the script has overwritten as we go, so that they don't pile up
            // until the end.
            if work >= TURN_WORK {
                work = 0;
                self.free_discarded();
            }
        }

        if hasher.finish() != digest {
            // Include our own digest, so that two replicas that diverged in different ways don't
            // appear to agree.
            return Err(format!("{OTHER_STATE} (digest {:016x})", hasher.finish()).into());
        }
        reply.extend_from_slice(result);
        Ok(())
    }

    /// Executes one of a script's commands, appends its reply or error, and returns its work. Each
    /// command gets its own budget. That way it behaves the same on the leader, where the script's
    /// reads run in between, as when the effects are applied.
    ///
    /// # Errors
    /// Fails if the command exceeds a hard limit.
    fn run_effect(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Outcome<u64> {
        let start = reply.len();
        let mut budget = self.budget();
        self.is_in_script = true;
        let ran = if command.is_write() {
            budget.headroom = self.headroom();
            self.write(command, &mut budget, reply)
        } else {
            self.read_selected(command, &mut budget, reply)
        };
        self.is_in_script = false;
        match ran {
            Err(failure) if failure.is_hard_limit() => return Err(failure),
            Err(failure) => failure.replace_reply(start, reply),
            Ok(()) => {}
        }
        Ok(budget.spent())
    }

    /// Adds a script to the cache, for `SCRIPT LOAD` or the first `EVAL` of a source. Evicts other
    /// scripts if the cache then exceeds its share of memory or of a disk.
    pub(crate) fn load_script(&mut self, sha: &[u8], source: &[u8]) {
        if self.scripts.find(sha).is_some() {
            return;
        }
        let (least, most) = SCRIPTS_BYTES_RANGE.into_inner();
        let memory_max = self.memory_max().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let bytes_max = (memory_max / SCRIPTS_PART).clamp(least, most) as usize;
        let is_crowded = |store: &Self| {
            let bytes = store.scripts.bytes() + source.len();
            bytes > bytes_max || store.scripts_exceed_disk_share(bytes)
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
