//! Child processes that end with their owner.

use anyhow::{Context, Result, bail};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for the start of a server, with a large state.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process. Dropping it kills the process.
pub(crate) struct Process {
    command: Command,
    child: Child,
}

impl Process {
    /// Starts `command`. Its standard input closes when this program ends.
    pub(crate) fn start(mut command: Command) -> Result<Self> {
        let child = command.stdin(Stdio::piped()).spawn();
        let child =
            child.with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Self { command, child })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Reads the piped standard output to its end.
    pub(crate) fn output(&mut self) -> Result<String> {
        Ok(std::io::read_to_string(self.child.stdout.take().context("the output is not piped")?)?)
    }

    /// Kills the process, as `kill -9` does.
    pub(crate) fn kill(&mut self) {
        // An error means that it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub(crate) fn restart(&mut self) -> Result<()> {
        self.kill();
        self.child = self.command.spawn().context("cannot restart a process")?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) fn ids(processes: &[Process]) -> Vec<u32> {
    processes.iter().map(Process::id).collect()
}

pub(crate) fn loopback(port: u16) -> String {
    format!("{}:{port}", Ipv4Addr::LOCALHOST)
}

/// Returns `address` if it is unused, so that no benchmark writes to a foreign server.
pub(crate) fn unused(address: String) -> Result<String> {
    TcpListener::bind(&address).with_context(|| {
        format!("cannot listen on {address}: choose other ports with --base-port")
    })?;
    Ok(address)
}

/// Repeats `attempt` until it has a result.
pub(crate) fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> Result<T> {
    let start = Instant::now();
    while start.elapsed() < START_TIMEOUT {
        if let Some(result) = attempt() {
            return Ok(result);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    bail!("timeout after {START_TIMEOUT:?} while waiting for {what}")
}
