//! Results of `quorate-benches compare`: verdicts, tables and plots.
//!
//! A separate crate, so that its tests build without the dependencies of the benchmarks.
#![forbid(unsafe_code)]

mod conditions;
mod figure;
mod pareto;
mod plot;
mod report;

pub use conditions::Conditions;
pub use figure::{Figure, Sample, Target, Turn, Unit, Verdict, Work, median};
pub use pareto::{Point, pareto_front};
pub use report::{Omission, Report};
