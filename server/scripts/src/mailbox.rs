//! Passes messages between the replica and its worker through shared memory.
//!
//! Every command that a script calls takes one round trip. When we used a socket, those round trips
//! accounted for most of a script's run time. The two sides strictly alternate, so a single buffer
//! serves both directions. A message that doesn't fit is sent in parts, and the receiver asks for
//! each part in turn.
//!
//! A malicious script may have taken over the worker (see `confinement.rs`), so the replica doesn't
//! trust anything in this memory. It copies each part out before parsing it, and limits the message
//! length.

use bytes::{Buf, BytesMut};
use quorate_ffi::memory::SharedMemory;
use quorate_store::frame::{frames, put_varint};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::thread::sched_getcpu;
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

/// The offset of each side's sleep flag, a word that is 1 while that side is asleep.
const SLEEPS: [usize; 2] = [0, 8];
/// The offset of the replica's process ID.
const REPLICA_ID: usize = 16;
/// The offset of the [`Header`]. It shares its cache line only with the first bytes of the part.
const HEADER: usize = 128;
const PART: usize = HEADER + 8;
const PART_BYTES_MAX: usize = u16::MAX as usize;

/// A buffer that has grown beyond this is released.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// How long to spin before sleeping. Most answers arrive within this time, which is faster than
/// waking a process on another core.
const POLL_TIME: Duration = Duration::from_micros(50);
/// How often the replica checks on the worker while waiting for it.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// One end of a mailbox. The worker sends first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Replica = 0,
    Worker = 1,
}

/// Describes the latest part. Writing the header hands control to the other side.
#[derive(Clone, Copy, Debug, Default)]
struct Header {
    sender: u8,
    /// The message's tag if this is its last part, and 0 otherwise.
    tag: u8,
    length: u16,
    /// The core on which the sender ran. A receiver on the same core must not spin.
    core: u32,
}

impl Header {
    fn encode(self) -> u64 {
        let Self { sender, tag, length, core } = self;
        u64::from(sender) | u64::from(tag) << 8 | u64::from(length) << 16 | u64::from(core) << 32
    }

    fn decode(word: u64) -> Self {
        let core = (word >> 32) as u32;
        Self { sender: word as u8, tag: (word >> 8) as u8, length: (word >> 16) as u16, core }
    }
}

/// Decides whether a side should yield its core to the other side before going to sleep.
///
/// Yielding takes half as long as sleeping and being woken. But if a busy process shares the core,
/// a yield costs a whole time slice, whereas the scheduler favors a process that wakes from sleep.
/// We therefore stop yielding for a while if slow yields become frequent. An occasional slow yield
/// happens on any machine.
#[derive(Debug, Default)]
struct Yields {
    /// The number of yields since the last slow one.
    fast: Cell<u32>,
    /// The number of waits left before we try yielding again.
    paused: Cell<u32>,
}

impl Yields {
    /// A yield counts as slow above this time, which is longer than most round trips but shorter
    /// than a time slice.
    const SLOW: Duration = Duration::from_micros(500);
    /// We pause yielding if a slow yield follows fewer than this many fast ones.
    const FAST_MIN: u32 = 8;
    /// The length of a pause in waits, which together take several time slices.
    const PAUSE: u32 = 2_000;

    /// Yields by calling `run`, which returns how long the yield took. Returns `false` while
    /// yielding is paused.
    fn attempt(&self, run: impl FnOnce() -> Duration) -> bool {
        if let Some(paused) = self.paused.get().checked_sub(1) {
            self.paused.set(paused);
            return false;
        }

        if run() < Self::SLOW {
            self.fast.update(|fast| fast.saturating_add(1));
        } else if self.fast.take() < Self::FAST_MIN {
            self.paused.set(Self::PAUSE);
        }
        true
    }
}

fn timed_yield() -> Duration {
    let started = Instant::now();
    std::thread::yield_now();
    started.elapsed()
}

/// A callback that fails if this side should stop waiting for the other.
pub(crate) type Check<'a> = &'a mut dyn FnMut() -> io::Result<()>;

#[derive(Debug)]
pub(crate) struct Mailbox {
    memory: Arc<SharedMemory>,
    side: Side,
    /// The core that the other side last ran on.
    other_core: u32,
    yields: Yields,
    /// The message that is being sent, or was received.
    buffer: BytesMut,
    /// Maximum length of a message from the other side.
    pub(crate) message_bytes_max: usize,
}

impl Mailbox {
    /// Creates the file that both sides map. We seal its size, because if one side truncated the
    /// file, the other would crash on its next access to the mapping.
    pub(crate) fn create() -> io::Result<File> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("quorate-scripts", flags)?);
        file.set_len((PART + PART_BYTES_MAX).next_multiple_of(8) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        Ok(file)
    }

    pub(crate) fn open(file: &File, side: Side) -> io::Result<Self> {
        let memory = SharedMemory::of_file(file)?;
        if memory.len() < PART + PART_BYTES_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if side == Side::Replica {
            memory.store(REPLICA_ID, std::process::id().into());
        }
        Ok(Self {
            memory,
            side,
            other_core: u32::MAX,
            yields: Yields::default(),
            buffer: BytesMut::new(),
            message_bytes_max: usize::MAX,
        })
    }

    /// The replica's process ID.
    pub(crate) fn replica_id(&self) -> u64 {
        self.memory.load(REPLICA_ID)
    }

    /// Sends a message with a tag other than 0, and returns the tag of the answer.
    pub(crate) fn ask<'a>(
        &mut self,
        tag: u8,
        frames: impl IntoIterator<Item = &'a [u8]>,
        check: Check<'_>,
    ) -> io::Result<u8> {
        self.clear();
        for frame in frames {
            put_varint(&mut self.buffer, frame.len() as u64);
            // Send a long frame piece by piece as we copy it, so that we never hold two full
            // copies.
            for piece in frame.chunks(PART_BYTES_MAX).chain([&[][..]]) {
                self.buffer.extend_from_slice(piece);
                while self.buffer.len() >= PART_BYTES_MAX {
                    self.put(0, &self.buffer[..PART_BYTES_MAX]);
                    self.wait(check)?;
                    self.buffer.advance(PART_BYTES_MAX);
                }
            }
        }
        self.put(tag, &self.buffer);
        self.receive(check)
    }

    /// Receives a message, and returns its tag.
    pub(crate) fn receive(&mut self, check: Check<'_>) -> io::Result<u8> {
        self.clear();
        loop {
            let header = self.wait(check)?;
            self.other_core = header.core;
            let start = self.buffer.len();
            if start > self.message_bytes_max {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.buffer.resize(start + usize::from(header.length), 0);
            self.memory.copy_out(PART, &mut self.buffer[start..]);
            if header.tag != 0 {
                return Ok(header.tag);
            }
            self.put(0, &[]);
        }
    }

    /// The frames of the received message.
    pub(crate) fn frames(&self) -> impl Iterator<Item = &[u8]> {
        frames(&self.buffer)
    }

    /// The first frame of the received message.
    pub(crate) fn first(&self) -> &[u8] {
        self.frames().next().unwrap_or_default()
    }

    /// Writes a part and hands control to the other side.
    fn put(&self, tag: u8, part: &[u8]) {
        let core = sched_getcpu() as u32;
        let header = Header { sender: self.side as u8, tag, length: part.len() as u16, core };
        self.memory.copy_in(PART, part);
        self.memory.store(HEADER, header.encode());

        // Pairs with the memory fence in `wait`. Either this side sees the sleep flag, or the other
        // side sees the header.
        fence(Ordering::SeqCst);
        if self.memory.load(SLEEPS[1 - self.side as usize]) != 0 {
            self.memory.wake(HEADER);
        }
    }

    /// Waits until the other side hands control back.
    ///
    /// This first spins, or yields if the other side needs this core, and then goes to sleep.
    fn wait(&self, check: Check<'_>) -> io::Result<Header> {
        check()?;
        let started = Instant::now();
        let shares_core = self.other_core == sched_getcpu() as u32;
        loop {
            let word = self.memory.load(HEADER);
            let header = Header::decode(word);
            if header.sender != self.side as u8 {
                return Ok(header);
            }
            if started.elapsed() < POLL_TIME {
                if !shares_core {
                    std::hint::spin_loop();
                    continue;
                }
                if self.yields.attempt(timed_yield) {
                    continue;
                }
            }

            // Only the replica has anything to check while it waits. The worker sleeps without a
            // timeout, so it uses no CPU time while idle.
            let timeout = (self.side == Side::Replica).then_some(CHECK_INTERVAL);
            self.memory.store(SLEEPS[self.side as usize], 1);
            fence(Ordering::SeqCst);
            self.memory.sleep_while(HEADER, word, timeout);
            self.memory.store(SLEEPS[self.side as usize], 0);
            check()?;
        }
    }

    fn clear(&mut self) {
        if self.buffer.capacity() > BUFFER_BYTES {
            self.buffer = BytesMut::new();
        }
        self.buffer.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::{CpuSet, sched_setaffinity};

    fn pair() -> [Mailbox; 2] {
        let file = Mailbox::create().unwrap();
        [Side::Replica, Side::Worker].map(|side| Mailbox::open(&file, side).unwrap())
    }

    /// Sends messages of these lengths to a thread that returns them.
    fn echo(lengths: impl Iterator<Item = usize>) {
        let [mut replica, mut worker] = pair();
        let echo = std::thread::spawn(move || {
            let mut text = vec![];
            while worker.ask(1, [&text[..]], &mut || Ok(())).unwrap() == 1 {
                text = worker.first().into();
            }
        });

        // The worker has no timeout, so a lost wake-up would hang forever.
        let deadline = Instant::now() + Duration::from_secs(100);
        let check = &mut || match Instant::now() < deadline {
            true => Ok(()),
            false => Err(io::ErrorKind::TimedOut.into()),
        };
        replica.receive(check).unwrap();
        for length in lengths {
            let text: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            assert_eq!(replica.ask(1, [&text[..]], check).unwrap(), 1);
            assert!(replica.frames().eq([&text[..]]), "{length} bytes");
        }
        replica.put(2, &[]);
        echo.join().unwrap();
    }

    #[test]
    fn messages_around_the_length_of_a_part_arrive_whole() {
        echo((1..4).flat_map(|parts| parts * PART_BYTES_MAX - 6..parts * PART_BYTES_MAX + 2));
    }

    #[test]
    fn sides_that_share_a_core_wake_each_other() {
        let mut core = CpuSet::new();
        core.set(sched_getcpu());
        sched_setaffinity(None, &core).unwrap();
        echo(0..2_000);
    }

    #[test]
    fn yields_pause_only_while_slow_ones_are_frequent() {
        let yields = Yields::default();
        let count_with_one_slow_in = |period: u32| {
            let mut count = 0;
            for _ in 0..100_000 {
                yields.attempt(|| {
                    count += 1;
                    Duration::from_micros(if count % period == 0 { 3_000 } else { 5 })
                });
            }
            count
        };
        assert!(count_with_one_slow_in(3) < 200);
        assert!(count_with_one_slow_in(200) > 90_000);
    }

    #[test]
    fn a_silent_worker_is_checked_again_and_again() {
        let [mut replica, _silent] = pair();
        let mut results = [Ok(()), Ok(()), Err(io::ErrorKind::TimedOut.into())].into_iter();
        let error = replica.receive(&mut || results.next().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
