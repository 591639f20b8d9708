//! Setup of an RDMA connection, negotiated over the data channel's TCP connection.
//!
//! ```text
//!  Offer            both ends   nonce, address, mailbox and grants of the sender
//!  (connection)     dialer      through the connection manager, with the nonces
//!  (probe)          dialer      one request of each kind that a connection uses
//!  ProbeArrived     dialer      the sender's probe was acknowledged
//!  (probe)          acceptor    with iWARP it must not send first (RFC 5044, section 7.1.2)
//!  ProbeArrived     acceptor
//! ```
//!
//! The manager's packets are short, and take another path through the driver than requests do.
//! Therefore the connection is used only after both probes have arrived.

use crate::link::Link;
use crate::mailbox;
use crate::regions::Grant;
use crate::setup::adapter::Adapter;
use crate::setup::end::{End, NewEnd, Rendezvous, Role};
use crate::setup::error::SetupError;
use crate::setup::handshake::{Attempt, Message, Offer, Purpose};
use crate::setup::tasks::{Task, Tasks};
use crate::wakeup::PROBE_IMMEDIATE;
use quorate_ffi::verbs::{Completion, Notify, Poster, Remote, Source, Status, VerbsError};
use quorate_transport::Wake;
use std::hash::{BuildHasher, RandomState};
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
    role: Role,
    adapter: Arc<Adapter>,
    /// The task that waits for the dialer ends when this is dropped.
    owner: Arc<()>,
    pub(crate) purpose: Purpose,
    pub(crate) deadline: Instant,
    stage: Stage,
    /// The peer's offer.
    offer: Option<Offer>,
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
    Creating(Task<Result<NewEnd, VerbsError>>),
    /// The queue pair waits for the peer's offer.
    Offered(NewEnd),
    Connecting(Task<Result<End, VerbsError>>),
    Connected(End),
    #[default]
    Failed,
}

impl Negotiation {
    /// Starts to create this end of the connection.
    pub(crate) fn start(
        adapter: Arc<Adapter>,
        tasks: &Tasks,
        role: Role,
        purpose: Purpose,
        now: Instant,
    ) -> Result<Self, SetupError> {
        let creator = Arc::clone(&adapter);
        Ok(Self {
            // SipHash with a random key: only the peer can learn the nonce.
            nonce: RandomState::new().hash_one(now),
            role,
            adapter,
            owner: Arc::new(()),
            purpose,
            deadline: now + NEGOTIATION_TIMEOUT,
            stage: Stage::Creating(tasks.start(move || NewEnd::create(&creator))?),
            offer: None,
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
    pub(crate) fn step(&mut self, tasks: &Tasks) -> Result<Option<Message>, SetupError> {
        match std::mem::take(&mut self.stage) {
            Stage::Creating(task) => match task.take() {
                None => self.stage = Stage::Creating(task),
                Some(created) => {
                    let end = created?;
                    let memory = end.mailbox.memory();
                    let offer = Offer {
                        nonce: self.nonce,
                        purpose: self.purpose,
                        address: end.listener.local_addr(),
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
                    let with = Rendezvous {
                        role: self.role,
                        attempt: Attempt { mine: self.nonce, yours: offer.nonce },
                        peer: offer.address,
                        deadline: self.deadline,
                        owner: Arc::downgrade(&self.owner),
                    };
                    let adapter = Arc::clone(&self.adapter);
                    let connect = move || end.connect(&adapter, &with);
                    self.stage = Stage::Connecting(tasks.start(connect)?);
                }
            },
            Stage::Connecting(task) => match task.take() {
                None => self.stage = Stage::Connecting(task),
                Some(connected) => {
                    self.stage = Stage::Connected(connected?);
                    return self.step(tasks);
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

    /// Sends the probe when it is the turn of this end, and checks for its completion.
    fn probe(&mut self, end: &mut End) -> Result<Option<Message>, SetupError> {
        if (self.role == Role::Dialer || self.peer_probe_arrived)
            && !self.probe_arrived
            && !self.probe_pending
            && let Some(offer) = &self.offer
        {
            post_probe(end, offer.mailbox)?;
            self.probe_pending = true;
        }

        let mut completions: Vec<Completion> = Vec::new();
        end.queue.poll(&mut completions)?;
        for completion in completions {
            match completion.status {
                // The peer's probe. The receive is posted again, for a wake-up.
                Status::SUCCESS if completion.received => {
                    let into = end.mailbox.sink(mailbox::WAKEUP, 8);
                    let posted = end.pair.post_receive_into(completion.id, into);
                    posted?;
                }
                Status::SUCCESS => self.probe_arrived = true,
                status => {
                    self.inline_failed = completion.id == INLINE_PROBE_ID;
                    return Err(SetupError::Probe { status });
                }
            }
        }

        if !self.probe_arrived || !self.probe_pending {
            return Ok(None);
        }
        // Neither the probe nor its announcement is sent again.
        self.probe_pending = false;
        Ok(self.attempt().map(Message::ProbeArrived))
    }

    /// Whether this end has yet to send its offer.
    pub(crate) const fn is_before_offer(&self) -> bool {
        matches!(self.stage, Stage::Creating(_))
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
            let _ = end.queue.arm(Notify::All);
        }
    }

    /// Converts the negotiation into an established connection.
    pub(crate) fn finish(&mut self, now: Instant) -> Option<Link> {
        let offer = self.offer.take()?;
        let Stage::Connected(end) = std::mem::take(&mut self.stage) else { return None };
        Some(Link::new(end, offer.mailbox, offer.grants, now))
    }
}

/// Posts one request of each kind that a connection uses: a driver can fail some of them.
fn post_probe(end: &mut End, peer: Remote) -> Result<(), SetupError> {
    let at = |offset: usize| Remote { address: peer.address.wrapping_add(offset as u64), ..peer };
    let pieces = end.pair.depths().pieces as usize;
    let length = mailbox::PROBE_BYTES / pieces;
    let piece = |index| end.mailbox.source(mailbox::PROBE + index * length, length);
    let sources: Vec<Source> = (0..pieces).map(piece).collect();
    let pulse = end.mailbox.sink(mailbox::PEER_PULSE, 8);
    let data = [0; 8];

    let mut poster = Poster::new();
    let mut chain = poster.begin();
    chain.write(PROBE_ID, at(mailbox::PROBE), &sources, None);
    chain.read(PROBE_ID, at(mailbox::PULSE), pulse);
    if end.is_iwarp {
        if end.pair.depths().inline_bytes > 0 {
            chain.write_inline(INLINE_PROBE_ID, at(mailbox::PROBE), [&data[..]], None);
        }
        // Only the completion of a read shows that the peer's device has received anything.
        chain.read(PROBE_ID, at(mailbox::PULSE), pulse);
    } else if end.pair.depths().inline_bytes > 0 {
        let to = at(mailbox::PROBE);
        chain.write_inline(INLINE_PROBE_ID, to, [&data[..], &data[..]], None);
        chain.write_inline(INLINE_PROBE_ID, to, [&data[..]], Some(PROBE_IMMEDIATE));
    } else {
        chain.write(PROBE_ID, at(mailbox::PROBE), &sources[..1], Some(PROBE_IMMEDIATE));
    }
    chain.signal_last();
    Ok(end.pair.post(chain)?)
}

/// Connects the device to itself and exchanges probes, as two replicas do.
///
/// # Errors
/// The reason for which channels would use TCP.
pub(crate) fn self_test(adapter: &Arc<Adapter>) -> Result<(), SetupError> {
    struct NoWake;
    impl Wake for NoWake {
        fn wake(&self) {}
    }

    let tasks = Tasks::new(Arc::new(NoWake));
    let now = Instant::now();
    let start =
        |role| Negotiation::start(Arc::clone(adapter), &tasks, role, Purpose::NewChannel, now);
    let mut one = start(Role::Dialer)?;
    let mut other = start(Role::Acceptor)?;

    while !(one.is_complete() && other.is_complete()) {
        if now.elapsed() >= NEGOTIATION_TIMEOUT {
            return Err(SetupError::SelfTestTimeout);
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
fn exchange(tasks: &Tasks, from: &mut Negotiation, to: &mut Negotiation) -> Result<(), SetupError> {
    match from.step(tasks)? {
        Some(Message::Offer(offer)) => {
            to.on_offer(offer);
        }
        Some(Message::ProbeArrived(_)) => to.on_probe_arrived(),
        _ => {}
    }
    Ok(())
}
