//! A replica that embeds the library and replicates over RDMA, for `benches/nics/run`.

use anyhow::{Result, bail};
use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Context, Handle, Replica, StateMachine};
use std::time::Duration;

/// Unlike [`crate::Nothing`], it has checkpoints, so that the log is trimmed and its memory reused.
struct Empty;

impl StateMachine for Empty {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs replica `node` until standard input ends. Replica 1 creates the cluster and leads it.
///
/// Each line of input has a command size in bytes, the number of commands in flight, and their
/// total number. The replica runs that load, and then prints the number of peers that it reaches
/// over RDMA and the bytes that it has copied into registered memory so far.
///
/// # Errors
/// Fails if the replica cannot start, or a command fails.
pub fn serve_loads(node: u16, members: &[String]) -> Result<()> {
    let replica = Replica::builder(node)
        .members(members)
        .rdma()
        .storage_backend(StorageBackend::Memory)
        .leader_eligible(move || node == 1)
        .adjust(|options| {
            options.election_timeout_min = Duration::from_secs(2);
            options.unstable.spin = Duration::ZERO;
        })
        .start(Empty)?;
    if node == 1 {
        replica.handle().init().wait()?;
        replica.ready().wait()?;
    }

    for line in std::io::stdin().lines() {
        let numbers: Result<Vec<usize>, _> = line?.split(' ').map(str::parse).collect();
        let [bytes, in_flight, total] = numbers?[..] else { bail!("expected three numbers") };
        run_load(&replica.handle(), &vec![7; bytes], in_flight, total)?;

        // The status is refreshed every 50 ms.
        std::thread::sleep(Duration::from_millis(100));
        let links: Vec<_> = replica.status().peers.into_iter().map(|peer| peer.link).collect();
        let over_rdma = links.iter().filter(|link| link.data_up && link.transport == "rdma");
        let staged: u64 = links.iter().map(|link| link.staged_bytes).sum();
        println!("{} {staged}", over_rdma.count());
    }
    Ok(())
}

fn run_load(handle: &Handle, command: &[u8], in_flight: usize, total: usize) -> Result<()> {
    for _ in 0..total / in_flight {
        let pending: Vec<_> = (0..in_flight).map(|_| handle.propose(command)).collect();
        for reply in pending {
            reply.wait()?;
        }
    }
    Ok(())
}
