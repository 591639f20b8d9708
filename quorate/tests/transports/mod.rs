//! Tests custom networks, both connectors for byte streams and complete transports.

#[path = "../../../examples/unix_sockets/main.rs"]
#[expect(dead_code, reason = "its `main`")]
mod example;
mod http_upgrade;
mod one_sided;

use example::connector::UnixSockets;
use quorate::members::{Address, Change};
use quorate::options::StorageBackend;
use quorate::streams::{ByteStream, Connector, Readiness, Target, UnixStream};
use quorate::transport::conformance;
use quorate::{Builder, NodeId, Replica, StartError};
use quorate_rig::{loopback_addresses, machines::Counter};
use quorate_shards::Host;
use quorate_support::network::MemoryNetwork;
use std::any::Any;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const SECRET: &str = "the secret of this cluster";
const CONNECTOR: &str = include_str!("../../../examples/unix_sockets/connector.rs");

/// Replica `node` of `count`, whose sockets are in `directory`.
fn over_unix_sockets(directory: &Path, node: u16, count: u16) -> Builder {
    let path = |node| format!("{}/{node}.sock", directory.display());
    Replica::builder(node)
        .members((1..=count).map(path))
        .connector(UnixSockets::bind(&path(node)).unwrap())
        .storage_backend(StorageBackend::Memory)
}

fn until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn start_error(builder: Builder) -> String {
    match builder.start(Counter::default()) {
        Err(StartError::Options(error)) => error.message,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "very slow"]
fn long_unix_sockets_pass_the_conformance_suite() {
    let directory = tempfile::tempdir().unwrap();
    let mut build = |count| {
        let sockets = tempfile::tempdir_in(&directory).unwrap().keep();
        let builder = |node| over_unix_sockets(&sockets, node, count).secret(SECRET);
        (1..=count).map(|node| builder(node).build_transport().unwrap()).collect()
    };
    conformance::run(&mut build).assert_passed();
}

#[test]
fn cluster_over_unix_sockets_survives_its_leader_and_takes_it_back() {
    let directory = tempfile::tempdir().unwrap();
    let start = |node: u16| {
        over_unix_sockets(directory.path(), node, 3)
            .secret(SECRET)
            .storage_backend(StorageBackend::File)
            .directory(directory.path().join(node.to_string()))
            .segment_bytes(16 << 20)
            .start(Counter::default())
            .inspect(crate::init)
            .unwrap()
    };
    let count = |replica: &Replica| replica.handle().propose(b"1").wait().unwrap();
    let mut replicas = Vec::from([1, 2, 3].map(start));
    assert_eq!(count(&replicas[0]), "1");

    let leader = replicas[0].handle().leader().unwrap().0;
    replicas.remove(usize::from(leader) - 1).stop();
    assert_eq!(count(&replicas[0]), "2");
    assert_eq!(count(&start(leader)), "3");
}

#[test]
fn example_runs() {
    let directory = tempfile::tempdir().unwrap();
    example::run(directory.path().to_str().unwrap()).unwrap();
}

#[test]
fn member_with_a_path_as_its_address_is_added() {
    let directory = tempfile::tempdir().unwrap();
    let path = |node| format!("{}/{node}.sock", directory.path().display());
    let builder = |node| {
        let connector = UnixSockets::bind(&path(node)).unwrap();
        Replica::builder(node)
            .connector(connector)
            .secret(SECRET)
            .storage_backend(StorageBackend::Memory)
    };
    // The higher ID dials, and only the change contains the address.
    let first =
        builder(2).member(2, path(2)).start(Counter::default()).inspect(crate::init).unwrap();
    let added = builder(1)
        .members([path(1), path(2)])
        .start(Counter::default())
        .inspect(crate::init)
        .unwrap();
    first.handle().propose(b"1").wait().unwrap();

    let change = Change {
        voters: vec![NodeId(2)],
        learners: vec![NodeId(1)],
        addresses: vec![Address { node: NodeId(1), peer: path(1), client: String::new() }],
        ..Change::default()
    };
    // A new cluster starts with a membership change of its own, and replies don't wait for it.
    until("the change is proposed", || {
        match first.handle().change_members(change.clone()).wait() {
            Ok(_) => true,
            Err(quorate::Failure::Rejected(quorate::Reason::Members(error)))
                if error.is_temporary() =>
            {
                false
            }
            Err(error) => panic!("{error}"),
        }
    });
    until("the learner has caught up", || added.status().counters.commands_applied == 1);
}

/// Watches each accepted socket, as a connector with a handshake of its own does.
struct Watchful(UnixSockets);

impl Connector for Watchful {
    fn connect(&mut self, target: Target, ready: Readiness) -> io::Result<Box<dyn ByteStream>> {
        self.0.connect(target, ready)
    }

    fn accept(&mut self, readiness: Readiness) -> io::Result<Box<dyn ByteStream>> {
        let stream = self.0.accept(readiness)?;
        readiness.watch((&*stream as &dyn Any).downcast_ref::<UnixStream>().unwrap())?;
        Ok(stream)
    }
}

#[test]
fn stream_takes_over_a_socket_that_accept_has_watched() {
    let directory = tempfile::tempdir().unwrap();
    let paths = [1, 2].map(|node| format!("{}/{node}.sock", directory.path().display()));
    let mut ends = [1, 2].map(|node| {
        let connector = Watchful(UnixSockets::bind(&paths[usize::from(node) - 1]).unwrap());
        let builder = Replica::builder(node).members(&paths).connector(connector);
        builder.secret(SECRET).build_transport().unwrap()
    });
    // The proof of the secret arrives after the first read, so it needs a wake-up.
    until("the link is up", || {
        ends.iter_mut().for_each(|end| end.poll(&mut Vec::new()));
        ends[0].status(NodeId(2)).data_up
    });
}

#[test]
fn connector_rejects_a_peer_without_the_secret() {
    let directory = tempfile::tempdir().unwrap();
    let builder = |node| over_unix_sockets(directory.path(), node, 2);
    let _guarded =
        builder(1).secret(SECRET).start(Counter::default()).inspect(crate::init).unwrap();
    let mut unauthorized = builder(2).build_transport().unwrap();
    until("the greeting has failed", || {
        unauthorized.poll(&mut Vec::new());
        let link = unauthorized.status(NodeId(1));
        assert!(!link.control_up && !link.data_up, "{link:?}");
        link.last_error.contains("replica 1 requires a secret")
    });
}

#[test]
fn connector_needs_a_secret_or_a_trusted_network() {
    let directory = tempfile::tempdir().unwrap();
    let builder = || over_unix_sockets(directory.path(), 1, 1);
    assert!(start_error(builder()).contains("a connector without authentication"));
    builder().trusted_network().start(Counter::default()).inspect(crate::init).unwrap();
}

#[test]
fn options_without_an_effect_fail_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let unix = || over_unix_sockets(directory.path(), 1, 1);
    let tcp = || {
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory)
    };
    let custom = || tcp().transport(Box::new(MemoryNetwork::new(1).endpoint(NodeId(1), &[])));

    for builder in [custom().secret(SECRET), custom().secret(""), custom().listen("127.0.0.1:0")] {
        assert!(start_error(builder).contains("no effect on a custom `transport`"));
    }
    for builder in [tcp().secret(""), unix().secret("")] {
        assert!(start_error(builder).contains("fewer than 16 bytes"));
    }
    assert!(start_error(unix().secret(SECRET).listen("127.0.0.1:0")).contains("remove `listen`"));
    let error = Host::start(custom().secret(SECRET)).unwrap_err().to_string();
    assert!(error.contains("no effect on a custom `transport`"), "{error}");
    #[cfg(feature = "tls")]
    {
        let tls = quorate::tls::Tls::new(|| panic!("no connection uses it"));
        assert!(start_error(custom().tls(tls)).contains("no effect on a custom `transport`"));
    }
}

#[test]
fn page_shows_code_that_runs() {
    let page = include_str!("../../../docs/library/transports.md");
    let sources = [
        CONNECTOR,
        include_str!("../../../examples/unix_sockets/main.rs"),
        include_str!("mod.rs"),
        include_str!("http_upgrade.rs"),
    ];
    let unindented = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let sources = unindented(&sources.concat());
    let blocks: Vec<_> = page.split("```rust\n").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let block = block.split("```").next().unwrap();
        assert!(sources.contains(&unindented(block)), "in no example or test:\n{block}");
    }
}
