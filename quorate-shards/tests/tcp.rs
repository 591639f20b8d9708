//! Tests shards over real TCP sockets.

use quorate::NodeId;
use quorate_rig::{loopback_addresses, until};
use quorate_shards::links::{Multiplexer, ShardId, ShardTransport};
use quorate_transport::{RegionId, Transport, conformance};
use quorate_transport_tcp::{TcpOptions, TcpTransport};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

/// Options with a free loopback port, and no peers.
fn options(local: NodeId) -> TcpOptions {
    TcpOptions::new(local, "127.0.0.1:0".parse().unwrap(), Vec::new(), 0)
}

/// Transports that have each other's addresses.
fn endpoints(count: u16) -> Vec<TcpTransport> {
    let bind = |node| TcpTransport::bind(options(NodeId(node))).unwrap();
    let mut ends: Vec<_> = (1..=count).map(bind).collect();
    let addresses: Vec<_> = ends.iter().map(|end| (end.local(), end.local_addr())).collect();
    for end in &mut ends {
        let local = end.local();
        for (peer, address) in addresses.iter().filter(|(peer, _)| *peer != local) {
            end.add_peer(*peer, &address.to_string()).unwrap();
        }
    }
    ends
}

/// Replica A, its address, and an address without a listener.
fn moved() -> (TcpTransport, String, String) {
    let a = TcpTransport::bind(options(A)).unwrap();
    let address = a.local_addr().to_string();
    (a, address, loopback_addresses(1).remove(0))
}

fn shard(multiplexer: &Multiplexer, id: u16, peers: &[(NodeId, String)]) -> ShardTransport {
    multiplexer.shard_with_peers(ShardId(id), peers, multiplexer.waker()).unwrap()
}

#[test]
#[ignore = "very slow"]
fn long_conformance_of_a_shard_that_shares_links() {
    let mut others = Vec::new();
    let mut build = |count| {
        let mut ends = Vec::new();
        for (end, seed) in endpoints(count).into_iter().zip(1..) {
            let multiplexer = Multiplexer::new(Box::new(end), seed);
            let mut other = multiplexer.shard(ShardId(0), multiplexer.waker()).unwrap();
            other.poll(&mut Vec::new());
            others.push(other);
            let shard = multiplexer.shard(ShardId(1), multiplexer.waker()).unwrap();
            ends.push(Box::new(shard) as Box<dyn Transport>);
        }
        ends
    };
    conformance::run(&mut build).assert_passed();
}

#[test]
fn a_shard_finds_a_peer_at_its_configured_address() {
    let (a, address, outdated) = moved();
    let options = TcpOptions { peers: vec![(A, address)], ..options(B) };
    let b = TcpTransport::bind(options).unwrap();
    let left = Multiplexer::new(Box::new(a), 1);
    let right = Multiplexer::new(Box::new(b), 2);
    let mut ends =
        [shard(&left, 1, &[(B, String::new())]), shard(&right, 1, &[(A, outdated.clone())])];
    until("the shard is connected", || {
        for end in &mut ends {
            end.poll(&mut Vec::new());
            end.flush();
        }
        ends[1].status(A).data_up && ends[0].status(B).data_up
    });

    // No shard has the peer for a while.
    ends[1].remove_peer(A);
    ends[1].add_peer(A, &outdated).unwrap();
    until("the shard is connected again", || {
        for end in &mut ends {
            end.poll(&mut Vec::new());
            end.flush();
        }
        ends[1].status(A).data_up && ends[0].status(B).data_up
    });
}

#[test]
#[ignore = "slow"]
fn an_outdated_address_of_one_shard_does_not_affect_the_others() {
    let (listening, address, outdated) = moved();
    let left = Multiplexer::new(Box::new(listening), 1);
    let right = Multiplexer::new(Box::new(TcpTransport::bind(options(B)).unwrap()), 2);
    let mut ends = [
        shard(&left, 1, &[(B, String::new())]),
        // The end with the higher ID dials.
        shard(&right, 1, &[(A, address)]),
        shard(&right, 2, &[(A, outdated)]),
    ];
    for end in &mut ends {
        let peer = end.peers()[0];
        end.register(RegionId::inbox(peer), 64).unwrap();
        end.grant(RegionId::inbox(peer), peer).unwrap();
    }
    until("the first shards are connected", || {
        for end in &mut ends {
            end.poll(&mut Vec::new());
            end.flush();
        }
        ends[1].status(A).data_up && ends[0].status(B).data_up
    });
    assert!(!ends[2].status(A).data_up, "the peer has no such shard");
}
