//! The `CLIENT` command. It sets this connection's name and reply mode, and lists or closes the
//! replica's other connections (see `clients.rs`).
//!
//! By the time any function here runs, `resolve` has already checked the subcommand and its
//! argument count.

use crate::clients::{Client, address_text};
use crate::next_action::NextAction;
use crate::session::{RedisSession, ReplyMode};
use crate::users::permissions::Call;
use crate::wire::errors::{ErrorText, SYNTAX_ERROR};
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use quorate_store::{Args, parse_integer};
use std::sync::Arc;

pub(super) const INVALID_NAME: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";
/// Maximum length of a connection or library name.
const MAX_NAME_BYTES: usize = 1_024;
/// Maximum number of filters. It is bounded because each filter is checked against every
/// connection.
const FILTERS_MAX: usize = 16;

pub(super) fn is_valid_name(name: &[u8]) -> bool {
    name.len() <= MAX_NAME_BYTES && name.iter().all(u8::is_ascii_graphic)
}

pub(super) fn run(
    session: &mut RedisSession,
    args: Args<'_>,
    writer: &mut Writer<'_>,
) -> Option<NextAction> {
    let word = String::from_utf8_lossy(args.at(1)).to_ascii_lowercase();
    // The client list is normally updated after each batch, but `INFO` and `LIST` must also reflect
    // the earlier requests in this batch.
    session.update_client(std::time::Instant::now());
    match word.as_str() {
        "id" => writer.int(session.client.id as i64),
        "getname" if session.name.is_empty() => writer.nil(),
        "getname" => writer.bulk(&session.name),
        "setname" if is_valid_name(args.at(2)) => {
            session.name = args.at(2).to_vec();
            writer.ok();
        }
        "setname" => writer.error(INVALID_NAME),
        "setinfo" => set_info(session, args, writer),
        "info" => writer.verbatim(&session.client.line()),
        "list" => match list(session, args.from(2)) {
            Ok(text) => writer.verbatim(&text),
            Err(text) => writer.error(&text),
        },
        "kill" => match kill(session, args.from(2), writer) {
            Ok(next_action) => return next_action,
            Err(text) => writer.error(&text),
        },
        "reply" => set_reply_mode(session, args.at(2), writer),
        "no-evict" if is(args.at(2), "on") => writer.error(
            "ERR CLIENT NO-EVICT ON is not supported, because the client memory limit applies to \
             every connection. Read replies promptly to avoid being disconnected",
        ),
        // That leaves `NO-TOUCH` and `NO-EVICT OFF`, which are no-ops. We never evict keys, so we
        // don't track when they were last accessed.
        _ if is(args.at(2), "on") || is(args.at(2), "off") => writer.ok(),
        _ => writer.error(&SYNTAX_ERROR),
    }
    None
}

/// Keeps the connections that satisfy a filter.
fn retain(clients: &mut Vec<Arc<Client>>, name: &[u8], value: &[u8]) -> Result<(), ErrorText> {
    let has_address = |address: Option<_>| address_text(address.as_ref()).as_bytes() == value;
    let number = parse_integer(value).filter(|number| *number > 0).map(|number| number as u64);
    match name.to_ascii_lowercase().as_slice() {
        b"id" => {
            let id = number.ok_or("ERR client-id should be greater than 0")?;
            clients.retain(|client| client.id == id);
        }
        b"maxage" => {
            let seconds = number.ok_or("ERR maxage should be greater than 0")?;
            clients.retain(|client| client.since.elapsed().as_secs() >= seconds);
        }
        b"addr" => clients.retain(|client| has_address(client.peer)),
        b"laddr" => clients.retain(|client| has_address(client.local.get().copied())),
        b"user" => clients.retain(|client| client.state().user.as_bytes() == value),
        b"type" if is(value, "normal") || is(value, "pubsub") => {
            clients.retain(|client| client.state().is_subscriber() == is(value, "pubsub"));
        }
        // Replicas never connect to each other as Redis clients.
        b"type" if ["master", "replica", "slave"].iter().any(|it| is(value, it)) => clients.clear(),
        b"type" => {
            return Err(format!("ERR Unknown client type '{}'", value.escape_ascii()).into());
        }
        _ => return Err(SYNTAX_ERROR),
    }
    Ok(())
}

/// `CLIENT LIST [TYPE type | ID id …]`. A user who is not allowed to close connections sees only
/// their own.
fn list(session: &mut RedisSession, options: Args<'_>) -> Result<String, ErrorText> {
    let mut clients = session.statistics.clients.all();
    let kill = Call { command: "client", argument: b"kill", categories: super::KILL_CATEGORIES };
    if let Some(user) = session.user()
        && user.permissions.check_call(user.name(), kill).is_err()
    {
        retain(&mut clients, b"user", user.name().as_bytes())?;
    }

    match options.len() {
        0 => {}
        2 if is(options.at(0), "type") => retain(&mut clients, b"type", options.at(1))?,
        2.. if is(options.at(0), "id") => {
            let ids: Option<Vec<i64>> = options.from(1).iter().map(parse_integer).collect();
            let mut ids = ids.ok_or("ERR Invalid client ID")?;
            ids.sort_unstable();
            clients.retain(|client| ids.binary_search(&(client.id as i64)).is_ok());
        }
        _ => return Err(SYNTAX_ERROR),
    }
    Ok(clients.iter().map(|client| client.line()).collect())
}

/// `CLIENT KILL address`, or `CLIENT KILL filter value …`.
fn kill(
    session: &mut RedisSession,
    filters: Args<'_>,
    writer: &mut Writer<'_>,
) -> Result<Option<NextAction>, ErrorText> {
    let mut clients = session.statistics.clients.all();
    if filters.len() == 1 {
        retain(&mut clients, b"addr", filters.at(0))?;
        clients.first().ok_or("ERR No such client")?;
        writer.ok();
    } else if filters.len() % 2 == 1 || filters.len() > 2 * FILTERS_MAX {
        return Err(SYNTAX_ERROR);
    } else {
        let mut skips_own = true;
        for (name, value) in filters.iter().step_by(2).zip(filters.from(1).iter().step_by(2)) {
            match is(name, "skipme") && (is(value, "yes") || is(value, "no")) {
                true => skips_own = is(value, "yes"),
                false => retain(&mut clients, name, value)?,
            }
        }
        clients.retain(|client| !skips_own || client.id != session.client.id);
        writer.int(clients.len() as i64);
    }

    // The caller's own connection is closed later by a `NextAction`, so that it still receives this
    // reply.
    let own = clients.extract_if(.., |client| client.id == session.client.id).next();
    for client in clients {
        session.statistics.clients.kill(&client);
    }
    Ok(own.map(|_| NextAction::CLOSE))
}

fn set_info(session: &mut RedisSession, args: Args<'_>, writer: &mut Writer<'_>) {
    let index = match args.at(2) {
        word if is(word, "lib-name") => 0,
        word if is(word, "lib-ver") => 1,
        word => {
            let word = String::from_utf8_lossy(word);
            return writer.error(&format!("ERR Unrecognized option '{word}'"));
        }
    };
    if !is_valid_name(args.at(3)) {
        let word = String::from_utf8_lossy(args.at(2)).to_ascii_lowercase();
        let text = "cannot contain spaces, newlines or special characters.";
        return writer.error(&format!("ERR {word} {text}"));
    }
    session.library[index] = args.at(3).to_vec();
    writer.ok();
}

fn set_reply_mode(session: &mut RedisSession, word: &[u8], writer: &mut Writer<'_>) {
    if is(word, "on") {
        session.reply_mode = ReplyMode::On;
        session.muted = false;
        writer.ok();
    } else if is(word, "off") {
        session.reply_mode = ReplyMode::Off;
    } else if is(word, "skip") {
        if session.reply_mode != ReplyMode::Off {
            session.reply_mode = ReplyMode::SkipNext;
        }
    } else {
        writer.error(&SYNTAX_ERROR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_spaces_are_rejected() {
        assert!(is_valid_name(b"worker-1"));
        assert!(!is_valid_name(b"worker 1"));
        assert!(!is_valid_name(&[b'x'; MAX_NAME_BYTES + 1]));
    }
}
