//! [`Endpoint`]: opens and accepts streams through the connection manager.

use super::buffers::Buffers;
use super::supervisor::{Command, Mailbox, Supervisor};
use super::{Stream, StreamOptions, probe};
use parking_lot::Mutex;
use quorate_ffi::thread::{CpuMask, spawn_background};
use quorate_ffi::verbs::{
    ConnectOptions, Device, InitQueuePair, Library, NewQueuePair, VerbsError,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The default for [`EndpointOptions::registered_bytes_max`], which is enough for 252 streams of
/// the default size.
pub const REGISTERED_BYTES_MAX: usize = 64 << 20;

/// Options for an [`Endpoint`].
#[derive(Clone, Copy, Debug)]
pub struct EndpointOptions {
    /// The buffer sizes for each stream.
    pub stream: StreamOptions,
    /// Retries and traffic class.
    pub connect: ConnectOptions,
    /// The limit on registered memory across all streams, including those that are being opened or
    /// closed. Connections that would exceed it are refused.
    pub registered_bytes_max: usize,
    /// A connection is refused if it would use a file descriptor with this number or higher, so
    /// that clients cannot use up the descriptors that the log needs. By default there is no limit.
    pub descriptors_max: u64,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self {
            stream: StreamOptions::default(),
            connect: ConnectOptions::default(),
            registered_bytes_max: REGISTERED_BYTES_MAX,
            descriptors_max: u64::MAX,
        }
    }
}

/// Opens and accepts streams on any of a library's devices. Clones share the same limits.
///
/// A background thread named `quorate-streams` makes all the calls that can block: it accepts
/// connections, registers memory, probes peers and frees dropped streams. The thread exits once all
/// clones, acceptors and streams have been dropped.
#[derive(Clone, Debug)]
pub struct Endpoint {
    resources: Arc<Resources>,
    mailbox: Arc<Mailbox>,
    /// The CPUs for connection attempts, which an application's pinned thread may start.
    cpus: CpuMask,
}

impl Endpoint {
    /// Starts the background thread. Devices are opened later, when a connection needs them.
    ///
    /// # Errors
    /// Fails if the system cannot create the thread or its event queue.
    pub fn start(library: &Library, options: EndpointOptions) -> io::Result<Self> {
        let resources = Arc::new(Resources {
            library: library.clone(),
            options,
            devices: Mutex::default(),
            probed: Mutex::default(),
            registered_bytes: AtomicUsize::new(0),
        });
        let mailbox = Supervisor::start(Arc::clone(&resources))?;
        Ok(Self { resources, mailbox, cpus: CpuMask::current() })
    }

    /// Listens on `address`. Port 0 picks a free port. This call can block in the kernel. If the
    /// device is reset, the endpoint starts listening again automatically.
    ///
    /// # Errors
    /// Returns a [`VerbsError`] if the port is in use or no device has the address.
    pub fn listen(&self, address: SocketAddr) -> Result<Acceptor, VerbsError> {
        let listener = self.resources.library.listen(address)?;
        let address = listener.local_addr();
        let inbox = Arc::default();
        let registration = self.mailbox.register();
        self.mailbox.send(Command::Listen(registration.id, listener, Arc::clone(&inbox)));
        Ok(Acceptor { address, inbox, _registration: registration })
    }

    /// Connects to a listener from the local address `from`, or if that is `None`, from the address
    /// that the routing table picks. `private_data` can be at most 52 bytes. The attempt runs on
    /// its own thread, and fails after `timeout`.
    pub fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        private_data: &[u8],
        timeout: Duration,
    ) -> Connecting {
        let inbox = Arc::<Inbox<io::Result<Stream>>>::default();
        let deadline = Instant::now() + timeout;
        let endpoint = self.clone();
        let private_data = private_data.to_vec();
        let result = Arc::clone(&inbox);

        let dial = move || result.push(endpoint.dial(from, to, &private_data, deadline));
        if let Err(error) = self.cpus.for_new_threads(|| spawn_background("quorate-verbs", dial)) {
            inbox.push(Err(error));
        }
        Connecting(inbox)
    }

    fn dial(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        private_data: &[u8],
        deadline: Instant,
    ) -> io::Result<Stream> {
        let Resources { library, options, .. } = &*self.resources;
        let route =
            library.resolve(from, to, options.connect, deadline).map_err(io::Error::other)?;
        let (share, buffers, pair) =
            self.resources.prepare(&route.device_name(), |pair| route.init(pair))?;
        let (pair, connection) =
            route.connect(pair, private_data, deadline).map_err(io::Error::other)?;

        let registration = self.mailbox.register();
        let id = registration.id;
        let stream = Stream::new(buffers, pair).managed(&connection, registration);
        self.mailbox.send(Command::Watch(id, Arc::clone(&stream.connection), connection, share));
        Ok(stream)
    }

    /// How many bytes of registered memory all streams use in total.
    #[must_use]
    pub fn registered_bytes(&self) -> usize {
        self.resources.registered_bytes.load(Ordering::Relaxed)
    }
}

/// Accepts the streams that peers open to one address. Dropping it closes the port.
#[derive(Debug)]
pub struct Acceptor {
    address: SocketAddr,
    inbox: Arc<Inbox<Stream>>,
    _registration: super::supervisor::Registration,
}

impl Acceptor {
    /// The listening address, including the port that was actually bound.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Takes the next stream.
    pub fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<Stream> {
        self.inbox.poll(context)
    }
}

/// The future returned by [`Endpoint::connect`]. If you drop it, the attempt closes its stream.
#[derive(Debug)]
#[must_use = "the stream is closed unless this is polled"]
pub struct Connecting(Arc<Inbox<io::Result<Stream>>>);

impl Future for Connecting {
    type Output = io::Result<Stream>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(context)
    }
}

/// A queue that hands streams to a task. Its length is bounded by the limit on registered memory.
#[derive(Debug)]
pub(super) struct Inbox<T>(Mutex<(VecDeque<T>, Option<Waker>)>);

impl<T> Default for Inbox<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Inbox<T> {
    pub(super) fn push(&self, item: T) {
        let (items, waker) = &mut *self.0.lock();
        items.push_back(item);
        if let Some(waker) = waker.take() {
            waker.wake();
        }
    }

    fn poll(&self, context: &Context<'_>) -> Poll<T> {
        let (items, waker) = &mut *self.0.lock();
        *waker = Some(context.waker().clone());
        items.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

/// The devices and the memory limit of an endpoint.
#[derive(Debug)]
pub(super) struct Resources {
    pub(super) library: Library,
    pub(super) options: EndpointOptions,
    devices: Mutex<BTreeMap<String, Device>>,
    /// The iWARP devices that have passed their probe.
    probed: Mutex<BTreeSet<String>>,
    registered_bytes: AtomicUsize,
}

/// One stream's share of the registered memory. It must be dropped after the buffers.
#[derive(Debug)]
pub(super) struct Share(Arc<Resources>);

impl Drop for Share {
    fn drop(&mut self) {
        let bytes = self.0.options.stream.registered_bytes();
        if self.0.registered_bytes.fetch_sub(bytes, Ordering::Relaxed) == bytes {
            // An open context would delay the device's removal, and occupies a slot in the shared
            // memory table.
            let devices = std::mem::take(&mut *self.0.devices.lock());
            drop(devices);
        }
    }
}

impl Resources {
    /// Creates the buffers and the queue pair of a stream on `device`, and posts its receives.
    pub(super) fn prepare(
        self: &Arc<Self>,
        device: &str,
        init: impl FnOnce(NewQueuePair) -> Result<InitQueuePair, VerbsError>,
    ) -> io::Result<(Share, Buffers, InitQueuePair)> {
        let share = self.take_share()?;
        // Retry once, because a device that was reset keeps its name but has to be reopened.
        let buffers = self.buffers(device).or_else(|_| self.buffers(device))?;
        let pair = buffers.domain().queue_pair(buffers.queue(), buffers.depths());
        let mut pair = pair.and_then(init).map_err(io::Error::other)?;
        buffers.receives().try_for_each(|(id, into)| pair.post_receive_into(id, into))?;
        Ok((share, buffers, pair))
    }

    fn take_share(self: &Arc<Self>) -> io::Result<Share> {
        let bytes = self.options.stream.registered_bytes();
        let limit = self.options.registered_bytes_max;
        let add = |used: usize| used.checked_add(bytes).filter(|total| *total <= limit);
        match self.registered_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(Share(Arc::clone(self))),
            Err(_) => {
                let text = format!(
                    "too many RDMA connections: their buffers have reached the limit of {limit} \
                     bytes of registered memory. Close some connections, or connect over TCP"
                );
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, text))
            }
        }
    }

    /// Probes the device. Failures are not cached, because they may be due to a reset or a port
    /// that is temporarily down.
    fn probe(&self, name: &str) -> io::Result<()> {
        // The lock makes other connections wait for the result.
        let mut probed = self.probed.lock();
        if !probed.contains(name) {
            probe::run(&self.library, name)?;
            probed.insert(name.to_owned());
        }
        Ok(())
    }

    /// Allocates buffers. The device stays open until its last stream closes or the device is
    /// removed.
    fn buffers(&self, name: &str) -> io::Result<Buffers> {
        let known = self.devices.lock().get(name).cloned();
        let device = known.map_or_else(|| self.library.open(name), Ok).map_err(io::Error::other)?;
        if device.is_iwarp() {
            self.probe(name)?;
        }

        // Streams learn about failures from their completions. We only drain the events so that
        // they don't pile up.
        while device.next_event().is_some() {}
        let buffers = Buffers::new(&device, self.options.stream);
        let replaced = match &buffers {
            Err(error) if error.is_device_lost() => self.devices.lock().remove(name),
            _ => self.devices.lock().insert(name.to_owned(), device),
        };
        drop(replaced);
        buffers.map_err(io::Error::other)
    }
}
