//! TLS for client connections and between replicas, based on rustls.
//!
//! [`Certificates`] holds a replica's certificates. The `client` module is used by the CLI's
//! administrative commands.

mod certificates;
pub mod client;
mod error;
mod handshake;
mod validity;

pub use certificates::{CertificateFiles, Certificates, Port};
pub use error::TlsError;
pub use validity::Validity;

pub use quorate::tls::pem::provider;
