//! Backups that keep a durable state machine's snapshot open for a long time.

use super::*;

#[test]
#[ignore = "slow"]
fn a_slow_backup_outlasts_a_fast_one() {
    let site = Site::new(1);
    let replica = site.start(1);
    // Backups share a snapshot only at the same slot.
    until_settled(&replica.handle());
    during_a_backup(&site, &replica, || {
        replica.handle().backup(io::sink()).unwrap();
        // A snapshot is dropped 1 s after its last reader. We have to sleep to show that it is
        // kept.
        std::thread::sleep(Duration::from_millis(1_500));
    });
}

#[test]
#[ignore = "slow"]
fn a_member_joins_during_a_slow_backup() {
    let site = Site::new(1);
    let replicas = [site.start(1)];
    let handle = replicas[0].handle();
    fill(&replicas);
    during_a_backup(&site, &replicas[0], || {
        let taken = handle.status().checkpoints.taken;
        until("the log would be trimmed beyond the snapshot", || {
            handle.propose(&[b'f'; 10_000]).wait().unwrap();
            handle.status().checkpoints.taken > taken + 8
        });
        let joined = site.start(2);
        outcome(handle.add_member(2, &site.addresses[1])).unwrap();
        assert_eq!(read(&joined), read(&replicas[0]));
    });
}
