//! Setup of an RDMA connection, negotiated over the data channel's TCP connection.
//!
//! ```text
//!  Offer            both ends   queue pair, mailbox and grants of the sender
//!  Ready            both ends   the sender has connected its queue pair to the peer's
//!  (probe)          both ends   one request of each kind that a connection uses
//!  ProbeArrived     both ends   the sender's probe was acknowledged
//! ```
//!
//! A queue pair becomes ready without sending a packet. Therefore the connection is used only after
//! both probes have arrived.

use crate::link::{Link, Parts};
use crate::mailbox;
use crate::regions::Grant;
use crate::setup::adapter::Adapter;
use crate::setup::handshake::{Attempt, Message, Offer, Purpose};
use crate::setup::tasks::{Task, Tasks};
use crate::wakeup::{PROBE_IMMEDIATE, WAKEUPS_MAX};
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, Completion, CompletionQueue, InitQueuePair, MemoryRegion, Poster, QueuePair, Remote,
    Source, Status, VerbsError,
};
use quorate_transport::Wake;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit of a negotiation. Afterwards the channel uses TCP, within two seconds of its start.
pub(crate) const NEGOTIATION_TIMEOUT: Duration = Duration::from_millis(1500);
const PROBE_ID: u64 = u64::MAX;
/// ID of the requests of a probe that have inline data.
const INLINE_PROBE_ID: u64 = u64::MAX - 1;

/// An RDMA connection that is being set up.
#[derive(Debug)]
pub(crate) struct Negotiation {
    nonce: u64,
    /// First packet sequence number of this end.
    psn: u32,
    pub(crate) purpose: Purpose,
    pub(crate) deadline: Instant,
    stage: Stage,
    /// The peer's offer.
    offer: Option<Offer>,
    peer_ready: bool,
    /// The probe was sent, and its arrival was not announced yet.
    probe_pending: bool,
    probe_arrived: bool,
    peer_probe_arrived: bool,
    /// The driver has failed a request with inline data.
    inline_failed: bool,
}

/// State of this end.
///
/// ```text
///  Creating ──► Offered ──► Connecting ──► Connected
/// ```
#[derive(Debug, Default)]
enum Stage {
    Creating(Task<Result<End<InitQueuePair>, VerbsError>>),
    /// The queue pair waits for the peer's offer.
    Offered(End<InitQueuePair>),
    Connecting(Task<Result<End<QueuePair>, VerbsError>>),
    Connected(End<QueuePair>),
    #[default]
    Failed,
}

/// The objects of this end, with the queue pair in one of its states.
#[derive(Debug)]
struct End<P> {
    pair: P,
    queue: CompletionQueue,
    mailbox: MemoryRegion,
    port: u8,
    message_bytes: usize,
}

impl Negotiation {
    /// Starts to create this end of the connection.
    pub(crate) fn start(
        adapter: Arc<Adapter>,
        tasks: &Tasks,
        (nonce, psn): (u64, u32),
        purpose: Purpose,
        now: Instant,
    ) -> Result<Self, String> {
        Ok(Self {
            nonce,
            psn,
            purpose,
            deadline: now + NEGOTIATION_TIMEOUT,
            stage: Stage::Creating(tasks.start(move || create(&adapter))?),
            offer: None,
            peer_ready: false,
            probe_pending: false,
            probe_arrived: false,
            peer_probe_arrived: false,
            inline_failed: false,
        })
    }

    /// The attempt that both ends take part in, once the peer's offer has arrived.
    fn attempt(&self) -> Option<Attempt> {
        self.offer.as_ref().map(|offer| Attempt { mine: self.nonce, yours: offer.nonce })
    }

    pub(crate) fn is(&self, attempt: Attempt) -> bool {
        self.attempt() == Some(attempt)
    }

    /// The message that announces the failure of this negotiation.
    pub(crate) fn failed(&self, reason: &str) -> Option<Message> {
        self.attempt().map(|attempt| Message::Failed(attempt, reason.to_owned()))
    }

    /// Accepts the peer's offer. Returns `false` if there was another one.
    pub(crate) fn on_offer(&mut self, offer: Offer) -> bool {
        let is_first = self.offer.is_none();
        self.offer.get_or_insert(offer);
        is_first
    }

    pub(crate) fn on_ready(&mut self) {
        self.peer_ready = true;
    }

    pub(crate) fn on_probe_arrived(&mut self) {
        self.peer_probe_arrived = true;
    }

    /// Adds a grant that the peer sent after its offer.
    pub(crate) fn add_grant(&mut self, grant: Grant) {
        if let Some(offer) = &mut self.offer {
            offer.grants.retain(|known| known.region != grant.region);
            offer.grants.push(grant);
        }
    }

    /// Advances the setup. Returns a message for the peer, if one is due. The caller adds the
    /// grants to an offer.
    pub(crate) fn step(&mut self, tasks: &Tasks) -> Result<Option<Message>, String> {
        match std::mem::take(&mut self.stage) {
            Stage::Creating(task) => match task.take() {
                None => self.stage = Stage::Creating(task),
                Some(created) => {
                    let end = created.map_err(|error| error.to_string())?;
                    let memory = end.mailbox.memory();
                    let offer = Offer {
                        nonce: self.nonce,
                        purpose: self.purpose,
                        destination: end.pair.destination(self.psn),
                        mailbox: Remote {
                            address: memory.address(),
                            key: end.mailbox.remote_key(),
                        },
                        grants: Vec::new(),
                    };
                    self.stage = Stage::Offered(end);
                    return Ok(Some(Message::Offer(offer)));
                }
            },
            Stage::Offered(end) => match &self.offer {
                None => self.stage = Stage::Offered(end),
                Some(offer) => {
                    let to = offer.destination;
                    let psn = self.psn;
                    let connect = move || {
                        let End { pair, queue, mailbox, port, message_bytes } = end;
                        let pair = pair.ready_to_receive(&to)?.ready_to_send(psn)?;
                        Ok(End { pair, queue, mailbox, port, message_bytes })
                    };
                    self.stage = Stage::Connecting(tasks.start(connect)?);
                }
            },
            Stage::Connecting(task) => match task.take() {
                None => self.stage = Stage::Connecting(task),
                Some(connected) => {
                    self.stage = Stage::Connected(connected.map_err(|error| error.to_string())?);
                    return Ok(self.attempt().map(Message::Ready));
                }
            },
            Stage::Connected(mut end) => {
                let result = self.probe(&mut end);
                self.stage = Stage::Connected(end);
                return result;
            }
            Stage::Failed => {}
        }
        Ok(None)
    }

    /// Sends the probe when the peer is ready, and checks for its completion.
    fn probe(&mut self, end: &mut End<QueuePair>) -> Result<Option<Message>, String> {
        if self.peer_ready
            && !self.probe_pending
            && let Some(offer) = &self.offer
        {
            post_probe(end, offer.mailbox)?;
            self.probe_pending = true;
        }

        let mut completions: Vec<Completion> = Vec::new();
        end.queue.poll(&mut completions).map_err(|error| error.to_string())?;
        for completion in completions {
            match completion.status {
                // The peer's probe. The receive is posted again, for a wake-up.
                Status::SUCCESS if completion.received => {
                    end.pair.post_receive(completion.id).map_err(|error| error.to_string())?;
                }
                Status::SUCCESS => self.probe_arrived = true,
                status => {
                    self.inline_failed = completion.id == INLINE_PROBE_ID;
                    return Err(format!("the probe failed: {status}"));
                }
            }
        }

        if !self.probe_arrived || !self.probe_pending {
            return Ok(None);
        }
        // Neither the probe nor its announcement is sent again.
        self.probe_pending = false;
        self.peer_ready = false;
        Ok(self.attempt().map(Message::ProbeArrived))
    }

    /// Whether the probe of this end has arrived.
    pub(crate) const fn probe_has_arrived(&self) -> bool {
        self.probe_arrived
    }

    /// Whether the driver has failed a request with inline data. Another attempt should avoid it.
    pub(crate) const fn inline_failed(&self) -> bool {
        self.inline_failed
    }

    /// Whether both probes have arrived.
    pub(crate) const fn is_complete(&self) -> bool {
        self.probe_arrived && self.peer_probe_arrived
    }

    /// Makes the next completion signal the completion channel.
    pub(crate) fn arm(&mut self) {
        if let Stage::Connected(end) = &mut self.stage {
            // After an error the negotiation ends at its deadline.
            let _ = end.queue.arm();
        }
    }

    /// Converts the negotiation into an established connection.
    pub(crate) fn finish(self, now: Instant) -> Option<Link> {
        let (Stage::Connected(end), Some(offer)) = (self.stage, self.offer) else { return None };
        let Offer { mailbox: peer_mailbox, grants, .. } = offer;
        let End { pair, queue, mailbox, port, message_bytes } = end;
        let parts = Parts { pair, queue, mailbox, port, peer_mailbox, grants, message_bytes, now };
        Some(Link::new(parts))
    }
}

/// Creates the objects of one end.
fn create(adapter: &Adapter) -> Result<End<InitQueuePair>, VerbsError> {
    let path = adapter.path()?;
    let memory = SharedMemory::new(mailbox::BYTES)
        .map_err(|source| VerbsError::Register { length: mailbox::BYTES, source })?;
    let mailbox = adapter.domain().register(&memory, Access::RemoteReadWrite)?;

    let (pair, queue) = adapter.queue_pair()?;
    let mut pair = pair.init(path)?;
    for id in 0..WAKEUPS_MAX {
        pair.post_receive(u64::from(id))
            .map_err(|source| VerbsError::Create { what: "receive request", source })?;
    }

    let port = path.port.number;
    let message_bytes = path.port.message_bytes as usize;
    Ok(End { pair, queue, mailbox, port, message_bytes })
}

/// Posts one request of each kind that a connection uses: a driver can fail some of them.
fn post_probe(end: &mut End<QueuePair>, peer: Remote) -> Result<(), String> {
    let at = |offset: usize| Remote { address: peer.address.wrapping_add(offset as u64), ..peer };
    let pieces = end.pair.depths().pieces as usize;
    let length = mailbox::PROBE_BYTES / pieces;
    let piece = |index| end.mailbox.source(mailbox::PROBE + index * length, length);
    let sources: Vec<Source> = (0..pieces).map(piece).collect();
    let pulse = end.mailbox.source(mailbox::PEER_PULSE, 8);
    let data = [0; 8];

    let mut poster = Poster::new();
    let mut chain = poster.begin();
    chain.write(PROBE_ID, at(mailbox::PROBE), &sources, None);
    chain.read(PROBE_ID, at(mailbox::PULSE), pulse);
    if end.pair.depths().inline_bytes > 0 {
        let to = at(mailbox::PROBE);
        chain.write_inline(INLINE_PROBE_ID, to, [&data[..], &data[..]], None);
        chain.write_inline(INLINE_PROBE_ID, to, [&data[..]], Some(PROBE_IMMEDIATE));
    } else {
        chain.write(PROBE_ID, at(mailbox::PROBE), &sources[..1], Some(PROBE_IMMEDIATE));
    }
    chain.signal_last();
    end.pair.post(chain).map_err(|failure| failure.to_string())
}

/// Connects the device to itself and exchanges probes, as two replicas do.
///
/// # Errors
/// The reason for which channels would use TCP.
pub(crate) fn self_test(adapter: &Arc<Adapter>) -> Result<(), String> {
    struct NoWake;
    impl Wake for NoWake {
        fn wake(&self) {}
    }

    let tasks = Tasks::new(Arc::new(NoWake));
    let now = Instant::now();
    let start = |nonce: u64| {
        let numbers = (nonce, nonce as u32);
        Negotiation::start(Arc::clone(adapter), &tasks, numbers, Purpose::NewChannel, now)
    };
    let mut one = start(1)?;
    let mut other = start(2)?;

    while !(one.is_complete() && other.is_complete()) {
        if now.elapsed() >= NEGOTIATION_TIMEOUT {
            return Err("a connection of the device to itself timed out".into());
        }
        let exchanged = exchange(&tasks, &mut one, &mut other)
            .and_then(|()| exchange(&tasks, &mut other, &mut one));
        let inline_failed = one.inline_failed() || other.inline_failed();
        if inline_failed && !adapter.avoid_inline_data() {
            return self_test(adapter);
        }
        exchanged?;
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

/// Advances one end, and passes its message to the other.
fn exchange(tasks: &Tasks, from: &mut Negotiation, to: &mut Negotiation) -> Result<(), String> {
    match from.step(tasks)? {
        Some(Message::Offer(offer)) => {
            to.on_offer(offer);
        }
        Some(Message::Ready(_)) => to.on_ready(),
        Some(Message::ProbeArrived(_)) => to.on_probe_arrived(),
        _ => {}
    }
    Ok(())
}
