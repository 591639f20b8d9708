//! Queues events at an endpoint until its replica polls for them.

use super::{Net, NetEvent, Node, channel_of, id};
use quorate_transport::Event;

/// Event limit of an endpoint that is not polled. Further events stay in the network.
const INBOX_MAX: usize = 4096;

impl Net {
    pub(super) fn notify(&mut self, node: usize, event: Event) {
        self.endpoints[node].inbox.push(event);
        self.wakes.push(node);
    }

    pub(super) fn is_inbox_full(&self, node: usize) -> bool {
        self.endpoints[node].inbox.len() >= INBOX_MAX
    }

    /// Moves the events of `node` to `events`.
    pub(crate) fn take_inbox(&mut self, node: usize, events: &mut Vec<Event>) {
        let was_full = self.is_inbox_full(node);
        events.append(&mut self.endpoints[node].inbox);
        if !was_full {
            return;
        }

        // Deliver what was held back in the network now. We cannot rely on a later operation to
        // trigger this, because a full queue accepts none.
        let to = node as Node;
        for from in (0..self.nodes() as Node).filter(|from| *from != to) {
            for channel in 0..2 {
                self.due.push((self.now, NetEvent::Arrive { from, to, channel }));
            }
        }
    }

    /// Whether `node` has yet to poll the event that its `channel` to `to` has failed.
    pub(super) fn has_unpolled_failure(&self, node: usize, to: usize, channel: usize) -> bool {
        let wanted = (id(to), channel_of(channel));
        self.endpoints[node].inbox.iter().any(|event| {
            matches!(event, Event::LinkDown { peer, channel, .. } if (*peer, *channel) == wanted)
        })
    }

    /// Whether events wait for `node`.
    pub(crate) fn has_events(&self, node: usize) -> bool {
        !self.endpoints[node].inbox.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::{Random, Stream};
    use crate::shape::Shape;
    use bytes::Bytes;

    /// Runs the network until nothing more is scheduled.
    fn settle(net: &mut Net) {
        while let Some(next) = (0..net.due.len()).min_by_key(|index| net.due[*index].0) {
            let (at, event) = net.due.remove(next);
            net.now = net.now.max(at);
            net.on_event(event);
        }
    }

    /// A real transport only reconnects in `poll`, so its owner knows the epoch of each operation.
    #[test]
    fn new_epoch_waits_for_a_poll() {
        let mut net = Net::new(2, Shape::draw(1).net, Random::split(1, Stream::Network));
        net.calm();
        net.start(0, &[1]);
        net.start(1, &[0]);
        settle(&mut net);
        net.fail(0, 1, 0);
        settle(&mut net);

        let is_delivered = |net: &mut Net| {
            net.post_message(0, 1, Bytes::from_static(b"message")).unwrap();
            settle(net);
            let mut events = Vec::new();
            net.take_inbox(1, &mut events);
            events.iter().any(|event| matches!(event, Event::Control { .. }))
        };
        assert!(!is_delivered(&mut net));
        net.take_inbox(0, &mut Vec::new());
        assert!(is_delivered(&mut net));
    }

    #[test]
    fn messages_behind_a_full_inbox_arrive_after_the_next_poll() {
        let mut net = Net::new(2, Shape::draw(1).net, Random::split(1, Stream::Network));
        net.calm();
        net.start(0, &[1]);
        net.start(1, &[0]);
        settle(&mut net);
        net.take_inbox(1, &mut Vec::new());

        let mut sent = 0;
        while net.post_message(0, 1, Bytes::from_static(b"message")).is_ok() {
            sent += 1;
            settle(&mut net);
        }
        assert!(sent > INBOX_MAX);

        let mut events = Vec::new();
        net.take_inbox(1, &mut events);
        settle(&mut net);
        net.take_inbox(1, &mut events);
        assert_eq!(events.len(), sent);
    }
}
