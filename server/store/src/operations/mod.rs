//! The commands on collections, on bits, and on keys of any type.
//!
//! A row of [`OPERATIONS`] declares one completely: the front end
//! takes its name, arity and keys from there, and the log carries its arguments as text.
//!
//! Errors and their precedence match Redis 7.0. A write checks its arguments, spends its work and
//! writes a long reply before its first change, so that an error leaves no effect.

mod algebra;
mod bits;
mod call;
mod claims;
mod consumers;
mod copies;
mod hashes;
mod lists;
mod members;
mod sets;
mod sort;
mod sorted_ranges;
mod sorted_sets;
mod stream_info;
mod streams;

pub(crate) use call::{Call, Outcome, WRONG_TYPE};

use crate::budget::Budget;
use crate::collection::Kind;
use crate::database::Database;
use crate::items::Items;
use crate::number::parse_integer;
use crate::store::{Store, put_error};
use algebra::Algebra::{Difference, Intersection, Union};
use bytes::BytesMut;
use quorate_consensus::prng::Prng;
use sorted_ranges::By;

/// A command on collections.
pub struct Operation {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments, including the name. Negative: the minimum.
    pub arity: i32,
    /// Where its keys are.
    pub keys: Keys,
    /// Whether a full store rejects it.
    pub adds_data: bool,
    /// Whether its result depends on a seed.
    pub is_random: bool,
    /// Whether a short call with a short reply can take all the work of a request, again and again.
    /// Removals cannot: each element had to be added. `COPY` adds them without work, so it counts
    /// for the removal that may follow.
    pub(crate) is_costly: bool,
    /// Where its timeout is, if it can block.
    pub timeout: Option<Timeout>,
    pub(crate) run: Run,
}

impl std::fmt::Debug for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

pub(crate) enum Run {
    Read(fn(&Database, &mut Call<'_>) -> Outcome),
    Write(fn(&mut Store, &mut Call<'_>) -> Outcome),
}

/// The positions of keys among the arguments behind the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// The first N arguments.
    First(usize),
    /// The argument behind a subcommand.
    Second,
    /// The first argument, and that of the option `STORE`.
    Sorted,
    /// All arguments but the last N.
    AllBut(usize),
    /// The argument at this index is the number of keys, which follow it.
    Counted(usize),
    /// A destination, then as `Counted(1)`.
    StoredCounted,
    /// The first half of the arguments behind `STREAMS`.
    Streams,
}

/// The position of the timeout of a blocking command. The store never blocks: it replies with nil,
/// and the front end repeats the command when a key has received elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// The first argument, in seconds.
    First,
    /// The last argument, in seconds.
    Last,
    /// The value of the option `BLOCK`, in milliseconds.
    Block,
}

impl Operation {
    /// Whether it can change the store.
    pub fn is_write(&self) -> bool {
        matches!(self.run, Run::Write(_))
    }

    /// Whether it changes the string of its key in place.
    pub(crate) fn changes_string(&self) -> bool {
        matches!(self.name, "bitfield" | "setbit")
    }

    /// The keys among `args`, which lack the name.
    pub fn keys_of<'a>(&self, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let counted = |at: usize| {
            let count = args.get(at).copied().and_then(parse_integer).unwrap_or(0);
            args.iter().skip(at + 1).take(usize::try_from(count).unwrap_or(0))
        };
        match self.keys {
            Keys::First(count) => args.iter().take(count).copied().collect(),
            Keys::Second => args.get(1).into_iter().copied().collect(),
            Keys::Sorted => {
                let destination = sort::Options::parse(args, true).ok().and_then(|it| it.store);
                args.iter().take(1).copied().chain(destination).collect()
            }
            Keys::AllBut(count) => args[..args.len().saturating_sub(count)].to_vec(),
            Keys::Counted(at) => counted(at).copied().collect(),
            Keys::StoredCounted => args.iter().take(1).chain(counted(1)).copied().collect(),
            Keys::Streams => {
                streams::ReadOptions::parse(self.name, args).map_or(vec![], |it| it.keys.into())
            }
        }
    }

    /// The consumer group among the `args` of a command that reads streams.
    pub fn group_of<'a>(&self, args: &[&'a [u8]]) -> Option<&'a [u8]> {
        streams::ReadOptions::parse(self.name, args).ok()?.reader.map(|(group, _)| group)
    }

    /// How long the command blocks, in milliseconds; 0 for ever. `None` if it does not block, or if
    /// the timeout is invalid.
    pub fn timeout_ms(&self, args: &[&[u8]]) -> Option<u64> {
        match self.timeout? {
            Timeout::First => call::timeout_ms(args.first()?).ok(),
            Timeout::Last => call::timeout_ms(args.last()?).ok(),
            Timeout::Block => streams::ReadOptions::parse(self.name, args).ok()?.block_ms,
        }
    }

    /// Prepares a call for `run`. An error replaces what that has appended to the reply.
    pub(crate) fn call(
        &self,
        (seed, now_ms): (u64, u64),
        args: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
        run: impl FnOnce(&mut Call<'_>) -> Outcome,
    ) {
        let mut words = Vec::with_capacity(args.len());
        words.extend(args.iter());
        let start = reply.len();
        let random = Prng::new(seed);
        if let Err(text) =
            run(&mut Call { name: self.name, args: &words, now_ms, random, budget, reply, start })
        {
            reply.truncate(start);
            put_error(reply, &text);
        }
    }

    /// The number of this operation in the log.
    pub(crate) fn code(&self) -> u64 {
        OPERATIONS.element_offset(self).expect("every operation is in the table") as u64
    }

    const fn keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }

    const fn random(self) -> Self {
        Self { is_random: true, ..self }
    }

    const fn costly(self) -> Self {
        Self { is_costly: true, ..self }
    }

    const fn blocking(self, timeout: Timeout) -> Self {
        Self { timeout: Some(timeout), ..self }
    }
}

/// Whether `arity` permits this number of arguments, including the name.
pub fn accepts(arity: i32, arguments: usize) -> bool {
    let minimum = arity.unsigned_abs() as usize;
    if arity < 0 { arguments >= minimum } else { arguments == minimum }
}

const fn row(name: &'static str, arity: i32, adds_data: bool, run: Run) -> Operation {
    Operation {
        name,
        arity,
        keys: Keys::First(1),
        adds_data,
        is_random: false,
        is_costly: false,
        timeout: None,
        run,
    }
}

type Write = fn(&mut Store, &mut Call<'_>) -> Outcome;

const fn read(
    name: &'static str,
    arity: i32,
    run: fn(&Database, &mut Call<'_>) -> Outcome,
) -> Operation {
    row(name, arity, false, Run::Read(run))
}

const fn add(name: &'static str, arity: i32, run: Write) -> Operation {
    row(name, arity, true, Run::Write(run))
}

const fn remove(name: &'static str, arity: i32, run: Write) -> Operation {
    row(name, arity, false, Run::Write(run))
}

const ALL: Keys = Keys::AllBut(0);
const TWO: Keys = Keys::First(2);
const COUNTED: Keys = Keys::Counted(0);

/// All commands on collections. **The index of a row is its code in the log:** add rows at the end,
/// and after a release under a new protocol version (`code.rs`).
#[rustfmt::skip]
pub static OPERATIONS: &[Operation] = &[
    remove("hdel", -3, |s, c| members::remove(s, c, Kind::Hash, "hdel")),
    read("hexists", 3, |s, c| members::contains(s, c, Kind::Hash)),
    read("hget", 3, hashes::get),
    read("hgetall", 2, hashes::get_all),
    add("hincrby", 4, hashes::increment),
    add("hincrbyfloat", 4, hashes::increment_float),
    read("hkeys", 2, |s, c| hashes::list(s, c, true)),
    read("hlen", 2, |s, c| members::len(s, c, Kind::Hash)),
    read("hmget", -3, hashes::get_many),
    add("hmset", -4, |s, c| hashes::set(s, c, true)),
    read("hrandfield", -2, |s, c| members::random(s, c, Kind::Hash)).random().costly(),
    read("hscan", -3, |s, c| members::scan(s, c, Kind::Hash)).costly(),
    add("hset", -4, |s, c| hashes::set(s, c, false)),
    add("hsetnx", 4, hashes::set_if_absent),
    read("hstrlen", 3, hashes::value_len),
    read("hvals", 2, |s, c| hashes::list(s, c, false)),

    add("blmove", 6, lists::blocking_move).keys(TWO).blocking(Timeout::Last),
    remove("blmpop", -5, lists::blocking_pop_many).keys(Keys::Counted(1)).blocking(Timeout::First),
    remove("blpop", -3, |s, c| lists::pop_first(s, c, false))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    remove("brpop", -3, |s, c| lists::pop_first(s, c, true))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    add("brpoplpush", 4, lists::blocking_move).keys(TWO).blocking(Timeout::Last),
    read("lindex", 3, lists::index),
    add("linsert", 5, lists::insert).costly(),
    read("llen", 2, |s, c| members::len(s, c, Kind::List)),
    add("lmove", 5, lists::move_element).keys(TWO),
    remove("lmpop", -4, lists::pop_many).keys(COUNTED),
    remove("lpop", -2, |s, c| lists::pop(s, c, false)),
    read("lpos", -3, lists::position).costly(),
    add("lpush", -3, |s, c| lists::push(s, c, false)),
    add("lpushx", -3, |s, c| lists::push_if_present(s, c, false)),
    read("lrange", 4, lists::range),
    remove("lrem", 4, lists::remove).costly(),
    add("lset", 4, lists::set),
    remove("ltrim", 4, lists::trim),
    remove("rpop", -2, |s, c| lists::pop(s, c, true)),
    add("rpoplpush", 3, lists::move_element).keys(TWO),
    add("rpush", -3, |s, c| lists::push(s, c, true)),
    add("rpushx", -3, |s, c| lists::push_if_present(s, c, true)),

    add("sadd", -3, sets::add),
    read("scard", 2, |s, c| members::len(s, c, Kind::Set)),
    read("sdiff", -2, |s, c| algebra::sets(s, c, Difference)).keys(ALL).costly(),
    add("sdiffstore", -3, |s, c| algebra::store_sets(s, c, Difference)).keys(ALL).costly(),
    read("sinter", -2, |s, c| algebra::sets(s, c, Intersection)).keys(ALL).costly(),
    read("sintercard", -3, |s, c| algebra::count(s, c, Kind::Set)).keys(COUNTED).costly(),
    add("sinterstore", -3, |s, c| algebra::store_sets(s, c, Intersection)).keys(ALL).costly(),
    read("sismember", 3, |s, c| members::contains(s, c, Kind::Set)),
    read("smembers", 2, sets::members),
    read("smismember", -3, sets::contains_many),
    remove("smove", 4, sets::move_member).keys(TWO),
    remove("spop", -2, sets::pop).random(),
    read("srandmember", -2, |s, c| members::random(s, c, Kind::Set)).random().costly(),
    remove("srem", -3, |s, c| members::remove(s, c, Kind::Set, "srem")),
    read("sscan", -3, |s, c| members::scan(s, c, Kind::Set)).costly(),
    read("sunion", -2, |s, c| algebra::sets(s, c, Union)).keys(ALL).costly(),
    add("sunionstore", -3, |s, c| algebra::store_sets(s, c, Union)).keys(ALL).costly(),

    remove("bzmpop", -5, sorted_sets::blocking_pop_many)
        .keys(Keys::Counted(1)).blocking(Timeout::First),
    remove("bzpopmax", -3, |s, c| sorted_sets::pop_first(s, c, true))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    remove("bzpopmin", -3, |s, c| sorted_sets::pop_first(s, c, false))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    add("zadd", -4, |s, c| sorted_sets::add(s, c, false)),
    read("zcard", 2, |s, c| members::len(s, c, Kind::SortedSet)),
    read("zcount", 4, |s, c| sorted_ranges::count(s, c, By::Score)),
    read("zdiff", -3, |s, c| algebra::sorted(s, c, Difference)).keys(COUNTED).costly(),
    add("zdiffstore", -4, |s, c| algebra::store_sorted(s, c, Difference))
        .keys(Keys::StoredCounted).costly(),
    add("zincrby", 4, |s, c| sorted_sets::add(s, c, true)),
    read("zinter", -3, |s, c| algebra::sorted(s, c, Intersection)).keys(COUNTED).costly(),
    read("zintercard", -3, |s, c| algebra::count(s, c, Kind::SortedSet)).keys(COUNTED).costly(),
    add("zinterstore", -4, |s, c| algebra::store_sorted(s, c, Intersection))
        .keys(Keys::StoredCounted).costly(),
    read("zlexcount", 4, |s, c| sorted_ranges::count(s, c, By::Name)),
    remove("zmpop", -4, sorted_sets::pop_many).keys(COUNTED),
    read("zmscore", -3, sorted_sets::scores),
    remove("zpopmax", -2, |s, c| sorted_sets::pop(s, c, true)),
    remove("zpopmin", -2, |s, c| sorted_sets::pop(s, c, false)),
    read("zrandmember", -2, |s, c| members::random(s, c, Kind::SortedSet)).random().costly(),
    read("zrange", -4, |s, c| sorted_ranges::range(s, c, None)),
    read("zrangebylex", -4, |s, c| sorted_ranges::range(s, c, Some((By::Name, false)))),
    read("zrangebyscore", -4, |s, c| sorted_ranges::range(s, c, Some((By::Score, false)))),
    add("zrangestore", -5, sorted_ranges::store).keys(TWO).costly(),
    read("zrank", 3, |s, c| sorted_sets::rank(s, c, false)),
    remove("zrem", -3, |s, c| members::remove(s, c, Kind::SortedSet, "zrem")),
    remove("zremrangebylex", 4, |s, c| sorted_ranges::remove(s, c, By::Name)),
    remove("zremrangebyrank", 4, |s, c| sorted_ranges::remove(s, c, By::Rank)),
    remove("zremrangebyscore", 4, |s, c| sorted_ranges::remove(s, c, By::Score)),
    read("zrevrange", -4, |s, c| sorted_ranges::range(s, c, Some((By::Rank, true)))),
    read("zrevrangebylex", -4, |s, c| sorted_ranges::range(s, c, Some((By::Name, true)))),
    read("zrevrangebyscore", -4, |s, c| sorted_ranges::range(s, c, Some((By::Score, true)))),
    read("zrevrank", 3, |s, c| sorted_sets::rank(s, c, true)),
    read("zscan", -3, |s, c| members::scan(s, c, Kind::SortedSet)).costly(),
    read("zscore", 3, sorted_sets::score),
    read("zunion", -3, |s, c| algebra::sorted(s, c, Union)).keys(COUNTED).costly(),
    add("zunionstore", -4, |s, c| algebra::store_sorted(s, c, Union))
        .keys(Keys::StoredCounted).costly(),

    add("xadd", -5, streams::add),
    remove("xdel", -3, streams::remove),
    read("xlen", 2, |s, c| members::len(s, c, Kind::Stream)),
    read("xrange", -4, |s, c| streams::range(s, c, false)),
    read("xread", -4, streams::read).keys(Keys::Streams).blocking(Timeout::Block),
    read("xrevrange", -4, |s, c| streams::range(s, c, true)),
    remove("xtrim", -4, streams::trim),

    remove("xack", -4, consumers::acknowledge),
    remove("xautoclaim", -6, claims::claim_idle).costly(),
    remove("xclaim", -6, claims::claim).costly(),
    remove("xgroup", -2, consumers::administer).keys(Keys::Second),
    read("xinfo", -2, stream_info::describe).keys(Keys::Second).costly(),
    read("xpending", -3, stream_info::pending).costly(),
    remove("xreadgroup", -7, consumers::read).keys(Keys::Streams).blocking(Timeout::Block).costly(),
    add("xsetid", -3, streams::set_id),

    add("copy", -3, copies::copy).keys(TWO).costly(),
    read("dump", 2, copies::dump).costly(),
    remove("move", 3, copies::move_key),
    add("restore", -4, copies::restore).costly(),
    add("sort", -2, sort::sort).keys(Keys::Sorted).costly(),
    read("sort_ro", -2, sort::sort_read_only).costly(),

    read("bitcount", -2, bits::count).costly(),
    add("bitfield", -2, bits::fields).costly(),
    read("bitfield_ro", -2, bits::read_fields),
    read("getbit", 3, bits::get),
    add("setbit", 4, bits::set).costly(),
];
