//! The event loop step that keeps replicated time close to the voters' clocks.

use crate::node::parts::{Parts, Running};
use std::sync::atomic::Ordering;

impl Running<'_> {
    /// Adjusts replicated time based on the newest applied timestamp and the voters' wall clocks.
    #[cold]
    #[inline(never)]
    pub(crate) fn adjust_time(&mut self) {
        let Parts { links, env, application, time, .. } = self.parts;
        links.compare_clocks(env.now());
        let offset = |node| {
            let is_own = node == env.options.internal.node;
            if is_own { Some(env.clock.offset()) } else { links.clock_offset(node) }
        };
        let voters = self.core.configurations().latest().voters.iter();
        let clocks = voters.map(|member| offset(member.node));
        time.follow_reset(application.summary().set_back_ms);
        time.adjust(env.now(), application.summary().time_ms, clocks);

        let stamp_ms = time.at(env.now());
        env.shared.stamp_ms.store(stamp_ms, Ordering::Relaxed);
        let earlier_ms = application.summary().set_back_ms + env.now().0 / 1_000_000;
        env.shared.time_at_start_ms.store(stamp_ms.saturating_sub(earlier_ms), Ordering::Relaxed);
    }
}
