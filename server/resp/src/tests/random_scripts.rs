//! Tests with randomly generated scripts. Set `QUORATE_SCRIPTS` to choose how many, and
//! `QUORATE_SEED` to choose the seed.
//!
//! The comparison is skipped if `valkey-server` (9.1) is not on the `PATH`.

use super::differential::{Redis, ask, connect};
use super::*;
use quorate::sockets::{Listener, Port};
use quorate_consensus::prng::Prng;
use quorate_support::server::client::encode;
use tokio::net::TcpStream;

const SCRIPTS: u64 = 3_000;
const DEPTH: u64 = 4;

/// The script grammar. `$` followed by a letter expands to one of that letter's alternatives, which
/// are separated by `;`. The first list holds the alternatives that end the recursion.
///
/// The grammar avoids the known differences listed in `docs/server/redis.md`. For example, no
/// result depends on the iteration order of `pairs`.
const RULES: [(char, &str, &str); 9] = [
    // Statements. Some commands fail, since the key has another type.
    (
        'c',
        "redis.call('incr', 'n');redis.call('rpush', 'l', 'x');redis.call('del', 'k');x = x + 1",
        "$c $c;$c $c $c;redis.call('set', 'k', $s);redis.call('rpush', 'l', $s, $i);\
         redis.call('append', 'k', ('x'):rep(3000));redis.call('sadd', 'k', $s);x = $i;\
         if $v then $c else $c end;for _ = 1, 3 do $c end;pcall(function() $c $c end);\
         redis.pcall('sadd', 'k', $s);local call = redis.call call('incrby', 'n', $i)",
    ),
    // Small integers.
    (
        'i',
        "0;1;2;3;7;(-1);(-2);31;32;255;#ARGV",
        "#$s;#$t;($i + $i);($i - $i);(($i * $i) % 1000 + 0);(bit.band($n, 1023));\
         math.max($i, $i);(($s):byte($i) or 0);(($s):find($p) or 0);select('#', unpack($t));\
         redis.call('incrby', 'n', $i);redis.call('rpush', 'l', $s, $i);redis.call('llen', 'l');\
         redis.call('hset', 'h', $s, $s);redis.call('zadd', 'z', $n, $s);redis.call('sadd', 's', $s);\
         struct.size($f);(function(a) for _, v in ipairs($t) do a = a + #type(v) end return a end)($i)",
    ),
    // Finite numbers.
    (
        'n',
        "0.5;1.5;(-2.5);0.1;1e-7;65536;2147483648;4294967297;(-2147483649);123456789.125",
        "$i;$i;($n + $n);($n - $n);($n / 7);($n * 3);($n % 13);math.floor($n);math.abs($n);\
         math.sqrt(math.abs($n));math.fmod($n, 5);bit.tobit($n);bit.bnot($n);bit.bswap($n);\
         bit.bor($n, $n);bit.bxor($n, $n, $n);bit.lshift($n, $n);bit.rshift($n, $i);\
         bit.arshift($n, $i);bit.rol($n, $i);bit.ror($n, $i);\
         math.fmod(struct.unpack($f, $s .. '12345678'), 1e15);\
         cjson.decode(cjson.encode($n));cmsgpack.unpack(cmsgpack.pack($n));\
         tonumber(redis.call('zscore', 'z', $s) or 0)",
    ),
    // Texts without zero bytes.
    (
        's',
        r#"'';'a';'Hello, World';'12';' x y ';'a/b"\\\n';'(a(b))';'é';ARGV[1];KEYS[1]"#,
        "($s .. $s);($s .. #$s);($s .. $n);($s):upper();($s):lower();($s):rep($i % 4);($s):sub($i, $i);\
         tostring(($s):match($p));(($s):gsub($p, '<%0>'));(($s):gsub($p, string.upper, 2));\
         ('%5d|%-4s|%x'):format($i, $s, #$s);('%.3f %g %.17g'):format($n, $n, $n);type($v);\
         bit.tohex($n, $i);redis.sha1hex($b);cjson.encode($v);table.concat({$s, $s}, $s);\
         (redis.call('get', 'k') or '');(redis.call('lpop', 'l') or '');\
         (redis.call('hget', 'h', $s) or '');redis.call('set', 'k', $v).ok",
    ),
    // Any bytes.
    ('b', r"'\0\255'", "$s;($s):reverse();cmsgpack.pack($v, $v);struct.pack($f, $n)"),
    (
        't',
        "{};{1, 2, 3};{'b', 'a'};{ARGV[1]}",
        "{$v, $v};{$t, $s};{($s):byte(1, 3)};{($s):find($p)};{unpack($t, 2)};\
         redis.call('lrange', 'l', $i, $i);redis.call('zrange', 'z', 0, 2, 'withscores');\
         redis.call('mget', 'k', 'absent');{cmsgpack.unpack(cmsgpack.pack($t, $b))};\
         {cmsgpack.unpack_one(cmsgpack.pack($s, $n))};\
         {cmsgpack.unpack_limit(cmsgpack.pack(1, 2, $s), $i, $i)};\
         (function(t) table.sort(t) return t end)({$n, $n, $n});\
         (function(t) table.insert(t, 1, $v) table.remove(t) return t end)($t);\
         (function(t) for w in ($s):gmatch($p) do t[#t + 1] = w end return t end)({})",
    ),
    (
        'v',
        "true;false;1;'v'",
        "$i;$n;$s;$s;$t;$t;{a = $v};($n < $n);($s == $s);($v and $v or $v);(not $v);\
         (pcall(function() return $v end));(redis.pcall('lpush', 'k', $s) == 1);\
         cjson.decode(cjson.encode({$i, {a = $n}}))",
    ),
    ('p', "'%a+';'(%d)(%d?)';'^%s*(.-)%s*$';'[^,]+';'%b()';'l*';'()o';'%f[%w]%w';'%'", ""),
    ('f', "'b';'B';'>h';'<H';'>i3';'<I4';'>i';'>d';'>I6'", ""),
];

/// Pieces that a mutation inserts.
const FRAGMENTS: &str = "nil;...;-;..;#;(0/0);(1/0);2^53;-2^31;1e308;_G;cjson.null;redis;{};,;\
    setmetatable({}, {__index = error, __len = error, __concat = error, __lt = pcall});\
    ('x'):rep(1e5);unpack;getmetatable;function(...) return ... end;struct.pack;struct.unpack;-2^31, 2^31 - 1";

fn pick<'a>(random: &mut Prng, choices: &'a str) -> &'a str {
    let count = choices.split(';').count() as u64;
    choices.split(';').nth(random.below(count) as usize).expect("below the count")
}

/// Appends `template` with its symbols replaced.
fn expand(random: &mut Prng, template: &str, depth: u64, out: &mut Vec<String>) {
    for (index, piece) in template.split('$').enumerate() {
        match RULES.iter().find(|rule| index > 0 && piece.starts_with(rule.0)) {
            Some((_, leaves, branches)) => {
                let is_leaf = branches.is_empty() || random.below(DEPTH + 1) >= depth;
                let choice = pick(random, if is_leaf { leaves } else { branches });
                expand(random, choice, depth.saturating_sub(1), out);
                out.push(piece[1..].into());
            }
            None => out.push(if index > 0 { format!("${piece}") } else { piece.into() }),
        }
    }
}

/// Generates the pieces of a script. The script returns its numbers as JSON, because a plain reply
/// would drop their fractions.
fn generate(random: &mut Prng) -> Vec<String> {
    let mut pieces = Vec::new();
    let script = "local x = 0 $c return {x, $v, $b, cjson.encode({$n, $t})}";
    expand(random, script, DEPTH + 1, &mut pieces);
    pieces
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |it| it.parse().expect("a number"))
}

/// Serves an empty store on a loopback port.
pub(super) async fn start() -> std::net::SocketAddr {
    start_in_version(quorate_store::VERSION).await
}

pub(super) async fn start_in_version(version: u32) -> std::net::SocketAddr {
    let backend = Single::new(1);
    *backend.0.application_version.lock() = version;
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let never = std::future::pending();
    tokio::spawn(serve(
        entrance(listener, &Settings::default()),
        backend,
        Arc::default(),
        Arc::default(),
        never,
    ));
    address
}

/// Runs a script and returns its reply and its writes. The reply is `None` for an error, because
/// error texts differ from Redis.
async fn run(stream: &mut TcpStream, script: &str) -> (Option<String>, String) {
    let text = |reply: Vec<u8>| {
        let reply = reply.escape_ascii().to_string();
        reply[..reply.rfind("-ERR DISCARD").expect("the mark")].to_owned()
    };
    let reply = text(ask(stream, &encode(&["EVAL", script, "1", "key", "first, 2nd"])).await);
    let written = text(ask(stream, b"MGET n k\r\nLLEN l\r\n").await);
    ((!reply.starts_with('-')).then_some(reply), written)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "very slow"]
async fn long_generated_scripts_match_valkey() {
    let Some((_valkey, address)) = Redis::launch("valkey-server", &std::env::temp_dir()).await
    else {
        quorate_support::skip("valkey-server is not installed");
        return;
    };
    let (mut theirs, mut ours) = connect(address, start().await).await;

    let count = setting("QUORATE_SCRIPTS", SCRIPTS);
    let mut random = Prng::new(setting("QUORATE_SEED", 1));
    let mut differences = Vec::new();
    let mut errors = 0;
    for number in 0..count {
        let script = generate(&mut random).concat();
        let got = run(&mut ours, &script).await;
        let expected = run(&mut theirs, &script).await;
        errors += u64::from(expected.0.is_none());
        if got != expected {
            differences.push(format!("{script}\n   ours: {got:?}\n  Valkey: {expected:?}\n"));
        }
        if got != expected || number % 50 == 0 {
            ask(&mut ours, b"FLUSHALL\r\nSCRIPT FLUSH\r\n").await;
            ask(&mut theirs, b"FLUSHALL\r\nSCRIPT FLUSH\r\n").await;
        }
    }

    println!("{count} scripts, {errors} errors, {} differences", differences.len());
    differences.sort_by_key(String::len);
    differences.truncate(20);
    assert!(differences.is_empty(), "{}", differences.concat());
    assert!(errors < count / 2, "most scripts end early");
}

/// `.ci/interpreter` runs this under AddressSanitizer.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "very slow"]
async fn long_mutated_scripts_do_not_crash_the_interpreter() {
    let mut stream = TcpStream::connect(start().await).await.expect("accepts");
    let mut random = Prng::new(setting("QUORATE_SEED", 1));
    for _ in 0..setting("QUORATE_SCRIPTS", SCRIPTS) {
        let mut pieces = generate(&mut random);
        for _ in 0..=random.below(2) {
            // Most mutations replace a literal, so that the script still compiles.
            let is_literal =
                |piece: &str| RULES.iter().any(|it| it.1.split(';').any(|it| it == piece));
            let start = random.below(pieces.len() as u64) as usize;
            let literal = (start..pieces.len())
                .find(|at| !pieces[*at].is_empty() && is_literal(&pieces[*at]));
            pieces[literal.unwrap_or(start)] = pick(&mut random, FRAGMENTS).into();
        }

        let script = pieces.concat();
        let request = encode(&["EVAL", &script, "1", "key", "first"]);
        let reply = ask(&mut stream, &[&request[..], b"FLUSHALL\r\n"].concat()).await;
        assert!(!reply.starts_with(b"-ERR the Lua interpreter crashed"), "{script}");
    }
}
