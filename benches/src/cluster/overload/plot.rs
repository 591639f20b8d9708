//! Plots goodput and median latency second by second, with one panel per run.

use super::{AFTERWARDS, FACTORS, Run};

const WIDTH: usize = 760;
const PANEL_HEIGHT: usize = 150;
/// The area of the curves in a panel.
const LEFT: f64 = 55.0;
const RIGHT: f64 = 715.0;
const BOTTOM: f64 = 140.0;
/// Height of the peak goodput, and of [`LATENCY_SECONDS`].
const SCALE: f64 = 85.0;
const LATENCY_SECONDS: f64 = 5.0;
const GOODPUT_COLOR: &str = "#0072b2";
const LATENCY_COLOR: &str = "#d55e00";

pub(super) fn svg(runs: &[Run]) -> String {
    let height = PANEL_HEIGHT * runs.len();
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='12'>\n\
         <rect width='{WIDTH}' height='{height}' fill='white'/>\n"
    );
    svg += &format!(
        "<text x='{RIGHT}' y='16' text-anchor='end'><tspan fill='{GOODPUT_COLOR}'>goodput</tspan> \
         and <tspan fill='{LATENCY_COLOR}'>median latency</tspan> per second</text>\n"
    );
    for (index, run) in runs.iter().enumerate() {
        let y = PANEL_HEIGHT * index;
        svg += &format!("<g transform='translate(0 {y})'>\n{}</g>\n", panel(run));
    }
    svg + "</svg>\n"
}

fn panel(run: &Run) -> String {
    let seconds = run.phase(FACTORS.len()).start + AFTERWARDS.1 as f64;
    let x = |time: f64| LEFT + (RIGHT - LEFT) * time / seconds;
    let title = &run.title;
    let top = BOTTOM - SCALE;
    let mut svg = format!(
        "<text x='8' y='16' font-weight='bold'>{title}</text>\n\
         <path d='M{LEFT} {top}H{RIGHT}M{LEFT} {BOTTOM}H{RIGHT}' stroke='#ccc'/>\n\
         <text x='12' y='{top}' fill='{GOODPUT_COLOR}'>peak</text>\n\
         <text x='722' y='{top}' fill='{LATENCY_COLOR}'>{LATENCY_SECONDS} s</text>\n"
    );
    for (index, factor) in FACTORS.into_iter().chain([AFTERWARDS.0]).enumerate() {
        let x = x(run.phase(index).start);
        svg += &format!(
            "<path d='M{x:.0} 24V{BOTTOM}' stroke='#ccc'/>\
             <text x='{x:.0}' dx='4' y='34'>offered: {factor} ×</text>\n"
        );
    }

    let curve = |color: &str, value: &dyn Fn(f64) -> Option<f64>| {
        let point = |second: u32| {
            let y = BOTTOM - SCALE * value(second.into())?.min(1.5);
            Some(format!("{:.0},{y:.0}", x(f64::from(second) + 0.5)))
        };
        let points = (0..seconds as u32).filter_map(point).collect::<Vec<_>>().join(" ");
        format!("<polyline fill='none' stroke='{color}' stroke-width='2' points='{points}'/>\n")
    };
    let peak = run.peak();
    svg += &curve(GOODPUT_COLOR, &|at| Some(run.goodput(at..at + 1.0) / peak));
    svg + &curve(LATENCY_COLOR, &|at| Some(run.latency(at..at + 1.0, 0.5)? / LATENCY_SECONDS))
}
