//! The rules for the members' addresses, which a configuration file, the builder and membership
//! changes share.

use crate::HostPort;
use quorate_consensus::{Address, NodeId};

/// Why a member cannot have an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressConflict {
    /// The peer address stands for all interfaces.
    #[error(
        "{0} stands for all interfaces, so it cannot be a peer address: use one that the other \
         replicas can connect to, and make {0} the address to listen on"
    )]
    Wildcard(String),
    /// Another member has the address.
    #[error(
        "{address} is also an address of replica {node}: give each member its own, and leave out a \
         member that is being replaced at the same address"
    )]
    Taken {
        /// The other member.
        node: NodeId,
        /// The address, as it was given.
        address: String,
    },
}

/// Checks `member`'s addresses against those of the `others`. Empty addresses are skipped.
///
/// # Errors
/// If the peer address is a wildcard, or one of the two addresses is taken.
pub fn check_member_addresses(member: &Address, others: &[Address]) -> Result<(), AddressConflict> {
    let Address { peer, client, .. } = member;
    if !others.is_empty() && peer.parse().is_ok_and(|peer: HostPort| peer.is_wildcard()) {
        return Err(AddressConflict::Wildcard(peer.clone()));
    }
    let taken = |holder: &Address, address: &str| {
        Err(AddressConflict::Taken { node: holder.node, address: address.into() })
    };
    for other in others {
        // Custom transports may have peer addresses in any form.
        let is_identical = !peer.is_empty() && *peer == other.peer;
        if is_identical || is_same(peer, &other.peer) || is_same(peer, &other.client) {
            return taken(other, peer);
        }
        if is_same(client, &other.peer) {
            return taken(other, client);
        }
    }
    // Members may share a load balancer, or application data that looks like an address. It is
    // only a slip if a single member has the address, and on its own host.
    match Vec::from_iter(others.iter().filter(|other| is_same(client, &other.client)))[..] {
        [holder] if is_on_own_host(holder) => taken(holder, client),
        _ => Ok(()),
    }
}

/// Checks each of the `members` against the others.
///
/// # Errors
/// Returns the first member for which [`check_member_addresses`] fails, and why.
pub fn check_member_list(members: &[Address]) -> Result<(), (NodeId, AddressConflict)> {
    members.iter().rev().try_for_each(|member| {
        let others = Vec::from_iter(members.iter().filter(|it| it.node != member.node).cloned());
        check_member_addresses(member, &others).map_err(|conflict| (member.node, conflict))
    })
}

fn parse_both(one: &str, other: &str) -> Option<(HostPort, HostPort)> {
    one.parse().ok().zip(other.parse().ok())
}

fn is_same(one: &str, other: &str) -> bool {
    parse_both(one, other).is_some_and(|(one, other)| one.is_same_endpoint(&other))
}

fn is_on_own_host(member: &Address) -> bool {
    parse_both(&member.peer, &member.client)
        .is_some_and(|(peer, client)| peer.with_port(client.port()).is_same_endpoint(&client))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(members: &[(&str, &str)]) -> Result<(), AddressConflict> {
        let member = |(node, (peer, client)): (u16, &(&str, &str))| Address {
            node: NodeId(node),
            peer: (*peer).into(),
            client: (*client).into(),
        };
        check_member_list(&Vec::from_iter((1..).zip(members).map(member))).map_err(|(_, it)| it)
    }

    #[test]
    fn taken_addresses_are_refused() {
        for second in [("A:1", ""), ("a:2", ""), ("b:1", "a:1"), ("b:1", "a.:2"), ("a:3", "a:2")] {
            let outcome = check(&[("a:1", "a:2"), second]);
            assert!(matches!(outcome, Err(AddressConflict::Taken { .. })), "{second:?}");
        }
    }

    #[test]
    fn load_balancers_and_data_may_be_shared() {
        for shared in ["balancer:6379", "rack:1", "http://a", ""] {
            check(&[("a:1", shared), ("b:1", shared)]).unwrap();
        }
        check(&[("a:1", "a:9"), ("a:2", "a:9"), ("a:3", "a:9")]).unwrap();
    }

    #[test]
    fn only_a_lone_member_may_have_a_wildcard() {
        for wildcard in ["0.0.0.0:1", "[::]:1"] {
            check(&[(wildcard, "")]).unwrap();
            let refused = Err(AddressConflict::Wildcard(wildcard.into()));
            assert_eq!(check(&[("a:1", ""), (wildcard, "")]), refused);
        }
    }
}
