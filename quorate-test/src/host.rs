//! Gives each replica a simulated [`Host`] with its own clocks, environment variables, process ID
//! and random bytes.
//!
//! The replicas in a test run in one process, within milliseconds of each other. If they shared the
//! real clock and environment, a state machine that depends on them would pass, including the
//! classic bug of comparing the real clock with a replicated deadline. We therefore override the
//! relevant glibc functions (see `ffi/interpose`) to return values derived from the seed. Reading
//! them is not an error, because a correct state machine may time itself or write logs. Only a
//! different reply or state fails a seed.
//!
//! Child processes would avoid the unsafe code, but they see the same date as their parent, a 30 s
//! deadline would really take 30 s, and we would not know which variables to change. libfaketime
//! has to be installed and preloaded, and doesn't cover environment variables.

use crate::Rng;
use crate::workload::Subject;
use quorate::session::{Ended, SessionInfo};
use quorate::{AnyView, BytesMut, CheckpointView, Context, StateMachine};
use quorate_interpose::{Settings, System};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher, RandomState};
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The initial replicated time, in milliseconds since the Unix epoch. Simulated clusters use the
/// same.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
pub(crate) const DAY_MS: u64 = 86_400_000;

/// Upper limits for a wall clock's error. Small errors fall between two of the state's deadlines,
/// and large ones change the date.
const OFFSETS_MS: [u64; 5] = [2_000, 120_000, 2 * DAY_MS, 400 * DAY_MS, 3_650 * DAY_MS];
/// How far a clock advances between two readings. This is never zero, so that a loop that waits for
/// a certain time terminates.
const TICKS_US: [u64; 3] = [1, 3_000, 2_000_000];

/// Stack size of the threads that run state machines, the same as for a main thread.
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
    /// If a state machine panicked after reading a simulated variable, the last one that it read.
    /// Only the first such panic is recorded.
    rejected: Option<String>,
}

impl Hosts {
    pub(crate) fn new(same_variables: BTreeSet<String>) -> Self {
        Self { same_variables: Arc::new(same_variables), reads: Arc::default() }
    }

    /// Returns a host that has the real environment variables, and whose clock shows replicated
    /// time.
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

    /// Returns a variable whose simulated value may have caused a panic.
    pub(crate) fn rejected_variable(&self) -> Option<String> {
        lock(&self.reads).rejected.clone()
    }

    /// Lists what the state machines have read, for an error message. Returns `None` if they read
    /// nothing.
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

/// How a host's clocks advance between two calls into its state machine.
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
    /// Runs application code on this host.
    pub(crate) fn enter<R>(&self, run: impl FnOnce() -> R) -> R {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.system.enter(run)));
        outcome.unwrap_or_else(|panic| {
            self.reject_newest_variable();
            resume_unwind(panic)
        })
    }

    /// Records that the application failed, possibly because of a simulated variable's value.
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

    /// Advances the clocks to replicated time `time_ms`, then calls `run` on this host.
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
    pub(crate) fn start(self, create: impl FnOnce() -> Box<dyn Subject>) -> HostedMachine {
        let inner = self.enter(create);
        HostedMachine { version: *inner.methods().versions().start(), inner, host: Arc::new(self) }
    }
}

/// Returns a random number up to `max`, with each order of magnitude equally likely.
pub(crate) fn any_magnitude(random: &mut Rng, max: u64) -> u64 {
    let shift = random.u32(..=max.ilog2());
    random.u64(..=max >> shift)
}

/// Calls `run` on a new thread, whose hash keys are derived from `seed`.
///
/// The standard library generates `HashMap` keys once per thread. Using a new thread keeps both
/// those keys and the application's thread-locals independent of earlier seeds.
pub(crate) fn on_new_thread<R: Send>(seed: u64, run: impl FnOnce() -> R + Send) -> R {
    let seeded = move || {
        System::new(Settings { seed, ..Settings::default() }).enter(RandomState::new);
        run()
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread =
            builder.spawn_scoped(scope, seeded).expect("cannot start a thread for the simulation");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// A state machine whose methods run on a host.
pub(crate) struct HostedMachine {
    pub(crate) inner: Box<dyn Subject>,
    host: Arc<Host>,
    /// The application version of the last step of a history.
    pub(crate) version: u32,
}

#[deny(clippy::missing_trait_methods)]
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

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.host.enter_at(context.time_ms, || self.inner.methods_mut().advance(context))
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().set_time_back(by_ms))
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().end_batch(context))
    }

    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().enter_new_cluster(context))
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().session_opened(context, session))
    }

    fn session_ended(&mut self, context: &Context, it: &SessionInfo, why: Ended) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().session_ended(context, it, why))
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        let inner = self.host.enter(|| self.inner.methods().checkpoint(version))?;
        let host = Arc::clone(&self.host);
        Some(CheckpointView::new(move |out| host.enter(|| inner.write_to(out))))
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        self.host.enter(|| self.inner.methods_mut().restore(image, version))
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.inner.methods().versions()
    }

    fn application_name(&self) -> Option<&'static str> {
        self.inner.methods().application_name()
    }

    fn view(&self) -> io::Result<AnyView> {
        self.host.enter(|| self.inner.methods().view())
    }

    fn checkpoint_format(&self) -> Option<u32> {
        // The simulation compares the states itself, after every command.
        None
    }
}
