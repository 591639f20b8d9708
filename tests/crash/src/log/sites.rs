//! Maps each durable operation of the log to the call site that issued it.

use super::Phase;
use crate::disk::WATERMARKS;
use crate::explore::Durable;

/// Size of a segment's header.
const HEADER_BYTES: u64 = 72;
/// Size of one copy of the superblock.
const COPY_BYTES: u64 = 32 << 10;

/// Kind of an area, by its name.
fn kind(name: &str) -> Option<&'static str> {
    match name {
        "superblock.new" => Some("new superblock"),
        "superblock" => Some("superblock"),
        "application.new" => Some("new side file"),
        "application" => Some("side file"),
        _ if name.starts_with("segment-") => Some("segment"),
        _ if name.starts_with("spare-") => Some("spare"),
        _ => None,
    }
}

pub(super) fn site(phase: Phase, durable: &Durable<'_>) -> Option<String> {
    Some(match *durable {
        Durable::Persist { name, offset, bytes } => match kind(name)? {
            "segment" if phase == Phase::Opening => "persist the recovered tail".to_owned(),
            "segment" => "a batch".to_owned(),
            "new side file" => "a side file's contents".to_owned(),
            "spare" if offset == 0 && bytes == HEADER_BYTES => "a segment's header".to_owned(),
            "spare" => "zeros of a new segment".to_owned(),
            "superblock" if bytes == 2 * COPY_BYTES => "the recovered superblock".to_owned(),
            "new superblock" if offset == WATERMARKS[0] as u64 => "the first watermark".to_owned(),
            superblock if offset % COPY_BYTES == 0 && offset < 2 * COPY_BYTES => {
                format!("{superblock}, {phase}")
            }
            _ => return None,
        },
        Durable::Open { name } => format!("open a {}", kind(name)?),
        Durable::Create { name } => format!("create a {}", kind(name)?),
        Durable::Rename { from, to } => format!("rename a {} to {}", kind(from)?, kind(to)?),
        Durable::Remove { name } => format!("remove a {}, {phase}", kind(name)?),
    })
}
