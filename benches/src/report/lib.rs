//! Turns the results of `quorate-benches compare` into tables and plots.
//!
//! This is a separate crate so that its tests build without the benchmarks' dependencies.
#![forbid(unsafe_code)]

mod conditions;
mod figure;
mod page;
mod pareto;
mod plot;

pub use conditions::Conditions;
pub use figure::{Figure, Round, Sample, Unit, Work, median, rounded};
pub use page::Page;
pub use pareto::{Point, pareto_front};
pub use plot::svg_start;
