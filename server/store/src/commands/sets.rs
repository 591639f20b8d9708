//! Commands that are specific to sets. Those shared with other types, such as `SREM`, are in
//! `members.rs`. Unions, intersections and differences are in `algebra.rs`.
//!
//! A set is stored as members with empty values. Their order is the same on all replicas and the
//! random seed is in the log, so `SPOP` removes the same members everywhere.

use super::call::{Call, NOT_POSITIVE, Outcome, SYNTAX, at_least};
use super::members::sample;
use crate::data::collection::Kind::Set;
use crate::data::database::Database;
use crate::data::view::View;
use crate::formats::reply::Token;
use crate::store::Store;

pub(super) fn add(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    if call.args.len() > 2 {
        call.spend_searches(store.view(call.key(), Set)?, call.args.len() - 1)?;
    }
    let mut added = 0;
    store.edit(call.key(), Set, "sadd", call.budget, |set| {
        let members = &call.args[1..];
        set.for_each(members, |it| (it, None), |set, it| added += usize::from(set.put(it, b"")));
        added > 0
    })?;
    call.count(added)
}

pub(super) fn members(store: &Database, call: &mut Call<'_>) -> Outcome {
    let Some(set) = store.view(call.key(), Set)? else { return call.finish(Token::Set(0)) };
    call.put(Token::Set(set.len() as u64));
    set.iter().try_for_each(|member| call.bulk(member.name()))
}

pub(super) fn contains_many(store: &Database, call: &mut Call<'_>) -> Outcome {
    let set = store.view(call.key(), Set)?;
    let members = &call.args[1..];
    call.spend_searches(set, members.len())?;
    call.array(members.len());
    let mut found = members.iter().map(|member| set?.find(member));
    found.try_for_each(|found| call.count(found.is_some().into()))
}

pub(super) fn move_member(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (from, to, member) = (call.args[0], call.args[1], call.args[2]);
    let Some(source) = store.view(from, Set)? else { return call.count(0) };
    // Check the destination's type before removing the member, or an error would lose it.
    store.view(to, Set)?;
    let is_member = source.find(member).is_some();
    if is_member && from != to {
        store.edit(from, Set, "srem", call.budget, |set| set.remove(member))?;
        store.edit(to, Set, "sadd", call.budget, |set| set.put(member, b""))?;
    }
    call.count(is_member.into())
}

pub(super) fn pop(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let count = match call.args[1..] {
        [] => None,
        [count] => Some(at_least(count, 0, NOT_POSITIVE)?),
        _ => return Err(SYNTAX.into()),
    };
    let Some(set) = store.view(call.key(), Set)? else {
        return call.finish(count.map_or(Token::Nil, |_| Token::Set(0)));
    };

    let ranks = sample(call, count.unwrap_or(1), set.len())?;
    call.spend_changes(ranks.len())?;
    if count.is_some() {
        call.put(Token::Set(ranks.len() as u64));
    }
    let mut popped = ranks.iter().filter_map(|rank| set.get(*rank));
    popped.try_for_each(|member| call.bulk(member.name()))?;
    // A packed set may become a tree halfway, which changes its ranks.
    let names = matches!(set, View::Packed(_)).then(|| {
        let members = ranks.iter().rev().filter_map(|rank| set.get(*rank));
        members.map(|member| member.name().to_vec()).collect::<Vec<_>>()
    });
    store.edit(call.key(), Set, "spop", call.budget, |set| {
        match names {
            Some(names) => names.iter().for_each(|name| _ = set.remove(name)),
            // Removing from the back keeps the remaining ranks valid.
            None => ranks.iter().rev().for_each(|rank| set.remove_at(*rank)),
        }
        !ranks.is_empty()
    })
}
