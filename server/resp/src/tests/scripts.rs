//! Lua scripts.

use super::*;
use crate::users::Users;
use quorate_support_server::client::encode;

/// Sends a request of several words. Unlike [`Client::check`], words can contain spaces.
async fn call(client: &mut Client, words: &[&str], expected: &str) {
    client.send(&encode(words)).await;
    client.expect(expected).await;
}

async fn eval(client: &mut Client, script: &str, rest: &str, expected: &str) {
    let words: Vec<&str> = ["EVAL", script].into_iter().chain(rest.split(' ')).collect();
    call(client, &words, expected).await;
}

#[tokio::test]
async fn values_are_converted_as_in_redis() {
    let mut c = Client::connect(&Single::new(1_500));
    for (script, expected) in [
        ("return 3.9", ":3\r\n"),
        ("return 'text'", "$4\r\ntext\r\n"),
        ("return true", ":1\r\n"),
        ("return false", "$-1\r\n"),
        ("return", "$-1\r\n"),
        ("return {1, {'a', 2.5}, nil, 4}", "*2\r\n:1\r\n*2\r\n$1\r\na\r\n:2\r\n"),
        ("return {}", "*0\r\n"),
        ("return redis.status_reply('FINE')", "+FINE\r\n"),
        ("return redis.error_reply('MINE text')", "-MINE text\r\n"),
        ("return redis.call('time')", "*2\r\n$1\r\n1\r\n$6\r\n500000\r\n"),
        ("return redis.sha1hex('')", "$40\r\nda39a3ee5e6b4b0d3255bfef95601890afd80709\r\n"),
        ("return {KEYS[1], ARGV[1], #KEYS, #ARGV}", "*4\r\n$1\r\nk\r\n$1\r\nx\r\n:1\r\n:2\r\n"),
        ("return redis.call('set', KEYS[1], 0.1)", "+OK\r\n"),
        ("return redis.call('get', KEYS[1])", "$19\r\n0.10000000000000001\r\n"),
        ("return redis.call('get', 'absent') == false", ":1\r\n"),
        ("return redis.call('pttl', KEYS[1])", ":-1\r\n"),
        ("return redis.call('mget', KEYS[1], 'absent')[2]", "$-1\r\n"),
    ] {
        eval(&mut c, script, "1 k x y", expected).await;
    }
}

#[tokio::test]
async fn writes_of_a_script_are_one_transaction() {
    let backend = Single::new(1_000);
    let mut c = Client::connect(&backend);
    c.check("SET a 5 PX 70000", "+OK\r\n").await;
    backend.take_calls();

    let script = "redis.call('incr', KEYS[1]) \
                  redis.call('set', ARGV[1], redis.call('get', KEYS[1]) * 2, 'ex', 9) \
                  return redis.call('pttl', KEYS[1])";
    eval(&mut c, script, "1 a b", ":70000\r\n").await;
    // One read for each group of keys, and one write.
    assert_eq!(backend.take_calls(), (1, 2));
    c.check("MGET a b", "*2\r\n$1\r\n6\r\n$2\r\n12\r\n").await;
    c.check("PTTL b", ":9000\r\n").await;

    backend.take_calls();
    let unchanged = "return redis.call('set', KEYS[1], 1, 'nx')";
    eval(&mut c, unchanged, "1 a", "$-1\r\n").await;
    assert_eq!(backend.take_calls(), (0, 2), "without an effect there is no write");
}

#[tokio::test]
async fn script_runs_again_when_another_client_changed_its_keys() {
    let backend = Single::new(1);
    let tasks = (0..8).map(|_| {
        let backend = backend.clone();
        tokio::spawn(async move {
            // Each client has locks of its own, as if it used another replica.
            let mut c = Client::connect(&backend);
            for _ in 0..50 {
                let script = "local n = tonumber(redis.call('get', KEYS[1]) or 0) \
                              redis.call('set', KEYS[1], n + 1) return 'done'";
                eval(&mut c, script, "1 counter", "$4\r\ndone\r\n").await;
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.expect("no reply differs");
    }
    Client::connect(&backend).check("GET counter", "$3\r\n400\r\n").await;
}

#[tokio::test]
async fn errors_name_their_cause_and_keep_earlier_writes() {
    let mut c = Client::connect(&Single::new(1));
    c.check("SET text abc", "+OK\r\n").await;
    for (script, expected) in [
        ("redis.call('set', 'a', 1) return redis.call('incr', 'text')", NOT_AN_INTEGER),
        ("return redis.pcall('incr', 'text').err", "$43\r\nERR value is not an integer"),
        ("local ok, e = pcall(redis.call, 'incr', 'text') return e", NOT_AN_INTEGER),
        ("return 1 +", "-ERR Error compiling script (new function): user_script:1: "),
        ("error('mine')", "-ERR user_script:1: mine\r\n"),
        ("return redis.call('keys', '*')", "-ERR This Redis command is not allowed from script"),
        ("return redis.call('nosuch')", "-ERR Unknown Redis command called from script"),
        ("return redis.call()", "-ERR Please specify at least one argument"),
        ("return redis.call('get', {})", "-ERR Lua redis lib command arguments must be"),
        ("return loadstring('return 1')", "-ERR user_script:1: attempt to call global"),
        ("return {unpack({}, 1, 100000)}", "-ERR user_script:1: too many results"),
        ("return unpack({}, 2^32, 2^31 - 1)", "-ERR bad argument to 'unpack'"),
        ("return unpack({}, 0/0, 2^31 - 1)", "-ERR bad argument to 'unpack'"),
        ("return unpack({}, 0, -2^31 - 1)", "-ERR bad argument to 'unpack'"),
        (
            "local r = ('a'):rep(2000):find(('a?'):rep(2000))",
            "-ERR user_script:1: pattern too long",
        ),
        (
            "local r = ('a'):rep(20000):find('.-.-.-.-.-b')",
            "-ERR user_script:1: pattern with too many",
        ),
        ("table.insert({}, 2147483648, 1)", "-ERR user_script:1: bad argument #2 to 'insert'"),
        ("local t = {} t[1] = t return t", "-ERR the reply of the script is too long or too deep"),
    ] {
        eval(&mut c, script, "0", expected).await;
        // The rest of the line.
        c.send(b"PING\r\n").await;
        let mut rest = Vec::new();
        while !rest.ends_with(b"+PONG\r\n") {
            c.stream.read_buf(&mut rest).await.expect("open");
        }
    }
    c.check("GET a", "$1\r\n1\r\n").await;

    call(&mut c, &["EVAL", "return 1", "x"], "-ERR value is not an integer").await;
    let mut c = Client::connect(&Single::new(1));
    call(&mut c, &["EVAL", "return 1", "2", "a"], "-ERR Number of keys can't be greater").await;
    let mut c = Client::connect(&Single::new(1));
    call(&mut c, &["EVAL", "return 1", "-1"], "-ERR Number of keys can't be negative\r\n").await;
    call(&mut c, &["EVAL_RO", "return redis.call('del', 'a')", "0"], "-ERR Write commands").await;
}

const NOT_AN_INTEGER: &str = "-ERR value is not an integer or out of range\r\n";

#[tokio::test]
async fn scripts_are_remembered_by_their_hash() {
    let mut c = Client::connect(&Single::new(1));
    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    call(&mut c, &["EVALSHA", sha, "0"], "-NOSCRIPT No matching script. Please use EVAL.\r\n")
        .await;
    call(&mut c, &["SCRIPT", "LOAD", "return 1"], &format!("$40\r\n{sha}\r\n")).await;
    call(&mut c, &["EVALSHA", &sha.to_uppercase(), "0"], ":1\r\n").await;
    call(&mut c, &["SCRIPT", "EXISTS", sha, "x"], "*2\r\n:1\r\n:0\r\n").await;
    call(&mut c, &["SCRIPT", "FLUSH"], "+OK\r\n").await;
    call(&mut c, &["SCRIPT", "EXISTS", sha], "*1\r\n:0\r\n").await;
}

#[tokio::test]
async fn scripts_do_not_affect_each_other() {
    let mut c = Client::connect(&Single::new(1));
    for script in [
        "x = 1 string.len = nil redis.call = nil math = nil",
        "getmetatable('').__index = nil",
        "_G.tostring = nil",
        "rawset(string, 'len', 1)",
        "table.insert(redis, 'leak')",
        "getmetatable(_G).__index = nil",
        "setmetatable(redis, {})",
    ] {
        let words = ["EVAL", script, "0"];
        c.send(&encode(&words)).await;
        c.send(b"PING\r\n").await;
        let mut rest = Vec::new();
        while !rest.ends_with(b"+PONG\r\n") {
            c.stream.read_buf(&mut rest).await.expect("open");
        }
    }
    let script = "return {x == nil and redis[1] == nil, ('abc'):len(), tostring(math.floor(1.5)), \
                  redis.call('exists', 'a')}";
    eval(&mut c, script, "0", "*4\r\n:1\r\n:3\r\n$1\r\n1\r\n:0\r\n").await;
}

#[tokio::test]
async fn scripts_have_the_permissions_of_their_user() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("users");
    std::fs::write(
        &file,
        "user default on nopass ~* +@read +@scripting\nuser reader on >word ~* +@read\n",
    )
    .expect("writable");
    let users = Arc::new(Users::open(&file, crate::commands::exists).expect("valid rules"));
    let settings = Settings { users, ..Settings::default() };
    let mut c = Client::connect_with(&Single::new(1), settings, 1 << 20);
    eval(&mut c, "return redis.call('exists', 'a')", "0", ":0\r\n").await;
    let denied = "-NOPERM User default has no permissions to run the 'set' command\r\n";
    eval(&mut c, "return redis.call('set', 'a', 1)", "0", denied).await;
    c.check("AUTH reader word", "+OK\r\n").await;
    let denied = "-NOPERM User reader has no permissions to run the 'eval_ro' command\r\n";
    call(&mut c, &["EVAL_RO", "return 1", "0"], denied).await;
}

#[tokio::test]
async fn a_repeated_argument_counts_each_time() {
    let mut c = Client::connect(&Single::new(1));
    let script = "local s, t = string.rep('x', 8e6), {} for i = 1, 20 do t[i] = s end \
                  local ok, error = pcall(redis.call, 'mget', unpack(t)) \
                  return string.find(tostring(error), 'arguments of a command') and 1";
    eval(&mut c, script, "0", ":1\r\n").await;
}

#[tokio::test]
async fn scripts_can_be_turned_off() {
    let settings = Settings { allows_scripts: false, ..Settings::default() };
    let mut c = Client::connect_with(&Single::new(1), settings, 1 << 20);
    let refused = "-ERR scripts are turned off at this replica (client.scripts)\r\n";
    eval(&mut c, "return 1", "0", refused).await;
    call(&mut c, &["SCRIPT", "LOAD", "return 1"], refused).await;
}

#[tokio::test]
async fn a_script_that_could_not_read_a_key_does_not_find_it_absent() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    for key in 0..9 {
        c.check(&format!("SETRANGE {key} 8000000 x"), ":8000001\r\n").await;
    }
    c.check("SET balance 100", "+OK\r\n").await;
    let script = "redis.pcall('mget', 'balance', unpack(ARGV)) \
                  return redis.call('set', 'balance', (redis.call('get', 'balance') or 0) + 1)";
    eval(&mut c, script, "0 0 1 2 3 4 5 6 7 8", "-ERR ").await;
    Client::connect(&backend).check("GET balance", "$3\r\n100\r\n").await;
}

#[tokio::test]
#[ignore = "a search, or slow: `.ci/run long`"]
async fn long_endless_scripts_are_stopped() {
    let backend = Single::new(1);
    let scripts = [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local t = {} while true do t[#t + 1] = 'x' end",
        "redis.call('set', 'a', 1) return ('x'):rep(1e9)",
        "xpcall(function() while true do end end, function() while true do end end)",
        "local t = {} for i = 1, 1e6 do t[i] = i end while #t > 0 do table.remove(t, 1) end",
        "return ('').rep('', 1e18)",
    ];
    let tasks = scripts.map(|script| {
        let mut c = Client::connect(&backend);
        tokio::spawn(async move {
            let request =
                format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0\r\n", script.len());
            c.send(request.as_bytes()).await;
            c.expect(if script.contains("''") { "$0\r\n" } else { "-ERR " }).await;
        })
    });
    for task in tasks {
        task.await.expect("the reply is an error");
    }
}

#[tokio::test]
async fn script_inside_multi_is_rejected() {
    let mut c = Client::connect(&Single::new(1));
    call(&mut c, &["MULTI"], "+OK\r\n").await;
    call(&mut c, &["EVAL", "return 1", "0"], "-ERR a script cannot run inside MULTI").await;
}

#[tokio::test]
async fn deadline_between_script_and_log_does_not_split_the_transaction() {
    let backend = Single::new(1_000_000);
    let mut c = Client::connect(&backend);
    // The clock of the log is ahead of that of the script.
    for (deadline, expected) in [("1000005", "$1\r\n6\r\n"), ("999999", "$1\r\n1\r\n")] {
        backend.set_script_time(1_000_000);
        backend.set_time(1_000_010);
        let script = "redis.call('set', KEYS[1], 5, 'pxat', ARGV[1]) \
                      return redis.call('incr', KEYS[1])";
        let reply = if deadline == "1000005" { ":6\r\n" } else { ":1\r\n" };
        eval(&mut c, script, &format!("1 k {deadline}"), reply).await;
        c.check("GET k", expected).await;
        c.check("DEL k", ":1\r\n").await;
    }
}

#[tokio::test]
async fn scripts_take_and_return_many_values() {
    let mut c = Client::connect(&Single::new(1));
    let words: Vec<String> = (0..20_000).map(|number| number.to_string()).collect();
    let rest = format!("0 {}", words.join(" "));
    eval(&mut c, "return #ARGV", &rest, ":20000\r\n").await;
    eval(&mut c, "return ARGV", &rest, "*20000\r\n$1\r\n0\r\n").await;
}

#[tokio::test]
async fn script_that_succeeds_has_all_its_writes_also_with_large_values() {
    let mut c = Client::connect(&Single::new(1));
    c.check("SETRANGE z 999999 x", ":1000000\r\n").await;
    let script = "for i = 1, 70 do redis.call('append', 'z', 'x') \
                  redis.call('getex', 'z', 'ex', 100 + i) end \
                  redis.call('getex', 'z', 'persist') redis.call('set', 'a', 1, 'get') \
                  redis.call('set', 'b', 1) return redis.call('getdel', 'b')";
    c.check(&format!("EVAL \"{script}\" 0"), "$1\r\n1\r\n").await;

    c.check("STRLEN z", ":1000070\r\n").await;
    c.check("TTL z", ":-1\r\n").await;
    c.check("MGET a b", "*2\r\n$1\r\n1\r\n$-1\r\n").await;
}

#[tokio::test]
async fn keys_are_read_in_several_calls_if_their_values_are_long() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("MSET a 1 b 22", "+OK\r\n").await;
    backend.limit_replies(1);
    eval(&mut c, "return redis.call('strlen', KEYS[2])", "2 a b", ":2\r\n").await;
}
