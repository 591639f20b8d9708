//! A row for each result, on a logarithmic axis of time: a dot at the median, a line to the tail.

use super::agent::Mode;

const WIDTH: usize = 760;
const LEFT: f64 = 300.0;
const RIGHT: f64 = 730.0;
const HEADER_HEIGHT: usize = 50;
const ROW_HEIGHT: usize = 20;

pub(super) struct Row {
    pub(super) group: String,
    pub(super) mode: Mode,
    pub(super) median_us: f64,
    pub(super) tail_us: f64,
    /// The cluster has not sustained the rate, so the times are those of a queue.
    pub(super) is_overloaded: bool,
}

/// A time with three significant digits and its unit.
pub(super) fn time(micros: f64) -> String {
    let (value, unit) = if micros < 1e3 { (micros, "µs") } else { (micros / 1e3, "ms") };
    format!("{} {unit}", quorate_benches::rounded(value))
}

/// `rows` is not empty.
pub(super) fn svg(title: &str, rows: &[Row]) -> String {
    let decade = |micros: f64| micros.max(0.1).log10();
    let first = rows.iter().map(|row| decade(row.median_us)).fold(f64::MAX, f64::min).floor();
    let last = rows.iter().map(|row| decade(row.tail_us)).fold(first + 1.0, f64::max).ceil();
    let x = |micros| LEFT + (RIGHT - LEFT) * (decade(micros) - first) / (last - first);

    let height = HEADER_HEIGHT + ROW_HEIGHT * rows.len();
    let mut svg = quorate_benches::svg_start(WIDTH, height);
    svg += &format!("<text x='8' y='18' font-weight='bold'>{title}, logarithmic</text>\n");
    for exponent in first as i32..=last as i32 {
        let micros = 10f64.powi(exponent);
        svg += &format!(
            "<text x='{0:.0}' y='42' text-anchor='middle'>{1}</text>\
             <path d='M{0:.0} {HEADER_HEIGHT}V{height}' stroke='#ccc'/>\n",
            x(micros),
            time(micros)
        );
    }

    for (index, Row { group, mode, median_us, tail_us, is_overloaded }) in rows.iter().enumerate() {
        let mark = if *is_overloaded { ", overloaded" } else { "" };
        let color = match mode {
            Mode::Tcp => "#d55e00",
            Mode::Active => "#0072b2",
            Mode::Passive => "#009e73",
        };
        svg += &format!("<g transform='translate(0 {})'>", HEADER_HEIGHT + ROW_HEIGHT * index);
        if index == 0 || rows[index - 1].group != *group {
            svg +=
                &format!("<path d='M8 0H{RIGHT}' stroke='#ccc'/><text x='8' y='14'>{group}</text>");
        }
        svg += &format!(
            "<text x='120' y='14' fill='{color}'>{mode}{mark}</text>\
             <path d='M{0:.1} 10H{1:.1}' stroke='{color}' stroke-width='2'/>\
             <circle cx='{0:.1}' cy='10' r='5' fill='{color}'/></g>\n",
            x(*median_us),
            x(*tail_us)
        );
    }
    svg + "</svg>\n"
}
