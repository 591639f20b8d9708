//! The `QUORATE` command: cluster status and administration over the client port.

use crate::backend::{Backend, Freshness};
use crate::session::Session;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use bytes::BytesMut;
use quorate_store::{Args, parse_integer};
use std::sync::atomic::Ordering;

/// Executes a subcommand. The command table has checked its name and the number of arguments.
pub(crate) fn run<B: Backend>(
    session: &mut Session,
    args: Args<'_>,
    backend: &B,
    writer: &mut Writer<'_>,
) {
    match args.at(1) {
        word if is(word, "slot") => {
            writer.int(i64::try_from(backend.applied_slot()).unwrap_or(i64::MAX));
        }
        word if is(word, "backup") => match backend.backup() {
            Ok(reply) => session.stream = Some(reply),
            Err(reason) => writer.error(&format!("ERR {reason}")),
        },
        word if is(word, "probe") => {
            backend.probe();
            writer.ok();
        }
        word if is(word, "checkpoint") => answer(backend.begin_checkpoint(), writer),
        word if is(word, "rebuild") => answer(backend.begin_rebuild(), writer),
        word if is(word, "resettime") => answer(backend.begin_time_reset(), writer),
        word if is(word, "read") => read(session, args.at(2), writer),
        word if is(word, "transfer") => transfer(args, backend, writer),
        word if is(word, "members") => {
            session.members_change = Some(String::from_utf8_lossy(args.at(2)).into_owned());
        }
        _ => writer.bulk(backend.status_json().as_bytes()),
    }
}

/// Completes `QUORATE MEMBERS`, which is the last request of its batch.
pub(crate) async fn change_members<B: Backend>(
    session: &mut Session,
    backend: &B,
    out: &mut BytesMut,
) {
    let Some(change) = session.members_change.take() else { return };
    let result = backend.change_members(&change).await;
    if session.muted {
        return;
    }
    let mut writer = Writer::new(out, session.protocol);
    match result {
        Ok(slot) => writer.int(i64::try_from(slot).unwrap_or(i64::MAX)),
        Err(error) => {
            session.statistics.errors.fetch_add(1, Ordering::Relaxed);
            writer.error(&error);
        }
    }
}

fn answer(result: Result<(), String>, writer: &mut Writer<'_>) {
    match result {
        Ok(()) => writer.ok(),
        Err(reason) => writer.error(&format!("ERR {reason}")),
    }
}

/// `QUORATE READ LINEARIZABLE|STALE|slot`.
fn read(session: &mut Session, word: &[u8], writer: &mut Writer<'_>) {
    let slot = || parse_integer(word).and_then(|slot| u64::try_from(slot).ok());
    session.freshness = if is(word, "linearizable") {
        Freshness::Linearizable
    } else if is(word, "stale") {
        Freshness::Stale
    } else if let Some(slot) = slot() {
        Freshness::AtLeast(slot)
    } else {
        return writer
            .error("ERR QUORATE READ takes LINEARIZABLE, STALE, or a slot from QUORATE SLOT");
    };
    writer.ok();
}

/// `QUORATE TRANSFER [node]`.
fn transfer<B: Backend>(args: Args<'_>, backend: &B, writer: &mut Writer<'_>) {
    let node =
        args.get(2).map(|word| parse_integer(word).and_then(|node| u16::try_from(node).ok()));
    if node == Some(None) || args.len() > 3 {
        return writer.error("ERR QUORATE TRANSFER takes the number of a replica");
    }
    answer(backend.transfer(node.flatten()), writer);
}
