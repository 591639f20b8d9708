//! [`Report`], the document that `quorate status` and `quorate top` read.

use crate::status::{Status, Verdict};
use serde::{Deserialize, Serialize};
use std::ops::Deref;

/// A replica's status, together with the service that it is a part of. It dereferences to the
/// [`Status`], and its JSON form has the status's keys at the top level.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The replica's status.
    #[serde(flatten)]
    pub status: Status,
    /// The service's version, data and clients.
    #[serde(default)]
    pub server: ServiceInfo,
    /// Only [`crate::Handle::health`] sets this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Verdict>,
}

impl Deref for Report {
    type Target = Status;

    fn deref(&self) -> &Status {
        &self.status
    }
}

impl From<Status> for Report {
    fn from(status: Status) -> Self {
        Self { status, server: ServiceInfo::default(), verdict: None }
    }
}

impl From<Report> for Status {
    fn from(report: Report) -> Self {
        report.status
    }
}

/// The service around a replica. Fill in your share with [`crate::Handle::describe_service`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceInfo {
    /// The name of the service. The default is `service` in the configuration file, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The version of the program. The default is the version of this library.
    pub version: String,
    /// The absolute path of the replica's data directory; empty if its log is in memory.
    pub directory: String,
    /// The number of keys, if the service is a key-value store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// The size of the service's data, if it knows that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_bytes: Option<u64>,
    /// The limit on `data_bytes`; 0 or `None` if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_bytes_max: Option<u64>,
    /// The resident memory of the whole process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident_bytes: Option<u64>,
    /// Open client connections. Add to this and to `traffic`, because there may be several ports.
    pub clients: u64,
    /// Exported as the `quorate_client_*` metrics.
    #[serde(skip)]
    pub traffic: ClientTraffic,
}

/// Counters for a service's client ports, since startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ClientTraffic {
    /// Accepted connections.
    pub accepted: u64,
    /// Connections that were rejected because of a limit.
    pub rejected: u64,
    /// Connections that failed their handshake.
    pub failed_handshakes: u64,
    /// Failed logins.
    pub failed_logins: u64,
    /// Requests received.
    pub commands: u64,
    /// Error replies.
    pub errors: u64,
}
