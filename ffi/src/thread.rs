//! The one place where Quorate starts threads and child processes.
//!
//! A new thread normally inherits its signal mask and CPU affinity from whichever thread happened
//! to start it. That is wrong inside someone else's process, so every Quorate thread gets:
//!
//! * **An 8 MiB stack,** the glibc default. These threads call the application, which may be C.
//! * **All asynchronous signals blocked,** so that the application's handlers, `sigwait` and
//!   `signalfd` work as if Quorate were not there. A write to a closed pipe fails with `EPIPE`
//!   instead of killing the process (signal(7)).
//! * **The main thread's CPU affinity,** which is what `taskset` sets, minus any [`DedicatedCore`].

use parking_lot::Mutex;
use rustix::process::{Pid, getpid};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io;
use std::process::{Child, Command};
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};

const STACK_BYTES: usize = 8 << 20;

/// Signals that stay unblocked, so that crash handlers, debuggers and profilers keep working.
const UNBLOCKED: [i32; 8] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGPROF,
    libc::SIGSEGV,
    libc::SIGSYS,
    libc::SIGTRAP,
];

/// The cores that are reserved for one thread each.
static DEDICATED: Mutex<Vec<usize>> = Mutex::new(Vec::new());

/// Starts a thread.
///
/// # Errors
/// If the system cannot create one.
pub fn spawn<T: Send + 'static>(
    name: impl Into<String>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    with_builder(name.into(), |builder| builder.spawn(on_shared_cores(run)))
}

/// Starts a thread that may borrow from `scope`.
///
/// # Errors
/// If the system cannot create one.
pub fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    run: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    with_builder(name.into(), |builder| builder.spawn_scoped(scope, on_shared_cores(run)))
}

/// Starts a process that stays off the dedicated cores, and that `kill` can stop.
///
/// # Errors
/// Those of [`Command::spawn`].
pub fn spawn_child(command: &mut Command) -> io::Result<Child> {
    // A failed write may have left one of these pending for this thread.
    let _mask = SignalMask::block(|signal| [libc::SIGPIPE, libc::SIGXFSZ].contains(&signal));
    command.spawn().inspect(|child| use_shared_cores(Some(Pid::from_child(child))))
}

fn with_builder<T>(name: String, spawn: impl FnOnce(Builder) -> T) -> T {
    // If the new thread set its own mask, a signal could reach it first.
    let _mask = SignalMask::block(|signal| !UNBLOCKED.contains(&signal));
    spawn(Builder::new().name(name).stack_size(STACK_BYTES))
}

fn on_shared_cores<T>(run: impl FnOnce() -> T) -> impl FnOnce() -> T {
    || {
        use_shared_cores(None);
        run()
    }
}

/// Moves a process, or the current thread, to the cores that are not dedicated, if there are any.
fn use_shared_cores(process: Option<Pid>) {
    let Ok(all) = sched_getaffinity(Some(getpid())) else { return };
    let mut shared = all;
    DEDICATED.lock().iter().for_each(|core| shared.unset(*core));
    // If this fails, the inherited affinity remains, which only costs latency.
    let _ = sched_setaffinity(process, if shared.count() > 0 { &shared } else { &all });
}

/// Restores the current thread's signal mask when dropped.
struct SignalMask(libc::sigset_t);

impl SignalMask {
    fn block(is_blocked: impl Fn(i32) -> bool) -> Self {
        // SAFETY: `sigset_t` is an array of integers, and all zeros is the empty set on Linux.
        let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
        for signal in (1..=libc::SIGRTMAX()).filter(|signal| is_blocked(*signal)) {
            // SAFETY: `set` is initialized. The call rejects signals that libc reserves.
            unsafe { libc::sigaddset(&mut set, signal) };
        }
        Self(Self::replace(set))
    }

    fn replace(set: libc::sigset_t) -> libc::sigset_t {
        let mut previous = set;
        // SAFETY: both pointers refer to initialized sets that outlive the call.
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &set, &mut previous) };
        previous
    }
}

impl Drop for SignalMask {
    fn drop(&mut self) {
        Self::replace(self.0);
    }
}

/// A core that is reserved for the current thread. Threads started later stay off it.
#[derive(Debug)]
pub struct DedicatedCore(usize);

impl DedicatedCore {
    /// Pins the current thread to `core`.
    ///
    /// # Errors
    /// If the core is already reserved, or the process may not use it.
    pub fn claim(core: usize) -> io::Result<Self> {
        let unusable = |why: &str| {
            let text = format!("`dedicated_core` is {core}, {why}: choose another core");
            io::Error::new(io::ErrorKind::InvalidInput, text)
        };
        let mut dedicated = DEDICATED.lock();
        if dedicated.contains(&core) {
            return Err(unusable("which another replica of this process occupies"));
        }
        let mut only = CpuSet::new();
        if core < CpuSet::MAX_CPU {
            only.set(core);
        }
        sched_setaffinity(None, &only).map_err(|_| unusable("on which this process cannot run"))?;
        dedicated.push(core);
        Ok(Self(core))
    }
}

impl Drop for DedicatedCore {
    fn drop(&mut self) {
        DEDICATED.lock().retain(|core| *core != self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_blocked(task: &str, signal: i32) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{task}/status")).unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap();
        u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal - 1) & 1 == 1
    }

    #[test]
    fn threads_block_signals_but_their_creator_and_their_children_do_not() {
        let mask = || {
            [libc::SIGPIPE, libc::SIGTERM, libc::SIGSEGV].map(|it| is_blocked("thread-self", it))
        };
        let before = mask();
        let run = move || (spawn_child(Command::new("sleep").arg("10")).unwrap(), mask());
        let (mut child, inside) = spawn("test", run).unwrap().join().unwrap();
        let ignores_kill = is_blocked(&child.id().to_string(), libc::SIGTERM);
        child.kill().and_then(|()| child.wait()).unwrap();
        assert_eq!((inside, mask(), ignores_kill), ([true, true, false], before, false));
    }

    #[test]
    fn a_thread_has_a_large_stack_and_leaves_the_dedicated_core_of_its_creator() {
        let cores = sched_getaffinity(None).unwrap().count();
        let worker = || {
            let mut buffer = [0u8; 3 << 20];
            std::hint::black_box(&mut buffer);
            sched_getaffinity(None).unwrap()
        };
        let pinned = move || {
            let core = DedicatedCore::claim(rustix::thread::sched_getcpu()).unwrap();
            spawn("worker", worker).unwrap().join().unwrap().is_set(core.0)
        };
        assert_eq!(spawn("pinned", pinned).unwrap().join().unwrap(), cores == 1);
    }
}
