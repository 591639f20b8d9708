//! A figure is one benchmark result: Quorate's measurement and how it compares with the peer's.

use crate::Conditions;
use serde::Serialize;
use std::fmt;

/// Sides that differ by less than this factor count as even, because rounds vary by that much.
const EVEN_FACTOR_MAX: f64 = 1.1;

/// Returns the median, or NaN if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count => values[(count - 1) / 2].midpoint(values[count / 2]),
    }
}

/// Formats a number, with at least three significant digits if it is 0.1 or more.
#[must_use]
pub fn rounded(value: f64) -> String {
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
    fn format(self, value: f64) -> String {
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

    /// How many times better `ours` is than `peer`. A higher ratio is better for every unit.
    fn ratio(self, ours: f64, peer: f64) -> f64 {
        match self {
            Self::CommandsPerSecond | Self::BytesPerSecond => ours / peer,
            _ => peer / ours,
        }
    }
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
}

impl Work {
    /// Describes a figure.
    #[must_use]
    pub fn new(row: u8, name: &str, against: &'static str, unit: Unit) -> Self {
        Self { row, name: name.into(), against, unit }
    }
}

/// A measurement of one side.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    /// The measured value, in the work's unit.
    pub value: f64,
    /// CPU time per command of all servers of this side.
    pub cpu_us: Option<f64>,
    /// CPU time per command of the leader alone.
    pub leader_cpu_us: Option<f64>,
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self { value, cpu_us: None, leader_cpu_us: None }
    }
}

impl Sample {
    fn median(samples: &[Self]) -> Self {
        let optional = |field: fn(&Self) -> Option<f64>| {
            samples.iter().map(field).collect::<Option<Vec<f64>>>().map(median)
        };
        Self {
            value: median(samples.iter().map(|sample| sample.value)),
            cpu_us: optional(|sample| sample.cpu_us),
            leader_cpu_us: optional(|sample| sample.leader_cpu_us),
        }
    }
}

/// One measurement of each side, taken back to back.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Round {
    /// Quorate's sample.
    pub ours: Sample,
    /// The peer's sample.
    pub peer: Option<Sample>,
}

/// The medians over all rounds of one benchmark. Displays as two lines of a table.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    #[serde(flatten)]
    work: Work,
    ours: Sample,
    peer: Option<Sample>,
    /// The median of the rounds' ratios, so that changes in the machine's speed cancel out. A ratio
    /// above 1 means that Quorate is better.
    ratio: Option<f64>,
    is_valid: bool,
    conditions: Conditions,
    rounds: Vec<Round>,
}

impl Figure {
    /// The titles of [`Self::cells`].
    const TITLES: [&str; 8] =
        ["work", "against", "Quorate", "peer", "ratio", "range", "CPU per command", "leader CPU"];

    /// Computes the figure from its rounds.
    #[must_use]
    pub fn new(work: Work, rounds: Vec<Round>, conditions: Conditions) -> Self {
        let ours = Sample::median(&rounds.iter().map(|round| round.ours).collect::<Vec<_>>());
        let peer: Option<Vec<Sample>> = rounds.iter().map(|round| round.peer).collect();
        let peer = peer.as_deref().map(Sample::median);
        let ratios =
            rounds.iter().map(|round| Some(work.unit.ratio(round.ours.value, round.peer?.value)));
        let ratio = ratios.collect::<Option<Vec<f64>>>().map(median);

        let has_result = ratio.map_or(ours.value.is_finite(), f64::is_normal);
        let is_valid = conditions.are_valid() && has_result;
        Self { work, ours, peer, ratio, is_valid, conditions, rounds }
    }

    /// Whether the conditions allow a conclusion, and both sides made progress.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.is_valid
    }

    /// The first line of the table.
    #[must_use]
    pub fn header() -> String {
        line("row", Self::TITLES)
    }

    /// A Markdown table for the benchmarks page, without the columns that are empty.
    #[must_use]
    pub fn table(figures: &[Self]) -> String {
        let rows: Vec<_> = figures.iter().map(Self::cells).collect();
        let is_used = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
        let columns: Vec<usize> = (0..Self::TITLES.len()).filter(is_used).collect();

        let head = [Self::TITLES, ["---"; _]].map(|row| row.map(String::from));
        let line = |row: &[String; 8]| {
            let cells: Vec<&str> = columns.iter().map(|column| row[*column].as_str()).collect();
            format!("| {} |\n", cells.join(" | "))
        };
        let mut table: String = head.iter().chain(&rows).map(line).collect();
        for figure in figures.iter().filter(|figure| !figure.is_valid()) {
            table += &format!("\nINVALID: {}: {}\n", figure.work.name, figure.conditions);
        }
        table
    }

    /// The cells of this figure's table row. A cell is empty if it was not measured.
    fn cells(&self) -> [String; 8] {
        let value = |sample: Sample| self.work.unit.format(sample.value);
        let microseconds = |value| Unit::Microseconds.format(value);
        let both_sides = |field: fn(Sample) -> Option<f64>| {
            let sides = [field(self.ours), self.peer.and_then(field)];
            sides.into_iter().flatten().map(microseconds).collect::<Vec<_>>().join(" vs ")
        };
        [
            self.work.name.clone(),
            self.work.against.into(),
            value(self.ours),
            self.peer.map(value).unwrap_or_default(),
            self.ratio.map(ratio_text).unwrap_or_default(),
            self.range(),
            both_sides(|sample| sample.cpu_us),
            both_sides(|sample| sample.leader_cpu_us),
        ]
    }

    /// The lowest and highest ratio among the rounds, or the lowest and highest value if there is
    /// no peer. A single round has no range.
    fn range(&self) -> String {
        let ratio = |Round { ours, peer }: &Round| {
            peer.map_or(ours.value, |peer| self.work.unit.ratio(ours.value, peer.value))
        };
        let mut values: Vec<f64> = self.rounds.iter().map(ratio).collect();
        values.sort_by(f64::total_cmp);
        let [low, .., high] = values[..] else { return String::new() };
        let unit = if self.peer.is_some() { Unit::Factor } else { self.work.unit };
        format!("{} to {}", unit.format(low), unit.format(high))
    }
}

fn ratio_text(ratio: f64) -> String {
    let outcome = if ratio > EVEN_FACTOR_MAX {
        "better"
    } else if ratio < EVEN_FACTOR_MAX.recip() {
        "worse"
    } else {
        "even"
    };
    format!("{} × ({outcome})", rounded(ratio))
}

fn line(row: &str, [work, against, ours, peer, ratio, range, cpu, leader]: [&str; 8]) -> String {
    format!(
        "{row:>3} {work:<46} {against:<19} {ours:>10} {peer:>10}  {ratio:<16} {range:<20} \
         {cpu:<20} {leader}"
    )
}

impl fmt::Display for Figure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = self.cells();
        let line = line(&self.work.row.to_string(), cells.each_ref().map(String::as_str));
        let warning = if self.is_valid { "" } else { "INVALID: " };
        write!(out, "{}\n      {warning}{}", line.trim_end(), self.conditions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(unit: Unit, rounds: &[[f64; 2]], conditions: Conditions) -> Figure {
        let round = |&[ours, peer]: &[f64; 2]| Round { ours: ours.into(), peer: Some(peer.into()) };
        let work = Work::new(1, "SET", "Redis", unit);
        Figure::new(work, rounds.iter().map(round).collect(), conditions)
    }

    fn quiet() -> Conditions {
        Conditions { cores: 2, load_average: 3.0, other_work_cores: 0.02, ..Conditions::default() }
    }

    #[test]
    fn a_higher_ratio_is_better_for_every_unit() {
        for (unit, ours, text) in [
            (Unit::CommandsPerSecond, 2.0, "2.00 × (better)"),
            (Unit::CommandsPerSecond, 0.5, "0.500 × (worse)"),
            (Unit::Seconds, 2.0, "0.500 × (worse)"),
            (Unit::Seconds, 0.5, "2.00 × (better)"),
            (Unit::Seconds, 0.95, "1.05 × (even)"),
        ] {
            assert_eq!(figure(unit, &[[ours, 1.0]], quiet()).cells()[4], text);
        }
    }

    #[test]
    fn no_figure_is_valid_on_a_busy_machine_or_in_a_debug_build() {
        assert!(figure(Unit::Seconds, &[[6.0, 3.0]], quiet()).is_valid());
        for conditions in [
            Conditions { other_work_cores: 0.11, ..quiet() },
            Conditions { other_work_cores: f64::NAN, ..quiet() },
            Conditions { steal_cores: 0.21, ..quiet() },
            Conditions { debug_build: true, ..quiet() },
        ] {
            assert!(!figure(Unit::Seconds, &[[6.0, 3.0]], conditions).is_valid());
        }
    }

    #[test]
    fn table_omits_empty_columns() {
        let table = Figure::table(&[figure(Unit::Seconds, &[[6.0, 3.0]], quiet())]);
        assert_eq!(
            table,
            "| work | against | Quorate | peer | ratio |\n\
             | --- | --- | --- | --- | --- |\n\
             | SET | Redis | 6.00 s | 3.00 s | 0.500 × (worse) |\n"
        );
    }

    #[test]
    fn table_flags_invalid_figures() {
        let busy = Conditions { other_work_cores: 1.0, ..quiet() };
        let table = Figure::table(&[figure(Unit::Seconds, &[[6.0, 3.0]], busy)]);
        assert!(table.contains("INVALID: SET"), "{table}");
    }

    #[test]
    fn stalled_peer_makes_a_figure_invalid() {
        assert!(!figure(Unit::CommandsPerSecond, &[[6.0, 0.0]], quiet()).is_valid());
    }

    #[test]
    fn ratio_compares_samples_of_the_same_round() {
        let figure = figure(Unit::Seconds, &[[2.0, 1.0], [8.0, 4.0], [3.0, 9.0]], quiet());
        assert_eq!(figure.ratio, Some(0.5));
        assert_eq!(figure.range(), "0.500 × to 3.00 ×");
    }
}
