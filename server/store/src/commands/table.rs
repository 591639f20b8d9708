//! The table of all Redis commands that the store implements.
//!
//! Each row has the command's name, then **its code in the log and the application version that
//! introduced it**, followed by its arity, ACL categories and function. The order of the rows
//! doesn't matter. Never change or reuse a code. See `formats/command.rs` for how versions work.

use super::algebra::Algebra::{Difference, Intersection, Union};
use super::category::*;
use super::sorted_ranges::By;
use super::strings::Origin::{Epoch, Now};
use super::strings::Unit::{Milliseconds, Seconds};
use super::*;
use crate::data::collection::Kind;
use crate::subscriptions::SubscriptionKind::{Channel, Shard};

const ALL: Keys = Keys::AllBut(0);
const TWO: Keys = Keys::First(2);
const COUNTED: Keys = Keys::Counted(0);

/// All Redis commands that the store implements. `read` rows are read-only, `add` rows are writes
/// whose purpose is to add data, and `remove` rows are all other writes. Unless a row says
/// otherwise, the command's only key is its first argument.
#[rustfmt::skip]
pub static OPERATIONS: &[Operation] = &[
    add("append", (32, 1), 3, STRING | FAST, strings::append),
    add("decr", (33, 1), 2, STRING | FAST, |s, c| strings::increment(s, c, -1)),
    add("decrby", (34, 1), 3, STRING | FAST, strings::decrement_by),
    read("get", (35, 1), 2, STRING | FAST, strings::get),
    remove("getdel", (36, 1), 2, STRING | FAST, strings::take),
    remove("getex", (37, 1), -2, STRING | FAST, strings::get_and_expire),
    read("getrange", (38, 1), 4, STRING, strings::get_range),
    add("getset", (39, 1), 3, STRING | FAST, strings::exchange),
    add("incr", (40, 1), 2, STRING | FAST, |s, c| strings::increment(s, c, 1)),
    add("incrby", (41, 1), 3, STRING | FAST, strings::increment_by),
    add("incrbyfloat", (42, 1), 3, STRING | FAST, strings::increment_float),
    read("mget", (43, 1), -2, STRING | FAST, strings::get_many).keys(ALL),
    add("mset", (44, 1), -3, STRING, strings::set_many).keys(Keys::Pairs),
    add("msetnx", (45, 1), -3, STRING, strings::set_if_absent).keys(Keys::Pairs),
    add("psetex", (46, 1), 4, STRING, |s, c| strings::set_for(s, c, Milliseconds)),
    add("set", (47, 1), -3, STRING, strings::set),
    add("setex", (48, 1), 4, STRING, |s, c| strings::set_for(s, c, Seconds)),
    add("setnx", (49, 1), 3, STRING | FAST, strings::set_if_absent),
    add("setrange", (50, 1), 4, STRING, strings::set_range),
    read("strlen", (51, 1), 2, STRING | FAST, strings::len),
    read("substr", (52, 1), 4, STRING, strings::get_range),

    remove("del", (53, 1), -2, KEYSPACE, keys::delete).keys(ALL),
    remove("delex", (54, 1), -2, STRING | FAST, keys::delete_if_equal),
    remove("delifeq", (55, 1), 3, STRING | FAST, keys::delete_if_equal),
    read("exists", (56, 1), -2, KEYSPACE | FAST, keys::exists).keys(ALL),
    remove("expire", (57, 1), -3, KEYSPACE | FAST, |s, c| keys::expire(s, c, Seconds, Now)),
    remove("expireat", (58, 1), -3, KEYSPACE | FAST, |s, c| keys::expire(s, c, Seconds, Epoch)),
    read("expiretime", (59, 1), 2, KEYSPACE | FAST, |s, c| keys::deadline(s, c, Seconds, Epoch)),
    read("memory", (60, 1), -2, SLOW, keys::memory).keys(Keys::Second),
    remove("persist", (61, 1), 2, KEYSPACE | FAST, keys::persist),
    remove("pexpire", (62, 1), -3, KEYSPACE | FAST, |s, c| keys::expire(s, c, Milliseconds, Now)),
    remove("pexpireat", (63, 1), -3, KEYSPACE | FAST,
        |s, c| keys::expire(s, c, Milliseconds, Epoch)),
    read("pexpiretime", (64, 1), 2, KEYSPACE | FAST,
        |s, c| keys::deadline(s, c, Milliseconds, Epoch)),
    read("pttl", (65, 1), 2, KEYSPACE | FAST, |s, c| keys::deadline(s, c, Milliseconds, Now)),
    remove("rename", (66, 1), 3, KEYSPACE, keys::rename).keys(TWO),
    remove("renamenx", (67, 1), 3, KEYSPACE | FAST, keys::rename_if_absent).keys(TWO),
    read("touch", (68, 1), -2, KEYSPACE | FAST, keys::exists).keys(ALL),
    read("ttl", (69, 1), 2, KEYSPACE | FAST, |s, c| keys::deadline(s, c, Seconds, Now)),
    read("type", (70, 1), 2, KEYSPACE | FAST, keys::kind),
    remove("unlink", (71, 1), -2, KEYSPACE | FAST, keys::delete).keys(ALL),

    read("dbsize", (72, 1), 1, KEYSPACE | FAST, server::len).keys(Keys::None),
    remove("flushall", (73, 1), -1, KEYSPACE | DANGEROUS, server::flush_all).keys(Keys::Any),
    remove("flushdb", (74, 1), -1, KEYSPACE | DANGEROUS, server::flush).keys(Keys::Any),
    read("keys", (75, 1), 2, KEYSPACE | DANGEROUS, scans::keys).keys(Keys::Matching),
    read("randomkey", (76, 1), 1, KEYSPACE, scans::random_key).keys(Keys::Any).random(),
    read("scan", (77, 1), -2, KEYSPACE, scans::scan).keys(Keys::Scanned),
    other("publish", (78, 1), 3, PUBSUB | FAST, Run::Write(|s, c| server::publish(s, c, Channel))),
    other("spublish", (79, 1), 3, PUBSUB | FAST, Run::Write(|s, c| server::publish(s, c, Shard))),
    other("script|exists", (80, 1), -3, SCRIPTING, Run::ReadStore(server::scripts_exist)),
    other("script|flush", (81, 1), -2, SCRIPTING, Run::Write(server::flush_scripts)),

    remove("hdel", (82, 1), -3, HASH | FAST, |s, c| members::remove(s, c, Kind::Hash, "hdel")),
    read("hexists", (83, 1), 3, HASH | FAST, |s, c| members::contains(s, c, Kind::Hash)),
    read("hget", (84, 1), 3, HASH | FAST, hashes::get),
    read("hgetall", (85, 1), 2, HASH, hashes::get_all),
    add("hincrby", (86, 1), 4, HASH | FAST, hashes::increment),
    add("hincrbyfloat", (87, 1), 4, HASH | FAST, hashes::increment_float),
    read("hkeys", (88, 1), 2, HASH, |s, c| hashes::list(s, c, true)),
    read("hlen", (89, 1), 2, HASH | FAST, |s, c| members::len(s, c, Kind::Hash)),
    read("hmget", (90, 1), -3, HASH | FAST, hashes::get_many),
    add("hmset", (91, 1), -4, HASH | FAST, |s, c| hashes::set(s, c, true)),
    read("hrandfield", (92, 1), -2, HASH, |s, c| members::random(s, c, Kind::Hash)).random(),
    read("hscan", (93, 1), -3, HASH, |s, c| members::scan(s, c, Kind::Hash)),
    add("hset", (94, 1), -4, HASH | FAST, |s, c| hashes::set(s, c, false)),
    add("hsetnx", (95, 1), 4, HASH | FAST, hashes::set_if_absent),
    read("hstrlen", (96, 1), 3, HASH | FAST, hashes::value_len),
    read("hvals", (97, 1), 2, HASH, |s, c| hashes::list(s, c, false)),

    add("blmove", (98, 1), 6, LIST, lists::blocking_move).keys(TWO).blocking(Timeout::Last),
    remove("blmpop", (99, 1), -5, LIST, lists::blocking_pop_many)
        .keys(Keys::Counted(1)).blocking(Timeout::First),
    remove("blpop", (100, 1), -3, LIST, |s, c| lists::pop_first(s, c, false))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    remove("brpop", (101, 1), -3, LIST, |s, c| lists::pop_first(s, c, true))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    add("brpoplpush", (102, 1), 4, LIST, lists::blocking_move).keys(TWO).blocking(Timeout::Last),
    read("lindex", (103, 1), 3, LIST, lists::index),
    add("linsert", (104, 1), 5, LIST, lists::insert),
    read("llen", (105, 1), 2, LIST | FAST, |s, c| members::len(s, c, Kind::List)),
    add("lmove", (106, 1), 5, LIST, lists::move_element).keys(TWO),
    remove("lmpop", (107, 1), -4, LIST, lists::pop_many).keys(COUNTED),
    remove("lpop", (108, 1), -2, LIST | FAST, |s, c| lists::pop(s, c, false)),
    read("lpos", (109, 1), -3, LIST, lists::position),
    add("lpush", (110, 1), -3, LIST | FAST, |s, c| lists::push(s, c, false)),
    add("lpushx", (111, 1), -3, LIST | FAST, |s, c| lists::push_if_present(s, c, false)),
    read("lrange", (112, 1), 4, LIST, lists::range),
    remove("lrem", (113, 1), 4, LIST, lists::remove),
    add("lset", (114, 1), 4, LIST, lists::set),
    remove("ltrim", (115, 1), 4, LIST, lists::trim),
    remove("rpop", (116, 1), -2, LIST | FAST, |s, c| lists::pop(s, c, true)),
    add("rpoplpush", (117, 1), 3, LIST, lists::move_element).keys(TWO),
    add("rpush", (118, 1), -3, LIST | FAST, |s, c| lists::push(s, c, true)),
    add("rpushx", (119, 1), -3, LIST | FAST, |s, c| lists::push_if_present(s, c, true)),

    add("sadd", (120, 1), -3, SET | FAST, sets::add),
    read("scard", (121, 1), 2, SET | FAST, |s, c| members::len(s, c, Kind::Set)),
    read("sdiff", (122, 1), -2, SET, |s, c| algebra::sets(s, c, Difference)).keys(ALL),
    add("sdiffstore", (123, 1), -3, SET, |s, c| algebra::store_sets(s, c, Difference)).keys(ALL),
    read("sinter", (124, 1), -2, SET, |s, c| algebra::sets(s, c, Intersection)).keys(ALL),
    read("sintercard", (125, 1), -3, SET, |s, c| algebra::count(s, c, Kind::Set)).keys(COUNTED),
    add("sinterstore", (126, 1), -3, SET, |s, c| algebra::store_sets(s, c, Intersection)).keys(ALL),
    read("sismember", (127, 1), 3, SET | FAST, |s, c| members::contains(s, c, Kind::Set)),
    read("smembers", (128, 1), 2, SET, sets::members),
    read("smismember", (129, 1), -3, SET | FAST, sets::contains_many),
    remove("smove", (130, 1), 4, SET | FAST, sets::move_member).keys(TWO),
    remove("spop", (131, 1), -2, SET | FAST, sets::pop).random(),
    read("srandmember", (132, 1), -2, SET, |s, c| members::random(s, c, Kind::Set)).random(),
    remove("srem", (133, 1), -3, SET | FAST, |s, c| members::remove(s, c, Kind::Set, "srem")),
    read("sscan", (134, 1), -3, SET, |s, c| members::scan(s, c, Kind::Set)),
    read("sunion", (135, 1), -2, SET, |s, c| algebra::sets(s, c, Union)).keys(ALL),
    add("sunionstore", (136, 1), -3, SET, |s, c| algebra::store_sets(s, c, Union)).keys(ALL),

    remove("bzmpop", (137, 1), -5, SORTEDSET, sorted_sets::blocking_pop_many)
        .keys(Keys::Counted(1)).blocking(Timeout::First),
    remove("bzpopmax", (138, 1), -3, SORTEDSET | FAST, |s, c| sorted_sets::pop_first(s, c, true))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    remove("bzpopmin", (139, 1), -3, SORTEDSET | FAST, |s, c| sorted_sets::pop_first(s, c, false))
        .keys(Keys::AllBut(1)).blocking(Timeout::Last),
    add("zadd", (140, 1), -4, SORTEDSET | FAST, |s, c| sorted_sets::add(s, c, false)),
    read("zcard", (141, 1), 2, SORTEDSET | FAST, |s, c| members::len(s, c, Kind::SortedSet)),
    read("zcount", (142, 1), 4, SORTEDSET | FAST, |s, c| sorted_ranges::count(s, c, By::Score)),
    read("zdiff", (143, 1), -3, SORTEDSET, |s, c| algebra::sorted(s, c, Difference)).keys(COUNTED),
    add("zdiffstore", (144, 1), -4, SORTEDSET, |s, c| algebra::store_sorted(s, c, Difference))
        .keys(Keys::StoredCounted),
    add("zincrby", (145, 1), 4, SORTEDSET | FAST, |s, c| sorted_sets::add(s, c, true)),
    read("zinter", (146, 1), -3, SORTEDSET, |s, c| algebra::sorted(s, c, Intersection))
        .keys(COUNTED),
    read("zintercard", (147, 1), -3, SORTEDSET, |s, c| algebra::count(s, c, Kind::SortedSet))
        .keys(COUNTED),
    add("zinterstore", (148, 1), -4, SORTEDSET, |s, c| algebra::store_sorted(s, c, Intersection))
        .keys(Keys::StoredCounted),
    read("zlexcount", (149, 1), 4, SORTEDSET | FAST, |s, c| sorted_ranges::count(s, c, By::Name)),
    remove("zmpop", (150, 1), -4, SORTEDSET, sorted_sets::pop_many).keys(COUNTED),
    read("zmscore", (151, 1), -3, SORTEDSET | FAST, sorted_sets::scores),
    remove("zpopmax", (152, 1), -2, SORTEDSET | FAST, |s, c| sorted_sets::pop(s, c, true)),
    remove("zpopmin", (153, 1), -2, SORTEDSET | FAST, |s, c| sorted_sets::pop(s, c, false)),
    read("zrandmember", (154, 1), -2, SORTEDSET, |s, c| members::random(s, c, Kind::SortedSet))
        .random(),
    read("zrange", (155, 1), -4, SORTEDSET, |s, c| sorted_ranges::range(s, c, None)),
    read("zrangebylex", (156, 1), -4, SORTEDSET,
        |s, c| sorted_ranges::range(s, c, Some((By::Name, false)))),
    read("zrangebyscore", (157, 1), -4, SORTEDSET,
        |s, c| sorted_ranges::range(s, c, Some((By::Score, false)))),
    add("zrangestore", (158, 1), -5, SORTEDSET, sorted_ranges::store).keys(TWO),
    read("zrank", (159, 1), 3, SORTEDSET | FAST, |s, c| sorted_sets::rank(s, c, false)),
    remove("zrem", (160, 1), -3, SORTEDSET | FAST,
        |s, c| members::remove(s, c, Kind::SortedSet, "zrem")),
    remove("zremrangebylex", (161, 1), 4, SORTEDSET, |s, c| sorted_ranges::remove(s, c, By::Name)),
    remove("zremrangebyrank", (162, 1), 4, SORTEDSET, |s, c| sorted_ranges::remove(s, c, By::Rank)),
    remove("zremrangebyscore", (163, 1), 4, SORTEDSET,
        |s, c| sorted_ranges::remove(s, c, By::Score)),
    read("zrevrange", (164, 1), -4, SORTEDSET,
        |s, c| sorted_ranges::range(s, c, Some((By::Rank, true)))),
    read("zrevrangebylex", (165, 1), -4, SORTEDSET,
        |s, c| sorted_ranges::range(s, c, Some((By::Name, true)))),
    read("zrevrangebyscore", (166, 1), -4, SORTEDSET,
        |s, c| sorted_ranges::range(s, c, Some((By::Score, true)))),
    read("zrevrank", (167, 1), 3, SORTEDSET | FAST, |s, c| sorted_sets::rank(s, c, true)),
    read("zscan", (168, 1), -3, SORTEDSET, |s, c| members::scan(s, c, Kind::SortedSet)),
    read("zscore", (169, 1), 3, SORTEDSET | FAST, sorted_sets::score),
    read("zunion", (170, 1), -3, SORTEDSET, |s, c| algebra::sorted(s, c, Union)).keys(COUNTED),
    add("zunionstore", (171, 1), -4, SORTEDSET, |s, c| algebra::store_sorted(s, c, Union))
        .keys(Keys::StoredCounted),

    add("xadd", (172, 1), -5, STREAM | FAST, streams::add),
    remove("xdel", (173, 1), -3, STREAM | FAST, streams::remove),
    read("xlen", (174, 1), 2, STREAM | FAST, |s, c| members::len(s, c, Kind::Stream)),
    read("xrange", (175, 1), -4, STREAM, |s, c| streams::range(s, c, false)),
    read("xread", (176, 1), -4, STREAM, streams::read).keys(Keys::Streams).blocking(Timeout::Block),
    read("xrevrange", (177, 1), -4, STREAM, |s, c| streams::range(s, c, true)),
    remove("xtrim", (178, 1), -4, STREAM, streams::trim),

    remove("xack", (179, 1), -4, STREAM | FAST, consumers::acknowledge),
    remove("xautoclaim", (180, 1), -6, STREAM | FAST, claims::claim_idle),
    remove("xclaim", (181, 1), -6, STREAM | FAST, claims::claim),
    remove("xgroup", (182, 1), -2, STREAM, consumers::administer).keys(Keys::Second),
    read("xinfo", (183, 1), -2, STREAM, stream_info::describe).keys(Keys::Second),
    read("xpending", (184, 1), -3, STREAM, stream_info::pending),
    remove("xreadgroup", (185, 1), -7, STREAM, consumers::read)
        .keys(Keys::Streams).blocking(Timeout::Block),
    add("xsetid", (186, 1), -3, STREAM | FAST, streams::set_id),

    add("copy", (187, 1), -3, KEYSPACE, copies::copy).keys(TWO),
    read("dump", (188, 1), 2, KEYSPACE, copies::dump),
    remove("move", (189, 1), 3, KEYSPACE | FAST, copies::move_key),
    add("restore", (190, 1), -4, KEYSPACE | DANGEROUS, copies::restore),
    add("sort", (191, 1), -2, SET | SORTEDSET | LIST | DANGEROUS, sort::sort).keys(Keys::Sorted),
    read("sort_ro", (192, 1), -2, SET | SORTEDSET | LIST | DANGEROUS, sort::sort_read_only),

    read("bitcount", (193, 1), -2, BITMAP, bits::count),
    add("bitfield", (194, 1), -2, BITMAP, bits::fields),
    read("bitfield_ro", (195, 1), -2, BITMAP | FAST, bits::read_fields),
    read("getbit", (196, 1), 3, BITMAP | FAST, bits::get),
    add("setbit", (197, 1), 4, BITMAP, bits::set),
];
