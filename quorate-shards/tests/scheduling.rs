//! How the shards of a host share its threads.

use quorate::options::StorageBackend;
use quorate::status::Problem;
use quorate::{
    Builder, BytesMut, Context, Failure, Handle, Pending, Reason, Replica, Slot, StartError,
    StateMachine,
};
use quorate_rig::until;
use quorate_shards::Host;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Records all shards' commands. A `slow…` command exceeds an iteration's time budget for tasks,
/// and `block` blocks until it is released.
#[derive(Clone, Default)]
struct Journal {
    entries: Arc<Mutex<Vec<(String, Slot)>>>,
    is_released: Arc<AtomicBool>,
}

impl Journal {
    fn commands(&self) -> Vec<String> {
        self.entries.lock().unwrap().iter().map(|(command, _)| command.clone()).collect()
    }

    /// Occupies the main thread of the host.
    fn block(&self, handle: &Handle) -> Pending {
        let pending = handle.propose(b"block");
        until("the command runs", || self.commands().contains(&"block".to_owned()));
        pending
    }

    fn release(&self) {
        self.is_released.store(true, Ordering::Release);
    }
}

impl StateMachine for Journal {
    fn apply(&mut self, context: &Context, command: &[u8], _: &mut BytesMut) {
        let text = String::from_utf8_lossy(command).into_owned();
        self.entries.lock().unwrap().push((text, context.slot));
        if command == b"block" {
            until("the release", || self.is_released.load(Ordering::Acquire));
        } else if command.starts_with(b"slow") {
            std::thread::sleep(Duration::from_millis(12));
        }
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

/// A host whose shards have one member.
fn builder() -> Builder {
    let builder =
        Replica::builder(1).members(["127.0.0.1:0"]).storage_backend(StorageBackend::Memory);
    builder.adjust(|options| options.request_timeout = Duration::from_secs(60))
}

/// Opens shards, and waits until each has applied a command.
fn open(host: &Host, count: u16, journal: &Journal) -> Vec<Handle> {
    let handles: Vec<_> = (0..count)
        .map(|id| host.open(id, journal.clone()).inspect(quorate_rig::init).unwrap())
        .collect();
    propose_to_all(&handles);
    journal.entries.lock().unwrap().clear();
    handles
}

fn propose_to_all(handles: &[Handle]) {
    let pending: Vec<_> = handles.iter().map(|handle| handle.propose(b"fast")).collect();
    pending.into_iter().for_each(|pending| drop(pending.wait().unwrap()));
}

#[test]
fn commands_are_applied_although_the_protocol_takes_longer_than_a_turn() {
    const SHARDS: u16 = 30;
    // Make each visit to a shard take a millisecond, to simulate visiting many shards.
    let visits = Arc::new(AtomicU64::new(0));
    let is_slow = Arc::new(AtomicBool::new(false));
    let is_eligible = {
        let visits = Arc::clone(&visits);
        let is_slow = Arc::clone(&is_slow);
        move || {
            if is_slow.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
                visits.fetch_add(1, Ordering::Relaxed);
            }
            true
        }
    };
    let builder = builder().adjust(|options| options.unstable.quiesce_after_heartbeats = 0);
    let host = Host::start(builder.leader_eligible(is_eligible)).unwrap();
    let handles = open(&host, SHARDS, &Journal::default());
    is_slow.store(true, Ordering::Relaxed);
    let turns = || visits.load(Ordering::Relaxed) / u64::from(SHARDS);
    until("the turns are long", || turns() >= 3);

    let before = turns();
    propose_to_all(&handles);
    // With only one task per iteration, there would be as many iterations as shards.
    let turns = turns() - before;
    assert!(turns < u64::from(SHARDS) / 2, "{turns} turns");
}

#[test]
fn shards_take_turns_with_their_commands() {
    // Fast commands share an iteration, while each slow one ends its iteration.
    for speed in ["fast", "slow"] {
        let journal = Journal::default();
        let host = Host::start(builder()).unwrap();
        let handles = open(&host, 4, &journal);
        let blocked = journal.block(&handles[3]);

        // The shards commit meanwhile, each command in a slot of its own.
        let waiting = &handles[..3];
        let applied: Vec<Slot> = waiting.iter().map(Handle::applied_slot).collect();
        let mut pending = vec![blocked];
        for count in 1..=4 {
            for (shard, handle) in waiting.iter().enumerate() {
                pending.push(handle.propose(format!("{speed} {shard}").as_bytes()));
            }
            for (handle, applied) in waiting.iter().zip(&applied) {
                let slot = Slot(applied.0 + count);
                until("the command is committed", || handle.status().commit_slot >= slot);
            }
        }
        assert_eq!(journal.commands(), ["block"], "the state machines share one thread");

        // No shard may get more than one slot ahead of the others. We count slots instead of
        // commands, because a session that waits for long adds slots without commands.
        journal.release();
        pending.into_iter().for_each(|pending| drop(pending.wait().unwrap()));
        let round = |(command, slot): &(String, Slot)| {
            let shard: usize = command.split_once(' ').unwrap().1.parse().unwrap();
            slot.0 - applied[shard].0
        };
        let entries = journal.entries.lock().unwrap();
        assert!(entries[1..].iter().map(round).is_sorted(), "{entries:?}");
    }
}

#[test]
fn a_shard_that_is_closed_during_a_command_stops_after_it() {
    let journal = Journal::default();
    let host = Host::start(builder()).unwrap();
    let handles = open(&host, 2, &journal);
    let handle = &handles[0];
    let blocked = journal.block(handle);

    host.close(0);
    assert_eq!(blocked.wait(), Err(Failure::Unknown(Reason::Stopped)));
    assert_eq!(handle.propose(b"fast").wait(), Err(Failure::Rejected(Reason::Stopped)));

    // Shards are closed in order, so the first one is completely closed after this.
    let other = handles[1].propose(b"fast");
    host.close(1);
    assert!(other.wait().is_err());
    let early = host.open(0, Journal::default());
    assert!(matches!(early, Err(StartError::Options(_))), "{early:?}");
    assert!(!handle.is_stopped() && host.handle(0).is_none());

    journal.release();
    until("the shard has stopped", || handle.is_stopped());
    assert_eq!(handle.status().problem, Some(Problem::Stopped));
    let successor = Journal::default();
    host.open(0, successor.clone())
        .inspect(quorate_rig::init)
        .unwrap()
        .propose(b"fast")
        .wait()
        .unwrap();
    assert_eq!(successor.commands(), ["fast"]);
}

/// A state machine whose destructor blocks until it is released.
struct Large(Journal);

impl StateMachine for Large {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

impl Drop for Large {
    fn drop(&mut self) {
        self.0.entries.lock().unwrap().push(("drop".into(), Slot::ZERO));
        until("the release", || self.0.is_released.load(Ordering::Acquire));
    }
}

#[test]
fn a_slow_destructor_stalls_no_other_shard() {
    let journal = Journal::default();
    let host = Host::start(builder()).unwrap();
    let other = open(&host, 1, &Journal::default());
    let large = host.open(1, Large(journal.clone())).inspect(quorate_rig::init).unwrap();
    large.propose(b"fast").wait().unwrap();

    host.close(1);
    until("the destructor runs", || journal.commands() == ["drop"]);
    propose_to_all(&other);
    assert!(!large.is_stopped());
    journal.release();
    until("the shard has stopped", || large.is_stopped());
}

#[test]
fn options_are_validated_together_with_the_shard_defaults() {
    let host = Host::start(builder().adjust(|options| options.ring_bytes = 1 << 20)).unwrap();
    open(&host, 1, &Journal::default());
}

#[test]
fn a_shard_is_opened_again_as_it_was_opened_first() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let peers = quorate_rig::loopback_addresses(2);
    let start = |node: u16| {
        let builder = Replica::builder(node).member(node, &peers[usize::from(node) - 1]);
        Host::start(builder.directory(directory.path().join(node.to_string()))).unwrap()
    };
    let hosts = [1, 2].map(start);
    let shared = hosts.each_ref().map(|host| {
        host.shard(0)
            .member(1, &peers[0])
            .member(2, &peers[1])
            .open(Journal::default())
            .inspect(quorate_rig::init)
            .unwrap()
    });
    propose_to_all(&shared);
    hosts[1].shard(1).member(1, &peers[0]).open(Journal::default()).unwrap();
    drop(hosts);

    let hosts = [1, 2].map(start);
    propose_to_all(
        &hosts
            .each_ref()
            .map(|host| host.open(0, Journal::default()).inspect(quorate_rig::init).unwrap()),
    );
    let owner = hosts[0].open(1, Journal::default()).inspect(quorate_rig::init).unwrap();
    let joining = hosts[1].open(1, Journal::default()).unwrap();
    until("a leader", || owner.barrier().wait().is_ok());
    owner.add_member(2, &peers[1]).wait().unwrap();
    until("one shard", || joining.status().cluster == owner.status().cluster);

    // A new log forgets them.
    drop(hosts);
    std::fs::remove_dir_all(directory.path().join("2/shard-0")).unwrap();
    open(&start(2), 1, &Journal::default());
}

#[test]
fn threads_share_a_host() {
    let host = Arc::new(Host::start(builder()).unwrap());
    let open = |thread: u16| {
        let host = Arc::clone(&host);
        std::thread::spawn(move || {
            // The threads compete for the same shards.
            let ids = (0..8).map(|id| (id + thread) % 8);
            ids.filter(|id| host.open(*id, Journal::default()).inspect(quorate_rig::init).is_ok())
                .count()
        })
    };
    let threads: Vec<_> = (0..4).map(open).collect();
    assert_eq!(threads.into_iter().map(|thread| thread.join().unwrap()).sum::<usize>(), 8);

    let handles: Vec<_> = (0..8).map(|id| host.handle(id).unwrap()).collect();
    propose_to_all(&handles);
}
