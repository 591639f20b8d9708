//! Writes that concern values.

use crate::budget::{Budget, TOO_MUCH_WORK};
use crate::collection::{Collection, Kind};
use crate::command::{Command, Condition, Expiry, SetForm};
use crate::items::Items;
use crate::number::{FloatError, add_decimals, parse_integer};
use crate::operations::{Run, WRONG_TYPE};
use crate::page::NewValue;
use crate::reply::{REPLY_TOO_LONG, Token};
use crate::scripts::{NOT_RESOLVED, is_script};
use crate::store::{Store, put_error};
use bytes::BytesMut;
use std::io::Write as _;

pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// As in Redis.
pub(crate) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// The longest `i64` in decimal, with its sign.
const MAX_INTEGER_BYTES: usize = 20;

/// The fields of a [`Command::Set`].
pub(crate) struct Set<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) condition: Condition<'a>,
    pub(crate) expiry: Expiry,
    pub(crate) get: bool,
    pub(crate) form: SetForm,
}

impl Store {
    /// Executes any command at the store's time. A write that exceeds the budget, or whose reply
    /// would contain an old value that does, returns an error and has no effect.
    pub(crate) fn execute(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) {
        if !command.is_write() {
            return self.read_selected(command, budget, reply);
        }

        budget.spend_command(command);
        if budget.is_spent() {
            return put_error(reply, TOO_MUCH_WORK);
        }
        if let Err(error) = self.check_room(0)
            && command.adds_data()
        {
            return put_error(reply, error);
        }
        self.write(command, budget, reply);
    }

    /// Answers a read between writes, or selects another database for them.
    pub(crate) fn read_selected(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) {
        if let Command::Select { database } = *command {
            self.select(database);
        }
        self.read((self.selected, self.time_ms), command, budget, reply);
    }

    /// Executes a write that is within the limits of work and memory.
    pub(crate) fn write(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) {
        if self.has_wrong_type(command) {
            return put_error(reply, WRONG_TYPE);
        }
        if let Some(key) = command.returned_key()
            && self.value(key).is_some_and(|value| value.len() > budget.reply_bytes)
        {
            return put_error(reply, REPLY_TOO_LONG);
        }

        match *command {
            Command::Set { key, value, condition, expiry, get, form } => {
                self.set(Set { key, value, condition, expiry, get, form }, reply);
            }
            Command::GetEx { key, expiry } => self.get_ex(key, expiry, reply),
            Command::GetDel { key } => {
                self.value(key).map_or(Token::Nil, Token::Bulk).encode(reply);
                self.delete(key);
            }
            Command::MSet { pairs, only_if_absent } => self.mset(pairs, only_if_absent, reply),
            Command::IncrBy { key, by } => self.incr_by(key, by, reply),
            Command::IncrByFloat { key, by } => self.incr_by_float(key, by, reply),
            Command::Append { key, value } => self.append(key, value, reply),
            Command::SetRange { key, offset, value } => self.set_range(key, offset, value, reply),
            Command::Collection { operation, seed, args }
                if let Run::Write(run) = operation.run =>
            {
                operation.call((seed, self.time_ms), args, budget, reply, |call| run(self, call));
            }

            // The leader had no room for the effects.
            Command::Eval(_) => put_error(reply, NOT_RESOLVED),
            Command::Transaction { commands, .. } if commands.iter().any(is_script) => {
                put_error(reply, NOT_RESOLVED);
            }
            Command::Effects { digest, writes, reply: result } => {
                self.apply_effects(digest, writes, result, budget.reply_bytes, reply);
            }
            Command::ScriptLoad { sha, source } => {
                self.load_script(sha, source);
                Token::Bulk(sha).encode(reply);
            }
            Command::ScriptFlush => {
                self.scripts = Collection::new(Kind::Hash);
                Token::Ok.encode(reply);
            }

            Command::Transaction { writes: true, watches, commands } => {
                self.transaction(watches, commands, budget, reply);
            }
            Command::Publish { channel, message } => {
                self.publish(channel, message);
                Token::Int(0).encode(reply);
            }
            Command::Subscribed { replica, is_reset, counts } => {
                self.subscriptions.update(replica, is_reset, counts);
                Token::Ok.encode(reply);
            }
            Command::WatchPrefix { prefix } => {
                self.watch_prefix(prefix);
                Token::Int(self.modifications as i64).encode(reply);
            }
            Command::Initialize { hash_key, memory_max } => {
                self.initialize(hash_key, memory_max);
                Token::Ok.encode(reply);
            }
            Command::SetMemoryMax { bytes } => {
                self.memory_max = Some(bytes);
                Token::Ok.encode(reply);
            }
            Command::DiskLimit(limit) => {
                let time_ms = self.time_ms;
                self.disks.update(limit, time_ms);
                Token::Ok.encode(reply);
            }
            _ => self.execute_on_keys(command, reply),
        }
    }

    #[inline]
    fn set(&mut self, set: Set<'_>, reply: &mut BytesMut) {
        let Set { key, value, condition, expiry, get, form } = set;
        let Some(deadline) = self.deadline(expiry) else {
            return put_invalid_expiry(reply, form.name());
        };

        if get {
            self.value(key).map_or(Token::Nil, Token::Bulk).encode(reply);
        }
        let holds = match condition {
            Condition::Always => true,
            Condition::Absent => !self.contains(key),
            Condition::Present => self.contains(key),
            Condition::Equals(expected) => self.value(key) == Some(expected),
        };
        if holds {
            match deadline {
                Some(deadline) => self.put_until(key, NewValue::Copied(value), deadline),
                None => self.put(key, value),
            }
            self.notify("set", key);
            if let Some(deadline) = deadline.filter(|deadline| *deadline != 0) {
                self.notify_deadline(key, deadline);
            }
        }

        match form {
            _ if get => {}
            SetForm::SetNx => Token::Int(i64::from(holds)).encode(reply),
            _ if holds => Token::Ok.encode(reply),
            _ => Token::Nil.encode(reply),
        }
    }

    fn get_ex(&mut self, key: &[u8], expiry: Expiry, reply: &mut BytesMut) {
        let Some(entry) = self.entry(key) else {
            return Token::Nil.encode(reply);
        };
        let Some(deadline) = self.deadline(expiry) else {
            return put_invalid_expiry(reply, "getex");
        };

        Token::Bulk(entry.value).encode(reply);
        let old = entry.deadline_ms;
        if let Some(deadline) = deadline {
            if deadline != old {
                self.set_deadline(key, deadline);
            }
            if deadline != 0 || old != 0 {
                self.notify_deadline(key, deadline);
            }
        }
    }

    fn mset(&mut self, pairs: Items<'_>, only_if_absent: bool, reply: &mut BytesMut) {
        if only_if_absent && pairs.pairs().any(|(key, _)| self.contains(key)) {
            return Token::Int(0).encode(reply);
        }
        for (key, value) in pairs.pairs() {
            self.put_until(key, NewValue::Copied(value), 0);
            self.notify("set", key);
        }
        if only_if_absent { Token::Int(1) } else { Token::Ok }.encode(reply);
    }

    fn incr_by(&mut self, key: &[u8], by: i64, reply: &mut BytesMut) {
        let Some(old) = self.value(key).map_or(Some(0), parse_integer) else {
            return put_error(reply, NOT_AN_INTEGER);
        };
        let Some(new) = old.checked_add(by) else {
            return put_error(reply, "ERR increment or decrement would overflow");
        };

        let mut text = [0u8; MAX_INTEGER_BYTES];
        let mut unused = &mut text[..];
        // The buffer holds every i64, so the write cannot fail.
        let _ = write!(unused, "{new}");
        let length = MAX_INTEGER_BYTES - unused.len();
        self.put(key, &text[..length]);
        self.notify("incrby", key);

        Token::Int(new).encode(reply);
    }

    fn incr_by_float(&mut self, key: &[u8], by: &[u8], reply: &mut BytesMut) {
        match add_decimals(self.value(key).unwrap_or(b"0"), by) {
            Ok(text) => {
                self.put(key, text.as_bytes());
                self.notify("incrbyfloat", key);
                Token::Bulk(text.as_bytes()).encode(reply);
            }
            Err(FloatError::NotANumber) => put_error(reply, "ERR value is not a valid float"),
            Err(FloatError::NotFinite) => {
                put_error(reply, "ERR increment would produce NaN or Infinity");
            }
        }
    }

    fn append(&mut self, key: &[u8], value: &[u8], reply: &mut BytesMut) {
        let Some(old) = self.value(key) else {
            self.put(key, value);
            self.notify("append", key);
            return Token::Int(value.len() as i64).encode(reply);
        };
        if old.len() + value.len() > self.limits.max_value_bytes {
            return put_error(reply, TOO_LONG);
        }

        let length = self.grow(key, |bytes| {
            bytes.extend_from_slice(value);
            bytes.len()
        });
        self.notify("append", key);
        Token::Int(length as i64).encode(reply);
    }

    fn set_range(&mut self, key: &[u8], offset: u64, value: &[u8], reply: &mut BytesMut) {
        if value.is_empty() {
            let length = self.value(key).map_or(0, <[u8]>::len);
            return Token::Int(length as i64).encode(reply);
        }

        let end = usize::try_from(offset).ok().and_then(|offset| offset.checked_add(value.len()));
        let Some(end) = end.filter(|end| *end <= self.limits.max_value_bytes) else {
            return put_error(reply, TOO_LONG);
        };

        let length = self.grow(key, |bytes| {
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[end - value.len()..end].copy_from_slice(value);
            bytes.len()
        });
        self.notify("setrange", key);
        Token::Int(length as i64).encode(reply);
    }

    /// The deadline of an expiry at the store's time: `None` if it is invalid, `Some(None)` to keep
    /// the current deadline, `Some(Some(0))` for no deadline.
    fn deadline(&self, expiry: Expiry) -> Option<Option<u64>> {
        Some(match expiry {
            Expiry::Keep => None,
            Expiry::None => Some(0),
            Expiry::At(deadline) => Some(u64::try_from(deadline).ok().filter(|d| *d > 0)?),
            Expiry::In(duration) => {
                let now = i64::try_from(self.time_ms()).ok()?;
                if duration <= 0 {
                    return None;
                }
                let deadline = now.checked_add(duration)?;
                Some(u64::try_from(deadline).ok()?)
            }
        })
    }
}

pub(crate) fn put_invalid_expiry(reply: &mut BytesMut, command: &str) {
    put_error(reply, &format!("ERR invalid expire time in '{command}' command"));
}
