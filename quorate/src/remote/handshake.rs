//! The handshake that opens a client connection: TLS, version check and mutual authentication.
//!
//! ```text
//! client                          replica
//! hello: optional shard      ->
//!                            <-   challenge: nonce            (only with a secret)
//! proof: nonce, MAC          ->
//!                            <-   proof: MAC
//!                            <-   welcome
//! ```
//!
//! Each MAC covers both nonces and the sender's role. The client sends its proof first, so an
//! unauthenticated connection never receives a MAC that it could use to guess the secret offline.
//!
//! # Why the MAC covers the destination
//!
//! A client authenticates to whoever is listening at one of its addresses. An attacker could take
//! over a stopped replica's port and relay the challenge from a running replica. To prevent that,
//! each MAC also covers the [`Destination`] that the client connected to, and a replica accepts
//! only its own.

use super::request::ClientOptions;
use super::socket::Socket;
use super::wire::{
    ClientMessage, ReplicaMessage, VERSIONS, take_client_message, take_replica_message,
};
use bytes::{Bytes, BytesMut};
use quorate_replica::{Failure, Reason};
use quorate_transport_tcp::{Secret, nonce};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum size of a frame before the welcome.
const GREETING_BYTES_MAX: usize = 1024;

/// A connection with or without TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// The authentication that a replica's client port requires.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    pub(crate) secret: Option<Secret>,
    /// See [`crate::Builder::client_alias`].
    pub(crate) aliases: Vec<SocketAddr>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
}

impl Guard {
    pub(super) fn has_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        false
    }
}

/// Identifies the replica's end of a connection in a way that both ends agree on.
#[derive(Clone, Copy, Debug)]
pub(super) enum Destination {
    Socket(SocketAddr),
    /// The RDMA stream port with this token, which the client learned over TCP.
    #[cfg_attr(
        not(any(test, feature = "rdma")),
        expect(dead_code, reason = "there are no streams")
    )]
    Stream(u64),
    /// With TLS, the client has verified the replica's certificate, so nobody else sees its proof.
    Certified,
}

/// A connection that a replica has just accepted.
pub(super) struct Accepted {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) peer: SocketAddr,
    pub(super) local: Destination,
}

/// Returns the bytes that one end's MAC covers.
fn transcript(is_client: bool, [client, replica]: [u64; 2], destination: Destination) -> Vec<u8> {
    let destination = match destination {
        // An IPv6 listener sees IPv4 addresses in their mapped form, so we canonicalize them.
        Destination::Socket(at) => format!("socket {} {}", at.ip().to_canonical(), at.port()),
        Destination::Stream(token) => format!("stream {token}"),
        Destination::Certified => "tls".into(),
    };
    let numbers = [u64::from(is_client), client, replica].map(u64::to_le_bytes);
    [numbers.as_flattened(), destination.as_bytes()].concat()
}

/// The error for a failed proof. Neither end can tell which of the two causes applies.
const OTHER_SECRET: &str = "authentication failed: the replica has a different client secret, or the connection goes \
     through NAT or a proxy (see `Builder::client_alias`)";

fn refused(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// A connection that is still in its handshake, and the bytes received so far.
pub(super) struct Greeting {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) incoming: BytesMut,
    /// The shard that the client asked for.
    pub(super) shard: Option<u16>,
    /// The version that the replica has chosen. A client learns it from the welcome instead.
    pub(super) version: u8,
}

impl Greeting {
    /// Runs the replica's side of the handshake, except for sending the welcome.
    pub(super) async fn accept(
        stream: Box<dyn Duplex>,
        local: Destination,
        guard: &Guard,
    ) -> io::Result<Self> {
        #[cfg(feature = "tls")]
        let stream: Box<dyn Duplex> = match &guard.tls {
            Some(tls) => {
                let acceptor = tokio_rustls::TlsAcceptor::from(tls.config().server);
                let stream = acceptor.accept(stream).await?;
                if guard.secret.is_none() && stream.get_ref().1.peer_certificates().is_none() {
                    return Err(refused(
                        "the client is not authenticated: configure it with a TLS certificate or \
                         the client secret",
                    ));
                }
                Box::new(stream)
            }
            None => stream,
        };
        let mut greeting = Self { stream, incoming: BytesMut::new(), shard: None, version: 0 };
        let take = |incoming: &mut _| take_client_message(incoming, GREETING_BYTES_MAX);

        let ClientMessage::Hello { versions, shard } = greeting.receive(take).await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let Some(version) = VERSIONS.highest_common(versions) else {
            let text = format!(
                "no common version of the client protocol: the replica speaks {VERSIONS}, and the \
                 client speaks {versions}. Upgrade the older one"
            );
            greeting.refuse(&text).await?;
            return Err(refused(&text));
        };
        (greeting.shard, greeting.version) = (shard, version);
        let Some(secret) = &guard.secret else { return Ok(greeting) };
        let own = nonce()?;
        greeting.send(|out| ReplicaMessage::Challenge { nonce: own }.encode(out)).await?;

        if let ClientMessage::Proof { nonce, code } = greeting.receive(take).await? {
            let local = if guard.has_tls() { Destination::Certified } else { local };
            let aliases = guard.aliases.iter().copied().map(Destination::Socket);
            let mut destinations = std::iter::once(local).chain(aliases);
            // If the replica accepts several secrets, answer with the one that this client used.
            let answer = destinations.find_map(|destination| {
                let proved = secret.signer(&transcript(true, [nonce, own], destination), &code)?;
                Some(proved.sign(&transcript(false, [nonce, own], destination)))
            });
            if let Some(code) = answer.map(|code| Bytes::copy_from_slice(&code)) {
                greeting.send(|out| ReplicaMessage::Proof { code }.encode(out)).await?;
                return Ok(greeting);
            }
        }
        greeting.refuse(OTHER_SECRET).await?;
        Err(refused(OTHER_SECRET))
    }

    /// Tells the client why it was refused.
    pub(super) async fn refuse(&mut self, text: &str) -> io::Result<()> {
        let outcome = Err(Failure::Rejected(Reason::Remote(text.into())));
        let refusal = ReplicaMessage::Outcome { id: 0, leader: None, stamp_ms: 0, outcome };
        self.send(|out| refusal.encode(out)).await
    }

    /// Connects over TCP and runs [`Greeting::open`]. Also returns the replica's IP address.
    pub(super) async fn connect(
        address: &str,
        options: &ClientOptions,
    ) -> io::Result<(Box<dyn Duplex>, ReplicaMessage, IpAddr)> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let peer = socket.peer_addr()?;
        let destination = (address, Destination::Socket(peer));
        let (stream, welcome) = Self::open(Box::new(Socket(socket)), destination, options).await?;
        Ok((stream, welcome, peer.ip()))
    }

    /// Runs the client's side of the handshake. Returns the final message, which should be the
    /// welcome.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS needs a name"))]
    pub(super) async fn open(
        stream: Box<dyn Duplex>,
        (address, destination): (&str, Destination),
        options: &ClientOptions,
    ) -> io::Result<(Box<dyn Duplex>, ReplicaMessage)> {
        #[cfg(feature = "tls")]
        let stream: Box<dyn Duplex> = match &options.tls {
            Some(config) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = host.trim_matches(['[', ']']).to_owned().try_into();
                let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::clone(config));
                Box::new(connector.connect(name.map_err(io::Error::other)?, stream).await?)
            }
            None => stream,
        };
        #[cfg(feature = "tls")]
        let destination = if options.tls.is_some() { Destination::Certified } else { destination };
        let mut greeting =
            Self { stream, incoming: BytesMut::new(), shard: options.shard, version: 0 };

        let hello = ClientMessage::Hello { versions: VERSIONS, shard: greeting.shard };
        greeting.send(|out| hello.encode(out)).await?;
        match (greeting.receive(take_replica_message).await?, &options.secret) {
            (ReplicaMessage::Challenge { nonce }, Some(secret)) => {
                greeting.prove(secret, nonce, destination).await?;
                let welcome = greeting.receive(take_replica_message).await?;
                Ok((greeting.stream, welcome))
            }
            (ReplicaMessage::Challenge { .. }, None) => {
                Err(refused("the replica requires a secret: set `ClientOptions::secret`"))
            }
            (refusal @ ReplicaMessage::Outcome { .. }, _) => Ok((greeting.stream, refusal)),
            (_, Some(_)) => Err(refused(
                "the client has a secret, but the replica has none: set `Builder::client_secret` \
                 on the replica, or remove `ClientOptions::secret`",
            )),
            (welcome, None) => Ok((greeting.stream, welcome)),
        }
    }

    /// Answers the replica's challenge and verifies the replica's proof.
    async fn prove(
        &mut self,
        secret: &Secret,
        challenge: u64,
        destination: Destination,
    ) -> io::Result<()> {
        let own = nonce()?;
        let covered = |is_client| transcript(is_client, [own, challenge], destination);
        let code = Bytes::copy_from_slice(&secret.sign(&covered(true)));
        self.send(|out| ClientMessage::Proof { nonce: own, code }.encode(out)).await?;
        match self.receive(take_replica_message).await? {
            ReplicaMessage::Proof { code } if secret.signer(&covered(false), &code).is_some() => {
                Ok(())
            }
            _ => Err(refused(OTHER_SECRET)),
        }
    }

    async fn send(&mut self, encode: impl FnOnce(&mut BytesMut)) -> io::Result<()> {
        let mut out = BytesMut::new();
        encode(&mut out);
        self.stream.write_all(&out).await?;
        self.stream.flush().await
    }

    async fn receive<M, E: Into<io::Error>>(
        &mut self,
        take: impl Fn(&mut BytesMut) -> Result<Option<M>, E>,
    ) -> io::Result<M> {
        loop {
            if let Some(message) = take(&mut self.incoming).map_err(Into::into)? {
                return Ok(message);
            }
            if self.stream.read_buf(&mut self.incoming).await? == 0 {
                let text = "the connection closed during the handshake: if this keeps happening, \
                            check the port, that the replica is not of an older release, and that \
                            either both ends use TLS or neither does";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_transport::WireVersions;

    /// Sends a hello with `versions` and an extension. Returns the chosen version or the refusal.
    async fn greet_with(versions: WireVersions) -> Result<u8, String> {
        let (mut client, replica) = tokio::io::duplex(4096);
        let mut hello = BytesMut::new();
        ClientMessage::Hello { versions, shard: Some(3) }.encode(&mut hello);
        hello.extend_from_slice(b"later");
        hello[0] += 5;
        client.write_all(&hello).await.unwrap();

        let guard = Guard::default();
        if let Ok(greeting) =
            Greeting::accept(Box::new(replica), Destination::Certified, &guard).await
        {
            assert_eq!(greeting.shard, Some(3));
            return Ok(greeting.version);
        }
        let mut answer = BytesMut::new();
        while client.read_buf(&mut answer).await.unwrap() > 0 {}
        Err(format!("{:?}", take_replica_message(&mut answer)))
    }

    #[tokio::test]
    async fn highest_common_version_is_used() {
        assert_eq!(greet_with(WireVersions { oldest: 1, newest: 99 }).await, Ok(VERSIONS.newest));
    }

    #[tokio::test]
    async fn refusal_names_both_ranges() {
        for (oldest, newest) in [(1, 1), (98, 99)] {
            let theirs = WireVersions { oldest, newest };
            let error = greet_with(theirs).await.unwrap_err();
            let expected = format!("replica speaks {VERSIONS}, and the client speaks {theirs}");
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    fn transcripts_have_the_recorded_format() {
        let socket = Destination::Socket(SocketAddr::from(([10, 0, 0, 5], 17)));
        let transcripts = [
            transcript(true, [2, 3], socket),
            transcript(false, [2, 3], Destination::Certified),
            transcript(true, [2, 3], Destination::Stream(44)),
        ];
        quorate_support::assert_recorded("client-transcripts.hex", transcripts);
    }
}
