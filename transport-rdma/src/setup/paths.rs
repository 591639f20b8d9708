//! Chooses the pair of addresses over which two replicas connect.
//!
//! For each attempt, both ends send their [`Addresses`], and then make the same choice from them.

use crate::setup::selection::LocalAddress;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// How many of a host's addresses are considered.
const ADDRESSES_MAX: usize = 32;
/// Once this many paths have failed, the channel falls back to TCP and tries the rest in the
/// background. The limit bounds downtime, since a channel is down while it waits for a path.
const TRIED_MAX: usize = 3;
/// What a failure adds to a path's demerits. Once a connection has proved steady, earlier failures
/// count only 1, which orders the paths but doesn't rule them out.
const FAILURE: u32 = 2;

/// The address of the end that listens, and that of the end that dials.
pub(crate) type Path = [IpAddr; 2];

/// One of an end's addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Candidate {
    pub(crate) ip: IpAddr,
    pub(crate) prefix: u8,
    /// The index of its port among those of its end.
    pub(crate) nic: u8,
}

/// What one end contributes to the choice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Addresses {
    /// Best first.
    pub(crate) candidates: Vec<Candidate>,
    pub(crate) demerits: BTreeMap<Path, u32>,
    /// Whether both ends must use only the simplest requests, because earlier connections passed
    /// their probes and failed all the same.
    pub(crate) wants_simple_requests: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Choice {
    pub(crate) path: Path,
    pub(crate) has_alternatives: bool,
    /// Whether the path is likely enough to work that the channel should wait for it.
    pub(crate) is_promising: bool,
}

pub(crate) fn candidates(addresses: &[LocalAddress]) -> Vec<Candidate> {
    let mut ports = Vec::new();
    let mut candidates = Vec::new();
    for LocalAddress { ip, prefix, device, port } in addresses.iter().take(ADDRESSES_MAX) {
        let known = ports.iter().position(|known| *known == (device, port));
        let nic = known.unwrap_or(ports.len()) as u8;
        ports.extend(known.is_none().then_some((device, port)));
        candidates.push(Candidate { ip: *ip, prefix: *prefix, nic });
    }
    candidates
}

/// Returns `None` if the two addresses are of different families.
fn is_routed(one: &Candidate, other: &Candidate) -> Option<bool> {
    let common_bits = match (one.ip, other.ip) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common_bits < one.prefix.max(other.prefix).into())
}

/// Chooses the path with the fewest demerits, and among those one within a subnet. Returns `None`
/// if the ends have no address family in common.
pub(crate) fn choose(listener: &Addresses, dialer: &Addresses) -> Option<Choice> {
    let pairs = listener.candidates.iter().flat_map(|one| {
        dialer.candidates.iter().filter_map(move |other| Some((is_routed(one, other)?, one, other)))
    });
    let mut pairs: Vec<_> = pairs.collect();
    // Prefer pairs in the same subnet, then pairs with matching NIC indices. Hosts are usually
    // cabled alike, and pairing 0-0, 1-1, ... gives fallback paths that share no port.
    pairs.sort_by_key(|(is_routed, one, other)| (*is_routed, one.nic.abs_diff(other.nic)));

    // Further addresses on the same two ports would fail together with the first.
    let mut ports = Vec::new();
    let mut paths = Vec::new();
    for (is_routed, one, other) in pairs {
        if !ports.contains(&(one.nic, other.nic)) {
            ports.push((one.nic, other.nic));
            let path = [one.ip, other.ip];
            let of = |end: &Addresses| end.demerits.get(&path).copied().unwrap_or(0);
            paths.push((of(listener).max(of(dialer)), is_routed, path));
        }
    }

    // Where hosts share a subnet, their other networks are probably not connected to each other.
    let has_subnet = !paths.first()?.1;
    let is_likely = |is_routed: bool| !is_routed || !has_subnet;
    let rank = |&&(demerits, is_routed, _): &&(u32, bool, Path)| {
        (demerits / FAILURE, !is_likely(is_routed), demerits)
    };
    let &(demerits, is_routed, path) = paths.iter().min_by_key(rank)?;
    let failed = paths.iter().filter(|(demerits, ..)| *demerits >= FAILURE).count();
    Some(Choice {
        path,
        has_alternatives: paths.len() > 1,
        is_promising: demerits < FAILURE && failed < TRIED_MAX && is_likely(is_routed),
    })
}

/// What an end remembers about its paths to one peer.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    pub(crate) demerits: BTreeMap<Path, u32>,
    /// The path of the newest attempt, once that has chosen one.
    pub(crate) current: Option<Path>,
    /// Whether any attempt so far had more than one path to choose from.
    pub(crate) has_alternatives: bool,
    /// The last path that has passed its probes.
    proved: Option<Path>,
}

impl Paths {
    /// Records the choice. Returns whether a channel should wait for it instead of using TCP.
    pub(crate) fn on_choice(&mut self, choice: Choice) -> bool {
        self.current = Some(choice.path);
        self.has_alternatives |= choice.has_alternatives;
        !self.has_alternatives || choice.is_promising || self.proved == self.current
    }

    /// Returns whether another path is worth looking for.
    pub(crate) fn on_failure(&mut self) -> bool {
        let Some(path) = self.current.take() else { return false };
        self.proved = None;
        *self.demerits.entry(path).or_default() += FAILURE;
        self.has_alternatives
    }

    pub(crate) fn on_proved(&mut self) {
        self.proved = self.current;
        self.demerits.retain(|path, _| Some(*path) != self.current);
    }

    pub(crate) fn on_steady(&mut self) {
        self.demerits.values_mut().for_each(|demerits| *demerits = 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each address is on its own port.
    fn host(addresses: &[&str]) -> Addresses {
        let candidate =
            |(nic, ip): (u8, &&str)| Candidate { ip: ip.parse().unwrap(), prefix: 24, nic };
        Addresses {
            candidates: (0..).zip(addresses).map(candidate).collect(),
            ..Default::default()
        }
    }

    /// The paths that two ends try in turn if all fail, and whether the channel waits for each.
    fn attempts(mut listener: Addresses, dialer: &Addresses, count: usize) -> Vec<String> {
        let mut paths = Paths::default();
        let mut attempt = || {
            listener.demerits = paths.demerits.clone();
            let choice = choose(&listener, dialer).unwrap();
            let waits = paths.on_choice(choice);
            paths.on_failure();
            format!("{} {} {waits}", choice.path[0], choice.path[1])
        };
        (0..count).map(|_| attempt()).collect()
    }

    #[test]
    fn subnets_come_first() {
        let tried = attempts(host(&["10.0.0.1", "10.0.1.1"]), &host(&["10.0.1.2", "10.0.0.2"]), 5);
        let expected = [
            "10.0.0.1 10.0.0.2 true",
            "10.0.1.1 10.0.1.2 true",
            "10.0.0.1 10.0.1.2 false",
            "10.0.1.1 10.0.0.2 false",
            "10.0.0.1 10.0.0.2 false",
        ];
        assert_eq!(tried, expected);
    }

    #[test]
    fn routed_ports_pair_in_order() {
        let tried = attempts(host(&["10.1.0.1", "10.1.1.1"]), &host(&["10.2.0.1", "10.2.1.1"]), 4);
        let expected = [
            "10.1.0.1 10.2.0.1 true",
            "10.1.1.1 10.2.1.1 true",
            "10.1.0.1 10.2.1.1 true",
            "10.1.1.1 10.2.0.1 false",
        ];
        assert_eq!(tried, expected);
    }

    #[test]
    fn one_port_is_one_path() {
        let mut both = host(&["10.0.0.1", "fd00::1"]);
        both.candidates[1].nic = 0;
        assert!(!choose(&both, &both).unwrap().has_alternatives);
        assert_eq!(choose(&host(&["10.0.0.1"]), &host(&["fd00::2"])), None);
    }

    #[test]
    fn old_failures_are_forgiven() {
        let (mut listener, dialer) =
            (host(&["10.0.0.1", "10.0.1.1"]), host(&["10.0.0.2", "10.0.1.2"]));
        let mut paths = Paths::default();
        for network in [0, 1, 0, 1] {
            listener.demerits = paths.demerits.clone();
            let choice = choose(&listener, &dialer).unwrap();
            assert!(paths.on_choice(choice));
            assert_eq!(choice.path[0], listener.candidates[network].ip);
            paths.on_proved();
            paths.on_steady();
            paths.on_failure();
        }
    }
}
