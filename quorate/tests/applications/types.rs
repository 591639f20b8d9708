//! Tests releases of a typed state machine whose types have changed (rule V8).

use super::{Site, assert_names};
use quorate::{Client, Consistency, Failure, Typed, TypedClient};

/// Defines a release in module `$name`. `Deposit` is the only command that changes the balance.
macro_rules! release {
    ($name:ident, newest: $newest:literal, state: { $($state:tt)* }, commands: { $($commands:tt)* }
     $(, $new:ident is new)?) => {
        mod $name {
            use quorate::{TypedContext, TypedStateMachine};
            use serde::{Deserialize, Serialize};

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Bank { $($state)* }

            #[derive(Debug, Serialize, Deserialize)]
            pub(super) enum Command { $($commands)* }

            impl TypedStateMachine for Bank {
                type Command = Command;
                type Reply = String;
                type Query = ();
                type Answer = String;

                const VERSIONS: std::ops::RangeInclusive<u32> = 1..=$newest;

                #[allow(irrefutable_let_patterns, reason = "some releases have one command")]
                fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> String {
                    if let Command::Deposit { amount, .. } = command {
                        self.balance += u64::from(amount.to_string().parse::<u32>().unwrap());
                    }
                    self.query(context, ())
                }

                fn query(&self, _: &TypedContext<Self>, (): ()) -> String {
                    self.balance.to_string()
                }

                fn version_of(_command: &Command) -> u32 {
                    1 $(+ u32::from(matches!(_command, Command::$new)))?
                }
            }
        }
    };
}

/// Defines a release that only changes the commands.
macro_rules! commands {
    ($name:ident, $newest:literal, { $($commands:tt)* } $($rest:tt)*) => {
        release!($name, newest: $newest,
            state: { balance: u64, owners: std::collections::HashMap<String, Option<u8>> },
            commands: { $($commands)* } $($rest)*);
    };
}

/// Defines a release that only changes the state.
macro_rules! state {
    ($name:ident, $newest:literal, { $($state:tt)* }) => {
        release!($name, newest: $newest, state: { $($state)* },
            commands: { Deposit { amount: u64, to: u8 }, Audit });
    };
}

commands!(first, 1, { Deposit { amount: u64, to: u8 }, Audit });

commands!(moved, 1, { Deposit { amount: u64, to: u8 }, Audit });
commands!(renamed, 1, { Deposit { amount: u64, #[serde(rename = "to")] account: u8 }, Audit });
commands!(aliased, 1, { Deposit { amount: u64, #[serde(alias = "to")] account: u8 },
    #[serde(alias = "Audit")] Check });
commands!(extended, 2, { Deposit { amount: u64, to: u8 }, Audit, Close }, Close is new);
state!(sorted_map, 1, { balance: u64, owners: std::collections::BTreeMap<String, Option<u8>> });

commands!(gained, 1, { Deposit { amount: u64, to: u8, #[serde(default)] memo: String }, Audit });
commands!(gained_in_2, 2, { Deposit { amount: u64, to: u8, memo: String }, Audit });
commands!(lost, 1, { Deposit { amount: u64 }, Audit });
commands!(reordered, 1, { Deposit { to: u8, amount: u64 }, Audit });
commands!(retyped, 1, { Deposit { amount: i64, to: u8 }, Audit });
commands!(lost_variant, 1, { Deposit { amount: u64, to: u8 } });
commands!(lost_variant_in_2, 2, { Deposit { amount: u64, to: u8 } });
commands!(reordered_variants, 1, { Audit, Deposit { amount: u64, to: u8 } });
commands!(no_version, 1, { Deposit { amount: u64, to: u8 }, Audit, Close });
commands!(no_version_of, 2, { Deposit { amount: u64, to: u8 }, Audit, Close });
state!(lost_in_state, 1, { balance: u64 });
state!(reordered_state, 1, { owners: std::collections::HashMap<String, Option<u8>>, balance: u64 });
state!(retyped_deeply, 1, { balance: u64, owners: std::collections::HashMap<String, Option<i8>> });
state!(not_converted, 2, { balance: u64, owners: Vec<String> });

/// A directory with a deposit in its checkpoint, and another one in its log.
fn site() -> Site {
    let site = Site::new();
    let replica = site.start(Typed::new(first::Bank::default()));
    let bank = TypedClient::<first::Bank>::from(replica.handle());
    let deposit = || bank.execute(&first::Command::Deposit { amount: 500, to: 1 }).wait().unwrap();
    deposit();
    replica.handle().checkpoint().wait().unwrap();
    deposit();
    site.crash(replica);
    site
}

macro_rules! balance {
    ($site:expr, $release:ident) => {{
        let replica = $site.start(Typed::new($release::Bank::default()));
        let bank = TypedClient::<$release::Bank>::from(replica.handle());
        bank.query(&(), Consistency::Linearizable).wait().unwrap()
    }};
}

// Rule V8.
#[test]
fn careless_changes_are_refused() {
    let site = site();
    macro_rules! assert_refused {
        ($($release:ident: $change:literal,)*) => {$(
            let text = site.refusal(Typed::new($release::Bank::default()));
            assert_names(&text, &["`Bank`", $change, "raise the version"]);
        )*};
    }
    assert_refused! {
        gained: "gained the field `memo`",
        gained_in_2: "gained the field `memo`",
        lost: "lost the field `to`",
        reordered: "`to` before `amount`",
        retyped: "from u64 to i64",
        lost_variant: "`Command` has lost the variant `Audit`",
        reordered_variants: "`Audit` before `Deposit`",
        no_version: "`Close` without a new version",
        no_version_of: "`version_of` returns 1",
        lost_in_state: "`Bank` has lost the field `owners`",
        reordered_state: "`owners` before `balance`",
        retyped_deeply: "from u8 to i8",
        not_converted: "`from_checkpoint`",
    }
    assert_eq!(balance!(site, first), "1000");
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
enum Plan {
    Free,
    Paid,
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
enum ShiftedPlan {
    #[serde(skip)]
    #[expect(dead_code, reason = "only its place matters")]
    Trial,
    Free,
    Paid,
}

state!(planned, 1, { balance: u64, plans: Vec<super::Plan> });
state!(shifted, 1, { balance: u64, plans: Vec<super::ShiftedPlan> });

#[test]
fn skipped_variant_in_the_state_is_refused() {
    let site = Site::new();
    assert_eq!(balance!(site, planned), "0");
    assert_names(&site.refusal(Typed::new(shifted::Bank::default())), &["`Free`", "serde(skip)"]);
}

state!(listed, 1, { balance: u64, sums: Vec<u64>, blob: Vec<u8> });
state!(queued, 1, { balance: u64, sums: std::collections::VecDeque<u64>, blob: std::ffi::CString });
state!(deduplicated, 1, { balance: u64, sums: std::collections::BTreeSet<u64>, blob: Vec<u8> });

/// Without commands in the log, a new version may otherwise change their type in any way.
#[test]
fn new_variant_always_needs_its_version() {
    let site = Site::new();
    assert_eq!(balance!(site, first), "0");
    let text = site.refusal(Typed::new(no_version_of::Bank::default()));
    assert_names(&text, &["`version_of` returns 1"]);
    assert_eq!(balance!(site, lost_variant_in_2), "0");
}

#[test]
fn list_cannot_become_a_set() {
    let site = Site::new();
    assert_eq!(balance!(site, listed), "0");
    let text = site.refusal(Typed::new(deduplicated::Bank::default()));
    assert_names(&text, &["`sums` of `Bank`", "from a list to a set", "`from_checkpoint`"]);
    assert_eq!(balance!(site, queued), "0");
}

#[test]
fn harmless_changes_start_and_can_be_rolled_back() {
    let site = site();
    assert_eq!(balance!(site, moved), "1000");
    assert_eq!(balance!(site, renamed), "1000");
    assert_eq!(balance!(site, aliased), "1000");
    assert_eq!(balance!(site, sorted_map), "1000");
    assert_eq!(balance!(site, extended), "1000");
    assert_eq!(balance!(site, first), "1000");
}

#[test]
fn garbage_in_the_log_stops_no_replay() {
    let site = site();
    let replica = site.start(Typed::new(first::Bank::default()));
    for garbage in [&b""[..], b"\0\x02", b"\0\0\x01", b"\x01quorate activate\x02", &[0xff; 99]] {
        replica.handle().propose(garbage).wait().unwrap();
    }
    drop(replica);

    // In this release the second one decodes, as a command that was not active yet.
    assert_eq!(balance!(site, extended), "1000");
    assert_eq!(balance!(site, first), "1000");
}

#[test]
fn client_with_other_commands_sends_nothing() {
    let site = site();
    let replica = site.start(Typed::new(first::Bank::default()));
    let client = Client::connect([replica.clients_address().unwrap().to_string()]).unwrap();

    // The first requests precede the handshake, and the others follow it.
    let careless = TypedClient::<reordered::Bank>::from(client.clone());
    for _ in 0..2 {
        let command = careless.execute(&reordered::Command::Deposit { to: 7, amount: 1 });
        let query = careless.query(&(), Consistency::Stale);
        for failure in [command.wait().unwrap_err(), query.wait().unwrap_err()] {
            assert!(matches!(failure, Failure::Rejected(_)), "{failure}");
            assert_names(&failure.to_string(), &["`Bank`", "before"]);
        }
    }

    let newer = TypedClient::<extended::Bank>::from(client);
    let deposit = newer.execute(&extended::Command::Deposit { amount: 1, to: 7 });
    assert_eq!(deposit.wait().unwrap(), "1001");
}
