//! [`HostReport`], which sums up a host's shards in one verdict.

use super::verdict::{Scope, blocks_writes, first_obstacle};
use super::{Problem, ServiceInfo, Status, Verdict, json};
use quorate_consensus::{Address, Member, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A text names at most this many ranges of shards.
const RANGES_MAX: usize = 8;
/// A verdict has at most this many different texts of each kind about shards.
const TEXTS_MAX: usize = 4;

/// The state of a host of shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostReport {
    /// The host's ID, which all of its replicas have.
    pub node: NodeId,
    /// The addresses of this host and of its shards' members, ordered by ID.
    pub addresses: Vec<Address>,
    /// Their admin addresses, as far as they are known. Only the admin port fills this in.
    pub admin_addresses: Vec<(NodeId, String)>,
    /// The service's version and clients.
    pub server: ServiceInfo,
    /// Each check passes if it does for every shard in which the host is a voter. Its other
    /// replicas only add warnings. `reason` has a line for each cause, which names its shards.
    pub verdict: Verdict,
    /// The host's replicas, ordered by shard.
    pub shards: Vec<ShardReport>,
}

impl HostReport {
    /// The host's replica of shard `id`.
    #[must_use]
    pub fn shard(&self, id: u16) -> Option<&ShardReport> {
        self.shards.binary_search_by_key(&id, |shard| shard.id).ok().map(|at| &self.shards[at])
    }

    /// How many shards the host leads.
    #[must_use]
    pub fn led(&self) -> usize {
        self.shards.iter().filter(|shard| shard.leader == Some(self.node)).count()
    }
}

/// The most important parts of the [`Status`] of a shard's replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ShardReport {
    /// The shard.
    pub id: u16,
    /// Whether the replica has stopped, or could not be opened.
    #[serde(skip_serializing_if = "is_false")]
    pub is_stopped: bool,
    /// Whether the host's verdict has something to say about it.
    #[serde(skip_serializing_if = "is_false")]
    pub needs_attention: bool,
    /// The ID of its cluster, or `None` while it waits to be created or added.
    #[serde(with = "json::optional_hex")]
    pub cluster: Option<u64>,
    /// The ID of its newest configuration.
    pub configuration: u64,
    /// The voters. Without a cluster, these are the members that it was opened with.
    pub voters: Vec<NodeId>,
    /// The learners.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<NodeId>,
    /// The leader.
    pub leader: Option<NodeId>,
    /// Whether this replica's votes count.
    pub votes: bool,
    /// Whether it is a voter that has to be added again, because it has lost its log.
    #[serde(skip_serializing_if = "is_false")]
    pub has_lost_vote: bool,
    /// The digest of the backup that the shard was restored from.
    #[serde(with = "json::optional_hex", skip_serializing_if = "Option::is_none")]
    pub backup: Option<u64>,
    /// The active application version.
    pub version: u32,
    /// The newest one that this replica supports.
    pub newest_version: u32,
    /// The commands that it has applied since it was opened.
    pub commands: u64,
    /// The size of its log and its newest checkpoint.
    pub disk_bytes: u64,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

impl ShardReport {
    /// `contacts` are the members that the replica was opened with.
    pub(crate) fn of(id: u16, status: &Status, contacts: &[NodeId]) -> Self {
        let nodes = |members: &[Member]| members.iter().map(|member| member.node).collect();
        let members = status.configuration.as_ref();
        Self {
            id,
            cluster: status.cluster,
            configuration: members.map_or(0, |it| it.id),
            voters: members.map_or_else(|| contacts.to_vec(), |it| nodes(&it.voters)),
            learners: members.map_or_else(Vec::new, |it| nodes(&it.learners)),
            leader: status.leader,
            votes: status.votes,
            has_lost_vote: matches!(
                status.problem,
                Some(Problem::VoteLost { .. } | Problem::RolledBack { .. })
            ),
            version: status.application_version,
            newest_version: status.supported_versions.newest,
            commands: status.counters.commands_applied,
            disk_bytes: status.checkpoints.log_disk_bytes + status.checkpoints.newest_bytes,
            ..Self::default()
        }
    }

    /// The voters and the learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Whether the shard relies on this replica, which is on host `node`.
    pub(crate) fn is_needed(&self, node: NodeId) -> bool {
        self.is_stopped || self.cluster.is_some() && self.voters.contains(&node)
    }
}

/// Names shards in a few words, such as "shards 0-11, 14". `ids` must be ascending.
pub fn name_shards(ids: impl IntoIterator<Item = u16>) -> String {
    let ids = Vec::from_iter(ids);
    let mut runs = ids.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    let range = |run: &[u16]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    let ranges = Vec::from_iter(runs.by_ref().take(RANGES_MAX).map(range)).join(", ");
    match runs.flatten().count() {
        0 if ids.len() == 1 => format!("shard {ranges}"),
        0 => format!("shards {ranges}"),
        rest => format!("shards {ranges} and {rest} more"),
    }
}

/// The words of `text`, without the durations and slots that differ between shards with one cause.
fn cause(text: &str) -> Vec<&str> {
    let words = Vec::from_iter(text.split([' ', ',', '.']));
    let varies = |at: usize| {
        words.get(at + 1).is_some_and(|unit| matches!(*unit, "s" | "slots"))
            || words[..at].last() == Some(&"slot")
    };
    (0..words.len()).filter(|at| !varies(*at)).map(|at| words[at]).collect()
}

/// Lists each cause once, with its shards and the first one's text. The most common is first.
fn summarize<'a>(texts: impl Iterator<Item = (u16, &'a String)>) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    texts.for_each(|(id, text)| groups.entry(cause(text)).or_default().push((id, text)));
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| std::cmp::Reverse(group.len()));

    let rest = groups.iter().skip(TEXTS_MAX).flat_map(|group| group.iter().map(|(id, _)| *id));
    let rest = BTreeSet::from_iter(rest);
    let line = |group: &Vec<(u16, &String)>| {
        format!("{}: {}", name_shards(group.iter().map(|(id, _)| *id)), group[0].1)
    };
    let mut lines = Vec::from_iter(groups.iter().take(TEXTS_MAX).map(line));
    if !rest.is_empty() {
        lines.push(format!("{}: see `quorate status --shard ID`", name_shards(rest)));
    }
    lines
}

/// The verdict on host `node`, from its own `problems` and the verdicts on its shards.
pub(crate) fn judge_host(
    node: NodeId,
    problems: &[Problem],
    shards: &[(ShardReport, Verdict)],
) -> Verdict {
    let verdicts = |is_needed| {
        let chosen = shards.iter().filter(move |(shard, _)| shard.is_needed(node) == is_needed);
        chosen.map(|(shard, verdict)| (shard.id, verdict))
    };
    let reasons = |scope, passes: fn(&Verdict) -> bool| {
        let failed = verdicts(true).filter(|(_, verdict)| !passes(verdict));
        let own = first_obstacle(problems, scope).map(Problem::with_hint);
        Vec::from_iter(own.into_iter().chain(summarize(failed.map(|(id, it)| (id, &it.reason)))))
    };
    let notices = |is_degradation, texts: fn(&Verdict) -> &Vec<String>| {
        let own = problems.iter().filter(|it| it.is_warning());
        let own = own.filter(|it| it.is_degradation() == is_degradation).map(Problem::with_hint);
        let all = shards.iter().flat_map(|(it, verdict)| texts(verdict).iter().map(|t| (it.id, t)));
        Vec::from_iter(own.chain(summarize(all)))
    };

    let unready = reasons(Scope::Replica, |it| it.ready);
    let ready = unready.is_empty();
    let causes = if ready { reasons(Scope::Cluster, |it| it.safe_to_stop) } else { unready };
    let mut warnings = notices(false, |it| &it.warnings);
    let others = verdicts(false).filter(|(_, verdict)| !verdict.ready);
    warnings.extend(summarize(others.map(|(id, verdict)| (id, &verdict.reason))));
    Verdict {
        accepts_writes: verdicts(true).all(|(_, verdict)| verdict.accepts_writes)
            && first_obstacle(problems, Scope::Replica).is_none()
            && !problems.iter().any(blocks_writes),
        ready,
        safe_to_stop: causes.is_empty(),
        reason: causes.join("\n"),
        warnings,
        degradations: notices(true, |it| &it.degradations),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_named_in_ranges() {
        assert_eq!(name_shards([7]), "shard 7");
        assert_eq!(name_shards([0, 1, 2, 5, 7, 8]), "shards 0-2, 5, 7-8");
        let even = name_shards((0..1_000).step_by(2));
        assert_eq!(even, "shards 0, 2, 4, 6, 8, 10, 12, 14 and 492 more");
    }

    #[test]
    fn a_thousand_problems_fit_in_five_lines() {
        let shard = |id| {
            let reason = if id < 900 { "no leader".into() } else { format!("behind at {id}") };
            let report = ShardReport { id, is_stopped: true, ..ShardReport::default() };
            (report, Verdict { reason, ..Verdict::default() })
        };
        let verdict = judge_host(NodeId(1), &[], &Vec::from_iter((0..1_000).map(shard)));
        let lines = Vec::from_iter(verdict.reason.lines());
        assert_eq!((verdict.ready, lines.len(), lines[0]), (false, 5, "shards 0-899: no leader"));
        assert!(lines[4].starts_with("shards 903-999: "), "{lines:?}");
    }

    #[test]
    fn durations_and_slots_split_no_cause() {
        let texts = [(1, 2, 40), (1, 3, 41), (2, 3, 41)].map(|(node, seconds, slot)| {
            format!("replica {node} lacks slot {slot}, for {seconds} s. Check it")
        });
        let lines = summarize((0..).zip(&texts));
        assert_eq!(lines, [format!("shards 0-1: {}", texts[0]), format!("shard 2: {}", texts[2])]);
    }

    #[test]
    fn a_waiting_replica_only_warns() {
        let waiting = Verdict { reason: "no cluster".into(), ..Verdict::default() };
        let verdict = judge_host(NodeId(1), &[], &[(ShardReport::default(), waiting)]);
        assert!(verdict.safe_to_stop && verdict.warnings == ["shard 0: no cluster"]);
    }
}
