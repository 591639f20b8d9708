//! Plots one row per result on a logarithmic axis.

use super::protocol::Mode;

const WIDTH: usize = 760;
const LEFT: f64 = 220.0;
const RIGHT: f64 = 710.0;
const HEADER_HEIGHT: usize = 50;
const ROW_HEIGHT: usize = 20;

/// A dot at `value`, and a line from there to `end`.
pub(super) struct Row {
    pub(super) group: &'static str,
    pub(super) mode: Mode,
    pub(super) value: f64,
    pub(super) end: f64,
}

/// `rows` must not be empty. `label` formats a value with its unit.
pub(super) fn svg(title: &str, rows: &[Row], label: fn(f64) -> String) -> String {
    let decade = |value: f64| value.max(0.001).log10();
    let first = rows.iter().map(|row| decade(row.value)).fold(f64::MAX, f64::min).floor();
    let last = rows.iter().map(|row| decade(row.end)).fold(first + 1.0, f64::max).ceil();
    let x = |value| LEFT + (RIGHT - LEFT) * (decade(value) - first) / (last - first);

    let height = HEADER_HEIGHT + ROW_HEIGHT * rows.len();
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='12'><rect width='100%' height='100%' fill='white'/>\n\
         <text x='8' y='18' font-weight='bold'>{title}, log scale</text>\n"
    );
    for exponent in first as i32..=last as i32 {
        let value = 10f64.powi(exponent);
        svg += &format!(
            "<text x='{0:.0}' y='42' text-anchor='middle'>{1}</text>\
             <path d='M{0:.0} {HEADER_HEIGHT}V{height}' stroke='#ccc'/>\n",
            x(value),
            label(value)
        );
    }

    for (index, Row { group, mode, value, end }) in rows.iter().enumerate() {
        let color = match mode {
            Mode::Tcp => "#d55e00",
            Mode::Rdma | Mode::SharedMemory => "#0072b2",
            Mode::PassiveRdma => "#009e73",
        };
        svg += &format!("<g transform='translate(0 {})'>", HEADER_HEIGHT + ROW_HEIGHT * index);
        if index == 0 || rows[index - 1].group != *group {
            svg +=
                &format!("<path d='M8 0H{RIGHT}' stroke='#ccc'/><text x='8' y='14'>{group}</text>");
        }
        svg += &format!(
            "<text x='80' y='14' fill='{color}'>{mode}</text>\
             <path d='M{0:.1} 10H{1:.1}' stroke='{color}' stroke-width='2'/>\
             <circle cx='{0:.1}' cy='10' r='5' fill='{color}'/></g>\n",
            x(*value),
            x(*end)
        );
    }
    svg + "</svg>\n"
}
