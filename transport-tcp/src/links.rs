//! Opening and closing channels: listening, dialing, handshakes and backoff.
//!
//! Of each pair of replicas, the one with the higher ID dials and the other listens. Both ends send
//! a greeting that contains a nonce, and the two nonces determine the incarnation, a random number
//! that identifies the new connection.
//!
//! A replica that has lost its disk may no longer know its peers, so it would never dial the ones
//! with lower IDs. To cover that case, the replica with the lower ID also dials while the data
//! channel is down, only to tell the other one its ID and address. We call this a knock. A knock is
//! always rejected, and neither end reports the rejection as an error. The rejection also shows
//! which process listens at the peer's address, which tells the peer from a copy of it.

use crate::channel::{BACK_OFF_MAX, CHANNELS, CONNECT_TIMEOUT, Dial, GREETING_TIMEOUT, host};
use crate::connection::{Connection, Ready};
use crate::error::LinkError;
use crate::greeting::{Greeting, Pending};
use crate::secret::{End, PROOF_REQUESTED, nonce};
use crate::stream::Stream;
use crate::tls::server_name;
use crate::wire::{Hello, NO_PROOF, incarnation};
use crate::{ByteStream, Connector, StreamTransport, Target, Tls, tokens};
use mio::Token;
use quorate_transport::{Channel, Event};
use std::io;
use std::time::{Duration, Instant};

/// The maximum number of accepted connections that are still in their handshake. Beyond that, each
/// new connection evicts the oldest.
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

    /// Schedules a knock on a peer with a higher ID. Usually the peer dials us before it is due.
    pub(crate) fn knock_later(&mut self, index: usize) {
        self.knock_after(index, BACK_OFF_MAX);
    }

    pub(crate) fn knock_after(&mut self, index: usize, delay: Duration) {
        let is_wanted = self.local < self.peers[index].id && !self.address.is_empty();
        let slot = self.peers[index].channel(Channel::Data);
        if is_wanted && slot.connection.is_none() && slot.ready.is_none() {
            slot.dial = Dial::Waiting(Instant::now() + delay);
            self.unsettled = true;
        }
    }

    /// Knocks once, even if the peer is connected, to learn which process is at its address.
    pub(crate) fn find_listener(&mut self, index: usize) {
        let is_wanted = self.local < self.peers[index].id && !self.address.is_empty();
        let dial = &mut self.peers[index].channel(Channel::Data).dial;
        if is_wanted && matches!(dial, Dial::Idle) {
            *dial = Dial::Waiting(Instant::now());
            self.unsettled = true;
        }
    }

    /// Brings up the channels whose handshake completed in an earlier poll, and reports them.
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
                tracing::debug!(peer = peer.id.0, %channel, %epoch, "connected to a peer");
                events.push(Event::LinkUp { peer: peer.id, channel, incarnation: epoch });
            }
        }
    }

    /// Closes a channel's connection, which ends its epoch. With `notify_peer`, we tell the peer
    /// why.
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
        if channel == Channel::Data {
            self.side_messages.retain(|(from, _)| *from != peer.id);
        }

        if let Some(mut connection) = connection {
            if notify_peer {
                connection.say_goodbye(reason);
            }
            // Both channels go down when a peer dies, and one warning is enough.
            if std::mem::replace(&mut peer.is_loss_logged, true) {
                tracing::debug!(peer = peer.id.0, %channel, reason, "lost a connection to a peer");
            } else {
                tracing::warn!(peer = peer.id.0, %channel, reason, "lost a connection to a peer");
            }
            let reason = reason.to_owned();
            self.events.push(Event::LinkDown { peer: peer.id, channel, reason });
        }
        self.knock_later(index);
    }

    /// Drives everything except data transfer: accepting, dialing, handshakes and timers.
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
                            "cannot set up an incoming connection: {error}"
                        ));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.acceptor.is_ready = false;
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.record_rejection(&format!(
                        "cannot accept connections: {error}. Check the limit on open files \
                         (`ulimit -n`) and the free memory"
                    ));
                    self.acceptor.paused_until = Some(now + ACCEPT_PAUSE);
                    return;
                }
            }
        }
    }

    fn admit(&mut self, mut stream: Box<dyn ByteStream>, now: Instant) -> Result<(), LinkError> {
        // The oldest connection is unlikely to be a real peer, which needs only one round trip.
        if self.acceptor.pending.len() == PENDING_MAX {
            let pending = self.acceptor.pending.iter().enumerate();
            let oldest = pending.min_by_key(|(_, pending)| pending.greeting.deadline);
            self.acceptor.pending.swap_remove(oldest.map_or(0, |(index, _)| index));
            self.record_rejection(
                "too many incoming connections are waiting in their handshake, so the oldest was \
                 dropped; something other than a replica may be connecting to the peer port. \
                 Restrict that port to the replicas with a firewall",
            );
        }
        let token = tokens::of_accepted(self.acceptor.accepted);
        self.acceptor.accepted = self.acceptor.accepted.wrapping_add(1);
        stream.register(self.poller.readiness(token))?;

        let stream = self.secure(stream, None)?;
        let greeting = Greeting::new(stream, now + GREETING_TIMEOUT, new_nonce()?, self.news());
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
                    match reason {
                        LinkError::Closed if pending.greeting.is_handshake_only() => Ok(()),
                        LinkError::Closed => Err(LinkError::ClosedIncoming),
                        other => Err(other),
                    }
                }
            };

            if let Err(reason) = outcome {
                self.record_rejection(&reason.to_string());
            }
        }
    }

    /// Answers a greeting, or rejects it with a reason. If we have a secret, the channel doesn't
    /// come up until the peer has sent its proof.
    fn answer_greeting(&mut self, mut pending: Pending, hello: &Hello) -> Result<(), LinkError> {
        if let Some((secret, opening)) = self.secret.as_ref().zip(pending.unproven) {
            let Some(sent) = pending.greeting.sent else { return Ok(()) };
            let transcript = pending.greeting.transcript()?.ok_or(LinkError::Closed)?;
            let Some(key) = secret.proved_key(&hello.proof, End::Dialer, &transcript) else {
                let reason = "the two replicas have different secrets, or a proxy tampers with \
                              their connection. Give all replicas the same secret";
                let _ = pending.greeting.send(&Hello { rejection: Some(0), ..sent }, reason);
                let from = opening.from;
                return Err(LinkError::NoProof { from });
            };
            let proof = secret.proof(key, End::Listener, &transcript);
            if let Some(reason) = self.lost_cluster(&pending.greeting, &opening) {
                let _ = pending.greeting.send(&Hello { proof, ..sent }, "");
                return Err(reason);
            }
            self.admit_or_reject(&mut pending.greeting, &opening, sent)?;
            pending.greeting.send(&Hello { proof, ..sent }, "")?;
            return self.accept_peer(pending, &opening);
        }

        let mut reply = Hello {
            versions: self.versions,
            channel: hello.channel,
            from: self.local,
            to: hello.from,
            cluster: self.cluster,
            nonce: pending.greeting.nonce,
            process: self.process,
            proof: NO_PROOF,
            rejection: None,
            address_bytes: 0,
            extension_bytes: 0,
        };
        if let Some(index) = self.peer_index(hello.from)
            && self.peers[index].check_process(hello.process, false).is_err()
        {
            self.find_listener(index);
            self.tell_duplicate_host(&mut pending.greeting, hello);
        }
        let lost = self.lost_cluster(&pending.greeting, hello);
        if self.secret.is_none() {
            if let Some(reason) = lost {
                let _ = pending.greeting.send(&reply, "");
                return Err(reason);
            }
            self.admit_or_reject(&mut pending.greeting, hello, reply)?;
            pending.greeting.send(&reply, "")?;
            return self.accept_peer(pending, hello);
        }

        // An unknown peer and the news of a recovery only count with a proof of the secret, so
        // their rejection has to wait for it.
        if lost.is_none() && !self.is_unknown_peer(&pending.greeting, hello) {
            self.admit_or_reject(&mut pending.greeting, hello, reply)?;
        }
        reply.proof = PROOF_REQUESTED;
        pending.greeting.send(&reply, "")?;
        pending.greeting.begin_proofs(End::Listener)?;
        pending.unproven = Some(*hello);
        self.acceptor.pending.push(pending);
        Ok(())
    }

    /// Whether the greeting comes from a replica that is not one of our peers, but belongs to a
    /// cluster that we could be a member of.
    fn is_unknown_peer(&self, greeting: &Greeting, hello: &Hello) -> bool {
        !greeting.address.is_empty()
            && self.agree_on_version(hello).is_ok()
            && hello.to == self.local
            && hello.from != self.local
            && self.check_cluster(greeting, hello.cluster).is_ok()
            && self.peer_index(hello.from).is_none()
    }

    /// Checks a greeting, and sends `reply` with the reason if it is not acceptable.
    fn admit_or_reject(
        &mut self,
        greeting: &mut Greeting,
        hello: &Hello,
        reply: Hello,
    ) -> Result<(), LinkError> {
        if self.is_unknown_peer(greeting, hello) {
            // With TLS alone, we cannot tell an unknown peer's certificate from a client's, because
            // we have no address to check it against.
            let is_replica = self.tls.is_none() || self.secret.is_some();
            let address = is_replica.then(|| greeting.address.clone());
            self.events.push(Event::UnknownPeer { peer: hello.from, address });
        }

        let checked = self.check_greeting(greeting, hello);
        if let Err(reason) = checked.and_then(|index| self.check_name(index, &greeting.stream)) {
            // The peer may already have closed the connection.
            let _ = greeting.send(&Hello { rejection: Some(0), ..reply }, &reason.to_string());
            return Err(LinkError::Rejected { id: hello.from, reason: reason.into() });
        }
        Ok(())
    }

    /// Assigns a connection to its channel.
    fn accept_peer(&mut self, pending: Pending, hello: &Hello) -> Result<(), LinkError> {
        let index = self.check_greeting(&pending.greeting, hello)?;
        let version = self.agree_on_version(hello)?;
        let Greeting { stream, unsent, nonce, .. } = pending.greeting;

        for channel in CHANNELS {
            if self.peers[index].channel(channel).other_process(hello.process).is_some() {
                self.drop_channel(
                    index,
                    channel,
                    "another process is at this peer's address",
                    true,
                );
            }
        }
        if self.peers[index].channel(hello.channel).connection.is_some() {
            self.drop_channel(
                index,
                hello.channel,
                "replaced by a newer connection from the same peer",
                false,
            );
        }

        let ours = (self.local, nonce);
        let epoch = incarnation(ours, (hello.from, hello.nonce), hello.channel);
        let Hello { cluster, process, .. } = *hello;
        let ready = Ready { stream, unsent, epoch, cluster, process, version };
        let slot = self.peers[index].channel(hello.channel);
        slot.token = pending.token;
        slot.ready = Some(ready);
        slot.dial = Dial::Idle;
        Ok(())
    }

    /// Returns the index of the peer that sent the greeting, or the reason to reject it.
    fn check_greeting(&self, greeting: &Greeting, hello: &Hello) -> Result<usize, LinkError> {
        self.agree_on_version(hello)?;
        if hello.to != self.local {
            return Err(LinkError::WrongReplica { local: self.local, to: hello.to });
        }

        // Checked first because it is the most specific reason.
        self.check_cluster(greeting, hello.cluster)?;
        let index = self.peer_index(hello.from);
        let index = index.ok_or(LinkError::UnknownPeer { id: hello.from })?;
        if hello.from < self.local {
            return Err(LinkError::WrongDirection);
        }
        // The peer sees a rejection before it has authenticated, so it must not reveal an address.
        self.peers[index].check_process(hello.process, self.secret.is_none())?;
        Ok(index)
    }

    fn agree_on_version(&self, hello: &Hello) -> Result<u8, LinkError> {
        self.versions.highest_common(hello.versions).ok_or(LinkError::NoCommonVersion {
            local: self.local,
            ours: self.versions,
            peer: hello.from,
            theirs: hello.versions,
        })
    }

    /// Checks that a dialing peer's certificate is valid for its address. The same CA may also sign
    /// client certificates, and those must not let a client act as a replica.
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

    /// Two successors of one cluster may connect, so that their replicas can find out which of them
    /// has to give way (rule N11).
    fn check_cluster(&self, greeting: &Greeting, theirs: u64) -> Result<(), LinkError> {
        let is_sibling = self.recoveries.is_sibling_of(&greeting.recoveries);
        if theirs == 0 || self.cluster == 0 || theirs == self.cluster || is_sibling {
            return Ok(());
        }
        Err(LinkError::WrongCluster { theirs, ours: self.cluster })
    }

    fn record_rejection(&mut self, reason: &str) {
        self.statistics.refused += 1;
        let now = Instant::now();
        if self.acceptor.warned.is_none_or(|warned| now - warned >= WARNING_INTERVAL) {
            self.acceptor.warned = Some(now);
            tracing::warn!(
                reason,
                refused = self.statistics.refused,
                "rejected a connection to the peer port"
            );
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
            Err(reason) => self.dial_failed(index, channel, &reason),
        }
    }

    fn dial_failed(&mut self, index: usize, channel: Channel, error: &LinkError) {
        let reason = &error.to_string();
        if self.local < self.peers[index].id {
            // A replica of a lost cluster stops dialing, so only a knock finds this out.
            if matches!(error, LinkError::RecoveredCluster { .. }) {
                self.peers[index].note_failure(reason);
            }
            // Counting this as a failure makes the next attempt use the peer's next address.
            let slot = self.peers[index].channel(channel);
            slot.back_off(&mut self.random, None);
            slot.dial = Dial::Idle;
            return self.knock_later(index);
        }
        let peer = &mut self.peers[index];
        // Log a repeated error only once.
        if peer.note_failure(reason) {
            tracing::warn!(
                peer = peer.id.0,
                %channel,
                reason,
                "cannot connect to a peer; retrying"
            );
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
        let mut greeting = Greeting::new(stream, now + CONNECT_TIMEOUT, nonce, self.news());
        let hello = Hello {
            versions: self.versions,
            channel,
            from: self.local,
            to: peer,
            cluster: self.cluster,
            nonce,
            process: self.process,
            proof: NO_PROOF,
            rejection: None,
            address_bytes: 0,
            extension_bytes: 0,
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
        if let Some((secret, sent)) = self.secret.as_ref().zip(greeting.sent)
            && greeting.has_begun_proofs()
            && sent.proof == NO_PROOF
        {
            let Some(transcript) = greeting.transcript()? else {
                return Ok(Dial::Greeting(greeting));
            };
            let key = self.peers[index].channel(channel).failed_proofs;
            let proof = secret.proof(key, End::Dialer, &transcript);
            greeting.send(&Hello { proof, ..sent }, "")?;
        }

        let received = greeting.receive();
        self.peers[index].listener = greeting.process.or(self.peers[index].listener);
        if received.is_err() && greeting.sent.is_some_and(|sent| sent.proof != NO_PROOF) {
            self.peers[index].channel(channel).failed_proofs += 1;
        }
        let Some(hello) = received? else { return Ok(Dial::Greeting(greeting)) };
        let version = self.agree_on_version(&hello)?;
        // The new cluster may have given the address to a replica with another ID.
        if let Some(reason) = self.lost_cluster(&greeting, &hello) {
            if !self.check_listener(&mut greeting, &hello)? {
                return Ok(Dial::Greeting(greeting));
            }
            self.accept_recoveries(self.peers[index].id, &greeting);
            return Err(reason);
        }

        let id = self.peers[index].id;
        if hello.from != id {
            return Err(LinkError::WrongAddress { found: hello.from, id });
        }
        if hello.to != self.local || hello.channel != channel {
            return Err(LinkError::UnexpectedReply { id });
        }

        self.check_cluster(&greeting, hello.cluster)?;
        self.peers[index].check_process(hello.process, true)?;
        if !self.check_listener(&mut greeting, &hello)? {
            return Ok(Dial::Greeting(greeting));
        }
        let epoch = incarnation((self.local, greeting.nonce), (id, hello.nonce), channel);
        let Hello { cluster, process, .. } = hello;
        let Greeting { stream, unsent, .. } = greeting;
        let ready = Ready { stream, unsent, epoch, cluster, process, version };
        self.peers[index].channel(channel).ready = Some(ready);
        Ok(Dial::Idle)
    }

    /// Adds TLS with certificates, if it is configured. The dialer passes the peer's host name.
    fn secure(&self, socket: Box<dyn ByteStream>, host: Option<String>) -> io::Result<Stream> {
        let mut stream = Stream::new(socket);
        if let Some(config) = self.tls.as_ref().map(Tls::config) {
            let name = host.as_deref().map(server_name).transpose()?;
            stream.encrypt(config.session(name)?, Vec::new());
        }
        Ok(stream)
    }

    /// Starts encryption if the listener asks for our proof, or verifies the listener's proof.
    /// Returns `true` once the handshake is complete.
    fn check_listener(&self, greeting: &mut Greeting, hello: &Hello) -> Result<bool, LinkError> {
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
            greeting.begin_proofs(End::Dialer)?;
            return Ok(false);
        }
        match greeting
            .transcript()?
            .and_then(|it| secret.proved_key(&hello.proof, End::Listener, &it))
        {
            Some(_) => Ok(true),
            None => Err(LinkError::WrongSecret { id }),
        }
    }
}

fn new_nonce() -> Result<u64, LinkError> {
    nonce().map_err(|error| LinkError::Random { error })
}

/// Tries to write the greeting. A stream counts as established once it accepts the first byte.
/// Until then, a write error means that the connection attempt failed.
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
