//! The background thread of a [`super::Client`], which drives [`ClientState`] with real sockets and
//! a real clock.

use super::handshake::{Duplex, Greeting};
use super::request::{ClientOptions, Request, nanos};
use super::state::{ClientState, Disconnect};
#[cfg(feature = "rdma")]
use super::upgrade::Dialer;
use super::wire::{ReplicaMessage, StreamOffer};
use bytes::BytesMut;
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use quorate_replica::Reason;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::time::{interval, sleep, timeout};

/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often we check deadlines.
const TICK: Duration = Duration::from_millis(10);

/// A connection that has completed its handshake, and the name of its transport.
type Link = (Box<dyn Duplex>, &'static str);
/// Resolves to a faster connection to the same replica.
type Upgrade = Pin<Box<dyn Future<Output = Link> + Send>>;

pub(super) struct Driver {
    state: ClientState,
    options: ClientOptions,
    /// `None` once all clones of the client are dropped.
    requests: Option<Receiver<Request>>,
    /// The instant that `state` and all deadlines measure time from.
    start: Instant,
    #[cfg(feature = "rdma")]
    pub(super) dialer: Option<Dialer>,
    /// See [`super::Client::transport`].
    pub(super) transport: Arc<Mutex<Option<&'static str>>>,
}

impl Driver {
    pub(super) fn new(options: ClientOptions, requests: Receiver<Request>, start: Instant) -> Self {
        Self {
            state: ClientState::new(&options, crate::random()),
            requests: Some(requests),
            start,
            #[cfg(feature = "rdma")]
            dialer: Dialer::new(&options),
            transport: Arc::default(),
            options,
        }
    }

    fn now(&self) -> Nanos {
        nanos(self.start.elapsed())
    }

    pub(super) async fn run(mut self) {
        let mut upgraded = None;
        loop {
            let ((socket, transport), offer) = match upgraded.take() {
                Some(link) => (link, None),
                None => match self.connect().await {
                    Some((socket, offer)) => ((socket, "tcp"), offer),
                    None => return,
                },
            };
            self.set_transport_name(Some(transport));
            let disconnect = self.serve(socket, self.upgrade(offer), &mut upgraded).await;
            self.set_transport_name(None);
            if disconnect == Disconnect::Close {
                return;
            }
            self.state.on_disconnect(disconnect, self.now());
        }
    }

    fn set_transport_name(&self, transport: Option<&'static str>) {
        *self.transport.lock() = transport;
    }

    /// Never resolves unless both ends support a transport other than TCP.
    fn upgrade(&self, _offer: Option<(IpAddr, StreamOffer)>) -> Upgrade {
        #[cfg(feature = "rdma")]
        if let (Some(dialer), Some(offer)) = (&self.dialer, _offer) {
            let address = self.state.address().to_owned();
            return Box::pin(dialer.clone().upgrade(address, offer, self.options.clone()));
        }
        Box::pin(std::future::pending())
    }

    /// Tries each address in turn until a replica answers. Returns `None` if the client has been
    /// closed and has nothing left to do.
    async fn connect(&mut self) -> Option<(Box<dyn Duplex>, Option<(IpAddr, StreamOffer)>)> {
        while !self.state.is_done() {
            let address = self.state.address().to_owned();
            let options = self.options.clone();
            let attempt = timeout(CONNECT_TIMEOUT, Greeting::connect(&address, &options));
            let made = self.while_serving_callers(attempt).await;
            let made = made.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

            let greeting = made.as_ref().map(|(_, message, _)| message);
            if let Err(pause) = self.state.on_greeting(greeting) {
                self.while_serving_callers(sleep(Duration::from_nanos(pause.0))).await;
            } else if let Ok((socket, ReplicaMessage::Welcome { streams, .. }, ip)) = made {
                return Some((socket, streams.map(|offer| (ip, offer))));
            }
        }
        None
    }

    /// Awaits `future` while still accepting requests and enforcing deadlines.
    async fn while_serving_callers<T>(&mut self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        let mut tick = interval(TICK);
        loop {
            tokio::select! {
                done = &mut future => return done,
                () = self.take_requests() => {}
                _ = tick.tick() => self.state.on_time(self.now()),
            }
        }
    }

    /// Waits for a request, then drains the channel so that queued requests are sent as one group.
    async fn take_requests(&mut self) {
        let Some(requests) = &mut self.requests else { return std::future::pending().await };
        let Some(first) = requests.recv().await else {
            self.requests = None;
            return self.state.close();
        };
        self.state.submit(first);
        for _ in 0..requests.len() {
            let Ok(request) = requests.try_recv() else { break };
            self.state.submit(request);
        }
    }

    /// Serves one connection until it closes. If a faster connection replaces it, the new one is
    /// stored in `upgraded`.
    async fn serve(
        &mut self,
        socket: Box<dyn Duplex>,
        mut upgrade: Upgrade,
        upgraded: &mut Option<Link>,
    ) -> Disconnect {
        let broken = |error: io::Error| Disconnect::Next(Reason::Remote(error.to_string()));
        let (mut reader, mut writer) = tokio::io::split(socket);
        let mut incoming = BytesMut::new();
        let mut out = BytesMut::new();
        let mut tick = interval(TICK);
        let mut is_unflushed = false;
        loop {
            match self.state.poll_transmit(&mut out, self.now()) {
                None => is_unflushed |= !out.is_empty(),
                Some(Disconnect::Close) => {
                    let _ = timeout(CONNECT_TIMEOUT, writer.write_all(&out)).await;
                    let _ = writer.shutdown().await;
                    return Disconnect::Close;
                }
                Some(disconnect) => return disconnect,
            }

            tokio::select! {
                read = reader.read_buf(&mut incoming) => match read {
                    Ok(0) => return broken(io::Error::other("the replica closed the connection")),
                    Ok(_) => {
                        if let Some(disconnect) = self.state.on_input(&mut incoming, self.now()) {
                            return disconnect;
                        }
                    }
                    Err(error) => return broken(error),
                },
                written = write_some(&mut writer, &mut out), if is_unflushed => match written {
                    Ok(is_flushed) => is_unflushed = !is_flushed,
                    Err(error) => return broken(error),
                },
                () = self.take_requests() => {}
                link = &mut upgrade => {
                    *upgraded = Some(link);
                    return Disconnect::Upgrade;
                }
                _ = tick.tick() => self.state.on_time(self.now()),
            }
        }
    }
}

/// Writes part of `out`, or flushes data that TLS has buffered. Returns `true` if nothing is left
/// to send.
async fn write_some(
    writer: &mut (impl AsyncWrite + Unpin),
    out: &mut BytesMut,
) -> io::Result<bool> {
    if out.is_empty() {
        return writer.flush().await.map(|()| true);
    }
    writer.write_buf(out).await.map(|_| false)
}
