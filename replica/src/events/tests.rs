use super::encoding::encode_block;
use super::feed::{EventPage, Feed};
use super::position::Position;
use super::retained::Retained;
use super::store::{Condition, EventStore, LocalSource};
use crate::{Failure, Reason};
use bytes::BytesMut;
use quorate_consensus::Slot;
use quorate_consensus::batch::put_item;
use std::sync::Arc;

fn store(bytes_max: usize) -> Arc<EventStore> {
    let store = EventStore::new(bytes_max);
    store.begin_era(7, None);
    store.set_condition(Condition::CaughtUp);
    store
}

fn emit(store: &EventStore, slot: u64, events: &[(&str, &str)]) {
    let mut emitted = BytesMut::new();
    for (topic, payload) in events {
        put_item(&mut emitted, topic.as_bytes());
        put_item(&mut emitted, payload.as_bytes());
    }
    store.append(encode_block(Slot(slot), &emitted, &[], &mut BytesMut::new()), &mut Vec::new());
}

fn feed(store: &Arc<EventStore>, topic: &str, after: Position) -> Feed {
    Feed::new(LocalSource::new(Arc::clone(store), topic, after), after)
}

fn drain(feed: &mut Feed) -> Vec<String> {
    let next = || Some(String::from_utf8(feed.try_next().unwrap()?.payload.into()).unwrap());
    std::iter::from_fn(next).collect()
}

// Rule F1.
#[test]
fn feed_resumes_within_a_slot() {
    let store = store(1 << 20);
    emit(&store, 1, &[("b", "1"), ("a", "x"), ("b", "2"), ("b", "")]);
    let first = feed(&store, "b", Position::START).try_next().unwrap().unwrap();
    let mut resumed = feed(&store, "b", first.position);
    assert_eq!(drain(&mut resumed), ["2", ""]);

    emit(&store, 2, &[("b", "3")]);
    assert_eq!(drain(&mut resumed), ["3"]);
}

// Rule F2.
#[test]
fn only_a_real_loss_is_reported() {
    let store = store(4_000);
    emit(&store, 1, &[("quiet", "q"), ("busy", "first")]);
    let mut quiet = feed(&store, "quiet", Position::START);
    assert_eq!(drain(&mut quiet), ["q"]);
    (2..500).for_each(|slot| emit(&store, slot, &[("busy", &slot.to_string())]));
    assert!(store.retained().bytes() <= 4_000);
    assert_eq!(feed(&store, "quiet", quiet.position()).try_next(), Ok(None));

    let error = feed(&store, "busy", Position::START).try_next();
    let Err(Failure::Rejected(Reason::EventsTrimmed { resume })) = error else { panic!() };
    let expected: Vec<_> = (resume.slot().0 + 1..500).map(|it| it.to_string()).collect();
    assert_eq!(drain(&mut feed(&store, "busy", resume)), expected);
}

#[test]
fn forgotten_topics_count_as_trimmed() {
    let store = store(0);
    (1..70_000).for_each(|slot| emit(&store, slot, &[(&slot.to_string(), "x")]));
    assert!(feed(&store, "1", Position::START).try_next().is_err());
    assert_eq!(feed(&store, "1", Position::after(Slot(69_999))).try_next(), Ok(None));
}

#[test]
fn slot_above_the_limit_is_delivered() {
    let (store, payload) = (store(1_000), "x".repeat(50_000));
    emit(&store, 1, &[("a", &payload[..]); 5]);
    assert_eq!(drain(&mut feed(&store, "a", Position::START)), [&payload[..]; 5]);
}

// Rule F3.
#[test]
fn position_from_another_history_is_refused() {
    let (old, restored) = (store(1 << 20), store(1 << 20));
    emit(&old, 1, &[("a", "kept")]);
    restored.restore(old.retained());
    emit(&old, 2, &[("a", "lost")]);
    restored.begin_era(8, None);
    emit(&restored, 4, &[("a", "new")]);

    let mut reader = feed(&old, "a", Position::START);
    let [kept, lost] = [(); 2].map(|()| reader.try_next().unwrap().unwrap().position);
    let mut resumed = feed(&restored, "a", kept);
    assert_eq!(drain(&mut resumed), ["new"]);
    let undone = feed(&restored, "a", lost).try_next();
    assert!(matches!(undone, Err(Failure::Rejected(Reason::EventsUndone { .. }))));
    let foreign = feed(&old, "a", resumed.position()).try_next();
    assert_eq!(foreign, Err(Failure::Rejected(Reason::ForeignPosition)));
}

// Rule F4.
#[test]
fn unverified_replay_serves_nothing() {
    let store = store(1 << 20);
    store.set_condition(Condition::Unverified);
    emit(&store, 1, &[("a", "x")]);
    let mut reader = feed(&store, "a", Position::START);
    assert_eq!(reader.try_next(), Ok(None));
    store.set_condition(Condition::Verified);
    assert_eq!(drain(&mut reader), ["x"]);
}

// Rule F2.
#[test]
fn quiet_feed_resumes_after_many_topics() {
    let store = store(100_000);
    let mut quiet = feed(&store, "quiet", Position::START);
    for slot in 1..40_000 {
        emit(&store, slot, &[(&slot.to_string(), "")]);
        assert_eq!(quiet.try_next(), Ok(None));
    }
    emit(&store, 40_000, &[("quiet", "q")]);
    assert_eq!(drain(&mut feed(&store, "quiet", quiet.position())), ["q"]);
}

#[test]
fn empty_page_round_trips() {
    let (page, mut bytes) = (EventPage::empty(Position::after(Slot(5))), BytesMut::new());
    page.encode_header(&mut bytes);
    page.runs().for_each(|run| bytes.extend_from_slice(run));
    assert_eq!(EventPage::decode(bytes.freeze()), Some(page));
}

// Rule F3.
#[test]
fn quiet_feed_notices_a_restore() {
    let (old, new) = (store(1 << 20), store(1 << 20));
    let mut quiet = feed(&old, "a", Position::after(Slot(100)));
    assert_eq!(quiet.try_next(), Ok(None));

    new.begin_era(8, None);
    emit(&new, 50, &[("a", "would be skipped")]);
    let error = feed(&new, "a", quiet.position()).try_next().unwrap_err();
    assert!(matches!(error, Failure::Rejected(Reason::EventsUndone { .. })), "{error}");
}

// Rule F3.
#[test]
fn feed_notices_that_a_recovery_may_have_replaced_its_event() {
    let (old, new) = (store(1 << 20), store(1 << 20));
    for (store, value) in [(&old, "chosen"), (&new, "not chosen")] {
        emit(store, 1, &[("a", "certain")]);
        emit(store, 2, &[("a", value)]);
    }
    let mut before = feed(&old, "a", Position::START);
    assert_eq!(drain(&mut before), ["certain", "chosen"]);

    new.begin_era(8, Some(Slot(1)));
    let error = feed(&new, "a", before.position()).try_next().unwrap_err();
    let Failure::Rejected(Reason::EventsUndone { resume }) = error else { panic!("{error}") };
    assert_eq!(drain(&mut feed(&new, "a", resume)), ["not chosen"]);
}

// Rule F4.
#[test]
fn feed_waits_for_a_replica_behind_the_upgrade() {
    let (ahead, behind) = (store(1 << 20), EventStore::new(1 << 20));
    behind.set_condition(Condition::CaughtUp);
    emit(&ahead, 1, &[("a", "first"), ("a", "second")]);
    let first = feed(&ahead, "a", Position::START).try_next().unwrap().unwrap();
    let mut resumed = feed(&behind, "a", first.position);
    assert_eq!(resumed.try_next(), Ok(None));
    behind.restore(ahead.retained());
    assert_eq!(drain(&mut resumed), ["second"]);
}

#[test]
fn retained_events_round_trip() {
    let (before, after) = (store(4_000), store(4_000));
    (1..100).for_each(|slot| emit(&before, slot, &[("a", &slot.to_string()), ("b", "")]));
    let (mut retained, mut head) = (before.retained(), BytesMut::new());
    retained.put_head(&mut head);
    let mut decoded = Retained::decode_head(head.freeze()).unwrap();
    while let Some(runs) = retained.take_runs() {
        assert_eq!(decoded.clone().add_runs(runs[..runs.len() - 1].to_vec().into()), None);
        decoded.add_runs(runs.into()).unwrap();
    }
    after.restore(decoded);
    for start in (0..100).map(|slot| Position::after(Slot(slot))) {
        assert_eq!(feed(&after, "a", start).try_next(), feed(&before, "a", start).try_next());
    }
}

#[test]
fn position_round_trip() {
    let position = Position { era: 0xab, ..Position::after(Slot(812)) };
    assert_eq!(Position::from_bytes(position.to_bytes()), position);
    let text = position.to_string();
    assert_eq!(format!("\u{feff}{text}\r\n").parse(), Ok(position));
    assert!((0..text.len()).all(|end| text[..end].parse::<Position>().is_err()));
}

#[test]
fn concurrent_readers_miss_no_wake_up() {
    let store = store(1 << 30);
    let read = |mut feed: Feed| (0..20_000).all(|_| feed.wait().is_ok());
    let readers = [(); 3].map(|()| feed(&store, "a", Position::START));
    let readers = readers.map(|feed| std::thread::spawn(move || read(feed)));
    (1..=20_000).for_each(|slot| emit(&store, slot, &[("a", "x")]));
    assert!(readers.into_iter().all(|reader| reader.join().unwrap()));
}
