//! Passive followers require the memory backend, RDMA and a working fence.

use quorate::options::StorageBackend;
use quorate::{Builder, BytesMut, Context, Replica, StateMachine};
use quorate_shards::Host;

struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}
    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

fn passive(medium: StorageBackend) -> Builder {
    let members: Vec<String> = (1..=3).map(|port| format!("127.0.0.1:{port}")).collect();
    let builder =
        Replica::builder(1).members(&members).storage_backend(medium).listen("127.0.0.1:0");
    builder.adjust(|options| options.unstable.passive = true)
}

fn start_error(builder: Builder) -> String {
    builder.start(Nothing).unwrap_err().to_string()
}

#[test]
fn durable_media_and_transports_without_a_fence_are_rejected() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for medium in [StorageBackend::File, StorageBackend::Emulated, StorageBackend::Dax] {
        let error = start_error(passive(medium).directory(home.path()).rdma());
        assert!(error.contains(&format!("`{medium}`")) && error.contains("memory"), "{error}");
    }
    let error = start_error(passive(StorageBackend::Memory));
    assert!(error.contains("require RDMA"), "{error}");

    let error = Host::start(passive(StorageBackend::Memory)).unwrap_err().to_string();
    assert!(error.contains("share their connections"), "{error}");
}
