//! Starts the Redis and Valkey servers that we compare with.

use super::Comparison;
use super::programs::Program;
use crate::load::Server;
use crate::process::{Process, loopback, unused, wait_for};
use anyhow::{Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// What the servers on both sides do with a write before acknowledging it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// Nothing: Redis runs without persistence.
    Memory,
    /// Syncs it: Redis runs with `appendfsync always`.
    File,
}

impl Durability {
    /// The value in Quorate's configuration.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::File => "file",
        }
    }
}

/// Dropping it kills the processes and deletes the data.
pub(super) struct Redis {
    pub(super) address: String,
    /// The primary comes first.
    pub(super) processes: Vec<Process>,
    program: PathBuf,
    durability: Durability,
    directory: TempDir,
}

impl Redis {
    /// Starts one Redis without replicas.
    pub(super) fn single(run: &mut Comparison, durability: Durability) -> Result<Self> {
        Self::primary(run, Program::Redis, durability, &[])
    }

    /// Starts a Valkey primary with two replicas.
    pub(super) fn replicated(run: &mut Comparison, durability: Durability) -> Result<Self> {
        // Rewriting the append-only file would occupy a core during a short round.
        let options = ["--auto-aof-rewrite-percentage", "0"];
        let mut valkey = Self::primary(run, Program::Valkey, durability, &options)?;

        let primary = run.port(0).to_string();
        let options = [&options[..], &["--replicaof", "127.0.0.1", &primary]].concat();
        valkey.spawn(run.port(1), &options)?;
        valkey.spawn(run.port(2), &options)?;
        wait_for("two Valkey replicas", || call(&valkey.address, "WAIT 2 100", ":2").ok())?;
        Ok(valkey)
    }

    fn primary(
        run: &mut Comparison,
        program: Program,
        durability: Durability,
        options: &[&str],
    ) -> Result<Self> {
        let program = run.require(program)?;
        let (port, directory) = (run.port(0), TempDir::new_in(&run.directory)?);
        let address = loopback(port);
        let mut redis = Self { address, processes: Vec::new(), program, durability, directory };
        redis.spawn(port, options)?;
        first_write(&redis.address)?;
        Ok(redis)
    }

    fn spawn(&mut self, port: u16, options: &[&str]) -> Result<()> {
        unused(loopback(port))?;
        let directory = self.directory.path().join(port.to_string());
        std::fs::create_dir(&directory)?;

        let mut command = Command::new(&self.program);
        command
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
            .args(["--appendonly", if self.durability == Durability::File { "yes" } else { "no" }])
            .args(["--appendfsync", "always", "--repl-diskless-sync-delay", "0"])
            .args(options)
            .current_dir(directory)
            .stdout(Stdio::null());
        self.processes.push(Process::start(command)?);
        Ok(())
    }

    pub(super) fn server(&self) -> Server {
        Server::new(self.address.clone(), &self.processes)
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
    ensure!(
        reply.trim() == expected,
        "{command} at {address} returned {reply:?}, expected {expected}"
    );
    Ok(())
}
