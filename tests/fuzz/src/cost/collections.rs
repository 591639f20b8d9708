//! Measures every command on collections, in each encoding.
//!
//! One such command is too short to exceed the limit even if it counts no work at all, so we repeat
//! it in a transaction, which is read-only if the command is. The store has little memory, so that
//! commands also fail for lack of it. Each one runs a second time with an invalid last argument.

use crate::{ERROR_FACTOR, REPETITIONS, cpu_time};
use bytes::BytesMut;
use quorate_store::category::{HASH, LIST, SET, SORTEDSET, STREAM};
use quorate_store::frame::put_bytes;
use quorate_store::{Command, Items, Limits, OPERATIONS, OwnedArgs, Setting, Store};
use std::time::Duration;

const TRANSACTION_LEN: usize = 20_000;
const MEMORY_MAX: u64 = 16 << 20;
const TIME_LIMIT_MS: u64 = 300;

/// A collection: its name, the command that adds an element, and the number of elements. `#` stands
/// for the element's number, and `@` for the same number padded to 64 bytes.
type Shape = (&'static str, &'static str, usize);

/// Each kind of collection with the commands that use it as `k`. `o` is a copy of it. The packed
/// shapes are the largest that stay packed.
const KINDS: [(&[Shape], &str); 5] = [
    (
        &[("packed list", "rpush k 1", 4096), ("list", "rpush k #", 5000)],
        "lindex k 2000,llen k,lpos k x,lpos k 1 count 0,lrange k 2000 2001,lrange k 0 -1,\
         linsert k before 1 x,lmove k o left right,lmpop 1 k left count 2,lpop k,rpop k,lpush k 1,\
         rpush k 1,lpushx k 1,rpushx k 1,lrem k 0 1,lrem k 1 x,lset k 2000 x,ltrim k 1 -2,\
         ltrim k 0 3000,rpoplpush k o,blpop k 0,brpop k 0,brpoplpush k o 0,\
         blmove k o left left 0,blmpop 0 1 k left",
    ),
    (
        &[
            ("packed hash", "hset k @ @", 512),
            ("short hash", "hset k # #", 128),
            ("hash", "hset k # #", 2000),
        ],
        "hget k x,hmget k 1 2 x x x x x x,hexists k x,hlen k,hstrlen k 1,hgetall k,hkeys k,hvals k,\
         hrandfield k,hrandfield k -99 withvalues,hscan k 0 match x,hset k x y,hmset k x y,\
         hsetnx k 1 y,hdel k 1,hdel k x,hincrby k 1 1,hincrbyfloat k 1 1.5",
    ),
    (
        &[
            ("packed set", "sadd k @", 512),
            ("short set", "sadd k #", 128),
            ("set", "sadd k #", 2000),
        ],
        "scard k,sismember k x,smismember k 1 x x x x x x x,smembers k,srandmember k -99,\
         sscan k 0 match x,sinter k o,sunion k o,sdiff k o,sintercard 2 k o limit 1,sadd k x,\
         srem k 1,spop k,spop k 70,smove k o 1,sinterstore d k o,sunionstore d k o,sdiffstore d k o",
    ),
    (
        &[("packed sorted set", "zadd k #.5 @", 128), ("sorted set", "zadd k # #", 2000)],
        "zcard k,zscore k x,zmscore k x x x x x x,zrank k 1,zrevrank k 1,zcount k 1 99,\
         zlexcount k - +,zrange k 0 -1,zrevrange k 0 1,zrangebyscore k -inf inf limit 100 1,\
         zrevrangebyscore k inf -inf limit 100 1,zrangebylex k - + limit 100 1,\
         zrevrangebylex k + - limit 100 1,zrandmember k -99,zscan k 0 match x,zinter 2 k o,\
         zunion 2 k o,zdiff 2 k o,zintercard 2 k o,zadd k 1 x,zincrby k 1 1,zrem k 1,zpopmin k,\
         zpopmax k 70,zmpop 1 k min,bzpopmin k 0,bzpopmax k 0,bzmpop 0 1 k min,\
         zremrangebyrank k 1 70,zremrangebyscore k 1 70,zremrangebylex k - +,zrangestore d k 0 -1,\
         zinterstore d 2 k o,zunionstore d 2 k o,zdiffstore d 2 k o",
    ),
    (
        &[("stream", "xadd k #-1 field #", 2000)],
        "xlen k,xrange k - +,xrange k 999 + count 1,xrevrange k + - count 1,\
         xread count 1 streams k 999,xinfo stream k,xinfo stream k full,xinfo groups k,\
         xinfo consumers k g,xpending k g,xpending k g idle 999999 - + 1,xadd k * a b,\
         xadd k maxlen 10 * a b,xdel k 999-1,xtrim k maxlen 1500,xsetid k 99999,xack k g 1-1,\
         xreadgroup group g c streams k >,xreadgroup group g c streams k 0,xclaim k g d 0 1-1,\
         xautoclaim k g d 999999 0,xgroup create k h 0,xgroup setid k g 0,xgroup destroy k g,\
         xgroup delconsumer k g c",
    ),
];
/// The commands that take any kind of collection.
const GENERAL: &str = "dump k,sort_ro k limit 0 1,sort_ro k by nosort limit 0 1,\
                       sort_ro k alpha get o->x,sort k alpha store d,copy k d replace,rename k d,\
                       move k 1,del k,expire k 99,persist k,type k,get k,xlen k,set k x";

/// Runs all commands, prints those with the most uncounted time, and returns how many exceed
/// `limit`.
pub(crate) fn sweep(limit: Duration) -> u32 {
    assert_eq!(unmeasured(), [""; 0], "add these commands to `KINDS`");
    let mut results = Vec::new();
    for (shapes, commands) in KINDS {
        for shape in shapes {
            let mut store = store_with(shape);
            for valid in commands.split(',').chain(GENERAL.split(',')) {
                for line in [valid.to_owned(), format!("{valid} ?")] {
                    let Some(transaction) = transaction(&line) else { continue };
                    let mut result = measure(&mut store, &transaction);
                    for _ in 0..REPETITIONS {
                        if result.0 > limit {
                            result = result.min(measure(&mut store, &transaction));
                        }
                    }
                    results.push((result, shape.0, line));
                }
            }
        }
    }

    results.sort_by_key(|((uncounted, time, cost), ..)| {
        std::cmp::Reverse((*uncounted, time.saturating_sub(*cost)))
    });
    println!(
        "ran {} transactions on collections; these had the most uncounted time:",
        results.len()
    );
    for ((_, time, cost), shape, line) in results.iter().take(20) {
        println!("{time:>10.1?}, counted as {cost:>8.1?}  {shape}: {line}");
    }
    results.iter().filter(|((uncounted, ..), ..)| *uncounted > limit).count() as u32
}

/// Returns the uncounted time, the CPU time and the counted work.
fn measure(store: &mut Store, transaction: &[u8]) -> (Duration, Duration, Duration) {
    run(store, "copy original k replace");
    run(store, "copy original o replace");
    let before = cpu_time();
    let cost = store.apply(1, transaction, &mut BytesMut::new());
    let time = cpu_time() - before;
    (time.saturating_sub(ERROR_FACTOR * cost), time, cost)
}

fn store_with((_, add, len): &Shape) -> Store {
    let mut store = Store::new(Limits::default());
    for command in [
        Command::Initialize { hash_key: [1, 2], memory_max: MEMORY_MAX },
        Command::Configure(Setting::TimeLimitMs(TIME_LIMIT_MS)),
    ] {
        let mut encoded = BytesMut::new();
        command.encode(&mut encoded);
        store.apply(1, &encoded, &mut BytesMut::new());
    }
    for number in 0..*len {
        let line = add.replace('#', &number.to_string());
        run(&mut store, &line.replace('@', &format!("{number:064}")));
    }
    // These fail unless it is a stream.
    run(&mut store, "xgroup create k g 0");
    run(&mut store, "xreadgroup group g c count 1000 streams k >");
    run(&mut store, "rename k original");
    store
}

fn run(store: &mut Store, line: &str) {
    store.apply(1, &encode(line), &mut BytesMut::new());
}

fn encode(line: &str) -> BytesMut {
    let (name, args) = line.split_once(' ').expect("every command has a key");
    let args: OwnedArgs = args.split(' ').collect();
    let mut encoded = BytesMut::new();
    Command::call(name, Items::Args(args.args())).encode(&mut encoded);
    encoded
}

/// Repeats a command. Returns `None` if it has the wrong number of arguments.
fn transaction(line: &str) -> Option<BytesMut> {
    let command = encode(line);
    let writes = Command::decode(&command).ok()?.is_write();
    let mut round = BytesMut::new();
    if writes {
        // Every write should find the whole collection, in its original encoding.
        put_bytes(&mut round, &encode("copy original k replace"));
    }
    put_bytes(&mut round, &command);

    let bytes = round.repeat(TRANSACTION_LEN);
    let count = TRANSACTION_LEN * (1 + usize::from(writes));
    let commands = Items::Packed { count: count as _, bytes: &bytes };
    let watches = Items::Packed { count: 0, bytes: &[] };
    let mut encoded = BytesMut::new();
    Command::Transaction { writes, watches, commands }.encode(&mut encoded);
    Some(encoded)
}

/// Returns the commands on collections that are missing from [`KINDS`].
fn unmeasured() -> Vec<&'static str> {
    let lines = KINDS.iter().flat_map(|(_, lines)| lines.split(','));
    let valid = lines.chain(GENERAL.split(',')).filter(|it| Command::decode(&encode(it)).is_ok());
    let names: Vec<_> = valid.filter_map(|line| line.split(' ').next()).collect();
    let operations = OPERATIONS.iter().filter(|it| it.has(HASH | LIST | SET | SORTEDSET | STREAM));
    operations.map(|it| it.name).filter(|name| !names.contains(name)).collect()
}
