//! The transport's counters.

/// Counters since the transport was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Statistics {
    /// Chains of requests posted. Each costs one doorbell.
    pub doorbells: u64,
    /// Write requests posted.
    pub writes: u64,
    /// Write requests with inline data.
    pub inline_writes: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Bytes copied into registered memory before they were written.
    pub staged_bytes: u64,
    /// Wake-ups sent to blocked peers.
    pub wakeups: u64,
    /// Liveness checks of idle peers, each of which is one RDMA read.
    pub pulse_reads: u64,
    /// Completions polled.
    pub completions: u64,
    /// Data channels that came up over RDMA.
    pub rdma_channels: u64,
    /// RDMA connections that could not be set up, or that failed because of the network.
    pub rdma_failures: u64,
    /// Data channels that came up over TCP instead.
    pub tcp_channels: u64,
}
