//! Draws a bar chart of the ratios between Quorate and its peers, on a logarithmic axis.
//!
//! The chart is built by parsing the benchmarks page, because only the page holds the results of
//! earlier runs.

const WIDTH: usize = 920;
const HEADER_HEIGHT: usize = 48;
const ROW_HEIGHT: usize = 20;
/// Position of the factor 1.
const PARITY_X: f64 = 730.0;
const DECADE_WIDTH: f64 = 110.0;
/// Longer bars would leave the plot.
const DECADES_MAX: f64 = 1.6;

/// The start of a plot of this size in pixels, with its font and background.
#[must_use]
pub fn svg_start(width: usize, height: usize) -> String {
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' \
         font-family='sans-serif' font-size='12'>\n\
         <rect width='{width}' height='{height}' fill='white'/>\n"
    )
}

pub(crate) fn svg(page: &str) -> String {
    let (mut rows, mut heading) = (Vec::new(), None);
    for line in page.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            heading = Some(title);
        } else if let Some(bar) = bar(line) {
            let bold = |title| format!("<text x='8' y='14' font-weight='bold'>{title}</text>");
            rows.extend(heading.take().map(bold));
            rows.push(bar);
        }
    }

    let height = HEADER_HEIGHT + ROW_HEIGHT * rows.len();
    let mut svg = svg_start(WIDTH, height);
    svg += &format!(
        "<text x='{PARITY_X}' y='18' text-anchor='middle'>\
         ← the peer is better · Quorate is better →</text>\n"
    );
    for (decades, label) in [(-1.0, "0.1 ×"), (0.0, "1 ×"), (1.0, "10 ×")] {
        let x = PARITY_X + DECADE_WIDTH * decades;
        svg += &format!(
            "<text x='{x}' y='40' text-anchor='middle'>{label}</text>\n\
             <path d='M{x} {HEADER_HEIGHT}V{height}' stroke='#ccc'/>\n"
        );
    }
    for (index, row) in rows.iter().enumerate() {
        let y = HEADER_HEIGHT + ROW_HEIGHT * index;
        svg += &format!("<g transform='translate(0 {y})'>{row}</g>\n");
    }
    svg + "</svg>\n"
}

/// The labels and the bar for a line of the page, if that is a table's row with a ratio.
fn bar(line: &str) -> Option<String> {
    let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
    let (work, against) = (cells.next()?, cells.next()?);
    let (ratio, outcome) = cells.find_map(|cell| cell.split_once(" × "))?;
    let (direction, color) = match outcome {
        "(better)" => (1.0, "#0072b2"),
        "(worse)" => (-1.0, "#d55e00"),
        _ => (0.0, "none"),
    };

    let decades = ratio.parse::<f64>().ok()?.log10().abs().min(DECADES_MAX);
    let end = PARITY_X + DECADE_WIDTH * decades * direction;
    Some(format!(
        "<text x='20' y='14'>{work}</text><text x='310' y='14'>{against}</text>\
         <text x='445' y='14'>{ratio} × {outcome}</text>\
         <path d='M{PARITY_X} 10H{end:.1}' stroke='{color}' stroke-width='14'/>"
    ))
}
