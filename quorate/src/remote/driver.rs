//! The thread of a [`super::Client`]. It connects, runs the timers, and serves the connection
//! unless a caller does.

use super::alarm::Alarm;
use super::link::Link;
use super::options::ClientOptions;
use super::pipe::{Medium, Pipe};
use super::queue::Queue;
use super::shared_link::{SharedLink, WATCH_INTERVAL};
use super::state::{ClientState, Disconnect};
use super::target::{Connected, Target};
#[cfg(feature = "rdma")]
use super::upgrade::{self, Dialer};
use super::wire::{ReplicaMessage, StreamOffer};
use parking_lot::MappedMutexGuard;
use quorate_consensus::Nanos;
use quorate_replica::Reason;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Timeout for sending the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The extra reconnect delay for an idle client once every address has failed. It quadruples each
/// round, up to [`IDLE_PAUSE_MAX`]. A new request cuts it short.
const IDLE_PAUSE_MIN: Duration = Duration::from_millis(200);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Resolves to a faster connection to the same replica.
type Upgrade = Pin<Box<dyn Future<Output = Pipe> + Send>>;

/// What the client's thread does after a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Work,
    Poll,
    Sleep,
}

/// What the client's thread waits for on behalf of one connection.
struct Watch {
    /// `None` while a caller serves the connection, so that replies don't wake this thread.
    descriptor: Option<AsyncFd<RawFd>>,
    /// Whether a read may find something.
    is_readable: bool,
    /// Rings when it is time to check that a caller is still polling the connection.
    watchdog: Alarm,
    scouts: JoinSet<io::Result<(String, ReplicaMessage)>>,
    upgrade: Upgrade,
    /// The connection that is to replace this one.
    upgraded: Option<Pipe>,
}

impl Watch {
    /// Returns whether the connection has had an event.
    fn poll_descriptor(&mut self, context: &mut Context<'_>) -> bool {
        let Some(descriptor) = &self.descriptor else { return false };
        let [is_readable, is_writable] =
            [descriptor.poll_read_ready(context), descriptor.poll_write_ready(context)]
                .map(|event| event.map_ok(|mut event| event.clear_ready()).is_ready());
        self.is_readable |= is_readable;
        is_readable || is_writable
    }
}

pub(super) struct Driver {
    pub(super) shared: Arc<SharedLink>,
    options: ClientOptions,
    target: Target,
    #[cfg(feature = "rdma")]
    dialer: Result<Dialer, String>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        drop(self.shared.close());
    }
}

impl Driver {
    pub(super) fn new(options: ClientOptions, target: Target) -> Self {
        let link = Link::new(ClientState::new(&options, crate::random()), options.spin);
        Self {
            shared: Arc::new(SharedLink::new(link)),
            target,
            #[cfg(feature = "rdma")]
            dialer: Dialer::new(&options),
            options,
        }
    }

    fn link(&self) -> MappedMutexGuard<'_, Link> {
        self.shared.lock().expect("the driver closes the link last")
    }

    fn state<T>(&self, call: impl FnOnce(&mut ClientState, Nanos) -> T) -> T {
        call(&mut self.link().state, self.shared.now())
    }

    pub(super) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.link().state.queue)
    }

    fn address(&self) -> String {
        self.link().state.address().to_owned()
    }

    pub(super) async fn run(self) {
        let (queue, mut upgraded) = (self.queue(), None);
        loop {
            let (pipe, offer) = match upgraded.take() {
                Some(pipe) => (pipe, None),
                None => match self.connect().await {
                    Some(connected) => connected,
                    None => return,
                },
            };
            *queue.transport.lock() = Some(pipe.transport);
            let disconnect;
            (disconnect, upgraded) = self.serve(pipe, self.upgrade(offer)).await;
            *queue.transport.lock() = None;
            if disconnect == Disconnect::Close {
                return;
            }
            let has_stopped = disconnect == Disconnect::Next(Reason::Stopped);
            self.state(|state, now| state.on_disconnect(disconnect, now));
            if has_stopped && matches!(self.target, Target::Local(_)) {
                // No replica will ever answer, so every deadline may as well have passed.
                if let Some(mut link) = self.shared.close() {
                    link.state.on_time(Nanos(u64::MAX));
                }
                return;
            }
        }
    }

    /// Never resolves unless both ends support a transport other than TCP.
    fn upgrade(&self, _offer: Option<(IpAddr, StreamOffer)>) -> Upgrade {
        #[cfg(feature = "rdma")]
        if let (Ok(dialer), Some(offer)) = (&self.dialer, _offer) {
            return Box::pin(dialer.clone().upgrade(self.address(), offer, self.options.clone()));
        }
        Box::pin(std::future::pending())
    }

    /// Tries each address in turn until a replica answers. Returns `None` if the client has been
    /// closed and has nothing left to do.
    async fn connect(&self) -> Option<(Pipe, Option<(IpAddr, StreamOffer)>)> {
        let mut idle_pause = IDLE_PAUSE_MIN;
        while !self.state(|state, _| state.is_done()) {
            let limit = self.state(|state, _| state.connect_timeout());
            let attempt = self.target.clone().connect(self.address(), self.options.clone(), limit);
            let made = self.while_serving_callers(attempt).await?;
            #[cfg(feature = "rdma")]
            let made = match made {
                Ok(made) if upgrade::is_required(&self.options) => {
                    let (dialer, options) = (self.dialer.clone(), self.options.clone());
                    let switch = upgrade::require(dialer, made, self.address(), options);
                    self.while_serving_callers(switch).await?
                }
                made => made,
            };

            let greeting = made.as_ref().map(|made| &made.welcome);
            if let Err(pause) = self.state(|state, now| state.on_greeting(greeting, now)) {
                self.while_serving_callers(sleep(Duration::from_nanos(pause.0))).await?;
                let has_tried_all = pause > Nanos(0);
                if has_tried_all && self.state(|it, _| !it.has_requests() && !it.is_done()) {
                    let _ = timeout(idle_pause, self.shared.bell.0.notified()).await;
                    idle_pause = IDLE_PAUSE_MAX.min(4 * idle_pause);
                }
            } else if let Ok(Connected { pipe, welcome, ip }) = made
                && let ReplicaMessage::Welcome { streams, .. } = welcome
            {
                let offer = streams.filter(|_| !pipe.is_stream()).map(|offer| (ip, offer));
                return Some((pipe, offer));
            }
        }
        None
    }

    /// Awaits `future` while still accepting requests and enforcing deadlines. Returns `None` if
    /// the client is closed first.
    async fn while_serving_callers<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let mut alarm = Alarm::new(self.shared.start);
        loop {
            alarm.ring_by(self.state(|state, now| {
                state.take_requests(now);
                (!state.is_done()).then(|| state.poll_timeout(now))
            })?);
            let rung =
                poll_fn(|it| if alarm.has_rung(it) { Poll::Ready(()) } else { Poll::Pending });
            tokio::select! {
                done = &mut future => return Some(done),
                () = self.shared.bell.0.notified() => {}
                () = rung => self.state(ClientState::on_time),
            }
        }
    }

    /// Serves one connection until it closes. Also returns a faster one that replaces it.
    async fn serve(&self, pipe: Pipe, upgrade: Upgrade) -> (Disconnect, Option<Pipe>) {
        match &pipe.medium {
            Medium::Socket(_) => {}
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => stream.set_waker(Arc::clone(&self.shared.bell).into()),
        }
        self.link().attach(pipe, self.shared.now());
        let mut alarm = Alarm::new(self.shared.start);
        let mut watch = Watch {
            descriptor: None,
            is_readable: true,
            watchdog: Alarm::new(self.shared.start),
            scouts: JoinSet::new(),
            upgrade,
            upgraded: None,
        };

        let mut bell = pin!(self.shared.bell.0.notified());
        let (disconnect, mut pipe) = poll_fn(|context| {
            while bell.as_mut().poll(context).is_ready() {
                bell.set(self.shared.bell.0.notified());
            }
            let mut link = self.link();
            let next = self.turn(&mut link, &mut watch, &mut alarm, context);
            if let Some(disconnect) = link.end.take() {
                self.shared.take_back();
                return Poll::Ready((disconnect, link.pipe.take().expect("it was attached")));
            }
            drop(link);
            if next == Next::Poll {
                // The thread that will produce the input may need this core.
                std::thread::yield_now();
            }
            if next != Next::Sleep {
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;

        // The runtime must forget the descriptor before the pipe closes it.
        watch.descriptor = None;
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while disconnect == Disconnect::Close
            && pipe.finish().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && Instant::now() < deadline
        {
            sleep(Duration::from_nanos(WATCH_INTERVAL.0)).await;
        }
        (disconnect, watch.upgraded)
    }

    /// Handles ready I/O and expired timers, and registers the waker for the next ones.
    fn turn(
        &self,
        link: &mut Link,
        watch: &mut Watch,
        alarm: &mut Alarm,
        context: &mut Context<'_>,
    ) -> Next {
        let now = self.shared.now();
        let is_lent = self.shared.update_lending(watch.watchdog.has_rung(context));
        if is_lent {
            watch.descriptor = None;
            watch.watchdog.ring_by(Some(now + WATCH_INTERVAL));
        } else if watch.descriptor.is_none()
            && let Some(pipe) = link.open_pipe()
        {
            #[allow(deprecated, reason = "the replacement is unsafe, and the pipe outlives this")]
            match AsyncFd::new(pipe.medium.as_fd().as_raw_fd()) {
                Ok(descriptor) => watch.descriptor = Some(descriptor),
                Err(error) => link.end = Some(Disconnect::Next(Reason::Remote(error.to_string()))),
            }
            watch.is_readable = true;
        }

        watch.poll_descriptor(context);
        let is_stream = link.open_pipe().is_some_and(Pipe::is_stream);
        if !is_lent && (watch.is_readable || is_stream) {
            watch.is_readable = link.receive(now) == Some(true);
        }
        if alarm.has_rung(context) {
            link.state.on_time(now);
        }
        link.send(now);
        self.poll_better_connection(link, watch, now, context);

        alarm.ring_by(link.state.poll_timeout(now));
        link.alarm = alarm.due;
        if alarm.is_ringing(context) || watch.watchdog.is_ringing(context) {
            Next::Work
        } else if is_lent {
            Next::Sleep
        } else if watch.poll_descriptor(context) || watch.is_readable {
            Next::Work
        } else if link.polls_stream(now) {
            Next::Poll
        } else {
            Next::Sleep
        }
    }

    /// Asks another replica who leads, if that is due. Ends this connection if the answer names a
    /// better replica, or if a transport upgrade is ready.
    fn poll_better_connection(
        &self,
        link: &mut Link,
        watch: &mut Watch,
        now: Nanos,
        context: &mut Context<'_>,
    ) {
        if let Some(address) = link.state.poll_scout(now) {
            let limit = link.state.connect_timeout();
            let attempt = self.target.clone().connect(address.clone(), self.options.clone(), limit);
            watch.scouts.spawn(async { attempt.await.map(|made| (address, made.welcome)) });
        }
        while link.end.is_none()
            && let Poll::Ready(Some(scouted)) = watch.scouts.poll_join_next(context)
        {
            if let Ok(Ok((address, welcome))) = scouted {
                link.end = link.state.on_scouted(&address, &welcome);
            }
        }
        if link.end.is_none()
            && let Poll::Ready(pipe) = watch.upgrade.as_mut().poll(context)
        {
            (link.end, watch.upgraded) = (Some(Disconnect::Upgrade), Some(pipe));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::Replica;
    use crate::options::StorageBackend;
    use crate::remote::client::Thread;
    use crate::test_host::TimeoutFactor;
    use quorate_rig::machines::Counter;

    type Running = Pin<Box<dyn Future<Output = ()>>>;

    fn start(address: String) -> (Client, Running) {
        let options = ClientOptions::new([address]);
        let driver = Driver::new(options.clone(), Target::Network);
        let (id, link) = (std::thread::current().id(), Arc::clone(&driver.shared));
        let factor = TimeoutFactor::from_environment().unwrap();
        let client = Client::of(driver.queue(), &options, Some(Thread { id, link, factor }));
        (client, Box::pin(driver.run()))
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
