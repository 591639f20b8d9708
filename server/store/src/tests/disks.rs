//! The limits that the replicas report for their disks.

use super::*;

fn report(store: &mut Store, now_ms: u64, limit: DiskLimit) {
    assert_eq!(apply(store, now_ms, &Command::DiskLimit(limit)), "OK");
}

fn takes_data(store: &mut Store, now_ms: u64) -> bool {
    let reply = apply(store, now_ms, &set("key", "value", Expiry::None));
    assert!(reply == "OK" || reply == format!("-{DISK_LOW}"), "{reply}");
    reply == "OK"
}

#[test]
fn one_small_disk_rejects_further_data_until_data_is_deleted_or_its_report_ends() {
    let small = DiskLimit { replica: 3, bytes: 10, tolerated: 0 };
    let mut store = Store::default();
    report(&mut store, 1, small);
    report(&mut store, 1, DiskLimit { replica: 1, bytes: 1 << 30, tolerated: 0 });
    assert!(takes_data(&mut store, 1) && !takes_data(&mut store, 1));
    assert_eq!(apply(&mut store, 1, &Command::GetDel { key: b"key" }), "\"value\"");
    assert!(takes_data(&mut store, 1) && !takes_data(&mut store, 1));

    report(&mut store, 1, DiskLimit { bytes: u64::MAX, ..small });
    assert!(takes_data(&mut store, 1));

    report(&mut store, 5_000, small);
    store.set_time_back(4_000);
    assert!(!takes_data(&mut store, 1_000 + DISK_LIMIT_LIFETIME_MS - 1));
    assert!(takes_data(&mut store, 1_000 + DISK_LIMIT_LIFETIME_MS));
}

#[test]
fn a_tolerated_limit_needs_a_second_one_that_is_reached_and_survives_a_checkpoint() {
    let limit = |replica, bytes| DiskLimit { replica, bytes, tolerated: 1 };
    let mut store = Store::default();
    report(&mut store, 1, limit(1, 0));
    report(&mut store, 1, limit(2, 10));
    assert!(takes_data(&mut store, 1));

    let mut image = BytesMut::new();
    let mut view = store.freeze().into_view();
    while view.next_piece(&mut image) {}
    let mut restored = Store::restore(Limits::default(), &image).expect("its own image");
    assert!(!takes_data(&mut restored, 1));
    assert_eq!(restored.reached_disk_limit(), Some(limit(1, 0)));
}
