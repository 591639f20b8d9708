//! Tests how a replica copes with its environment: supervisors, broken log output and process
//! limits.

use crate::process::client::{Client, Reply};
use crate::process::{self, Cluster, Directory, QUORATE, quorate, wait};
use quorate::status::RoleName;
use quorate_cli::admin;
use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use std::fs::{self, File};
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

/// The ports for `quorate cluster`, above the range of [`process::Ports`]. A cluster uses a few
/// ports starting at its base port, and the same number at offsets 100 and 200.
const CLUSTER_PORTS_FROM: u16 = 31_200;
const REPLICAS: u16 = 3;

/// A running `quorate cluster`. Dropping it also stops its replicas, because their standard input
/// closes.
struct ClusterCommand {
    base_port: u16,
    child: Child,
    directory: Directory,
}

impl ClusterCommand {
    /// Starts it with `output` as its standard output and waits until every replica answers.
    fn start(name: &str, output: Stdio) -> Self {
        let root = Directory::new(name);
        let base_port = free_base_port();
        let child = Command::new(QUORATE)
            .args(["cluster", "--storage-backend", "memory", "--base-port", &base_port.to_string()])
            .arg("--dir")
            .arg(root.path())
            .stdin(Stdio::null())
            .stdout(output)
            .spawn()
            .expect("quorate runs");
        let command = Self { base_port, child, directory: root };
        command.processes();
        command
    }

    fn address(&self, node: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + node - 1)
    }

    /// The process IDs of all replicas, once a leader is elected.
    fn processes(&self) -> Vec<u32> {
        wait("a cluster with a leader", process::PATIENCE, || {
            let reports =
                (1..=REPLICAS).map(|node| quorate_server::admin::status(&self.address(node)).ok());
            let reports: Vec<_> = reports.collect::<Option<_>>()?;
            let led = reports.iter().all(|report| report.leader.is_some());
            led.then(|| reports.iter().map(|report| report.process).collect())
        })
    }

    /// How many commands the status display sends to a replica within `duration`.
    fn polls(&self, duration: Duration) -> u128 {
        let mut client = Client::new(&self.address(1));
        let mut commands = || {
            let Reply::Bulk(Some(info)) = client.insist("INFO stats") else { panic!("no text") };
            let info = String::from_utf8(info).expect("text");
            let mut lines = info.lines();
            let count = lines.find_map(|line| line.strip_prefix("total_commands_processed:"));
            count.and_then(|count| count.parse::<u128>().ok()).expect("a number")
        };
        let before = commands();
        std::thread::sleep(duration);
        // The first `INFO` is counted too.
        commands() - before - 1
    }
}

impl Drop for ClusterCommand {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A base port whose ports are all free, reserved until this test binary exits.
pub(crate) fn free_base_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // As in `Ports`, a listener on a spare port acts as a lock against other test binaries.
    static LOCKS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());
    // Test binaries that run concurrently start their search at different ports.
    let start = (std::process::id() % 50) as u16;
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut bases = (0..50).map(|_| {
        let place = (start + NEXT.fetch_add(1, Ordering::Relaxed)) % 50;
        CLUSTER_PORTS_FROM + place / 10 * 300 + place % 10 * 10
    });
    let free = bases.find(|base| {
        let Ok(lock) = TcpListener::bind(("127.0.0.1", base + 9)) else { return false };
        LOCKS.lock().expect("no panic").push(lock);
        (0..REPLICAS).all(|node| [0, 100, 200].iter().all(|block| is_free(base + block + node)))
    });
    free.expect("free ports")
}

#[test]
fn status_display_of_an_idle_cluster_polls_its_replicas_four_times_a_second() {
    let cluster = ClusterCommand::start("operations-idle", Stdio::null());
    let started = Instant::now();
    let polls = cluster.polls(Duration::from_secs(2));
    let polls_max = started.elapsed().as_millis() / 250 + 2;
    assert!((1..=polls_max).contains(&polls), "{polls} polls, expected at most {polls_max}");
}

#[test]
fn replicas_continue_when_log_lines_cannot_be_written() {
    let mut cluster = Cluster::prepare("operations-log", "memory", |_| {});
    for node in 1..=3 {
        let log = std::mem::replace(&mut cluster.replica(node).log, "/dev/full".into());
        cluster.restart(node);
        // A failed test reads the log.
        cluster.replica(node).log = log;
    }
    cluster.init();
    cluster.leader();
    // A change of the leader logs more lines.
    cluster.kill(cluster.leader());
    cluster.wait("a write", || {
        let mut clients = cluster.addresses().into_iter().map(|address| Client::new(&address));
        clients.any(|mut client| client.words("SET key value").is_ok()).then_some(())
    });
}

#[test]
fn cluster_command_continues_when_its_output_cannot_be_written() {
    let full = File::options().write(true).open("/dev/full").expect("a device of Linux");
    let cluster = ClusterCommand::start("operations-output", full.into());
    wait("a poll, which follows the first lines", process::PATIENCE, || {
        (cluster.polls(Duration::from_millis(500)) > 0).then_some(())
    });
}

/// The log output has a reader that never reads, like a stopped terminal or a stuck log collector.
#[test]
fn replicas_continue_when_nothing_reads_their_log() {
    let mut cluster = Cluster::prepare("operations-blocked", "memory", |_| {});
    let pipe = cluster.root.path().join("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a named pipe");
    let mut options = File::options();
    options.read(true).write(true).custom_flags(OFlags::NONBLOCK.bits() as i32);
    let mut reader = options.open(&pipe).expect("the pipe opens");
    while reader.write(&[b'x'; 4096]).is_ok() {}

    for node in 1..=3 {
        let log = std::mem::replace(&mut cluster.replica(node).log, pipe.clone());
        cluster.restart(node);
        cluster.replica(node).log = log;
    }
    cluster.init();
    let mut client = Client::new(&cluster.address(cluster.leader()));
    client.insist("SET key value");
}

#[test]
fn commands_end_quietly_when_their_output_is_closed() {
    let cluster = ClusterCommand::start("operations-closed", Stdio::null());
    let address = cluster.address(1);
    let commands: [&[&str]; 6] = [
        &["status", "--addr", &address],
        &["status", "--json", "--addr", &address],
        &["member", "list", "--addr", &address],
        &["checkpoint", &address],
        &["doctor"],
        &["--help"],
    ];
    for arguments in commands {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let ended = Command::new(QUORATE)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(writer)
            .output()
            .expect("quorate runs");
        let errors = String::from_utf8_lossy(&ended.stderr);
        let panicked = ended.status.code() == Some(101) || errors.contains("panicked");
        assert!(!panicked, "{arguments:?}: {}: {errors}", ended.status);
    }
}

#[test]
fn files_of_the_cluster_command_are_private() {
    let cluster = ClusterCommand::start("operations-private", Stdio::null());
    let home = cluster.directory.path().join("replica-1");
    for name in ["", "replica.toml", "replica.log", "../cluster.toml"] {
        let path = home.join(name);
        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
}

#[test]
#[ignore = "needs prlimit"]
fn clients_leave_descriptors_for_the_log_and_a_shortage_passes() {
    let metrics = quorate_rig::loopback_addresses(1).remove(0).to_string();
    let mut cluster = Cluster::prepare_of(1, "operations-files", "file", |config| {
        config.metrics.listen = Some(metrics.parse().unwrap());
        // The Sentinel uses the client port that is reserved for replica 2.
        config.client.sentinel_port_offset = Some(1);
        config.unstable.segment_bytes = Some(1 << 20);
        config.client.value_bytes_max = Some(64 << 10);
        config.client.request_timeout = Some(Duration::from_millis(1_000));
    });
    cluster.replica(1).descriptors = Some(512);
    cluster.start_all();
    cluster.leader();

    let process = cluster.report(1).and_then(|report| Pid::from_raw(report.process as i32));
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = |current| {
        let limit = Rlimit { current: Some(current), maximum };
        prlimit(process, Resource::Nofile, limit).expect("the limit of a child can be set")
    };
    assert_eq!(limit(100).current, maximum, "it has raised its soft limit");

    // The log needs several segments while the connections to any port would take all descriptors.
    let mut writer = Client::new(&cluster.address(1)).timeout(process::PATIENCE);
    writer.insist("PING");
    let mut observer = Client::new(&cluster.address(1)).timeout(process::PATIENCE);
    observer.insist("PING");
    let peer = cluster.replica(1).config.members[0].peer.to_string();
    let ports = [cluster.address(1), cluster.ports.client(2), metrics, peer];
    let connect = |address| TcpStream::connect(address).expect("the port is open");
    let idle: Vec<_> = ports.iter().flat_map(|port| [port; 100].map(connect)).collect();
    let value = vec![b'v'; 50_000];
    for _ in 0..80 {
        cluster.wait("a write", || writer.call(&[b"SET", b"large", &value]).is_ok().then_some(()));
    }
    assert!(!cluster.replica(1).logged().contains("cannot grow"));

    // Setting the limit below the number of open files simulates other processes using up all
    // descriptors.
    limit(10);
    let status = cluster.wait("a log without descriptors", || {
        writer.call(&[b"SET", b"large", &value]);
        let Reply::Bulk(Some(status)) = observer.reply("QUORATE STATUS") else { panic!() };
        let status = String::from_utf8_lossy(&status).to_lowercase();
        status.contains("cannot grow").then_some(status)
    });
    assert!(status.contains("too many open files"), "{status}");
    // Give the periodic checks of the log and the secret time to run into the shortage.
    std::thread::sleep(Duration::from_millis(2_500));

    limit(100);
    drop(idle);
    cluster.wait("a write", || writer.words("SET after yes").is_ok().then_some(()));
    cluster
        .wait("a healthy replica", || cluster.report(1).filter(|report| report.problem.is_none()));
    let logged = cluster.replica(1).logged();
    for false_alarm in ["removed or replaced", "would fail to restart"] {
        assert!(!logged.contains(false_alarm), "{logged}");
    }
}

#[test]
#[ignore = "needs prlimit"]
fn newcomers_take_anonymous_descriptors() {
    let directory = Directory::new("operations-descriptor-users");
    let users = directory.path().join("users");
    fs::write(&users, "user default off\nuser ops on >key +@all ~*").expect("a file");
    let metrics = quorate_rig::loopback_addresses(1).remove(0).to_string();
    let mut cluster = Cluster::prepare_of(1, "operations-newcomers", "memory", |config| {
        config.client.users = Some(users.clone());
        config.metrics.listen = Some(metrics.parse().unwrap());
    });
    cluster.replica(1).descriptors = Some(512);
    cluster.spawn_all();
    let address = cluster.address(1);
    let mut first = Client::new(&address);
    assert!(first.insist("AUTH ops key").is_ok());
    let Reply::Bulk(Some(info)) = first.reply("INFO server") else { panic!() };
    let info = String::from_utf8_lossy(&info);
    let process = info.lines().find_map(|line| line.strip_prefix("process_id:")?.parse().ok());
    let process = Pid::from_raw(process.expect("INFO has the process ID"));
    let limit = Rlimit { current: Some(128), maximum: getrlimit(Resource::Nofile).maximum };
    prlimit(process, Resource::Nofile, limit).expect("the limit of a child can be set");

    let connect = |address| TcpStream::connect(address).expect("the port is open");
    let _idle = [[&address; 100].map(connect), [&metrics; 100].map(connect)];
    let log_in = |_| {
        let mut client = Client::new(&address).timeout(process::PATIENCE);
        assert!(client.words("AUTH ops key").is_ok());
        client
    };
    let _users: Vec<_> = (0..5).map(log_in).collect();
}

#[test]
fn cluster_refuses_a_shared_directory() {
    let directory = Directory::new("operations-shared");
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).expect("it is ours");
    // A file in the place of a replica's directory keeps a cluster from starting in any case.
    fs::write(directory.path().join("replica-1"), "").expect("a file");
    let (_, printed) = cluster_in(directory.path(), &[]);
    assert!(printed.contains("is writable by other users"), "{printed}");
}

/// Runs `quorate cluster` in `directory` until it exits.
fn cluster_in(directory: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let directory = directory.to_string_lossy();
    let output = quorate(&[&["cluster", "--dir", &directory][..], arguments].concat());
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[test]
fn second_cluster_command_does_not_touch_the_files_of_the_first() {
    let cluster = ClusterCommand::start("operations-second", Stdio::null());
    let directory = cluster.directory.path();
    let config = || fs::read(directory.join("replica-1").join("replica.toml")).expect("a file");
    let before = config();
    let base_port = free_base_port().to_string();
    let (code, printed) = cluster_in(directory, &["--base-port", &base_port]);
    assert_eq!(code, Some(2), "{printed}");
    assert!(printed.contains("choose another directory"), "{printed}");
    assert!(config() == before, "the configuration was replaced");
}

#[test]
fn commands_do_not_act_on_another_cluster_that_uses_the_same_ports() {
    let running = ClusterCommand::start("operations-same-ports", Stdio::null());
    let root = Directory::new("operations-stopped");
    let (stopped, alias) = (root.path().join("stopped"), root.path().join("alias"));
    fs::create_dir(&stopped).expect("a directory");
    let (source, config) = (running.directory.path(), stopped.join("replica.toml"));
    fs::copy(source.join("cluster.toml"), stopped.join("cluster.toml")).expect("a manifest");
    let text = fs::read_to_string(source.join("replica-1/replica.toml")).expect("a file");
    let text = text.replace(&*source.to_string_lossy(), &stopped.to_string_lossy());
    fs::write(&config, text).expect("a configuration");
    let (stopped, config) = (stopped.to_string_lossy(), config.to_string_lossy());
    let backup = root.path().join("backup").to_string_lossy().into_owned();

    let running_config = source.join("replica-1/replica.toml").to_string_lossy().into_owned();
    let ensure = ["member", "ensure", &running_config];
    for command in [&["member", "remove", "3"][..], &ensure, &["backup", &backup], &["status"]] {
        for cluster in [["--dir", &stopped], ["--config", &config]] {
            let output = quorate(&[command, &cluster].concat());
            let printed = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(2), "{command:?} {cluster:?}: {printed}");
            assert!(printed.contains("belongs to another cluster"), "{printed}");
        }
    }

    // Any path that leads to the running cluster's directory works.
    std::os::unix::fs::symlink(running.directory.path(), &alias).expect("a link");
    let output = quorate(&["member", "list", "--dir", &alias.to_string_lossy()]);
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(&running.address(3)), "{output:?}");

    // The other cluster only starts to answer while the command is waiting.
    let signal_all = |processes: &[u32], signal| {
        for process in processes {
            kill_process(Pid::from_raw(*process as i32).expect("a PID"), signal).expect("a signal");
        }
    };
    let (processes, output) = (running.processes(), root.path().join("output"));
    signal_all(&processes, Signal::STOP);
    let mut remove = Command::new(QUORATE);
    remove.args(["member", "remove", "3", "--dir", &stopped]);
    remove.stdout(File::create(&output).expect("a file")).stderr(Stdio::piped());
    let remove = remove.spawn().expect("quorate runs");
    wait("the command waits", process::PATIENCE, || {
        fs::read_to_string(&output).ok().filter(|printed| printed.contains("quorate cluster --dir"))
    });
    signal_all(&processes, Signal::CONT);
    let error = remove.wait_with_output().expect("it exits").stderr;
    let error = String::from_utf8_lossy(&error);
    assert!(
        error.contains("belongs to another cluster") && !error.contains("timed out"),
        "{error}"
    );
}

#[test]
fn new_member_cannot_take_the_peer_address_of_a_running_one() {
    let cluster = ClusterCommand::start("operations-same-peer", Stdio::null());
    let (address, timeout) = (cluster.address(1), "--timeout=5");
    for node in 0..REPLICAS {
        let peer = format!("127.0.0.1:{}", cluster.base_port + 100 + node);
        // The leader only knows that a member is running once they are connected.
        wait("all connections", process::PATIENCE, || {
            let polls = quorate_server::admin::at(std::slice::from_ref(&address)).poll_members();
            admin::leader(&polls)?.1.peers.iter().all(|it| it.link.control_up).then_some(())
        });
        let output = quorate(&["member", "add", "5", &peer, "--addr", &address, timeout]);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(printed.contains("is running at the peer address"), "{printed}");
    }
}

#[test]
fn failed_first_start_of_a_cluster_leaves_nothing() {
    let root = Directory::new("operations-failed");
    let directory = root.path().join("new").join("cluster");
    let base_port = free_base_port().to_string();
    let arguments = ["--base-port", &base_port, "--storage-backend", "dax"];
    let (code, printed) = cluster_in(&directory, &arguments);
    assert_eq!(code, Some(2), "{printed}");
    assert_eq!(printed.matches("cannot use the 'dax'").count(), 1, "one reason: {printed}");
    assert!(!root.path().join("new").exists(), "{printed}");
}

#[test]
fn cluster_command_prints_short_lines_and_no_transient_problems() {
    let root = Directory::new("operations-lines");
    let path = root.path().join("output");
    let output = File::create(&path).expect("a file");
    let cluster = ClusterCommand::start("operations-screen", output.into());
    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&path).expect("the output");
        text.lines().map(str::to_owned).collect()
    };
    let shows = |what: &str| lines().iter().any(|line| line.starts_with(what)).then_some(());
    wait("a leader in the output", process::PATIENCE, || shows("ready: 3/3 up"));

    let first = lines();
    assert!(!first.iter().any(|line| line.starts_with("no leader")), "{first:#?}");
    assert!(first.len() <= 11, "{first:#?}");
    // We have no control over the length of the directory's path.
    let long = first.iter().find(|line| line.len() > 80 && !line.starts_with("data in "));
    assert_eq!(long, None, "{first:#?}");

    let reports = (1..=REPLICAS)
        .filter_map(|node| quorate_server::admin::status(&cluster.address(node)).ok());
    let leader = reports.into_iter().find(|report| report.role == RoleName::Leader);
    let process = leader.and_then(|leader| Pid::from_raw(leader.process as i32));
    kill_process(process.expect("a leader"), Signal::KILL).expect("the replica runs");
    wait("the next leader in the output", process::PATIENCE, || shows("ready: 2/3 up"));
    let after = &lines()[first.len()..];
    assert!(after.len() <= 6, "{after:#?}");
}

/// As the first process of a container, a replica ignores signals that it does not handle.
#[test]
fn replica_handles_a_signal_while_its_start_is_blocked() {
    let root = Directory::new("operations-signal");
    let ports = process::Ports::reserve();
    let mut config = process::config(&ports, root.path(), 1, "file");
    let secret = root.path().join("pipe");
    config.replica.secret_file = Some(secret.clone());
    let file = root.path().join("replica.toml");
    fs::write(&file, toml::to_string(&config).expect("a configuration")).expect("a file");
    // The replica opens its ports first, and then blocks while it opens this pipe.
    assert!(Command::new("mkfifo").arg(&secret).status().expect("coreutils").success());

    let mut command = Command::new(QUORATE);
    command.args(["serve", "--config"]).arg(&file);
    let mut child = process::Process::start(command).expect("quorate runs");
    wait("an open port", process::PATIENCE, || TcpStream::connect(ports.client(1)).ok());
    let process = Pid::from_raw(child.id() as i32).expect("a process ID");
    kill_process(process, Signal::TERM).expect("the replica runs");
    let status = wait("its end", process::PATIENCE, || child.exit_status());
    assert_eq!(status.code(), Some(0));
}

#[test]
fn replicas_continue_after_log_rotation() {
    let mut cluster = Cluster::start("operations-rotation", "memory");
    for node in 1..=3 {
        cluster.hang_up(node);
    }
    // If the signal had killed the process, it would be gone before it could answer ten commands.
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        for _ in 0..10 {
            assert!(client.insist("SET key value").is_ok());
        }
        assert!(cluster.ended(node).is_none(), "replica {node} ended");
    }
}

#[test]
fn cluster_command_fails_when_no_replica_is_left() {
    let mut cluster = ClusterCommand::start("operations-none-left", Stdio::null());
    // Otherwise the command would report that no replica has started.
    let has_polled = || (cluster.polls(Duration::from_millis(100)) > 0).then_some(());
    wait("the command has seen the replicas", process::PATIENCE, has_polled);
    for process in cluster.processes() {
        let process = Pid::from_raw(process as i32).expect("a process ID");
        kill_process(process, Signal::KILL).expect("the replica runs");
    }
    let status = wait("its end", process::PATIENCE, || cluster.child.try_wait().expect("a child"));
    assert_eq!(status.code(), Some(1));
}

#[test]
fn a_lost_peer_and_a_lost_leader_are_logged_as_one_warning_each() {
    let mut cluster = Cluster::start("operations-warnings", "memory");
    let leader = cluster.leader();
    let survivor = cluster.follower(&[]);
    cluster.wait("both channels to every peer", || {
        let peers = cluster.report(survivor)?.peers;
        peers.iter().all(|peer| peer.link.control_up && peer.link.data_up).then_some(())
    });
    let start = cluster.replica(survivor).logged().len();
    let other = cluster.follower(&[survivor]);
    cluster.kill(other);
    cluster.kill(leader);

    let warnings = |text: &str| {
        let logged = cluster.replicas[usize::from(survivor) - 1].logged();
        logged[start..].lines().filter(|line| line.contains("WARN") && line.contains(text)).count()
    };
    cluster.wait("the warnings", || {
        (warnings("no leader") > 0 && warnings("lost a connection to a peer") >= 2).then_some(())
    });
    assert_eq!(warnings("lost a connection to a peer"), 2, "{}", cluster.logs());
}
