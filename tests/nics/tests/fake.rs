//! Tests the safe verbs wrappers on the fake device: what they guarantee, and how each fault shows
//! up.

#![allow(clippy::unwrap_used)]

use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, AsyncEvent, Completion, CompletionChannel, CompletionQueue, ConnectOptions, Device,
    MemoryRegion, PortState, Poster, ProtectionDomain, QueueDepths, QueuePair, Remote, Status,
    VerbsError,
};
use quorate_nics::fake::{Fabric, Live, Partition};
use quorate_nics::profiles::{MANA, MLX5_ROCE, PROFILES};
use std::sync::Arc;

const DEPTHS: QueueDepths = QueueDepths { sends: 64, receives: 4, pieces: 4, inline_bytes: 256 };

struct End {
    device: Device,
    domain: ProtectionDomain,
    queue: CompletionQueue,
    channel: CompletionChannel,
    memory: Arc<SharedMemory>,
    poster: Poster,
}

/// Two connected ends. The first writes into the second's region.
struct Wire {
    ends: [End; 2],
    pairs: [QueuePair; 2],
    granted: Option<MemoryRegion>,
    source: MemoryRegion,
}

fn end(fabric: &'static Fabric, completions: u32) -> End {
    let device = Fabric::library().open(fabric.name()).unwrap();
    let domain = device.protection_domain().unwrap();
    let channel = device.channel().unwrap();
    let queue = device.completion_queue(completions, Some(&channel)).unwrap();
    let memory = SharedMemory::new(1 << 16).unwrap();
    End { device, domain, queue, channel, memory, poster: Poster::new() }
}

fn connect(fabric: &Fabric, ends: [&End; 2]) -> Result<[QueuePair; 2], VerbsError> {
    let pairs = ends.map(|end| end.domain.queue_pair(&end.queue, DEPTHS).unwrap());
    let options = ConnectOptions::default();
    Ok(Fabric::library().connect_pairs(fabric.address(), pairs, options)?.map(|(pair, _)| pair))
}

fn wire_with(fabric: &'static Fabric, completions: u32, receives: usize) -> Wire {
    let ends = [end(fabric, completions), end(fabric, completions)];
    let [a, mut b] = connect(fabric, ends.each_ref()).unwrap();
    for id in 0..receives {
        b.post_receive(900 + id as u64).unwrap();
    }

    let granted = Some(ends[1].domain.register(&ends[1].memory, Access::RemoteReadWrite).unwrap());
    let source = ends[0].domain.register(&ends[0].memory, Access::Sink).unwrap();
    Wire { ends, pairs: [a, b], granted, source }
}

fn wire(fabric: &'static Fabric) -> Wire {
    wire_with(fabric, 256, 4)
}

impl Wire {
    fn remote(&self, offset: u64) -> Remote {
        let region = self.granted.as_ref().unwrap();
        Remote { address: region.memory().address() + offset, key: region.remote_key() }
    }

    fn write(&mut self, id: u64, to: Remote, bytes: &[u8], immediate: Option<u32>) {
        let mut chain = self.ends[0].poster.begin();
        chain.write_inline(id, to, [bytes], immediate);
        chain.signal_last();
        self.pairs[0].post(chain).unwrap();
    }

    fn completions(&mut self, end: usize) -> Vec<Completion> {
        let mut all = Vec::new();
        while self.ends[end].queue.poll(&mut all).unwrap() > 0 {}
        all
    }

    fn word(&self, offset: usize) -> u64 {
        self.ends[1].memory.load(offset)
    }
}

#[test]
fn a_poll_on_mlx5_copies_a_short_message_into_memory_that_its_owner_has_dropped() {
    let mut wire = wire_with(Fabric::with_profile(1, MLX5_ROCE), 256, 0);
    let target = SharedMemory::new(4096).unwrap();
    let region = wire.ends[1].domain.register(&target, Access::Sink).unwrap();
    wire.pairs[1].post_receive_into(1, region.sink(0, 8)).unwrap();

    wire.ends[0].memory.store(0, 77);
    let mut chain = wire.ends[0].poster.begin();
    chain.send(2, wire.source.source(0, 8));
    chain.signal_last();
    wire.pairs[0].post(chain).unwrap();
    assert_eq!(wire.completions(0)[0].status, Status::SUCCESS);
    assert_eq!(target.load(0), 0);

    // Only the queue pair keeps the memory mapped now.
    let kept = Arc::downgrade(&target);
    drop((region, target));
    assert_eq!(wire.completions(1).len(), 1);
    assert_eq!(kept.upgrade().unwrap().load(0), 77);
}

#[test]
fn a_chain_costs_one_doorbell_and_one_completion() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    let to: Vec<Remote> = (0..8).map(|word| wire.remote(word * 8)).collect();
    let words: Vec<[u8; 8]> = (0..8u64).map(|word| (word + 1).to_le_bytes()).collect();

    let mut chain = wire.ends[0].poster.begin();
    for (id, (to, word)) in to.iter().zip(&words).enumerate() {
        chain.write_inline(id as u64, *to, [&word[..3], &word[3..]], None);
    }
    chain.signal_last();
    wire.pairs[0].post(chain).unwrap();

    let done = wire.completions(0);
    assert_eq!(done.iter().map(|done| done.id).collect::<Vec<_>>(), [7]);
    assert_eq!(done[0].status, Status::SUCCESS);
    assert_eq!(
        (0..8).map(|word| wire.word(word * 8)).collect::<Vec<_>>(),
        [1, 2, 3, 4, 5, 6, 7, 8]
    );

    let counts = fabric.counts();
    assert_eq!((counts.doorbells, counts.writes, counts.inline, counts.completions), (1, 8, 8, 1));
}

#[test]
fn a_write_concatenates_pieces_and_a_read_returns_them() {
    let mut wire = wire(Fabric::new(1));
    wire.ends[0].memory.copy_in(100, b"one-sided");
    let remote = wire.remote(5);
    let tail = wire.source.source(103, 6);
    let head = wire.source.source(100, 3);
    let back = wire.source.sink(200, 9);

    let mut chain = wire.ends[0].poster.begin();
    chain.write(1, remote, &[tail, head], None);
    chain.read(2, remote, back);
    chain.signal_last();
    wire.pairs[0].post(chain).unwrap();

    assert_eq!(wire.completions(0).len(), 1);
    let mut read = [0; 9];
    wire.ends[0].memory.copy_out(200, &mut read);
    assert_eq!(&read, b"-sidedone");
}

#[test]
fn a_write_in_progress_is_observed_in_part() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    fabric.set_pace(0);
    wire.ends[0].memory.copy_in(0, &[7; 12_288]);
    let remote = wire.remote(0);
    let whole = wire.source.source(0, 12_288);

    let mut chain = wire.ends[0].poster.begin();
    chain.write(1, remote, &[whole], None);
    chain.signal_last();
    wire.pairs[0].post(chain).unwrap();

    assert_eq!(fabric.step(2), 2);
    let seven = u64::from_le_bytes([7; 8]);
    assert_eq!((wire.word(0), wire.word(8184), wire.word(8192)), (seven, seven, 0));
    assert!(wire.completions(0).is_empty());

    assert_eq!(fabric.step(9), 1);
    assert_eq!((wire.word(12_280), wire.completions(0).len()), (seven, 1));
}

#[test]
fn a_write_with_immediate_consumes_a_receive_and_signals_the_channel() {
    let mut wire = wire(Fabric::new(1));
    wire.ends[1].queue.arm(quorate_ffi::verbs::Notify::All).unwrap();
    assert_eq!(wire.ends[1].channel.drain(), 0);

    let to = wire.remote(0);
    wire.write(1, to, b"12345678", Some(77));
    assert_eq!(wire.ends[1].channel.drain(), 1, "one event for one arming");

    let received = wire.completions(1);
    assert_eq!((received.len(), received[0].id, received[0].immediate), (1, 900, Some(77)));
    assert!(received[0].received);

    wire.write(2, to, b"12345678", Some(78));
    assert_eq!(wire.ends[1].channel.drain(), 0, "not armed again");
}

#[test]
fn a_write_with_immediate_without_a_receive_fails_as_not_ready() {
    let mut wire = wire_with(Fabric::new(1), 256, 0);
    let to = wire.remote(0);
    wire.write(1, to, b"12345678", Some(77));
    let done = wire.completions(0);
    assert_eq!((done.len(), done[0].status), (1, Status::RECEIVER_NOT_READY));
    assert!(done[0].status.is_unreachable());
}

#[test]
fn after_deregistration_no_byte_lands_and_both_ends_fail() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    let to = wire.remote(0);
    wire.write(1, to, &1u64.to_le_bytes(), None);

    wire.granted.take().unwrap().deregister().unwrap();
    wire.write(2, to, &2u64.to_le_bytes(), None);
    wire.write(3, to, &3u64.to_le_bytes(), None);

    let status: Vec<Status> = wire.completions(0).iter().map(|done| done.status).collect();
    assert_eq!(status, [Status::SUCCESS, Status::REMOTE_ACCESS, Status::FLUSHED]);
    assert_eq!(wire.word(0), 1);

    let event = wire.ends[1].device.next_event();
    assert!(
        matches!(event, Some(AsyncEvent::RequestRejected(pair)) if pair == wire.pairs[1].number())
    );

    // The receives of the failed queue pair are flushed.
    assert!(wire.completions(1).iter().all(|done| done.status == Status::FLUSHED));
    assert_eq!(fabric.counts().refused, 1);
}

#[test]
fn fault_a_broken_fence_lets_bytes_land_after_deregistration() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    fabric.break_fence(1);
    let to = wire.remote(0);
    wire.granted.take().unwrap().deregister().unwrap();
    wire.write(1, to, &1u64.to_le_bytes(), None);
    wire.write(2, to, &2u64.to_le_bytes(), None);
    assert_eq!(wire.word(0), 1, "the first landed, the second did not");
}

#[test]
fn a_write_outside_the_region_or_with_a_wrong_key_is_rejected() {
    for (offset, key) in [(1 << 16, 0), ((1 << 16) - 7, 0), (u64::MAX - 3, 0), (0, 1)] {
        let mut wire = wire(Fabric::new(1));
        let inside = wire.remote(0);
        let to = Remote { address: inside.address.wrapping_add(offset), key: inside.key ^ key };
        wire.write(1, to, b"12345678", None);
        let done = wire.completions(0);
        assert_eq!(done[0].status, Status::REMOTE_ACCESS, "{offset:#x} {key}");
        assert_eq!(wire.word(0), 0);
    }

    let mut wire = wire(Fabric::new(1));
    let to = wire.remote((1 << 16) - 8);
    wire.write(1, to, b"12345678", None);
    assert_eq!(wire.completions(0)[0].status, Status::SUCCESS, "the last word of the region");
}

#[test]
fn a_full_send_queue_rejects_requests_until_a_completion_is_polled() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    let to = wire.remote(0);
    let word = 9u64.to_le_bytes();

    let mut chain = wire.ends[0].poster.begin();
    for id in 0..70 {
        chain.write_inline(id, to, [&word[..]], None);
    }

    let refused = wire.pairs[0].post(chain).unwrap_err();
    assert_eq!((refused.posted, refused.source.raw_os_error()), (64, Some(12)));
    // None of the requests was signaled, so that the queue stays full.
    assert!(wire.completions(0).is_empty());

    let mut wire = self::wire(fabric);
    let to = wire.remote(0);
    for round in 0..10 {
        let mut chain = wire.ends[0].poster.begin();
        for id in 0..64 {
            chain.write_inline(id, to, [&word[..]], None);
        }
        chain.signal_last();
        wire.pairs[0].post(chain).unwrap();
        assert_eq!(wire.completions(0).len(), 1, "round {round}");
    }
}

#[test]
fn partition_requests_fail_after_retries_or_hang() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    let to = wire.remote(0);

    fabric.partition(Partition::Silent);
    wire.write(1, to, b"12345678", None);
    assert!(wire.completions(0).is_empty());

    fabric.partition(Partition::RetriesExceeded);
    let done = wire.completions(0);
    assert_eq!((done.len(), done[0].status), (1, Status::RETRY_EXCEEDED));
    assert!(done[0].status.is_unreachable());
}

#[test]
fn a_failed_queue_pair_does_not_respond() {
    let fabric = Fabric::new(1);
    let mut wire = wire(fabric);
    let Wire { pairs: [_, b], .. } = &mut wire;
    b.fail().unwrap();
    let to = wire.remote(0);
    wire.write(1, to, b"12345678", None);
    assert_eq!(wire.completions(0)[0].status, Status::RETRY_EXCEEDED);
    assert_eq!(wire.word(0), 0);
}

#[test]
fn a_completion_queue_overrun_raises_an_event() {
    let fabric = Fabric::new(1);
    let mut wire = wire_with(fabric, 4, 0);
    let to = wire.remote(0);
    for id in 0..5 {
        wire.write(id, to, b"12345678", None);
    }

    let refused = wire.ends[0].queue.poll(&mut Vec::new());
    assert!(matches!(refused, Err(VerbsError::CompletionQueue(_))), "{refused:?}");
    assert_eq!(wire.ends[0].device.next_event(), Some(AsyncEvent::CompletionQueueOverrun));
}

#[test]
fn errors_of_ports_memory_queue_pairs_and_names() {
    let fabric = Fabric::new(1);
    let end = end(fabric, 16);

    fabric.set_port(false);
    assert_eq!(end.device.next_event(), Some(AsyncEvent::PortDown(1)));
    assert_eq!(end.device.next_event(), None);
    assert_eq!(end.device.port(1).unwrap().state, PortState::Other("down"));

    fabric.refuse_memory(true);
    let refused = end.domain.register(&end.memory, Access::Source).unwrap_err();
    assert!(refused.to_string().contains("ulimit -l"), "{refused}");

    fabric.refuse_queue_pairs(true);
    let refused = end.domain.queue_pair(&end.queue, DEPTHS).unwrap_err();
    assert!(matches!(refused, VerbsError::Create { what: "queue pair", .. }), "{refused}");

    let unknown = Fabric::library().open("mlx5_7").unwrap_err();
    assert!(unknown.to_string().contains(fabric.name()), "{unknown}");
}

#[test]
fn fault_deregistration_and_destruction_fail() {
    let fabric = Fabric::new(1);
    let end = end(fabric, 16);
    let live = fabric.live();

    let region = end.domain.register(&end.memory, Access::RemoteWrite).unwrap();
    let key = region.remote_key();

    fabric.fail_deregistration(true);
    let refused = region.deregister().unwrap_err();
    assert!(matches!(refused, VerbsError::Deregister { .. }), "{refused}");
    assert!(
        fabric.has_region(key) && refused.to_string().contains("cannot deregister"),
        "{refused}"
    );

    fabric.fail_deregistration(false);
    let region = end.domain.register(&end.memory, Access::RemoteWrite).unwrap();
    let key = region.remote_key();
    region.deregister().unwrap();
    assert!(!fabric.has_region(key));

    let [stuck, destroyed] = connect(fabric, [&end, &end]).unwrap();

    fabric.fail_destruction(true);
    let refused = stuck.destroy().unwrap_err();
    assert!(refused.to_string().contains("Destroyed"), "{refused}");
    fabric.fail_destruction(false);
    destroyed.destroy().unwrap();

    let left = fabric.live();
    assert_eq!((left.pairs, left.regions), (live.pairs + 1, live.regions + 1));
}

#[test]
fn handles_may_be_dropped_in_any_order() {
    for order in 0..4 {
        let fabric = Fabric::new(1);
        let wire = wire(fabric);
        let live = fabric.live();
        assert_eq!((live.pairs, live.queues, live.regions, live.contexts), (2, 2, 2, 2));

        let Wire { ends, pairs, granted, source } = wire;
        match order {
            0 => drop((ends, pairs, granted, source)),
            1 => drop((pairs, ends, source, granted)),
            2 => drop((granted, source, ends, pairs)),
            _ => drop((source, pairs, granted, ends)),
        }
        assert_eq!(fabric.live(), Live::default(), "order {order}");
    }
}

#[test]
fn the_same_seed_gives_the_same_schedule() {
    let run = |seed| {
        let fabric = Fabric::new(seed);
        fabric.set_pace(0);
        let mut wires: Vec<Wire> = (0..3).map(|_| wire(fabric)).collect();

        for (mark, wire) in (1u8..).zip(&mut wires) {
            wire.ends[0].memory.copy_in(0, &[mark; 20_000]);
            let remote = wire.remote(0);
            let whole = wire.source.source(0, 20_000);
            let mut chain = wire.ends[0].poster.begin();
            chain.write(1, remote, &[whole], None);
            wire.pairs[0].post(chain).unwrap();
        }

        fabric.step(7);
        let landed = |wire: &Wire| (0..5).filter(|page| wire.word(page * 4096) != 0).count();
        wires.iter().map(landed).collect::<Vec<_>>()
    };

    assert_eq!(run(5), run(5));
    assert_eq!(run(5).iter().sum::<usize>(), 7);
    assert!((6..20).any(|seed| run(seed) != run(5)), "the seed matters");
}

#[test]
fn a_profile_limits_the_device() {
    for profile in PROFILES {
        let fabric = Fabric::with_profile(1, *profile);
        let end = end(fabric, 16);
        let limits = end.device.limits().unwrap();
        assert_eq!((limits.pieces, limits.queue_depth), (profile.pieces_max, profile.requests_max));
        assert_eq!(end.device.port(1).unwrap().mtu, profile.mtu);

        let create = |pieces, inline_bytes| {
            let depths = QueueDepths { pieces, inline_bytes, ..DEPTHS };
            end.domain.queue_pair(&end.queue, depths)
        };
        let pieces = profile.pieces_max;
        let inline = profile.inline_bytes_max;
        let usable = profile.reliable_connections;
        assert_eq!(create(pieces, inline).is_ok(), usable, "{profile:?}");
        assert!(create(pieces + 1, inline).is_err() && create(pieces, inline + 1).is_err());
    }
}

#[test]
fn a_driver_that_ignores_the_inline_flag_fails_inline_writes() {
    let mut wire = wire(Fabric::with_profile(1, MANA));
    let to = wire.remote(0);
    wire.write(1, to, b"12345678", None);
    assert_eq!(wire.completions(0)[0].status, Status::LOCAL_PROTECTION);
}

#[test]
fn a_queue_pair_of_another_device_is_refused() {
    let fabric = Fabric::new(1);
    let ends = [end(fabric, 16), end(Fabric::new(2), 16)];
    let connect = |dialer, acceptor| connect(fabric, [dialer, acceptor]);
    assert!(connect(&ends[0], &ends[0]).is_ok());
    for refused in [connect(&ends[0], &ends[1]), connect(&ends[1], &ends[0])] {
        let text = refused.unwrap_err().to_string();
        assert!(text.contains(&format!("the connection uses {}", fabric.name())), "{text}");
    }
}
