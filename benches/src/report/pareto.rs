//! Finds the configurations with the best trade-offs (the Pareto front) between throughput, tail
//! latency and CPU time.

use crate::Conditions;
use serde::Serialize;
use std::fmt;

/// A measured configuration.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Point {
    /// The options that reproduce it.
    pub configuration: String,
    /// Commands per second.
    pub rate: f64,
    /// 99th percentile of the latency.
    pub p99_us: f64,
    /// CPU time per command of all replicas.
    pub cpu_us: f64,
    /// The state of the machine.
    pub conditions: Conditions,
}

impl Point {
    /// An invalid point never displaces a valid one.
    fn is_no_worse_than(&self, other: &Self) -> bool {
        self.rate >= other.rate
            && self.p99_us <= other.p99_us
            && self.cpu_us <= other.cpu_us
            && (self.conditions.are_valid() || !other.conditions.are_valid())
    }

    fn dominates(&self, other: &Self) -> bool {
        self.is_no_worse_than(other) && !other.is_no_worse_than(self)
    }
}

impl fmt::Display for Point {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { configuration, rate, p99_us, cpu_us, conditions } = self;
        let verdict = if conditions.are_valid() { "valid" } else { "INVALID" };
        writeln!(out, "{rate:.0} commands/s, p99 {p99_us:.0} µs, CPU {cpu_us:.2} µs: {verdict}")?;
        write!(out, "    {configuration}\n    {conditions}")
    }
}

/// The points that no other point dominates, highest throughput first.
#[must_use]
pub fn pareto_front(points: &[Point]) -> Vec<&Point> {
    let mut front: Vec<&Point> =
        points.iter().filter(|point| !points.iter().any(|other| other.dominates(point))).collect();
    front.sort_by(|left, right| right.rate.total_cmp(&left.rate));
    front
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(rate: f64, p99_us: f64, cpu_us: f64) -> Point {
        Point { rate, p99_us, cpu_us, ..Point::default() }
    }

    fn rates(points: &[Point]) -> Vec<f64> {
        pareto_front(points).iter().map(|point| point.rate).collect()
    }

    #[test]
    fn front_keeps_the_best_of_each_dimension() {
        let dominated = point(8.0, 5.0, 5.0);
        let points = [point(1.0, 1.0, 5.0), dominated, point(9.0, 5.0, 5.0), point(2.0, 5.0, 1.0)];
        assert_eq!(rates(&points), [9.0, 2.0, 1.0]);
    }

    #[test]
    fn equal_points_both_remain() {
        assert_eq!(rates(&[point(1.0, 1.0, 1.0), point(1.0, 1.0, 1.0)]), [1.0, 1.0]);
    }

    #[test]
    fn invalid_point_does_not_displace_a_valid_one() {
        let mut busy = point(9.0, 1.0, 1.0);
        busy.conditions.other_work_cores = 1.0;
        assert_eq!(rates(&[busy, point(1.0, 2.0, 2.0)]), [9.0, 1.0]);
    }
}
