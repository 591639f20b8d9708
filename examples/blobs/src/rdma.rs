//! Moves a blob between two hosts with `ibverbs`. Quorate plays no part in this.
//!
//! Each transfer is one SEND on a new queue pair, which the hosts set up over a TCP connection.

use crate::message;
use anyhow::{Context as _, Result, bail, ensure};
use ibverbs::{CompletionQueue, Context, MemoryRegion, ProtectionDomain, QueuePair};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

/// How long one step of a transfer may take.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The NIC resends a packet after 4.096 µs × 2^18, about 1 s. The crate's default of 66 µs is too
/// short for a software device.
const RESEND_EXPONENT: u8 = 18;

/// `IBV_GID_TYPE_ROCE_V2`, which the crate doesn't export.
const ROCE_V2: ibverbs::ibv_gid_type = 2;

/// A pinned buffer for one transfer at a time.
pub struct Buffer {
    context: &'static Context,
    domain: &'static ProtectionDomain<'static>,
    gid_index: u32,
    memory: MemoryRegion<u8>,
}

/// The receiver has posted its buffer, or the sender's SEND has completed.
#[derive(serde::Serialize, serde::Deserialize)]
struct Proceed;

impl Buffer {
    /// Pins `bytes` on the RoCE device that has `address`, which is also the one that Quorate uses.
    /// The device stays open until the process exits.
    pub fn pin(address: Ipv4Addr, bytes: usize) -> Result<Self> {
        let (context, gid_index) = open_device(address)?;
        let context: &Context = Box::leak(Box::new(context));
        let domain: &ProtectionDomain = Box::leak(Box::new(context.alloc_pd()?));
        let memory = domain.allocate(bytes).context("cannot pin a buffer; check `ulimit -l`")?;
        Ok(Self { context, domain, gid_index, memory })
    }

    pub fn capacity(&self) -> usize {
        self.memory.len()
    }

    pub fn send(&mut self, peer: &TcpStream, blob: &[u8]) -> Result<()> {
        let space = self.memory.get_mut(..blob.len()).context("the blob exceeds the buffer")?;
        space.copy_from_slice(blob);

        let completions = self.context.create_cq(1, 0)?;
        let mut pair = self.connect(peer, &completions)?;
        let Proceed = message::read(peer)?;
        // SAFETY: The buffer must not change while the NIC uses it. We borrow it exclusively until
        // we return, which destroys the queue pair.
        unsafe { pair.post_send(&mut self.memory, ..blob.len(), 0) }?;
        wait(&completions)?;
        message::write(peer, &Proceed)
    }

    pub fn receive(&mut self, peer: &TcpStream) -> Result<&[u8]> {
        let completions = self.context.create_cq(1, 0)?;
        let mut pair = self.connect(peer, &completions)?;
        // SAFETY: The buffer must not be accessed while the NIC uses it. We only read it after the
        // completion, and an early return destroys the queue pair.
        unsafe { pair.post_receive(&mut self.memory, .., 0) }?;
        message::write(peer, &Proceed)?;
        // The queue pair must exist until the sender has our NIC's acknowledgement.
        let Proceed = message::read(peer)?;
        let length = wait(&completions)?.len();
        Ok(&self.memory[..length])
    }

    fn connect<'a>(
        &self,
        peer: &TcpStream,
        completions: &'a CompletionQueue,
    ) -> Result<QueuePair<'a>> {
        let pair = self
            .domain
            .create_qp(completions, completions, ibverbs::ibv_qp_type::IBV_QPT_RC)
            .set_gid_index(self.gid_index)
            .set_timeout(RESEND_EXPONENT)
            .build()?;
        message::write(peer, &pair.endpoint())?;
        Ok(pair.handshake(message::read(peer)?)?)
    }
}

/// Opens the device that has `address`, and returns the address's index in its GID table.
fn open_device(address: Ipv4Addr) -> Result<(Context, u32)> {
    let is_ours = |entry: &&ibverbs::GidEntry| {
        let gid =
            u128::from(entry.gid.subnet_prefix()) << 64 | u128::from(entry.gid.interface_id());
        entry.gid_type == ROCE_V2 && gid == address.to_ipv6_mapped().to_bits()
    };
    for device in &ibverbs::devices().context("cannot list the RDMA devices")? {
        // Opening fails if the device's port is down.
        let Ok(context) = device.open() else { continue };
        if let Some(index) = context.gid_table().iter().find(is_ours).map(|it| it.gid_index) {
            return Ok((context, index));
        }
    }
    bail!("no active RoCE device has the address {address}")
}

/// Polls for one completion, because the crate cannot block on a completion queue.
fn wait(completions: &CompletionQueue) -> Result<ibverbs::ibv_wc> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let [completion] = *completions.poll(&mut [ibverbs::ibv_wc::default()])? {
            if let Some((status, _)) = completion.error() {
                bail!("the transfer failed with completion status {status}");
            }
            return Ok(completion);
        }
        ensure!(Instant::now() < deadline, "the transfer timed out");
        std::thread::sleep(Duration::from_millis(1));
    }
}
