//! Upgrades a client's connection from TCP to RDMA or shared memory.
//!
//! The welcome message on the TCP connection tells the client the replica's RDMA stream port. The
//! client keeps using TCP while it opens a stream and repeats the full handshake on it, including
//! TLS and the secret. Only then does it switch over, the same way it would after a broken
//! connection. As a result, commands aren't delayed if a faulty device keeps the stream from
//! opening, and the stream is as secure as the TCP connection.

use super::handshake::{Accepted, Duplex, Greeting};
use super::options::{ClientNetwork, ClientOptions};
use super::shared_tasks::SharedTasks;
use super::wire::{ReplicaMessage, StreamOffer};
use crate::builder::Device;
use quorate_transport_rdma::stream::{Acceptor, Endpoint, EndpointOptions, TokioStream};
use quorate_transport_rdma::verbs::Library;
use quorate_transport_tcp::connections::Port;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Delay after the first failed attempt. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The replica's port for RDMA streams.
#[derive(Debug)]
pub(crate) struct StreamPort {
    acceptor: Acceptor,
    token: u64,
    pub(super) tasks: SharedTasks,
}

impl StreamPort {
    /// Listens on a free port of `ip`. On failure this returns `None` and clients stay on TCP. RDMA
    /// errors are logged.
    pub(crate) fn bind(library: &Library, ip: IpAddr, spin: Duration) -> Option<Self> {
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
        Some(Self {
            acceptor: acceptor.ok()?,
            token: quorate_transport_tcp::nonce().ok()?,
            tasks: SharedTasks::new(spin),
        })
    }

    pub(super) fn offer(&self) -> StreamOffer {
        StreamOffer { port: self.acceptor.local_addr().port(), token: self.token }
    }

    pub(super) async fn accept(&mut self) -> io::Result<Accepted> {
        // The RDMA connection manager treats a loopback address as all devices. We use the token to
        // admit only clients that were able to reach the TCP port.
        let stream = loop {
            let stream = std::future::poll_fn(|context| self.acceptor.poll_accept(context)).await;
            if stream.private_data().starts_with(&self.token.to_le_bytes()) {
                break stream;
            }
        };
        let peer = stream.peer_addr().ok_or(io::ErrorKind::NotConnected)?;
        let stream = Box::new(TokioStream::new(stream, Some(self.tasks.poller()))?);
        Ok(Accepted { stream, peer, mover: None })
    }
}

/// Opens the RDMA streams of a client.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    endpoint: Endpoint,
    transport: &'static str,
    tasks: SharedTasks,
}

impl Dialer {
    /// Returns `None` if the client is configured for TCP only, or if setup fails, which is logged.
    pub(super) fn new(options: &ClientOptions, tasks: &SharedTasks) -> Option<Self> {
        let device = match &options.network {
            ClientNetwork::Tcp => return None,
            ClientNetwork::Rdma => Device::Nic,
            #[cfg(feature = "shm")]
            ClientNetwork::SharedMemory(file) => Device::SharedMemory(file.clone()),
        };
        let start = |library: Library| {
            let mut endpoint = EndpointOptions::default();
            endpoint.connect.traffic_class = options.traffic_class;
            let endpoint = Endpoint::start(&library, endpoint)?;
            Ok(Self { endpoint, transport: library.transport_name(), tasks: tasks.clone() })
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
            .ok()
    }

    /// Retries until a stream completes its handshake. Returns the stream and its transport's name.
    pub(super) async fn upgrade(
        self,
        address: String,
        (ip, offer): (IpAddr, StreamOffer),
        options: ClientOptions,
    ) -> (Box<dyn Duplex>, &'static str) {
        let mut pause = RETRY_MIN;
        loop {
            // Give later attempts more time, so that a slow host isn't stuck on TCP forever.
            // Requests never wait for an attempt.
            let limit = 2 * pause;
            match self.open(&address, (ip, offer), &options, limit).await {
                Ok(stream) => return (stream, self.transport),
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

    /// Opens a stream. `limit` applies separately to connecting and to the handshake.
    async fn open(
        &self,
        address: &str,
        (ip, offer): (IpAddr, StreamOffer),
        options: &ClientOptions,
        limit: Duration,
    ) -> io::Result<Box<dyn Duplex>> {
        let token = offer.token.to_le_bytes();
        let stream = self.endpoint.connect(None, (ip, offer.port).into(), &token, limit);
        let stream = Box::new(TokioStream::new(stream.await?, Some(self.tasks.poller()))?);
        match timeout(limit, Greeting::open(stream, address, options)).await?? {
            (stream, ReplicaMessage::Welcome { streams, .. }) if streams == Some(offer) => {
                Ok(stream)
            }
            _ => Err(io::Error::other(
                "the RDMA stream reached a different replica than the TCP connection did; check \
                 for a proxy or load balancer between the client and the replicas",
            )),
        }
    }
}

#[cfg(all(test, feature = "shm"))]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_stream_without_the_token_is_not_served() {
        let directory = tempfile::tempdir().unwrap();
        let library = Device::SharedMemory(directory.path().join("shm")).verbs().unwrap();
        let ip = IpAddr::from([127, 0, 0, 1]);
        let mut port = StreamPort::bind(&library, ip, Duration::ZERO).unwrap();
        let offer = port.offer();

        let client = Endpoint::start(&library, EndpointOptions::default()).unwrap();
        let mut streams = Vec::new();
        for token in [!offer.token, offer.token] {
            let stream =
                client.connect(None, (ip, offer.port).into(), &token.to_le_bytes(), RETRY_MAX);
            let stream = streams.push_mut(TokioStream::new(stream.await.unwrap(), None).unwrap());
            stream.write_u64(token).await.unwrap();
        }
        assert_eq!(port.accept().await.unwrap().stream.read_u64().await.unwrap(), offer.token);
    }
}
