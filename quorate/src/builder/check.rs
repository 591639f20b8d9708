//! Checks a [`Builder`] without starting a replica.

use super::Builder;
use crate::members::Address;
use crate::options::NodeOptions;
use crate::{NodeId, StartError};
use std::collections::BTreeMap;

fn addresses_of(members: &[(NodeId, String)], data: &BTreeMap<NodeId, String>) -> Vec<Address> {
    let address = |(node, peer): &(NodeId, String)| Address {
        node: *node,
        peer: peer.clone(),
        client: data.get(node).cloned().unwrap_or_default(),
    };
    members.iter().map(address).collect()
}

/// Gives a replica its members with their `data`, and its own random seed.
pub(crate) fn set_members(
    options: &mut NodeOptions,
    members: &[(NodeId, String)],
    data: &BTreeMap<NodeId, String>,
) -> Result<(), StartError> {
    let mut nodes: Vec<NodeId> = members.iter().map(|(node, _)| *node).collect();
    nodes.sort_unstable();
    if nodes.windows(2).any(|pair| pair[0] == pair[1]) {
        let message = "two members have the same ID: give each member a unique ID";
        return Err(StartError::option("members", message));
    }
    options.internal.contacts = nodes;
    options.internal.addresses = addresses_of(members, data);
    options.internal.seed = crate::random();
    Ok(())
}

impl Builder {
    /// Runs the checks of [`Builder::start`] that a configuration file can fail, without opening a
    /// port or the data directory.
    #[cfg(feature = "config")]
    pub(crate) fn check(&self) -> Result<(), StartError> {
        self.node_options()?;
        self.log_options()?;
        let address = self.listen_address()?;
        self.check_exposure(address)?;
        self.stream_options(address)?;
        if let Some(address) = &self.clients {
            self.guard(super::resolve("clients", address)?)?;
            self.choose_client_threads()?;
        }
        if let Some((_, secret)) = &self.admin.port {
            self.check_admin_secret(secret).map_err(|text| StartError::option("admin", text))?;
        }
        Ok(())
    }

    /// This is only for the built-in transports, because another may not use the addresses.
    #[cfg(feature = "tcp")]
    pub(crate) fn check_addresses(&self) -> Result<(), StartError> {
        quorate_transport::check_member_list(&addresses_of(&self.members, &self.member_data))
            .map_err(|(node, conflict)| {
                StartError::option("members", format!("replica {node}: {conflict}"))
            })
    }

    /// Returns an error whose `message` recommends methods of the builder. If the settings come
    /// from a configuration file, it recommends the keys instead.
    #[cfg(feature = "tcp")]
    pub(crate) fn refusal(&self, option: &'static str, message: impl Into<String>) -> StartError {
        let reword = |text: String, (method, key): &(&str, &str)| text.replace(method, key);
        StartError::option(option, self.method_keys.iter().fold(message.into(), reword))
    }
}
