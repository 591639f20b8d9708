//! Recognizes renamed and removed keys, so that an old configuration file gets an error that says
//! what to write instead.

use toml::Table;

enum Change {
    /// The new key, and the unit that the old key's name implied.
    Duration(&'static str, &'static str),
    /// The new key, which takes the same value.
    Moved(&'static str),
    /// What applies instead.
    Removed(&'static str),
}

use Change::{Duration, Moved, Removed};

const CHANGES: &[(&str, Change)] = &[
    ("replica.durability", Moved("replica.storage_backend")),
    ("replica.followers", Moved("unstable.followers")),
    ("replica.segment_bytes", Moved("unstable.segment_bytes")),
    ("replica.spin_us", Duration("unstable.spin", "us")),
    ("client.request_timeout_ms", Duration("client.request_timeout", "ms")),
    ("client.idle_timeout_s", Duration("client.idle_timeout", "s")),
    ("timers.heartbeat_ms", Duration("timers.heartbeat", "ms")),
    ("timers.election_timeout_min_ms", Duration("timers.election_timeout", "ms")),
    ("timers.election_timeout_max_ms", Removed("the maximum is twice timers.election_timeout")),
    ("timers.lease_ms", Duration("timers.lease", "ms")),
    ("timers.quiesce_after_heartbeats", Removed("unstable.quiesce = true stops idle heartbeats")),
    ("limits.memory_bytes", Moved("limits.process_memory_bytes")),
    ("limits.memory_max", Moved("limits.dataset_bytes_max")),
    ("limits.batch_bytes_max", Moved("unstable.batch_bytes_max")),
    ("limits.window_bytes_max", Moved("unstable.window_bytes_max")),
    (
        "limits.cache_bytes_max",
        Removed("the cache size is derived from limits.process_memory_bytes"),
    ),
    (
        "limits.slow_writes_for_catch_up",
        Removed("the leader now always lets a lagging replica catch up"),
    ),
    ("rdma.stall_ms", Duration("rdma.stall_timeout", "ms")),
    ("checkpoints.slots", Moved("unstable.checkpoint_slots")),
    (
        "checkpoints.interval_s",
        Removed(
            "a checkpoint is taken at least hourly, and checkpoints.replay_time bounds the \
             restart time",
        ),
    ),
    ("checkpoints.replay_s", Duration("checkpoints.replay_time", "s")),
    ("checkpoints.log_tail_bytes", Removed("the log tail is derived from checkpoints.log_bytes")),
];

/// One line of instructions for each obsolete key in `file`.
pub(super) fn instructions(file: &Table) -> Vec<String> {
    let instruction = |(old, change): &(&str, Change)| {
        let (table, key) = old.split_once('.')?;
        let value = file.get(table)?.get(key)?;
        let (new, value) = match change {
            Removed(instead) => {
                return Some(format!("{old} no longer exists, so delete it ({instead})"));
            }
            Duration(new, unit) if !value.is_str() => (new, format!("\"{value}{unit}\"")),
            Duration(new, _) | Moved(new) => (new, value.to_string()),
        };
        let (table, key) = new.split_once('.')?;
        Some(format!("{old} is now {new}: write `{key} = {value}` under [{table}]"))
    };
    CHANGES.iter().filter_map(instruction).collect()
}
