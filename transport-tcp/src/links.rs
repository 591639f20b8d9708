//! Setup and end of channels: listening, dialing, greetings and back-off.
//!
//! The replica with the higher ID dials, and the one with the lower ID listens. Each end sends a
//! greeting with a nonce. The two nonces determine the incarnation of the epoch.

use crate::TcpTransport;
use crate::channel::{
    Address, CHANNELS, CONNECT_TIMEOUT, Dial, GREETING_TIMEOUT, PEER_TIMEOUT, channel_index,
};
use crate::connection::{Connection, Ready};
use crate::greeting::{Greeting, Pending};
use crate::resolver::{Resolver, Ticket};
use crate::secret::{End, PROOF_REQUESTED, nonce};
use crate::stream::Stream;
use crate::tokens;
use crate::wire::{Hello, NO_PROOF, incarnation};
use mio::net::TcpStream;
use mio::{Interest, Token};
use quorate_transport::{Channel, Event};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Maximum number of accepted connections with an incomplete greeting. A further one replaces the
/// oldest.
pub const PENDING_MAX: usize = 64;
/// Maximum number of connections that a poll accepts.
const ACCEPTS_PER_POLL: usize = 16;
/// Delay after a failure to accept connections, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Idle time before the kernel's first keepalive probe, and the interval between probes. At least
/// two probes must fit into [`PEER_TIMEOUT`], so that one lost segment closes nothing.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between log messages about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

impl TcpTransport {
    pub(crate) fn dial_soon(&mut self, index: usize) {
        if self.local < self.peers[index].id {
            return;
        }
        for channel in CHANNELS {
            let slot = self.peers[index].channel(channel);
            if slot.connection.is_none() && slot.ready.is_none() {
                slot.dial = Dial::Waiting(Instant::now());
            }
        }
        self.unsettled = true;
    }

    /// Restarts pending name resolutions after peers were added or removed: their answers identify
    /// peers by index.
    pub(crate) fn restart_resolutions(&mut self) {
        for slot in self.peers.iter_mut().flat_map(|peer| &mut peer.channels) {
            if let Dial::Resolving(_) = slot.dial {
                slot.dial = Dial::Waiting(Instant::now());
            }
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
            tracing::warn!(peer = peer.id.0, ?channel, reason, "channel is down");
            let reason = reason.to_owned();
            self.events.push(Event::LinkDown { peer: peer.id, channel, reason });
        }
    }

    /// Advances everything except data transfer: new connections, greetings, connection attempts
    /// and timers.
    pub(crate) fn step_channels(&mut self) {
        let now = Instant::now();
        self.accept(now);
        self.step_pending(now);
        self.process_answers(now);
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
                Dial::Connecting { ready, .. } => *ready,
                Dial::Greeting(greeting) => greeting.ready,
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
            match self.acceptor.listener.accept() {
                Ok((stream, from)) => {
                    if let Err(error) = self.admit(stream, now) {
                        self.record_rejection(&format!("connection from {from}: {error}"));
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

    fn admit(&mut self, mut stream: TcpStream, now: Instant) -> Result<(), String> {
        // The oldest one is not a peer, which completes its greeting in one round trip.
        if self.acceptor.pending.len() == PENDING_MAX {
            let pending = self.acceptor.pending.iter().enumerate();
            let oldest = pending.min_by_key(|(_, pending)| pending.greeting.deadline);
            self.acceptor.pending.swap_remove(oldest.map_or(0, |(index, _)| index));
            self.record_rejection("too many connections have not completed their greeting");
        }
        prepare(&stream);
        let token = tokens::of_pending(self.acceptor.next_pending);
        self.acceptor.next_pending = self.acceptor.next_pending.wrapping_add(1);
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poller.poll.registry().register(&mut stream, token, interest);
        registered.map_err(|error| error.to_string())?;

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
                    self.answer_greeting(pending, &hello)
                }
                Ok(None) if greeting.deadline > now => {
                    index += 1;
                    continue;
                }
                Ok(None) => {
                    self.acceptor.pending.swap_remove(index);
                    Err("a connection sent no greeting in time".into())
                }
                Err(reason) => {
                    self.acceptor.pending.swap_remove(index);
                    Err(reason)
                }
            };

            if let Err(reason) = outcome {
                self.record_rejection(&reason);
            }
        }
    }

    /// Answers a greeting, or rejects it with a reason. With a secret, the channel has to wait for
    /// the proof of the peer.
    fn answer_greeting(&mut self, mut pending: Pending, hello: &Hello) -> Result<(), String> {
        if let Some((secret, opening)) = self.secret.as_ref().zip(pending.unproven) {
            let Some(sent) = pending.greeting.sent else { return Ok(()) };
            if !secret.accepts(&hello.proof, End::Dialer, &opening, &sent) {
                let reason = "it has another secret: give all replicas the same one";
                let _ = pending.greeting.send(&Hello { rejection: Some(0), ..sent }, reason);
                let from = opening.from;
                return Err(format!("replica {from} did not prove the secret of the cluster"));
            }
            let proof = secret.proof(End::Listener, &opening, &sent);
            pending.greeting.send(&Hello { proof, ..sent }, "")?;
            return self.accept_peer(pending.greeting, &opening);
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
        };
        let checked = self.check_greeting(hello);
        if let Err(reason) = checked.and_then(|at| self.check_name(at, &pending.greeting.stream)) {
            // The peer may already have closed the connection.
            let _ = pending.greeting.send(&Hello { rejection: Some(0), ..reply }, &reason);
            return Err(format!("rejected replica {}: {reason}", hello.from));
        }

        if self.secret.is_none() {
            pending.greeting.send(&reply, "")?;
            return self.accept_peer(pending.greeting, hello);
        }
        reply.proof = PROOF_REQUESTED;
        pending.greeting.send(&reply, "")?;
        pending.unproven = Some(*hello);
        self.acceptor.pending.push(pending);
        Ok(())
    }

    /// Assigns a connection to its channel.
    fn accept_peer(&mut self, greeting: Greeting, hello: &Hello) -> Result<(), String> {
        let index = self.check_greeting(hello)?;
        let Greeting { mut stream, nonce, .. } = greeting;
        let interest = Interest::READABLE | Interest::WRITABLE;
        let token = tokens::of_channel(hello.from, hello.channel);
        let registered =
            self.poller.poll.registry().reregister(stream.socket_mut(), token, interest);
        registered.map_err(|error| error.to_string())?;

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
        let ready = Ready { stream, epoch, cluster: hello.cluster, process: hello.process };
        self.peers[index].channel(hello.channel).ready = Some(ready);
        Ok(())
    }

    /// Returns the index of the peer that sent the greeting, or the reason to reject it.
    fn check_greeting(&self, hello: &Hello) -> Result<usize, String> {
        if hello.to != self.local {
            return Err(format!(
                "this is replica {}, not {}: check the addresses",
                self.local, hello.to
            ));
        }

        // Checked first because it is the most specific reason.
        self.check_cluster(hello.cluster)?;
        let index = self.peer_index(hello.from);
        let index = index.ok_or_else(|| format!("replica {} is not a peer", hello.from))?;
        if hello.from < self.local {
            return Err("the replica with the higher ID must dial".into());
        }
        // A rejection is sent before the peer has proved the secret.
        self.peers[index].check_process(hello.process, self.secret.is_none())?;
        Ok(index)
    }

    /// Checks that the certificate of a dialing peer names its address. One CA may also sign the
    /// certificates of clients, which must not act as replicas.
    fn check_name(&self, index: usize, stream: &Stream) -> Result<(), String> {
        let peer = &self.peers[index];
        let hosts = peer.hosts();
        match stream.certificate_names_any(&hosts) {
            Some(true) => Ok(()),
            Some(false) => Err(format!(
                "its certificate does not name the address of replica {} ({}): add that to its \
                 subjectAltName",
                peer.id,
                hosts.join(" or ")
            )),
            None if self.tls.is_none() || self.secret.is_some() => Ok(()),
            None => Err("it has no certificate: require one, or configure a secret".into()),
        }
    }

    fn check_cluster(&self, theirs: u64) -> Result<(), String> {
        if theirs == 0 || self.cluster == 0 || theirs == self.cluster {
            return Ok(());
        }
        let ours = self.cluster;

        if theirs == self.lost_cluster {
            return Err(format!(
                "cluster {theirs:016x} lost its majority and was recovered as cluster {ours:016x}, \
                 without the data of this replica: start it with an empty directory, then run \
                 `quorate member add`"
            ));
        }
        Err(format!("wrong cluster: {theirs:016x} there, {ours:016x} here"))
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
            Dial::Waiting(at) if at <= now => self.start_dial(index, channel, now),
            Dial::Connecting { stream, address, ready: true, deadline } => {
                self.step_connecting(index, channel, stream, address, deadline)
            }
            Dial::Connecting { address, deadline, .. } if deadline <= now => {
                Err(format!("the connection attempt to {address} timed out"))
            }
            Dial::Greeting(greeting) if greeting.ready => {
                self.step_greeting(index, channel, greeting)
            }
            Dial::Greeting(greeting) if greeting.deadline <= now => {
                Err("the peer did not answer the greeting in time".into())
            }
            other => Ok(other),
        };

        match next {
            Ok(dial) => self.peers[index].channel(channel).dial = dial,
            Err(reason) => self.dial_failed(index, channel, &reason),
        }
    }

    fn dial_failed(&mut self, index: usize, channel: Channel, reason: &str) {
        let peer = &mut self.peers[index];
        // Log a repeated error only once.
        if peer.note_failure(reason) {
            tracing::warn!(peer = peer.id.0, ?channel, reason, "cannot connect");
        }
        peer.channel(channel).back_off(&mut self.random, None);
    }

    fn start_dial(&mut self, index: usize, channel: Channel, now: Instant) -> Result<Dial, String> {
        match self.peers[index].next_address(channel).0.clone() {
            Address::Unset => Ok(Dial::Idle),
            Address::Literal(address) => self.connect(index, channel, address, now),
            Address::Name(name) => {
                self.serial += 1;
                let serial = self.serial;
                let ticket = Ticket { index: index * 2 + channel_index(channel), serial };
                if self.resolver.is_none() {
                    let started = Resolver::start(std::sync::Arc::clone(&self.poller.waker));
                    self.resolver = Some(started.map_err(|error| error.to_string())?);
                }
                let requested = self.resolver.as_ref().is_some_and(|at| at.ask(ticket, &name));
                if requested {
                    Ok(Dial::Resolving(serial))
                } else {
                    Err("too many pending name resolutions".into())
                }
            }
        }
    }

    fn process_answers(&mut self, now: Instant) {
        while let Some(answer) = self.resolver.as_ref().and_then(Resolver::answer) {
            let index = answer.ticket.index / 2;
            let channel = CHANNELS[answer.ticket.index % 2];
            // The peer may have been removed.
            let Some(peer) = self.peers.get_mut(index) else { continue };

            let failures = peer.next_address(channel).1;
            let slot = peer.channel(channel);
            if !matches!(slot.dial, Dial::Resolving(serial) if serial == answer.ticket.serial) {
                continue;
            }

            let dial = answer.result.and_then(|addresses| {
                self.connect(index, channel, addresses[failures % addresses.len()], now)
            });

            match dial {
                Ok(dial) => self.peers[index].channel(channel).dial = dial,
                Err(reason) => self.dial_failed(index, channel, &reason),
            }
        }
    }

    fn connect(
        &mut self,
        index: usize,
        channel: Channel,
        address: SocketAddr,
        now: Instant,
    ) -> Result<Dial, String> {
        let to_text = |error: io::Error| format!("cannot connect to {address}: {error}");
        let mut stream = TcpStream::connect(address).map_err(to_text)?;
        prepare(&stream);

        let token = tokens::of_channel(self.peers[index].id, channel);
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poller.poll.registry().register(&mut stream, token, interest).map_err(to_text)?;
        let deadline = now + CONNECT_TIMEOUT;
        Ok(Dial::Connecting { stream, address, deadline, ready: false })
    }

    fn step_connecting(
        &mut self,
        index: usize,
        channel: Channel,
        stream: TcpStream,
        address: SocketAddr,
        deadline: Instant,
    ) -> Result<Dial, String> {
        let to_text = |error: io::Error| format!("cannot connect to {address}: {error}");
        match stream.take_error() {
            Ok(None) => {}
            Ok(Some(error)) | Err(error) => return Err(to_text(error)),
        }

        match stream.peer_addr() {
            Ok(_) => {}
            // The event did not concern the connection attempt.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                return Ok(Dial::Connecting { stream, address, deadline, ready: false });
            }
            Err(error) => return Err(to_text(error)),
        }

        let nonce = new_nonce()?;
        let stream = self.secure(stream, Some(self.peers[index].host(channel, address)))?;
        let mut greeting = Greeting::new(stream, Instant::now() + GREETING_TIMEOUT, nonce);
        let hello = Hello {
            channel,
            from: self.local,
            to: self.peers[index].id,
            cluster: self.cluster,
            nonce,
            process: self.process,
            proof: NO_PROOF,
            rejection: None,
        };
        greeting.send(&hello, "")?;
        Ok(Dial::Greeting(greeting))
    }

    fn step_greeting(
        &mut self,
        index: usize,
        channel: Channel,
        mut greeting: Greeting,
    ) -> Result<Dial, String> {
        let Some(hello) = greeting.receive()? else { return Ok(Dial::Greeting(greeting)) };
        let id = self.peers[index].id;
        if hello.from != id {
            return Err(format!("replica {} answers at the address of replica {id}", hello.from));
        }
        if hello.to != self.local || hello.channel != channel {
            return Err(format!("replica {id} sent an answer to another greeting"));
        }

        self.check_cluster(hello.cluster)?;
        self.peers[index].check_process(hello.process, true)?;
        if !self.exchange_proofs(&mut greeting, &hello)? {
            return Ok(Dial::Greeting(greeting));
        }
        let epoch = incarnation((self.local, greeting.nonce), (id, hello.nonce), channel);
        let Hello { cluster, process, .. } = hello;
        let ready = Ready { stream: greeting.stream, epoch, cluster, process };
        self.peers[index].channel(channel).ready = Some(ready);
        Ok(Dial::Idle)
    }

    /// Adds TLS to a socket, if it is configured. The dialing end passes the host name of the peer.
    fn secure(&self, socket: TcpStream, host: Option<String>) -> Result<Stream, String> {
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
    fn exchange_proofs(&self, greeting: &mut Greeting, hello: &Hello) -> Result<bool, String> {
        let id = hello.from;
        let Some((secret, sent)) = self.secret.as_ref().zip(greeting.sent) else {
            return match hello.proof {
                NO_PROOF => Ok(true),
                _ => Err(format!("replica {id} has a secret and this one has none: configure it")),
            };
        };
        if hello.proof == NO_PROOF {
            return Err(format!("replica {id} has no secret: configure that of the cluster there"));
        }
        if sent.proof == NO_PROOF {
            greeting.send(&Hello { proof: secret.proof(End::Dialer, &sent, hello), ..sent }, "")?;
            return Ok(false);
        }
        if !secret.accepts(&hello.proof, End::Listener, &sent, hello) {
            return Err(format!("replica {id} has another secret: give all replicas the same one"));
        }
        Ok(true)
    }
}

fn new_nonce() -> Result<u64, String> {
    nonce().map_err(|error| format!("the system provides no random numbers: {error}"))
}

/// Sets the options of a peer connection: low latency, and an end within [`PEER_TIMEOUT`] when the
/// peer is unreachable. A refused option is logged, and the connection is used without it.
fn prepare(stream: &TcpStream) {
    let socket = socket2::SockRef::from(stream);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL);

    let results = [
        stream.set_nodelay(true),
        socket.set_tcp_keepalive(&keepalive),
        socket.set_tcp_user_timeout(Some(PEER_TIMEOUT)),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "cannot set a socket option");
    }
}
