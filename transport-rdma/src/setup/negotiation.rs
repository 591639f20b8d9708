//! Negotiates an RDMA connection over the data channel's TCP connection.
//!
//! ```text
//!  Offer            both ends   nonce, address, mailbox and grants of the sender
//!  (request)        dialer      through the connection manager, with the dialer's nonce
//!  ConnectSent      dialer
//!  (reply)          acceptor    through the connection manager, with the acceptor's nonce
//!  ConnectSent      acceptor
//!  (probe)          dialer      one request of each kind that a connection uses
//!  ProbeArrived     dialer      the sender's probe was acknowledged
//!  (probe)          acceptor    with iWARP it must not send first (RFC 5044, section 7.1.2)
//!  ProbeArrived     acceptor
//! ```
//!
//! A successful connect does not prove that the connection works, because the connection manager's
//! packets are short and take a different path through the driver than our requests do. We
//! therefore use the connection only after both probes have arrived.
//!
//! A slow host and a broken RDMA network both make an end wait, but only the second is a reason to
//! give up soon. To tell them apart, each [`Step`] has its own timeout, and the short one applies
//! only while a packet is known to be on the RDMA network.

use crate::link::Link;
use crate::mailbox;
use crate::regions::Grant;
use crate::setup::adapter::{Adapter, HOST_TIMEOUT};
use crate::setup::end::{End, NewEnd, Rendezvous, Role, WaitingEnd};
use crate::setup::error::SetupError;
use crate::setup::handshake::{Attempt, Message, Offer};
use crate::setup::tasks::{Task, Tasks};
use crate::wakeup::{PROBE_IMMEDIATE, PROBE_SEND_BYTES};
use quorate_consensus::NodeId;
use quorate_ffi::verbs::{Completion, Notify, Poster, Remote, Source, Status, VerbsError};
use quorate_transport::Wake;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The feature that a probe request tests. The discriminant is used as the request's ID, and is
/// higher than all receive IDs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Feature {
    Write = 1 << 16,
    Read,
    Inline,
    Immediate,
    Send,
}

impl Feature {
    fn from_id(id: u64) -> Self {
        let others = [Self::Read, Self::Inline, Self::Immediate, Self::Send];
        others.into_iter().find(|feature| *feature as u64 == id).unwrap_or(Self::Write)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Write => "RDMA writes (IBV_WR_RDMA_WRITE)",
            Self::Send => "sends (IBV_WR_SEND)",
            Self::Read => "RDMA reads (IBV_WR_RDMA_READ)",
            Self::Inline => "inline data (IBV_SEND_INLINE)",
            Self::Immediate => "writes with immediate (IBV_WR_RDMA_WRITE_WITH_IMM)",
        }
    }
}

/// What a negotiation is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    Prepare,
    PeerOffer,
    Dial,
    Connect,
    Probe,
    PeerProbe,
}

impl Step {
    /// What a timeout in this step means, and what to check.
    pub(crate) const fn explanation(self) -> &'static str {
        match self {
            Self::Prepare => {
                "while this host was creating a queue pair, registering memory or tearing down an \
                 earlier connection. Check its load, and `dmesg` for driver errors"
            }
            Self::PeerOffer => {
                "while waiting for the peer's connection offer. Check the peer's load and its log"
            }
            Self::Dial => {
                "while this host was sending its connection request. Check its load, and `dmesg` \
                 for driver errors"
            }
            Self::Connect => {
                "while the drivers were connecting the queue pairs. Check the load on both hosts, \
                 and `dmesg` for driver errors"
            }
            Self::Probe => {
                "because the new connection did not deliver a test write. Check that UDP port 4791 \
                 (RoCE v2) is open, and that the switches support the hosts' MTU"
            }
            Self::PeerProbe => {
                "while waiting for the peer to test the new connection. Check the peer's load and \
                 its log"
            }
        }
    }
}

/// An RDMA connection that is being set up.
#[derive(Debug)]
pub(crate) struct Negotiation {
    peer: NodeId,
    pub(crate) attempt: Attempt,
    nonce: u64,
    role: Role,
    adapter: Arc<Adapter>,
    /// See [`Rendezvous::peer_sent_at`].
    peer_sent_at: Arc<OnceLock<Instant>>,
    started: Instant,
    /// The step that `deadline` belongs to.
    timed_step: Step,
    pub(crate) deadline: Instant,
    stage: Stage,
    /// The peer's offer.
    offer: Option<Offer>,
    /// Whether we have sent the probe but not yet told the peer that it arrived.
    probe_pending: bool,
    probe_arrived: bool,
    peer_probe_arrived: bool,
}

/// State of this end.
///
/// ```text
///  Creating ──► Offered ──► Dialing (only the dialer) ──► Connecting ──► Connected
/// ```
#[derive(Debug, Default)]
enum Stage {
    Creating(Task<Result<NewEnd, VerbsError>>),
    /// The queue pair waits for the peer's offer.
    Offered(NewEnd),
    Dialing(Task<Result<WaitingEnd, SetupError>>, Rendezvous),
    Connecting(Task<Result<End, SetupError>>),
    Connected(End),
    #[default]
    Failed,
}

impl Negotiation {
    /// Starts creating our end of the connection.
    pub(crate) fn start(
        adapter: Arc<Adapter>,
        tasks: &Tasks,
        peer: NodeId,
        role: Role,
        attempt: Attempt,
    ) -> Result<Self, SetupError> {
        tracing::debug!(%peer, attempt = attempt.0, ?role, "starting RDMA setup");
        let started = Instant::now();
        let creator = Arc::clone(&adapter);
        Ok(Self {
            peer,
            attempt,
            // SipHash with a random key makes the nonce unpredictable, so only the peer will know
            // it.
            nonce: RandomState::new().hash_one(started),
            role,
            adapter,
            peer_sent_at: Arc::default(),
            started,
            timed_step: Step::Prepare,
            deadline: started + HOST_TIMEOUT,
            stage: Stage::Creating(tasks.start(move || NewEnd::create(&creator))?),
            offer: None,
            probe_pending: false,
            probe_arrived: false,
            peer_probe_arrived: false,
        })
    }

    /// Accepts the peer's offer for this attempt.
    pub(crate) fn on_offer(&mut self, offer: Offer) {
        self.offer.get_or_insert(offer);
    }

    pub(crate) fn on_connect_sent(&mut self) {
        self.peer_sent_at.get_or_init(Instant::now);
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

    /// Advances the setup as far as possible, and appends the messages for the peer. The caller
    /// adds the grants to an offer. `now` must have been read before this call.
    pub(crate) fn advance(
        &mut self,
        tasks: &Tasks,
        now: Instant,
        messages: &mut Vec<Message>,
    ) -> Result<(), SetupError> {
        loop {
            messages.extend(self.advance_stage(tasks)?);
            if self.is_complete() {
                return Ok(());
            }
            let step = self.step();
            if step == self.timed_step {
                return self.check_deadline(now);
            }

            self.timed_step = step;
            self.deadline = Instant::now() + self.timeout();
            tracing::debug!(
                peer = %self.peer,
                attempt = self.attempt.0,
                ?step,
                elapsed = ?self.started.elapsed(),
                timeout = ?self.timeout(),
                "RDMA setup reached its next step"
            );
        }
    }

    const fn step(&self) -> Step {
        match self.stage {
            Stage::Creating(_) | Stage::Failed => Step::Prepare,
            Stage::Offered(_) => Step::PeerOffer,
            Stage::Dialing(..) => Step::Dial,
            Stage::Connecting(_) => Step::Connect,
            Stage::Connected(_) if self.probe_pending => Step::Probe,
            Stage::Connected(_) => Step::PeerProbe,
        }
    }

    /// The tasks of the other steps apply the network's timeout themselves, where they need it.
    fn timeout(&self) -> Duration {
        match self.timed_step {
            Step::Probe => self.adapter.options().network_timeout(),
            _ => HOST_TIMEOUT,
        }
    }

    pub(crate) fn check_deadline(&self, now: Instant) -> Result<(), SetupError> {
        if now < self.deadline {
            return Ok(());
        }
        Err(SetupError::Timeout { step: self.timed_step, timeout: self.timeout() })
    }

    fn advance_stage(&mut self, tasks: &Tasks) -> Result<Option<Message>, SetupError> {
        match std::mem::take(&mut self.stage) {
            Stage::Creating(task) => match task.take() {
                None => self.stage = Stage::Creating(task),
                Some(created) => {
                    let end = created?;
                    let memory = end.mailbox.memory();
                    let offer = Offer {
                        attempt: self.attempt,
                        nonce: self.nonce,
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
            Stage::Offered(end) => match (self.rendezvous(), self.role) {
                (None, _) => self.stage = Stage::Offered(end),
                (Some(with), Role::Acceptor) => self.start_connecting(tasks, end.listen(), with)?,
                (Some(with), Role::Dialer) => {
                    let (adapter, target) = (Arc::clone(&self.adapter), with.clone());
                    let task = tasks.start(move || end.dial(&adapter, &target))?;
                    self.stage = Stage::Dialing(task, with);
                }
            },
            Stage::Dialing(task, with) => match task.take() {
                None => self.stage = Stage::Dialing(task, with),
                Some(dialed) => {
                    self.start_connecting(tasks, dialed?, with)?;
                    return Ok(Some(Message::ConnectSent(self.attempt)));
                }
            },
            Stage::Connecting(task) => match task.take() {
                None => self.stage = Stage::Connecting(task),
                Some(connected) => {
                    self.stage = Stage::Connected(connected?);
                    if self.role == Role::Acceptor {
                        return Ok(Some(Message::ConnectSent(self.attempt)));
                    }
                    return self.advance_stage(tasks);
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

    /// Returns `None` until the peer's offer has arrived.
    fn rendezvous(&self) -> Option<Rendezvous> {
        let offer = self.offer.as_ref()?;
        Some(Rendezvous {
            nonce: self.nonce,
            peer_nonce: offer.nonce,
            peer: offer.address,
            peer_sent_at: Arc::downgrade(&self.peer_sent_at),
        })
    }

    fn start_connecting(
        &mut self,
        tasks: &Tasks,
        end: WaitingEnd,
        with: Rendezvous,
    ) -> Result<(), SetupError> {
        let adapter = Arc::clone(&self.adapter);
        self.stage = Stage::Connecting(tasks.start(move || end.connect(&adapter, &with))?);
        Ok(())
    }

    /// Sends our probe when it is our turn, and checks whether it has completed.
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
        // Handle failures first, because mana refuses new receives once the queue pair has failed.
        let failures = completions.iter().filter(|one| one.status != Status::SUCCESS);
        if let Some(failure) = failures.min_by_key(|one| one.status == Status::FLUSHED) {
            return Err(probe_error(end, failure));
        }
        for completion in completions {
            if completion.received {
                // This was the peer's probe. Repost the receive, which we will need for wake-ups.
                end.pair.post_receive_into(completion.id, end.mailbox.sink(mailbox::WAKEUP, 8))?;
            } else {
                self.probe_arrived = true;
            }
        }
        if !self.probe_arrived || !self.probe_pending {
            return Ok(None);
        }
        // Neither the probe nor its announcement is sent again.
        self.probe_pending = false;
        Ok(Some(Message::ProbeArrived(self.attempt)))
    }

    /// Whether this end has yet to send its offer.
    pub(crate) const fn is_before_offer(&self) -> bool {
        matches!(self.stage, Stage::Creating(_))
    }

    /// Whether the probe of this end has arrived.
    pub(crate) const fn probe_has_arrived(&self) -> bool {
        self.probe_arrived
    }

    /// Whether both probes have arrived.
    pub(crate) const fn is_complete(&self) -> bool {
        self.probe_arrived && self.peer_probe_arrived
    }

    /// Makes the next completion signal the completion channel.
    pub(crate) fn arm(&mut self) {
        if let Stage::Connected(end) = &mut self.stage {
            // If arming fails, the negotiation simply times out.
            let _ = end.queue.arm(Notify::All);
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Converts the negotiation into an established connection.
    pub(crate) fn finish(&mut self, now: Instant) -> Option<Link> {
        let offer = self.offer.take()?;
        let Stage::Connected(end) = std::mem::take(&mut self.stage) else { return None };
        Some(Link::new(end, offer.mailbox, offer.grants, now))
    }
}

fn probe_error(end: &End, failure: &Completion) -> SetupError {
    let (feature, status) = (Feature::from_id(failure.id), failure.status);
    // A driver that ignores the inline flag tries to send from unregistered memory. The error may
    // be reported for a different request, because mana derives completions from packet sequence
    // numbers.
    let is_ignored = status == Status::LOCAL_PROTECTION && end.pair.depths().inline_bytes > 0;
    let is_network = status.is_unreachable() || status == Status::FLUSHED;
    if is_ignored || feature == Feature::Inline && !is_network {
        return SetupError::Inline;
    }
    SetupError::Probe { feature: feature.name(), status }
}

/// Posts one request of each kind that a connection uses, because a driver may not support them
/// all.
fn post_probe(end: &mut End, peer: Remote) -> Result<(), SetupError> {
    let at = |offset: usize| Remote { address: peer.address.wrapping_add(offset as u64), ..peer };
    let pieces = end.pair.depths().pieces as usize;
    let length = mailbox::PROBE_BYTES / pieces;
    let piece = |index| end.mailbox.source(mailbox::PROBE + index * length, length);
    let sources: Vec<Source> = (0..pieces).map(piece).collect();
    let pulse = end.mailbox.sink(mailbox::PEER_PULSE, 8);
    let data = vec![0; mailbox::PROBE_BYTES.min(end.pair.depths().inline_bytes as usize)];

    let has_inline = !data.is_empty();
    // With iWARP, only the completion of a read shows that the peer has received anything.
    let mut features = match end.is_iwarp {
        true => vec![Feature::Write, Feature::Inline, Feature::Send, Feature::Read],
        false => vec![Feature::Write, Feature::Read, Feature::Inline, Feature::Immediate],
    };
    features.retain(|feature| has_inline || *feature != Feature::Inline);

    let mut poster = Poster::new();
    let mut chain = poster.begin();
    let to = at(mailbox::PROBE);
    for feature in &features {
        let id = *feature as u64;
        match feature {
            Feature::Write => chain.write(id, to, &sources, None),
            Feature::Read => chain.read(id, at(mailbox::PULSE), pulse),
            Feature::Inline => {
                chain.write_inline(id, to, data.chunks(data.len().div_ceil(pieces)), None)
            }
            Feature::Send => chain.send(id, end.mailbox.source(mailbox::PROBE, PROBE_SEND_BYTES)),
            Feature::Immediate if has_inline => {
                chain.write_inline(id, to, [&data[..]], Some(PROBE_IMMEDIATE))
            }
            Feature::Immediate => chain.write(id, to, &sources[..1], Some(PROBE_IMMEDIATE)),
        }
    }
    chain.signal_last();
    // A link cannot sleep without notifications, so a refusal must fail the setup.
    end.queue.arm(Notify::All)?;
    end.pair.post(chain).map_err(|failure| match features.get(failure.posted) {
        Some(Feature::Inline) => SetupError::Inline,
        _ => SetupError::Post(failure),
    })
}

/// Connects the device to itself and exchanges probes, just like two replicas do.
///
/// # Errors
/// Returns the error that would make channels fall back to TCP.
pub(crate) fn self_test(adapter: &Arc<Adapter>) -> Result<(), SetupError> {
    struct NoWake;
    impl Wake for NoWake {
        fn wake(&self) {}
    }

    let tasks = Tasks::new(Arc::new(NoWake));
    let start =
        |role| Negotiation::start(Arc::clone(adapter), &tasks, NodeId(0), role, Attempt::FIRST);
    let mut one = start(Role::Dialer)?;
    let mut other = start(Role::Acceptor)?;

    while !(one.is_complete() && other.is_complete()) {
        let exchanged = exchange(&tasks, &mut one, &mut other)
            .and_then(|()| exchange(&tasks, &mut other, &mut one));
        if matches!(exchanged, Err(SetupError::Inline)) && !adapter.avoid_inline_data() {
            return self_test(adapter);
        }
        exchanged?;
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

/// Advances one end, and passes its messages to the other.
fn exchange(tasks: &Tasks, from: &mut Negotiation, to: &mut Negotiation) -> Result<(), SetupError> {
    let mut messages = Vec::new();
    from.advance(tasks, Instant::now(), &mut messages)?;
    for message in messages {
        match message {
            Message::Offer(offer) => to.on_offer(offer),
            Message::ConnectSent(_) => to.on_connect_sent(),
            Message::ProbeArrived(_) => to.on_probe_arrived(),
            _ => {}
        }
    }
    Ok(())
}
