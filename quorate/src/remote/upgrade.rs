//! Upgrades a client's connection from TCP to RDMA or shared memory.
//!
//! The welcome message on the TCP connection tells the client the replica's RDMA stream port, and
//! the addresses of its devices. The client keeps using TCP while it opens a stream and repeats the
//! full handshake on it, including TLS and the secret. Only then does it switch over, the same way
//! it would after a broken connection. As a result, commands aren't delayed if a faulty device
//! keeps the stream from opening, and the stream is as secure as the TCP connection.

use super::handshake::Greeting;
use super::options::{ClientNetwork, ClientOptions};
use super::pipe::{Medium, Pipe};
use super::target::Connected;
use super::wire::{ReplicaMessage, StreamOffer};
use crate::builder::Device;
use quorate_transport_rdma::stream::{Acceptor, Endpoint, EndpointOptions, Stream, TokioStream};
use quorate_transport_rdma::verbs::Library;
use quorate_transport_rdma::{AdapterOptions, local_addresses};
use quorate_transport_tcp::connections::Port;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Delay after the first failed attempt. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The least time for connecting a stream, and again for its handshake. Both ends pin memory, which
/// takes seconds on a busy host.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an attempt may take before the replica's next address is tried alongside it.
const HEAD_START: Duration = Duration::from_secs(1);
/// How often to check that the replica is still there while a required stream opens.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The replica's port for RDMA streams.
#[derive(Debug)]
pub(crate) struct StreamPort {
    pub(super) acceptor: Acceptor,
    /// The RDMA connection manager treats a loopback address as all devices. The offer's token
    /// admits only clients that were able to reach the TCP port.
    pub(super) offer: StreamOffer,
}

impl StreamPort {
    /// Listens on a free port of `ip`, and unless that is a loopback address, on the devices that
    /// `nics` allow. On failure this returns `None` and clients stay on TCP. RDMA errors are
    /// logged.
    pub(crate) fn bind(
        library: &Library,
        ip: IpAddr,
        nics: Option<&AdapterOptions>,
    ) -> Option<Self> {
        let listed = nics.filter(|_| !ip.is_loopback()).map(|nics| local_addresses(library, nics));
        let mut listed = listed.and_then(Result::ok).unwrap_or_default();
        listed.retain(|address| address.ip.is_ipv4() == ip.is_ipv4());
        listed.dedup_by(|one, other| (&one.device, one.port) == (&other.device, other.port));
        let addresses = Vec::from_iter(listed.into_iter().map(|address| address.ip));
        let ip = match ip {
            _ if addresses.iter().all(|address| *address == ip) => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let options = EndpointOptions {
            descriptors_max: Port::Clients.descriptor_ceiling(),
            ..Default::default()
        };
        let acceptor = Endpoint::start(library, options)
            .and_then(|endpoint| endpoint.listen((ip, 0).into()).map_err(io::Error::other))
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    "cannot open the RDMA port for clients, so they will use TCP; check the RDMA \
                     device with `ibv_devinfo`, then restart the replica"
                );
            });
        let (acceptor, token) = (acceptor.ok()?, quorate_transport_tcp::nonce().ok()?);
        let offer = StreamOffer { port: acceptor.local_addr().port(), token, addresses };
        Some(Self { acceptor, offer })
    }
}

/// Opens the RDMA streams of a client.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    endpoint: Endpoint,
    transport: &'static str,
    /// The position of the address that has worked last. Replicas usually list theirs alike.
    preferred: Arc<AtomicUsize>,
}

impl Dialer {
    /// Fails if the client is configured for TCP only, or if setup fails, which is logged.
    pub(super) fn new(options: &ClientOptions) -> Result<Self, String> {
        let device = match &options.network {
            ClientNetwork::Tcp => return Err(String::new()),
            ClientNetwork::Rdma => Device::Nic,
            #[cfg(feature = "shm")]
            ClientNetwork::SharedMemory(file) => Device::SharedMemory(file.clone()),
        };
        let start = |library: Library| {
            let mut endpoint = EndpointOptions::default();
            endpoint.connect.traffic_class = options.traffic_class;
            let endpoint = Endpoint::start(&library, endpoint)?;
            Ok(Self { endpoint, transport: library.transport_name(), preferred: Arc::default() })
        };
        let dialer = device.verbs().map_err(io::Error::other).and_then(start);
        dialer
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    "cannot set up RDMA or shared memory, so this client will use TCP; check the \
                     RDMA device (`ibv_devinfo`) or the shared memory file"
                );
            })
            .map_err(|error| error.to_string())
    }

    /// Retries until a stream completes its handshake.
    pub(super) async fn upgrade(
        self,
        address: String,
        (ip, offer): (IpAddr, StreamOffer),
        options: ClientOptions,
    ) -> Pipe {
        let mut pause = RETRY_MIN;
        loop {
            match self.open(&address, (ip, &offer), &options).await {
                Ok((pipe, _)) => return pipe,
                Err(error) if pause == RETRY_MIN => {
                    tracing::warn!(%error, address, "cannot switch the connection to RDMA or shared memory, so the client \
                         stays on TCP and will retry");
                }
                Err(_) => {}
            }
            sleep(pause).await;
            pause = RETRY_MAX.min(2 * pause);
        }
    }

    /// Opens a stream to whichever of the replica's addresses answers first. Also returns its
    /// welcome.
    async fn open(
        &self,
        address: &str,
        (ip, offer): (IpAddr, &StreamOffer),
        options: &ClientOptions,
    ) -> io::Result<(Pipe, ReplicaMessage)> {
        let limit = SETUP_TIMEOUT.max(options.response_timeout);
        let stream = self.connect(ip, offer, limit).await?;
        let mut stream = TokioStream::new(stream)?;
        let handshake = Greeting::open(Box::new(&mut stream), address, options);
        let (greeting, welcome) = timeout(limit, handshake).await??;
        let established = greeting.finish();
        let pipe = Pipe::new(Medium::Stream(stream.into_inner()), self.transport, established)?;
        match &welcome {
            ReplicaMessage::Welcome { streams: Some(its), .. } if its == offer => {
                Ok((pipe, welcome))
            }
            _ => Err(io::Error::other(
                "the RDMA stream reached a different replica than the TCP connection did; check \
                 for a proxy or load balancer between the client and the replicas",
            )),
        }
    }

    async fn connect(
        &self,
        ip: IpAddr,
        offer: &StreamOffer,
        limit: Duration,
    ) -> io::Result<Stream> {
        let mut addresses =
            if offer.addresses.is_empty() { vec![ip] } else { offer.addresses.clone() };
        addresses.sort_by_key(|address| *address != ip);
        let mut addresses = Vec::from_iter(addresses.into_iter().enumerate());
        addresses.sort_by_key(|(position, _)| *position != self.preferred.load(Relaxed));

        let mut attempts = JoinSet::new();
        let (mut addresses, mut failure) = (addresses.into_iter(), None);
        loop {
            if let Some((position, ip)) = addresses.next() {
                let token = offer.token.to_le_bytes();
                let attempt = self.endpoint.connect(None, (ip, offer.port).into(), &token, limit);
                attempts.spawn(async move { attempt.await.map(|stream| (position, stream)) });
            }
            let Ok(ended) = timeout(HEAD_START, attempts.join_next()).await else { continue };
            match ended.transpose()? {
                Some(Ok((position, stream))) => {
                    self.preferred.store(position, Relaxed);
                    return Ok(stream);
                }
                Some(Err(error)) => failure = failure.or(Some(error)),
                None => return Err(failure.unwrap_or_else(|| io::ErrorKind::TimedOut.into())),
            }
        }
    }
}

/// Whether the client may use TCP only to find the RDMA port.
pub(super) fn is_required(options: &ClientOptions) -> bool {
    options.network == ClientNetwork::Rdma && crate::test_host::requires_rdma()
}

/// Replaces a new TCP connection with a stream, before it has carried any request.
pub(super) async fn require(
    dialer: Result<Dialer, String>,
    Connected { mut pipe, welcome, ip }: Connected,
    address: String,
    options: ClientOptions,
) -> io::Result<Connected> {
    let unavailable = |why: &dyn std::fmt::Display| {
        io::Error::other(format!("RDMA is required but unavailable: {why}"))
    };
    let offer = match &welcome {
        ReplicaMessage::Welcome { streams: Some(offer), .. } => offer,
        ReplicaMessage::Welcome { .. } => return Err(unavailable(&"the replica has no RDMA port")),
        _refusal => return Ok(Connected { pipe, welcome, ip }),
    };
    let dialer = dialer.map_err(|why| unavailable(&why))?;
    // Only TCP tells us at once if the replica exits.
    let has_exited = async {
        while pipe.read().err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock) {
            sleep(EXIT_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        opened = dialer.open(&address, (ip, offer), &options) => {
            let (pipe, welcome) = opened.map_err(|error| unavailable(&error))?;
            Ok(Connected { pipe, welcome, ip })
        }
        () = has_exited => Err(io::Error::other("the replica closed the connection")),
    }
}

#[cfg(all(test, feature = "shm"))]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::sockets::{ClientThreads, Entrance, EventLoops, Limits, Listener, Visitor};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_stream_without_the_token_is_not_served() {
        let directory = tempfile::tempdir().unwrap();
        let library = Device::SharedMemory(directory.path().join("shm")).verbs().unwrap();
        let ip = IpAddr::from([127, 0, 0, 1]);
        let StreamPort { acceptor, offer } = StreamPort::bind(&library, ip, None).unwrap();
        let loops = EventLoops::start(ClientThreads::choose(2), false, Duration::ZERO).unwrap();
        let limits = Limits { connections_max: 9, pending_max: 9, has_login_timeout: true };
        let mut entrance =
            Entrance::new(Listener::open("127.0.0.1:0", Port::Clients).unwrap(), limits)
                .with_loops(loops.into())
                .with_streams(acceptor, &offer.token.to_le_bytes());

        let client = Endpoint::start(&library, EndpointOptions::default()).unwrap();
        let mut streams = Vec::new();
        for token in [!offer.token, offer.token] {
            let stream =
                client.connect(None, (ip, offer.port).into(), &token.to_le_bytes(), RETRY_MAX);
            let stream = streams.push_mut(TokioStream::new(stream.await.unwrap()).unwrap());
            stream.write_u64(token).await.unwrap();
        }
        let (sender, mut tokens) = tokio::sync::mpsc::channel(2);
        let serve = |Visitor { mut stream, .. }| {
            let sender = sender.clone();
            async move { sender.send(stream.read_u64().await.unwrap()).await.unwrap() }
        };
        tokio::select! {
            () = entrance.run(serve, |_, _| async {}) => {}
            token = tokens.recv() => assert_eq!(token, Some(offer.token)),
        }
    }
}
