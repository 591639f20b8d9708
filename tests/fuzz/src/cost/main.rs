//! Searches for commands that take much longer than the store estimates.
//!
//! ```text
//! cost --seconds 60 --limit-ms 50
//! ```
//!
//! We feed one store with random commands of up to 8 MiB, which is the server's limit. A large
//! command is allowed to be slow, but the store must notice, because it uses its work counter to
//! decide where a log entry ends. The search therefore looks at how far a command's time exceeds
//! [`ERROR_FACTOR`] times the counted work, and mutates the worst commands. We measure this
//! thread's CPU time, so memory freed on other threads does not count. A command that exceeds the
//! limit is run again, and reported if it stays above the limit.
//!
//! That search uses strings. Before it starts, [`collections`] measures the other kinds of values.
#![forbid(unsafe_code)]

mod collections;

use bytes::BytesMut;
use quorate_store::frame::put_bytes;
use quorate_store::{Command, Items, Limits, OwnedArgs, Store};
use rustix::time::{ClockId, clock_gettime};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The same allocator as the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The work counter may underestimate by up to this factor.
const ERROR_FACTOR: u32 = 8;
/// Longest encoded command.
const COMMAND_BYTES_MAX: usize = 8 << 20;
/// Limit of the store's memory.
const MEMORY_MAX: u64 = 3 << 30;
/// Keys of the initial state.
const SMALL_KEYS: u32 = 500_000;
const LARGE_VALUES: u32 = 150;
const LONG_KEYS: u32 = 100;
/// Maximum number of long keys in one command.
const LONG_KEYS_MAX: u32 = 7;
/// Number of recipes kept for mutation.
const KEPT: usize = 24;
/// Further executions of an expensive command. The fastest one counts.
const REPETITIONS: usize = 3;

/// How to build a command. Every value is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Recipe {
    /// The command, or for a transaction, the command that it repeats.
    kind: u8,
    in_transaction: bool,
    /// Which keys the command uses.
    keys: u8,
    count: u32,
    /// Length of a value or a pattern.
    length: u32,
    pattern: u8,
    seed: u32,
}

#[derive(Clone, Copy, Debug)]
struct Measured {
    recipe: Recipe,
    /// The time that the work counter does not account for.
    time: Duration,
    request_bytes: usize,
    reply_bytes: usize,
}

struct Search {
    store: Store,
    now_ms: u64,
    random: u64,
    kept: Vec<Measured>,
    limit: Duration,
}

fn main() -> ExitCode {
    let mut options = [60, 50, 1];
    let words: Vec<String> = std::env::args().skip(1).collect();
    for pair in words.chunks(2) {
        let index = ["--seconds", "--limit-ms", "--seed"].iter().position(|name| *name == pair[0]);
        match (index, pair.get(1).map(|value| value.parse())) {
            (Some(index), Some(Ok(value))) => options[index] = value,
            _ => {
                eprintln!("usage: cost [--seconds N] [--limit-ms N] [--seed N]");
                return ExitCode::from(2);
            }
        }
    }

    let [seconds, limit_ms, seed] = options;
    let mut findings = collections::sweep(Duration::from_millis(limit_ms));
    let mut search = Search::new(seed.max(1), Duration::from_millis(limit_ms));
    // Start the clock only now, because filling the store can take longer than a short search.
    let until = Instant::now() + Duration::from_secs(seconds);
    let mut executions = 0u64;
    while Instant::now() < until {
        executions += 1;
        findings += u32::from(!search.step());
    }

    println!("ran {executions} commands; these had the most uncounted time:");
    for Measured { recipe, time, request_bytes, reply_bytes } in search.kept.iter().take(10) {
        println!("{time:>10.1?} {request_bytes:>9} B -> {reply_bytes:>9} B  {recipe:?}");
    }
    println!("{findings} above {limit_ms} ms");
    if findings == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Search {
    fn new(seed: u64, limit: Duration) -> Self {
        let mut search = Self {
            store: Store::new(Limits::default()),
            now_ms: 1_700_000_000_000,
            random: seed,
            kept: Vec::new(),
            limit,
        };
        search.fill();
        search
    }

    fn fill(&mut self) {
        let mut command = BytesMut::new();
        let mut apply = |command_to_apply: Command<'_>| {
            command.clear();
            command_to_apply.encode(&mut command);
            self.store.apply(self.now_ms, &command, &mut BytesMut::new());
        };
        apply(Command::Initialize { hash_key: [1, 2], memory_max: MEMORY_MAX });

        let large = vec![b'7'; 8 << 20];
        let mut put = |key: &[u8], value: &[u8], expires| {
            let options: &[&[u8]] = if expires { &[b"ex", b"3600"] } else { &[] };
            let args: OwnedArgs = [key, value].iter().chain(options).collect();
            apply(Command::call("set", Items::Args(args.args())));
        };
        for number in 0..SMALL_KEYS {
            // Many keys expire at once.
            put(&key(0, number), &large[..(number % 100) as usize], number % 2 == 0);
        }
        (0..LARGE_VALUES).for_each(|number| put(&key(1, number), &large, true));
        (0..LONG_KEYS).for_each(|number| put(&key(2, number), b"1", true));
    }

    /// Executes one command. Returns `false` if it is a finding.
    fn step(&mut self) -> bool {
        if self.store.len() < SMALL_KEYS as usize / 4 {
            self.fill();
        }
        if self.below(50) == 0 {
            // A checkpoint shares all pages: the next writes copy them.
            drop(self.store.freeze());
        }

        let recipe = self.choose();
        let mut measured = self.measure(recipe);
        for _ in 0..REPETITIONS {
            if measured.time <= self.limit {
                break;
            }
            self.fill();
            let again = self.measure(recipe);
            measured.time = measured.time.min(again.time);
        }

        let same = |other: &Measured| {
            let one = other.recipe;
            let two = recipe;
            (one.kind, one.in_transaction, one.keys) == (two.kind, two.in_transaction, two.keys)
        };
        match self.kept.iter().position(same) {
            Some(index) if self.kept[index].time < measured.time => self.kept[index] = measured,
            Some(_) => {}
            None => self.kept.push(measured),
        }
        self.kept.sort_by_key(|kept| std::cmp::Reverse(kept.time));
        self.kept.truncate(KEPT);
        if measured.time > self.limit {
            println!("finding: {measured:?}");
        }
        measured.time <= self.limit
    }

    fn measure(&mut self, recipe: Recipe) -> Measured {
        let command = recipe.command();
        let mut reply = BytesMut::new();
        let before = cpu_time();
        let cost = match recipe.kind {
            // A step of expiry.
            0 => {
                self.now_ms += u64::from(recipe.length);
                self.store.advance(self.now_ms);
                Duration::ZERO
            }
            _ => self.store.apply(self.now_ms, &command, &mut reply),
        };
        let time = (cpu_time() - before).saturating_sub(ERROR_FACTOR * cost);
        Measured { recipe, time, request_bytes: command.len(), reply_bytes: reply.len() }
    }

    /// A random recipe, or a variation of an expensive one.
    fn choose(&mut self) -> Recipe {
        let random = Recipe {
            kind: self.below(18) as u8,
            in_transaction: self.below(3) == 0,
            keys: self.below(5) as u8,
            count: 1 << self.below(21),
            length: 1 << self.below(24),
            pattern: self.below(6) as u8,
            seed: self.below(1 << 20) as u32,
        };
        if self.kept.is_empty() || self.below(3) == 0 {
            return random;
        }

        let index = self.below(self.kept.len());
        let mut recipe = self.kept[index].recipe;
        match self.below(6) {
            0 => recipe.count = recipe.count.saturating_mul(2),
            1 => recipe.count = (recipe.count / 3).max(1),
            2 => recipe.length = recipe.length.saturating_mul(2),
            3 => recipe.length = (recipe.length / 3).max(1),
            4 => (recipe.pattern, recipe.seed) = (random.pattern, random.seed),
            _ => recipe.keys = random.keys,
        }
        recipe
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) as usize % bound
    }
}

/// A key of the initial state: with a small value, with a large one, or long.
fn key(kind: u8, number: u32) -> Vec<u8> {
    match kind {
        0 => format!("small:{}", number % SMALL_KEYS).into_bytes(),
        1 => format!("large:{}", number % LARGE_VALUES).into_bytes(),
        2 => {
            let mut key = vec![b'a'; 1 << 20];
            key.extend_from_slice(format!("{}", number % LONG_KEYS).as_bytes());
            key
        }
        3 => format!("absent:{number}").into_bytes(),
        _ => b"small:1".to_vec(),
    }
}

impl Recipe {
    /// The encoded command, at most [`COMMAND_BYTES_MAX`] long.
    fn command(&self) -> BytesMut {
        let mut out = BytesMut::new();
        if !self.in_transaction {
            self.put(self.seed, self.count, COMMAND_BYTES_MAX, &mut out);
            return out;
        }

        let mut commands = BytesMut::new();
        let mut count = 0;
        let long_keys = self.keys == 2;
        let commands_max = if long_keys { LONG_KEYS_MAX } else { self.count };
        let bytes_max = COMMAND_BYTES_MAX / commands_max.min(self.count) as usize + 100;
        for number in 0..self.count.min(commands_max) {
            out.clear();
            self.put(self.seed.wrapping_add(number), 1, bytes_max, &mut out);
            if commands.len() + out.len() + 64 > COMMAND_BYTES_MAX {
                break;
            }
            put_bytes(&mut commands, &out);
            count += 1;
        }
        out.clear();
        let commands = Items::Packed { count, bytes: &commands };
        let watches = Items::Packed { count: 0, bytes: &[] };
        let writes = commands.iter().flat_map(Command::decode).any(|command| command.is_write());
        Command::Transaction { writes, watches, commands }.encode(&mut out);
        out
    }

    /// Appends one command. Those with several keys name up to `count`.
    fn put(&self, number: u32, count: u32, bytes_max: usize, out: &mut BytesMut) {
        let length = (self.length as usize).min(bytes_max - 64);
        let key = &key(self.keys, number)[..];
        let other = &self::key(self.keys, number.wrapping_add(7))[..];
        let value = &vec![b'1'; length.saturating_sub(key.len())][..];
        let pattern = &self.pattern(length)[..];

        let mut packed = BytesMut::new();
        let mut packed_count = 0;
        if (1..=5).contains(&self.kind) {
            for offset in 0..count {
                let key = self::key(self.keys, number.wrapping_add(offset));
                let pair = if self.kind == 5 { &value[..value.len().min(1_000)] } else { &[] };
                if packed.len() + key.len() + pair.len() + 64 > bytes_max {
                    break;
                }
                put_bytes(&mut packed, &key);
                packed_count += 1;
                if self.kind == 5 {
                    put_bytes(&mut packed, pair);
                    packed_count += 1;
                }
            }
        }

        let items = Items::Packed { count: packed_count, bytes: &packed };
        let count = self.count.to_string();
        let offset = self.length.to_string();
        let is_first_form = self.pattern == 0;
        let (name, args): (&str, &[&[u8]]) = match self.kind {
            1 => return Command::call("mget", items).encode(out),
            2 => return Command::call("exists", items).encode(out),
            3 => return Command::Versions { keys: items }.encode(out),
            4 => return Command::call("del", items).encode(out),
            5 if is_first_form => return Command::call("msetnx", items).encode(out),
            5 => return Command::call("mset", items).encode(out),
            6 => ("keys", &[pattern]),
            7 => ("scan", &[b"0", b"count", count.as_bytes(), b"match", pattern]),
            8 if is_first_form => ("set", &[key, value, b"ex", b"1000", b"get"]),
            8 => ("set", &[key, value, b"ex", b"1000"]),
            9 => ("set", &[key, value, b"ifeq", value]),
            10 => ("append", &[key, &value[..value.len().min(1_000)]]),
            11 => ("setrange", &[key, offset.as_bytes(), b"1"]),
            12 => ("incrbyfloat", &[key, value]),
            13 => ("incr", &[key]),
            14 => ("rename", &[key, other]),
            15 => ("getrange", &[key, b"0", b"-1"]),
            16 => ("randomkey", &[]),
            _ if self.seed.is_multiple_of(50) => ("flushall", &[]),
            _ => ("getdel", &[key]),
        };
        let args: OwnedArgs = args.iter().collect();
        Command::call(name, Items::Args(args.args())).encode(out);
    }

    fn pattern(&self, length: usize) -> Vec<u8> {
        match self.pattern {
            0 => b"*".to_vec(),
            1 => b"*a".repeat(length / 2 + 1),
            2 => [&b"["[..], &vec![b'b'; length], b"]*"].concat(),
            3 => [&b"*"[..], &vec![b'a'; length], b"b"].concat(),
            4 => b"?".repeat(length),
            _ => b"*:*1*".to_vec(),
        }
    }
}

/// This thread's CPU time.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
