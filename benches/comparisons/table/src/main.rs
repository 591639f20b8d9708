//! One replica or one remote client of an echo service. `rig.py` starts it, and describes its
//! arguments and its input.
#![forbid(unsafe_code)]

mod interface;
mod load;
mod machines;

use anyhow::{Result, bail, ensure};
use interface::{Endpoint, Interface};
use machines::{Echo, TypedEcho};
use quorate::options::StorageBackend;
use quorate::{Client, Handle, Replica, Typed};
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(60);

fn start_replica(is_typed: bool, arguments: &[&str]) -> Result<Replica> {
    let [node, storage, directory, clients, members @ ..] = arguments else {
        bail!("expected replica ID STORAGE DIRECTORY CLIENT_ADDRESS MEMBER...");
    };
    let (node, storage): (u16, StorageBackend) = (node.parse()?, storage.parse()?);
    let mut builder = Replica::builder(node)
        .members(members.iter().copied())
        .clients(*clients)
        .storage_backend(storage)
        .adjust(move |options| {
            options.priority += u8::from(node == 1);
            options.checkpoint_log_bytes = 64 << 20;
            options.log_tail_bytes = 16 << 20;
        });
    if storage != StorageBackend::Memory {
        builder = builder.directory(directory);
    }

    let replica =
        if is_typed { builder.start(Typed::new(TypedEcho))? } else { builder.start(Echo)? };
    if node == 1 {
        replica.handle().init_with(Duration::from_millis(100), START_TIMEOUT).wait()?;
    }
    Ok(replica)
}

/// Waits until replica 1 leads, which its priority brings about.
fn await_leadership(handle: &Handle) -> Result<()> {
    let start = Instant::now();
    while handle.leader() != Some(1.into()) {
        ensure!(start.elapsed() < START_TIMEOUT, "replica 1 has not become the leader");
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let is_typed = arguments.first() == Some(&"typed");
    let replica;
    let endpoint = match &arguments[usize::from(is_typed)..] {
        ["client", address] => Endpoint::Remote(Client::connect([*address])?),
        ["replica", arguments @ ..] => {
            replica = start_replica(is_typed, arguments)?;
            Endpoint::Local(replica.handle())
        }
        _ => bail!("this program is started by benches/comparisons/table/compare.py"),
    };
    let interface = Interface { endpoint, is_typed };

    for line in std::io::stdin().lines() {
        match (line?.as_str(), &interface.endpoint) {
            ("lead", Endpoint::Local(handle)) => {
                await_leadership(handle)?;
                println!("leader");
            }
            (line, _) => {
                let (count, time) = load::run(&interface, line)?;
                println!("{count} {}", time.as_secs_f64());
            }
        }
    }
    Ok(())
}
