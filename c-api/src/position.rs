//! The positions of events.

use crate::arguments::{buffer, output, string};
use crate::error::{Code, Error, entry};
use crate::options::invalid;
use quorate::Slot;
use std::ffi::{c_char, c_int};
use std::mem::MaybeUninit;

/// Enough space for the text of any position, including its NUL.
pub const QUORATE_POSITION_TEXT_SIZE: usize = 64;

/// A point in the sequence of all events. It means the same on every replica, also after restarts.
/// A zeroed position is the one before the first event.
///
/// Store the position of the last event that you have handled, and subscribe after it to go on.
/// Every later release reads these bytes, on any machine.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct Position {
    pub bytes: [u8; 20],
}

impl From<quorate::Position> for Position {
    fn from(position: quorate::Position) -> Self {
        Self { bytes: position.to_bytes() }
    }
}

impl Position {
    pub(crate) fn to_rust(self) -> quorate::Position {
        quorate::Position::from_bytes(self.bytes)
    }
}

/// Returns the position after all events of `slot`. Use it with the slot of a query or a barrier,
/// to follow the changes since then.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_position_after(slot: u64) -> Position {
    quorate::Position::after(Slot(slot)).into()
}

/// Returns the slot that has emitted the event, for quorate_query_at_least().
#[unsafe(no_mangle)]
pub extern "C" fn quorate_position_slot(position: Position) -> u64 {
    position.to_rust().slot().0
}

/// Returns -1, 0 or 1 if `left` is before, at or after `right`. This also orders the events of
/// different topics.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_position_compare(left: Position, right: Position) -> c_int {
    left.to_rust().cmp(&right.to_rust()) as c_int
}

/// Writes the position as a string, such as "812.3@5f0c2a91d4e7b386". `capacity` should be
/// QUORATE_POSITION_TEXT_SIZE.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_position_format(
    position: Position,
    text: *mut c_char,
    capacity: usize,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes `capacity` writable bytes or NULL.
        let text = unsafe { buffer(text.cast::<u8>(), capacity, "text") }?;
        let formatted = format!("{}\0", position.to_rust());
        let too_short =
            || Error::invalid(format!("`capacity` is too small: use {QUORATE_POSITION_TEXT_SIZE}"));
        text.get_mut(..formatted.len())
            .ok_or_else(too_short)?
            .write_copy_of_slice(formatted.as_bytes());
        Ok(())
    })
}

/// Reads what quorate_position_format() has written. White space around it is ignored.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_position_parse(
    text: *const c_char,
    position: Option<&mut MaybeUninit<Position>>,
) -> Code {
    entry(|| {
        let position = output(position, "position")?;
        // SAFETY: the caller passes a string or NULL.
        let text = unsafe { string(text, "text") }?;
        *position = text.parse::<quorate::Position>().map_err(invalid)?.into();
        Ok(())
    })
}
