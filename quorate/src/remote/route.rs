//! [`Route`] knows a client's replicas, and chooses the ones to connect to.
//!
//! Connections are opened in the background, and the current one is used until another is ready. An
//! address that stays silent therefore delays nothing for long.

use super::options::{ClientOptions, Prefer};
use super::wire::Cluster;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::Reason;

/// How long a search waits for one address before it also tries the next.
const HEAD_START: Nanos = Nanos::from_millis(250);
/// Delay before starting over after all addresses have failed.
const ROUND_PAUSE: Nanos = Nanos::from_millis(50);
/// The same for a client without requests. It quadruples each round, up to the maximum.
const IDLE_PAUSE: Nanos = Nanos::from_millis(200);
const IDLE_PAUSE_MAX: Nanos = Nanos::from_millis(10_000);
/// Minimum time between two attempts to move to a better replica. It grows with each failed
/// attempt, because that replica may be unreachable from this client.
const MOVE_INTERVAL: Nanos = Nanos::from_millis(1_000);
const MOVE_INTERVAL_MAX: Nanos = Nanos::from_millis(60_000);
/// The maximum for [`Prefer::Given`], whose replica is more often restarting than unreachable.
const RETURN_INTERVAL_MAX: Nanos = Nanos::from_millis(8_000);

#[derive(Debug, Default)]
struct Address {
    text: String,
    /// The replica there, once known.
    node: Option<NodeId>,
    /// The member that has published it.
    publisher: Option<NodeId>,
    is_dialing: bool,
    /// Whether it has failed in this round.
    has_failed: bool,
    /// Why its last handshake failed, unless any has succeeded since.
    error: Option<Reason>,
}

/// The attempt to reach any replica, because the client has no connection or a silent one.
#[derive(Debug)]
struct Search {
    /// When to try the next address, and when to do so if the client has no requests.
    at: Nanos,
    idle_at: Nanos,
    idle_pause: Nanos,
    /// The address to begin with.
    first: Option<usize>,
}

impl Search {
    fn new(first: Option<usize>) -> Self {
        Self { at: Nanos(0), idle_at: Nanos(0), idle_pause: IDLE_PAUSE, first }
    }
}

#[derive(Debug)]
pub(super) struct Route {
    /// The addresses from the options, followed by those learned from replicas.
    addresses: Vec<Address>,
    given_addresses: usize,
    prefer: Prefer,
    cluster: Option<u64>,
    /// The newest configuration from which addresses were learned.
    configuration: u64,
    /// The address of the current connection, or of the last one.
    current: usize,
    search: Option<Search>,
    /// Whether to search only while there are requests.
    pub(super) is_resting: bool,
    /// Whether an address has failed since a replica last carried out a request.
    has_failures: bool,
    pub(super) leader: Option<NodeId>,
    moved_at: Option<Nanos>,
    /// The number of attempts to move, which spreads them over the addresses.
    moves: usize,
    move_interval: Nanos,
    /// The leader that we last tried to move to. The backoff only applies to this leader.
    sought: Option<NodeId>,
}

impl Route {
    /// Starts at a `random` one of the addresses.
    pub(super) fn new(options: &ClientOptions, random: u64) -> Self {
        let address = |text: &String| Address { text: text.clone(), ..Address::default() };
        let current = random as usize % options.addresses.len();
        Self {
            addresses: options.addresses.iter().map(address).collect(),
            given_addresses: options.addresses.len(),
            prefer: options.prefer,
            cluster: options.cluster,
            configuration: 0,
            current,
            search: Some(Search::new(Some(current))),
            is_resting: false,
            has_failures: false,
            leader: None,
            moved_at: None,
            moves: 0,
            move_interval: MOVE_INTERVAL,
            sought: None,
        }
    }

    /// The address of the current connection, or of the last one.
    pub(super) fn address(&self) -> &str {
        &self.addresses[self.current].text
    }

    /// The replica at that address.
    fn node(&self) -> Option<NodeId> {
        self.addresses[self.current].node
    }

    pub(super) fn addresses(&self) -> impl ExactSizeIterator<Item = &str> {
        self.addresses.iter().map(|address| &*address.text)
    }

    fn index_of(&self, text: &str) -> Option<usize> {
        self.addresses().position(|other| other == text)
    }

    /// Whether every address has failed its last handshake.
    pub(super) fn have_all_failed(&self) -> bool {
        self.addresses.iter().all(|address| address.error.is_some())
    }

    /// Whether most addresses answer for another cluster, and none for ours.
    pub(super) fn is_cluster_replaced(&self) -> bool {
        let is_stranger = |it: &&Address| matches!(it.error, Some(Reason::WrongCluster { .. }));
        self.have_all_failed()
            && 2 * self.addresses.iter().filter(is_stranger).count() > self.addresses.len()
    }

    /// Looks for any replica, because the current one has failed or is silent.
    pub(super) fn begin_search(&mut self, now: Nanos) {
        if self.prefer == Prefer::Given && self.current < self.given_addresses {
            self.moved_at = Some(now);
        }
        (self.addresses[self.current].has_failed, self.has_failures) = (true, true);
        self.search.get_or_insert(Search::new(None));
    }

    /// The current replica has answered after all.
    #[inline]
    pub(super) fn end_search(&mut self) {
        self.search = None;
    }

    /// When to call [`Route::poll_dial`].
    #[inline]
    pub(super) fn dial_due(&self, has_requests: impl FnOnce() -> bool) -> Option<Nanos> {
        let Some(search) = &self.search else { return self.next_move().map(|(_, at)| at) };
        let idle_at = (!self.is_resting).then(|| search.at.max(search.idle_at));
        let at = if has_requests() { search.at } else { idle_at? };
        self.addresses.iter().any(|address| !address.is_dialing).then_some(at)
    }

    /// Returns the address to connect to, at the time from [`Route::dial_due`].
    pub(super) fn poll_dial(&mut self, now: Nanos) -> Option<String> {
        let index = if let Some(search) = &mut self.search {
            search.at = now + HEAD_START;
            let first = search.first.take().filter(|it| !self.addresses[*it].is_dialing);
            first.or_else(|| self.next_in_round()).or_else(|| {
                self.begin_round();
                self.next_in_round()
            })?
        } else {
            let (index, _) = self.next_move()?;
            self.on_move(now);
            index
        };
        self.addresses[index].is_dialing = true;
        Some(self.addresses[index].text.clone())
    }

    fn next_in_round(&self) -> Option<usize> {
        let indexes = (self.current + 1..self.addresses.len()).chain(0..=self.current);
        indexes
            .filter(|index| {
                !self.addresses[*index].has_failed && !self.addresses[*index].is_dialing
            })
            .min_by_key(|index| self.prefer == Prefer::Given && *index >= self.given_addresses)
    }

    fn begin_round(&mut self) {
        self.addresses.iter_mut().for_each(|address| address.has_failed = false);
        self.has_failures = false;
    }

    /// The replica `node` has accepted a connection at the address `text`. Returns whether to use
    /// that from now on, in which case all other attempts end.
    pub(super) fn on_dialed(&mut self, text: &str, node: NodeId, leader: Option<NodeId>) -> bool {
        let Some(index) = self.index_of(text) else { return false };
        self.addresses[index].is_dialing = false;
        let is_new = self.addresses[index].node.replace(node).is_none();
        self.leader = leader.or(self.leader);
        let is_better = match self.prefer {
            Prefer::Leader => leader == Some(node) && self.node() != Some(node),
            Prefer::Given => leader.is_some() && self.current >= self.given_addresses,
        };
        if self.search.take().is_none() && !is_better {
            // A wrong guess at the leader's address is no reason to delay the next one.
            self.moved_at.take_if(|_| is_new && self.prefer == Prefer::Leader);
            return false;
        }

        self.current = index;
        self.addresses.iter_mut().for_each(|it| (it.is_dialing, it.error) = (false, None));
        if self.prefer == Prefer::Leader && leader == Some(node) {
            self.move_interval = MOVE_INTERVAL;
        }
        true
    }

    /// The handshake at the address `text` has failed.
    pub(super) fn on_dial_failed(&mut self, text: &str, why: &Reason, now: Nanos) {
        let Some(index) = self.index_of(text) else { return };
        let address = &mut self.addresses[index];
        (address.is_dialing, address.error) = (false, Some(why.clone()));
        if let Reason::WrongCluster { .. } | Reason::NotMember(_) | Reason::NoCluster = why {
            address.node = None;
        }
        if self.search.is_none() {
            return self.on_move_failed();
        }

        (address.has_failed, self.has_failures) = (true, true);
        let is_round_over = self.next_in_round().is_none();
        let Some(search) = &mut self.search else { return };
        search.at = if is_round_over { now + ROUND_PAUSE } else { now };
        if is_round_over {
            search.idle_at = now + search.idle_pause;
            search.idle_pause = Nanos(search.idle_pause.0 * 4).min(IDLE_PAUSE_MAX);
        }
    }

    /// The current replica has carried out a request.
    #[inline]
    pub(super) fn on_served(&mut self) {
        if self.has_failures && self.search.is_none() {
            self.begin_round();
        }
        if self.prefer == Prefer::Given && self.current < self.given_addresses {
            self.move_interval = MOVE_INTERVAL;
        }
    }

    /// Learns the members from replica `node`. Fails unless it is a member of the right cluster.
    pub(super) fn on_cluster(&mut self, node: NodeId, cluster: &Cluster) -> Result<(), Reason> {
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
    /// balancer can outlive every member. We also keep those that are in use.
    fn learn_addresses(&mut self, cluster: &Cluster) {
        let published = || cluster.members.iter().map(|(_, address)| address);
        // A replica that has just restarted may not have heard from its peers yet. Its incomplete
        // list must not make the client forget them.
        let may_forget =
            cluster.configuration > self.configuration || published().all(|it| !it.is_empty());
        for index in (self.given_addresses..self.addresses.len()).rev().filter(|_| may_forget) {
            let Address { text, is_dialing, .. } = &self.addresses[index];
            if index != self.current && !is_dialing && !published().any(|it| it == text) {
                self.addresses.remove(index);
                self.current -= usize::from(index < self.current);
                self.search.iter_mut().for_each(|search| search.first = None);
            }
        }
        cluster.members.iter().for_each(|(node, text)| self.add(text, Some(*node)));
    }

    /// Learns an address, and perhaps the member that has published it.
    pub(super) fn add(&mut self, text: &str, publisher: Option<NodeId>) {
        match self.index_of(text) {
            Some(index) if publisher.is_some() => self.addresses[index].publisher = publisher,
            None if !text.is_empty() => {
                self.addresses.push(Address { text: text.into(), publisher, ..Address::default() });
            }
            _ => {}
        }
    }

    /// Whether the client is connecting to a better replica, or is about to.
    pub(super) fn is_moving(&self, now: Nanos) -> bool {
        self.addresses.iter().any(|address| address.is_dialing)
            || self.next_move().is_some_and(|(_, at)| now >= at)
    }

    /// Returns the index of a better address and the earliest time to move there, or `None` if the
    /// client knows of none or is already on its way.
    #[inline]
    fn next_move(&self) -> Option<(usize, Nanos)> {
        let (index, interval) = match self.prefer {
            Prefer::Given if self.current < self.given_addresses => return None,
            Prefer::Given => (self.moves % self.given_addresses, self.move_interval),
            Prefer::Leader if self.leader.is_none() || self.leader == self.node() => return None,
            Prefer::Leader => {
                let index = self.moves.checked_rem(self.leader_addresses().count())?;
                let is_new = self.sought != self.leader;
                let interval = if is_new { MOVE_INTERVAL } else { self.move_interval };
                (self.leader_addresses().nth(index)?, interval)
            }
        };
        let at = self.moved_at.map_or(Nanos(0), |moved_at| moved_at + interval);
        self.addresses.iter().all(|address| !address.is_dialing).then_some((index, at))
    }

    /// Where we have met the leader, or else what it has published, or else all that have not
    /// answered yet.
    fn leader_addresses(&self) -> impl Iterator<Item = usize> {
        let rank = |it: &Address| match it.node {
            Some(_) => (it.node == self.leader).then_some(0),
            None if it.publisher == self.leader && it.error.is_none() => Some(1),
            None => Some(2),
        };
        let best = self.addresses.iter().filter_map(rank).min();
        (0..self.addresses.len())
            .filter(move |index| best.is_some() && rank(&self.addresses[*index]) == best)
    }

    fn on_move(&mut self, now: Nanos) {
        if self.prefer == Prefer::Given {
            self.move_interval = Nanos(self.move_interval.0 * 2).min(RETURN_INTERVAL_MAX);
        } else if std::mem::replace(&mut self.sought, self.leader) != self.leader {
            self.move_interval = MOVE_INTERVAL;
        }
        self.moved_at = Some(now);
        self.moves += 1;
    }

    fn on_move_failed(&mut self) {
        if self.prefer == Prefer::Given {
            return;
        }
        // Some addresses never answer, such as hosts without our shard.
        if self.leader_addresses().any(|index| self.addresses[index].error.is_none()) {
            self.moved_at = None;
        } else {
            self.move_interval = Nanos(self.move_interval.0 * 4).min(MOVE_INTERVAL_MAX);
        }
    }

    /// The address at which to ask, for the `attempt`th time, who leads now. `None` unless we are
    /// connected to the leader, since an election says nothing about a follower.
    pub(super) fn scout_address(&self, attempt: usize) -> Option<&str> {
        let own = self.node().filter(|own| self.leader == Some(*own))?;
        let mut others = self.addresses.iter().filter(|other| other.node != Some(own));
        Some(&others.nth(attempt.checked_rem(others.clone().count())?)?.text)
    }

    /// The replica `node` at the address `text` follows `leader`. If that is news, we go there.
    pub(super) fn on_scouted(&mut self, text: &str, node: NodeId, leader: NodeId, now: Nanos) {
        let Some(index) = self.index_of(text).filter(|_| self.node() != Some(leader)) else {
            return;
        };
        (self.addresses[index].node, self.leader) = (Some(node), Some(leader));
        let of_leader = self.addresses.iter().position(|it| it.node == Some(leader));
        let first = of_leader.filter(|_| self.prefer == Prefer::Leader).unwrap_or(index);
        self.begin_search(now);
        self.search = Some(Search::new(Some(first)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Nanos = Nanos::from_millis;

    /// A client that is connected to the second address. Each is the ID of its replica, and 0 is
    /// for an unknown one.
    fn route(nodes: &[u16]) -> Route {
        let texts = nodes.iter().enumerate().map(|(index, _)| index.to_string());
        let mut route = Route::new(&ClientOptions::new(texts), 1);
        for (address, node) in route.addresses.iter_mut().zip(nodes) {
            address.node = Some(NodeId(*node)).filter(|it| it.0 > 0);
        }
        route.end_search();
        route
    }

    /// The times and the addresses of the attempts. Those at `refusing` fail, and others hang.
    fn dials(
        route: &mut Route,
        until_ms: u64,
        refusing: &str,
        is_busy: bool,
    ) -> Vec<(u64, String)> {
        let mut dials = Vec::new();
        for ms in 0..until_ms {
            while route.dial_due(|| is_busy).is_some_and(|at| at <= MS(ms)) {
                let address = route.poll_dial(MS(ms)).unwrap();
                if refusing.contains(&address) {
                    route.on_dial_failed(&address, &Reason::TimedOut, MS(ms));
                }
                dials.push((ms, address));
            }
        }
        dials
    }

    #[test]
    fn unreachable_leader_is_tried_less_often() {
        let mut route = route(&[1, 2, 3]);
        route.leader = Some(NodeId(1));
        let times = Vec::from_iter(dials(&mut route, 60_000, "0", true).into_iter().map(|it| it.0));
        assert_eq!(times, [0, 4_000, 20_000]);
        route.leader = Some(NodeId(3));
        assert_eq!(route.next_move(), Some((2, MS(21_000))), "its successor");
    }

    #[test]
    fn incomplete_list_keeps_learned_addresses() {
        let mut route = Route::new(&ClientOptions::new(["a"]), 1);
        for (announced, expected) in [("b", "b"), ("", "b"), ("c", "c")] {
            let members = vec![(NodeId(1), "a".into()), (NodeId(2), announced.into())];
            route.on_cluster(NodeId(1), &Cluster { id: 1, configuration: 1, members }).unwrap();
            assert_eq!(Vec::from_iter(route.addresses()), ["a", expected]);
        }
    }

    #[test]
    fn wrong_guesses_at_the_leader_delay_no_move() {
        let mut route = route(&[0, 2, 0, 0]);
        route.leader = Some(NodeId(3));
        assert_eq!(dials(&mut route, 1, "0", true), [(0, "0".into()), (0, "2".into())]);
        assert!(!route.on_dialed("2", NodeId(4), Some(NodeId(3))));
        assert!(route.is_moving(MS(0)));
    }

    #[test]
    fn silent_addresses_keep_no_client_from_the_one_that_works() {
        let mut route = route(&[0, 2, 0]);
        route.begin_search(MS(0));
        let expected = [(0, "2".into()), (250, "0".into()), (500, "1".into())];
        assert_eq!(dials(&mut route, 9_000, "", true), expected);
    }

    #[test]
    fn given_addresses_are_tried_first() {
        let mut route = Route { given_addresses: 2, prefer: Prefer::Given, ..route(&[1, 2, 3]) };
        route.leader = Some(NodeId(3));
        assert_eq!(route.next_move(), None);
        route.begin_search(MS(0));
        assert_eq!(dials(&mut route, 1, "0", true), [(0, "0".into()), (0, "2".into())]);
        assert!(route.on_dialed("2", NodeId(3), Some(NodeId(3))));
        assert_eq!(route.next_move(), Some((0, MOVE_INTERVAL)));
        assert!(!route.on_dialed("0", NodeId(1), None), "it has no leader");
    }

    #[test]
    fn client_without_requests_rarely_reconnects() {
        let counts = [true, false].map(|is_busy| {
            dials(&mut Route::new(&ClientOptions::new(["a"]), 1), 60_000, "a", is_busy).len()
        });
        assert_eq!(counts, [1_200, 9]);
    }
}
