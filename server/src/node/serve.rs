//! `quorate serve`: runs one replica with its Redis front end.

mod credentials;
mod ports;
mod shutdown;
mod startup;
mod threads;

pub use startup::check_files;

use crate::config::{Config, memory};
use crate::node::backend::ReplicaBackend;
use crate::node::health::Health;
use crate::random;
use anyhow::Result;
use credentials::check_exposure;
use ports::{listen_as_sentinel, listen_for_clients, raise_descriptor_limit};
use quorate::sockets::ClientThreads;
use quorate::{BytesMut, NodeId, sockets};
use quorate_resp as resp;
use quorate_resp::pubsub::{self, Broker};
use quorate_store::Command;
use sd_notify::NotifyState;
use shutdown::{STOP_TIMEOUT, finish, watch_for_stop_request};
use startup::{front_end_settings, start};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Runs a replica until it gets a signal, its standard input closes (with `stop_with_stdin`), or it
/// panics.
///
/// # Errors
/// If the replica cannot start, or its thread panics. The message says what to do.
pub fn serve(config: &Config, stop_with_stdin: bool) -> Result<()> {
    check_exposure(config)?;
    // A bad file mode is not worth an outage, so we only warn here.
    if let Err(error) = config.check_keys_are_private() {
        tracing::warn!("{error}");
    }
    config.warn_about_open_users();
    raise_descriptor_limit();
    let mut config = config.clone();
    config.limits.process_memory_bytes.get_or_insert_with(|| memory::available_bytes(1));

    let threads = ClientThreads::choose(config.client.threads);
    let runtime = threads::start(threads)?;
    let ran = runtime.block_on(run(&config, threads, stop_with_stdin));
    // A thread may still read from standard input.
    runtime.shutdown_background();
    ran
}

async fn run(config: &Config, threads: ClientThreads, stop_with_stdin: bool) -> Result<()> {
    let is_starting = Arc::new(AtomicBool::new(true));
    let stop_requested = watch_for_stop_request(stop_with_stdin, Arc::clone(&is_starting))?;
    let settings = Arc::new(front_end_settings(config)?);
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
    // The ports come first, because a replica that can't serve clients must not join its cluster.
    let (entrance, address) = listen_for_clients(config, settings.limits())?;
    let loops = threads::start_loops(config, threads)?;
    let (replica, health) =
        start(config, &settings, (&loops, address), publisher, &statistics).await?;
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
    let entrance = entrance.with_loops(Arc::clone(&loops));
    resp::serve(entrance, backend, settings, statistics, shutdown).await;
    loops.stop();

    tracing::info!("stopping");
    let timeout = config.timers.stop_timeout.unwrap_or_default().max(STOP_TIMEOUT);
    finish(replica, timeout.saturating_sub(signaled_at.elapsed())).await
}

/// Reports a new state to systemd, if it started this process.
fn notify_supervisor(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot report this replica's state to systemd, so `systemctl` may \
             show the wrong state or time out");
    }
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
