//! Tests when fence proofs are created, saved, reused and rejected.

use super::{A, Pair, REGION};
use crate::fence_test::{Fence, Finding};
use crate::proof::{
    FenceProof, PROOF_BYTES, PROOF_FILE, PROOF_ROUNDS, ProofError, judge, prove_in,
};
use crate::{Adapter, AdapterOptions, connected};
use quorate_nics::fake::Fabric;
use quorate_transport::{RegionError, Transport};
use std::path::Path;

fn options(fabric: &Fabric) -> AdapterOptions {
    AdapterOptions { device: Some(fabric.name().to_owned()), ..AdapterOptions::default() }
}

/// Number of rounds run for a proof with this boot ID.
fn rounds(fabric: &Fabric, directory: &Path, boot: &str) -> Result<u32, ProofError> {
    let adapter = Adapter::open(&Fabric::library(), &options(fabric))?;
    prove_in(&Fabric::library(), &adapter, Some(directory), boot)
}

const ALL: u32 = PROOF_ROUNDS * PROOF_BYTES.len() as u32;

#[test]
#[ignore = "very slow"]
fn long_a_proof_is_valid_for_one_boot_device_and_address() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path().join("log");
    let fabric = Fabric::new(1);

    assert_eq!(rounds(fabric, &home, "first").unwrap(), ALL);
    assert_eq!(rounds(fabric, &home, "first").unwrap(), 0, "the stored proof is valid");
    assert_eq!(rounds(fabric, &home, "second").unwrap(), ALL, "another boot");

    let other = Fabric::new(2);
    assert_eq!(rounds(other, &home, "second").unwrap(), ALL, "another device");

    let file = home.join(PROOF_FILE);
    let kept = std::fs::read_to_string(&file).unwrap();
    let address = kept.replace(&other.address().to_string(), "127.0.0.2");
    let reset = kept.replace("instance 0", "instance 1");
    for corrupted in [&kept[..kept.len() - 3], &address, &reset, ""] {
        assert_ne!(corrupted, kept);
        std::fs::write(&file, corrupted).unwrap();
        assert_eq!(rounds(other, &home, "second").unwrap(), ALL, "{corrupted:?}");
    }

    std::fs::write(&file, [0xff, 0xfe]).unwrap();
    assert_eq!(rounds(other, &home, "second").unwrap(), ALL);
}

#[test]
#[ignore = "very slow"]
fn long_fault_a_broken_fence_is_rejected_and_its_proof_deleted() {
    let home = tempfile::tempdir().unwrap();
    let fabric = Fabric::new(3);
    assert_eq!(rounds(fabric, home.path(), "first").unwrap(), ALL);

    fabric.break_fence(4);
    // The stored proof is valid until the next boot.
    assert_eq!(rounds(fabric, home.path(), "first").unwrap(), 0);

    for _ in 0..2 {
        let refused = rounds(fabric, home.path(), "second").unwrap_err();
        assert!(matches!(refused, ProofError::Late { late: 1.., .. }), "{refused}");
        assert!(refused.to_string().contains("use active followers"), "{refused}");
        assert!(!home.path().join(PROOF_FILE).exists());
    }
}

#[test]
#[ignore = "very slow"]
fn long_a_device_that_returns_is_used_after_its_own_test() {
    let home = tempfile::tempdir().unwrap();
    let fabric = Fabric::new(5);
    let fence_proof = FenceProof::StoredIn(home.path().to_owned());
    let adapter = AdapterOptions { fence_proof, ..options(fabric) };
    let mut pair = Pair::of(fabric, connected(&Fabric::library(), &adapter, 2).unwrap());
    pair.until_transport_is("rdma");
    assert!(home.path().join(PROOF_FILE).exists());

    fabric.remove_device();
    pair.until_transport_is("tcp");
    fabric.break_fence(4);
    fabric.add_device();
    pair.until("the returned device failed its test", |pair| {
        assert_eq!(pair.b.transport(A), "tcp", "a device with a broken fence is in use");
        pair.b.transport.status(A).last_error.contains("failed the fence test")
    });
    let granted = pair.b.transport.grant_for_epoch(REGION, A);
    assert_eq!(granted, Err(RegionError::Lasting(REGION, A)));

    fabric.break_fence(0);
    pair.until_transport_is("rdma");
    assert_eq!(pair.b.transport.grant_for_epoch(REGION, A), Ok(()));
}

#[test]
fn rounds_without_writes_in_flight_do_not_count() {
    let found = |rounds, late| Finding {
        fence: Fence::Deregister,
        lost: 0,
        bytes: 4096,
        rounds,
        late,
        torn: rounds,
        rejected: rounds,
    };

    assert!(judge("rxe0", &found(PROOF_ROUNDS, 0)).is_ok());
    let idle = judge("rxe0", &found(PROOF_ROUNDS / 2 - 1, 0)).unwrap_err();
    assert!(matches!(idle, ProofError::Idle { rounds: 19, asked: 40, .. }), "{idle}");
    let late = judge("rxe0", &found(3, 1)).unwrap_err();
    assert!(matches!(late, ProofError::Late { late: 1, rounds: 3, .. }), "{late}");
}

#[test]
fn errors_that_prevent_a_proof() {
    let home = tempfile::tempdir().unwrap();
    let fabric = Fabric::new(4);

    fabric.set_port(false);
    let refused = rounds(fabric, home.path(), "boot").unwrap_err();
    assert!(refused.to_string().contains("port 1"), "{refused}");

    fabric.set_port(true);
    fabric.refuse_memory(true);
    let refused = rounds(fabric, home.path(), "boot").unwrap_err();
    assert!(refused.to_string().contains("ulimit -l"), "{refused}");
    fabric.refuse_memory(false);

    // The directory is a file.
    let file = home.path().join("log");
    std::fs::write(&file, "").unwrap();
    let refused = rounds(fabric, &file, "boot").unwrap_err();
    assert!(matches!(refused, ProofError::Store { .. }), "{refused}");
}
