//! What is wrong with a replica, for the operator.

use super::Phase;
use super::divergence::Agreement;
use super::parts::Parts;
use crate::node::bootstrap::Bootstrap;
use quorate_consensus::Paxos;

/// Clock skew that is reported as a problem. Rows can be late by some seconds during an overload.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

impl Parts {
    /// The most important problem and what to do about it, in one line; empty if the replica is
    /// healthy.
    pub(super) fn unhealthy_reason(&self, phase: &Phase) -> String {
        let reason = self
            .log_problem()
            .or_else(|| self.divergence())
            .or_else(|| self.application.problem(self.env.now()))
            .or_else(|| {
                let core = match phase {
                    Phase::Bootstrapping(bootstrap) => {
                        return Some(self.bootstrap_state(bootstrap));
                    }
                    Phase::Running { core, .. } => core,
                };
                self.checkpoint_problem()
                    .or_else(|| self.lost_state(core))
                    .or_else(|| self.membership_problem(core))
                    .or_else(|| leadership_problem(core).filter(|_| !self.is_learner(core)))
                    .or_else(|| self.scrub_problem())
                    .or_else(|| self.clock_problem())
            });
        reason.unwrap_or_default()
    }

    fn log_problem(&self) -> Option<String> {
        if self.application.outdated {
            return Some(
                "the cluster uses a protocol version that this replica does not support: start a \
                 newer program"
                    .into(),
            );
        }
        if let Some(failure) = &self.log.failure {
            return Some(format!(
                "the log failed ({failure}): this replica does not vote. Check its disk, then \
                 restart it"
            ));
        }
        if let Some(cause) = self.log.shortage() {
            let mut cause = cause.to_owned();
            if let Some(first) = cause.get_mut(..1) {
                first.make_ascii_lowercase();
            }
            return Some(format!(
                "the log cannot grow: {cause}. Free disk space, or raise the limit that is named; \
                 the replica resumes by itself"
            ));
        }
        let (slot, error) = self.log.peer_reads.unreadable.as_ref()?;
        Some(format!(
            "{error} (slot {slot}): this replica still votes, and lagging peers use another log. \
             Check its disk; at the next start its peers repair the damaged part"
        ))
    }

    fn divergence(&self) -> Option<String> {
        match self.divergence.agreement {
            Agreement::Diverged(slot) if self.checkpoints.supported => Some(format!(
                "the state of this replica differs from that of a majority at slot {slot}: it \
                 serves no client. Keep a copy of its directory for analysis, then run `quorate \
                 rebuild` with its address"
            )),
            Agreement::Diverged(slot) => Some(format!(
                "the state of this replica differs from that of a majority at slot {slot}: it \
                 serves no client. Start it with an empty directory, and make it a member again"
            )),
            Agreement::Rebuilding => {
                Some("the state is being rebuilt from the checkpoint of a peer".into())
            }
            Agreement::Trusted => self.divergence.digests.unsettled(self.env.now()).map(|(peer, slot)| {
                format!(
                    "the states of this replica and of replica {peer} differ at slot {slot}, and \
                     no majority agrees with this one: start the voters that are down, and check \
                     that the state machine is deterministic"
                )
            }),
        }
    }

    fn scrub_problem(&self) -> Option<String> {
        (self.scrub.damaged_slot > self.checkpoints.newest_slot()).then(|| {
            "the scrub found damage in the log: check the disk. The next checkpoint replaces the \
             damaged part, or else the peers do at the next start"
                .into()
        })
    }

    fn bootstrap_state(&self, bootstrap: &Bootstrap) -> String {
        if bootstrap.is_refused {
            return "this directory was restored from a backup, but the other replicas already \
                    have a cluster that did not start from it. To restore the backup, stop all of \
                    them, empty all their directories, and only then start them. To join them, \
                    empty this one"
                .into();
        }
        if let Some((one, other)) = bootstrap.conflict() {
            let own = bootstrap.own_origin().map_or("none".into(), |origin| {
                format!("the one that ends at slot {}", origin.slot)
            });
            return format!(
                "replicas {one} and {other} were restored from different backups, and this one \
                 has {own}: stop each replica with a wrong backup, and empty its directory"
            );
        }
        if bootstrap.is_joining() {
            let option = if self.env.role.is_witness() { " --witness" } else { "" };
            return format!(
                "this replica is not a member yet: run `quorate member add{option}` for it"
            );
        }
        let missing: Vec<_> = bootstrap.missing().iter().map(ToString::to_string).collect();
        if missing.is_empty() {
            return "the cluster is being bootstrapped".into();
        }
        format!(
            "the cluster is not bootstrapped yet: no contact to replica {}. The first start needs \
             all members online",
            missing.join(", ")
        )
    }

    fn checkpoint_problem(&self) -> Option<String> {
        if self.checkpoints.is_restoring() {
            return Some("the state is being restored from a checkpoint; reads wait for it".into());
        }
        let error = &self.checkpoints.error;
        (!error.is_empty()).then(|| {
            format!("the last checkpoint failed ({error}): the log grows until one succeeds")
        })
    }

    fn clock_problem(&self) -> Option<String> {
        let skew_ms = self.time.clock_skew_ms(self.env.clock);
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        (skew_ms.unsigned_abs() >= CLOCK_SKEW_MS_MAX).then(|| {
            format!(
                "the clock of this machine is {} s {direction} those of a majority: check its time \
                 synchronization. Keys expire on time as long as a majority is right",
                skew_ms.unsigned_abs() / 1_000
            )
        })
    }

    /// Why this replica lost a part of its log, and when it votes again.
    fn lost_state(&self, core: &Paxos) -> Option<String> {
        let recovered = &self.log.recovered;
        if core.is_repairing() {
            let until = match recovered.end_lost {
                true => "until it has received everything that a leader has",
                false => "until it has received the lost entries from its peers",
            };
            return Some(format!(
                "{} damaged part(s) of the log: this replica does not vote {until}. Start all \
                 replicas with their own directories; `quorate log verify` shows the damage",
                recovered.damaged.len().max(1)
            ));
        }
        recovered.lost_by_reboot.then(|| {
            "the machine was restarted, and the medium of the log does not survive that: the \
             newest records may be missing, so this replica does not vote. Start it with an empty \
             directory, and use `file` or `dax` durability"
                .into()
        })
    }

    fn membership_problem(&self, core: &Paxos) -> Option<String> {
        let latest = core.configurations().latest();
        let supported = self.env.options.consensus.protocol;
        if latest.protocol > supported {
            return Some(format!(
                "the cluster uses protocol version {}, and this replica supports only {supported}: \
                 it does not vote. Start a newer version",
                latest.protocol
            ));
        }
        if core.is_removed() {
            return Some("this replica was removed from the cluster; it can be shut down".into());
        }

        if core.votes() || self.is_learner(core) {
            return None;
        }
        if !latest.names(self.env.options.consensus.node) {
            return Some("this replica is not a member: run `quorate member add` for it".into());
        }
        let cause = match self.divergence.rollback.found {
            Some((peer, slot)) => format!(
                "its directory was rolled back: replica {peer} has its vote for slot {slot}"
            ),
            None => "new disk, rolled-back directory, or `memory` durability and a restart".into(),
        };
        Some(format!(
            "this replica lost its voting state ({cause}): it does not vote until it is made a \
             member again. Run `quorate member replace {node} {node}`",
            node = self.env.options.consensus.node
        ))
    }

    fn is_learner(&self, core: &Paxos) -> bool {
        let learners = &core.configurations().latest().learners;
        learners.iter().any(|learner| learner.node == self.env.options.consensus.node)
    }
}

fn leadership_problem(core: &Paxos) -> Option<String> {
    if core.is_lease_suspended() {
        return Some(
            "leases are suspended for some seconds: the clock of this machine or of a peer \
             deviates by more than clock_drift_ppm. A majority confirms reads meanwhile"
                .into(),
        );
    }
    core.leader()
        .is_none()
        .then(|| "no leader: fewer than a majority of the replicas can reach each other".into())
}
