//! Tests for Lua scripts.

use super::*;
use crate::users::Users;
use quorate_support::server::client::encode;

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
        ("return redis.call('get', KEYS[1])", "$3\r\n0.1\r\n"),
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
    assert_eq!(backend.take_calls().0, 1);
    c.check("MGET a b", "*2\r\n$1\r\n6\r\n$2\r\n12\r\n").await;
    c.check("PTTL b", ":9000\r\n").await;
}

#[tokio::test]
async fn errors_name_their_cause_and_keep_earlier_writes() {
    let mut c = Client::connect(&Single::new(1));
    c.check("SET text abc", "+OK\r\n").await;
    for (script, expected) in [
        ("redis.call('set', 'a', 1) return redis.call('incr', 'text')", NOT_AN_INTEGER),
        ("return redis.pcall('incr', 'text').err", "$43\r\nERR value is not an integer"),
        ("local ok, e = pcall(redis.call, 'incr', 'text') return e", "$43\r\nERR value is not"),
        ("return 1 +", "-ERR Error compiling script (new function): user_script:1: "),
        ("\x1bLuaQ", "-ERR Error compiling script (new function): attempt to load a binary"),
        ("error('mine')", "-ERR user_script:1: mine\r\n"),
        ("return redis.call('multi')", "-ERR This Redis command is not allowed from script"),
        ("return redis.call('nosuch')", "-ERR Unknown Redis command called from script"),
        ("return redis.call()", "-ERR Please specify at least one argument"),
        ("return redis.call('get', {})", "-ERR Lua redis lib command arguments must be"),
        ("return loadstring('')", "-ERR user_script:1: Script attempted to access nonexistent"),
        ("return unpack({}, 0, 2^31 - 1)", "-ERR user_script:1: too many results"),
        ("local t = {} t[1] = t return t", "-ERR reached lua stack limit"),
        ("#!lua flags=no-writes\nreturn redis.call('del', 'a')", "-ERR Write commands are not"),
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
async fn a_command_whose_reply_is_discarded_fails_at_its_place() {
    let failing = "redis.call('incr', 'n') redis.call('incr', 'text') redis.call('incr', 'n')";
    let later = "redis.call('incr', 'n')";
    let caught = ":0\r\n";
    for (script, expected) in [
        (format!("{failing} return 1"), NOT_AN_INTEGER),
        (format!("{failing} error('mine')"), NOT_AN_INTEGER),
        (format!("{failing} return {later}"), NOT_AN_INTEGER),
        (format!("{failing} redis.call('get', {{}})"), NOT_AN_INTEGER),
        (format!("{failing} while true do {later} end"), NOT_AN_INTEGER),
        (format!("{failing} redis.pcall('ping') {later}"), NOT_AN_INTEGER),
        (format!("{failing} pcall(redis.call, 'ping') {later}"), NOT_AN_INTEGER),
        (format!("{failing} xpcall(function() {later} end, type) {later}"), NOT_AN_INTEGER),
        (
            format!(
                "{later} redis.call('incr', pcall(type, 1) and 'text') pcall(redis.call, 'ping')"
            ),
            NOT_AN_INTEGER,
        ),
        (format!("local x = 0 pcall(function() {failing} x = 1 end) return x"), caught),
        (format!("local x = 0 xpcall(function() {failing} x = 1 end, type) return x"), caught),
        (
            format!("local function f() return {later} end f() return redis.call('ping').ok == 1"),
            "$-1\r\n",
        ),
        (format!("local function f() return {later} end return f() + 1"), ":2\r\n"),
    ] {
        let mut c = Client::connect(&Single::new(1));
        c.check("SET text abc", "+OK\r\n").await;
        eval(&mut c, &script, "0", expected).await;
        c.check("GET n", "$1\r\n1\r\n").await;
    }
}

/// The replica converts a reply that the script returns right away, and the worker any other.
#[tokio::test]
async fn returned_reply_is_converted_like_a_stored_one() {
    let setup = "HELLO 3\r\nSET n 9007199254740993\r\nHSET h f v\r\nZADD z 1.5 a 2 b\r\nSADD s m\r\n\
                 XADD x 1-1 f v\r\n";
    let commands = "incr n;get n;get absent;set k v;type h;mget n absent;hgetall h;smembers s;\
                    zscore z a;zrange z 0 -1 withscores;zpopmin z;zpopmin z 2;zmpop 1 z min;\
                    zrandmember z 0 withscores;xread streams x 0;xinfo stream x;lpop absent 2;\
                    incr h;time";
    for command in commands.split(';') {
        let call = format!("redis.call('{}')", command.replace(' ', "', '"));
        for prefix in ["", "redis.setresp(3)"] {
            let mut replies = Vec::new();
            for script in [format!("return {call}"), format!("local it = {call} return it")] {
                let mut c = Client::connect(&Single::new(1));
                c.send(setup.as_bytes()).await;
                c.send(&encode(&["EVAL", &format!("{prefix} {script}"), "0"])).await;
                c.send(b"QUIT\r\n").await;
                replies.push(String::from_utf8(c.read_to_end().await).expect("text"));
            }
            assert_eq!(replies[0], replies[1], "{prefix} {command}");
        }
    }
}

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
        "x = 1",
        "string.len = nil",
        "getmetatable('').__index = nil",
        "getmetatable('').__index.len = nil",
        "_G.tostring = nil",
        "rawset(string, 'len', 1)",
        "table.insert(redis, 'leak')",
        "getmetatable(_G).__index = nil",
        "setmetatable(redis, {})",
        "cjson.new().encode = nil",
        "rawget(_G, 'math').floor = nil",
        "select(2, pairs(math)).floor = nil",
        "for _, it in pairs(_G) do if it == math then it.floor = nil end end",
        "table.foreach(_G, function(_, it) if it == math then it.floor = nil end end)",
    ] {
        let caught = format!("return select(2, pcall(function() {script} end)):sub(-16)");
        eval(&mut c, &caught, "0", "$16\r\na readonly table\r\n").await;
    }
    let script = "return {rawget(_G, 'x') == nil and redis[1] == nil, ('abc'):len(), tostring(math.floor(1.5)), \
                  redis.call('exists', 'a')}";
    eval(&mut c, script, "0", "*4\r\n:1\r\n:3\r\n$1\r\n1\r\n:0\r\n").await;
}

#[tokio::test]
async fn the_seed_of_one_script_does_not_determine_the_numbers_of_the_next() {
    let mut c = Client::connect(&Single::new(1));
    let draw = "math.random(1e9) .. math.random(1e9)";
    for _ in 0..2 {
        eval(&mut c, "math.randomseed(1)", "0", "$-1\r\n").await;
        eval(&mut c, &format!("return redis.call('sadd', 'drawn', {draw})"), "0", ":1\r\n").await;
    }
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
async fn scripts_can_be_turned_off() {
    let settings = Settings { allows_scripts: false, ..Settings::default() };
    let mut c = Client::connect_with(&Single::new(1), settings, 1 << 20);
    let refused = "-ERR scripts are disabled on this replica. To allow them, set \
                   client.scripts = true in its configuration\r\n";
    eval(&mut c, "return 1", "0", refused).await;
    call(&mut c, &["SCRIPT", "LOAD", "return 1"], refused).await;
}

/// Runs a script after writes of every kind, and checks that it fails without any effect.
async fn check_stopped(script: &str) {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("RPUSH list a b", ":2\r\n").await;
    c.check("CONFIG SET maxmemory 1mb", "+OK\r\n").await;
    c.check("CONFIG SET command-time-limit 1000", "+OK\r\n").await;
    let before = backend.store().digest();

    // The last one is not deferred, so all are executed.
    let writes =
        "redis.call('lpop', 'list') redis.call('flushall') assert(redis.call('incr', 'a'))";
    eval(&mut c, &format!("{writes} {script}"), "0", "-").await;
    assert_eq!(backend.store().digest(), before, "{script}");
    eval(&mut Client::connect(&backend), "return 1", "0", ":1\r\n").await;
}

#[tokio::test]
async fn a_script_that_exceeds_a_limit_has_no_effect_even_if_it_catches_the_error() {
    for script in [
        "pcall(string.rep, 'x', 1e9)",
        // The command would fail, but is deferred.
        "redis.call('lpush', 'a', 1) return ('x'):rep(1e9)",
        "pcall(redis.call, 'mget', ('x'):rep(17e6), ('x'):rep(17e6))",
        "local s = ('x'):rep(4e6) for i = 1, 200 do redis.pcall('set', 'k', s) end",
        "local s = ('x'):rep(17e6) pcall(cmsgpack.pack, {s, s})",
        "return ('x'):rep(9e6)",
        "for i = 1, 6 do redis.pcall('setrange', i, 8e6, 'x') end",
        "redis.call('sadd', 's', 1) redis.pcall('srandmember', 's', -1e7)",
        "local s, t = cjson.encode({('x'):rep(1e4)}), {} \
         for i = 1, 1e4 do t[i] = ('y'):rep(1e5) .. i cjson.decode(s) redis.call('ping') end",
        "local function f() return 1 + f() end pcall(f)",
    ] {
        check_stopped(script).await;
    }
}

#[tokio::test]
#[ignore = "very slow"]
async fn long_endless_scripts_are_stopped() {
    for script in [
        "while true do pcall(function() while true do end end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "local t = {} for i = 1, 1e6 do t[i] = i end while #t > 0 do table.remove(t, 1) end",
        "string.find(('('):rep(4e6), '%b()')",
        "local s, t = ('0'):rep(3e7), {} for i = 1, 7000 do t[i] = s end math.max(unpack(t))",
        "local a, t = ('a'):rep(1e7), {} local b = a .. 'b' \
         for i = 1, 1e5 do t[i] = i % 2 == 0 and a or b end table.sort(t)",
        "for i = 1, 2e4 do redis.call('sadd', 's', i) end \
         while true do redis.call('sinterstore', 't', 's', 's') end",
        "pcall(cjson.decode, '[' .. ('[],'):rep(5e6) .. '1]')",
    ] {
        check_stopped(script).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_script_that_crashes_the_interpreter_fails_alone() {
    check_stopped("return ('a'):rep(3e5):find(('a?'):rep(3e5))").await;
}

#[tokio::test]
async fn garbage_does_not_count_against_the_memory_limit() {
    let script = "local live, s = {}, ('x'):rep(1e6) for i = 1, 2e4 do live[i] = {} end \
                  for i = 1, 300 do local garbage = i .. s end return #live";
    let mut c = Client::connect(&Single::new(1));
    c.check("CONFIG SET maxmemory 1mb", "+OK\r\n").await;
    eval(&mut c, script, "0", ":20000\r\n").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_worker_holds_many_scripts() {
    let mut c = Client::connect(&Single::new(1));
    for number in 0..9_000 {
        eval(&mut c, &format!("return {number}"), "0", &format!(":{number}\r\n")).await;
    }
}

/// Runs a script often, and returns how many of the runs went through the log.
async fn logged_runs(c: &mut Client, backend: &Single, command: &str, script: &str) -> usize {
    backend.take_calls();
    for _ in 0..20 {
        call(c, &[command, &format!("{script} return 1"), "0"], ":1\r\n").await;
    }
    backend.take_calls().0
}

#[tokio::test]
async fn scripts_that_change_nothing_skip_the_log() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    // Only the first run is logged, because it caches the script.
    assert_eq!(logged_runs(&mut c, &backend, "EVAL_RO", "redis.call('get', 'lock')").await, 1);
    for script in [
        "redis.call('set', 'lock', 'mine', 'nx', 'px', 9000)",
        "if redis.call('setnx', 'lock', 'mine') == 1 then redis.call('pexpire', 'lock', 9) end",
        "redis.call('del', 'a') redis.call('lpop', 'a') redis.call('zremrangebyscore', 'a', 0, 1)",
        "redis.pcall('incr', 'lock')",
    ] {
        assert_eq!(logged_runs(&mut c, &backend, "EVAL", script).await, 1, "{script}");
    }
    assert!(backend.0.freshness.lock().iter().all(|it| *it == Freshness::Linearizable));
}

#[tokio::test]
async fn a_pipeline_of_scripts_that_often_write_is_not_tried_as_a_read() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let script = "if ARGV[1] then redis.call('incr', 'n') end return 1";
    let [idle, busy] = [encode(&["EVAL", script, "0"]), encode(&["EVAL", script, "0", "x"])];
    for _ in 0..10 {
        backend.take_calls();
        c.send(&[&busy[..], &idle.repeat(9)].concat()).await;
        c.expect(&":1\r\n".repeat(10)).await;
    }
    assert_eq!(backend.take_calls(), (1, 0));
}

/// Each of these counts no modification of a key, or could be mistaken for a no-op.
#[tokio::test]
async fn a_script_that_starts_to_write_takes_effect_once() {
    for (write, probe, expected) in [
        ("'incr', 'n'", "GET n", "$1\r\n1\r\n"),
        ("'flushall'", "DBSIZE", ":0\r\n"),
        ("'xreadgroup', 'group', 'g', 'c', 'streams', 's', '>'", "XACK s g 1-1", ":1\r\n"),
        ("'pexpire', 'k', 1000, 'gt'", "PTTL k", ":1000\r\n"),
    ] {
        let backend = Single::new(1);
        let mut c = Client::connect(&backend);
        c.send(b"XADD s 1-1 f v\r\nXGROUP CREATE s g 0\r\nSET k v PX 5000\r\n").await;
        c.expect("$3\r\n1-1\r\n+OK\r\n+OK\r\n").await;
        let script = format!("if ARGV[1] then local _ = redis.call({write}) end return 1");
        for _ in 0..12 {
            eval(&mut c, &script, "0", ":1\r\n").await;
        }
        // No command tells the store that this time has passed.
        backend.0.now_ms.store(4_500, Ordering::SeqCst);
        backend.take_calls();

        let [idle, busy] = [encode(&["EVAL", &script, "0"]), encode(&["EVAL", &script, "0", "x"])];
        c.send(&[&idle[..], &busy, &idle, &idle, &idle].concat()).await;
        c.expect(&":1\r\n".repeat(5)).await;
        assert_eq!(backend.take_calls(), (1, 1), "{write}");
        c.check(probe, expected).await;
    }
}

#[tokio::test]
async fn a_trial_expires_no_key() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let read = ["EVAL_RO", "return redis.call('exists', 'k')", "0"];
    c.check("SET k v PX 10", "+OK\r\n").await;
    call(&mut c, &read, ":1\r\n").await;
    backend.0.now_ms.store(20, Ordering::SeqCst);
    call(&mut c, &read, ":1\r\n").await;
    c.check("EXISTS k", ":1\r\n").await;
    backend.set_time(20);
    call(&mut c, &read, ":0\r\n").await;
}

#[tokio::test]
async fn script_inside_multi_sees_the_commands_before_it() {
    let mut c = Client::connect(&Single::new(1));
    c.send(b"MULTI\r\nSET a 1\r\nEVAL \"return redis.call('incr', 'a')\" 0\r\nGET a\r\n").await;
    c.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n").await;
    c.check("EXEC", "*3\r\n+OK\r\n:2\r\n$1\r\n2\r\n").await;
}

/// The expected texts are the replies of Redis 7.0.15.
#[tokio::test]
async fn libraries_behave_as_in_redis() {
    let mut c = Client::connect(&Single::new(1));
    for (expression, expected) in [
        (
            "cjson.encode({1, 0.1, {a = 'x/\\n'}, {}, cjson.null})",
            r#"[1,0.1,{"a":"x\/\n"},{},null]"#,
        ),
        ("cjson.decode('{\"a\":[1,{\"b\":2.5}]}').a[2].b", "2.5"),
        ("pcall(cjson.decode, '{')", "false"),
        ("cmsgpack.pack(2^63):byte()", "202"),
        (
            "select(2, pcall(cmsgpack.unpack, '\\129\\192\\1')):match('table.*')",
            "table index is nil",
        ),
        ("pcall(error, cjson.null)", "false"),
        ("(function(...) if arg then return 1 end return ... end)(2)", "2"),
        ("(function(...) do end return (function(...) return ... end)(arg.n) end)(7)", "1"),
        ("(function(a, ... --[[ ) ]]) return arg.n .. arg[2] end)(1, 2, 3, nil)", "33"),
        ("(function(...) -- it's\n return #arg .. '\\'function(...)' end)()", "0'function(...)"),
        ("(function(...) return #arg .. [=[]]function(...)]=] end)(...)", "0]]function(...)"),
        (
            "(math.randomseed(17e11) or math.random()) == (math.randomseed(18e11) or math.random())",
            "false",
        ),
        (
            "cjson.encode({cmsgpack.unpack(cmsgpack.pack({a = {-300, 1.5}}, 'x'))})",
            r#"[{"a":[-300,1.5]},"x"]"#,
        ),
        ("table.concat({cmsgpack.pack({1, 'a'}):byte(1, -1)}, ' ')", "146 1 161 97"),
        (
            "table.concat({struct.unpack('>I2sBc0', struct.pack('>I2sBc0', 258, 'a', 2, 'bc'))}, ' ')",
            "258 a bc 8",
        ),
        ("bit.tohex(bit.bnot(1)) .. bit.lshift(1, 31)", "fffffffe-2147483648"),
        ("('2026-01-31'):match('(%d+)-(%d+)-(%d+)')", "2026"),
    ] {
        let reply = format!("${}\r\n{expected}\r\n", expected.len());
        eval(&mut c, &format!("return tostring(({expression}))"), "0", &reply).await;
    }
}

async fn check_texts(cases: &[(&str, &str)]) {
    let mut c = Client::connect(&Single::new(1));
    for (script, expected) in cases {
        eval(&mut c, script, "0", &format!("${}\r\n{expected}\r\n", expected.len())).await;
    }
}

/// The expected texts are the replies of Valkey 9.1.
#[tokio::test]
async fn numbers_become_text_as_in_valkey() {
    let stored = |number| format!("redis.call('set', 'k', {number}) return redis.call('get', 'k')");
    check_texts(&[
        ("return 'price:' .. 19.99 * 100", "price:1999"),
        ("return tostring(1 / 3)", "0.33333333333333"),
        ("return ('%s %q'):format(0.1 + 0.2, 2 ^ 53)", "0.3 \"9.007199254741e+15\""),
        (
            "return table.concat({1e14 - 1, 1e14, 1e-5, -1 / 0}, ' ')",
            "99999999999999 1e+14 1e-05 -inf",
        ),
        ("return string.rep(0.7 * 3, 2) .. ('x'):gsub('x', 0.1 * 3)", "2.12.10.3"),
        ("return tostring(redis.sha1hex(0.1 * 3) == redis.sha1hex('0.3'))", "true"),
        (&stored("19.99 * 100"), "1998.9999999999998"),
        (&stored("1e18"), "1000000000000000000"),
        (&stored("1e19"), "1e+19"),
        (&stored("1.5e-6"), "1.5e-6"),
        (&stored("0 * -1"), "0"),
    ])
    .await;
    eval(&mut Client::connect(&Single::new(1)), "return 1e19", "0", ":-9223372036854775808").await;
}

/// `tests/system/differential/scripts.lua` has more.
#[tokio::test]
async fn lua_behaves_as_in_valkey() {
    check_texts(&[
        (r"return '\x41\z b\u{41}\\x' .. [[\x]]", r"x41z bu{41}\x\x"),
        (r"return ('%s|%5s|%c|%%'):format('a\0b', 'c\0d', 0)", "a|    c||%"),
        ("local t = setmetatable({7}, {__len = error}) return #t .. -#t + 1 .. unpack(t)", "107"),
        ("return ('hello'):sub(2, 2 ^ 40) .. ('hello'):find('', 9)", "ello6"),
        ("return (('a g%g'):gsub('%g%%g', '-'))", "a -"),
        ("return tostring(math.log(8, 2))", "2.0794415416798"),
        ("math.randomseed(1) return math.random(100) .. ' ' .. math.random(1, 100)", "5 46"),
        ("return 'a\0b' .. #{1, nil, 3, nil}", "a\0b1"),
        (
            "return select(2, pcall(function() return bit.bor() end))",
            "user_script:1: bad argument #1 to 'bor' (number expected, got no value)",
        ),
        (
            "redis.call('sadd', 's', 'b', 'c', 'a') \
             return table.concat(redis.call('sort', 's', 'by', 'nosort'))",
            "abc",
        ),
    ])
    .await;
}

#[tokio::test]
async fn scripts_return_resp3_types() {
    let script = "redis.setresp(3) return {false, true, {big_number = '123'}, \
                  {verbatim_string = {format = 'txt', string = 'hi'}}}";
    let simplified = "*4\r\n:0\r\n:1\r\n$3\r\n123\r\n$2\r\nhi\r\n";
    let backend = Single::new(1);
    eval(&mut Client::connect(&backend), script, "0", simplified).await;

    let mut session = RedisSession::new(1, None, Arc::default(), Arc::default());
    session.protocol = wire::writer::Protocol::Resp3;
    let mut c = Client::connect_as(&backend, session, 1 << 20);
    eval(&mut c, script, "0", "*4\r\n#f\r\n#t\r\n(123\r\n=6\r\ntxt:hi\r\n").await;
    // A replica of the previous release could not decode those types.
    *backend.0.application_version.lock() = 1;
    eval(&mut c, script, "0", simplified).await;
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
    let script = "for i = 1, 20 do redis.call('append', 'z', 'x') \
                  redis.call('getex', 'z', 'ex', 100 + i) end \
                  redis.call('getex', 'z', 'persist') redis.call('set', 'a', 1, 'get') \
                  redis.call('set', 'b', 1) return redis.call('getdel', 'b')";
    c.check(&format!("EVAL \"{script}\" 0"), "$1\r\n1\r\n").await;

    c.check("STRLEN z", ":1000020\r\n").await;
    c.check("TTL z", ":-1\r\n").await;
    c.check("MGET a b", "*2\r\n$1\r\n1\r\n$-1\r\n").await;
}

#[tokio::test]
async fn copies_of_a_collection_stay_within_the_limit_of_memory() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("CONFIG SET maxmemory 1000000", "+OK\r\n").await;
    let fill = "for i = 1, 1000 do redis.call('rpush', 'list', i) end";
    let copy = "for i = 1, 1000 do redis.call('copy', 'list', i) end";
    eval(&mut c, &format!("{fill} {copy}"), "0", "-OOM").await;
    assert!((900_000..1_000_000).contains(&backend.store().memory_bytes()));
}

#[tokio::test]
async fn a_full_store_lets_a_script_add_data_after_any_write() {
    let mut c = Client::connect(&Single::new(1));
    c.check("RPUSH waiting a", ":1\r\n").await;
    c.check("CONFIG SET maxmemory 1", "+OK\r\n").await;
    let take = "return redis.call('rpoplpush', 'waiting', 'active')";
    eval(&mut c, &format!("redis.call('del', 'absent') {take}"), "0", "$1\r\na\r\n").await;
    eval(&mut c, take, "0", "-OOM").await;
}
