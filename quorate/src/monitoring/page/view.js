// Draws the page from the state that main.js collects.

import { chart } from './chart.js';
import { html, show, svg } from './dom.js';
import { isWell } from './metrics.js';

const TRANSPORTS = new Map([['rdma', 'RDMA'], ['shm', 'Shared memory'], ['tcp', 'TCP']]);
/** A state machine that is this many slots behind its own log is pointed out. */
const UNAPPLIED_SLOTS_MAX = 50;
/** The diagram has no space for more replicas. The table lists them all. */
const DIAGRAM_MEMBERS_MAX = 9;

const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const integer = (value) => Math.round(value).toLocaleString('en-US');
const located = ({ id, address }) => (address ? `${id} (${address})` : id);
const plural = (count, noun) => `${integer(count)} ${noun}${count === 1 ? '' : 's'}`;

/** Formats `value` with three digits, in the largest of `units` that fits. */
function scaled(value, step, units) {
  if (value === undefined) return '–';
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return `${Number(value.toPrecision(3))} ${units[unit]}`;
}

const bytes = (value) => scaled(value, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB']);
const latency = (seconds) => scaled(seconds * 1e6, 1000, ['µs', 'ms', 's']);

function age(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/** A message from the server as a sentence, with its `commands` set as code. */
function sentence(text) {
  const parts = capitalize(text.replace(/\.?$/, '.')).split('`');
  return parts.map((part, index) => (index % 2 ? html('code', {}, part) : part));
}

/**
 * The URLs of the replicas' pages by ID, from a fragment such as `#1=7200,2=db2:9101`.
 * Replicas do not know each other's HTTP ports, so only the URL can supply them.
 */
function otherPages() {
  const entries = location.hash.slice(1).split(',').flatMap((entry) => {
    const match = /^(\d+)=(?:([\w.-]+|\[[\da-f:]+\]):)?(\d+)$/i.exec(entry);
    if (!match) return [];
    const [, id, host = location.hostname, port] = match;
    return [[+id, `${location.protocol}//${host}:${port}/${location.hash}`]];
  });
  return new Map(entries);
}

/** The verdict when there is no current data. */
function staleVerdict({ replica, failure, updatedAt }) {
  if (failure === 'loading') return { level: 'unknown', title: 'Loading' };
  const own = replica?.members.find((it) => it.isSelf);
  const name = own ? `Replica ${located(own)}` : 'The replica';
  const cause = {
    starting: 'is starting.',
    hung: 'is hung: its event loop has stopped. Check its disk, and restart it if this persists.',
    unreachable: 'cannot be reached: it may have stopped, or the network may be down.',
    silent: 'is not responding: it may be paused or overloaded, or the network may be down.',
  }[failure];
  const time = new Date(updatedAt).toLocaleTimeString();
  const links = [...otherPages()].filter(([id]) => id !== replica?.id)
    .map(([id, href]) => html('a', { class: 'button', href }, `Open replica ${id}`));
  return {
    level: 'stale',
    title: replica ? 'Stale data' : 'No data',
    summary: `${name} ${cause}${replica ? ` Everything below is from ${time}.` : ''}`,
    problems: ['The rest of the cluster may be fine. Open the page of another replica, or run '
      + '`quorate status`. This page keeps retrying'],
    links,
  };
}

/** The health verdict of a host of shards. The problems name the shards. */
function hostVerdict({ replica, problems }) {
  const { id, shards, troubledShards } = replica;
  const summary = `Host ${id} has ${plural(shards, 'shard')}`
    + (troubledShards ? `, and ${integer(troubledShards)} of them need attention.` : '.');
  const [level, title] = !replica.isReady ? ['bad', `Host ${id} is not ready`]
    : !replica.acceptsWrites ? ['bad', 'Rejecting writes']
      : !replica.isSafeToStop ? ['warning', 'Degraded']
        : isWell(replica) ? ['good', 'Healthy'] : ['warning', 'Serving, with warnings'];
  return { level, title, summary, problems };
}

/** The replica's own health verdict, in words. */
function liveVerdict({ replica, problems }) {
  const { id, leader, members } = replica;
  const voters = members.filter((it) => it.kind === 'voter');
  const leads = `Replica ${leader} is the leader.`;
  const verdict = (level, title, summary, ...advice) =>
    ({ level, title, summary, problems: [...problems, ...advice] });

  if (!voters.length) {
    return verdict('bad', 'No cluster', `Replica ${id} has not joined a cluster yet.`);
  }
  if (!members.some((it) => it.isSelf && it.kind)) {
    return verdict('bad', 'Not a member', `Replica ${id} is not among the cluster's members.`);
  }
  if (!leader) {
    const reachable = voters.filter((it) => it.isUp).length;
    const quorum = Math.floor(voters.length / 2) + 1;
    if (reachable >= quorum || !voters.some((it) => it.isSelf)) {
      return verdict('bad', 'No leader', `Replica ${id} is not in contact with a leader.`);
    }
    const missing = voters.filter((it) => !it.isUp).map((it) => `replica ${located(it)}`);
    return verdict('bad', 'No quorum',
      `Replica ${id} can reach ${reachable} of ${voters.length} voters, counting itself. `
        + `It needs ${quorum}.`,
      `Check ${missing.join(' and ')}. Start any that is down, keeping its data. If they are `
        + 'running, the network is at fault, and they may be serving without this replica');
  }
  if (replica.role === 'learner' && replica.acceptsWrites && !replica.hasProblem) {
    const summary = `${leads} Replica ${id} serves clients, but does not vote.`;
    return { level: 'unknown', title: 'Learner', summary };
  }
  if (!replica.isReady) return verdict('bad', `Replica ${id} is not ready`, leads);
  if (!replica.acceptsWrites) {
    return verdict('bad', replica.isLockedOut ? 'Clients cannot connect' : 'Rejecting writes', leads);
  }
  if (!replica.isSafeToStop) {
    return verdict('warning', 'Degraded',
      `${leads} Writes are committing, but it is not safe to stop another replica.`);
  }
  const all = voters.length === 1 ? 'the only voter' : `all ${voters.length} voters`;
  const summary = `${leads} A recent write has committed and reached ${all}.`;
  if (!isWell(replica)) return verdict('warning', 'Serving, with warnings', summary);
  return { level: 'good', title: 'Healthy', summary };
}

function banner({ level, title, summary, problems = [], links = [] }) {
  return html('div', { class: `banner ${level}` },
    html('h2', {}, title),
    summary && html('p', {}, summary),
    problems.length && html('ul', {}, problems.map((it) => html('li', {}, sentence(it)))),
    links.length && html('nav', {}, links));
}

function tiles(replica) {
  const tile = (name, value, note) =>
    html('div', { class: 'card' },
      html('dt', {}, name), html('dd', {}, value), html('dd', { class: 'note' }, note));
  const { leader, keys, dataBytesMax, diskFreeBytes } = replica;
  const isHost = replica.role === 'host';
  // Only a key-value store has these metrics. For any other state, we know its checkpoint.
  const data = keys === undefined ? [
    tile('Commands', integer(replica.writes), 'applied since the start'),
    replica.checkpointBytes
      ? tile('Checkpoint', bytes(replica.checkpointBytes),
        isHost ? 'in all shards' : `at slot ${integer(replica.checkpointSlot)}`)
      : tile('Checkpoint', 'None', 'on this replica'),
  ] : [
    tile('Keys', integer(keys), 'in all databases'),
    tile('Data', bytes(replica.dataBytes),
      dataBytesMax ? `limit ${bytes(dataBytesMax)}` : 'no limit'),
  ];
  const { sessions, expiredSessions, feeds, eventBytes, oldestEventSlot } = replica;
  // Many services use neither sessions nor events.
  const sessionsAndEvents = sessions || expiredSessions || feeds || eventBytes ? [
    tile('Sessions', integer(sessions), `${integer(expiredSessions)} expired since the start`),
    tile('Feeds', integer(feeds), 'on this replica'),
    tile('Events', bytes(eventBytes),
      oldestEventSlot ? `retained from slot ${integer(oldestEventSlot)}`
        : eventBytes ? 'retained' : 'none retained'),
  ] : [];
  return [
    isHost ? tile('Shards', integer(replica.shards), `${integer(replica.ledShards)} led here`)
      : tile('Leader', leader ? `Replica ${leader}` : 'None',
        `commit slot ${integer(replica.commitSlot)}`),
    ...data,
    tile('Memory', bytes(replica.residentBytes), 'this process'),
    tile('Log', bytes(replica.logBytes),
      diskFreeBytes !== undefined && `${bytes(diskFreeBytes)} free on disk`),
    tile('Clients', integer(replica.clients), 'on this replica'),
    ...sessionsAndEvents,
  ];
}

/** The label and severity level for the link to a peer. */
function link(member, replica) {
  if (!member.isUp) return { level: 'bad', label: 'Disconnected' };
  const label = TRANSPORTS.get(member.transport) ?? member.transport;
  // An idle cluster may stop its heartbeats, so silence matters only while a vote is missing.
  if (replica.role === 'leader' && member.missingVotes > 0 && member.silentSeconds >= 2) {
    return { level: 'bad', label, detail: `No response for ${age(member.silentSeconds)}` };
  }
  if (!member.isFallback) return { level: 'good', label };
  const subject = member.transport === 'tcp' ? 'Fell back to TCP' : 'Partly fell back to TCP';
  return { level: 'warning', label, detail: `${subject}: ${member.fallbackReason}` };
}

function role(member, replica) {
  if (member.isSelf) return replica.role;
  if (member.id === replica.leader) return 'leader';
  const follows = replica.leader && member.isUp && member.kind === 'voter';
  return follows ? 'follower' : (member.kind ?? 'unknown');
}

const muted = (text) => html('span', { class: 'muted' }, text);

/** How many committed slots a member has yet to apply, according to its last report. */
function lag(member, replica) {
  // Without a link or a leader, the cluster may have moved on since the last report.
  if (!replica.leader || !member.isUp) return muted('unknown');
  const unapplied = member.commitSlot - member.appliedSlot;
  return [
    plural(replica.commitSlot - member.appliedSlot, 'slot'),
    unapplied > UNAPPLIED_SLOTS_MAX
      && html('div', { class: 'detail' }, `${integer(unapplied)} wait for its state machine`),
  ];
}

function memberRow(member, replica, href) {
  const name = `Replica ${member.id}`;
  const { level, label, detail } = link(member, replica);
  const [host, port] = member.address?.split(/(?=:\d+$)/) ?? [];
  return html('tr', { id: `replica-${member.id}` },
    html('th', { scope: 'row' }, href && !member.isSelf ? html('a', { href }, name) : name,
      html('div', { class: 'address' }, host, html('wbr', {}), port)),
    html('td', { class: `role ${role(member, replica)}` }, capitalize(role(member, replica))),
    html('td', {}, member.isSelf ? muted('this replica') : [
      html('span', { class: `pill ${level}` }, label),
      detail && html('div', { class: 'detail' }, detail)]),
    html('td', { class: 'number' }, lag(member, replica)));
}

/** The members on an ellipse, with this replica at the top. It knows only its own links. */
function diagram(replica) {
  const { members } = replica;
  const first = members.findIndex((it) => it.isSelf);
  const angles = members.map((_, index) => (2 * Math.PI * (index - first)) / members.length);
  const lowest = Math.max(...angles.map((angle) => 1 - Math.cos(angle)));
  const places = angles.map((angle) => ({
    x: 130 - 96 * Math.sin(angle),
    y: lowest ? 30 + (110 * (1 - Math.cos(angle))) / lowest : 85,
  }));
  const r = members.length > 5 ? 15 : 23;

  const from = places[first];
  const lines = members.map((member, index) => !member.isSelf && svg('line', {
    class: link(member, replica).level,
    x1: from.x, y1: from.y, x2: places[index].x, y2: places[index].y,
  }));
  const nodes = members.map((member, index) => {
    const { x, y } = places[index];
    const look = member.isUp ? role(member, replica) : 'down';
    return svg('g', { class: look },
      svg('circle', { cx: x, cy: y, r }), svg('text', { x, y }, String(member.id)));
  });
  return svg('svg', { viewBox: '0 0 260 170' }, lines, nodes);
}

function charts(replica) {
  const latencies = (name) => ({
    series: [{ key: `${name}P50`, label: 'median' }, { key: `${name}P99`, label: 'p99' }],
    format: latency,
    axisMin: 10e-6,
  });
  return [
    {
      id: 'throughput',
      title: 'Throughput',
      note: 'per second, on this replica',
      series: [{ key: 'writes', label: 'writes applied' }, { key: 'reads', label: 'reads served' }],
      format: integer,
      axisMin: 10,
      empty: 'Collecting data',
    },
    {
      id: 'write-latency',
      title: 'Write latency',
      note: 'request to reply, on this replica',
      ...latencies('request'),
      empty: 'No writes through this replica',
    },
    // Only the leader can time a commit. A follower's share of it is the write to its disk.
    replica.role === 'leader' ? {
      id: 'commit-latency',
      title: 'Commit latency',
      note: 'proposal to quorum',
      ...latencies('commit'),
      empty: 'No commits',
    } : {
      id: 'sync-latency',
      title: 'Log latency',
      note: 'fsync, on this replica',
      ...latencies('sync'),
      empty: 'No fsyncs',
    },
  ];
}

export function render(state) {
  const { replica, failure, history, now, updatedAt } = state;
  const isHost = replica?.role === 'host';
  const verdict = (failure ? staleVerdict : isHost ? hostVerdict : liveVerdict)(state);
  const name = replica?.service || 'Quorate';
  document.title = `${verdict.title} · ${name}${replica ? ` replica ${replica.id}` : ''}`;
  document.body.classList.toggle('is-stale', Boolean(failure));
  show('verdict', banner(verdict));
  if (!replica) return;

  document.querySelector('main').hidden = false;
  show('name', name);
  show('identity', replica.cluster && `cluster ${replica.cluster} · `,
    `replica ${replica.id} · version ${replica.version}`,
    replica.storageBackend && ` · storage: ${replica.storageBackend}`);
  show('freshness', failure
    ? html('span', { class: 'pill stale' }, `Updated ${age((now - updatedAt) / 1000)} ago`)
    : html('span', { class: 'pill good' }, 'Live'));
  show('tiles', tiles(replica));
  // Roles and lags differ from shard to shard.
  document.querySelector('main > section').hidden = isHost;
  show('viewpoint', `as seen from replica ${replica.id}`);
  show('diagram', replica.members.length <= DIAGRAM_MEMBERS_MAX && diagram(replica));
  const pages = otherPages();
  show('members', replica.members.map((it) => memberRow(it, replica, pages.get(it.id))));
  // Stale data stays in the charts, but their legends must not pass it off as current.
  const end = history.at(-1)?.at ?? now;
  const points = failure ? [...history, { at: end, isStalled: true }] : history;
  show('charts', charts(replica).map((it) => chart(it, points, end)));
}
