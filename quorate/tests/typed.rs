//! Typed state machines: requests, invalid bytes, and checkpoints. `upgrade.rs` has the upgrades.

mod attributes;
mod order;

use quorate::{
    AnyStateMachine, BytesMut, Client, Consistency, Context, Failure, Reason, Replica, Slot, Typed,
    TypedClient, TypedContext, TypedStateMachine,
};
use quorate_rig::loopback_addresses;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::Path;

/// A sum, as implemented by version `VERSION` of the application.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum<const VERSION: u32>(i64);

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Add(i64),
    /// Since version 2.
    Negate,
}

impl<const VERSION: u32> TypedStateMachine for Sum<VERSION> {
    type Command = Command;
    type Reply = i64;
    type Query = ();
    type Answer = String;

    const VERSIONS: RangeInclusive<u32> = 1..=VERSION;

    fn apply(&mut self, _: &TypedContext<Self>, command: Command) -> i64 {
        match command {
            Command::Add(number) => self.0 += number,
            Command::Negate => self.0 = -self.0,
        }
        self.0
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> String {
        self.0.to_string()
    }

    fn version_of(command: &Command) -> u32 {
        match command {
            Command::Add(_) => 1,
            Command::Negate => 2,
        }
    }
}

fn start<const VERSION: u32>(node: u16, addresses: &[String], directory: &Path) -> Replica {
    Replica::builder(node)
        .members(addresses)
        .directory(directory.join(node.to_string()))
        .segment_bytes(16 << 20)
        .clients("127.0.0.1:0")
        .start(Typed::new(Sum::<VERSION>::default()))
        .inspect(crate::init)
        .unwrap()
}

fn sum<const VERSION: u32>(replica: &Replica) -> TypedClient<Sum<VERSION>> {
    replica.handle().into()
}

#[test]
fn three_replicas_execute_typed_commands_and_restart_from_a_checkpoint() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(3);
    let start = || (1..=3).map(|node| start::<1>(node, &addresses, directory.path()));
    let replicas: Vec<_> = start().collect();
    for (replica, expected) in replicas.iter().cycle().zip([5, 10, 15, 20]) {
        assert_eq!(sum::<1>(replica).execute(&Command::Add(5)).wait().unwrap(), expected);
    }

    let remote = Client::connect([replicas[1].clients_address().unwrap().to_string()]).unwrap();
    let remote = TypedClient::<Sum<1>>::from(remote);
    assert_eq!(remote.execute(&Command::Add(1)).wait().unwrap(), 21);
    assert_eq!(remote.query(&(), Consistency::Linearizable).wait().unwrap(), "21");

    let taken = replicas[2].handle().checkpoint().wait().unwrap();
    assert!(taken.slot.0 > 0);
    drop(replicas);

    let replicas: Vec<_> = start().collect();
    assert_eq!(sum::<1>(&replicas[2]).execute(&Command::Add(1)).wait().unwrap(), 22);
    assert!(replicas[2].status().checkpoints.newest_slot >= taken.slot);
}

#[test]
fn bytes_that_do_not_decode_are_rejected_and_change_nothing() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let replica = start::<1>(1, &loopback_addresses(1), directory.path());
    let undecodable = Failure::Rejected(Reason::Undecodable);
    for bytes in [&b""[..], b"\0", b"\0\x07", b"\0\0\x02\x02", b"\x01quorate activate", b"\x01"] {
        let reply = replica.handle().propose(bytes).wait().unwrap();
        assert_eq!(reply, [1].as_slice(), "{}", bytes.escape_ascii());
    }

    /// The same cluster, with other types.
    #[derive(Clone, Serialize, Deserialize)]
    struct Other;
    impl TypedStateMachine for Other {
        type Command = String;
        type Reply = String;
        type Query = u64;
        type Answer = ();
        fn apply(&mut self, _: &TypedContext<Self>, command: String) -> String {
            command
        }
        fn query(&self, _: &TypedContext<Self>, _: u64) {}
    }
    let other = TypedClient::<Other>::from(replica.handle());
    assert_eq!(other.execute(&"a command".into()).wait().unwrap_err(), undecodable);
    assert_eq!(other.query(&1, Consistency::Stale).wait().unwrap_err(), undecodable);

    assert_eq!(sum::<1>(&replica).execute(&Command::Add(1)).wait().unwrap(), 1);
}

fn image(machine: &impl AnyStateMachine, version: u32) -> Vec<u8> {
    let mut image = Vec::new();
    machine.methods().checkpoint(version).unwrap().write_to(&mut image).unwrap();
    image
}

/// Before 0.1, only the typed state recorded its active version. The replica therefore believes
/// that such a backup is at version 1, and writing that format again could lose data.
#[test]
fn old_backup_keeps_its_version() {
    let old_image = b"\x02\0\0\0\x02\0\0\0\x0e";
    let mut machine = Typed::new(Sum::<2>(0));
    machine.methods_mut().restore(&mut &old_image[..], 1).unwrap();
    assert_eq!(image(&machine, 1), old_image);

    let context = Context { slot: Slot(1), time_ms: 0, version: 1, reply_bytes_max: 100 };
    let negate = Typed::<Sum<2>>::encode_command(&Command::Negate).unwrap();
    machine.methods_mut().apply(&context, &negate, &mut BytesMut::new());
    assert_eq!(machine.state().0, -7);

    let error = Typed::new(Sum::<1>(0)).methods_mut().restore(&mut &old_image[..], 1).unwrap_err();
    assert!(error.to_string().contains("version 2 is required"), "{error}");
}

#[test]
fn commands_and_checkpoints_have_the_recorded_format() {
    let command = Typed::<Sum<3>>::encode_command(&Command::Add(5)).unwrap();
    let encodings = [command.to_vec(), image(&Typed::new(Sum::<3>(7)), 2)];
    quorate_support::assert_recorded("typed.hex", encodings);
}

#[test]
fn a_command_is_described_by_its_variant_and_never_by_its_contents() {
    let describe = Typed::new(Sum::<1>(0)).default_describer().unwrap();
    assert_eq!(describe(&Typed::<Sum<1>>::encode_command(&Command::Add(1234)).unwrap()), "Add");
    assert_eq!(describe(b"Hunter2"), "");
}
