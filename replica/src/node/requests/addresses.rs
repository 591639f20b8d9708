//! Keeps malformed and taken addresses out of the cluster's configuration. A member with such an
//! address could never connect, and would block upgrades until it is removed.

use crate::client::outcome::Reason;
use crate::node::parts::Running;
use quorate_consensus::{Address, Change, NodeId};
use quorate_transport::HostPort;

/// Custom transports may have addresses in any form. Those are compared as they are.
fn is_same_endpoint(one: &str, other: &str) -> bool {
    match (one.parse::<HostPort>(), other.parse()) {
        (Ok(one), Ok(other)) => one.is_same_endpoint(&other),
        _ => one == other && !one.is_empty(),
    }
}

impl Running<'_> {
    /// Checks the peer addresses that `change` introduces. The member that is being `replaced` may
    /// pass its address on once it has stopped.
    pub(super) fn check_addresses(
        &self,
        change: &Change,
        replaced: Option<NodeId>,
    ) -> Result<(), Reason> {
        let latest = self.core.configurations().latest();
        let has_stopped = |node| node != self.core.node() && !self.core.is_linked(node);

        for Address { node, .. } in &change.addresses {
            let address = self.address_after(change, *node);
            if latest.names(*node) && address == self.known_address(*node) {
                continue;
            }
            let is_usable = self.parts.links.transport.check_address(address);
            is_usable.map_err(|error| Reason::InvalidAddress(error.to_string()))?;

            let members = change.voters.iter().chain(&change.learners).copied();
            let holder = members
                .filter(|other| other != node && !(replaced == Some(*other) && has_stopped(*other)))
                .find(|other| is_same_endpoint(address, self.address_after(change, *other)));
            if let Some(holder) = holder {
                return Err(Reason::AddressTaken { node: holder, address: address.into() });
            }
        }
        Ok(())
    }

    /// The peer address that `node` has once `change` is committed.
    fn address_after<'a>(&'a self, change: &'a Change, node: NodeId) -> &'a str {
        peer_address(&change.addresses, node).unwrap_or_else(|| self.known_address(node))
    }

    /// The first configuration has no addresses, so we also look at those that this replica was
    /// started with.
    fn known_address(&self, node: NodeId) -> &str {
        peer_address(self.core.address(node), node)
            .or_else(|| peer_address(&self.parts.env.options.internal.addresses, node))
            .unwrap_or_default()
    }
}

fn peer_address<'a>(
    addresses: impl IntoIterator<Item = &'a Address>,
    node: NodeId,
) -> Option<&'a str> {
    let address = addresses.into_iter().find(|address| address.node == node)?;
    Some(address.peer.as_str()).filter(|peer| !peer.is_empty())
}
