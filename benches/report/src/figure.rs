//! One measured figure and its verdict.

use crate::Conditions;
use serde::Serialize;
use std::fmt;

/// The median; not a number if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count => values[(count - 1) / 2].midpoint(values[count / 2]),
    }
}

/// A number with at least three significant digits from 0.1 on.
pub(crate) fn rounded(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().filter(|limit| value < **limit).count();
    format!("{value:.decimals$}")
}

/// Unit of a [`Sample`].
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are the units")]
pub enum Unit {
    CommandsPerSecond,
    BytesPerSecond,
    Microseconds,
    Seconds,
    Bytes,
    Factor,
    PercentOfCore,
}

impl Unit {
    pub(crate) fn format(self, value: f64) -> String {
        let (scale, symbol) = match self {
            Self::CommandsPerSecond => (1e3, "k/s"),
            Self::BytesPerSecond => (1e6, "MB/s"),
            Self::Microseconds => (1.0, "µs"),
            Self::Seconds => (1.0, "s"),
            Self::Bytes => (1.0, "B"),
            Self::Factor => (1.0, "×"),
            Self::PercentOfCore => (1.0, "%"),
        };
        format!("{} {symbol}", rounded(value / scale))
    }

    pub(crate) fn is_rate(self) -> bool {
        matches!(self, Self::CommandsPerSecond | Self::BytesPerSecond)
    }
}

/// The goal for a figure.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Minimum of Quorate's value divided by the peer's.
    RatioAtLeast(f64),
    /// Maximum of that ratio.
    RatioAtMost(f64),
    /// Maximum of Quorate's value.
    AtMost(f64),
    /// The figure is for information.
    None,
}

/// What a figure measures.
#[derive(Clone, Debug, Serialize)]
pub struct Work {
    /// Row number. A row can have several figures.
    pub row: u8,
    /// Short description.
    pub name: String,
    /// Name of the peer; empty without one.
    pub against: &'static str,
    /// Unit of both sides.
    pub unit: Unit,
    /// The goal.
    pub target: Target,
}

impl Work {
    /// Describes a figure.
    #[must_use]
    pub fn new(row: u8, name: &str, against: &'static str, unit: Unit, target: Target) -> Self {
        Self { row, name: name.into(), against, unit, target }
    }

    pub(crate) fn target_text(&self) -> String {
        match self.target {
            Target::RatioAtLeast(limit) => format!("≥{limit}"),
            Target::RatioAtMost(limit) => format!("≤{limit}"),
            Target::AtMost(limit) => format!("≤{}", self.unit.format(limit)),
            Target::None => String::new(),
        }
    }
}

/// A measurement of one side.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    /// In the unit of the work.
    pub value: f64,
    /// CPU time per command of all servers of this side.
    pub cpu_us: Option<f64>,
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self { value, cpu_us: None }
    }
}

impl Sample {
    fn median(samples: &[Self]) -> Self {
        let cpu_us: Option<Vec<f64>> = samples.iter().map(|sample| sample.cpu_us).collect();
        Self {
            value: median(samples.iter().map(|sample| sample.value)),
            cpu_us: cpu_us.map(median),
        }
    }
}

/// Measurements of both sides, one directly after the other.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Turn {
    /// Quorate's sample.
    pub ours: Sample,
    /// The peer's sample.
    pub peer: Option<Sample>,
}

/// Whether a figure meets its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Valid, and within the target.
    Met,
    /// Valid, and outside the target.
    Missed,
    /// Valid, without a target.
    Valid,
    /// The conditions allow no conclusion.
    Invalid,
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::Valid => "valid",
            Self::Invalid => "INVALID",
        })
    }
}

/// The medians of all turns of one work. Displays as two lines of a table.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    #[serde(flatten)]
    pub(crate) work: Work,
    pub(crate) ours: Sample,
    pub(crate) peer: Option<Sample>,
    /// The median of the ratios, in which a drift of the machine cancels out.
    pub(crate) ratio: Option<f64>,
    pub(crate) verdict: Verdict,
    pub(crate) conditions: Conditions,
    turns: Vec<Turn>,
}

impl Figure {
    /// Evaluates the turns.
    #[must_use]
    pub fn new(work: Work, turns: Vec<Turn>, conditions: Conditions) -> Self {
        let ours = Sample::median(&turns.iter().map(|turn| turn.ours).collect::<Vec<_>>());
        let peer: Option<Vec<Sample>> = turns.iter().map(|turn| turn.peer).collect();
        let peer = peer.as_deref().map(Sample::median);
        let ratios = turns.iter().map(|turn| Some(turn.ours.value / turn.peer?.value));
        let ratio = ratios.collect::<Option<Vec<f64>>>().map(median);

        let verdict = match (work.target, ratio) {
            _ if !conditions.are_valid() => Verdict::Invalid,
            _ if !ratio.unwrap_or(ours.value).is_finite() => Verdict::Invalid,
            (Target::None, _) => Verdict::Valid,
            (Target::AtMost(limit), _) if ours.value <= limit => Verdict::Met,
            (Target::RatioAtMost(limit), Some(ratio)) if ratio <= limit => Verdict::Met,
            (Target::RatioAtLeast(limit), Some(ratio)) if ratio >= limit => Verdict::Met,
            _ => Verdict::Missed,
        };
        Self { work, ours, peer, ratio, verdict, conditions, turns }
    }

    /// The first line of the table.
    #[must_use]
    pub fn header() -> String {
        let cpu = "CPU µs/command";
        line(["row", "work", "against", "Quorate", "peer", "ratio", "target", "verdict", cpu])
    }

    /// Quorate's value, the peer's, and the ratio.
    pub(crate) fn texts(&self) -> [String; 3] {
        let value = |sample: Sample| self.work.unit.format(sample.value);
        [Some(value(self.ours)), self.peer.map(value), self.ratio.map(rounded)]
            .map(Option::unwrap_or_default)
    }

    pub(crate) fn cpu_text(&self) -> String {
        let sides = [self.ours.cpu_us, self.peer.and_then(|peer| peer.cpu_us)];
        sides.into_iter().flatten().map(rounded).collect::<Vec<_>>().join(" : ")
    }
}

fn line([row, work, against, ours, peer, ratio, target, verdict, cpu]: [&str; 9]) -> String {
    format!(
        "{row:>3} {work:<22} {against:<11} {ours:>10} {peer:>10} {ratio:>6} {target:>9} \
         {verdict:<7} {cpu}"
    )
}

impl fmt::Display for Figure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Work { row, name, against, .. } = &self.work;
        let [ours, peer, ratio] = self.texts();
        let (row, target) = (row.to_string(), self.work.target_text());
        let (verdict, cpu) = (self.verdict.to_string(), self.cpu_text());
        let line = line([&row, name, against, &ours, &peer, &ratio, &target, &verdict, &cpu]);
        write!(out, "{}\n      {}", line.trim_end(), self.conditions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(target: Target, turns: &[[f64; 2]], conditions: Conditions) -> Figure {
        let turn = |&[ours, peer]: &[f64; 2]| Turn { ours: ours.into(), peer: Some(peer.into()) };
        let work = Work::new(1, "work", "peer", Unit::Seconds, target);
        Figure::new(work, turns.iter().map(turn).collect(), conditions)
    }

    fn quiet() -> Conditions {
        Conditions { cores: 2, load_average: 3.0, other_work_cores: 0.02, ..Conditions::default() }
    }

    #[test]
    fn targets_include_their_limit() {
        for (target, verdict) in [
            (Target::RatioAtLeast(2.0), Verdict::Met),
            (Target::RatioAtLeast(2.1), Verdict::Missed),
            (Target::RatioAtMost(2.0), Verdict::Met),
            (Target::RatioAtMost(1.9), Verdict::Missed),
            (Target::AtMost(6.0), Verdict::Met),
            (Target::AtMost(5.0), Verdict::Missed),
            (Target::None, Verdict::Valid),
        ] {
            assert_eq!(figure(target, &[[6.0, 3.0]], quiet()).verdict, verdict, "{target:?}");
        }
    }

    #[test]
    fn no_figure_is_valid_on_a_busy_machine_or_in_a_debug_build() {
        for conditions in [
            Conditions { other_work_cores: 0.11, ..quiet() },
            Conditions { other_work_cores: f64::NAN, ..quiet() },
            Conditions { steal_cores: 0.21, ..quiet() },
            Conditions { debug_build: true, ..quiet() },
        ] {
            for target in [Target::AtMost(9.0), Target::AtMost(1.0), Target::None] {
                assert_eq!(figure(target, &[[6.0, 3.0]], conditions).verdict, Verdict::Invalid);
            }
        }
    }

    #[test]
    fn stalled_peer_does_not_meet_a_target() {
        let figure = figure(Target::RatioAtLeast(1.0), &[[6.0, 0.0]], quiet());
        assert_eq!(figure.verdict, Verdict::Invalid);
    }

    #[test]
    fn ratio_compares_samples_of_the_same_turn() {
        let figure = figure(Target::None, &[[2.0, 1.0], [8.0, 4.0], [3.0, 9.0]], quiet());
        assert_eq!(figure.ratio, Some(2.0));
    }
}
