//! The audit log, which records who ran an administrative command or flushed a database.
//!
//! Each line records an authorized attempt, whether or not it succeeded. We only log arguments that
//! cannot be passwords, and we escape them so that a client cannot forge a log line. A command that
//! is too long for one line is rejected, because truncating it would let padding hide its target.

use crate::commands::Spec;
use crate::wire::keyword::is;
use quorate_store::Args;
use quorate_store::category::ADMIN;

/// The `tracing` target of the audit log.
pub const AUDIT_TARGET: &str = module_path!();

/// The limit on the logged words of a command, before they are escaped.
const LOGGED_BYTES_MAX: usize = 4 << 10;
const TOO_LONG: &str = "ERR the command is too long for the audit log, which allows 4096 bytes. \
                        Split it into several commands";

/// Administrative subcommands that change nothing. They are not audited, because monitoring tools
/// poll them.
const READ_ONLY: [&str; 7] = ["get", "getuser", "help", "len", "list", "sessions", "users"];

/// Settings whose values are safe to log. Tools may also try others, such as `requirepass`.
const PUBLIC_SETTINGS: [&str; 8] = [
    "command-time-limit",
    "loglevel",
    "maxmemory",
    "maxmemory-policy",
    "notify-keyspace-events",
    "proto-max-bulk-len",
    "slowlog-log-slower-than",
    "slowlog-max-len",
];

/// Formats the request as one line of printable ASCII. Returns `None` if the command is not
/// audited.
#[inline]
pub(crate) fn describe(spec: &Spec, args: Args<'_>) -> Option<String> {
    is_audited(spec, args).then(|| redact(spec, args))
}

/// Checks that an audited command can be logged in full.
#[inline]
pub(crate) fn check_length(spec: &Spec, args: Args<'_>) -> Result<(), &'static str> {
    let logged_bytes = || -> usize {
        args.first(public_words(spec, args)).iter().map(|word| word.len() + 1).sum()
    };
    if is_audited(spec, args) && logged_bytes() > LOGGED_BYTES_MAX { Err(TOO_LONG) } else { Ok(()) }
}

#[inline]
fn is_audited(spec: &Spec, args: Args<'_>) -> bool {
    let is_flush = matches!(spec.name, "flushall" | "flushdb" | "script|flush");
    let is_admin = spec.categories & ADMIN != 0
        && !args.get(1).is_some_and(|word| READ_ONLY.iter().any(|name| is(word, name)));
    is_flush || is_admin
}

/// Whether a username could be a misplaced rule with a password, so that we must not log it.
pub(crate) fn may_hold_password(name: &[u8]) -> bool {
    name.iter().any(|byte| b"><#! ".contains(byte))
}

#[cold]
fn redact(spec: &Spec, args: Args<'_>) -> String {
    let shown = public_words(spec, args);
    let mut words: Vec<String> = args.first(shown).iter().map(escape).collect();
    words.iter_mut().take(2).for_each(|name| name.make_ascii_uppercase());
    if shown < args.len() {
        words.push("...".into());
    }
    words.join(" ")
}

/// The number of leading words that cannot be secrets.
fn public_words(spec: &Spec, args: Args<'_>) -> usize {
    match spec.name {
        // Any rule could be a mistyped password. Even the username position is not safe: it holds a
        // rule if the user forgot the name, and misplaced quotes can merge the rules into the name.
        "acl" if is(args.at(1), "setuser") => {
            if may_hold_password(args.at(2)) {
                2
            } else {
                3
            }
        }
        "config" | "config|set" => {
            let is_public = |name: &&[u8]| PUBLIC_SETTINGS.iter().any(|known| is(name, known));
            2 + 2 * args.from(2).iter().step_by(2).take_while(is_public).count()
        }
        "acl" | "client|kill" | "quorate" => args.len(),
        _ => 2,
    }
}

fn escape(word: &[u8]) -> String {
    word.escape_ascii().to_string()
}

/// Logs a `command` returned by [`describe`].
#[cold]
pub(crate) fn log(user: &[u8], peer: &[u8], command: &str) {
    tracing::info!(user = escape(user), peer = escape(peer), command, "administrative command");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::resolve;
    use quorate_store::OwnedArgs;

    fn described(request: &str) -> Option<String> {
        let words: OwnedArgs = request.split(' ').collect();
        describe(resolve(words.args()).expect("a valid request"), words.args())
    }

    #[test]
    fn changes_are_audited_and_polling_is_not() {
        let audited = "FLUSHALL,FLUSHDB ASYNC,SCRIPT FLUSH,CONFIG RESETSTAT,SLOWLOG RESET,ACL LOAD,\
                       ACL SAVE,ACL DELUSER a b,CLIENT KILL ID 1,QUORATE BACKUP,QUORATE TRANSFER 2,\
                       QUORATE ENDSESSION a";
        for request in audited.split(',') {
            assert_eq!(described(request).as_deref(), Some(request));
        }
        let ignored = "SET a 1,AUTH secret,INFO,CONFIG GET *,SLOWLOG GET,ACL LIST,ACL WHOAMI,\
                       CLIENT LIST,QUORATE STATUS,QUORATE HEALTH,QUORATE SESSIONS";
        for request in ignored.split(',') {
            assert_eq!(described(request), None);
        }
    }

    #[test]
    fn arguments_are_redacted_and_escaped() {
        for (request, expected) in [
            ("acl setuser app on >secret", "ACL SETUSER app ..."),
            ("acl setuser app>secret", "ACL SETUSER ..."),
            ("acl setuser >secret", "ACL SETUSER ..."),
            ("config set requirepass secret", "CONFIG SET ..."),
            ("config set maxmemory 1gb masterauth secret", "CONFIG SET maxmemory 1gb ..."),
            ("acl deluser a\r\n\x1b\"", r#"ACL DELUSER a\r\n\x1b\""#),
        ] {
            assert_eq!(described(request).as_deref(), Some(expected));
        }
    }

    #[test]
    fn padding_cannot_hide_the_target() {
        let fits = |request: &str| {
            let words: OwnedArgs = request.split(' ').collect();
            check_length(resolve(words.args()).expect("a valid request"), words.args()).is_ok()
        };
        for (start, padding, target) in [
            ("ACL DELUSER", " x", " app"),
            ("ACL DELUSER ", "x", "app"),
            ("CONFIG SET", " slowlog-max-len 1", " slowlog-max-len 0"),
            ("CLIENT KILL ID ", "0", "7"),
        ] {
            let padded =
                |bytes| format!("{start}{}{target}", padding.repeat(bytes / padding.len()));
            assert!(fits(&padded(4_000)) && !fits(&padded(LOGGED_BYTES_MAX)), "{start}");
            assert_eq!(described(&padded(4_000)), Some(padded(4_000)));
        }
        assert!(fits(&format!("ACL SETUSER app{}", " ~pattern".repeat(1_000))));
    }
}
