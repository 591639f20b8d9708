//! Keeps malformed and taken addresses out of the cluster's configuration. A member with such an
//! address could never connect, and would block upgrades until it is removed.

use crate::client::outcome::Reason;
use crate::node::parts::Running;
use quorate_consensus::{Address, Change, NodeId};
use quorate_transport::{AddressConflict, check_member_addresses};

impl Running<'_> {
    /// Checks the addresses that `change` introduces, so that a conflict among the stored ones can
    /// be repaired. The member that is being `replaced` may pass its own on once it has stopped.
    pub(super) fn check_addresses(
        &self,
        change: &Change,
        replaced: Option<NodeId>,
    ) -> Result<(), Reason> {
        let latest = self.core.configurations().latest();
        let has_stopped = |node| node != self.core.node() && !self.core.is_linked(node);

        for Address { node, .. } in &change.addresses {
            let mut new = self.addresses_after(&change.addresses, *node);
            let old = latest.names(*node).then(|| self.addresses_after(&[], *node));
            if old.as_ref().is_some_and(|old| old.peer == new.peer) {
                new.peer.clear();
            } else {
                let is_usable = self.parts.links.transport.check_address(&new.peer);
                is_usable.map_err(|error| Reason::InvalidAddress(error.to_string()))?;
            }
            if old.is_some_and(|old| old.client == new.client) {
                new.client.clear();
            }

            let members = change.voters.iter().chain(&change.learners).copied();
            let others: Vec<Address> = members
                .filter(|other| other != node && !(replaced == Some(*other) && has_stopped(*other)))
                .map(|other| self.addresses_after(&change.addresses, other))
                .collect();
            check_member_addresses(&new, &others).map_err(|conflict| match conflict {
                AddressConflict::Taken { node, address } => Reason::AddressTaken { node, address },
                AddressConflict::Wildcard(_) => Reason::InvalidAddress(conflict.to_string()),
            })?;
        }
        Ok(())
    }

    /// The addresses that `node` has once `changed` is committed. The first configuration has none,
    /// so we also look at those that this replica was started with.
    fn addresses_after(&self, changed: &[Address], node: NodeId) -> Address {
        let configured = &self.parts.env.options.internal.addresses;
        let newest = |field: fn(&Address) -> &String| {
            let all = changed.iter().chain(self.core.address(node)).chain(configured);
            let mut texts = all.filter(|address| address.node == node).map(field);
            texts.find(|text| !text.is_empty()).cloned().unwrap_or_default()
        };
        Address { node, peer: newest(|it| &it.peer), client: newest(|it| &it.client) }
    }
}
