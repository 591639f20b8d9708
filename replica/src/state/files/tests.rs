use super::*;
use std::os::unix::fs::MetadataExt;

const MIB: u64 = 1 << 20;

fn thin_file(path: &Path, size: u64, data_at: &[u64]) -> File {
    let file = File::create_new(path).unwrap();
    file.set_len(size).unwrap();
    for &offset in data_at {
        file.write_all_at(&(offset + 1).to_le_bytes(), offset).unwrap();
    }
    file
}

/// Packs `files` as a replica does, in pieces that don't line up with anything.
fn packed(files: Vec<SnapshotFile>) -> Vec<u8> {
    let mut packed = PackedFiles::new(Vec::new(), files).unwrap();
    let mut image = vec![0; packed.bytes() as usize];
    for (index, piece) in image.chunks_mut(999).enumerate() {
        packed.read_at(index as u64 * 999, piece).unwrap();
    }
    image
}

#[test]
fn format_is_recorded() {
    let file = SnapshotFile::new("name", Cursor::new(b"contents"));
    let dense = pack_files(&mut [file]).unwrap();
    let sparse = Layout { size: 100, extents: vec![1..2, 30..40] }.header("name").unwrap();
    quorate_support::assert_recorded("snapshot-files.hex", [dense, sparse]);
}

#[test]
fn holes_stay_holes() {
    let root = tempfile::tempdir().unwrap();
    let layouts: [&[u64]; 4] = [&[], &[0], &[8 * MIB - 8], &[MIB, 3 * MIB + 4090]];
    for (index, data_at) in layouts.into_iter().enumerate() {
        let [sent, saved] = ["sent", "saved"].map(|it| root.path().join(format!("{it}{index}")));
        let file = thin_file(&sent, 8 * MIB, data_at);
        let last = SnapshotFile::new("last", io::empty());
        let image = packed(vec![SnapshotFile::new("thin", file), last]);
        assert!((image.len() as u64) < MIB);

        let mut reader = &image[..];
        let mut files = unpack_files(&mut reader);
        files.next_file().unwrap();
        files.save(&saved).unwrap();
        assert_eq!(files.next_file().unwrap().unwrap(), "last");
        assert!(fs::read(&saved).unwrap() == fs::read(&sent).unwrap());
        assert!(fs::metadata(&saved).unwrap().blocks() * 512 < MIB);

        let (mut reader, mut contents) = (&image[..], Vec::new());
        let mut files = unpack_files(&mut reader);
        files.next_file().unwrap();
        files.read_to_end(&mut contents).unwrap();
        assert!(contents == fs::read(&sent).unwrap());
    }
}

#[test]
fn skipping_ignores_holes() {
    let root = tempfile::tempdir().unwrap();
    let file = thin_file(&root.path().join("thin"), 1 << 40, &[0, 1 << 39]);
    let image = packed(vec![SnapshotFile::new("thin", file)]);
    let mut reader = &image[..];
    let mut files = unpack_files(&mut reader);
    files.next_file().unwrap();
    files.read_exact(&mut [0; 3]).unwrap();
    assert_eq!(files.next_file().unwrap(), None);
}

#[test]
fn directories_arrive_private() {
    let root = tempfile::tempdir().unwrap();
    let [sent, saved] = ["sent", "saved"].map(|name| root.path().join(name));
    fs::create_dir_all(sent.join("tables/empty")).unwrap();
    fs::write(sent.join("tables/1"), "rows").unwrap();
    thin_file(&sent.join("volume"), 8 * MIB, &[MIB]);

    let image = packed(SnapshotFile::list(&sent).unwrap());
    unpack_files(&mut &image[..]).save_all(&saved).unwrap();
    assert!(pack_files(&mut SnapshotFile::list(&saved).unwrap()).unwrap() == image);
    let mode = |name| fs::metadata(saved.join(name)).unwrap().mode() & 0o777;
    assert_eq!(["", "tables/empty", "tables/1", "volume"].map(mode), [0o700, 0o700, 0o600, 0o600]);
}

#[test]
fn symbolic_links_are_refused() {
    let root = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/etc/passwd", root.path().join("link")).unwrap();
    let error = SnapshotFile::list(root.path()).unwrap_err();
    assert!(error.to_string().contains("only contain regular files"), "{error}");
}

#[test]
fn bad_images_leave_nothing() {
    let root = tempfile::tempdir().unwrap();
    let named = |name| packed(vec![SnapshotFile::new(name, Cursor::new(b"contents"))]);
    let with_extents =
        |extents| [Layout { size: 9, extents }.header("file").unwrap(), vec![0; 20]].concat();
    let images = [
        (named("../escaped"), "unsafe path"),
        (named("/tmp/escaped"), "unsafe path"),
        (named("file")[..16].to_vec(), "end of file"),
        (with_extents(vec![0..2, 5..10]), "invalid list of extents"),
        (with_extents(vec![4..6, 5..7]), "invalid list of extents"),
        (with_extents(vec![1..2, 3..3]), "invalid list of extents"),
    ];
    for (image, expected) in images {
        let error = unpack_files(&mut &image[..]).save_all(root.path().join("saved")).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }
}
