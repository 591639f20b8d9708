//! The Ethernet switch between the virtual machines. It is a thread that forwards frames and
//! injects network faults.
//!
//! Each machine sends to its own socket, which tells us who the sender is. These are Unix datagram
//! sockets in the lab's directory, so no frame ever leaves the host. A full socket blocks the
//! sender, which means that frames are only lost when we inject a fault.

use crate::frame::{Class, class, receiver, traffic_class};
use crate::nak;
use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum number of frames that can be delayed or waiting for a machine. Any more are dropped and
/// counted as lost.
const QUEUED_FRAMES_MAX: usize = 16_384;
/// Maximum length of a frame from the emulator.
const FRAME_BYTES_MAX: usize = 68 << 10;
/// How often the thread checks whether it should exit.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait before retrying a frame for a machine whose socket was full.
const RETRY_AFTER: Duration = Duration::from_millis(1);

/// Traffic that a fault applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// RoCE v2 only.
    Rdma,
    /// TCP only.
    Tcp,
    /// All traffic.
    All,
}

/// The faults for one direction between two hosts.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Fault {
    /// Drop all frames.
    pub cut: bool,
    /// The fraction of frames to drop, from 0 to 1.
    pub loss: f64,
    /// The fraction of frames to duplicate, from 0 to 1.
    pub duplicate: f64,
    /// Delay of each frame.
    pub delay: Duration,
    /// The maximum additional random delay, which also reorders frames.
    pub jitter: Duration,
}

/// Counters of one direction between two hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Count {
    /// Forwarded RoCE v2 frames.
    pub rdma_frames: u64,
    /// Bytes of forwarded RoCE v2 frames.
    pub rdma_bytes: u64,
    /// Forwarded TCP frames.
    pub tcp_frames: u64,
    /// Bytes of forwarded TCP frames.
    pub tcp_bytes: u64,
    /// Other forwarded frames.
    pub other_frames: u64,
    /// Frames lost by faults or full queues.
    pub lost_frames: u64,
    /// The RoCE v2 frames among the lost ones.
    pub lost_rdma_frames: u64,
    /// Acknowledgements converted into NAKs. Each makes a queue pair fail.
    pub naks: u64,
}

impl Count {
    fn forwarded(&mut self, class: Class, bytes: usize) {
        match class {
            Class::Rdma => {
                self.rdma_frames += 1;
                self.rdma_bytes += bytes as u64;
            }
            Class::Tcp => {
                self.tcp_frames += 1;
                self.tcp_bytes += bytes as u64;
            }
            Class::Other => self.other_frames += 1,
        }
    }
}

/// Source and target host.
type Direction = (u16, u16);

#[derive(Debug, Default)]
struct Table {
    rdma: BTreeMap<Direction, Fault>,
    tcp: BTreeMap<Direction, Fault>,
    all: BTreeMap<Direction, Fault>,
    counts: BTreeMap<Direction, Count>,
    /// Directions whose next acknowledgement becomes a NAK.
    nak_next: BTreeSet<Direction>,
    traffic_classes: BTreeSet<u8>,
}

impl Table {
    fn fault(&self, direction: Direction, class: Class) -> Fault {
        let all = self.all.get(&direction).copied().unwrap_or_default();
        let of_class = match class {
            Class::Rdma => self.rdma.get(&direction),
            Class::Tcp => self.tcp.get(&direction),
            Class::Other => None,
        };
        match of_class {
            Some(fault) if !all.cut => *fault,
            _ => all,
        }
    }
}

/// The switch. Dropping it stops its thread.
#[derive(Debug)]
pub struct Switch {
    table: Arc<Mutex<Table>>,
    end: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    root: PathBuf,
    hosts: u16,
}

impl Switch {
    /// Starts a switch for hosts 1 to `hosts`, with its sockets in `root`.
    pub(crate) fn start(root: &Path, hosts: u16, seed: u64) -> Result<Self> {
        let table = Arc::new(Mutex::new(Table::default()));
        let end = Arc::new(AtomicBool::new(false));

        let mut ports = Vec::new();
        for host in 1..=hosts {
            let (machine, own) = sockets(root, host);
            let socket = UnixDatagram::bind(&own).with_context(|| {
                format!(
                    "cannot create the socket {} (check that TMPDIR is writable, and that its \
                     path is short enough for a Unix socket)",
                    own.display()
                )
            })?;
            socket.set_nonblocking(true)?;
            ports.push(Port { host, socket, machine });
        }

        let worker = Worker {
            ports,
            table: Arc::clone(&table),
            end: Arc::clone(&end),
            random: fastrand::Rng::with_seed(seed),
            delayed: BTreeMap::new(),
            blocked: BTreeMap::new(),
            number: 0,
        };
        let thread = std::thread::Builder::new().name("switch".into()).spawn(|| worker.run())?;
        Ok(Self { table, end, thread: Some(thread), root: root.into(), hosts })
    }

    /// Paths of the machine's socket and of the switch's socket for it.
    pub(crate) fn sockets(&self, host: u16) -> (PathBuf, PathBuf) {
        sockets(&self.root, host)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Sets the faults for frames from host `from` to host `to`, replacing any earlier faults for
    /// the same traffic.
    pub fn set(&self, from: u16, to: u16, traffic: Traffic, fault: Fault) {
        let mut table = self.table();
        match traffic {
            Traffic::Rdma => table.rdma.insert((from, to), fault),
            Traffic::Tcp => table.tcp.insert((from, to), fault),
            Traffic::All => table.all.insert((from, to), fault),
        };
    }

    /// Sets the faults of both directions between two hosts.
    pub fn set_both(&self, one: u16, other: u16, traffic: Traffic, fault: Fault) {
        self.set(one, other, traffic, fault);
        self.set(other, one, traffic, fault);
    }

    /// Partitions two hosts.
    pub fn cut(&self, one: u16, other: u16, traffic: Traffic) {
        self.set_both(one, other, traffic, Fault { cut: true, ..Fault::default() });
    }

    /// Partitions a host from all others.
    pub fn isolate(&self, host: u16, traffic: Traffic) {
        for other in (1..=self.hosts).filter(|other| *other != host) {
            self.cut(host, other, traffic);
        }
    }

    /// Fails the next queue pair on host `to` that receives an acknowledgement from host `from`.
    /// The queue pair reports a remote operational error, and [`Count::naks`] is incremented.
    pub fn fail_pair(&self, from: u16, to: u16) {
        self.table().nak_next.insert((from, to));
    }

    /// Removes all faults.
    pub fn heal(&self) {
        let mut table = self.table();
        table.rdma.clear();
        table.tcp.clear();
        table.all.clear();
        table.nak_next.clear();
    }

    /// Returns the traffic classes of the RoCE v2 frames that were forwarded since the last call.
    pub fn take_traffic_classes(&self) -> BTreeSet<u8> {
        std::mem::take(&mut self.table().traffic_classes)
    }

    /// Counters of the frames from host `from` to host `to`.
    #[must_use]
    pub fn count(&self, from: u16, to: u16) -> Count {
        self.table().counts.get(&(from, to)).copied().unwrap_or_default()
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.end.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// Keeps the names short, because a socket path can be at most 107 bytes (unix(7)).
fn sockets(root: &Path, host: u16) -> (PathBuf, PathBuf) {
    (root.join(format!("m{host}")), root.join(format!("s{host}")))
}

#[derive(Debug)]
struct Port {
    host: u16,
    socket: UnixDatagram,
    machine: PathBuf,
}

#[derive(Debug)]
struct Worker {
    ports: Vec<Port>,
    table: Arc<Mutex<Table>>,
    end: Arc<AtomicBool>,
    random: fastrand::Rng,
    /// Delayed frames, by their delivery time.
    delayed: BTreeMap<(Instant, u64), (u16, Vec<u8>)>,
    /// Frames for machines whose socket is full.
    blocked: BTreeMap<u16, VecDeque<Vec<u8>>>,
    number: u64,
}

impl Worker {
    fn run(mut self) {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        while !self.end.load(Ordering::Relaxed) {
            self.wait();
            for port in 0..self.ports.len() {
                // Read a limited number at a time, so that one machine cannot starve the others.
                for _ in 0..64 {
                    let Ok(length) = self.ports[port].socket.recv(&mut buffer) else { break };
                    self.forward(self.ports[port].host, &buffer[..length]);
                }
            }
            self.deliver_due();
        }
    }

    /// Waits for a frame to arrive or to become due.
    fn wait(&self) {
        let mut limit = CHECK_INTERVAL;
        if let Some(((due, _), _)) = self.delayed.first_key_value() {
            limit = limit.min(due.saturating_duration_since(Instant::now()));
        }
        if self.blocked.values().any(|queue| !queue.is_empty()) {
            limit = limit.min(RETRY_AFTER);
        }

        let mut fds: Vec<_> =
            self.ports.iter().map(|port| PollFd::new(&port.socket, PollFlags::IN)).collect();
        let limit = Timespec { tv_sec: 0, tv_nsec: i64::from(limit.subsec_nanos()) };
        // Interruptions are harmless.
        let _ = poll(&mut fds, Some(&limit));
    }

    fn forward(&mut self, from: u16, frame: &[u8]) {
        let class = class(frame);
        let receiver = receiver(frame).map(u16::from);

        let targets: Vec<u16> = self.ports.iter().map(|port| port.host).collect();
        for to in targets
            .into_iter()
            .filter(|to| *to != from && receiver.is_none_or(|receiver| receiver == *to))
        {
            let shared = Arc::clone(&self.table);
            let mut table = shared.lock();
            let fault = table.fault((from, to), class);
            let count = table.counts.entry((from, to)).or_default();

            let held = self.delayed.len() + self.blocked.values().map(VecDeque::len).sum::<usize>();
            if fault.cut || self.random.f64() < fault.loss || held >= QUEUED_FRAMES_MAX {
                count.lost_frames += 1;
                count.lost_rdma_frames += u64::from(class == Class::Rdma);
                continue;
            }

            count.forwarded(class, frame.len());
            table.traffic_classes.extend(traffic_class(frame).filter(|_| class == Class::Rdma));
            let make_nak = table.nak_next.contains(&(from, to));
            let nak = if make_nak { nak::to_nak(frame) } else { None };
            if nak.is_some() {
                table.nak_next.remove(&(from, to));
                table.counts.entry((from, to)).or_default().naks += 1;
            }

            drop(table);
            let frame = nak.as_deref().unwrap_or(frame);

            let copies = if self.random.f64() < fault.duplicate { 2 } else { 1 };
            for _ in 0..copies {
                let delay = fault.delay + fault.jitter.mul_f64(self.random.f64());
                if delay.is_zero() {
                    self.deliver(to, frame.to_vec());
                } else {
                    self.number += 1;
                    let key = (Instant::now() + delay, self.number);
                    self.delayed.insert(key, (to, frame.to_vec()));
                }
            }
        }
    }

    /// Delivers the frames that are due, after those that were blocked.
    fn deliver_due(&mut self) {
        let hosts: Vec<u16> = self.blocked.keys().copied().collect();
        for host in hosts {
            while let Some(frame) = self.blocked.get_mut(&host).and_then(VecDeque::pop_front) {
                if let Err(frame) = self.send(host, frame) {
                    self.blocked.entry(host).or_default().push_front(frame);
                    break;
                }
            }
        }

        while let Some(entry) = self.delayed.first_entry() {
            if entry.key().0 > Instant::now() {
                break;
            }
            let (to, frame) = entry.remove();
            self.deliver(to, frame);
        }
    }

    fn deliver(&mut self, to: u16, frame: Vec<u8>) {
        let queue = self.blocked.entry(to).or_default();
        if !queue.is_empty() {
            queue.push_back(frame);
        } else if let Err(frame) = self.send(to, frame) {
            self.blocked.entry(to).or_default().push_back(frame);
        }
    }

    /// Sends a frame to a machine. Returns the frame if the socket is full. Frames to a machine
    /// that is off are lost.
    fn send(&self, to: u16, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        let Some(port) = self.ports.iter().find(|port| port.host == to) else { return Ok(()) };
        match port.socket.send_to(&frame, &port.machine) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Err(frame),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::tests::frame;

    /// A switch with two sockets in place of machines.
    struct Pair {
        switch: Switch,
        machines: [UnixDatagram; 2],
        _directory: tempfile::TempDir,
    }

    impl Pair {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let switch = Switch::start(root.path(), 2, 7).unwrap();
            let machines = [1, 2].map(|host| {
                let (machine, own) = switch.sockets(host);
                let socket = UnixDatagram::bind(machine).unwrap();
                socket.connect(own).unwrap();
                socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
                socket
            });
            Self { switch, machines, _directory: root }
        }

        fn send(&self, from: u8, to: u8, protocol: u8, port: u16, payload: &[u8]) {
            let frame = frame(from, to, protocol, port, payload);
            self.machines[usize::from(from) - 1].send(&frame).unwrap();
        }

        /// Last byte of the next frame that a machine receives.
        fn next(&self, host: usize) -> u8 {
            let mut buffer = [0; 2000];
            let length = self.machines[host - 1].recv(&mut buffer).unwrap();
            buffer[length - 1]
        }
    }

    const CUT: Fault = Fault {
        cut: true,
        loss: 0.0,
        duplicate: 0.0,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
    };

    #[test]
    fn frames_arrive_and_are_counted() {
        let pair = Pair::new();
        pair.send(1, 2, 17, 4791, b"a");
        pair.send(1, 2, 6, 7000, b"b");
        pair.send(2, 1, 17, 4791, b"c");
        assert_eq!((pair.next(2), pair.next(2), pair.next(1)), (b'a', b'b', b'c'));
        let count = pair.switch.count(1, 2);
        assert_eq!((count.rdma_frames, count.tcp_frames, count.lost_frames), (1, 1, 0));
    }

    #[test]
    fn partition_of_rdma_alone_one_way() {
        let pair = Pair::new();
        pair.switch.set(1, 2, Traffic::Rdma, CUT);
        pair.send(1, 2, 17, 4791, b"lost");
        pair.send(1, 2, 6, 7000, b"t");
        pair.send(2, 1, 17, 4791, b"r");
        assert_eq!((pair.next(2), pair.next(1)), (b't', b'r'));
        let count = pair.switch.count(1, 2);
        assert_eq!((count.lost_frames, count.lost_rdma_frames), (1, 1));
        pair.switch.heal();
        pair.send(1, 2, 17, 4791, b"h");
        assert_eq!(pair.next(2), b'h');
    }

    #[test]
    fn fail_pair_converts_one_acknowledgement() {
        let pair = Pair::new();
        let frame = nak::tests::acknowledgement(1, 2);
        pair.switch.fail_pair(1, 2);
        pair.send(1, 2, 17, 4791, b"no acknowledgement");
        assert_eq!(pair.next(2), b't');

        let mut received = Vec::new();
        for _ in 0..2 {
            pair.machines[0].send(&frame).unwrap();
            let mut buffer = [0; 2000];
            let length = pair.machines[1].recv(&mut buffer).unwrap();
            received.push(buffer[..length].to_vec());
        }

        assert_eq!((Some(&received[0]), &received[1]), (nak::to_nak(&frame).as_ref(), &frame));
        assert_eq!(pair.switch.count(1, 2).naks, 1);
    }

    #[test]
    fn partition_of_all_traffic_overrides_a_rule_for_rdma() {
        let pair = Pair::new();
        pair.switch.set(1, 2, Traffic::Rdma, Fault::default());
        pair.switch.set(1, 2, Traffic::All, CUT);
        pair.send(1, 2, 17, 4791, b"lost");
        pair.send(1, 2, 6, 7000, b"lost");
        pair.send(2, 1, 6, 7000, b"x");
        assert_eq!(pair.next(1), b'x');
        let deadline = Instant::now() + Duration::from_secs(10);
        while pair.switch.count(1, 2).lost_frames < 2 {
            assert!(Instant::now() < deadline, "frames were not lost");
            std::thread::yield_now();
        }
    }

    #[test]
    fn frames_are_duplicated_and_delayed() {
        let pair = Pair::new();
        let delay = Duration::from_millis(30);
        pair.switch.set(1, 2, Traffic::All, Fault { duplicate: 1.0, delay, ..Fault::default() });
        let begin = Instant::now();
        pair.send(1, 2, 6, 7000, b"d");
        assert_eq!((pair.next(2), pair.next(2)), (b'd', b'd'));
        assert!(begin.elapsed() >= delay);
    }

    #[test]
    fn loss_applies_to_a_share_of_frames() {
        let pair = Pair::new();
        pair.switch.set(1, 2, Traffic::All, Fault { loss: 0.5, ..Fault::default() });
        for number in 0..200 {
            pair.send(1, 2, 6, 7000, &[number]);
            // Receiving this frame in the other direction shows that the switch has processed the
            // previous one.
            pair.send(2, 1, 6, 7000, &[number]);
            assert_eq!(pair.next(1), number);
        }
        pair.switch.heal();
        let lost = pair.switch.count(1, 2).lost_frames;
        assert!((50..150).contains(&lost), "{lost} of 200 lost at 0.5");
    }

    #[test]
    fn a_slow_machine_loses_no_frames() {
        let pair = Pair::new();
        for number in 0..=255 {
            pair.send(1, 2, 6, 7000, &[number]);
        }
        for number in 0..=255 {
            assert_eq!(pair.next(2), number);
        }
    }
}
