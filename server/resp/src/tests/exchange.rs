//! Exchanges RDB files and `DUMP` payloads with Redis in both directions.

use super::differential::{Redis, ask, connect};
use super::*;
use quorate::sockets::{Listener, Port};
use quorate_store::rdb;
use quorate_support::server::client::encode;
use tokio::net::TcpStream;

/// Creates every type in each of its encodings, with integers of each width and compressible text.
const FILL: &str = "
    local texts = {'', 'text', string.rep('ab', 50), string.rep('cd', 3000), string.rep('e', 16378)}
    local numbers = {0, 12, 127, -1, 4000, -4096, 32767, -8388608, 2147483647, '-9000000000'}
    for _, size in ipairs({3, 10, 700}) do
        for i = 1, size do
            local number, text = numbers[i % 10 + 1], texts[i % (size == 3 and 2 or 5) + 1]
            redis.call('hset', 'hash' .. size, i, i % 2 == 0 and number or text)
            redis.call('rpush', 'list' .. size, number, text)
            redis.call('sadd', 'set' .. size, i > 10 and 'm' .. i or numbers[i])
            redis.call('zadd', 'zset' .. size, i == 2 and '-inf' or i / 4, 'm' .. i)
            redis.call('xadd', 'stream' .. size, i .. '-' .. (9 - i % 7), 'f' .. i % 2, text, 'n', number)
        end
        local stream = 'stream' .. size
        redis.call('xgroup', 'create', stream, 'unused', '$')
        redis.call('xgroup', 'create', stream, 'group', 0)
        redis.call('xreadgroup', 'group', 'group', 'ann', 'count', 2, 'streams', stream, '>')
        redis.call('xreadgroup', 'group', 'group', 'bob', 'count', 1, 'streams', stream, '>')
        redis.call('xdel', stream, '2-7')
        redis.call('set', 'string' .. size, size == 3 and -300 or texts[4], 'exat', 9999999999)
    end";
const KINDS: [&str; 6] = ["hash", "list", "set", "zset", "stream", "string"];

fn keys() -> impl Iterator<Item = String> {
    KINDS.into_iter().flat_map(|kind| [3, 10, 700].map(|size| format!("{kind}{size}")))
}

/// Returns everything that commands can show about the keys in database 5, in a canonical order.
async fn contents(server: &mut TcpStream) -> Vec<String> {
    let mut all = Vec::new();
    for key in keys() {
        let reads = "HGETALL #,LRANGE # 0 -1,SMEMBERS #,ZRANGE # 0 -1 WITHSCORES,GET #,\
                     XINFO STREAM # FULL COUNT 0,PEXPIRETIME #,";
        let requests = format!("SELECT 5,{reads}").replace('#', &key).replace(',', "\r\n");
        let replies = String::from_utf8(ask(server, requests.as_bytes()).await).expect("text");
        let mut lines: Vec<&str> = replies.lines().collect();
        if let Some(at) = lines.iter().position(|line| *line == "radix-tree-keys") {
            lines.drain(at..at + 5);
        }
        if key.starts_with("hash") || key.starts_with("set") {
            lines.sort_unstable();
        }
        all.push(format!("{key}: {}", lines.join(" ")));
    }
    all
}

/// Copies all keys with `DUMP` and `RESTORE`.
async fn copy(from: &mut TcpStream, to: &mut TcpStream) {
    for key in keys() {
        let reply = ask(from, &encode(&["DUMP", &key])).await;
        let start = reply.iter().position(|byte| *byte == b'\n').expect("a line") + 1;
        let length: usize = String::from_utf8_lossy(&reply[1..start - 2]).parse().expect("bulk");
        let deadline = if key.starts_with("string") { "9999999999000" } else { "0" };
        let words = ["RESTORE", &key, deadline].map(str::as_bytes).into_iter();
        let words = words.chain([&reply[start..start + length], b"REPLACE", b"ABSTTL"]);
        let reply = ask(to, &encode(&words.collect::<Vec<_>>())).await;
        assert!(reply.starts_with(b"+OK"), "{key}: {}", reply.escape_ascii());
    }
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn files_and_payloads_pass_between_redis_and_the_store() {
    let directory = tempfile::tempdir().expect("a directory");
    let Some((redis, redis_address)) = Redis::start_in(directory.path()).await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let backend = Single::new(1);
    let never = std::future::pending();
    tokio::spawn(serve(
        entrance(listener, &Settings::default()),
        backend.clone(),
        Arc::default(),
        Arc::default(),
        never,
    ));
    let (mut theirs, mut ours) = connect(redis_address, address).await;

    let fill = [&b"SELECT 5\r\n"[..], &encode(&["EVAL", FILL, "0"]), b"SAVE\r\n"].concat();
    assert!(ask(&mut theirs, &fill).await.starts_with(b"+OK\r\n$-1\r\n+OK"));
    let expected = contents(&mut theirs).await;
    let path = directory.path().join("dump.rdb");
    let file = std::fs::read(&path).expect("saved");
    let import = |file: &[u8]| rdb::import(file, (Limits::default(), u64::MAX), [1, 2]);
    *backend.store() = import(&file).expect("a valid file").store;
    assert!(contents(&mut ours).await == expected, "after the import");

    for at in (0..file.len()).step_by(file.len() / 40) {
        let mut corrupted = file.clone();
        corrupted[at] ^= 0x10;
        assert!(import(&corrupted).is_err() && import(&file[..at]).is_err(), "corruption at {at}");
    }

    let mut exported = Vec::new();
    rdb::export(&backend.store(), "", Some(rdb::Reader::Redis7), &mut exported).expect("in memory");
    drop(redis);
    std::fs::write(&path, exported).expect("writable");
    let (_redis, redis_address) = Redis::start_in(directory.path()).await.expect("installed");
    let mut theirs = TcpStream::connect(redis_address).await.expect("accepts");
    while ask(&mut theirs, b"DBSIZE\r\n").await.starts_with(b"-LOADING") {}
    assert!(contents(&mut theirs).await == expected, "after the export");

    ask(&mut ours, b"FLUSHALL\r\n").await;
    copy(&mut theirs, &mut ours).await;
    ask(&mut theirs, b"FLUSHALL\r\nCONFIG SET sanitize-dump-payload yes\r\n").await;
    // Later versions dump the streams with 16,378-byte values in a form that Redis rejects.
    *backend.0.application_version.lock() = 1;
    copy(&mut ours, &mut theirs).await;
    assert!(contents(&mut theirs).await == expected, "after DUMP and RESTORE");
}
