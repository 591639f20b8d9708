//! The settings of a [`Builder`] for its port for clients.

use super::{Guard, Listener, Router};
use crate::builder::resolve;
use crate::options::NodeOptions;
use crate::{Builder, Secret, StartError};
use std::net::SocketAddr;

impl Builder {
    /// Sets the secret that [`crate::Client`]s must prove, with at least 16 random bytes. It must
    /// not be that of the replicas, or each application could act as one. To change it, restart the
    /// replicas with `new.or(old)`, move the clients, and restart them with `new`.
    #[must_use]
    pub fn client_secret(mut self, secret: impl Into<Secret>) -> Self {
        self.guard.secret = Some(secret.into());
        self
    }

    /// Adds an address at which clients reach this replica through a translation, such as a
    /// published port of a container. Without TLS, a client's proof of its secret is valid only for
    /// the address that it has connected to, and the replica must recognize that as its own.
    /// An address that several replicas share, as behind a load balancer, is valid at all of them.
    #[must_use]
    pub fn client_alias(mut self, address: SocketAddr) -> Self {
        self.guard.aliases.push(address);
        self
    }

    /// Tells the replica which address to publish for its clients.
    pub(crate) fn with_client_address(&self, mut options: NodeOptions) -> NodeOptions {
        let is_wildcard =
            |at: &str| at.parse().is_ok_and(|at: SocketAddr| at.ip().is_unspecified());
        options.internal.client_address = self.clients.as_ref().and_then(|address| {
            let (mut host, port) = address.rsplit_once(':').filter(|(_, port)| *port != "0")?;
            if is_wildcard(address) {
                let (_, peer) = self.members.iter().find(|(node, _)| *node == self.node)?;
                host = peer.rsplit_once(':')?.0;
            }
            Some(format!("{host}:{port}")).filter(|address| !is_wildcard(address))
        });
        options
    }

    /// What the port at `address` requires of its clients.
    fn guard(&self, address: SocketAddr) -> Result<Guard, StartError> {
        let guard = Guard {
            #[cfg(feature = "tls")]
            tls: self.tls.clone(),
            ..self.guard.clone()
        };
        let is_local = address.ip().to_canonical().is_loopback();
        let may_be_open = self.is_network_trusted || is_local && self.secret.is_none();
        let invalid = |message: String| Err(StartError::option("client_secret", message));
        match &guard.secret {
            None if guard.has_tls() || may_be_open => Ok(guard),
            None => invalid(format!(
                "anything that reaches {address} could change the replicated state: set \
                 `Builder::client_secret` (`openssl rand -hex 32` creates one) or `Builder::tls`, \
                 or call `Builder::trusted_network`"
            )),
            Some(own) if !own.is_long_enough() => invalid(
                "the clients' secret has fewer than 16 bytes: `openssl rand -hex 32` creates one"
                    .into(),
            ),
            Some(own) if self.secret.as_ref().is_some_and(|secret| secret.overlaps(own)) => {
                invalid(
                    "with the secret of the replicas a client could act as one: give \
                 `Builder::client_secret` another one"
                        .into(),
                )
            }
            Some(_) => Ok(guard),
        }
    }

    pub(crate) fn listen_for_clients(
        &self,
        address: &str,
        router: impl Router,
    ) -> Result<Listener, StartError> {
        let resolved = resolve("clients", address)?;
        let guard = self.guard(resolved)?;
        #[cfg(feature = "rdma")]
        let streams = match &self.network {
            crate::builder::Network::Rdma(device, _) => {
                let spin = self.node_options()?.spin;
                super::StreamPort::bind(&device.verbs()?, resolved.ip(), spin)
            }
            _ => None,
        };
        #[cfg(not(feature = "rdma"))]
        let streams = None;
        Listener::bind(resolved, streams, router, guard)
            .map_err(|source| StartError::ClientPort { address: address.into(), source })
    }
}
