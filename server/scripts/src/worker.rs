//! The process that contains the interpreter, and the messages between it and the replica.
//!
//! No interpreter checks its limits everywhere. Luau's compiler overflows the stack on a script of
//! 12 KB, and one call of `math.max` can take minutes. So the replica kills the process when
//! its time is over, and the kernel limits its memory. A crash costs one script.
//!
//! A message is a tag and frames. The file of the mailbox is the standard input of the worker.
//! The first frame from a running script holds its deferred commands, each as a frame of arguments.
//! The last frame of an outcome has the processor time of the worker so far, in nanoseconds.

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

/// To the worker: the SHA-1 and the source. It answers `DONE`, with one byte that is 1 for a
/// read-only script, or `ABORTED`.
const LOAD: u8 = 1;
/// To the worker: the SHA-1, the number of keys with the working memory, and the arguments.
const RUN: u8 = 2;
/// From the worker: deferred commands, and the arguments of a further one, if any. To the worker:
/// the reply to that one, or the error of a deferred one.
const CALL: u8 = 3;
/// From the worker: deferred commands, and the reply of the script. An empty one follows its start.
const DONE: u8 = 4;
/// The same, from a worker that holds too much memory to continue.
const DONE_AND_FULL: u8 = 5;
/// From the worker: the text of an error.
const ABORTED: u8 = 6;

/// Most messages are shorter, so their buffers do not grow.
const USUAL_BYTES: usize = 1 << 10;
/// Maximum length of the arguments of the deferred commands, with their framing.
const DEFERRED_BYTES_MAX: usize = 8 << 10;
/// The address space that a worker may add after its start: this much, and this multiple of the
/// working memory. The interpreter has lower limits of its own, but not in all that it calls.
const ADDRESS_BYTES: u64 = 96 << 20;
const ADDRESS_MULTIPLE: u64 = 8;
/// The working memory changes with each write. The limits of the process follow it in steps of this
/// size, so that most scripts need no system call to set them.
const LIMIT_STEP_BYTES: usize = 4 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(5);
const CRASHED: &str =
    "ERR the interpreter ended, probably for lack of memory or stack; nothing was executed";

const OVER_TIME: &str = "ERR the script took longer than command-time-limit and was stopped; \
                         nothing was executed. Split its work, or raise the limit with CONFIG SET";

/// The worker's process, as the replica watches it.
#[derive(Debug)]
struct Process {
    child: Child,
    /// Its processor time, as far as meters have counted it.
    counted: Duration,
    checked_at: Instant,
    /// Its address space after its start.
    initial_bytes: u64,
}

impl Process {
    fn stat(&self) -> io::Result<procfs::process::Stat> {
        let process = procfs::process::Process::new(self.child.id() as i32);
        process.and_then(|process| process.stat()).map_err(io::Error::other)
    }

    /// The process has had `total` processor time so far.
    fn count(&mut self, total: Duration, meter: &mut Meter) {
        meter.worker += total.saturating_sub(self.counted);
        self.counted = self.counted.max(total);
    }

    /// Counts the time that the kernel reports, in its coarse ticks.
    fn measure(&mut self, meter: &mut Meter) {
        if let Ok(stat) = self.stat() {
            let ticks = Duration::from_secs(stat.utime + stat.stime);
            self.count(ticks / procfs::ticks_per_second() as u32, meter);
        }
    }

    /// Fails with `TimedOut` if the time of `meter` is over, and otherwise if the process has
    /// ended.
    fn check(&mut self, meter: &mut Meter) -> io::Result<()> {
        // The rest needs system calls, and most answers come at once.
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
            // Its time is no longer known, so the elapsed time counts.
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
    /// Whether it waits for the next script.
    is_usable: bool,
    /// See [`Worker::set_working_bytes`].
    working_bytes: usize,
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.process.child.kill();
        let _ = self.process.child.wait();
    }
}

impl Worker {
    /// Starts this program with `arguments`, which must lead to [`serve`].
    ///
    /// # Errors
    /// If the process does not start, or cannot confine itself.
    pub fn start(arguments: &[&str]) -> io::Result<Self> {
        let file = Mailbox::create()?;
        let mailbox = Mailbox::open(&file, Side::Replica)?;
        // This name stays valid when an upgrade replaces the file.
        let mut command = Command::new("/proc/self/exe");
        // The replica's environment may hold credentials. The sanitizer has its options there.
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
            Some(_) => Err(io::Error::other("it has ended at once: does the system deny seccomp?")),
            None if started.elapsed() >= START_TIMEOUT => Err(io::ErrorKind::TimedOut.into()),
            None => Ok(()),
        })?;
        worker.process.counted = worker.reported_time();
        worker.process.initial_bytes = worker.process.stat()?.vsize;
        Ok(worker)
    }

    /// Sets the unit of memory for the next scripts: [`quorate_store::Workspace::working_bytes`].
    ///
    /// # Errors
    /// If the kernel refuses the limit.
    pub fn set_working_bytes(&mut self, bytes: usize) -> io::Result<()> {
        // The last step also covers the deferred commands and the framing of a message.
        let limit = (bytes / LIMIT_STEP_BYTES + 2) * LIMIT_STEP_BYTES;
        if limit != self.mailbox.message_bytes_max {
            // The worker cannot raise it: its filter denies that call.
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

    /// Whether it waits for the next script. Otherwise it may still run one that has met a ceiling,
    /// and must be dropped.
    pub fn is_usable(&self) -> bool {
        self.is_usable
    }

    /// Whether the process was killed from outside.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.process.child.try_wait(), Ok(None))
    }

    /// The processor time in the outcome that was received last.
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

    /// Compiles a script, unless that was done before. Returns whether it is read-only, or the
    /// error of the compiler.
    ///
    /// # Errors
    /// If the compiler has met a ceiling.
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

    /// Runs a loaded script and appends its reply. `execute` appends the reply to a command, and
    /// returns the limit of `meter` from then on.
    ///
    /// # Errors
    /// If the script has met a ceiling, or `execute` has.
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

        // The last deferred commands arrive with the result. If one fails, its error replaces the
        // result, since the script would have ended there.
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

    /// Returns `false` at the first error, which is then the reply. It would have ended the script
    /// if that had waited, so the later commands are not executed.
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
    /// Commands that the next message carries.
    deferred: BytesMut,
}

impl Link {
    /// See [`Execute`](crate::interpreter::Execute).
    fn execute(&mut self, request: Request<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        let args = match request {
            Request::Defer(args) if self.has_room_for(args) => {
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

    fn has_room_for(&self, args: Args<'_>) -> bool {
        let bytes: usize = args.iter().map(|arg| 1 + arg.len()).sum();
        self.deferred.len() + bytes <= DEFERRED_BYTES_MAX
    }

    /// Sends the outcome of a request of the replica. Returns the tag of its next one.
    fn finish(&mut self, tag: u8, text: &[u8]) -> io::Result<u8> {
        // A script that has met a limit has no effect, so its deferred commands are dropped.
        let deferred = (tag != ABORTED).then_some(&self.deferred[..]);
        // The worker does all its work on this thread, so this is the time of the process.
        let time = (recent_thread_time(Instant::now()).as_nanos() as u64).to_le_bytes();
        let next = self.mailbox.ask(tag, deferred.into_iter().chain([text, &time]), &mut || Ok(()));
        self.deferred.clear();
        next
    }
}

/// The main function of a worker. It runs until it is killed. Scripts see `redis_version`.
///
/// # Errors
/// If the standard input is no mailbox, the replica has ended, or the process cannot be confined.
pub fn serve(redis_version: &str) -> io::Result<()> {
    // A replica that is killed must not leave an endless script behind.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let mailbox = Mailbox::open(&io::stdin().as_fd().try_clone_to_owned()?.into(), Side::Worker)?;
    // This also detects a replica that ended before the signal was requested.
    if mailbox.replica_id() != u64::from(parent_id()) {
        return Err(io::Error::other("no replica is the parent of this process"));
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
            // Both sides keep their buffers for the reply until the next script. So the worker is
            // also replaced after a long reply, which releases them.
            Ok(()) if machine.is_full() || reply.len() > IDLE_BYTES_MAX => {
                (DONE_AND_FULL, &reply[..])
            }
            Ok(()) => (DONE, &reply[..]),
            Err(text) => (ABORTED, text.as_bytes()),
        };
        tag = link.borrow_mut().finish(outcome, text)?;
    }
}
