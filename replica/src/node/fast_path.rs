//! The fast paths, on which an iteration does the urgent part of its work first.
//!
//! A commit takes three iterations: the leader sends a record, a follower votes, and the leader
//! replies. In a full iteration, each of those would wait while the replica polls the transport,
//! reads every ring and checks its timers. A fast path only handles whatever triggered the
//! iteration, and polls the transport afterwards, while the write is already in flight.
//!
//! | iteration | [`Path`] | reads | then |
//! | --- | --- | --- | --- |
//! | the leader proposes for its front end | `Proposals` | nothing | sends, applies, polls |
//! | the leader proposes for another thread | `Input` | the requests | sends, applies, polls |
//! | a follower votes | `Input` | the ring that has data | sends, applies, polls |
//! | the leader replies | `Replies` | the row that has changed | applies, sends, polls |
//! | any other | `Full` | polls, and reads everything | runs the timers, sends, applies |
//!
//! If replies are waiting for the front end, [`crate::Node::hand_over_replies`] may leave the steps
//! after "applies" to the next iteration.
//!
//! This is safe because, to the protocol, input that we leave for the next iteration is just a
//! message that arrives a little later. Timers are different, because they must not expire while
//! heartbeats are waiting to be read. An iteration therefore takes the full path if a timer
//! is due.

use crate::links::Scope;
use crate::node::parts::Running;

/// The order in which an iteration runs its steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Path {
    /// All input and the timers come first.
    Full,
    /// The front end's new proposals go out before any input is read.
    Proposals,
    /// Only the records, rows and requests that [`crate::Node::has_work`] has found are read.
    Input,
    /// Like `Input`, but that input has committed everything that this leader proposed. Sending is
    /// then only housekeeping, so it waits for [`crate::Node::end_turn`] and the replies go first.
    Replies,
}

impl Running<'_> {
    /// Starts an iteration on the path `wanted`. Returns the path that it really takes, which is
    /// `Full` if the fast path is not safe or finds nothing to do.
    #[inline]
    pub(crate) fn enter(&mut self, wanted: Path) -> Path {
        if wanted == Path::Full {
            return Path::Full;
        }
        let now = self.parts.env.now();
        let is_timer_due = now >= self.core.poll_timeout() || self.parts.are_checks_due();
        // Events begin and end the epochs in which rings and rows are valid, so they come first.
        if is_timer_due || self.parts.links.has_polled_events() {
            return Path::Full;
        }

        self.parts.links.postpone_poll();
        self.core.update_time(now);
        if wanted == Path::Proposals {
            return Path::Proposals;
        }
        let has_input = self.take_input(Scope::Found);
        if has_input || self.parts.env.shared.has_requests() { Path::Input } else { Path::Full }
    }

    /// Whether this leader has just committed everything that it proposed, and no peer or request
    /// is waiting for it.
    #[inline]
    pub(crate) fn has_only_replies_left(&self) -> bool {
        self.core.is_leader()
            && self.parts.inbox.len() == 0
            && self.core.applied_slot() < self.core.commit_slot()
            && self.core.commit_slot() == self.core.last_slot()
            && !self.core.has_due_rows()
            && !self.core.has_rare_effects()
    }
}
