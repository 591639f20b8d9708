//! Copies of this program on other hosts. Each remote process ends with its standard input, so that
//! nothing remains there even if this one is killed.

use super::agent::{REPLY_PREFIX, Request};
use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_cli::shell::quoted;
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, Write};
use std::net::IpAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The longest request is the check of an emulated device.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);
/// After each such interval, the operator sees which host is awaited.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A host as the operator has named it.
pub(super) struct Target {
    destination: String,
    address: IpAddr,
}

pub(super) fn parse_targets(hosts: &[String]) -> Result<Vec<Target>> {
    let mut targets: Vec<Target> = Vec::new();
    for host in hosts {
        let (destination, address) = host.rsplit_once('=').unwrap_or_else(|| {
            (host, host.rsplit_once('@').map_or(host, |(_user, address)| address))
        });
        ensure!(!destination.is_empty(), "'{host}' lacks a destination before the equals sign");
        let Ok(address) = address.parse() else {
            bail!(
                "'{address}' is not an IP address: name a host as 10.0.0.1 or root@node1=10.0.0.1"
            );
        };
        let is_new = targets.iter().all(|target| target.address != address);
        ensure!(is_new, "{address} occurs twice: name three different hosts");
        targets.push(Target { destination: destination.into(), address });
    }
    Ok(targets)
}

/// A host that has this program in a temporary directory.
pub(super) struct Host {
    pub(super) address: IpAddr,
    ssh: String,
    destination: String,
    directory: String,
    /// The shell that removes the directory when it ends.
    _cleaner: Agent,
}

impl Host {
    pub(super) fn install(target: Target, ssh: &str, parent: &str) -> Result<Self> {
        let Target { destination, address } = target;
        println!("copying this program to {destination}");
        let program = std::fs::read("/proc/self/exe")?;
        let name = format!("quorate-benches-{:016x}", fastrand::u64(..));
        let directory = quoted(&Path::new(parent).join(name));

        // The second attempt to remove it follows a replica that was still writing.
        let script = format!(
            "set -e; d={directory}; mkdir -m 700 \"$d\"; \
             trap 'rm -rf \"$d\" || {{ sleep 2; rm -rf \"$d\"; }}' EXIT; trap exit HUP INT PIPE TERM; \
             head -c {} >\"$d/agent\"; chmod +x \"$d/agent\"; \"$d/agent\" --help >/dev/null; \
             echo '{REPLY_PREFIX}{{\"Ok\":null}}'; cat >/dev/null",
            program.len()
        );
        let mut cleaner = Agent::start(ssh, &destination, &script)?;
        cleaner.write(&program);
        cleaner.receive::<()>().map_err(|error| {
            anyhow!(
                "{error}\n\nTo run this program there, `{ssh} {destination}` must log in \
                 without a prompt, {parent} must permit programs (see --dir), and the host needs \
                 the architecture of this machine and a C library at least as new"
            )
        })?;
        Ok(Self { address, ssh: ssh.into(), destination, directory, _cleaner: cleaner })
    }

    pub(super) fn start_agent(&self) -> Result<Agent> {
        let script = format!(
            "ulimit -l \"$(ulimit -Hl)\"; cd {} && MIMALLOC_ALLOW_THP=0 exec ./agent --log error agent",
            self.directory
        );
        Agent::start(&self.ssh, &self.destination, &script)
    }
}

/// A remote process that replies to requests.
pub(super) struct Agent {
    destination: String,
    ssh: Child,
    lines: Receiver<String>,
    /// The lines that were no replies.
    output: Vec<String>,
}

impl Agent {
    fn start(ssh: &str, destination: &str, script: &str) -> Result<Self> {
        // The login shell may have another syntax.
        let remote = format!("exec sh -c {}", quoted(Path::new(script)));
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {ssh} \"$@\" 2>&1"), "sh", destination, &remote]);
        let mut ssh = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let output = BufReader::new(ssh.stdout.take().context("the output is a pipe")?);
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut lines = output.split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
        });
        Ok(Self { destination: destination.into(), ssh, lines, output: Vec::new() })
    }

    /// If the process has ended, [`Agent::receive`] reports why.
    fn write(&mut self, bytes: &[u8]) {
        if let Some(input) = &mut self.ssh.stdin {
            let _ = input.write_all(bytes);
        }
    }

    pub(super) fn send(&mut self, request: &Request) -> Result<()> {
        self.output.clear();
        self.write((serde_json::to_string(request)? + "\n").as_bytes());
        Ok(())
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let start = Instant::now();
        while start.elapsed() < REPLY_TIMEOUT {
            match self.receive_within(NOTICE_INTERVAL)? {
                Some(reply) => return Ok(reply),
                None => println!("waiting for {} since {:.0?}", self.destination, start.elapsed()),
            }
        }
        bail!("{}: no reply for {REPLY_TIMEOUT:?}", self.destination)
    }

    pub(super) fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        self.send(request)?;
        self.receive()
    }

    /// The error of the last request, if it has failed by now.
    pub(super) fn failure(&mut self) -> Option<anyhow::Error> {
        self.receive_within::<serde_json::Value>(Duration::ZERO).err()
    }

    fn receive_within<T: DeserializeOwned>(&mut self, timeout: Duration) -> Result<Option<T>> {
        let deadline = Instant::now() + timeout;
        loop {
            let line = match self.lines.recv_timeout(deadline - Instant::now()) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => return Ok(None),
                Err(RecvTimeoutError::Disconnected) => {
                    let status = self.ssh.wait()?;
                    bail!(
                        "{}: the remote process has ended ({status}). {}",
                        self.destination,
                        self.output()
                    )
                }
            };
            if let Some((_, reply)) = line.split_once(REPLY_PREFIX) {
                let reply: Result<T, String> = serde_json::from_str(reply)?;
                return reply.map(Some).map_err(|error| anyhow!("{}: {error}", self.destination));
            }
            self.output.push(line);
        }
    }

    /// What the process has printed during the last request.
    pub(super) fn output(&self) -> String {
        self.output.join("\n")
    }
}

impl Drop for Agent {
    /// Waits for the end of the remote process, whose successor needs its ports.
    fn drop(&mut self) {
        drop(self.ssh.stdin.take());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.lines.recv_timeout(deadline - Instant::now()).is_ok() {}
        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}
