//! The thread of a [`super::Client`]. It connects, runs the timers, and serves the connection
//! unless a caller does.

use super::alarm::Alarm;
use super::connector::{Connector, Upgrade};
use super::link::Link;
use super::pipe::{Pipe, Watch};
use super::queue::Queue;
use super::shared_link::{SharedLink, WATCH_INTERVAL};
use super::side_pipes::SidePipes;
use super::state::{ClientState, Disconnect};
use super::target::{Connected, Target};
use super::wire::ReplicaMessage;
use parking_lot::MappedMutexGuard;
use quorate_consensus::Nanos;
use quorate_replica::Reason;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::task::JoinSet;

/// What the client's thread does after a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Work,
    Poll,
    Sleep,
}

pub(super) struct Driver {
    pub(super) shared: Arc<SharedLink>,
    connector: Connector,
    /// `None` while a caller serves the connection, so that replies don't wake this thread.
    descriptor: Option<Watch>,
    /// Whether a read may find something.
    is_readable: bool,
    /// The handshakes in progress, each with its address.
    dials: JoinSet<(String, io::Result<Connected>)>,
    upgrade: Option<Upgrade>,
    sides: SidePipes,
}

/// They can only be created inside the runtime.
struct Alarms {
    state: Alarm,
    /// Rings when it is time to check that a caller is still polling the connection.
    watchdog: Alarm,
}

impl Drop for Driver {
    fn drop(&mut self) {
        // The runtime must forget the descriptor before the pipe closes it.
        self.descriptor = None;
        drop(self.shared.close());
    }
}

fn lock(shared: &SharedLink) -> MappedMutexGuard<'_, Link> {
    shared.lock().expect("the driver closes the link last")
}

impl Driver {
    pub(super) fn new(connector: Connector) -> Self {
        let options = &connector.options;
        let link = Link::new(ClientState::new(options, crate::random()), options.spin);
        Self {
            shared: Arc::new(SharedLink::new(link)),
            connector,
            descriptor: None,
            is_readable: false,
            dials: JoinSet::new(),
            upgrade: None,
            sides: SidePipes::default(),
        }
    }

    pub(super) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&lock(&self.shared).state.queue)
    }

    /// Returns when the client is closed, and has nothing left to do.
    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let [state, watchdog] = [(); 2].map(|()| Alarm::new(shared.start));
        let mut alarms = Alarms { state, watchdog };
        let mut bell = pin!(shared.bell.0.notified());
        let last = poll_fn(|context| {
            while bell.as_mut().poll(context).is_ready() {
                bell.set(shared.bell.0.notified());
            }
            let mut link = lock(&shared);
            let mut next = self.turn(&mut link, &mut alarms, context);
            match link.end.take() {
                Some(Disconnect::Close) => return Poll::Ready(self.detach(&mut link)),
                // No replica will ever answer, so every deadline may as well have passed.
                Some(Disconnect::Next(Reason::Stopped))
                    if let Target::Local(_) = self.connector.target =>
                {
                    link.state.on_disconnect(Disconnect::Next(Reason::Stopped), shared.now());
                    link.state.on_time(Nanos(u64::MAX));
                    return Poll::Ready(None);
                }
                Some(disconnect) => {
                    self.detach(&mut link);
                    link.state.on_disconnect(disconnect, shared.now());
                    next = Next::Work;
                }
                None if link.pipe.is_none() && link.state.is_done() => return Poll::Ready(None),
                None => {}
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
        });

        if let Some(pipe) = last.await {
            pipe.close().await;
        }
    }

    /// Takes the connection away from the link.
    fn detach(&mut self, link: &mut Link) -> Option<Pipe> {
        (self.descriptor, self.upgrade) = (None, None);
        self.shared.take_back();
        *link.state.queue.transport.lock() = None;
        link.pipe.take()
    }

    /// Replaces the link's connection.
    fn attach(&mut self, link: &mut Link, pipe: Pipe, now: Nanos) {
        (self.descriptor, self.upgrade) = (None, None);
        self.shared.take_back();
        pipe.set_waker(&Arc::clone(&self.shared.bell).into());
        *link.state.queue.transport.lock() = Some(pipe.transport);
        link.attach(pipe, now);
    }

    /// Returns whether the connection has had an event.
    fn poll_descriptor(&mut self, context: &mut Context<'_>) -> bool {
        let Some(descriptor) = &self.descriptor else { return false };
        let [is_readable, is_writable] = descriptor.poll(context);
        self.is_readable |= is_readable;
        is_readable || is_writable
    }

    /// Handles ready I/O and expired timers, and registers the waker for the next ones.
    fn turn(&mut self, link: &mut Link, alarms: &mut Alarms, context: &mut Context<'_>) -> Next {
        let now = self.shared.now();
        let is_lent = self.shared.update_lending(alarms.watchdog.has_rung(context));
        if is_lent {
            self.descriptor = None;
            alarms.watchdog.ring_by(Some(now + WATCH_INTERVAL));
        } else if self.descriptor.is_none()
            && let Some(pipe) = link.open_pipe()
        {
            match pipe.register() {
                Ok(descriptor) => self.descriptor = Some(descriptor),
                Err(error) => link.end = Some(Disconnect::Next(Reason::Remote(error.to_string()))),
            }
            self.is_readable = true;
        }

        self.poll_descriptor(context);
        let is_stream = link.open_pipe().is_some_and(Pipe::is_stream);
        if !is_lent && (self.is_readable || is_stream) {
            self.is_readable = link.receive(now) == Some(true);
        }
        self.sides.receive(&mut link.state, now, context);
        if alarms.state.has_rung(context) {
            link.state.on_time(now);
        }
        link.send(now);
        while let Some(address) = link.state.poll_side() {
            let attempt = self.connector.connect(&address, true, link.state.connect_timeout());
            self.sides.open(address, attempt);
        }
        let has_side_work = self.sides.send(&mut link.state, now, context);
        if link.end.is_none() && self.poll_better_connection(link, now, context) || has_side_work {
            return Next::Work;
        }

        alarms.state.ring_by(link.state.poll_timeout(now));
        link.alarm = alarms.state.due;
        if alarms.state.is_ringing(context) || alarms.watchdog.is_ringing(context) {
            Next::Work
        } else if is_lent {
            Next::Sleep
        } else if self.poll_descriptor(context) || self.is_readable {
            Next::Work
        } else if link.polls_stream(now) {
            Next::Poll
        } else {
            Next::Sleep
        }
    }

    /// Starts the handshakes that are due, and takes the result of one. Returns whether there was
    /// any.
    fn poll_better_connection(
        &mut self,
        link: &mut Link,
        now: Nanos,
        context: &mut Context<'_>,
    ) -> bool {
        while let Some(address) = link.state.poll_dial(now) {
            let attempt = self.connector.connect(&address, false, link.state.connect_timeout());
            self.dials.spawn(async { (address, attempt.await) });
        }
        if !self.dials.is_empty()
            && let Poll::Ready(Some(dialed)) = self.dials.poll_join_next(context)
        {
            let (address, made) = dialed.expect("a handshake does not panic");
            // The shard may have moved to hosts that only other shards have told us of.
            if let Target::Trunks(trunks) = &self.connector.target {
                link.state.suggest(trunks.hosts());
            }
            if link.state.on_greeting(&address, made.as_ref().map(|it| &it.welcome), now)
                && let Ok(Connected { pipe, welcome, ip }) = made
                && let ReplicaMessage::Welcome { streams, .. } = welcome
            {
                let offer = streams.filter(|_| !pipe.is_stream());
                self.dials = JoinSet::new();
                self.attach(link, pipe, now);
                self.upgrade = offer.and_then(|offer| self.connector.upgrade(address, (ip, offer)));
            }
            return true;
        }
        let Some(Poll::Ready(pipe)) = self.upgrade.as_mut().map(|it| it.as_mut().poll(context))
        else {
            return false;
        };
        link.state.on_disconnect(Disconnect::Upgrade, now);
        self.attach(link, pipe, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Replica;
    use crate::options::StorageBackend;
    use crate::remote::client::Thread;
    use crate::test_host::TimeoutFactor;
    use crate::{Client, ClientOptions};
    use quorate_rig::machines::Counter;
    use std::pin::Pin;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    type Running = Pin<Box<dyn Future<Output = ()>>>;

    fn start(address: String) -> (Client, Running) {
        let options = ClientOptions::new([address]);
        let driver = Driver::new(Connector::new(options.clone(), Target::Network));
        let (id, link) = (std::thread::current().id(), Arc::clone(&driver.shared));
        let factor = TimeoutFactor::from_environment().unwrap();
        let client = Client::of(driver.queue(), &options, Some(Thread { id, link, factor }), None);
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

    #[tokio::test]
    async fn request_wakes_a_disconnected_client() {
        let (client, mut driver) = start("127.0.0.1:0".into());
        timeout(Duration::from_millis(50), &mut driver).await.unwrap_err();
        assert!(!client.is_connected() && client.last_error().is_some());

        tokio::select! {
            reply = client.with_timeout(Duration::ZERO).propose(b"+") => assert!(reply.is_err()),
            () = &mut driver => panic!("the client stopped"),
            () = sleep(Duration::from_secs(10)) => panic!("the request did not wake the client"),
        }
    }
}
