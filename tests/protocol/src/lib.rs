//! Protocol tests that span several crates: scripted scenarios and random walks.
#![forbid(unsafe_code)]

mod cores;
pub mod passive;
mod pump;
pub mod script;

pub use cores::three_cores;
pub use pump::CorePump;

/// The directory of this package.
#[must_use]
pub fn directory() -> &'static std::path::Path {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
}
