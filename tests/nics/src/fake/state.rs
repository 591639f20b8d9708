//! The simulated fabric's state, and the logic that moves its packets.

use crate::profiles::Profile;
use quorate_ffi::declarations as sys;
use quorate_ffi::memory::copy_racing;
use quorate_ffi::provider::{Entry, Event, Receive, Signal};
use quorate_ffi::verbs::Notify;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::RawFd;

/// Retries before a request fails.
const ATTEMPTS: u32 = 7;
/// Default number of packets that move on each post and poll.
const PACE: usize = 256;

/// State of the network.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Partition {
    /// Connected.
    #[default]
    None,
    /// Packets are lost, and devices soon report that their retries are exceeded.
    RetriesExceeded,
    /// Packets are lost, and devices retry forever.
    Silent,
}

/// The writes whose bytes a faulty driver changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Garbling {
    /// Those with several pieces, which all become copies of the first, as with the mana provider
    /// of rdma-core 53.0 to 60.0.
    Gathered,
    /// Inline ones that find the send queue empty, as with the bnxt_re provider of rdma-core 47.0
    /// to 56.0.
    Inline,
    /// All of them.
    All,
}

/// Counters of a fabric.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Calls that posted requests.
    pub doorbells: u64,
    /// Writes posted, including those with immediate.
    pub writes: u64,
    /// Writes with immediate posted.
    pub immediates: u64,
    /// Reads posted.
    pub reads: u64,
    /// Requests posted with inline data.
    pub inline: u64,
    /// Bytes written to the memory of peers.
    pub bytes: u64,
    /// Completions polled.
    pub completions: u64,
    /// Completions that signaled the channel of an armed queue.
    pub interrupts: u64,
    /// Packets rejected because an access right was missing.
    pub refused: u64,
}

/// Quality of service of a connected queue pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Service {
    /// Traffic class.
    pub traffic_class: u8,
}

/// Numbers of existing objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Live {
    /// Open contexts.
    pub contexts: usize,
    /// Protection domains.
    pub domains: usize,
    /// Memory regions.
    pub regions: usize,
    /// Completion channels.
    pub channels: usize,
    /// Completion queues.
    pub queues: usize,
    /// Queue pairs.
    pub pairs: usize,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) partition: Partition,
    pub(super) late_packets: u32,
    pub(super) refuse_pairs: bool,
    pub(super) refuse_memory: bool,
    pub(super) no_address: bool,
    pub(super) no_guid: bool,
    pub(super) garbling: Option<Garbling>,
    pub(super) fail_deregistration: bool,
    pub(super) fail_destruction: bool,
    pub(super) ignore_destruction: bool,
    /// How many requests succeed on each queue pair, and the status that all later ones fail with.
    /// A status of 0 means no failures.
    pub(super) failing_requests: (u32, u32),
    /// The thread that has made the driver hang.
    pub(super) hung_by: Option<std::thread::ThreadId>,
    pub(super) only_connections_hang: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Region {
    pub(super) address: u64,
    pub(super) length: u64,
    pub(super) access: u32,
    pub(super) domain: u32,
    /// If set, the region is deregistered, but this many packets will still land. Only a broken
    /// fence sets this.
    pub(super) late: Option<u32>,
}

#[derive(Debug)]
pub(super) struct Queued {
    pub(super) id: u64,
    pub(super) opcode: sys::ibv_wr_opcode,
    pub(super) signaled: bool,
    pub(super) solicited: bool,
    pub(super) remote: u64,
    pub(super) key: u32,
    pub(super) immediate: u32,
    /// Whether the data is in `bytes`; otherwise `pieces` refers to it.
    pub(super) inline: bool,
    pub(super) bytes: Vec<u8>,
    pub(super) pieces: Vec<sys::ibv_sge>,
    pub(super) length: usize,
    pub(super) done: usize,
    pub(super) attempts: u32,
}

#[derive(Debug)]
pub(super) struct Pair {
    pub(super) context: u32,
    pub(super) state: sys::ibv_qp_state,
    pub(super) domain: u32,
    pub(super) queue: u32,
    pub(super) access: u32,
    pub(super) peer: u32,
    pub(super) send_psn: u32,
    pub(super) receive_psn: u32,
    pub(super) sends: VecDeque<Queued>,
    pub(super) receives: VecDeque<Receive>,
    pub(super) sends_max: usize,
    pub(super) receives_max: usize,
    pub(super) pieces_max: usize,
    pub(super) inline_bytes_max: usize,
    pub(super) path_mtu: u32,
    /// Send queue entries that have not yet been freed by polling a completion.
    pub(super) occupied: usize,
    /// How many unsignaled requests have finished since the last completion.
    pub(super) unsignaled: usize,
    pub(super) successes: u32,
    pub(super) service: Service,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) context: u32,
    pub(super) depth: usize,
    pub(super) entries: VecDeque<Unpolled>,
    pub(super) armed: Option<Notify>,
    pub(super) overrun: bool,
    pub(super) channel: Option<Signal>,
}

/// A completion, and what happens when it is polled.
#[derive(Debug)]
pub(super) struct Unpolled {
    entry: Entry,
    /// The number of send queue entries that become free.
    frees: usize,
    /// A short message, and the address to which it is copied.
    message: Option<(Vec<u8>, u64)>,
}

impl Queue {
    pub(super) fn signal(&mut self) {
        if self.armed.take().is_some()
            && let Some(channel) = &self.channel
        {
            channel.raise();
        }
    }
}

/// The asynchronous events of an open device.
#[derive(Debug)]
pub(super) struct Events {
    pub(super) pending: VecDeque<Event>,
    pub(super) signal: Signal,
}

impl Events {
    fn push(&mut self, event: Event) {
        self.pending.push_back(event);
        self.signal.raise();
    }
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) profile: Profile,
    random: u64,
    next: u32,
    pub(super) pace: usize,
    pub(super) port_up: bool,
    pub(super) removed: bool,
    /// Open contexts of removed devices.
    pub(super) cut_off: BTreeSet<u32>,
    pub(super) faults: Faults,
    pub(super) counts: Counts,
    pub(super) contexts: BTreeMap<u32, Events>,
    pub(super) domains: BTreeSet<u32>,
    pub(super) regions: BTreeMap<u32, Region>,
    pub(super) channels: BTreeSet<RawFd>,
    pub(super) queues: BTreeMap<u32, Queue>,
    pub(super) pairs: BTreeMap<u32, Pair>,
    /// Finished requests whose buffers we reuse, so that the steady state doesn't allocate.
    pub(super) spare: Vec<Queued>,
}

/// What happened to a packet.
enum Outcome {
    Moved,
    /// No acknowledgment.
    Silence,
    /// The receiver has no receive posted.
    NotReady,
    Failed(sys::ibv_wc_status),
}

impl State {
    pub(super) fn new(seed: u64, profile: Profile) -> Self {
        Self {
            profile,
            random: seed | 1,
            next: 16,
            pace: PACE,
            port_up: true,
            removed: false,
            cut_off: BTreeSet::new(),
            faults: Faults::default(),
            counts: Counts::default(),
            contexts: BTreeMap::new(),
            domains: BTreeSet::new(),
            regions: BTreeMap::new(),
            channels: BTreeSet::new(),
            queues: BTreeMap::new(),
            pairs: BTreeMap::new(),
            spare: Vec::new(),
        }
    }

    /// A unique number for an object.
    pub(super) fn number(&mut self) -> u32 {
        self.next += 1;
        self.next
    }

    /// A unique memory key. Its lowest eight bits are random, as with real devices.
    pub(super) fn key(&mut self) -> u32 {
        let number = self.number();
        (number << 8) | (self.random() & 0xff) as u32
    }

    fn random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }

    pub(super) fn live(&self) -> Live {
        Live {
            contexts: self.contexts.len(),
            domains: self.domains.len(),
            regions: self.regions.values().filter(|region| region.late.is_none()).count(),
            channels: self.channels.len(),
            queues: self.queues.len(),
            pairs: self.pairs.len(),
        }
    }

    pub(super) fn set_port(&mut self, up: bool) {
        self.port_up = up;
        self.notify_all(if up { Event::PortUp(1) } else { Event::PortDown(1) });
    }

    pub(super) fn notify_all(&mut self, event: Event) {
        for context in self.contexts.values_mut() {
            context.push(event);
        }
    }

    pub(super) fn remove_device(&mut self) {
        self.removed = true;
        self.cut_off.extend(self.contexts.keys());
        self.domains.clear();
        self.regions.clear();
        self.channels.clear();
        self.queues.clear();
        self.pairs.clear();
        self.notify_all(Event::Fatal);
    }

    pub(super) fn fail_pairs(&mut self) {
        let pairs: Vec<u32> = self.pairs.keys().copied().collect();
        for pair in pairs {
            self.fail(pair);
            self.notify(pair, Event::PairFailed(pair));
        }
    }

    fn notify(&mut self, pair: u32, event: Event) {
        let Some(entry) = self.pairs.get(&pair) else { return };
        if let Some(context) = self.contexts.get_mut(&entry.context) {
            context.push(event);
        }
    }

    /// Moves up to `packets` packets, from randomly chosen queue pairs. Returns the number moved.
    pub(super) fn step(&mut self, packets: usize) -> usize {
        for moved in 0..packets {
            let ready = self.ready().count();
            if ready == 0 || self.faults.partition == Partition::Silent {
                return moved;
            }
            let chosen = (self.random() % ready as u64) as usize;
            let Some(number) = self.ready().nth(chosen) else { return moved };
            self.send_packet(number);
        }
        packets
    }

    /// Numbers of the queue pairs with pending sends.
    fn ready(&self) -> impl Iterator<Item = u32> {
        self.pairs.iter().filter(|(_, pair)| !pair.sends.is_empty()).map(|(number, _)| *number)
    }

    /// Processes the next packet of a queue pair.
    fn send_packet(&mut self, number: u32) {
        let Some(mut request) = self.pairs.get_mut(&number).and_then(|pair| pair.sends.pop_front())
        else {
            return;
        };

        let (successes, status) = self.faults.failing_requests;
        let fails = self.pairs.get(&number).is_some_and(|pair| pair.successes >= successes);
        let outcome = match status {
            0 => self.deliver(number, &mut request),
            status if fails => Outcome::Failed(sys::ibv_wc_status(status)),
            _ => self.deliver(number, &mut request),
        };
        match outcome {
            Outcome::Moved if request.done < request.length => {
                request.attempts = 0;
                self.put_back(number, request);
            }
            Outcome::Moved => {
                self.complete(number, &request, sys::ibv_wc_status::IBV_WC_SUCCESS);
                self.spare.push(request);
            }
            Outcome::Silence | Outcome::NotReady if request.attempts < ATTEMPTS => {
                request.attempts += 1;
                self.put_back(number, request);
            }
            Outcome::Silence => {
                self.give_up(number, &request, sys::ibv_wc_status::IBV_WC_RETRY_EXC_ERR);
            }
            Outcome::NotReady => {
                self.give_up(number, &request, sys::ibv_wc_status::IBV_WC_RNR_RETRY_EXC_ERR);
            }
            Outcome::Failed(status) => self.give_up(number, &request, status),
        }
    }

    fn put_back(&mut self, number: u32, request: Queued) {
        if let Some(pair) = self.pairs.get_mut(&number) {
            pair.sends.push_front(request);
        }
    }

    fn deliver(&mut self, number: u32, request: &mut Queued) -> Outcome {
        let Some(sender) = self.pairs.get(&number) else { return Outcome::Silence };
        let peer = sender.peer;
        let psn = sender.send_psn;

        let cut = self.faults.partition != Partition::None || !self.port_up;
        let connected = self.pairs.get(&peer).filter(|pair| {
            let state = pair.state;
            let up =
                state == sys::ibv_qp_state::IBV_QPS_RTR || state == sys::ibv_qp_state::IBV_QPS_RTS;
            up && pair.peer == number && pair.receive_psn == psn
        });
        let Some(receiver) = connected.filter(|_| !cut) else { return Outcome::Silence };

        let receiver_domain = receiver.domain;
        let has_receive = !receiver.receives.is_empty();
        if request.opcode == sys::ibv_wr_opcode::IBV_WR_SEND {
            let Some(receive) = receiver.receives.front() else { return Outcome::NotReady };
            return self.deliver_message((number, peer), request, receive.piece, receiver_domain);
        }

        let write = request.opcode != sys::ibv_wr_opcode::IBV_WR_RDMA_READ;
        if !self.pass_flags(peer, write) {
            self.refuse(peer);
            return Outcome::Failed(sys::ibv_wc_status::IBV_WC_REM_INV_REQ_ERR);
        }
        if request.length > 0 && !self.pass_region(request, receiver_domain, write) {
            self.refuse(peer);
            // An iWARP peer terminates the connection, and siw then flushes the writer's requests.
            return Outcome::Failed(if self.profile.is_iwarp {
                sys::ibv_wc_status::IBV_WC_WR_FLUSH_ERR
            } else {
                sys::ibv_wc_status::IBV_WC_REM_ACCESS_ERR
            });
        }

        let carries = request.opcode == sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM;
        let length = (self.profile.mtu as usize).min(request.length - request.done);
        if carries && !has_receive && request.done + length == request.length {
            return Outcome::NotReady;
        }

        if !self.move_bytes(number, request, length, write) {
            return Outcome::Failed(sys::ibv_wc_status::IBV_WC_LOC_PROT_ERR);
        }

        request.done += length;
        if carries && request.done == request.length {
            self.receive(peer, request, 0, None);
        }
        Outcome::Moved
    }

    /// Moves a whole send into `piece`, the memory of the peer's next receive.
    fn deliver_message(
        &mut self,
        (number, peer): (u32, u32),
        request: &mut Queued,
        piece: sys::ibv_sge,
        domain: u32,
    ) -> Outcome {
        let sink = sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE.0;
        let is_writable = self.regions.get(&piece.lkey).is_some_and(|region| {
            region.holds(piece.addr, piece.length.into())
                && region.domain == domain
                && region.late.is_none()
                && region.access & sink != 0
        });
        if request.length > piece.length as usize || (request.length > 0 && !is_writable) {
            self.refuse(peer);
            return Outcome::Failed(sys::ibv_wc_status::IBV_WC_REM_INV_REQ_ERR);
        }

        let is_short = request.length <= self.profile.completion_bytes_max;
        let mut message = is_short.then(|| (vec![0; request.length], piece.addr));
        request.remote = match &mut message {
            Some((bytes, _)) => bytes.as_mut_ptr().expose_provenance() as u64,
            None => piece.addr,
        };
        if !self.move_bytes(number, request, request.length, true) {
            return Outcome::Failed(sys::ibv_wc_status::IBV_WC_LOC_PROT_ERR);
        }
        request.done = request.length;
        self.receive(peer, request, request.length as u32, message);
        Outcome::Moved
    }

    fn pass_flags(&mut self, peer: u32, write: bool) -> bool {
        use sys::ibv_access_flags as a;
        let wanted = if write { a::IBV_ACCESS_REMOTE_WRITE } else { a::IBV_ACCESS_REMOTE_READ };
        self.pairs.get(&peer).is_some_and(|pair| pair.access & wanted.0 != 0)
    }

    /// Whether the region's rights and bounds allow the whole request.
    fn pass_region(&mut self, request: &Queued, domain: u32, write: bool) -> bool {
        use sys::ibv_access_flags as a;
        let wanted = if write { a::IBV_ACCESS_REMOTE_WRITE } else { a::IBV_ACCESS_REMOTE_READ };

        let Some(region) = self.regions.get_mut(&request.key) else { return false };
        let inside = region.holds(request.remote, request.length as u64);
        if !inside || region.domain != domain || region.access & wanted.0 == 0 {
            return false;
        }

        match &mut region.late {
            None => true,
            Some(0) => false,
            Some(left) => {
                *left -= 1;
                true
            }
        }
    }

    fn refuse(&mut self, peer: u32) {
        self.counts.refused += 1;
        self.fail(peer);
        let event = if self.profile.reports_access_errors {
            Event::AccessDenied
        } else {
            Event::PairFailed
        };
        self.notify(peer, event(peer));
    }

    /// Moves the next `length` bytes of a request. Returns `false` if a local piece is not
    /// accessible.
    fn move_bytes(&mut self, number: u32, request: &Queued, length: usize, write: bool) -> bool {
        let domain = self.pairs.get(&number).map(|pair| pair.domain);
        let remote = request.remote + request.done as u64;
        if request.inline {
            copy(request.bytes[request.done..].as_ptr(), pointer(remote), length);
            self.counts.bytes += length as u64;
            return true;
        }

        let mut skip = request.done;
        let mut at = remote;
        let mut left = length;
        for piece in &request.pieces {
            let whole = piece.length as usize;
            if skip >= whole {
                skip -= whole;
                continue;
            }
            let take = left.min(whole - skip);
            let local = piece.addr + skip as u64;

            let accessible = self.regions.get(&piece.lkey).is_some_and(|region| {
                let sink = sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE.0;
                region.holds(local, take as u64)
                    && Some(region.domain) == domain
                    && region.late.is_none()
                    && (write || region.access & sink != 0)
            });
            if take > 0 && !accessible {
                return false;
            }

            let (from, to) = if write { (local, at) } else { (at, local) };
            copy(pointer(from), pointer(to), take);
            (skip, at, left) = (0, at + take as u64, left - take);
        }

        self.counts.bytes += if write { length as u64 } else { 0 };
        left == 0
    }

    fn receive(
        &mut self,
        number: u32,
        request: &Queued,
        length: u32,
        message: Option<(Vec<u8>, u64)>,
    ) {
        let is_send = request.opcode == sys::ibv_wr_opcode::IBV_WR_SEND;
        let immediate = (!is_send).then_some(request.immediate);
        let Some(pair) = self.pairs.get_mut(&number) else { return };
        let Some(Receive { id, .. }) = pair.receives.pop_front() else { return };
        let queue = pair.queue;
        let entry = Entry {
            id,
            status: sys::ibv_wc_status::IBV_WC_SUCCESS,
            opcode: match immediate {
                Some(_) => sys::ibv_wc_opcode::IBV_WC_RECV_RDMA_WITH_IMM,
                None => sys::ibv_wc_opcode::IBV_WC_RECV,
            },
            pair: number,
            immediate,
            length,
        };
        self.push_unpolled(queue, Unpolled { entry, frees: 0, message }, request.solicited);
    }

    fn complete(&mut self, number: u32, request: &Queued, status: sys::ibv_wc_status) {
        let Some(pair) = self.pairs.get_mut(&number) else { return };
        let success = status == sys::ibv_wc_status::IBV_WC_SUCCESS;
        pair.successes += u32::from(success);
        if success && !request.signaled {
            pair.unsignaled += 1;
            return;
        }

        // A completion also covers the unsignaled requests before it. Polling it frees their
        // entries too.
        let freed = 1 + std::mem::take(&mut pair.unsignaled);

        let queue = pair.queue;
        let opcode = sys::ibv_wc_opcode::IBV_WC_RDMA_WRITE;
        let entry = Entry::new(request.id, status, opcode, number);
        self.push(queue, entry, freed);
    }

    fn give_up(&mut self, number: u32, request: &Queued, status: sys::ibv_wc_status) {
        self.complete(number, request, status);
        self.fail(number);
    }

    /// Moves a queue pair to the error state, which flushes its outstanding requests.
    pub(super) fn fail(&mut self, number: u32) {
        let Some(pair) = self.pairs.get_mut(&number) else { return };
        pair.state = sys::ibv_qp_state::IBV_QPS_ERR;
        let queue = pair.queue;

        let flushed =
            |id, opcode| Entry::new(id, sys::ibv_wc_status::IBV_WC_WR_FLUSH_ERR, opcode, number);

        let sends: Vec<u64> = pair.sends.drain(..).map(|request| request.id).collect();
        let receives: Vec<u64> = pair.receives.drain(..).map(|receive| receive.id).collect();

        for id in sends {
            self.push(queue, flushed(id, sys::ibv_wc_opcode::IBV_WC_RDMA_WRITE), 1);
        }
        for id in receives {
            self.push(queue, flushed(id, sys::ibv_wc_opcode::IBV_WC_RECV), 0);
        }
    }

    fn push(&mut self, queue: u32, entry: Entry, frees: usize) {
        let is_failure = entry.status != sys::ibv_wc_status::IBV_WC_SUCCESS;
        self.push_unpolled(queue, Unpolled { entry, frees, message: None }, is_failure);
    }

    fn push_unpolled(&mut self, queue: u32, completion: Unpolled, is_solicited: bool) {
        let Some(into) = self.queues.get_mut(&queue) else { return };
        if into.entries.len() == into.depth {
            into.overrun = true;
            if let Some(context) = self.contexts.get_mut(&into.context) {
                context.push(Event::Overrun);
            }
            return;
        }

        into.entries.push_back(completion);
        if into.armed.is_some_and(|which| which == Notify::All || is_solicited) {
            self.counts.interrupts += 1;
            into.signal();
        }
    }

    /// Takes the next completion off a queue.
    pub(super) fn take(&mut self, queue: u32) -> Option<Entry> {
        let Unpolled { entry, frees, message } =
            self.queues.get_mut(&queue)?.entries.pop_front()?;
        if let Some(pair) = self.pairs.get_mut(&entry.pair) {
            pair.occupied = pair.occupied.saturating_sub(frees);
            // Destroying a queue pair discards its messages, as `__mlx5_cq_clean` does.
            if let Some((bytes, address)) = message {
                copy(bytes.as_ptr(), pointer(address), bytes.len());
            }
        }
        self.counts.completions += 1;
        Some(entry)
    }
}

impl Region {
    fn holds(&self, address: u64, length: u64) -> bool {
        let end = address.checked_add(length);
        address >= self.address && end.is_some_and(|end| end <= self.address + self.length)
    }
}

fn pointer(address: u64) -> *mut u8 {
    core::ptr::with_exposed_provenance_mut(address as usize)
}

fn copy(from: *const u8, to: *mut u8, length: usize) {
    // SAFETY: `copy_racing` requires mapped memory on both sides. The callers found both in
    // registered regions, whose memory stays mapped until `ibv_dereg_mr` returns (the tests of
    // broken fences keep it mapped longer), or in the inline bytes of a request, which is borrowed.
    // A short message is owned by its completion. Its target belongs to a queue pair that exists,
    // and the caller of `ibv_post_recv` must keep that mapped, as for the real library.
    unsafe { copy_racing(from, to, length) };
}
