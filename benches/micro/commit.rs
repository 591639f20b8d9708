//! Measures whole commits through the public API. Three replicas run in this process with their
//! default settings, and one more thread sends commands to the leader and waits for the replies.

use crate::log::temporary_directory;
use criterion::{Criterion, SamplingMode, Throughput};
use quorate::options::StorageBackend::{self, File, Memory};
use quorate::status::RoleName;
use quorate::{Replica, Typed, TypedClient, TypedContext, TypedStateMachine};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(crate) fn bench(criterion: &mut Criterion, shm_file: &Path) {
    let mut group = criterion.benchmark_group("commit");
    group.sampling_mode(SamplingMode::Flat);
    for (transport, backend) in [("shm", Memory), ("tcp", Memory), ("tcp", File)] {
        let mut cluster = None;
        for commands in [1, 256] {
            group.throughput(Throughput::Elements(commands));
            group.bench_function(
                format!("{transport}, {backend}, {commands} at once"),
                |bencher| {
                    let cluster =
                        cluster.get_or_insert_with(|| Cluster::start(transport, backend, shm_file));
                    let counter = TypedClient::<Counter>::from(cluster.leader().handle());
                    bencher.iter(|| {
                        let replies: Vec<_> = (0..commands).map(|_| counter.execute(&1)).collect();
                        for reply in replies {
                            reply.wait().expect("the command commits");
                        }
                    });
                },
            );
        }
    }
    group.finish();
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl TypedStateMachine for Counter {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &TypedContext<Self>, number: u64) {
        self.0 += number;
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) {}
}

struct Cluster {
    replicas: Vec<Replica>,
    transport: &'static str,
    _directory: TempDir,
}

impl Cluster {
    fn start(transport: &'static str, backend: StorageBackend, shm_file: &Path) -> Self {
        let directory = temporary_directory(backend).expect("only `dax` can be unavailable");
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port is free"));
        let members = listeners.map(|it| it.local_addr().expect("it is bound").to_string());

        let mut replicas = Vec::new();
        for node in 1..=3 {
            let mut builder = Replica::builder(node).members(&members).storage_backend(backend);
            if backend == File {
                builder = builder.directory(directory.path().join(node.to_string()));
            }
            if transport == "shm" {
                builder = builder.shared_memory(shm_file);
            }
            replicas.push(builder.start(Typed::new(Counter(0))).expect("the replica starts"));
        }
        replicas[0].handle().init().wait().expect("the cluster is created");
        Self { replicas, transport, _directory: directory }
    }

    /// Waits for a leader that reaches both followers over the transport that we want to measure.
    fn leader(&self) -> &Replica {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            for replica in &self.replicas {
                let status = replica.status();
                let mut links = status.peers.iter().map(|peer| &peer.link);
                if status.role == RoleName::Leader
                    && links.all(|link| link.data_up && link.transport == self.transport)
                {
                    return replica;
                }
            }
            assert!(Instant::now() < deadline, "no leader has links over {}", self.transport);
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
