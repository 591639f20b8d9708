//! The start of a client's connection: TLS, the greeting, and the proofs of the secret.
//!
//! ```text
//! client                          replica
//! hello: a shard, if any     ->
//!                            <-   challenge: its nonce        (only with a secret)
//! proof: its nonce, a code   ->
//!                            <-   proof: a code
//!                            <-   welcome
//! ```
//!
//! Each code covers both nonces and its sender. The client proves first, so that a stranger gets
//! nothing against which to test guesses.

use super::request::ClientOptions;
use super::wire::{
    ClientMessage, ReplicaMessage, VERSION, take_client_message, take_replica_message,
};
use bytes::{Bytes, BytesMut};
use quorate_replica::{Failure, Reason};
use quorate_transport_tcp::{Secret, nonce};
use std::io;
use std::net::IpAddr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum size of a frame before the welcome.
const GREETING_BYTES_MAX: usize = 256;

/// A connection with or without TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// What the port of a replica requires of its clients.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    pub(crate) secret: Option<Secret>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
}

/// What the code of one end covers.
fn transcript(is_client: bool, client_nonce: u64, replica_nonce: u64) -> Vec<u8> {
    [u64::from(is_client), client_nonce, replica_nonce].map(u64::to_le_bytes).concat()
}

fn refused(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// A connection before the welcome, and what has arrived on it.
pub(super) struct Greeting {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) incoming: BytesMut,
    /// The shard that the client addresses.
    pub(super) shard: Option<u16>,
}

impl Greeting {
    /// The replica's end, up to the welcome.
    pub(super) async fn accept(stream: Box<dyn Duplex>, guard: &Guard) -> io::Result<Self> {
        #[cfg(feature = "tls")]
        let stream: Box<dyn Duplex> = match &guard.tls {
            Some(tls) => {
                let acceptor = tokio_rustls::TlsAcceptor::from(tls.config().server);
                let stream = acceptor.accept(stream).await?;
                if guard.secret.is_none() && stream.get_ref().1.peer_certificates().is_none() {
                    return Err(refused("the client has neither a certificate nor a secret"));
                }
                Box::new(stream)
            }
            None => stream,
        };
        let mut greeting = Self { stream, incoming: BytesMut::new(), shard: None };
        let take = |incoming: &mut _| take_client_message(incoming, GREETING_BYTES_MAX);

        let ClientMessage::Hello { shard, .. } = greeting.receive(take).await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        greeting.shard = shard;
        let Some(secret) = &guard.secret else { return Ok(greeting) };
        let own = nonce()?;
        greeting.send(|out| ReplicaMessage::Challenge { nonce: own }.encode(out)).await?;

        match greeting.receive(take).await? {
            ClientMessage::Proof { nonce, code }
                if secret.verifies(&transcript(true, nonce, own), &code) =>
            {
                let code = Bytes::copy_from_slice(&secret.sign(&transcript(false, nonce, own)));
                greeting.send(|out| ReplicaMessage::Proof { code }.encode(out)).await?;
                Ok(greeting)
            }
            _ => {
                let text = "the replica has another secret";
                greeting.refuse(text).await?;
                Err(refused(text))
            }
        }
    }

    /// Sends the client the reason why it is not served.
    pub(super) async fn refuse(&mut self, text: &str) -> io::Result<()> {
        let outcome = Err(Failure::Rejected(Reason::Remote(text.into())));
        let refusal = ReplicaMessage::Outcome { id: 0, leader: None, stamp_ms: 0, outcome };
        self.send(|out| refusal.encode(out)).await
    }

    /// [`Greeting::open`] over TCP. Also returns the IP address of the replica.
    pub(super) async fn connect(
        address: &str,
        options: &ClientOptions,
    ) -> io::Result<(Box<dyn Duplex>, ReplicaMessage, IpAddr)> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let ip = socket.peer_addr()?.ip();
        let (stream, welcome) = Self::open(Box::new(socket), address, options).await?;
        Ok((stream, welcome, ip))
    }

    /// The client's end. Returns the message that should be the welcome.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS needs a name"))]
    pub(super) async fn open(
        stream: Box<dyn Duplex>,
        address: &str,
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
        let mut greeting = Self { stream, incoming: BytesMut::new(), shard: options.shard };

        let hello = ClientMessage::Hello { version: VERSION, shard: greeting.shard };
        greeting.send(|out| hello.encode(out)).await?;
        match (greeting.receive(take_replica_message).await?, &options.secret) {
            (ReplicaMessage::Challenge { nonce }, Some(secret)) => {
                greeting.prove(secret, nonce).await?;
                let welcome = greeting.receive(take_replica_message).await?;
                Ok((greeting.stream, welcome))
            }
            (ReplicaMessage::Challenge { .. }, None) => {
                Err(refused("the replica requires its secret: set `ClientOptions::secret`"))
            }
            (_, Some(_)) => Err(refused("the client has a secret, and the replica has none")),
            (welcome, None) => Ok((greeting.stream, welcome)),
        }
    }

    /// Answers the challenge of a replica, and checks its proof.
    async fn prove(&mut self, secret: &Secret, challenge: u64) -> io::Result<()> {
        let own = nonce()?;
        let code = Bytes::copy_from_slice(&secret.sign(&transcript(true, own, challenge)));
        self.send(|out| ClientMessage::Proof { nonce: own, code }.encode(out)).await?;
        match self.receive(take_replica_message).await? {
            ReplicaMessage::Proof { code }
                if secret.verifies(&transcript(false, own, challenge), &code) =>
            {
                Ok(())
            }
            _ => Err(refused("the replica has another secret")),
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
                let text = "the connection ended in the greeting: do both ends use TLS?";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
            }
        }
    }
}
