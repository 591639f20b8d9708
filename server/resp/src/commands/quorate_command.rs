//! The `QUORATE` command, which provides cluster status and administration on the client port.
//!
//! The administrative subcommands are [admin requests](crate::admin). They return a `NextAction`,
//! and `complete` awaits the outcome after the batch has run.

use crate::AdminError;
use crate::admin::Call;
use crate::backend::{Backend, Freshness};
use crate::next_action::{Deferred, NextAction};
use crate::session::RedisSession;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use bytes::BytesMut;
use quorate::admin::Request;
use quorate_store::{Args, parse_integer};
use std::sync::atomic::Ordering;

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
        word if is(word, "read") => read(session, args.at(2), writer),
        word if is(word, "status") => writer.bulk(backend.status_json().as_bytes()),
        name => {
            let words: Vec<_> = args.from(2).iter().map(String::from_utf8_lossy).collect();
            let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
            match Call::parse(&String::from_utf8_lossy(name), &words) {
                Ok(call) if call.request == Request::Backup => return Some(NextAction::SendBackup),
                Ok(call) => return Some(NextAction::Operate(Deferred::Admin(Box::new(call)))),
                Err(usage) => writer.error(&format!("ERR {usage}")),
            }
        }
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
    let mut writer = Writer::new(out, session.protocol);
    let outcome = match deferred {
        Deferred::Admin(call) => {
            let outcome = backend.administer(call.request.clone(), call.timeout()).await;
            call.reply(outcome, &mut writer)
        }
        Deferred::LoadUsers => match session.settings.users.load(super::exists) {
            Ok(()) => acknowledge(backend.await_revocation().await, &mut writer),
            Err(error) => Err(format!("ERR {error}")),
        },
        Deferred::MaxBulkBytes(bytes) => {
            acknowledge(backend.set_max_bulk_bytes(bytes).await, &mut writer)
        }
    };
    if let Err(error) = outcome {
        session.statistics.errors.fetch_add(1, Ordering::Relaxed);
        writer.error(&error);
    }
}

fn acknowledge(outcome: Result<(), AdminError>, writer: &mut Writer<'_>) -> Result<(), String> {
    outcome.map(|()| writer.ok()).map_err(|error| error.to_string())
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
