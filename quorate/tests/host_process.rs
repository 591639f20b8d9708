//! Tests the library inside a process that pins its threads, forks, changes its directory, or
//! reaches its limits.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use parking_lot::Mutex;
use quorate::StartError;
use quorate::options::StorageBackend;
use quorate::repair::Skip;
use quorate::{Builder, BytesMut, CheckpointView, Client, Context, Replica, StateMachine};
use quorate_rig::machines::Counter;
use quorate_rig::{TIMEOUT, init, loopback_addresses};
use quorate_shards::Host;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, Uid, sched_getaffinity, sched_setaffinity, set_thread_uid};
use std::env::set_current_dir;
use std::fs;
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};

/// The tests share the process's working directory and descriptors, so they run one at a time.
static PROCESS: Mutex<()> = Mutex::new(());

fn alone(directory: impl AsRef<Path>) -> Builder {
    let builder = Replica::builder(1).members(["127.0.0.1:0"]).directory(directory.as_ref());
    builder.storage_backend(StorageBackend::Emulated).segment_bytes(64 << 10)
}

/// Reports the CPUs of the threads that apply commands and restore checkpoints.
struct CpuProbe(Sender<CpuSet>);

impl StateMachine for CpuProbe {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.0.send(sched_getaffinity(None).unwrap()).unwrap();
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn Read, _: u32) -> io::Result<()> {
        self.0.send(sched_getaffinity(None).unwrap()).unwrap();
        Ok(())
    }
}

/// Pins the current thread to the `index`th CPU of the process, or to the last one.
fn pin_to(index: usize) -> CpuSet {
    let allowed = sched_getaffinity(Some(getpid())).unwrap();
    let cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let mut only = CpuSet::new();
    only.set(cpus.take(index + 1).last().unwrap());
    sched_setaffinity(None, &only).unwrap();
    only
}

#[test]
fn shards_inherit_host_cpus() {
    let _process = PROCESS.lock();
    let home = tempfile::tempdir().unwrap();
    let (report, reports) = channel();
    let run = move || {
        // The second run restores a checkpoint, on a thread that `open` starts.
        let mut expected = CpuSet::new();
        for _ in 0..2 {
            expected = pin_to(0);
            let host = Host::start(alone(home.path())).unwrap();
            pin_to(1);
            let shard = host.open(0, CpuProbe(report.clone())).unwrap();
            init(&shard);
            shard.propose(b"").wait().unwrap();
            shard.checkpoint().wait().unwrap();
        }
        expected
    };
    let expected = std::thread::spawn(run).join().unwrap();
    assert_eq!(reports.try_iter().collect::<Vec<_>>(), [expected; 3]);
}

/// Duplicates every socket of this process, as fork(2) does.
fn inherit_sockets() -> Vec<OwnedFd> {
    let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let entries: Vec<_> = fs::read_dir("/proc/self/fd").unwrap().map(Result::unwrap).collect();
    let mut sockets = Vec::new();
    for entry in entries {
        let target = fs::read_link(entry.path()).unwrap_or_default();
        if target.to_string_lossy().starts_with("socket:") {
            let number = entry.file_name().to_string_lossy().parse().unwrap();
            sockets.extend(pidfd_getfd(&process, number, PidfdGetfdFlags::empty()));
        }
    }
    assert!(!sockets.is_empty(), "pidfd_getfd(2) is not permitted");
    sockets
}

#[test]
#[ignore = "needs pidfd_getfd"]
fn restart_despite_forked_child() {
    let _process = PROCESS.lock();
    let addresses = loopback_addresses(6);
    let (members, client_ports) = addresses.split_at(3);
    let start = |node: u16| {
        let builder = Replica::builder(node).members(members);
        let builder = builder.clients(&client_ports[usize::from(node) - 1]);
        builder.storage_backend(StorageBackend::Memory).start(Counter::default()).unwrap()
    };
    let [first, _second, third] = [1, 2, 3].map(start);
    init(&first.handle());
    third.ready().wait().unwrap();
    let mut connection = TcpStream::connect(&client_ports[2]).unwrap();
    // The port accepts connections in order, so this proves that it has accepted the one above.
    Client::connect([&client_ports[2]]).unwrap().propose(b"+").wait().unwrap();

    let _child = inherit_sockets();
    third.stop();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection.read_to_end(&mut Vec::new()).unwrap();
    start(3).handle().with_timeout(TIMEOUT).ready().wait().unwrap();
}

#[test]
fn relative_directories_survive_chdir() {
    let _process = PROCESS.lock();
    let [home, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    set_current_dir(&home).unwrap();
    let replica = alone("replica").start(Counter::default()).unwrap();
    let host = Host::start(alone("host")).unwrap();

    set_current_dir(&elsewhere).unwrap();
    for handle in [replica.handle(), host.open(0, Counter::default()).unwrap()] {
        init(&handle);
        // Enough for several new segments.
        for _ in 0..10 {
            handle.propose(&[0; 30 << 10]).wait().unwrap();
        }
    }

    let last = replica.handle().applied_slot().0;
    replica.stop();
    set_current_dir(&home).unwrap();
    let plan = |slot| Skip::plan(Path::new("replica"), quorate::Slot(slot)).ok();
    let skip = (1..=last).rev().find_map(plan).unwrap();
    set_current_dir(&elsewhere).unwrap();
    skip.carry_out().unwrap();

    assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 0);
    set_current_dir("/").unwrap();
}

#[test]
fn full_client_port_names_its_limit() {
    let _process = PROCESS.lock();
    let directory = tempfile::tempdir().unwrap();
    let builder = alone(directory.path()).clients("127.0.0.1:0");
    let replica = builder.client_secret("the secret of the clients").start(Counter::default());
    let replica = replica.inspect(|it| init(&it.handle())).unwrap();

    // With this limit, clients may only use the descriptors below 128.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(256), ..limit }).unwrap();
    let files = std::iter::repeat_with(|| fs::File::open("/dev/null").unwrap());
    let files: Vec<_> = files.take_while(|file| file.as_raw_fd() < 128).collect();
    let mut options = quorate::ClientOptions::new([replica.clients_address().unwrap().to_string()]);
    options.secret = Some("the secret of the clients".into());
    let client = Client::with_options(options).unwrap();
    quorate_rig::until("the client's error", || {
        let outcome = client.with_timeout(TIMEOUT / 100).propose(b"add").wait();
        outcome.unwrap_err().to_string().contains("its limit on open files")
    });
    quorate_rig::until("the problem", || {
        replica.status().unhealthy_reason().contains("its limit on open files")
    });
    assert!(!replica.metrics().contains("quorate_client_connections_rejected_total 0"));

    drop(files);
    setrlimit(Resource::Nofile, limit).unwrap();
    client.with_timeout(TIMEOUT).propose(b"add").wait().unwrap();
    quorate_rig::until("the end of the problem", || replica.status().problem.is_none());
}

/// Starts a replica with a peer, client, admin and monitoring port, in async code.
fn start_with_ports(directory: &Path, addresses: &[String]) -> Result<Replica, StartError> {
    let builder = alone(directory).storage_backend(StorageBackend::File).members(&addresses[..1]);
    let builder = builder.clients(&addresses[1]).client_threads(2);
    let builder = builder.admin(&addresses[2], "the secret of the operators");
    builder.monitoring(&addresses[3]).start(Counter::default())
}

/// Runs `test` in a runtime, where tokio panics if another runtime is dropped.
fn in_runtime(test: impl FnOnce()) {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async { test() });
}

#[test]
fn taken_port_fails_the_start() {
    let _process = PROCESS.lock();
    let (directory, addresses) = (tempfile::tempdir().unwrap(), loopback_addresses(4));
    in_runtime(|| {
        for address in &addresses {
            let _taken = TcpListener::bind(address).unwrap();
            let error = start_with_ports(directory.path(), &addresses).unwrap_err().to_string();
            assert!(error.contains(address), "{error}");
        }
        // This fails after the admin port was opened.
        let error = start_with_ports("/dev/null".as_ref(), &addresses).unwrap_err();
        assert!(matches!(error, StartError::Log(_)), "{error}");
        start_with_ports(directory.path(), &addresses).unwrap();
    });
}

/// Raises the limit on `resource` one by one until a replica and a client start. Each attempt needs
/// the ports and the directory that the one before it must have released.
fn start_within_limit(resource: Resource, cause: &str) {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), loopback_addresses(4));
    let limit = getrlimit(resource);
    let start = || -> anyhow::Result<()> {
        let replica = start_with_ports(directory.path(), &addresses)?;
        Ok(Client::local(&replica.handle()).map(drop)?)
    };
    in_runtime(|| {
        for current in 1.. {
            setrlimit(resource, Rlimit { current: Some(current), ..limit }).unwrap();
            let started = start();
            setrlimit(resource, limit).unwrap();
            match started {
                Ok(()) => return assert!(current > 1, "the limit has no effect"),
                Err(error) => assert!(format!("{error:#}").contains(cause), "{current}: {error:#}"),
            }
        }
    });
}

#[test]
fn lack_of_descriptors_fails_the_start() {
    let _process = PROCESS.lock();
    // Tokio's signal driver panics if it cannot create its pipe, which it does once per process.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build());
    start_within_limit(Resource::Nofile, "(os error 24)");
}

#[test]
#[ignore = "needs root"]
fn lack_of_threads_fails_the_start() {
    let _process = PROCESS.lock();
    // The limit counts all threads of a user, and doesn't apply to root.
    let as_new_user = || match set_thread_uid(Uid::from_raw(1 << 30 | std::process::id())) {
        Ok(()) => start_within_limit(Resource::Nproc, "(os error 11)"),
        Err(_) => quorate_support::skip("needs root"),
    };
    std::thread::spawn(as_new_user).join().unwrap();
}
