//! Threads that run a tokio runtime.

use std::io;
use std::thread::JoinHandle;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;

/// A runtime whose thread has not started yet.
///
/// Dropping a plain [`Runtime`] panics inside another one, which is where a failed start in async
/// code would drop it.
#[derive(Debug)]
pub(crate) struct IdleRuntime(Option<Runtime>);

impl IdleRuntime {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Some(tokio::runtime::Builder::new_current_thread().enable_all().build()?)))
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.0.as_ref().expect("only `run` takes the runtime").handle()
    }

    /// Runs `work` on this thread, and then waits for the runtime's blocking tasks.
    pub(super) fn run(mut self, work: impl Future<Output = ()>) {
        if let Some(runtime) = self.0.take() {
            runtime.block_on(work);
        }
    }
}

impl Drop for IdleRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A running thread. Dropping it cancels its tasks, and waits for it to exit.
#[derive(Debug)]
pub(crate) struct PortThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl PortThread {
    /// Starts a thread that runs `work` and the tasks of `runtime`.
    pub(crate) fn start(
        name: &str,
        runtime: IdleRuntime,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let thread = quorate_ffi::thread::spawn(name, move || {
            runtime.run(async {
                tokio::select! {
                    () = work => {}
                    _ = stopped => {}
                }
            });
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for PortThread {
    fn drop(&mut self) {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic hook has already reported it.
            let _ = thread.join();
        }
    }
}
