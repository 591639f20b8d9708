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

pub(crate) fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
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
        runtime: Runtime,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let thread = quorate_ffi::thread::spawn(name, move || {
            runtime.block_on(async {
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
    pub(super) fn add(&mut self, runtime: &Runtime) {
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
