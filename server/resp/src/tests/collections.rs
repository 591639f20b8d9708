//! Tests collections by comparing generated commands against Redis and Valkey, and tests blocking
//! commands.

use super::differential::{Redis, ask, connect};
use super::*;
use quorate_consensus::prng::Prng;
use quorate_support::server::client::encode;

/// Number of commands, unless `QUORATE_COMMANDS` is set.
const COMMANDS: u64 = 30_000;

/// Comma-separated command templates. The placeholders are:
///
/// - `k`: a key of the group's type, or occasionally of another type
/// - `m`: a member, `i`: an integer, `f`: a float, `r`: a score bound, `l`: a lexical bound, `d`:
///   an ID
/// - for the stream `g`, `n`: a new ID, `e`: an existing ID, `G`: a group, `C`: a consumer
/// - for bit commands, `T`: a type, `O`: an offset, `V`: a value
///
/// `a|b` picks one of the two, and `_` expands to nothing. Replies to templates that start with `~`
/// are compared ignoring order.
const GROUPS: [(&str, &str); 8] = [
    (
        "b",
        "BITFIELD k SET|INCRBY T O V GET T O,BITFIELD k OVERFLOW SAT|FAIL|WRAP|x SET|INCRBY T O V,\
         BITFIELD k OVERFLOW SAT|FAIL INCRBY T O V INCRBY T O V,BITFIELD k GET|x|_ T|_ O|_,\
         BITFIELD_RO k GET T O GET T O,BITFIELD_RO k SET T O V,SETBIT k O 0|1|1|2,GETBIT k O,\
         BITCOUNT k,BITCOUNT k i i|_ BIT|BYTE|x|_,BITCOUNT k 0|3|-20|i 17|-3|-70|i BIT,GET k",
    ),
    (
        "h",
        "HSET k m m|i|f,HSET k m i m m,HSET k m m m,HMSET k m m,HSETNX k m m,HDEL k m m|_,\
         HGET k m,HMGET k m m,HEXISTS k m,HLEN k,HSTRLEN k m,~HGETALL k,~HKEYS k,~HVALS k,\
         HINCRBY k m i,HINCRBYFLOAT k m 0.5|-2|abc,~HSCAN k 0|x,~HSCAN k 0 MATCH|COUNT m,\
         ~HRANDFIELD k 99|0|x WITHVALUES|_|x",
    ),
    (
        "l",
        "LPUSH|RPUSH k m m|_ m|_,LPUSH|RPUSH k m m,LPUSHX|RPUSHX k m,LPOP|RPOP k i|_|_,LLEN k,\
         LINDEX k i,LRANGE k i i,LRANGE k 0 -1,LSET k i m,LTRIM k i i,LREM k i m,\
         LINSERT k BEFORE|AFTER|x m m,LPOS k m,LPOS k m RANK|COUNT|MAXLEN i,\
         LPOS k m RANK i COUNT i,RPOPLPUSH k k,LMOVE k k LEFT|RIGHT LEFT|RIGHT|x,\
         LMPOP 2|2|i k k LEFT|RIGHT,LMPOP 1 k RIGHT COUNT i,BLPOP|BRPOP k k 0|x|-1,\
         BRPOPLPUSH k k 0,BLMOVE k k LEFT RIGHT 0|x,BLMPOP 0|x 1 k LEFT COUNT i",
    ),
    (
        "s",
        "SADD k m m|_ m|_,SADD k m m,SREM k m m|_,SCARD k,SISMEMBER k m,SMISMEMBER k m m,\
         ~SMEMBERS k,SMOVE k k m,~SPOP k 99|0|-1,~SRANDMEMBER k 99|0|x,~SSCAN k 0,\
         ~SINTER|SUNION|SDIFF k k|_ k|_,SINTERSTORE|SUNIONSTORE|SDIFFSTORE k k k|_,\
         SINTERCARD 2|i k k,SINTERCARD 1 k LIMIT i",
    ),
    (
        "z",
        "ZADD k f m f m,ZADD k f m f m,ZADD k NX|XX|GT|LT|_ CH|INCR|GT|_ f m,ZADD k INCR f m f m,\
         ZINCRBY k f m,ZREM k m m|_,ZCARD k,ZSCORE k m,ZMSCORE k m m,ZRANK|ZREVRANK k m,\
         ZCOUNT k r r,ZRANGE|ZREVRANGE k i i WITHSCORES|_,ZRANGE k i i REV WITHSCORES|_,\
         ZRANGE k 0 -1 WITHSCORES,ZRANGE k r r BYSCORE REV|_ LIMIT i i,ZRANGE k i i LIMIT i i,\
         ZRANGEBYSCORE|ZREVRANGEBYSCORE k r r WITHSCORES|_,ZRANGEBYSCORE k r r LIMIT i i,\
         ZRANGESTORE k k i i REV|_,ZRANGESTORE k k r r BYSCORE,ZREMRANGEBYRANK k i i,\
         ZREMRANGEBYSCORE k r r,ZPOPMIN|ZPOPMAX k i|_,ZMPOP 2 k k MIN|MAX|x,\
         ZMPOP 1 k MAX COUNT i,BZPOPMIN|BZPOPMAX k k 0|x,BZMPOP 0 1 k MIN,~ZSCAN k 0,\
         ~ZRANDMEMBER k 99 WITHSCORES|_,ZUNION|ZINTER|ZDIFF 2|2|i k k|s1 WITHSCORES|_,\
         ZUNION|ZINTER 2 k k WEIGHTS 2|0.5 1|3|x AGGREGATE MIN|MAX|SUM WITHSCORES,\
         ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE k 2 k k|s1,ZINTERCARD 2 k k LIMIT i,\
         ZADD names 0 m 0 m,ZRANGEBYLEX|ZREVRANGEBYLEX|ZLEXCOUNT|ZREMRANGEBYLEX names l l,\
         ZRANGE names l l BYLEX REV|_ LIMIT i i",
    ),
    (
        "x",
        "XADD k d m m,XADD k d m m m m|_,XADD k NOMKSTREAM d m m,XADD k MAXLEN =|_ i d m m,\
         XADD k MINID d d m m,XLEN k,XDEL k d d|_,XTRIM k MAXLEN i,XTRIM k MINID d,\
         XTRIM k MAXLEN 1 LIMIT 1,XRANGE k -|d|(2-0 +|d|(5,XRANGE k - + COUNT i,\
         XREVRANGE k +|d -|d,XREAD STREAMS k d|$,XREAD COUNT i STREAMS k k d 0,XREAD STREAMS k k d",
    ),
    (
        "g",
        "XADD g n m m,XADD g n m m,XADD g n m m,XADD g MAXLEN 3 n m m,XDEL g e,\
         XGROUP CREATE g|g|k G 0|$|e|x MKSTREAM|_,XGROUP CREATE g G 0 ENTRIESREAD i,\
         XGROUP SETID g G 0|$|e,XGROUP DESTROY g|k G,XGROUP CREATECONSUMER|DELCONSUMER g G C,\
         XREADGROUP GROUP G C COUNT i STREAMS g|g|k >,XREADGROUP GROUP G C NOACK|_ STREAMS g >|$,\
         XREADGROUP GROUP G C COUNT 1 STREAMS g >,XREADGROUP GROUP G C STREAMS g 0|e,\
         XACK g|k G e e|x|_,XPENDING g|k G,XPENDING g G IDLE 9999999 - + i C|_,\
         XCLAIM g G C 0|9999999|x e e FORCE|JUSTID|x|_,XCLAIM g G C 0 e LASTID|RETRYCOUNT i,\
         XAUTOCLAIM g G C 0|9999999 0|e JUSTID|_,XAUTOCLAIM g G C 0 - COUNT i,XINFO GROUPS g|k,\
         XSETID g|k 9-9|1-1|e,XSETID g 9-9 ENTRIESADDED|MAXDELETEDID 1|99|x",
    ),
    (
        "o",
        "RPUSH k 1|2|3|7 1|2|10|-1 3|2|a,SADD k 1|2|3 7|10,ZADD k f 1|2|3 f 7,MSET w1 3 w2 1 w7 2,\
         HSET v1|v2|v3 f m,SORT|SORT_RO k ASC|DESC|x|_ ALPHA|_,SORT k LIMIT i i DESC|_,\
         SORT k BY w* GET #|w*|v*->f GET #,SORT k ALPHA GET v*->f STORE k,LRANGE k 0 -1,\
         COPY k k REPLACE|_,COPY k k DB 1|0|99|x REPLACE|_,MOVE k 0|1|99,SELECT 0|0|1|16,FLUSHDB",
    ),
];
const GENERAL: &str = "TYPE k,DEL k,RENAME k k,SET k m,GET k,MGET k k,APPEND k m,INCR k,STRLEN k,\
                       GETDEL k,SET k m GET,EXPIREAT k 9999999999,EXPIRETIME k,EXISTS k,DBSIZE";

fn pick<'a>(random: &mut Prng, choices: &'a str, separator: char) -> &'a str {
    let count = choices.split(separator).count() as u64;
    choices.split(separator).nth(random.below(count) as usize).expect("below the count")
}

/// Generates a command, and returns whether the order of its reply is unspecified.
fn generate(random: &mut Prng) -> (Vec<String>, bool) {
    let (prefix, templates) = GROUPS[random.below(GROUPS.len() as u64) as usize];
    let templates = if random.below(20) == 0 { GENERAL } else { templates };
    let template = pick(random, templates, ',');
    let word = |word| {
        let choices = match pick(random, word, '|') {
            "_" => return None,
            "k" if random.below(16) == 0 => "h1|l1|s1|z1|x1",
            "k" => return Some(format!("{prefix}{}", random.below(3))),
            "m" => "a|b|c|d|e|7|",
            "i" => "0|1|1|2|3|-1|-1|-2|9|-9|x",
            "f" => "1|2|2|3.5|-1|0.1|1e20|inf|-inf|nan",
            "r" => "-inf|+inf|-inf|+inf|1|(1|2|(2|3.5|x",
            "l" => "-|+|[a|(a|[c|(d|[|x",
            "d" => "0|1-1|2|3-*|3-5|5|6-*|8-1|9-*|x",
            "n" => "1-*",
            "e" => "1-0|1-1|1-2|1-3|1-5",
            "G" => "one|one|one|two",
            "C" => "ann|bob",
            "T" => "u1|i1|u4|i5|u8|i8|u16|i33|u63|i64|i64|u64|i0|U8",
            "O" => "0|0|1|3|7|8|13|#0|#1|#3|-1|4294967296",
            "V" => "0|1|-1|7|-100|200|65535|9223372036854775807|-9223372032559808512|x",
            literal => literal,
        };
        Some(pick(random, choices, '|').to_owned())
    };
    let words = template.trim_start_matches('~').split(' ').filter_map(word).collect();
    (words, template.starts_with('~'))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "very slow"]
async fn long_commands_on_collections_match_redis() {
    let Some((_redis, redis_address)) = Redis::start().await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    compare_generated_commands(redis_address, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "very slow"]
async fn long_commands_on_collections_match_valkey() {
    let Some((_valkey, address)) = Redis::launch("valkey-server", &std::env::temp_dir()).await
    else {
        quorate_support::skip("valkey-server is not installed");
        return;
    };
    compare_generated_commands(address, 2).await;
}

/// Application version 1 follows Redis 7.0. Version 2 follows Valkey, also in the order of small
/// collections, but keeps Redis' error messages.
async fn compare_generated_commands(reference: std::net::SocketAddr, version: u32) {
    let address = random_scripts::start_in_version(version).await;
    let (mut theirs, mut ours) = connect(reference, address).await;

    let count =
        std::env::var("QUORATE_COMMANDS").map_or(COMMANDS, |it| it.parse().expect("a number"));
    let mut random = Prng::new(1);
    let mut differences = std::collections::BTreeMap::new();
    use quorate_store::category::{BITMAP, HASH, LIST, SET, SORTEDSET, STREAM};
    // String and key commands are covered in `differential.rs`.
    let operations = quorate_store::OPERATIONS.iter();
    let operations =
        operations.filter(|it| it.has(BITMAP | HASH | LIST | SET | SORTEDSET | STREAM));
    let mut untested: Vec<&str> = operations.map(|it| it.name).collect();
    for number in 0..count {
        if number % 300 == 0 {
            let reset = format!("FLUSHALL\r\nSELECT 0\r\nHELLO {}\r\n", 2 + number / 300 % 2);
            ask(&mut theirs, reset.as_bytes()).await;
            ask(&mut ours, reset.as_bytes()).await;
        }
        let (words, is_unordered) = generate(&mut random);
        let is_unordered =
            is_unordered && (version == 1 || words[0].contains("RAND") || words[0] == "SUNION");
        untested.retain(|name| !words[0].eq_ignore_ascii_case(name));
        // In a transaction or a script nothing blocks.
        let script = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].map(String::from);
        let request = match random.below(8) {
            0 if !words[0].starts_with('B') => encode(&[&script[..], &words].concat()),
            draw if draw == 1 || words[0].starts_with('B') => {
                [&b"MULTI\r\n"[..], &encode(&words), b"EXEC\r\n"].concat()
            }
            _ => encode(&words),
        };

        let replies = [ask(&mut ours, &request).await, ask(&mut theirs, &request).await];
        let [got, expected] = replies.map(|reply| {
            let text = String::from_utf8_lossy(&reply);
            let mut lines: Vec<&str> = text.lines().collect();
            lines.truncate(lines.len() - 3);
            for error in lines.iter_mut().filter(|line| version > 1 && line.starts_with('-')) {
                *error = error.split(' ').next().unwrap_or_default();
            }
            if is_unordered {
                lines.sort_unstable();
            }
            lines.join(" ")
        });
        if got != expected {
            let request = String::from_utf8_lossy(&request[..8]).into_owned();
            let text = format!("{words:?} {request:?}\n   ours: {got}\n  Redis: {expected}\n");
            differences.entry(words[0].clone()).or_insert(text);
            ask(&mut theirs, b"FLUSHALL\r\n").await;
            ask(&mut ours, b"FLUSHALL\r\n").await;
        }
    }
    assert!(differences.is_empty(), "{}", differences.into_values().collect::<String>());
    assert_eq!(untested, [""; 0]);
}

/// Returns a client that is blocked on `command`.
pub(super) async fn blocked(backend: &Single, command: &str) -> Client {
    let before = backend.broker().blocked();
    let mut client = Client::connect(backend);
    client.send(format!("{command}\r\n").as_bytes()).await;
    until_blocked(backend, before + 1).await;
    client
}

pub(super) async fn until_blocked(backend: &Single, count: usize) {
    let reached = async {
        while backend.broker().blocked() != count {
            tokio::task::yield_now().await;
        }
    };
    timeout(DEADLINE, reached).await.expect("in time");
}

#[tokio::test]
async fn one_push_serves_as_many_blocked_clients_as_it_has_elements() {
    let backend = Single::new(1);
    let mut first = blocked(&backend, "BLPOP other jobs 0").await;
    let mut second = blocked(&backend, "BLMOVE jobs taken LEFT LEFT 0").await;
    let mut third = blocked(&backend, "BLPOP jobs 0").await;

    let mut producer = Client::connect(&backend);
    producer.check("RPUSH jobs a b", ":2\r\n").await;
    first.expect("*2\r\n$4\r\njobs\r\n$1\r\na\r\n").await;
    second.expect("$1\r\nb\r\n").await;
    producer.check("EVAL \"return redis.call('rpush', 'jobs', 'c')\" 0", ":1\r\n").await;
    third.expect("*2\r\n$4\r\njobs\r\n$1\r\nc\r\n").await;
}

#[tokio::test]
async fn a_blocked_client_that_disconnects_takes_nothing() {
    let backend = Single::new(1);
    let mut worker = blocked(&backend, "BZPOPMIN jobs 0").await;
    worker.send(&encode(&["ECHO", &"x".repeat(200_000)])).await;
    drop(worker.stream);
    until_blocked(&backend, 0).await;

    let mut producer = Client::connect(&backend);
    producer.check("ZADD jobs 1 a", ":1\r\n").await;
    producer.check("ZCARD jobs", ":1\r\n").await;
    producer.check("BLPOP absent 0.01", "*-1\r\n").await;
}

#[tokio::test]
async fn a_blocked_client_is_closed_if_others_wait_for_its_memory() {
    let backend = Single::new(1);
    let statistics = Arc::<Statistics>::default();
    let mut others = [3, 4].map(|id| memory::Account::new(Arc::clone(&statistics.memory), id));
    others.iter_mut().for_each(|other| other.set(memory::LIMIT_BYTES / 8 * 3 - 450_000));
    let [mut worker, mut producer] = [1, 2].map(|id| {
        let session = RedisSession::new(id, None, Arc::clone(&statistics), Arc::default());
        Client::connect_as(&backend, session, 1 << 20)
    });
    worker.send(&encode(&["BLPOP", &"k".repeat(200_000), "0"])).await;
    until_blocked(&backend, 1).await;

    producer.send(&encode(&["LPUSH", "jobs", &"v".repeat(400_000)])).await;
    producer.expect(":1\r\n").await;
    until_blocked(&backend, 0).await;
}

#[tokio::test]
async fn all_blocked_readers_of_a_stream_get_the_next_entry() {
    let backend = Single::new(1);
    let mut producer = Client::connect(&backend);
    producer.check("XADD s 1-1 f v", "$3\r\n1-1\r\n").await;
    let first = blocked(&backend, "XREAD BLOCK 0 STREAMS s $").await;
    let second = blocked(&backend, "XREAD BLOCK 0 STREAMS s 1-1").await;

    producer.check("XADD s 2-1 f w", "$3\r\n2-1\r\n").await;
    for mut reader in [first, second] {
        let entry = "*2\r\n$3\r\n2-1\r\n*2\r\n$1\r\nf\r\n$1\r\nw\r\n";
        reader.expect(&format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n{entry}")).await;
    }
}

#[tokio::test]
async fn a_new_entry_wakes_one_consumer_of_each_group() {
    let backend = Single::new(1);
    let mut producer = Client::connect(&backend);
    producer.check("XGROUP CREATE s one $ MKSTREAM", "+OK\r\n").await;
    producer.check("XGROUP CREATE s two $", "+OK\r\n").await;
    let first = blocked(&backend, "XREADGROUP GROUP one ann BLOCK 0 STREAMS s >").await;
    let mut second = blocked(&backend, "XREADGROUP GROUP one bob BLOCK 0 STREAMS s >").await;
    let third = blocked(&backend, "XREADGROUP GROUP two cat BLOCK 0 STREAMS s >").await;

    producer.check("XADD s 1-1 f v", "$3\r\n1-1\r\n").await;
    for mut reader in [first, third] {
        let entry = "*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n";
        reader.expect(&format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n{entry}")).await;
    }
    backend.set_time(501);
    let pending = "*1\r\n*4\r\n$3\r\n1-1\r\n$3\r\nann\r\n:500\r\n:1\r\n";
    producer.check("XPENDING s one IDLE 500 - + 9", pending).await;
    producer.check("XCLAIM s one bob 501 1-1 JUSTID", "*0\r\n").await;
    producer.check("XCLAIM s one bob 500 1-1 JUSTID", "*1\r\n$3\r\n1-1\r\n").await;

    producer.check("XGROUP DESTROY s one", ":1\r\n").await;
    second.expect("-NOGROUP").await;
}

#[tokio::test]
async fn idle_consumers_of_a_group_cost_no_writes_and_miss_no_entries() {
    let backend = Single::new(1);
    let mut producer = Client::connect(&backend);
    producer.check("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n").await;
    let mut consumers = Vec::new();
    for _ in 0..20 {
        consumers.push(blocked(&backend, "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >").await);
    }

    backend.take_calls();
    for number in 1..=5 {
        producer.check(&format!("XADD s {number} f v"), &format!("$3\r\n{number}-0\r\n")).await;
        until_blocked(&backend, 20 - number).await;
    }
    // The entry, its consumer, and the next one, which looks for more.
    assert!(backend.take_calls().0 <= 5 * 3);

    // One event for five entries.
    producer.check("XGROUP SETID s g 0", "+OK\r\n").await;
    until_blocked(&backend, 10).await;
    producer.check("XGROUP DESTROY s g", ":1\r\n").await;
    until_blocked(&backend, 0).await;
}

#[tokio::test]
async fn blocked_consumer_fails_when_its_stream_is_gone() {
    let backend = Single::new(1);
    let mut producer = Client::connect(&backend);
    for (command, reply, error) in [
        ("DEL s", ":1\r\n", "-NOGROUP"),
        ("FLUSHALL", "+OK\r\n", "-NOGROUP"),
        ("SET s v", "+OK\r\n", "-WRONGTYPE"),
    ] {
        producer.check("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n").await;
        let mut consumer = blocked(&backend, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >").await;
        producer.check(command, reply).await;
        consumer.expect(error).await;
        until_blocked(&backend, 0).await;
    }
}

#[tokio::test]
async fn polling_consumer_is_not_idle() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n").await;
    for now_ms in [1, 5_000] {
        backend.set_time(now_ms);
        c.check("XREADGROUP GROUP g c BLOCK 1 STREAMS s >", "*-1\r\n").await;
        let fields = "$4\r\nname\r\n$1\r\nc\r\n$7\r\npending\r\n:0\r\n$4\r\nidle\r\n:0\r\n";
        c.check("XINFO CONSUMERS s g", &format!("*1\r\n*6\r\n{fields}")).await;
    }
}
