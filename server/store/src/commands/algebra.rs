//! Unions, intersections and differences of sets and sorted sets.
//!
//! `SUNION`, `ZINTERSTORE`, `SINTERCARD` and all related commands share one `Calculation` type. It
//! builds the whole result as a new collection before storing anything. This allows the destination
//! to be one of the operands, and means that a command which exceeds a hard limit halfway has
//! changed nothing.

use super::call::{Call, Failure, Outcome, SYNTAX, at_least, integer, is};
use super::members;
use crate::data::collection::{Collection, Kind, score_of};
use crate::data::database::Database;
use crate::data::view::{Member, View};
use crate::dialect::Dialect;
use crate::formats::reply::Token;
use crate::store::Store;

const OPERANDS_MAX: usize = 50_000;
const TOO_MANY_OPERANDS: Failure = Failure::hard_limit(
    "ERR the command combines more than 50,000 keys, so nothing was executed. Pass fewer keys",
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algebra {
    Union,
    Intersection,
    Difference,
}

/// An operand. A missing key is treated as an empty set.
struct Source<'a> {
    collection: Option<View<'a>>,
    weight: f64,
}

impl Source<'_> {
    fn len(&self) -> usize {
        self.collection.map_or(0, View::len)
    }

    /// A member's weighted score. Members of a plain set have the score 1.
    fn score(&self, member: Member<'_>) -> f64 {
        let is_sorted = self.collection.is_some_and(|it| it.kind() == Kind::SortedSet);
        self.weight * if is_sorted { member.score() } else { 1.0 }
    }
}

/// A calculation with its options.
struct Calculation<'a> {
    algebra: Algebra,
    kind: Kind,
    sources: Vec<Source<'a>>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    /// Whether the result is stored under a key, as opposed to being temporary.
    is_stored: bool,
    /// Stop once the result has this many members. 0 means no limit.
    limit: usize,
}

/// As in Redis, an undefined score, such as infinity times a weight of 0, becomes 0.
fn zero_for_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

impl<'a> Calculation<'a> {
    /// Creates a calculation whose result has the given kind. If that is a sorted set, the operands
    /// may also be plain sets.
    fn new(store: &'a Database, algebra: Algebra, kind: Kind, keys: &[&[u8]]) -> Outcome<Self> {
        // The budget does not count the memory for the operands, so their number is limited.
        if keys.len() > OPERANDS_MAX {
            return Err(TOO_MANY_OPERANDS);
        }
        let source = |key: &&[u8]| {
            let collection = store.view(key, kind).or_else(|_| store.view(key, Kind::Set))?;
            Ok(Source { collection, weight: 1.0 })
        };
        let sources = keys.iter().map(source).collect::<Outcome<_>>()?;
        let aggregate = |one, two| zero_for_nan(one + two);
        Ok(Self {
            algebra,
            kind,
            sources,
            aggregate,
            with_scores: false,
            is_stored: false,
            limit: 0,
        })
    }

    /// Parses `numkeys key … options` for a sorted set command. `allowed` lists the valid options.
    fn parse_sorted(
        store: &'a Database,
        (name, dialect, args): (&str, Dialect, &[&[u8]]),
        algebra: Algebra,
        allowed: &[&str],
    ) -> Outcome<Self> {
        let Ok(key_count @ 1..) = usize::try_from(integer(args[0])?) else {
            return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
        };
        let (keys, mut options) = args[1..].split_at_checked(key_count).ok_or(SYNTAX)?;
        // As in Redis, a key of the wrong type is reported before an invalid option.
        let mut parsed = Self::new(store, algebra, Kind::SortedSet, keys)?;

        while let [word, rest @ ..] = options {
            let option = allowed.iter().find(|option| is(word, option)).ok_or(SYNTAX)?;
            let has_weights = algebra != Algebra::Difference;
            options = match (*option, rest) {
                ("weights", _) if has_weights && rest.len() >= key_count => {
                    for (source, weight) in parsed.sources.iter_mut().zip(rest) {
                        source.weight =
                            dialect.parse_score(weight).ok_or("ERR weight value is not a float")?;
                    }
                    &rest[key_count..]
                }
                ("aggregate", [function, rest @ ..]) if has_weights => {
                    parsed.aggregate = match function {
                        _ if is(function, "sum") => |one, two| zero_for_nan(one + two),
                        // With `f64::min`, the choice between 0 and -0 depends on the CPU.
                        _ if is(function, "min") => |one, two| if two < one { two } else { one },
                        _ if is(function, "max") => |one, two| if two > one { two } else { one },
                        _ => return Err(SYNTAX.into()),
                    };
                    rest
                }
                ("limit", [limit, rest @ ..]) => {
                    parsed.limit = at_least(limit, 0, "ERR LIMIT can't be negative")?;
                    rest
                }
                ("withscores", _) => {
                    parsed.with_scores = true;
                    rest
                }
                _ => return Err(SYNTAX.into()),
            };
        }
        Ok(parsed)
    }

    /// Computes the result. A union visits the members of all operands. An intersection or a
    /// difference visits only the first operand's members, and looks each up in the others.
    fn result(&mut self, call: &mut Call<'_>) -> Outcome<Collection> {
        // An intersection iterates over its smallest operand. Redis also sums the scores in this
        // order.
        let is_ordered = call.dialect.is_valkey() && self.kind == Kind::Set;
        if self.algebra == Algebra::Intersection || self.algebra == Algebra::Union && !is_ordered {
            self.sources.sort_by_key(Source::len);
        }
        let visited = if self.algebra == Algebra::Union { self.sources.len() } else { 1 };
        let (visited, probed) = self.sources.split_at(visited);

        let mut result =
            if is_ordered { Collection::ordered(self.kind) } else { Collection::new(self.kind) };
        for source in visited {
            for member in source.collection.iter().flat_map(|it| it.iter()) {
                let score = zero_for_nan(source.score(member));
                if let Some(score) = self.probe(call, probed, member.name(), score)? {
                    call.spend_changes(if self.kind == Kind::Set { 1 } else { 2 })?;
                    call.spend_visit(2 * member.bytes())?;
                    let before = result.bytes();
                    self.add(&mut result, member.name(), score, call.dialect);
                    let grown = result.bytes() - before;
                    if self.is_stored { call.reserve(grown) } else { call.budget.hold(grown) }?;
                }
                if self.limit > 0 && result.len() == self.limit {
                    return Ok(result);
                }
            }
        }
        Ok(result)
    }

    /// Returns a member's score in the result, or `None` if the other operands exclude it.
    fn probe(
        &self,
        call: &mut Call<'_>,
        others: &[Source<'_>],
        member: &[u8],
        mut score: f64,
    ) -> Outcome<Option<f64>> {
        for other in others {
            call.spend_changes(1)?;
            call.spend_searches(other.collection, 1)?;
            call.spend_visit(member.len())?;
            match (other.collection.and_then(|it| it.find(member)), self.algebra) {
                (Some(found), Algebra::Intersection) => {
                    score = (self.aggregate)(score, other.score(found));
                }
                (None, Algebra::Difference) => {}
                _ => return Ok(None),
            }
        }
        Ok(Some(score))
    }

    fn add(&self, result: &mut Collection, member: &[u8], score: f64, dialect: Dialect) {
        if self.kind == Kind::Set {
            result.put(member, b"");
        } else {
            let old = result.find(member).map(score_of);
            let score = old.map_or(score, |old| (self.aggregate)(old, score));
            result.put_score(member, dialect.stored_score(score));
        }
    }
}

pub(super) fn sets(store: &Database, call: &mut Call<'_>, algebra: Algebra) -> Outcome {
    let result = Calculation::new(store, algebra, Kind::Set, call.args)?.result(call)?;
    call.put(Token::Set(result.len() as u64));
    result.members().try_for_each(|member| call.bulk(member.name()))
}

pub(super) fn store_sets(store: &mut Store, call: &mut Call<'_>, algebra: Algebra) -> Outcome {
    let operands = Calculation::new(store, algebra, Kind::Set, &call.args[1..])?;
    let result = Calculation { is_stored: true, ..operands }.result(call)?;
    store_result(store, call, result)
}

pub(super) fn sorted(store: &Database, call: &mut Call<'_>, algebra: Algebra) -> Outcome {
    let options = ["weights", "aggregate", "withscores"];
    let mut parsed =
        Calculation::parse_sorted(store, (call.name, call.dialect, call.args), algebra, &options)?;
    let result = parsed.result(call)?;
    call.put(members::header(result.len(), parsed.with_scores));
    let mut members = View::Tree(&result).iter();
    members.try_for_each(|member| members::put(call, Kind::SortedSet, member, parsed.with_scores))
}

pub(super) fn store_sorted(store: &mut Store, call: &mut Call<'_>, algebra: Algebra) -> Outcome {
    let request = (call.name, call.dialect, &call.args[1..]);
    let parsed = Calculation::parse_sorted(store, request, algebra, &["weights", "aggregate"])?;
    let result = Calculation { is_stored: true, ..parsed }.result(call)?;
    store_result(store, call, result)
}

fn store_result(store: &mut Store, call: &mut Call<'_>, result: Collection) -> Outcome {
    let len = result.len();
    store.replace(call.key(), call.name, result);
    call.count(len)
}

/// `SINTERCARD` and `ZINTERCARD`.
pub(super) fn count(store: &Database, call: &mut Call<'_>, kind: Kind) -> Outcome {
    let algebra = Algebra::Intersection;
    let mut parsed = if kind == Kind::Set {
        let key_count = at_least(call.args[0], 1, "ERR numkeys should be greater than 0")?;
        let split = call.args[1..].split_at_checked(key_count);
        let (keys, options) =
            split.ok_or("ERR Number of keys can't be greater than number of args")?;
        let limit = options.chunks(2).try_fold(0, |_, option| match option {
            [word, limit] if is(word, "limit") => at_least(limit, 0, "ERR LIMIT can't be negative"),
            _ => Err(SYNTAX.into()),
        })?;
        Calculation { limit, ..Calculation::new(store, algebra, kind, keys)? }
    } else {
        Calculation::parse_sorted(store, (call.name, call.dialect, call.args), algebra, &["limit"])?
    };
    let len = parsed.result(call)?.len();
    call.count(len)
}
