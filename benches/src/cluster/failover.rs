//! Measures how long writes are unavailable when the leader changes.
//!
//! Each replica has one client that writes in a closed loop. When we kill the leader, the outage
//! lasts until every surviving replica has acknowledged a write that was sent after the kill. For a
//! leadership transfer, the outage is the longest time during which no replica acknowledges a
//! write. Scheduling delays and slow fsyncs cause such gaps too, so for comparison we also measure
//! an equally long window before each transfer.
//!
//! The kernel frees a killed process's memory before it closes its sockets, and the followers
//! notice nothing until then. We report that delay separately, and measure it with an idle
//! connection to the leader.

use crate::FailoverArgs;
use crate::scratch::{Scratch, manifest, settings};
use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use quorate::Slot;
use quorate::status::Status;
use quorate_cli::admin;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Timeout of every step.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between rounds.
const PAUSE: Duration = Duration::from_millis(150);
/// A gap counts if it begins within this time after the transfer request. The span before the
/// request has the same length.
const SPAN: Duration = Duration::from_millis(50);
/// Maximum age of a replica's status.
const STATUS_AGE_MAX: Duration = Duration::from_millis(100);

/// An acknowledged write.
#[derive(Clone, Copy)]
struct Acknowledged {
    node: u16,
    sent: Instant,
    at: Instant,
}

/// The acknowledged writes of all clients since the last stable state.
#[derive(Clone, Default)]
struct Acknowledgements(Arc<Mutex<Vec<Acknowledged>>>);

impl Acknowledgements {
    fn with<T>(&self, use_all: impl FnOnce(&mut Vec<Acknowledged>) -> T) -> T {
        use_all(&mut self.0.lock())
    }
}

pub(crate) fn run(args: &FailoverArgs) -> Result<()> {
    let manifest = manifest(&args.cluster, &args.storage_backend);
    let timers = settings(&manifest.timers);
    let mut run = Run::start(Scratch::start(&args.cluster, manifest)?)?;
    for _ in 0..args.rounds {
        if args.transfer {
            run.transfer_leadership()?;
        } else {
            run.kill_leader()?;
        }
    }

    println!(
        "{}\n{} of {} rounds, 3 processes, loopback, {}, heartbeat {:?}, election timeout {:?} to \
         {:?}, a closed loop of one write at each replica",
        if args.transfer {
            "leadership transfer: longest time without an acknowledged write"
        } else {
            "kill -9 of the leader until both other replicas acknowledged a later write"
        },
        run.gaps.len(),
        args.rounds,
        args.storage_backend,
        timers.heartbeat_interval,
        timers.election_timeout_min,
        timers.election_timeout_max()
    );
    if !args.cluster.settings.is_empty() {
        println!("overridden: {}", args.cluster.settings.join(" "));
    }
    for quantile in [0.0, 0.1, 0.5, 0.9, 0.95, 0.99, 1.0] {
        let millis = |gaps: &Histogram<u64>| gaps.value_at_quantile(quantile) as f64 / 1e3;
        print!("  p{:<4} {:>9.2} ms", quantile * 100.0, millis(&run.gaps));
        if args.transfer {
            print!("   (without a transfer {:>7.2} ms)", millis(&run.gaps_before));
        } else {
            print!("   (until the kernel closed its sockets {:>7.2} ms)", millis(&run.closings));
        }
        println!();
    }
    Ok(())
}

/// A cluster under load, and the gaps so far in microseconds.
struct Run {
    cluster: Scratch,
    acknowledgements: Acknowledgements,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
    gaps: Histogram<u64>,
    /// Gaps in the spans before leadership transfers.
    gaps_before: Histogram<u64>,
    /// Times from a kill until the connections of the process were closed.
    closings: Histogram<u64>,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        for client in self.clients.drain(..) {
            let _ = client.join();
        }
    }
}

impl Run {
    fn start(cluster: Scratch) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledgements = Acknowledgements::default();
        let client = |node: u16| {
            let (address, stop) = (cluster.manifest.client_address(node), Arc::clone(&stop));
            let acknowledgements = acknowledgements.clone();
            thread::spawn(move || write_until(&stop, node, &address, &acknowledgements))
        };
        let clients = (1..=cluster.manifest.replicas).map(client).collect();
        let histogram = || Histogram::new_with_max(60_000_000, 3);
        Ok(Self {
            gaps: histogram()?,
            gaps_before: histogram()?,
            closings: histogram()?,
            cluster,
            acknowledgements,
            stop,
            clients,
        })
    }

    /// Waits until all replicas are connected, have applied their logs and follow the same leader.
    /// A kill in another state would measure a second fault. Returns the leader.
    fn wait_until_stable(&self) -> Result<u16> {
        let addresses = self.cluster.manifest.client_addresses();
        let deadline = Instant::now() + TIMEOUT;
        // Newest commit slot by time. A status is slightly old, so a replica counts as caught up
        // when it has applied the slot that was the newest one status age ago.
        let mut newest_slots: Vec<(Instant, Slot)> = Vec::new();

        while Instant::now() < deadline {
            let polls = quorate_server::admin::at(&addresses).poll();
            let replicas: Vec<&Status> = polls.iter().filter_map(admin::Poll::reachable).collect();
            let newest = replicas.iter().map(|status| status.commit_slot).max();
            let caught_up =
                newest_slots.iter().rfind(|(at, _)| at.elapsed() >= STATUS_AGE_MAX).copied();
            newest_slots.push((Instant::now(), newest.unwrap_or(Slot::ZERO)));

            let leader = admin::leader(&polls).map(|(_, status)| status.node);
            let is_stable = |status: &&Status| {
                status.leader == leader
                    && status.peers.iter().all(|peer| peer.link.control_up && peer.link.data_up)
                    && caught_up.is_some_and(|(_, slot)| status.applied_slot >= slot)
            };
            if let Some(leader) = leader
                && replicas.len() == addresses.len()
                && replicas.iter().all(is_stable)
            {
                thread::sleep(PAUSE);
                return Ok(leader.0);
            }
            thread::sleep(Duration::from_millis(20));
        }
        bail!("the cluster did not stabilize within {} s", TIMEOUT.as_secs())
    }

    fn kill_leader(&mut self) -> Result<()> {
        let leader = self.wait_until_stable()?;
        let mut idle = TcpStream::connect(self.cluster.manifest.client_address(leader))?;
        idle.write_all(b"PING\r\n")?;
        idle.read_exact(&mut [0; b"+PONG\r\n".len()])?;
        let closed = thread::spawn(move || {
            // EOF and an error both mean that the connection has closed.
            let _ = idle.read(&mut [0]);
            Instant::now()
        });

        self.acknowledgements.with(Vec::clear);
        let killed = Instant::now();
        self.cluster.replica(leader).kill();
        let closed =
            closed.join().ok().context("the thread that watches the idle connection failed")?;
        self.closings.saturating_record((closed - killed).as_micros() as u64);

        let mut gap = Duration::ZERO;
        for node in (1..=self.cluster.manifest.replicas).filter(|node| *node != leader) {
            gap = gap.max(self.first_write_after(killed, node)? - killed);
        }
        self.gaps.saturating_record(gap.as_micros() as u64);

        Ok(self.cluster.replica(leader).restart()?)
    }

    /// When `node` acknowledged a write that was sent after `start`.
    fn first_write_after(&self, start: Instant, node: u16) -> Result<Instant> {
        while start.elapsed() < TIMEOUT {
            let first = self.acknowledgements.with(|all| {
                all.iter().find(|one| one.node == node && one.sent > start).map(|one| one.at)
            });
            if let Some(at) = first {
                return Ok(at);
            }
            thread::sleep(Duration::from_millis(1));
        }
        bail!("replica {node} acknowledged no write within {} s", TIMEOUT.as_secs())
    }

    fn transfer_leadership(&mut self) -> Result<()> {
        let leader = self.wait_until_stable()?;
        // Keep the last acknowledgement, because a gap may already have begun.
        self.acknowledgements.with(|all| drop(all.drain(..all.len().saturating_sub(1))));
        thread::sleep(SPAN + Duration::from_millis(20));

        let to = leader % self.cluster.manifest.replicas + 1;
        let requested = Instant::now();
        let request = quorate::admin::Request::Transfer { to: Some(to.into()) };
        let address = self.cluster.manifest.client_address(leader);
        quorate_server::admin::at(&[&address]).access.request(
            &address,
            &request,
            Duration::from_secs(10),
        )?;
        // A status from before the transfer must not count.
        thread::sleep(PAUSE);
        let new = self.wait_until_stable()?;
        if new != to {
            println!("leadership transfer to replica {to} timed out; replica {new} is the leader");
            return Ok(());
        }

        let mut times: Vec<Instant> =
            self.acknowledgements.with(|all| all.iter().map(|one| one.at).collect());
        times.sort_unstable();
        let gap = longest_gap(&times, requested)
            .context("no write was acknowledged during the transfer")?;
        let before = longest_gap(&times, requested - SPAN)
            .context("no write was acknowledged before the transfer")?;
        self.gaps.saturating_record(gap.as_micros() as u64);
        self.gaps_before.saturating_record(before.as_micros() as u64);
        Ok(())
    }
}

/// The longest gap that overlaps with the span from `start`.
fn longest_gap(times: &[Instant], start: Instant) -> Option<Duration> {
    let overlaps = |pair: &&[Instant]| pair[1] > start && pair[0] < start + SPAN;
    times.windows(2).filter(overlaps).map(|pair| pair[1] - pair[0]).max()
}

/// Writes in a closed loop. Retries a failed write at once, over a new connection if necessary.
fn write_until(stop: &AtomicBool, node: u16, address: &str, acknowledgements: &Acknowledgements) {
    let request = format!("*3\r\n$3\r\nSET\r\n$2\r\nw{node}\r\n$1\r\nx\r\n");
    let mut stream: Option<TcpStream> = None;
    let mut reply = [0; 512];
    while !stop.load(Ordering::Acquire) {
        let Some(connection) = &mut stream else {
            stream = TcpStream::connect(address).ok();
            if let Some(stream) = &stream {
                let _ = stream.set_nodelay(true);
                let _ = stream.set_read_timeout(Some(Duration::from_secs(10)));
            } else {
                thread::sleep(Duration::from_millis(2));
            }
            continue;
        };

        let sent = Instant::now();
        let length = connection
            .write_all(request.as_bytes())
            .and_then(|()| connection.read(&mut reply))
            .unwrap_or(0);
        if length == 0 {
            stream = None;
        } else if reply[0] == b'+' {
            let write = Acknowledged { node, sent, at: Instant::now() };
            acknowledgements.with(|all| all.push(write));
        }
    }
}
