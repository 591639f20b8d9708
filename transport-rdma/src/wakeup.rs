//! Wake-ups between the two ends of a connection.
//!
//! A one-sided write does not wake the peer's processor. A peer that may be blocked in `park` is
//! woken by a write with immediate: the last write of a chain, or a short one of its own when no
//! other write is due. With iWARP a send follows the writes instead.
//!
//! Each end writes its state into the peer's mailbox: whether it may block, and the number of
//! wake-ups that it has received. It checks its regions once more after that write has completed,
//! and only then blocks. While the peer may block, this end adds a wake-up to every chain, sends
//! one for earlier writes, and reads the peer's state after every completion. Therefore no write is
//! missed: either the peer's last check finds it, or the peer's state was here before the write
//! completed.
//!
//! A write that carries a wake-up cannot be missed, and needs no completion. If it has one, as
//! the end of a chain, that does not interrupt its sender: see `Link::arm`.
//!
//! An end that does not block needs no completions for this. It reads the peer's state in every
//! poll. Before it blocks it posts its own state, which is signaled and completes after its writes.
//!
//! A peer with a wake-up in flight does not stay blocked, so that the wake-ups in flight never
//! exceed the receives that the peer has posted for them.

/// Maximum number of wake-ups in flight, and the number of receives posted for them.
pub const WAKEUPS_MAX: u32 = 64;
/// Number of received wake-ups after which the peer is sent the new total.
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

/// The bit of a state that is set while its end may block. The low 32 bits are the wake-ups
/// received.
const MAY_BLOCK: u64 = 1 << 63;

/// The wake-ups of one connection, in both directions.
#[derive(Debug, Default)]
pub(crate) struct WakeUps {
    /// Whether this end may block.
    may_block: bool,
    received: u32,
    /// The value of `received` that the peer was last sent.
    acknowledged: u32,
    state_due: bool,
    sent: u32,
    unannounced_writes: bool,
}

impl WakeUps {
    /// The state of this end, for the peer's mailbox.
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

    /// Makes the state due, although it is unchanged.
    pub(crate) const fn repeat_state(&mut self) {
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
