//! A test cluster made of real processes. Replicas can be killed, paused and restarted, and they
//! exit when the test ends.

#![allow(unreachable_pub, reason = "the interface of this module for the tests")]

pub mod load;
pub mod network;
pub mod relay;
pub mod stream;

pub use quorate_support::server::{PATIENCE, Process, client, history, wait};

use network::Network;
use quorate::NodeId;
use quorate::members::Configuration;
use quorate::status::{RoleName, Status};
use quorate_cli::admin::init::{Grace, InitReply};
use quorate_server::config::{Config, MemberConfig, TransportKind};
use rustix::process::{Pid, Signal, kill_process};
use std::fmt::Write as _;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

/// The binary under test.
pub const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
/// Number of log lines per replica to print when a test fails.
const LOG_LINES_SHOWN: usize = 60;

/// The first port. We stay below 32768, where Linux's ephemeral ports start, so that an outgoing
/// connection can't take a stopped replica's port.
const PORTS_FROM: u16 = 12_000;
const PORT_BLOCKS: u16 = 600;
const BLOCK: u16 = 32;
/// Offset of the peer ports in a block, after the lock and the client ports.
const PEERS_FROM: u16 = 16;

/// The file with the replicas' shared secret.
const SECRET: &str = "secret";

/// A block of ports, reserved for this test.
#[derive(Debug)]
pub struct Ports {
    base: u16,
    _lock: TcpListener,
    /// `None` if the replicas share the test's network namespace.
    network: Option<Network>,
}

impl Ports {
    /// Reserves a free block.
    pub fn reserve() -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        // Concurrent test binaries start their search at different blocks.
        let start = (std::process::id() % u32::from(PORT_BLOCKS)) as u16;
        for _ in 0..PORT_BLOCKS {
            let block = (start + NEXT.fetch_add(1, Ordering::Relaxed)) % PORT_BLOCKS;
            let base = PORTS_FROM + block * BLOCK;
            let Ok(lock) = TcpListener::bind(("127.0.0.1", base)) else { continue };
            let free = (1..BLOCK).all(|port| TcpListener::bind(("127.0.0.1", base + port)).is_ok());
            if free {
                return Self { base, _lock: lock, network: None };
            }
        }
        panic!("no free block of ports");
    }

    /// Client address of replica `node`.
    pub fn client(&self, node: u16) -> String {
        let network = self.network.as_ref();
        let host = network.map_or_else(|| "127.0.0.1".into(), |network| network.address(node));
        format!("{host}:{}", self.base + node)
    }

    /// Peer address of replica `node`. Replicas on separate hosts use host names, as most real
    /// configurations do.
    pub fn peer(&self, node: u16) -> String {
        let host = self.network.as_ref().map_or("127.0.0.1".into(), |_| Network::host_name(node));
        format!("{host}:{}", self.base + PEERS_FROM + node)
    }

    /// The `[[member]]` table of replica `node`.
    pub fn member(&self, node: u16) -> MemberConfig {
        let mut member = MemberConfig::new(node, self.peer(node).parse().expect("an address"));
        member.client = Some(self.client(node).parse().expect("an address"));
        member
    }
}

/// A temporary directory on a real disk, because the `file` backend rejects tmpfs. It is kept if
/// the test fails.
#[derive(Debug)]
pub struct Directory(PathBuf);

impl Directory {
    /// Creates an empty directory.
    pub fn new(name: &str) -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{name}-{}-{number}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::create_dir_all(&path).expect("a directory for the test");
        Self(path)
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            // A leftover only takes disk space.
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// A replica: its configuration, and its process while it is running.
#[derive(Debug)]
pub struct Replica {
    pub config: Config,
    pub file: PathBuf,
    pub log: PathBuf,
    /// The binary to use at the next start. Defaults to [`QUORATE`].
    pub binary: String,
    /// Arguments for `strace`; empty to run the replica without it.
    strace: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The soft limit on open files to start with, if it should differ from the test's.
    pub descriptors: Option<u32>,
    /// The network namespace, if it has one of its own.
    namespace: Option<String>,
    child: Option<Process>,
}

impl Replica {
    fn new(config: Config, home: &Path, ports: &Ports) -> Self {
        let node = config.replica.node;
        Self {
            config,
            file: home.join("replica.toml"),
            log: home.join("replica.log"),
            binary: QUORATE.into(),
            strace: Vec::new(),
            environment: Vec::new(),
            descriptors: None,
            namespace: ports.network.as_ref().map(|network| network.namespace(node)),
            child: None,
        }
    }

    fn start(&mut self) {
        assert!(self.child.is_none(), "replica {} runs already", self.config.replica.node);
        let mut text = toml::to_string(&self.config).expect("a configuration");
        if self.binary != QUORATE {
            text = without_defaults(&text);
        }
        fs::write(&self.file, text).expect("the configuration is written");
        let mut command = if let Some(namespace) = &self.namespace {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace, &self.binary]);
            command
        } else if let Some(limit) = self.descriptors {
            let mut command = Command::new("prlimit");
            command.arg(format!("--nofile={limit}:")).arg(&self.binary);
            command
        } else if self.strace.is_empty() {
            Command::new(&self.binary)
        } else {
            let mut command = Command::new("strace");
            command.args(&self.strace).args(["--", &self.binary]);
            command
        };
        command.envs(self.environment.iter().cloned());
        self.child = Some(Process::serve(command, &self.file, &self.log).expect("it starts"));
    }

    /// The replica's own process, even if it runs under `strace`.
    fn process(&self) -> Option<Pid> {
        let id = self.child.as_ref()?.id();
        if self.strace.is_empty() {
            return Pid::from_raw(id as i32);
        }
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).ok()?;
        Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = self.process() {
            kill_process(process, signal).expect("the signal is delivered");
        }
    }

    /// Kills the process if it is running, and waits for it to exit.
    fn kill(&mut self) {
        if let Some(process) = self.process() {
            // It may have exited already.
            let _ = kill_process(process, Signal::KILL);
        }
        if let Some(mut child) = self.child.take()
            && !self.strace.is_empty()
        {
            // The replica's files are only released once `strace` has seen it exit.
            child.wait();
        }
    }

    /// The replica's log output.
    pub fn logged(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A cluster of processes. Dropping it kills them, and prints their logs if the test failed.
#[derive(Debug)]
pub struct Cluster {
    pub replicas: Vec<Replica>,
    pub ports: Ports,
    pub root: Directory,
    /// Number of initial members: replicas 1 to N.
    initial_members: u16,
    /// Whether the replicas have been started together before.
    has_started: bool,
}

impl Cluster {
    /// Starts three replicas and waits for a leader.
    pub fn start(name: &str, storage_backend: &str) -> Self {
        let mut cluster = Self::prepare(name, storage_backend, |_| {});
        cluster.start_all();
        cluster.wait("a leader that all replicas follow", || {
            let leader = Some(NodeId(cluster.leader()));
            let reports: Vec<Status> = cluster.reports().into_iter().collect::<Option<_>>()?;
            reports.iter().all(|report| report.leader == leader).then_some(())
        });
        cluster
    }

    /// Like [`Cluster::start`], but with `transport = "shm"`. Waits until all data channels use it.
    pub fn start_over_shared_memory(name: &str, storage_backend: &str) -> Self {
        let mut cluster = Self::prepare(name, storage_backend, |config| {
            config.replica.transport = TransportKind::Shm
        });
        cluster.start_all();
        cluster.leader();
        cluster.wait_for_transport("shm");
        cluster
    }

    /// Waits until all data channels between the initial members use this transport.
    pub fn wait_for_transport(&self, transport: &str) {
        self.wait(&format!("data channels over {transport}"), || {
            let reports: Vec<Status> = self.reports().into_iter().flatten().collect();
            let mut links = reports.iter().flat_map(|report| &report.peers).map(|peer| &peer.link);
            let complete = reports.len() == usize::from(self.initial_members);
            let all = complete && links.all(|link| link.data_up && link.transport == transport);
            all.then_some(())
        });
    }

    /// Configures three replicas without starting them.
    pub fn prepare(name: &str, storage_backend: &str, adjust: impl Fn(&mut Config)) -> Self {
        Self::prepare_of(3, name, storage_backend, adjust)
    }

    /// Configures `count` replicas without starting them.
    pub fn prepare_of(
        count: u16,
        name: &str,
        storage_backend: &str,
        adjust: impl Fn(&mut Config),
    ) -> Self {
        Self::prepare_on(Ports::reserve(), count, name, storage_backend, adjust)
    }

    /// Configures three replicas, each in its own network namespace. Returns `None` if namespaces
    /// are not available.
    pub fn prepare_on_network(name: &str, storage_backend: &str) -> Option<Self> {
        let ports = Ports { network: Some(Network::create(3)?), ..Ports::reserve() };
        Some(Self::prepare_on(ports, 3, name, storage_backend, |_| {}))
    }

    fn prepare_on(
        ports: Ports,
        count: u16,
        name: &str,
        storage_backend: &str,
        adjust: impl Fn(&mut Config),
    ) -> Self {
        let root = Directory::new(name);
        fs::write(root.path().join(SECRET), "the secret of the replicas").expect("writable");
        let replicas = (1..=count).map(|node| {
            let home = root.path().join(format!("replica-{node}"));
            fs::create_dir_all(&home).expect("a directory for the replica");
            let mut config = config(&ports, &home, node, storage_backend);
            config.replica.secret_file = Some(root.path().join(SECRET));
            config.replica.trusted_network = ports.network.is_some();
            config.members = (1..=count).map(|node| ports.member(node)).collect();
            adjust(&mut config);
            Replica::new(config, &home, &ports)
        });
        Self {
            replicas: replicas.collect(),
            ports,
            root,
            initial_members: count,
            has_started: false,
        }
    }

    /// Starts another replica, which waits to be added. Returns its ID.
    pub fn join(&mut self) -> u16 {
        self.join_with(|_| {})
    }

    /// [`Cluster::join`] with a changed configuration.
    pub fn join_with(&mut self, adjust: impl Fn(&mut Config)) -> u16 {
        let node = self.replicas.len() as u16 + 1;
        let home = self.root.path().join(format!("replica-{node}"));
        fs::create_dir_all(&home).expect("a directory for the replica");
        let storage_backend = self.replicas[0].config.replica.storage_backend.to_string();
        let mut config = config(&self.ports, &home, node, &storage_backend);
        config.replica.secret_file = Some(self.root.path().join(SECRET));
        config.members.push(self.ports.member(node));
        adjust(&mut config);
        self.replicas.push(Replica::new(config, &home, &self.ports));
        self.restart(node);
        node
    }

    /// Runs `quorate member` for this cluster.
    pub fn member(&self, arguments: &[&str]) -> Output {
        let addresses: Vec<String> =
            self.replicas.iter().map(|replica| self.address(replica.config.replica.node)).collect();
        let addresses = addresses.join(",");
        let mut all = vec!["member"];
        all.extend(arguments);
        all.extend(["--addr", &addresses]);
        if !arguments.contains(&"--timeout") {
            all.extend(["--timeout", "60"]);
        }
        quorate(&all)
    }

    /// Runs replica `node` under `strace` from its next start.
    pub fn set_strace(&mut self, node: u16, arguments: &[&str]) {
        self.replica(node).strace = arguments.iter().map(ToString::to_string).collect();
    }

    pub fn replica(&mut self, node: u16) -> &mut Replica {
        &mut self.replicas[usize::from(node) - 1]
    }

    /// Starts all replicas. The first time, it also creates their cluster.
    pub fn start_all(&mut self) {
        let is_first = !self.has_started;
        self.spawn_all();
        if is_first {
            self.init();
        }
    }

    /// Starts all replicas without initializing the cluster.
    pub fn spawn_all(&mut self) {
        self.has_started = true;
        for replica in &mut self.replicas {
            replica.start();
        }
    }

    /// Creates the cluster, without the grace period of `quorate init`.
    pub fn init(&self) {
        self.wait("a cluster", || {
            let reply = quorate_server::admin::init(&self.address(1), Grace::Skip).ok();
            reply.filter(|reply| !matches!(reply, InitReply::TryAgain(_)))
        });
    }

    /// Starts a stopped replica with its data.
    pub fn restart(&mut self, node: u16) {
        self.replica(node).start();
    }

    /// `kill -9`.
    pub fn kill(&mut self, node: u16) {
        self.replica(node).kill();
    }

    /// `kill -9` of all replicas at nearly the same time.
    pub fn kill_all(&mut self) {
        for replica in &self.replicas {
            replica.signal(Signal::KILL);
        }
        for replica in &mut self.replicas {
            replica.kill();
        }
    }

    /// Pauses the process with SIGSTOP, and waits until all its threads have stopped. One thread
    /// receives the signal and then stops the others, which on a busy machine can run long enough
    /// to win an election.
    pub fn pause(&mut self, node: u16) {
        self.replica(node).signal(Signal::STOP);
        let Some(process) = self.replica(node).process() else { return };
        let is_running = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status"));
            status.is_ok_and(|it| !it.contains("(stopped)") && !it.contains("(tracing stop)"))
        };
        self.wait("a process that stands still", || {
            let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()));
            (!threads.ok()?.flatten().any(is_running)).then_some(())
        });
    }

    /// Resumes a paused process.
    pub fn resume(&mut self, node: u16) {
        self.replica(node).signal(Signal::CONT);
    }

    /// Sends SIGHUP, as log rotation does.
    pub fn hang_up(&self, node: u16) {
        self.replicas[usize::from(node) - 1].signal(Signal::HUP);
    }

    /// The network, if each replica has its own namespace.
    pub fn network(&self) -> &Network {
        self.ports.network.as_ref().expect("the replicas have hosts of their own")
    }

    /// The exit status of a replica that exited without being signaled by the test.
    pub fn ended(&mut self, node: u16) -> Option<ExitStatus> {
        self.replica(node).child.as_mut()?.exit_status()
    }

    /// Replaces the file with the secret, which each replica reads at its next start.
    pub fn write_secret(&self, lines: &[&str]) {
        fs::write(self.root.path().join(SECRET), lines.join("\n")).expect("writable");
    }

    pub fn address(&self, node: u16) -> String {
        self.ports.client(node)
    }

    pub fn addresses(&self) -> Vec<String> {
        (1..=self.initial_members).map(|node| self.address(node)).collect()
    }

    /// Status of a replica, if it is reachable.
    pub fn report(&self, node: u16) -> Option<Status> {
        quorate_server::admin::status(&self.address(node)).ok().map(Status::from)
    }

    pub fn reports(&self) -> Vec<Option<Status>> {
        (1..=self.initial_members).map(|node| self.report(node)).collect()
    }

    /// Waits for a leader that a majority follows under the same ballot.
    pub fn leader(&self) -> u16 {
        self.wait("a leader that a majority follows", || {
            let reports: Vec<Status> = self.reports().into_iter().flatten().collect();
            let leader = reports.iter().find(|report| report.role == RoleName::Leader)?;
            let followed = reports.iter().filter(|report| {
                report.leader == Some(leader.node) && report.ballot == leader.ballot
            });
            (followed.count() > usize::from(self.initial_members) / 2).then_some(leader.node.0)
        })
    }

    /// A follower that is not in `not`.
    pub fn follower(&self, not: &[u16]) -> u16 {
        let leader = self.leader();
        let mut nodes = 1..=self.initial_members;
        nodes.find(|node| *node != leader && !not.contains(node)).expect("there are three replicas")
    }

    /// Waits until all initial members have the same applied slot and digest.
    pub fn converged(&self) -> Status {
        // A status is only refreshed every 50 ms, so stale ones could be equal without including
        // the last writes.
        let steps = |node| self.report(node).map(|report| report.counters.steps);
        let before: Vec<_> = (1..=self.initial_members).map(|node| (node, steps(node))).collect();
        for (node, old) in before {
            self.wait("a renewed status", || steps(node).filter(|new| Some(*new) != old));
        }
        self.wait("equal applied_slot and digest on all replicas", || {
            let reports: Vec<Status> = self.reports().into_iter().flatten().collect();
            let first = reports.first()?;
            let same = reports.iter().all(|report| {
                report.applied_slot == first.applied_slot
                    && report.applied_slot == report.commit_slot
                    && report.digest == first.digest
                    && report.leader.is_some()
            });
            (same && reports.len() == usize::from(self.initial_members)).then(|| first.clone())
        })
    }

    /// Polls `found` until it returns a value.
    pub fn wait<T>(&self, what: &str, found: impl FnMut() -> Option<T>) -> T {
        wait(what, PATIENCE, found)
    }

    /// Runs `quorate status` for this cluster.
    pub fn status(&self, json: bool) -> Output {
        let addresses = self.addresses().join(",");
        let mut arguments = vec!["status", "--addr", &addresses];
        if json {
            arguments.push("--json");
        }
        quorate(&arguments)
    }

    /// The last lines of all logs.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for replica in &self.replicas {
            let logged = replica.logged();
            let lines: Vec<&str> = logged.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            let node = replica.config.replica.node;
            let _ = writeln!(text, "--- replica {node}, {}", replica.log.display());
            for line in tail {
                let _ = writeln!(text, "{line}");
            }
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let nodes = 1..=self.replicas.len() as u16;
            for report in nodes.filter_map(|node| self.report(node)) {
                eprintln!("{}", serde_json::to_string(&report).unwrap_or_default());
            }
            eprintln!("{}", self.logs());
        }
    }
}

/// The configuration of replica `node`, with small log segments.
pub fn config(ports: &Ports, home: &Path, node: u16, storage_backend: &str) -> Config {
    let mut config = Config::default();
    config.replica.node = node;
    config.replica.directory = home.join("log");
    config.replica.storage_backend = storage_backend.parse().expect("a storage backend");
    config.replica.readmit = Some(false);
    config.members = (1..=3).map(|node| ports.member(node)).collect();
    // The defaults would depend on the machine that runs the tests.
    config.client.value_bytes_max = Some(8 << 20);
    config.limits.process_memory_bytes = Some(12 << 30);
    config.unstable.segment_bytes = Some(16 << 20);
    config
}

/// The IDs of the voters, if the last change is finalized.
pub fn voters(configuration: &Configuration) -> Option<Vec<u16>> {
    let voters = configuration.voters.iter().map(|member| member.node.0);
    configuration.finalized.then(|| voters.collect())
}

/// Runs the binary to completion.
pub fn quorate(arguments: &[&str]) -> Output {
    Command::new(QUORATE).args(arguments).stdin(Stdio::null()).output().expect("quorate runs")
}

/// Removes each key that has its default value, because an older release may not know it.
fn without_defaults(text: &str) -> String {
    let whole: toml::Table = text.parse().expect("a configuration");
    let mut config = whole.clone();
    for (section, keys) in &whole {
        for key in keys.as_table().into_iter().flat_map(toml::Table::keys) {
            let mut shorter = config.clone();
            shorter[section].as_table_mut().expect("a table").remove(key);
            let parsed = Config::parse(&shorter.to_string());
            if parsed.is_ok_and(|it| toml::to_string(&it).is_ok_and(|it| it == text)) {
                config = shorter;
            }
        }
    }
    config.to_string()
}

/// A number from the environment, to configure longer runs.
pub fn environment(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")),
        Err(_) => default,
    }
}
