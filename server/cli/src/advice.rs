//! The commands and configuration keys of this program that remedy what the library reports.
//!
//! The library states a remedy in words, because each application has commands of its own. This
//! module adds those of the server. A [`Problem`] is matched by its variant. Log lines, findings
//! and most start errors arrive as text, and so do the reasons for which a peer rejects this
//! replica; these are matched by a phrase.

use quorate::status::{Problem, Status};

/// Phrases of the library, each with its command or setting.
const REMEDIES: [(&str, &str); 12] = [
    ("then add it as a member", "`quorate member add`"),
    ("initialize one", "`quorate init`"),
    ("must be added first", "`quorate member add`"),
    ("skip the slot on all replicas", "`quorate log skip`"),
    ("export its data by a replay", "`quorate replay --to SLOT --export`"),
    ("name the other one as a further survivor", "`--merge`"),
    ("remove the limit on its protocol version", "`protocol_max` in the configuration"),
    ("keep the log in memory", "durability = \"memory\""),
    ("choose the medium 'emulated'", "durability = \"emulated\""),
    ("choose the medium 'file'", "durability = \"file\""),
    ("use active followers", "followers = \"active\""),
    ("use the TCP transport", "transport = \"tcp\""),
];

/// The text of a problem, and the command for it.
#[must_use]
pub fn for_problem(problem: &Problem) -> String {
    let command = match problem {
        Problem::DirectoryGone { .. } => "`quorate backup` takes the backup",
        Problem::LogDamaged { .. } => "`quorate log verify` shows the damage",
        Problem::LogLostByReboot => "See `quorate recover --help`",
        Problem::Diverged { can_rebuild: true, .. } => "Run `quorate rebuild` with its address",
        Problem::NotMember => "Run `quorate member add`",
        Problem::VoteLost { node } | Problem::RolledBack { node, .. } => {
            &format!("Run `quorate member replace {node} {node}`")
        }
        Problem::MemoryFull { .. } => "`CONFIG SET maxmemory` sets it",
        Problem::TimeAhead { .. } => "Run `quorate reset-time`",
        Problem::UsersDiffer { .. } => {
            "Repeat the `ACL` command at each. Or send `ACL SAVE` where they are right, copy that \
             file, and send the others `ACL LOAD`"
        }
        // The replica also logs these, so their commands are among the phrases.
        Problem::StateMachineFailed { .. } | Problem::NoCluster { .. } => {
            return for_text(&problem.to_string());
        }
        _ => return problem.to_string(),
    };
    format!("{problem}. {command}")
}

/// What is wrong with a replica, and the command for it; empty if the replica is healthy.
#[must_use]
pub fn for_status(status: &Status) -> String {
    status.problem.as_ref().map(for_problem).unwrap_or_default()
}

/// A status as JSON, with the command in `unhealthy_reason`.
pub fn status_json(status: &Status) -> serde_json::Result<serde_json::Value> {
    let mut json = serde_json::to_value(status)?;
    json["unhealthy_reason"] = for_status(status).into();
    Ok(json)
}

/// `text` with the command or setting behind each remedy of the library that has none yet.
#[must_use]
pub fn for_text(text: &str) -> String {
    insert(text, "\"")
}

/// The same for a line of JSON.
pub(crate) fn for_json(line: &str) -> String {
    insert(line, "\\\"")
}

/// Inserts the commands, with `quote` for their quotation marks.
fn insert(text: &str, quote: &str) -> String {
    let mut text = text.to_owned();
    for (phrase, command) in REMEDIES {
        if text.contains(phrase) {
            let advice = format!("{phrase} ({})", command.replace('"', quote));
            text = text.replace(&advice, phrase).replace(phrase, &advice);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::errors::OpenError;
    use quorate::{NodeId, Slot};

    #[test]
    fn problems_get_their_commands() {
        let node = NodeId(2);
        let commands = [
            (Problem::DirectoryGone { directory: "data".into() }, "`quorate backup`"),
            (Problem::LogDamaged { parts: 1, end_lost: false }, "`quorate log verify`"),
            (Problem::LogLostByReboot, "`quorate recover --help`"),
            (Problem::Diverged { slot: Slot(1), can_rebuild: true }, "`quorate rebuild`"),
            (Problem::StateMachineFailed { cause: "a panic".into() }, "`quorate log skip`"),
            (Problem::NoCluster { missing: vec![node] }, "`quorate init`"),
            (Problem::NotMember, "`quorate member add`"),
            (Problem::VoteLost { node }, "`quorate member replace 2 2`"),
            (Problem::MemoryFull { bytes: 1 }, "`CONFIG SET maxmemory`"),
            (Problem::TimeAhead { ahead_ms: 5_000 }, "`quorate reset-time`"),
            (Problem::UsersDiffer { peer: node }, "`ACL LOAD`"),
        ];
        for (problem, command) in commands {
            assert!(!problem.to_string().contains(command), "{problem}");
            assert!(for_problem(&problem).contains(command), "{problem}");
        }
    }

    #[test]
    fn a_setting_is_added_once_and_json_stays_valid() {
        let error = OpenError::NoBoot { path: "id".into(), source: std::io::Error::other("gone") };
        let text = for_text(&error.to_string());
        assert!(text.ends_with("choose the medium 'file' (durability = \"file\")"), "{text}");
        assert_eq!(for_text(&text), text);

        let line = for_json(&serde_json::to_string(&error.to_string()).unwrap());
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), text);
    }

    /// Otherwise a new wording would lose its command without notice.
    #[test]
    fn the_library_uses_each_phrase() {
        let uses = [
            ("ffi/src/verbs/error.rs", "use the TCP transport"),
            ("pmem-log/src/error.rs", "choose the medium 'emulated'"),
            ("pmem-log/src/error.rs", "choose the medium 'file'"),
            ("replica/src/node/error.rs", "remove the limit on its protocol version"),
            ("replica/src/node/startup.rs", "then add it as a member"),
            ("replica/src/offline/recovery.rs", "export its data by a replay"),
            ("replica/src/offline/recovery.rs", "name the other one as a further survivor"),
            ("replica/src/options.rs", "keep the log in memory"),
            ("replica/src/status/problem.rs", "initialize one"),
            ("replica/src/status/problem.rs", "must be added first"),
            ("replica/src/status/problem.rs", "skip the slot on all replicas"),
            ("transport-rdma/src/diagnosis.rs", "use the TCP transport"),
            ("transport-rdma/src/proof.rs", "use active followers"),
            ("transport-tcp/src/links.rs", "then add it as a member"),
        ];
        for (file, phrase) in uses {
            let path = format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"));
            let source = std::fs::read_to_string(path).unwrap();
            let joined: String = source.split("\\\n").map(str::trim_start).collect();
            assert!(joined.contains(phrase), "{file} lacks '{phrase}'");
            assert_ne!(for_text(phrase), phrase);
        }
        for (phrase, _) in REMEDIES {
            assert!(uses.iter().any(|(_, used)| *used == phrase), "no file for '{phrase}'");
        }
    }
}
