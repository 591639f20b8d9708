use crate::wire::{HELLO_BYTES, Hello, NO_PROOF, incarnation};
use crate::{TcpOptions, TcpTransport};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{Channel, Event, Transport, conformance};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

mod adversity;
mod embedding;
mod encryption;
mod partition;
mod peers;
mod pipes;
mod recovery;
mod streams;
mod tls;
mod versions;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

/// Options with a free loopback port.
fn options(local: NodeId, peers: &[NodeId], cluster: u64) -> TcpOptions {
    let peers = peers.iter().map(|peer| (*peer, String::new())).collect();
    TcpOptions::new(local, "127.0.0.1:0".parse().unwrap(), peers, cluster)
}

/// Transports that know each other's addresses.
fn endpoints(count: u16) -> Vec<TcpTransport> {
    let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
    let bind = |id: &NodeId| {
        let others: Vec<NodeId> = ids.iter().copied().filter(|peer| peer != id).collect();
        TcpTransport::bind(options(*id, &others, 7)).unwrap()
    };
    let mut ends: Vec<TcpTransport> = ids.iter().map(bind).collect();
    let addresses: Vec<String> = ends.iter().map(|end| end.local_addr().to_string()).collect();
    for (end, id) in ends.iter_mut().zip(&ids) {
        for (peer, address) in ids.iter().zip(&addresses).filter(|(peer, _)| *peer != id) {
            end.set_peer_address(*peer, address).unwrap();
        }
    }
    ends
}

fn until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
    }
}

/// A transport with all its events.
struct Running {
    transport: TcpTransport,
    events: Vec<Event>,
}

impl Running {
    fn new(transport: TcpTransport) -> Self {
        Self { transport, events: Vec::new() }
    }

    fn turn(&mut self) {
        self.transport.flush();
        self.transport.poll(&mut self.events);
    }

    fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        until(what, || {
            self.turn();
            done(self)
        });
    }

    fn last_down(&self, channel: Channel) -> Option<String> {
        self.events.iter().rev().find_map(|event| match event {
            Event::LinkDown { channel: on, reason, .. } if *on == channel => Some(reason.clone()),
            _ => None,
        })
    }

    /// The latest epoch of a channel.
    fn epoch(&self, channel: Channel) -> Option<Incarnation> {
        self.events.iter().rev().find_map(|event| match event {
            Event::LinkUp { channel: on, incarnation, .. } if *on == channel => Some(*incarnation),
            _ => None,
        })
    }

    /// All epochs of both channels.
    fn epochs(&self) -> Vec<Incarnation> {
        let epoch = |event: &Event| match event {
            Event::LinkUp { incarnation, .. } => Some(*incarnation),
            _ => None,
        };
        self.events.iter().filter_map(epoch).collect()
    }
}

/// A socket that has greeted as replica 2. The test then sends arbitrary bytes.
struct RawPeer {
    stream: TcpStream,
    epoch: Incarnation,
}

impl RawPeer {
    fn greet(running: &mut Running, channel: Channel) -> Self {
        Self::greet_in_pieces(running, channel, HELLO_BYTES)
    }

    fn greet_slowly(running: &mut Running, channel: Channel) -> Self {
        Self::greet_in_pieces(running, channel, 1)
    }

    fn greet_in_pieces(running: &mut Running, channel: Channel, length: usize) -> Self {
        let mut stream = TcpStream::connect(running.transport.local_addr()).unwrap();
        stream.set_nodelay(true).unwrap();
        let from = B;
        let to = A;
        let cluster = 7;
        let nonce = 5;
        let process = 0;
        let proof = NO_PROOF;
        let hello = Hello {
            channel,
            from,
            to,
            cluster,
            nonce,
            process,
            proof,
            rejection: None,
            address_bytes: 0,
            extension_bytes: 0,
            versions: quorate_transport::WIRE_VERSIONS,
        };
        for piece in hello.encode().chunks(length) {
            stream.write_all(piece).unwrap();
            running.turn();
        }

        let ups = running.epochs().len();
        running.until("the greeting was accepted", |running| running.epochs().len() > ups);
        let mut answer = [0; HELLO_BYTES];
        stream.read_exact(&mut answer).unwrap();
        let answer = Hello::decode(&answer).unwrap();
        let epoch = incarnation((B, 5), (A, answer.nonce), channel);
        assert_eq!(
            running.epochs().last(),
            Some(&epoch),
            "the ends computed different incarnations"
        );
        Self { stream, epoch }
    }
}

#[test]
fn conformance_on_the_loopback_interface() {
    let mut build = |count| {
        let boxed = |end| Box::new(end) as Box<dyn Transport>;
        endpoints(count).into_iter().map(boxed).collect()
    };
    conformance::run(&mut build).assert_passed();
}
