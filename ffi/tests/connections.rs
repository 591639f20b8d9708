//! Tests the connection manager on the shared memory device.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate_ffi::memory::SharedMemory;
use quorate_ffi::shm;
use quorate_ffi::verbs::{
    Access, CompletionQueue, ConnectOptions, ConnectRequest, Connection, ConnectionEvent,
    InlineWrite, Library, Listener, NewQueuePair, PRIVATE_DATA_BYTES_MAX, ProtectionDomain,
    QueueDepths, QueuePair, Remote, VerbsError,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const DEPTHS: QueueDepths = QueueDepths { sends: 8, receives: 4, pieces: 1, inline_bytes: 64 };
const PATIENCE: Duration = Duration::from_secs(60);
const LISTENER: &str = "QUORATE_LISTENER";
const USER: &str = "QUORATE_USER";

struct End {
    library: Library,
    domain: ProtectionDomain,
    queue: CompletionQueue,
}

impl End {
    fn new() -> Self {
        let name = format!("connections-{}", shm::FORMAT);
        let library = shm::library(&PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name)).unwrap();
        let device = library.open("shm0").unwrap();
        let queue = device.completion_queue(16, None).unwrap();
        Self { library, domain: device.protection_domain().unwrap(), queue }
    }

    fn pair(&self) -> NewQueuePair {
        self.domain.queue_pair(&self.queue, DEPTHS).unwrap()
    }

    fn listen(&self, address: &str) -> Listener {
        self.library.listen(address.parse().unwrap()).unwrap()
    }

    fn dial(
        &self,
        to: SocketAddr,
        data: &[u8],
        timeout: Duration,
    ) -> Result<(QueuePair, Connection), VerbsError> {
        let deadline = Instant::now() + timeout;
        let route = self.library.resolve(None, to, ConnectOptions::default(), deadline)?;
        let pair = route.init(self.pair())?;
        route.connect(pair, data, deadline)
    }

    fn accept(&self, request: ConnectRequest, data: &[u8]) -> (QueuePair, Connection) {
        let pair = request.init(self.pair()).unwrap();
        request.accept(pair, data, ConnectOptions::default()).unwrap()
    }
}

fn is_readable(source: &impl AsFd, timeout: Duration) -> bool {
    let timeout = Timespec::try_from(timeout).unwrap();
    poll(&mut [PollFd::new(source, PollFlags::IN)], Some(&timeout)).unwrap() == 1
}

fn next_request(listener: &mut Listener) -> ConnectRequest {
    loop {
        assert!(is_readable(listener, PATIENCE), "no request");
        if let Some(request) = listener.next_request().unwrap() {
            return request;
        }
    }
}

fn next_event(connection: &mut Connection) -> ConnectionEvent {
    assert!(is_readable(connection, PATIENCE), "no event");
    connection.next_event().unwrap()
}

fn kind<T: std::fmt::Debug>(result: Result<T, VerbsError>) -> ErrorKind {
    match result {
        Err(VerbsError::Connect { source, .. }) => source.kind(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_connection_carries_private_data_and_writes_until_it_is_dropped() {
    let end = End::new();
    let mut listener = end.listen("0.0.0.0:0");
    assert_eq!(listener.device_name(), None);
    let to = SocketAddr::new([127, 0, 0, 9].into(), listener.local_addr().port());
    let dialer = std::thread::spawn(move || End::new().dial(to, b"request", PATIENCE).unwrap());

    let request = next_request(&mut listener);
    assert!(request.private_data().starts_with(b"request\0"));
    assert_eq!(request.device_name(), "shm0");
    let (_pair, mut accepted) = end.accept(request, b"reply");
    let (mut pair, dialed) = dialer.join().unwrap();
    assert!(dialed.private_data().starts_with(b"reply\0"));
    assert_eq!((accepted.local_addr(), accepted.peer_addr()), (to, dialed.local_addr()));
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Established);
    assert!(!is_readable(&listener, Duration::ZERO) && !is_readable(&dialed, Duration::ZERO));

    let memory = SharedMemory::new(4096).unwrap();
    let region = end.domain.register(&memory, Access::RemoteWrite).unwrap();
    let to = Remote { address: memory.address(), key: region.remote_key() };
    let data = &7u64.to_le_bytes();
    pair.write_inline(InlineWrite { id: 1, to, data, immediate: None, is_signaled: false })
        .unwrap();
    assert_eq!(memory.load(0), 7);

    drop(dialed);
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Disconnected);
    assert!(accepted.next_event().is_none() && !is_readable(&accepted, Duration::ZERO));
}

#[test]
fn a_rejected_request_and_a_missing_listener_are_refused() {
    let end = End::new();
    let mut listener = end.listen("[::1]:0");
    let to = listener.local_addr();
    assert_eq!(kind(end.library.listen(to)), ErrorKind::AddrInUse);

    let dialer = std::thread::spawn(move || kind(End::new().dial(to, &[], PATIENCE)));
    next_request(&mut listener).reject();
    assert_eq!(dialer.join().unwrap(), ErrorKind::ConnectionRefused);

    drop(listener);
    assert_eq!(kind(end.dial(to, &[], PATIENCE)), ErrorKind::ConnectionRefused);
}

#[test]
fn a_request_without_an_answer_times_out() {
    let end = End::new();
    let listener = end.listen("127.0.0.1:0");
    let result = end.dial(listener.local_addr(), &[], Duration::from_millis(10));
    assert_eq!(kind(result), ErrorKind::TimedOut);
}

#[test]
fn private_data_beyond_the_limit_is_refused() {
    let end = End::new();
    let listener = end.listen("127.0.0.1:0");
    let result = end.dial(listener.local_addr(), &[1; PRIVATE_DATA_BYTES_MAX + 1], Duration::ZERO);
    assert_eq!(kind(result), ErrorKind::InvalidInput);
}

#[test]
fn a_request_outlives_its_listener() {
    let end = End::new();
    let mut listener = end.listen("127.0.0.1:0");
    let to = listener.local_addr();
    let dialer = std::thread::spawn(move || End::new().dial(to, &[], PATIENCE).unwrap());
    let request = next_request(&mut listener);
    drop(listener);

    let (_pair, mut accepted) = end.accept(request, &[]);
    let (_pair, mut dialed) = dialer.join().unwrap();
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Established);
    accepted.disconnect();
    assert_eq!(next_event(&mut dialed), ConnectionEvent::Disconnected);
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Disconnected);
}

/// The child process, which dials and then stays connected until its stdin is closed.
#[test]
#[ignore = "the process that the other tests of this file start"]
fn dialer() {
    let end = End::new();
    let to = std::env::var(LISTENER).unwrap().parse().unwrap();
    if let Ok(user) = std::env::var(USER) {
        // SAFETY: `seteuid` has no requirements.
        assert_eq!(unsafe { libc::seteuid(user.parse().unwrap()) }, 0);
        assert_eq!(kind(end.dial(to, &[], PATIENCE)), ErrorKind::ConnectionRefused);
        return;
    }
    let _connected = end.dial(to, &[], PATIENCE).unwrap();
    std::io::stdin().lines().for_each(drop);
}

fn start_dialer(listener: &Listener, user: Option<&str>) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "dialer"]).stdin(Stdio::piped()).stdout(Stdio::null());
    command.env(LISTENER, listener.local_addr().to_string()).envs(user.map(|user| (USER, user)));
    command.spawn().unwrap()
}

#[test]
fn the_death_of_a_process_is_a_disconnect() {
    let end = End::new();
    let mut listener = end.listen("127.0.0.1:0");
    let mut child = start_dialer(&listener, None);
    let (_pair, mut accepted) = end.accept(next_request(&mut listener), &[]);
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Established);
    assert_eq!(accepted.next_event(), None);

    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(next_event(&mut accepted), ConnectionEvent::Disconnected);
}

#[test]
#[ignore = "needs root"]
fn a_process_of_another_user_is_rejected() {
    if !rustix::process::geteuid().is_root() {
        quorate_support::skip("only root can start a process of another user");
        return;
    }
    let mut listener = End::new().listen("127.0.0.1:0");
    assert!(start_dialer(&listener, Some("65534")).wait().unwrap().success());
    assert!(listener.next_request().unwrap().is_none());
}
