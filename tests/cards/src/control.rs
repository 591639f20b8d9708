//! The faults of each card, in a file that the test and the processes map.

use memmap2::MmapRaw;
use quorate_ffi::declarations::ibv_send_flags;
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::path::Path;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

pub(crate) const DIRECTORY: &str = "CARD_DIRECTORY";
pub(crate) const HOST: &str = "CARD_HOST";
pub(crate) const PROFILE: &str = "CARD_PROFILE";
pub(crate) const ADDRESS: &str = "CARD_ADDRESS";

const HOSTS: usize = 16;
/// Number of queue pairs whose host is remembered. It is needed only until the peer has connected.
const RECENT_PAIRS: usize = 4093;
/// Maximum number of ports of a card.
pub const PORTS_MAX: u8 = 2;

#[derive(Debug)]
#[repr(C)]
pub(crate) struct Controls {
    cards: [Card; HOSTS],
    ways: [[Way; HOSTS]; HOSTS],
    /// The host of each recent queue pair, by the remainder of its number.
    hosts: [AtomicU32; RECENT_PAIRS],
}

// `benches/cards/run` maps the file too.
const _: () = assert!(size_of::<Controls>() == 31_480 && size_of::<Way>() == 56);
const _: () = assert!(offset_of!(Controls, ways) == 768 && offset_of!(Way, requests) == 24);

/// One direction between two cards: its speed, its faults, and what it has carried.
#[derive(Debug)]
#[repr(C)]
pub struct Way {
    bytes_per_second: AtomicU64,
    delay_us: AtomicU32,
    placement_us: AtomicU32,
    cut: AtomicU32,
    requests: AtomicU64,
    bytes: AtomicU64,
    inline: AtomicU64,
    signaled: AtomicU64,
}

/// The requests that were posted for a [`Way`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Traffic {
    /// All requests.
    pub requests: u64,
    /// Their length in bytes.
    pub bytes: u64,
    /// Requests with inline data.
    pub inline: u64,
    /// Requests that ask for a completion.
    pub signaled: u64,
}

impl Way {
    /// Ends all faults: 100 Gbit/s, and a delay of 5 µs. The thread that passes requests on wakes
    /// some tens of microseconds later than that.
    pub fn restore(&self) {
        self.set_rate(100_000_000_000 / 8);
        self.set_delay(Duration::from_micros(5));
        self.set_placement_delay(Duration::ZERO);
        self.set_cut(false);
    }

    /// Limits the rate of each queue pair.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, SeqCst);
    }

    /// Sets the time from the departure of a request to its execution and completion.
    pub fn set_delay(&self, delay: Duration) {
        self.delay_us.store(delay.as_micros() as u32, SeqCst);
    }

    /// Loses all packets, or ends that.
    pub fn set_cut(&self, is_cut: bool) {
        self.cut.store(is_cut.into(), SeqCst);
    }

    /// Lets each write complete at once, and reach the memory this much later. A reset of the
    /// receiving card loses it meanwhile. So do a fence and the end of the sender, which on a
    /// correct card would not. Zero ends it.
    pub fn set_placement_delay(&self, late: Duration) {
        self.placement_us.store(late.as_micros() as u32, SeqCst);
    }

    /// The totals since the cards were made.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            requests: self.requests.load(SeqCst),
            bytes: self.bytes.load(SeqCst),
            inline: self.inline.load(SeqCst),
            signaled: self.signaled.load(SeqCst),
        }
    }

    /// False in a file of zeros, for programs that put a wire of their own in front of the cards.
    pub(crate) fn takes_time(&self) -> bool {
        self.bytes_per_second.load(SeqCst) > 0
    }

    pub(crate) fn time_to_send(&self, bytes: u64) -> Duration {
        let nanos = (bytes * 1_000_000_000).checked_div(self.bytes_per_second.load(SeqCst));
        Duration::from_nanos(nanos.unwrap_or(0))
    }

    pub(crate) fn delay(&self) -> Duration {
        duration(&self.delay_us).unwrap_or_default()
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.cut.load(SeqCst) != 0
    }

    pub(crate) fn placement_delay(&self) -> Option<Duration> {
        duration(&self.placement_us)
    }

    pub(crate) fn count(&self, bytes: u64, flags: u32) {
        let has = |flag: ibv_send_flags| u64::from(flags & flag.0 != 0);
        self.requests.fetch_add(1, SeqCst);
        self.bytes.fetch_add(bytes, SeqCst);
        self.inline.fetch_add(has(ibv_send_flags::IBV_SEND_INLINE), SeqCst);
        self.signaled.fetch_add(has(ibv_send_flags::IBV_SEND_SIGNALED), SeqCst);
    }
}

/// Faults of a card, and what it did.
#[derive(Debug)]
#[repr(C)]
pub struct Card {
    removed: AtomicU32,
    removals: AtomicU32,
    failures: AtomicU32,
    status: AtomicU32,
    connect_ms: AtomicU32,
    second_port: AtomicU16,
    device: AtomicU16,
    ports_down: AtomicU32,
    reorder_us: AtomicU32,
    late_us: AtomicU32,
    late_writes: AtomicU32,
    requests: AtomicU64,
}

impl Controls {
    /// Maps the file, and creates it if it is missing. It stays mapped until the process ends.
    pub(crate) fn open(directory: &Path) -> io::Result<&'static Self> {
        let path = directory.join("cards");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        file.set_len(size_of::<Self>() as u64)?;
        let map: &'static MmapRaw = Box::leak(Box::new(MmapRaw::map_raw(&file)?));
        // SAFETY: the mapping has this length, starts at a page, is never unmapped, and contains
        // only atomic numbers. The file of a running test is not truncated.
        Ok(unsafe { &*map.as_ptr().cast::<Self>() })
    }

    pub(crate) const fn card(&self, host: usize) -> &Card {
        &self.cards[host]
    }

    pub(crate) const fn way(&self, from: usize, to: usize) -> &Way {
        &self.ways[from][to]
    }

    pub(crate) fn ways(&self) -> impl Iterator<Item = &Way> {
        self.ways.iter().flatten()
    }

    pub(crate) fn set_host_of_pair(&self, number: u32, host: usize) {
        self.hosts[number as usize % RECENT_PAIRS].store(host as u32, SeqCst);
    }

    pub(crate) fn host_of_pair(&self, number: u32) -> usize {
        self.hosts[number as usize % RECENT_PAIRS].load(SeqCst) as usize
    }
}

impl Card {
    /// Removes the device, like a firmware reset, a driver reload or the removal of a virtual
    /// function: requests never complete, calls fail with `EIO`, and there is a fatal event.
    pub fn remove(&self) {
        self.removals.fetch_add(1, SeqCst);
        self.removed.store(1, SeqCst);
    }

    /// Brings the device back. Contexts from before stay unusable.
    pub fn bring_back(&self) {
        self.removed.store(0, SeqCst);
    }

    /// Lets the next `count` posted chains fail with this completion status (`ibv_wc_status`).
    pub fn fail_requests(&self, status: u32, count: u32) {
        self.status.store(status, SeqCst);
        self.failures.store(count, SeqCst);
    }

    /// Lets `ibv_modify_qp` to Ready To Receive wait for this time and fail, as for a peer whose
    /// hardware address cannot be resolved. Zero ends it.
    pub fn lose_addresses(&self, wait: Duration) {
        self.connect_ms.store(wait.as_millis() as u32, SeqCst);
    }

    /// Gives the card a second port, before its process starts.
    pub fn add_port(&self) {
        self.second_port.store(1, SeqCst);
    }

    /// Moves the address to the card's other device, which has another name, as a bond does on
    /// cards with one device for each port. The device that is open keeps working.
    pub fn move_address(&self) {
        self.device.fetch_xor(1, SeqCst);
    }

    /// Sets the link state of a port, from 1.
    pub fn set_port(&self, port: u8, up: bool) {
        let bit = 1 << port;
        if up {
            self.ports_down.fetch_and(!bit, SeqCst);
        } else {
            self.ports_down.fetch_or(bit, SeqCst);
        }
    }

    /// Lets a random cache line or packet of each long write land this much later, as with
    /// adaptive routing. Zero ends it.
    pub fn reorder_packets(&self, ahead: Duration) {
        self.reorder_us.store(ahead.as_micros() as u32, SeqCst);
    }

    /// Lets a random part of every second long write land this time after its completion, so that
    /// later writes are visible first. Zero ends it.
    ///
    /// This is the most that verbs permit: a receive, a read and a write to the same place still
    /// follow all earlier writes of their connection. But a fence does not wait for the late part,
    /// which is then lost, so that passive followers must not be tested with it.
    pub fn delay_writes(&self, late: Duration) {
        self.late_us.store(late.as_micros() as u32, SeqCst);
    }

    /// Number of writes that had a late part.
    pub fn late_writes(&self) -> u32 {
        self.late_writes.load(SeqCst)
    }

    /// Number of chains of requests that were posted.
    pub fn requests(&self) -> u64 {
        self.requests.load(SeqCst)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(SeqCst) != 0
    }

    pub(crate) fn removals(&self) -> u32 {
        self.removals.load(SeqCst)
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, SeqCst);
    }

    pub(crate) fn count_late_write(&self) {
        self.late_writes.fetch_add(1, SeqCst);
    }

    /// The status with which the next chain fails, if it must.
    pub(crate) fn next_failure(&self) -> Option<u32> {
        let take = |left: u32| left.checked_sub(1);
        self.failures.fetch_update(SeqCst, SeqCst, take).ok().map(|_| self.status.load(SeqCst))
    }

    pub(crate) fn connect_delay(&self) -> Option<Duration> {
        let wait = self.connect_ms.load(SeqCst);
        (wait > 0).then(|| Duration::from_millis(wait.into()))
    }

    /// The index of the device that has the address: 0 or 1.
    pub(crate) fn device(&self) -> usize {
        self.device.load(SeqCst).into()
    }

    pub(crate) fn ports(&self) -> u8 {
        1 + self.second_port.load(SeqCst) as u8
    }

    /// A bit for each port that is down.
    pub(crate) fn ports_down(&self) -> u32 {
        self.ports_down.load(SeqCst)
    }

    pub(crate) fn reorder_by(&self) -> Option<Duration> {
        duration(&self.reorder_us)
    }

    pub(crate) fn late_by(&self) -> Option<Duration> {
        duration(&self.late_us)
    }
}

/// The duration of a fault, unless it has ended.
fn duration(microseconds: &AtomicU32) -> Option<Duration> {
    let microseconds = microseconds.load(SeqCst);
    (microseconds > 0).then(|| Duration::from_micros(microseconds.into()))
}
