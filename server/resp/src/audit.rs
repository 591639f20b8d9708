//! The audit log, which records who ran an administrative command or flushed a database.
//!
//! Each line records an authorized attempt, whether or not it succeeded. We only log arguments that
//! cannot be passwords, and we truncate and escape them so that a client cannot forge a log line.

use crate::commands::Spec;
use crate::wire::keyword::is;
use quorate_store::Args;
use quorate_store::category::ADMIN;

const WORDS_MAX: usize = 16;
const WORD_BYTES_MAX: usize = 256;

/// Administrative subcommands that change nothing. They are not audited, because monitoring tools
/// poll them.
const READ_ONLY: [&str; 6] = ["get", "getuser", "help", "len", "list", "users"];

/// Settings whose values are safe to log. Tools may also try others, such as `requirepass`.
const PUBLIC_SETTINGS: [&str; 7] = [
    "command-time-limit",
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
    let is_flush = matches!(spec.name, "flushall" | "flushdb" | "script|flush");
    let is_admin = spec.categories & ADMIN != 0
        && !args.get(1).is_some_and(|word| READ_ONLY.iter().any(|name| is(word, name)));
    (is_flush || is_admin).then(|| redact(spec, args))
}

#[cold]
fn redact(spec: &Spec, args: Args<'_>) -> String {
    let shown = public_words(spec, args.first(WORDS_MAX));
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
            if args.at(2).iter().any(|byte| b"><#! ".contains(byte)) { 2 } else { 3 }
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
    let ellipsis = if word.len() > WORD_BYTES_MAX { "..." } else { "" };
    format!("{}{ellipsis}", word[..word.len().min(WORD_BYTES_MAX)].escape_ascii())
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
                       ACL SAVE,ACL DELUSER a b,CLIENT KILL ID 1,QUORATE BACKUP,QUORATE TRANSFER 2";
        for request in audited.split(',') {
            assert_eq!(described(request).as_deref(), Some(request));
        }
        let ignored = "SET a 1,AUTH secret,INFO,CONFIG GET *,SLOWLOG GET,ACL LIST,ACL WHOAMI,\
                       CLIENT LIST,QUORATE STATUS,QUORATE HEALTH";
        for request in ignored.split(',') {
            assert_eq!(described(request), None);
        }
    }

    #[test]
    fn arguments_are_redacted_escaped_and_truncated() {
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
        let names = format!(" {}", "a".repeat(1_000)).repeat(100);
        let line = described(&format!("acl deluser{names}")).expect("audited");
        assert!(line.len() < WORDS_MAX * WORD_BYTES_MAX);
    }
}
