//! The host's side of the control channel. It starts programs in a guest and receives their output.

use crate::wire::{self, Frame, Kind, PIECE_BYTES, Program, Ready, Status};
use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// How much of a program's output we keep. The rest is discarded.
const OUTPUT_BYTES_MAX: usize = 64 << 20;

/// Something that a running program did.
#[derive(Debug)]
pub enum Event {
    /// Data on standard output.
    Stdout(Vec<u8>),
    /// Data on standard error.
    Stderr(Vec<u8>),
    /// The program has exited.
    Exit(Status),
}

/// Complete result of a program.
#[derive(Clone, Debug)]
pub struct Output {
    /// How the program exited.
    pub status: Status,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Output {
    /// Returns standard output if the exit code is 0.
    ///
    /// # Errors
    /// Fails if the program did. The error contains its status and output.
    pub fn success(self) -> Result<String> {
        if !self.status.success() {
            bail!("{}\n{}\n{}", self.status, self.stdout.trim(), self.stderr.trim());
        }
        Ok(self.stdout)
    }
}

/// Where the guest's frames about one program are delivered.
#[derive(Debug)]
struct Subscriber {
    events: Sender<Event>,
    stdin_written: Sender<()>,
}

type Programs = Arc<Mutex<BTreeMap<u32, Subscriber>>>;

/// The control channel of a guest whose setup is complete.
#[derive(Debug)]
pub(crate) struct Guest {
    channel: Arc<Mutex<UnixStream>>,
    programs: Programs,
    next: AtomicU32,
    pub(crate) ready: Ready,
}

impl Guest {
    /// Accepts a virtual machine's connection and waits until its setup is complete. Gives up early
    /// if `alive` returns `false`.
    pub(crate) fn accept(
        listener: &UnixListener,
        deadline: Instant,
        mut alive: impl FnMut() -> bool,
    ) -> Result<Self> {
        listener.set_nonblocking(true)?;
        let stream = loop {
            if let Ok((stream, _)) = listener.accept() {
                break stream;
            }
            if !alive() || Instant::now() > deadline {
                bail!("QEMU exited or timed out before it connected to quorate-soft-roce");
            }
            std::thread::park_timeout(Duration::from_millis(10));
        };

        stream.set_nonblocking(false)?;

        let (first, frame) = channel();
        let mut reader = stream.try_clone()?;
        let programs = Programs::default();
        let known = Arc::clone(&programs);

        // The thread exits when the virtual machine does, because that closes the channel.
        std::thread::Builder::new().name("guest".into()).spawn(move || {
            if first.send(wire::read(&mut reader)).is_ok() {
                forward_events(&mut reader, &known);
            }
        })?;

        let frame = loop {
            match frame.recv_timeout(Duration::from_millis(50)) {
                Ok(frame) => {
                    break frame
                        .context("the virtual machine exited before it finished booting")?;
                }
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("lost the control channel to the virtual machine")
                }
                Err(RecvTimeoutError::Timeout) if !alive() => {
                    bail!("the virtual machine exited before it finished booting");
                }
                Err(RecvTimeoutError::Timeout) if Instant::now() > deadline => {
                    bail!(
                        "timed out waiting for the virtual machine to boot. Retry when this host \
                         is less busy"
                    );
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        };

        let Frame { kind, payload, .. } = frame;
        if kind != Kind::Ready {
            bail!("setting up the virtual machine failed: {}", String::from_utf8_lossy(&payload));
        }
        let ready = serde_json::from_slice(&payload).context(
            "the virtual machine sent an invalid ready message (this is a bug, please report it)",
        )?;

        stream.set_write_timeout(Some(Duration::from_secs(120)))?;
        let channel = Arc::new(Mutex::new(stream));
        Ok(Self { channel, programs, next: AtomicU32::new(1), ready })
    }

    /// Starts a program, and a thread that copies `stdin` to it.
    pub(crate) fn spawn(
        &self,
        program: &Program,
        mut stdin: impl Read + Send + 'static,
    ) -> Result<Running> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, events) = channel();
        let (stdin_written, acknowledgements) = channel();
        self.programs.lock().insert(id, Subscriber { events: sender, stdin_written });
        let running = Running { id, channel: Arc::clone(&self.channel), events };
        running.send(Kind::Run, &serde_json::to_vec(program)?)?;

        let channel = Arc::clone(&self.channel);
        std::thread::Builder::new().name("stdin".into()).spawn(move || {
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                // The program sees a read error as the end of its input.
                let length = stdin.read(&mut piece).unwrap_or(0);
                let sent = wire::write(&mut *channel.lock(), Kind::Stdin, id, &piece[..length]);
                if length == 0 || sent.is_err() || acknowledgements.recv().is_err() {
                    break;
                }
            }
        })?;
        Ok(running)
    }

    /// Asks the virtual machine to sync its file systems and power off.
    pub(crate) fn power_off(&self) -> Result<()> {
        let mut channel = self.channel.lock();
        wire::write(&mut *channel, Kind::PowerOff, 0, &[])
            .context("cannot send a request to the virtual machine; check that it is still running")
    }
}

fn forward_events(reader: &mut UnixStream, programs: &Programs) {
    while let Ok(Frame { kind, id, payload }) = wire::read(reader) {
        let event = match kind {
            Kind::Stdout => Event::Stdout(payload),
            Kind::Stderr => Event::Stderr(payload),
            Kind::Exit => Event::Exit(serde_json::from_slice(&payload).unwrap_or_else(|error| {
                Status::NotStarted(format!(
                    "cannot parse the exit status sent by the guest (this is a bug, please report \
                     it): {error}"
                ))
            })),
            Kind::StdinWritten => {
                if let Some(program) = programs.lock().get(&id) {
                    let _ = program.stdin_written.send(());
                }
                continue;
            }
            _ => continue,
        };

        let ended = matches!(event, Event::Exit(_));
        let mut programs = programs.lock();
        if let Some(program) = programs.get(&id) {
            // Fails if the program's handle was dropped.
            let _ = program.events.send(event);
        }
        if ended {
            programs.remove(&id);
        }
    }
    // Disconnect the remaining programs, so that their handles report that the machine has stopped.
    programs.lock().clear();
}

/// A program that runs in a guest. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Running {
    id: u32,
    channel: Arc<Mutex<UnixStream>>,
    events: Receiver<Event>,
}

impl Running {
    fn send(&self, kind: Kind, payload: &[u8]) -> Result<()> {
        let mut channel = self.channel.lock();
        wire::write(&mut *channel, kind, self.id, payload)
            .context("cannot send a request to the virtual machine; check that it is still running")
    }

    /// Sends a signal to the program's process group.
    ///
    /// # Errors
    /// Fails if the virtual machine is no longer running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.send(Kind::Signal, &signal.as_raw().to_le_bytes())
    }

    /// Returns the next event, or `None` if there is none within `limit`.
    ///
    /// # Errors
    /// Fails if the virtual machine is no longer running.
    pub fn next(&self, limit: Duration) -> Result<Option<Event>> {
        match self.events.recv_timeout(limit) {
            Ok(event) => Ok(Some(event)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(anyhow!(
                "the virtual machine is no longer running. If you did not stop it, check whether \
                 it ran out of memory (see `run --memory`) or QEMU was killed"
            )),
        }
    }

    /// Waits for the program to exit.
    ///
    /// # Errors
    /// Fails if the program runs for longer than `limit`, in which case it is killed, or if the
    /// virtual machine is no longer running.
    pub fn wait(self, limit: Duration) -> Result<Output> {
        let deadline = Instant::now() + limit;
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        loop {
            let append = |kept: &mut Vec<u8>, piece: Vec<u8>| {
                let remaining = OUTPUT_BYTES_MAX - kept.len();
                kept.extend(&piece[..piece.len().min(remaining)]);
            };

            match self.next(deadline.saturating_duration_since(Instant::now()))? {
                Some(Event::Stdout(piece)) => append(&mut stdout, piece),
                Some(Event::Stderr(piece)) => append(&mut stderr, piece),
                Some(Event::Exit(status)) => {
                    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
                    return Ok(Output { status, stdout: text(stdout), stderr: text(stderr) });
                }
                None => bail!(
                    "the program timed out after {limit:?}. Its output so far:\n{}\n{}",
                    String::from_utf8_lossy(&stdout).trim(),
                    String::from_utf8_lossy(&stderr).trim()
                ),
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // This fails if the program or the virtual machine has already exited.
        let _ = self.signal(Signal::KILL);
    }
}
