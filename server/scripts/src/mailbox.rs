//! Passes messages between the replica and its worker through shared memory.
//!
//! Every command that a script calls takes one round trip. Over a socket, those round trips would
//! account for most of a script's run time. The two sides strictly alternate, so a single buffer
//! serves both directions. A message that doesn't fit is sent in parts, and the receiver asks for
//! each part in turn.
//!
//! While it has control, the worker can also post short messages, which need no answer. They pile
//! up in a second buffer without waking the replica. It finds them at its next check at the latest,
//! and reads them all before the message that hands control back to it.
//!
//! A malicious script may have taken over the worker (see `confinement.rs`), so the replica doesn't
//! trust anything in this memory. It copies each part out before parsing it, and limits the message
//! length.

use bytes::{Buf, BytesMut};
use quorate_ffi::memory::SharedMemory;
use quorate_store::frame::{frames, put_bytes, put_varint};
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
/// The offset of the total length of the posts since the replica's last message.
const POSTED: usize = 64;
/// The offset of the [`Header`]. It shares its cache line only with the first bytes of the part.
const HEADER: usize = 128;
const PART: usize = HEADER + 8;
const PART_BYTES_MAX: usize = u16::MAX as usize;
/// The offset of the posts. Each has a word with its length, and is padded to whole words.
const POSTS: usize = (PART + PART_BYTES_MAX).next_multiple_of(8);
const POSTS_BYTES_MAX: usize = 64 << 10;

/// A buffer that has grown beyond this is released.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// How long to spin by default before sleeping. Most answers arrive within this time, which is
/// faster than waking a process on another core.
pub(crate) const POLL_TIME: Duration = Duration::from_micros(50);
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
    /// Whether the other side was asleep at our last message, and so may wake up on any core.
    has_woken: Cell<bool>,
    yields: Yields,
    /// The message that is being sent, or was received.
    buffer: BytesMut,
    /// The length of the posts that this side has written or read since its last message.
    posts_bytes: usize,
    /// How long to spin before sleeping.
    pub(crate) poll_time: Duration,
    /// Maximum length of a message from the other side.
    pub(crate) message_bytes_max: usize,
}

impl Mailbox {
    /// Creates the file that both sides map. We seal its size, because if one side truncated the
    /// file, the other would crash on its next access to the mapping.
    pub(crate) fn create() -> io::Result<File> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("quorate-scripts", flags)?);
        file.set_len((POSTS + POSTS_BYTES_MAX) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        Ok(file)
    }

    pub(crate) fn open(file: &File, side: Side) -> io::Result<Self> {
        let memory = SharedMemory::of_file(file)?;
        if memory.len() < POSTS + POSTS_BYTES_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if side == Side::Replica {
            memory.store(REPLICA_ID, std::process::id().into());
        }
        Ok(Self {
            memory,
            side,
            other_core: u32::MAX,
            has_woken: Cell::new(false),
            yields: Yields::default(),
            buffer: BytesMut::new(),
            posts_bytes: 0,
            poll_time: POLL_TIME,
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
        self.send(tag, frames, check)?;
        self.receive(check)
    }

    /// Sends a message with a tag other than 0. Any unread posts are dropped.
    pub(crate) fn send<'a>(
        &mut self,
        tag: u8,
        frames: impl IntoIterator<Item = &'a [u8]>,
        check: Check<'_>,
    ) -> io::Result<()> {
        self.posts_bytes = 0;
        if self.side == Side::Replica && self.has_post() {
            self.memory.store(POSTED, 0);
        }
        self.clear();
        for frame in frames {
            put_varint(&mut self.buffer, frame.len() as u64);
            if self.buffer.len() + frame.len() < PART_BYTES_MAX {
                self.buffer.extend_from_slice(frame);
                continue;
            }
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
        Ok(())
    }

    /// Posts a message to the replica. Returns `false` if there is no room for it.
    pub(crate) fn post(&mut self, frames: &[&[u8]]) -> bool {
        // A length takes at most three bytes, and the word with the total length eight.
        let bytes_max: usize = frames.iter().map(|frame| 3 + frame.len()).sum();
        if self.posts_bytes + 8 + bytes_max > POSTS_BYTES_MAX {
            return false;
        }
        self.buffer.clear();
        self.buffer.extend_from_slice(&[0; 8]);
        frames.iter().for_each(|frame| put_bytes(&mut self.buffer, frame));
        let length = self.buffer.len() as u64 - 8;
        self.buffer[..8].copy_from_slice(&length.to_le_bytes());

        self.memory.copy_in(POSTS + self.posts_bytes, &self.buffer);
        self.posts_bytes += self.buffer.len().next_multiple_of(8);
        self.memory.store(POSTED, self.posts_bytes as u64);
        true
    }

    /// Receives the worker's next post. Returns `false` if its next message is not a post.
    pub(crate) fn receive_post(&mut self, check: Check<'_>) -> io::Result<bool> {
        if !self.has_post() {
            let waited = self.wait_or(|| self.has_post(), check);
            // A post counts even if the worker has failed since.
            if !self.has_post() {
                return waited.map(|_| false);
            }
        }

        let start = self.posts_bytes + 8;
        let room = POSTS_BYTES_MAX.checked_sub(start).ok_or(io::ErrorKind::InvalidData)?;
        let length = self.memory.load(POSTS + self.posts_bytes) as usize;
        if length > room {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.clear();
        self.buffer.reserve(length);
        self.memory.append_out(POSTS + start, length, &mut self.buffer);
        self.posts_bytes = start + length.next_multiple_of(8);
        Ok(true)
    }

    fn has_post(&self) -> bool {
        self.memory.load(POSTED) > self.posts_bytes as u64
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
            self.buffer.reserve(header.length.into());
            self.memory.append_out(PART, header.length.into(), &mut self.buffer);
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
        self.wake();
    }

    /// Wakes the other side if it sleeps.
    pub(crate) fn wake(&self) {
        // Pairs with the memory fence in `wait`. Either this side sees the sleep flag, or the other
        // side sees the header.
        fence(Ordering::SeqCst);
        self.has_woken.set(self.memory.load(SLEEPS[1 - self.side as usize]) != 0);
        if self.has_woken.get() {
            self.memory.wake(HEADER);
        }
    }

    /// Waits until the other side hands control back.
    fn wait(&self, check: Check<'_>) -> io::Result<Header> {
        self.wait_or(|| false, check)
    }

    /// Like `wait`, but also returns once `is_ready` holds.
    ///
    /// This first spins, or yields if the other side may need this core, and then goes to sleep.
    fn wait_or(&self, is_ready: impl Fn() -> bool, check: Check<'_>) -> io::Result<Header> {
        check()?;
        let started = Instant::now();
        let shares_core = self.has_woken.get() || self.other_core == sched_getcpu() as u32;
        loop {
            let word = self.memory.load(HEADER);
            let header = Header::decode(word);
            if header.sender != self.side as u8 || is_ready() {
                return Ok(header);
            }
            if started.elapsed() < self.poll_time {
                if !shares_core {
                    std::hint::spin_loop();
                    continue;
                }
                if self.yields.attempt(timed_yield) {
                    continue;
                }
            }

            check()?;
            // Only the replica has anything to check while it waits. The worker sleeps without a
            // timeout, so it uses no CPU time while idle.
            let timeout = (self.side == Side::Replica).then_some(CHECK_INTERVAL);
            self.memory.store(SLEEPS[self.side as usize], 1);
            fence(Ordering::SeqCst);
            self.memory.sleep_while(HEADER, word, timeout);
            self.memory.store(SLEEPS[self.side as usize], 0);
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
    fn posts_arrive_in_order_before_a_failure() {
        let [mut replica, mut worker] = pair();
        let text = |length| vec![7; length];
        let count = (0..).take_while(|length| worker.post(&[&text(*length)])).count();
        assert!(count > 100);

        let failed = &mut || Err(io::ErrorKind::UnexpectedEof.into());
        for length in 0..count {
            assert!(replica.receive_post(failed).unwrap());
            assert_eq!(replica.first(), text(length));
        }
        assert!(replica.receive_post(failed).is_err());
    }

    #[test]
    fn posts_beyond_the_buffer_are_rejected() {
        for length in [0, POSTS_BYTES_MAX as u64, u64::MAX] {
            let [mut replica, worker] = pair();
            worker.memory.store(POSTED, u64::MAX);
            worker.memory.store(POSTS, length);
            let mut posts = std::iter::repeat_with(|| replica.receive_post(&mut || Ok(())));
            assert_eq!(posts.find_map(Result::err).unwrap().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn a_silent_worker_is_checked_again_and_again() {
        let [mut replica, _silent] = pair();
        let mut results = [Ok(()), Ok(()), Err(io::ErrorKind::TimedOut.into())].into_iter();
        let error = replica.receive(&mut || results.next().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
