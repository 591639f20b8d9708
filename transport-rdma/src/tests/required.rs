//! Tests [`AdapterOptions::required`](crate::AdapterOptions::required).

use super::{A, B, DEADLINE, Pair, REGION, options};
use crate::{RdmaOptions, RdmaTransport};
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_nics::fake::Fabric;
use quorate_nics::profiles::SIW;
use quorate_transport::{Channel, PostError, Transport};
use quorate_transport_tcp::TcpTransport;
use std::time::{Duration, Instant};

const HELD_DOWN: &str = "RDMA is required but unavailable: ";

fn required(fabric: &Fabric, local: NodeId, peer: NodeId) -> RdmaOptions {
    let mut options = options(fabric, local, &[peer]);
    options.adapter.required = true;
    options
}

impl Pair {
    /// A pair in which only the ends in `strict` require RDMA.
    fn required_by(fabric: &'static Fabric, strict: &[NodeId]) -> Self {
        let [a, mut b] = [(A, B), (B, A)].map(|(local, peer)| {
            let mut options = options(fabric, local, &[peer]);
            options.adapter.required = strict.contains(&local);
            RdmaTransport::bind(&Fabric::library(), options).unwrap()
        });
        b.set_peer_address(A, &a.local_addr().to_string()).unwrap();
        Self::of(fabric, vec![a, b])
    }

    fn until_held_down(&mut self) {
        self.until("both ends explain why the link is down", |pair| {
            [pair.a.transport.status(B), pair.b.transport.status(A)].iter().all(|link| {
                link.last_error.starts_with(HELD_DOWN) && !link.data_up && !link.control_up
            })
        });
        assert_eq!(self.a.transport.write(B, REGION, 0, &[Bytes::new()]), Err(PostError::Down(B)));
        assert_eq!(self.b.transport.write(A, REGION, 0, &[Bytes::new()]), Err(PostError::Down(A)));
    }

    /// Makes the next attempt start now.
    fn skip_backoff(&mut self) {
        self.b.transport.peers[0].retry_at = Some(Instant::now());
    }
}

#[test]
fn missing_device_prevents_start() {
    type Fault = fn(&Fabric);
    let faults: [(Fault, &str); 3] = [
        (Fabric::remove_device, "device"),
        (Fabric::remove_address, "no usable IP address"),
        (|fabric| fabric.set_port(false), "bring its network interface up"),
    ];
    for (inject, advice) in faults {
        let fabric = Fabric::new(1);
        inject(fabric);
        let error = RdmaTransport::bind(&Fabric::library(), required(fabric, A, B)).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("RDMA is required") && error.contains(advice), "{error}");
    }
}

#[test]
fn failed_setup_leaves_link_down() {
    for strict in [&[A][..], &[B], &[A, B]] {
        let mut pair = Pair::required_by(Fabric::new(1), strict);
        pair.fabric.refuse_queue_pairs(true);
        pair.until_held_down();
        assert!(pair.a.transport.status(B).last_error.contains("queue pair"));
        assert_eq!((&pair.a.events[..], &pair.b.events[..]), (&[][..], &[][..]));

        pair.fabric.refuse_queue_pairs(false);
        pair.skip_backoff();
        pair.assert_no_fallback();
        pair.exchange(1);
    }
}

#[test]
fn lost_rdma_takes_link_down() {
    for strict in [A, B] {
        let mut pair = Pair::required_by(Fabric::new(1), &[strict]);
        pair.until_messages_use("rdma");
        pair.fabric.set_port(false);
        pair.until_held_down();

        pair.fabric.set_port(true);
        pair.assert_no_fallback();
    }
}

#[test]
#[ignore = "slow"]
fn failed_stream_is_replaced_directly() {
    let mut pair = Pair::required_by(Fabric::new(1), &[A]);
    pair.until_messages_use("rdma");
    pair.b.transport.tcp.reset_channel(A, Channel::Control, "a test");
    pair.assert_no_fallback();
}

#[test]
fn messages_never_use_tcp() {
    let mut pair = Pair::required_by(Fabric::with_profile(1, SIW), &[A]);
    pair.until("the stream has failed", |pair| {
        pair.b.transport.status(A).last_error.starts_with(HELD_DOWN)
    });
    pair.run_for(Duration::from_millis(200));
    assert_eq!(pair.b.transport.send(A, Bytes::new()), Err(PostError::Down(A)));
}

#[test]
fn tcp_peer_is_ignored() {
    let fabric = Fabric::new(1);
    let mut a = RdmaTransport::bind(&Fabric::library(), required(fabric, A, B)).unwrap();
    let mut b = TcpTransport::bind(options(fabric, B, &[A]).tcp).unwrap();
    b.set_peer_address(A, &a.local_addr().to_string()).unwrap();

    let mut events = Vec::new();
    let deadline = Instant::now() + DEADLINE;
    while a.tcp_statistics().frames_received < 100 || a.status(B).last_error.is_empty() {
        assert!(Instant::now() < deadline, "{:?}", a.status(B));
        let _ = b.send(A, Bytes::from("a log entry"));
        b.flush();
        b.poll(&mut Vec::new());
        a.flush();
        a.poll(&mut events);
    }

    assert_eq!(events, []);
    assert_eq!(a.send(B, Bytes::new()), Err(PostError::Down(B)));
    let link = a.status(B);
    assert!(!link.control_up && link.last_error.contains("set to TCP"), "{link:?}");
}
