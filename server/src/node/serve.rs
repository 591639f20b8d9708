//! `quorate serve`: runs one replica with its Redis front end.

use crate::node::backend::ReplicaBackend;
use crate::node::drift::Drift;
use crate::node::health::{Checked, Health};
use crate::node::listen_error;
use anyhow::{Context, Result, bail};
use quorate::config::{ReplicaConfig, read_secret};
use quorate::sockets::{self, Listener};
use quorate::tls::TlsFiles;
use quorate::{Builder, BytesMut, HostPort, NodeId, Replica, Secret, random};
use quorate_cli::config::permissions;
use quorate_cli::config::{CONNECTIONS_MAX, ClientConfig, Config, memory};
use quorate_machine::KvMachine;
use quorate_resp::pubsub::{self, Broker, Publisher};
use quorate_resp::users::Users;
use quorate_resp::{self as resp, EventLoop};
use quorate_store::{Command, Limits};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

/// With at least this many CPUs, client threads do all client I/O by default. That takes load off
/// the replica's thread but uses about a third more CPU time in total, so it only pays off with
/// spare cores.
const LARGE_HOST_CPUS: usize = 4;
/// Descriptors that the replica itself has open, such as its log segments and links. They have low
/// numbers, so they come out of the clients' share.
const OWN_DESCRIPTORS: u64 = 64;
/// How long after a signal the replica waits for a running command. Draining the clients may take
/// the first five seconds, and container runtimes kill the process after ten.
const STOP_TIMEOUT: Duration = Duration::from_secs(7);

/// Runs a replica until it gets a signal, its standard input closes (with `stop_with_stdin`), or it
/// panics.
///
/// # Errors
/// If the replica cannot start, or its thread panics. The message says what to do.
pub fn serve(config: &Config, stop_with_stdin: bool) -> Result<()> {
    check_exposure(config)?;
    // A bad file mode is not worth an outage, so we only warn here.
    if let Err(error) = permissions::check_keys_are_private(config) {
        tracing::warn!("{error}");
    }
    permissions::warn_about_open_credentials(config);
    raise_descriptor_limit();
    let mut config = config.clone();
    config.limits.process_memory_bytes.get_or_insert_with(|| memory::available_bytes(1));

    // This honours the CPU affinity and the cgroup's CPU quota.
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = ClientThreads::choose(config.client.threads, cpus);
    let ClientThreads { count, uses_replica_thread } = threads;
    tracing::info!(cpus, count, uses_replica_thread, "starting the client threads");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(count)
        .thread_name("quorate-client")
        .on_thread_start(quorate_ffi::thread::avoid_dedicated_cores)
        .enable_all()
        .build()
        .context(
            "cannot start the client threads (check the limits on threads and open files with \
             `ulimit -a`)",
        )?;
    let ran = runtime.block_on(run(&config, threads, stop_with_stdin));
    // A thread may still read from standard input.
    runtime.shutdown_background();
    ran
}

/// Which threads serve client connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ClientThreads {
    count: usize,
    /// Whether busy connections move to the replica's thread, which saves two thread switches per
    /// request but limits the server to one core.
    uses_replica_thread: bool,
}

impl ClientThreads {
    /// `configured` is `client.threads`.
    fn choose(configured: usize, cpus: usize) -> Self {
        match configured {
            0 => Self {
                count: quorate_ffi::thread::default_client_threads(cpus),
                uses_replica_thread: cpus < LARGE_HOST_CPUS,
            },
            count => Self { count, uses_replica_thread: count == 1 },
        }
    }
}

/// Raises the soft limit on open files to the hard limit. The usual soft limit of 1024 is below
/// `connections_max`, so clients could use up the file descriptors that the log needs.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(
            %error,
            "cannot raise the open file limit, so fewer clients may be able to connect; raise it \
             before starting the replica, with `ulimit -n` or LimitNOFILE in the systemd unit"
        );
    }
}

async fn run(config: &Config, threads: ClientThreads, stop_with_stdin: bool) -> Result<()> {
    let is_starting = Arc::new(AtomicBool::new(true));
    let stop_requested = watch_for_stop_request(stop_with_stdin, Arc::clone(&is_starting))?;
    let new_event_loop = || EventLoop::new(tokio::runtime::Handle::current());
    let event_loop = threads.uses_replica_thread.then(new_event_loop).transpose()?;
    let settings = Arc::new(front_end_settings(config, event_loop)?);
    let (publisher, dispatcher) = pubsub::new(config.limits.scale());
    let broker = publisher.broker();
    tokio::spawn(dispatcher.run());
    let mut statistics = resp::Statistics::new(config.limits.scale());
    if let Some(bytes) = config.client.buffer_bytes_max {
        statistics = statistics.with_buffer_limit(bytes);
    }
    let statistics = Arc::new(statistics);
    sockets::set_buffer_pool_bytes(memory::socket_pool_bytes(config.limits.scale()));
    let sentinel = listen_as_sentinel(config)?;
    let streams = listen_over_rdma(&config.client)?;
    let (listener, replica, health) = start(config, &settings, publisher, &statistics).await?;
    is_starting.store(false, Ordering::Release);

    let handle = replica.handle();
    let memory_max = memory::dataset_bytes_max(config);
    let mut initialize = BytesMut::new();
    Command::Initialize { hash_key: [random(), random()], memory_max }.encode(&mut initialize);
    tokio::spawn(super::disk::watch(Arc::clone(&health)));
    let backend = backend(config, health, broker);
    tokio::spawn(
        backend.clone().run_background(settings.sentinel_name.clone(), initialize.freeze()),
    );
    if let Some((listener, offset)) = sentinel {
        let port = resp::SentinelPort {
            leader: backend.announced.subscribe(),
            backend: backend.clone(),
            settings: Arc::clone(&settings),
            statistics: Arc::clone(&statistics),
            offset,
            connections_max: settings.max_clients,
        };
        tokio::spawn(port.serve(listener));
    }
    let mut signaled_at = Instant::now();
    let shutdown = async {
        tokio::select! {
            _ = stop_requested => {}
            () = handle.stopped() => tracing::error!("the replica's thread exited unexpectedly; \
                 shutting down. See the log output above for the reason, then restart the replica"),
        }
        signaled_at = Instant::now();
        notify_supervisor(NotifyState::Stopping);
    };
    notify_supervisor(NotifyState::Ready);
    resp::serve(listener, streams, backend, settings, statistics, shutdown).await;

    tracing::info!("stopping");
    finish(replica, STOP_TIMEOUT.saturating_sub(signaled_at.elapsed())).await
}

/// Spawns a task that ends when the process is asked to stop.
///
/// If the request arrives while `is_starting` is set, the task exits the process instead. Opening
/// the log can block for a long time, and there is nothing to shut down cleanly yet.
fn watch_for_stop_request(
    stop_with_stdin: bool,
    is_starting: Arc<AtomicBool>,
) -> io::Result<JoinHandle<()>> {
    let request = stop_request(stop_with_stdin)?;
    Ok(tokio::spawn(async move {
        request.await;
        if is_starting.load(Ordering::Acquire) {
            std::process::exit(0);
        }
    }))
}

/// Reports a new state to systemd, if it started this process.
fn notify_supervisor(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot report this replica's state to systemd, so `systemctl` may \
             show the wrong state or time out");
    }
}

/// Opens the ports, then the log, and starts the replica.
async fn start(
    config: &Config,
    settings: &resp::Settings,
    publisher: Publisher,
    statistics: &Arc<resp::Statistics>,
) -> Result<(Listener, Replica, Arc<Health>)> {
    // Open the ports first, because a replica that can't serve clients must not join its cluster.
    let (key, address) = config.client_port()?;
    let listener = listen("clients", address, key, sockets::Port::Clients)?;

    let machine = KvMachine::new(Limits::default());
    #[cfg(feature = "scripts")]
    let machine = machine.with_interpreter(resp::scripts::Runner::new(
        settings,
        publisher.broker(),
        &[crate::SCRIPT_WORKER],
    ));
    let machine = machine.with_observer(publisher);
    let keyspace = machine.keyspace();
    let checked = Checked {
        directory: Some(config.replica.directory.clone()),
        users: Arc::clone(&settings.users),
        statistics: Arc::clone(statistics),
        drift: Drift::new(config),
        outage_timeout: config.client.outage_timeout.unwrap_or(quorate_cli::config::OUTAGE_TIMEOUT),
    };
    let builder = replica_builder(config, settings)?;
    // Opening the log can take minutes, in which the file may change.
    let secret = config.replica.secret_file.as_ref().and_then(|file| read_secret(file).ok());
    let replica = builder.start(machine)?;
    let handle = replica.handle();
    let health = Health::new(handle.clone(), keyspace, checked);
    tokio::spawn(watch_credentials(config.clone(), secret, Arc::clone(&health)));
    let status = handle.status();
    tracing::info!(
        node = config.replica.node,
        clients = %listener.local_addr()?,
        peers = config.member(config.replica.node).map(|own| tracing::field::display(&own.peer)),
        storage_backend = %status.storage_backend,
        "listening for clients; with this storage backend, {}",
        status.durability.guarantee()
    );
    if status.durability == quorate::options::Durability::Volatile {
        tracing::warn!(
            "storage_backend is `memory`, so this replica loses all its data when the process \
             exits. To keep data on disk, use `file`"
        );
    }
    Ok((listener, replica, health))
}

fn backend(config: &Config, health: Arc<Health>, broker: Arc<Broker>) -> ReplicaBackend {
    let on_follower = config.client.on_follower;
    let members = config.members.iter();
    let members =
        members.filter_map(|it| Some((NodeId(it.node), it.client.as_ref()?.into()))).collect();
    let backend = ReplicaBackend::new(health, on_follower, members, broker);
    tokio::spawn(backend.clone().follow_users());
    backend
}

/// Stops the replica, or gives up after `timeout`.
///
/// # Errors
/// If its thread had already exited, which only happens after a panic.
async fn finish(replica: Replica, timeout: Duration) -> Result<()> {
    let failed = replica.handle().is_stopped();
    // Joining blocks, so it happens outside of the runtime's threads.
    let stopped = tokio::task::spawn_blocking(move || replica.stop());
    match tokio::time::timeout(timeout, stopped).await {
        Ok(stopped) => {
            stopped.context("the replica panicked while stopping (please report this bug)")?;
        }
        Err(_) => tracing::warn!(
            "the replica did not stop within {} s, probably because of a long command or a slow \
             disk. Exiting anyway; the next start will recover as it does after a crash",
            STOP_TIMEOUT.as_secs()
        ),
    }
    if failed {
        bail!(
            "the replica's thread panicked: see the log output above for the reason, then restart \
             the replica"
        );
    }
    Ok(())
}

/// Opens the port for `what`, whose address comes from `setting`.
fn listen(what: &str, address: &HostPort, setting: &str, port: sockets::Port) -> Result<Listener> {
    let address = address.to_string();
    Listener::open(&address, port).map_err(|error| listen_error(what, &address, setting, &error))
}

/// Opens the Sentinel port, if there is one. Also returns its offset from the client port.
fn listen_as_sentinel(config: &Config) -> Result<Option<(Listener, u16)>> {
    let Some(address) = config.sentinel_port()? else { return Ok(None) };
    let setting = format!("{} plus client.sentinel_port_offset", config.client_port()?.0);
    let listener = listen("Sentinel clients", &address, &setting, sockets::Port::Sentinel)?;
    Ok(config.client.sentinel_port_offset.map(|offset| (listener, offset)))
}

fn listen_over_rdma(_config: &ClientConfig) -> Result<Option<Box<dyn resp::StreamListener>>> {
    #[cfg(feature = "rdma")]
    if let Some(address) = &_config.listen_rdma {
        return super::rdma_clients::listen(&address.to_string(), _config).map(Some).with_context(
            || format!("cannot listen for RDMA clients on {address} (client.listen_rdma)"),
        );
    }
    Ok(None)
}

fn replica_builder(config: &Config, settings: &resp::Settings) -> Result<Builder> {
    let mut builder = config.with_defaults().builder()?;
    if let Some(event_loop) = settings.event_loop.clone() {
        builder = builder.front_end(event_loop.front_end());
    }
    if let Some(tls) = &settings.tls {
        builder = builder.client_tls(tls.certificates.clone());
    }
    Ok(builder)
}

/// Checks what [`serve`] or a library service would build from `config`, without starting it.
///
/// # Errors
/// If a file or an address is unusable. The message gives the first one and says what to do.
pub fn check_files(config: &Config) -> Result<()> {
    if !config.is_service() {
        check_exposure(config)?;
    }
    users(config)?;
    config.check_start()?;
    client_certificate_files(config).iter().try_for_each(TlsFiles::check)?;
    permissions::warn_about_open_credentials(config);
    permissions::check_keys_are_private(config)
}

/// Checks that the users file and the secret file load, and returns the secret.
fn check_credentials(config: &Config) -> Result<Option<Secret>> {
    users(config)?;
    Ok(config.replica.secret_file.as_ref().map(read_secret).transpose()?)
}

/// Periodically checks that the users file and the secret file are still usable. Otherwise the
/// operator would only find out at the next restart. `in_use` is the secret that we started with.
async fn watch_credentials(config: Config, in_use: Option<Secret>, health: Arc<Health>) {
    const INTERVAL: Duration = Duration::from_secs(2);
    let has_files = config.client.users.is_some() || config.replica.secret_file.is_some();
    let config = Arc::new(config);
    while has_files && !health.replica.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        let config = Arc::clone(&config);
        let check = tokio::task::spawn_blocking(move || match check_credentials(&config) {
            Err(_) if is_out_of_descriptors() => None,
            conclusive => Some(conclusive),
        });
        let Ok(Some(secret)) = check.await else { continue };
        let has_peers = || !health.replica.status().peers.is_empty();
        let error = match (secret, &in_use) {
            // Use a generic message, because the real error may quote the users file, and problems
            // can be read without logging in.
            (Err(_), _) => Some(
                "its users file or secret cannot be loaded; run `quorate config check` on its host",
            ),
            (Ok(Some(secret)), Some(in_use)) if !secret.overlaps(in_use) && has_peers() => Some(
                "its secret file no longer contains the secret that is in use, so its peers would \
                 reject it. Put the old secret back on a separate line, or restart all replicas \
                 at once with the new one",
            ),
            _ => None,
        };
        *health.checked.drift.file_error.lock() = error.map(String::from);
    }
}

/// Whether this process has run out of file descriptors, in which case an error says nothing about
/// a particular file. We test this with `/`, because it always exists.
fn is_out_of_descriptors() -> bool {
    std::fs::File::open("/").is_err_and(|error| resp::files::is_shortage(&error))
}

/// Whether a port with this address is reachable from an untrusted network.
fn is_exposed(config: &Config, address: &HostPort) -> bool {
    // An invalid address is reported elsewhere.
    let resolved = sockets::listen_addresses(&address.to_string());
    !config.replica.trusted_network
        && resolved.is_ok_and(|all| !all.iter().all(|it| it.ip().to_canonical().is_loopback()))
}

/// The address of a client port that is reachable from an untrusted network, if there is one.
fn exposed_client_port(config: &Config) -> Option<String> {
    let (_, client) = config.client_port().ok().filter(|_| !config.replica.trusted_network)?;
    // The RDMA connection manager treats a loopback address as all devices.
    let over_rdma = config.client.listen_rdma.as_ref().map(|_| "this host's RDMA devices".into());
    if is_exposed(config, client) { Some(client.into()) } else { over_rdma }
}

/// Loads the client port's users. If the port is exposed to an untrusted network, no user may be
/// accessible without a password.
fn users(config: &Config) -> Result<Users> {
    let Some(file) = &config.client.users else { return Ok(Users::default()) };
    let users = Users::open(file, resp::commands::exists)?;
    match exposed_client_port(config) {
        Some(_) => users.exposed().with_context(|| file.display().to_string()),
        None => Ok(users),
    }
}

/// Refuses to listen on non-loopback addresses without authentication.
fn check_exposure(config: &Config) -> Result<()> {
    let ReplicaConfig { secret_file, tls_certificate, listen_peer, .. } = &config.replica;
    let Some(own) = config.member(config.replica.node) else { return Ok(()) };

    let mut missing = String::new();
    let peer = listen_peer.as_ref().unwrap_or(&own.peer);
    if secret_file.is_none() && tls_certificate.is_none() && is_exposed(config, peer) {
        missing += &format!(
            "Anyone who can reach {peer} could act as a replica: set `secret_file` in [replica].\n"
        );
    }
    if let (None, Some(client)) = (&config.client.users, exposed_client_port(config)) {
        missing += &format!(
            "Anyone who can reach {client} could read and delete all data: set `users` in \
             [client].\n"
        );
    }
    if !missing.is_empty() {
        bail!(
            "this replica would be open to its network without authentication.\n\
             {missing}`quorate setup HOST...` generates these files, along with TLS certificates. \
             To run the replica unprotected, set `trusted_network = true` in [replica]"
        );
    }
    Ok(())
}

/// The files for client TLS, if the configuration enables it.
fn client_certificate_files(config: &Config) -> Option<TlsFiles> {
    let ClientConfig { tls_certificate, tls_key, tls_ca, .. } = config.client.clone();
    let address = config.client_address(config.replica.node)?;
    Some(TlsFiles::clients(tls_certificate?, tls_key?, tls_ca).address(address))
}

/// The configured connection limit, capped at the number of file descriptors available for clients.
fn connections_max(configured: usize, descriptors: u64) -> usize {
    let possible = usize::try_from(descriptors).unwrap_or(usize::MAX);
    if configured > possible {
        tracing::warn!(
            "client.connections_max is reduced from {configured} to {possible} because there are \
             not enough file descriptors: raise the hard limit on open files (LimitNOFILE in the \
             systemd unit)"
        );
    }
    configured.min(possible)
}

fn front_end_settings(
    config: &Config,
    event_loop: Option<Arc<EventLoop>>,
) -> Result<resp::Settings> {
    let users = Arc::new(users(config)?);
    let tls = client_certificate_files(config)
        .map(TlsFiles::open)
        .transpose()?
        .map(|certificates| resp::Tls { certificates, is_required: config.client.tls_only });
    let idle_timeout = config.client.idle_timeout.unwrap_or_default();
    let connections = config.client.connections_max;
    let connections = connections.unwrap_or(config.limits.scale().of(CONNECTIONS_MAX));
    // The Sentinel port may have as many connections as the client port.
    let ports = 1 + u64::from(config.client.sentinel_port_offset.is_some());
    let descriptors = sockets::Port::Clients.descriptor_ceiling();
    let descriptors = descriptors - OWN_DESCRIPTORS.min(descriptors / 2);
    Ok(resp::Settings {
        max_clients: connections_max(connections, descriptors / ports),
        request_timeout: config.node_options().request_timeout,
        batch_time: config.node_options().request_timeout / 5,
        idle_timeout: Some(idle_timeout).filter(|timeout| !timeout.is_zero()),
        users,
        allows_scripts: config.client.scripts,
        sentinel_name: config.client.sentinel_name.clone(),
        tls,
        event_loop,
        log_filter: quorate_cli::logging::filter(),
        ..resp::Settings::default()
    })
}

/// Waits for `SIGTERM`, `SIGINT` or the parent process to exit. The signal handlers are installed
/// right away, not on first poll, because PID 1 in a container ignores signals that have no
/// handler.
fn stop_request(stop_with_stdin: bool) -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Log rotation tools send `SIGHUP`, which would terminate the process. We have no log file to
    // reopen, so we ignore it.
    let _ignored = signal(SignalKind::hangup())?;
    let orphaned = async move {
        if !stop_with_stdin {
            return std::future::pending().await;
        }
        let mut stdin = tokio::io::stdin();
        let mut bytes = [0; 64];
        loop {
            match tokio::io::AsyncReadExt::read(&mut stdin, &mut bytes).await {
                Ok(0) => return,
                Ok(_) => {}
                // This happens when the runtime shuts down after a failed start. Keep waiting, so
                // that the error can still be reported.
                Err(_) => std::future::pending().await,
            }
        }
    };
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = orphaned => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::Nothing;
    use quorate::options::StorageBackend;

    struct Broken;

    impl quorate::front_end::FrontEnd for Broken {
        fn run(&mut self, _: &mut quorate::front_end::LocalClient) {}

        fn poll(&mut self, _: bool) -> bool {
            panic!("a bug")
        }
    }

    fn builder() -> Builder {
        Replica::builder(1).member(1, "127.0.0.1:0").storage_backend(StorageBackend::Memory)
    }

    #[test]
    fn only_small_hosts_and_a_single_client_thread_use_the_replica_thread() {
        let choose = |configured, cpus| {
            let threads = ClientThreads::choose(configured, cpus);
            (threads.count, threads.uses_replica_thread)
        };
        let defaults = [1, 2, 3, 4, 64].map(|cpus| choose(0, cpus));
        assert_eq!(defaults, [(1, true), (1, true), (2, true), (3, false), (4, false)]);
        assert_eq!([choose(1, 64), choose(2, 2)], [(1, true), (2, false)]);
    }

    #[test]
    fn the_advice_for_a_port_depends_on_the_error() {
        let text = |address: &str, kind: io::ErrorKind| {
            listen_error("clients", address, "client.listen", &kind.into()).to_string()
        };
        assert!(text("a:80", io::ErrorKind::PermissionDenied).contains("below 1024"));
        assert!(!text("a:6379", io::ErrorKind::PermissionDenied).contains("below 1024"));
        assert!(text("a:80", io::ErrorKind::AddrNotAvailable).contains("belongs to this host"));
    }

    #[test]
    fn connections_are_reduced_to_the_available_descriptors() {
        assert_eq!(connections_max(10_000, 896), 896);
        assert_eq!(connections_max(100, 896), 100);
        assert_eq!(connections_max(100, u64::MAX), 100);
    }

    #[tokio::test]
    async fn serve_fails_when_the_replica_thread_panicked() {
        finish(builder().start(Nothing).unwrap(), STOP_TIMEOUT)
            .await
            .expect("a replica that runs can be stopped");

        let replica = builder().front_end(Broken).start(Nothing).unwrap();
        replica.handle().stopped().await;
        let error = finish(replica, STOP_TIMEOUT).await.expect_err("its thread is gone");
        assert!(error.to_string().contains("panicked"), "{error}");
    }
}
