//! The one place where Quorate starts threads and child processes.
//!
//! These threads run inside someone else's process, so each of them gets:
//!
//! * **An 8 MiB stack,** the glibc default. These threads call the application, which may be C.
//! * **All asynchronous signals blocked,** so that the application's handlers, `sigwait` and
//!   `signalfd` work as if Quorate were not there. A write to a closed pipe fails with `EPIPE`
//!   instead of killing the process (signal(7)).
//! * **The [`CpuMask`] of the thread that started the replica,** minus any [`DedicatedCore`]. DPDK
//!   and SPDK processes pin their main thread, and keep a library away from it by starting the
//!   library from another thread.
//! * **The `tracing` span of the code that started it,** which tells the logs of replicas apart.
//!
//! Creating a thread takes up to 200 µs, as long as dozens of commits. A replica's thread therefore
//! leaves that to a [`Launcher`].

use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};
use std::cell::{Cell, RefCell};
use std::io;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel, sync_channel};
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};
use tracing::Span;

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

static CORES: Mutex<Cores> = Mutex::new(Cores { dedicated: Vec::new(), sharers: Vec::new() });

thread_local! {
    static SHARER: Sharer = Sharer::register();
    /// Set while this thread is inside [`CpuMask::for_new_threads`].
    static MASK_FOR_NEW_THREADS: Cell<Option<CpuMask>> = const { Cell::new(None) };
    /// The queue of the [`Launcher`] that creates this thread's background threads.
    static LAUNCHER: RefCell<Option<Sender<Launch>>> = const { RefCell::new(None) };
}

/// Starts a thread.
///
/// # Errors
/// If the system cannot create one.
pub fn spawn<T: Send + 'static>(
    name: impl Into<String>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn_boxed(name.into(), Box::new(run))
}

/// Starting a thread takes much generic code. With a box, it is not compiled again for each caller.
fn spawn_boxed<T: Send + 'static>(
    name: String,
    run: Box<dyn FnOnce() -> T + Send>,
) -> io::Result<JoinHandle<T>> {
    let span = Span::current();
    with_builder(name, |builder| builder.spawn(on_shared_cores(move || span.in_scope(run))))
}

/// Starts a thread whose result is not needed. If the current thread has a [`Launcher`], this only
/// queues the request. Callers limit the number of their threads, which bounds that queue.
///
/// # Errors
/// If there is no launcher, and the system cannot create a thread.
pub fn spawn_background(
    name: &'static str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<Background> {
    launch_background(name, Box::new(run))
}

fn launch_background(name: &'static str, run: Box<dyn FnOnce() + Send>) -> io::Result<Background> {
    let (is_running, ended) = channel();
    // The launcher's own span would not name the shard.
    let span = Span::current();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || {
        // Dropped after everything that `run` owns, even if it panics.
        let _is_running = is_running;
        span.in_scope(run);
    });
    let launch = Launch { name, work };
    let rejected = match LAUNCHER.with_borrow(Option::clone) {
        Some(launcher) => launcher.send(launch).err().map(|error| error.0),
        None => Some(launch),
    };
    if let Some(Launch { name, work }) = rejected {
        spawn(name, work)?;
    }
    Ok(Background(Mutex::new(ended)))
}

/// A handle to work started with [`spawn_background`]. Dropping it does not stop the work.
#[derive(Debug)]
pub struct Background(Mutex<Receiver<()>>);

impl Background {
    /// Whether the work has returned or panicked.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.0.lock().try_recv() == Err(TryRecvError::Disconnected)
    }

    /// Waits until the work has returned or panicked, and has dropped all that it owned.
    pub fn join(self) {
        let _ = self.0.into_inner().recv();
    }
}

struct Launch {
    name: &'static str,
    work: Box<dyn FnOnce() + Send>,
}

/// A thread that creates threads on behalf of others. It exits once this value has been dropped and
/// all threads that [use](Launcher::attach) it have exited.
#[derive(Clone, Debug)]
pub struct Launcher(Sender<Launch>);

impl Launcher {
    /// Starts the launcher, and also returns its thread.
    ///
    /// # Errors
    /// If the system cannot create a thread.
    pub fn start(name: impl Into<String>) -> io::Result<(Self, JoinHandle<()>)> {
        let (sender, launches) = channel();
        let thread = spawn(name, move || launches.into_iter().for_each(Self::launch))?;
        Ok((Self(sender), thread))
    }

    /// Routes the current thread's calls of [`spawn_background`] through this launcher.
    pub fn attach(self) {
        LAUNCHER.set(Some(self.0));
    }

    /// It is too late to report an error to the requester, so if the system is out of threads, the
    /// launcher does the work itself.
    fn launch(Launch { name, work }: Launch) {
        let (sender, receiver) = sync_channel::<Box<dyn FnOnce() + Send>>(1);
        let _ = spawn(name, move || receiver.into_iter().for_each(|work| work()));
        if let Err(unsent) = sender.send(work) {
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(unsent.0));
        }
    }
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
/// The child inherits the signal mask, so this thread accepts signals during the call. Do not use
/// it in a process that relies on `sigwait` or `signalfd`.
///
/// # Errors
/// Fails if [`Command::spawn`] does.
pub fn spawn_child(command: &mut Command) -> io::Result<Child> {
    // These two stay blocked: a failed write may have left one pending, which would kill us.
    let _mask = SignalMask::block(|signal| [libc::SIGPIPE, libc::SIGXFSZ].contains(&signal));
    let cpus = CpuMask::current();
    command.spawn().inspect(|child| CORES.lock().place(Pid::from_child(child), cpus))
}

fn with_builder<T>(name: String, spawn: impl FnOnce(Builder) -> T) -> T {
    // If the new thread set its own mask, a signal could reach it first.
    let _mask = SignalMask::block(|signal| !UNBLOCKED.contains(&signal));
    spawn(Builder::new().name(name).stack_size(STACK_BYTES))
}

fn on_shared_cores<T>(run: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let cpus = CpuMask::current();
    move || {
        cpus.for_new_threads(avoid_dedicated_cores);
        run()
    }
}

/// Keeps the current thread off every [`DedicatedCore`], including those that are claimed later.
/// Threads that this module starts do so automatically.
pub fn avoid_dedicated_cores() {
    SHARER.with(|_| ());
}

/// The CPUs that a replica's threads may use.
///
/// A new thread inherits the mask of the thread that creates it. That is not enough for a method
/// such as a backup, which the application may call on any of its threads, including a pinned one.
/// The owner of such a method saves the mask at startup, and uses [`CpuMask::for_new_threads`].
#[derive(Clone, Copy, Debug)]
pub struct CpuMask {
    cpus: CpuSet,
    /// Whether these were all of the process's CPUs. The mask then grows with its cpuset.
    is_whole: bool,
}

/// The mask of the process's main thread.
fn process_cpus() -> CpuSet {
    sched_getaffinity(Some(rustix::process::getpid())).unwrap_or_default()
}

impl CpuMask {
    /// Returns the mask that a thread would get if the current thread started it now.
    #[must_use]
    pub fn current() -> Self {
        if let Some(mask) = MASK_FOR_NEW_THREADS.get() {
            return mask;
        }
        // The call only fails on a host with more than 1,024 CPUs. The kernel rejects an empty
        // mask, so new threads then keep the one that they have inherited.
        let cpus = sched_getaffinity(None).unwrap_or_default();
        let own = Self { cpus, is_whole: cpus == process_cpus() };
        if cpus.count() != 1 {
            return own;
        }

        // If that one core is dedicated, return the mask from before the claim, so that new threads
        // stay off it. This thread may have only inherited the core.
        let cores = CORES.lock();
        let claim = cores.dedicated.iter().find(|(core, _)| cpus.is_set(*core));
        claim.map_or(own, |(_, before_claim)| *before_claim)
    }

    fn cpus_now(self) -> CpuSet {
        let now = process_cpus();
        let is_kept = |cpu| !self.cpus.is_set(cpu) || now.is_set(cpu);
        if self.is_whole && (0..CpuSet::MAX_CPU).all(is_kept) { now } else { self.cpus }
    }

    /// Calls `run`, and gives this mask to the threads that it starts through this module. The
    /// current thread stays where it is.
    pub fn for_new_threads<T>(self, run: impl FnOnce() -> T) -> T {
        struct Restore(Option<CpuMask>);
        impl Drop for Restore {
            fn drop(&mut self) {
                MASK_FOR_NEW_THREADS.set(self.0);
            }
        }

        let _restore = Restore(MASK_FOR_NEW_THREADS.replace(Some(self)));
        run()
    }
}

struct Cores {
    /// The cores that are reserved for one thread each, and the mask which that thread had before.
    dedicated: Vec<(usize, CpuMask)>,
    /// The threads that share the other cores, and their masks including any dedicated cores.
    sharers: Vec<(Pid, CpuMask)>,
}

impl Cores {
    /// Moves a thread or process to the cores in `all` that are not dedicated, if there are any.
    fn place(&self, task: Pid, mask: CpuMask) {
        let all = mask.cpus_now();
        let mut shared = all;
        self.dedicated.iter().for_each(|(core, _)| shared.unset(*core));
        let wanted = if shared.count() > 0 { shared } else { all };
        // Since Linux 6.2, a thread that has set its mask doesn't get CPUs that its cpuset gains.
        if sched_getaffinity(Some(task)) != Ok(wanted) {
            // If this fails, the previous affinity remains, which only costs latency.
            let _ = sched_setaffinity(Some(task), &wanted);
        }
    }

    fn place_sharers(&self) {
        for (thread, mask) in &self.sharers {
            self.place(*thread, *mask);
        }
    }
}

/// A thread's entry in [`Cores::sharers`]. It must be removed before the kernel can reuse the
/// thread's ID.
struct Sharer(Pid);

impl Sharer {
    fn register() -> Self {
        let (thread, mask) = (gettid(), CpuMask::current());
        let mut cores = CORES.lock();
        cores.sharers.push((thread, mask));
        cores.place(thread, mask);
        Self(thread)
    }
}

impl Drop for Sharer {
    fn drop(&mut self) {
        CORES.lock().sharers.retain(|(thread, _)| *thread != self.0);
    }
}

/// Calls `install` to install signal handlers. If the process was ignoring `SIGHUP` before, it goes
/// back to ignoring it afterwards, so that nohup(1) keeps working.
pub fn keeping_hangup_ignored<T>(install: impl FnOnce() -> T) -> T {
    // SAFETY: `sigaction` consists of integers and optional pointers, so all zeros is valid.
    let mut before: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: without a new action, the call only fills `before`, which outlives it.
    unsafe { libc::sigaction(libc::SIGHUP, std::ptr::null(), &mut before) };
    let installed = install();
    if before.sa_sigaction == libc::SIG_IGN {
        // SAFETY: ignoring a signal runs no code.
        unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
    }
    installed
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

/// A core that is reserved for the current thread. Quorate's other threads stay off it.
#[derive(Debug)]
pub struct DedicatedCore(usize);

impl DedicatedCore {
    /// Pins the current thread to `core`.
    ///
    /// # Errors
    /// If the core is already reserved, or the process may not use it.
    pub fn claim(core: usize) -> io::Result<Self> {
        let unusable = |why: &str| {
            let text = format!("`dedicated_core` is {core}, but {why}. Choose another core");
            io::Error::new(io::ErrorKind::InvalidInput, text)
        };
        let before_claim = CpuMask::current();
        let mut cores = CORES.lock();
        if cores.dedicated.iter().any(|(claimed, _)| *claimed == core) {
            return Err(unusable("another replica in this process already uses that core"));
        }
        let mut only = CpuSet::new();
        if core < CpuSet::MAX_CPU {
            only.set(core);
        }
        sched_setaffinity(None, &only)
            .map_err(|_| unusable("this process cannot run on that core"))?;
        cores.dedicated.push((core, before_claim));
        cores.sharers.retain(|(thread, _)| *thread != gettid());
        cores.place_sharers();
        Ok(Self(core))
    }
}

impl Drop for DedicatedCore {
    fn drop(&mut self) {
        let mut cores = CORES.lock();
        cores.dedicated.retain(|(core, _)| *core != self.0);
        cores.place_sharers();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, kill_process};
    use std::os::unix::process::ExitStatusExt;

    fn is_blocked(signal: i32) -> bool {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap();
        u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal - 1) & 1 == 1
    }

    #[test]
    fn threads_block_signals_but_their_creator_does_not() {
        let mask = || [libc::SIGPIPE, libc::SIGTERM, libc::SIGSEGV].map(is_blocked);
        let before = mask();
        let inside = spawn("test", mask).unwrap().join().unwrap();
        assert_eq!((inside, mask()), ([true, true, false], before));
    }

    #[test]
    fn a_child_obeys_sigterm() {
        let run = || spawn_child(Command::new("sleep").arg("10")).unwrap();
        let mut child = spawn("test", run).unwrap().join().unwrap();
        // We send a signal instead of reading the child's mask, because a child under qemu-user
        // blocks all signals while it starts.
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
    }

    #[test]
    fn a_launcher_creates_the_background_threads_of_an_attached_thread() {
        let (queue, launches) = channel();
        let (ran, has_run) = channel();
        let request = move || {
            Launcher(queue).attach();
            spawn_background("work", move || ran.send(()).unwrap()).unwrap()
        };
        let background = spawn("replica", request).unwrap().join().unwrap();
        assert!(!background.is_finished());

        Launcher::launch(launches.try_recv().expect("the request is only queued"));
        background.join();
        assert_eq!(has_run.try_recv(), Ok(()));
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
