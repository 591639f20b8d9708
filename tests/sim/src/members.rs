//! Tracks configurations and votes for the invariant checks. A voter is identified by its node ID
//! together with its storage incarnation, which changes when its disk is replaced.

use crate::checks::Subject;
use quorate_consensus::{Ballot, Configuration, Incarnation, Member, Paxos, Slot};
use std::collections::BTreeMap;

/// Chosen configurations, votes and promises of the whole run.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Chosen configurations by slot. Slot 0 has the first one.
    chosen: BTreeMap<u64, Configuration>,
    /// By ballot: the last slot of each voter's durable votes.
    voted: BTreeMap<Ballot, Vec<(Member, u64)>>,
    /// Highest promise of each member.
    promised: Vec<(Member, Ballot)>,
}

impl Members {
    /// The configurations up to the slot `kept`, for a new cluster that continues the log.
    pub(crate) fn inherited_through(&self, kept: Slot) -> Self {
        // The bootstrap record of a recovered cluster names its one voter.
        let chosen = self.chosen.iter().filter(|(slot, _)| (1..=kept.0).contains(slot));
        let chosen = chosen.map(|(slot, configuration)| (*slot, configuration.clone())).collect();
        Self { chosen, ..Self::default() }
    }

    /// Forgets all configurations: another bootstrap follows.
    pub(crate) fn forget_bootstrap(&mut self) {
        self.chosen.clear();
    }

    /// All chosen configurations.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Configuration> + '_ {
        self.chosen.values()
    }

    /// Records a durable vote.
    pub(crate) fn note_vote(&mut self, member: Member, (ballot, slot): (Ballot, Slot)) {
        let reached = self.voted.entry(ballot).or_default();
        match reached.iter_mut().find(|(voter, _)| *voter == member) {
            Some((_, reached)) => *reached = (*reached).max(slot.0),
            None => reached.push((member, slot.0)),
        }
    }

    /// Records a promise.
    pub(crate) fn note_promise(&mut self, member: Member, ballot: Ballot) {
        match self.promised.iter_mut().find(|(promiser, _)| *promiser == member) {
            Some((_, promised)) => *promised = (*promised).max(ballot),
            None => self.promised.push((member, ballot)),
        }
    }

    /// The chosen configuration that decides `slot`.
    #[must_use]
    pub(crate) fn deciding(&self, slot: Slot) -> Option<&Configuration> {
        self.chosen.range(..slot.0).next_back().map(|(_, configuration)| configuration)
    }

    /// Whether `configuration` is chosen in `slot`.
    #[must_use]
    pub(crate) fn is_chosen(&self, slot: Slot, configuration: &Configuration) -> bool {
        self.chosen.get(&slot.0) == Some(configuration)
    }

    /// The newest chosen configuration and its slot.
    #[must_use]
    pub(crate) fn newest(&self) -> Option<(u64, &Configuration)> {
        self.chosen.last_key_value().map(|(slot, configuration)| (*slot, configuration))
    }

    /// The newest finalized configuration and its slot. It supersedes all earlier ones.
    #[must_use]
    pub(crate) fn newest_finalized(&self) -> Option<(u64, &Configuration)> {
        let mut newest_first = self.chosen.iter().rev();
        let settled = newest_first.find(|(_, configuration)| configuration.finalized)?;
        Some((*settled.0, settled.1))
    }

    /// Configurations chosen after `slot`.
    pub(crate) fn chosen_after(&self, slot: u64) -> impl Iterator<Item = &Configuration> + '_ {
        self.chosen.range(slot + 1..).map(|(_, configuration)| configuration)
    }

    fn insert(&mut self, slot: u64, configuration: &Configuration) -> Result<(), String> {
        match self.chosen.get(&slot) {
            None => {
                let diskless = configuration
                    .voters
                    .iter()
                    .copied()
                    .find(|member| member.incarnation == Incarnation(0));
                if let Some(member) = diskless {
                    return Err(format!(
                        "members: {} is a voter without a storage incarnation",
                        member.node
                    ));
                }
                self.chosen.insert(slot, configuration.clone());
            }
            Some(known) if known == configuration => {}
            Some(known) => {
                return Err(format!(
                    "I1: two configurations in slot {slot}: {}, {}",
                    brief(configuration),
                    brief(known)
                ));
            }
        }
        Ok(())
    }

    /// Compares the configurations in committed slots of a replica with the chosen ones.
    pub(crate) fn learned(&mut self, core: &Paxos) -> Result<(), String> {
        let commit = core.commit_slot();
        let known = core.configurations().iter().take_while(|(slot, _)| *slot <= commit);
        for (slot, configuration) in known {
            self.insert(slot.0, configuration)?;
        }

        // Rule C11. An older configuration would count former members, and a later one would count
        // members that might not have the slots in between.
        let used = core.configurations().at(commit.next());
        match self.deciding(commit.next()) {
            Some(chosen) if chosen != used && core.is_membership_history_complete() => {
                Err(format!(
                    "C11: {} is in force after slot {commit}, and not {}",
                    brief(chosen),
                    brief(used)
                ))
            }
            _ => Ok(()),
        }
    }

    /// Whether a quorum of `configuration` voted for `slot` under one ballot.
    fn have_chosen(&self, configuration: &Configuration, slot: Slot) -> bool {
        self.voted.values().rev().any(|reached| {
            let has = |member| reached.iter().any(|vote| vote.0 == member && vote.1 >= slot.0);
            // We count here, independently of the code under test.
            2 * configuration.voters.iter().filter(|member| has(**member)).count()
                > configuration.voters.len()
        })
    }

    /// I5: checks slots above `before` that a replica is the first to report as committed. Each
    /// needs a quorum of the configuration that decides it.
    pub(crate) fn committed(&mut self, core: &Paxos, before: Slot) -> Result<(), String> {
        self.learned_below(core, before)?;
        let commit = core.commit_slot();
        let Some(current) = self.deciding(before.next()) else {
            return Err("I5: a slot is committed before bootstrap".into());
        };

        let mut current = current.clone();
        let fails = |slot: Slot, by: &Configuration| {
            Err(format!(
                "I5: slot {slot} is committed without a quorum of durable votes of {}",
                brief(by)
            ))
        };

        let news = core.configurations().iter().filter(|(slot, _)| *slot > before);
        let news: Vec<_> = news.take_while(|(slot, _)| *slot <= commit).collect();

        for (slot, next) in news {
            // The configuration between these two was committed by a replica that crashed in the
            // same turn.
            let unseen = next.id > current.id + 1
                || next.id > current.id && next.finalized && next.voters != current.voters;
            let chosen = self.have_chosen(&current, slot);
            if !(chosen || unseen && self.have_chosen(next, slot)) {
                return fails(slot, &current);
            }
            self.insert(slot.0, next)?;
            current = next.clone();
        }

        if self.newest().is_none_or(|(slot, _)| slot < commit.0)
            && !self.have_chosen(&current, commit)
        {
            return fails(commit, &current);
        }
        Ok(())
    }

    fn learned_below(&mut self, core: &Paxos, slot: Slot) -> Result<(), String> {
        for (at, configuration) in core.configurations().iter().take_while(|(at, _)| *at <= slot) {
            self.insert(at.0, configuration)?;
        }
        Ok(())
    }

    /// Checks a new leader. A quorum of each configuration that may decide its proposals must have
    /// promised its ballot (rule C3). It must also be a voter in one of the configurations that
    /// decide the slots it had not committed before this turn (rule C8).
    pub(crate) fn elected(&self, subject: &Subject<'_>, before: Slot) -> Result<(), String> {
        let core = subject.core;
        let ballot = core.ballot();
        let commit = core.commit_slot();
        let open = core.configurations().iter().filter(|(slot, _)| *slot > commit);
        let open = open.map(|(_, configuration)| configuration);
        let deciding: Vec<_> = self.deciding(commit.next()).into_iter().chain(open).collect();

        let has_promised = |member: &Member| {
            self.promised.iter().any(|(voter, promised)| voter == member && *promised >= ballot)
        };
        for configuration in &deciding {
            let promises = configuration.voters.iter().copied().filter(has_promised).count();
            if 2 * promises <= configuration.voters.len() {
                return Err(format!(
                    "elected: {ballot} leads with {promises} promises of {}",
                    brief(configuration)
                ));
            }
        }

        let is_named =
            |by: &Configuration| by.votes(subject.member.node, subject.member.incarnation);
        let found = self.chosen.range(before.0..=commit.0).map(|(_, configuration)| configuration);
        let found = self.deciding(before.next()).into_iter().chain(found);
        if !found.chain(deciding).any(is_named) {
            return Err(format!("elected: the leader of ballot {ballot} is not a voter"));
        }
        Ok(())
    }
}

/// Short form of a configuration for messages: ID, `!` if finalized, voters and learners.
fn brief(configuration: &Configuration) -> String {
    let list = |members: &[Member]| {
        let numbers: Vec<String> = members.iter().map(|member| member.node.0.to_string()).collect();
        numbers.join(" ")
    };
    let Configuration { id, finalized, voters, learners, .. } = configuration;
    let settled = if *finalized { "!" } else { "" };
    format!("#{id}{settled} {{{}+{}}}", list(voters), list(learners))
}
