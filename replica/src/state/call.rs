//! [`Call`], which describes what a slot has made the state machine do.

use quorate_consensus::session::{Ended, SessionInfo};

/// A call to one of the [`StateMachine`](crate::StateMachine) methods that may change the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Call<'a> {
    /// `apply`. A command that is in the log several times is only applied once.
    #[non_exhaustive]
    Command {
        /// Its number among the client commands in its slot, starting at 1, as in
        /// [`Target::Before`](crate::Target::Before) and `quorate log inspect`.
        number: u32,
        /// The command, or what the leader has [resolved](crate::ExecutionHooks::resolve) it to.
        command: &'a [u8],
        /// Its reply.
        reply: &'a [u8],
    },
    /// `advance`, which runs the timers. It begins each batch in which the time has changed.
    Advance,
    /// `session_opened`.
    SessionOpened(&'a SessionInfo),
    /// `session_ended`.
    SessionEnded(&'a SessionInfo, Ended),
    /// `end_batch`.
    EndBatch,
    /// `enter_new_cluster`.
    EnterNewCluster,
    /// `set_time_back`.
    SetTimeBack {
        /// Its argument.
        by_ms: u64,
    },
}
