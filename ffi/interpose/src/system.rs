//! [`System`] holds the simulated values, and records which of them were read.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZeroU64;
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The simulated values for environment variables, chosen to parse as a number or a flag. `None`
/// means unset.
const VALUES: [Option<&CStr>; 7] =
    [None, Some(c"0"), Some(c"1"), Some(c"3"), Some(c"100000"), Some(c"true"), Some(c"false")];

/// Prefixes of variables used by the toolchain, the loader and allocators. These are never
/// replaced.
const TOOLCHAIN_VARIABLES: [&str; 7] =
    ["RUST_", "CARGO_", "LLVM_", "LD_", "MALLOC_", "MIMALLOC_", "TMPDIR"];

/// Space for recording the names of variables that were read. Once it is full, further variables
/// keep their real values.
const NAMES_BYTES_MAX: usize = 4096;

/// Higher than any real Linux process ID, so that a signal sent to a simulated ID reaches nobody.
const PROCESS_ID_MIN: i32 = 1 << 23;

/// The parameters of a [`System`]. Every combination of values is safe.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The wall clock at uptime zero, in milliseconds since 1970.
    pub boot_time_ms: u64,
    /// How many microseconds the uptime advances each time a clock is read.
    pub tick_us: u64,
    /// Determines the process ID, the random bytes and the values of variables.
    pub seed: u64,
    /// Whether environment variables are replaced.
    pub replaces_variables: bool,
    /// Variables that always keep their real values.
    pub real_variables: Arc<BTreeSet<String>>,
}

/// What threads have read from a [`System`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// A wall clock or a monotonic clock.
    pub clock: bool,
    /// The process ID.
    pub process_id: bool,
    /// The variables whose values were replaced, in the order they were first read.
    pub variables: Vec<String>,
}

/// The simulated operating system of one machine.
#[derive(Debug)]
pub struct System {
    settings: Settings,
    /// The monotonic clock. The wall clock advances with it.
    uptime_us: AtomicU64,
    /// Number of random bytes so far.
    random_bytes: AtomicU64,
    /// How many more syncs until one fails, counting the failing one. Zero if none will fail.
    syncs_to_failure: AtomicU64,
    has_read_clock: AtomicBool,
    has_read_process_id: AtomicBool,
    /// The names of [`Reads::variables`], each followed by a zero. It never outgrows its capacity.
    names: Mutex<Vec<u8>>,
}

thread_local! {
    /// The system of the innermost active [`System::enter`], or null. It has no destructor and
    /// needs no initialization, so it is accessible even while a thread is starting or exiting.
    pub(crate) static CURRENT: Cell<*const System> = const { Cell::new(ptr::null()) };
}

/// Restores [`CURRENT`] when dropped, even after a panic.
struct Restore(*const System);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

impl System {
    /// A system with an uptime of zero.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            uptime_us: AtomicU64::new(0),
            random_bytes: AtomicU64::new(0),
            syncs_to_failure: AtomicU64::new(0),
            has_read_clock: AtomicBool::new(false),
            has_read_process_id: AtomicBool::new(false),
            names: Mutex::new(Vec::with_capacity(NAMES_BYTES_MAX)),
        }
    }

    /// Calls `run`. During the call, the current thread (and no other) sees this system's values.
    pub fn enter<R>(&self, run: impl FnOnce() -> R) -> R {
        let _outer = Restore(CURRENT.replace(self));
        run()
    }

    /// Returns the monotonic clock in milliseconds, without advancing it.
    #[must_use]
    pub fn uptime_ms(&self) -> u64 {
        self.uptime_us.load(Relaxed) / 1000
    }

    /// Advances the clocks to an uptime in milliseconds, unless they are past it.
    pub fn advance_to(&self, uptime_ms: u64) {
        self.uptime_us.fetch_max(uptime_ms.saturating_mul(1000), Relaxed);
    }

    /// Calls `run`, making the `number`th sync (counting from 1) fail with `EIO`. Returns the
    /// result of `run`, and whether it got as far as that sync.
    pub fn with_failing_sync<R>(&self, number: NonZeroU64, run: impl FnOnce() -> R) -> (R, bool) {
        self.syncs_to_failure.store(number.get(), Relaxed);
        let returned = run();
        (returned, self.syncs_to_failure.swap(0, Relaxed) == 0)
    }

    /// What threads have read so far.
    #[must_use]
    pub fn reads(&self) -> Reads {
        let names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let names = String::from_utf8_lossy(&names);
        Reads {
            clock: self.has_read_clock.load(Relaxed),
            process_id: self.has_read_process_id.load(Relaxed),
            variables: names.split_terminator('\0').map(str::to_owned).collect(),
        }
    }
}

/// The value of an environment variable.
#[allow(dead_code, reason = "other targets have no `getenv` that reads it")]
pub(crate) enum Variable {
    Real,
    /// `None` means unset.
    Replaced(Option<&'static CStr>),
}

/// The results of the C functions. None of these methods allocates, blocks or panics.
#[allow(dead_code, reason = "other targets have no C functions that call them")]
impl System {
    /// At most 2^64 microseconds.
    pub(crate) fn monotonic_clock(&self) -> Duration {
        self.has_read_clock.store(true, Relaxed);
        let ticked = |uptime_us: u64| uptime_us.saturating_add(self.settings.tick_us);
        Duration::from_micros(ticked(self.uptime_us.update(Relaxed, Relaxed, ticked)))
    }

    /// Less than 2^55 seconds, so it fits a `time_t`.
    pub(crate) fn wall_clock(&self) -> Duration {
        Duration::from_millis(self.settings.boot_time_ms).saturating_add(self.monotonic_clock())
    }

    pub(crate) fn variable(&self, name: &CStr) -> Variable {
        let Ok(text) = name.to_str() else { return Variable::Real };
        let is_real = !self.settings.replaces_variables
            || TOOLCHAIN_VARIABLES.iter().any(|prefix| text.starts_with(prefix))
            || self.settings.real_variables.contains(text);
        if is_real || !self.record(name.to_bytes_with_nul()) {
            return Variable::Real;
        }
        Variable::Replaced(VALUES[self.hash(text) as usize % VALUES.len()])
    }

    /// Adds a NUL-terminated name to `names`. Returns whether the name is recorded there now.
    fn record(&self, name: &[u8]) -> bool {
        // This thread may already hold the lock, because `reads` allocates and allocators read
        // environment variables.
        let Ok(mut names) = self.names.try_lock() else { return false };
        if names.split_inclusive(|byte| *byte == 0).any(|known| known == name) {
            return true;
        }
        let fits = name.len() <= NAMES_BYTES_MAX - names.len();
        if fits {
            names.extend_from_slice(name);
        }
        fits
    }

    pub(crate) fn process_id(&self) -> i32 {
        self.has_read_process_id.store(true, Relaxed);
        PROCESS_ID_MIN + i32::from(self.hash(()) as u16)
    }

    pub(crate) fn random_byte(&self) -> u8 {
        self.hash(self.random_bytes.fetch_add(1, Relaxed)) as u8
    }

    pub(crate) fn sync_fails(&self) -> bool {
        self.syncs_to_failure.update(Relaxed, Relaxed, |syncs| syncs.saturating_sub(1)) == 1
    }

    fn hash(&self, value: impl Hash) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((self.settings.seed, value))
    }
}
