//! An endpoint's background thread, which accepts connections, monitors them and frees them.

use super::buffers::Buffers;
use super::connection::Connection;
use super::endpoint::{Inbox, Resources, Share};
use super::{PROBE_INTERVAL, Stream, StreamError};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use parking_lot::Mutex;
use quorate_ffi::verbs::{self, ConnectRequest, ConnectionEvent, Listener, QueuePair};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long a dialer has to confirm a connection that we accepted.
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long we wait for a dropped stream's last bytes to reach the peer.
const LINGER: Duration = Duration::from_secs(1);
/// How often a lingering stream is polled.
const LINGER_POLL: Duration = Duration::from_millis(1);
/// How often we try to reopen a listener whose device was removed.
const LISTEN_RETRY: Duration = Duration::from_millis(100);
/// Maximum number of requests that one listener accepts before other events are processed.
const REQUESTS_MAX: usize = 16;
const MAILBOX: Token = Token(0);

/// A command for the thread. Each refers to a [`Registration`], and there are at most two per
/// listener or stream.
#[derive(Debug)]
pub(super) enum Command {
    Listen(Token, Listener, Arc<Inbox<Stream>>),
    Watch(Token, Arc<Mutex<Connection>>, verbs::Connection, Share),
    Release(Token),
    Stop,
}

/// Sends commands to the thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct Mailbox {
    commands: Sender<Command>,
    waker: Arc<mio::Waker>,
    next_id: AtomicUsize,
}

impl Mailbox {
    pub(super) fn send(&self, command: Command) {
        // The thread outlives its mailbox, and a waker fails only if a wake-up is pending.
        let _ = self.commands.send(command);
        let _ = self.waker.wake();
    }

    pub(super) fn register(self: &Arc<Self>) -> Registration {
        let id = Token(self.next_id.fetch_add(1, Ordering::Relaxed));
        Registration { id, mailbox: Arc::clone(self) }
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.send(Command::Stop);
    }
}

/// A listener or a stream that the thread holds until this is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    pub(super) id: Token,
    mailbox: Arc<Mailbox>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.mailbox.send(Command::Release(self.id));
    }
}

struct Port {
    address: SocketAddr,
    /// `None` while its device is missing.
    listener: Option<Listener>,
    inbox: Arc<Inbox<Stream>>,
}

/// A connection that its dialer has not confirmed yet. The fields are dropped in this order.
struct Accepted {
    pair: QueuePair,
    buffers: Buffers,
    manager: verbs::Connection,
    share: Share,
    registration: Registration,
    inbox: Arc<Inbox<Stream>>,
    deadline: Instant,
}

/// An established connection. The fields are dropped in this order.
struct Open {
    connection: Arc<Mutex<Connection>>,
    manager: verbs::Connection,
    _share: Share,
}

pub(super) struct Supervisor {
    resources: Arc<Resources>,
    mailbox: Weak<Mailbox>,
    commands: Receiver<Command>,
    poll: Poll,
    /// Closing it would discard the wake-up for [`Command::Stop`].
    _waker: Arc<mio::Waker>,
    ports: BTreeMap<Token, Port>,
    accepted: BTreeMap<Token, Accepted>,
    open: BTreeMap<Token, Open>,
    /// Dropped streams, each with the deadline for closing it.
    lingering: Vec<(Open, Instant)>,
    refused: u64,
    is_stopped: bool,
}

impl Supervisor {
    pub(super) fn start(resources: Arc<Resources>) -> io::Result<Arc<Mailbox>> {
        let poll = Poll::new()?;
        let waker = Arc::new(mio::Waker::new(poll.registry(), MAILBOX)?);
        let (sender, commands) = channel();
        let next_id = AtomicUsize::new(MAILBOX.0 + 1);
        let mailbox = Arc::new(Mailbox { commands: sender, waker: Arc::clone(&waker), next_id });

        let supervisor = Self {
            resources,
            mailbox: Arc::downgrade(&mailbox),
            commands,
            poll,
            _waker: waker,
            ports: BTreeMap::new(),
            accepted: BTreeMap::new(),
            open: BTreeMap::new(),
            lingering: Vec::new(),
            refused: 0,
            is_stopped: false,
        };
        quorate_ffi::thread::spawn("quorate-streams", || supervisor.run())?;
        Ok(mailbox)
    }

    fn run(mut self) {
        let mut events = Events::with_capacity(64);
        let mut probed_at = Instant::now();
        while !self.is_stopped || !self.lingering.is_empty() {
            // It fails only when a signal interrupts it.
            let timeout = self.timeout(probed_at);
            let _ = self.poll.poll(&mut events, Some(timeout));
            while let Ok(command) = self.commands.try_recv() {
                self.execute(command);
            }
            for event in &events {
                self.take_requests(event.token());
                self.confirm(event.token());
                self.take_disconnect(event.token());
            }

            let now = Instant::now();
            if now >= probed_at + PROBE_INTERVAL {
                probed_at = now;
                self.open.values().for_each(|open| open.connection.lock().probe());
                self.accepted.retain(|_, accepted| now < accepted.deadline);
            }
            self.lingering.retain(|(open, deadline)| {
                let delivered = open.connection.lock().deliver();
                now < *deadline && delivered.is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock)
            });
            self.listen_again();
        }
    }

    fn timeout(&self, probed_at: Instant) -> Duration {
        if !self.lingering.is_empty() {
            LINGER_POLL
        } else if self.ports.values().any(|port| port.listener.is_none()) {
            LISTEN_RETRY
        } else {
            PROBE_INTERVAL.saturating_sub(probed_at.elapsed())
        }
    }

    fn watch(&self, id: Token, source: &impl AsRawFd) -> io::Result<()> {
        self.poll.registry().register(&mut SourceFd(&source.as_raw_fd()), id, Interest::READABLE)
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Listen(id, listener, inbox) => {
                let address = listener.local_addr();
                let listener = self.watch(id, &listener).ok().map(|()| listener);
                self.ports.insert(id, Port { address, listener, inbox });
            }
            Command::Watch(id, connection, manager, share) => {
                if let Err(error) = self.watch(id, &manager) {
                    let reason = format!(
                        "cannot register it with epoll: {error}. Check the free memory and the \
                         sysctl fs.epoll.max_user_watches"
                    );
                    connection.lock().close(StreamError::Device(reason));
                }
                self.open.insert(id, Open { connection, manager, _share: share });
            }
            Command::Release(id) => {
                self.ports.remove(&id);
                let deadline = Instant::now() + LINGER;
                self.lingering.extend(self.open.remove(&id).map(|open| (open, deadline)));
            }
            Command::Stop => self.is_stopped = true,
        }
    }

    fn listen_again(&mut self) {
        let closed = self.ports.iter().filter(|(_, port)| port.listener.is_none());
        let reopened = closed.filter_map(|(id, port)| {
            let listener = self.resources.library.listen(port.address).ok()?;
            Some(Command::Listen(*id, listener, Arc::clone(&port.inbox)))
        });
        for command in reopened.collect::<Vec<_>>() {
            self.execute(command);
        }
    }

    fn take_requests(&mut self, id: Token) {
        for _ in 0..REQUESTS_MAX {
            let Some(port) = self.ports.get_mut(&id) else { return };
            let request = match port.listener.as_mut().map(Listener::next_request) {
                None | Some(Ok(None)) => return,
                Some(Ok(Some(request))) => request,
                Some(Err(error)) => {
                    tracing::warn!(%error,
                        "an RDMA listener lost its device, and will listen again when the device \
                         is back"
                    );
                    port.listener = None;
                    return;
                }
            };

            let inbox = Arc::clone(&port.inbox);
            let peer = request.peer_addr();
            if let Err(error) = self.accept(request, inbox) {
                self.refused += 1;
                if self.refused.is_power_of_two() {
                    tracing::warn!(%peer, %error, total = self.refused, "refused an RDMA connection");
                }
            }
        }

        // Re-registering triggers the event again if more requests are pending. It cannot fail for
        // an open file descriptor.
        if let Some(listener) = self.ports.get(&id).and_then(|port| port.listener.as_ref()) {
            let source = &mut SourceFd(&listener.as_raw_fd());
            let _ = self.poll.registry().reregister(source, id, Interest::READABLE);
        }
    }

    fn accept(&mut self, request: ConnectRequest, inbox: Arc<Inbox<Stream>>) -> io::Result<()> {
        let options = self.resources.options;
        let (share, buffers, pair) =
            self.resources.prepare(&request.device_name(), |pair| request.init(pair))?;
        if buffers.channel.as_raw_fd() as u64 >= options.descriptors_max {
            return Err(io::Error::other(
                "too many open files. Raise the file descriptor limit (`ulimit -n`)",
            ));
        }
        let (pair, manager) =
            request.accept(pair, &[], options.connect).map_err(io::Error::other)?;

        let registration = self.mailbox.upgrade().ok_or(io::ErrorKind::NotConnected)?.register();
        let id = registration.id;
        let deadline = Instant::now() + ESTABLISH_TIMEOUT;
        self.watch(id, &manager)?;
        let accepted = Accepted { pair, buffers, manager, share, registration, inbox, deadline };
        self.accepted.insert(id, accepted);
        Ok(())
    }

    /// Hands over an accepted connection once it is established, or drops it if it has failed.
    fn confirm(&mut self, id: Token) {
        let Some(event) = self.accepted.get_mut(&id).and_then(|it| it.manager.next_event()) else {
            return;
        };
        let Some(accepted) = self.accepted.remove(&id) else { return };
        if event == ConnectionEvent::Established {
            let Accepted { pair, buffers, manager, share, registration, inbox, .. } = accepted;
            let stream = Stream::new(buffers, pair).managed(&manager, registration);
            let connection = Arc::clone(&stream.connection);
            self.open.insert(id, Open { connection, manager, _share: share });
            inbox.push(stream);
        }
    }

    fn take_disconnect(&mut self, id: Token) {
        let Some(open) = self.open.get_mut(&id) else { return };
        while let Some(event) = open.manager.next_event() {
            if event == ConnectionEvent::Disconnected {
                open.connection.lock().close(StreamError::Closed);
            }
        }
    }
}
