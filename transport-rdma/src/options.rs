//! Options for creating the transport, and the errors that can result.

use crate::AdapterOptions;
use crate::proof::ProofError;
use quorate_ffi::verbs::VerbsError;
use quorate_transport_tcp::{BindError, TcpOptions};

/// Options for a [`crate::RdmaTransport`].
#[derive(Clone, Debug)]
pub struct RdmaOptions {
    /// Local address and peers.
    pub tcp: TcpOptions,
    /// Which RDMA device to use, and how.
    pub adapter: AdapterOptions,
}

/// The error returned by [`crate::RdmaTransport::bind`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The TCP listener could not be created.
    #[error(transparent)]
    Tcp(#[from] BindError),
    /// The RDMA device exists, but could not be opened.
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    /// [`AdapterOptions::required`] is set, but the device, its link or its address is missing.
    #[error("RDMA is required, so this replica cannot start over TCP instead. {0}")]
    Required(Box<StartError>),
    /// The device's fence failed its test, or could not be tested.
    #[error(transparent)]
    Proof(#[from] ProofError),
}

impl StartError {
    /// Whether the device, its link or its address is merely missing, which may resolve without
    /// intervention. Any other error requires a change to the host or to the options.
    pub(crate) const fn is_transient(&self) -> bool {
        let (Self::Verbs(error) | Self::Proof(ProofError::Verbs(error))) = self else {
            return false;
        };
        matches!(
            error,
            VerbsError::NoDevice { .. }
                | VerbsError::NoDeviceFiles { .. }
                | VerbsError::UnknownDevice { .. }
                | VerbsError::PortDown { .. }
                | VerbsError::NoAddress { .. }
                | VerbsError::NoGuid { .. }
                | VerbsError::NoConnectionManager(_)
        )
    }
}
