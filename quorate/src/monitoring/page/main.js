// Polls the replica that served this page. All times are in milliseconds.

import { WINDOW } from './chart.js';
import { isWell, rates, snapshot } from './metrics.js';
import { render } from './view.js';

const METRICS_INTERVAL = 1000;
/** Data counts as stale at this age, even if no request has failed yet. */
const STALE_AFTER = 3500;
const REQUEST_TIMEOUT = 6000;
/** How often to ask for the text of the problems, while there are any. */
const PROBLEMS_INTERVAL = 3000;
const NO_DETAILS = 'The readiness check did not answer. Run `quorate status` for the details';

const state = {
  /** The latest snapshot, and when it was requested. */
  replica: undefined,
  updatedAt: 0,
  /** Why the latest request for metrics failed: `starting` or `unreachable`. */
  failure: undefined,
  /** Rates and latencies for the charts, oldest first. */
  history: [],
  /** The lines of the latest readiness check, and when it ended. */
  problems: [],
  checkedAt: 0,
};
/** When the tab last became visible. A hidden tab sends no requests. */
let visibleSince = Date.now();

/** Returns the status code and body. The status is 0 if there was no reply. */
async function get(path) {
  try {
    const reply = await fetch(path, { signal: AbortSignal.timeout(REQUEST_TIMEOUT) });
    return { status: reply.status, text: await reply.text() };
  } catch {
    return { status: 0, text: '' };
  }
}

async function pollMetrics() {
  const at = Date.now();
  const { status, text } = await get('metrics');
  let replica;
  try {
    replica = snapshot(text);
  } catch {
    state.failure = status === 503 && text.includes('starting') ? 'starting' : 'unreachable';
    return;
  }

  // A load balancer may have switched to another replica.
  if (state.replica?.id !== replica.id) {
    Object.assign(state, { history: [], problems: [] });
  } else {
    // An average over a long gap would look like a measurement, so leave the gap in the charts.
    const elapsed = at - state.updatedAt;
    const hasGap = Date.now() - state.updatedAt > STALE_AFTER || elapsed <= 0;
    const point = hasGap ? {} : rates(state.replica, replica, elapsed / 1000);
    state.history = [...state.history.filter((it) => it.at > at - WINDOW), { ...point, at }];
  }
  Object.assign(state, { replica, updatedAt: at, failure: undefined });
}

/** The metrics say whether something is wrong. Only the readiness check says what to do. */
async function pollProblems() {
  if (!state.replica || state.failure) return;
  if (isWell(state.replica)) {
    Object.assign(state, { problems: [], checkedAt: 0 });
  } else if (Date.now() - state.checkedAt >= PROBLEMS_INTERVAL) {
    // `?page` tells the server to let other requests go first.
    const { status, text } = await get('ready/cluster?page');
    const lines = [200, 503].includes(status) ? text.split('\n') : [NO_DETAILS];
    const problems = lines.filter((line) => line && line !== 'ready');
    state.problems = problems.map((line) => line.replace(/^warning: /, ''));
    state.checkedAt = Date.now();
  }
}

function draw() {
  const now = Date.now();
  const isOld = now - state.updatedAt > STALE_AFTER;
  // A tab that has just become visible has old data, but no reason to blame the replica yet.
  const isSilent = isOld && now - visibleSince > STALE_AFTER;
  const failure = state.failure ?? (isSilent ? 'silent' : isOld ? 'loading' : undefined);
  // An idle replica may sleep, but the no-op write of a health check wakes it unless it is hung.
  const { isReady, acceptsWrites, statusAgeSeconds } = state.replica ?? {};
  const statusAge = 1000 * statusAgeSeconds;
  if (!failure && !isReady && !acceptsWrites && statusAge > STALE_AFTER) {
    render({ ...state, now, failure: 'hung', updatedAt: state.updatedAt - statusAge });
  } else {
    render({ ...state, now, failure });
  }
  // The title of a hidden tab must not keep claiming that the cluster is healthy.
  if (document.hidden) document.title = 'Quorate';
}

/** Runs `task` repeatedly while the tab is visible. Runs never overlap. */
async function repeat(task, interval) {
  for (;;) {
    if (!document.hidden) {
      await task();
      draw();
    }
    await new Promise((resolve) => setTimeout(resolve, interval));
  }
}

document.addEventListener('visibilitychange', () => {
  visibleSince = Date.now();
  draw();
});
repeat(pollMetrics, METRICS_INTERVAL);
repeat(pollProblems, METRICS_INTERVAL);
// The page must notice that its data is aging while both requests hang.
repeat(() => {}, METRICS_INTERVAL);
