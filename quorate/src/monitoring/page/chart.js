// A small line chart of the last minute.

import { html, svg } from './dom.js';

/** The time that a chart covers, in milliseconds. */
export const WINDOW = 60000;
/** An idle replica's legend keeps a value for this long, which spans two readiness checks. */
const LEGEND_AGE_MAX = 12000;

/** The smallest of 1, 2, 4, 6 and 8 times a power of ten that is at least `value`. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value * 0.999);
}

/** Splits `history` into runs of consecutive points that have a value for `key`. */
function runs(history, key) {
  const all = [[]];
  for (const point of history) {
    if (point[key] === undefined) all.push([]);
    else all.at(-1).push(point);
  }
  return all.filter((run) => run.length);
}

/**
 * Draws `series`, a list of `{key, label}`, from the points in `history` up to the time `end`.
 * The axis reaches at least `axisMin`. `empty` explains a chart without values.
 */
export function chart({ id, title, note, series, format, axisMin, empty }, history, end) {
  const values = series.flatMap(({ key }) => history.map((it) => it[key] ?? 0));
  const top = roundUp(Math.max(axisMin, ...values));
  const x = (point) => (100 * (1 - (end - point.at) / WINDOW)).toFixed(2);

  const lines = series.map(({ key }, index) => runs(history, key).map((run) => {
    const points = run.map((it) => `${x(it)},${(100 * (1 - it[key] / top)).toFixed(2)}`).join(' ');
    const area = `M${x(run[0])},100 ${points} V100`;
    return svg('g', { class: `series-${index}` },
      index === 0 && svg('path', { class: 'area', d: area }),
      // `h0` makes a single point visible as a dot.
      svg('path', { class: 'line', d: `M${points} h0` }));
  }));

  const legend = series.map(({ key, label }, index) => {
    const last = history.findLast((it) => it[key] !== undefined || it.isStalled);
    const latest = last && end - last.at < LEGEND_AGE_MAX ? last[key] : undefined;
    return html('div', { class: `series-${index}` },
      html('dt', {}, label), html('dd', {}, latest === undefined ? '–' : format(latest)));
  });

  const isEmpty = lines.flat().length === 0;
  return html('section', { id, class: 'card chart' },
    html('h2', {}, title, ' ', html('small', {}, note)),
    html('dl', {}, legend),
    html('div', { class: 'plot' },
      svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true },
        svg('path', { class: 'grid', d: 'M0,0H100 M0,50H100 M0,100H100' }), lines),
      isEmpty ? html('p', {}, empty) : html('span', {}, format(top))),
    html('div', { class: 'axis' }, html('span', {}, '60 s earlier'),
      html('span', {}, new Date(end).toLocaleTimeString())));
}
