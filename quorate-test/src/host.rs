//! [`Host`]: the clocks, environment variables, process ID and random bytes of one replica.

use crate::Rng;
use quorate::{BytesMut, CheckpointView, Context, Describer, StateMachine};
use quorate_interpose::{Settings, System};
use quorate_replica::AnyStateMachine;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher, RandomState};
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Start of replicated time, in milliseconds since 1970. The simulated clusters start there too.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
pub(crate) const DAY_MS: u64 = 86_400_000;

/// Limits of the error of a wall clock. Small ones fall between two deadlines of the state, large
/// ones change the date.
const OFFSETS_MS: [u64; 5] = [2_000, 120_000, 2 * DAY_MS, 400 * DAY_MS, 3_650 * DAY_MS];
/// Times between two readings of a clock. None is zero, so that a loop that waits for a time ends.
const TICKS_US: [u64; 3] = [1, 3_000, 2_000_000];

/// Stack size of the threads that run state machines: that of a main thread.
const STACK_BYTES: usize = 8 << 20;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Creates the hosts of one seed, and collects what the state machines read from them.
#[derive(Clone, Default)]
pub(crate) struct Hosts {
    /// Variables that keep their real value on every host.
    same_variables: Arc<BTreeSet<String>>,
    reads: Arc<Mutex<Reads>>,
}

/// What the state machines have read. A host adds its part when it is dropped.
#[derive(Default)]
struct Reads {
    clock: bool,
    process_id: bool,
    variables: BTreeSet<String>,
    /// The newest replaced variable of the first state machine that panicked after it read one.
    rejected: Option<String>,
}

impl Hosts {
    pub(crate) fn new(same_variables: BTreeSet<String>) -> Self {
        Self { same_variables: Arc::new(same_variables), reads: Arc::default() }
    }

    /// A host with the real environment variables, whose clock shows replicated time.
    pub(crate) fn reference(&self, seed: u64) -> Host {
        let settings = Settings {
            boot_time_ms: START_MS,
            tick_us: TICKS_US[0],
            seed,
            replaces_variables: false,
            real_variables: Arc::default(),
        };
        Host { hosts: self.clone(), system: System::new(settings), pace: Pace::Live }
    }

    /// A host whose values derive from `seed`.
    pub(crate) fn draw(&self, seed: u64) -> Host {
        let mut random = Rng::with_seed(seed);
        let offset_max_ms = OFFSETS_MS[random.usize(..OFFSETS_MS.len())];
        let settings = Settings {
            boot_time_ms: random.u64(START_MS - offset_max_ms..START_MS + offset_max_ms),
            tick_us: TICKS_US[random.usize(..TICKS_US.len())],
            seed,
            replaces_variables: true,
            real_variables: Arc::clone(&self.same_variables),
        };
        let pace = match random.u8(..3) {
            0 => Pace::Live,
            1 => Pace::Replaying,
            _ => Pace::Pausing(Mutex::new(random)),
        };
        Host { hosts: self.clone(), system: System::new(settings), pace }
    }

    /// A variable whose replaced value may have caused a panic.
    pub(crate) fn rejected_variable(&self) -> Option<String> {
        lock(&self.reads).rejected.clone()
    }

    /// Lists what the state machines have read, for a message. `None` if they read nothing.
    pub(crate) fn describe_reads(&self) -> Option<String> {
        let reads = lock(&self.reads);
        let mut names = Vec::new();
        if reads.clock {
            names.push("a clock".to_owned());
        }
        if reads.process_id {
            names.push("the process ID".to_owned());
        }
        names.extend(reads.variables.iter().map(|name| format!("the environment variable {name}")));
        (!names.is_empty()).then(|| names.join(", "))
    }
}

/// How the clocks of a host advance between two calls of its state machine.
enum Pace {
    /// With replicated time, as in a replica that is up to date.
    Live,
    /// Not at all, as in a replica that replays its log.
    Replaying,
    /// In random steps of up to a day, as in a replica that is often paused.
    Pausing(Mutex<Rng>),
}

/// What a replica reads from its operating system.
pub(crate) struct Host {
    hosts: Hosts,
    system: System,
    pace: Pace,
}

impl Drop for Host {
    fn drop(&mut self) {
        let own = self.system.reads();
        let mut all = lock(&self.hosts.reads);
        all.clock |= own.clock;
        all.process_id |= own.process_id;
        all.variables.extend(own.variables);
    }
}

impl Host {
    /// Calls code of the application on this host.
    pub(crate) fn enter<R>(&self, run: impl FnOnce() -> R) -> R {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.system.enter(run)));
        outcome.unwrap_or_else(|panic| {
            self.reject_newest_variable();
            resume_unwind(panic)
        })
    }

    /// Records that the application has failed, possibly at the value of a replaced variable.
    pub(crate) fn reject_newest_variable(&self) {
        if let Some(newest) = self.system.reads().variables.pop() {
            lock(&self.hosts.reads).rejected.get_or_insert(newest);
        }
    }

    /// See [`System::with_failing_sync`].
    pub(crate) fn with_failing_sync<R>(
        &self,
        number: NonZeroU64,
        run: impl FnOnce() -> R,
    ) -> (R, bool) {
        self.system.with_failing_sync(number, run)
    }

    /// Advances the clocks to a call at replicated time `time_ms`, and makes it.
    pub(crate) fn enter_at<R>(&self, time_ms: u64, run: impl FnOnce() -> R) -> R {
        match &self.pace {
            Pace::Live => self.system.advance_to(time_ms.saturating_sub(START_MS)),
            Pace::Replaying => {}
            Pace::Pausing(random) => {
                let random = &mut lock(random);
                if random.u8(..8) == 0 {
                    let pause_ms = any_magnitude(random, DAY_MS);
                    self.system.advance_to(self.system.uptime_ms() + pause_ms);
                }
            }
        }
        self.enter(run)
    }

    /// Creates a state machine whose methods all run on this host.
    pub(crate) fn start(self, create: impl FnOnce() -> Box<dyn AnyStateMachine>) -> HostedMachine {
        HostedMachine { inner: self.enter(create), host: Arc::new(self) }
    }
}

/// A number up to `max` for which each order of magnitude is equally likely.
pub(crate) fn any_magnitude(random: &mut Rng, max: u64) -> u64 {
    let shift = random.u32(..=max.ilog2());
    random.u64(..=max >> shift)
}

/// Calls `run` on a new thread, whose hash keys derive from `seed`.
///
/// The standard library draws the keys of `HashMap` once per thread. On a new thread, neither they
/// nor the thread-local variables of the application depend on earlier seeds.
pub(crate) fn on_new_thread<R: Send>(seed: u64, run: impl FnOnce() -> R + Send) -> R {
    let seeded = move || {
        System::new(Settings { seed, ..Settings::default() }).enter(RandomState::new);
        run()
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, seeded).expect("the system starts a thread");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// A state machine whose methods run on a host.
pub(crate) struct HostedMachine {
    inner: Box<dyn AnyStateMachine>,
    host: Arc<Host>,
}

impl StateMachine for HostedMachine {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.host
            .enter_at(context.time_ms, || self.inner.methods_mut().apply(context, command, reply));
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.host.enter_at(context.time_ms, || self.inner.methods().query(context, query, reply));
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.host.enter(|| self.inner.methods().next_deadline_ms())
    }

    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.host.enter_at(time_ms, || self.inner.methods_mut().advance(time_ms))
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().set_time_back(by_ms))
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().end_batch(context))
    }

    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().enter_new_cluster(time_ms))
    }

    fn checkpoint(&self) -> Option<CheckpointView> {
        let inner = self.host.enter(|| self.inner.methods().checkpoint())?;
        let host = Arc::clone(&self.host);
        Some(CheckpointView::new(move |out| host.enter(|| inner.write_to(out))))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().restore(image))
    }

    fn inner(&self) -> &dyn StateMachine {
        self
    }

    fn describer(&self) -> Option<Describer> {
        self.inner.methods().describer()
    }
}
