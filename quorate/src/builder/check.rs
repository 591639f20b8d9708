//! Checks a [`Builder`] without starting a replica.

use super::Builder;
use crate::NodeId;
#[cfg(feature = "tcp")]
use crate::StartError;
use crate::members::Address;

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
        quorate_transport::check_member_list(&self.addresses_of(&self.members)).map_err(
            |(node, conflict)| StartError::option("members", format!("replica {node}: {conflict}")),
        )
    }

    pub(super) fn addresses_of(&self, members: &[(NodeId, String)]) -> Vec<Address> {
        let address = |(node, peer): &(NodeId, String)| Address {
            node: *node,
            peer: peer.clone(),
            client: self.member_data.get(node).cloned().unwrap_or_default(),
        };
        members.iter().map(address).collect()
    }

    /// Returns an error whose `message` recommends methods of the builder. If the settings come
    /// from a configuration file, it recommends the keys instead.
    #[cfg(feature = "tcp")]
    pub(crate) fn refusal(&self, option: &'static str, message: impl Into<String>) -> StartError {
        let reword = |text: String, (method, key): &(&str, &str)| text.replace(method, key);
        StartError::option(option, self.method_keys.iter().fold(message.into(), reword))
    }
}
