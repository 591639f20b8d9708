//! The worker process that hosts the interpreter, and the protocol between it and the replica.
//!
//! We use a separate process because no interpreter checks its limits everywhere. For example,
//! Luau's compiler overflows the stack on a 12 KB script, and a single call to `math.max` can take
//! minutes. The replica kills the process when a script runs out of time, and the kernel limits its
//! memory. A crash only fails the script that was running.
//!
//! Each message consists of a tag and some frames, and goes through shared memory (`mailbox.rs`).
//! The worker receives the shared memory file as its standard input. In a message from a running
//! script, the first frame holds the commands that the script queued without waiting for their
//! results (see `statements.rs`), each as a frame of arguments. In a message that reports an
//! outcome, the last frame holds the worker's total CPU time in nanoseconds.

use crate::confinement::confine;
use crate::interpreter::{IDLE_BYTES_MAX, Machine, Request, SYNTAX_ERROR};
use crate::mailbox::{CHECK_INTERVAL, Check, Mailbox, Side};
use crate::meter::{Meter, recent_thread_time};
use bytes::{BufMut, BytesMut};
use quorate_store::frame::{frames, put_bytes, put_framed};
use quorate_store::{Aborted, Args, OwnedArgs, Script, Token};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getrlimit, prlimit, set_parent_process_death_signal,
};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::iter::once;
use std::os::fd::AsFd;
use std::os::unix::process::parent_id;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// To the worker: a script's SHA-1 and source. The worker answers with `ABORTED`, or with `DONE`
/// and one byte that is 1 if the script is read-only.
const LOAD: u8 = 1;
/// To the worker: the SHA-1, the key count together with the working memory size, and the
/// arguments.
const RUN: u8 = 2;
/// From the worker: the deferred commands, optionally followed by one more command's arguments. To
/// the worker: that command's reply, or the error from a deferred command.
const CALL: u8 = 3;
/// From the worker: the deferred commands and the script's reply. The worker also sends an empty
/// `DONE` once it has started.
const DONE: u8 = 4;
/// Like `DONE`, but the worker is using too much memory and must be replaced.
const DONE_AND_FULL: u8 = 5;
/// From the worker: the text of an error.
const ABORTED: u8 = 6;

/// Most messages are shorter, so their buffers do not grow.
const USUAL_BYTES: usize = 1 << 10;
/// Maximum length of the arguments of the deferred commands, with their framing.
const DEFERRED_BYTES_MAX: usize = 8 << 10;
/// After startup, a worker's address space may grow by this fixed amount plus this multiple of the
/// working memory. The interpreter has its own lower limits, but they don't cover everything that
/// it calls.
const ADDRESS_BYTES: u64 = 96 << 20;
const ADDRESS_MULTIPLE: u64 = 8;
/// The working memory changes with every write. We round the process limits to steps of this size,
/// so that most scripts need no system call to update them.
const LIMIT_STEP_BYTES: usize = 4 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(5);
const CRASHED: &str = "ERR the Lua interpreter crashed, so nothing was executed. The script probably ran out of \
     memory or stack, so try a smaller or less deeply nested one";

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
    fn stat(&self) -> io::Result<procfs::process::Stat> {
        let process = procfs::process::Process::new(self.child.id() as i32);
        process.and_then(|process| process.stat()).map_err(io::Error::other)
    }

    /// Charges `meter` for any new CPU time, given that the process has used `total` so far.
    fn count(&mut self, total: Duration, meter: &mut Meter) {
        meter.worker += total.saturating_sub(self.counted);
        self.counted = self.counted.max(total);
    }

    /// Charges `meter` for the CPU time that the kernel reports, which has coarse tick granularity.
    fn measure(&mut self, meter: &mut Meter) {
        if let Ok(stat) = self.stat() {
            let ticks = Duration::from_secs(stat.utime + stat.stime);
            self.count(ticks / procfs::ticks_per_second() as u32, meter);
        }
    }

    /// Fails with `TimedOut` if `meter` has run out of time, or with another error if the process
    /// has exited.
    fn check(&mut self, meter: &mut Meter) -> io::Result<()> {
        // The remaining checks need system calls, and most answers arrive immediately.
        let now = Instant::now();
        if now < self.checked_at + CHECK_INTERVAL {
            return Ok(());
        }
        self.checked_at = now;

        if meter.may_be_over(now) {
            self.measure(meter);
            if meter.is_over() {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        if self.child.try_wait()?.is_some() {
            // The worker's CPU time is no longer available, so fall back to the elapsed time.
            meter.worker = Duration::MAX / 2;
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

fn aborted(error: io::Error) -> Aborted {
    if error.kind() == io::ErrorKind::TimedOut { OVER_TIME } else { CRASHED }.into()
}

/// The replica's end of a worker. Dropping it kills the process.
#[derive(Debug)]
pub struct Worker {
    process: Process,
    mailbox: Mailbox,
    /// Whether each compiled script is read-only, by its SHA-1.
    scripts: HashMap<Vec<u8>, bool>,
    /// Whether the worker is idle and ready for the next script.
    is_usable: bool,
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
    /// Starts the current binary with `arguments`, which must make it call [`serve`].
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
        let mut worker =
            Self { process, mailbox, scripts: HashMap::new(), is_usable: true, working_bytes: 0 };
        worker.mailbox.receive(&mut || match worker.process.child.try_wait()? {
            Some(_) => Err(io::Error::other("it exited immediately")),
            None if started.elapsed() >= START_TIMEOUT => Err(io::ErrorKind::TimedOut.into()),
            None => Ok(()),
        })?;
        worker.process.counted = worker.reported_time();
        worker.process.initial_bytes = worker.process.stat()?.vsize;
        Ok(worker)
    }

    /// Sets the working memory for the following scripts. See
    /// [`quorate_store::Workspace::working_bytes`].
    ///
    /// # Errors
    /// Fails if the kernel rejects the limit.
    pub fn set_working_bytes(&mut self, bytes: usize) -> io::Result<()> {
        // The extra step covers the deferred commands and the message framing.
        let limit = (bytes / LIMIT_STEP_BYTES + 2) * LIMIT_STEP_BYTES;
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
        self.is_usable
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

    /// Sends a message, and returns the tag of the answer.
    fn ask<'a>(
        &mut self,
        tag: u8,
        frames: impl IntoIterator<Item = &'a [u8]>,
        meter: &mut Meter,
    ) -> Result<u8, Aborted> {
        // If the wait fails, the worker may still run the script, and must not get another one.
        self.is_usable = false;
        let tag =
            self.mailbox.ask(tag, frames, &mut || self.process.check(meter)).map_err(aborted)?;
        if tag != CALL {
            self.process.count(self.reported_time(), meter);
        }
        self.is_usable = tag == DONE;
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
        if let Some(is_read_only) = self.scripts.get(sha) {
            return Ok(Ok(*is_read_only));
        }
        if self.ask(LOAD, [sha, source], meter)? == ABORTED {
            // The worker stays in use after a syntax error, which has not touched its Lua state.
            self.is_usable = self.mailbox.first().starts_with(SYNTAX_ERROR.as_bytes());
            return Ok(Err(self.error()));
        }
        let is_read_only = self.mailbox.frames().nth(1) == Some(&[1]);
        self.scripts.insert(sha.into(), is_read_only);
        Ok(Ok(is_read_only))
    }

    /// Runs a loaded script and appends its reply. `execute` must append the reply to a command,
    /// and return the new time limit for `meter`.
    ///
    /// # Errors
    /// Fails if the script or `execute` exceeded a hard limit.
    pub fn run(
        &mut self,
        script: &Script<'_>,
        meter: &mut Meter,
        execute: impl FnMut(Args<'_>, &mut BytesMut) -> Result<Duration, Aborted>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        let numbers = [script.key_count, self.working_bytes as u64].map(u64::to_le_bytes);
        let request =
            [script.sha, numbers.as_flattened()].into_iter().chain(script.arguments.iter());
        let mut tag = self.ask(RUN, request, meter)?;

        let mut commands = Commands {
            execute,
            limit: meter.limit,
            args: OwnedArgs::with_capacity(USUAL_BYTES),
            reply: BytesMut::with_capacity(USUAL_BYTES),
        };
        while tag == CALL {
            if commands.run_deferred(self.mailbox.first(), &mut || self.process.check(meter))? {
                commands.run(self.mailbox.frames().skip(1))?;
            }
            meter.limit = commands.limit;
            tag = self.ask(CALL, [&commands.reply[..]], meter)?;
        }
        if tag == ABORTED {
            return Err(self.error());
        }

        // The last deferred commands arrive together with the result. If one of them fails, its
        // error replaces the result, because the script would have stopped at that point.
        let has_succeeded =
            commands.run_deferred(self.mailbox.first(), &mut || self.process.check(meter))?;
        let returned = self.mailbox.frames().nth(1).ok_or(CRASHED)?;
        reply.extend_from_slice(if has_succeeded { returned } else { &commands.reply });
        Ok(())
    }
}

/// Executes the commands of one script in the replica.
struct Commands<F> {
    execute: F,
    /// The time limit after the last command.
    limit: Duration,
    args: OwnedArgs,
    /// The reply to the last command.
    reply: BytesMut,
}

impl<F: FnMut(Args<'_>, &mut BytesMut) -> Result<Duration, Aborted>> Commands<F> {
    /// Without arguments, the reply is empty.
    fn run<'a>(&mut self, args: impl Iterator<Item = &'a [u8]>) -> Result<(), Aborted> {
        self.reply.clear();
        self.args.clear();
        args.for_each(|arg| self.args.push(arg));
        if self.args.args().get(0).is_none() {
            return Ok(());
        }
        self.limit = (self.execute)(self.args.args(), &mut self.reply)?;
        Ok(())
    }

    /// Runs the deferred commands. Stops at the first error, which becomes the reply, and returns
    /// `false`. If the script had waited for that command, the error would have stopped it, so the
    /// later commands must not run.
    fn run_deferred(&mut self, commands: &[u8], check: Check<'_>) -> Result<bool, Aborted> {
        for command in frames(commands) {
            check().map_err(aborted)?;
            self.run(frames(command))?;
            if let Some(Token::Error(_)) = Token::take(&mut &self.reply[..]) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The worker's end of the mailbox.
struct Link {
    mailbox: Mailbox,
    /// Commands to send with the next message.
    deferred: BytesMut,
}

impl Link {
    /// See [`Execute`](crate::interpreter::Execute).
    fn execute(&mut self, request: Request<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        let args = match request {
            Request::Defer(args) if self.has_space_for(args) => {
                put_framed(&mut self.deferred, |out| args.iter().for_each(|it| put_bytes(out, it)));
                return Ok(());
            }
            Request::Defer(args) | Request::Call(args) => Some(args),
            Request::Flush if self.deferred.is_empty() => return Ok(()),
            Request::Flush => None,
        };

        let message = once(&self.deferred[..]).chain(args.iter().flat_map(|args| args.iter()));
        self.mailbox.ask(CALL, message, &mut || Ok(())).map_err(|_| CRASHED)?;
        self.deferred.clear();
        reply.put_slice(self.mailbox.first());
        Ok(())
    }

    fn has_space_for(&self, args: Args<'_>) -> bool {
        let bytes: usize = args.iter().map(|arg| 1 + arg.len()).sum();
        self.deferred.len() + bytes <= DEFERRED_BYTES_MAX
    }

    /// Sends the outcome of the replica's request, and returns the tag of its next request.
    fn finish(&mut self, tag: u8, text: &[u8]) -> io::Result<u8> {
        // A script that exceeded a limit has no effect, so drop its deferred commands.
        let deferred = (tag != ABORTED).then_some(&self.deferred[..]);
        // The worker does all of its work on this thread, so the thread's CPU time is also the
        // process's.
        let time = (recent_thread_time(Instant::now()).as_nanos() as u64).to_le_bytes();
        let next = self.mailbox.ask(tag, deferred.into_iter().chain([text, &time]), &mut || Ok(()));
        self.deferred.clear();
        next
    }
}

/// The worker's main function. It runs until the process is killed. `redis_version` is the version
/// that scripts see.
///
/// # Errors
/// Fails if standard input is not a mailbox, the replica has exited, or the process cannot be
/// sandboxed.
pub fn serve(redis_version: &str) -> io::Result<()> {
    // If the replica is killed, don't leave an endless script running.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let mailbox = Mailbox::open(&io::stdin().as_fd().try_clone_to_owned()?.into(), Side::Worker)?;
    // This also catches a replica that exited before we requested the signal.
    if mailbox.replica_id() != u64::from(parent_id()) {
        return Err(io::Error::other(
            "this command is internal: only a replica can start a script worker",
        ));
    }
    let link = Rc::new(RefCell::new(Link { mailbox, deferred: BytesMut::new() }));
    let shared = Rc::clone(&link);
    let execute = move |request: Request<'_>, reply: &mut BytesMut| {
        shared.borrow_mut().execute(request, reply)
    };
    let mut machine = Machine::new(Box::new(execute), redis_version)
        .map_err(|error| io::Error::other(error.to_string()))?;
    confine()?;

    let mut tag = link.borrow_mut().finish(DONE, &[])?;
    loop {
        let mut request = OwnedArgs::with_capacity(USUAL_BYTES);
        link.borrow().mailbox.frames().for_each(|frame| request.push(frame));
        let request = request.args();
        let mut reply = BytesMut::with_capacity(USUAL_BYTES);
        let result = if tag == LOAD {
            machine.load(request.at(0), request.at(1)).map(|flag| reply.put_u8(flag.into()))
        } else {
            let number = |index| u64::from_le_bytes(request.at(1).as_chunks().0[index]) as usize;
            let keys = request.from(2).first(number(0));
            machine.run(request.at(0), [keys, request.from(2 + keys.len())], number(1), &mut reply)
        };

        let (outcome, text) = match &result {
            // Both sides keep their reply buffers until the next script. After a long reply, we
            // replace the worker to free them.
            Ok(()) if machine.is_full() || reply.len() > IDLE_BYTES_MAX => {
                (DONE_AND_FULL, &reply[..])
            }
            Ok(()) => (DONE, &reply[..]),
            Err(text) => (ABORTED, text.as_bytes()),
        };
        tag = link.borrow_mut().finish(outcome, text)?;
    }
}
