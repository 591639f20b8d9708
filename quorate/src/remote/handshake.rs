//! The handshake that opens a client connection: TLS, version check and mutual authentication.
//!
//! ```text
//! client                          replica
//! hello: versions, shard     ->
//!                            <-   challenge                   (this and the proofs need a secret)
//!           TLS with a throwaway key, unless certificates are in use
//! proof: MAC                 ->
//!                            <-   proof: MAC
//!                            <-   welcome
//! ```
//!
//! Each MAC covers the sender's role, the TLS session's channel binding, the hello and the
//! challenge. Someone who takes over a stopped replica's port therefore cannot pass a client's
//! proof on to a running replica. The client sends its proof first, so an unauthenticated
//! connection never receives a MAC that it could use to guess the secret offline.

use super::calls::{Admission, Principal};
use super::options::ClientOptions;
use super::pipe::{Encryption, Established};
use super::wire::{
    ClientMessage, Malformed, ReplicaMessage, VERSIONS, take_client_message, take_replica_message,
};
use crate::sockets::Duplex;
use bytes::{Bytes, BytesMut};
use quorate_transport_tcp::Secret;
use quorate_transport_tcp::rustls::pki_types::ServerName;
use quorate_transport_tcp::rustls::{ClientConfig, ServerConfig};
use quorate_transport_tcp::throwaway::{self, channel_binding};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Maximum size of a frame before the welcome.
const GREETING_BYTES_MAX: usize = 1024;
/// How much of a TLS connection we read at once. rustls would make a system call for every 4 KiB.
const INPUT_BYTES: usize = 16 << 10;

/// The authentication that a replica's client port requires.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    pub(crate) secret: Option<Secret>,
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

/// Returns the bytes that one end's MAC covers.
fn transcript(is_client: bool, binding: &[u8; 32], opening: &[u8]) -> Vec<u8> {
    [&[u8::from(is_client)], &binding[..], opening].concat()
}

/// The error for a failed proof. Neither end can tell which of the two causes applies.
const OTHER_SECRET: &str = "authentication failed: the replica has a different client secret, or a \
                            proxy tampers with the connection";

fn refused(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// The stream of a handshake.
pub(crate) enum Channel<'a> {
    Opaque(Box<dyn Duplex + 'a>),
    /// A client takes its TLS session out afterwards.
    ClientTls(Box<TlsStream<BufReader<Box<dyn Duplex + 'a>>>>),
}

impl<'a> Channel<'a> {
    fn io(&mut self) -> &mut (dyn Duplex + 'a) {
        match self {
            Self::Opaque(stream) => stream,
            Self::ClientTls(stream) => stream,
        }
    }

    pub(crate) fn into_stream(self) -> Box<dyn Duplex + 'a> {
        match self {
            Self::Opaque(stream) => stream,
            Self::ClientTls(stream) => stream,
        }
    }
}

/// A connection that is still in its handshake, and the bytes received so far.
pub(crate) struct Greeting<'a> {
    pub(crate) channel: Channel<'a>,
    pub(crate) incoming: BytesMut,
    /// The shard that the client asked for.
    shard: Option<u16>,
    /// Whether this is a client's [side connection](super::sides).
    pub(super) is_side: bool,
    /// The version that the replica has chosen. A client learns it from the welcome instead.
    version: u8,
    principal: Principal,
    /// The channel binding of the TLS session, once there is one.
    binding: Option<[u8; 32]>,
    /// Everything that was sent and received so far.
    exchanged: Vec<u8>,
}

impl<'a> Greeting<'a> {
    fn new(stream: Box<dyn Duplex + 'a>, shard: Option<u16>) -> Self {
        let (incoming, exchanged) = Default::default();
        Self {
            channel: Channel::Opaque(stream),
            incoming,
            shard,
            is_side: false,
            version: 0,
            principal: Principal::Anonymous,
            binding: None,
            exchanged,
        }
    }

    /// Starts TLS as the server. Also returns whether the client has presented a certificate.
    async fn accept_tls(self, config: Arc<ServerConfig>) -> io::Result<(Self, bool)> {
        self.check_nothing_follows()?;
        let stream = BufReader::with_capacity(INPUT_BYTES, self.channel.into_stream());
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let session = stream.get_ref().1;
        let binding = Some(channel_binding(session)?);
        let has_certificate = session.peer_certificates().is_some();
        #[cfg(feature = "tls")]
        let principal = match session.peer_certificates().and_then(<[_]>::first) {
            Some(it) => crate::tls::principal(it).map_or(Principal::Unclear, Principal::Named),
            None => Principal::Anonymous,
        };
        #[cfg(not(feature = "tls"))]
        let principal = Principal::Anonymous;
        let channel = Channel::Opaque(Box::new(stream));
        Ok((Self { channel, binding, principal, ..self }, has_certificate))
    }

    async fn connect_tls(
        self,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<Self> {
        self.check_nothing_follows()?;
        let stream = BufReader::with_capacity(INPUT_BYTES, self.channel.into_stream());
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        let binding = Some(channel_binding(stream.get_ref().1)?);
        Ok(Self { channel: Channel::ClientTls(Box::new(stream)), binding, ..self })
    }

    /// Clear text that arrived before TLS started must not pass for a part of the session.
    fn check_nothing_follows(&self) -> io::Result<()> {
        if self.incoming.is_empty() { Ok(()) } else { Err(Malformed.into()) }
    }

    /// Returns the bytes that the client's and the replica's MAC cover.
    fn transcripts(&self) -> io::Result<[Vec<u8>; 2]> {
        let binding = self.binding.ok_or(io::ErrorKind::Unsupported)?;
        Ok([true, false].map(|is_client| transcript(is_client, &binding, &self.exchanged)))
    }

    /// Runs the replica's side of the handshake, except for sending the welcome.
    pub(crate) async fn accept(stream: Box<dyn Duplex + 'a>, guard: &Guard) -> io::Result<Self> {
        let mut greeting = Self::new(stream, None);
        #[cfg(feature = "tls")]
        if let Some(tls) = &guard.tls {
            let has_certificate;
            (greeting, has_certificate) = greeting.accept_tls(tls.config().server).await?;
            if guard.secret.is_none() && !has_certificate {
                return Err(refused(
                    "the client is not authenticated: configure it with a TLS certificate or the \
                     client secret",
                ));
            }
        }
        let take = |incoming: &mut _| take_client_message(incoming, GREETING_BYTES_MAX);

        let ClientMessage::Hello { versions, shard, is_side } = greeting.receive(take).await?
        else {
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
        (greeting.shard, greeting.version, greeting.is_side) = (shard, version, is_side);
        let Some(secret) = &guard.secret else { return Ok(greeting) };
        greeting.send(|out| ReplicaMessage::Challenge.encode(out)).await?;
        if greeting.binding.is_none() {
            (greeting, _) = greeting.accept_tls(Arc::clone(&throwaway::config()?.server)).await?;
        }

        let [theirs, ours] = greeting.transcripts()?;
        if let ClientMessage::Proof { code } = greeting.receive(take).await?
            // If the replica accepts several secrets, answer with the one that this client used.
            && let Some(proved) = secret.signer(&theirs, &code)
        {
            let code = Bytes::copy_from_slice(&proved.sign(&ours));
            greeting.send(|out| ReplicaMessage::Proof { code }.encode(out)).await?;
            return Ok(greeting);
        }
        greeting.refuse(OTHER_SECRET).await?;
        Err(refused(OTHER_SECRET))
    }

    /// Tells the client why it was refused.
    pub(super) async fn refuse(&mut self, text: &str) -> io::Result<()> {
        self.send(|out| ReplicaMessage::refusal(0, text).encode(out)).await
    }

    /// Ends a replica's handshake.
    pub(super) fn admit(self) -> (Box<dyn Duplex + 'a>, Admission) {
        let Self { channel, incoming, shard, version, principal, .. } = self;
        (channel.into_stream(), Admission { principal, shard, version, incoming })
    }

    /// Ends a client's handshake, and releases the stream that it has borrowed.
    pub(super) fn finish(self) -> Established {
        let encryption = match self.channel {
            Channel::Opaque(_) => None,
            Channel::ClientTls(stream) => {
                let (reader, session) = stream.into_inner();
                Some(Box::new(Encryption { session, received: reader.buffer().into() }))
            }
        };
        Established { encryption, incoming: self.incoming }
    }

    /// Runs the client's side of the handshake. Returns the final message, which should be the
    /// welcome.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS needs a name"))]
    pub(crate) async fn open(
        stream: Box<dyn Duplex + 'a>,
        address: &str,
        options: &ClientOptions,
    ) -> io::Result<(Self, ReplicaMessage)> {
        let mut greeting = Self::new(stream, options.shard);
        #[cfg(feature = "tls")]
        if let Some(config) =
            options.tls.clone().or_else(|| Some(options.tls_files.as_ref()?.config()))
        {
            let name = crate::tls::server_name(address).map_err(io::Error::other)?;
            greeting = greeting.connect_tls(config, name).await?;
        }

        let (shard, is_side) = (options.shard, options.is_side);
        let hello = ClientMessage::Hello { versions: VERSIONS, shard, is_side };
        greeting.send(|out| hello.encode(out)).await?;
        match (greeting.receive(take_replica_message).await?, &options.secret) {
            (ReplicaMessage::Challenge, Some(secret)) => {
                greeting = greeting.prove(secret).await?;
                let welcome = greeting.receive(take_replica_message).await?;
                Ok((greeting, welcome))
            }
            (ReplicaMessage::Challenge, None) => {
                Err(refused("the replica requires a secret: set `ClientOptions::secret`"))
            }
            (refusal @ ReplicaMessage::Outcome { .. }, _) => Ok((greeting, refusal)),
            (_, Some(_)) => Err(refused(
                "the client has a secret, but the replica has none: set `Builder::client_secret` \
                 on the replica, or remove `ClientOptions::secret`",
            )),
            (welcome, None) => Ok((greeting, welcome)),
        }
    }

    /// Answers the replica's challenge and verifies the replica's proof.
    async fn prove(mut self, secret: &Secret) -> io::Result<Self> {
        if self.binding.is_none() {
            let config = Arc::clone(&throwaway::config()?.client);
            self = self.connect_tls(config, throwaway::server_name()).await?;
        }
        let [ours, theirs] = self.transcripts()?;
        let code = Bytes::copy_from_slice(&secret.sign(&ours));
        self.send(|out| ClientMessage::Proof { code }.encode(out)).await?;
        match self.receive(take_replica_message).await? {
            ReplicaMessage::Proof { code } if secret.signer(&theirs, &code).is_some() => Ok(self),
            _ => Err(refused(OTHER_SECRET)),
        }
    }

    async fn send(&mut self, encode: impl FnOnce(&mut BytesMut)) -> io::Result<()> {
        let mut out = BytesMut::new();
        encode(&mut out);
        self.exchanged.extend_from_slice(&out);
        self.channel.io().write_all(&out).await?;
        self.channel.io().flush().await
    }

    async fn receive<M, E: Into<io::Error>>(
        &mut self,
        take: impl Fn(&mut BytesMut) -> Result<Option<M>, E>,
    ) -> io::Result<M> {
        loop {
            if let Some(message) = take(&mut self.incoming).map_err(Into::into)? {
                return Ok(message);
            }
            let known = self.incoming.len();
            if self.channel.io().read_buf(&mut self.incoming).await? == 0 {
                let text = "the connection closed during the handshake: if this keeps happening, \
                            check the port, that the replica is not of an older release, and that \
                            either both ends use TLS or neither does";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
            }
            self.exchanged.extend_from_slice(&self.incoming[known..]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_transport::WireVersions;
    use tokio::io::duplex;

    /// Sends a hello with `versions` and an extension. Returns the chosen version or the refusal.
    async fn greet_with(versions: WireVersions) -> Result<u8, String> {
        let (mut client, replica) = duplex(4096);
        let mut hello = BytesMut::new();
        ClientMessage::Hello { versions, shard: Some(3), is_side: false }.encode(&mut hello);
        hello.extend_from_slice(b"later");
        hello[0] += 5;
        client.write_all(&hello).await.unwrap();

        let guard = Guard::default();
        if let Ok(greeting) = Greeting::accept(Box::new(replica), &guard).await {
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
        let transcripts =
            [true, false].map(|is_client| transcript(is_client, &[7; 32], b"opening"));
        quorate_support::assert_recorded("client-transcripts-2.hex", transcripts);
    }

    /// The relay has a TLS session with each end, and passes on everything else unchanged.
    #[tokio::test]
    async fn relay_cannot_terminate_tls() {
        let secret = Secret::new("the secret of the clients");
        let mut options = ClientOptions::new(["replica:1"]);
        options.secret = Some(secret.clone());
        let mut guard = Guard::default();
        guard.secret.replace(secret);

        let ((client, mut near), (mut far, replica)) = (duplex(4096), duplex(4096));
        tokio::spawn(async move {
            let mut frame = [0; 100];
            let length = near.read(&mut frame).await?;
            far.write_all(&frame[..length]).await?;
            let length = far.read(&mut frame).await?;
            near.write_all(&frame[..length]).await?;
            let config = throwaway::config()?.clone();
            let mut near = TlsAcceptor::from(config.server).accept(near).await?;
            let connector = TlsConnector::from(config.client);
            let mut far = connector.connect(throwaway::server_name(), far).await?;
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        });
        let (opened, accepted) =
            tokio::join!(Greeting::open(Box::new(client), "replica:1", &options), async {
                Greeting::accept(Box::new(replica), &guard).await.map(drop)
            },);
        assert_eq!(accepted.unwrap_err().to_string(), OTHER_SECRET);
        assert_eq!(opened.err().unwrap().to_string(), OTHER_SECRET);
    }
}
