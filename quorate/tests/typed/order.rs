//! Equal values have equal bytes, and the order of a list is part of its value (rules D4 and V10).

use quorate::{AnyStateMachine, Position, Replica, Typed, TypedClient, TypedContext};
use quorate::{TypedStateMachine, typed};
use quorate_rig::{loopback_addresses, until};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::path::Path;

/// Returns and emits its whole state.
#[derive(Clone, Serialize, Deserialize)]
struct Holder<T>(T);

impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> TypedStateMachine for Holder<T> {
    type Command = ();
    type Reply = T;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, context: &TypedContext<Self>, (): ()) -> T {
        context.emit("state", &self.0);
        self.0.clone()
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) {}
}

/// Lets three replicas compare their states, and checks that only the third has diverged.
fn assert_third_diverges<M: TypedStateMachine>(state: impl Fn(bool) -> M) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(3);
    let replicas = [1, 2, 3].map(|node| {
        let builder = Replica::builder(node).members(&addresses).segment_bytes(64 << 10);
        let builder = builder.directory(directory.path().join(node.to_string()));
        builder.start(Typed::new(state(node == 3))).inspect(crate::init).unwrap()
    });
    replicas.iter().for_each(|replica| replica.ready().wait().unwrap());
    replicas[0].handle().checkpoint().wait().unwrap();
    until("only replica 3 has diverged", || {
        replicas.each_ref().map(|replica| replica.status().diverged) == [false, false, true]
    });
}

/// Replica 3 has one more element. It is only outvoted if the other two agree.
#[test]
fn hashed_states_are_compared_by_default() {
    assert_third_diverges(|is_odd| {
        let members = |group| (0..group + u32::from(is_odd && group == 7)).collect();
        Holder((0..30).map(|group| (group, members(group))).collect::<HashMap<_, HashSet<_>>>())
    });
}

#[test]
fn order_of_a_queue_is_compared() {
    assert_third_diverges(|is_odd| Holder(VecDeque::from(if is_odd { [2, 1] } else { [1, 2] })));
}

fn start_alone<M: TypedStateMachine>(
    state: M,
    home: &Path,
    at: &[String],
    protocol: u16,
) -> Replica {
    let builder = Replica::builder(1).members(at).directory(home).segment_bytes(64 << 10);
    let builder = builder.adjust(move |options| options.protocol = protocol);
    builder.start(Typed::new(state)).inspect(crate::init).unwrap()
}

/// The bytes of a command's reply and of its event.
fn reply_and_event<T>(state: T, protocol: u16) -> [Vec<u8>; 2]
where
    T: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let replica = start_alone(Holder(state), directory.path(), &loopback_addresses(1), protocol);
    let command = Typed::<Holder<T>>::encode_command(&()).unwrap();
    let reply = replica.handle().propose(&command).wait().unwrap();
    let client = TypedClient::<Holder<T>>::from(replica.handle());
    client.subscribe_to::<T>("state", Position::START).wait().unwrap();
    let event = replica.handle().subscribe_to("state", Position::START).wait().unwrap();
    [reply[1..].to_vec(), event.payload.to_vec()]
}

// Rule V10.
#[test]
fn hash_maps_are_sorted_in_replies_and_events() {
    let entries = || (0..300u32).map(|key| (key, 0..key as u8 % 5));
    let hashed: HashMap<_, HashSet<_>> = entries().map(|(key, it)| (key, it.collect())).collect();
    let sorted: BTreeMap<_, BTreeSet<_>> = entries().map(|(key, it)| (key, it.collect())).collect();
    assert_eq!(reply_and_event(hashed, 5), reply_and_event(sorted, 4));
}

/// With a fixed hasher, the replicas of earlier releases agreed on the order, and recorded it.
#[test]
fn old_protocol_keeps_the_hash_order() {
    let set: HashSet<u8, BuildHasherDefault<DefaultHasher>> = (0..50).collect();
    let expected: Vec<u8> = [50].into_iter().chain(set.iter().copied()).collect();
    assert_eq!(reply_and_event(set, 4), [expected.clone(), expected]);
}

#[test]
fn state_ignores_a_custom_order_of_keys() {
    let keys = || (0..50u8).map(std::cmp::Reverse);
    let hashed = typed::encode(&keys().collect::<HashSet<_>>()).unwrap();
    assert_eq!(typed::encode(&keys().collect::<BTreeSet<_>>()).unwrap(), hashed);
}

/// Restores a checkpoint whose types were not recorded, and that holds a list of bytes.
fn restore<T>(initial: T, elements: &[u8]) -> std::io::Result<()>
where
    T: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    let image = [&[1, 0, 0, 0, 1, 0, 0, 0, elements.len() as u8], elements].concat();
    Typed::new(Holder(initial)).methods_mut().restore(&mut &image[..], 1)
}

#[test]
fn restore_refuses_another_value() {
    for list in [[7, 7, 7], [3, 1, 2]] {
        let error = restore(BTreeSet::<u8>::new(), &list).unwrap_err();
        assert!(error.to_string().contains("another value"), "{error}");
        restore(VecDeque::<u8>::new(), &list).unwrap();
    }
    restore(HashSet::<u8>::new(), &[7, 7, 7]).unwrap_err();
    // Earlier releases of Quorate didn't sort it.
    restore(HashSet::<u8>::new(), &[3, 1, 2]).unwrap();
}

/// A collection that serde only sees through its iterator.
struct Wrapper<T>(T);
struct RecentHashSet(Vec<u8>);

impl<'a> IntoIterator for &'a RecentHashSet {
    type Item = &'a u8;
    type IntoIter = std::slice::Iter<'a, u8>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a> IntoIterator for &'a Wrapper<HashSet<u8>> {
    type Item = &'a u8;
    type IntoIter = std::collections::hash_set::Iter<'a, u8>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl Serialize for RecentHashSet {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self)
    }
}

impl Serialize for Wrapper<HashSet<u8>> {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self)
    }
}

#[test]
fn iterator_overrules_the_name_of_a_collection() {
    assert_eq!(typed::encode(&RecentHashSet(vec![3, 1, 2])).unwrap(), [3, 3, 1, 2]);
    let sorted: Vec<u8> = [50].into_iter().chain(0..50).collect();
    assert_eq!(typed::encode(&Wrapper((0..50).collect::<HashSet<u8>>())).unwrap(), sorted);
}
