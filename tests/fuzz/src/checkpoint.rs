//! Fuzzes the checkpoint store with corrupt or forged files.

use crate::Input;
use crate::input::{overwrite, put_piece};
use crate::medium::{Disk, Image, PROFILES, disk};
use quorate_consensus::Slot;
use quorate_pmem_log::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, Checkpoint, CheckpointId, CheckpointStore, Medium,
};
use std::io::Read;
use std::sync::Arc;

/// Maximum number of changes per execution.
const CHANGES_MAX: usize = 6;
/// Offset and width of the fields in a block's header.
const BLOCK_FIELDS: [(usize, usize); 9] =
    [(8, 8), (16, 8), (24, 8), (32, 8), (40, 4), (44, 8), (56, 8), (52, 1), (53, 1)];
/// Offset and width of the fields in a certificate, without its checksum.
const CERTIFICATE_FIELDS: [(usize, usize); 9] =
    [(8, 4), (16, 8), (24, 8), (32, 8), (40, 8), (48, 8), (56, 8), (12, 4), (64, 8)];

/// Writes a checkpoint, then corrupts or forges blocks and certificates. Reads must return a prefix
/// of the image, and all of it unless an error is reported. Every call must terminate, and a peer
/// must receive the image or an error.
pub fn checkpoint(data: &[u8]) {
    let mut input = Input::new(data);
    let profile = PROFILES[usize::from(input.u8()) % PROFILES.len()];
    let bytes =
        [0, 1, 100, BLOCK_PAYLOAD_BYTES, 2 * BLOCK_PAYLOAD_BYTES + 7][usize::from(input.u8()) % 5];
    let fill = input.u8();
    let image: Vec<u8> = (0..bytes).map(|at| fill ^ (at % 251) as u8).collect();
    let medium = disk(profile, &Default::default());
    let Some(written) = write(&medium, &image) else { return };

    let mut areas = medium.image();
    let mut forged = false;
    for _ in 0..CHANGES_MAX {
        if !input.is_empty() {
            forged |= change(&mut areas, &mut input);
        }
    }

    let medium = disk(profile, &areas);
    let Ok(mut store) = CheckpointStore::open(medium as Arc<dyn Medium>, 2) else { return };
    for found in store.installed().to_vec() {
        let mut read = Vec::new();
        let ended = store.reader(&found).is_ok_and(|mut from| from.read_to_end(&mut read).is_ok());
        if !forged {
            assert!(image.starts_with(&read), "the bytes read are not in the image");
            assert!(
                !ended || (found == written && read == image),
                "the image is incomplete without an error"
            );
        }

        assert_eq!(store.verify(&found).is_ok(), ended);
        send(&store, &found, (!forged).then_some(&image));
        store.mark_corrupt(found.id.slot);
    }
    let _ = store.prune(&[]);

    // The store still accepts a new checkpoint.
    let next = CheckpointId { slot: Slot(9), ..written.id };
    if let Ok(mut writer) = store.create(next)
        && writer.write(&image).is_ok()
        && let Ok(finished) = writer.finish()
        && let Ok(installed) = store.install(finished, Slot(0))
    {
        store.verify(&installed).expect("the checkpoint was just written");
    }
}

/// Changes one area. Returns whether it now has a forged field with a valid checksum.
fn change(areas: &mut Image, input: &mut Input<'_>) -> bool {
    let index = input.below(areas.len());
    let Some((name, area)) = areas.iter_mut().nth(index) else { return false };
    let is_certificate = name.matches('-').count() == 1;
    let block = if is_certificate { 0 } else { input.below((area.len() / BLOCK_BYTES).max(1)) };

    match input.u8() % 4 {
        // Corrupt a byte without updating the checksum.
        0 => {
            let at = input.below(area.len().max(1));
            let change = input.u8();
            if let Some(byte) = area.get_mut(at) {
                *byte ^= change;
            }
            false
        }
        1 => {
            area.truncate(input.below(area.len() + 1));
            false
        }
        _ => {
            forge_field(area, block * BLOCK_BYTES, is_certificate, input);
            true
        }
    }
}

/// Overwrites a field of the header at `start` and updates the checksum.
fn forge_field(area: &mut [u8], start: usize, is_certificate: bool, input: &mut Input<'_>) {
    let fields: &[(usize, usize)] =
        if is_certificate { &CERTIFICATE_FIELDS } else { &BLOCK_FIELDS };
    let (offset, width) = fields[input.below(fields.len())];
    let value = input.edge();
    overwrite(area, start + offset, &value.to_le_bytes()[..width]);

    let (at, width, from, to) = if is_certificate { (120, 8, 0, 120) } else { (4, 4, 8, 64) };
    if let Some(covered) = area.get(start + from..start + to) {
        let checksum = quorate_consensus::checksum::of(covered);
        overwrite(area, start + at, &checksum.to_le_bytes()[..width]);
    }
}

fn write(medium: &Arc<Disk>, image: &[u8]) -> Option<Checkpoint> {
    let mut store = CheckpointStore::open(Arc::clone(medium) as Arc<dyn Medium>, 2).ok()?;
    let id = CheckpointId { slot: Slot(7), digest: 5, cluster: 3 };
    let mut writer = store.create(id).ok()?;
    writer.write(image).ok()?;
    let finished = writer.finish().ok()?;
    store.install(finished, Slot(0)).ok()
}

/// Transfers a checkpoint to a second store, which must install `image` or fail.
fn send(store: &CheckpointStore, checkpoint: &Checkpoint, image: Option<&Vec<u8>>) {
    let medium = disk(PROFILES[0], &Default::default());
    let Ok(mut peer) = CheckpointStore::open(medium as Arc<dyn Medium>, 2) else { return };
    let Ok(mut receiver) = peer.receive(checkpoint.id) else { return };

    while !receiver.is_whole() {
        let Ok(blocks) = store.blocks(checkpoint, receiver.next(), 2 * BLOCK_BYTES) else { return };
        if blocks.is_empty() || receiver.take(&blocks).is_err() {
            return;
        }
    }

    let Ok(finished) = receiver.finish() else { return };
    let Ok(installed) = peer.install(finished, Slot(0)) else { return };

    let mut read = Vec::new();
    let whole = peer.reader(&installed).is_ok_and(|mut from| from.read_to_end(&mut read).is_ok());
    assert!(whole, "the installed checkpoint cannot be read");
    if let Some(image) = image {
        assert_eq!(&read, image, "the peer received a different image");
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for size in 0..5 {
        for change in 0..4 {
            let mut seed = vec![size & 1, size, 7];
            put_piece(&mut seed, &[change, change, 0, change, 2, 0, 3, 1, 4, 5, 6]);
            seeds.push(seed);
        }
    }
    seeds
}
