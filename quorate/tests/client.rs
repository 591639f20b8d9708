//! Tests that remote clients execute commands exactly once despite broken connections and failed
//! leaders, and that they report the right outcome.

#![cfg(feature = "client")]
use quorate::hosting::{RouteError, Router};
use quorate::options::StorageBackend;
use quorate::status::RoleName;
use quorate::{
    BytesMut, Client, ClientOptions, Consistency, Context, Failure, Handle, Reason, Replica,
    StateMachine,
};
use quorate_rig::{loopback_addresses, until_probed};
use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

#[derive(Default)]
struct Sum(i64);

impl StateMachine for Sum {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0 += std::str::from_utf8(command).unwrap().parse::<i64>().unwrap();
        reply.extend_from_slice(self.0.to_string().as_bytes());
    }

    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.0.to_string().as_bytes());
        if query == b"slow" {
            SLOW_QUERIES.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(2_000));
        }
        if query == b"panic" {
            PANICS.fetch_add(1, Ordering::Relaxed);
            // This bypasses the panic hook, which can take seconds to print a backtrace.
            std::panic::resume_unwind(Box::new("a bug"));
        }
    }

    quorate_rig::no_checkpoints!();
}

static PANICS: AtomicU64 = AtomicU64::new(0);
static SLOW_QUERIES: AtomicU64 = AtomicU64::new(0);

fn cluster(count: u16) -> Vec<Replica> {
    let peers = loopback_addresses(count);
    let start = |node| {
        Replica::builder(node)
            .members(&peers)
            .storage_backend(StorageBackend::Memory)
            .clients("127.0.0.1:0")
            .client_threads(3)
            .start(Sum::default())
            .inspect(crate::init)
            .unwrap()
    };
    (1..=count).map(start).collect()
}

fn addresses(replicas: &[Replica]) -> Vec<String> {
    replicas.iter().map(|replica| replica.clients_address().unwrap().to_string()).collect()
}

fn leader_of(replicas: &[Replica]) -> usize {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let leads = |replica: &Replica| replica.status().role == RoleName::Leader;
        if let Some(leader) = replicas.iter().position(leads) {
            return leader;
        }
        assert!(Instant::now() < deadline, "no leader");
        std::thread::yield_now();
    }
}

/// Forwards connections to `target`. While `cutting`, closes each after a number of bytes.
struct Proxy {
    address: SocketAddr,
    connections: Arc<AtomicU64>,
    cuts: Arc<AtomicU64>,
    cutting: Arc<AtomicBool>,
}

impl Proxy {
    fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let cuts = Arc::new(AtomicU64::new(0));
        let cutting = Arc::new(AtomicBool::new(true));
        let counted = Arc::clone(&cuts);
        let active = Arc::clone(&cutting);
        let connections = Arc::new(AtomicU64::new(0));
        let accepted_count = Arc::clone(&connections);
        std::thread::spawn(move || {
            for (index, accepted) in listener.incoming().enumerate() {
                accepted_count.fetch_add(1, Ordering::Relaxed);
                let near = accepted.unwrap();
                let far = TcpStream::connect(target);
                let Ok(far) = far else { continue };
                // Cut some connections in a reply, others in a request.
                let budget = 150 + index * 97 % 900;
                let (up, down) =
                    if index % 2 == 0 { (budget, usize::MAX) } else { (usize::MAX, budget) };
                for (from, into, limit) in [(&near, &far, up), (&far, &near, down)] {
                    let from = from.try_clone().unwrap();
                    let into = into.try_clone().unwrap();
                    let counted = Arc::clone(&counted);
                    let active = Arc::clone(&active);
                    std::thread::spawn(move || pass(from, into, limit, &counted, &active));
                }
            }
        });
        Self { address, connections, cuts, cutting }
    }
}

fn pass(
    mut from: TcpStream,
    mut into: TcpStream,
    limit: usize,
    cuts: &AtomicU64,
    active: &AtomicBool,
) {
    let (mut buffer, mut passed) = ([0; 4096], 0);
    while let Ok(count) = from.read(&mut buffer) {
        if count == 0 {
            break;
        }
        if active.load(Ordering::Relaxed) && passed + count > limit {
            let _ = into.write_all(&buffer[..limit - passed]);
            cuts.fetch_add(1, Ordering::Relaxed);
            break;
        }
        passed = passed.saturating_add(count);
        if into.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = into.shutdown(Shutdown::Both);
}

// Rule S9.
#[test]
fn commands_are_executed_once_while_connections_break() {
    let replicas = cluster(3);
    let proxies: Vec<_> =
        replicas.iter().map(|replica| Proxy::to(replica.clients_address().unwrap())).collect();
    let mut options = ClientOptions::new(proxies.iter().map(|proxy| proxy.address.to_string()));
    options.response_timeout = Duration::from_millis(500);
    options.timeout = Duration::from_secs(60);
    let client = Client::with_options(options).unwrap();

    let mut expected = 0;
    let cuts = || proxies.iter().map(|proxy| proxy.cuts.load(Ordering::Relaxed)).sum::<u64>();
    let duplicates = || {
        replicas.iter().map(|replica| replica.status().counters.commands_deduplicated).sum::<u64>()
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut round = 0;
    while cuts() < 20 || duplicates() == 0 {
        assert!(Instant::now() < deadline, "{} cuts, {} duplicates", cuts(), duplicates());
        round += 1;
        let count = 1 + round % 40;
        let pending: Vec<_> = (0..count).map(|_| client.propose(b"1")).collect();
        for one in pending {
            expected += 1;
            // Every attempt returns the outcome of the first execution.
            assert_eq!(one.wait().unwrap(), expected.to_string());
        }
    }

    proxies.iter().for_each(|proxy| proxy.cutting.store(false, Ordering::Relaxed));
    let read = client.query(b"", Consistency::Linearizable).wait().unwrap();
    assert_eq!(read, expected.to_string());
}

#[test]
fn client_without_the_leaders_address_does_not_reconnect_all_the_time() {
    let replicas = cluster(3);
    let follower = (leader_of(&replicas) + 1) % 3;
    let proxy = Proxy::to(replicas[follower].clients_address().unwrap());
    proxy.cutting.store(false, Ordering::Relaxed);

    // The leader could be at the second address, where no replica listens.
    let start = Instant::now();
    let client = Client::connect([proxy.address.to_string(), "127.0.0.1:1".into()]).unwrap();
    assert_eq!(client.propose(b"1").wait().unwrap(), "1");
    std::thread::sleep(Duration::from_millis(900));
    let connections = proxy.connections.load(Ordering::Relaxed);
    // One at the start, and one after each attempt to reach the leader, once per second.
    let limit = 3 + start.elapsed().as_secs();
    assert!(connections <= limit, "{connections} connections, expected at most {limit}");
}

// Rule S16.
#[test]
fn a_replica_that_has_replied_says_that_it_serves() {
    let replicas = cluster(1);
    let handle = replicas[0].handle();
    // The first reply can reach this thread before the loop iteration that sent it has finished.
    for _ in 0..2 {
        handle.propose(b"1").wait().unwrap();
    }
    assert_eq!(handle.availability(), quorate::status::Availability::Serving);
    assert_eq!(handle.leader(), Some(quorate::NodeId(1)));
}

#[test]
fn commands_in_flight_survive_a_leader_failure() {
    let mut replicas = cluster(3);
    let client = Client::connect(addresses(&replicas)).unwrap();
    assert_eq!(client.propose(b"1").wait().unwrap(), "1");
    let pending: Vec<_> = (0..500).map(|_| client.propose(b"1")).collect();
    replicas.remove(leader_of(&replicas)).stop();
    for (number, one) in (2..).zip(pending) {
        assert_eq!(one.wait().unwrap(), number.to_string());
    }
    assert_eq!(client.query(b"", Consistency::Linearizable).wait().unwrap(), "501");
}

// Rule R15.
#[test]
fn a_query_that_panics_fails_alone_and_is_not_repeated() {
    let replicas = cluster(3);
    let client = Client::connect(addresses(&replicas)).unwrap();
    assert_eq!(client.propose(b"1").wait().unwrap(), "1");

    let outcome = client.query(b"panic", Consistency::Linearizable).wait();
    let reason = Reason::QueryFailed("the state machine panicked: a bug".into());
    assert_eq!(outcome, Err(Failure::Rejected(reason)));
    for (sum, replica) in (2..).zip(&replicas) {
        assert_eq!(replica.handle().propose(b"1").wait().unwrap(), sum.to_string());
    }
    // A query that is in flight is sent again if the client changes to the leader.
    assert!(PANICS.load(Ordering::Relaxed) <= 2);
}

// Rule R15.
#[test]
fn a_slow_query_runs_once_and_one_whose_caller_has_gone_not_at_all() {
    let replicas = cluster(1);
    let client = Client::connect(addresses(&replicas)).unwrap();
    assert_eq!(client.propose(b"1").wait().unwrap(), "1");

    // It takes longer than the client waits for a silent replica.
    let slow = client.query(b"slow", Consistency::Stale);
    while SLOW_QUERIES.load(Ordering::Relaxed) == 0 {
        std::thread::yield_now();
    }
    let unwanted = client.query(b"slow", Consistency::Stale);
    std::thread::sleep(Duration::from_millis(100));
    drop(unwanted);
    assert_eq!(slow.wait().unwrap(), "1");
    assert_eq!(client.query(b"", Consistency::Stale).wait().unwrap(), "1");
    assert_eq!(SLOW_QUERIES.load(Ordering::Relaxed), 1);
}

#[test]
fn unsent_requests_are_rejected_and_commands_without_a_quorum_are_unknown() {
    let mut replicas = cluster(3);
    let all = addresses(&replicas);
    let quick = |at: Vec<String>| {
        let timeout = Duration::from_millis(800);
        let mut options = ClientOptions::new(at);
        options.timeout = timeout;
        Client::with_options(options).unwrap()
    };
    // The first election can take longer than the timeout of these clients.
    replicas[0].handle().propose(b"1").wait().unwrap();
    let client = quick(all);
    client.propose(b"1").wait().unwrap();
    let leader = replicas.remove(leader_of(&replicas));

    // The leader is alone and has not noticed it yet, so it accepts the command.
    let alone = quick(vec![leader.clients_address().unwrap().to_string()]);
    alone.propose(b"1").wait().unwrap();
    replicas.into_iter().for_each(Replica::stop);
    let outcome = alone.propose(b"1").wait();
    assert!(matches!(outcome, Err(Failure::Unknown(_))), "{outcome:?}");
    drop(leader);

    let unreachable = quick(vec!["127.0.0.1:1".into()]);
    let outcome = unreachable.propose(b"1").wait();
    assert!(matches!(outcome, Err(Failure::Rejected(_))), "{outcome:?}");
    let outcome = unreachable.query(b"", Consistency::Linearizable).wait();
    assert!(matches!(outcome, Err(Failure::Rejected(_))), "{outcome:?}");
}

#[test]
fn client_completes_its_requests_when_dropped_and_other_protocols_are_disconnected() {
    let replicas = cluster(1);
    let at = replicas[0].clients_address().unwrap();
    let client = Client::connect([at.to_string()]).unwrap();
    let clone = client.clone();
    assert_eq!(client.propose(b"2").wait().unwrap(), "2");
    let last = clone.propose(b"3");
    drop((client, clone));
    assert_eq!(last.wait().unwrap(), "5", "a dropped client completes its requests");

    let mut http_client = TcpStream::connect(at).unwrap();
    http_client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    http_client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    assert!(matches!(http_client.read(&mut [0; 16]), Ok(0) | Err(_)));
}

/// Reports the thread that serves each connection.
struct ThreadProbe(Handle, Sender<ThreadId>);

impl Router for ThreadProbe {
    fn route(&self, _: Option<u16>) -> Result<Handle, RouteError> {
        self.1.send(std::thread::current().id()).unwrap();
        Ok(self.0.clone())
    }
}

fn port_builder(threads: usize) -> quorate::Builder {
    Replica::builder(1).clients("127.0.0.1:0").client_threads(threads)
}

#[test]
fn connections_spread_over_threads() {
    let replicas = cluster(1);
    // A client that arrives earlier would have to connect again.
    replicas[0].ready().wait().unwrap();
    let (report, reports) = channel();
    let probe = ThreadProbe(replicas[0].handle(), report);
    let port = port_builder(4).listen_for_clients(probe, false).unwrap().unwrap();
    let clients = [(); 8].map(|()| Client::connect([port.address().to_string()]).unwrap());
    for client in &clients {
        client.propose(b"1").wait().unwrap();
    }

    let mut connections = HashMap::<ThreadId, usize>::new();
    for thread in reports.try_iter() {
        *connections.entry(thread).or_default() += 1;
    }
    assert_eq!(Vec::from_iter(connections.into_values()), [2; 4]);

    drop(port);
    // A client may have reconnected while the port was closing.
    reports.try_iter().for_each(drop);
    assert_eq!(reports.try_recv(), Err(TryRecvError::Disconnected), "a thread is still running");
}

#[test]
fn excessive_thread_count_is_refused() {
    let error = port_builder(257).listen_for_clients(cluster(1)[0].handle(), false).unwrap_err();
    assert!(error.to_string().contains("at most 256"), "{error}");
}

#[test]
fn vanished_clients_are_probed() {
    let replicas = cluster(1);
    let address = replicas[0].clients_address().unwrap();
    let client = TcpStream::connect(address).unwrap();
    until_probed(client.local_addr().unwrap(), address);
}

#[test]
fn client_port_beyond_loopback_needs_a_secret() {
    let builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    let error = builder.clients("0.0.0.0:0").start(Sum::default()).unwrap_err();
    assert!(error.to_string().contains("`Builder::client_secret`"), "{error}");
}

/// Settings that trust the test CA, and present this certificate of the transport's tests.
#[cfg(feature = "tls")]
fn tls_config(name: Option<&str>) -> quorate::tls::TlsConfig {
    use quorate::tls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
    use quorate::tls::rustls::{self, ClientConfig, ServerConfig, server::WebPkiClientVerifier};

    let path = |name: &str, extension| {
        let root = env!("CARGO_MANIFEST_DIR");
        format!("{root}/../transport-tcp/src/tests/certificates/{name}.{extension}")
    };
    let chain = |name| vec![CertificateDer::from_pem_file(path(name, "crt")).unwrap()];
    let key = |name| PrivateKeyDer::from_pem_file(path(name, "key")).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(chain("ca"));

    let provider = quorate::tls::provider();
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let client = client.with_safe_default_protocol_versions().unwrap();
    let client = client.with_root_certificates(roots.clone());
    let client = match name {
        Some(name) => client.with_client_auth_cert(chain(name), key(name)).unwrap(),
        None => client.with_no_client_auth(),
    };
    // The port must refuse an anonymous client even where its settings would accept one.
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let verifier = verifier.allow_unauthenticated().build().unwrap();
    let server = ServerConfig::builder_with_provider(provider);
    let server = server.with_safe_default_protocol_versions().unwrap();
    let server = server.with_client_cert_verifier(verifier);
    let server = server.with_single_cert(chain("replica"), key("replica")).unwrap();
    quorate::tls::TlsConfig { client: client.into(), server: server.into() }
}

#[test]
#[cfg(feature = "tls")]
fn client_port_with_tls_demands_a_certificate_of_its_authority() {
    let config = tls_config(Some("replica"));
    let builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    let builder = builder.tls(quorate::tls::Tls::new(move || config.clone()));
    let replica =
        [builder.clients("127.0.0.1:0").start(Sum::default()).inspect(crate::init).unwrap()];
    let add = |tls: Option<quorate::tls::TlsConfig>, timeout| {
        let mut options = ClientOptions::new(addresses(&replica));
        options.tls = tls.map(|config| config.client);
        options.timeout = timeout;
        Client::with_options(options).unwrap().propose(b"1").wait()
    };

    assert_eq!(&add(Some(tls_config(Some("replica"))), quorate_rig::TIMEOUT).unwrap()[..], b"1");
    for tls in [None, Some(tls_config(None)), Some(tls_config(Some("other")))] {
        assert!(add(tls, Duration::from_millis(500)).is_err());
    }
    assert_eq!(&add(Some(tls_config(Some("replica"))), quorate_rig::TIMEOUT).unwrap()[..], b"2");
}

#[test]
fn a_connected_client_follows_changes_of_the_limit() {
    let replica = cluster(1);
    let client = Client::connect(addresses(&replica)).unwrap();
    let propose = |length| client.propose(&vec![b'0'; length]).wait();
    propose(2_000).unwrap();

    replica[0].handle().set_command_bytes_max(1_000).wait().unwrap();
    let outcome = propose(2_000);
    assert!(matches!(outcome, Err(Failure::Rejected(Reason::TooLarge { .. }))), "{outcome:?}");
    propose(10).unwrap();

    // The client sends no request, so the replica has to notify it.
    replica[0].handle().set_command_bytes_max(3_000).wait().unwrap();
    quorate_rig::until("the higher limit", || propose(2_000).is_ok());
}

#[test]
fn oversized_requests_before_the_first_connection_do_not_block_the_client() {
    let replica = cluster(1);
    let limit = replica[0].handle().command_bytes_max();
    let zero = |length| vec![b'0'; length];
    let oversized = zero(limit + 100);
    // Clients that start at this address queue their requests before they get a welcome.
    let gate = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [gate.local_addr().unwrap().to_string(), addresses(&replica).remove(0)];
    let clients = [(); 8].map(|()| Client::connect(addresses.clone()).unwrap());
    let requests = clients
        .each_ref()
        .map(|client| [client.propose(&oversized), client.query(&oversized, Consistency::Stale)]);
    drop(gate);

    for request in requests.into_iter().flatten() {
        let outcome = request.wait();
        assert!(matches!(outcome, Err(Failure::Rejected(Reason::TooLarge { .. }))), "{outcome:?}");
    }
    // This is the largest possible command, because the length prefix uses four bytes.
    assert_eq!(clients[0].propose(&zero(limit - 4)).wait().unwrap(), "0");
}

#[test]
fn idle_unauthenticated_connections_evict_each_other_but_not_clients() {
    let replica = cluster(1);
    let connect = |_| TcpStream::connect(replica[0].clients_address().unwrap()).unwrap();
    let mut pending_logins: Vec<TcpStream> = (0..300).map(connect).collect();
    pending_logins[0].set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    assert_eq!(pending_logins[0].read(&mut [0]).unwrap(), 0);
    assert_eq!(Client::connect(addresses(&replica)).unwrap().propose(b"1").wait().unwrap(), "1");
}

#[cfg(feature = "shm")]
#[test]
#[ignore = "slow"]
fn commands_over_shared_memory_apply_once_across_the_upgrade_and_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shm");
    let secret = "a secret of at least thirty-two bytes";
    let peers = loopback_addresses(3);
    let start = |node| {
        let builder =
            Replica::builder(node).members(&peers).storage_backend(StorageBackend::Memory);
        builder
            .shared_memory(&file)
            .client_secret(secret)
            .clients("127.0.0.1:0")
            .client_threads(3)
            .start(Sum::default())
            .inspect(crate::init)
    };
    let mut replicas: Vec<_> = (1..=3).map(|node| start(node).unwrap()).collect();
    let connect = |replicas: &[Replica], secret: Option<&str>| {
        let mut options = ClientOptions::new(addresses(replicas));
        options.network = quorate::client::ClientNetwork::SharedMemory(file.clone());
        options.secret = secret.map(quorate::Secret::new);
        options.timeout = Duration::from_secs(60);
        Client::with_options(options).unwrap()
    };

    // Every fourth command is longer than the buffer of a stream.
    let long = format!("{}1", "0".repeat(200_000));
    let client = connect(&replicas, Some(secret));
    let mut sum = 0;
    for stops_leader in [false, true] {
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut rounds_over_shm = 0;
        while rounds_over_shm < 10 {
            let pending = ["1", "1", &long, "1"].map(|command| client.propose(command.as_bytes()));
            if stops_leader && replicas.len() == 3 {
                replicas.remove(leader_of(&replicas)).stop();
            }
            for reply in pending {
                sum += 1;
                assert_eq!(reply.wait().unwrap(), sum.to_string());
            }
            rounds_over_shm += u32::from(client.transport() == Some("shm"));
            assert!(Instant::now() < deadline, "still over {:?}", client.transport());
        }
    }

    let over_tcp = cluster(1);
    let client = connect(&over_tcp, None);
    assert_eq!(client.propose(b"1").wait().unwrap(), "1");
    assert_eq!(client.transport(), Some("tcp"));
}

#[test]
fn async_caller_that_stops_polling_holds_up_nobody() {
    let replicas = cluster(1);
    let client = Client::connect([replicas[0].clients_address().unwrap().to_string()]).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for round in 0..5 {
        // After this many waits, a lone caller serves the connection by itself.
        for _ in 0..100 {
            runtime.block_on(client.propose(b"0")).unwrap();
        }
        let mut stalled = Box::pin(client.propose(b"1"));
        let _ =
            stalled.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
        assert_eq!(client.propose(b"0").wait().unwrap(), (round + 1).to_string());
    }
}
