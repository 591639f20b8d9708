//! Options and errors of creating the transport.

use crate::AdapterOptions;
use crate::proof::ProofError;
use quorate_ffi::verbs::VerbsError;
use quorate_transport_tcp::{BindError, TcpOptions};

/// Options of a [`crate::RdmaTransport`].
#[derive(Clone, Debug)]
pub struct RdmaOptions {
    /// Local address and peers.
    pub tcp: TcpOptions,
    /// Selection of the RDMA device.
    pub adapter: AdapterOptions,
}

/// Error of [`crate::RdmaTransport::bind`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The TCP listener could not be created.
    #[error(transparent)]
    Tcp(#[from] BindError),
    /// The RDMA device is present, and could not be opened.
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    /// The fence of the device is not proved.
    #[error(transparent)]
    Proof(#[from] ProofError),
}

impl StartError {
    /// Whether the device, its link or its address is missing, which may end by itself. Other
    /// errors need a change of the host or of the options.
    pub(crate) const fn is_absence(&self) -> bool {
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
        )
    }
}
