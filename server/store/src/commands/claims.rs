//! `XCLAIM` and `XAUTOCLAIM`, which let a consumer take over other consumers' pending entries.
//!
//! An entry is pending from when it is delivered until `XACK`, so these commands are how a failed
//! consumer's work is recovered. Idle times are based on replicated time, so all replicas claim the
//! same entries. Both commands work on a clone of the stream, for the reason given in
//! `consumers.rs`.

use super::call::{Call, Outcome, SYNTAX, is, quote};
use super::consumers::{PENDING_CHANGES, check_consumer, open, put_pending, save, visit};
use super::streams::{find, parse_id, parse_limit, put_entry, put_id, step};
use crate::data::collection::{Collection, StreamId};
use crate::data::groups::Group;
use crate::number::parse_integer;
use crate::store::Store;

/// As in Redis, `XAUTOCLAIM` looks at ten times as many entries as it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// The options of a claim, and its result so far.
#[derive(Default)]
struct Claim<'a> {
    consumer: &'a [u8],
    idle_min_ms: u64,
    /// The new delivery time.
    time_ms: u64,
    /// The new delivery count (`RETRYCOUNT`).
    deliveries: Option<u64>,
    is_forced: bool,
    has_only_ids: bool,
    is_consumer_new: bool,
    claimed: Vec<StreamId>,
    /// Pending entries that the stream no longer has.
    deleted: Vec<StreamId>,
}

impl<'a> Claim<'a> {
    fn new(call: &Call<'a>) -> Outcome<Self> {
        let name = call.name.to_ascii_uppercase();
        let idle_min_ms = parse_integer(call.args[3])
            .ok_or_else(|| format!("ERR Invalid min-idle-time argument for {name}"))?;
        let idle_min_ms = idle_min_ms.max(0) as u64;
        check_consumer(call.args[2])?;
        Ok(Self { consumer: call.args[2], idle_min_ms, time_ms: call.now_ms, ..Self::default() })
    }

    /// Claims an entry if it has been idle for long enough. If the entry has been deleted from the
    /// stream, it is removed from the pending list instead, regardless of its idle time.
    fn attempt(
        &mut self,
        call: &mut Call<'_>,
        (stream, group): (&mut Collection, Group),
        id: StreamId,
    ) -> Outcome {
        call.spend_changes(PENDING_CHANGES)?;
        if find(stream, id).is_none() {
            self.deleted.extend(stream.remove_pending(group, id).then_some(id));
            return Ok(());
        }
        let before = match stream.pending(group, id) {
            Some(it) if call.now_ms.saturating_sub(it.time_ms) >= self.idle_min_ms => it.deliveries,
            // As in Redis, an entry that `FORCE` makes pending counts as delivered once before.
            None if self.is_forced => 1,
            _ => return Ok(()),
        };

        let deliveries = before.saturating_add(u64::from(!self.has_only_ids));
        let delivery = (self.time_ms, self.deliveries.unwrap_or(deliveries));
        self.claimed.push(id);
        put_pending(call, stream, group, (id, self.consumer), delivery)
    }

    /// In Valkey, even a claim that finds nothing creates its consumer.
    fn begin(&mut self, call: &mut Call<'_>, (stream, group): (&mut Collection, Group)) -> Outcome {
        self.is_consumer_new =
            call.dialect.is_valkey() && visit(call, stream, group, self.consumer)?;
        Ok(())
    }

    fn save(&self, store: &mut Store, key: &[u8], stream: Collection) -> Outcome {
        save(store, key, stream)?;
        if self.is_consumer_new {
            store.notify("xgroup-createconsumer", key);
        }
        Ok(())
    }

    /// Appends the claimed entries.
    fn finish(&self, call: &mut Call<'_>, (stream, group): (&mut Collection, Group)) -> Outcome {
        if !self.claimed.is_empty() {
            stream.put_consumer(group, self.consumer, call.now_ms);
        }
        call.array(self.claimed.len());
        self.claimed.iter().try_for_each(|id| match find(stream, *id) {
            Some(entry) if !self.has_only_ids => put_entry(call, &entry),
            _ => put_id(call, *id),
        })
    }
}

/// `XCLAIM key group consumer min-idle-time id … options`.
pub(super) fn claim(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (mut stream, mut group) = open(store, call.key(), call.args[1])?;
    let mut claim = Claim::new(call)?;
    // There is no keyword after the IDs, so the options start at the first argument that is not an
    // ID.
    let ids: Vec<_> = call.args[4..].iter().map_while(|id| parse_id(id, 0).ok()).collect();

    let mut options = call.args[4 + ids.len()..].iter();
    while let Some(word) = options.next() {
        let has_value = options.len() > 0;
        let mut value = || options.next().copied().unwrap_or_default();
        let mut number = |name: &str| {
            parse_integer(value())
                .ok_or_else(|| format!("ERR Invalid {name} option argument for XCLAIM"))
        };
        // A time in the future or before 1970 is treated as now.
        let past = |time_ms: Option<u64>| time_ms.unwrap_or(call.now_ms).min(call.now_ms);
        match word {
            _ if is(word, "force") => claim.is_forced = true,
            _ if is(word, "justid") => claim.has_only_ids = true,
            _ if has_value && is(word, "idle") => {
                claim.time_ms = past(call.now_ms.checked_sub_signed(number("IDLE")?));
            }
            _ if has_value && is(word, "time") => {
                claim.time_ms = past(number("TIME")?.try_into().ok());
            }
            _ if has_value && is(word, "retrycount") => {
                claim.deliveries = number("RETRYCOUNT")?.try_into().ok();
            }
            _ if has_value && is(word, "lastid") => {
                group.last_id = group.last_id.max(parse_id(value(), 0)?);
            }
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", quote(word)).into()),
        }
    }

    stream.update_group(group);
    claim.begin(call, (&mut stream, group))?;
    ids.into_iter().try_for_each(|id| claim.attempt(call, (&mut stream, group), id))?;
    claim.finish(call, (&mut stream, group))?;
    claim.save(store, call.key(), stream)
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`.
pub(super) fn claim_idle(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut claim = Claim::new(call)?;
    let first = parse_limit(call.args[4], false)?;
    let mut count = 100;
    let mut options = call.args[5..].iter();
    while let Some(word) = options.next() {
        if is(word, "justid") {
            claim.has_only_ids = true;
        } else if is(word, "count") {
            let number = parse_integer(options.next().ok_or(SYNTAX)?);
            // Redis has the same upper bound, and also reports it with this message.
            count = number.filter(|it| (1..1 << 59).contains(it)).ok_or("ERR COUNT must be > 0")?;
        } else {
            return Err(SYNTAX.into());
        }
    }

    let (mut stream, group) = open(store, call.key(), call.args[1])?;
    claim.begin(call, (&mut stream, group))?;
    let pending_from =
        |stream: &Collection, first| stream.pending_from(group, None, first).next().map(|it| it.id);
    let mut next = pending_from(&stream, first);
    for _ in 0..count as usize * ATTEMPTS_PER_CLAIM {
        let is_complete = claim.claimed.len() + claim.deleted.len() == count as usize;
        let (Some(id), false) = (next, is_complete) else { break };
        claim.attempt(call, (&mut stream, group), id)?;
        next = step(id, 1).and_then(|first| pending_from(&stream, first));
    }

    call.array(3);
    put_id(call, next.unwrap_or_default())?;
    claim.finish(call, (&mut stream, group))?;
    call.array(claim.deleted.len());
    claim.deleted.iter().try_for_each(|id| put_id(call, *id))?;
    claim.save(store, call.key(), stream)
}
