//! Fuzzes the key-value store: decoding commands, executing them, and restoring checkpoint images.

use crate::{Input, put_piece};
use bytes::BytesMut;
use quorate_store::frame::{put_bytes, put_varint};
use quorate_store::{
    Command, DiskLimit, Items, Limits, OPERATIONS, OwnedArgs, Recorded, Script, Setting, Store,
    take_reply,
};

const LIMITS: Limits = Limits { max_value_bytes: 64 << 10, max_reply_bytes: 64 << 10 };

/// Decodes a command. A valid one must round-trip.
pub fn kv_command(data: &[u8]) {
    let Ok(command) = Command::decode(data) else { return };
    let mut again = BytesMut::new();
    command.encode(&mut again);
    let decoded = Command::decode(&again).expect("an encoded command decodes");
    assert_eq!(format!("{decoded:?}"), format!("{command:?}"));
    assert_eq!(decoded.is_write(), command.is_write());
}

/// Runs commands, queries, clock changes and checkpoints on two stores. Both must return the same
/// replies, one per command, and a query must not change the store.
pub fn kv_store(data: &[u8]) {
    let mut store = Store::new(LIMITS);
    let mut other = Store::new(LIMITS);
    let mut input = Input::new(data);
    let mut now = 1_700_000_000_000;
    let mut reply = BytesMut::new();
    let mut other_reply = BytesMut::new();

    while !input.is_empty() {
        reply.clear();
        other_reply.clear();

        match input.u8() % 16 {
            0 => {
                store = restored(&store);
                continue;
            }
            1 => {
                now = input.edge();
                store.advance(now);
                other.advance(now);
                continue;
            }
            2..6 => {
                let query = input.piece();
                let before = (store.modifications(), store.len(), store.time_ms());
                store.query(now, query, &mut reply);
                other.query(now, query, &mut other_reply);
                assert_eq!((store.modifications(), store.len(), store.time_ms()), before);
            }
            _ => {
                let command = input.piece();
                now = now.saturating_add(u64::from(input.u8()));
                // Events do not affect the state.
                store.record(Recorded { messages: true, keys: true, ready: true });
                store.apply(now, command, &mut reply);
                let _ = store.take_events();
                other.apply(now, command, &mut other_reply);
            }
        }
        assert_eq!(reply, other_reply, "the stores returned different replies");

        let mut rest = &reply[..];
        assert!(
            take_reply(&mut rest).is_some() && rest.is_empty(),
            "not exactly one reply: {reply:?}"
        );
    }

    check(&store);
    assert_eq!(store.digest(), other.digest(), "the stores have different states");
}

/// Checks that the counters are consistent.
fn check(store: &Store) {
    assert!(store.expiring_len() <= store.len());
    assert_eq!(store.next_deadline_ms().is_some(), store.expiring_len() > 0);
}

fn image(store: &Store) -> BytesMut {
    let mut view = store.freeze().into_view();
    let mut image = BytesMut::new();
    while view.next_piece(&mut image) {}
    image
}

/// Restores a store from its own image.
fn restored(store: &Store) -> Store {
    let restored = Store::restore(LIMITS, &image(store)).expect("a store restores its own image");
    assert_eq!(restored.digest(), store.digest());
    assert_eq!((restored.len(), restored.time_ms()), (store.len(), store.time_ms()));
    restored
}

/// Restores a store from arbitrary bytes. If that succeeds, it must produce the same image again
/// and accept every command.
pub fn kv_restore(data: &[u8]) {
    let Ok(mut store) = Store::restore(LIMITS, data) else { return };
    check(&store);
    let mut again = restored(&store);

    let mut replies = [BytesMut::new(), BytesMut::new()];
    for command in commands() {
        for (store, reply) in [&mut store, &mut again].into_iter().zip(&mut replies) {
            let now = store.time_ms();
            store.apply(now, &command, reply);
        }
        assert_eq!(replies[0], replies[1]);
    }

    store.advance(u64::MAX);
    assert_eq!(store.expiring_len(), 0, "keys are left that should have expired");
    check(&store);
}

/// Every command, encoded.
fn commands() -> Vec<Vec<u8>> {
    let key = &b"a"[..];
    let other = &b"b"[..];
    let mut packed = BytesMut::new();
    put_bytes(&mut packed, key);
    put_bytes(&mut packed, other);
    let items = Items::Packed { count: 2, bytes: &packed };

    let mut commands = operations();
    let others = [
        Command::Versions { keys: items },
        Command::LastIds { keys: items },
        Command::Eval(Script {
            sha: key,
            source: None,
            user: key,
            peer: b"",
            is_read_only: false,
            only_loads: false,
            key_count: 1,
            arguments: items,
        }),
        Command::Effects { digest: 1, work: 50_000_000, writes: items, reply: b"\0" },
        Command::ScriptLoad { sha: key, source: other },
        Command::Initialize { hash_key: [1, u64::MAX], memory_max: 1 << 20 },
        Command::Configure(Setting::MemoryMax(1 << 10)),
        Command::Configure(Setting::TimeLimitMs(10)),
        Command::Select { database: 1 },
        Command::Subscribed { replica: 1, is_reset: true, counts: items },
        Command::DiskLimit(DiskLimit {
            replica: 1,
            bytes: 1 << 10,
            tolerated: 0,
            is_shared: false,
        }),
    ];
    commands.extend(others.iter().map(encoded));
    commands.push(transaction(&commands[..16]));
    commands
}

/// Every command in the table, mostly on a key of the right type, preceded by commands that
/// populate those keys.
fn operations() -> Vec<Vec<u8>> {
    let fills = [
        "set a 5",
        "set a 7 ifeq 5 pxat 1700000001000 get",
        "getex a px 5000",
        "expire a 1000 xx gt",
        "setrange a 60000 v",
        "keys *[^a-c]?\\",
        "scan 0 count 10 match a* type string",
        "memory usage a",
        "hset h 1 1",
        "rpush l 1 1",
        "sadd s 1 2",
        "zadd z 1 1",
        "xadd x 1 1 1",
        "xgroup create x 1 0",
        "xreadgroup group 1 1 streams x >",
        "copy x x db 3",
    ];
    let any = OPERATIONS.iter().map(|operation| {
        let key = operation.name.trim_start_matches('b').replace('r', "l");
        let words = [operation.name, &key[..1]].into_iter().chain(std::iter::repeat("1"));
        words.take(operation.arity.unsigned_abs() as usize).collect::<Vec<_>>().join(" ")
    });
    let encode = |text: String| {
        let mut words = text.split(' ');
        let name = words.next().expect("not empty");
        encoded(&Command::call(name, Items::Args(words.collect::<OwnedArgs>().args())))
    };
    fills.map(String::from).into_iter().chain(any).map(encode).collect()
}

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut out = BytesMut::new();
    command.encode(&mut out);
    out.to_vec()
}

/// The commands as one `EXEC` with a satisfied watch.
fn transaction(commands: &[Vec<u8>]) -> Vec<u8> {
    let mut watches = BytesMut::new();
    let mut packed = BytesMut::new();
    put_bytes(&mut watches, b"\0\0absent");
    commands.iter().for_each(|command| put_bytes(&mut packed, command));
    encoded(&Command::Transaction {
        writes: true,
        watches: Items::Packed { count: 1, bytes: &watches },
        commands: Items::Packed { count: commands.len(), bytes: &packed },
    })
}

pub(crate) fn command_seeds() -> Vec<Vec<u8>> {
    commands()
}

pub(crate) fn store_seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![Vec::new()];
    for (index, command) in commands().iter().enumerate() {
        let mut addressed = BytesMut::new();
        if index % 3 == 0 {
            Command::Select { database: 1 }.encode(&mut addressed);
        }
        addressed.extend_from_slice(command);

        let mut step = vec![if index % 5 == 3 { 2 } else { 15 }];
        put_piece(&mut step, &addressed);
        step.extend_from_slice(if index % 5 == 3 { &[] } else { &[7] });
        seeds[0].extend_from_slice(&step);
        seeds.push([&step[..], &[0], &step, &[1, 200, 7, 0]].concat());
    }
    let checkpointed = seeds[0].repeat(2);
    seeds.push([&checkpointed[..], &[0], &checkpointed].concat());
    seeds
}

pub(crate) fn restore_seeds() -> Vec<Vec<u8>> {
    let mut store = Store::new(LIMITS);
    let mut seeds = Vec::new();
    for (index, command) in commands().iter().enumerate() {
        store.apply(1_700_000_000_000 + index as u64, command, &mut BytesMut::new());
        seeds.push(image(&store).to_vec());
    }
    let mut invalid = BytesMut::from(&b"QKVIMG06"[..]);
    [5, u64::MAX, 0].into_iter().for_each(|number| put_varint(&mut invalid, number));
    seeds.push(invalid.to_vec());
    seeds
}
