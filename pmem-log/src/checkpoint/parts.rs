//! The files ("parts") that hold a checkpoint's blocks.

use super::block::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES};
use crate::medium::{Area, Medium};
use quorate_consensus::Slot;
use std::io;
use std::sync::Arc;

const PREFIX: &str = "checkpoint-";
/// The name of a certificate during creation. Ignored after a crash.
pub(super) const UNFINISHED: &str = "checkpoint.new";
/// One page, so that a certificate shares no page with other data.
pub(super) const CERTIFICATE_AREA_BYTES: u64 = 4096;

/// Part sizes double from one block to `1 << SHIFT_MAX` blocks, so that a small image needs little
/// space and a large one few files.
const SHIFT_MAX: u32 = 10;
/// The number of blocks in all parts that are smaller than the largest.
const GROWING_BLOCKS: u64 = (1 << (SHIFT_MAX + 1)) - 1;

/// A parsed area name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Name {
    Certificate(Slot),
    Part(Slot, u32),
    Unfinished,
}

/// Whether the name belongs to a checkpoint.
pub(crate) fn is_checkpoint(name: &str) -> bool {
    parse(name).is_some()
}

pub(super) fn parse(name: &str) -> Option<Name> {
    if name == UNFINISHED {
        return Some(Name::Unfinished);
    }
    let rest = name.strip_prefix(PREFIX)?;
    let (slot, part) = match rest.split_once('-') {
        Some((slot, part)) => (slot, Some(part)),
        None => (rest, None),
    };
    let slot = Slot(hexadecimal(slot, 16)?);
    match part {
        None => Some(Name::Certificate(slot)),
        Some(part) => Some(Name::Part(slot, hexadecimal(part, 8)? as u32)),
    }
}

fn hexadecimal(text: &str, digits: usize) -> Option<u64> {
    let whole = text.len() == digits
        && text.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    if whole { u64::from_str_radix(text, 16).ok() } else { None }
}

pub(super) fn certificate_name(slot: Slot) -> String {
    format!("{PREFIX}{:016x}", slot.0)
}

pub(super) fn part_name(slot: Slot, part: u32) -> String {
    format!("{PREFIX}{:016x}-{part:08x}", slot.0)
}

/// The part that contains a block, and the block's offset in it.
pub(super) fn place(block: u64) -> (u32, u64) {
    let (part, index) = if block < GROWING_BLOCKS {
        let part = (block + 1).ilog2();
        (part, block + 1 - (1 << part))
    } else {
        let beyond = block - GROWING_BLOCKS;
        let part = u32::try_from(beyond >> SHIFT_MAX).unwrap_or(u32::MAX);
        // Only a forged index is that large. No part has the resulting number.
        (part.saturating_add(SHIFT_MAX + 1), beyond & ((1 << SHIFT_MAX) - 1))
    };
    (part, index * BLOCK_BYTES as u64)
}

/// The size of a part.
pub(super) fn part_bytes(part: u32) -> u64 {
    (BLOCK_BYTES as u64) << part.min(SHIFT_MAX)
}

/// Returns the most disk space that an image's parts can use. Parts are allocated whole, so this is
/// twice the image's size, or its size plus one of the largest parts.
#[must_use]
pub fn checkpoint_disk_bytes_max(image_bytes: u64) -> u64 {
    let bytes = image_bytes.div_ceil(BLOCK_PAYLOAD_BYTES as u64) * BLOCK_BYTES as u64;
    bytes + bytes.min(part_bytes(SHIFT_MAX))
}

/// Removes all parts of a checkpoint, last part first, so that a crash leaves a valid prefix.
pub(super) fn remove_parts(medium: &dyn Medium, slot: Slot) -> io::Result<()> {
    for name in medium.names()?.iter().rev() {
        if matches!(parse(name), Some(Name::Part(of, _)) if of == slot) {
            medium.remove(name)?;
        }
    }
    Ok(())
}

/// The parts of a checkpoint that is being written. Each is created when it is needed, and
/// persisted before the next one.
#[derive(Debug)]
pub(super) struct PartWriter {
    medium: Arc<dyn Medium>,
    slot: Slot,
    current: Option<(u32, Arc<dyn Area>)>,
    /// The range of the current part that is not persisted yet.
    dirty: Option<(u64, u64)>,
}

impl PartWriter {
    pub(super) fn new(medium: Arc<dyn Medium>, slot: Slot) -> Self {
        Self { medium, slot, current: None, dirty: None }
    }

    /// Continues at `block`, in existing parts. All of them are persisted, since a crashed process
    /// may have left blocks that were never persisted.
    pub(super) fn resume(medium: Arc<dyn Medium>, slot: Slot, block: u64) -> io::Result<Self> {
        let mut parts = Self::new(medium, slot);
        let (last, offset) = place(block);
        for part in 0..=last {
            match parts.medium.open(&part_name(slot, part)) {
                Ok(area) if area.bytes() == part_bytes(part) => {
                    area.persist(0, area.bytes())?;
                    parts.current = Some((part, area));
                }
                // The previous process crashed while creating this part, so it contains no blocks.
                Ok(_) if part == last && offset == 0 => {
                    parts.medium.remove(&part_name(slot, part))?;
                }
                Ok(_) => return Err(io::ErrorKind::InvalidData.into()),
                // The next block belongs to a new part.
                Err(error) if error.kind() == io::ErrorKind::NotFound && part == last => {}
                Err(error) => return Err(error),
            }
        }

        Ok(parts)
    }

    /// Writes a block. The previous part is persisted when a new one begins.
    pub(super) fn write(&mut self, block: u64, bytes: &[u8]) -> Result<(), super::CheckpointError> {
        let (part, offset) = place(block);
        if self.current.as_ref().is_none_or(|(current, _)| *current != part) {
            self.persist()?;
            let name = part_name(self.slot, part);
            let made = self.medium.create(&name, part_bytes(part));
            let area = made.map_err(|error| super::CheckpointError::of_write(&error))?;
            self.current = Some((part, area));
        }
        let Some((_, area)) = &self.current else { return Ok(()) };
        area.write(offset, bytes).map_err(|error| super::CheckpointError::of_write(&error))?;
        let end = offset + bytes.len() as u64;
        self.dirty = Some(self.dirty.map_or((offset, end), |(from, _)| (from, end)));
        Ok(())
    }

    /// Persists everything that was written.
    pub(super) fn persist(&mut self) -> Result<(), super::CheckpointError> {
        if let (Some((from, to)), Some((_, area))) = (self.dirty.take(), &self.current) {
            area.persist(from, to - from)
                .map_err(|error| super::CheckpointError::of_sync(&error))?;
        }
        Ok(())
    }

    /// Removes all parts.
    pub(super) fn remove(&self) {
        // Any leftovers are removed on the next open.
        let _ = remove_parts(self.medium.as_ref(), self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_blocks_fill_parts_in_order() {
        let mut part = 0;
        let mut offset = 0;
        for block in 0..20_000 {
            assert_eq!(place(block), (part, offset), "block {block}");
            let image_bytes = block * BLOCK_PAYLOAD_BYTES as u64 + 1;
            assert!(
                checkpoint_disk_bytes_max(image_bytes) >= (0..=part).map(part_bytes).sum::<u64>()
            );
            offset += BLOCK_BYTES as u64;
            if offset == part_bytes(part) {
                (part, offset) = (part + 1, 0);
            }
        }
        assert_eq!(part_bytes(40), 64 << 20);
    }

    #[test]
    fn only_canonical_names_are_parsed() {
        let slot = Slot(0xabc);
        assert_eq!(parse(&certificate_name(slot)), Some(Name::Certificate(slot)));
        assert_eq!(parse(&part_name(slot, 17)), Some(Name::Part(slot, 17)));
        assert_eq!(parse(UNFINISHED), Some(Name::Unfinished));
        for name in [
            "checkpoint-",
            "checkpoint-1",
            "checkpoint-0000000000000ABC",
            "checkpoint-0000000000000abc-1",
            "checkpoint-0000000000000abc-0000001g",
            "segment-0000000000000abc",
        ] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
