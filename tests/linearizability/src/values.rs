//! Values that resemble what applications store. Random bytes are the easiest input for a checksum,
//! so they hide the bugs that related data exposes.

/// Returns `length` bytes that depend only on the arguments. `seed` should be random, and selects:
///
/// - a table whose rows end in their own CRC-32C, in two variants;
/// - a near-copy of every other value of that kind; or
/// - a part of `image`, which should hold records that the system under test has written.
#[must_use]
pub fn realistic(seed: u64, length: usize, image: &[u8]) -> Vec<u8> {
    let version = (seed >> 32) as u32;
    match seed % 5 {
        0 => table(version, length, u32::MAX),
        1 if !image.is_empty() => {
            // Records are aligned to words.
            let start = version as usize % image.len() / 8 * 8;
            image[start..].iter().chain(image.iter().cycle()).copied().take(length).collect()
        }
        1 | 2 => {
            let mut value: Vec<u8> = (b'a'..=b'p').cycle().take(length).collect();
            if length > 0 {
                value[version as usize % length] = (seed >> 8) as u8;
            }
            value
        }
        _ => table(version, length, 0),
    }
}

/// Rows of 64 bytes: a version, its CRC-32C, and zeros. The CRC starts with `mask`, and is XORed
/// with it at the end.
///
/// With the standard mask of all ones, an outer CRC-32C cannot tell a row from an older row at the
/// same offset. With a mask of zero, it cannot even tell it from zeros, so offsets do not matter.
#[must_use]
pub fn table(version: u32, length: usize, mask: u32) -> Vec<u8> {
    let step = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
    let crc = (0..32).fold(version ^ mask, step) ^ mask;

    let mut value = vec![0; length];
    for row in value.chunks_mut(64).filter(|row| row.len() >= 8) {
        row[..8].copy_from_slice([version, crc].map(u32::to_le_bytes).as_flattened());
    }
    value
}
