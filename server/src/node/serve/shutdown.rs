//! Waits for a request to stop, and stops the replica.

use anyhow::{Result, bail};
use quorate::Replica;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

/// How long after a signal the replica waits for a running command and its last checkpoint, unless
/// `stop_timeout` is longer. Draining the clients may take the first five seconds, and container
/// runtimes kill the process after ten.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(7);

/// Spawns a task that ends when the process is asked to stop.
///
/// If the request arrives while `is_starting` is set, the task exits the process instead. Opening
/// the log can block for a long time, and there is nothing to shut down cleanly yet.
pub(super) fn watch_for_stop_request(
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

/// Stops the replica, or gives up after `timeout`.
///
/// # Errors
/// If its thread had already exited, which only happens after a panic.
pub(super) async fn finish(replica: Replica, timeout: Duration) -> Result<()> {
    let failed = replica.handle().is_stopped();
    if tokio::time::timeout(timeout, replica.shutdown()).await.is_err() {
        tracing::warn!(
            "the replica did not stop in time, probably because of a long command, a large state \
             or a slow disk. Exiting anyway; the next start will recover as it does after a crash"
        );
    }
    if failed {
        bail!(
            "the replica's thread panicked: see the log output above for the reason, then restart \
             the replica"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::Builder;
    use quorate::options::StorageBackend;
    use quorate_rig::machines::Counter;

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

    #[tokio::test]
    async fn serve_fails_when_the_replica_thread_panicked() {
        finish(builder().start(Counter::default()).unwrap(), STOP_TIMEOUT)
            .await
            .expect("a replica that runs can be stopped");

        let replica = builder().front_end(Broken).start(Counter::default()).unwrap();
        replica.handle().stopped().await;
        let error = finish(replica, STOP_TIMEOUT).await.expect_err("its thread is gone");
        assert!(error.to_string().contains("panicked"), "{error}");
    }
}
