//! An open RDMA device, together with the port and address that we use on it.

use crate::chain::PIECES_MAX;
use crate::link::SEND_DEPTH;
use crate::proof::FenceProof;
use crate::setup::probe::Shapes;
use crate::setup::selection;
use crate::wakeup::WAKEUPS_MAX;
use quorate_ffi::verbs::{
    CompletionChannel, CompletionQueue, ConnectOptions, Device, Library, Listener, NewQueuePair,
    ProtectionDomain, QueueDepths, VerbsError,
};
use std::net::IpAddr;
use std::slice;
use std::time::Duration;

/// The default timeout for a request. When it expires, the connection epoch ends and the channel
/// falls back to TCP.
///
/// If the last packet of a burst is lost, only the device's timer triggers a retransmission, and
/// NVIDIA NICs keep that timer above 250 ms. This timeout allows for three such retransmissions. We
/// can't rely on the device to give up, because its own retries take longer, and on some devices
/// they never stop.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a step of connection setup that waits for the CPU or the driver of either host.
///
/// Such steps pin megabytes of memory and start threads, which takes seconds on a busy or emulated
/// host. A broken network doesn't have to wait for this, because it fails a step that has the
/// [network timeout](AdapterOptions::network_timeout).
pub(crate) const HOST_TIMEOUT: Duration = Duration::from_secs(10);

/// The device's acknowledgment timeout at the default stall timeout: 4.096 µs × 2^14 = 67 ms. It
/// doubles whenever the stall timeout does, so that the device keeps retrying for at least half of
/// the stall timeout.
const TIMEOUT: u8 = 14;
/// Maximum acknowledgment timeout (IBTA volume 1, section 11.2.4.2: five bits).
const TIMEOUT_MAX: u8 = 31;
/// Retransmissions before the device gives up. Seven means forever on some devices.
const RETRIES: u8 = 6;
/// The inline sizes that we try until the device accepts one, since no device attribute reports the
/// limit. Most drivers grant only what we ask for, so the list includes their exact limits: 216,
/// 101 and 48 for irdma, 208 and 96 for bnxt_re, 96 for erdma and 80 for siw. A vote needs 96
/// bytes.
const INLINE_BYTES: [u32; 12] = [512, 256, 216, 208, 128, 101, 96, 80, 64, 48, 32, 0];
/// Extra completion queue entries, in addition to one for each request in flight.
const SPARE_COMPLETIONS: u32 = 8;

/// Which RDMA device, port and address to use, and how. Fields left as `None` are chosen
/// automatically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AdapterOptions {
    /// The name of the only device to use, or several names separated by commas. By default, each
    /// peer gets a device on its subnet, and another one if that fails.
    pub device: Option<String>,
    /// The port number on the device, starting at 1. Defaults to any active port.
    pub port: Option<u8>,
    /// The local IP address for all connections, which also selects the device. It is ignored while
    /// no device has it.
    pub address: Option<IpAddr>,
    /// The address to use if others are no better.
    #[doc(hidden)]
    pub preferred_address: Option<IpAddr>,
    /// How long a request may go unanswered before the connection epoch ends. Defaults to 1 s.
    pub stall: Option<Duration>,
    /// The packets' traffic class: the DSCP followed by 2 ECN bits. Defaults to the host's setting.
    pub traffic_class: Option<u8>,
    /// Size in bytes of the pinned memory in which the leader builds its batches, so that the NIC
    /// can send them without a copy. While it is full, each batch is copied once instead, which
    /// shows up in `LinkStatus::staged_bytes`.
    ///
    /// Defaults to 32 MiB, which is only pinned if the locked memory limit leaves plenty of room
    /// for the connections. If you set a size and it cannot be pinned, the replica does not start.
    pub buffer_pool_bytes: Option<usize>,
    /// Forbids the fallback to TCP. Defaults to `false`.
    ///
    /// The replica then doesn't start unless a device has an active port with an IP
    /// address. A link to a peer stays down for as long as RDMA doesn't work, whatever the peer's
    /// setting is, and `LinkStatus::last_error` says why. TCP is still needed for connection setup.
    /// Remote clients are not affected.
    pub required: bool,
    /// Whether the device must pass the fence test before it is used.
    #[doc(hidden)]
    pub fence_proof: FenceProof,
}

impl AdapterOptions {
    pub(crate) fn stall_timeout(&self) -> Duration {
        self.stall.unwrap_or(STALL_TIMEOUT)
    }

    /// How long a packet of connection setup may take to arrive once it has been sent. This follows
    /// the stall timeout, but is capped because the fallback to TCP has to wait for it.
    pub(crate) fn network_timeout(&self) -> Duration {
        self.stall_timeout().clamp(STALL_TIMEOUT, 4 * STALL_TIMEOUT) * 3 / 2
    }

    /// The retry policy and traffic class for data channels.
    pub(crate) fn connect_options(&self) -> ConnectOptions {
        ConnectOptions { receiver_retries: RETRIES, ..self.stream_options() }
    }

    /// The retry policy and traffic class for streams. Streams can't count on credits for their
    /// receives, so a request that finds no receive posted is retried indefinitely.
    pub(crate) fn stream_options(&self) -> ConnectOptions {
        ConnectOptions {
            timeout: self.timeout(),
            retries: RETRIES,
            traffic_class: self.traffic_class,
            ..ConnectOptions::default()
        }
    }

    fn timeout(&self) -> u8 {
        let stalls = self.stall_timeout().as_millis().div_ceil(STALL_TIMEOUT.as_millis()).max(1);
        let doublings = stalls.next_power_of_two().trailing_zeros() as u8;
        TIMEOUT.saturating_add(doublings).min(TIMEOUT_MAX)
    }
}

/// An open device with the resources that all connections share.
#[derive(Debug)]
pub struct Adapter {
    library: Library,
    device: Device,
    domain: ProtectionDomain,
    channel: CompletionChannel,
    options: AdapterOptions,
}

impl Adapter {
    /// Opens the best device that `options` allow.
    ///
    /// # Errors
    /// Returns a [`VerbsError`] if there is no device or it cannot be opened. A port that is down
    /// is not an error, because channels use TCP until it comes up.
    pub fn open(library: &Library, options: &AdapterOptions) -> Result<Self, VerbsError> {
        let name = match options.device.clone().filter(|names| !names.contains(',')) {
            Some(name) => name,
            None => match selection::list(library, options, &[]) {
                Ok(mut addresses) => addresses.swap_remove(0).device,
                Err(
                    VerbsError::PortDown { device, .. }
                    | VerbsError::NoAddress { device }
                    | VerbsError::NoGuid { device },
                ) => device,
                Err(error) => return Err(error),
            },
        };
        let device = library.open(name.trim())?;
        let domain = device.protection_domain()?;
        let channel = device.channel()?;
        Ok(Self {
            library: library.clone(),
            options: AdapterOptions { device: Some(device.name().to_owned()), ..options.clone() },
            device,
            domain,
            channel,
        })
    }

    /// The options, with the name of the selected device.
    pub(crate) const fn options(&self) -> &AdapterOptions {
        &self.options
    }

    pub(crate) const fn library(&self) -> &Library {
        &self.library
    }

    /// The open device.
    #[must_use]
    pub const fn device(&self) -> &Device {
        &self.device
    }

    /// The protection domain of all memory regions and queue pairs.
    #[must_use]
    pub const fn domain(&self) -> &ProtectionDomain {
        &self.domain
    }

    /// The completion channel of all completion queues.
    #[must_use]
    pub const fn channel(&self) -> &CompletionChannel {
        &self.channel
    }

    /// Creates a queue pair and its completion queue for a new connection, sized to fit the
    /// device's limits.
    ///
    /// # Errors
    /// [`VerbsError::Unsupported`] or [`VerbsError::Create`].
    pub fn queue_pair(&self) -> Result<(NewQueuePair, CompletionQueue), VerbsError> {
        self.queue_pair_for(Shapes::ALL)
    }

    pub(crate) fn queue_pair_for(
        &self,
        shapes: Shapes,
    ) -> Result<(NewQueuePair, CompletionQueue), VerbsError> {
        let limits = self.device.limits()?;
        let receives = WAKEUPS_MAX;
        let completions = limits.completions.saturating_sub(receives + SPARE_COMPLETIONS);
        let sends = SEND_DEPTH.min(limits.queue_depth).min(completions);
        let pieces = if shapes.gathered { (PIECES_MAX as u32).min(limits.pieces) } else { 1 };

        let depth = sends + receives + SPARE_COMPLETIONS;
        let queue = self.device.completion_queue(depth, Some(&self.channel))?;
        let inline_sizes = if shapes.inline { &INLINE_BYTES } else { &[0][..] };
        // A device may not support all of its maximums at the same time, so try smaller sizes too.
        let sizes = [(sends, pieces), (sends, 1), (sends.min(receives), 1)];
        let mut attempts = sizes
            .into_iter()
            .flat_map(|(sends, pieces)| {
                inline_sizes.iter().map(move |&inline_bytes| QueueDepths {
                    sends,
                    receives,
                    pieces,
                    inline_bytes,
                })
            })
            .map(|depths| self.domain.queue_pair(&queue, depths));
        let first = attempts.next().expect("the list of inline sizes is not empty");
        let created = first.or_else(|error| attempts.find_map(Result::ok).ok_or(error));
        Ok((created?, queue))
    }

    /// Listens on a free port at one of the device's addresses. The address is looked up again on
    /// every call, and the call can block.
    ///
    /// # Errors
    /// [`VerbsError::PortDown`] or [`VerbsError::NoAddress`].
    pub fn listen(&self) -> Result<Listener, VerbsError> {
        let addresses =
            selection::list(&self.library, &self.options, slice::from_ref(&self.device))?;
        self.library.listen((addresses[0].ip, 0).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_acknowledgment_timeout_follows_the_stall_timeout() {
        let timeout = |stall: Option<u64>| {
            let stall = stall.map(Duration::from_millis);
            AdapterOptions { stall, ..AdapterOptions::default() }.timeout()
        };
        assert_eq!((timeout(None), timeout(Some(1000)), timeout(Some(50))), (14, 14, 14));
        assert_eq!((timeout(Some(1001)), timeout(Some(4000)), timeout(Some(5000))), (15, 16, 17));
        assert_eq!(timeout(Some(u64::MAX)), TIMEOUT_MAX);
    }
}
