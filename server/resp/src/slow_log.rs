//! The `SLOWLOG` command, which lists the batches that were slow on this replica.
//!
//! We measure the time until a batch's replies are ready, so it includes replication and waiting
//! for other commands. Individual commands are not timed. Each entry shows the command that most
//! likely accounts for the time (see `connection/tally.rs`).

use crate::clients::address_text;
use crate::session::RedisSession;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use parking_lot::{Mutex, MutexGuard};
use quorate_store::OwnedArgs;
use quorate_store::{Args, parse_integer};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The largest allowed `slowlog-max-len`. Each entry uses at most 6 KB.
pub(crate) const LEN_MAX: usize = 4_096;
/// How much of a request an entry shows, as in Redis.
const ARGUMENTS_MAX: usize = 32;
const ARGUMENT_BYTES_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct SlowLog {
    /// Batches that take at least this many microseconds are logged. A negative value disables the
    /// slow log.
    threshold_us: AtomicI64,
    entries: Mutex<Entries>,
}

#[derive(Debug)]
struct Entries {
    /// Newest first.
    list: VecDeque<Entry>,
    len_max: usize,
    next_id: i64,
}

#[derive(Debug)]
struct Entry {
    id: i64,
    unix_seconds: u64,
    duration: Duration,
    request: OwnedArgs,
    address: String,
    name: Vec<u8>,
}

impl Default for SlowLog {
    /// The same defaults as in Redis.
    fn default() -> Self {
        let entries = Entries { list: VecDeque::new(), len_max: 128, next_id: 0 };
        Self { threshold_us: AtomicI64::new(10_000), entries: Mutex::new(entries) }
    }
}

/// Overwrites `short` with the truncated form of a `command` request, as it appears in an entry.
pub(crate) fn shorten(command: &str, request: Args<'_>, short: &mut OwnedArgs) {
    short.clear();
    if matches!(command, "acl" | "auth" | "hello" | "config" | "config|set") {
        // The arguments may contain passwords.
        short.push(request.at(0));
        return short.push(b"(redacted)");
    }

    let shown = if request.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { ARGUMENTS_MAX };
    for argument in request.first(shown).iter() {
        match argument.split_at_checked(ARGUMENT_BYTES_MAX) {
            Some((start, rest @ [_, ..])) => {
                short
                    .push(&[start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat());
            }
            _ => short.push(argument),
        }
    }
    if request.len() > shown {
        short.push(format!("... ({} more arguments)", request.len() - shown).as_bytes());
    }
}

impl SlowLog {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock()
    }

    /// The threshold in microseconds, and the maximum number of entries.
    pub(crate) fn limits(&self) -> (i64, usize) {
        (self.threshold_us.load(Ordering::Relaxed), self.entries().len_max)
    }

    pub(crate) fn set_limits(&self, threshold_us: i64, len_max: usize) {
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
        let mut entries = self.entries();
        entries.len_max = len_max;
        entries.list.truncate(len_max);
    }

    /// Adds an entry if the batch was slow.
    pub(crate) fn observe(&self, session: &RedisSession, request: &OwnedArgs, duration: Duration) {
        let threshold_us = u64::try_from(self.threshold_us.load(Ordering::Relaxed));
        if !threshold_us.is_ok_and(|threshold_us| duration >= Duration::from_micros(threshold_us)) {
            return;
        }

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let Entries { list, len_max, next_id } = &mut *self.entries();
        list.push_front(Entry {
            id: *next_id,
            unix_seconds: now.as_secs(),
            duration,
            request: request.clone(),
            address: address_text(session.client.peer.as_ref()),
            name: session.name.clone(),
        });
        list.truncate(*len_max);
        *next_id += 1;
    }

    /// `SLOWLOG GET [count]`, `LEN` and `RESET`.
    pub(crate) fn run(&self, args: Args<'_>, writer: &mut Writer<'_>) {
        let list = &mut self.entries().list;
        if is(args.at(1), "len") {
            return writer.int(list.len() as i64);
        }
        if is(args.at(1), "reset") {
            list.clear();
            return writer.ok();
        }

        let count = match args.get(2).map_or(Some(10), parse_integer) {
            Some(-1) => list.len(),
            Some(count @ 0..) => list.len().min(count as usize),
            _ => return writer.error("ERR count should be greater than or equal to -1"),
        };
        writer.array(count);
        for entry in list.iter().take(count) {
            writer.array(6);
            writer.int(entry.id);
            writer.int(entry.unix_seconds as i64);
            writer.int(entry.duration.as_micros() as i64);
            writer.array(entry.request.args().len());
            entry.request.args().iter().for_each(|argument| writer.bulk(argument));
            writer.bulk(entry.address.as_bytes());
            writer.bulk(&entry.name);
        }
    }
}
