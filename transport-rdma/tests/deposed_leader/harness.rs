//! Tests that when a deposed leader keeps writing, the next leader learns about every record that
//! the old one counted as accepted.
//!
//! With passive followers, a completed write counts as a vote (`docs/internals/design.md`). Every
//! record whose write completed must therefore be included in the promise that the ring's owner
//! sends to the next leader.
//!
//! In each round, a writer continuously ships records into the owner's ring and counts the
//! completions. At a random moment, the owner revokes the grant for the epoch, reads the ring to
//! its end and reports the records it found. The channel then starts a new epoch. Two control runs,
//! one with a late fence and one with none, must show records that completed but were not reported.

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::{Accept, Ballot, Incarnation, Nanos, NodeId, Slot, Value, ValueKind};
use quorate_ffi::verbs::Library;
use quorate_transport::integrity::Randomness;
use quorate_transport::ring::{RingReader, RingWriter, ShipError};
use quorate_transport::{Channel, Event, RegionError, RegionId, Transport};
use quorate_transport_rdma::{AdapterOptions, RdmaOptions, RdmaTransport, StartError};
use quorate_transport_tcp::TcpOptions;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

const OWNER: NodeId = NodeId(1);
const WRITER: NodeId = NodeId(2);
const RING_BYTES: usize = 256 << 10;
/// Maximum length of a payload in bytes: several packets.
const PAYLOAD_BYTES_MAX: u64 = 24 << 10;
/// The owner makes its promise after at most this many records.
const RECORDS_MAX: u64 = 60;
/// How long we watch for late records after the report, while the writer keeps going.
const AFTERWARDS: Duration = Duration::from_millis(5);
/// Epochs per pair of transports. The delay of a connection grows with each epoch.
const EPOCHS: u32 = 5;
/// Timeout for one round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);

/// How the owner makes its promise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Promise {
    /// Revoke the grant, then read the ring: the protocol.
    FenceThenRead,
    /// Read the ring, then revoke the grant: violates rule B5.
    ReadThenFence,
    /// Read the ring without a fence: violates rule B2.
    ReadOnly,
}

/// Totals of all rounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Finding {
    /// Rounds over RDMA.
    pub(crate) rounds: u32,
    /// Records that completed, as counted by the writer.
    pub(crate) completed: u64,
    /// Records that the owner reported. The writer may not have counted all of them.
    pub(crate) reported: u64,
    /// Records that completed but were not reported. Each is a lost vote.
    pub(crate) lost: u64,
    /// Rounds with lost records.
    pub(crate) rounds_lost: u32,
    /// Rounds in which the ring changed after the report.
    pub(crate) late: u32,
    /// Rounds in which the writer had shipped more records than were reported.
    pub(crate) ahead: u32,
}

/// Read position of the owner in an epoch.
#[derive(Clone, Copy, Default)]
struct Credit {
    epoch: Incarnation,
    consumed: u64,
}

/// The writer's totals of an epoch that has ended.
#[derive(Clone, Copy)]
struct Account {
    epoch: Incarnation,
    shipped: u64,
    completed: u64,
}

struct Exchange {
    credit: Mutex<Credit>,
    stop: AtomicBool,
}

/// Runs `rounds` rounds on the device of `options`, within this process.
///
/// # Errors
/// [`StartError`], or a message of the round that timed out.
pub(crate) fn run(
    library: &Library,
    options: &AdapterOptions,
    rounds: u32,
    promise: Promise,
) -> Result<Finding, Box<dyn std::error::Error + Send + Sync>> {
    let mut finding = Finding::default();
    let mut seed = 0;
    while finding.rounds < rounds {
        seed += 1;
        let until = rounds.min(finding.rounds + EPOCHS);
        finding = run_epochs(endpoints(library, options)?, finding, until, (promise, seed))?;
    }
    Ok(finding)
}

/// Runs rounds with one pair of transports, until there are `until` in total.
fn run_epochs(
    (owner, writer): (RdmaTransport, RdmaTransport),
    finding: Finding,
    until: u32,
    (promise, seed): (Promise, u64),
) -> Result<Finding, Box<dyn std::error::Error + Send + Sync>> {
    let exchange = Exchange { credit: Mutex::default(), stop: AtomicBool::new(false) };
    let (sender, accounts) = mpsc::channel();

    std::thread::scope(|scope| {
        let writing = scope.spawn(|| Writer::new(writer, seed).write(&exchange, &sender));
        let found = Owner::new(owner, promise, seed).rounds(finding, until, &exchange, &accounts);
        exchange.stop.store(true, Ordering::Release);

        let written = writing.join().map_err(|_| "the writer panicked")?;
        let found = found?;
        written?;
        Ok(found)
    })
}

fn endpoints(
    library: &Library,
    options: &AdapterOptions,
) -> Result<(RdmaTransport, RdmaTransport), Box<dyn std::error::Error + Send + Sync>> {
    let bind = |local, peer| -> Result<RdmaTransport, StartError> {
        let listen = (std::net::Ipv4Addr::LOCALHOST, 0).into();
        let peers = vec![(peer, String::new())];
        let tcp = TcpOptions::new(local, listen, peers, 7);
        RdmaTransport::bind(library, RdmaOptions { tcp, adapter: options.clone() })
    };
    let mut owner = bind(OWNER, WRITER)?;
    let mut writer = bind(WRITER, OWNER)?;
    owner.set_peer_address(WRITER, &writer.local_addr().to_string())?;
    writer.set_peer_address(OWNER, &owner.local_addr().to_string())?;
    owner.register(RegionId::inbox(WRITER), RING_BYTES)?;
    Ok((owner, writer))
}

/// A leader that has not learned that it was deposed.
struct Writer {
    transport: RdmaTransport,
    ring: RingWriter,
    random: Randomness,
    /// Totals of the current epoch.
    account: Option<Account>,
    /// Number of each write in flight, and the record that it completes.
    in_flight: VecDeque<(u64, u64)>,
}

impl Writer {
    fn new(transport: RdmaTransport, seed: u64) -> Self {
        let ring = RingWriter::new(RegionId::inbox(WRITER), RING_BYTES);
        let random = Randomness::new(0xdead + seed);
        Self { transport, ring, random, account: None, in_flight: VecDeque::new() }
    }

    fn write(mut self, exchange: &Exchange, sender: &mpsc::Sender<Account>) -> Result<(), String> {
        let mut events = Vec::new();
        while !exchange.stop.load(Ordering::Acquire) {
            self.transport.flush();
            self.transport.poll(&mut events);
            for event in events.drain(..) {
                self.on_event(&event, sender);
            }
            self.ship(exchange)?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: &Event, sender: &mpsc::Sender<Account>) {
        match event {
            Event::LinkUp { channel: Channel::Data, incarnation, .. } => {
                self.ring.reset(*incarnation);
                self.in_flight.clear();
                self.account = Some(Account { epoch: *incarnation, shipped: 0, completed: 0 });
            }
            Event::Completed { through, .. } => {
                let Some(account) = &mut self.account else { return };
                while let Some((_, record)) =
                    self.in_flight.pop_front_if(|(number, _)| *number <= through.0)
                {
                    account.completed = record;
                }
            }
            Event::LinkDown { channel: Channel::Data, .. } => {
                if let Some(account) = self.account.take() {
                    // The receiver is gone after the last round.
                    let _ = sender.send(account);
                }
            }
            _ => {}
        }
    }

    fn ship(&mut self, exchange: &Exchange) -> Result<(), String> {
        let Some(account) = &mut self.account else { return Ok(()) };
        let credit = *exchange.credit.lock();
        if credit.epoch == account.epoch {
            self.ring.set_consumed(credit.consumed);
        }

        let length = self.random.below(PAYLOAD_BYTES_MAX) as usize;
        let bytes = Bytes::from(vec![account.shipped as u8; length]);
        let value = Value::new(ValueKind::Commands, bytes);
        let ballot = Ballot { round: 1, node: WRITER };
        let slot = Slot(account.shipped + 1);
        let shipped = self.ring.ship(&mut self.transport, OWNER, ballot, slot, slot, [&value]);
        match shipped {
            Ok(shipped) => {
                account.shipped += 1;
                self.in_flight.push_back((shipped.op.0, account.shipped));
                Ok(())
            }
            Err(ShipError::NoCredit { .. } | ShipError::Post(_)) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// A follower that repeatedly makes a promise.
struct Owner {
    transport: RdmaTransport,
    ring: RingReader,
    promise: Promise,
    random: Randomness,
    events: Vec<Event>,
    accept: Accept,
}

impl Owner {
    fn new(transport: RdmaTransport, promise: Promise, seed: u64) -> Self {
        Self {
            transport,
            ring: RingReader::new(RegionId::inbox(WRITER), RING_BYTES),
            promise,
            random: Randomness::new(0xbeef + seed),
            events: Vec::new(),
            accept: Accept::default(),
        }
    }

    fn rounds(
        mut self,
        mut finding: Finding,
        until: u32,
        exchange: &Exchange,
        accounts: &mpsc::Receiver<Account>,
    ) -> Result<Finding, String> {
        while finding.rounds < until {
            self.round(&mut finding, exchange, accounts)?;
        }
        Ok(finding)
    }

    /// One epoch. It does not count as a round if it uses TCP or fails.
    fn round(
        &mut self,
        finding: &mut Finding,
        exchange: &Exchange,
        accounts: &mpsc::Receiver<Account>,
    ) -> Result<(), String> {
        let region = RegionId::inbox(WRITER);
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let epoch = self.next_epoch(deadline)?;
        self.ring.reset(epoch);
        *exchange.credit.lock() = Credit { epoch, consumed: 0 };
        match self.transport.grant_for_epoch(region, WRITER) {
            Ok(()) => {}
            // The channel uses TCP, as after a failure. With a lasting grant it returns to RDMA.
            Err(RegionError::Lasting(..)) => {
                let granted = self.transport.grant(region, WRITER);
                return granted.map_err(|error| error.to_string());
            }
            Err(error) => return Err(error.to_string()),
        }

        // The time of the promise is independent of the writes in flight.
        let enough = 1 + self.random.below(RECORDS_MAX);
        let mut reported = 0;
        while reported < enough {
            let has_ended = self.turn().is_some() || !self.transport.status(WRITER).data_up;
            reported = self.read(reported)?;
            *exchange.credit.lock() = Credit { epoch, consumed: self.ring.consumed() };
            if has_ended || Instant::now() > deadline {
                self.transport.reset(WRITER, "no round");
                return Ok(());
            }
        }

        if self.promise == Promise::FenceThenRead {
            self.fence()?;
        }
        reported = self.read(reported)?;
        if self.promise == Promise::ReadThenFence {
            self.fence()?;
        }

        let late = self.ring_changes() || self.read(reported)? > reported;
        self.transport.reset(WRITER, "next epoch");
        let account = self.account_of(epoch, accounts, deadline)?;
        finding.rounds += 1;
        finding.completed += account.completed;
        finding.reported += reported;
        finding.lost += account.completed.saturating_sub(reported);
        finding.rounds_lost += u32::from(account.completed > reported);
        finding.late += u32::from(late);
        finding.ahead += u32::from(account.shipped > reported);
        Ok(())
    }

    /// Waits for the next epoch of the data channel.
    fn next_epoch(&mut self, deadline: Instant) -> Result<Incarnation, String> {
        while Instant::now() <= deadline {
            if let Some(epoch) = self.turn() {
                return Ok(epoch);
            }
        }
        Err(format!("no epoch of the data channel: {:?}", self.transport.status(WRITER)))
    }

    /// Whether bytes of the ring change after the report.
    fn ring_changes(&self) -> bool {
        let region = RegionId::inbox(WRITER);
        let (mut before, mut after) = (vec![0; RING_BYTES], vec![0; RING_BYTES]);
        self.transport.copy_out(region, 0, &mut before);
        let end = Instant::now() + AFTERWARDS;
        while Instant::now() < end {
            std::thread::yield_now();
        }
        self.transport.copy_out(region, 0, &mut after);
        before != after
    }

    /// Waits for the writer's totals of an epoch that has ended.
    fn account_of(
        &self,
        epoch: Incarnation,
        accounts: &mpsc::Receiver<Account>,
        deadline: Instant,
    ) -> Result<Account, String> {
        loop {
            match accounts.try_recv() {
                Ok(account) if account.epoch == epoch => return Ok(account),
                Ok(_) => {}
                Err(_) if Instant::now() > deadline => {
                    let status = self.transport.status(WRITER);
                    return Err(format!(
                        "the writer did not learn that its epoch ended: {status:?}"
                    ));
                }
                Err(_) => std::thread::yield_now(),
            }
        }
    }

    /// Runs one event loop iteration. Returns the epoch that started, if any.
    fn turn(&mut self) -> Option<Incarnation> {
        self.transport.flush();
        self.transport.poll(&mut self.events);
        let up = |event| match event {
            Event::LinkUp { channel: Channel::Data, incarnation, .. } => Some(incarnation),
            _ => None,
        };
        self.events.drain(..).filter_map(up).last()
    }

    fn fence(&mut self) -> Result<(), String> {
        let fenced = self.transport.revoke(RegionId::inbox(WRITER), WRITER);
        fenced.map_err(|error| error.to_string())
    }

    /// Reads the ring to its end. Returns the number of the last record; the records must be
    /// consecutive.
    fn read(&mut self, mut last: u64) -> Result<u64, String> {
        loop {
            match self.ring.poll(&self.transport, Nanos(0), &mut self.accept) {
                Ok(false) => return Ok(last),
                Ok(true) if self.accept.first == Slot(last + 1) => last += 1,
                Ok(true) => return Err(format!("{:?} after {last}", self.accept.first)),
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}
