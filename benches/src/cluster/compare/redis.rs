//! A Redis server to compare with.

use super::Comparison;
use crate::load::Server;
use crate::process::{Process, ids, loopback, unused, wait_for};
use anyhow::{Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// What Redis does with a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Volatile,
    /// Syncs it before the reply.
    Synced,
    /// Sends it to one replica.
    Replicated,
}

/// Dropping it kills the processes and deletes the data.
pub(super) struct Redis {
    pub(super) address: String,
    pub(super) processes: Vec<Process>,
    directory: TempDir,
}

impl Redis {
    pub(super) fn start(run: &mut Comparison, mode: Mode) -> Result<Self> {
        run.require("redis-server", "redis-server")?;
        let (port, directory) = (run.port(0), TempDir::new_in(&run.directory)?);
        let mut redis = Self { address: loopback(port), processes: Vec::new(), directory };
        redis.spawn(port, &["--appendonly", if mode == Mode::Synced { "yes" } else { "no" }])?;
        first_write(&redis.address)?;

        if mode == Mode::Replicated {
            redis.spawn(run.port(1), &["--replicaof", "127.0.0.1", &port.to_string()])?;
            wait_for("the Redis replica", || call(&redis.address, "WAIT 1 100", ":1").ok())?;
        }
        Ok(redis)
    }

    fn spawn(&mut self, port: u16, options: &[&str]) -> Result<()> {
        unused(loopback(port))?;
        let mut command = Command::new("redis-server");
        command
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
            .args(["--appendfsync", "always", "--repl-diskless-sync-delay", "0"])
            .args(options)
            .current_dir(&self.directory)
            .stdout(Stdio::null());
        self.processes.push(Process::start(command)?);
        Ok(())
    }

    pub(super) fn server(&self) -> Server {
        Server { address: self.address.clone(), processes: ids(&self.processes) }
    }
}

/// Writes until the server acknowledges it.
pub(super) fn first_write(address: &str) -> Result<()> {
    wait_for(&format!("a write at {address}"), || call(address, "SET first write", "+OK").ok())
}

/// Sends a command and checks its reply.
pub(super) fn call(address: &str, command: &str, expected: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(format!("{command}\r\n").as_bytes())?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply)?;
    ensure!(reply.trim() == expected, "{command} at {address}: {reply:?} instead of {expected}");
    Ok(())
}
