//! Behaviors in which real drivers differ. `tests/nics/README.md` has their sources.

use super::{A, B, Pair, REGION, boxed, endpoints, options};
use crate::Adapter;
use crate::diagnosis::diagnose_with;
use bytes::Bytes;
use quorate_ffi::verbs::{ConnectOptions, Connection, Poster, QueuePair, Remote};
use quorate_nics::fake::Fabric;
use quorate_nics::profiles::{BNXT_RE, EFA, IRDMA, MANA, PROFILES, Profile};
use quorate_transport::{Signaling, Transport, conformance, row::VOTE_BYTES};
use std::time::Duration;

/// Sends short and long writes and lets both ends sleep, none of which may cause a fallback.
fn assert_stays_on_rdma(profile: Profile) {
    let mut pair = Pair::with_transport(Fabric::with_profile(1, profile), "rdma");
    for number in 1..=5 {
        let pieces = vec![Bytes::from(vec![7; 999]); 40];
        pair.a.transport.write(B, REGION, 64, &pieces).unwrap();
        pair.exchange(number);
        for _ in 0..3 {
            pair.a.transport.park(Duration::from_micros(100));
            pair.b.transport.park(Duration::from_micros(100));
        }
    }
    for link in [pair.a.transport.status(B), pair.b.transport.status(A)] {
        assert!(link.data_up && link.fallbacks == 0, "{link:?} with {profile:?}");
    }
}

#[test]
fn mana_never_falls_back() {
    assert_stays_on_rdma(MANA);
}

#[test]
#[ignore = "slow"]
fn a_nic_with_random_features_stays_on_rdma_or_names_what_it_lacks() {
    let mut working = 0;
    for seed in 0..150 {
        let profile = Profile::random(seed);
        let missing = match profile {
            Profile { reliable_connections: false, .. } => "reliable connections",
            Profile { notifications: false, .. } => "ibv_req_notify_cq",
            Profile { reads_max: 0, .. } => "IBV_WR_RDMA_READ",
            Profile { has_immediate: false, .. } => "IBV_WR_RDMA_WRITE_WITH_IMM",
            _ => {
                assert_stays_on_rdma(profile);
                working += 1;
                continue;
            }
        };
        let fabric = Fabric::with_profile(seed, profile);
        let pair = Pair::with_transport(fabric, "tcp");
        for link in [pair.a.transport.status(B), pair.b.transport.status(A)] {
            assert!(link.last_error.contains(missing), "{link:?} with {profile:?}");
        }
        let found = diagnose_with(&Fabric::library(), Some(fabric.name()), false);
        assert!(found.usable.is_empty() && format!("{found:?}").contains(missing), "{found:#?}");
    }
    assert!((50..130).contains(&working), "both outcomes are tested: {working}");
}

#[test]
#[ignore = "very slow"]
fn long_every_nic_passes_the_conformance_suite() {
    for profile in PROFILES.iter().filter(|profile| profile.reliable_connections) {
        println!("{}", profile.name);
        let mut build = |count| boxed(endpoints(Fabric::with_profile(1, *profile), count));
        conformance::run(&mut build).assert_passed();
    }
}

#[test]
fn a_fallback_fails_the_conformance_suite() {
    let mut build = |count| boxed(endpoints(Fabric::with_profile(1, EFA), count));
    let report = conformance::run_matching(&mut build, "fence: no byte").to_string();
    assert!(report.contains("fell back from rdma") && report.contains("(RC)"), "{report}");
}

#[test]
fn votes_are_inline_on_intel_and_broadcom() {
    for profile in [IRDMA, BNXT_RE] {
        let mut pair = Pair::with_transport(Fabric::with_profile(1, profile), "rdma");
        pair.exchange(1);
        let transport = &mut pair.a.transport;
        let before = transport.statistics().inline_writes;
        transport.write_inline(B, REGION, 0, &[1; VOTE_BYTES], Signaling::Lazy).unwrap();
        assert_eq!(transport.statistics().inline_writes, before + 1, "{}", profile.name);
    }
}

/// Connects two queue pairs whose ports have these MTUs. The first one dials.
fn connect(fabric: &Fabric, mtus: [u32; 2]) -> [(QueuePair, Connection); 2] {
    let library = Fabric::library();
    let pairs = mtus.map(|mtu| {
        fabric.set_mtu(mtu);
        Adapter::open(&library, &options(fabric, A, &[]).adapter).unwrap().queue_pair().unwrap().0
    });
    library.connect_pairs(fabric.address(), pairs, ConnectOptions::default()).unwrap()
}

#[test]
fn both_ends_use_the_smaller_mtu() {
    for mtus in [[4096, 1024], [1024, 4096], [4096, 4096]] {
        let fabric = Fabric::new(1);
        let _ends = connect(fabric, mtus);
        assert_eq!(fabric.path_mtus(), [mtus[0].min(mtus[1]); 2]);
    }
}

#[test]
fn an_empty_write_sends_no_stale_bytes_on_irdma() {
    let mut ends = connect(Fabric::with_profile(1, IRDMA), [1024; 2]);
    let mut poster = Poster::new();
    let mut chain = poster.begin();
    chain.write(1, Remote { address: 0, key: 0 }, &[], None);
    ends[0].0.post(chain).unwrap();
}
