//! Tests that a shard's directory is only used for that shard.

use quorate::Replica;
use quorate_rig::loopback_addresses;
use quorate_rig::machines::Counter;
use quorate_shards::Host;

// Rule V7.
#[test]
fn directory_of_another_shard_is_refused() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(1);
    let builder = || Replica::builder(1).members(&addresses).directory(home.path());
    let host = Host::start(builder()).unwrap();
    let handle = host.open(1, Counter::default()).inspect(quorate_rig::init).unwrap();
    handle.propose(b"").wait().unwrap();
    drop(host);

    let [first, second] = ["shard-1", "shard-2"].map(|name| home.path().join(name));
    let unsharded = builder().directory(&first).start(Counter::default()).unwrap_err().to_string();
    assert!(unsharded.contains("belongs to shard 1 of `Counter`"), "{unsharded}");

    std::fs::rename(first, second).unwrap();
    let error =
        Host::start(builder()).unwrap().open(2, Counter::default()).unwrap_err().to_string();
    assert!(error.contains("belongs to shard 1") && error.contains("is shard 2"), "{error}");
}
