//! Setup and end of channels: listening, dialing, greetings and back-off.
//!
//! The replica with the higher ID dials, and the one with the lower ID listens. Each end sends a
//! greeting with a nonce. The two nonces determine the incarnation of the epoch.
//!
//! A replica that has lost its disk may not know its peers any more, and would never dial those
//! with lower IDs. So these *knock* while the data channel is down: they dial too, only to deliver
//! their ID and address. A knock is always rejected, and neither end reports that as an error.

use crate::channel::{BACK_OFF_MAX, CHANNELS, CONNECT_TIMEOUT, Dial, GREETING_TIMEOUT, host};
use crate::connection::{Connection, Ready};
use crate::error::LinkError;
use crate::greeting::{Greeting, Pending};
use crate::secret::{End, PROOF_REQUESTED, nonce};
use crate::stream::Stream;
use crate::wire::{Hello, NO_PROOF, incarnation};
use crate::{ByteStream, Connector, StreamTransport, Target, tokens};
use mio::Token;
use quorate_transport::{Channel, Event};
use std::io;
use std::time::{Duration, Instant};

/// Maximum number of accepted connections with an incomplete greeting. A further one replaces the
/// oldest.
pub const PENDING_MAX: usize = 64;
/// Maximum number of connections that a poll accepts.
const ACCEPTS_PER_POLL: usize = 16;
/// Delay after a failure to accept connections, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

impl<C: Connector + ?Sized> StreamTransport<C> {
    pub(crate) fn dial_soon(&mut self, index: usize) {
        if self.local < self.peers[index].id {
            return self.knock_later(index);
        }
        for channel in CHANNELS {
            let slot = self.peers[index].channel(channel);
            if slot.connection.is_none() && slot.ready.is_none() {
                slot.dial = Dial::Waiting(Instant::now());
            }
        }
        self.unsettled = true;
    }

    /// Schedules a knock at a peer with a higher ID, which has usually dialed before it is due.
    pub(crate) fn knock_later(&mut self, index: usize) {
        let is_wanted = self.local < self.peers[index].id && !self.address.is_empty();
        let slot = self.peers[index].channel(Channel::Data);
        if is_wanted && slot.connection.is_none() && slot.ready.is_none() {
            slot.dial = Dial::Waiting(Instant::now() + BACK_OFF_MAX);
            self.unsettled = true;
        }
    }

    /// Brings up the channels whose greeting was completed in an earlier poll, and reports them.
    pub(crate) fn promote(&mut self, events: &mut Vec<Event>) {
        for peer in &mut self.peers {
            for (channel, slot) in CHANNELS.into_iter().zip(&mut peer.channels) {
                let Some(ready) = slot.ready.take() else { continue };
                let rebuilt = slot.came_up();
                let epoch = ready.epoch;
                slot.connection = Some(Connection::new(ready, peer.id, channel));
                slot.dial = Dial::Idle;
                peer.reconnects += u64::from(rebuilt);
                peer.is_loss_logged = false;
                tracing::debug!(peer = peer.id.0, ?channel, %epoch, "channel is up");
                events.push(Event::LinkUp { peer: peer.id, channel, incarnation: epoch });
            }
        }
    }

    /// Ends an epoch of a channel. With `notify_peer`, the peer receives the reason.
    pub(crate) fn drop_channel(
        &mut self,
        index: usize,
        channel: Channel,
        reason: &str,
        notify_peer: bool,
    ) {
        let local = self.local;
        let peer = &mut self.peers[index];
        let slot = peer.channel(channel);
        slot.ready = None;
        let connection = slot.connection.take();
        let since = connection.as_ref().map(|connection| connection.since);

        if local > peer.id {
            peer.channel(channel).back_off(&mut self.random, since);
        }

        self.unsettled = true;
        reason.clone_into(&mut peer.last_error);

        if let Some(mut connection) = connection {
            if notify_peer {
                connection.say_goodbye(reason);
            }
            // A peer that dies takes both channels with it, and one warning is enough.
            if std::mem::replace(&mut peer.is_loss_logged, true) {
                tracing::debug!(peer = peer.id.0, ?channel, reason, "channel is down");
            } else {
                tracing::warn!(peer = peer.id.0, ?channel, reason, "channel is down");
            }
            let reason = reason.to_owned();
            self.events.push(Event::LinkDown { peer: peer.id, channel, reason });
        }
        self.knock_later(index);
    }

    /// Advances everything except data transfer: new connections, greetings, connection attempts
    /// and timers.
    pub(crate) fn step_channels(&mut self) {
        let now = Instant::now();
        self.accept(now);
        self.step_pending(now);
        for index in 0..self.peers.len() {
            for channel in CHANNELS {
                self.step_dial(index, channel, now);
            }
        }

        let channels = self.peers.iter().flat_map(|peer| &peer.channels);
        let mut busy =
            channels.map(|slot| slot.ready.is_some() || !matches!(slot.dial, Dial::Idle));
        self.unsettled =
            busy.any(|busy| busy) || !self.acceptor.pending.is_empty() || self.acceptor.is_ready;
    }

    /// The next time at which [`Self::step_channels`] must run without a socket event, or `now` if
    /// an event is already pending.
    pub(crate) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let slots = self.peers.iter().flat_map(|peer| &peer.channels);
        let dials = slots.filter_map(|slot| {
            let ready = match &slot.dial {
                Dial::Connecting { greeting, .. } | Dial::Greeting(greeting) => greeting.ready,
                _ => false,
            };
            if ready || slot.ready.is_some() { Some(now) } else { slot.dial.next_deadline() }
        });

        let pending =
            self.acceptor.pending.iter().map(|pending| {
                if pending.greeting.ready { now } else { pending.greeting.deadline }
            });

        let accept = self.acceptor.is_ready.then(|| self.acceptor.paused_until.unwrap_or(now));
        dials.chain(pending).chain(accept).min()
    }

    pub(crate) fn pending_is_ready(&mut self, token: Token) {
        if let Some(pending) =
            self.acceptor.pending.iter_mut().find(|pending| pending.token == token)
        {
            pending.greeting.ready = true;
        }
    }

    fn accept(&mut self, now: Instant) {
        if !self.acceptor.is_ready || self.acceptor.paused_until.is_some_and(|after| after > now) {
            return;
        }
        self.acceptor.paused_until = None;

        for _ in 0..ACCEPTS_PER_POLL {
            match self.connector.accept(self.poller.readiness(tokens::LISTENER)) {
                Ok(stream) => {
                    if let Err(error) = self.admit(stream, now) {
                        self.record_rejection(&format!(
                            "cannot use an accepted connection: {error}"
                        ));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.acceptor.is_ready = false;
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.record_rejection(&format!("cannot accept connections: {error}"));
                    self.acceptor.paused_until = Some(now + ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn admit(&mut self, mut stream: Box<dyn ByteStream>, now: Instant) -> Result<(), LinkError> {
        // The oldest one is not a peer, which completes its greeting in one round trip.
        if self.acceptor.pending.len() == PENDING_MAX {
            let pending = self.acceptor.pending.iter().enumerate();
            let oldest = pending.min_by_key(|(_, pending)| pending.greeting.deadline);
            self.acceptor.pending.swap_remove(oldest.map_or(0, |(index, _)| index));
            self.record_rejection("too many connections have not completed their greeting");
        }
        let token = tokens::of_accepted(self.acceptor.accepted);
        self.acceptor.accepted = self.acceptor.accepted.wrapping_add(1);
        stream.register(self.poller.readiness(token))?;

        let stream = self.secure(stream, None)?;
        let greeting = Greeting::new(stream, now + GREETING_TIMEOUT, new_nonce()?);
        self.acceptor.pending.push(Pending { token, greeting, unproven: None });
        Ok(())
    }

    fn step_pending(&mut self, now: Instant) {
        let mut index = 0;
        while index < self.acceptor.pending.len() {
            let greeting = &mut self.acceptor.pending[index].greeting;
            let received = if greeting.ready { greeting.receive() } else { Ok(None) };

            let outcome = match received {
                Ok(Some(hello)) => {
                    let pending = self.acceptor.pending.swap_remove(index);
                    let is_knock = hello.from < self.local && !pending.greeting.address.is_empty();
                    let answered = self.answer_greeting(pending, &hello);
                    if is_knock { Ok(()) } else { answered }
                }
                Ok(None) if greeting.deadline > now => {
                    index += 1;
                    continue;
                }
                Ok(None) => {
                    self.acceptor.pending.swap_remove(index);
                    Err(LinkError::NoGreeting)
                }
                Err(reason) => {
                    let pending = self.acceptor.pending.swap_remove(index);
                    let is_test =
                        matches!(reason, LinkError::Closed) && pending.greeting.is_handshake_only();
                    if is_test { Ok(()) } else { Err(reason) }
                }
            };

            if let Err(reason) = outcome {
                self.record_rejection(&reason.to_string());
            }
        }
    }

    /// Answers a greeting, or rejects it with a reason. With a secret, the channel has to wait for
    /// the proof of the peer.
    fn answer_greeting(&mut self, mut pending: Pending, hello: &Hello) -> Result<(), LinkError> {
        if let Some((secret, opening)) = self.secret.as_ref().zip(pending.unproven) {
            let Some(sent) = pending.greeting.sent else { return Ok(()) };
            let Some(key) = secret.proved_key(&hello.proof, End::Dialer, &opening, &sent) else {
                let reason = "it has another secret: give all replicas the same one";
                let _ = pending.greeting.send(&Hello { rejection: Some(0), ..sent }, reason);
                let from = opening.from;
                return Err(LinkError::NoProof { from });
            };
            let proof = secret.proof(key, End::Listener, &opening, &sent);
            self.admit_or_reject(&mut pending.greeting, &opening, sent)?;
            pending.greeting.send(&Hello { proof, ..sent }, "")?;
            return self.accept_peer(pending, &opening);
        }

        let mut reply = Hello {
            channel: hello.channel,
            from: self.local,
            to: hello.from,
            cluster: self.cluster,
            nonce: pending.greeting.nonce,
            process: self.process,
            proof: NO_PROOF,
            rejection: None,
            address_bytes: 0,
        };
        // A stranger is rejected only after its proof, which decides whether it is reported.
        if self.secret.is_none() || !self.is_stranger(&pending.greeting, hello) {
            self.admit_or_reject(&mut pending.greeting, hello, reply)?;
        }

        if self.secret.is_none() {
            pending.greeting.send(&reply, "")?;
            return self.accept_peer(pending, hello);
        }
        reply.proof = PROOF_REQUESTED;
        pending.greeting.send(&reply, "")?;
        pending.unproven = Some(*hello);
        self.acceptor.pending.push(pending);
        Ok(())
    }

    /// Whether the greeting is from a member of a cluster that this replica could belong to, and
    /// that member is no peer.
    fn is_stranger(&self, greeting: &Greeting, hello: &Hello) -> bool {
        !greeting.address.is_empty()
            && hello.to == self.local
            && hello.from != self.local
            && self.check_cluster(hello.cluster).is_ok()
            && self.peer_index(hello.from).is_none()
    }

    /// Checks a greeting, and sends `reply` with the reason if it is not acceptable.
    fn admit_or_reject(
        &mut self,
        greeting: &mut Greeting,
        hello: &Hello,
        reply: Hello,
    ) -> Result<(), LinkError> {
        if self.is_stranger(greeting, hello) {
            // Only the address of a known peer distinguishes its certificate from a client's.
            let is_replica = self.tls.is_none() || self.secret.is_some();
            let address = is_replica.then(|| greeting.address.clone());
            self.events.push(Event::Stranger { peer: hello.from, address });
        }

        let checked = self.check_greeting(hello);
        if let Err(reason) = checked.and_then(|index| self.check_name(index, &greeting.stream)) {
            // The peer may already have closed the connection.
            let _ = greeting.send(&Hello { rejection: Some(0), ..reply }, &reason.to_string());
            return Err(LinkError::Rejected { id: hello.from, reason: reason.into() });
        }
        Ok(())
    }

    /// Assigns a connection to its channel.
    fn accept_peer(&mut self, pending: Pending, hello: &Hello) -> Result<(), LinkError> {
        let index = self.check_greeting(hello)?;
        let Greeting { stream, unsent, nonce, .. } = pending.greeting;

        if self.peers[index].channel(hello.channel).connection.is_some() {
            self.drop_channel(
                index,
                hello.channel,
                "replaced by a newer connection of the same peer",
                false,
            );
        }

        let ours = (self.local, nonce);
        let epoch = incarnation(ours, (hello.from, hello.nonce), hello.channel);
        let ready = Ready { stream, unsent, epoch, cluster: hello.cluster, process: hello.process };
        let slot = self.peers[index].channel(hello.channel);
        slot.token = pending.token;
        slot.ready = Some(ready);
        slot.dial = Dial::Idle;
        Ok(())
    }

    /// Returns the index of the peer that sent the greeting, or the reason to reject it.
    fn check_greeting(&self, hello: &Hello) -> Result<usize, LinkError> {
        if hello.to != self.local {
            return Err(LinkError::WrongReplica { local: self.local, to: hello.to });
        }

        // Checked first because it is the most specific reason.
        self.check_cluster(hello.cluster)?;
        let index = self.peer_index(hello.from);
        let index = index.ok_or(LinkError::UnknownPeer { id: hello.from })?;
        if hello.from < self.local {
            return Err(LinkError::WrongDirection);
        }
        // A rejection is sent before the peer has proved the secret.
        self.peers[index].check_process(hello.process, self.secret.is_none())?;
        Ok(index)
    }

    /// Checks that the certificate of a dialing peer names its address. One CA may also sign the
    /// certificates of clients, which must not act as replicas.
    fn check_name(&self, index: usize, stream: &Stream) -> Result<(), LinkError> {
        let peer = &self.peers[index];
        let hosts = peer.hosts();
        match stream.certificate_names_any(&hosts) {
            Some(true) => Ok(()),
            Some(false) => Err(LinkError::WrongCertificate { id: peer.id, hosts }),
            None if self.tls.is_none() || self.secret.is_some() => Ok(()),
            None => Err(LinkError::NoCertificate),
        }
    }

    fn check_cluster(&self, theirs: u64) -> Result<(), LinkError> {
        if theirs == 0 || self.cluster == 0 || theirs == self.cluster {
            return Ok(());
        }
        let ours = self.cluster;

        if self.recovered_from == Some(theirs) {
            return Err(LinkError::RecoveredCluster { theirs, ours });
        }
        Err(LinkError::WrongCluster { theirs, ours })
    }

    fn record_rejection(&mut self, reason: &str) {
        self.statistics.refused += 1;
        let now = Instant::now();
        if self.acceptor.warned.is_none_or(|warned| now - warned >= WARNING_INTERVAL) {
            self.acceptor.warned = Some(now);
            tracing::warn!(reason, refused = self.statistics.refused, "connection refused");
        }
    }

    fn step_dial(&mut self, index: usize, channel: Channel, now: Instant) {
        let dial = &mut self.peers[index].channel(channel).dial;
        let next = match std::mem::replace(dial, Dial::Idle) {
            Dial::Waiting(at) | Dial::Requested(at) if at <= now => {
                self.start_dial(index, channel, now)
            }
            Dial::Connecting { greeting, address } => step_connecting(greeting, address, now),
            Dial::Greeting(greeting) if greeting.ready => {
                self.step_greeting(index, channel, greeting)
            }
            Dial::Greeting(greeting) if greeting.deadline <= now => Err(LinkError::NoReply),
            other => Ok(other),
        };

        match next {
            Ok(dial) => self.peers[index].channel(channel).dial = dial,
            Err(reason) => self.dial_failed(index, channel, &reason.to_string()),
        }
    }

    fn dial_failed(&mut self, index: usize, channel: Channel, reason: &str) {
        if self.local < self.peers[index].id {
            // The count of failures selects the next address of the peer.
            self.peers[index].channel(channel).back_off(&mut self.random, None);
            return self.knock_later(index);
        }
        let peer = &mut self.peers[index];
        // Log a repeated error only once.
        if peer.note_failure(reason) {
            tracing::warn!(peer = peer.id.0, ?channel, reason, "cannot connect");
        }
        peer.channel(channel).back_off(&mut self.random, None);
    }

    /// Requests a stream from the connector, and queues the greeting for it.
    fn start_dial(
        &mut self,
        index: usize,
        channel: Channel,
        now: Instant,
    ) -> Result<Dial, LinkError> {
        let peer = self.peers[index].id;
        // The last connection of the channel may have been accepted, under another token.
        self.peers[index].channel(channel).token = tokens::of_channel(peer, channel);
        let (address, failures) = self.peers[index].next_address(channel);
        if address.is_empty() {
            return Ok(Dial::Idle);
        }

        let readiness = self.poller.readiness(tokens::of_channel(peer, channel));
        let target = Target { address, peer, channel, failures };
        let mut stream = match self.connector.connect(target, readiness) {
            Ok(stream) => stream,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Ok(Dial::Requested(now + CONNECT_TIMEOUT));
            }
            Err(error) => return Err(cannot_connect(address, error)),
        };
        stream.register(readiness).map_err(|error| cannot_connect(address, error))?;

        let nonce = new_nonce()?;
        let stream = self.secure(stream, Some(host(address)))?;
        let mut greeting = Greeting::new(stream, now + CONNECT_TIMEOUT, nonce);
        let hello = Hello {
            channel,
            from: self.local,
            to: peer,
            cluster: self.cluster,
            nonce,
            process: self.process,
            proof: NO_PROOF,
            rejection: None,
            address_bytes: 0,
        };
        greeting.queue(&hello, &self.address);
        step_connecting(greeting, address.to_owned(), now)
    }

    fn step_greeting(
        &mut self,
        index: usize,
        channel: Channel,
        mut greeting: Greeting,
    ) -> Result<Dial, LinkError> {
        let received = greeting.receive();
        if received.is_err() && greeting.sent.is_some_and(|sent| sent.proof != NO_PROOF) {
            self.peers[index].channel(channel).failed_proofs += 1;
        }
        let Some(hello) = received? else { return Ok(Dial::Greeting(greeting)) };
        let id = self.peers[index].id;
        if hello.from != id {
            return Err(LinkError::WrongAddress { found: hello.from, id });
        }
        if hello.to != self.local || hello.channel != channel {
            return Err(LinkError::UnexpectedReply { id });
        }

        self.check_cluster(hello.cluster)?;
        self.peers[index].check_process(hello.process, true)?;
        let key = self.peers[index].channel(channel).failed_proofs;
        if !self.exchange_proofs(key, &mut greeting, &hello)? {
            return Ok(Dial::Greeting(greeting));
        }
        let epoch = incarnation((self.local, greeting.nonce), (id, hello.nonce), channel);
        let Hello { cluster, process, .. } = hello;
        let ready =
            Ready { stream: greeting.stream, unsent: greeting.unsent, epoch, cluster, process };
        self.peers[index].channel(channel).ready = Some(ready);
        Ok(Dial::Idle)
    }

    /// Adds TLS to a stream, if it is configured. The dialing end passes the host name of the peer.
    fn secure(&self, socket: Box<dyn ByteStream>, host: Option<String>) -> io::Result<Stream> {
        match (&self.tls, host) {
            (None, _) => Ok(Stream::Plain(socket)),
            #[cfg(not(feature = "tls"))]
            (Some(tls), _) => match *tls {},
            #[cfg(feature = "tls")]
            (Some(tls), Some(host)) => tls.connect(socket, &host),
            #[cfg(feature = "tls")]
            (Some(tls), None) => tls.accept(socket),
        }
    }

    /// Sends the proof of this end, or checks that of the listening end, which follows it. Returns
    /// whether the greeting is complete.
    fn exchange_proofs(
        &self,
        key: usize,
        greeting: &mut Greeting,
        hello: &Hello,
    ) -> Result<bool, LinkError> {
        let id = hello.from;
        let Some((secret, sent)) = self.secret.as_ref().zip(greeting.sent) else {
            return match hello.proof {
                NO_PROOF => Ok(true),
                _ => Err(LinkError::NoOwnSecret { id }),
            };
        };
        if hello.proof == NO_PROOF {
            return Err(LinkError::NoPeerSecret { id });
        }
        if sent.proof == NO_PROOF {
            greeting
                .send(&Hello { proof: secret.proof(key, End::Dialer, &sent, hello), ..sent }, "")?;
            return Ok(false);
        }
        if secret.proved_key(&hello.proof, End::Listener, &sent, hello).is_none() {
            return Err(LinkError::WrongSecret { id });
        }
        Ok(true)
    }
}

fn new_nonce() -> Result<u64, LinkError> {
    nonce().map_err(|error| LinkError::Random { error })
}

/// Tries to write the greeting. A stream is established when it accepts the first byte; until then
/// a write reports the failure of the attempt.
fn step_connecting(
    mut greeting: Greeting,
    address: String,
    now: Instant,
) -> Result<Dial, LinkError> {
    let queued = greeting.unsent.len();
    if greeting.ready {
        greeting.transmit().map_err(|error| cannot_connect(&address, error))?;
    }
    if greeting.unsent.len() < queued {
        greeting.deadline = now + GREETING_TIMEOUT;
        return Ok(Dial::Greeting(greeting));
    }

    if greeting.deadline <= now {
        return Err(LinkError::Timeout { address });
    }
    greeting.ready = false;
    Ok(Dial::Connecting { greeting, address })
}

fn cannot_connect(address: &str, error: io::Error) -> LinkError {
    LinkError::Connect { address: address.into(), error }
}
