//! Lua scripts: `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! A script travels to the leader like any write. There the [`Runner`] executes it ahead of the
//! commit, in a child process, and the log gets its writes and its reply. No other replica, and no
//! restart, ever runs it (`docs/decisions/0032-the-leader-runs-scripts.md`).

mod conversion;
mod interpreter;
mod json;
mod mailbox;
mod message_pack;
mod statements;
mod tokens;
mod varargs;
mod worker;

pub use worker::serve_scripts;

use crate::commands::{Form, Handler, resolve};
use crate::hex;
use crate::pubsub::Broker;
use crate::settings::Settings;
use crate::users::{User, Users};
use crate::wire::errors::{ErrorText, NOT_AN_INTEGER};
use bytes::{Bytes, BytesMut};
use quorate_store::{
    Aborted, Args, Command, Interpreter, Items, Script, Store, Token, Workspace, parse_integer,
};
use sha1::{Digest, Sha1};
use std::sync::Arc;
use std::time::{Duration, Instant};
use worker::Worker;

/// Maximum duration of a script. All other commands wait for it.
const TIME_MAX: Duration = Duration::from_secs(1);
const OVER_TIME: &str =
    "ERR the script ran longer than 1 second and was stopped; nothing was executed";
/// Maximum duration of a script in a batch that has taken [`TIME_MAX`] already.
const LATE_TIME_MAX: Duration = Duration::from_millis(50);
/// Duration of a batch after which no further script begins.
const BATCH_TIME_MAX: Duration = Duration::from_secs(2);
/// The server does not repeat such a script: a pipeline of endless ones would stop it for minutes.
const NO_TIME_LEFT: &str = "TRYAGAIN earlier scripts took too long; nothing was executed";
/// Maximum length of a source.
const SOURCE_BYTES_MAX: usize = 256 << 10;
/// The length of a SHA-1 in hexadecimal digits.
const SHA_BYTES: usize = 40;
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

fn sha_of(source: &[u8]) -> String {
    hex::encode(&Sha1::digest(source))
}

fn check_length(source: &[u8]) -> Result<(), ErrorText> {
    match source.len() <= SOURCE_BYTES_MAX {
        true => Ok(()),
        false => Err("ERR a script must not be longer than 256 KiB: pass data in ARGV".into()),
    }
}

/// Parses `EVAL` and its relatives. `buffer` receives what the request does not contain.
pub(crate) fn parse_call<'a>(
    form: Form,
    args: Args<'a>,
    user: &str,
    client: u64,
    buffer: &'a mut Vec<u8>,
) -> Result<Command<'a>, ErrorText> {
    let key_count = parse_integer(args.at(2)).ok_or(NOT_AN_INTEGER)?;
    let key_count = u64::try_from(key_count).map_err(|_| "ERR Number of keys can't be negative")?;
    if key_count > args.len() as u64 - 3 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }

    let source = (!form.by_sha).then(|| args.at(1));
    *buffer = match source {
        Some(source) => check_length(source).map(|()| sha_of(source).into())?,
        None if args.at(1).len() == SHA_BYTES => args.at(1).to_ascii_lowercase(),
        None => return Err(NO_SCRIPT.into()),
    };
    buffer.extend_from_slice(user.as_bytes());
    let (sha, user) = buffer.split_at(SHA_BYTES);
    let is_read_only = form.is_read_only;
    let arguments = Items::Args(args.from(3));
    Ok(Command::Eval(Script {
        sha,
        source,
        user,
        is_read_only,
        only_loads: false,
        client,
        key_count,
        arguments,
    }))
}

/// Parses `SCRIPT LOAD`. The leader checks that the script compiles.
pub(crate) fn parse_load<'a>(
    args: Args<'a>,
    client: u64,
    buffer: &'a mut Vec<u8>,
) -> Result<Command<'a>, ErrorText> {
    let source = args.at(2);
    check_length(source)?;
    *buffer = sha_of(source).into();
    Ok(Command::Eval(Script {
        sha: buffer,
        source: Some(source),
        user: b"",
        is_read_only: true,
        only_loads: true,
        client,
        key_count: 0,
        arguments: Items::Args(args.from(3)),
    }))
}

/// Runs the scripts of the cluster while this replica leads.
#[derive(Debug)]
pub struct Runner {
    users: Arc<Users>,
    allows_scripts: bool,
    broker: Arc<Broker>,
    worker_arguments: &'static [&'static str],
    /// Started for the first script, and again after one has met a limit.
    worker: Option<Worker>,
    batch_started: Instant,
}

impl Runner {
    /// A runner with the users of `settings`. `broker` counts the receivers of `PUBLISH`.
    /// With `worker_arguments`, this program must call [`serve_scripts`].
    pub fn new(
        settings: &Settings,
        broker: Arc<Broker>,
        worker_arguments: &'static [&'static str],
    ) -> Self {
        let users = Arc::clone(&settings.users);
        let allows_scripts = settings.allows_scripts;
        let batch_started = Instant::now();
        Self { users, allows_scripts, broker, worker_arguments, worker: None, batch_started }
    }

    /// The worker, which is started if necessary.
    fn worker(&mut self) -> Result<&mut Worker, Aborted> {
        let usable = self.worker.take().filter(|worker| worker.is_usable);
        let worker = usable.map_or_else(|| Worker::start(self.worker_arguments), Ok);
        let worker = worker.map_err(|error| {
            tracing::warn!(%error, "cannot start the process for scripts");
            format!("TRYAGAIN the leader cannot start the process for scripts: {error}")
        })?;
        Ok(self.worker.insert(worker))
    }

    /// Replaces the scripts of a batch by their effects: see [`Store::resolve`].
    pub fn resolve(
        &mut self,
        store: &mut Store,
        context: (usize, u64),
        commands: &[&[u8]],
        room: usize,
    ) -> Vec<Option<Bytes>> {
        self.batch_started = Instant::now();
        self.worker.take_if(Worker::has_ended);
        let replacements = store.resolve(context, commands, room, self);
        // It may still run the script that has met a limit.
        self.worker.take_if(|worker| !worker.is_usable);
        replacements
    }
}

impl Interpreter for Runner {
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        if !self.allows_scripts {
            return Err("ERR scripts are turned off at the leader (client.scripts)".into());
        }
        // As in Redis, an error in the script does not affect the other commands of a transaction.
        let mut fail = |text: &str| Token::Error(text.as_bytes()).encode(reply);
        let known = workspace.source(script.sha);
        let is_known = known.is_some();
        let Some(source) = script.source.or(known) else {
            fail(NO_SCRIPT);
            return Ok(());
        };

        let (limit, over_time) = match self.batch_started.elapsed() {
            elapsed if elapsed < TIME_MAX => (TIME_MAX, OVER_TIME),
            elapsed if elapsed < BATCH_TIME_MAX => (LATE_TIME_MAX, NO_TIME_LEFT),
            _ => return Err(NO_TIME_LEFT.into()),
        };
        let user = self.users.find(script.user);
        let broker = Arc::clone(&self.broker);
        let worker = self.worker()?;
        let deadline = (Instant::now() + limit, over_time);
        let is_read_only = match worker.load((script.sha, source), deadline)? {
            Ok(has_flag) => has_flag || script.is_read_only,
            Err(text) => {
                fail(&text);
                return Ok(());
            }
        };
        if let Some(source) = script.source.filter(|_| !is_known) {
            let load = Command::ScriptLoad { sha: script.sha, source };
            workspace.execute(&load, &mut BytesMut::new())?;
        }
        if script.only_loads {
            Token::Bulk(script.sha).encode(reply);
            return Ok(());
        }

        let user = user.ok_or("NOPERM the leader does not have this user: compare the users")?;
        let mut caller = Caller { workspace, user: &user, is_read_only, broker: &broker };
        worker.run(script, deadline, |args, reply| caller.execute(args, reply), reply)
    }
}

/// Executes `redis.call` for one script.
struct Caller<'a, 'b> {
    workspace: &'a mut Workspace<'b>,
    user: &'a User,
    is_read_only: bool,
    broker: &'a Broker,
}

impl Caller<'_, '_> {
    /// Appends the reply to a command, or fails if the script must end.
    fn execute(&mut self, args: Args<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        let mut buffer = Vec::new();
        match self.parse(args, &mut buffer, reply) {
            Ok(Some(command @ Command::Publish { channel, .. })) => {
                self.workspace.execute(&command, &mut BytesMut::new())?;
                Token::Int(self.broker.receivers(channel) as i64).encode(reply);
            }
            Ok(Some(command)) => self.workspace.execute(&command, reply)?,
            Ok(None) => {}
            Err(text) => Token::Error(text.as_bytes()).encode(reply),
        }
        Ok(())
    }

    /// The command for the store. For any other one, the reply is appended.
    fn parse<'a>(
        &self,
        args: Args<'a>,
        buffer: &'a mut Vec<u8>,
        reply: &mut BytesMut,
    ) -> Result<Option<Command<'a>>, ErrorText> {
        let spec = resolve(args).map_err(|_| match crate::commands::lookup(args.at(0)) {
            Some(_) => "ERR Wrong number of args calling Redis command from script".into(),
            None => {
                let name = String::from_utf8_lossy(&args.at(0)[..args.at(0).len().min(64)]);
                ErrorText::from(format!("ERR Unknown Redis command called from script: '{name}'"))
            }
        })?;
        spec.authorize(self.user, args)?;

        match (spec.handler, spec.name) {
            (Handler::Store(parser), _) if !spec.flags.contains(&"noscript") => {
                let command = parser.parse(args, "", 0, buffer)?;
                if self.is_read_only && command.is_write() {
                    return Err("ERR Write commands are not allowed from read-only scripts.".into());
                }
                return Ok(Some(command));
            }
            (_, "time") => {
                let time_ms = self.workspace.time_ms();
                Token::Array(2).encode(reply);
                for number in [time_ms / 1_000, time_ms % 1_000 * 1_000] {
                    Token::Bulk(number.to_string().as_bytes()).encode(reply);
                }
            }
            (_, "ping" | "echo") => {
                args.get(1).map_or(Token::Simple(b"PONG"), Token::Bulk).encode(reply);
            }
            _ => return Err("ERR This Redis command is not allowed from script".into()),
        }
        Ok(None)
    }
}
