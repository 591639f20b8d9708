//! Tests hosts with two devices, each on its own network.

use super::{A, B, Pair, REGION};
use crate::{AdapterOptions, connected};
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::{Channel, Transport};

fn two_networks() -> (Pair, [&'static Fabric; 2]) {
    let fabrics = [1, 2].map(Fabric::new);
    let device = Some(fabrics.map(Fabric::name).join(","));
    let adapter = AdapterOptions { device, ..AdapterOptions::default() };
    (Pair::of(fabrics[0], connected(&Fabric::library(), &adapter, 2).unwrap()), fabrics)
}

impl Pair {
    fn until_on(&mut self, fabric: &Fabric) {
        self.until(&format!("both channels use {}", fabric.name()), |pair| {
            [pair.a.transport.status(B), pair.b.transport.status(A)].iter().all(|link| {
                link.data_up && link.control_transport == "rdma" && link.device == fabric.name()
            })
        });
        let bytes = fabric.counts().bytes;
        self.exchange(self.a.transport.load(REGION, 8) + 1);
        assert!(fabric.counts().bytes > bytes);
    }

    fn tcp_channels(&self) -> u64 {
        self.a.transport.statistics().tcp_channels + self.b.transport.statistics().tcp_channels
    }
}

#[test]
fn link_moves_without_tcp() {
    let faults: [fn(&Fabric); 4] = [
        |fabric| fabric.partition(Partition::Silent),
        |fabric| fabric.partition(Partition::RetriesExceeded),
        |fabric| fabric.set_port(false),
        Fabric::remove_device,
    ];
    for inject in faults {
        let (mut pair, [first, second]) = two_networks();
        pair.until_on(first);
        assert_eq!(second.live().regions, 0, "an unused device pins memory");
        inject(first);
        pair.until_on(second);
        assert_eq!(pair.tcp_channels(), 0);
    }
}

#[test]
fn link_moves_if_only_its_messages_fail() {
    let (mut pair, [first, second]) = two_networks();
    pair.until_on(first);
    first.refuse_queue_pairs(true);
    pair.a.transport.tcp.reset_channel(B, Channel::Control, "a test");
    pair.until_on(second);
}

#[test]
fn failed_setup_tries_the_next_device() {
    let (mut pair, [first, second]) = two_networks();
    first.partition(Partition::RetriesExceeded);
    pair.until_on(second);
    assert_eq!(pair.tcp_channels(), 0);
}

#[test]
#[ignore = "slow"]
fn tcp_is_the_last_resort() {
    for restored in 0..2 {
        let (mut pair, fabrics) = two_networks();
        pair.until_on(fabrics[0]);
        fabrics.iter().for_each(|fabric| fabric.partition(Partition::RetriesExceeded));
        pair.until_transport_is("tcp");
        pair.exchange(1);

        fabrics[restored].partition(Partition::None);
        pair.until_on(fabrics[restored]);
    }
}

#[test]
fn fence_covers_both_devices() {
    let (mut pair, [first, second]) = two_networks();
    pair.until_on(first);
    let key = |pair: &Pair| pair.b.transport.regions.offered(A)[0].key;
    let old = key(&pair);
    first.set_port(false);
    pair.until_on(second);
    let new = key(&pair);
    assert!(second.has_region(new));

    pair.b.transport.revoke(REGION, A).unwrap();
    assert!(!first.has_region(old) && !second.has_region(new));
}

#[test]
fn peer_without_the_new_message_gets_the_first_device() {
    let (mut pair, [first, _]) = two_networks();
    let released = quorate_transport::WireVersions { oldest: 5, newest: 5 };
    pair.a.transport.tcp.versions = released;
    pair.until_on(first);
    assert_eq!(pair.b.transport.status(A).wire_version, Some(5));
}
