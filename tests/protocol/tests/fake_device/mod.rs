//! Three replicas connected by RDMA on the fake verbs device.

use quorate_cards::fake::Fabric;
use quorate_consensus::Nanos;
use quorate_replica::{Node, NodeOptions, StateMachine};
use quorate_rig::{Driven, Start, Turns, loopback_addresses, members};
use quorate_transport::Transport;
use quorate_transport_rdma::{AdapterOptions, RdmaOptions, RdmaTransport};
use quorate_transport_tcp::TcpOptions;

/// A transport for each replica, on `fabric`.
fn transports(fabric: &'static Fabric) -> Vec<RdmaTransport> {
    let addresses = loopback_addresses(3);
    let transport = |(at, local): (usize, _)| {
        let peers = members().into_iter().zip(&addresses).filter(|(peer, _)| *peer != local);
        let peers = peers.map(|(peer, address)| (peer, address.clone())).collect();
        let listen = addresses[at].parse().unwrap();
        let tcp = TcpOptions::new(local, listen, peers, 0);
        let device = Some(fabric.name().to_owned());
        let adapter = AdapterOptions { device, ..AdapterOptions::default() };
        RdmaTransport::bind(&Fabric::library(), RdmaOptions { tcp, adapter }).unwrap()
    };
    members().into_iter().enumerate().map(transport).collect()
}

/// Three replicas with logs in memory, a leader, and all RDMA channels up. `set` changes the
/// options, and `wrap` adds a layer to the transport.
pub(crate) fn three<T: Transport + 'static, M: StateMachine + 'static>(
    fabric: &'static Fabric,
    set: impl Fn(&mut NodeOptions),
    mut wrap: impl FnMut(RdmaTransport) -> T,
    mut machine: impl FnMut() -> M,
) -> Driven {
    let node = |transport: RdmaTransport| {
        let mut start = Start::of(transport.local());
        start.options.ring_bytes = 4 << 20;
        start.options.command_bytes_max = 1 << 20;
        set(&mut start.options);
        start.node(wrap(transport), machine())
    };
    let nodes = transports(fabric).into_iter().map(node);
    let mut driven = Driven::new(nodes, Nanos(50_000));
    // Connections take real time, and elections simulated time.
    driven.until("a leader, and channels by RDMA", |driven| {
        driven.leader().is_some() && (0..3).all(|at| all_by_rdma(driven.node(at)))
    });
    driven
}

fn all_by_rdma(node: &Node) -> bool {
    let peers = node.status().peers;
    peers.len() == 2 && peers.iter().all(|peer| peer.link.data_up && peer.link.carrier == "rdma")
}
