//! Tests connection setup on slow hosts and broken networks.

use super::{A, B, DEADLINE, Pair, REGION, Running, options};
use crate::RdmaTransport;
use bytes::Bytes;
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::Transport;
use std::time::{Duration, Instant};

/// Longer than the network's timeout.
const PAUSE: Duration = Duration::from_secs(2);

impl Running {
    fn until(&mut self, what: &str, done: impl Fn(&mut RdmaTransport) -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !done(&mut self.transport) {
            assert!(Instant::now() < deadline, "timed out waiting until {what}");
            self.turn();
        }
    }

    /// Runs until this end has sent the first message of its attempt.
    fn until_offered(&mut self) {
        self.until("the addresses are sent", |transport| {
            let Some(negotiation) = transport.peers[0].negotiation_mut() else { return false };
            negotiation.routing_mut().is_none_or(|routing| routing.listing.is_none())
        });
        self.transport.flush();
    }

    fn retry_now(&mut self) {
        self.transport.peers[0].retry_at = Some(Instant::now());
        self.until_offered();
    }

    pub(super) fn time_out(&mut self) {
        self.until("setup has timed out", |transport| {
            let Some(negotiation) = transport.peers[0].negotiation_mut() else { return true };
            negotiation.deadline = Instant::now();
            false
        });
        self.transport.flush();
    }
}

impl Pair {
    /// A pair that has fallen back to TCP, although RDMA now works.
    fn after_outage() -> Self {
        let fabric = Fabric::new(1);
        fabric.refuse_queue_pairs(true);
        let pair = Self::with_transport(fabric, "tcp");
        fabric.refuse_queue_pairs(false);
        pair
    }

    fn failures(&self) -> [u64; 2] {
        [&self.a, &self.b].map(|end| end.transport.statistics().rdma_failures)
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let started = Instant::now();
        self.until("the time is up", |_| started.elapsed() >= time);
    }

    pub(super) fn assert_no_fallback(&mut self) {
        self.until_messages_use("rdma");
        for link in [self.a.transport.status(B), self.b.transport.status(A)] {
            assert_eq!(link.fallbacks, 0, "{link:?}");
        }
    }
}

/// One end is so slow that the other times out, and offers again, before it has read anything.
#[test]
fn second_offer_replaces_the_first() {
    let mut pair = Pair::after_outage();
    pair.b.retry_now();
    pair.b.time_out();
    pair.b.retry_now();

    let failures = pair.failures();
    pair.until_transport_is("rdma");
    assert_eq!(pair.failures(), failures);
}

/// The answer to the first offer crosses the second offer. If each end took the other's message for
/// a replacement, they would keep starting over.
#[test]
fn late_answer_is_ignored() {
    let mut pair = Pair::after_outage();
    pair.b.retry_now();
    pair.a.until_offered();
    // Without a poll, which would read the answer.
    pair.b.transport.fail_negotiation(0, "a timeout", Instant::now(), &mut Vec::new());
    pair.b.retry_now();

    let failures = pair.failures();
    pair.until_transport_is("rdma");
    assert_eq!(pair.failures(), failures);
}

#[test]
#[ignore = "slow"]
fn slow_driver_causes_no_fallback() {
    let mut pair = Pair::new(Fabric::new(1));
    let hang = pair.fabric.hang_driver();
    pair.run_for(PAUSE);
    drop(hang);
    pair.assert_no_fallback();
}

#[test]
#[ignore = "slow"]
fn slow_connect_causes_no_fallback() {
    let mut pair = Pair::new(Fabric::new(1));
    let hang = pair.fabric.hang_connections();
    pair.run_for(PAUSE);
    drop(hang);
    pair.assert_no_fallback();
}

#[test]
#[ignore = "slow"]
fn slow_stream_causes_no_fallback() {
    let mut pair = Pair::new(Fabric::new(1));
    pair.until_transport_is("rdma");
    let hang = pair.fabric.hang_driver();
    pair.run_for(PAUSE);
    drop(hang);
    pair.assert_no_fallback();
}

#[test]
#[ignore = "slow"]
fn dead_network_falls_back_promptly() {
    let mut pair = Pair::new(Fabric::new(1));
    pair.fabric.partition(Partition::Silent);
    let started = Instant::now();
    pair.until_transport_is("tcp");

    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    let reason = pair.a.transport.status(B).last_error;
    assert!(reason.contains("did not deliver a test write"), "{reason}");
}

/// A host that crashes looks like a failure of the RDMA network at first.
#[test]
fn restarted_peer_starts_on_rdma() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    pair.fabric.partition(Partition::RetriesExceeded);
    pair.a.transport.write(B, REGION, 0, &[Bytes::from_static(b"lost")]).unwrap();
    pair.a.until("the link has failed", |transport| transport.peers[0].avoids_rdma());

    pair.fabric.partition(Partition::None);
    pair.b.transport =
        RdmaTransport::bind(&Fabric::library(), options(pair.fabric, B, &[A])).unwrap();
    pair.b.transport.set_peer_address(A, &pair.a.transport.local_addr().to_string()).unwrap();
    pair.assert_no_fallback();
}
