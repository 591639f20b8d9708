//! A file system's metadata service on 32 shards. `docs/library/shards.md` shows how to run it.
//!
//! With only a host's configuration file, this program is that host. With a client's file and a
//! command, it is a client. Everything else is left to the `quorate` command.
#![forbid(unsafe_code)]

mod namespace;

use anyhow::{Context, Result, bail};
use namespace::{CHANGES, Change, Command, Namespace};
use quorate::{Builder, Client, ClientOptions, Consistency, Position, Typed, TypedClient};
use quorate_shards::Host;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Changing this would send clients to the wrong shards, so choose enough for years of growth.
const SHARDS: u16 = 32;
/// How long a dead writer keeps its file locked.
const LEASE: Duration = Duration::from_secs(5);

const USAGE: &str = "usage: metadata HOST_FILE
       metadata CLIENT_FILE create|remove|write /DIRECTORY/NAME
       metadata CLIENT_FILE rename /DIRECTORY/NAME NEW_NAME
       metadata CLIENT_FILE list|watch /DIRECTORY/";

/// A directory is on one shard, so that a listing or a rename needs no other. All clients must
/// agree on this forever, which rules out the standard library's hashers. This is FNV-1a.
fn shard_of(directory: &str) -> u16 {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    (directory.bytes().fold(0x811c_9dc5, step) >> 16) as u16 % SHARDS
}

fn host(file: &str) -> Result<()> {
    let (stop, stopped) = std::sync::mpsc::channel();
    ctrlc::set_handler(move || stop.send(()).unwrap_or_default())?;
    let builder = Builder::from_file(file)?;
    // Dropping the host hands over its shards, so that clients hardly notice a restart.
    let _host = Host::start_with(builder, |_, _| Ok(Box::new(Typed::new(Namespace::default()))))?;
    Ok(stopped.recv()?)
}

fn client(file: &str, verb: &str, path: &str, rest: &[String]) -> Result<()> {
    let (directory, name) = path.rsplit_once('/').context(USAGE)?;
    let hosts = Client::with_options(ClientOptions::from_file(file)?)?;
    let shard = TypedClient::<Namespace>::from(hosts.shard(shard_of(directory)));

    let path = (directory.to_owned(), name.to_owned());
    match (verb, rest) {
        ("create", []) => shard.execute(&Command::Create(path)).wait()??,
        ("remove", []) => shard.execute(&Command::Remove(path)).wait()??,
        ("rename", [name]) => shard.execute(&Command::Rename(path, name.clone())).wait()??,
        // Holds the file's lease until standard input ends, and counts that input as its size.
        ("write", []) => {
            // A second session of the same name would end this one.
            let name = format!("writer-{:x}", RandomState::new().hash_one(()));
            let writer = shard.open_session(&name, LEASE).wait()?;
            writer.execute(&Command::Lease(path.clone())).wait()??;
            let size = std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
            writer.execute(&Command::SetSize(path, size)).wait()??;
            writer.close().wait()?;
        }
        ("list", []) => {
            let mut after = path;
            loop {
                let page = shard.query(&after, Consistency::Linearizable).wait()?;
                page.iter().for_each(|(name, file)| println!("{:>12} {name}", file.size));
                let Some((last, _)) = page.into_iter().next_back() else { break };
                after.1 = last;
            }
        }
        ("watch", []) => {
            let topic = format!("{CHANGES}{directory}");
            let mut feed = shard.subscribe_to::<Change>(&topic, Position::START);
            loop {
                println!("{:?}", feed.wait()?.payload);
            }
        }
        _ => bail!(USAGE),
    }
    Ok(())
}

fn main() -> Result<()> {
    let level = tracing_subscriber::filter::LevelFilter::WARN;
    tracing_subscriber::fmt().with_max_level(level).with_writer(std::io::stderr).init();
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [file] => host(file),
        [file, verb, path, rest @ ..] => client(file, verb, path, rest),
        _ => bail!(USAGE),
    }
}
