//! Range commands on sorted sets, by rank, score or name.
//!
//! This module implements `ZRANGE` and its older variants, `ZRANGESTORE`, and the commands that
//! count or remove a range. Each one first converts its bounds into ranks in score order. As a
//! result, counting a range or skipping the `LIMIT` offset doesn't have to visit any members.

use super::call::{Call, Outcome, SYNTAX, integer, is, ranks};
use super::members::{self, SMALL_LEN, Trim};
use crate::data::collection::Kind::SortedSet;
use crate::data::collection::{Collection, score_order};
use crate::data::database::Database;
use crate::data::view::{Member, View};
use crate::dialect::Dialect;
use crate::formats::reply::Token;
use crate::number::parse_double;
use crate::store::Store;
use std::ops::Range;

/// What a range's bounds refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// A boundary between two adjacent members.
#[derive(Clone, Copy)]
enum Cut<'a> {
    /// Just before the members whose `score_order` is at least this value.
    Score(u64),
    /// Just before this name, or just after it if the flag is set.
    Name(&'a [u8], bool),
}

impl<'a> Cut<'a> {
    fn parse(by: By, text: &'a [u8], is_upper: bool) -> Outcome<Self> {
        if by == By::Score {
            let exclusive = text.strip_prefix(b"(");
            let score = parse_double(exclusive.unwrap_or(text));
            let order = score_order(score.ok_or("ERR min or max is not a float")?);
            // An inclusive upper bound and an exclusive lower bound both cut after the members with
            // this score. Score orders are integers, so that is the same as cutting before the next
            // one.
            return Ok(Cut::Score(order + u64::from(is_upper != exclusive.is_some())));
        }
        match text {
            b"-" => Ok(Cut::Score(0)),
            b"+" => Ok(Cut::Score(u64::MAX)),
            [b'[', name @ ..] => Ok(Cut::Name(name, is_upper)),
            [b'(', name @ ..] => Ok(Cut::Name(name, !is_upper)),
            _ => Err("ERR min or max not valid string range item".into()),
        }
    }

    fn rank(self, members: View<'_>) -> usize {
        match self {
            Cut::Score(order) => members.rank(order, b""),
            // Names are only sorted among members with equal scores. If the scores differ, Redis
            // leaves the result unspecified. Application version 1 then uses the lowest score.
            Cut::Name(name, is_after) => {
                let order = members.get(0).map_or(0, |first| score_order(first.score()));
                let rank = members.rank(order, name);
                let next = members.get(rank).filter(|it| score_order(it.score()) == order);
                rank + usize::from(is_after && next.is_some_and(|it| it.name() == name))
            }
        }
    }
}

impl Cut<'_> {
    /// Whether this lexicographic bound comes after `name`.
    fn is_after(self, name: &[u8]) -> bool {
        match self {
            Cut::Score(order) => order > 0,
            Cut::Name(bound, is_after) => name < bound || is_after && name == bound,
        }
    }
}

/// The ranks of a lexicographic range in a set whose scores differ, as Valkey finds them.
fn ranks_ignoring_scores(
    set: View<'_>,
    [min, max]: [Cut<'_>; 2],
    is_reversed: bool,
) -> Range<usize> {
    let len = set.len();
    let is_before = |cut: Cut<'_>, rank| set.get(rank).is_some_and(|it| cut.is_after(it.name()));
    if is_before(min, len - 1) || !is_before(max, 0) {
        return 0..0;
    }

    // In a small set, Valkey skips to the first bound, and stops at the other.
    if len <= SMALL_LEN {
        let mut members = set.range(0..len, is_reversed).peekable();
        let (first, last) = if is_reversed { (max, min) } else { (min, max) };
        let mut skip_to = |cut: Cut<'_>| {
            let next = || members.next_if(|it| cut.is_after(it.name()) != is_reversed);
            std::iter::from_fn(next).count()
        };
        let (skipped, count) = (skip_to(first), skip_to(last));
        let start = if is_reversed { len - skipped - count } else { skipped };
        return start..start + count;
    }

    // In a large one, its result is random unless a binary search finds the same.
    let [start, end] = [min, max].map(|cut| {
        let (mut low, mut high) = (0, len);
        while low < high {
            let middle = low.midpoint(high);
            if is_before(cut, middle) { low = middle + 1 } else { high = middle }
        }
        low
    });
    start..end.max(start)
}

/// The bounds of a range.
enum Limits<'a> {
    Indexes(i64, i64),
    Cuts(Cut<'a>, Cut<'a>),
}

impl<'a> Limits<'a> {
    /// Parses the bounds. In a reversed range, indexes count from the back, and for other kinds of
    /// bounds the upper one comes first.
    fn parse(by: By, first: &'a [u8], second: &'a [u8], is_reversed: bool) -> Outcome<Self> {
        let (min, max) = if is_reversed { (second, first) } else { (first, second) };
        Ok(match by {
            // `!index` is the same element, counted from the other end.
            By::Rank if is_reversed => Limits::Indexes(!integer(min)?, !integer(max)?),
            By::Rank => Limits::Indexes(integer(min)?, integer(max)?),
            _ => Limits::Cuts(Cut::parse(by, min, false)?, Cut::parse(by, max, true)?),
        })
    }

    fn ranks(&self, set: View<'_>, dialect: Dialect, is_reversed: bool) -> Range<usize> {
        let score = |rank| set.get(rank).map(Member::score);
        match *self {
            Limits::Indexes(start, stop) => ranks(start, stop, set.len()),
            Limits::Cuts(min @ Cut::Name(..), max) | Limits::Cuts(min, max @ Cut::Name(..))
                if dialect.is_valkey() && score(0) != score(set.len() - 1) =>
            {
                ranks_ignoring_scores(set, [min, max], is_reversed)
            }
            Limits::Cuts(min, max) => {
                let start = min.rank(set);
                start..max.rank(set).max(start)
            }
        }
    }
}

/// The arguments of `ZRANGE` after the key.
struct Query<'a> {
    limits: Limits<'a>,
    is_reversed: bool,
    with_scores: bool,
    /// `LIMIT`. A negative count means all.
    offset: i64,
    count: i64,
}

impl<'a> Query<'a> {
    /// Parses the arguments. `form` gives the kind of bounds and the direction, if the command name
    /// determines them.
    fn parse(args: &[&'a [u8]], form: Option<(By, bool)>, may_have_scores: bool) -> Outcome<Self> {
        let (mut by, mut is_reversed) = form.unzip();
        let (mut with_scores, mut offset, mut count) = (false, 0, -1);
        let mut options = &args[2..];
        while let [word, rest @ ..] = options {
            options = rest;
            match rest {
                _ if is(word, "withscores") && may_have_scores => with_scores = true,
                [first, second, rest @ ..] if is(word, "limit") => {
                    (offset, count, options) = (integer(first)?, integer(second)?, rest);
                }
                _ if is(word, "rev") && is_reversed.is_none() => is_reversed = Some(true),
                _ if is(word, "bylex") && by.is_none() => by = Some(By::Name),
                _ if is(word, "byscore") && by.is_none() => by = Some(By::Score),
                _ => return Err(SYNTAX.into()),
            }
        }

        let (by, is_reversed) = (by.unwrap_or(By::Rank), is_reversed.unwrap_or(false));
        // As in Redis, a range by rank accepts `LIMIT` with a count of -1, and ignores its offset.
        if by == By::Rank && count != -1 {
            let text = "ERR syntax error, LIMIT is only supported in combination with either \
                        BYSCORE or BYLEX";
            return Err(text.into());
        }
        if by == By::Name && with_scores {
            let text = "ERR syntax error, WITHSCORES not supported in combination with BYLEX";
            return Err(text.into());
        }
        let offset = if by == By::Rank { 0 } else { offset };
        let limits = Limits::parse(by, args[0], args[1], is_reversed)?;
        Ok(Self { limits, is_reversed, with_scores, offset, count })
    }

    fn ranks(&self, set: View<'_>, dialect: Dialect) -> Range<usize> {
        let all = self.limits.ranks(set, dialect, self.is_reversed);
        // A negative number is treated as all members. As in Redis, a negative offset therefore
        // skips everything.
        let at_most = |number: i64, max: usize| usize::try_from(number).unwrap_or(max).min(max);
        let skipped = at_most(self.offset, all.len());
        let count = at_most(self.count, all.len() - skipped);
        let start = if self.is_reversed { all.end - skipped - count } else { all.start + skipped };
        start..start + count
    }
}

pub(super) fn range(store: &Database, call: &mut Call<'_>, form: Option<(By, bool)>) -> Outcome {
    let query = Query::parse(&call.args[1..], form, true)?;
    let Some(set) = store.view(call.key(), SortedSet)? else {
        return call.finish(Token::Array(0));
    };
    let ranks = query.ranks(set, call.dialect);
    call.put(members::header(ranks.len(), query.with_scores));
    let mut members = set.range(ranks, query.is_reversed);
    members.try_for_each(|member| members::put(call, SortedSet, member, query.with_scores))
}

/// `ZRANGESTORE`.
pub(super) fn store(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let query = Query::parse(&call.args[2..], None, false)?;
    let mut result = Collection::new(SortedSet);
    if let Some(set) = store.view(call.args[1], SortedSet)? {
        let ranks = query.ranks(set, call.dialect);
        call.spend_changes(2 * ranks.len())?;
        for member in set.range(ranks, false) {
            call.spend_visit(member.bytes())?;
            let before = result.bytes();
            result.put_score(member.name(), member.score());
            call.reserve(result.bytes() - before)?;
        }
    }
    let len = result.len();
    store.replace(call.key(), "zrangestore", result);
    call.count(len)
}

pub(super) fn count(store: &Database, call: &mut Call<'_>, by: By) -> Outcome {
    let limits = Limits::parse(by, call.args[1], call.args[2], false)?;
    call.count(
        store
            .view(call.key(), SortedSet)?
            .map_or(0, |set| limits.ranks(set, call.dialect, false).len()),
    )
}

pub(super) fn remove(store: &mut Store, call: &mut Call<'_>, by: By) -> Outcome {
    let limits = Limits::parse(by, call.args[1], call.args[2], false)?;
    let Some(set) = store.view(call.key(), SortedSet)? else { return call.count(0) };
    let ranks = limits.ranks(set, call.dialect, false);
    let count = ranks.len();
    if count > 0 {
        let trim = Trim::removing(ranks, set.len());
        // Each member is in two trees.
        call.spend_changes(2 * trim.changes())?;
        // To find a member in the tree by name, its whole name is hashed.
        call.spend_visit(trim.bytes(set))?;
        trim.apply(store, call, SortedSet, call.name)?;
    }
    call.count(count)
}
