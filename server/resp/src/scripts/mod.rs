//! Lua scripts: `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! A script runs at the replica that received it, on a copy of the keys that it uses. Its writes
//! then go through the log as a transaction that watches these keys. If another client changed one
//! of them, the script runs again. A script is therefore atomic and linearizable, has the same
//! effect on every replica, and cannot delay the thread that applies commands
//! (`docs/decisions/0032-scripts-run-at-one-replica.md`).

mod interpreter;
mod workspace;

use crate::backend::{Backend, Freshness, SubmitError};
use crate::commands::Form;
use crate::hex;
use crate::users::User;
use crate::wire::errors::{ErrorText, NOT_AN_INTEGER};
use crate::wire::keyword::is;
use crate::wire::owned_args::OwnedArgs;
use crate::wire::writer::Writer;
use bytes::{Bytes, BytesMut};
use quorate_store::frame::{put_framed, take_bytes};
use quorate_store::{Args, Command, PackedItems, TRANSACTION_REJECTED, Token, parse_integer};
use sha1::{Digest, Sha1};
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{MutexGuard, Semaphore};
use tokio::time::{Instant, timeout_at};
use workspace::{Permissions, Workspace};

/// Maximum duration of one run of a script.
const TIME_MAX: Duration = Duration::from_secs(5);
const OVER_TIME: &str =
    "the script ran longer than 5 seconds and was stopped; nothing was executed";
/// Maximum time for a script to wait for others, and to run again after conflicts.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum memory of one script, and as much for the keys that it uses.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// Maximum number of scripts that run at the same time.
const RUNNING_MAX: usize = 4;
/// Maximum length of all remembered scripts together. The oldest ones are forgotten.
const REMEMBERED_BYTES_MAX: usize = 64 << 20;
/// Number of locks over all keys.
const LOCKS: usize = 1024;

type Sha = [u8; 20];

/// The scripts of one replica: those that clients sent, and limits for those that run.
#[derive(Debug)]
pub struct Scripts {
    remembered: Mutex<Remembered>,
    running: Semaphore,
    /// Scripts with a common key run one after the other, since they would conflict.
    locks: Vec<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Remembered {
    scripts: HashMap<Sha, Arc<[u8]>>,
    /// From the oldest to the newest.
    order: VecDeque<Sha>,
    bytes: usize,
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            remembered: Mutex::default(),
            running: Semaphore::new(RUNNING_MAX),
            locks: (0..LOCKS).map(|_| tokio::sync::Mutex::default()).collect(),
        }
    }
}

impl Scripts {
    fn change<R>(&self, change: impl FnOnce(&mut Remembered) -> R) -> R {
        change(&mut self.remembered.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn remember(&self, source: &[u8]) -> (Sha, Arc<[u8]>) {
        let sha = Sha1::digest(source).into();
        let script = self.change(|remembered| {
            if let Some(script) = remembered.scripts.get(&sha) {
                return Arc::clone(script);
            }
            remembered.bytes += source.len();
            while remembered.bytes > REMEMBERED_BYTES_MAX {
                let Some(oldest) = remembered.order.pop_front() else { break };
                let length = remembered.scripts.remove(&oldest).map_or(0, |script| script.len());
                remembered.bytes -= length;
            }
            let script: Arc<[u8]> = source.into();
            remembered.order.push_back(sha);
            remembered.scripts.insert(sha, Arc::clone(&script));
            script
        });
        (sha, script)
    }

    fn find(&self, sha: &[u8]) -> Option<Arc<[u8]>> {
        let sha = hex::decode(sha)?;
        self.change(|remembered| remembered.scripts.get(&sha).cloned())
    }

    /// Executes a subcommand of `SCRIPT`.
    pub(super) fn run(&self, args: Args<'_>, writer: &mut Writer<'_>) {
        match args.at(1) {
            word if is(word, "load") => {
                writer.bulk(hex::encode(&self.remember(args.at(2)).0).as_bytes());
            }
            word if is(word, "exists") => {
                writer.array(args.len() - 2);
                let found = args.from(2).iter().map(|sha| self.find(sha).is_some());
                found.for_each(|found| writer.int(i64::from(found)));
            }
            word if is(word, "flush") => {
                self.change(|remembered| *remembered = Remembered::default());
                writer.ok();
            }
            // A script delays only its own client, and ends after a time.
            _ => writer.error("NOTBUSY No scripts in execution right now."),
        }
    }

    /// Waits until no other script of this replica uses these keys.
    async fn lock(&self, keys: Args<'_>) -> Vec<MutexGuard<'_, ()>> {
        let lock_of = |key: &[u8]| {
            let mut hasher = DefaultHasher::new();
            key.hash(&mut hasher);
            hasher.finish() as usize % LOCKS
        };
        // In order, so that two scripts cannot wait for each other.
        let mut locks: Vec<usize> = keys.iter().map(lock_of).collect();
        locks.sort_unstable();
        locks.dedup();

        let mut guards = Vec::with_capacity(locks.len());
        for index in locks {
            guards.push(self.locks[index].lock().await);
        }
        guards
    }
}

/// A request to run a script.
#[derive(Clone, Debug)]
pub(super) struct Call {
    scripts: Arc<Scripts>,
    source: Arc<[u8]>,
    args: OwnedArgs,
    key_count: usize,
    permissions: Permissions,
}

/// The result of one run.
struct Run {
    reply: BytesMut,
    watches: PackedItems,
    writes: PackedItems,
}

impl Call {
    /// Checks the arguments of a request.
    pub(super) fn parse(
        form: Form,
        args: Args<'_>,
        scripts: &Arc<Scripts>,
        user: Arc<User>,
        transaction_bytes_max: usize,
    ) -> Result<Self, ErrorText> {
        let key_count = parse_integer(args.at(2)).ok_or(NOT_AN_INTEGER)?;
        let key_count = usize::try_from(key_count)
            .map_err(|_| ErrorText::Borrowed("ERR Number of keys can't be negative"))?;
        if key_count > args.len() - 3 {
            return Err("ERR Number of keys can't be greater than number of args".into());
        }
        // They are locked and read before the script calls a command.
        if !args.from(3).first(key_count).iter().all(|key| user.permissions.has_key(key)) {
            return Err(crate::users::permissions::NO_KEY.into());
        }
        let source = match form.by_sha {
            true => {
                scripts.find(args.at(1)).ok_or("NOSCRIPT No matching script. Please use EVAL.")?
            }
            false => scripts.remember(args.at(1)).1,
        };

        let is_read_only = form.is_read_only;
        let permissions = Permissions { user, is_read_only, transaction_bytes_max };
        let args = OwnedArgs::new(args.from(3));
        Ok(Self { scripts: Arc::clone(scripts), source, args, key_count, permissions })
    }

    /// Runs the script until no other client interferes. The result contains the reply as a frame.
    pub(super) async fn execute<B: Backend>(
        self,
        backend: &B,
        freshness: Freshness,
    ) -> Result<Bytes, SubmitError> {
        let scripts = Arc::clone(&self.scripts);
        let call = Arc::new(self);
        let deadline = Instant::now() + PATIENCE;
        let locks = scripts.lock(call.args.args().first(call.key_count));
        let _locks = timeout_at(deadline, locks).await.map_err(|_| SubmitError::Busy)?;

        while Instant::now() < deadline {
            let permit = timeout_at(deadline, scripts.running.acquire()).await;
            let permit = permit.map_err(|_| SubmitError::Busy)?;
            let run = call.run(backend).await?;
            drop(permit);
            if let Some(reply) = commit(run, backend, freshness).await? {
                return Ok(reply);
            }
        }
        Err(SubmitError::Busy)
    }

    /// Runs the script once.
    async fn run<B: Backend>(self: &Arc<Self>, backend: &B) -> Result<Run, SubmitError> {
        let call = Arc::clone(self);
        let backend = backend.clone();
        let run = tokio::task::spawn_blocking(move || call.run_here(&backend)).await;
        run.map_err(|error| SubmitError::Rejected(error.to_string()))?
    }

    fn run_here<B: Backend>(&self, backend: &B) -> Result<Run, SubmitError> {
        let args = self.args.args();
        let keys = args.first(self.key_count);
        let mut workspace = Workspace::new(backend, &self.permissions);
        let mut reply = BytesMut::new();
        let result = workspace.load(keys.iter()).and_then(|()| {
            let execute = |args: Args<'_>, out: &mut BytesMut| workspace.execute(args, out);
            let arguments = args.from(self.key_count);
            interpreter::run(&self.source, keys, arguments, execute, &mut reply)
        });

        if let Some(failure) = workspace.failure {
            return Err(failure);
        }
        Ok(match workspace.incomplete.map_or(result, Err) {
            Ok(()) => Run { reply, watches: workspace.watches, writes: workspace.writes },
            // Nothing of this script is executed.
            Err(text) => {
                reply.clear();
                Token::Error(text.as_bytes()).encode(&mut reply);
                Run { reply, watches: PackedItems::default(), writes: PackedItems::default() }
            }
        })
    }
}

/// Applies the writes of a script, or confirms its reads. Returns the reply as a frame, or `None`
/// if another client changed a key of the script.
async fn commit<B: Backend>(
    run: Run,
    backend: &B,
    freshness: Freshness,
) -> Result<Option<Bytes>, SubmitError> {
    let Run { reply, watches, writes } = run;
    let has_writes = writes.count() > 0;
    let mut command = BytesMut::new();
    let transaction = Command::Transaction {
        writes: has_writes,
        watches: watches.items(),
        commands: writes.items(),
    };
    transaction.encode_framed(&mut command);
    let replies = match has_writes {
        true => backend.write(1, command.freeze().into()).await?,
        false if watches.count() > 0 => backend.read(1, command.freeze(), freshness).await?,
        false => Bytes::new(),
    };

    let mut framed = BytesMut::new();
    match take_bytes(&mut &replies[..]).and_then(|mut reply| Token::take(&mut reply)) {
        Some(Token::NilArray) => return Ok(None),
        // The store is full, or the writes would take too long.
        Some(Token::Error(text)) => {
            let text = text.strip_prefix(TRANSACTION_REJECTED.as_bytes()).unwrap_or(text);
            put_framed(&mut framed, |out| Token::Error(text).encode(out));
        }
        _ => put_framed(&mut framed, |out| out.extend_from_slice(&reply)),
    }
    Ok(Some(framed.freeze()))
}
