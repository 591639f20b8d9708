//! A bar for each figure: the factor between Quorate and the peer, on a logarithmic axis.

use crate::{Figure, Target, Verdict, Work};

const WIDTH: usize = 940;
const HEADER_HEIGHT: usize = 56;
const ROW_HEIGHT: usize = 52;
/// Position of the factor 1.
const PARITY_X: f64 = 720.0;
const DECADE_WIDTH: f64 = 95.0;

pub(crate) fn svg(figures: &[Figure]) -> String {
    let height = HEADER_HEIGHT + ROW_HEIGHT * figures.len();
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='13'>\n\
         <rect width='{WIDTH}' height='{height}' fill='white'/>\n\
         <text x='{PARITY_X}' y='18' text-anchor='middle'>\
         ← peer is better · black mark: target · Quorate is better →</text>\n"
    );

    for decade in -2..=2_i32 {
        let (x, label) = (position(10_f64.powi(decade)), 10_u32.pow(decade.unsigned_abs()));
        svg += &format!(
            "<text x='{x:.0}' y='42' text-anchor='middle'>{label}×</text>\n\
             <path d='M{x:.0} 48V{height}' stroke='#ccc'/>\n"
        );
    }
    for (index, figure) in figures.iter().enumerate() {
        let y = HEADER_HEIGHT + ROW_HEIGHT * index;
        let bar = bar(figure).unwrap_or_default();
        svg += &format!("<g transform='translate(0 {y})'>\n{}{bar}</g>\n", labels(figure));
    }
    svg + "</svg>\n"
}

fn position(advantage: f64) -> f64 {
    PARITY_X + DECADE_WIDTH * advantage.log10().clamp(-2.2, 2.2)
}

fn labels(figure: &Figure) -> String {
    let Figure { work: Work { row, name, against, .. }, verdict, conditions, .. } = figure;
    let [ours, peer, ratio] = figure.texts();
    let (target, cpu) = (figure.work.target_text(), figure.cpu_text());
    let parts = [(*against, peer), ("ratio", ratio), ("target", target), ("CPU µs", cpu)];
    let present = parts.iter().filter(|(_, value)| !value.is_empty());
    let details: String = present.map(|(label, value)| format!(", {label} {value}")).collect();
    format!(
        "<text x='8' y='12' font-weight='bold'>{row}. {name}: {verdict}</text>\n\
         <text x='8' y='27' font-size='12'>{ours}{details}</text>\n\
         <text x='8' y='40' font-size='10' fill='#666'>{conditions}</text>\n"
    )
}

fn bar(figure: &Figure) -> Option<String> {
    let x = |ratio: f64| position(if figure.work.unit.is_rate() { ratio } else { ratio.recip() });
    let color = match figure.verdict {
        Verdict::Met => "#0072b2",
        Verdict::Missed => "#d55e00",
        Verdict::Valid => "#56b4e9",
        Verdict::Invalid => "#aaa",
    };
    let end = x(figure.ratio.filter(|ratio| ratio.is_finite())?);
    let bar = format!("<path d='M{PARITY_X} 20H{end:.1}' stroke='{color}' stroke-width='18'/>\n");

    let target = match figure.work.target {
        Target::RatioAtLeast(ratio) | Target::RatioAtMost(ratio) => x(ratio),
        Target::AtMost(value) => x(value / figure.peer?.value),
        Target::None => return Some(bar),
    };
    Some(format!("{bar}<path d='M{target:.1} 6v28' stroke='black' stroke-width='2'/>\n"))
}
