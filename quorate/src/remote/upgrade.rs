//! Moves the connection of a client from TCP to RDMA or shared memory.
//!
//! The welcome over TCP names the replica's port for RDMA streams. The client keeps using TCP while
//! it opens a stream and repeats the whole greeting on it, with TLS and the secret. Only then does
//! it switch, as after a broken connection. A device that fails therefore delays no command until a
//! stream exists, and nothing is less protected than over TCP.

use super::guests::StreamTasks;
use super::handshake::{Accepted, Destination, Duplex, Greeting};
use super::request::{ClientNetwork, ClientOptions};
use super::wire::{ReplicaMessage, StreamOffer};
use crate::builder::Device;
use quorate_transport_rdma::stream::{Acceptor, Endpoint, EndpointOptions, TokioStream};
use quorate_transport_rdma::verbs::Library;
use quorate_transport_tcp::connections::descriptors_for_clients;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Pause after the first failed attempt. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The replica's port for RDMA streams.
#[derive(Debug)]
pub(crate) struct StreamPort {
    acceptor: Acceptor,
    token: u64,
    pub(super) tasks: StreamTasks,
}

impl StreamPort {
    /// Listens on a free port of `ip`. After an error clients use TCP; one of RDMA is logged.
    pub(crate) fn bind(library: &Library, ip: IpAddr, spin: Duration) -> Option<Self> {
        let options =
            EndpointOptions { descriptors_max: descriptors_for_clients(), ..Default::default() };
        let acceptor = Endpoint::start(library, options)
            .and_then(|endpoint| endpoint.listen((ip, 0).into()).map_err(io::Error::other))
            .inspect_err(|error| tracing::warn!(%error, "clients can use only TCP"));
        Some(Self {
            acceptor: acceptor.ok()?,
            token: quorate_transport_tcp::nonce().ok()?,
            tasks: StreamTasks::new(spin),
        })
    }

    pub(super) fn offer(&self) -> StreamOffer {
        StreamOffer { port: self.acceptor.local_addr().port(), token: self.token }
    }

    pub(super) async fn accept(&mut self) -> io::Result<Accepted> {
        // For the connection manager, a loopback address stands for all devices. The token admits
        // only clients that have reached the TCP port.
        let stream = loop {
            let stream = std::future::poll_fn(|context| self.acceptor.poll_accept(context)).await;
            if stream.private_data().starts_with(&self.token.to_le_bytes()) {
                break stream;
            }
        };
        let peer = stream.peer_addr().ok_or(io::ErrorKind::NotConnected)?;
        let stream = Box::new(TokioStream::new(stream, Some(self.tasks.poller()))?);
        Ok(Accepted { stream, peer, local: Destination::Stream(self.token) })
    }
}

/// Opens the RDMA streams of a client.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    endpoint: Endpoint,
    carrier: &'static str,
    pub(super) tasks: StreamTasks,
}

impl Dialer {
    /// `None` if the client uses only TCP: by its options, or after an error, which is logged.
    pub(super) fn new(options: &ClientOptions) -> Option<Self> {
        let device = match &options.network {
            ClientNetwork::Tcp => return None,
            ClientNetwork::Rdma => Device::Card,
            #[cfg(feature = "shm")]
            ClientNetwork::SharedMemory(file) => Device::SharedMemory(file.clone()),
        };
        let start = |library: Library| {
            let mut endpoint = EndpointOptions::default();
            endpoint.connect.traffic_class = options.traffic_class;
            let endpoint = Endpoint::start(&library, endpoint)?;
            Ok(Self { endpoint, carrier: library.medium(), tasks: StreamTasks::new(options.spin) })
        };
        let dialer = device.verbs().map_err(io::Error::other).and_then(start);
        dialer.inspect_err(|error| tracing::warn!(%error, "this client uses only TCP")).ok()
    }

    /// Tries until it has a stream that has passed the greeting. Returns it with its carrier.
    pub(super) async fn upgrade(
        self,
        address: String,
        (ip, offer): (IpAddr, StreamOffer),
        options: ClientOptions,
    ) -> (Box<dyn Duplex>, &'static str) {
        let mut pause = RETRY_MIN;
        loop {
            // Later attempts get more time, so that a slow host does not stay on TCP for good. No
            // request waits for them.
            let limit = 2 * pause;
            match self.open(&address, (ip, offer), &options, limit).await {
                Ok(stream) => return (stream, self.carrier),
                Err(error) if pause == RETRY_MIN => {
                    tracing::warn!(%error, address, "the client stays on TCP, and will retry");
                }
                Err(_) => {}
            }
            sleep(pause).await;
            pause = RETRY_MAX.min(2 * pause);
        }
    }

    /// `limit` is the time for opening the stream, and again for its greeting.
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
        let destination = (address, Destination::Stream(offer.token));
        match timeout(limit, Greeting::open(stream, destination, options)).await?? {
            (stream, ReplicaMessage::Welcome { streams, .. }) if streams == Some(offer) => {
                Ok(stream)
            }
            _ => Err(io::Error::other("the stream leads to another replica than TCP")),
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
