//! Fault injection controls for each NIC. They live in a file that both the test and the processes
//! under test map.

use memmap2::MmapRaw;
use quorate_ffi::declarations::ibv_send_flags;
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::path::Path;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

// The environment variables that configure a process's NIC.
pub(crate) const DIRECTORY: &str = "CARD_DIRECTORY";
pub(crate) const HOST: &str = "CARD_HOST";
pub(crate) const PROFILE: &str = "CARD_PROFILE";
pub(crate) const ADDRESS: &str = "CARD_ADDRESS";

const HOSTS: usize = 16;
/// For how many queue pairs we remember the host. We only need it until the peer has connected.
const RECENT_PAIRS: usize = 4093;
/// Maximum number of ports of a NIC.
pub const PORTS_MAX: u8 = 2;

#[derive(Debug)]
#[repr(C)]
pub(crate) struct Controls {
    nics: [Nic; HOSTS],
    directions: [[Direction; HOSTS]; HOSTS],
    /// The host of each recent queue pair, indexed by its number modulo the array length.
    hosts: [AtomicU32; RECENT_PAIRS],
}

// `benches/nics/run` maps the file too.
const _: () = assert!(size_of::<Controls>() == 31_480 && size_of::<Direction>() == 56);
const _: () =
    assert!(offset_of!(Controls, directions) == 768 && offset_of!(Direction, requests) == 24);

/// One direction between two NICs, with its speed, faults and traffic counters.
#[derive(Debug)]
#[repr(C)]
pub struct Direction {
    bytes_per_second: AtomicU64,
    delay_us: AtomicU32,
    placement_us: AtomicU32,
    cut: AtomicU32,
    requests: AtomicU64,
    bytes: AtomicU64,
    inline: AtomicU64,
    signaled: AtomicU64,
}

/// The requests that were posted for a [`Direction`].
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

impl Direction {
    /// Clears all faults, and resets to 100 Gbit/s with a 5 µs delay. The thread that delivers
    /// requests adds a few tens of microseconds to that.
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

    /// Sets the delay between a request leaving the sender and its execution and completion.
    pub fn set_delay(&self, delay: Duration) {
        self.delay_us.store(delay.as_micros() as u32, SeqCst);
    }

    /// Starts or stops dropping all packets.
    pub fn set_cut(&self, is_cut: bool) {
        self.cut.store(is_cut.into(), SeqCst);
    }

    /// Makes each write complete immediately, but reach memory only after `late`. The write is lost
    /// if the receiving NIC is reset in the meantime. It is also lost on a fence or if the sender
    /// exits, which would not happen on a correct NIC. Pass zero to turn this off.
    pub fn set_placement_delay(&self, late: Duration) {
        self.placement_us.store(late.as_micros() as u32, SeqCst);
    }

    /// Returns the totals since the NICs were created.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            requests: self.requests.load(SeqCst),
            bytes: self.bytes.load(SeqCst),
            inline: self.inline.load(SeqCst),
            signaled: self.signaled.load(SeqCst),
        }
    }

    /// Whether requests are delayed at all. This is false in a zeroed file, which suits tools that
    /// simulate their own network in front of the NICs.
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

/// A NIC's injected faults and counters.
#[derive(Debug)]
#[repr(C)]
pub struct Nic {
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
    /// Maps the file, creating it if necessary. It stays mapped until the process exits.
    pub(crate) fn open(directory: &Path) -> io::Result<&'static Self> {
        let path = directory.join("nics");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        file.set_len(size_of::<Self>() as u64)?;
        let map: &'static MmapRaw = Box::leak(Box::new(MmapRaw::map_raw(&file)?));
        // SAFETY: the mapping has this length, starts at a page, is never unmapped, and contains
        // only atomic numbers. The file of a running test is not truncated.
        Ok(unsafe { &*map.as_ptr().cast::<Self>() })
    }

    pub(crate) const fn nic(&self, host: usize) -> &Nic {
        &self.nics[host]
    }

    pub(crate) const fn direction(&self, from: usize, to: usize) -> &Direction {
        &self.directions[from][to]
    }

    pub(crate) fn directions(&self) -> impl Iterator<Item = &Direction> {
        self.directions.iter().flatten()
    }

    pub(crate) fn set_host_of_pair(&self, number: u32, host: usize) {
        self.hosts[number as usize % RECENT_PAIRS].store(host as u32, SeqCst);
    }

    pub(crate) fn host_of_pair(&self, number: u32) -> usize {
        self.hosts[number as usize % RECENT_PAIRS].load(SeqCst) as usize
    }
}

impl Nic {
    /// Removes the device, as a firmware reset, a driver reload or the removal of a virtual
    /// function would. Requests never complete, calls fail with `EIO`, and a fatal event is raised.
    pub fn remove(&self) {
        self.removals.fetch_add(1, SeqCst);
        self.removed.store(1, SeqCst);
    }

    /// Brings the device back. Contexts that were opened before the removal stay unusable.
    pub fn bring_back(&self) {
        self.removed.store(0, SeqCst);
    }

    /// Makes the next `count` posted chains fail with this completion status (`ibv_wc_status`).
    pub fn fail_requests(&self, status: u32, count: u32) {
        self.status.store(status, SeqCst);
        self.failures.store(count, SeqCst);
    }

    /// Makes the `ibv_modify_qp` call to Ready To Receive block for `wait` and then fail, as it
    /// does when the peer's hardware address cannot be resolved. Pass zero to turn this off.
    pub fn lose_addresses(&self, wait: Duration) {
        self.connect_ms.store(wait.as_millis() as u32, SeqCst);
    }

    /// Gives the NIC a second port. Call this before its process starts.
    pub fn add_port(&self) {
        self.second_port.store(1, SeqCst);
    }

    /// Moves the address to the NIC's other device, which has a different name. A bond does this on
    /// NICs that have one device per port. The device that is already open keeps working.
    pub fn move_address(&self) {
        self.device.fetch_xor(1, SeqCst);
    }

    /// Sets a port's link state. Ports are numbered from 1.
    pub fn set_port(&self, port: u8, up: bool) {
        let bit = 1 << port;
        if up {
            self.ports_down.fetch_and(!bit, SeqCst);
        } else {
            self.ports_down.fetch_or(bit, SeqCst);
        }
    }

    /// Delays a random cache line or packet of each long write by this much, as adaptive routing
    /// can. Pass zero to turn this off.
    pub fn reorder_packets(&self, ahead: Duration) {
        self.reorder_us.store(ahead.as_micros() as u32, SeqCst);
    }

    /// Makes a random part of every other long write land `late` after the write has completed, so
    /// that later writes become visible first. Pass zero to turn this off.
    ///
    /// This is the weakest ordering that verbs allow. A receive, a read, or a write to the same
    /// address is still ordered after all earlier writes on its connection. However, a fence does
    /// not wait for the late part, which is then lost, so don't use this fault to test passive
    /// followers.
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

    /// Returns the status that the next chain should fail with, if any.
    pub(crate) fn next_failure(&self) -> Option<u32> {
        let take = |left: u32| left.checked_sub(1);
        self.failures.try_update(SeqCst, SeqCst, take).ok().map(|_| self.status.load(SeqCst))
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

/// Returns a fault's duration, or `None` if the fault is turned off.
fn duration(microseconds: &AtomicU32) -> Option<Duration> {
    let microseconds = microseconds.load(SeqCst);
    (microseconds > 0).then(|| Duration::from_micros(microseconds.into()))
}
