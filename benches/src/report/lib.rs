//! Results of `quorate-benches compare`: tables and plots.
//!
//! A separate crate, so that its tests build without the dependencies of the benchmarks.
#![forbid(unsafe_code)]

mod conditions;
mod figure;
mod page;
mod pareto;
mod plot;

pub use conditions::Conditions;
pub use figure::{Figure, Sample, Turn, Unit, Work, median, rounded};
pub use page::Page;
pub use pareto::{Point, pareto_front};
pub use plot::svg_start;
