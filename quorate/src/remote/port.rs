//! The [`Builder`] methods that configure the client port.

use super::listener::Threads;
use super::{Guard, Listener, Router};
use crate::builder::resolve;
use crate::sockets::ClientThreads;
use crate::{Builder, HostPort, Secret, StartError};
use std::net::SocketAddr;

/// The limit for [`Builder::client_threads`].
const THREADS_MAX: usize = 256;

impl Builder {
    /// Sets the secret that [`crate::Client`]s must authenticate with. It also encrypts their
    /// connections.
    ///
    /// The secret must contain at least 16 random bytes. It must differ from the replicas' secret,
    /// or any client could impersonate a replica.
    ///
    /// To rotate it, restart the replicas with `new.or(old)`, switch the clients to `new`, and then
    /// restart the replicas with `new` alone.
    #[must_use]
    pub fn client_secret(mut self, secret: impl Into<Secret>) -> Self {
        self.guard.secret = Some(secret.into());
        self
    }

    /// Has no effect. Clients can reach a replica through NAT or a TCP proxy under any address.
    #[must_use]
    pub fn client_alias(self, _address: SocketAddr) -> Self {
        self
    }

    /// Sets how many threads serve the TCP connections of [`crate::Client`]s, up to 256. Each new
    /// connection goes to the thread that has the fewest. The port's limits apply to all threads
    /// together.
    ///
    /// The default, 0, uses all available CPUs but one, with at least one thread and at most four.
    ///
    /// With 1, or by default with fewer than four CPUs, the replica's thread serves the
    /// connections, which saves two thread switches per request.
    #[must_use]
    pub fn client_threads(mut self, count: usize) -> Self {
        self.client_threads = count;
        self
    }

    pub(crate) fn choose_client_threads(&self) -> Result<ClientThreads, StartError> {
        match self.client_threads {
            count @ 0..=THREADS_MAX => Ok(ClientThreads::choose(count)),
            count => Err(StartError::option(
                "client_threads",
                format!(
                    "client_threads is {count}, but must be at most {THREADS_MAX}: lower it, or \
                     use 0 to choose from the available CPUs"
                ),
            )),
        }
    }

    /// The address that a replica publishes for its clients.
    pub(crate) fn announced_client_address(&self) -> Option<String> {
        let mut address: HostPort = self.clients.as_ref()?.parse().ok()?;
        if address.is_wildcard() {
            let (_, peer) = self.members.iter().find(|(node, _)| *node == self.node)?;
            address = HostPort::parse_listen(peer).ok()?.with_port(address.port());
        }
        (!address.is_wildcard()).then(|| address.to_string())
    }

    /// Returns the authentication that the client port at `address` requires.
    pub(crate) fn guard(&self, address: SocketAddr) -> Result<Guard, StartError> {
        let guard = Guard {
            #[cfg(feature = "tls")]
            tls: self.client_tls.clone().or_else(|| self.tls.clone()),
            ..self.guard.clone()
        };
        let is_local = address.ip().to_canonical().is_loopback();
        let may_be_open = self.is_network_trusted || is_local && self.secret.is_none();
        let invalid = |message: String| Err(self.refusal("client_secret", message));
        match &guard.secret {
            #[cfg(feature = "tls")]
            None if guard.tls.as_ref().is_some_and(|tls| !tls.may_authenticate()) => invalid(
                "no client could authenticate, because the client port's TLS files have no CA: add \
                 one, or set `Builder::client_secret`"
                    .into(),
            ),
            None if guard.has_tls() || may_be_open => Ok(guard),
            None => invalid(format!(
                "refusing to accept unauthenticated clients on {address}, because anyone who can \
                 connect could change the replicated state: set `Builder::client_secret` \
                 (generate one with `openssl rand -hex 32`) or `Builder::tls`, or call \
                 `Builder::trusted_network`"
            )),
            Some(own) if !own.is_long_enough() => invalid(
                "the client secret has fewer than 16 bytes: generate one with `openssl rand -hex \
                 32`"
                .into(),
            ),
            Some(own) if self.secret.as_ref().is_some_and(|secret| secret.overlaps(own)) => {
                invalid(
                    "the client secret is the same as the replicas' secret, so any client could \
                     impersonate a replica: pass a different secret to `Builder::client_secret`"
                        .into(),
                )
            }
            Some(_) => Ok(guard),
        }
    }

    /// Opens the client port, if there is one.
    #[doc(hidden)]
    pub fn listen_for_clients(
        &self,
        router: impl Router,
        may_be_front_end: bool,
    ) -> Result<Option<Listener>, StartError> {
        let Some(address) = &self.clients else { return Ok(None) };
        let resolved = resolve("clients", address)?;
        let guard = self.guard(resolved)?;
        let spin = self.options.as_ref().map_or(quorate_replica::SPIN, |it| it.unstable.spin);
        #[cfg(feature = "rdma")]
        let streams = match &self.network {
            crate::builder::Network::Rdma(device, _) => {
                let nics =
                    self.rdma_options()?.filter(|_| matches!(device, crate::builder::Device::Nic));
                super::StreamPort::bind(&device.verbs()?, resolved.ip(), nics.as_ref())
            }
            _ => None,
        };
        #[cfg(not(feature = "rdma"))]
        let streams = None::<super::listener::StreamPort>;
        let threads = Threads { sockets: self.choose_client_threads()?, may_be_front_end, spin };
        Listener::bind(resolved, streams, router, guard, threads)
            .map(Some)
            .map_err(|source| StartError::ClientPort { address: address.into(), source })
    }
}
