//! How much of the calling thread's stack is left.

use std::mem::MaybeUninit;
use std::ops::Range;

thread_local! {
    static ADDRESSES: Range<usize> = addresses();
}

/// The bytes that are left on the stack. Returns 0 if that is unknown, as on a coroutine's stack.
#[must_use]
pub fn free_bytes() -> usize {
    let local = 0u8;
    let here = (&raw const local).addr();
    let free = |stack: &Range<usize>| if stack.contains(&here) { here - stack.start } else { 0 };
    ADDRESSES.try_with(free).unwrap_or(0)
}

fn addresses() -> Range<usize> {
    let mut attributes = MaybeUninit::uninit();
    // SAFETY: `pthread_self` has no requirements.
    let thread = unsafe { libc::pthread_self() };
    // SAFETY: the thread must be alive, and the pointer writable. They are this thread and a local.
    if unsafe { libc::pthread_getattr_np(thread, attributes.as_mut_ptr()) } != 0 {
        return 0..0;
    }

    let (mut start, mut bytes) = (std::ptr::null_mut(), 0);
    // SAFETY: the attributes must be initialized, which the call above has done.
    unsafe { libc::pthread_attr_getstack(attributes.as_ptr(), &raw mut start, &raw mut bytes) };
    // SAFETY: the attributes must be initialized, which they are, and not used afterwards.
    unsafe { libc::pthread_attr_destroy(attributes.as_mut_ptr()) };
    start.addr()..start.addr() + bytes
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;

    #[test]
    fn a_new_thread_has_most_of_its_stack() {
        // The C library may reuse a cached stack of up to four times the size, hence the upper
        // bound.
        let thread = std::thread::Builder::new().stack_size(128 << 10).spawn(free_bytes).unwrap();
        assert!((64 << 10..512 << 10).contains(&thread.join().unwrap()));
    }
}
