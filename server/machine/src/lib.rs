//! The key-value store as a replicated state machine.
//!
//! This is a separate crate so that the simulator can run the server's state machine without
//! building the Redis front end or the script interpreter.
#![forbid(unsafe_code)]

use quorate::{
    AnyStateMachine, Bytes, BytesMut, CheckpointView, CommandFilter, Context, Describer,
    ExecutionHooks, NodeId, StateMachine,
};
use quorate_store::{Command, DATABASES, Interpreter, Limits, Store};
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The application name in the server's directories and backups.
pub const NAME: &str = "quorate-server";

/// Forwards the store's events to this replica's subscribers and blocked clients.
pub trait Observer: Send {
    /// Selects the events to record during the next change. Must not modify replicated state.
    fn before_change(&self, store: &mut Store);

    /// Takes the recorded events. Must not modify replicated state.
    fn after_change(&self, store: &mut Store);

    /// Called after a checkpoint has replaced the state. Any events that the checkpoint skipped
    /// over are lost.
    fn after_restore(&self);

    /// Answers a query meant for the observer. Returns `false` if it is for the store.
    fn query(&self, query: &[u8], reply: &mut BytesMut) -> bool;
}

/// Lets a replica run a [`Store`].
///
/// This is not a [`StateMachine`], because it needs [`ExecutionHooks`] for scripts and for its work
/// budget, and replicas would diverge if a wrapper dropped them.
pub struct KvMachine(Adapter);

struct Adapter {
    store: Store,
    keyspace: Arc<Keyspace>,
    /// Receives the events for subscribers.
    observer: Option<Box<dyn Observer>>,
    interpreter: Box<dyn Interpreter + Send>,
}

impl std::fmt::Debug for KvMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KvMachine").field("store", self.store()).finish_non_exhaustive()
    }
}

/// The store's memory usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Bytes of keys and values.
    pub used: u64,
    /// The `maxmemory` limit in bytes, or 0 for no limit.
    pub max: u64,
}

/// Statistics about the store that other threads can read.
#[derive(Debug, Default)]
pub struct Keyspace {
    /// For each database, the figures of [`Keyspace::counts`].
    counts: [[AtomicU64; 3]; DATABASES as usize],
    /// The number of valid elements of `counts`.
    databases: AtomicUsize,
    /// See [`Store::expired`].
    pub expired: AtomicU64,
    /// Whether the store has its initial parameters.
    pub initialized: AtomicBool,
    memory: AtomicU64,
    memory_max: AtomicU64,
    time_limit_ms: AtomicU64,
    /// The replica ID (0 for none) and the limit from [`Store::reached_disk_limit`].
    low_disk: AtomicU16,
    low_disk_bytes: AtomicU64,
    /// See [`Store::smallest_disk`]; 0 for none.
    pub smallest_disk: AtomicU16,
}

impl Keyspace {
    fn update(&self, store: &Store) {
        for (database, [keys, expiring, deadline]) in store.databases().iter().zip(&self.counts) {
            keys.store(database.counts().0 as u64, Ordering::Relaxed);
            expiring.store(database.counts().1 as u64, Ordering::Relaxed);
            deadline.store(database.mean_deadline_ms(), Ordering::Relaxed);
        }
        self.databases.store(store.databases().len(), Ordering::Relaxed);
        self.expired.store(store.expired(), Ordering::Relaxed);
        self.memory.store(store.memory_bytes() as u64, Ordering::Relaxed);
        self.memory_max.store(store.memory_max().unwrap_or(0), Ordering::Relaxed);
        self.time_limit_ms.store(store.time_limit().as_millis() as u64, Ordering::Relaxed);
        self.initialized.store(store.memory_max().is_some(), Ordering::Relaxed);
        self.smallest_disk.store(store.smallest_disk().unwrap_or(0), Ordering::Relaxed);
        let limit = store.reached_disk_limit();
        if let Some(limit) = limit {
            self.low_disk_bytes.store(limit.bytes, Ordering::Relaxed);
        }
        self.low_disk.store(limit.map_or(0, |limit| limit.replica), Ordering::Release);
    }

    /// If the store is rejecting new data because a disk is full, returns the affected replica and
    /// its limit in bytes.
    pub fn low_disk(&self) -> Option<(NodeId, u64)> {
        let node = self.low_disk.load(Ordering::Acquire);
        (node != 0).then(|| (NodeId(node), self.low_disk_bytes.load(Ordering::Relaxed)))
    }

    /// For each database, starting at 0, returns the number of keys, how many of them have a TTL,
    /// and their average deadline in milliseconds since 1970.
    pub fn counts(&self) -> impl Iterator<Item = [u64; 3]> {
        let valid = self.counts.iter().take(self.databases.load(Ordering::Relaxed));
        valid.map(|counts| counts.each_ref().map(|count| count.load(Ordering::Relaxed)))
    }

    /// See [`Store::time_limit`].
    pub fn time_limit(&self) -> Duration {
        Duration::from_millis(self.time_limit_ms.load(Ordering::Relaxed))
    }

    /// Returns the memory used by keys and values, and its limit.
    pub fn memory(&self) -> Memory {
        Memory {
            used: self.memory.load(Ordering::Relaxed),
            max: self.memory_max.load(Ordering::Relaxed),
        }
    }
}

impl KvMachine {
    /// Creates a state machine with an empty store.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        let store = Store::new(limits);
        let interpreter = Box::new(());
        Self(Adapter { store, keyspace: Arc::default(), observer: None, interpreter })
    }

    /// Sends events to the subscribers of this replica.
    #[must_use]
    pub fn with_observer(self, observer: impl Observer + 'static) -> Self {
        Self(Adapter { observer: Some(Box::new(observer)), ..self.0 })
    }

    /// Sets the interpreter that runs scripts. Without one, all scripts fail.
    #[must_use]
    pub fn with_interpreter(self, interpreter: impl Interpreter + Send + 'static) -> Self {
        Self(Adapter { interpreter: Box::new(interpreter), ..self.0 })
    }

    /// Returns a handle to the store's statistics, which stays up to date as commands are applied.
    #[must_use]
    pub fn keyspace(&self) -> Arc<Keyspace> {
        Arc::clone(&self.0.keyspace)
    }

    /// Returns the underlying store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.0.store
    }
}

impl Adapter {
    /// Runs a query, and returns its cost.
    fn answer(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> Duration {
        // Reads that mark a subscription change are answered by the observer, not by the store.
        if self.observer.as_ref().is_some_and(|observer| observer.query(query, reply)) {
            return Duration::ZERO;
        }
        self.store.query_in_version((context.version, context.time_ms), query, reply)
    }

    /// Like `change`, under the application version of `context`.
    fn change_in<T>(&mut self, context: &Context, with: impl FnOnce(&mut Store) -> T) -> T {
        self.store.set_version(context.version);
        self.change(with)
    }

    fn change<T>(&mut self, with: impl FnOnce(&mut Store) -> T) -> T {
        if let Some(observer) = &self.observer {
            observer.before_change(&mut self.store);
        }
        let result = with(&mut self.store);
        if let Some(observer) = &self.observer {
            observer.after_change(&mut self.store);
        }
        self.keyspace.update(&self.store);
        result
    }
}

/// Whether `command` sets a random hash key. Such a key is this long except once in millions.
fn is_initialize(command: &[u8]) -> bool {
    matches!(Command::decode(command), Ok(Command::Initialize { hash_key, .. })
        if hash_key.iter().all(|word| *word >= 1 << 35))
}

/// Freezes a store for a checkpoint.
#[must_use]
pub fn checkpoint_view(store: &Store) -> CheckpointView {
    let view = store.freeze().into_view();
    CheckpointView::new(|out| view.write_to(out))
}

impl StateMachine for Adapter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.change_in(context, |store| store.apply(context.time_ms, command, reply));
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.answer(context, query, reply);
    }

    fn application_name(&self) -> Option<&'static str> {
        Some(NAME)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        1..=quorate_store::VERSION
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(checkpoint_view(&self.store))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        // Drop the old store first, because keeping both would double the memory usage. This is
        // safe because no query runs until a restore has succeeded.
        let limits = self.store.limits();
        drop(self.change(|store| std::mem::replace(store, Store::new(limits))));

        let restored = Store::restore_from(limits, image);
        let restored =
            restored.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        self.change(|store| *store = restored);
        if let Some(observer) = &self.observer {
            observer.after_restore();
        }
        Ok(())
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.store.next_deadline_ms()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.change_in(context, |store| store.advance(context.time_ms));
        Ok(())
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.change(|store| store.set_time_back(by_ms));
        Ok(())
    }

    fn checkpoint_format(&self) -> Option<u32> {
        Some(quorate_store::IMAGE_FORMAT)
    }
}

impl AnyStateMachine for KvMachine {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn hooks(&self) -> Option<&dyn ExecutionHooks> {
        Some(&self.0)
    }

    fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
        Some(&mut self.0)
    }

    fn default_describer(&self) -> Option<Describer> {
        Some(|command| quorate_store::command_name(command).to_ascii_uppercase())
    }
}

impl ExecutionHooks for Adapter {
    fn apply_metered(
        &mut self,
        context: &Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) -> Duration {
        self.change_in(context, |store| store.apply(context.time_ms, command, reply))
    }

    fn apply_shared(
        &mut self,
        context: &Context,
        command: Bytes,
        reply: &mut BytesMut,
    ) -> Duration {
        self.change_in(context, |store| store.apply_shared(context.time_ms, &command, reply))
    }

    fn query_metered(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> Duration {
        self.answer(context, query, reply)
    }

    fn query_mut(&mut self, at: &Context, query: &[u8], reply: &mut BytesMut) -> Option<Duration> {
        quorate_store::is_trial(query).then(|| {
            self.store.set_version(at.version);
            self.interpreter.begin_batch(at.version);
            self.store.run_trial(at.time_ms, query, &mut *self.interpreter, reply)
        })
    }

    fn only_appends(&self) -> bool {
        true
    }

    fn prefetch(&self, requests: &[&[u8]]) {
        self.store.prepare(requests);
    }

    fn unresolved_commands(&self) -> Option<CommandFilter> {
        Some(quorate_store::is_unresolved)
    }

    fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
    ) -> Vec<Option<Bytes>> {
        let Adapter { store, interpreter, .. } = self;
        store.set_version(context.version);
        interpreter.begin_batch(context.version);
        // Resolving leaves the store unchanged, so there are no events to publish.
        store.resolve(context.time_ms, commands, room, &mut **interpreter)
    }

    fn marks(&self) -> Option<(&'static [u8], CommandFilter)> {
        // The server proposes that command as soon as it has a cluster.
        Some((b"QKVIMG", is_initialize))
    }
}
