//! A cluster grows from a single replica, which then loses its disk. That replica's options list
//! only itself, so the other members must find it (rule N10), even if the operator sends another
//! init request.

use quorate::options::StorageBackend;
use quorate::status::Problem;
use quorate::{Builder, Consistency, Handle, NodeId, Replica};
use quorate_rig::{loopback_addresses, machines::Counter, until};
use quorate_shards::Host;

struct Growing {
    addresses: Vec<String>,
    founder: u16,
}

impl Growing {
    fn new(founder: u16) -> Self {
        Self { addresses: loopback_addresses(3), founder }
    }

    fn address(&self, node: u16) -> &str {
        &self.addresses[usize::from(node) - 1]
    }

    fn others(&self) -> Vec<u16> {
        (1..=3).filter(|node| *node != self.founder).collect()
    }

    /// Returns a builder that starts with an empty disk every time.
    fn builder(&self, node: u16) -> Builder {
        let builder = Replica::builder(node).storage_backend(StorageBackend::Memory);
        let builder = builder.secret("the secret of this cluster").member(node, self.address(node));
        match node == self.founder {
            true => builder,
            false => builder.member(self.founder, self.address(self.founder)),
        }
    }

    /// Creates the cluster with one command in it. Returns the count after that command.
    fn grow(&self, founder: &Handle) -> quorate::Bytes {
        quorate_rig::init(founder);
        founder.propose(b"1").wait().unwrap();
        for node in self.others() {
            founder.add_member(node, self.address(node)).wait().unwrap();
        }
        founder.query(b"", Consistency::Linearizable).wait().unwrap()
    }

    fn check_rejoins(&self, founder: &Handle, other: &Handle, count: &[u8]) {
        let outcome = founder.init().wait().unwrap();
        assert_eq!((Some(outcome.cluster), outcome.is_new), (other.status().cluster, false));
        until("a read of the old state", || {
            let read = founder.query(b"", Consistency::Linearizable).wait();
            read.inspect(|read| assert_eq!(read, count)).is_ok()
        });
        let lost = Some(Problem::VoteLost { node: NodeId(self.founder) });
        until("it reports its lost vote", || founder.status().problem == lost);

        let Self { founder: node, .. } = *self;
        other.replace_member(node, node, self.address(node)).wait().unwrap();
        until("it votes again", || founder.status().votes);
    }
}

// Rule N10.
#[test]
fn founder_with_a_new_disk_joins_whichever_end_dials() {
    for growing in [1, 3].map(Growing::new) {
        let start = |node| growing.builder(node).start(Counter::default()).unwrap();
        let founder = start(growing.founder);
        let others: Vec<Replica> = growing.others().into_iter().map(start).collect();
        let count = growing.grow(&founder.handle());
        founder.stop();

        let founder = start(growing.founder);
        growing.check_rejoins(&founder.handle(), &others[0].handle(), &count);
    }
}

// Rule N10.
#[test]
fn founder_of_shards_with_a_new_disk_joins_each_when_it_is_opened() {
    for growing in [1, 3].map(Growing::new) {
        let start = |node| Host::start(growing.builder(node)).unwrap();
        let open = |host: &Host, id| host.open(id, Counter::default()).unwrap();
        let founder = start(growing.founder);
        let others: Vec<_> = growing.others().into_iter().map(start).collect();
        let shards = [0, 1].map(|id| {
            let handles: Vec<Handle> = others.iter().map(|host| open(host, id)).collect();
            (id, growing.grow(&open(&founder, id)), handles)
        });
        drop(founder);

        // The second shard finds the links that the first one has brought up.
        let founder = start(growing.founder);
        for (id, count, handles) in shards {
            growing.check_rejoins(&open(&founder, id), &handles[0], &count);
        }
    }
}

// Rule N10.
#[test]
fn an_unknown_peer_without_the_secret_is_not_followed() {
    let growing = Growing::new(1);
    let start = |node| growing.builder(node).start(Counter::default()).unwrap();
    let [founder, second, _third] = [1, 2, 3].map(start);
    growing.grow(&founder.handle());
    founder.stop();

    let other = growing.builder(1).secret("the secret of another cluster");
    let other = other.start(Counter::default()).unwrap();
    until("a failed proof", || {
        second.status().peers.iter().any(|peer| peer.link.last_error.contains("different secret"))
    });
    let outcome = other.handle().init().wait().unwrap();
    assert!(outcome.is_new && other.status().peers.is_empty());
}
