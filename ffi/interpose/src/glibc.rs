//! Our replacements for glibc's functions. Each has the same signature and contract as the
//! original.
//!
//! To get the real values, we use system calls and `secure_getenv` instead of `dlsym(RTLD_NEXT)`.
//! That is because `dlsym` may allocate, and allocators call these functions while they are
//! initializing.

use crate::system::{CURRENT, System, Variable};
use libc::{c_char, c_int, c_long, c_uint, c_void, clockid_t, pid_t, time_t, timespec, timeval};
use std::ffi::CStr;
use std::ptr;

unsafe extern "C" {
    /// The same as `getenv`, except in a setuid binary.
    fn secure_getenv(name: *const c_char) -> *mut c_char;
}

/// Calls `read` with this thread's simulated system, if it has one.
fn replaced<R>(read: impl FnOnce(&System) -> R) -> Option<R> {
    // SAFETY: only `System::enter` stores a pointer. It borrows the system, and removes the pointer
    // before it returns or unwinds. It is a caller of this function, on this thread.
    unsafe { CURRENT.get().as_ref() }.map(read)
}

/// Returns the simulated time, or `None` for CPU time clocks and outside a simulated system.
fn replaced_clock(clock: clockid_t) -> Option<timespec> {
    let time = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => replaced(System::wall_clock)?,
        libc::CLOCK_MONOTONIC
        | libc::CLOCK_MONOTONIC_COARSE
        | libc::CLOCK_MONOTONIC_RAW
        | libc::CLOCK_BOOTTIME => replaced(System::monotonic_clock)?,
        _ => return None,
    };
    Some(timespec { tv_sec: time.as_secs() as time_t, tv_nsec: time.subsec_nanos().into() })
}

fn wall_clock() -> timespec {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a local variable.
    unsafe { clock_gettime(libc::CLOCK_REALTIME, &raw mut now) };
    now
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int {
    let Some(now) = replaced_clock(clock) else {
        // SAFETY: the caller passes a writable `timespec`, which has the kernel's layout on 64-bit
        // targets.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) } as c_int;
    };
    // SAFETY: the caller passes a writable `timespec`.
    unsafe { out.write(now) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn gettimeofday(out: *mut timeval, zone: *mut c_void) -> c_int {
    if !zone.is_null() {
        // SAFETY: the caller passes a writable `timezone`: two integers, which glibc sets to zero.
        unsafe { zone.cast::<[c_int; 2]>().write([0; 2]) };
    }
    if !out.is_null() {
        let now = wall_clock();
        // SAFETY: the caller passes a writable `timeval`.
        unsafe { out.write(timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1000 }) };
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn time(out: *mut time_t) -> time_t {
    let seconds = wall_clock().tv_sec;
    if !out.is_null() {
        // SAFETY: the caller passes a writable `time_t`.
        unsafe { out.write(seconds) };
    }
    seconds
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getenv(name: *const c_char) -> *mut c_char {
    // SAFETY: the caller passes a C string.
    let text = unsafe { CStr::from_ptr(name) };
    match replaced(|system| system.variable(text)).unwrap_or(Variable::Real) {
        // SAFETY: it has the contract of `getenv`.
        Variable::Real => unsafe { secure_getenv(name) },
        Variable::Replaced(None) => ptr::null_mut(),
        // The caller of `getenv` must not modify the value.
        Variable::Replaced(Some(value)) => value.as_ptr().cast_mut(),
    }
}

#[unsafe(no_mangle)]
extern "C" fn getpid() -> pid_t {
    // SAFETY: the system call has no arguments and cannot fail.
    let real = || unsafe { libc::syscall(libc::SYS_getpid) } as pid_t;
    replaced(System::process_id).unwrap_or_else(real)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(out: *mut c_void, length: usize, flags: c_uint) -> isize {
    let filled = replaced(|system| {
        for index in 0..length {
            // SAFETY: the caller passes `length` writable bytes.
            unsafe { out.cast::<u8>().wrapping_add(index).write(system.random_byte()) };
        }
        length as isize
    });
    // SAFETY: the caller passes `length` writable bytes.
    let real = || unsafe { libc::syscall(libc::SYS_getrandom, out, length, flags) } as isize;
    filled.unwrap_or_else(real)
}

/// Inside a simulated system, fsync doesn't wait for the disk, since a test has nothing to lose in
/// a power failure.
fn sync(call: c_long, file: c_int) -> c_int {
    match replaced(System::sync_fails) {
        // SAFETY: both system calls take only a descriptor, and reject an invalid one.
        None => unsafe { libc::syscall(call, file) as c_int },
        Some(false) => 0,
        Some(true) => {
            // SAFETY: the function has no arguments and cannot fail.
            let errno = unsafe { libc::__errno_location() };
            // SAFETY: the pointer is to a variable of this thread.
            unsafe { errno.write(libc::EIO) };
            -1
        }
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    sync(libc::SYS_fsync, file)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    sync(libc::SYS_fdatasync, file)
}

#[cfg(test)]
mod tests {
    use crate::{Reads, Settings, System};
    use std::alloc::{GlobalAlloc, Layout};
    use std::cell::Cell;
    use std::ffi::CString;
    use std::hash::{BuildHasher, RandomState};
    use std::sync::Arc;
    use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

    thread_local!(static ALLOCATIONS: Cell<usize> = const { Cell::new(0) });

    /// Counts the allocations of each thread.
    struct Counting;

    #[global_allocator]
    static ALLOCATOR: Counting = Counting;

    // SAFETY: the system's allocator serves every call.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            ALLOCATIONS.set(ALLOCATIONS.get() + 1);
            // SAFETY: the caller's obligations are the same.
            unsafe { std::alloc::System.alloc(layout) }
        }

        unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
            // SAFETY: the caller's obligations are the same.
            unsafe { std::alloc::System.dealloc(pointer, layout) }
        }
    }

    fn system(seed: u64) -> System {
        System::new(Settings {
            boot_time_ms: 3000,
            tick_us: 5,
            seed,
            replaces_variables: true,
            real_variables: Arc::new(["PATH".to_owned()].into()),
        })
    }

    #[test]
    fn the_standard_library_reads_the_replaced_values() {
        assert!(crate::is_available());
        let system = system(1);
        system.enter(|| {
            assert_eq!(SystemTime::now(), UNIX_EPOCH + Duration::new(3, 5_000));
            system.advance_to(1000);
            let earlier = Instant::now();
            system.advance_to(21_000);
            assert_eq!(earlier.elapsed(), Duration::from_secs(20));
        });
        assert_eq!(system.reads(), Reads { clock: true, ..Reads::default() });
    }

    #[test]
    fn variables_depend_on_the_seed_unless_they_are_real() {
        let read = |seed, name| system(seed).enter(|| std::env::var_os(name));
        let values: Vec<_> = (0..50).map(|seed| read(seed, "INVENTED")).collect();
        assert!(values.contains(&None) && values.contains(&Some("100000".into())));
        for name in ["PATH", "CARGO_PKG_NAME"] {
            assert!((0..50).all(|seed| read(seed, name) == std::env::var_os(name)));
        }

        let system = system(1);
        system.enter(|| ["B", "PATH", "A", "B"].map(std::env::var_os));
        assert_eq!(system.reads().variables, ["B", "A"]);
    }

    #[test]
    fn c_code_reads_the_replaced_clock() {
        let mut seconds = 0;
        let mut time = libc::timeval { tv_sec: 0, tv_usec: 0 };
        // SAFETY: the pointer is to a local variable.
        let returned = system(1).enter(|| unsafe { libc::time(&raw mut seconds) });
        // SAFETY: the pointer is to a local variable, and the time zone may be null.
        system(1).enter(|| unsafe { libc::gettimeofday(&raw mut time, std::ptr::null_mut()) });
        assert_eq!((returned, seconds, time.tv_sec, time.tv_usec), (3, 3, 3, 5));
    }

    #[test]
    fn the_hash_keys_of_a_new_thread_come_from_the_system() {
        let hash = |seed| {
            let run = move || system(seed).enter(|| RandomState::new().hash_one(0));
            std::thread::spawn(run).join().unwrap()
        };
        assert_eq!(hash(1), hash(1));
        assert_ne!(hash(1), hash(2));
    }

    #[test]
    fn other_threads_and_later_code_read_the_real_values() {
        let real = std::process::id();
        system(1).enter(|| {
            let replaced = std::process::id();
            assert_ne!(replaced, real);
            assert_eq!(std::thread::spawn(std::process::id).join().unwrap(), real);
            std::panic::catch_unwind(|| system(2).enter(|| panic!("unwinds"))).unwrap_err();
            assert_eq!(std::process::id(), replaced);
        });
        assert_eq!(std::process::id(), real);
        assert!(UNIX_EPOCH.elapsed().unwrap() > Duration::from_secs(1_700_000_000));
    }

    #[test]
    fn only_the_chosen_sync_fails() {
        // The kernel refuses to fsync this device, so `EINVAL` proves that the real system call was
        // made.
        let file = std::fs::File::open("/dev/null").unwrap();
        let sync = || [file.sync_all(), file.sync_data()].map(|sync| sync.err()?.raw_os_error());
        let system = system(1);
        let failing = |number: u64| {
            system.with_failing_sync(number.try_into().unwrap(), || system.enter(sync))
        };

        assert_eq!(failing(1), ([Some(libc::EIO), None], true));
        assert_eq!(failing(2), ([None, Some(libc::EIO)], true));
        assert_eq!(failing(3), ([None, None], false));
        assert_eq!(system.enter(sync), [None, None]);
        assert_eq!(sync(), [Some(libc::EINVAL); 2]);
    }

    #[test]
    fn extreme_settings_give_valid_values() {
        for seed in 0..1000 {
            let settings =
                Settings { boot_time_ms: u64::MAX, tick_us: u64::MAX, seed, ..Settings::default() };
            let system = System::new(settings);
            system.advance_to(u64::MAX);
            system.enter(|| {
                assert!(SystemTime::now() > UNIX_EPOCH);
                assert!(Instant::now() <= Instant::now());
                assert!((1 << 22..1 << 31).contains(&std::process::id()));
            });
        }
    }

    #[test]
    fn the_definitions_do_not_allocate() {
        // More names than the system has space for.
        let name = |number| CString::new(format!("VARIABLE_{number}")).unwrap();
        let names: Vec<_> = (0..1000).map(name).collect();
        let system = system(1);

        let before = ALLOCATIONS.get();
        system.enter(|| {
            for name in &names {
                // SAFETY: the name is a C string.
                std::hint::black_box(unsafe { libc::getenv(name.as_ptr()) });
            }
            std::hint::black_box((SystemTime::now(), std::process::id(), RandomState::new()));
        });
        assert_eq!(ALLOCATIONS.get(), before);
        assert!((1..1000).contains(&system.reads().variables.len()));
    }
}
