//! [`Multiplexer`], which shares a host's connections among its shards.

use super::activity::{ActivityReader, ActivityWriter, Written};
use super::detachments::{DetachMessages, Detachments};
use super::{SHARDS_MAX, ShardError, ShardId, ShardTransport, shard_of};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Incarnation, Nanos, NodeId};
use quorate_transport::integrity::{Randomness, mix};
use quorate_transport::{Channel, Event, Level, OpNumber, PostError, RegionId, Transport, Wake};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The delay before a shard reconnects to a peer after a reset. It limits the cost of a permanent
/// protocol error.
const RESET_PAUSE: Nanos = Nanos::from_millis(50);
/// The number of accepted writes to remember until they are visible.
const ACCEPTED_MAX: usize = 4096;
/// Replaces a shard's write number once the epoch that the write belongs to has ended.
const STALE: OpNumber = OpNumber(0);
/// The largest number of shards in one control message.
pub(super) const SHARDS_PER_MESSAGE_MAX: usize = 4096;
/// The shard ID for messages addressed to the multiplexer itself. Versions that don't know these
/// messages ignore them, as they would for any unknown shard.
pub(super) const MULTIPLEXER: ShardId = ShardId(u16::MAX);

pub(super) const MESSAGE: u8 = 0;
const HELLO: u8 = 1;
const BYE: u8 = 2;
/// The size of the header before a shard's message.
pub(super) const MESSAGE_HEADER_BYTES: usize = 7;

/// Shares one transport among all the shards in a process. Clones refer to the same transport.
#[derive(Clone)]
pub struct Multiplexer {
    inner: Arc<Mutex<Inner>>,
    /// Number of threads waiting for the lock, which the driving thread holds while it is parked.
    waiting_threads: Arc<AtomicUsize>,
    waker: Arc<dyn Wake>,
}

pub(super) struct Inner {
    pub(super) transport: Box<dyn Transport>,
    /// Whether the hosts exchange activity lists, because the transport does not report writes.
    pub(super) uses_activity_lists: bool,
    pub(super) links: BTreeMap<NodeId, Link>,
    pub(super) shards: BTreeMap<ShardId, Shard>,
    /// The peers that the transport was created with. Used by shards without a list of their own.
    pub(super) initial_peers: Vec<NodeId>,
    pub(super) detachments: Detachments,
    /// Peers with a channel that is down, and when we first tried their current address. The next
    /// poll fills in a missing time.
    pub(super) unreachable: BTreeMap<NodeId, Option<Nanos>>,
    /// The clock's origin, while each shard polls and flushes for itself. `None` once a single
    /// thread drives all shards and passes in the time.
    undriven_since: Option<Instant>,
    /// Time of the last poll.
    pub(super) now: Nanos,
    pub(super) random: Randomness,
    /// Shards that were reset, ordered by when they may reconnect.
    pauses: VecDeque<(Nanos, NodeId, ShardId)>,
    events: Vec<Event>,
}

/// The channels of the underlying transport to one peer.
#[derive(Default)]
pub(super) struct Link {
    pub(super) control: Option<Incarnation>,
    pub(super) data: Option<Incarnation>,
    /// The peer's current address.
    pub(super) address: String,
    /// Shards that are still to be announced: `hello` with an epoch ID, or `bye`.
    pub(super) announcements: BTreeMap<ShardId, Option<u64>>,
    /// Shards that the peer has announced and that were not open here.
    unopened: BTreeSet<ShardId>,
    pub(super) detach_messages: DetachMessages,
    /// Writes that are not known to be visible: the link's number, the shard, and the shard's
    /// number.
    writes: VecDeque<(OpNumber, ShardId, OpNumber)>,
    /// How many entries at the front of `writes` have been accepted.
    accepted: usize,
    /// The last write of this epoch, and the last accepted one.
    pub(super) last_posted: OpNumber,
    pub(super) last_accepted: OpNumber,
    activity_writer: ActivityWriter,
    /// `None` until a shard has this peer, because the list has no region before that.
    pub(super) activity_reader: Option<ActivityReader>,
}

/// A shard of this process.
pub(super) struct Shard {
    /// One for each peer of the shard.
    pub(super) attachments: BTreeMap<NodeId, Attachment>,
    /// Each region's length and the peers that may write to it, keyed by the shard's own region ID.
    pub(super) regions: BTreeMap<RegionId, (usize, Vec<NodeId>)>,
    /// Events for the shard's next poll.
    pub(super) events: Vec<Event>,
    ready: Arc<dyn Wake>,
    /// Whether the regions are registered, so that the shard can be announced to its peers.
    pub(super) open: bool,
    /// Each shard is a cluster of its own, so the hosts' connection belongs to none.
    pub(super) cluster: Option<u64>,
}

/// The channels of one shard to one peer.
#[derive(Default)]
pub(super) struct Attachment {
    pub(super) local_epoch: u64,
    pub(super) remote_epoch: Option<u64>,
    /// The peer's address, according to this shard.
    pub(super) address: String,
    /// Whether we have sent our epoch ID in the link's current epoch. If the shard was not open on
    /// the peer at that point, the peer sends its own `hello` later, and we resend ours.
    pub(super) announced: bool,
    /// Whether the shard was reset, and waits before it reconnects.
    pub(super) paused: bool,
    pub(super) control: Option<Incarnation>,
    pub(super) data: Option<Incarnation>,
    pub(super) last_write: OpNumber,
    pub(super) reconnects: u64,
    pub(super) last_error: String,
}

impl Multiplexer {
    /// Creates a multiplexer over `transport`. `seed` must be random, because the shards' epoch IDs
    /// are derived from it.
    #[must_use]
    pub fn new(transport: Box<dyn Transport>, seed: u64) -> Self {
        let waker = transport.waker();
        let initial_peers = transport.peers();
        let links = initial_peers.iter().map(|peer| (*peer, Link::default())).collect();
        let unreachable = initial_peers.iter().map(|peer| (*peer, None)).collect();
        let random = Randomness::new(seed);
        let inner = Inner {
            uses_activity_lists: !transport.hints(),
            transport,
            links,
            shards: BTreeMap::new(),
            initial_peers,
            detachments: Detachments::default(),
            unreachable,
            undriven_since: Some(Instant::now()),
            now: Nanos(0),
            random,
            pauses: VecDeque::new(),
            events: Vec::new(),
        };

        Self { inner: Arc::new(Mutex::new(inner)), waiting_threads: Arc::default(), waker }
    }

    /// Creates the transport for a shard whose peers are the underlying transport's initial peers.
    ///
    /// `ready` is woken whenever the shard has events, and must not call back into this
    /// multiplexer. The shard is announced to its peers on its first poll, so register its regions
    /// before that. Dropping the returned transport closes the shard, after which you can create it
    /// again.
    ///
    /// # Errors
    /// Returns a [`ShardError`] if the shard is already open or its ID is too large.
    pub fn shard(&self, id: ShardId, ready: Arc<dyn Wake>) -> Result<ShardTransport, ShardError> {
        let initial_peers = self.lock().initial_peers.clone();
        let peers: Vec<_> = initial_peers.into_iter().map(|peer| (peer, String::new())).collect();
        self.shard_with_peers(id, &peers, ready)
    }

    /// Like [`Multiplexer::shard`], but with the given peers and addresses (see
    /// [`Transport::add_peer`]).
    ///
    /// # Errors
    /// Returns a [`ShardError`] if the shard is already open, its ID is too large, or a peer is
    /// rejected.
    pub fn shard_with_peers(
        &self,
        id: ShardId,
        peers: &[(NodeId, String)],
        ready: Arc<dyn Wake>,
    ) -> Result<ShardTransport, ShardError> {
        if id.0 >= SHARDS_MAX {
            return Err(ShardError::TooHigh(id));
        }

        let mut inner = self.lock();
        if inner.shards.contains_key(&id) {
            return Err(ShardError::Exists(id));
        }

        let shard = Shard {
            attachments: BTreeMap::new(),
            regions: BTreeMap::new(),
            events: Vec::new(),
            ready: Arc::clone(&ready),
            open: false,
            cluster: None,
        };

        inner.shards.insert(id, shard);
        for (peer, address) in peers {
            if let Err(error) = inner.add_peer(id, *peer, address) {
                inner.close(id);
                return Err(ShardError::Peer(error));
            }
        }

        Ok(ShardTransport::new(self.clone(), id, inner.transport.local(), ready))
    }

    /// Makes the caller responsible for polling, flushing and parking on behalf of all shards.
    pub fn drive(&self) {
        self.lock().undriven_since = None;
    }

    /// Receives events and dispatches them to the shards. Returns `true` if there were any. `now`
    /// is the caller's monotonic time.
    pub fn poll(&self, now: Nanos) -> bool {
        self.lock().poll(now)
    }

    /// Sends what the shards have posted.
    pub fn flush(&self) {
        self.lock().flush();
    }

    /// Blocks until something arrives, [`Multiplexer::waker`] is used, or the timeout expires.
    pub fn park(&self, timeout: Duration) {
        let mut inner = self.lock();
        // A thread that starts to wait after this check wakes the transport.
        if self.waiting_threads.load(Ordering::SeqCst) == 0 {
            inner.transport.park(timeout);
        }
        drop(inner);
        while self.waiting_threads.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
    }

    /// See [`Transport::wake_on`].
    pub(crate) fn wake_on(&self, source: std::os::fd::BorrowedFd<'_>) -> std::io::Result<()> {
        self.lock().transport.wake_on(source)
    }

    /// See [`Transport::take_readable`].
    pub(crate) fn take_readable(&self) -> bool {
        self.lock().transport.take_readable()
    }

    /// Wakes [`Multiplexer::park`].
    #[must_use]
    pub fn waker(&self) -> Arc<dyn Wake> {
        Arc::clone(&self.waker)
    }

    /// Locks the links. Usually one thread drives all shards and finds the lock free. Another
    /// thread, for example one that opens a shard, first wakes the driving thread.
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        match self.inner.try_lock() {
            Some(inner) => inner,
            None => {
                self.waiting_threads.fetch_add(1, Ordering::SeqCst);
                self.waker.wake();
                let inner = self.inner.lock();
                self.waiting_threads.fetch_sub(1, Ordering::SeqCst);
                inner
            }
        }
    }
}

impl std::fmt::Debug for Multiplexer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Multiplexer").finish_non_exhaustive()
    }
}

impl Inner {
    /// Moves the events of a shard to `events`, and opens the shard at its first poll.
    pub(super) fn take_events(&mut self, id: ShardId, events: &mut Vec<Event>) {
        if let Some(start) = self.undriven_since {
            self.poll(Nanos(start.elapsed().as_nanos() as u64));
        }

        let Some(shard) = self.shards.get_mut(&id) else { return };
        if !shard.open {
            shard.open = true;
            for (&peer, link) in &mut self.links {
                if link.unopened.remove(&id) {
                    shard.report_unknown_peer(peer, Some(&link.address));
                }
            }
            let peers: Vec<NodeId> = shard.attachments.keys().copied().collect();
            for peer in peers {
                self.announce(peer, id);
            }
            self.send_announcements();
        }

        if let Some(shard) = self.shards.get_mut(&id) {
            events.append(&mut shard.events);
        }
    }

    pub(super) fn flush_undriven(&mut self) {
        if self.undriven_since.is_some() {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.send_announcements();
        self.send_activity_lists();
        self.transport.flush();
    }

    fn send_activity_lists(&mut self) {
        for (peer, link) in &mut self.links {
            if let Some(epoch) = link.data {
                link.activity_writer.send(self.transport.as_mut(), *peer, epoch);
            }
        }
    }

    fn poll(&mut self, now: Nanos) -> bool {
        self.now = now;
        let mut events = std::mem::take(&mut self.events);
        self.transport.poll(&mut events);
        let mut came = !events.is_empty();
        for event in events.drain(..) {
            self.on_event(event);
        }
        self.events = events;
        // Send any list that was blocked by a full queue before the shards can fill the queue
        // again.
        self.send_activity_lists();
        came |= self.read_activity_lists();
        self.end_pauses();
        self.try_other_addresses();
        self.send_announcements();
        came
    }

    /// Wakes the shards that peers have written to. Returns whether a list arrived.
    fn read_activity_lists(&mut self) -> bool {
        let mut came = false;
        for (&peer, link) in &mut self.links {
            let (Some(reader), Some(epoch)) = (&mut link.activity_reader, link.data) else {
                continue;
            };
            match reader.poll(self.transport.as_ref(), peer, epoch) {
                None => continue,
                Some(Written::Any) => self.shards.values_mut().for_each(|it| it.on_written(peer)),
                Some(Written::These(ids)) => {
                    for id in ids {
                        self.shards.get_mut(&id).into_iter().for_each(|it| it.on_written(peer));
                    }
                }
            }
            came = true;
        }
        came
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::LinkUp { peer, channel, incarnation } => {
                self.on_link_up(peer, channel, incarnation)
            }
            Event::LinkDown { peer, channel, reason } => self.on_link_down(peer, channel, &reason),
            Event::Control { peer, message } => {
                if self.on_message(peer, message).is_none() {
                    self.transport
                        .reset(peer, "protocol violation: received a malformed shard message");
                }
            }
            Event::Written { peer, region } => {
                let (id, region) = shard_of(region);
                let shard = self.shards.get_mut(&id);
                // A detached peer may still write.
                if let Some(shard) = shard.filter(|shard| shard.attachments.contains_key(&peer)) {
                    shard.push_event(Event::Written { peer, region });
                }
            }
            Event::Receiving { peer, channel } => {
                // Every shard's heartbeats are queued behind this transfer.
                let shards = self.shards.values_mut();
                for shard in shards.filter(|shard| shard.attachments.contains_key(&peer)) {
                    shard.note_receiving(peer, channel);
                }
            }
            Event::Completed { peer, through, level } => {
                let Some(link) = self.links.get_mut(&peer) else { return };
                for (id, through) in link.completed(through, level) {
                    self.push_event(id, Event::Completed { peer, through, level });
                }
            }
            // Without a link we cannot know which shards the unknown peer has, so tell all of them.
            Event::UnknownPeer { peer, address } => {
                for shard in self.shards.values_mut() {
                    shard.report_unknown_peer(peer, address.as_deref());
                }
            }
            Event::Recovered { lost, .. } => {
                if let Some(shard) = self.shards.values_mut().find(|it| it.cluster == Some(lost)) {
                    shard.push_event(event);
                }
            }
        }
    }

    fn push_event(&mut self, id: ShardId, event: Event) {
        if let Some(shard) = self.shards.get_mut(&id) {
            shard.push_event(event);
        }
    }

    fn on_link_up(&mut self, peer: NodeId, channel: Channel, incarnation: Incarnation) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        match channel {
            Channel::Control => {
                link.control = Some(incarnation);
                link.announcements.clear();
                link.detach_messages.restart(self.detachments.with(peer));
                for (id, shard) in self.shards.iter().filter(|(_, shard)| shard.open) {
                    let attachment = shard.attachments.get(&peer);
                    if let Some(attachment) = attachment.filter(|attachment| attachment.is_active())
                    {
                        link.announcements.insert(*id, Some(attachment.local_epoch));
                    }
                }
            }
            Channel::Data => link.data = Some(incarnation),
        }

        if link.control.is_some() && link.data.is_some() {
            self.unreachable.remove(&peer);
        }

        self.update_peer_channels(peer, "");
    }

    fn on_link_down(&mut self, peer: NodeId, channel: Channel, reason: &str) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        match channel {
            Channel::Control => {
                link.control = None;
                link.announcements.clear();
                link.unopened.clear();
                link.detach_messages = DetachMessages::default();
                // The peer may have restarted, so wait for its shards to send `hello` again.
                for shard in self.shards.values_mut() {
                    if let Some(attachment) = shard.attachments.get_mut(&peer) {
                        attachment.remote_epoch = None;
                        attachment.announced = false;
                    }
                }
            }
            Channel::Data => {
                link.data = None;
                link.writes.clear();
                link.accepted = 0;
                link.activity_writer = ActivityWriter::default();
                link.activity_reader.iter_mut().for_each(|it| *it = ActivityReader::default());
                (link.last_posted, link.last_accepted) = (OpNumber(0), OpNumber(0));
            }
        }

        self.unreachable.entry(peer).or_default();
        self.update_peer_channels(peer, reason);
    }

    fn on_message(&mut self, peer: NodeId, mut message: Bytes) -> Option<()> {
        if message.is_empty() {
            return None;
        }

        match message.get_u8() {
            MESSAGE if message.len() + 1 >= MESSAGE_HEADER_BYTES => {
                let id = ShardId(message.get_u16_le());
                let tag = message.get_u32_le();
                if id == MULTIPLEXER {
                    return self.on_detach_message(peer, message);
                }
                // Drop messages for a shard or peer that is gone, and messages from an earlier
                // epoch.
                let Some(shard) = self.shards.get_mut(&id) else { return Some(()) };
                let link_epoch =
                    shard.attachments.get(&peer).and_then(|attachment| attachment.control);
                if link_epoch.is_some_and(|incarnation| incarnation.0 as u32 == tag) {
                    shard.push_event(Event::Control { peer, message });
                }
            }
            HELLO if message.len().is_multiple_of(10) => {
                while !message.is_empty() {
                    let id = ShardId(message.get_u16_le());
                    let epoch = message.get_u64_le();
                    self.on_epoch(peer, id, Some(epoch));
                }
            }
            BYE if message.len().is_multiple_of(2) => {
                while !message.is_empty() {
                    let id = ShardId(message.get_u16_le());
                    self.on_epoch(peer, id, None);
                }
            }
            _ => return None,
        }

        Some(())
    }

    /// Handles the peer's epoch ID for a shard. `None` means that the shard is not open there.
    pub(super) fn on_epoch(&mut self, peer: NodeId, id: ShardId, epoch: Option<u64>) {
        // If the shard is opened later, or adds the peer, both ends exchange their epoch IDs again.
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.unopened.remove(&id);
        let Some(shard) = self.shards.get_mut(&id) else {
            return link.unopened.extend(epoch.map(|_| id));
        };
        if epoch.is_some() {
            shard.report_unknown_peer(peer, Some(&link.address));
        }
        let Some(attachment) = shard.attachments.get_mut(&peer) else { return };
        let is_new_epoch = epoch.is_some() && attachment.remote_epoch != epoch;
        attachment.remote_epoch = epoch;

        // The peer may have missed our `hello`, so resend it before anything else. A duplicate is
        // harmless.
        if is_new_epoch
            && shard.open
            && attachment.is_active()
            && let Some(link) = self.links.get_mut(&peer)
        {
            link.announcements.insert(id, Some(attachment.local_epoch));
        }

        self.update_channels(
            peer,
            id,
            "the peer reset or closed this shard, or removed this replica from it",
        );
    }

    /// Resets the channels of a shard to a peer.
    pub(super) fn reset(&mut self, peer: NodeId, id: ShardId, reason: &str) {
        let epoch = self.random.word();
        let Some(attachment) =
            self.shards.get_mut(&id).and_then(|shard| shard.attachments.get_mut(&peer))
        else {
            return;
        };
        attachment.local_epoch = epoch;
        attachment.announced = false;
        if !attachment.paused {
            attachment.paused = true;
            self.pauses.push_back((self.now + RESET_PAUSE, peer, id));
        }
        if let Some(link) = self.links.get_mut(&peer) {
            link.announcements.insert(id, None);
        }
        self.update_channels(peer, id, reason);
    }

    fn end_pauses(&mut self) {
        while let Some((_, peer, id)) = self.pauses.pop_front_if(|(until, ..)| self.now >= *until) {
            let attachment =
                self.shards.get_mut(&id).and_then(|shard| shard.attachments.get_mut(&peer));
            let Some(attachment) = attachment else { continue };
            attachment.paused = false;
            if let Some(link) = self.links.get_mut(&peer) {
                link.announcements.insert(id, Some(attachment.local_epoch));
            }
            self.update_channels(peer, id, "");
        }
    }

    /// Sends as many `hello` and `bye` messages as the control channels accept, `bye` first. A peer
    /// that misses a `bye` still notices the new epoch ID.
    fn send_announcements(&mut self) {
        let mut announced = Vec::new();
        for (peer, link) in &mut self.links {
            while link.control.is_some() && !link.announcements.is_empty() {
                let bye = link.announcements.values().any(Option::is_none);
                let named: Vec<_> = link
                    .announcements
                    .iter()
                    .filter(|(_, epoch)| epoch.is_none() == bye)
                    .map(|(id, epoch)| (*id, *epoch))
                    .take(SHARDS_PER_MESSAGE_MAX)
                    .collect();

                let mut message = BytesMut::with_capacity(1 + 10 * named.len());
                message.put_u8(if bye { BYE } else { HELLO });
                for (id, epoch) in &named {
                    message.put_u16_le(id.0);
                    if let Some(epoch) = epoch {
                        message.put_u64_le(*epoch);
                    }
                }
                if self.transport.send(*peer, message.freeze()).is_err() {
                    break;
                }

                for (id, epoch) in named {
                    link.announcements.remove(&id);
                    if epoch.is_some() {
                        announced.push((*peer, id));
                    }
                }
            }
        }

        self.send_detach_messages();

        for (peer, id) in announced {
            let attachment =
                self.shards.get_mut(&id).and_then(|shard| shard.attachments.get_mut(&peer));
            if let Some(attachment) = attachment {
                attachment.announced = true;
                self.update_channels(peer, id, "");
            }
        }
    }

    fn update_peer_channels(&mut self, peer: NodeId, reason: &str) {
        let ids: Vec<ShardId> = self.shards.keys().copied().collect();
        for id in ids {
            self.update_channels(peer, id, reason);
        }
    }

    /// Updates the channels of a shard to a peer, and reports changes to the shard.
    fn update_channels(&mut self, peer: NodeId, id: ShardId, reason: &str) {
        let local = self.transport.local();
        let Some(link) = self.links.get(&peer) else { return };
        let Some(shard) = self.shards.get_mut(&id) else { return };
        let Some(attachment) = shard.attachments.get_mut(&peer) else { return };

        // The peer must have our epoch ID before it receives anything else of this epoch.
        let can_be_up = shard.open && attachment.is_active() && attachment.announced;
        let remote = if can_be_up { attachment.remote_epoch } else { None };
        let link_epoch = |link: Option<Incarnation>| {
            let own = attachment.local_epoch;
            let remote = remote?;
            let (low, high) = if local < peer { (own, remote) } else { (remote, own) };
            Some(Incarnation(mix(mix(link?.0, u64::from(id.0), low), high, 0).max(1)))
        };

        let control = link_epoch(link.control);
        // A shard's data channel also goes down with the link's control channel, and then needs a
        // new incarnation. Otherwise the old records in its rings would become valid again (TC5).
        let both = link.data.zip(link.control);
        let data = link_epoch(both.map(|(data, control)| Incarnation(mix(data.0, control.0, 0))));
        let ended = attachment.data.is_some() && attachment.data != data;
        for (channel, now) in [(Channel::Data, data), (Channel::Control, control)] {
            let was = match channel {
                Channel::Data => std::mem::replace(&mut attachment.data, now),
                Channel::Control => std::mem::replace(&mut attachment.control, now),
            };
            if was == now {
                continue;
            }

            if was.is_some() {
                attachment.reconnects += u64::from(channel == Channel::Data);
                attachment.last_error = reason.to_owned();
                shard.events.push(Event::LinkDown { peer, channel, reason: reason.to_owned() });
            }

            if let Some(incarnation) = now {
                if channel == Channel::Data {
                    attachment.last_write = OpNumber(0);
                }
                shard.events.push(Event::LinkUp { peer, channel, incarnation });
            }
            shard.ready.wake();
        }

        if ended && let Some(link) = self.links.get_mut(&peer) {
            link.drop_writes_of(id);
        }
    }

    /// Records a write of a shard, which the link posted as `number`. Returns the shard's number.
    pub(super) fn record_write(&mut self, peer: NodeId, id: ShardId, number: OpNumber) -> OpNumber {
        let attachment =
            self.shards.get_mut(&id).and_then(|shard| shard.attachments.get_mut(&peer));
        let Some(attachment) = attachment else { return OpNumber(0) };
        attachment.last_write.0 += 1;
        let own = attachment.last_write;
        if let Some(link) = self.links.get_mut(&peer) {
            link.writes.push_back((number, id, own));
            link.last_posted = number;
            if self.uses_activity_lists {
                link.activity_writer.on_write(id);
            }
        }
        own
    }

    /// Whether an announcement of the shard must be sent before anything else.
    pub(super) fn is_unannounced(&self, peer: NodeId, id: ShardId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.announcements.contains_key(&id))
    }

    pub(super) fn attachment(&self, peer: NodeId, id: ShardId) -> Result<&Attachment, PostError> {
        let attachment = self.shards.get(&id).and_then(|shard| shard.attachments.get(&peer));
        attachment.ok_or(PostError::Unknown(peer))
    }
}

impl Link {
    /// Returns the shards with writes that reached `level`, and the last such write of each.
    fn completed(&mut self, through: OpNumber, level: Level) -> BTreeMap<ShardId, OpNumber> {
        let mut reached = BTreeMap::new();
        self.last_accepted = self.last_accepted.max(through);
        let end = self.writes.partition_point(|(number, ..)| *number <= through);
        if level > Level::Accepted {
            for (_, id, own) in self.writes.drain(..end) {
                reached.insert(id, own);
            }
            reached.retain(|_, own| *own != STALE);
            self.accepted = self.accepted.saturating_sub(end);
            return reached;
        }

        for (_, id, own) in self.writes.range(self.accepted.min(end)..end) {
            reached.insert(*id, *own);
        }

        reached.retain(|_, own| *own != STALE);
        self.accepted = self.accepted.max(end);

        // Some transports never report a higher level.
        if self.accepted > ACCEPTED_MAX {
            self.writes.drain(..self.accepted);
            self.accepted = 0;
        }

        reached
    }

    /// Discards the completions for a shard's writes after its channel's epoch has ended.
    pub(super) fn drop_writes_of(&mut self, id: ShardId) {
        for (_, of, own) in &mut self.writes {
            if *of == id {
                *own = STALE;
            }
        }
    }
}

impl Shard {
    /// Reports a host that is trying to reach this shard but is not one of its peers.
    fn report_unknown_peer(&mut self, peer: NodeId, address: Option<&str>) {
        if !self.attachments.contains_key(&peer) {
            self.push_event(Event::UnknownPeer { peer, address: address.map(str::to_owned) });
        }
    }

    /// This doesn't wake the shard. Its timers will, and it processes its events before it runs
    /// them.
    fn note_receiving(&mut self, peer: NodeId, channel: Channel) {
        let event = Event::Receiving { peer, channel };
        if !self.events.iter().rev().take(16).any(|earlier| *earlier == event) {
            self.events.push(event);
        }
    }

    /// Activity lists don't say which region was written, so the shard checks every region that
    /// `peer` can write to.
    fn on_written(&mut self, peer: NodeId) {
        if self.attachments.contains_key(&peer) {
            let granted = self.regions.iter().filter(|(_, (_, writers))| writers.contains(&peer));
            self.events.extend(granted.map(|(&region, _)| Event::Written { peer, region }));
            self.ready.wake();
        }
    }

    fn push_event(&mut self, event: Event) {
        self.events.push(event);
        self.ready.wake();
    }
}

impl Attachment {
    fn is_active(&self) -> bool {
        !self.paused
    }
}
