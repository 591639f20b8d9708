//! The faults of hosts, their links and their shards' disks.
//!
//! Only the loss of durable data is limited: a shard has at most one failed replica, and only while
//! it has enough voters for that to be a minority.

use super::operator::TOLERANT_VOTERS;
use super::{Event, HOSTS, World};
use crate::budget::is_detectable;
use crate::checks::keeps_votes;
use crate::coverage::Scenario;
use crate::medium::{Corruption, FileCorruption, Survival};
use crate::shape::MS;
use crate::storage_faults::Stop;
use quorate::hosting::Goal;
use quorate_replica::Problem;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    CrashAll,
    /// The host crashes in the middle of a shard's writes.
    CrashWithin,
    Wipe,
    Corrupt,
    CorruptFile,
    DiskError,
    FullDisk,
    SlowDisk,
    Pause,
    ClockJump,
    BlockLink,
    Isolate,
    SlowLink,
    BreakChannel,
    CloseShard,
}

const WEIGHTS: [(Fault, usize); 16] = [
    (Fault::Crash, 3),
    (Fault::CrashAll, 1),
    (Fault::CrashWithin, 2),
    (Fault::Wipe, 2),
    (Fault::Corrupt, 3),
    (Fault::CorruptFile, 2),
    (Fault::DiskError, 2),
    (Fault::FullDisk, 1),
    (Fault::SlowDisk, 1),
    (Fault::Pause, 2),
    (Fault::ClockJump, 1),
    (Fault::BlockLink, 2),
    (Fault::Isolate, 1),
    (Fault::SlowLink, 1),
    (Fault::BreakChannel, 2),
    (Fault::CloseShard, 5),
];

impl World {
    /// Begins a fault, and schedules its end.
    pub(super) fn fault(&mut self) {
        let faults =
            WEIGHTS.iter().flat_map(|(fault, weight)| std::iter::repeat_n(*fault, *weight));
        let fault = self.random.pick(&Vec::from_iter(faults));
        let host = self.random.below(HOSTS as u64) as usize;
        let peer = (host + self.random.between(1, HOSTS as u64 - 1) as usize) % HOSTS;
        let random_shard = self.random_shard();
        let shard = self.hosts[host].executing_shard().unwrap_or(random_shard);
        // A log in memory is lost when its replica stops, and has no disk that could fail.
        let is_possible = match fault {
            _ if !self.is_volatile() => true,
            Fault::Crash => self.held(host).iter().all(|shard| self.may_lose(host, *shard)),
            Fault::CloseShard => self.may_lose(host, shard),
            Fault::Pause | Fault::ClockJump | Fault::BreakChannel => true,
            Fault::BlockLink | Fault::Isolate | Fault::SlowLink => true,
            _ => false,
        };
        if is_possible {
            self.faults += 1;
            self.log(|| format!("{fault:?} at host {host} (peer {peer}, shard {shard})"));
            self.inject(fault, host, peer, shard);
        }
    }

    fn inject(&mut self, fault: Fault, host: usize, peer: usize, shard: usize) {
        let duration = self.random.pick(&[MS, 30 * MS, 400 * MS]);
        let survival = self.random.pick(&[Survival::Everything, Survival::Subset]);
        let (operations, noticed_after) = (self.random.below(8), self.random.exponential(200 * MS));
        let replicas = &mut self.hosts[host].replicas;
        let disk = replicas[shard].medium.control();
        match fault {
            Fault::Crash => self.crash(host, survival, duration),
            Fault::CrashAll => (0..HOSTS).for_each(|host| self.crash(host, survival, duration)),
            Fault::CrashWithin => disk.kill_after(operations),
            Fault::Wipe | Fault::Corrupt | Fault::CorruptFile => {
                // The log knows that its last write was complete only if the power stayed on.
                let keeps_power = self.hosts[host].is_running() && survival == Survival::Everything;
                self.crash(host, survival, duration);
                for shard in self.held(host) {
                    if self.may_lose(host, shard) && self.harm(fault, host, shard, keeps_power) {
                        self.mark_failed(host, shard);
                    }
                }
            }
            Fault::DiskError => match self.random.below(3) {
                0 => disk.fail_next_sync(),
                1 => disk.fail_next_read(),
                _ => disk.fail_after(operations),
            },
            Fault::FullDisk => replicas.iter().for_each(|it| it.medium.control().set_full(true)),
            Fault::SlowDisk => self.hosts[host].stall = self.random.exponential(50 * MS),
            Fault::Pause => self.hosts[host].paused_until = self.now + duration,
            Fault::ClockJump => replicas[0].wall_off_ms += self.random.pick(&[-5_000, 5_000]),
            Fault::BlockLink => {
                self.net.lock().block(host, peer, noticed_after, Scenario::SendOnlyReplica);
            }
            Fault::Isolate => {
                for peer in (0..HOSTS).filter(|peer| *peer != host) {
                    self.net.lock().block(host, peer, noticed_after, Scenario::SendOnlyReplica);
                    self.net.lock().block(peer, host, noticed_after, Scenario::SendOnlyReplica);
                    self.schedule_in(duration, Event::Unblock(host, peer));
                    self.schedule_in(duration, Event::Unblock(peer, host));
                }
            }
            Fault::SlowLink => self.net.lock().delay(host, peer, self.random.exponential(20 * MS)),
            Fault::BreakChannel => self.net.lock().fail(host, peer, self.random.below(2) as usize),
            Fault::CloseShard => {
                if self.is_volatile() && self.held(host).contains(&shard) {
                    self.mark_failed(host, shard);
                }
                self.close(host, shard);
                self.schedule_in(duration, Event::Open(host, shard));
            }
        }
        if matches!(fault, Fault::BlockLink) {
            self.schedule_in(duration, Event::Unblock(host, peer));
        }
        self.schedule_in(duration, Event::Mend(host, peer));
    }

    /// Ends the faults of a host's disks and clock, and the delay of its link to `peer`.
    pub(super) fn mend(&mut self, host: usize, peer: usize) {
        self.net.lock().delay(host, peer, 0);
        self.hosts[host].stall = 0;
        let replicas = &mut self.hosts[host].replicas;
        replicas[0].wall_off_ms = self.shape.skews_ms[host] as i64;
        replicas.iter().for_each(|replica| replica.medium.control().calm());
        self.restart_failed(host);
    }

    /// A replica does not use its log again after an error, so the operator restarts its host.
    pub(super) fn restart_failed(&mut self, host: usize) {
        let mut nodes = (0..self.shards.len()).filter_map(|shard| self.hosts[host].node(shard));
        if nodes.any(|node| matches!(node.status().problem, Some(Problem::LogFailed { .. }))) {
            self.crash(host, Survival::Subset, MS);
        }
    }

    /// Damages the disk of a replica that is not running. Returns whether anything has changed.
    fn harm(&mut self, fault: Fault, host: usize, shard: usize, keeps_power: bool) -> bool {
        use Corruption::{Checkpoint, EndAndWatermark, Flip, LostSector, Misdirected, Superblock};
        use FileCorruption::{Empty, Exchanged, Missing, Short};

        let (replica, random) = (&mut self.hosts[host].replicas[shard], &mut self.random);
        replica.medium.write_back();
        let what = match fault {
            Fault::Corrupt => {
                let kinds =
                    [Flip, LostSector, Misdirected, Superblock, Checkpoint, EndAndWatermark];
                let kind = random.pick(&kinds);
                let has_spare_copy = !replica.lost_data && replica.medium.has_equal_superblocks();
                replica.may_refuse |= kind == Superblock && !has_spare_copy;
                replica.medium.corruption(kind, keeps_power, random)
            }
            Fault::CorruptFile => {
                let kind = random.pick(&[Short, Missing, Empty, Exchanged]);
                if !is_detectable(kind, Stop::Crash, replica) {
                    return false;
                }
                let superblock = replica.medium.superblock();
                let what = replica.medium.corrupt_file(kind, &replica.older, random);
                replica.may_refuse |= replica.medium.superblock() != superblock;
                what
            }
            _ => {
                self.hosts[host].erase(shard, &self.shape);
                Some("it is empty".into())
            }
        };
        what.inspect(|what| self.log(|| format!("the disk of shard {shard}: {what}"))).is_some()
    }

    /// The shards of which `host` has a replica.
    pub(super) fn held(&self, host: usize) -> Vec<usize> {
        let replicas = &self.hosts[host].replicas;
        (0..replicas.len()).filter(|shard| replicas[*shard].contacts.is_some()).collect()
    }

    fn may_lose(&self, host: usize, shard: usize) -> bool {
        let operator = &self.shards[shard].operator;
        let mut others = (0..HOSTS).filter(|other| *other != host);
        operator.goal == Some(Goal::Delete)
            || operator.voters_min >= TOLERANT_VOTERS
                && others.all(|other| !self.hosts[other].replicas[shard].lost_data)
    }

    pub(super) fn mark_failed(&mut self, host: usize, shard: usize) {
        let replica = &mut self.hosts[host].replicas[shard];
        (replica.lost_data, replica.committed_at_loss) =
            (true, self.shards[shard].checks.committed);
    }

    /// After a call has succeeded, a failed replica no longer counts if it has been removed, or if
    /// it votes again with all that was committed when it failed.
    pub(super) fn note_repair(&mut self, host: usize, shard: usize) {
        let Some((_, members)) = self.shards[shard].checks.members.newest() else { return };
        let replica = &self.hosts[host].replicas[shard];
        let member = replica.member();
        let is_repaired = self.hosts[host].node(shard).is_some_and(|node| {
            node.is_log_synced()
                && members.voters.contains(&member)
                && self.hosts[host].handle(shard).is_some()
                && node.core().is_some_and(|core| {
                    keeps_votes(core)
                        && core.is_membership_history_complete()
                        && core.applied_slot().0 >= replica.committed_at_loss
                })
        });
        if is_repaired || !members.names(member.node) {
            self.hosts[host].replicas[shard].lost_data = false;
        }
    }
}
