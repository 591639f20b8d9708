//! [`Runner`] passes scripts to the interpreter, and executes the commands that they call with the
//! calling user's permissions.
//!
//! The store calls the runner on the leader before a commit (`Store::resolve`), and on any replica
//! for a read (`Store::run_trial`). The runner is the glue between two crates: the store has no
//! interpreter, and the interpreter knows nothing about the command table or users.

use super::NO_SCRIPT;
use crate::audit;
use crate::commands::cluster_versions::check_active;
use crate::commands::info::REDIS_VERSION;
use crate::commands::{Handler, published, resolve};
use crate::pubsub::Broker;
use crate::settings::Settings;
use crate::users::{User, Users};
use crate::wire::errors::ErrorText;
use bytes::BytesMut;
use quorate_scripts::{Meter, Worker};
use quorate_store::category::{ADMIN, SCRIPTING};
use quorate_store::{Aborted, Args, Command, Interpreter, OwnedArgs, Script, Token, Workspace};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The main function of the worker process that a [`Runner`] starts. It runs until the process is
/// killed.
///
/// # Errors
/// Fails if this process was not started by a runner, or cannot be sandboxed.
pub fn serve_scripts() -> io::Result<()> {
    quorate_scripts::serve(REDIS_VERSION)
}

/// Runs this replica's scripts.
#[derive(Debug)]
pub struct Runner {
    users: Arc<Users>,
    allows_scripts: bool,
    broker: Arc<Broker>,
    worker_arguments: &'static [&'static str],
    /// Started when the first script runs, and restarted after a script exceeds a hard limit.
    worker: Option<Worker>,
    /// The application version under which the current batch runs.
    version: u32,
    /// Functions that return a script's CPU time and its elapsed time.
    clocks: [fn(&Meter) -> Duration; 2],
}

impl Runner {
    /// Creates a runner that authorizes scripts against the users in `settings`. `broker` counts
    /// the receivers of `PUBLISH`. When the current binary is started with `worker_arguments`, it
    /// must call [`serve_scripts`].
    pub fn new(
        settings: &Settings,
        broker: Arc<Broker>,
        worker_arguments: &'static [&'static str],
    ) -> Self {
        let users = Arc::clone(&settings.users);
        let allows_scripts = settings.allows_scripts;
        Self {
            users,
            allows_scripts,
            broker,
            worker_arguments,
            worker: None,
            version: 1,
            clocks: [Meter::spent, Meter::elapsed],
        }
    }

    /// Overrides how script time is measured. The measured time is written to the log, so a
    /// simulation needs its own clock to be reproducible.
    #[must_use]
    pub fn with_clock(self, time_of: fn(&Meter) -> Duration) -> Self {
        Self { clocks: [time_of; 2], ..self }
    }

    /// Compiles and runs a script. The inner error becomes the script's reply. As in Redis, it
    /// doesn't affect the other commands in a transaction.
    fn run_in(
        &self,
        (worker, meter): (&mut Worker, &mut Meter),
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<Result<(), ErrorText>, Aborted> {
        let known = workspace.source(script.sha);
        let is_known = known.is_some();
        let Some(source) = script.source.or(known) else { return Ok(Err(NO_SCRIPT.into())) };
        let is_read_only = match worker.load((script.sha, source), meter)? {
            Ok(has_flag) => has_flag || script.is_read_only,
            Err(text) => return Ok(Err(text)),
        };

        // This write becomes part of the script's effects, so that every replica has the script
        // cached after an `EVAL`.
        if let Some(source) = script.source.filter(|_| !is_known) {
            let load = Command::ScriptLoad { sha: script.sha, source };
            workspace.execute(&load, &mut BytesMut::new())?;
        }
        if script.only_loads {
            Token::Bulk(script.sha).encode(reply);
            return Ok(Ok(()));
        }

        let Some(user) = self.users.find(script.user) else {
            return Ok(Err(
                "NOPERM scripts run on the leader, where your user does not exist or is disabled. \
                 Make sure that all replicas have the same users"
                    .into(),
            ));
        };
        worker.begin(script, workspace, &mut self.may_get(), meter)?;
        let mut caller = Caller {
            workspace,
            user: &user,
            is_read_only,
            version: self.version,
            broker: &self.broker,
            audited: BTreeSet::new(),
        };
        let execute = |args: Args<'_>, reply: &mut BytesMut| {
            caller.execute(args, reply).map(|()| caller.workspace.time_left())
        };
        worker.finish(script, meter, execute, reply)?;
        for command in caller.audited {
            audit::log(script.user, script.peer, &format!("{command} (script)"));
        }
        Ok(Ok(()))
    }

    /// Returns a function that says whether a user may `GET` a key.
    fn may_get(&self) -> impl FnMut(&[u8], &[u8]) -> bool {
        let mut request = OwnedArgs::default();
        move |user, key| {
            request.clear();
            request.push(b"get");
            request.push(key);
            let args = request.args();
            let call = resolve(args).ok().zip(self.users.find(user));
            call.is_some_and(|(spec, user)| spec.authorize(&user, args).is_ok())
        }
    }

    /// Takes the worker, starting it first if necessary.
    fn take_worker(&mut self, workspace: &Workspace<'_>) -> Result<Worker, ErrorText> {
        if !self.allows_scripts {
            return Err(
                "ERR scripts are disabled on the leader. To allow them, set client.scripts = true \
                 in its configuration"
                    .into(),
            );
        }
        self.worker.take_if(|worker| !worker.expects(workspace) && !worker.cancel());
        let working_bytes = workspace.working_bytes();
        let worker = self.worker.take().map_or_else(|| Worker::start(self.worker_arguments), Ok);
        worker.and_then(|mut it| it.set_working_bytes(working_bytes).map(|()| it)).map_err(
            |error| {
                tracing::warn!(
                    %error,
                    "a script failed because the script worker process could not be started. If \
                     this persists, check this host's memory and process limits, and that it \
                     allows seccomp filters"
                );
                format!(
                    "TRYAGAIN a replica cannot start its script worker process: {error}. Retry, \
                     and if this persists, check the memory and process limits on the replicas' \
                     hosts, and that they allow seccomp filters"
                )
                .into()
            },
        )
    }
}

impl Interpreter for Runner {
    fn begin_batch(&mut self, version: u32) {
        self.version = version;
        self.worker.take_if(Worker::has_ended);
    }

    fn end_batch(&mut self) {
        self.worker.take_if(|worker| !worker.cancel());
    }

    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        let mut meter = Meter::start(workspace.time_left());
        let ran = match self.take_worker(workspace) {
            Ok(mut worker) => {
                let ran = self.run_in((&mut worker, &mut meter), script, workspace, reply);
                self.worker = Some(worker).filter(Worker::is_usable);
                ran
            }
            Err(text) => Ok(Err(text)),
        };
        let [spent, elapsed] = self.clocks.map(|time_of| time_of(&meter));
        workspace.spend(spent);
        workspace.delay(elapsed.saturating_sub(spent));
        if let Err(text) = ran? {
            Token::Error(text.as_bytes()).encode(reply);
        }
        Ok(())
    }
}

/// Executes `redis.call` for one script.
struct Caller<'a, 'b> {
    workspace: &'a mut Workspace<'b>,
    user: &'a User,
    is_read_only: bool,
    /// The active application version.
    version: u32,
    broker: &'a Broker,
    /// The names of the commands to log. A set, so that a loop cannot flood the log.
    audited: BTreeSet<String>,
}

impl Caller<'_, '_> {
    /// Executes a command and appends its reply. Fails if the script must be aborted.
    fn execute(&mut self, args: Args<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        let mut buffer = Vec::new();
        match self.parse(args, &mut buffer, reply) {
            Ok(Some(command)) if let Some((kind, channel)) = published(&command) => {
                // The store always replies 0. Only the broker can count the receivers.
                self.workspace.execute(&command, &mut BytesMut::new())?;
                Token::Int(self.broker.receivers(kind, channel) as i64).encode(reply);
            }
            Ok(Some(command)) => self.workspace.execute(&command, reply)?,
            Ok(None) => {}
            Err(text) => Token::Error(text.as_bytes()).encode(reply),
        }
        Ok(())
    }

    /// Parses a store command. For any other command, appends the reply directly.
    fn parse<'a>(
        &mut self,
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
            (Handler::Store(parser), _) if spec.categories & (ADMIN | SCRIPTING) == 0 => {
                let command = parser.parse(args, "", "", buffer)?;
                // An older replica could not apply a newer command among the script's effects.
                check_active(spec.name, command.introduced_in(), self.version)?;
                if self.is_read_only && command.is_write() {
                    return Err("ERR Write commands are not allowed from read-only scripts.".into());
                }
                self.audited.extend(audit::describe(spec, args.first(1)));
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
