//! How the session table is encoded in checkpoints. The sessions are written one after another, in
//! order of their IDs.

use super::clock::Outage;
use super::named::Named;
use super::{Ended, Outcomes, Session, SessionInfo, SessionTable};
use crate::Slot;
use crate::batch::{OpenNamed, take_item};
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Length of a session without its replies.
const SESSION_BYTES: usize = 46;
/// Length of the header before replies.
const OUTCOMES_BYTES: usize = 16;
/// The first byte of what follows the replies of a named session.
const OPEN: u8 = 1;
const ENDED: u8 = 2;

impl SessionTable {
    /// The replicated time, and the time of the next expiry, for [`SessionTable::restored`].
    #[must_use]
    pub fn times(&self) -> (u64, u64) {
        (self.now_ms, self.expires_ms)
    }

    /// A table with these times and without sessions.
    #[must_use]
    pub fn restored((now_ms, expires_ms): (u64, u64)) -> Self {
        Self { now_ms, expires_ms, ..Self::default() }
    }

    /// The clock of the named sessions and their last ID, if the table [is
    /// extended](SessionTable::extend).
    #[must_use]
    pub fn extension(&self) -> Option<[u64; 2]> {
        self.is_extended.then_some([self.names.clock_ms, self.names.last_id])
    }

    /// The inverse of [`SessionTable::extension`].
    pub fn restore_extension(&mut self, [clock_ms, last_id]: [u64; 2]) {
        self.extend();
        (self.names.clock_ms, self.names.last_id) = (clock_ms, last_id);
    }

    /// The clock of the named sessions and their last ID at the last outage, if the table has noted
    /// one (rule S21).
    #[must_use]
    pub fn last_outage(&self) -> Option<[u64; 2]> {
        self.names.outage.map(|Outage { clock_ms, last_id }| [clock_ms, last_id])
    }

    /// The inverse of [`SessionTable::last_outage`].
    pub fn restore_last_outage(&mut self, [clock_ms, last_id]: [u64; 2]) {
        self.names.outage = Some(Outage { clock_ms, last_id });
    }

    /// Appends the first session with an ID above `after`. Returns its ID.
    ///
    /// Little endian:
    ///
    /// ```text
    /// ID u64, owner u16, next sequence number u64 (0: closed)
    /// last use: slot u64 and time u64; idle limit u64; count u32
    /// first u64, count u32, length u32, replies      (`count` times)
    /// named and open: 1 u8, visible ID u64, deadline u64, flags u8, its `OpenNamed`
    /// flags: 1 is held, 2 has had its grace period
    /// named and closed: 2 u8, reason u8
    /// ```
    pub fn put_next(&self, after: u64, out: &mut BytesMut) -> Option<u64> {
        let (number, session) = self.sessions.range(after.checked_add(1)?..).next()?;
        out.put_u64_le(*number);
        out.put_u16_le(session.owner);
        out.put_u64_le(session.next_sequence);
        out.put_u64_le(session.last_used.0);
        out.put_u64_le(session.last_used_ms);
        out.put_u64_le(session.idle_ms);
        out.put_u32_le(session.outcomes.len() as u32);
        for outcomes in &session.outcomes {
            out.put_u64_le(outcomes.first);
            out.put_u32_le(outcomes.count);
            out.put_u32_le(outcomes.replies.len() as u32);
            out.put_slice(&outcomes.replies);
        }
        if let Some(named) = &session.named {
            named.encode(*number, out);
        } else if let Some(why) = session.ended {
            out.put_slice(&[ENDED, why as u8]);
        }
        Some(*number)
    }

    /// Adds a session that [`SessionTable::put_next`] encoded. None if the bytes are invalid, or
    /// the ID is not above those in the table.
    #[must_use]
    pub fn take_next(&mut self, mut bytes: Bytes) -> Option<()> {
        if bytes.len() < SESSION_BYTES {
            return None;
        }
        let number = bytes.get_u64_le();
        let mut session = Session {
            owner: bytes.get_u16_le(),
            next_sequence: bytes.get_u64_le(),
            last_used: Slot(bytes.get_u64_le()),
            last_used_ms: bytes.get_u64_le(),
            idle_ms: bytes.get_u64_le(),
            outcomes: VecDeque::new(),
            bytes: 0,
            backlog: (Slot::ZERO, 0),
            is_silent: false,
            named: None,
            ended: None,
        };
        let in_order = self.sessions.last_key_value().is_none_or(|(last, _)| *last < number);
        if number == 0 || !in_order {
            return None;
        }

        let count = bytes.get_u32_le();
        let mut expected = None;
        for _ in 0..count {
            if bytes.len() < OUTCOMES_BYTES {
                return None;
            }
            let first = bytes.get_u64_le();
            let count = bytes.get_u32_le();
            let length = bytes.get_u32_le() as usize;
            let end = first.checked_add(u64::from(count))?;
            if bytes.len() < length || expected.is_some_and(|expected| first != expected) {
                return None;
            }

            let replies = bytes.split_to(length);
            let mut rest = &replies[..];
            // A request that has exhausted its reply budget has fewer replies than commands.
            (0..count).try_for_each(|_| take_item(&mut rest).map(drop));
            if !rest.is_empty() || end > session.next_sequence {
                return None;
            }
            expected = Some(end);
            // Copies the replies, so that they do not keep the whole buffer in memory.
            let replies = crate::ReplyPayload::copy_from_slice(&replies);
            session.push(Outcomes { first, count, replies });
        }

        match bytes[..] {
            [] => {}
            [OPEN, ref rest @ ..] if session.is_open() => {
                let named = Named::decode(rest)?;
                self.names.insert(number, &named);
                session.named = Some(Box::new(named));
            }
            [ENDED, code] => session.ended = Some(Ended::from_code(code)?),
            _ => return None,
        }
        if !session.is_open() {
            self.closed.insert((session.last_used, number));
        }
        self.bytes += session.bytes;
        self.insert(number, session);
        Some(())
    }
}

impl Named {
    fn encode(&self, session: u64, out: &mut BytesMut) {
        let Self { ref info, ttl_ms, deadline_ms, after, is_held, is_in_grace } = *self;
        out.put_u8(OPEN);
        out.put_u64_le(info.id());
        out.put_u64_le(deadline_ms);
        out.put_u8(u8::from(is_held) | u8::from(is_in_grace) << 1);
        OpenNamed { session, ttl_ms, after, name: info.name(), principal: info.principal() }
            .encode(out);
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let id = bytes.try_get_u64_le().ok()?;
        let deadline_ms = bytes.try_get_u64_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        let (is_held, is_in_grace) = (flags & 1 != 0, flags & 2 != 0);
        let OpenNamed { ttl_ms, after, name, principal, .. } = OpenNamed::decode(bytes)?;
        let info = SessionInfo::new(id, name, principal);
        Some(Self { info, ttl_ms, deadline_ms, after, is_held, is_in_grace })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{GroupHeader, SessionCommand, put_item};
    use crate::session::Admission;

    fn table() -> SessionTable {
        let mut table = SessionTable::new();
        table.advance(1_000);
        for session in [3, 9, 77] {
            let open = SessionCommand::Open { session, owner: 0, idle_ms: session * 100 };
            table.control(Slot(session), open);
            for first in [1, 4] {
                let header = GroupHeader {
                    session,
                    first_sequence: first,
                    acknowledged_below: 0,
                    deadline_ms: u64::MAX,
                    count: 3,
                    length: 0,
                    is_one_request: false,
                };
                assert!(matches!(table.admit(Slot(90), &header), Admission::Apply { .. }));
                let mut replies = BytesMut::new();
                for reply in ["one", "", "three"] {
                    put_item(&mut replies, reply.as_bytes());
                }
                table.record(session, first, 3, replies.freeze().into());
            }
        }
        table.control(Slot(91), SessionCommand::Open { session: 50, owner: 0, idle_ms: 0 });
        table.control(Slot(92), SessionCommand::Close { session: 50 });
        table
    }

    fn image(table: &SessionTable) -> alloc::vec::Vec<Bytes> {
        let mut sessions = alloc::vec::Vec::new();
        let mut after = 0;
        loop {
            let mut out = BytesMut::new();
            let Some(number) = table.put_next(after, &mut out) else { return sessions };
            sessions.push(out.freeze());
            after = number;
        }
    }

    #[test]
    fn restored_table_behaves_like_the_original() {
        let mut before = table();
        let mut after = SessionTable::restored(before.times());
        for session in image(&before) {
            after.take_next(session).expect("whole");
        }
        assert_eq!(image(&after), image(&before));
        assert_eq!(after.outcome(9, 6).as_deref(), Some(&b"three"[..]));
        after.control(Slot(99), SessionCommand::Open { session: 50, owner: 0, idle_ms: 0 });
        assert_eq!(after.next_sequence(50), None, "the session was closed");
        for now in [1_200, 1_299, 1_300, 1_900, 8_699, 8_700] {
            assert_eq!(after.advance(now), before.advance(now), "at {now}");
        }
    }

    #[test]
    fn invalid_bytes_are_rejected() {
        let sessions = image(&table());
        for cut in 0..sessions[0].len() {
            assert_eq!(SessionTable::new().take_next(sessions[0].slice(..cut)), None, "{cut}");
        }
        let mut table = SessionTable::new();
        table.take_next(sessions[1].clone()).expect("whole");
        assert_eq!(table.take_next(sessions[0].clone()), None, "out of order");
        let mut longer = sessions[2].to_vec();
        longer.push(0);
        assert_eq!(table.take_next(longer.into()), None);
    }
}
