//! Replaces the clocks, environment variables, process ID and random bytes that a thread reads.
//!
//! A program that links this crate defines `clock_gettime`, `gettimeofday`, `time`, `getenv`,
//! `getpid` and `getrandom` itself, so the standard library and C code call these instead of
//! glibc's. Inside [`System::enter`] they return simulated values. Everywhere else they return the
//! real ones.
//!
//! It also defines `fsync` and `fdatasync`. Inside [`System::enter`] they do nothing, or fail: see
//! [`System::with_failing_sync`]. Everywhere else they make the system call.
//!
//! The definitions exist only on Linux for x86-64 and AArch64 with a dynamically linked glibc.
//! Elsewhere the crate builds and replaces nothing: see [`is_available`].
//!
//! # Why a crate, and why no callbacks
//!
//! Only `quorate-test` uses it. It is not a feature of `quorate-ffi`, because Cargo unifies
//! features: the product must never link these definitions.
//!
//! A [`System`] is data and not a trait. Allocators and signal handlers call the C functions, so
//! these must not allocate, block or panic, and unsafe code relies on their results, for example on
//! a positive process ID. A safe implementation of a trait could break each of these.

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

/// Whether [`System::enter`] replaces any value in this program.
#[must_use]
pub fn is_available() -> bool {
    System::new(Settings::default()).enter(std::process::id) != std::process::id()
}
