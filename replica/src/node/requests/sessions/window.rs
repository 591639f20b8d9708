//! The flow control window for a session's commands.

use quorate_consensus::Nanos;
use quorate_consensus::flow::FlowWindow;

/// Maximum size of the commands in flight.
const BYTES_MAX: usize = 32 << 20;
/// A fixed cost added to each command's length, since a short command may take as long as a long
/// one.
const COMMAND_OVERHEAD_BYTES: usize = 1 << 10;

/// Creates a flow control window for client commands. It only admits as much as can be answered
/// within a round trip plus a fifth of the request timeout, so that an overloaded cluster does not
/// work for callers that have already given up.
pub(crate) fn command_window(request_timeout: Nanos) -> FlowWindow {
    let bytes = 16 * COMMAND_OVERHEAD_BYTES..=BYTES_MAX;
    FlowWindow::new(64 * COMMAND_OVERHEAD_BYTES, bytes, Nanos(request_timeout.0 / 5))
}

/// How much of such a window `count` commands with a total of `length` bytes use.
pub(crate) fn window_bytes(count: u32, length: usize) -> usize {
    length + count as usize * COMMAND_OVERHEAD_BYTES
}
