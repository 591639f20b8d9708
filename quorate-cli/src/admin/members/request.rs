//! The text encoding of a membership change, used as the argument of `QUORATE MEMBERS`.
//!
//! A change is `learner AT`, `voter AT`, `replace OLD AT`, `move AT` or `remove NODE`, where `AT`
//! is `NODE@PEER@CLIENT`. An empty address means that the current address is kept.

use anyhow::{Result, anyhow, bail};
use quorate::NodeId;
use quorate::members::{Address, MemberChange};

/// Parses a change.
///
/// # Errors
/// If `text` is malformed. The message quotes the offending word.
pub fn parse(text: &str) -> Result<MemberChange> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        ["learner", at] => Ok(MemberChange::Learner(address(at)?)),
        ["voter", at] => Ok(MemberChange::Voter(address(at)?)),
        ["replace", old, at] => Ok(MemberChange::Replace { old: node(old)?, new: address(at)? }),
        ["move", at] => Ok(MemberChange::Move(address(at)?)),
        ["remove", old] => Ok(MemberChange::Remove(node(old)?)),
        _ => Err(anyhow!(
            "`{text}` is not a valid membership change: use `quorate member` to change members"
        )),
    }
}

fn node(text: &str) -> Result<NodeId> {
    match text.parse::<u16>() {
        Ok(id @ 1..) => Ok(NodeId(id)),
        _ => bail!("expected a replica ID from 1 to 65535, got `{text}`"),
    }
}

fn address(text: &str) -> Result<Address> {
    let [number, peer, client] = text.split('@').collect::<Vec<_>>()[..] else {
        bail!("expected NODE@PEER@CLIENT, got `{text}`: use `quorate member` to change members");
    };
    let has_port = |at: &str| at.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok());
    if let Some(wrong) = [peer, client].iter().find(|at| !at.is_empty() && !has_port(at)) {
        bail!("expected HOST:PORT, got `{wrong}`");
    }
    Ok(Address { node: node(number)?, peer: peer.to_owned(), client: client.to_owned() })
}

/// Formats a change for [`parse`].
#[must_use]
pub fn format(change: &MemberChange) -> String {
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
    fn change_survives_its_text_form() {
        for text in
            ["learner 4@a:1@", "voter 4@@", "replace 2 4@a:1@a:2", "move 1@a:1@", "remove 3"]
        {
            assert_eq!(format(&parse(text).unwrap()), text);
        }
    }

    #[test]
    fn malformed_changes_are_rejected() {
        for text in
            ["", "voter", "voter 4", "voter x@@", "voter 4@host@", "remove 1 2", "voters=1,2"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
