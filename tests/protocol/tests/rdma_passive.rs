//! Tests passive followers on the fake verbs device. A write must commit while both followers are
//! stopped, and must survive the election of a new leader.

use crate::fake_device;
use quorate_consensus::Nanos;
use quorate_nics::fake::Fabric;
use quorate_replica::NodeOptions;
use quorate_rig::machines::CommandLog;
use quorate_rig::{Driven, Turns};

struct Three {
    driven: Driven,
    stories: Vec<CommandLog>,
}

impl Turns for Three {
    fn turn(&mut self) {
        self.driven.turn();
    }
}

impl Three {
    fn start(fabric: &'static Fabric, passive: bool) -> Self {
        let mut stories = Vec::new();
        let story = || {
            stories.push(CommandLog::default());
            stories[stories.len() - 1].clone()
        };
        let set = |options: &mut NodeOptions| options.unstable.passive = passive;
        let driven = fake_device::three(fabric, set, |transport| transport, story);
        Self { driven, stories }
    }

    fn told(&self, at: usize) -> usize {
        self.stories[at].commands().len()
    }

    /// Applies one command on all replicas. Returns the leader and the followers.
    fn settled(&mut self) -> (usize, Vec<usize>) {
        let leader = self.driven.leader().unwrap();
        let done = self.driven.node(leader).handle().propose(b"first");
        self.until("one command", |three| (0..3).all(|at| three.told(at) == 1));
        done.wait().unwrap();
        // The rows of the followers confirm passive mode.
        self.turns(2_000);
        let leader = self.driven.leader().unwrap();
        (leader, (0..3).filter(|at| *at != leader).collect())
    }

    /// Runs only the leader. Time hardly advances, so that it does not miss its followers.
    fn leader_alone(&mut self, followers: &[usize]) {
        self.driven.pause_only(followers);
        self.driven.step = Nanos(100);
    }
}

// Rules B1, B2.
#[test]
#[ignore = "slow"]
fn write_to_stopped_followers_commits_and_survives_failover() {
    let mut three = Three::start(Fabric::new(21), true);
    let (leader, followers) = three.settled();
    let last_slot = |three: &Three, at: usize| three.driven.core(at).last_slot();
    let seen: Vec<_> = followers.iter().map(|at| last_slot(&three, *at)).collect();
    let done = three.driven.node(leader).handle().propose(b"unseen");
    three.leader_alone(&followers);
    three.until("a completed write is a vote", |three| {
        assert!(three.driven.core(leader).is_leader());
        three.told(leader) == 2
    });
    done.wait().unwrap();
    for (at, seen) in followers.iter().zip(&seen) {
        assert_eq!(last_slot(&three, *at), *seen, "it has looked");
    }
    // The leader is stopped, and its channels remain up. Both followers have its acknowledged
    // writes.
    three.driven.pause_only(&[leader]);
    three.driven.step = Nanos(50_000);
    three.until("another leader that has it", |three| {
        three.driven.leader_among(&followers).is_some()
            && followers.iter().all(|at| three.told(*at) == 2)
    });
    for at in followers {
        assert_eq!(three.stories[at].commands()[1], b"unseen");
    }
}

#[test]
fn write_waits_for_followers_that_are_not_passive() {
    let mut three = Three::start(Fabric::new(22), false);
    let (leader, followers) = three.settled();
    let _done = three.driven.node(leader).handle().propose(b"unseen");
    three.leader_alone(&followers);
    three.turns(5_000);
    assert_eq!(three.told(leader), 1);
}
