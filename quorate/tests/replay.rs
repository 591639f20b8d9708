//! Tests stepping through a directory's log, and what an export keeps.

use quorate::replay::{Call, PointInTime, Replay, ReplayError, Target};
use quorate::session::{Ended, SessionInfo};
use quorate::typed::decode;
use quorate::{
    Builder, Context, Effects, Position, Replica, Slot, Typed, TypedClient, TypedContext,
    TypedStateMachine,
};
use quorate_rig::until;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::ops::RangeBounds;
use std::time::Duration;
use tempfile::TempDir;

const TOPIC: &str = "news";
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize, Debug, PartialEq)]
enum Order {
    Add(u64),
    /// Rings as soon as time advances.
    SetAlarm,
    Lease(Duration),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Desk {
    sum: u64,
    has_alarm: bool,
}

impl TypedStateMachine for Desk {
    type Command = Order;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, context: &TypedContext<Self>, order: Order) -> u64 {
        match order {
            Order::Add(amount) => {
                self.sum += amount;
                context.emit(TOPIC, &format!("sum {}", self.sum));
            }
            Order::SetAlarm => self.has_alarm = true,
            Order::Lease(ttl) => context.keep_session("lease", ttl),
        }
        self.sum
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) {}

    fn next_deadline_ms(&self) -> Option<u64> {
        self.has_alarm.then_some(0)
    }

    fn advance(&mut self, context: &TypedContext<Self>) -> std::io::Result<()> {
        if std::mem::take(&mut self.has_alarm) {
            context.emit(TOPIC, "alarm");
        }
        Ok(())
    }

    fn session_ended(
        &mut self,
        context: &TypedContext<Self>,
        session: &SessionInfo,
        why: Ended,
    ) -> std::io::Result<()> {
        context.emit(TOPIC, &format!("{} {why:?}", session.name()));
        Ok(())
    }
}

fn empty() -> Typed<Desk> {
    Typed::new(Desk::default())
}

/// A cluster of one replica.
struct Site {
    client: TypedClient<Desk>,
    replica: Replica,
    directory: TempDir,
}

impl Site {
    fn start(prepare: impl FnOnce(Builder) -> Builder) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
        let builder = builder.segment_bytes(256 << 10).adjust(|options| {
            options.command_bytes_max = 16 << 10;
            options.unstable.batch_bytes_max = 16 << 10;
            options.log_tail_bytes = 0;
        });
        let replica = prepare(builder).start(empty()).inspect(crate::init).unwrap();
        Self { client: replica.handle().into(), replica, directory }
    }

    fn with_history() -> Self {
        Self::start(|builder| builder.adjust(|options| options.history = HOUR))
    }

    fn execute(&self, order: Order) -> Slot {
        self.client.execute(&order).with_slot().wait().unwrap().1
    }

    /// Only a later record shows that `slot` is committed, and not always the next one.
    fn record_commit(&self, slot: Slot) {
        until("the log shows the commit", || {
            self.execute(Order::Add(0));
            PointInTime::new(self.directory.path(), Target::Slot(slot)).replay(empty).is_ok()
        });
    }

    fn checkpoint(&self) {
        self.replica.handle().checkpoint().wait().unwrap();
    }

    fn events(&self, count: usize) -> Vec<(Position, String)> {
        let mut feed = self.client.subscribe_to(TOPIC, Position::START);
        let mut next = || feed.wait_timeout(Duration::from_secs(60)).unwrap().unwrap();
        (0..count).map(|_| next()).map(|event| (event.position, event.payload)).collect()
    }

    /// The reply to each command in `slots`.
    fn replies(&self, slots: impl RangeBounds<Slot>) -> Result<Vec<u64>, ReplayError> {
        let mut replies = Vec::new();
        Replay::step_through(&self.directory, empty(), slots, |step| {
            replies.extend(Typed::decode_step(step).map(|(_, reply)| reply));
        })?;
        Ok(replies)
    }
}

#[test]
fn each_command_of_a_slot_has_its_own_step() {
    let site = Site::with_history();
    let session = site.client.open_session("gateway", HOUR).wait().unwrap();
    let orders: Vec<_> = (0..200).map(|_| session.execute(&Order::Add(1)).with_slot()).collect();
    let slots: Vec<_> = orders.into_iter().map(|order| order.wait().unwrap().1).collect();
    let events = site.events(200);
    site.record_commit(slots[199]);

    let (mut index, mut number_max) = (0, 0);
    Replay::step_through(&site.directory, empty(), ..=slots[199], |step| {
        let Call::Command { number, .. } = step.call else { return };
        let sum = index as u64 + 1;
        assert_eq!(Typed::decode_step(step), Some((Order::Add(1), sum)));
        assert_eq!((step.slot, step.machine.state().sum), (slots[index], sum));
        assert_eq!(step.session.unwrap().name(), "gateway");
        let [event] = step.events else { panic!("{:?}", step.events) };
        assert_eq!(event.topic, TOPIC);
        assert_eq!((event.position, decode(event.payload).unwrap()), events[index]);

        if index % 50 == 1 {
            let before = Target::Before { slot: step.slot, number };
            let replay = PointInTime::new(site.directory.path(), before).replay(empty);
            assert_eq!(replay.unwrap().machine().state().sum, sum - 1);
        }
        (index, number_max) = (index + 1, number_max.max(number));
    })
    .unwrap();
    assert_eq!(index, 200);
    assert!(number_max > 1, "no two commands have shared a slot");
}

#[test]
fn timers_and_sessions_are_steps() {
    let site = Site::with_history();
    site.execute(Order::SetAlarm);
    site.execute(Order::Lease(Duration::from_millis(50)));
    site.events(2);

    let mut seen = Vec::new();
    Replay::step_through(&site.directory, empty(), .., |step| {
        for event in step.events {
            let call = match step.call {
                Call::SessionEnded(_, why) => format!("{why:?}"),
                call => format!("{call:?}"),
            };
            let session = step.session.map_or("-", SessionInfo::name);
            seen.push(format!("{call} {session}: {}", decode::<String>(event.payload).unwrap()));
        }
    })
    .unwrap();
    assert_eq!(seen, ["Advance -: alarm", "Expired lease: lease Expired"]);
}

#[test]
fn a_range_spans_checkpoints() {
    let site = Site::with_history();
    let slots = [(); 6].map(|()| (site.execute(Order::Add(1)), site.checkpoint()).0);
    assert_eq!(site.replies(slots[1]..=slots[4]).unwrap(), [2, 3, 4, 5]);
    assert_eq!(site.replies(slots[1]..slots[3]).unwrap(), [2, 3]);
    assert_eq!(site.replies(..=slots[1]).unwrap(), [1, 2]);
    assert_eq!(site.replies(slots[4]..).unwrap(), [5, 6]);
}

#[test]
fn a_refusal_names_the_retained_slots() {
    let site = Site::start(|builder| builder);
    let first = site.execute(Order::Add(1));
    until("the log is trimmed", || {
        // The state machine rejects this, so it has no reply.
        for _ in 0..20 {
            site.replica.handle().propose(&[9; 15_000]).wait().unwrap();
        }
        site.checkpoint();
        matches!(site.replies(first..), Err(ReplayError::NotRetained { .. }))
    });
    site.execute(Order::Add(1));
    let Site { replica, directory, .. } = site;
    replica.stop();

    let step = |first: Slot| Replay::step_through(&directory, empty(), first.., |_| {});
    let error = step(first).unwrap_err();
    let ReplayError::NotRetained { retained, .. } = &error else { panic!("{error}") };
    let (start, end) = (*retained.start(), *retained.end());
    assert!(error.to_string().contains(&format!("slots {start} to {end}")), "{error}");
    for slot in [start, end] {
        assert_eq!(step(slot).unwrap().machine().state().sum, 2);
    }
    for slot in [start.previous(), end.next()] {
        assert!(matches!(step(slot), Err(ReplayError::NotRetained { .. })));
    }
}

#[test]
fn trying_a_command_in_a_step_changes_nothing() {
    let site = Site::with_history();
    site.execute(Order::Add(1));
    let last = site.execute(Order::Add(2));
    site.record_commit(last);

    let stepped = Replay::step_through(&site.directory, empty(), ..=last, |step| {
        let context = Context { slot: step.slot, time_ms: 0, version: 1, reply_bytes_max: 100 };
        let trial = || step.machine.state().clone().apply(&context.into(), Order::Add(9));
        assert_eq!(Effects::capture(None, trial).1.events.len(), 1);
    });
    let plain = PointInTime::new(site.directory.path(), Target::Slot(last)).replay(empty);
    assert_eq!(stepped.unwrap().digest(), plain.unwrap().digest());
}

#[test]
fn a_step_has_the_time_that_a_target_uses() {
    let site = Site::with_history();
    site.execute(Order::Add(1));
    site.execute(Order::SetAlarm);
    site.events(2);
    site.execute(Order::Add(1));

    let mut times_ms = Vec::new();
    Replay::step_through(&site.directory, empty(), .., |step| {
        times_ms.extend(Typed::decode_step(step).map(|_| step.time_ns / 1_000_000));
    })
    .unwrap();
    let replay = PointInTime::new(site.directory.path(), Target::Time(times_ms[0])).replay(empty);
    assert_eq!(replay.unwrap().machine().state().sum, 1);
}

#[test]
fn an_export_keeps_events_and_sessions() {
    let site = Site::with_history();
    site.execute(Order::Add(1));
    site.checkpoint();
    let _session = site.client.open_session("gateway", HOUR).wait().unwrap();
    site.execute(Order::Add(2));
    let last = site.execute(Order::Lease(HOUR));
    site.execute(Order::Add(4));

    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let backup = home.path().join("backup");
    PointInTime::new(site.directory.path(), Target::Slot(last)).export(empty, &backup).unwrap();
    let restored = Site::start(|builder| {
        builder.restore(File::open(&backup).unwrap()).unwrap();
        builder
    });
    let refusal = restored.client.open_session("lease", HOUR).wait().unwrap_err();
    assert_eq!(refusal, quorate::Failure::Rejected(quorate::Reason::SessionEnded(Ended::Fenced)));
    let events: Vec<_> = restored.events(3).into_iter().map(|(_, text)| text).collect();
    assert_eq!(events, ["sum 1", "sum 3", "gateway NewCluster"]);
}
