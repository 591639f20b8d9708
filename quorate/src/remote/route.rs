//! [`Route`] knows a client's replicas, and chooses the one to connect to.

use super::options::{ClientOptions, Prefer};
use super::wire::Cluster;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::Reason;

/// Delay before starting over after all addresses have failed.
const ROUND_PAUSE: Nanos = Nanos::from_millis(50);
/// Minimum time between two attempts to move to a better replica. It grows with each failed
/// attempt, because that replica may be unreachable from this client and requests stall during
/// every attempt.
const MOVE_INTERVAL: Nanos = Nanos::from_millis(1_000);
const MOVE_INTERVAL_MAX: Nanos = Nanos::from_millis(300_000);
/// The maximum for [`Prefer::Given`], whose replica is more often restarting than unreachable.
const RETURN_INTERVAL_MAX: Nanos = Nanos::from_millis(8_000);

#[derive(Debug)]
pub(super) struct Route {
    /// The addresses from the options, followed by those learned from replicas.
    addresses: Vec<String>,
    /// Replica ID at each address, once known.
    nodes: Vec<Option<NodeId>>,
    given_addresses: usize,
    prefer: Prefer,
    cluster: Option<u64>,
    /// The newest configuration from which addresses were learned.
    configuration: u64,
    /// Index of the current address.
    address: usize,
    /// Number of consecutive connections that failed before completing their handshake, and how
    /// many of the last round reached another cluster.
    failed_greetings: usize,
    strangers: usize,
    /// Number of addresses that have failed since a replica last carried out a request.
    failures: usize,
    pub(super) leader: Option<NodeId>,
    moved_at: Option<Nanos>,
    /// The number of attempts to move, which spreads them over the given addresses.
    moves: usize,
    move_interval: Nanos,
    /// The leader that we last tried to move to. The backoff only applies to this leader.
    sought: Option<NodeId>,
    /// Whether the next handshake is an attempt to move.
    pub(super) is_moving: bool,
}

impl Route {
    /// Starts at a `random` one of the addresses.
    pub(super) fn new(options: &ClientOptions, random: u64) -> Self {
        let count = options.addresses.len();
        Self {
            addresses: options.addresses.clone(),
            nodes: vec![None; count],
            given_addresses: count,
            prefer: options.prefer,
            cluster: options.cluster,
            configuration: 0,
            address: random as usize % count,
            failed_greetings: 0,
            strangers: 0,
            failures: 0,
            leader: None,
            moved_at: None,
            moves: 0,
            move_interval: MOVE_INTERVAL,
            sought: None,
            is_moving: false,
        }
    }

    /// The address of the current connection, or of the next one.
    pub(super) fn address(&self) -> &str {
        &self.addresses[self.address]
    }

    /// The number of known addresses.
    pub(super) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Whether most addresses have just answered for another cluster, and none for ours.
    pub(super) fn is_cluster_replaced(&self) -> bool {
        self.failed_greetings >= self.len() && 2 * self.strangers > self.len()
    }

    /// The replica `node` at the current address has accepted the connection.
    pub(super) fn on_connected(&mut self, node: NodeId, leader: Option<NodeId>) {
        let is_new = self.nodes[self.address].replace(node).is_none();
        self.leader = leader.or(self.leader);
        // A wrong guess at the leader's address is no reason to delay the next one.
        if is_new && self.is_moving && self.prefer == Prefer::Leader && self.leader != Some(node) {
            self.moved_at = None;
        }
        (self.failed_greetings, self.strangers, self.is_moving) = (0, 0, false);
        if self.prefer == Prefer::Leader && self.leader == Some(node) {
            self.move_interval = MOVE_INTERVAL;
        }
    }

    /// The current replica has carried out a request.
    pub(super) fn on_served(&mut self) {
        self.failures = 0;
        if self.prefer == Prefer::Given && self.address < self.given_addresses {
            self.move_interval = MOVE_INTERVAL;
        }
    }

    /// The handshake has failed. Returns how long to wait before the next one.
    pub(super) fn on_failed_greeting(&mut self, why: &Reason) -> Nanos {
        if self.failed_greetings.is_multiple_of(self.len()) {
            self.strangers = 0;
        }
        self.failed_greetings += 1;
        self.strangers += usize::from(matches!(why, Reason::WrongCluster { .. }));
        if std::mem::take(&mut self.is_moving) && self.prefer == Prefer::Leader {
            self.move_interval = Nanos(self.move_interval.0 * 8).min(MOVE_INTERVAL_MAX);
        }
        self.skip();
        if self.failed_greetings.is_multiple_of(self.len()) { ROUND_PAUSE } else { Nanos(0) }
    }

    /// Goes on to the next address, because the current one has failed.
    fn skip(&mut self) {
        self.failures += 1;
        let given = self.given_addresses;
        self.address = match self.prefer {
            Prefer::Given if self.failures < given => (self.address + 1) % given,
            Prefer::Given if self.failures == given && given < self.len() => given,
            Prefer::Given | Prefer::Leader => (self.address + 1) % self.len(),
        };
    }

    /// Learns the members from replica `node`. Fails unless it is a member of the right cluster.
    pub(super) fn on_cluster(&mut self, node: NodeId, cluster: &Cluster) -> Result<(), Reason> {
        let checked = self.check_cluster(node, cluster);
        if checked.is_err() {
            self.nodes[self.address] = None;
        }
        checked
    }

    fn check_cluster(&mut self, node: NodeId, cluster: &Cluster) -> Result<(), Reason> {
        // A replica without a cluster could still join any.
        if cluster.id == 0 {
            return Err(Reason::NoCluster);
        }
        let expected = *self.cluster.get_or_insert(cluster.id);
        if cluster.id != expected {
            return Err(Reason::WrongCluster { expected, found: cluster.id });
        }
        if cluster.configuration >= self.configuration {
            self.learn_addresses(cluster);
            self.configuration = cluster.configuration;
        }
        let is_member = cluster.members.iter().any(|(member, _)| *member == node);
        if is_member { Ok(()) } else { Err(Reason::NotMember(node)) }
    }

    /// Replaces the learned addresses. We keep the configured ones, because a DNS name or a load
    /// balancer can outlive every member. We also keep the current connection's address.
    fn learn_addresses(&mut self, cluster: &Cluster) {
        let published = || cluster.members.iter().map(|(_, address)| address);
        // A replica that has just restarted may not have heard from its peers yet. Its incomplete
        // list must not make the client forget them.
        let may_forget =
            cluster.configuration > self.configuration || published().all(|it| !it.is_empty());
        for index in (self.given_addresses..self.addresses.len()).rev().filter(|_| may_forget) {
            if index != self.address && !published().any(|it| *it == self.addresses[index]) {
                self.addresses.remove(index);
                self.nodes.remove(index);
                self.address -= usize::from(index < self.address);
            }
        }
        for address in published() {
            if !address.is_empty() && !self.addresses.contains(address) {
                self.addresses.push(address.clone());
                self.nodes.push(None);
            }
        }
    }

    /// Returns the index of a better address and the earliest time to move there, or `None` if the
    /// client knows of none.
    pub(super) fn next_move(&self) -> Option<(usize, Nanos)> {
        let (address, interval) = match self.prefer {
            Prefer::Given if self.address < self.given_addresses => return None,
            Prefer::Given => (self.moves % self.given_addresses, self.move_interval),
            Prefer::Leader if self.sought == self.leader => {
                (self.leader_address()?, self.move_interval)
            }
            Prefer::Leader => (self.leader_address()?, MOVE_INTERVAL),
        };
        Some((address, self.moved_at.map_or(Nanos(0), |moved_at| moved_at + interval)))
    }

    /// Where to look for the leader, unless we are connected to it.
    fn leader_address(&self) -> Option<usize> {
        let leader = self.leader.filter(|leader| self.nodes[self.address] != Some(*leader))?;
        let known = self.nodes.iter().position(|node| *node == Some(leader));
        // Otherwise the leader may be at an address that has not replied yet. Continue the search
        // after the current address, because some never reply, such as hosts without our shard.
        let mut others = (self.address..self.len()).chain(0..self.address);
        known.or_else(|| others.find(|other| self.nodes[*other].is_none()))
    }

    /// The connection has failed.
    pub(super) fn on_broken(&mut self, now: Nanos) {
        if self.prefer == Prefer::Given && self.address < self.given_addresses {
            self.moved_at = Some(now);
        }
        self.skip();
    }

    /// The client has left its replica for the one at `address`.
    pub(super) fn on_move(&mut self, address: usize, now: Nanos) {
        if self.prefer == Prefer::Given {
            self.move_interval = Nanos(self.move_interval.0 * 2).min(RETURN_INTERVAL_MAX);
        } else if std::mem::replace(&mut self.sought, self.leader) != self.leader {
            self.move_interval = MOVE_INTERVAL;
        }
        self.moved_at = Some(now);
        self.moves += 1;
        self.is_moving = true;
        self.address = address;
    }

    /// The address at which to ask, for the `attempt`th time, who leads now. `None` unless we are
    /// connected to the leader, since an election says nothing about a follower.
    pub(super) fn scout_address(&self, attempt: usize) -> Option<&str> {
        let own = self.nodes[self.address];
        let is_on_leader = own.is_some() && self.leader == own;
        let mut others = (0..self.len()).filter(|other| self.nodes[*other] != own);
        let attempt = attempt.checked_rem(others.clone().count()).filter(|_| is_on_leader)?;
        Some(&self.addresses[others.nth(attempt)?])
    }

    /// The replica `node` at `address` follows `leader`. Returns where to go if that is news.
    pub(super) fn on_scouted(
        &mut self,
        address: &str,
        (cluster, node): (u64, NodeId),
        leader: NodeId,
    ) -> Option<usize> {
        let index = self.addresses.iter().position(|known| known == address)?;
        if Some(cluster) != self.cluster || self.nodes[self.address] == Some(leader) {
            return None;
        }
        self.nodes[index] = Some(node);
        self.leader = Some(leader);
        let of_leader = self.nodes.iter().position(|node| *node == Some(leader));
        Some(of_leader.filter(|_| self.prefer == Prefer::Leader).unwrap_or(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(nodes: &[u16]) -> Route {
        let mut route = Route::new(&ClientOptions::new(nodes.iter().map(u16::to_string)), 1);
        route.nodes = nodes.iter().map(|node| Some(NodeId(*node)).filter(|it| it.0 > 0)).collect();
        route
    }

    #[test]
    fn unreachable_leader_is_tried_less_often() {
        let mut route = route(&[1, 2]);
        route.leader = Some(NodeId(1));
        for now in (0..60).map(|second| Nanos::from_millis(1_000 * second)) {
            if let Some((address, _)) = route.next_move().filter(|(_, at)| now >= *at) {
                route.on_move(address, now);
                route.on_failed_greeting(&Reason::TimedOut);
            }
        }
        assert_eq!(route.moves, 2);

        route.addresses.push("3".into());
        route.nodes.push(Some(NodeId(3)));
        route.leader = Some(NodeId(3));
        assert_eq!(route.next_move(), Some((2, Nanos::from_millis(9_000))), "its successor");
    }

    #[test]
    fn incomplete_list_keeps_learned_addresses() {
        let mut route = Route::new(&ClientOptions::new(["a"]), 1);
        for (announced, expected) in [("b", "b"), ("", "b"), ("c", "c")] {
            let members = vec![(NodeId(1), "a".into()), (NodeId(2), announced.into())];
            route.on_cluster(NodeId(1), &Cluster { id: 1, configuration: 1, members }).unwrap();
            assert_eq!(route.addresses, ["a", expected]);
        }
    }

    #[test]
    fn search_passes_a_silent_address() {
        let mut route = route(&[0, 2, 0]);
        route.leader = Some(NodeId(3));
        assert_eq!(route.next_move(), Some((2, Nanos(0))));
    }

    #[test]
    fn given_addresses_are_tried_first() {
        let mut route = Route { given_addresses: 2, prefer: Prefer::Given, ..route(&[1, 2, 3]) };
        route.leader = Some(NodeId(3));
        assert_eq!(route.next_move(), None);
        let tried = [(); 2].map(|()| {
            route.on_broken(Nanos(0));
            route.address
        });
        assert_eq!((tried, route.next_move()), ([0, 2], Some((0, MOVE_INTERVAL))));
    }
}
