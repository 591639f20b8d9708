//! The `CONFIG` command. It reports the Redis settings that tools look at, and lets a few of them
//! be changed.
//!
//! `CONFIG SET` handles three kinds of settings:
//!
//! - `maxmemory` and `command-time-limit` live in the store. `resolve` routes them to
//!   `arguments.rs`, which turns them into store commands.
//! - `proto-max-bulk-len` is also cluster-wide. The backend changes it after the batch has run.
//! - All other settings apply to this replica only, until it restarts.
//!
//! A single request cannot mix these kinds, and a cluster-wide setting must be the only setting in
//! its request.

use crate::backend::Backend;
use crate::next_action::{Deferred, NextAction};
use crate::pubsub::Notifications;
use crate::session::RedisSession;
use crate::slow_log::LEN_MAX;
use crate::wire::errors::{ErrorText, SYNTAX_ERROR};
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use quorate_store::{Args, DATABASES, glob, parse_integer};

/// The error for a setting that cannot be changed, or not with these arguments. It starts with the
/// same text as in Redis.
pub(super) fn unsupported(name: &[u8]) -> ErrorText {
    format!(
        "ERR Unknown option or number of arguments for CONFIG SET - '{}'. CONFIG SET supports only \
         maxmemory, command-time-limit and proto-max-bulk-len (each in a command of its own), and \
         loglevel, notify-keyspace-events, slowlog-log-slower-than and slowlog-max-len. Other \
         Redis settings either do not exist in Quorate or can only be set in its configuration file",
        name[..name.len().min(128)].escape_ascii()
    )
    .into()
}

/// Whether these `CONFIG` arguments change the cluster's maximum value size.
pub(crate) fn sets_max_bulk_bytes(args: Args<'_>) -> bool {
    args.len() == 4 && is(args.at(1), "set") && is(args.at(2), "proto-max-bulk-len")
}

pub(super) fn run(
    session: &mut RedisSession,
    args: Args<'_>,
    backend: &impl Backend,
    writer: &mut Writer<'_>,
) -> Option<NextAction> {
    if is(args.at(1), "get") {
        get(session, args.from(2), backend, writer);
    } else if is(args.at(1), "resetstat") {
        session.statistics.reset(backend.expired_keys());
        writer.ok();
    } else if sets_max_bulk_bytes(args) {
        match super::arguments::memory_bytes(args.at(3)) {
            Some(bytes) => return Some(NextAction::Operate(Deferred::MaxBulkBytes(bytes))),
            None => {
                writer.error("ERR CONFIG SET failed - argument must be a memory value, such as 8mb")
            }
        }
    } else {
        match set(session, args.from(2), backend) {
            Ok(()) => writer.ok(),
            Err(text) => writer.error(&text),
        }
    }
    None
}

/// Applies either all of the given settings or none of them.
fn set(session: &RedisSession, pairs: Args<'_>, backend: &impl Backend) -> Result<(), ErrorText> {
    let slow_log = &session.statistics.slow_log;
    let mut notifications = backend.broker().notifications();
    let (mut threshold_us, mut len_max) = slow_log.limits();
    let mut log_level = None;
    for at in (0..pairs.len()).step_by(2) {
        let name = pairs.at(at);
        let value = pairs.get(at + 1).ok_or(SYNTAX_ERROR)?;
        let invalid = |expected: &str| {
            format!("ERR CONFIG SET failed - {} must be {expected}", name.escape_ascii())
        };
        if is(name, "notify-keyspace-events") {
            let parsed = Notifications::parse(value);
            notifications =
                parsed.ok_or_else(|| invalid("a combination of the letters Ag$lshzxetdKE"))?;
        } else if is(name, "slowlog-log-slower-than") {
            threshold_us =
                parse_integer(value).ok_or_else(|| invalid("a number of microseconds, or -1"))?;
        } else if is(name, "slowlog-max-len") {
            let length = parse_integer(value).filter(|it| (0..=LEN_MAX as i64).contains(it));
            len_max = length.ok_or_else(|| invalid(&format!("between 0 and {LEN_MAX}")))? as usize;
        } else if is(name, "loglevel") {
            let filter = session.settings.log_filter.as_ref().ok_or_else(|| unsupported(name))?;
            log_level = Some((filter, String::from_utf8_lossy(value)));
        } else if is(name, "maxmemory-policy") {
            // The setup guides for job queues and JuiceFS tell users to set this policy. It is the
            // only one we have, so accept it.
            if !is(value, "noeviction") {
                return Err(invalid(
                    "noeviction, because Quorate never evicts keys. A full store rejects new data \
                     instead",
                )
                .into());
            }
        } else {
            return Err(unsupported(name));
        }
    }

    // This is the only change that can still fail, so it goes first.
    if let Some((filter, level)) = log_level {
        let invalid = |expected| format!("ERR CONFIG SET failed - loglevel must be {expected}");
        filter.set(&level).map_err(invalid)?;
    }
    backend.broker().set_notifications(notifications);
    slow_log.set_limits(threshold_us, len_max);
    Ok(())
}

fn get(
    session: &RedisSession,
    patterns: Args<'_>,
    backend: &impl Backend,
    writer: &mut Writer<'_>,
) {
    let settings = &session.settings;
    let idle_seconds = settings.idle_timeout.map_or(0, |timeout| timeout.as_secs().max(1));
    let (threshold_us, len_max) = session.statistics.slow_log.limits();
    let known = [
        ("appendfsync", "always".to_owned()),
        ("appendonly", "yes".to_owned()),
        ("command-time-limit", backend.time_limit().as_millis().to_string()),
        ("databases", DATABASES.to_string()),
        ("loglevel", settings.log_filter.as_ref().map_or_else(|| "nothing".into(), |it| it.get())),
        ("maxclients", settings.max_clients.to_string()),
        ("maxmemory", backend.memory().max.to_string()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", backend.broker().notifications().to_string()),
        ("proto-max-bulk-len", backend.size_limits().max_bulk_bytes.to_string()),
        ("save", String::new()),
        ("slowlog-log-slower-than", threshold_us.to_string()),
        ("slowlog-max-len", len_max.to_string()),
        ("timeout", idle_seconds.to_string()),
    ];

    let is_wanted = |name: &str| patterns.iter().any(|it| glob::matches(it, name.as_bytes(), true));
    let wanted: Vec<_> = known.iter().filter(|(name, _)| is_wanted(name)).collect();
    let is_replicated = |name: &str| {
        name == "proto-max-bulk-len" || super::arguments::is_store_setting(name.as_bytes())
    };
    if !backend.knows_settings() && wanted.iter().any(|(name, _)| is_replicated(name)) {
        return writer.error(
            "LOADING this setting is cluster-wide, and this replica has not caught up with a \
             leader yet. Retry shortly",
        );
    }
    writer.map(wanted.len());
    for (name, value) in wanted {
        writer.bulk(name.as_bytes());
        writer.bulk(value.as_bytes());
    }
}
