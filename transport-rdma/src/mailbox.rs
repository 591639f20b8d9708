//! The layout of a mailbox, a small piece of memory that each end exposes for its peer to read and
//! write directly.

/// The peer writes its [`crate::wakeup::WakeUps::state`] here.
pub(crate) const STATE: usize = 0;
/// The target of the peer's wake-ups. The content is ignored.
pub(crate) const WAKEUP: usize = 8;
/// Our pulse: the number of iterations of our event loop. The peer reads it.
pub(crate) const PULSE: usize = 16;
/// The peer's pulse, as we last read it.
pub(crate) const PEER_PULSE: usize = 24;
/// Our own state. On devices that cannot send it inline, it is sent from here.
pub(crate) const OWN_STATE: usize = 32;
/// The target of the peer's probe.
pub(crate) const PROBE: usize = 64;
/// The probe is longer than a packet on any path, so it fails if the path drops full-size packets.
pub(crate) const PROBE_BYTES: usize = 8192;
/// Our own probe is sent from here.
pub(crate) const PATTERN: usize = PROBE + PROBE_BYTES;
/// What our probe has left in the peer's mailbox, as we last read it.
pub(crate) const READ_BACK: usize = PATTERN + PROBE_BYTES;
/// Size of a mailbox.
pub(crate) const BYTES: usize = READ_BACK + PROBE_BYTES;
