//! Starts and stops the processes of a local cluster, one per replica.

use crate::config::Config;
use crate::local::manifest::{self, Manifest};
use anyhow::{Context, Result, bail};
use quorate_cli::offline::check_log;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Replicas that have not stopped after this long are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The process of one replica.
#[derive(Debug)]
pub struct ReplicaProcess {
    /// Replica ID.
    pub node: u16,
    /// Configuration file.
    pub config: PathBuf,
    /// Log output.
    pub log: PathBuf,
    /// The offset in the log where this process's output starts. Earlier runs used the same file.
    log_start: u64,
    child: Child,
    exit: Option<ExitStatus>,
}

impl ReplicaProcess {
    /// Runs this binary's `serve` command, with its output redirected to `log`.
    fn spawn(node: u16, config: PathBuf, log: PathBuf, log_filter: &str) -> Result<Self> {
        let binary = std::env::current_exe()
            .context("cannot find the path of this binary (check that /proc is mounted)")?;
        let output = File::options().create(true).append(true).open(&log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;
        let log_start = output.metadata().map_or(0, |metadata| metadata.len());
        let child = Command::new(binary)
            .args(["--log", log_filter, "serve", "--stop-with-stdin", "--config"])
            .arg(&config)
            .stdin(Stdio::piped())
            .stdout(output.try_clone().context(
                "cannot redirect the replica's output to its log file (check the limit on open \
                 files with `ulimit -n`)",
            )?)
            .stderr(output)
            .spawn()
            .with_context(|| {
                format!(
                    "cannot start replica {node} (check that this binary still exists, and the \
                     limits in `ulimit -a`)"
                )
            })?;
        Ok(Self { node, config, log, log_start, child, exit: None })
    }

    /// Process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Whether the process had exited at the last call to [`Self::poll_exit`].
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.exit.is_some()
    }

    /// Returns the exit status if the process has exited since the last call.
    pub fn poll_exit(&mut self) -> Option<ExitStatus> {
        if self.exit.is_some() {
            return None;
        }
        self.exit = self.child.try_wait().ok().flatten();
        self.exit
    }

    /// The error that the process exited with, or else where to find its log.
    #[must_use]
    pub fn failure(&self) -> String {
        let output = File::open(&self.log).and_then(|mut log| {
            log.seek(SeekFrom::Start(self.log_start))?;
            std::io::read_to_string(log)
        });
        // `main` prints the error last. It may span several lines, and end with a hint.
        match format!("\n{}", output.unwrap_or_default()).rsplit_once("\nerror: ") {
            Some((_, error)) => error.trim_end().replace("\nhint: ", ". "),
            None => format!("see the log at {}", self.log.display()),
        }
    }

    fn kill(&mut self) -> std::io::Result<()> {
        self.child.kill()?;
        self.exit = Some(self.child.wait()?);
        Ok(())
    }
}

/// The processes of a cluster. Dropping this stops them.
#[derive(Debug)]
pub struct ClusterProcesses {
    /// Sorted by replica ID, from 1.
    pub replicas: Vec<ReplicaProcess>,
}

impl ClusterProcesses {
    /// Checks, without writing anything, that the cluster can start.
    ///
    /// # Errors
    /// When a port is in use, or the replicas have logs but none of them can be used.
    pub fn check(manifest: &Manifest, directory: &Path) -> Result<()> {
        check_ports(manifest)?;
        check_logs(manifest, directory)
    }

    /// Brings the configuration files up to date, and starts all replicas.
    ///
    /// # Errors
    /// When a file cannot be written, or a process cannot be started.
    pub fn start(manifest: &Manifest, directory: &Path, log_filter: &str) -> Result<Self> {
        let mut replicas = Vec::new();
        for node in 1..=manifest.replicas {
            let home = directory.join(format!("replica-{node}"));
            fs::create_dir_all(&home)
                .with_context(|| format!("cannot create the directory {}", home.display()))?;

            let config = home.join("replica.toml");
            let text = toml::to_string(&manifest.config(directory, node)).context(
                "cannot encode the replica's configuration as TOML; use --dir to choose a \
                 directory whose path is valid UTF-8",
            )?;
            let settings = |text: &str| Config::parse(text).ok();
            if !fs::read_to_string(&config).is_ok_and(|old| settings(&old) == settings(&text)) {
                manifest::replace(&config, &text)?;
            }

            let log = home.join("replica.log");
            replicas.push(ReplicaProcess::spawn(node, config, log, log_filter)?);
        }
        Ok(Self { replicas })
    }

    /// Kills a replica, as `kill -9` does.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn kill(&mut self, node: u16) -> Result<()> {
        let replica = &mut self.replicas[usize::from(node) - 1];
        replica.kill().with_context(|| format!("cannot kill replica {node}"))
    }

    /// Restarts a replica that has exited.
    ///
    /// # Errors
    /// See [`ClusterProcesses::start`].
    pub fn restart(&mut self, node: u16, log_filter: &str) -> Result<()> {
        let replica = &mut self.replicas[usize::from(node) - 1];
        let config = replica.config.clone();
        let log = replica.log.clone();
        *replica = ReplicaProcess::spawn(node, config, log, log_filter)?;
        Ok(())
    }

    /// Stops all replicas, and kills those that do not stop in time.
    pub fn stop(&mut self) {
        // A replica stops when its standard input closes.
        for replica in &mut self.replicas {
            drop(replica.child.stdin.take());
        }

        let deadline = Instant::now() + STOP_TIMEOUT;
        for replica in &mut self.replicas {
            while !replica.has_ended() {
                replica.poll_exit();
                if !replica.has_ended() && Instant::now() > deadline {
                    // An error means that the process has already exited.
                    let _ = replica.kill();
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

impl Drop for ClusterProcesses {
    fn drop(&mut self) {
        self.stop();
    }
}

/// One usable log is enough, because a replica with a broken disk must not keep the others down.
fn check_logs(manifest: &Manifest, directory: &Path) -> Result<()> {
    let mut first_error = None;
    for node in 1..=manifest.replicas {
        let log = manifest.config(directory, node).common.replica.directory;
        if log.join("superblock").exists() {
            let Err(error) = check_log(&log) else { return Ok(()) };
            first_error.get_or_insert(error);
        }
    }
    first_error.map_or(Ok(()), |error| Err(error.into()))
}

fn check_ports(manifest: &Manifest) -> Result<()> {
    for node in 1..=manifest.replicas {
        for (what, address) in [
            ("clients", manifest.client_address(node)),
            ("peers", manifest.peer_address(node)),
            ("metrics", manifest.metrics_address(node)),
        ] {
            if let Err(error) = std::net::TcpListener::bind(&address) {
                let advice = match error.kind() {
                    std::io::ErrorKind::AddrInUse => {
                        ". Stop the process that uses the port, or choose other ports with \
                         --base-port"
                    }
                    std::io::ErrorKind::PermissionDenied => ". Use a --base-port of 1024 or above",
                    _ => "",
                };
                bail!("replica {node} cannot listen for {what} on {address}: {error}{advice}");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_runs_error_is_not_reported_again() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let earlier = "starting\nerror: two\nlines\nhint: Fix it\n";
        fs::write(log.path(), earlier).unwrap();
        let mut replica = ReplicaProcess {
            node: 1,
            config: PathBuf::new(),
            log: log.path().into(),
            log_start: 0,
            child: Command::new("true").spawn().unwrap(),
            exit: None,
        };
        replica.child.wait().unwrap();
        assert_eq!(replica.failure(), "two\nlines. Fix it");
        replica.log_start = earlier.len() as u64;
        assert!(replica.failure().starts_with("see the log"));
    }
}
