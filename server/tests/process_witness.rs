//! Two voters and a witness: availability after one voter is killed, and no loss of acknowledged
//! writes.
//!
//! Rules W1, W2, W4, W6, W7.

use crate::process::client::{Client, Outcome, Reply};
use crate::process::load::{Account, Load};
use crate::process::{self, Cluster, PATIENCE, wait};
use crate::process_backup::{ran, text};
use quorate::{RoleName, Slot, Status};
use std::time::Duration;

const WITNESS: u16 = 3;

/// Starts two voters and adds a witness.
fn start(name: &str, copies: &str) -> Cluster {
    let mut cluster = Cluster::prepare_of(2, name, "file", |config| {
        config.client.request_timeout_ms = Some(1_000);
        // A small cache, so that lagging replicas need the log.
        config.limits.cache_bytes_max = Some(16 << 10);
    });
    cluster.start_all();
    add_witness(&mut cluster, copies);
    cluster
}

fn add_witness(cluster: &mut Cluster, copies: &str) {
    cluster.leader();
    let node = cluster.join_with(|config| {
        config.replica.witness = true;
        // The members include the witness already.
        config.members.pop();
    });
    assert_eq!(node, WITNESS);
    let peer = cluster.ports.peer(node);
    let client = cluster.address(node);
    // The leader rejects the change while the witness is not connected: retry.
    wait("the witness is a member", PATIENCE, || {
        let added =
            cluster.member(&["add", "3", &peer, &client, "--witness", "--min-data-copies", copies]);
        let printed = String::from_utf8_lossy(&added.stdout).into_owned();
        (added.status.success() && printed.contains("is a witness")).then_some(())
    });
    wait("the witness votes", PATIENCE, || {
        let report = cluster.report(WITNESS)?;
        (report.role == RoleName::Witness && report.votes && report.witness).then_some(())
    });
}

/// The leader.
fn leads(cluster: &Cluster) -> u16 {
    wait("a leader", PATIENCE, || {
        (1..=2).find(|node| {
            cluster.report(*node).is_some_and(|report| report.role == RoleName::Leader)
        })
    })
}

/// Waits until a read at `node` returns `value`, or until `excused` accepts its status. Returns
/// whether the read succeeded.
fn reads(
    cluster: &Cluster,
    node: u16,
    (key, value): (&str, &str),
    excused: impl Fn(&Status) -> bool,
) -> bool {
    let mut client = Client::new(&cluster.address(node));
    wait("a linearizable read", PATIENCE, || match client.words(&format!("GET {key}")) {
        Outcome::Reply(reply) => {
            assert_eq!(reply, Reply::text(value));
            Some(true)
        }
        Outcome::Rejected(_) | Outcome::Unknown(_) => {
            cluster.report(node).is_some_and(|report| excused(&report)).then_some(false)
        }
    })
}

#[test]
fn one_data_copy_writes_continue_after_either_voter_is_killed() {
    let mut cluster = start("witness-one", "1");
    let list = String::from_utf8_lossy(&cluster.member(&["list"]).stdout).into_owned();
    assert!(list.contains("3     witness") && list.contains("only copy"), "{list}");
    let mut account = Account::default();
    for round in 0..4 {
        let load = Load::start(&cluster.addresses(), 2, round);
        load.advance(200);
        let leader = leads(&cluster);
        // Kill the follower, then the leader.
        let gone = if round % 2 == 0 { 3 - leader } else { leader };
        let left = 3 - gone;
        let waits = |cluster: &Cluster| {
            let log = std::fs::read_to_string(&cluster.replicas[usize::from(left) - 1].log);
            log.unwrap_or_default().matches("the election waits for another voter").count()
        };
        let waited = waits(&cluster);
        cluster.kill(gone);
        let goal = load.acknowledged() + 200;
        let served = wait("a write, or a log line about the missing voter", PATIENCE, || {
            let served = load.acknowledged() >= goal;
            (served || waits(&cluster) > waited).then_some(served)
        });
        // A follower that was paused just before its leader was killed lacks entries that the
        // witness and the leader have committed (W6), and must wait for the leader.
        assert!(served || gone == leader, "the surviving leader has all entries");
        if served {
            assert_eq!(leads(&cluster), left);
        } else {
            println!("round {round}: replica {left} was paused and waits for {gone}");
        }
        cluster.restart(gone);
        load.advance(50);
        account.add(load.stop());
        cluster.converged();
    }
    for node in 1..=2 {
        account.check(&cluster.address(node));
    }
}

#[test]
fn two_data_copies_reads_continue_and_writes_wait() {
    let mut cluster = start("witness-two", "2");
    let load = Load::start(&cluster.addresses(), 1, 0);
    load.advance(200);
    let account = load.stop();
    for round in 0..2 {
        let leader = leads(&cluster);
        let key = format!("before-{round}");
        let value = format!("value-{round}");
        let mut client = Client::new(&cluster.address(leader));
        wait("a write", PATIENCE, || {
            client.words(&format!("SET {key} {value}")).is_ok().then_some(())
        });
        cluster.converged();
        // Kill the follower, then the leader.
        let gone = if round == 0 { 3 - leader } else { leader };
        let left = 3 - gone;
        cluster.kill(gone);
        let leads = |report: &Status| report.role == RoleName::Leader;
        wait("leadership at the remaining voter", PATIENCE, || {
            cluster.report(left).filter(leads).map(|_| ())
        });
        // The killed leader may have had an entry in flight. The remaining voter cannot decide
        // whether it is committed until the other one restarts, and rejects reads until then.
        let open = |report: &Status| leads(report) && report.last_slot > report.commit_slot.next();
        let seen = (&*key, &*value);
        let served = reads(&cluster, left, seen, open);
        let before = cluster.report(left).map(|report| report.ballot);
        let mut client = Client::new(&cluster.address(left)).timeout(Duration::from_secs(30));
        let outcome = client.words(&format!("SET after-{round} there"));
        assert!(!outcome.is_ok(), "acknowledged with one copy: {outcome:?}");
        // Reads continue while the write waits, unless a new leader was elected on a slow machine.
        let anew = |report: &Status| Some(&report.ballot) != before.as_ref();
        reads(&cluster, left, seen, |report| !served || anew(report));
        cluster.restart(gone);
        wait("a write", PATIENCE, || {
            client.words(&format!("SET again-{round} there")).is_ok().then_some(())
        });
        reads(&cluster, left, seen, |_| false);
        if !matches!(outcome, Outcome::Rejected(_)) {
            // The command was proposed, and is committed now.
            reads(&cluster, left, (&format!("after-{round}"), "there"), |_| false);
        }
    }
    cluster.converged();
    for node in 1..=2 {
        account.check(&cluster.address(node));
    }
}

// Rule V2.
#[test]
fn witness_is_rejected_while_a_member_does_not_support_it() {
    let mut cluster = Cluster::prepare_of(2, "witness-old", "file", |config| {
        config.replica.protocol_max = (config.replica.node == 2).then_some(2);
    });
    cluster.start_all();
    cluster.leader();
    let node = cluster.join_with(|config| {
        config.replica.witness = true;
        config.members.pop();
    });
    let peer = cluster.ports.peer(node);
    let client = cluster.address(node);
    let add = ["add", "3", &peer, &client, "--witness"];
    wait("version 2", PATIENCE, || (cluster.report(leads(&cluster))?.protocol == 2).then_some(()));
    // The reason is the same at both leaders. Right after the start it may be a missing connection.
    wait("a rejection because of the version", PATIENCE, || {
        let rejected = cluster.member(&add);
        assert!(!rejected.status.success(), "{rejected:?}");
        String::from_utf8_lossy(&rejected.stderr).contains("up to version 2").then_some(())
    });
    let report = cluster.report(leads(&cluster)).expect("a report");
    assert_eq!(report.protocol, 2, "the version is unchanged without a witness");
    cluster.kill(2);
    cluster.replica(2).config.replica.protocol_max = None;
    cluster.restart(2);
    cluster.leader();
    wait("the witness is a member", PATIENCE, || {
        cluster.member(&add).status.success().then_some(())
    });
    wait("the version rises", PATIENCE, || (cluster.report(WITNESS)?.protocol == 3).then_some(()));
}

/// Number of log records with and without payloads.
fn payloads_of(cluster: &Cluster, node: u16) -> (usize, usize) {
    let log = &cluster.replicas[usize::from(node) - 1].config.replica.directory;
    let export = process::quorate(&["log", "export", &log.to_string_lossy()]);
    let text = String::from_utf8_lossy(&export.stdout).into_owned();
    (text.matches("\"commands\"").count(), text.matches("\"digest_only\"").count())
}

#[test]
fn witness_rejects_clients_stores_no_payloads_and_remains_a_witness() {
    let mut cluster = start("witness-kind", "2");
    let leader = leads(&cluster);
    let mut client = Client::new(&cluster.address(WITNESS));
    for command in ["GET key", "SET key value", "INCR counter"] {
        let outcome = client.words(command);
        let Outcome::Rejected(text) = &outcome else { panic!("{outcome:?}") };
        let place = |node: u16| format!("ask replica {node} at {}", cluster.address(node));
        let named = text.contains(&place(1)) || text.contains(&place(2));
        assert!(text.contains("is a witness") && named, "{text}");
    }
    // After a long downtime the witness continues from the current slot.
    cluster.kill(WITNESS);
    let load = Load::start(&cluster.addresses(), 2, 0);
    load.advance(2_000);
    cluster.restart(WITNESS);
    let goal = cluster.report(leader).map_or(Slot::ZERO, |report| report.commit_slot);
    wait("the witness has caught up", PATIENCE, || {
        let report = cluster.report(WITNESS)?;
        (report.commit_slot >= goal && report.votes).then_some(())
    });
    load.advance(500);
    let account = load.stop();
    cluster.converged();
    account.check(&cluster.address(leader));
    // Stop the replicas, which release their directories.
    cluster.kill_all();
    let (commands, digest_only) = payloads_of(&cluster, WITNESS);
    assert!(commands == 0 && digest_only > 0, "{commands} payloads, {digest_only} without");
    let (commands, digest_only) = payloads_of(&cluster, leader);
    assert!(commands > 0 && digest_only == 0, "{commands} payloads, {digest_only} without");
    // A voter cannot start as a witness, and vice versa.
    for (node, witness) in [(WITNESS, false), (leader, true)] {
        let replica = cluster.replica(node);
        (replica.config.replica.witness, replica.config.replica.join) = (witness, true);
        cluster.restart(node);
        wait("it ends", PATIENCE, || cluster.ended(node));
        let printed = cluster.replica(node).logged();
        assert!(printed.contains("empty its directory"), "{printed}");
    }
}

// Rule W2: the log of such a cluster begins after slots that the witness has not applied.
#[test]
fn witness_joins_a_restored_cluster() {
    let mut cluster = Cluster::prepare_of(2, "witness-restored", "file", |_| {});
    cluster.start_all();
    let address = cluster.address(cluster.leader());
    assert!(Client::new(&address).insist("SET key old").is_ok());
    let file = text(&cluster.root.path().join("backup"));
    ran(&["backup", &address, &file], 0);
    cluster.kill_all();
    for node in 1..=2 {
        let replica = cluster.replica(node);
        std::fs::remove_dir_all(&replica.config.replica.directory).expect("it is there");
        ran(&["restore", &file, "--config", &text(&replica.file)], 0);
    }

    cluster.start_all();
    add_witness(&mut cluster, "1");
    assert!(Client::new(&address).insist("SET key new").is_ok());
    cluster.wait("the witness has applied all slots", || {
        cluster.report(WITNESS).filter(|report| report.applied_slot == report.commit_slot)
    });
}
