//! The parts of a Lua 5.1 sandbox that need Lua's C API.
//!
//! Lua builds an error message from the frame that called the failing C function. A wrapper written
//! in Lua would take the place of that frame, and change the message's line and function name. The
//! wrappers here are therefore C functions.
//!
//! Lua raises errors with `longjmp`, so none of these wrappers may own a value with a destructor.
#![expect(
    clippy::multiple_unsafe_ops_per_block,
    reason = "the calls in a block work on one Lua stack, and share one obligation"
)]

mod builtin;
mod caller;
mod read_only;

pub use builtin::builtin;
pub use caller::{Caller, caller};
pub use read_only::new_state;
