//! The worker process that hosts the interpreter.
//!
//! We use a separate process because no interpreter checks its limits everywhere. For example,
//! a long pattern overflows the stack of Lua's matcher, and a single call to `string.find` can take
//! hours. The replica kills the process when a script runs out of time, and the kernel limits its
//! memory. A crash only fails the script that was running.
//!
//! This is the replica's side. See `protocol.rs` for the messages, and `serve.rs` for the other
//! side.

use crate::conversion::as_returned;
use crate::interpreter::SYNTAX_ERROR;
use crate::lookahead::{Compiled, Lookahead, MayGet, Observation};
use crate::mailbox::{BUFFER_BYTES, CHECK_INTERVAL, Check, Mailbox, POLL_TIME, Side};
use crate::meter::Meter;
use crate::protocol::{ABORTED, CALL, CANCEL, CRASHED, DONE, LOAD, NEXT, RUN};
use bytes::BytesMut;
use quorate_ffi::process::Usage;
use quorate_store::frame::frames;
use quorate_store::{Aborted, Args, OwnedArgs, Script, Token, Workspace};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::io;
use std::iter::once;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long to wait for a cancelled script. It takes about as long to replace the worker.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(20);
/// After startup, a worker's address space may grow by this fixed amount plus this multiple of the
/// working memory. The interpreter has its own lower limits, but they don't cover everything that
/// it calls.
const ADDRESS_BYTES: u64 = 96 << 20;
const ADDRESS_MULTIPLE: u64 = 8;
/// The working memory changes with every write. We round the process limits to steps of this size,
/// so that most scripts need no system call to update them.
const LIMIT_STEP_BYTES: usize = 4 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(5);
const OVER_TIME: &str = "ERR the script took longer than command-time-limit and was stopped, so nothing was executed. \
     Split up its work, or raise the limit with CONFIG SET";

/// The replica's handle to the worker process.
#[derive(Debug)]
struct Process {
    child: Child,
    /// The process's CPU time that has already been charged to meters.
    counted: Duration,
    checked_at: Instant,
    /// The size of its address space right after startup.
    initial_bytes: u64,
}

impl Process {
    /// Charges `meter` for any new CPU time, given that the process has used `total` so far.
    fn count(&mut self, total: Duration, meter: &mut Meter) {
        meter.worker += total.saturating_sub(self.counted);
        self.counted = self.counted.max(total);
    }

    /// Charges `meter` for the CPU time that the kernel reports, which has coarse tick granularity.
    fn measure(&mut self, meter: &mut Meter) {
        if let Ok(usage) = Usage::of(Some(self.child.id())) {
            self.count(usage.user + usage.system, meter);
        }
    }

    /// Fails with `TimedOut` if `meter` has run out of time. Otherwise, returns whether
    /// [`CHECK_INTERVAL`] has passed since the last check.
    fn check_time(&mut self, meter: &mut Meter) -> io::Result<bool> {
        // The remaining checks need system calls, and most answers arrive immediately.
        let now = Instant::now();
        if now < self.checked_at + CHECK_INTERVAL {
            return Ok(false);
        }
        self.checked_at = now;

        if meter.may_be_over(now) {
            self.measure(meter);
            if meter.is_over() {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        Ok(true)
    }

    /// Like `check_time`, but also fails if the process has exited.
    fn check(&mut self, meter: &mut Meter) -> io::Result<()> {
        if self.check_time(meter)? && self.child.try_wait()?.is_some() {
            // The worker's CPU time is no longer available, so fall back to the elapsed time.
            meter.worker = meter.elapsed();
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

/// The longest message that a worker may send. The extra step covers the deferred commands and the
/// framing.
fn message_bytes_max(working_bytes: usize) -> usize {
    (working_bytes / LIMIT_STEP_BYTES + 2) * LIMIT_STEP_BYTES
}

/// What the worker is doing, as far as the replica has read its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It waits for a message.
    Idle,
    /// It has posted an outcome, and gone on to the next script.
    Ahead,
    /// It owes an outcome, or must be replaced.
    Unusable,
}

fn aborted(error: io::Error) -> Aborted {
    if error.kind() == io::ErrorKind::TimedOut { OVER_TIME } else { CRASHED }.into()
}

/// The replica's end of a worker. Dropping it kills the process.
#[derive(Debug)]
pub struct Worker {
    process: Process,
    mailbox: Mailbox,
    state: State,
    lookahead: Lookahead,
    commands: Commands,
    /// See [`Worker::set_working_bytes`].
    working_bytes: usize,
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.process.child.kill();
        let _ = self.process.child.wait();
    }
}

impl Worker {
    /// Starts the current binary with `arguments`, which must make it call
    /// [`serve`](crate::serve).
    ///
    /// # Errors
    /// Fails if the process doesn't start or cannot sandbox itself.
    pub fn start(arguments: &[&str]) -> io::Result<Self> {
        let file = Mailbox::create()?;
        let mailbox = Mailbox::open(&file, Side::Replica)?;
        // This path stays valid even if an upgrade replaces the binary on disk.
        let mut command = Command::new("/proc/self/exe");
        // Clear the environment, because the replica's may hold credentials. Sanitizer builds keep
        // it, because it holds the sanitizer's options.
        if !cfg!(address_sanitizer) {
            command.env_clear();
        }
        command.args(arguments).stdin(file).stdout(Stdio::null()).stderr(Stdio::null());
        let child = quorate_ffi::thread::spawn_child(&mut command)?;

        let started = Instant::now();
        let process =
            Process { child, counted: Duration::ZERO, checked_at: started, initial_bytes: 0 };
        let (lookahead, commands) = Default::default();
        let state = State::Idle;
        let mut worker = Self { process, mailbox, state, lookahead, commands, working_bytes: 0 };
        worker.mailbox.receive(&mut || match worker.process.child.try_wait()? {
            Some(_) => Err(io::Error::other("it exited immediately")),
            None if started.elapsed() >= START_TIMEOUT => Err(io::ErrorKind::TimedOut.into()),
            None => Ok(()),
        })?;
        worker.process.counted = worker.reported_time();
        worker.process.initial_bytes = Usage::of(Some(worker.process.child.id()))?.virtual_bytes;
        Ok(worker)
    }

    /// Sets the working memory for the following scripts. See
    /// [`quorate_store::Workspace::working_bytes`].
    ///
    /// # Errors
    /// Fails if the kernel rejects the limit.
    pub fn set_working_bytes(&mut self, bytes: usize) -> io::Result<()> {
        let limit = message_bytes_max(bytes);
        if limit != self.mailbox.message_bytes_max {
            // The worker cannot raise this limit, because its seccomp filter blocks the call.
            let wanted =
                self.process.initial_bytes + ADDRESS_BYTES + ADDRESS_MULTIPLE * limit as u64;
            let own = getrlimit(Resource::As);
            let current = Some(own.current.map_or(wanted, |own| own.min(wanted)));
            let pid = Pid::from_child(&self.process.child);
            prlimit(Some(pid), Resource::As, Rlimit { current, ..own })?;
            self.mailbox.message_bytes_max = limit;
        }
        self.working_bytes = bytes;
        Ok(())
    }

    /// Whether the worker is ready for the next script. If not, it may still be running a script
    /// that exceeded a hard limit, and must be dropped.
    pub fn is_usable(&self) -> bool {
        self.state != State::Unusable
    }

    /// Whether the worker has already received the script that is due, under conditions that still
    /// hold. If not, call [`Worker::cancel`] before anything else.
    pub fn expects(&self, workspace: &Workspace<'_>) -> bool {
        self.lookahead.is_next(workspace)
            && message_bytes_max(workspace.working_bytes()) == self.mailbox.message_bytes_max
    }

    /// Takes back the scripts that the worker has received before their turn. None of their
    /// commands have been executed. Returns whether the worker is still usable.
    pub fn cancel(&mut self) -> bool {
        self.lookahead.cancel();
        if self.state == State::Ahead {
            self.stop(None);
        }
        self.is_usable()
    }

    /// Stops the script that is running. `tag` is that of its latest message, if we have read it.
    fn stop(&mut self, tag: Option<u8>) {
        let started = Instant::now();
        let check = &mut || match started.elapsed() < CANCEL_TIMEOUT {
            true => Ok(()),
            false => Err(io::ErrorKind::TimedOut.into()),
        };
        let mut tag = tag.or_else(|| self.mailbox.receive(check).ok());
        if tag == Some(CALL) {
            tag = self.mailbox.ask(CANCEL, [], check).ok();
        }
        self.state = if tag == Some(DONE) { State::Idle } else { State::Unusable };
        self.process.counted = self.reported_time();
    }

    /// Whether the process was killed from outside.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.process.child.try_wait(), Ok(None))
    }

    /// The CPU time reported in the most recent outcome.
    fn reported_time(&self) -> Duration {
        let word = self.mailbox.frames().last().and_then(|frame| frame.first_chunk());
        Duration::from_nanos(word.map_or(0, |word| u64::from_le_bytes(*word)))
    }

    fn send<'a>(
        &mut self,
        tag: u8,
        frames: impl IntoIterator<Item = &'a [u8]>,
        meter: &mut Meter,
    ) -> Result<(), Aborted> {
        self.state = State::Unusable;
        self.mailbox.send(tag, frames, &mut || self.process.check(meter)).map_err(aborted)
    }

    /// Receives the next message, and returns its tag. A post counts as `DONE`.
    fn receive(&mut self, meter: &mut Meter) -> Result<u8, Aborted> {
        // If the wait fails, the worker may still run the script, and must not get another one.
        self.state = State::Unusable;
        let check = &mut || self.process.check(meter);
        if self.lookahead.is_far_ahead() {
            self.mailbox.poll_time = Duration::ZERO;
        }
        let is_post = self.mailbox.receive_post(check);
        self.mailbox.poll_time = POLL_TIME;
        let is_post = is_post.map_err(aborted)?;
        let tag = if is_post { DONE } else { self.mailbox.receive(check).map_err(aborted)? };
        self.lookahead.on_message(is_post, tag == CALL);
        if tag != CALL {
            self.process.count(self.reported_time(), meter);
        }
        if tag == DONE {
            self.state = if is_post { State::Ahead } else { State::Idle };
        }
        Ok(tag)
    }

    fn error(&self) -> Aborted {
        String::from_utf8_lossy(self.mailbox.first()).into_owned().into()
    }

    /// Compiles a script unless it is already loaded. Returns whether the script is read-only, or
    /// the compile error.
    ///
    /// # Errors
    /// Fails if the compiler exceeded a hard limit.
    pub fn load(
        &mut self,
        (sha, source): (&[u8], &[u8]),
        meter: &mut Meter,
    ) -> Result<Result<bool, Aborted>, Aborted> {
        if let Some(compiled) = self.lookahead.compiled.get(sha) {
            return Ok(Ok(compiled.is_read_only));
        }
        self.send(LOAD, [sha, source], meter)?;
        if self.receive(meter)? == ABORTED {
            // The worker stays in use after a syntax error, which has not touched its Lua state.
            if self.mailbox.first().starts_with(SYNTAX_ERROR.as_bytes()) {
                self.state = State::Idle;
            }
            return Ok(Err(self.error()));
        }
        let is_read_only = self.mailbox.frames().nth(1) == Some(&[1]);
        self.lookahead.compiled.insert(sha.into(), Compiled::new(is_read_only));
        Ok(Ok(is_read_only))
    }

    /// Starts the loaded script that is due, unless the worker already has. The worker also gets
    /// the next scripts of the batch, so that it need not wait for each of them.
    ///
    /// # Errors
    /// Fails if the worker doesn't take the script within its time limit.
    pub fn begin<'a>(
        &mut self,
        script: &Script<'a>,
        workspace: &Workspace<'a>,
        may_get: MayGet<'_>,
        meter: &mut Meter,
    ) -> Result<(), Aborted> {
        if self.lookahead.advance() {
            return if self.state == State::Idle { self.send(NEXT, [], meter) } else { Ok(()) };
        }

        let counts =
            |it: &Script<'_>| [it.key_count, it.arguments.len() as u64].map(u64::to_le_bytes);
        let scripts = self.lookahead.plan(script, workspace, may_get);
        let scripts: Vec<_> = scripts.map(|(it, known)| (counts(&it), it, known)).collect();
        let frames = scripts.iter().flat_map(|(counts, script, known)| {
            [script.sha, counts.as_flattened(), known].into_iter().chain(script.arguments.iter())
        });
        let working_bytes = (self.working_bytes as u64).to_le_bytes();
        let frames = once(&working_bytes[..]).chain(frames);
        self.state = State::Unusable;
        self.mailbox.send(RUN, frames, &mut || self.process.check(meter)).map_err(aborted)
    }

    /// Executes the commands of the script that has begun, and appends its reply. `execute` must
    /// append the reply to a command, and return the new time limit for `meter`.
    ///
    /// # Errors
    /// Fails if the script or `execute` exceeded a hard limit.
    pub fn finish(
        &mut self,
        script: &Script<'_>,
        meter: &mut Meter,
        mut execute: impl FnMut(Args<'_>, &mut BytesMut) -> Result<Duration, Aborted>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        let mut commands = std::mem::take(&mut self.commands);
        let mut limit = meter.limit;
        let mut seen = Observation::default();
        loop {
            let tag = self.receive(meter)?;
            if tag == ABORTED {
                return Err(self.error());
            }

            let mut execute = |args: Args<'_>, has_waited, reply: &mut BytesMut| {
                seen.on_command(script, args, has_waited);
                execute(args, reply).map(|time_left| limit = time_left)
            };
            // The worker's exit doesn't matter here. It may have crashed in a later script.
            let check = &mut || self.process.check_time(meter).map(drop);
            let deferred = commands.run_deferred(self.mailbox.first(), &mut execute, check);
            if tag != CALL {
                let has_succeeded = deferred?;
                // The script would have stopped at a deferred command that fails, so that error
                // replaces its result.
                match self.mailbox.frames().nth(1).ok_or(CRASHED)? {
                    _ if !has_succeeded => reply.extend_from_slice(&commands.reply),
                    [] => as_returned(&mut &commands.reply[..], reply).ok_or(CRASHED)?,
                    returned => reply.extend_from_slice(returned),
                }
                if commands.args.capacity() + commands.reply.capacity() <= BUFFER_BYTES {
                    self.commands = commands;
                }
                self.lookahead.learn(script.sha, seen);
                return Ok(());
            }

            let ran = match deferred {
                Ok(true) => commands.run(self.mailbox.frames().skip(1), true, &mut execute),
                failed => failed.map(drop),
            };
            ran.inspect_err(|_| self.stop(Some(CALL)))?;
            meter.limit = limit;
            self.send(CALL, [&commands.reply[..]], meter)?;
        }
    }
}

/// Executes a command. The flag says whether the script waits for the reply.
type Execute<'a> = &'a mut dyn FnMut(Args<'_>, bool, &mut BytesMut) -> Result<(), Aborted>;

/// Executes the commands of a script in the replica.
#[derive(Debug, Default)]
struct Commands {
    args: OwnedArgs,
    /// The reply to the last command.
    reply: BytesMut,
}

impl Commands {
    /// Without arguments, the reply is empty.
    fn run<'a>(
        &mut self,
        args: impl Iterator<Item = &'a [u8]>,
        has_waited: bool,
        execute: Execute<'_>,
    ) -> Result<(), Aborted> {
        self.reply.clear();
        self.args.clear();
        args.for_each(|arg| self.args.push(arg));
        if self.args.args().is_empty() {
            return Ok(());
        }
        execute(self.args.args(), has_waited, &mut self.reply)
    }

    /// Runs the deferred commands. Stops at the first error, which becomes the reply, and returns
    /// `false`. If the script had waited for that command, the error would have stopped it, so the
    /// later commands must not run.
    fn run_deferred(
        &mut self,
        commands: &[u8],
        execute: Execute<'_>,
        check: Check<'_>,
    ) -> Result<bool, Aborted> {
        self.reply.clear();
        for (index, command) in frames(commands).enumerate() {
            if index > 0 {
                check().map_err(aborted)?;
            }
            self.run(frames(command), false, execute)?;
            if let Some(Token::Error(_)) = Token::take(&mut &self.reply[..]) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
