//! Finds the members' admin ports.
//!
//! Admin addresses are not replicated, so a replica only has those that its builder was given. For
//! any other member, such as one that was added later, it assumes the same layout: on the host of
//! the peer port, and at the same distance from it.

use crate::members::Address;
use crate::{HostPort, NodeId};

/// A member whose admin address was configured.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) node: NodeId,
    /// Its peer address at that time. A custom transport may have other kinds of addresses.
    pub(super) peer: Option<HostPort>,
    pub(super) admin: HostPort,
}

impl Listed {
    /// How far the admin port is above the peer port, if they are on the same host.
    fn distance(&self) -> Option<i32> {
        let peer = self.peer.as_ref().filter(|peer| peer.host() == self.admin.host())?;
        Some(i32::from(self.admin.port()) - i32::from(peer.port()))
    }
}

/// The admin addresses that a replica knows, and those that follow from them.
#[derive(Debug)]
pub(super) struct AdminAddresses(pub(super) Vec<Listed>);

impl AdminAddresses {
    /// The address to try for `member`. A wrong guess is harmless, because of the handshake.
    pub(super) fn guess(&self, member: &Address) -> Option<HostPort> {
        self.listed(member).or_else(|| {
            let peer: HostPort = member.peer.parse().ok()?;
            let distance = self.0.first()?.distance()?;
            let port = u16::try_from(i32::from(peer.port()) + distance).ok()?;
            self.0.iter().all(|it| it.distance() == Some(distance)).then(|| peer.with_port(port))
        })
    }

    /// The address to tell an operator, to whom a wrong guess would look like a failed replica. One
    /// example says nothing about members with other peer ports.
    pub(super) fn known(&self, member: &Address) -> Option<HostPort> {
        let guess = self.guess(member)?;
        let is_sure = self.0.len() > 1 || self.0.iter().any(|it| it.admin.port() == guess.port());
        is_sure.then_some(guess)
    }

    /// The configured address, unless the member has moved since.
    fn listed(&self, member: &Address) -> Option<HostPort> {
        let peer = member.peer.parse().ok();
        let listed = self.0.iter().find(|it| it.node == member.node && it.peer == peer)?;
        Some(listed.admin.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The guess for a member, and whether an operator is told. `listed` has peer and admin
    /// addresses.
    fn find(listed: &[(&str, &str)], node: u16, peer: &str) -> Option<(String, bool)> {
        let listed = (1..).zip(listed).map(|(node, (peer, admin))| Listed {
            node: NodeId(node),
            peer: peer.parse().ok(),
            admin: admin.parse().unwrap(),
        });
        let addresses = AdminAddresses(listed.collect());
        let member = Address { node: NodeId(node), peer: peer.into(), client: String::new() };
        Some((addresses.guess(&member)?.to_string(), addresses.known(&member).is_some()))
    }

    #[test]
    fn new_and_moved_members_follow_the_layout() {
        let listed = [("a:7101", "a:7301"), ("a:7102", "a:7302")];
        assert_eq!(find(&listed, 4, "b:7104"), Some(("b:7304".into(), true)));
        assert_eq!(find(&listed, 2, "c:7101"), Some(("c:7301".into(), true)));
        assert_eq!(find(&listed, 4, "b:65500"), None);
    }

    #[test]
    fn one_example_only_covers_its_own_port() {
        let listed = [("a:7101", "a:7301")];
        assert_eq!(find(&listed, 2, "b:7101"), Some(("b:7301".into(), true)));
        assert_eq!(find(&listed, 2, "a:7102"), Some(("a:7302".into(), false)));
    }

    #[test]
    fn nothing_is_guessed_without_a_layout() {
        let irregular = [("a:7101", "a:7301"), ("b:7101", "b:9000")];
        assert_eq!(find(&irregular, 2, "b:7101"), Some(("b:9000".into(), true)));
        assert_eq!(find(&irregular, 3, "c:7101"), None);
        assert_eq!(find(&[("a:7101", "127.0.0.1:7301")], 2, "b:7101"), None);
    }
}
