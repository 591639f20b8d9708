//! Status and diagnostics of the network.

use super::{Net, channel_index, channel_of};
use quorate_transport::{Channel, LinkStatus};

impl Net {
    /// Channel status as `node` has detected it.
    #[must_use]
    pub(crate) fn status(&self, node: usize, peer: usize) -> LinkStatus {
        let channels = &self.channels[node.min(peer) * self.nodes() + node.max(peer)];
        let up = |channel: Channel| {
            channels[channel_index(channel)].believed[usize::from(node > peer)].is_some()
        };
        let queued = channels.iter().map(|it| it.directions[usize::from(node > peer)].bytes);
        LinkStatus {
            queued_bytes: queued.sum(),
            control_up: up(Channel::Control),
            data_up: up(Channel::Data),
            transport: "simulated",
            ..LinkStatus::default()
        }
    }

    /// Whether both channels between `a` and `b` work, and both ends know that.
    pub(crate) fn is_connected(&self, a: usize, b: usize) -> bool {
        let channels = &self.channels[a.min(b) * self.nodes() + a.max(b)];
        channels.iter().all(|channel| channel.up && channel.believed == [Some(channel.epoch); 2])
    }

    /// State of every channel, for the trace of a failed run.
    #[must_use]
    pub(crate) fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, channels) in self.channels.iter().enumerate() {
            let a = index / self.nodes();
            let b = index % self.nodes();
            if a >= b {
                continue;
            }
            for (channel, state) in channels.iter().enumerate() {
                let waiting = state.directions.each_ref().map(|direction| {
                    let first = direction.queue.front().map(|queued| queued.arrival);
                    (direction.posted, direction.queue.len(), first, direction.landing.is_some())
                });
                lines.push(format!(
                    "{}-{} {:?}: up {}, epoch {}, believed {:?}, blocked {}/{}, \
                     (posted, queued, first, landing) {waiting:?}",
                    a + 1,
                    b + 1,
                    channel_of(channel),
                    state.up,
                    state.epoch,
                    state.believed,
                    self.is_blocked(a, b),
                    self.is_blocked(b, a),
                ));
            }
        }
        lines
    }

    /// Largest number of bytes queued in one direction of a channel.
    #[must_use]
    pub(crate) fn queued_bytes(&self) -> usize {
        let channels = self.channels.iter().flatten();
        let directions = channels.flat_map(|channel| &channel.directions);
        directions.map(|direction| direction.bytes).max().unwrap_or(0)
    }
}
