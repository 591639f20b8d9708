//! The main loop of the worker process, which receives its mailbox as its standard input.

use crate::calls::Request;
use crate::confinement::confine;
use crate::interpreter::{IDLE_BYTES_MAX, Machine};
use crate::lookahead::known_reply;
use crate::mailbox::{Mailbox, POLL_TIME, Side};
use crate::meter::recent_thread_time;
use crate::protocol::{ABORTED, CALL, CANCEL, CRASHED, DONE, DONE_AND_FULL, LOAD, NEXT};
use bytes::{BufMut, BytesMut};
use quorate_store::frame::{put_bytes, put_framed};
use quorate_store::{Aborted, Args, OwnedArgs};
use rustix::process::{Signal, set_parent_process_death_signal};
use std::cell::RefCell;
use std::io;
use std::iter::once;
use std::os::fd::AsFd;
use std::os::unix::process::parent_id;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Most requests are shorter, so their buffers do not grow.
const USUAL_BYTES: usize = 1 << 10;
/// Maximum length of the arguments of the deferred commands, with their framing.
const DEFERRED_BYTES_MAX: usize = 8 << 10;
/// Once this long has passed since `RUN` or `NEXT`, the worker starts no script before its turn.
/// The batch may have used up its time, and the replica would then have to wait for a wasted
/// script.
const AHEAD_TIME_MAX: Duration = Duration::from_millis(1);
/// How long to spin after an outcome. Unless the next request follows at once, the batch is being
/// replicated, and that may need this core.
const IDLE_POLL_TIME: Duration = Duration::from_micros(10);
/// With fewer frames of scripts left, another wake-up of the replica costs more than it overlaps.
const WAKE_FRAMES_MIN: usize = 192;
const CANCELLED: &str = "cancelled";

/// The worker's end of the mailbox.
struct Link {
    mailbox: Mailbox,
    /// Commands to send with the next message.
    deferred: BytesMut,
    /// Whether the script returns the reply to the last of them.
    returns_deferred: bool,
    is_cancelled: bool,
    /// The replies that came with the script, until it calls a command that has none.
    known: Vec<u8>,
}

impl Link {
    /// See [`Execute`](crate::calls::Execute).
    fn execute(&mut self, request: Request<'_>, reply: &mut BytesMut) -> Result<(), Aborted> {
        match request {
            Request::Call(args) if let Some(known) = known_reply(&self.known, args) => {
                reply.put_slice(known);
                return Ok(());
            }
            Request::Flush => {}
            _ => self.known.clear(),
        }

        let args = match request {
            Request::Defer(args) | Request::Return(args) if self.has_space_for(args) => {
                put_framed(&mut self.deferred, |out| args.iter().for_each(|it| put_bytes(out, it)));
                self.returns_deferred = matches!(request, Request::Return(_));
                return Ok(());
            }
            Request::Defer(args) | Request::Return(args) | Request::Call(args) => Some(args),
            Request::Flush if self.deferred.is_empty() => return Ok(()),
            Request::Flush => None,
        };

        let message = once(&self.deferred[..]).chain(args.iter().flat_map(|args| args.iter()));
        let tag = self.mailbox.ask(CALL, message, &mut || Ok(())).map_err(|_| CRASHED)?;
        self.deferred.clear();
        if tag == CANCEL {
            self.is_cancelled = true;
            return Err(CANCELLED.into());
        }
        reply.put_slice(self.mailbox.first());
        Ok(())
    }

    fn has_space_for(&self, args: Args<'_>) -> bool {
        self.deferred.len() + args.len() + args.total_bytes() <= DEFERRED_BYTES_MAX
    }

    /// Reports an outcome. It is posted if it is `DONE` and the time is before `post_until`.
    /// Otherwise this returns the tag of the replica's next request.
    fn report(
        &mut self,
        tag: u8,
        text: &[u8],
        post_until: Option<Instant>,
    ) -> io::Result<Option<u8>> {
        // The worker does all of its work on this thread, so the thread's CPU time is also the
        // process's.
        let now = Instant::now();
        let time = (recent_thread_time(now).as_nanos() as u64).to_le_bytes();
        let frames: &[&[u8]] = match tag {
            // A script that exceeded a limit has no effect, so drop its deferred commands.
            ABORTED => &[text, &time],
            _ if self.returns_deferred => &[&self.deferred, &[], &time],
            _ => &[&self.deferred, text, &time],
        };

        let may_post = tag == DONE && post_until.is_some_and(|until| now < until);
        let next = if may_post && self.mailbox.post(frames) {
            None
        } else {
            self.mailbox.send(tag, frames.iter().copied(), &mut || Ok(()))?;
            self.mailbox.poll_time = IDLE_POLL_TIME;
            let next = self.mailbox.receive(&mut || Ok(()));
            self.mailbox.poll_time = POLL_TIME;
            Some(next?)
        };
        self.deferred.clear();
        self.returns_deferred = false;
        Ok(next)
    }

    fn answer(&mut self, tag: u8, text: &[u8]) -> io::Result<u8> {
        self.report(tag, text, None).map(|next| next.expect("nothing was posted"))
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
    let (deferred, known) = Default::default();
    let link = Link { mailbox, deferred, returns_deferred: false, is_cancelled: false, known };
    let link = Rc::new(RefCell::new(link));
    let shared = Rc::clone(&link);
    let execute = move |request: Request<'_>, reply: &mut BytesMut| {
        shared.borrow_mut().execute(request, reply)
    };
    let mut machine = Machine::new(Box::new(execute), redis_version)
        .map_err(|error| io::Error::other(error.to_string()))?;
    confine()?;

    let mut tag = link.borrow_mut().answer(DONE, &[])?;
    loop {
        let mut request = OwnedArgs::with_capacity(USUAL_BYTES);
        link.borrow().mailbox.frames().for_each(|frame| request.push(frame));
        let request = request.args();
        tag = if tag == LOAD {
            match machine.load(request.at(0), request.at(1)) {
                Ok(is_read_only) => {
                    link.borrow_mut().answer(done(&machine, 0), &[is_read_only.into()])?
                }
                Err(text) => link.borrow_mut().answer(ABORTED, text.as_bytes())?,
            }
        } else {
            run_scripts(&machine, &link, request)?
        };
    }
}

/// The tag for a success. Both sides keep their reply buffers until the next script, so after a
/// long reply we replace the worker to free them.
fn done(machine: &Machine, reply_bytes: usize) -> u8 {
    if machine.is_full() || reply_bytes > IDLE_BYTES_MAX { DONE_AND_FULL } else { DONE }
}

/// Carries out a `RUN` request. Returns the tag of the request that ends it.
fn run_scripts(machine: &Machine, link: &RefCell<Link>, request: Args<'_>) -> io::Result<u8> {
    let number =
        |frame: &[u8], index: usize| u64::from_le_bytes(frame.as_chunks().0[index]) as usize;
    let working_bytes = number(request.at(0), 0);
    let mut rest = request.from(1);
    let mut wake_at = rest.len() / 2;
    let mut reply = BytesMut::new();
    let mut post_until = Instant::now() + AHEAD_TIME_MAX;
    loop {
        let (sha, counts) = (rest.at(0), rest.at(1));
        rest.at(2).clone_into(&mut link.borrow_mut().known);
        let arguments = rest.from(3).first(number(counts, 1));
        let keys = arguments.first(number(counts, 0));
        rest = rest.from(3 + arguments.len());

        reply.clear();
        let result =
            machine.run(sha, [keys, arguments.from(keys.len())], working_bytes, &mut reply);
        let mut link = link.borrow_mut();
        let next = match result {
            _ if std::mem::take(&mut link.is_cancelled) => {
                return link.answer(done(machine, 0), &[]);
            }
            Err(text) => return link.answer(ABORTED, text.as_bytes()),
            Ok(()) => {
                let post_until = (!rest.is_empty()).then_some(post_until);
                link.report(done(machine, reply.len()), &reply, post_until)?
            }
        };
        match next {
            // Let the replica work on these outcomes while we run the rest.
            None if rest.len() <= wake_at => {
                link.mailbox.wake();
                wake_at = if rest.len() > WAKE_FRAMES_MIN { rest.len() / 3 } else { 0 };
            }
            None => {}
            Some(NEXT) => post_until = Instant::now() + AHEAD_TIME_MAX,
            Some(other) => return Ok(other),
        }
    }
}
