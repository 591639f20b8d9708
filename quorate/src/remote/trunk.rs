//! [`Trunks`], the connections that a client's shards share: one to each host.
//!
//! Each shard has a [`ClientState`](super::state::ClientState) of its own, which chooses its host
//! and fails over as usual. It uses a [`Channel`] as its connection. The ID of each frame names its
//! shard, so a trunk only has to route frames to the right channel.

use super::connector::{Connector, Upgrade};
use super::pipe::{Established, Medium, Pipe, Watch};
use super::pipeline::OUT_BYTES;
use super::target::Connected;
use super::wire::{
    ClientMessage, Malformed, ReplicaMessage, first_id, peek_frame, shard_of, take_replica_message,
};
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use quorate_replica::Failure;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{interval, timeout};

/// A trunk that has no channel at two checks in a row is closed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The trunks of one client.
#[derive(Debug)]
pub(super) struct Trunks {
    connector: Mutex<Connector>,
    /// By address, and by whether they are side connections.
    open: Mutex<BTreeMap<(String, bool), Arc<Trunk>>>,
    /// The addresses that the members of any shard have published.
    hosts: Mutex<BTreeSet<String>>,
    /// Each trunk's task has a receiver.
    is_closing: watch::Sender<bool>,
}

type Trunk = Mutex<Shared>;

/// What a trunk's task shares with its channels.
#[derive(Debug, Default)]
struct Shared {
    outgoing: BytesMut,
    task: Option<Waker>,
    /// By shard.
    inboxes: BTreeMap<u16, Inbox>,
    /// The shards that are waiting for room in `outgoing`.
    blocked: Vec<u16>,
    /// The number of channels so far.
    channels: u64,
    /// The number of reads so far. The handshake is the first.
    reads: u64,
    transport: &'static str,
    /// Why the connection has ended.
    error: Option<(io::ErrorKind, String)>,
}

#[derive(Debug)]
struct Inbox {
    channel: u64,
    bytes: BytesMut,
    waker: Waker,
    /// Whether the trunk has moved to another connection, so that all in flight is lost.
    is_reset: bool,
}

impl Shared {
    fn send(&mut self, message: &ClientMessage) {
        message.encode(&mut self.outgoing);
        self.task.take().into_iter().for_each(Waker::wake);
    }

    fn fail(&mut self, error: &io::Error) {
        self.error.get_or_insert_with(|| (error.kind(), error.to_string()));
        let wakers = std::mem::take(&mut self.inboxes).into_values().map(|inbox| inbox.waker);
        wakers.chain(self.task.take()).for_each(Waker::wake);
    }
}

/// One shard's share of a trunk.
#[derive(Debug)]
pub(super) struct Channel {
    trunk: Arc<Trunk>,
    shard: u16,
    number: u64,
}

impl Channel {
    fn inbox<'a>(&self, shared: &'a mut Shared) -> io::Result<&'a mut Inbox> {
        if let Some((kind, text)) = &shared.error {
            return Err(io::Error::new(*kind, text.clone()));
        }
        let own = shared.inboxes.get_mut(&self.shard).filter(|it| it.channel == self.number);
        own.ok_or_else(|| io::Error::other("the client has connected again"))
    }

    /// `waker` is woken when a read or a write may succeed.
    pub(super) fn set_waker(&self, waker: &Waker) {
        if let Ok(inbox) = self.inbox(&mut self.trunk.lock()) {
            inbox.waker.clone_from(waker);
        }
    }

    pub(super) fn transport(&self) -> &'static str {
        self.trunk.lock().transport
    }

    /// Appends all received bytes to `into`. [`io::ErrorKind::Interrupted`] means that the trunk
    /// has switched connections: the channel is still usable, but data in flight was lost.
    pub(super) fn read(&self, into: &mut BytesMut) -> io::Result<()> {
        let mut shared = self.trunk.lock();
        let inbox = self.inbox(&mut shared)?;
        if std::mem::take(&mut inbox.is_reset) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if inbox.bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        into.unsplit(std::mem::take(&mut inbox.bytes));
        Ok(())
    }

    /// Takes all of `pieces` or none, since other shards' frames may follow.
    pub(super) fn write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut shared = self.trunk.lock();
        if self.inbox(&mut shared)?.is_reset {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if shared.outgoing.len() >= OUT_BYTES {
            if !shared.blocked.contains(&self.shard) {
                shared.blocked.push(self.shard);
            }
            return Err(io::ErrorKind::WouldBlock.into());
        }
        pieces.iter().for_each(|piece| shared.outgoing.extend_from_slice(piece));
        let task = shared.task.take();
        drop(shared);
        task.into_iter().for_each(Waker::wake);
        Ok(pieces.iter().map(|piece| piece.len()).sum())
    }

    /// Asks for the shard's welcome, which may be a refusal.
    async fn greet(&self, incoming: &mut BytesMut) -> io::Result<ReplicaMessage> {
        let join = ClientMessage::Join { id: first_id(self.shard) };
        self.trunk.lock().send(&join);
        poll_fn(|context| {
            self.set_waker(context.waker());
            loop {
                // Answers to an earlier channel may come first.
                match take_replica_message(incoming)? {
                    Some(it @ ReplicaMessage::Welcome { .. }) => return Poll::Ready(Ok(it)),
                    Some(it @ ReplicaMessage::Outcome { id, .. }) if id == join.id() => {
                        return Poll::Ready(Ok(it));
                    }
                    Some(_) => continue,
                    None => {}
                }
                match self.read(incoming) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return Poll::Pending;
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                        incoming.clear();
                        self.trunk.lock().send(&join);
                    }
                    read => read?,
                }
            }
        })
        .await
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        let mut shared = self.trunk.lock();
        if self.inbox(&mut shared).is_ok() {
            shared.inboxes.remove(&self.shard);
            shared.send(&ClientMessage::Cancel { id: first_id(self.shard) });
        }
    }
}

impl Trunks {
    pub(super) fn new(connector: Connector) -> Self {
        let (open, hosts, is_closing) = Default::default();
        Self { connector: Mutex::new(connector), open, hosts, is_closing }
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        self.hosts.lock().iter().cloned().collect()
    }

    /// Opens a channel, and its trunk if there is none. An earlier channel of `shard` ends.
    pub(super) async fn connect(
        &self,
        (address, is_side): (String, bool),
        shard: u16,
        limit: Nanos,
    ) -> io::Result<Connected> {
        let trunk = self.trunk(address, is_side, shard, limit);
        let (number, reads) = {
            let mut shared = trunk.lock();
            shared.channels += 1;
            let (channel, waker) = (shared.channels, Waker::noop().clone());
            let inbox = Inbox { channel, bytes: BytesMut::new(), waker, is_reset: false };
            shared.inboxes.insert(shard, inbox).into_iter().for_each(|old| old.waker.wake());
            (channel, shared.reads)
        };
        let (channel, mut incoming) = (Channel { trunk, shard, number }, BytesMut::new());

        // A new trunk's handshake has a limit of its own.
        let limit = Duration::from_nanos(limit.0) * if reads == 0 { 3 } else { 1 };
        let mut welcome =
            timeout(limit, channel.greet(&mut incoming)).await.map_err(|elapsed| {
                let (error, mut shared) = (elapsed.into(), channel.trunk.lock());
                // Nothing else would notice a connection that has died without a reset.
                if shared.reads == reads {
                    shared.fail(&error);
                }
                error
            })??;
        if let ReplicaMessage::Welcome { streams, cluster, .. } = &mut welcome {
            *streams = None;
            let published = cluster.members.iter().map(|(_, address)| address.clone());
            self.hosts.lock().extend(published.filter(|address| !address.is_empty()));
        }
        let (transport, established) =
            (channel.transport(), Established { encryption: None, incoming });
        let pipe = Pipe::new(Medium::Channel(channel), transport, established)?;
        Ok(Connected { pipe, welcome, ip: Ipv4Addr::UNSPECIFIED.into() })
    }

    fn trunk(&self, address: String, is_side: bool, shard: u16, limit: Nanos) -> Arc<Trunk> {
        let mut open = self.open.lock();
        open.retain(|_, trunk| trunk.lock().error.is_none());
        let start = |(address, _): &(String, bool)| {
            let trunk = Arc::<Trunk>::default();
            let mut connector = self.connector.lock().for_shard(shard);
            let attempt = connector.connect(address, is_side, limit);
            let (own, address) = (Arc::clone(&trunk), address.clone());
            let is_closing = self.is_closing.subscribe();
            tokio::spawn(async move {
                let served = async {
                    let made = attempt.await?;
                    // The host lacks the first shard, so it has not told us its RDMA port.
                    if connector.requires_stream() && !is_side && !made.pipe.is_stream() {
                        return Err(refusal(&made.welcome).unwrap_or(io::ErrorKind::Other.into()));
                    }
                    serve(&own, made, (!is_side).then_some((connector, address)), is_closing).await
                };
                let ended = served.await.err();
                own.lock().fail(&ended.unwrap_or_else(|| io::ErrorKind::NotConnected.into()));
            });
            trunk
        };
        Arc::clone(open.entry((address, is_side)).or_insert_with_key(start))
    }

    /// Returns when all trunks have sent their last bytes.
    pub(super) async fn close(&self) {
        self.is_closing.send_replace(true);
        self.is_closing.closed().await;
    }
}

fn refusal(greeting: &ReplicaMessage) -> Option<io::Error> {
    let ReplicaMessage::Outcome { outcome: Err(Failure::Rejected(why)), .. } = greeting else {
        return None;
    };
    Some(io::Error::new(io::ErrorKind::PermissionDenied, why.to_string()))
}

/// The connection of a trunk.
struct Line<'a> {
    trunk: &'a Trunk,
    /// This is dropped before the pipe.
    watch: Watch,
    pipe: Pipe,
    /// The shard and the channel of the frame that is arriving, and how much of it is missing.
    frame: (u16, Option<u64>, usize),
    /// What an upgrade to RDMA needs. It is taken when the first welcome arrives.
    connector: Option<(Connector, String, IpAddr)>,
    upgrade: Option<Upgrade>,
}

/// Runs a trunk until it fails or is not needed.
async fn serve(
    trunk: &Trunk,
    Connected { pipe, welcome, ip }: Connected,
    connector: Option<(Connector, String)>,
    mut is_closing: watch::Receiver<bool>,
) -> io::Result<()> {
    let connector = connector.filter(|_| !pipe.is_stream()).map(|(it, address)| (it, address, ip));
    let watch = pipe.register()?;
    let mut line = Line { trunk, watch, pipe, frame: (0, None, 0), connector, upgrade: None };
    line.on_connected();

    let (mut checks, mut was_unused) = (interval(CHECK_INTERVAL), false);
    loop {
        tokio::select! {
            error = poll_fn(|context| line.poll(context)) => {
                // A host at its connection limit sends a rejection and then closes.
                // Report that rejection instead of the I/O error.
                let is_unheard = trunk.lock().reads == 1;
                return Err(refusal(&welcome).filter(|_| is_unheard).unwrap_or(error));
            }
            () = async { drop(is_closing.wait_for(|is_closing| *is_closing).await) } => break,
            _ = checks.tick() => {
                let is_unused = trunk.lock().inboxes.is_empty();
                if std::mem::replace(&mut was_unused, is_unused) && is_unused {
                    break;
                }
            }
        }
    }
    let Line { watch, mut pipe, .. } = line;
    drop(watch);
    pipe.outgoing.unsplit(trunk.lock().outgoing.split());
    trunk.lock().fail(&io::ErrorKind::NotConnected.into());
    pipe.close().await;
    Ok(())
}

impl Line<'_> {
    fn on_connected(&mut self) {
        let mut shared = self.trunk.lock();
        (shared.transport, shared.reads) = (self.pipe.transport, shared.reads + 1);
    }

    /// Carries bytes in both directions, and resolves if that fails.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        self.transfer(context).err().map_or(Poll::Pending, Poll::Ready)
    }

    fn transfer(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.pipe.watch(&self.watch, context);
        let read = self.pipe.read();
        self.sort()?;
        match read {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) => {}
            // The shards get their turn before the next read.
            Ok(has_more) => {
                self.trunk.lock().reads += 1;
                if has_more {
                    context.waker().wake_by_ref();
                }
            }
        }
        if let Some(Poll::Ready(pipe)) = self.upgrade.as_mut().map(|it| it.as_mut().poll(context)) {
            context.waker().wake_by_ref();
            return self.switch_to(pipe);
        }
        self.write(context)
    }

    fn switch_to(&mut self, pipe: Pipe) -> io::Result<()> {
        self.watch = pipe.register()?;
        (self.pipe, self.frame, self.upgrade) = (pipe, (0, None, 0), None);
        self.on_connected();
        let mut shared = self.trunk.lock();
        shared.outgoing.clear();
        for inbox in shared.inboxes.values_mut() {
            (inbox.bytes, inbox.is_reset) = (BytesMut::new(), true);
            inbox.waker.wake_by_ref();
        }
        Ok(())
    }

    fn write(&mut self, context: &Context<'_>) -> io::Result<()> {
        loop {
            match self.pipe.write() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                written => written?,
            }
            let mut shared = self.trunk.lock();
            if let Some((kind, _)) = shared.error {
                return Err(kind.into());
            }
            if shared.outgoing.is_empty() {
                shared.task = Some(context.waker().clone());
                return Ok(());
            }
            std::mem::swap(&mut shared.outgoing, &mut self.pipe.outgoing);
            let Shared { blocked, inboxes, .. } = &mut *shared;
            blocked
                .drain(..)
                .filter_map(|it| inboxes.get(&it))
                .for_each(|it| it.waker.wake_by_ref());
        }
    }

    /// Passes what has arrived to the channels. A long frame goes in pieces, so that its shard sees
    /// that the host is alive.
    fn sort(&mut self) -> Result<(), Malformed> {
        let (mut shared, incoming) = (self.trunk.lock(), &mut self.pipe.incoming);
        while !incoming.is_empty() {
            let (shard, channel, missing) = &mut self.frame;
            if *missing == 0 {
                let Some((id, length)) = peek_frame(incoming)? else { break };
                *shard = shard_of(id);
                if self.connector.is_some() && id == first_id(*shard) {
                    let Some(frame) = incoming.get(..length) else { break };
                    if let Some(ReplicaMessage::Welcome { streams, .. }) =
                        take_replica_message(&mut frame.into())?
                        && let Some((mut connector, address, ip)) = self.connector.take()
                    {
                        let offer = streams.map(|offer| (ip, offer));
                        self.upgrade =
                            offer.and_then(|it| connector.for_shard(*shard).upgrade(address, it));
                    }
                }
                (*channel, *missing) = (shared.inboxes.get(shard).map(|it| it.channel), length);
            }
            let count = incoming.len().min(*missing);
            if let Some(inbox) =
                shared.inboxes.get_mut(shard).filter(|it| Some(it.channel) == *channel)
            {
                inbox.bytes.extend_from_slice(&incoming[..count]);
                inbox.waker.wake_by_ref();
            }
            incoming.advance(count);
            *missing -= count;
        }
        Ok(())
    }
}
