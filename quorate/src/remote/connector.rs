//! [`Connector`] opens a client's connections, with its options.

use super::options::{ClientNetwork, ClientOptions};
use super::pipe::Pipe;
use super::target::{Connected, Target};
use super::trunk::Trunks;
#[cfg(feature = "rdma")]
use super::upgrade::{self, Dialer};
use super::wire::StreamOffer;
use quorate_consensus::Nanos;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// Resolves to a faster connection to the same replica.
pub(super) type Upgrade = Pin<Box<dyn Future<Output = Pipe> + Send>>;

#[derive(Clone, Debug)]
pub(super) struct Connector {
    pub(super) options: ClientOptions,
    pub(super) target: Target,
    #[cfg(feature = "rdma")]
    dialer: Result<Dialer, String>,
}

impl Connector {
    pub(super) fn new(options: ClientOptions, target: Target) -> Self {
        Self {
            #[cfg(feature = "rdma")]
            dialer: Dialer::new(&options),
            options,
            target,
        }
    }

    /// Opens channels of `shard` in `trunks`. Those choose the transport, and do the polling.
    pub(super) fn of_shard(options: &ClientOptions, shard: u16, trunks: Arc<Trunks>) -> Self {
        let mut options = options.clone();
        (options.shard, options.cluster) = (Some(shard), None);
        (options.network, options.spin) = (ClientNetwork::Tcp, Duration::ZERO);
        Self::new(options, Target::Trunks(trunks))
    }

    /// Whether no request may go over TCP.
    pub(super) fn requires_stream(&self) -> bool {
        #[cfg(feature = "rdma")]
        return upgrade::is_required(&self.options);
        #[cfg(not(feature = "rdma"))]
        false
    }

    /// A copy whose handshakes ask for `shard`.
    pub(super) fn for_shard(&mut self, shard: u16) -> Self {
        self.options.reread_secret();
        let mut copy = self.clone();
        copy.options.shard = Some(shard);
        copy
    }

    pub(super) fn connect(
        &mut self,
        address: &str,
        is_side: bool,
        limit: Nanos,
    ) -> Pin<Box<dyn Future<Output = io::Result<Connected>> + Send>> {
        if let (Target::Trunks(trunks), Some(shard)) = (&self.target, self.options.shard) {
            let (trunks, address) = (Arc::clone(trunks), address.into());
            return Box::pin(async move { trunks.connect((address, is_side), shard, limit).await });
        }
        self.options.reread_secret();
        let mut options = self.options.clone();
        options.is_side = is_side;
        #[cfg(feature = "rdma")]
        if self.requires_stream() && !is_side {
            let (dialer, address) = (self.dialer.clone(), address.to_owned());
            let attempt = self.target.clone().connect(address.clone(), options.clone(), limit);
            return Box::pin(async {
                upgrade::require(dialer, attempt.await?, address, options).await
            });
        }
        Box::pin(self.target.clone().connect(address.into(), options, limit))
    }

    /// `None` unless this client supports a transport other than TCP.
    pub(super) fn upgrade(
        &self,
        _address: String,
        _offer: (IpAddr, StreamOffer),
    ) -> Option<Upgrade> {
        #[cfg(feature = "rdma")]
        if let Ok(dialer) = &self.dialer {
            return Some(Box::pin(dialer.clone().upgrade(_address, _offer, self.options.clone())));
        }
        None
    }
}
