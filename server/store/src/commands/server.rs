//! Commands that take no key: flushing, publishing, and managing the script cache.

use super::call::{Call, Outcome, SYNTAX, is};
use crate::data::collection::{Collection, Kind};
use crate::data::database::Database;
use crate::formats::reply::Token;
use crate::store::Store;
use crate::subscriptions::SubscriptionKind;

/// Whether these are valid options for a flush. They make no difference, because another thread
/// frees the data either way.
fn is_flush_mode(options: &[&[u8]]) -> bool {
    match options {
        [] => true,
        [mode] => is(mode, "async") || is(mode, "sync"),
        _ => false,
    }
}

/// `DBSIZE`.
pub(super) fn len(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.count(store.table.len())
}

pub(super) fn flush_all(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    if !is_flush_mode(call.args) {
        return Err(SYNTAX.into());
    }
    store.modifications += 1;
    store.in_each_database(Store::clear);
    call.finish(Token::Ok)
}

/// `FLUSHDB`.
pub(super) fn flush(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    if !is_flush_mode(call.args) {
        return Err(SYNTAX.into());
    }
    store.modifications += 1;
    store.clear();
    call.finish(Token::Ok)
}

/// `PUBLISH` and `SPUBLISH`, which change no state. The store replies with 0 on every replica, and
/// the front end replaces that with the number of receivers.
pub(super) fn publish(store: &mut Store, call: &mut Call<'_>, kind: SubscriptionKind) -> Outcome {
    store.publish(kind, call.args[0], call.args[1]);
    call.count(0)
}

/// `SCRIPT EXISTS sha …`. The first argument is the subcommand.
pub(super) fn scripts_exist(store: &Store, call: &mut Call<'_>) -> Outcome {
    call.array(call.args.len() - 1);
    for sha in &call.args[1..] {
        call.put(Token::Int(store.scripts.find(&sha.to_ascii_lowercase()).is_some().into()));
    }
    Ok(())
}

/// `SCRIPT FLUSH`. The first argument is the subcommand.
pub(super) fn flush_scripts(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    if !is_flush_mode(&call.args[1..]) {
        return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into());
    }
    store.scripts = Collection::new(Kind::Hash);
    call.finish(Token::Ok)
}
