//! Tests falling back to TCP and returning to RDMA.

use super::{A, B, DEADLINE, Pair, REGION, options};
use crate::diagnosis::diagnose_with;
use crate::{RdmaTransport, StartError};
use bytes::Bytes;
use quorate_ffi::verbs::VerbsError;
use quorate_nics::fake::{Fabric, Live, Partition, Service};
use quorate_nics::profiles::{ERDMA, PROFILES, SIW};
use quorate_transport::{Event, Level, PostError, RegionError, RegionId, Transport};
use std::time::{Duration, Instant};

#[test]
fn writes_use_rdma_and_not_tcp() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    let frames = pair.a.transport.tcp_statistics().frames_sent;
    for number in 1..100 {
        pair.exchange(number);
    }

    assert_eq!(pair.a.transport.tcp_statistics().frames_sent, frames);
    let statistics = pair.a.transport.statistics();
    assert_eq!((statistics.writes, statistics.inline_writes, statistics.bytes), (99, 99, 99 * 8));
    assert_eq!(statistics.staged_bytes, 0, "short writes were staged");
}

#[test]
fn a_flush_costs_one_doorbell_and_one_completion() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    let before = pair.a.transport.statistics();
    for index in 0..50 {
        let pieces = [Bytes::from(vec![7; 64]), Bytes::from(vec![8; 64])];
        pair.a.transport.write(B, REGION, index * 128, &pieces).unwrap();
    }

    pair.a.transport.flush();
    let after = pair.a.transport.statistics();
    assert_eq!(after.doorbells - before.doorbells, 1);
    assert_eq!(after.writes - before.writes, 50);

    pair.until("all completed", |pair| {
        pair.a.events.iter().any(|event| {
            matches!(
                event,
                Event::Completed { through, level: Level::Accepted, .. } if through.0 == 50
            )
        })
    });
    assert_eq!(pair.a.transport.statistics().completions - before.completions, 1);
    assert_eq!(pair.b.transport.load(REGION, 49 * 128 + 64), u64::from_le_bytes([8; 8]));
}

#[test]
fn a_device_without_queue_pairs_falls_back_to_tcp_until_it_has_some() {
    let fabric = Fabric::new(1);
    fabric.refuse_queue_pairs(true);
    let mut pair = Pair::with_transport(fabric, "tcp");
    assert!(pair.a.transport.status(B).last_error.contains("queue pair"));
    pair.exchange(1);
    assert_eq!(pair.fabric.counts().writes, 0);

    fabric.refuse_queue_pairs(false);
    pair.until_transport_is("rdma");
    assert!(pair.b.last_down().unwrap().contains("RDMA is available again"));
    pair.exchange(2);
    assert!(pair.fabric.counts().writes > 2);
}

#[test]
#[ignore = "very slow"]
fn long_a_retry_that_the_peer_rejects_is_tried_again() {
    let fabric = Fabric::new(1);
    fabric.refuse_queue_pairs(true);
    let mut pair = Pair::with_transport(fabric, "tcp");

    // The end with the higher ID starts the retry, and only the other end has no queue pair.
    fabric.refuse_queue_pairs(false);
    while fabric.live().pairs == 0 {
        pair.b.turn();
        // The other end only sends its addresses, and must not get any further.
        let joined = pair.a.transport.peers[0].negotiation_mut();
        if joined.is_none_or(|it| it.routing_mut().is_some()) {
            pair.a.turn();
        }
    }
    fabric.refuse_queue_pairs(true);
    pair.until("the retry was rejected", |_| fabric.live().pairs == 0);

    fabric.refuse_queue_pairs(false);
    pair.until_transport_is("rdma");
}

#[test]
#[ignore = "slow"]
fn partition_of_rdma_only_falls_back_to_tcp_and_heals() {
    for partition in [Partition::Silent, Partition::RetriesExceeded] {
        let fabric = Fabric::new(1);
        let mut pair = Pair::with_transport(fabric, "rdma");
        pair.exchange(1);

        fabric.partition(partition);
        pair.a.transport.write(B, REGION, 0, &[Bytes::from_static(b"lost?")]).unwrap();
        pair.until_transport_is("tcp");
        let reason = pair.a.last_down().unwrap();
        assert!(reason.contains("no response from the peer's device"), "{reason}");
        pair.exchange(2);

        fabric.partition(Partition::None);
        pair.until_transport_is("rdma");
        pair.exchange(3);
        assert!(pair.a.transport.statistics().rdma_channels >= 2);
    }
}

#[test]
fn partition_is_detected_on_an_idle_channel() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    fabric.partition(Partition::Silent);
    pair.until_transport_is("tcp");
    assert!(fabric.counts().reads > 0, "no read of the peer's pulse");
}

#[test]
fn port_down_switches_channels_to_tcp_at_once() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");

    fabric.fail_second_port();
    pair.exchange(0);
    assert_eq!(pair.a.last_down(), None, "the port of another network matters");

    fabric.set_port(false);
    pair.until_transport_is("tcp");
    let reason = pair.a.last_down().unwrap();
    assert!(!reason.contains("no response"), "the channel timed out: {reason}");
    assert!(pair.a.transport.status(B).last_error.contains("port"));
    pair.exchange(1);

    fabric.set_port(true);
    pair.until_transport_is("rdma");
    pair.exchange(2);
}

#[test]
fn failed_queue_pairs_start_a_new_epoch() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    // A third time would look like a device that always fails.
    for round in 0..2 {
        let built = pair.a.transport.statistics().rdma_channels;
        fabric.fail_queue_pairs();
        pair.until("both ends have a new connection", |pair| {
            pair.a.transport.statistics().rdma_channels > built
                && pair.a.transport(B) == "rdma"
                && pair.b.transport(A) == "rdma"
        });
        pair.exchange(round);
    }

    let epochs = pair.a.events.iter().filter(|event| {
        matches!(event, Event::LinkUp { channel: quorate_transport::Channel::Data, .. })
    });
    assert_eq!(epochs.count(), 3);
}

#[test]
fn a_grant_made_after_setup_reaches_the_writer() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    let late = RegionId(77);
    pair.b.transport.register(late, 64).unwrap();
    pair.b.transport.grant(late, A).unwrap();
    let bytes = Bytes::from(5u64.to_le_bytes().to_vec());
    // The grant message is still in flight at this time.
    pair.a.transport.write(B, late, 0, &[bytes]).unwrap();
    pair.until("it arrived", |pair| pair.b.transport.load(late, 0) == 5);
    assert_eq!(pair.a.last_down(), None);
}

#[test]
fn a_renewed_grant_replaces_the_revoked_key() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    pair.exchange(1);
    for number in 2..6u64 {
        pair.b.transport.revoke(REGION, A).unwrap();
        pair.b.transport.grant(REGION, A).unwrap();

        // Until the new key arrives, the old one is rejected, which ends the epoch.
        let bytes = Bytes::from(number.to_le_bytes().to_vec());
        let deadline = Instant::now() + DEADLINE;
        while pair.b.transport.load(REGION, 16) != number {
            assert!(Instant::now() < deadline, "{number} never arrived");
            let _ = pair.a.transport.write(B, REGION, 16, std::slice::from_ref(&bytes));
            pair.turn();
        }
        pair.until_transport_is("rdma");
    }
}

#[test]
fn a_peer_without_rdma_uses_tcp() {
    use quorate_transport_tcp::TcpTransport;

    let fabric = Fabric::new(1);
    let mut a = RdmaTransport::bind(&Fabric::library(), options(fabric, A, &[B])).unwrap();
    let mut b = TcpTransport::bind(options(fabric, B, &[A]).tcp).unwrap();
    b.set_peer_address(A, &a.local_addr().to_string()).unwrap();
    a.register(REGION, 64).unwrap();
    a.grant(REGION, B).unwrap();

    let mut events = Vec::new();
    let deadline = Instant::now() + DEADLINE;

    while !(a.status(B).data_up && b.status(A).data_up) {
        assert!(Instant::now() < deadline, "no channel between the two");
        for end in [&mut a as &mut dyn Transport, &mut b] {
            end.flush();
            end.poll(&mut events);
        }
    }

    assert_eq!(a.status(B).transport, "tcp");
    assert!(a.status(B).last_error.contains("set to TCP"), "{:?}", a.status(B));
    b.write(A, REGION, 0, &[Bytes::from(9u64.to_le_bytes().to_vec())]).unwrap();
    while a.load(REGION, 0) != 9 {
        assert!(Instant::now() < deadline, "the write never arrived");
        b.flush();
        a.poll(&mut events);
    }
}

#[test]
fn errors_of_bind_grant_and_write_name_the_remedy() {
    let fabric = Fabric::new(1);
    let mut wrong = options(fabric, A, &[B]);
    wrong.adapter.device = Some("mlx5_9".into());
    let refused = crate::connected(&Fabric::library(), &wrong.adapter, 2).unwrap_err();
    assert!(matches!(&refused, StartError::Verbs(VerbsError::UnknownDevice { .. })), "{refused}");
    assert!(refused.to_string().contains(fabric.name()), "the devices are not listed: {refused}");
    assert!(RdmaTransport::bind(&Fabric::library(), wrong).unwrap().adapter().is_none());

    fabric.refuse_memory(true);
    let refused = RdmaTransport::bind(&Fabric::library(), options(fabric, A, &[B])).unwrap_err();
    assert!(refused.to_string().contains("ulimit -l"), "{refused}");
    fabric.refuse_memory(false);

    let mut a = RdmaTransport::bind(&Fabric::library(), options(fabric, A, &[B])).unwrap();
    a.register(REGION, 4096).unwrap();
    fabric.refuse_memory(true);
    let rejected = a.grant(REGION, B);
    let Err(RegionError::Refused(_, 4096, reason)) = &rejected else { panic!("{rejected:?}") };
    assert!(reason.contains("memlock"), "{reason}");
    let down = a.write(B, REGION, 0, &[Bytes::new()]);
    assert_eq!(down, Err(PostError::Down(B)));

    // A port that is down does not prevent the start: it may be coming up.
    fabric.refuse_memory(false);
    fabric.set_port(false);
    let a = RdmaTransport::bind(&Fabric::library(), options(fabric, A, &[B])).unwrap();
    let error = a.adapter().unwrap().listen().unwrap_err().to_string();
    assert!(error.contains("bring its network interface up"), "{error}");
}

#[test]
fn dropped_transports_leak_no_device_objects() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    pair.exchange(1);
    pair.a.transport.write(B, REGION, 0, &[Bytes::from(vec![1; 500_000])]).unwrap();
    pair.a.transport.flush();
    drop(pair);

    // The streams' background thread frees them, so we have to wait.
    let deadline = Instant::now() + DEADLINE;
    while fabric.live() != Live::default() {
        assert!(Instant::now() < deadline, "{:?}", fabric.live());
        std::thread::yield_now();
    }
}

/// Fails if an end keeps trying RDMA. Six attempts lead to TCP, whatever the device does.
fn assert_few_attempts(pair: &Pair) {
    for statistics in [&pair.a, &pair.b].map(|end| end.transport.statistics()) {
        assert!(statistics.rdma_channels.max(statistics.rdma_failures) <= 6, "{statistics:?}");
    }
}

fn until_up_over(pair: &mut Pair, transport: &str) {
    pair.until_transport_is(transport);
    assert_few_attempts(pair);
}

#[test]
#[ignore = "very slow"]
fn long_every_completion_error_leads_to_tcp_after_few_attempts() {
    /// `IBV_WC_WR_FLUSH_ERR` is the consequence of another error.
    const FLUSHED: u32 = 5;
    /// Requests of a probe.
    const PROBE: u32 = 16;
    for status in (1..=21).filter(|status| *status != FLUSHED) {
        for successes in [0, PROBE, PROBE + 1] {
            let fabric = Fabric::new(1);
            fabric.fail_requests(successes, status);
            let mut pair = Pair::new(fabric);
            let start = Instant::now();
            // The writer is eager, so that every connection fails soon.
            while !(pair.a.transport(B) == "tcp" && pair.b.transport(A) == "tcp") {
                assert_few_attempts(&pair);
                assert!(start.elapsed() < DEADLINE, "status {status} after {successes}");
                let _ = pair.a.transport.write(B, REGION, 0, &[Bytes::from_static(b"12345678")]);
                pair.turn();
            }
            pair.exchange(1);
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_nic_replicates_by_rdma_or_tcp() {
    for profile in PROFILES {
        let fabric = Fabric::with_profile(1, *profile);
        let works = profile.reliable_connections;
        let mut pair = Pair::new(fabric);
        until_up_over(&mut pair, if works { "rdma" } else { "tcp" });

        // Many small pieces, and more than one request can have.
        let pieces: Vec<Bytes> = (0..60).map(|piece| Bytes::from(vec![piece; 999])).collect();
        pair.a.transport.write(B, REGION, 0, &pieces).unwrap();
        pair.until("the last piece arrived", |pair| {
            pair.b.transport.load(REGION, 59_928) == u64::from_le_bytes([59; 8])
        });
        pair.exchange(1);

        let found = diagnose_with(&Fabric::library(), Some(fabric.name()), false);
        assert_eq!(!found.usable.is_empty(), works, "{}: {found:#?}", profile.name);
        let reasons = found.lines.iter().filter(|line| !line.good);
        let reasons: String = reasons.map(|line| line.text.as_str()).collect();
        let expected = match profile.name {
            "efa" => "reliable connections",
            _ => "",
        };
        assert!(reasons.contains(expected), "{}: {reasons}", profile.name);
        assert_eq!(pair.a.transport.status(B).fallbacks == 0, works, "{}", profile.name);
    }
}

#[test]
fn a_lost_device_returns() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    pair.exchange(1);
    pair.a.transport.write(B, REGION, 4096, &[Bytes::from(vec![7; 300_000])]).unwrap();
    pair.a.transport.flush();

    fabric.remove_device();
    until_up_over(&mut pair, "tcp");
    pair.until("the device is closed", |_| fabric.live() == Live::default());
    pair.exchange(2);

    // Grants continue to work: the new one is registered when the device is back.
    let late = RegionId(77);
    pair.b.transport.register(late, 64).unwrap();
    pair.b.transport.grant(late, A).unwrap();

    fabric.add_device();
    pair.until_transport_is("rdma");
    pair.exchange(3);
    pair.a.transport.write(B, late, 0, &[Bytes::from(5u64.to_le_bytes().to_vec())]).unwrap();
    pair.until("it arrived", |pair| pair.b.transport.load(late, 0) == 5);

    // The removal of a member ends its grants.
    for removed in [false, true] {
        if removed {
            fabric.remove_device();
        }
        pair.b.transport.revoke(REGION, A).unwrap();
        pair.b.transport.grant(REGION, A).unwrap();
    }
    pair.b.transport.revoke(REGION, A).unwrap();
    pair.b.transport.remove_peer(A);
}

#[test]
fn a_slow_connection_does_not_delay_the_transport() {
    let fabric = Fabric::new(1);
    let hang = fabric.hang_connections();
    let mut pair = Pair::new(fabric);
    pair.run_for(Duration::from_millis(100));
    pair.a.time_out();
    pair.until_transport_is("tcp");
    pair.exchange(1);
    drop(hang);
}

#[test]
fn connections_have_the_configured_service() {
    let fabric = Fabric::new(1);
    let _pair = Pair::with_transport(fabric, "rdma");
    assert_eq!(fabric.services(), [Service::default(); 4], "both channels use the host's default");

    let fabric = Fabric::new(1);
    let mut adapter = options(fabric, A, &[]).adapter;
    adapter.traffic_class = Some(40);
    let mut pair = Pair::of(fabric, crate::connected(&Fabric::library(), &adapter, 2).unwrap());
    pair.until_transport_is("rdma");
    // The queue pair of an attempt that has timed out may still exist.
    pair.until("both ends have the class", |_| {
        fabric.services() == [Service { traffic_class: 40 }; 2]
    });
}

#[test]
fn iwarp_has_no_passive_followers() {
    let fabric = Fabric::with_profile(1, SIW);
    let mut passive = options(fabric, A, &[B]);
    passive.adapter.fence_proof = crate::proof::FenceProof::Required;
    let refused = RdmaTransport::bind(&Fabric::library(), passive).unwrap_err();
    assert!(refused.to_string().contains("iWARP"), "{refused}");

    let mut pair = Pair::with_transport(fabric, "rdma");
    assert_eq!(pair.b.transport.grant_for_epoch(REGION, A), Err(RegionError::Lasting(REGION, A)));
}

#[test]
fn with_iwarp_messages_use_the_stream_if_the_probe_has_passed() {
    Pair::new(Fabric::with_profile(1, ERDMA)).until_messages_use("rdma");

    let mut pair = Pair::with_transport(Fabric::with_profile(1, SIW), "rdma");
    pair.until_messages_use("tcp");
    let reason = pair.b.transport.status(A).last_error;
    assert!(reason.contains("IBV_WR_RDMA_WRITE_WITH_IMM"), "{reason}");
    let status = pair.a.transport.status(B);
    assert!(
        status.last_error.starts_with("messages use TCP") && !status.is_fallback(),
        "{status:?}"
    );
}

#[test]
fn with_iwarp_a_few_rejected_writes_cause_no_fallback() {
    let mut pair = Pair::with_transport(Fabric::with_profile(1, SIW), "rdma");
    for _ in 0..4 {
        pair.a.transport.write(B, REGION, 1 << 40, &[Bytes::from_static(&[1; 8])]).unwrap();
        // The writer is the first to notice.
        let deadline = Instant::now() + DEADLINE;
        while pair.a.transport(B) == "rdma" {
            assert!(Instant::now() < deadline, "the write was not rejected");
            pair.a.turn();
        }
        pair.until_transport_is("rdma");
    }
    assert_eq!(pair.a.transport.status(B).fallbacks, 0);
}

#[test]
fn with_iwarp_a_write_is_complete_after_a_read() {
    let mut pair = Pair::with_transport(Fabric::with_profile(1, SIW), "rdma");
    let reads = pair.fabric.counts().reads;
    let prompt = quorate_transport::Signaling::Prompt;
    pair.a.transport.write_inline(B, REGION, 0, &[1; 8], prompt).unwrap();
    pair.a.transport.flush();
    assert!(pair.fabric.counts().reads > reads);
}

#[test]
#[ignore = "very slow"]
fn long_both_ends_return_to_rdma_although_one_learns_late_that_it_works() {
    // The order of the last messages varies.
    for seed in 0..4 {
        let fabric = Fabric::new(seed);
        fabric.refuse_queue_pairs(true);
        let mut pair = Pair::with_transport(fabric, "tcp");
        fabric.refuse_queue_pairs(false);

        let deadline = Instant::now() + DEADLINE;
        while !(pair.a.transport(B) == "rdma" && pair.b.transport(A) == "rdma") {
            assert!(Instant::now() < deadline, "no return to RDMA");
            for end in [&mut pair.a, &mut pair.b] {
                let until = Instant::now() + Duration::from_millis(5);
                while Instant::now() < until {
                    end.turn();
                }
            }
        }
        let over_tcp = [&pair.a, &pair.b].map(|end| end.transport.statistics().tcp_channels);
        assert_eq!(over_tcp, [1, 1], "the channel was reset and used TCP again");
    }
}

#[test]
#[ignore = "slow"]
fn a_driver_that_hangs_does_not_block_the_transport() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    let hang = fabric.hang_driver();

    let late = RegionId(77);
    pair.b.transport.register(late, 64).unwrap();
    pair.b.transport.grant(late, A).unwrap();
    pair.exchange(1);
    pair.a.transport.reset(B, "another epoch");
    pair.until_transport_is("tcp");
    pair.exchange(2);
    fabric.remove_device();
    pair.until("the device is lost", |pair| {
        pair.a.transport.adapter().is_none() && pair.b.transport.adapter().is_none()
    });
    pair.exchange(3);

    drop(hang);
    fabric.add_device();
    pair.until_transport_is("rdma");
    pair.a.transport.write(B, late, 0, &[Bytes::from(5u64.to_le_bytes().to_vec())]).unwrap();
    pair.until("it arrived", |pair| pair.b.transport.load(late, 0) == 5);
}

#[test]
fn a_channel_uses_tcp_while_a_grant_cannot_be_registered() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    fabric.refuse_memory(true);
    pair.b.transport.register(RegionId(77), 64).unwrap();
    pair.b.transport.grant(RegionId(77), A).unwrap();
    pair.until_transport_is("tcp");
    assert!(pair.b.transport.status(A).last_error.contains("memlock"));

    fabric.refuse_memory(false);
    pair.until_transport_is("rdma");
    assert!(pair.b.transport.regions.unregistered(A).is_empty());
}
