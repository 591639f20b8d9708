//! The declarations of rdma-core 44, as bindgen makes them; see `cargo xtask bindings`.
//!
//! Outside of this crate, only simulated cards use them.
//!
//! # Why version 44
//!
//! Since that version, structures have only been extended at their end, so these declarations work
//! with every newer library. They are checked in, and `cargo xtask bindings --check` compares them
//! with the headers. In `layout.rs`, a C compiler compares their layout with the installed headers.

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
