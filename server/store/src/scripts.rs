//! Scripts: the leader runs them ahead of the commit, and the log contains their effects
//! (`docs/decisions/0032-the-leader-runs-scripts.md`).
//!
//! [`Store::resolve`] executes a batch on the leader's state, turns each script into
//! [`Command::Effects`], and undoes everything. The store has no interpreter.
//!
//! Each command of a script has the work of a whole request: a queue moves all due jobs in one
//! script, and could never catch up with less. The interpreter limits the total by the clock, which
//! also bounds the time to apply the effects. Only the memory that they add has a common budget.
//!
//! # Why effects carry a digest
//!
//! Replicas find a difference between their states by the replies that they compute (rule D1). The
//! reply to a script is not computed: it is in the log. So the effects also have a digest of what
//! the writes replied at the leader. A replica at which they reply something else answers with an
//! error instead. Its reply then differs from the leader's, and the majority decides which of the
//! two has diverged. If that is the leader, the clients of the others do not get its wrong reply.

use crate::budget::{Budget, TOO_MUCH_WORK, WORK_MAX, exceeded_limit};
use crate::code::Code;
use crate::command::{Command, split_database};
use crate::disks::NO_ROOM;
use crate::frame::{SLACK_BYTES, frames, take_bytes};
use crate::items::{Items, PackedItems};
use crate::reply::{Token, take_reply};
use crate::store::{Store, put_error};
use crate::transaction::TRANSACTION_REJECTED;
use bytes::{Bytes, BytesMut};
use siphasher::sip::SipHasher13;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::hash::Hasher;

/// Size of all known scripts beyond which some are forgotten. Clients react to `NOSCRIPT`.
const SCRIPTS_BYTES_MAX: usize = 32 << 20;
/// Most memory that a script adds, also beyond the limit of the store: as much as a transaction.
const ADDED_BYTES_MAX: u64 = 40_000_000;
/// The reply to a script that the log contains without its effects.
pub const NOT_RESOLVED: &str = "TRYAGAIN the script was not executed: try again";
const RESERVED_REPLY: &str = "ERR the script returned an error that is reserved for the server";
const OTHER_STATE: &str = "ERR the writes of the script were executed, but with other results \
                           than at the leader: the state of a replica differs, see its status";
const ADDS_TOO_MUCH: &str = "ERR the script adds or copies more than 40 MB; nothing was executed";
const TOO_LARGE: &str = "ERR the writes and the reply of the script exceed the limit of a command";

/// A call of a script.
#[derive(Clone, Copy, Debug)]
pub struct Script<'a> {
    /// The SHA-1 of the source, as 40 hexadecimal digits in lower case.
    pub sha: &'a [u8],
    /// `None` for `EVALSHA`.
    pub source: Option<&'a [u8]>,
    /// The name of the user whose permissions apply.
    pub user: &'a [u8],
    /// Whether the script must not write.
    pub is_read_only: bool,
    /// Whether it is only compiled and remembered (`SCRIPT LOAD`).
    pub only_loads: bool,
    /// The connection. Its scripts never overtake each other. The number need not be unique.
    pub client: u64,
    /// The number of keys at the front of `arguments`.
    pub key_count: u64,
    /// The keys, and the other arguments.
    pub arguments: Items<'a>,
}

/// Why a script has no effect: the text of its error reply.
pub type Aborted = Cow<'static, str>;

/// Runs scripts at the leader. It need not be deterministic.
pub trait Interpreter {
    /// Runs a script and appends one reply, which may be an error.
    ///
    /// # Errors
    /// If the script met a limit, or does not compile. Its writes are undone.
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted>;
}

/// The store as a script sees it. It records the writes.
#[derive(Debug)]
pub struct Workspace<'a> {
    store: &'a mut Store,
    /// The limit of the reply to one command.
    reply_bytes: usize,
    /// By how much the writes have grown the data, and what they have copied.
    added_bytes: u64,
    writes: PackedItems,
    /// Takes the replies to `writes`.
    hasher: SipHasher13,
    /// Whether a full store rejects further data. As in Redis, only the first write checks that.
    checks_memory: bool,
    /// The limit of the writes and the reply.
    bytes_max: usize,
}

impl Workspace<'_> {
    /// The replicated time, in milliseconds since the Unix epoch. It is constant during a script.
    pub fn time_ms(&self) -> u64 {
        self.store.time_ms()
    }

    /// The selected database. [`Command::Select`] changes it until the script ends.
    fn database(&self) -> u8 {
        self.store.selected
    }

    /// The source of a known script.
    pub fn source(&self, sha: &[u8]) -> Option<&[u8]> {
        self.store.scripts.find(sha).map(crate::tree::Element::value)
    }

    /// Executes a command and appends its reply.
    ///
    /// # Errors
    /// If the script has met a limit, and must end.
    pub fn execute(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        self.execute_within(command, &mut Budget::new(self.reply_bytes), reply)
    }

    fn execute_within(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        let start = reply.len();
        if !command.is_write() {
            self.store.read_selected(command, budget, reply);
        } else if self.checks_memory
            && command.adds_data()
            && let Err(error) = self.store.check_room(0)
        {
            put_error(reply, error);
        } else {
            let database = self.database();
            self.writes.push(|out| command.encode_addressed(database, out));
            if self.writes.bytes() > self.bytes_max {
                return Err(TOO_LARGE.into());
            }

            let modifications = self.store.modifications;
            let memory_bytes = self.store.memory_bytes();
            self.added_bytes += self.store.copied_bytes(command) as u64;
            self.store.write_effect(command, budget, reply);
            self.hasher.write(&reply[start..]);
            self.checks_memory &= self.store.modifications == modifications;

            self.added_bytes += self.store.memory_bytes().saturating_sub(memory_bytes) as u64;
            if self.added_bytes > ADDED_BYTES_MAX {
                return Err(ADDS_TOO_MUCH.into());
            }
        }
        budget.spend_bytes(reply.len() - start);
        if budget.is_spent() {
            return Err(TOO_MUCH_WORK.into());
        }
        exceeded_limit(&reply[start..]).map_or(Ok(()), |text| Err(text.into()))
    }

    /// Runs a script, a transaction, or a command of one. Those commands share `budget`.
    fn run(
        &mut self,
        command: &Command<'_>,
        interpreter: &mut dyn Interpreter,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        match *command {
            Command::Eval(script) => {
                let database = self.database();
                let ran = interpreter.run(&script, self, reply);
                self.store.select(database);
                ran
            }
            Command::Transaction { watches, commands, .. } => {
                if self.store.reject(watches, commands, &mut Budget::new(self.reply_bytes), reply) {
                    return Ok(());
                }
                // A full store admits a transaction whose only data is added by scripts.
                self.checks_memory = self.store.check_room(0).is_err();
                Token::Array(commands.len() as u64).encode(reply);
                let ran =
                    commands.iter().try_for_each(|inner| match Command::decode_inner(inner) {
                        _ if reply.len() > self.bytes_max => Err(TOO_LARGE.into()),
                        Some(inner) => self.run(&inner, interpreter, budget, reply),
                        None => Err("ERR malformed command".into()),
                    });
                ran.map_err(|reason| format!("{TRANSACTION_REJECTED}{reason}").into())
            }
            _ => self.execute_within(command, budget, reply),
        }
    }
}

pub(crate) fn is_script(command: &[u8]) -> bool {
    command.first() == Some(&(Code::Eval as u8))
}

/// Whether an encoded command is a script, or a transaction with one.
pub fn is_unresolved(command: &[u8]) -> bool {
    let (_, command) = split_database(command);
    is_script(command)
        || command.first() == Some(&(Code::Transaction as u8))
            && matches!(Command::decode(command), Ok(Command::Transaction { commands, .. })
                if commands.iter().any(is_script))
}

/// [`Script::client`] of a script, or of a transaction with one.
fn client_of(command: &[u8]) -> Option<u64> {
    match Command::decode_addressed(command).ok()?.1 {
        Command::Eval(script) => Some(script.client),
        Command::Transaction { commands, .. } => {
            client_of(commands.iter().find(|it| is_script(it))?)
        }
        _ => None,
    }
}

fn is_not_resolved(mut reply: &[u8]) -> bool {
    reply.ends_with(NOT_RESOLVED.as_bytes())
        && Token::take(&mut reply) == Some(Token::Error(NOT_RESOLVED.as_bytes()))
}

/// Where the replies to a pipeline can be cut, to send the commands from there on again: at a
/// script that was not executed, with no executed write behind it. Both arguments are frames.
pub fn repeatable_from(mut commands: &[u8], replies: &[u8]) -> Option<usize> {
    if !frames(replies).any(is_not_resolved) {
        return None;
    }
    let is_read = |command| Command::decode_addressed(command).is_ok_and(|(_, it)| !it.is_write());
    let mut cut = None;
    let mut rest = replies;
    loop {
        let offset = replies.len() - rest.len();
        let Some((command, reply)) = take_bytes(&mut commands).zip(take_bytes(&mut rest)) else {
            return cut;
        };
        if is_not_resolved(reply) {
            cut = cut.or(Some(offset));
        } else if cut.is_some() && !is_read(command) {
            cut = None;
        }
    }
}

impl Store {
    /// The replacements for the commands of the next batch: [`Command::Effects`] for those that
    /// satisfy [`is_unresolved`]. Together they are at most `room` bytes longer. The store is
    /// unchanged afterwards, and records no events.
    pub fn resolve(
        &mut self,
        (max_reply_bytes, now_ms): (usize, u64),
        commands: &[&[u8]],
        room: usize,
        interpreter: &mut dyn Interpreter,
    ) -> Vec<Option<Bytes>> {
        let end =
            commands.iter().rposition(|command| is_unresolved(command)).map_or(0, |at| at + 1);
        let events = std::mem::take(&mut self.events);
        let savepoint = self.savepoint();
        self.advance(now_ms);

        let max_reply_bytes = max_reply_bytes.min(self.limits.max_reply_bytes);
        let mut room_left = room;
        let mut replacements: Vec<Option<Bytes>> = Vec::with_capacity(end);
        let apply = |store: &mut Self, command: &[u8]| {
            store.apply_within(max_reply_bytes, now_ms, command, &mut BytesMut::new());
        };
        // Each savepoint costs a copy of the paths to all changed elements, and few scripts must be
        // undone. So those from `first` on share one. No command is repeated more than once.
        let mut first = 0;
        let mut shared = self.savepoint();
        // The clients with a script that stays unresolved. So do their later ones, which they can
        // then repeat in order.
        let mut postponed = BTreeSet::new();
        for command in &commands[..end] {
            let is_postponed = !postponed.is_empty() && postponed.contains(&client_of(command));
            if is_postponed || !is_unresolved(command) {
                apply(self, command);
                replacements.push(None);
                continue;
            }

            let bytes_max = room_left + command.len();
            let limits = (max_reply_bytes, room + command.len());
            let ran = self.run_ahead(command, limits, interpreter);
            let is_kept = ran.as_ref().is_ok_and(|effects| effects.len() <= bytes_max);
            // If it only exceeds the room that its neighbours have left, it stays unresolved.
            let effects = ran.map_or_else(|failure| failure, Some);
            let effects = effects.filter(|effects| effects.len() <= bytes_max);
            if effects.is_none() {
                postponed.insert(client_of(command));
            }
            room_left = bytes_max - effects.as_ref().map_or(command.len(), Bytes::len);
            replacements.push(effects);

            if !is_kept {
                self.roll_back(shared);
                for (command, effects) in commands[first..].iter().zip(&replacements[first..]) {
                    apply(self, effects.as_deref().unwrap_or(command));
                }
                first = replacements.len();
                shared = self.savepoint();
            }
        }

        self.roll_back(shared);
        self.roll_back(savepoint);
        self.events = events;
        replacements
    }

    /// Runs one script or transaction, and returns its effects.
    ///
    /// # Errors
    /// If it has met a limit, such as `bytes_max`: effects with only an error, unless the command
    /// is malformed. The caller must undo its writes.
    fn run_ahead(
        &mut self,
        command: &[u8],
        (max_reply_bytes, bytes_max): (usize, usize),
        interpreter: &mut dyn Interpreter,
    ) -> Result<Bytes, Option<Bytes>> {
        let (database, command) = Command::decode_addressed(command).map_err(|_| None)?;
        let encode = |writes: &PackedItems, hasher: &SipHasher13, reply: &[u8]| {
            let mut out = BytesMut::with_capacity(writes.bytes() + reply.len() + SLACK_BYTES);
            Command::Effects { digest: hasher.finish(), writes: writes.items(), reply }
                .encode(&mut out);
            out.freeze()
        };

        self.sequence += 1;
        self.select(database);
        let mut budget = Budget::new(max_reply_bytes);
        let before = self.stored_bytes();
        let writes = PackedItems::default();
        let mut workspace = Workspace {
            store: self,
            reply_bytes: max_reply_bytes,
            added_bytes: 0,
            writes,
            hasher: SipHasher13::new(),
            checks_memory: true,
            bytes_max,
        };
        let mut reply = BytesMut::new();
        let ran = workspace.run(&command, interpreter, &mut budget, &mut reply).and_then(|()| {
            if is_not_resolved(&reply) {
                // The front end would run the script again.
                return Err(RESERVED_REPLY.into());
            }
            if workspace.store.has_outgrown_disks(before) {
                return Err(NO_ROOM.into());
            }
            let effects = encode(&workspace.writes, &workspace.hasher, &reply);
            if effects.len() <= bytes_max { Ok(effects) } else { Err(TOO_LARGE.into()) }
        });
        self.selected = 0;

        ran.map_err(|reason| {
            reply.clear();
            put_error(&mut reply, &reason);
            Some(encode(&PackedItems::default(), &SipHasher13::new(), &reply))
        })
    }

    /// Applies [`Command::Effects`]. The store is in the state that the script saw (rule S13).
    pub(crate) fn apply_effects(
        &mut self,
        digest: u64,
        writes: Items<'_>,
        mut result: &[u8],
        reply_bytes: usize,
        reply: &mut BytesMut,
    ) {
        let Some(result) = take_reply(&mut result) else {
            return put_error(reply, NOT_RESOLVED);
        };

        // The script had no more work left for any write than there is here.
        let start = reply.len();
        let mut work = 0;
        let mut hasher = SipHasher13::new();
        for (database, write) in writes.iter().map(split_database) {
            let Some(write) = Command::decode_inner(write) else { continue };
            self.select(database);
            let mut budget = Budget::new(reply_bytes);
            self.write_effect(&write, &mut budget, reply);
            hasher.write(&reply[start..]);
            reply.truncate(start);

            // Values that the script builds and replaces must not pile up until its end.
            work += WORK_MAX - budget.work;
            if work >= WORK_MAX {
                work = 0;
                self.free_discarded();
            }
        }

        if hasher.finish() == digest {
            reply.extend_from_slice(result);
        } else {
            // With the own digest, two replicas that differ in two ways do not seem to agree.
            put_error(reply, &format!("{OTHER_STATE} (digest {:016x})", hasher.finish()));
        }
    }

    /// Executes a write of a script, unless the work is spent.
    fn write_effect(&mut self, write: &Command<'_>, budget: &mut Budget, reply: &mut BytesMut) {
        budget.spend_command(write);
        budget.spend_bytes(self.copied_bytes(write));
        match budget.is_spent() {
            true => put_error(reply, TOO_MUCH_WORK),
            false => self.write(write, budget, reply),
        }
    }

    /// `SCRIPT LOAD`.
    pub(crate) fn load_script(&mut self, sha: &[u8], source: &[u8]) {
        if self.scripts.find(sha).is_some() {
            return;
        }
        let is_crowded = |store: &Self| {
            let bytes = store.scripts.bytes() + source.len();
            bytes > SCRIPTS_BYTES_MAX || store.do_scripts_crowd_disks(bytes)
        };
        while self.scripts.len() > 0 && is_crowded(self) {
            // No place in the order of hashes is always the next to go.
            self.scripts.remove_at((self.sequence % self.scripts.len() as u64) as usize);
        }
        self.scripts.put(sha, source);
    }
}
