//! `SORT` and `SORT_RO`.
//!
//! Sorting has two steps. First, `ordered` sorts the elements by their weights (`BY`) and applies
//! `LIMIT`. Then `sorted` replaces each element with the values of the `GET` patterns. Both steps
//! copy values, and the copies count towards the command's temporary memory.
//!
//! Patterns read keys that the request doesn't name, so the front end only allows a `*` for users
//! who may access all keys.

use super::call::{Call, Outcome, SYNTAX, WRONG_TYPE, integer, is};
use crate::data::collection::{Collection, Kind, score_order};
use crate::data::database::Database;
use crate::data::tree::Element;
use crate::data::view::{Member, Text, View};
use crate::store::Store;

/// The overhead of an element's temporary copy, on top of its bytes.
const COPY_BYTES: usize = 48;

#[derive(Default)]
pub(super) struct Options<'a> {
    by: Option<&'a [u8]>,
    gets: Vec<&'a [u8]>,
    offset: usize,
    count: Option<usize>,
    is_reversed: bool,
    is_alphabetic: bool,
    pub(super) store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    pub(super) fn parse(args: &[&'a [u8]], may_store: bool) -> Outcome<Self> {
        let mut options = Self::default();
        let mut words = args.iter().skip(1).copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(SYNTAX);
            match word {
                _ if is(word, "asc") || is(word, "desc") => options.is_reversed = is(word, "desc"),
                _ if is(word, "alpha") => options.is_alphabetic = true,
                _ if is(word, "by") => options.by = Some(value()?),
                _ if is(word, "get") => options.gets.push(value()?),
                _ if is(word, "store") && may_store => options.store = Some(value()?),
                _ if is(word, "limit") => {
                    let [offset, count] = [value()?, value()?];
                    options.offset = integer(offset)?.max(0) as usize;
                    options.count = integer(count)?.try_into().ok();
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }
}

/// Evaluates a `BY` or `GET` pattern for an element. The pattern `#` returns the element itself.
/// Otherwise, the element is substituted for the first `*` to form a key. The result is that key's
/// string value or, with `->field`, a field of its hash. Returns `None` if there is no such value.
fn look_up(
    store: &Database,
    call: &mut Call<'_>,
    pattern: &[u8],
    element: &[u8],
) -> Outcome<Option<Vec<u8>>> {
    call.spend_changes(4)?;
    call.spend_visit(3 * (pattern.len() + element.len()))?;
    if pattern == b"#" {
        call.budget.hold(COPY_BYTES + element.len())?;
        return Ok(Some(element.into()));
    }
    call.budget.hold(COPY_BYTES)?;
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(None) };
    let suffix = &pattern[star + 1..];
    let arrow = suffix.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < suffix.len());
    let key = [&pattern[..star], element, &suffix[..arrow.unwrap_or(suffix.len())]].concat();

    let field = arrow.and_then(|at| store.view(&key, Kind::Hash).ok()??.find(&suffix[at + 2..]));
    let value = if arrow.is_some() { field.as_ref().map(Member::value) } else { store.value(&key) };
    call.spend_visit(value.map_or(0, <[u8]>::len))?;
    call.budget.hold(value.map_or(0, <[u8]>::len))?;
    Ok(value.map(Into::into))
}

/// Returns the elements in the requested order. Ties are broken by comparing their bytes.
fn ordered<'a>(
    store: &Database,
    call: &mut Call<'_>,
    collection: &'a Collection,
    options: &Options<'_>,
) -> Outcome<Vec<Text<'a>>> {
    let tree = View::Tree(collection);
    let count = options.count.unwrap_or(usize::MAX);
    // A pattern without a star, such as `BY nosort`, keeps the order of the collection. As in
    // Redis, a set is still sorted by its bytes if the result is stored or goes to a script.
    let is_constant = options.by.is_some_and(|pattern| !pattern.contains(&b'*'));
    let is_set = collection.kind == Kind::Set;
    let sorts_sets = options.store.is_some() || call.is_in_script && call.dialect.is_valkey();
    if is_constant && !(is_set && sorts_sets) {
        call.spend_changes(tree.len().min(options.offset.saturating_add(count)) / 8)?;
        let elements: Box<dyn Iterator<Item = _>> = match is_set && call.dialect.is_valkey() {
            // Valkey ignores `DESC` here.
            true => Box::new(collection.members()),
            false => Box::new(tree.range(0..tree.len(), options.is_reversed)),
        };
        return Ok(elements.skip(options.offset).take(count).map(Member::into_name).collect());
    }

    call.spend_changes(2 * tree.len())?;
    let mut keyed = Vec::with_capacity(tree.len());
    for name in tree.iter().map(Member::into_name) {
        let weight = match options.by {
            Some(pattern) if !is_constant => look_up(store, call, pattern, &name)?,
            _ => call.budget.hold(COPY_BYTES + name.len()).map(|()| Some(name.to_vec()))?,
        };
        // Sorting cannot be interrupted, so we charge for comparing long names and weights up
        // front.
        call.spend_visit(8 * (name.len() + weight.as_ref().map_or(0, Vec::len)))?;
        if options.is_alphabetic || is_constant {
            keyed.push((0, weight, name));
        } else {
            // Redis 7.0 takes an empty string for 0.
            let weight = weight.filter(|it| !it.is_empty() || call.dialect.is_valkey());
            let score = weight.map_or(Some(0.0), |it| call.dialect.parse_score(&it));
            let score = score.ok_or("ERR One or more scores can't be converted into double")?;
            keyed.push((score_order(score), None, name));
        }
    }
    keyed.sort_unstable_by(|a, b| (a.0, &a.1, &*a.2).cmp(&(b.0, &b.1, &*b.2)));
    if options.is_reversed {
        keyed.reverse();
    }
    Ok(keyed.into_iter().skip(options.offset).take(count).map(|(.., name)| name).collect())
}

fn sorted(
    store: &Database,
    call: &mut Call<'_>,
    options: &Options<'_>,
) -> Outcome<Vec<Option<Vec<u8>>>> {
    let Some(entry) = store.entry(call.key()) else { return Ok(Vec::new()) };
    if matches!(entry.kind(), Kind::Hash | Kind::Stream) {
        return Err(WRONG_TYPE.into());
    }
    let collection = call.unpack(entry)?.ok_or(WRONG_TYPE)?;

    let patterns = if options.gets.is_empty() { &[&b"#"[..]][..] } else { &options.gets };
    let mut values = Vec::new();
    for element in ordered(store, call, &collection, options)? {
        for pattern in patterns {
            values.push(look_up(store, call, pattern, &element)?);
        }
    }
    Ok(values)
}

pub(super) fn sort_read_only(store: &Database, call: &mut Call<'_>) -> Outcome {
    let values = sorted(store, call, &Options::parse(call.args, false)?)?;
    call.array(values.len());
    values.iter().try_for_each(|value| call.bulk_or_nil(value.as_deref()))
}

pub(super) fn sort(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let options = Options::parse(call.args, true)?;
    let Some(destination) = options.store else { return sort_read_only(store, call) };

    let mut list = Collection::new(Kind::List);
    for value in sorted(store, call, &options)? {
        let before = list.bytes();
        list.insert_at(list.len(), Element::new(0, &value.unwrap_or_default(), b""));
        call.reserve(list.bytes() - before)?;
    }
    let len = list.len();
    store.replace(destination, "sortstore", list);
    call.count(len)
}
