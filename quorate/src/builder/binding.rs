//! Binds the built-in transport that a [`Builder`] selects.

use super::Builder;
#[cfg(feature = "tcp")]
use super::resolve;
#[cfg(feature = "rdma")]
use super::{Device, Network, StorageBackend};
use crate::StartError;
use quorate_transport::Transport;

impl Builder {
    #[cfg(feature = "tcp")]
    pub(super) fn listen_address(&self) -> Result<std::net::SocketAddr, StartError> {
        let own = self.members.iter().find(|(node, _)| *node == self.node);
        let listen = self.listen.as_ref().or(own.map(|(_, address)| address));
        let listen = listen.ok_or_else(|| {
            StartError::option("members", format!("replica {} is not among the members: add it to the member list, or correct its ID", self.node))
        })?;
        resolve(if self.listen.is_some() { "listen" } else { "members" }, listen)
    }

    /// Returns the options that select the RDMA device, or `None` if RDMA is not enabled.
    ///
    /// The device with the listen address is preferred. If the replica listens on all interfaces,
    /// its address in the member list is used instead.
    ///
    /// # Errors
    /// Returns [`StartError::Options`] if the listen address is invalid.
    #[cfg(feature = "rdma")]
    pub fn rdma_options(
        &self,
    ) -> Result<Option<quorate_transport_rdma::AdapterOptions>, StartError> {
        let Network::Rdma(device, adapter) = &self.network else { return Ok(None) };
        let own = self.members.iter().find(|(node, _)| *node == self.node);
        let own = own.and_then(|(_, address)| resolve("members", address).ok());
        let candidates = [Some(self.listen_address()?), own].into_iter().flatten();
        let preferred_address = candidates.map(|it| it.ip()).find(|ip| !ip.is_unspecified());
        let required =
            adapter.required || matches!(device, Device::Nic) && crate::test_host::requires_rdma();
        Ok(Some(quorate_transport_rdma::AdapterOptions {
            preferred_address,
            required,
            ..adapter.clone()
        }))
    }

    /// Binds the TCP transport, and adds RDMA on top if it is enabled.
    #[cfg(feature = "tcp")]
    pub(super) fn bind_transport(&self) -> Result<Box<dyn Transport>, StartError> {
        use quorate_transport_tcp::TcpTransport;
        let options = self.stream_options(self.listen_address()?)?;

        #[cfg(feature = "rdma")]
        if let Network::Rdma(device, _) = &self.network
            && let Some(adapter) = self.rdma_options()?
        {
            use quorate_transport_rdma::{RdmaOptions, RdmaTransport};
            if matches!(device, Device::Nic) && options.tls.is_some() && !self.is_fabric_trusted {
                return Err(StartError::option(
                    "trusted_fabric",
                    "TLS is configured, but RDMA would carry the log in clear text: use TCP, or \
                     set `trusted_fabric` if nobody else can read or write on the RDMA fabric",
                ));
            }
            let options = RdmaOptions { tcp: options, adapter };
            return match RdmaTransport::bind(&device.verbs()?, options) {
                Ok(transport) => Ok(Box::new(transport)),
                Err(quorate_transport_rdma::StartError::Tcp(error)) => {
                    Err(StartError::of_bind(error))
                }
                Err(error) => Err(StartError::Transport(std::io::Error::other(error))),
            };
        }

        Ok(Box::new(TcpTransport::bind(options).map_err(StartError::of_bind)?))
    }

    /// Checks that this replica can be a passive follower, which requires an in-memory log
    /// (rule B6). The transport later verifies that fencing works on its device.
    #[cfg(feature = "rdma")]
    pub(super) fn check_passive(&mut self) -> Result<(), StartError> {
        use quorate_transport_rdma::proof::FenceProof;
        if self.storage_backend != StorageBackend::Memory {
            return Err(StartError::option(
                "passive",
                format!(
                    "passive followers acknowledge writes that are only in memory, which would \
                     weaken the durability of the `{}` storage backend: use `memory`, or turn off \
                     `passive`",
                    self.storage_backend
                ),
            ));
        }

        // Whoever supplies a custom transport is responsible for its fencing.
        if let Network::Custom(_) = self.network {
            return Ok(());
        }
        let Network::Rdma(_, adapter) = &mut self.network else {
            return Err(StartError::option(
                "passive",
                "passive followers require RDMA: select the `rdma` transport, or turn off \
                 `passive`",
            ));
        };

        adapter.fence_proof =
            self.directory.clone().map_or(FenceProof::Required, FenceProof::StoredIn);
        Ok(())
    }

    #[cfg(not(feature = "rdma"))]
    pub(super) fn check_passive(&self) -> Result<(), StartError> {
        Err(StartError::option(
            "passive",
            "passive followers require RDMA, which this build does not include: build with the \
             `rdma` feature, or turn off `passive`",
        ))
    }

    /// Always fails, because this build has no built-in transport.
    #[cfg(not(feature = "tcp"))]
    pub(super) fn bind_transport(&self) -> Result<Box<dyn Transport>, StartError> {
        Err(StartError::option(
            "transport",
            "this build does not include TCP: supply your own transport, or build with the `tcp` \
             feature",
        ))
    }
}
