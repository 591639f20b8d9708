//! Commands that the front end answers without involving the store.
//!
//! `run` is called while a batch is being filled or, for a command inside `MULTI`, while the `EXEC`
//! reply is being written. Arity and permissions have been checked by then. Nothing in this module
//! may await. A command that needs to wait or to close the connection returns a `NextAction`
//! instead.

use super::client::{self, INVALID_NAME, is_valid_name};
use super::config;
use super::info::REDIS_VERSION;
use crate::backend::{Backend, Freshness};
use crate::commands::info;
use crate::commands::quorate_command;
use crate::commands::subscriptions;
use crate::commands::wait::Wait;
use crate::commands::{Local, Spec, lookup, sentinel, subcommands, table};
use crate::next_action::{Deferred, NextAction};
use crate::session::RedisSession;
use crate::users::{DEFAULT_USER, User};
use crate::wire::errors::{ErrorText, SYNTAX_ERROR, wrong_arity};
use crate::wire::keyword::is;
use crate::wire::writer::{Protocol, Writer};
use bytes::BytesMut;
use quorate_store::{Args, accepts, category, parse_integer};
use std::time::{SystemTime, UNIX_EPOCH};

/// Executes a command and appends its reply. `CLIENT REPLY OFF` and `CLIENT REPLY SKIP` produce no
/// reply.
pub(crate) fn run<B: Backend>(
    session: &mut RedisSession,
    local: Local,
    args: Args<'_>,
    backend: &B,
    out: &mut BytesMut,
) -> Option<NextAction> {
    let mut writer = Writer::new(out, session.protocol);
    let container = match local {
        Local::Acl => "acl",
        Local::Client => "client",
        Local::Command => "command",
        Local::Config => "config",
        Local::PubSub => "pubsub",
        Local::Quorate => "quorate",
        Local::Script => "script",
        Local::Sentinel => "sentinel",
        Local::SlowLog => "slowlog",
        _ => "",
    };
    if !container.is_empty() && args.get(1).is_some_and(|word| is(word, "help")) {
        help(container, &mut writer);
        return None;
    }

    match local {
        Local::Ping if args.len() > 2 => writer.error(&wrong_arity("ping")),
        Local::Ping => subscriptions::ping(session, args, &mut writer),
        Local::PubSub => subscriptions::run(session, args, backend, &mut writer),
        Local::Echo => writer.bulk(args.at(1)),
        Local::Acl if is(args.at(1), "whoami") => {
            writer.bulk(session.user().map_or("", User::name).as_bytes());
        }
        Local::Acl if is(args.at(1), "load") => {
            return Some(NextAction::Operate(Deferred::LoadUsers));
        }
        Local::Acl => {
            session.settings.users.run(args, super::exists, backend.has_peers(), &mut writer);
            if is(args.at(1), "setuser") {
                backend.publish_users();
            }
        }
        Local::Auth => return auth(session, args, &mut writer),
        Local::Hello => return hello(session, args, backend.topology().accepts_writes, out),
        Local::Client => return client::run(session, args, &mut writer),
        Local::Cluster => writer.error("ERR This instance has cluster support disabled"),
        Local::Command => command(args, &mut writer),
        Local::Config => return config::run(session, args, backend, &mut writer),
        Local::Info => {
            writer.verbatim(&info::text(session, args.from(1), backend));
        }
        Local::Quorate => return quorate_command::run(session, args, backend, &mut writer),
        Local::ReadOnly => {
            session.freshness = Freshness::Stale;
            writer.ok();
        }
        Local::ReadWrite => {
            session.freshness = Freshness::Linearizable;
            writer.ok();
        }
        Local::Role => sentinel::role(backend, &mut writer),
        // Only `SCRIPT KILL` gets here. It never finds a script to kill, because the time limit
        // already stops long-running scripts.
        Local::Script => writer.error("NOTBUSY No scripts in execution right now."),
        Local::Sentinel => {
            sentinel::run(&session.settings.sentinel_name, args, &backend.topology(), &mut writer);
        }
        Local::SlowLog => session.statistics.slow_log.run(args, &mut writer),
        Local::Time => time(&mut writer),
        Local::Unwatch => {
            session.unwatch();
            writer.ok();
        }
        Local::Wait => match Wait::parse(args, backend) {
            Ok(wait) => return Some(NextAction::Wait(wait)),
            Err(text) => writer.error(&text),
        },
    }
    None
}

/// Writes the `HELP` reply for a command that has subcommands.
fn help(container: &str, writer: &mut Writer<'_>) {
    let known = subcommands(container);
    writer.array(known.len() + 1);
    let container = container.to_ascii_uppercase();
    writer.simple(&format!("{container} <subcommand> [<arg> ...]. Subcommands are:"));
    known.iter().for_each(|(name, _)| writer.simple(&name.to_ascii_uppercase()));
}

fn time(writer: &mut Writer<'_>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    writer.array(2);
    writer.bulk(now.as_secs().to_string().as_bytes());
    writer.bulk(now.subsec_micros().to_string().as_bytes());
}

/// `AUTH [user] password`.
fn auth(session: &mut RedisSession, args: Args<'_>, writer: &mut Writer<'_>) -> Option<NextAction> {
    let attempt = match args.len() {
        2 if session.settings.users.of_new_connection().is_some() => {
            writer.error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            );
            return None;
        }
        2 => session.authenticate(DEFAULT_USER.as_bytes(), args.at(1)),
        3 => session.authenticate(args.at(1), args.at(2)),
        _ => {
            writer.error(&SYNTAX_ERROR);
            return None;
        }
    };
    match attempt.error {
        None => writer.ok(),
        Some(error) => writer.error(error),
    }
    attempt.next_action
}

/// `HELLO [protover [AUTH user password] [SETNAME name]]`.
fn hello(
    session: &mut RedisSession,
    args: Args<'_>,
    accepts_writes: bool,
    out: &mut BytesMut,
) -> Option<NextAction> {
    let mut next_action = None;
    match negotiate(session, args, &mut next_action) {
        Ok(()) => describe_server(session, accepts_writes, out),
        Err(text) => Writer::new(out, session.protocol).error(&text),
    }
    next_action
}

/// Applies the options of `HELLO`. A login attempt may set `next_action` even if another option
/// then fails.
fn negotiate(
    session: &mut RedisSession,
    args: Args<'_>,
    next_action: &mut Option<NextAction>,
) -> Result<(), ErrorText> {
    let mut protocol = session.protocol;
    if let Some(version) = args.get(1) {
        protocol = match parse_integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err("NOPROTO unsupported protocol version".into()),
            None => {
                let text = "ERR Protocol version is not an integer or out of range";
                return Err(text.into());
            }
        };
    }

    let mut name = None;
    let mut at = 2;
    while let Some(option) = args.get(at) {
        if is(option, "setname") && at + 1 < args.len() {
            name = Some(args.at(at + 1));
            at += 2;
        } else if is(option, "auth") && at + 2 < args.len() {
            let attempt = session.authenticate(args.at(at + 1), args.at(at + 2));
            *next_action = attempt.next_action;
            if let Some(error) = attempt.error {
                return Err(error.into());
            }
            at += 3;
        } else {
            let option = String::from_utf8_lossy(option);
            return Err(format!("ERR Syntax error in HELLO option '{option}'").into());
        }
    }

    if session.user().is_none() {
        let text = "NOAUTH HELLO must be called with the client already authenticated, otherwise \
                    the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the \
                    client and select the RESP protocol version at the same time";
        return Err(text.into());
    }
    if let Some(name) = name {
        if !is_valid_name(name) {
            return Err(INVALID_NAME.into());
        }
        session.name = name.to_vec();
    }
    session.protocol = protocol;
    Ok(())
}

fn describe_server(session: &RedisSession, accepts_writes: bool, out: &mut BytesMut) {
    let protocol = session.protocol;
    let mut writer = Writer::new(out, protocol);
    writer.map(7);
    for (key, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        writer.bulk(key.as_bytes());
        writer.bulk(value.as_bytes());
    }
    writer.bulk(b"proto");
    writer.int(if protocol == Protocol::Resp3 { 3 } else { 2 });
    writer.bulk(b"id");
    writer.int(session.client.id as i64);
    let role = if accepts_writes { "master" } else { "replica" };
    for (key, value) in [("mode", "standalone"), ("role", role)] {
        writer.bulk(key.as_bytes());
        writer.bulk(value.as_bytes());
    }
    writer.bulk(b"modules");
    writer.array(0);
}

fn command(args: Args<'_>, writer: &mut Writer<'_>) {
    let all = || table().iter();
    match args.get(1) {
        None => {
            writer.array(table().len());
            all().for_each(|spec| command_info(spec, writer));
        }
        Some(word) if is(word, "count") => writer.int(table().len() as i64),
        Some(word) if is(word, "list") => {
            writer.array(table().len());
            all().for_each(|spec| writer.bulk(spec.name.as_bytes()));
        }
        Some(word) if is(word, "info") => {
            writer.array(args.len() - 2);
            for name in args.from(2).iter() {
                match lookup(name) {
                    Some(spec) => command_info(spec, writer),
                    None => writer.nil_array(),
                }
            }
        }
        Some(_) => command_keys(args.from(2), writer),
    }
}

/// Writes a command's description, which has ten elements as in Redis 7.
fn command_info(spec: &Spec, writer: &mut Writer<'_>) {
    writer.array(10);
    writer.bulk(spec.name.as_bytes());
    writer.int(i64::from(spec.arity));
    let flags = spec.flags();
    writer.set(flags.len());
    flags.iter().for_each(|flag| writer.simple(flag));
    spec.key_positions().iter().for_each(|position| writer.int(*position));
    writer.set(category::names(spec.categories).count());
    category::names(spec.categories).for_each(|name| writer.simple(&format!("@{name}")));

    // Tips, key specifications and subcommands.
    (0..3).for_each(|_| writer.array(0));
}

fn command_keys(args: Args<'_>, writer: &mut Writer<'_>) {
    let Some(spec) = args.get(0).and_then(lookup) else {
        return writer.error("ERR Invalid command specified");
    };
    if !accepts(spec.arity, args.len()) {
        return writer.error("ERR Invalid number of arguments specified for command");
    }

    if !spec.has_keys() {
        return writer.error("ERR The command has no key arguments");
    }
    let keys = spec.keys_of(args);
    writer.array(keys.len());
    keys.iter().for_each(|key| writer.bulk(key));
}
