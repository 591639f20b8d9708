//! Each serde attribute and common field type either works, or is refused by name (rule V8).
#![expect(dead_code, reason = "most of these types are only refused")]

use quorate::{Consistency, Failure, Position, Reason, Replica, StartError};
use quorate::{Typed, TypedClient, TypedContext, TypedStateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::marker::PhantomData;

trait Data: Clone + Debug + Serialize + DeserializeOwned + Send + 'static {}

impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + 'static> Data for T {}

macro_rules! data {
    ($($item:item)*) => {$(#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)] $item)*};
}

/// Stores, emits, returns and answers with its last command.
#[derive(Clone, Serialize, Deserialize)]
struct Echo<T>(Option<T>);

impl<T: Data> TypedStateMachine for Echo<T> {
    type Command = T;
    type Reply = T;
    type Query = T;
    type Answer = (T, Option<T>);

    fn apply(&mut self, context: &TypedContext<Self>, command: T) -> T {
        context.emit("echo", &command);
        self.0.insert(command).clone()
    }

    fn query(&self, _: &TypedContext<Self>, query: T) -> (T, Option<T>) {
        (query, self.0.clone())
    }
}

fn start<M: TypedStateMachine>(machine: M) -> Result<(Replica, TypedClient<M>), StartError> {
    let builder = Replica::builder(1).members(quorate_rig::loopback_addresses(1));
    let builder = builder.storage_backend(quorate::options::StorageBackend::Memory);
    let replica = builder.start(Typed::new(machine)).inspect(crate::init)?;
    let client = replica.handle().into();
    Ok((replica, client))
}

#[track_caller]
fn assert_names(text: impl ToString, names: &[&str]) {
    let text = text.to_string();
    assert!(names.iter().all(|name| text.contains(name)), "{text}");
}

/// Checks that `value` survives as a command, a reply, a query, an answer, an event and a state.
fn assert_arrives<T: Data + PartialEq>(value: T) {
    let (replica, client) = start(Echo::<T>(None)).unwrap();
    assert_eq!(client.execute(&value).wait().as_ref(), Ok(&value));
    let answer = client.query(&value, Consistency::Linearizable).wait();
    assert_eq!(answer, Ok((value.clone(), Some(value.clone()))));
    assert_eq!(client.subscribe_to::<T>("echo", Position::START).wait().unwrap().payload, value);

    let (mut backup, mut restored) = (Vec::new(), Typed::new(Echo::<T>(None)));
    replica.handle().backup(&mut backup).unwrap();
    quorate::backup::load(&backup[..], &mut restored).unwrap();
    assert_eq!(restored.state().0, Some(value));
}

mod as_text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(number: &u64, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(number)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
        String::deserialize(input)?.parse().map_err(Error::custom)
    }
}

data! {
    /// Accepts no value that could be guessed, and so hides what follows it until a call.
    #[serde(try_from = "String", into = "String")]
    struct Iban(String);
}

impl TryFrom<String> for Iban {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, &'static str> {
        if text.starts_with("DE") { Ok(Self(text)) } else { Err("not an IBAN") }
    }
}

impl From<Iban> for String {
    fn from(iban: Iban) -> Self {
        iban.0
    }
}

fn iban() -> Iban {
    Iban("DE02".into())
}

#[test]
fn supported_attributes_work() {
    data! {
        #[serde(transparent)]
        struct Cents { value: u64 }

        #[serde(rename_all = "snake_case", rename_all_fields = "camelCase")]
        enum Kind {
            #[serde(alias = "Card", alias = "visa")]
            CreditCard { last_digits: u16 },
            #[serde(alias = "Wire")]
            Transfer(Iban, bool),
            #[serde(other)]
            Unknown,
        }

        enum Source { Web, Shop, #[serde(skip)] Internal }

        #[serde(rename = "payment", rename_all = "camelCase", deny_unknown_fields, bound = "")]
        struct Payment {
            #[serde(alias = "amount", alias = "value")]
            total_cents: Cents,
            #[serde(skip)]
            cache: Vec<u8>,
            #[serde(default, rename = "how")]
            kinds: Vec<Kind>,
            #[serde(with = "as_text")]
            id: u64,
            source: Source,
            marker: PhantomData<u8>,
        }
    }
    let kinds = [Kind::CreditCard { last_digits: 7 }, Kind::Transfer(iban(), true), Kind::Unknown];
    assert_arrives(Payment {
        total_cents: Cents { value: 300 },
        cache: Vec::new(),
        kinds: kinds.into(),
        id: 12,
        source: Source::Shop,
        marker: PhantomData,
    });
}

#[test]
fn common_types_work() {
    data! {
        struct Row {
            id: uuid::Uuid,
            at: chrono::DateTime<chrono::Utc>,
            day: chrono::NaiveDate,
            #[serde(with = "rust_decimal::serde::str")]
            price: rust_decimal::Decimal,
            steps: indexmap::IndexMap<String, u8>,
            tags: HashMap<String, HashSet<u8>>,
            peer: std::net::SocketAddr,
            waited: Result<std::time::Duration, char>,
            key: ([u8; 32], Vec<u8>, i128, f32),
        }
    }
    let steps = ["z", "a", "m"].map(|name| (name.to_owned(), 1));
    let row = Row {
        id: uuid::Uuid::from_u128(1 << 100),
        at: "2026-05-01T12:00:00.5Z".parse().unwrap(),
        day: "2026-05-01".parse().unwrap(),
        price: "19.90".parse().unwrap(),
        steps: steps.clone().into(),
        tags: steps.iter().map(|(name, _)| (name.clone(), (0..200).collect())).collect(),
        peer: "[::1]:80".parse().unwrap(),
        waited: Ok(std::time::Duration::from_millis(1500)),
        key: ([200; 32], vec![255, 0, 128], -1, 0.5),
    };
    // Equal `IndexMap`s may differ in their order.
    let read: Row = quorate::typed::decode(&quorate::typed::encode(&row).unwrap()).unwrap();
    assert!(read.steps.keys().eq(["z", "a", "m"]));
    assert_arrives(row);
}

#[test]
fn sorted_maps_keep_postcards_bytes() {
    let names = ["b", "ab", "a", "", "a\0"].map(String::from);
    let keys = [-300i32, 5, -1, 128, 127].into_iter().zip(names.clone());
    let sorted: BTreeMap<_, BTreeSet<_>> = keys.map(|key| (key, names.clone().into())).collect();
    let hashed: HashMap<_, HashSet<_>> =
        sorted.iter().map(|(key, set)| (key, set.iter().collect())).collect();
    let expected = postcard::to_slice(&sorted, &mut [0; 500]).unwrap().to_vec();
    assert_eq!(quorate::typed::encode(&sorted).unwrap(), expected);
    assert_eq!(quorate::typed::encode(&hashed).unwrap(), expected);
}

data! {
    struct Optional { #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<u8> }
    struct Blank { #[serde(skip_serializing_if = "String::is_empty")] note: String }
    struct OptionalInTuple(#[serde(skip_serializing_if = "Option::is_none")] Option<u8>, u8);
    struct Unwritten { #[serde(skip_serializing)] secret: u8, id: u8 }
    struct Unread { #[serde(skip_deserializing)] derived: u8, id: u8 }
    struct Flattened { id: u8, #[serde(flatten)] rest: Unread }
    struct OneSided { #[serde(serialize_with = "as_text::serialize")] id: u64 }
    #[serde(tag = "type")] struct TaggedStruct { id: u8 }
    #[serde(tag = "type")] enum Tagged { Put { id: u8 } }
    #[serde(tag = "type", content = "data")] enum Adjacent { Put(u8) }
    #[serde(untagged)] enum Untagged { Number(u8) }
    enum PartlyUntagged { Put(u8), #[serde(untagged)] Other(String) }
    enum Shifted<T> { #[serde(skip)] Internal, Deposit(T), Withdraw(T) }
    enum WrittenOnly { #[serde(skip_deserializing)] Internal, Deposit(u8) }
    struct Nested<T> { lines: BTreeMap<u8, Option<T>> }
}

#[test]
fn start_names_the_attribute() {
    macro_rules! assert_refused {
        ($($type:ty: $($name:literal),*;)*) => {$(
            assert_names(start(Echo::<$type>(None)).unwrap_err(), &["command type", $($name),*]);
        )*};
    }
    assert_refused! {
        Optional: "`note` of `Optional`", "serde(skip_serializing_if)";
        Blank: "`note` of `Blank`", "serde(skip_serializing_if)";
        OptionalInTuple: "`OptionalInTuple`", "serde(skip_serializing_if)";
        Unwritten: "`secret`", "serde(skip_serializing)";
        Unread: "`Unread`", "serde(skip_deserializing)";
        Flattened: "Flattened`", "serde(flatten)";
        OneSided: "`id` in `OneSided`", "serde(serialize_with)";
        TaggedStruct: "`TaggedStruct`", "serde(tag)";
        Tagged: "Tagged`", "serde(tag)";
        Adjacent: "`Adjacent`", "serde(tag, content)";
        Untagged: "Untagged`", "serde(untagged)";
        PartlyUntagged: "PartlyUntagged`", "serde(untagged)";
        Shifted<u64>: "`Deposit` of `Shifted`", "serde(skip)";
        WrittenOnly: "`Deposit` of `WrittenOnly`", "serde(skip_deserializing)";
        Nested<Optional>: "`note` of `Optional`";
        Nested<serde_json::Value>: "`lines` in `Nested`", "serde_json::value::Value", "`String`";
        Nested<rust_decimal::Decimal>: "`lines` in `Nested`", "serde-str";
    }
}

/// Has the given types as its state, reply, query and answer.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "S: Data")]
struct Roles<S, R, Q, A>(Vec<S>, PhantomData<(R, Q, A)>);

impl<S: Data, R: Data, Q: Data, A: Data> TypedStateMachine for Roles<S, R, Q, A> {
    type Command = ();
    type Reply = Option<R>;
    type Query = Q;
    type Answer = Option<A>;

    fn apply(&mut self, _: &TypedContext<Self>, (): ()) -> Option<R> {
        None
    }

    fn query(&self, _: &TypedContext<Self>, _: Q) -> Option<A> {
        None
    }
}

#[test]
fn start_checks_every_role() {
    fn refusal<S: Data, R: Data, Q: Data, A: Data>() -> StartError {
        start(Roles::<S, R, Q, A>(Vec::new(), PhantomData)).unwrap_err()
    }
    assert_names(refusal::<Optional, (), (), ()>(), &["state type", "`note`"]);
    assert_names(refusal::<(), Optional, (), ()>(), &["reply type", "`note`"]);
    assert_names(refusal::<(), (), Optional, ()>(), &["query type", "`note`"]);
    assert_names(refusal::<(), (), (), Optional>(), &["answer type", "`note`"]);
}

#[test]
fn call_refuses_what_the_type_hides() {
    let (_replica, client) = start(Echo::<Shifted<Iban>>(None)).unwrap();
    let deposit = Shifted::Deposit(iban());
    let command = client.execute(&deposit).wait().unwrap_err();
    let query = client.query(&deposit, Consistency::Stale).wait().unwrap_err();
    for failure in [command, query] {
        assert!(matches!(failure, Failure::Rejected(Reason::WrongType(_))), "{failure}");
        assert_names(failure, &["`Deposit` of `Shifted`", "serde(skip)"]);
    }
    assert_names(client.execute(&Shifted::Internal).wait().unwrap_err(), &["serde(skip)"]);
}

/// Stores, emits and returns values that would be misread, which its types don't show.
#[derive(Clone, Serialize, Deserialize)]
struct Careless(Option<Shifted<Iban>>);

impl TypedStateMachine for Careless {
    type Command = ();
    type Reply = Shifted<Iban>;
    type Query = ();
    type Answer = Shifted<Iban>;

    fn apply(&mut self, context: &TypedContext<Self>, (): ()) -> Shifted<Iban> {
        context.emit("optional", &Optional { note: None });
        context.emit("flattened", &Flattened { id: 1, rest: Unread { derived: 0, id: 2 } });
        context.emit("shifted", &Shifted::Deposit(100));
        self.0.insert(Shifted::Deposit(iban())).clone()
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> Shifted<Iban> {
        Shifted::Deposit(iban())
    }
}

#[test]
fn replica_sends_and_stores_nothing_misleading() {
    fn event_failure<E: Data>(client: &TypedClient<Careless>, topic: &str) -> Failure {
        client.subscribe_to::<E>(topic, Position::START).wait().unwrap_err()
    }
    let (replica, client) = start(Careless(None)).unwrap();
    assert_names(client.execute(&()).wait().unwrap_err(), &["unknown", "Shifted<", "serde(skip)"]);
    let answer = client.query(&(), Consistency::Linearizable).wait();
    assert_names(answer.unwrap_err(), &["`Deposit` of `Shifted`"]);
    assert_names(event_failure::<Optional>(&client, "optional"), &["`note` of `Optional`"]);
    assert_names(event_failure::<Flattened>(&client, "flattened"), &["serde(flatten)"]);
    assert_names(event_failure::<Shifted<i32>>(&client, "shifted"), &["`Deposit`", "serde(skip)"]);
    assert_names(replica.handle().checkpoint().wait().unwrap_err(), &["Careless`", "serde(skip)"]);
}
