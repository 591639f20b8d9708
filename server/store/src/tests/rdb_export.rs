//! Tests for exporting RDB files.

use super::*;
use crate::rdb::{self, Reader};

fn export(store: &Store, reader: Option<Reader>) -> std::io::Result<Vec<u8>> {
    let mut file = Vec::new();
    rdb::export(store, "cluster 7", reader, &mut file).map(|()| file)
}

fn import(file: &[u8]) -> Store {
    rdb::import(file, (Limits::default(), u64::MAX), [1, 2]).expect("its own file").store
}

#[test]
fn export_has_its_label() {
    let file = export(&Store::default(), None).unwrap();
    assert_eq!(rdb::label(&file[..]).unwrap(), "cluster 7");
    assert!(rdb::label(&b"REDIS0010\xfa\x09redis-ver\x017"[..]).is_err());
}

#[test]
fn ambiguous_stream_needs_a_reader() {
    for (length, redis_7, valkey_9) in [
        (16_378, &b"x\x00\xff\xff"[..], &b"x\x7f\xff"[..]),
        (2_097_146, b"x\x00\xff\xff\xff", b"x\x7f\xff\xff"),
    ] {
        let mut store = Store::default();
        for length in [length - 1, length + 1] {
            run(&mut store, &format!("xadd portable * f {}", "x".repeat(length)));
        }
        assert!(export(&store, None).is_ok());

        run(&mut store, &format!("xadd events * {} v", "x".repeat(length)));
        let refusal = export(&store, None).unwrap_err().to_string();
        assert!(refusal.contains("\"events\""), "{refusal}");
        for (reader, ending) in [(Reader::Redis7, redis_7), (Reader::Valkey9, valkey_9)] {
            let file = export(&store, Some(reader)).unwrap();
            assert!(file.windows(ending.len()).any(|bytes| bytes == ending));
            assert_eq!(import(&file).digest(), store.digest());
        }
    }
}
