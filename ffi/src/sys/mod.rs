//! C declarations for rdma-core 44, generated with bindgen by `cargo xtask bindings`.
//!
//! Outside this crate, only the simulated NICs use them.
//!
//! # Why version 44
//!
//! Later versions have only added fields at the end of structures, so these declarations work with
//! every newer library. They are checked in, and `cargo xtask bindings --check` verifies that they
//! match the headers. A test in `layout.rs` also uses a C compiler to check their layout against
//! the installed headers.

pub mod cm;

/// libibverbs: types, constants, and the table of functions that are looked up at run time.
#[allow(clippy::all, clippy::undocumented_unsafe_blocks, clippy::multiple_unsafe_ops_per_block)]
#[allow(clippy::missing_safety_doc, clippy::unwrap_used)]
#[allow(non_camel_case_types, non_upper_case_globals, non_snake_case, dead_code, unreachable_pub)]
#[allow(missing_docs, missing_debug_implementations, unused_qualifications)]
#[rustfmt::skip]
pub mod verbs {
    use libc::{pthread_cond_t, pthread_mutex_t};
    include!("verbs_v44.rs");
}

#[cfg(test)]
mod layout;
