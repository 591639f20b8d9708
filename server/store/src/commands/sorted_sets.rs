//! Sorted set commands for adding members, reading scores and ranks, and popping. Range commands
//! are in `sorted_ranges.rs`.
//!
//! A large sorted set keeps each member in two trees, one ordered by the name's hash and one by
//! score (see `data/collection.rs`). That is why a pop is charged two changes per member. As with
//! lists, blocking pops make a single attempt and leave the waiting to the front end.

use super::call::{
    Call, NOT_POSITIVE, Outcome, SYNTAX, at_least, end_ranks, is, parse_pop_many, timeout_ms,
};
use crate::data::collection::Kind::SortedSet;
use crate::data::collection::{Pair, drops_zero_sign, score_order};
use crate::data::database::Database;
use crate::data::editor::Editor;
use crate::data::view::{Member, View};
use crate::formats::reply::Token;
use crate::store::Store;

const ENDS: [&str; 2] = ["min", "max"];

/// The options of `ZADD`.
#[derive(Default)]
struct AddOptions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    counts_changes: bool,
    increments: bool,
}

impl AddOptions {
    /// Takes the options off the front of `args`.
    fn take(&mut self, args: &mut &[&[u8]]) {
        while let [word, rest @ ..] = *args {
            *match word {
                _ if is(word, "nx") => &mut self.only_new,
                _ if is(word, "xx") => &mut self.only_existing,
                _ if is(word, "gt") => &mut self.only_greater,
                _ if is(word, "lt") => &mut self.only_less,
                _ if is(word, "ch") => &mut self.counts_changes,
                _ if is(word, "incr") => &mut self.increments,
                _ => return,
            } = true;
            *args = rest;
        }
    }

    fn check(&self, pairs: usize) -> Result<(), &'static str> {
        let comparisons = [self.only_new, self.only_greater, self.only_less];
        if self.only_new && self.only_existing {
            Err("ERR XX and NX options at the same time are not compatible")
        } else if comparisons.into_iter().filter(|is_set| *is_set).count() > 1 {
            Err("ERR GT, LT, and/or NX options at the same time are not compatible")
        } else if self.increments && pairs > 1 {
            Err("ERR INCR option supports a single increment-element pair")
        } else {
            Ok(())
        }
    }

    /// Returns a member's new score, or `None` if an option prevents the update. An increment may
    /// produce NaN.
    fn next_score(&self, old: Option<f64>, score: f64) -> Option<f64> {
        let Some(old) = old else { return (!self.only_existing).then_some(score) };
        let new = if self.increments { old + score } else { score };
        let is_prevented =
            self.only_new || (self.only_greater && new <= old) || (self.only_less && new >= old);
        (!is_prevented).then_some(new)
    }
}

/// `ZADD`, or `ZINCRBY` if `increments` is set.
pub(super) fn add<'a>(store: &mut Store, call: &mut Call<'a>, increments: bool) -> Outcome {
    let mut options = AddOptions { increments, ..AddOptions::default() };
    let mut rest = &call.args[1..];
    options.take(&mut rest);
    let (pairs @ [_, ..], []) = rest.as_chunks() else { return Err(SYNTAX.into()) };
    options.check(pairs.len())?;
    let dialect = call.dialect;
    let parse = |[score, name]: &Pair<'a>| Some((*name, dialect.parse_score(score)?));
    let members: Option<Vec<_>> = pairs.iter().map(parse).collect();
    let members = members.ok_or("ERR value is not a valid float")?;

    // Writing the reply to an increment can fail, so do it before making the change.
    if options.increments {
        let set = store.view(call.key(), SortedSet)?;
        let (name, score) = members[0];
        let old = set.and_then(|set| set.find(name).map(Member::score));
        match options.next_score(old, score) {
            Some(new) if new.is_nan() => {
                return Err("ERR resulting score is not a number (NaN)".into());
            }
            Some(new) => call.score(new)?,
            None => call.put(Token::Nil),
        }
    }

    let (mut added, mut changed) = (0, 0);
    let event = if options.increments { "zincr" } else { "zadd" };
    store.edit(call.key(), SortedSet, event, call.budget, |set| {
        let put = |set: &mut Editor<'_>, &(name, score): &(&[u8], f64)| {
            let old = set.view().find(name).map(Member::score);
            if let Some(new) = options.next_score(old, score).filter(|new| Some(*new) != old) {
                let is_dropped = new == 0.0 && new.is_sign_negative() && {
                    let len = members.len().max(set.len() + usize::from(old.is_none()));
                    let lengths = set.view().iter().map(|member| member.name().len());
                    drops_zero_sign(len, lengths.chain([name.len()]))
                };
                let new = if is_dropped { 0.0 } else { dialect.stored_score(new) };
                added += usize::from(set.put_score(name, new));
                changed += 1;
            }
        };
        set.for_each(&members, |&(name, score)| (name, Some(score)), put);
        changed > 0
    })?;
    match options.increments {
        true => Ok(()),
        false => call.count(if options.counts_changes { changed } else { added }),
    }
}

fn put_score(call: &mut Call<'_>, set: Option<View<'_>>, member: &[u8]) -> Outcome {
    match set.and_then(|set| set.find(member)) {
        Some(member) => call.score(member.score()),
        None => call.finish(Token::Nil),
    }
}

pub(super) fn score(store: &Database, call: &mut Call<'_>) -> Outcome {
    put_score(call, store.view(call.key(), SortedSet)?, call.args[1])
}

pub(super) fn scores(store: &Database, call: &mut Call<'_>) -> Outcome {
    let set = store.view(call.key(), SortedSet)?;
    let members = &call.args[1..];
    call.array(members.len());
    members.iter().try_for_each(|member| put_score(call, set, member))
}

pub(super) fn rank(store: &Database, call: &mut Call<'_>, is_reversed: bool) -> Outcome {
    let rank = store.view(call.key(), SortedSet)?.and_then(|set| {
        let member = set.find(call.args[1])?;
        let rank = set.rank(score_order(member.score()), member.name());
        Some(if is_reversed { set.len() - 1 - rank } else { rank })
    });
    call.finish(rank.map_or(Token::Nil, |rank| Token::Int(rank as i64)))
}

/// Pops up to `count` members and appends each with its score. Each command nests this reply
/// differently, so `header` supplies the token that precedes all members, and `each` the token that
/// precedes each member.
fn pop_into_reply(
    store: &mut Store,
    call: &mut Call<'_>,
    (key, count, is_max): (&[u8], usize, bool),
    header: impl FnOnce(u64) -> Option<Token<'static>>,
    each: Option<Token<'static>>,
) -> Outcome {
    let Some(set) = store.view(key, SortedSet)? else { return call.finish(Token::Array(0)) };
    let ranks = end_ranks(set.len(), count, is_max);
    call.spend_changes(2 * ranks.len())?;

    header(ranks.len() as u64).into_iter().for_each(|token| call.put(token));
    for member in set.range(ranks.clone(), is_max) {
        each.into_iter().for_each(|token| call.put(token));
        call.bulk(member.name())?;
        call.score(member.score())?;
        // Removing a member from a tree hashes its whole name.
        call.spend(member.bytes() as u64)?;
    }
    store.edit(key, SortedSet, if is_max { "zpopmax" } else { "zpopmin" }, call.budget, |set| {
        set.remove_range(ranks.clone());
        !ranks.is_empty()
    })
}

pub(super) fn pop(store: &mut Store, call: &mut Call<'_>, is_max: bool) -> Outcome {
    let key = call.key();
    match call.args[1..] {
        [] => pop_into_reply(store, call, (key, 1, is_max), |_| Some(Token::Array(2)), None),
        [count] => {
            let popped = (key, at_least(count, 0, NOT_POSITIVE)?, is_max);
            pop_into_reply(store, call, popped, |len| Some(Token::Pairs(len)), Some(Token::Pair))
        }
        _ => Err(SYNTAX.into()),
    }
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub(super) fn pop_first(store: &mut Store, call: &mut Call<'_>, is_max: bool) -> Outcome {
    let (keys, timeout) = call.args.split_at(call.args.len() - 1);
    timeout_ms(timeout[0])?;
    let Some(key) = store.first_present(keys, SortedSet)? else {
        return call.finish(Token::NilArray);
    };
    call.array(3);
    call.bulk(key)?;
    pop_into_reply(store, call, (key, 1, is_max), |_| None, None)
}

pub(super) fn pop_many(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (keys, is_max, count) = parse_pop_many(call.args, ENDS)?;
    let Some(key) = store.first_present(keys, SortedSet)? else {
        return call.finish(Token::NilArray);
    };
    call.array(2);
    call.bulk(key)?;
    let header = |len| Some(Token::Array(len));
    pop_into_reply(store, call, (key, count, is_max), header, Some(Token::Array(2)))
}

pub(super) fn blocking_pop_many(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let timeout = call.args[0];
    call.args = &call.args[1..];
    // As in Redis, the other arguments are checked before the timeout, although it comes first.
    parse_pop_many(call.args, ENDS)?;
    timeout_ms(timeout)?;
    pop_many(store, call)
}
