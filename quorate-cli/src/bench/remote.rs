//! Runs copies of this binary on the remote hosts. Each remote process exits when its standard
//! input closes, so nothing is left behind even if the local process is killed.

use super::BenchArgs;
use super::protocol::{REPLY_PREFIX, Request};
use crate::shell::quoted;
use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// Long enough for the slowest request, which is the conformance suite on an emulated device.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
/// How often to tell the operator which host we are still waiting for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);
const INTERRUPT_CHECK: Duration = Duration::from_millis(100);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes a signal fail the current request instead of killing us, so that we clean up the hosts
/// before exiting.
pub(super) fn catch_interrupts() -> Result<()> {
    let on_signal = || {
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
        // A host that hangs cleans up when it notices the closed connection.
        std::thread::sleep(2 * EXIT_TIMEOUT);
        std::process::exit(2);
    };
    Ok(quorate_ffi::thread::keeping_hangup_ignored(|| ctrlc::set_handler(on_signal))?)
}

pub(super) fn check_interrupt() -> Result<()> {
    ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Returns each host's SSH destination and replica address.
fn parse_hosts(hosts: &[String], port: u16) -> Result<Vec<(&str, SocketAddr)>> {
    let mut parsed = Vec::new();
    for host in hosts {
        let without_user = host.rsplit_once('@').map_or(&host[..], |(_, name)| name);
        let (destination, name) = host.rsplit_once('=').unwrap_or((host, without_user));
        ensure!(
            !destination.starts_with('-') && !destination.contains("@-"),
            "'{host}' is not a host, and ssh would take it for an option: pass options with --ssh"
        );
        let address = (name, port).to_socket_addrs().ok().and_then(|mut all| all.next());
        let Some(address) = address.filter(|_| !destination.is_empty()) else {
            bail!("cannot resolve '{host}': specify a host like 10.0.0.1 or root@node1=10.0.0.1");
        };
        ensure!(
            parsed.iter().all(|(_, other)| *other != address),
            "the host {name} is listed twice: give each host only once"
        );
        parsed.push((destination, address));
    }
    Ok(parsed)
}

/// A host that has this binary in a temporary directory.
pub(super) struct Host {
    pub(super) address: SocketAddr,
    pub(super) directory: PathBuf,
    /// `None` for this machine.
    ssh: Option<String>,
    destination: String,
    /// The shell that removes the directory when it exits.
    _cleaner: Agent,
}

impl Host {
    pub(super) fn install_all(args: &BenchArgs) -> Result<Vec<Self>> {
        if args.hosts.is_empty() {
            let parent = std::path::absolute(&args.dir)?;
            let ports = [(); 3].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
            return ports
                .into_iter()
                .map(|port| Self::install(None, "this machine", port?.local_addr()?, &parent))
                .collect();
        }
        let install = |(destination, address)| {
            println!("copying this binary to {destination}");
            Self::install(Some(&args.ssh), destination, address, &args.dir)
        };
        parse_hosts(&args.hosts, args.port)?.into_iter().map(install).collect()
    }

    fn install(
        ssh: Option<&str>,
        destination: &str,
        address: SocketAddr,
        parent: &Path,
    ) -> Result<Self> {
        let directory =
            parent.join(format!("quorate-bench-{}", hex::encode(super::random::<8>()?)));
        let (copy, binary) = match ssh {
            Some(_) => {
                let binary = std::fs::read("/proc/self/exe")?;
                (format!(r#"head -c {} >"$b"; chmod +x "$b""#, binary.len()), binary)
            }
            None => (format!(r#"ln -s {} "$b""#, quoted(&std::env::current_exe()?)), Vec::new()),
        };
        // The removal is retried in case a replica was still writing.
        let script = format!(
            "set -e; d={}; b=$d/quorate-bench; mkdir -m 700 \"$d\"; \
             trap 'rm -rf \"$d\" || {{ sleep 2; rm -rf \"$d\"; }}' EXIT; \
             trap exit HUP INT PIPE TERM; {copy}; \"$b\" --version >/dev/null; \
             echo '{REPLY_PREFIX}{{\"Ok\":null}}'; cat >/dev/null",
            quoted(&directory)
        );
        let mut cleaner = Agent::start(ssh, destination, &script)?;
        // A stalled copy must not block the check for interrupts.
        let mut input = cleaner
            .ssh
            .stdin
            .take()
            .context("cannot write to the standard input of ssh; please report this bug")?;
        let copying = std::thread::spawn(move || input.write_all(&binary).ok().map(|()| input));
        if let Err(error) = cleaner.receive::<()>() {
            drop(copying);
            check_interrupt()?;
            let Some(ssh) = ssh else { bail!("{error}\nChoose another --dir") };
            bail!(
                "{error}\n\nCheck that `{ssh} {destination}` logs in without a prompt, that {} \
                 is writable and allows executables (see --dir), and that the host has this \
                 machine's architecture and a compatible C library",
                parent.display()
            );
        }
        cleaner.ssh.stdin = copying.join().ok().flatten();
        let (ssh, destination) = (ssh.map(String::from), destination.into());
        Ok(Self { address, directory, ssh, destination, _cleaner: cleaner })
    }

    pub(super) fn start_agent(&self) -> Result<Agent> {
        let script = format!(
            "ulimit -l \"$(ulimit -Hl)\"; cd {} && \
             exec ./quorate-bench bench-agent",
            quoted(&self.directory)
        );
        Agent::start(self.ssh.as_deref(), &self.destination, &script)
    }
}

/// A remote process that replies to requests.
pub(super) struct Agent {
    destination: String,
    ssh: Child,
    lines: Receiver<String>,
    /// The lines other than replies.
    output: Vec<String>,
}

impl Agent {
    fn start(ssh: Option<&str>, destination: &str, script: &str) -> Result<Self> {
        // Run the script with `sh`, because the login shell may use a different syntax.
        let remote = format!("exec sh -c {}", quoted(Path::new(script)));
        let mut command = Command::new("sh");
        match ssh {
            Some(ssh) => {
                command.args(["-c", &format!("exec {ssh} \"$@\" 2>&1"), "sh", destination, &remote])
            }
            None => command.args(["-c", &format!("{remote} 2>&1")]),
        };
        // Keep Ctrl-C away from SSH, because we wait for it to exit to know that the host has
        // cleaned up.
        command.process_group(0);
        let mut ssh = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let output = BufReader::new(ssh.stdout.take().context(
            "cannot read the standard output of the benchmark process; please report this bug",
        )?);
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut lines = output.split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
        });
        Ok(Self { destination: destination.into(), ssh, lines, output: Vec::new() })
    }

    pub(super) fn send(&mut self, request: &Request) -> Result<()> {
        self.output.clear();
        if let Some(input) = &mut self.ssh.stdin {
            // If the process has exited, `receive` reports why.
            let _ = writeln!(input, "{}", serde_json::to_string(request)?);
        }
        Ok(())
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let start = Instant::now();
        let mut notice_after = NOTICE_INTERVAL;
        while start.elapsed() < REPLY_TIMEOUT {
            check_interrupt()?;
            if let Some(reply) = self.receive_within(INTERRUPT_CHECK)? {
                return Ok(reply);
            }
            if start.elapsed() >= notice_after {
                println!("still waiting for {} after {notice_after:?}", self.destination);
                notice_after += NOTICE_INTERVAL;
            }
        }
        bail!(
            "{} did not reply within {REPLY_TIMEOUT:?}: check that the host is still up and \
             reachable",
            self.destination
        )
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
                        "{}: the process exited unexpectedly ({status}). {}",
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

    /// The process's output during the last request.
    pub(super) fn output(&self) -> String {
        self.output.join("\n")
    }
}

impl Drop for Agent {
    /// Waits for the remote process to exit, because the next one needs the same ports.
    fn drop(&mut self) {
        drop(self.ssh.stdin.take());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.lines.recv_timeout(deadline - Instant::now()).is_ok() {}
        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_a_destination_and_a_distinct_address() {
        let hosts = ["me@10.0.0.1", "root@node2=fd00::2"].map(String::from);
        let parsed = format!("{:?}", parse_hosts(&hosts, 7).unwrap());
        assert_eq!(parsed, r#"[("me@10.0.0.1", 10.0.0.1:7), ("root@node2", [fd00::2]:7)]"#);
        for hosts in [["10.0.0.1", "other=10.0.0.1"], ["10.0.0.1", "=10.0.0.2"]] {
            assert!(parse_hosts(&hosts.map(String::from), 7).is_err());
        }
    }

    #[test]
    fn hosts_cannot_be_options() {
        for host in ["-oProxyCommand=x=10.0.0.1", "-F@10.0.0.1", "me@-x=10.0.0.1"] {
            let error = parse_hosts(&[host.into()], 7).unwrap_err().to_string();
            assert!(error.contains("option"), "{error}");
        }
    }
}
