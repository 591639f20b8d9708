//! The `QUORATE` command, which provides cluster status and administration on the client port.
//!
//! Most administrative subcommands only start their work, and the caller polls the status for the
//! outcome. `MEMBERS`, `INIT`, `ACTIVATE` and `HEALTH` reply with the outcome itself. They return a
//! `NextAction`, and `complete` awaits the result after the batch has run.

use crate::AdminError;
use crate::backend::{Backend, Freshness, Grace};
use crate::next_action::{Deferred, NextAction};
use crate::session::RedisSession;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use bytes::BytesMut;
use quorate_store::{Args, parse_integer};
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

/// Executes a subcommand. The command table has already checked its name and argument count.
pub(crate) fn run<B: Backend>(
    session: &mut RedisSession,
    args: Args<'_>,
    backend: &B,
    writer: &mut Writer<'_>,
) -> Option<NextAction> {
    match args.at(1) {
        word if is(word, "slot") => {
            writer.int(i64::try_from(backend.applied_slot()).unwrap_or(i64::MAX));
        }
        word if is(word, "backup") && args.len() == 3 && is(args.at(2), "done") => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            session.statistics.last_backup_seconds.store(now.as_secs(), Ordering::Relaxed);
            writer.ok();
        }
        word if is(word, "backup") && args.len() > 2 => {
            writer.error("ERR invalid argument. Usage: QUORATE BACKUP [DONE]");
        }
        word if is(word, "backup") => match backend.backup() {
            Ok(reply) => return Some(NextAction::SendBackup(reply)),
            Err(error) => writer.error(&error.to_string()),
        },
        word if is(word, "health") => return Some(NextAction::Operate(Deferred::Health)),
        word if is(word, "checkpoint") => answer(backend.begin_checkpoint(), writer),
        word if is(word, "rebuild") => answer(backend.begin_rebuild(), writer),
        word if is(word, "resettime") => answer(backend.begin_time_reset(), writer),
        word if is(word, "read") => read(session, args.at(2), writer),
        word if is(word, "transfer") => transfer(args, backend, writer),
        word if is(word, "members") => {
            let change = String::from_utf8_lossy(args.at(2)).into_owned();
            return Some(NextAction::Operate(Deferred::Members(change)));
        }
        word if is(word, "init") => match args.len() {
            2 => return Some(NextAction::Operate(Deferred::Init(Grace::Wait))),
            3 if is(args.at(2), "nowait") => {
                return Some(NextAction::Operate(Deferred::Init(Grace::Skip)));
            }
            _ => writer.error("ERR invalid argument. Usage: QUORATE INIT [NOWAIT]"),
        },
        word if is(word, "activate") => match parse_integer(args.at(2)).map(u32::try_from) {
            Some(Ok(version)) => return Some(NextAction::Operate(Deferred::Activate(version))),
            _ => writer.error("ERR invalid version. Usage: QUORATE ACTIVATE version"),
        },
        // Only `STATUS` is left.
        _ => writer.bulk(backend.status_json().as_bytes()),
    }
    None
}

/// Completes a [`Deferred`] command.
pub(crate) async fn complete<B: Backend>(
    deferred: Deferred,
    session: &RedisSession,
    backend: &B,
    out: &mut BytesMut,
) {
    let mut discarded = BytesMut::new();
    let out = if session.muted { &mut discarded } else { out };
    let protocol = session.protocol;
    let failure = match deferred {
        Deferred::Members(change) => match backend.change_members(&change).await {
            Ok(id) => return Writer::new(out, protocol).int(id.try_into().unwrap_or(i64::MAX)),
            Err(error) => error,
        },
        Deferred::Health => {
            let json = backend.health_json().await;
            return Writer::new(out, protocol).bulk(json.as_bytes());
        }
        Deferred::Init(grace) => match backend.init(grace).await {
            Ok(outcome) => return Writer::new(out, protocol).simple(&outcome),
            Err(error) => error,
        },
        Deferred::Activate(version) => match backend.activate(version).await {
            Ok(()) => return Writer::new(out, protocol).ok(),
            Err(error) => error,
        },
        Deferred::LoadUsers => match session.settings.users.load(super::exists) {
            Ok(()) => match backend.await_revocation().await {
                Ok(()) => return Writer::new(out, protocol).ok(),
                Err(error) => error,
            },
            Err(error) => AdminError::InvalidArgument(error.to_string()),
        },
        Deferred::MaxBulkBytes(bytes) => match backend.set_max_bulk_bytes(bytes).await {
            Ok(()) => return Writer::new(out, protocol).ok(),
            Err(error) => error,
        },
    };
    session.statistics.errors.fetch_add(1, Ordering::Relaxed);
    Writer::new(out, protocol).error(&failure.to_string());
}

fn answer(result: Result<(), AdminError>, writer: &mut Writer<'_>) {
    match result {
        Ok(()) => writer.ok(),
        Err(error) => writer.error(&error.to_string()),
    }
}

/// `QUORATE READ LINEARIZABLE|STALE|slot`.
fn read(session: &mut RedisSession, word: &[u8], writer: &mut Writer<'_>) {
    let slot = || parse_integer(word).and_then(|slot| u64::try_from(slot).ok());
    session.freshness = if is(word, "linearizable") {
        Freshness::Linearizable
    } else if is(word, "stale") {
        Freshness::Stale
    } else if let Some(slot) = slot() {
        Freshness::AtLeast(slot)
    } else {
        return writer.error(
            "ERR QUORATE READ expects LINEARIZABLE, STALE, or a slot number returned by \
                 QUORATE SLOT",
        );
    };
    writer.ok();
}

/// `QUORATE TRANSFER [node]`.
fn transfer<B: Backend>(args: Args<'_>, backend: &B, writer: &mut Writer<'_>) {
    let node =
        args.get(2).map(|word| parse_integer(word).and_then(|node| u16::try_from(node).ok()));
    if node == Some(None) || args.len() > 3 {
        return writer.error("ERR invalid replica ID. Usage: QUORATE TRANSFER [replica-id]");
    }
    answer(backend.transfer(node.flatten()), writer);
}
