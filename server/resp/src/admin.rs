//! How the library's [admin requests](quorate::admin) travel as `QUORATE` commands.
//!
//! Each request has its own subcommand, so that ACL rules and the audit log can tell them apart.
//! This module has both directions of both mappings, so the server and the command line agree.
//!
//! | subcommand | reply |
//! | --- | --- |
//! | `INIT [NOWAIT]` | `+CREATED id` or `+EXISTS id` |
//! | `MEMBERS change` | the configuration's ID, or `-UNCHANGED` |
//! | `ACTIVATE version`, `BACKUP DONE`, `TRANSFER [id]` | `+OK` when it is complete |
//! | `CHECKPOINT`, `REBUILD`, `RESETTIME` | `+OK` when it has begun |
//! | one of the last four with `WAIT ms` | the outcome as JSON |
//! | `SESSIONS [after]`, `ENDSESSION name` | the outcome as JSON. Both also take `WAIT ms` |
//! | `BACKUP` | integers for the size and bulk strings for the bytes, until the connection closes |
//!
//! A change is `learner AT`, `voter AT`, `replace OLD AT`, `move AT` or `remove NODE`, where `AT`
//! is `NODE@PEER@CLIENT`. An empty address means that the current address is kept.

use crate::wire::writer::Writer;
use quorate::admin::{Error, Reply, Request, json};
use quorate::members::{Address, MemberChange};
use quorate::{HostPort, NodeId};
use std::time::Duration;

/// How long a replica works on a request without `WAIT`. The limit stops a membership change from
/// continuing long after its client has gone.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The same for `INIT`, in addition to its grace period.
const INIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first word of a reply. The text after it may change.
mod code {
    pub(super) const CREATED: &str = "CREATED";
    pub(super) const EXISTS: &str = "EXISTS";
    pub(super) const UNCHANGED: &str = "UNCHANGED";
    pub(super) const TRY_AGAIN: &str = "TRYAGAIN";
    pub(super) const REJECTED: &str = "REJECTED";
    pub(super) const ERROR: &str = "ERR";
}

/// A parsed command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    pub(crate) request: Request,
    /// The argument of `WAIT`.
    wait: Option<Duration>,
}

/// The words of the command for `request`. The replica chooses the timeout of those that have no
/// `WAIT`. Returns `None` for a request that this port does not carry.
#[must_use]
pub fn command(request: &Request, timeout: Duration) -> Option<Vec<String>> {
    let words = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
    let wait = words(&["WAIT", &timeout.as_millis().min(u64::MAX.into()).to_string()]);
    let rest = match request {
        Request::Status => words(&["STATUS"]),
        Request::Health => words(&["HEALTH"]),
        Request::Init { skip_grace: false } => words(&["INIT"]),
        Request::Init { skip_grace: true } => words(&["INIT", "NOWAIT"]),
        Request::ChangeMember(change) => words(&["MEMBERS", &format_change(change)]),
        Request::Activate { version } => words(&["ACTIVATE", &version.to_string()]),
        Request::Transfer { to: None } => [words(&["TRANSFER"]), wait].concat(),
        Request::Transfer { to: Some(to) } => {
            [words(&["TRANSFER", &to.to_string()]), wait].concat()
        }
        Request::Checkpoint => [words(&["CHECKPOINT"]), wait].concat(),
        Request::Rebuild => [words(&["REBUILD"]), wait].concat(),
        Request::ResetTime => [words(&["RESETTIME"]), wait].concat(),
        Request::Backup => words(&["BACKUP"]),
        Request::BackupStored => words(&["BACKUP", "DONE"]),
        Request::Sessions { after } => [words(&["SESSIONS", after]), wait].concat(),
        Request::EndSession { name } => [words(&["ENDSESSION", name]), wait].concat(),
        _ => return None,
    };
    Some([words(&["QUORATE"]), rest].concat())
}

impl Call {
    /// Parses the words after `QUORATE`. The error says how to use the subcommand.
    pub(crate) fn parse(name: &str, arguments: &[&str]) -> Result<Self, String> {
        let is = |word: &str, keyword| word.eq_ignore_ascii_case(keyword);
        let name = name.to_ascii_uppercase();
        let can_wait = matches!(
            &*name,
            "TRANSFER" | "CHECKPOINT" | "REBUILD" | "RESETTIME" | "SESSIONS" | "ENDSESSION"
        );
        let (arguments, wait) = match arguments {
            [rest @ .., word, ms] if can_wait && is(word, "WAIT") => {
                let ms = ms.parse().map_err(|_| "WAIT expects a number of milliseconds")?;
                (rest, Some(Duration::from_millis(ms)))
            }
            _ => (arguments, None),
        };
        let request = match (&*name, arguments) {
            ("HEALTH", []) => Request::Health,
            ("INIT", []) => Request::Init { skip_grace: false },
            ("INIT", [word]) if is(word, "NOWAIT") => Request::Init { skip_grace: true },
            ("MEMBERS", [change]) => Request::ChangeMember(parse_change(change)?),
            ("ACTIVATE", [version]) if let Ok(version) = version.parse() => {
                Request::Activate { version }
            }
            ("TRANSFER", []) => Request::Transfer { to: None },
            ("TRANSFER", [to]) if let Ok(to) = parse_node(to) => Request::Transfer { to: Some(to) },
            ("CHECKPOINT", []) => Request::Checkpoint,
            ("REBUILD", []) => Request::Rebuild,
            ("RESETTIME", []) => Request::ResetTime,
            ("BACKUP", []) => Request::Backup,
            ("BACKUP", [word]) if is(word, "DONE") => Request::BackupStored,
            ("SESSIONS", []) => Request::Sessions { after: String::new() },
            ("SESSIONS", &[after]) => Request::Sessions { after: after.into() },
            ("ENDSESSION", &[name]) => Request::EndSession { name: name.into() },
            _ => {
                let (what, usage) = match &*name {
                    "INIT" => ("argument", "[NOWAIT]"),
                    "ACTIVATE" => ("version", "version"),
                    "TRANSFER" => ("replica ID", "[replica-id] [WAIT ms]"),
                    "BACKUP" => ("argument", "[DONE]"),
                    "SESSIONS" => ("argument", "[after] [WAIT ms]"),
                    "ENDSESSION" => ("argument", "name [WAIT ms]"),
                    _ => ("argument", "[WAIT ms]"),
                };
                return Err(format!("invalid {what}. Usage: QUORATE {name} {usage}"));
            }
        };
        Ok(Self { request, wait })
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.wait.unwrap_or(match self.request {
            Request::Init { .. } => INIT_TIMEOUT,
            Request::Checkpoint | Request::Rebuild | Request::ResetTime => Duration::ZERO,
            _ => TIMEOUT,
        })
    }

    /// Writes the reply, or returns the error to send instead.
    pub(crate) fn reply(
        &self,
        outcome: Result<Reply, Error>,
        writer: &mut Writer<'_>,
    ) -> Result<(), String> {
        let unserializable = |error| format!("{} {error}", code::ERROR);
        let has_sessions = matches!(outcome, Ok(Reply::Sessions { .. } | Reply::SessionEnded(_)));
        match outcome {
            _ if self.wait.is_some() || has_sessions => {
                writer.bulk(&json::encode_outcome(&outcome).map_err(unserializable)?);
            }
            Ok(Reply::Status(status)) => {
                writer.bulk(&json::encode_report(&status).map_err(unserializable)?);
            }
            Ok(Reply::Initialized { cluster, is_new }) => {
                let code = if is_new { code::CREATED } else { code::EXISTS };
                writer.simple(&format!("{code} {cluster:016x}"));
            }
            Ok(Reply::Configuration(id)) => writer.int(id.try_into().unwrap_or(i64::MAX)),
            Ok(Reply::Unchanged) => {
                return Err(format!("{} there is nothing to change", code::UNCHANGED));
            }
            Ok(_) | Err(Error::InProgress(_)) => writer.ok(),
            Err(error @ Error::NotLeader(_)) => return Err(format!("{} {error}", code::ERROR)),
            Err(Error::TryAgain(reason)) => return Err(format!("{} {reason}", code::TRY_AGAIN)),
            Err(Error::Rejected(reason)) => {
                let is_change = matches!(self.request, Request::ChangeMember(_));
                let code = if is_change { code::REJECTED } else { code::ERROR };
                return Err(format!("{code} {reason}"));
            }
        }
        Ok(())
    }
}

/// Parses a reply that consists of one line, without its line ending. Returns `None` if it is not
/// the outcome of an admin request.
#[must_use]
pub fn outcome(line: &str) -> Option<Result<Reply, Error>> {
    let (kind, text) = line.split_at_checked(1)?;
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    Some(match (kind, word) {
        (":", id) => Ok(Reply::Configuration(id.parse().ok()?)),
        ("+", "OK") => Ok(Reply::Done),
        ("+", code::CREATED | code::EXISTS) => {
            let cluster = u64::from_str_radix(rest, 16).ok()?;
            Ok(Reply::Initialized { cluster, is_new: word == code::CREATED })
        }
        ("-", code::UNCHANGED) => Ok(Reply::Unchanged),
        ("-", code::TRY_AGAIN) => Err(Error::TryAgain(rest.into())),
        ("-", code::REJECTED | code::ERROR) => Err(Error::Rejected(rest.into())),
        _ => return None,
    })
}

fn parse_change(text: &str) -> Result<MemberChange, String> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        ["learner", at] => Ok(MemberChange::Learner(parse_address(at)?)),
        ["voter", at] => Ok(MemberChange::Voter(parse_address(at)?)),
        ["replace", old, at] => {
            Ok(MemberChange::Replace { old: parse_node(old)?, new: parse_address(at)? })
        }
        ["move", at] => Ok(MemberChange::Move(parse_address(at)?)),
        ["remove", old] => Ok(MemberChange::Remove(parse_node(old)?)),
        _ => Err(format!(
            "`{text}` is not a valid membership change: use `quorate member` to change members"
        )),
    }
}

fn parse_node(text: &str) -> Result<NodeId, String> {
    match text.parse::<u16>() {
        Ok(id @ 1..) => Ok(NodeId(id)),
        _ => Err(format!("expected a replica ID from 1 to 65535, got `{text}`")),
    }
}

fn parse_address(text: &str) -> Result<Address, String> {
    let [node, peer, client] = text.split('@').collect::<Vec<_>>()[..] else {
        return Err(format!(
            "expected NODE@PEER@CLIENT, got `{text}`: use `quorate member` to change members"
        ));
    };
    for address in [peer, client].into_iter().filter(|address| !address.is_empty()) {
        address.parse::<HostPort>().map_err(|error| error.to_string())?;
    }
    Ok(Address { node: parse_node(node)?, peer: peer.into(), client: client.into() })
}

fn format_change(change: &MemberChange) -> String {
    let at = |Address { node, peer, client }: &Address| format!("{node}@{peer}@{client}");
    match change {
        MemberChange::Learner(address) => format!("learner {}", at(address)),
        MemberChange::Voter(address) => format!("voter {}", at(address)),
        MemberChange::Replace { old, new } => format!("replace {old} {}", at(new)),
        MemberChange::Move(address) => format!("move {}", at(address)),
        MemberChange::Remove(old) => format!("remove {old}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_survive_their_commands() {
        let changes =
            ["learner 4@a:1@", "voter 4@@", "replace 2 4@a:1@a:2", "move 1@a:1@", "remove 3"];
        let changes = changes.map(|text| Request::ChangeMember(parse_change(text).unwrap()));
        let others = [
            Request::Health,
            Request::Init { skip_grace: false },
            Request::Init { skip_grace: true },
            Request::Activate { version: 7 },
            Request::Transfer { to: None },
            Request::Transfer { to: Some(NodeId(2)) },
            Request::Checkpoint,
            Request::Rebuild,
            Request::ResetTime,
            Request::Backup,
            Request::BackupStored,
            Request::Sessions { after: String::new() },
            Request::EndSession { name: "WAIT".into() },
        ];
        for request in changes.into_iter().chain(others) {
            let words = command(&request, Duration::from_secs(9)).unwrap();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let call = Call::parse(words[1], &words[2..]).unwrap();
            assert_eq!(call.request, request);
            assert_eq!(call.timeout().as_secs() == 9, words.contains(&"WAIT"));
        }
    }

    #[test]
    fn malformed_changes_are_rejected() {
        for text in
            ["", "voter", "voter 4", "voter x@@", "voter 4@host@", "remove 1 2", "voters=1,2"]
        {
            assert!(parse_change(text).is_err(), "{text}");
        }
    }

    #[test]
    fn replies_are_classified_by_their_code_alone() {
        let parse = |line: &str| format!("{:?}", outcome(line));
        assert_eq!(parse(":17"), "Some(Ok(Configuration(17)))");
        assert_eq!(parse("+EXISTS 0a"), "Some(Ok(Initialized { cluster: 10, is_new: false }))");
        assert_eq!(parse("-UNCHANGED any text"), "Some(Ok(Unchanged))");
        assert_eq!(parse("-TRYAGAIN soon"), r#"Some(Err(TryAgain("soon")))"#);
        assert_eq!(parse("-REJECTED no"), r#"Some(Err(Rejected("no")))"#);
        assert_eq!(parse("+PONG"), "None");
    }
}
