//! Three replicas connected by RDMA on the fake verbs device.

use quorate_consensus::{Nanos, Slot};
use quorate_nics::fake::Fabric;
use quorate_replica::{Node, NodeOptions, StateMachine};
use quorate_rig::{Driven, Start, Turns, loopback_addresses, members};
use quorate_transport::Transport;
use quorate_transport_rdma::{AdapterOptions, RdmaOptions, RdmaTransport};
use quorate_transport_tcp::TcpOptions;

/// The size of the pool in which large commands are built.
pub(crate) const POOL_BYTES: usize = 4 << 20;

/// A transport for each replica, on `fabric`.
fn transports(fabric: &'static Fabric) -> Vec<RdmaTransport> {
    let addresses = loopback_addresses(3);
    let transport = |(at, local): (usize, _)| {
        let peers = members().into_iter().zip(&addresses).filter(|(peer, _)| *peer != local);
        let peers = peers.map(|(peer, address)| (peer, address.clone())).collect();
        let listen = addresses[at].parse().unwrap();
        let tcp = TcpOptions::new(local, listen, peers, 0);
        let device = Some(fabric.name().to_owned());
        let adapter = AdapterOptions {
            device,
            buffer_pool_bytes: Some(POOL_BYTES),
            ..AdapterOptions::default()
        };
        RdmaTransport::bind(&Fabric::library(), RdmaOptions { tcp, adapter }).unwrap()
    };
    members().into_iter().enumerate().map(transport).collect()
}

/// Three replicas with logs in memory, a leader, and all RDMA channels in use. `set` changes
/// the options, and `wrap` adds a layer to the transport.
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
    driven.until("a leader, and rows by RDMA", |driven| {
        driven.leader().is_some() && (0..3).all(|at| has_rows_by_rdma(driven.node(at)))
    });
    driven.until("the first slot is applied", |driven| {
        (0..3).all(|at| driven.core(at).applied_slot() > Slot::ZERO)
    });
    driven
}

/// A peer sends its first row only after its control channel has identified this replica. That can
/// be long after the data channel is up, and a quorum does not wait for it.
fn has_rows_by_rdma(node: &Node) -> bool {
    let has_row = |peer| node.core().is_some_and(|core| core.row_is_current(peer));
    let peers = node.status().peers;
    peers.len() == 2 && peers.iter().all(|peer| has_row(peer.node) && peer.link.transport == "rdma")
}
