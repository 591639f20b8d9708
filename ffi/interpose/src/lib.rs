//! Lets a test replace the clocks, environment variables, process ID and random bytes that a thread
//! sees.
//!
//! A binary that links this crate gets its own definitions of `clock_gettime`, `gettimeofday`,
//! `time`, `getenv`, `getpid` and `getrandom`, which the standard library and any C code then call
//! instead of glibc's. Inside [`System::enter`] they return simulated values. Everywhere else they
//! return the real ones.
//!
//! The crate also defines `fsync` and `fdatasync`. Inside [`System::enter`] they do nothing, unless
//! you make them fail with [`System::with_failing_sync`]. Everywhere else they make the real system
//! call.
//!
//! The replacements only exist on Linux for x86-64 and AArch64 with a dynamically linked glibc. On
//! other targets the crate still builds, but replaces nothing (see [`is_available`]).
//!
//! # Why this is a separate crate
//!
//! Only `quorate-test` uses it, and production binaries must never link these definitions. A
//! feature of `quorate-ffi` couldn't guarantee that, because Cargo unifies features.
//!
//! # Why there are no callbacks
//!
//! [`System`] is plain data instead of a trait. Allocators and signal handlers call these C
//! functions, so they must not allocate, block or panic. Unsafe code also relies on their results,
//! for example on the process ID being positive. A safe trait implementation could break any of
//! these rules.

#[cfg(all(
    target_os = "linux",
    target_env = "gnu",
    any(target_arch = "x86_64", target_arch = "aarch64"),
    target_pointer_width = "64",
    not(target_feature = "crt-static")
))]
mod glibc;
mod system;

pub use system::{Reads, Settings, System};

/// Whether [`System::enter`] has any effect in this binary.
#[must_use]
pub fn is_available() -> bool {
    System::new(Settings::default()).enter(std::process::id) != std::process::id()
}
