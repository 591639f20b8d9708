//! [`Family`], the clients of a host's shards, which share one thread and its connections.

use super::client::{Shared, Thread};
use super::connector::Connector;
use super::driver::Driver;
use super::options::ClientOptions;
use super::queue::Request;
use super::trunk::Trunks;
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use quorate_replica::{Pending, Responder};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

/// How long a dropped client tries to end its sessions, which would otherwise expire.
const FAREWELL: Nanos = Nanos::from_millis(1_000);

type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Dropping it closes all of its clients, and waits for that.
#[derive(Debug)]
pub(super) struct Family {
    /// The client that the application has created.
    pub(super) first: Arc<Shared>,
    /// `None` in a simulation, and once the first client is closed.
    shards: Mutex<Option<Shards>>,
    /// The shards' clients from then on.
    closing: Mutex<BTreeMap<u16, Arc<Shared>>>,
}

#[derive(Debug)]
pub(super) struct Shards {
    clients: BTreeMap<u16, Arc<Shared>>,
    options: ClientOptions,
    trunks: Arc<Trunks>,
    jobs: UnboundedSender<Job>,
}

impl Shards {
    /// Also returns the work for the client's thread, which ends with the last shard.
    pub(super) fn new(connector: Connector) -> (Self, impl Future<Output = ()>) {
        let (jobs, mut receiver) = unbounded_channel();
        let (options, trunks) = (connector.options.clone(), Arc::new(Trunks::new(connector)));
        let own = Arc::clone(&trunks);
        let work = async move {
            let mut running = JoinSet::new();
            while let Some(job) = receiver.recv().await {
                running.spawn(job);
                while running.try_join_next().is_some() {}
            }
            running.join_all().await;
            own.close().await;
        };
        (Self { clients: BTreeMap::new(), options, trunks, jobs }, work)
    }

    fn start(&mut self, id: u16, thread: &Thread) -> Arc<Shared> {
        let connector = Connector::of_shard(&self.options, id, Arc::clone(&self.trunks));
        let driver = Driver::new(connector);
        let thread = Thread { link: Arc::clone(&driver.shared), ..*thread };
        let shared = Shared::new(driver.queue(), Some(thread));
        // If the thread has gone, dropping the driver rejects all requests.
        let _ = self.jobs.send(Box::pin(driver.run()));
        self.clients.insert(id, Arc::clone(&shared));
        shared
    }
}

impl Family {
    pub(super) fn new(first: Arc<Shared>, shards: Option<Shards>) -> Arc<Self> {
        Arc::new(Self { first, shards: Mutex::new(shards), closing: Mutex::default() })
    }

    /// The client of shard `id`.
    pub(super) fn shard(&self, id: u16) -> Arc<Shared> {
        let mut shards = self.shards.lock();
        let (Some(shards), Some(thread)) = (&mut *shards, &self.first.thread) else {
            return Arc::clone(&self.first);
        };
        if shards.options.shard == Some(id) {
            return Arc::clone(&self.first);
        }
        if shards.clients.is_empty() {
            self.first.push(Request::Rest);
        }
        let open = shards.clients.get(&id).filter(|client| !client.queue.is_closing()).cloned();
        open.unwrap_or_else(|| shards.start(id, thread))
    }

    /// Closes all clients. Resolves to the first failure, once all of them have finished.
    pub(super) fn close(&self) -> Pending<()> {
        let (timeout_max, shards) = (Nanos(u64::MAX), self.shards.lock().take());
        let first = self.first.close(timeout_max);
        let Some(shards) = shards.filter(|shards| !shards.clients.is_empty()) else { return first };
        let others = Vec::from_iter(shards.clients.values().map(|it| it.close(timeout_max)));
        let (responder, closed) = Responder::of_value();
        let _ = shards.jobs.send(Box::pin(async move {
            let mut result = first.await;
            for other in others {
                result = result.and(other.await);
            }
            responder.send(result);
        }));
        *self.closing.lock() = shards.clients;
        closed
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        let open = self.shards.get_mut().take().map(|shards| shards.clients).unwrap_or_default();
        let shards = open.values().chain(self.closing.get_mut().values());
        let all = Vec::from_iter(shards.chain([&self.first]));
        all.iter().for_each(|client| drop(client.close(FAREWELL)));
        if self.first.may_wait() {
            all.iter().for_each(|client| client.queue.wait_until_closed());
        }
    }
}
