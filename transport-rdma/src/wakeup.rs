//! How one end of a connection wakes up the other.
//!
//! A one-sided write does not wake the peer's CPU. If the peer may be blocked in `park`, we wake it
//! with a write with immediate. Normally that is the last write of a chain (a list of requests that
//! are posted together), but if there is nothing else to write, we send a short write just for this
//! purpose. On iWARP, we follow the writes with a send instead.
//!
//! Each end writes its state into the peer's mailbox, a small piece of memory that the peer exposes
//! for this purpose. The state says whether it may block and how many wake-ups it has received.
//! Before an end blocks, it waits for that write to complete and then checks its regions once more.
//! While the peer may block, we add a wake-up to every chain, send one for any earlier writes, and
//! read the peer's state after every completion. No write can be missed this way: either the peer's
//! final check finds it, or the peer's state had reached us before the write completed.
//!
//! A write that includes a wake-up cannot be missed, so it needs no completion. The last write of a
//! chain gets a completion anyway, but in this case it does not wake the sender (see `Link::arm`).
//!
//! An end that doesn't block needs no completions for any of this, because it reads the peer's
//! state on every poll. Before it does block, it posts its own state, which is signaled and
//! completes after its writes.
//!
//! Each wake-up consumes one of the peer's posted receives. We never need more wake-ups in flight
//! than there are receives, because a single one is enough to unblock the peer.

/// Maximum number of wake-ups in flight, and the number of receives posted for them.
pub const WAKEUPS_MAX: u32 = 64;
/// After receiving this many wake-ups, we send the peer the new total.
const ACKNOWLEDGE_AFTER: u32 = WAKEUPS_MAX / 4;
/// Immediate data of a wake-up.
pub(crate) const WAKEUP_IMMEDIATE: u32 = 0;
/// Immediate data of a probe, which does not count as a wake-up.
pub(crate) const PROBE_IMMEDIATE: u32 = u32::MAX;
/// The length of a probe's send on iWARP. A wake-up has 8 bytes.
pub(crate) const PROBE_SEND_BYTES: usize = 4;

/// Whether a receive holds the peer's probe instead of a wake-up.
pub(crate) fn is_probe(received: &quorate_ffi::verbs::Completion) -> bool {
    received
        .immediate
        .map_or(received.length as usize == PROBE_SEND_BYTES, |it| it == PROBE_IMMEDIATE)
}

/// The state bit that is set while an end may block. The low 32 bits count the wake-ups it has
/// received.
const MAY_BLOCK: u64 = 1 << 63;

/// The wake-ups of one connection, in both directions.
#[derive(Debug, Default)]
pub(crate) struct WakeUps {
    /// Whether this end may block.
    may_block: bool,
    received: u32,
    /// The value of `received` that we last sent to the peer.
    acknowledged: u32,
    state_due: bool,
    sent: u32,
    unannounced_writes: bool,
}

impl WakeUps {
    /// Our state, encoded for the peer's mailbox.
    pub(crate) fn state(&self) -> u64 {
        u64::from(self.received) | if self.may_block { MAY_BLOCK } else { 0 }
    }

    /// Whether the state in the peer's mailbox must be updated.
    pub(crate) const fn state_due(&self) -> bool {
        self.state_due
    }

    pub(crate) const fn may_block(&self) -> bool {
        self.may_block
    }

    /// Whether the peer may be blocked and has a receive for another wake-up.
    pub(crate) const fn peer_accepts(&self, peer_state: u64) -> bool {
        let in_flight = self.sent.wrapping_sub(peer_state as u32);
        peer_state & MAY_BLOCK != 0 && in_flight < WAKEUPS_MAX
    }

    /// Whether writes were posted after the last wake-up.
    pub(crate) const fn unannounced_writes(&self) -> bool {
        self.unannounced_writes
    }

    pub(crate) fn set_may_block(&mut self, may_block: bool) {
        self.state_due |= self.may_block != may_block;
        self.may_block = may_block;
    }

    /// Forces the state to be sent again, even though it has not changed.
    pub(crate) const fn resend_state(&mut self) {
        self.state_due = true;
    }

    pub(crate) fn on_received(&mut self) {
        self.received = self.received.wrapping_add(1);
        self.state_due |= self.received.wrapping_sub(self.acknowledged) >= ACKNOWLEDGE_AFTER;
    }

    pub(crate) const fn on_write_posted(&mut self) {
        self.unannounced_writes = true;
    }

    pub(crate) const fn on_wakeup_posted(&mut self) {
        self.sent = self.sent.wrapping_add(1);
        self.unannounced_writes = false;
    }

    pub(crate) const fn on_state_posted(&mut self) {
        self.state_due = false;
        self.acknowledged = self.received;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mailbox_and_its_state_have_the_recorded_format() {
        use crate::mailbox::{PROBE, PROBE_BYTES, PULSE, STATE, WAKEUP};
        let layout = [STATE, WAKEUP, PULSE, PROBE, PROBE_BYTES].map(|bytes| bytes as u64);
        let numbers = [WAKEUPS_MAX, WAKEUP_IMMEDIATE, PROBE_IMMEDIATE].map(u64::from);
        let state = WakeUps { may_block: true, received: 3, ..WakeUps::default() }.state();
        let words = layout.into_iter().chain(numbers).chain([state]);
        quorate_support::assert_recorded("rdma-mailbox.hex", words.map(u64::to_le_bytes));
    }
}
