//! Negotiates an RDMA connection over the data channel's TCP connection.
//!
//! ```text
//!  Addresses        both ends   from which both choose the same path (`routing.rs`)
//!  Offer            both ends   nonce, address, mailbox and grants of the sender
//!  (request)        dialer      through the connection manager, with the dialer's nonce
//!  ConnectSent      dialer
//!  (reply)          acceptor    through the connection manager, with the acceptor's nonce
//!  ConnectSent      acceptor
//!  (probe)          dialer      one request of each shape that a link uses (`probe.rs`)
//!  ProbeArrived     dialer      the sender's probe has passed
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
use crate::setup::probe::{Probe, Shapes};
use crate::setup::routing::Routing;
use crate::setup::tasks::{Task, Tasks};
use quorate_consensus::NodeId;
use quorate_ffi::verbs::{Completion, Notify, Remote, Status, VerbsError};
use quorate_transport::Wake;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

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
                "while this host was opening its device, creating a queue pair, registering memory \
                 or tearing down an earlier connection. Check its load, and `dmesg` for driver errors"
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
    pub(crate) role: Role,
    /// `None` until the path is settled.
    adapter: Option<Arc<Adapter>>,
    /// See [`Rendezvous::peer_sent_at`].
    peer_sent_at: Arc<OnceLock<Instant>>,
    started: Instant,
    /// The step that `deadline` belongs to.
    timed_step: Step,
    pub(crate) deadline: Instant,
    stage: Stage,
    /// The peer's offer.
    offer: Option<Offer>,
    probe: Option<Probe>,
    peer_probe_arrived: bool,
}

/// State of this end.
///
/// ```text
///  Routing ──► Creating ──► Offered ──► Dialing (only the dialer) ──► Connecting ──► Connected
/// ```
#[derive(Debug, Default)]
enum Stage {
    Routing(Routing),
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
    pub(crate) fn new(peer: NodeId, role: Role, attempt: Attempt, routing: Routing) -> Self {
        tracing::debug!(%peer, attempt = attempt.0, ?role, "starting RDMA setup");
        let started = Instant::now();
        Self {
            peer,
            attempt,
            // SipHash with a random key makes the nonce unpredictable, so only the peer will know
            // it.
            nonce: RandomState::new().hash_one(started),
            role,
            adapter: None,
            peer_sent_at: Arc::default(),
            started,
            timed_step: Step::Prepare,
            deadline: started + HOST_TIMEOUT,
            stage: Stage::Routing(routing),
            offer: None,
            probe: None,
            peer_probe_arrived: false,
        }
    }

    /// Returns `None` once the path is settled.
    pub(crate) const fn routing_mut(&mut self) -> Option<&mut Routing> {
        match &mut self.stage {
            Stage::Routing(routing) => Some(routing),
            _ => None,
        }
    }

    /// Starts creating our end of the connection.
    pub(crate) fn create(
        &mut self,
        adapter: Arc<Adapter>,
        address: IpAddr,
        shapes: Shapes,
        tasks: &Tasks,
    ) -> Result<(), SetupError> {
        self.adapter = Some(Arc::clone(&adapter));
        (self.timed_step, self.deadline) = (Step::Prepare, Instant::now() + HOST_TIMEOUT);
        self.stage =
            Stage::Creating(tasks.start(move || NewEnd::create(&adapter, address, shapes))?);
        Ok(())
    }

    /// The device, once the path is settled.
    pub(crate) const fn adapter(&self) -> Option<&Arc<Adapter>> {
        self.adapter.as_ref()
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
        match &self.stage {
            Stage::Routing(routing) if routing.awaits_peer() => Step::PeerOffer,
            Stage::Routing(_) | Stage::Creating(_) | Stage::Failed => Step::Prepare,
            Stage::Offered(_) => Step::PeerOffer,
            Stage::Dialing(..) => Step::Dial,
            Stage::Connecting(_) => Step::Connect,
            Stage::Connected(_) if self.probe.is_some() && !self.probe_has_arrived() => Step::Probe,
            Stage::Connected(_) => Step::PeerProbe,
        }
    }

    /// The tasks of the other steps apply the network's timeout themselves, where they need it.
    fn timeout(&self) -> Duration {
        match (self.timed_step, &self.adapter) {
            (Step::Probe, Some(adapter)) => adapter.options().network_timeout(),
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
        let Some(adapter) = self.adapter.clone() else { return Ok(None) };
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
                (Some(with), Role::Acceptor) => {
                    self.start_connecting(tasks, adapter, end.listen(), with)?
                }
                (Some(with), Role::Dialer) => {
                    let target = with.clone();
                    let task = tasks.start(move || end.dial(&adapter, &target))?;
                    self.stage = Stage::Dialing(task, with);
                }
            },
            Stage::Dialing(task, with) => match task.take() {
                None => self.stage = Stage::Dialing(task, with),
                Some(dialed) => {
                    self.start_connecting(tasks, adapter, dialed?, with)?;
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
            Stage::Routing(_) | Stage::Failed => {}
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
        adapter: Arc<Adapter>,
        end: WaitingEnd,
        with: Rendezvous,
    ) -> Result<(), SetupError> {
        self.stage = Stage::Connecting(tasks.start(move || end.connect(&adapter, &with))?);
        Ok(())
    }

    /// Runs our probe when it is our turn. Returns the message that says that it has passed, once.
    fn probe(&mut self, end: &mut End) -> Result<Option<Message>, SetupError> {
        if (self.role == Role::Dialer || self.peer_probe_arrived)
            && self.probe.is_none()
            && let Some(offer) = &self.offer
        {
            self.probe = Some(Probe::start(end, offer.mailbox, self.nonce)?);
        }

        let had_passed = self.probe_has_arrived();
        let mut completions: Vec<Completion> = Vec::new();
        end.queue.poll(&mut completions)?;
        // Handle failures first, because mana refuses new receives once the queue pair has failed.
        let failures = completions.iter().filter(|one| one.status != Status::SUCCESS);
        if let Some(failure) = failures.min_by_key(|one| one.status == Status::FLUSHED) {
            return Err(Probe::error(self.probe.as_ref(), failure));
        }
        for completion in completions {
            if completion.received {
                // This was the peer's probe. Repost the receive, which we will need for wake-ups.
                end.pair.post_receive_into(completion.id, end.mailbox.sink(mailbox::WAKEUP, 8))?;
            } else if let Some(probe) = &mut self.probe {
                probe.on_completion(end)?;
                // Each round has its own timeout.
                self.deadline = Instant::now() + self.timeout();
            }
        }
        Ok((self.probe_has_arrived() && !had_passed).then_some(Message::ProbeArrived(self.attempt)))
    }

    /// Whether this end has settled the path, and has yet to send its offer.
    pub(crate) const fn is_creating(&self) -> bool {
        matches!(self.stage, Stage::Creating(_))
    }

    /// Whether the probe of this end has passed.
    pub(crate) const fn probe_has_arrived(&self) -> bool {
        matches!(&self.probe, Some(probe) if probe.has_passed())
    }

    /// Whether both probes have passed.
    pub(crate) const fn is_complete(&self) -> bool {
        self.probe_has_arrived() && self.peer_probe_arrived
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

/// Connects the device to itself and exchanges probes, just like two replicas do.
///
/// # Errors
/// Returns the error that would make channels drop one of the `shapes`, or fall back to TCP.
pub(crate) fn self_test(adapter: &Arc<Adapter>, shapes: Shapes) -> Result<(), SetupError> {
    struct NoWake;
    impl Wake for NoWake {
        fn wake(&self) {}
    }

    let tasks = Tasks::new(Arc::new(NoWake));
    let address = adapter.listen()?.local_addr().ip();
    let start = |role| {
        let mut end = Negotiation::new(NodeId(0), role, Attempt::FIRST, Routing::default());
        end.create(Arc::clone(adapter), address, shapes, &tasks).map(|()| end)
    };
    let mut one = start(Role::Dialer)?;
    let mut other = start(Role::Acceptor)?;

    while !(one.is_complete() && other.is_complete()) {
        exchange(&tasks, &mut one, &mut other)?;
        exchange(&tasks, &mut other, &mut one)?;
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
