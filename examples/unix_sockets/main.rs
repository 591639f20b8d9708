//! Runs three replicas over Unix sockets, then stops the leader to show a failover.
pub(crate) mod connector;

use connector::UnixSockets;
use quorate::{BytesMut, CheckpointView, Context, Replica, StateMachine};
use std::error::Error;
use std::io::{self, Read};

/// Counts its commands.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, context: &Context, _: &[u8], reply: &mut BytesMut) {
        self.0 += 1;
        self.query(context, b"", reply);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.0.to_string().as_bytes());
    }

    fn checkpoint(&self, _version: u32) -> Option<CheckpointView> {
        let count = self.0;
        Some(CheckpointView::new(move |out| out.write_all(&count.to_le_bytes())))
    }

    fn restore(&mut self, image: &mut dyn Read, _version: u32) -> io::Result<()> {
        let mut bytes = [0; 8];
        image.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().nth(1).unwrap_or_else(|| "target/unix_sockets".into()))
}

pub(crate) fn run(directory: &str) -> Result<(), Box<dyn Error>> {
    std::fs::create_dir_all(directory)?;
    let paths = [1, 2, 3].map(|number| format!("{directory}/{number}.sock"));

    let mut replicas = Vec::new();
    for (number, path) in (1..).zip(&paths) {
        let replica = Replica::builder(number)
            .members(&paths)
            .connector(UnixSockets::bind(path)?)
            .secret("replace this with 32 random bytes")
            .directory(format!("{directory}/{number}"))
            .start(Counter::default())?;
        replicas.push(replica);
    }
    // Calling `init` on every run is safe here, because all members are in this process and it
    // can't miss an existing cluster. With several machines, only call it when an operator asks
    // for a new cluster.
    replicas[0].handle().init().wait()?;

    let count = replicas[0].handle().propose(b"count").wait()?;
    println!("with three replicas: {}", count.escape_ascii());

    let leader = replicas[0].handle().leader().ok_or("the cluster has lost its leader")?;
    replicas.remove(usize::from(leader.0) - 1).stop();
    let count = replicas[0].handle().propose(b"count").wait()?;
    println!("after stopping the leader (replica {leader}): {}", count.escape_ascii());
    Ok(())
}
