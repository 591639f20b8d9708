//! Tests the transport over shared memory instead of a NIC.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate_ffi::verbs::Library;
use quorate_transport::{Transport, conformance};
use quorate_transport_rdma::fence_test::{self, Fence};
use quorate_transport_rdma::{AdapterOptions, connected};
use std::sync::LazyLock;

/// All tests of this process use the same file.
static LIBRARY: LazyLock<Library> = LazyLock::new(|| {
    let directory = tempfile::tempdir().unwrap().keep();
    quorate_ffi::shm::library(&directory.join("shm")).unwrap()
});

fn endpoints(count: u16) -> Vec<Box<dyn Transport>> {
    let ends = connected(&LIBRARY, &AdapterOptions::default(), count).unwrap();
    ends.into_iter().map(|end| Box::new(end) as Box<dyn Transport>).collect()
}

#[test]
#[ignore = "very slow"]
fn long_conformance_over_shared_memory() {
    conformance::run(&mut endpoints).assert_passed();
}

#[test]
#[ignore = "very slow"]
fn long_deregistration_is_a_fence() {
    for bytes in [512, 4096, 65_536] {
        let options = AdapterOptions::default();
        let found = fence_test::run(&LIBRARY, &options, Fence::Deregister, bytes, 200).unwrap();
        assert_eq!((found.rounds, found.late), (200, 0), "{found:?}");
    }
}
