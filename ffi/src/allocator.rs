//! Keeps mimalloc's slow paths off latency-sensitive threads.
//!
//! With default settings, two things stall whichever thread happens to allocate, for milliseconds:
//! the first touch of a transparent huge page, and the purge that returns freed memory to the
//! kernel.

use libmimalloc_sys::{mi_collect, mi_option_purge_delay, mi_option_set_default};
use std::ffi::c_long;
use std::io;
use std::time::Duration;

/// About 35 years. A negative delay would also disable explicit purges.
const NEVER_MS: c_long = 1 << 40;
/// The same as mimalloc's default delay, so freed memory stays resident no longer than usual.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Disables transparent huge pages for this process and its children, as Redis does (prctl(2),
/// `PR_SET_THP_DISABLE`), and moves mimalloc's purges to a background thread.
///
/// Call this at the start of `main`, in a binary whose global allocator is mimalloc.
///
/// # Errors
/// Fails if the process already has a second thread, `/proc` is not mounted, or a system call
/// fails. The allocator still works in that case, but may stall.
pub fn avoid_stalls() -> io::Result<()> {
    // Emulators and sandboxes may reject this, which is no reason to skip the rest.
    let huge_pages = rustix::thread::disable_transparent_huge_pages(true);

    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other(
            "cannot configure the allocator because other threads are already running. Call \
             `avoid_stalls` at the start of `main`",
        ));
    }
    // SAFETY: mimalloc's options are not synchronized, so no other thread may use it meanwhile.
    // There is none, and only this thread could have started one.
    unsafe { mi_option_set_default(mi_option_purge_delay, NEVER_MS) };

    crate::thread::spawn("quorate-purge", || {
        // `mi_collect` does nothing on a thread that has never allocated, so allocate once.
        drop(std::hint::black_box(Box::new(0)));
        loop {
            std::thread::sleep(PURGE_INTERVAL);
            // SAFETY: any thread may call this at any time. It releases only free memory.
            unsafe { mi_collect(true) };
        }
    })?;
    Ok(huge_pages?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn we_purge_as_often_as_mimalloc_would() {
        // SAFETY: no thread sets an option, since `avoid_stalls` refuses to in a test process.
        let default_ms = unsafe { libmimalloc_sys::mi_option_get(super::mi_option_purge_delay) };
        assert_eq!(default_ms as u128, super::PURGE_INTERVAL.as_millis());
    }
}
