//! The Quorate side of the comparison, using only the public API. The network is `tcp` or `shm`.
use crate::{APPLIED, Writer, address, setting};
use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Context, Handle, Replica, StateMachine};
use std::time::Duration;

struct Counter(usize);

impl StateMachine for Counter {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        APPLIED[self.0].add(1);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    /// Lets the replica trim its log.
    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Ok(())
    }
}

impl Writer for Handle {
    async fn write(&self, command: &[u8]) {
        self.propose(command).await.unwrap();
    }
}

pub fn start(network: &str) -> (Vec<Replica>, Handle) {
    let file = std::env::temp_dir().join(format!("peers-{}", std::process::id()));
    let start = |index: usize| {
        let builder = Replica::builder(index as u16 + 1).members((0..3).map(address));
        let builder = builder.storage_backend(StorageBackend::Memory).adjust(|options| {
            options.unstable.spin = Duration::from_micros(setting("spin", 100));
            options.election_timeout_min = Duration::from_secs(2);
            options.unstable.election_timeout_max = Some(Duration::from_secs(3));
        });
        let builder = if network == "shm" { builder.shared_memory(&file) } else { builder };
        builder.start(Counter(index)).unwrap()
    };
    let replicas: Vec<_> = (0..3).map(start).collect();
    replicas[0]
        .handle()
        .init_with(Duration::from_millis(100), Duration::from_secs(30))
        .wait()
        .unwrap();
    for replica in &replicas {
        replica.handle().barrier().wait().unwrap();
    }
    std::thread::sleep(Duration::from_millis(200));
    let leader = replicas[usize::from(replicas[0].handle().leader().unwrap().0) - 1].handle();
    let peers = leader.status().peers;
    assert!(
        peers.iter().all(|peer| peer.link.transport == network),
        "a link fell back to another transport: {peers:?}"
    );
    let _ = std::fs::remove_file(&file);
    (replicas, leader)
}
