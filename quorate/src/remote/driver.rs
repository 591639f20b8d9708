//! The background thread of a [`super::Client`], which drives [`ClientState`] with real sockets and
//! a real clock.

use super::connection::{self, PortShare};
use super::handshake::{Duplex, Greeting, Guard};
use super::options::{ClientOptions, nanos};
use super::queue::Queue;
use super::shared_tasks::SharedTasks;
use super::state::{ClientState, Disconnect};
#[cfg(feature = "rdma")]
use super::upgrade::{self, Dialer};
use super::wire::{ReplicaMessage, StreamOffer};
use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_replica::{Handle, Reason};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};

/// Timeout for sending the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The least space for each read.
const READ_BYTES: usize = 16 << 10;
/// How much longer a client without requests waits after all addresses have failed. The pause
/// quadruples each time, up to [`IDLE_PAUSE_MAX`], and a request ends it.
const IDLE_PAUSE_MIN: Duration = Duration::from_millis(200);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// A connection that has completed its handshake, and the name of its transport.
pub(super) type Link = (Box<dyn Duplex>, &'static str);
/// Resolves to a faster connection to the same replica.
type Upgrade = Pin<Box<dyn Future<Output = Link> + Send>>;

/// What a client connects to.
#[derive(Clone)]
pub(super) enum Target {
    Network,
    /// The replica in this process, whatever the address.
    Local(Handle),
}

impl Target {
    /// Connects and runs the handshake. Returns its final message, and the replica's IP address.
    /// With `tasks`, their borrower can poll the socket.
    async fn connect(
        self,
        address: String,
        options: ClientOptions,
        limit: Nanos,
        tasks: Option<SharedTasks>,
    ) -> io::Result<(Box<dyn Duplex>, ReplicaMessage, IpAddr)> {
        let Self::Local(handle) = self else {
            // Allow for the round trip that a secret's TLS handshake adds to the other three.
            let limit = if options.secret.is_some() { limit.0 / 3 * 4 } else { limit.0 };
            let attempt = Greeting::connect(&address, &options, tasks);
            return timeout(Duration::from_nanos(limit), attempt).await?;
        };
        let (near, far) = tokio::io::duplex(256 << 10);
        tokio::spawn(async move {
            let greeting = Greeting::accept(Box::new(far), &Guard::default()).await?;
            connection::serve(greeting, handle, &PortShare::new(None), None).await
        });
        let (stream, welcome) = Greeting::open(Box::new(near), &address, &options).await?;
        Ok((stream, welcome, Ipv4Addr::LOCALHOST.into()))
    }
}

/// The timer for [`ClientState::poll_timeout`].
struct Alarm {
    /// The instant that times are measured from.
    start: Instant,
    sleep: Pin<Box<Sleep>>,
    due: Option<Nanos>,
}

impl Alarm {
    fn new(start: Instant) -> Self {
        Self { start, sleep: Box::pin(sleep(Duration::ZERO)), due: None }
    }

    /// Resolves at `time`, or at an earlier time from a cancelled call. Keeping that time costs at
    /// most one needless wake-up, whereas moving the timer would cost something for every request.
    async fn ring_by(&mut self, time: Option<Nanos>) {
        if let Some(time) = time
            && self.due.is_none_or(|due| time < due)
        {
            self.due = Some(time);
            self.sleep.as_mut().reset((self.start + Duration::from_nanos(time.0)).into());
        }
        if self.due.is_none() {
            return std::future::pending().await;
        }
        self.sleep.as_mut().await;
        self.due = None;
    }
}

pub(super) struct Driver {
    state: ClientState,
    options: ClientOptions,
    target: Target,
    /// The instant that `state` and all deadlines measure time from.
    start: Instant,
    pub(super) tasks: SharedTasks,
    #[cfg(feature = "rdma")]
    dialer: Result<Dialer, String>,
}

impl Driver {
    pub(super) fn new(options: ClientOptions, target: Target) -> Self {
        let tasks = SharedTasks::new(options.spin);
        Self {
            state: ClientState::new(&options, crate::random()),
            target,
            start: Instant::now(),
            #[cfg(feature = "rdma")]
            dialer: Dialer::new(&options, &tasks),
            tasks,
            options,
        }
    }

    pub(super) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.state.queue)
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
                    Some(connected) => connected,
                    None => return,
                },
            };
            self.set_transport_name(Some(transport));
            let disconnect = self.serve(socket, self.upgrade(offer), &mut upgraded).await;
            self.set_transport_name(None);
            if disconnect == Disconnect::Close {
                return;
            }
            let has_stopped = disconnect == Disconnect::Next(Reason::Stopped);
            self.state.on_disconnect(disconnect, self.now());
            if has_stopped && matches!(self.target, Target::Local(_)) {
                // No replica will ever answer, so every deadline may as well have passed.
                return self.state.on_time(Nanos(u64::MAX));
            }
        }
    }

    fn set_transport_name(&self, transport: Option<&'static str>) {
        *self.state.queue.transport.lock() = transport;
    }

    /// Never resolves unless both ends support a transport other than TCP.
    fn upgrade(&self, _offer: Option<(IpAddr, StreamOffer)>) -> Upgrade {
        #[cfg(feature = "rdma")]
        if let (Ok(dialer), Some(offer)) = (&self.dialer, _offer) {
            let address = self.state.address().to_owned();
            return Box::pin(dialer.clone().upgrade(address, offer, self.options.clone()));
        }
        Box::pin(std::future::pending())
    }

    /// Tries each address in turn until a replica answers. Returns `None` if the client has been
    /// closed and has nothing left to do.
    async fn connect(&mut self) -> Option<(Link, Option<(IpAddr, StreamOffer)>)> {
        let mut idle_pause = IDLE_PAUSE_MIN;
        while !self.state.is_done() {
            let address = self.state.address().to_owned();
            let limit = self.state.connect_timeout();
            let tasks = Some(self.tasks.clone());
            let attempt = self.target.clone().connect(address, self.options.clone(), limit, tasks);
            let made = self.while_serving_callers(attempt).await?;
            let made = made.map(|(socket, welcome, ip)| ((socket, "tcp"), welcome, ip));
            #[cfg(feature = "rdma")]
            let made = match made {
                Ok(made) if upgrade::is_required(&self.options) => {
                    let address = self.state.address().to_owned();
                    let switch =
                        upgrade::require(self.dialer.clone(), made, address, self.options.clone());
                    self.while_serving_callers(switch).await?
                }
                made => made,
            };

            let greeting = made.as_ref().map(|(_, message, _)| message);
            if let Err(pause) = self.state.on_greeting(greeting, self.now()) {
                self.while_serving_callers(sleep(Duration::from_nanos(pause.0))).await?;
                let has_tried_all = pause > Nanos(0);
                if has_tried_all && !self.state.has_requests() && !self.state.is_done() {
                    let _ = timeout(idle_pause, self.take_requests()).await;
                    idle_pause = IDLE_PAUSE_MAX.min(4 * idle_pause);
                }
            } else if let Ok((link, ReplicaMessage::Welcome { streams, .. }, ip)) = made {
                let offer = streams.filter(|_| link.1 == "tcp").map(|offer| (ip, offer));
                return Some((link, offer));
            }
        }
        None
    }

    /// Awaits `future` while still accepting requests and enforcing deadlines. Returns `None` if
    /// the client is closed first.
    async fn while_serving_callers<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(future);
        let mut alarm = Alarm::new(self.start);
        while !self.state.is_done() {
            let due = self.state.poll_timeout(self.now());
            tokio::select! {
                done = &mut future => return Some(done),
                () = self.take_requests() => {}
                () = alarm.ring_by(due) => self.state.on_time(self.now()),
            }
        }
        None
    }

    /// Waits for a request, then takes all that are queued.
    async fn take_requests(&mut self) {
        poll_fn(|context| self.state.queue.poll_ready(context)).await;
        self.state.take_requests(self.now());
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
        let mut alarm = Alarm::new(self.start);
        let mut is_unflushed = false;
        let mut scouts = JoinSet::new();
        loop {
            let now = self.now();
            match self.state.poll_transmit(&mut out, now) {
                None => is_unflushed |= !out.is_empty(),
                Some(Disconnect::Close) => {
                    let _ = timeout(CLOSE_TIMEOUT, async {
                        writer.write_all(&out).await?;
                        writer.shutdown().await
                    })
                    .await;
                    return Disconnect::Close;
                }
                Some(disconnect) => return disconnect,
            }

            if let Some(address) = self.state.poll_scout(now) {
                let limit = self.state.connect_timeout();
                let attempt =
                    self.target.clone().connect(address.clone(), self.options.clone(), limit, None);
                scouts.spawn(async { attempt.await.map(|(_, welcome, _)| (address, welcome)) });
            }

            if incoming.capacity() - incoming.len() < READ_BYTES / 4 {
                incoming.reserve(READ_BYTES);
            }
            let due = self.state.poll_timeout(now);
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
                Some(scouted) = scouts.join_next() => {
                    if let Ok(Ok((address, welcome))) = scouted
                        && let Some(disconnect) = self.state.on_scouted(&address, &welcome)
                    {
                        return disconnect;
                    }
                }
                link = &mut upgrade => {
                    *upgraded = Some(link);
                    return Disconnect::Upgrade;
                }
                () = alarm.ring_by(due) => self.state.on_time(self.now()),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::Replica;
    use crate::options::StorageBackend;
    use quorate_rig::machines::Counter;

    type Running = Pin<Box<dyn Future<Output = ()>>>;

    fn start(address: String) -> (Client, Running) {
        let options = ClientOptions::new([address]);
        let driver = Driver::new(options.clone(), Target::Network);
        (Client::of(driver.queue(), &options, None), Box::pin(driver.run()))
    }

    /// Runs `driver` for a minute of tokio's paused clock, and returns how often it was polled.
    async fn wake_ups_per_minute(driver: &mut Running) -> usize {
        let mut polls = 0;
        let counted = poll_fn(|context| {
            polls += 1;
            // A timer that follows the real clock would keep the paused one from advancing.
            assert!(polls < 1_000, "the client does not sleep");
            driver.as_mut().poll(context)
        });
        timeout(Duration::from_secs(60), counted).await.unwrap_err();
        polls
    }

    #[test]
    fn client_sleeps_after_work() {
        let builder = Replica::builder(1).members(["127.0.0.1:0"]).clients("127.0.0.1:0");
        let builder = builder.storage_backend(StorageBackend::Memory);
        let replica = builder.start(Counter::default()).unwrap();
        quorate_rig::init(&replica.handle());
        let (client, mut driver) = start(replica.clients_address().unwrap().to_string());

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let wake_ups = runtime.block_on(async {
            tokio::select! {
                reply = client.propose(b"+") => assert!(reply.is_ok(), "{reply:?}"),
                () = &mut driver => panic!("the client stopped"),
            }
            tokio::time::pause();
            wake_ups_per_minute(&mut driver).await
        });
        assert!(wake_ups < 10, "{wake_ups} wake-ups");
    }

    #[tokio::test(start_paused = true)]
    async fn disconnected_client_sleeps() {
        let (client, mut driver) = start("127.0.0.1:0".into());
        let wake_ups = wake_ups_per_minute(&mut driver).await;
        assert!(wake_ups < 60, "{wake_ups} wake-ups");

        tokio::select! {
            reply = client.with_timeout(Duration::ZERO).propose(b"+") => assert!(reply.is_err()),
            () = &mut driver => panic!("the client stopped"),
            () = sleep(Duration::from_millis(100)) => panic!("the request did not wake the client"),
        }
    }
}
