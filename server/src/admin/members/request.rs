//! The text form of a membership change: the argument of `QUORATE MEMBERS`.
//!
//! Words of `NAME=VALUE`: `voters=1,2,3`, `learners=4`, `readmit=3`, and `address=4@PEER@CLIENT`,
//! once per member. `voters` is required.

use quorate::{Address, Change, NodeId};

/// Reads a change.
///
/// # Errors
/// Which word is malformed, and how.
pub fn parse(text: &str) -> Result<Change, String> {
    let mut change = Change::default();
    for word in text.split_whitespace() {
        let (name, value) =
            word.split_once('=').ok_or_else(|| format!("expected NAME=VALUE, got `{word}`"))?;
        match name {
            "voters" => change.voters = nodes(value)?,
            "learners" => change.learners = nodes(value)?,
            "readmit" => change.readmit = nodes(value)?,
            "address" => change.addresses.push(address(value)?),
            _ => return Err(format!("unknown name `{name}`")),
        }
    }

    if change.voters.is_empty() {
        return Err("a configuration needs at least one voter".into());
    }
    Ok(change)
}

fn number(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("expected a number, got `{text}`"))
}

fn nodes(text: &str) -> Result<Vec<NodeId>, String> {
    let words = text.split(',').filter(|word| !word.is_empty());
    words.map(|word| number(word).map(NodeId)).collect()
}

fn address(text: &str) -> Result<Address, String> {
    let parts: Vec<&str> = text.split('@').collect();
    let [node, peer, client] = parts[..] else {
        return Err(format!("expected NODE@PEER@CLIENT, got `{text}`"));
    };
    Ok(Address { node: NodeId(number(node)?), peer: peer.to_owned(), client: client.to_owned() })
}

/// Writes a change.
#[must_use]
pub fn format(change: &Change) -> String {
    let mut text = format!("voters={}", list(&change.voters));
    for (name, nodes) in [("learners", &change.learners), ("readmit", &change.readmit)] {
        if !nodes.is_empty() {
            text.push_str(&format!(" {name}={}", list(nodes)));
        }
    }
    for Address { node, peer, client } in &change.addresses {
        text.push_str(&format!(" address={node}@{peer}@{client}"));
    }
    text
}

fn list(nodes: &[NodeId]) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_survives_its_text_form() {
        let change = Change {
            voters: vec![NodeId(1), NodeId(2), NodeId(4)],
            learners: vec![NodeId(5)],
            addresses: vec![Address { node: NodeId(4), peer: "a:1".into(), client: "a:2".into() }],
            readmit: vec![NodeId(2)],
        };
        assert_eq!(parse(&format(&change)), Ok(change));
    }

    #[test]
    fn malformed_changes_are_rejected() {
        for text in ["", "voters=", "voters=x", "voters=1 size=3", "voters"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
