//! `quorate cluster`: runs a local cluster and shows its status.

use crate::admin::CA_VARIABLE;
use crate::arguments::ClusterArgs;
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::local::processes::{ClusterProcesses, ReplicaProcess};
use anyhow::{Context, Result, bail};
use quorate::NodeId;
use quorate::options::StorageBackend;
use quorate::status::Status;
use quorate_cli::admin::init::{Grace, InitReply};
use quorate_cli::admin::{self, Poll};
use quorate_cli::shell::quoted;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Interval between updates of the status line.
const RENEW_INTERVAL: Duration = Duration::from_millis(250);
/// A problem is reported only once it has lasted this long, because startups and elections cause
/// brief ones.
const PROBLEM_DELAY: Duration = Duration::from_secs(5);
/// Maximum length of the status line. If it wrapped, the terminal would overwrite only its last
/// row.
const LINE_COLUMNS: usize = 79;

/// Runs the command until it is interrupted.
///
/// # Errors
/// If the cluster cannot start. If it was a new cluster, its files are removed again.
pub fn run(args: &ClusterArgs, log_filter: &str) -> Result<ExitCode> {
    if std::env::var_os(CA_VARIABLE).is_some() {
        bail!("{CA_VARIABLE} is set, but a local cluster does not use TLS: unset the variable");
    }
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    let on_signal = move || flag.store(true, Ordering::Release);
    quorate_ffi::thread::keeping_hangup_ignored(|| ctrlc::set_handler(on_signal)).context(
        "cannot install a handler for Ctrl-C (check the limits on threads and open files with \
         `ulimit -a`)",
    )?;

    let directory = ClusterDirectory::lock(manifest::directory(args.dir.as_deref())?)?;
    run_in(&directory, args, log_filter, &interrupted).inspect_err(|_| directory.discard())
}

fn run_in(
    locked: &ClusterDirectory,
    args: &ClusterArgs,
    log_filter: &str,
    interrupted: &AtomicBool,
) -> Result<ExitCode> {
    let directory = &locked.path;
    let manifest = plan(args, directory)?;
    ClusterProcesses::check(&manifest, directory)?;

    if locked.is_new {
        locked.request_init()?;
    }
    // If the secret does not exist yet, no replica from an earlier cluster can have it.
    let has_secret = directory.join(Manifest::SECRET_FILE_NAME).exists();
    let grace = if has_secret { Grace::Wait } else { Grace::Skip };
    Manifest::create_secret(directory)?;
    manifest.write(directory)?;
    let mut cluster = ClusterProcesses::start(&manifest, directory, log_filter)?;
    print_overview(&manifest, directory, &cluster)?;

    // With `memory` storage, the previous cluster was lost when this command last exited.
    let is_volatile = manifest.storage_backend == StorageBackend::Memory;
    let mut needs_init = locked.needs_init() || is_volatile;
    let mut display = Display::default();
    while !interrupted.load(Ordering::Acquire) {
        // We can ignore a failure here, because the replicas report its cause as a problem.
        if needs_init
            && let Ok(reply @ (InitReply::Created(_) | InitReply::Exists(_))) =
                crate::admin::init(&manifest.client_address(1), grace)
        {
            locked.on_initialized()?;
            needs_init = false;
            if is_volatile && matches!(reply, InitReply::Created(_)) {
                display.line.interrupt(
                    "this is a new, empty cluster, because `memory` keeps no data across restarts",
                );
            }
        }
        if !display.update(&manifest, &mut cluster) {
            display.check_started(&cluster)?;
            print(format_args!(
                "all replicas have failed: see the messages above, then run this command again\n"
            ));
            return Ok(ExitCode::FAILURE);
        }
        std::thread::sleep(RENEW_INTERVAL);
    }

    print(format_args!("\nstopping\n"));
    cluster.stop();
    Ok(ExitCode::SUCCESS)
}

/// Loads the cluster in `directory`, or describes a new one, and applies the command-line options.
fn plan(args: &ClusterArgs, directory: &Path) -> Result<Manifest> {
    args.transport.check().context("--transport")?;

    let existing = Manifest::read(directory)?;
    if let Some(existing) = &existing {
        check_matches(args, existing, directory)?;
    }

    let defaults = existing.unwrap_or_default();
    let manifest = Manifest {
        replicas: args.replicas.unwrap_or(defaults.replicas),
        base_port: args.base_port.unwrap_or(defaults.base_port),
        storage_backend: args.storage_backend.unwrap_or(defaults.storage_backend),
        transport: args.transport,
        followers: args.followers,
        quiesce: true,
        timers: args.timers.config(),
    };
    manifest.config(directory, 1).check_followers().context("--followers")?;
    Ok(manifest)
}

/// Rejects options that an existing cluster cannot change.
fn check_matches(args: &ClusterArgs, existing: &Manifest, directory: &Path) -> Result<()> {
    let directory = directory.display();
    if let Some(replicas) = args.replicas
        && replicas != existing.replicas
    {
        bail!(
            "the cluster in {directory} has {} replicas, not {replicas}: omit --replicas, or \
             choose another directory with --dir",
            existing.replicas
        );
    }
    if let Some(storage_backend) = &args.storage_backend
        && *storage_backend != existing.storage_backend
    {
        bail!(
            "the cluster in {directory} uses storage backend `{}`, not `{storage_backend}`: omit \
             --storage-backend, or choose another directory with --dir",
            existing.storage_backend
        );
    }
    Ok(())
}

fn print_overview(manifest: &Manifest, directory: &Path, cluster: &ClusterProcesses) -> Result<()> {
    let backend = manifest.storage_backend;
    // Without `--dir`, other commands look for the cluster in the default directory.
    let status = match manifest::directory(None) {
        Ok(default) if default == directory => String::new(),
        _ => format!("   (status: quorate status --dir {})", quoted(directory)),
    };
    print(format_args!("data in {}{status}\n", directory.display()));
    print(format_args!("replica  clients          peers            metrics          process\n"));
    for replica in &cluster.replicas {
        print(format_args!(
            "{:<7}  {:<15}  {:<15}  {:<15}  {}\n",
            replica.node,
            manifest.client_address(replica.node),
            manifest.peer_address(replica.node),
            manifest.metrics_address(replica.node),
            replica.id(),
        ));
    }
    print(format_args!("durability: {}\n", backend.durability().guarantee()));
    print(format_args!("status page: {}\n", manifest.status_page_url()));
    let port = manifest.base_port;
    print(format_args!("try: redis-cli -p {port} set hello world   (Ctrl-C stops all)\n"));
    Ok(())
}

/// Tracks what we have printed about the cluster's state.
#[derive(Default)]
struct Display {
    line: StatusLine,
    /// Whether a replica has answered.
    has_answered: bool,
    /// Whether there was a leader.
    has_led: bool,
    /// Replica exits that have not been printed yet.
    exits: Vec<String>,
    /// When the current problem started, and whether we have reported it.
    problem: Option<(Instant, bool)>,
}

impl Display {
    /// Shows changes. Returns false when all replicas have failed.
    fn update(&mut self, manifest: &Manifest, cluster: &mut ClusterProcesses) -> bool {
        for replica in &mut cluster.replicas {
            if let Some(exit) = replica.poll_exit() {
                self.exits.push(exit_notice(replica, exit));
            }
        }

        let polls = crate::admin::at(&manifest.client_addresses()).poll();
        // A replica that was restarted by hand is not one of our child processes, but it still
        // replies.
        let is_reachable = polls.iter().any(|poll| poll.reachable().is_some());
        self.has_answered |= is_reachable;
        // If no replica starts at all, `check_started` prints a single error instead.
        if self.has_answered {
            for notice in self.exits.drain(..) {
                self.line.interrupt(&notice);
            }
        }
        if !is_reachable && cluster.replicas.iter().all(ReplicaProcess::has_ended) {
            return false;
        }

        self.report_problems(&polls);
        self.show_state(&polls);
        true
    }

    /// Fails if no replica has started, with the reason.
    fn check_started(&self, cluster: &ClusterProcesses) -> Result<()> {
        if self.has_answered {
            return Ok(());
        }
        // Report only the first replica's error. The others most likely failed for the same or a
        // related reason.
        bail!("no replica started: {}", cluster.replicas[0].failure());
    }

    /// Reports persistent problems, once each.
    fn report_problems(&mut self, polls: &[Poll]) {
        let reasons = polls.iter().filter_map(Poll::reachable).map(|status| {
            let problem = status.problem.as_ref()?.with_hint();
            Some(format!("replica {}: {problem}", status.node))
        });
        let reasons: Vec<String> = reasons.flatten().collect();
        if reasons.is_empty() {
            self.problem = None;
            return;
        }

        let (since, reported) = self.problem.get_or_insert((Instant::now(), false));
        if !*reported && since.elapsed() >= PROBLEM_DELAY {
            *reported = true;
            reasons.iter().for_each(|reason| self.line.interrupt(reason));
        }
    }

    fn show_state(&mut self, polls: &[Poll]) {
        let replicas: Vec<&Status> = polls.iter().filter_map(Poll::reachable).collect();
        let up = format!("{}/{} up", replicas.len(), polls.len());
        // A leader takes a moment to notice that it has lost its majority.
        let state = match admin::leader(polls).filter(|(_, leader)| has_majority(leader, polls)) {
            Some((_, leader)) => {
                self.has_led = true;
                format!("ready: {up}, replica {} leads", leader.node)
            }
            None if self.has_led => format!("no leader: {up}"),
            None => "starting".into(),
        };
        let newest = replicas.iter().map(|status| status.applied_slot.0).max().unwrap_or(0);
        let oldest = replicas.iter().map(|status| status.applied_slot.0).min().unwrap_or(0);
        self.line.show(&state, &format!(", applied {oldest}..{newest}"));
    }
}

/// Whether a majority of `leader`'s voters is up.
fn has_majority(leader: &Status, polls: &[Poll]) -> bool {
    let is_up = |node: NodeId| {
        // We don't poll replicas that were added by hand, so we rely on the leader for those.
        if usize::from(node.0) > polls.len() {
            return leader.peers.iter().any(|peer| peer.node == node && peer.link.control_up);
        }
        polls.iter().filter_map(Poll::reachable).any(|status| status.node == node)
    };
    leader.configuration.as_ref().is_some_and(|it| it.is_quorum(|voter| is_up(voter.node)))
}

fn exit_notice(replica: &ReplicaProcess, exit: ExitStatus) -> String {
    let binary = std::env::current_exe().unwrap_or_else(|_| "quorate".into());
    format!(
        "replica {} (process {}) exited ({exit}): {}\n  restart it with: {} serve --config {}",
        replica.node,
        replica.id(),
        replica.failure(),
        quoted(&binary),
        quoted(&replica.config)
    )
}

/// Writes to standard output. Unlike `println!`, it doesn't panic on a closed pipe or a full disk,
/// because the replicas must keep running.
fn print(text: std::fmt::Arguments<'_>) {
    let mut output = std::io::stdout().lock();
    let _ = output.write_fmt(text).and_then(|()| output.flush());
}

/// A status line that is overwritten in place on a terminal. For other outputs, we print a new line
/// whenever the state changes.
struct StatusLine {
    terminal: bool,
    state: String,
}

impl Default for StatusLine {
    fn default() -> Self {
        Self { terminal: std::io::stdout().is_terminal(), state: String::new() }
    }
}

impl StatusLine {
    fn show(&mut self, state: &str, details: &str) {
        if self.terminal {
            let line: String = state.chars().chain(details.chars()).take(LINE_COLUMNS).collect();
            print(format_args!("\r\x1b[K{line}"));
        } else if state != self.state {
            print(format_args!("{state}\n"));
            self.state = state.to_owned();
        }
    }

    fn interrupt(&mut self, text: &str) {
        if self.terminal {
            print(format_args!("\r\x1b[K"));
        }
        print(format_args!("{text}\n"));
    }
}
