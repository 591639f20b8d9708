//! Checks that a real cluster stays linearizable while replicas are killed, paused and restarted.
//!
//! `QUORATE_SECONDS` and `QUORATE_OPERATIONS` set the length of the run. `QUORATE_SEED` reproduces
//! the faults and operations, but not their timing.

use crate::process::history::Clients;
use crate::process::{Cluster, PATIENCE, environment, wait};
use quorate::members::Ballot;
use quorate::status::RoleName;
use quorate_linearizability::generate::Random;
use quorate_linearizability::{
    History, HistoryError, Kv, KvInput, KvOutput, Limits, Operation, Verdict, check,
};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

type KvHistory = History<KvInput, KvOutput>;

const CLIENTS: usize = 10;
/// Average pause between two operations of a client: about 1,500 operations per second without
/// faults.
const PACE: Duration = Duration::from_millis(5);
/// Minimum number of faults of each kind.
const FAULTS_MIN: u64 = 2;
const LEADER_CHANGES_MIN: u64 = 4;
/// Maximum extension of a run that has not reached the minimum numbers.
const OVERTIME: Duration = Duration::from_secs(180);

/// Number of faults by kind.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    leaders_killed: u64,
    followers_killed: u64,
    leaders_paused: u64,
    followers_paused: u64,
    majorities_paused: u64,
    leader_changes: u64,
}

impl Faults {
    /// The least frequent kind of fault so far, and its number.
    fn rarest(&self) -> u64 {
        let each = [
            self.leaders_killed,
            self.followers_killed,
            self.leaders_paused,
            self.followers_paused,
            self.majorities_paused,
        ];
        each.into_iter().min().unwrap_or(0)
    }
}

/// Injects faults one after the other, and waits for a healthy cluster after each.
struct Nemesis {
    cluster: Cluster,
    random: Random,
    faults: Faults,
}

impl Nemesis {
    /// Injects the next kind of fault, with a random duration.
    fn strike(&mut self, clients: &Clients, round: u64) {
        let leader = self.cluster.leader();
        let ballot = self.ballot();
        let follower = self.cluster.follower(&[]);
        match round % 5 {
            0 => {
                self.kill(clients, leader);
                self.faults.leaders_killed += 1;
            }
            1 => {
                self.pause(&[leader]);
                self.faults.leaders_paused += 1;
            }
            2 => {
                self.kill(clients, follower);
                self.faults.followers_killed += 1;
            }
            3 => {
                self.pause(&[follower]);
                self.faults.followers_paused += 1;
            }
            _ => {
                self.pause(&[leader, follower]);
                self.faults.majorities_paused += 1;
            }
        }
        self.cluster.leader();
        self.faults.leader_changes += u64::from(self.ballot() != ballot);
        clients.advance(200);
    }

    fn kill(&mut self, clients: &Clients, victim: u16) {
        self.cluster.kill(victim);
        // The other two replicas serve meanwhile.
        clients.advance(100);
        self.cluster.restart(victim);
        self.cluster.wait("the restarted replica", || self.cluster.report(victim));
    }

    /// Shorter or longer than the election timeout.
    fn pause(&mut self, victims: &[u16]) {
        for victim in victims {
            self.cluster.pause(*victim);
        }
        let lasting = Duration::from_millis(100 + self.random.below(1_400));
        let until = Instant::now() + lasting;
        wait("the end of the pause", PATIENCE, || (Instant::now() >= until).then_some(()));
        for victim in victims {
            self.cluster.resume(*victim);
        }
    }

    /// The leader's ballot.
    fn ballot(&self) -> Ballot {
        self.cluster.wait("a leader's ballot", || {
            let reports = self.cluster.reports();
            let mut reports = reports.into_iter().flatten();
            reports.find(|report| report.role == RoleName::Leader).map(|report| report.ballot)
        })
    }
}

#[test]
#[ignore = "very slow"]
fn long_history_is_linearizable_while_replicas_are_killed_and_paused() {
    let seconds = environment("QUORATE_SECONDS", 20);
    let operations = environment("QUORATE_OPERATIONS", 20_000);
    check_history_with_faults(Cluster::start("linearizability", "file"), seconds, operations);
}

#[test]
#[ignore = "very slow"]
fn long_history_is_linearizable_over_shared_memory() {
    let seconds = environment("QUORATE_SECONDS", 10);
    let operations = environment("QUORATE_OPERATIONS", 10_000);
    let cluster = Cluster::start_over_shared_memory("linearizability-shm", "file");
    check_history_with_faults(cluster, seconds, operations);
}

/// Kills and pauses replicas under load, and checks the history that the clients saw.
fn check_history_with_faults(cluster: Cluster, seconds: u64, operations: u64) {
    let seed = environment("QUORATE_SEED", 31);
    let clients = Clients::start(&cluster.addresses(), CLIENTS, PACE, seed);
    let mut nemesis = Nemesis { cluster, random: Random::new(seed), faults: Faults::default() };
    let started = Instant::now();
    let time = Duration::from_secs(seconds);
    let mut round = 0;
    loop {
        nemesis.strike(&clients, round);
        round += 1;
        let enough = clients.answered() >= operations
            && nemesis.faults.rarest() >= FAULTS_MIN
            && nemesis.faults.leader_changes >= LEADER_CHANGES_MIN;
        let elapsed = started.elapsed();
        if elapsed >= time && enough || elapsed >= time + OVERTIME {
            break;
        }
    }
    let shared = std::sync::Arc::clone(&clients.shared);
    let history = History::merge(clients.stop());
    let elapsed = started.elapsed();
    nemesis.cluster.converged();
    let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    println!(
        "{} operations in {elapsed:?}; {} writes unknown, {} rejected, clients switched replicas \
         {} times; {:?}",
        count(&shared.answered),
        count(&shared.unknown),
        count(&shared.rejected),
        count(&shared.moved),
        nemesis.faults
    );
    assert!(nemesis.faults.rarest() >= FAULTS_MIN, "inconclusive: {:?}", nemesis.faults);
    assert!(
        nemesis.faults.leader_changes >= LEADER_CHANGES_MIN,
        "inconclusive: {:?}",
        nemesis.faults
    );
    let answered = count(&shared.answered);
    assert!(answered >= operations, "inconclusive: {answered} operations only");
    let checked = Instant::now();
    judge(&history, nemesis.cluster.root.path());
    println!("checked in {:?}", checked.elapsed());
    let stale = with_stale_read(&history);
    let verdict = check(&Kv, &stale, &Limits::default());
    assert!(matches!(verdict, Verdict::Violation(_)), "a stale read passed: {verdict}");
}

/// Asserts that the history is linearizable. Writes it to a file if not.
pub(crate) fn judge(history: &KvHistory, root: &std::path::Path) {
    let verdict = check(&Kv, history, &Limits::default());
    if !verdict.is_linearizable() {
        let file = root.join("history.txt");
        // Report the verdict even if the file cannot be written.
        let kept = std::fs::write(&file, history.to_text());
        panic!("{verdict}\nthe history is in {} ({kept:?})", file.display());
    }
    println!("{verdict}");
}

/// The history with one stale read: a value that was overwritten before the read began.
fn with_stale_read(history: &KvHistory) -> KvHistory {
    let mut operations = history.operations().to_vec();
    let (index, old) = stale_read(&operations).expect("a read that can be made stale");
    let ret = operations[index].ret.as_mut().expect("the read was answered");
    ret.output = old;
    let stale: Result<KvHistory, HistoryError> = History::new(operations);
    stale.expect("only one output changed")
}

/// A read, and a stale output for it: a value that a successful compare-and-set had replaced before
/// the read began. Values are unique, so no later write restores it.
fn stale_read(operations: &[Operation<KvInput, KvOutput>]) -> Option<(usize, KvOutput)> {
    operations.iter().find_map(|swap| {
        let KvInput::Cas { key, expect: Some(old), .. } = &swap.input else { return None };
        let ret = swap.ret.as_ref().filter(|ret| ret.output == KvOutput::Swapped(true))?;
        let read = operations.iter().position(|read| {
            read.call > ret.at
                && matches!(&read.input, KvInput::Get { key: it } if it == key)
                && read.ret.is_some()
        })?;
        Some((read, KvOutput::value(old.clone())))
    })
}
