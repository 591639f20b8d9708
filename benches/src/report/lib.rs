//! Turns the results of `quorate-benches compare` into tables.
//!
//! This is a separate crate so that its tests build without the benchmarks' dependencies.
#![forbid(unsafe_code)]

mod conditions;
mod figure;
mod pareto;

pub use conditions::Conditions;
pub use figure::{Figure, Round, Sample, Unit, Work, median, rounded};
pub use pareto::{Point, pareto_front};
