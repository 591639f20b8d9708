// Turns the text of /metrics into a snapshot of the replica, and two snapshots into rates.

/** Parses Prometheus' text format into a map from each name to its samples. */
function parse(text) {
  const families = new Map();
  for (const line of text.split('\n')) {
    const [, name, labels = '', value] = /^(\w+)(?:\{(.*)\})? (\S+)$/s.exec(line) ?? [];
    if (!name) continue;
    const pairs = [...labels.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)];
    const sample = Object.fromEntries(pairs.map((it) => [it[1], it[2].replace(/\\(.)/g, '$1')]));
    if (!families.has(name)) families.set(name, []);
    families.get(name).push({ ...sample, value: Number(value) });
  }
  return families;
}

/** What the page shows of a replica. Throws if `text` is not a replica's metrics. */
export function snapshot(text) {
  const families = parse(text);
  const all = (name) => families.get(name) ?? [];
  const value = (name) => all(name)[0]?.value;
  const histogram = (name) =>
    all(name).map((it) => ({ bound: it.le === '+Inf' ? Infinity : +it.le, count: it.value }));

  const id = value('quorate_replica_id');
  if (!id) throw new Error('not the metrics of a replica');
  // A host of shards has sums instead of a role, a leader and slots.
  const shards = value('quorate_shards');
  const role = shards === undefined ? all('quorate_role').find((it) => it.value).role : 'host';

  const known = new Map(all('quorate_member_info').map((it) => [+it.member, it]));
  const ids = new Set([id, ...known.keys(), ...all('quorate_peer_up').map((it) => +it.peer)]);
  const members = [...ids].sort((a, b) => a - b).map((member) => {
    const sample = (name) => all(name).find((it) => +it.peer === member) ?? {};
    const link = sample('quorate_peer_link_info');
    const slot = (own, peer) => (member === id ? value(own) : sample(peer).value ?? 0);
    return {
      id: member,
      isSelf: member === id,
      kind: known.get(member)?.kind,
      address: known.get(member)?.address,
      isUp: member === id || sample('quorate_peer_up').value === 1,
      transport: link.transport,
      isFallback: sample('quorate_peer_transport_fallback').value === 1,
      fallbackReason: link.fallback_reason,
      missingVotes: sample('quorate_peer_lag_slots').value ?? 0,
      commitSlot: slot('quorate_commit_slot', 'quorate_peer_commit_slot'),
      appliedSlot: slot('quorate_applied_slot', 'quorate_peer_applied_slot'),
      silentSeconds: sample('quorate_peer_last_contact_seconds').value,
    };
  });

  return {
    id,
    service: all('quorate_service_info')[0]?.name,
    cluster: all('quorate_cluster_info')[0]?.cluster_id,
    role,
    members,
    shards,
    ledShards: value('quorate_shards_led'),
    troubledShards: value('quorate_shards_troubled'),
    leader: value('quorate_leader'),
    hasProblem: value('quorate_healthy') !== 1,
    acceptsWrites: value('quorate_accepts_writes') === 1,
    isLockedOut: value('quorate_clients_locked_out') === 1,
    isReady: value('quorate_ready') === 1,
    // The verdict can be a few seconds older than the state of the links.
    isSafeToStop: value('quorate_safe_to_stop') === 1
      && members.every((it) => it.isUp || it.kind !== 'voter'),
    statusAgeSeconds: value('quorate_status_age_seconds'),
    storageBackend: all('quorate_durability_info')[0]?.storage_backend,
    version: all('quorate_build_info')[0].version,
    startedAt: value('process_start_time_seconds'),
    commitSlot: Math.max(...members.map((it) => it.commitSlot)),
    keys: value('quorate_store_keys'),
    dataBytes: value('quorate_store_bytes'),
    dataBytesMax: value('quorate_store_max_bytes'),
    checkpointSlot: value('quorate_checkpoint_newest_slot'),
    checkpointBytes: value('quorate_checkpoint_newest_bytes'),
    residentBytes: value('process_resident_memory_bytes'),
    logBytes: value('quorate_log_disk_bytes'),
    diskFreeBytes: value('quorate_disk_available_bytes'),
    clients: value('quorate_client_connections'),
    sessions: value('quorate_sessions_open'),
    expiredSessions: value('quorate_sessions_expired_total'),
    feeds: value('quorate_feeds_open'),
    eventBytes: value('quorate_events_retained_bytes'),
    oldestEventSlot: value('quorate_events_oldest_slot'),
    writes: value('quorate_commands_applied_total'),
    waiting: value('quorate_commands_in_flight') + value('quorate_waiting_requests'),
    reads: value('quorate_reads_total') + value('quorate_stale_reads_total'),
    requestLatency: histogram('quorate_request_duration_seconds_bucket'),
    commitLatency: histogram('quorate_commit_duration_seconds_bucket'),
    syncLatency: histogram('quorate_log_fsync_duration_seconds_bucket'),
  };
}

/** Whether a snapshot shows neither a problem nor a warning. */
export function isWell({ leader, acceptsWrites, isSafeToStop, hasProblem }) {
  return leader !== 0 && acceptsWrites && isSafeToStop && !hasProblem;
}

/** The rates and latencies between two snapshots. Empty if the counters are not comparable. */
export function rates(before, after, seconds) {
  const hasRestarted = before.startedAt !== after.startedAt || after.writes < before.writes;
  if (hasRestarted) return {};
  const latency = (name, rank) => quantile(before[name], after[name], rank);
  return {
    // Without this, an outage would look the same as an idle cluster.
    isStalled: after.leader === 0 || !after.isReady || (after.waiting > 0 && before.waiting > 0),
    writes: (after.writes - before.writes) / seconds,
    reads: (after.reads - before.reads) / seconds,
    requestP50: latency('requestLatency', 0.5),
    requestP99: latency('requestLatency', 0.99),
    commitP50: latency('commitLatency', 0.5),
    commitP99: latency('commitLatency', 0.99),
    syncP50: latency('syncLatency', 0.5),
    syncP99: latency('syncLatency', 0.99),
  };
}

/** Estimates a quantile of the values added to a histogram, as Prometheus does. */
function quantile(before, after, rank) {
  const added = after.map((it, index) => ({ ...it, count: it.count - before[index].count }));
  const wanted = rank * added.at(-1).count;
  if (!(wanted > 0)) return undefined;
  const index = added.findIndex((it) => it.count >= wanted);
  const [low, high] = [added[index - 1] ?? { bound: 0, count: 0 }, added[index]];
  if (high.bound === Infinity) return low.bound;
  return low.bound + ((high.bound - low.bound) * (wanted - low.count)) / (high.count - low.count);
}
