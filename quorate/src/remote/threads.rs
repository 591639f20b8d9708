//! The threads of a client port.
//!
//! Each thread has its own runtime, and a connection stays on one of them. The tasks of a
//! connection therefore wake each other without a thread switch. Everything that has a limit is
//! shared by all threads.

use crate::sockets::Connection;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::net::TcpStream;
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

/// Spreads connections over the runtimes of a port's threads. Each connection holds a reference to
/// its runtime, so the reference counts show how many there are.
#[derive(Debug, Default)]
pub(super) struct Balancer(Vec<Arc<Handle>>);

impl Balancer {
    pub(super) fn add(&mut self, runtime: &IdleRuntime) {
        self.0.push(Arc::new(runtime.handle().clone()));
    }

    /// Moves `socket` to the runtime with the fewest connections, whose thread polls it from now
    /// on. Keep the returned reference until the connection closes.
    pub(super) fn assign(&self, socket: Connection) -> io::Result<(Connection, Arc<Handle>)> {
        let runtime = self.0.iter().min_by_key(|runtime| Arc::strong_count(runtime));
        let runtime = runtime.expect("a port has a thread");
        let _inside = runtime.enter();
        let socket = socket.convert(|socket| TcpStream::from_std(socket.into_std()?))?;
        Ok((socket, Arc::clone(runtime)))
    }
}
