//! A blob store that moves its data with `ibverbs`, and replicates its metadata with Quorate.

mod catalog;
mod contents;
mod message;
mod rdma;
mod service;

use anyhow::{Context, Error, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::num::NonZeroU8;
use std::os::unix::net::UnixStream;
use std::path::Path;

const USAGE: &str = "usage: blobs DIRECTORY serve ID BUFFER_MIB [init]
       blobs DIRECTORY put NAME FILE
       blobs DIRECTORY get NAME
       blobs DIRECTORY leader";

/// The file in the directory on which the service takes commands.
const SOCKET: &str = "socket";

/// A `Put` is followed by the blob. The reply is an error, or a length followed by the output.
#[derive(Serialize, Deserialize)]
enum Command {
    Put { name: String, length: usize },
    Get { name: String },
    Leader,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (directory, arguments) = arguments.split_first().context(USAGE)?;
    let directory = Path::new(directory);
    match *arguments {
        ["serve", id, mib] | ["serve", id, mib, "init"] => {
            tracing_subscriber::fmt().with_writer(io::stderr).init();
            let mib: NonZeroU8 = mib.parse().context("BUFFER_MIB must be from 1 to 255")?;
            let (id, init) = (id.parse().context(USAGE)?, arguments.len() == 4);
            service::serve(directory, id, usize::from(mib.get()) << 20, init)
        }
        ["put", name, file] => {
            let blob = std::fs::read(file).with_context(|| format!("cannot read {file}"))?;
            call(directory, &Command::Put { name: name.into(), length: blob.len() }, &blob)
        }
        ["get", name] => call(directory, &Command::Get { name: name.into() }, &[]),
        ["leader"] => call(directory, &Command::Leader, &[]),
        _ => bail!(USAGE),
    }
}

/// Sends a command to this host's service, and prints the output.
fn call(directory: &Path, command: &Command, input: &[u8]) -> Result<()> {
    let mut service = UnixStream::connect(directory.join(SOCKET)).context("no service is ready")?;
    message::write(&service, command)?;
    // The service stops reading if it refuses the blob, and its reply says why.
    let _ = service.write_all(input);
    let length = message::read::<Result<u64, String>>(&service)?.map_err(Error::msg)?;
    let copied = io::copy(&mut service, &mut io::stdout())?;
    ensure!(copied == length, "the output was cut short");
    Ok(())
}
