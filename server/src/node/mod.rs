//! `quorate serve`: runs one replica that uses the store as its state machine and serves Redis
//! clients.

pub mod backend;
mod disk;
mod drift;
pub mod health;
mod metrics;
mod problem;
#[cfg(feature = "rdma")]
mod rdma_clients;
pub mod serve;
mod users;

/// Runs `work`, which may block, on a new thread. Returns `None` if it panics or the process is out
/// of threads, where tokio's `spawn_blocking` would panic and end the calling task for good.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    quorate_ffi::thread::spawn("quorate-files", move || drop(sender.send(work()))).ok()?;
    result.await.ok()
}
