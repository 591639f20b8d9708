//! Tests clients, subscribers and logs across releases whose messages have changed (rule V8).

use super::{Site, assert_names};
use quorate::replay::{Replay, Target};
use quorate::{Client, Consistency, Position, Reason, Replica, Slot, Typed, TypedClient};
use std::time::Duration;

/// Defines a release in module `$name`. Every command adds to the balance.
macro_rules! release {
    ($name:ident, $versions:expr, $command:ty, { $($receipt:tt)* }, { $($query:tt)* }) => {
        mod $name {
            use quorate::{TypedContext, TypedStateMachine};
            use serde::{Deserialize, Serialize};

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Bank(u64);

            #[derive(Debug, Default, Serialize, Deserialize)]
            pub(super) struct Receipt { $($receipt)* }

            #[derive(Serialize, Deserialize)]
            pub(super) enum Query { $($query)* }

            impl TypedStateMachine for Bank {
                type Command = $command;
                type Reply = Receipt;
                type Query = Query;
                type Answer = u64;

                const VERSIONS: std::ops::RangeInclusive<u32> = $versions;

                fn apply(&mut self, context: &TypedContext<Self>, amount: $command) -> Receipt {
                    self.0 += amount.to_string().parse::<u64>().unwrap();
                    let receipt = Receipt { balance: self.0, ..Receipt::default() };
                    context.emit("receipts", &receipt);
                    context.emit("notes", "paid");
                    receipt
                }

                fn query(&self, _: &TypedContext<Self>, query: Query) -> u64 {
                    if matches!(query, Query::Balance) { self.0 } else { 0 }
                }
            }
        }
    };
}

release!(first, 1..=1, u64, { pub(super) balance: u64, fee: u64 }, { Balance, Limit });
release!(more_queries, 1..=1, u64, { pub(super) balance: u64, #[serde(alias = "fee")] cost: u64 },
    { Balance, Limit, Rate });
release!(other_queries, 1..=1, u64, { pub(super) balance: u64, fee: u64 }, { Limit, Balance });
release!(careless_reply, 1..=1, u64, { fee: u64, pub(super) balance: u64 }, { Balance, Limit });
release!(other_reply, 1..=2, u64, { fee: u64, pub(super) balance: u64 }, { Balance, Limit });
release!(careless_command, 1..=1, i64, { pub(super) balance: u64, fee: u64 }, { Balance, Limit });
release!(other_command, 1..=2, i64, { pub(super) balance: u64, fee: u64 }, { Balance, Limit });

/// A directory whose checkpoint covers a deposit of 1000.
fn site() -> Site {
    let site = Site::new();
    let replica = site.start(Typed::new(first::Bank::default()));
    TypedClient::<first::Bank>::from(replica.handle()).execute(&1000).wait().unwrap();
    replica.handle().checkpoint().wait().unwrap();
    site
}

fn old_client(replica: &Replica) -> TypedClient<first::Bank> {
    Client::connect([replica.clients_address().unwrap().to_string()]).unwrap().into()
}

fn balance(client: &TypedClient<first::Bank>) -> Result<u64, quorate::Failure> {
    client.query(&first::Query::Balance, Consistency::Linearizable).wait()
}

#[test]
fn old_client_reads_compatible_types() {
    let site = site();
    let replica = site.start(Typed::new(more_queries::Bank::default()));
    let client = old_client(&replica);
    assert_eq!(client.execute(&1).wait().unwrap().balance, 1001);
    assert_eq!(balance(&client), Ok(1001));
    let mut receipts = client.subscribe_to::<more_queries::Receipt>("receipts", Position::START);
    assert_eq!([(); 2].map(|()| receipts.wait().unwrap().payload.balance), [1000, 1001]);
    let mut notes = client.subscribe_to::<String>("notes", Position::START);
    assert_eq!(notes.wait().unwrap().payload, "paid");
}

#[test]
fn changed_query_fails_only_queries() {
    let site = site();
    let replica = site.start(Typed::new(other_queries::Bank::default()));
    let client = old_client(&replica);
    assert_names(&balance(&client).unwrap_err().to_string(), &["`Query`", "before"]);
    assert_eq!(client.execute(&1).wait().unwrap().balance, 1001);
}

#[test]
fn changed_reply_fails_commands() {
    let site = site();
    let refusal = site.refusal(Typed::new(careless_reply::Bank::default()));
    assert_names(&refusal, &["`Receipt`", "`fee` before `balance`", "raise the version to 2"]);

    let replica = site.start(Typed::new(other_reply::Bank::default()));
    let client = old_client(&replica);
    assert_names(&client.execute(&1).wait().unwrap_err().to_string(), &["`Receipt`", "before"]);
    assert_eq!(balance(&client), Ok(1000));
}

#[test]
fn retained_event_keeps_its_type() {
    let site = site();
    let replica = site.start(Typed::new(other_reply::Bank::default()));
    let client = TypedClient::<other_reply::Bank>::from(replica.handle());
    let mut feed = client.subscribe_to::<other_reply::Receipt>("receipts", Position::START);
    for _ in 0..2 {
        let text = feed.wait().unwrap_err().to_string();
        assert_names(&text, &["`Receipt` reads `fee` where `balance` is written"]);
    }
    let mut feed = client.subscribe_to::<first::Receipt>("receipts", feed.position());
    assert_eq!(feed.wait().unwrap().payload.balance, 1000);
}

/// A session survives a restart, and would otherwise be checked only when it is opened.
#[test]
fn session_sends_nothing_to_other_types() {
    let site = site();
    let address = quorate_rig::loopback_addresses(1).remove(0);
    let builder = || site.builder().clients(&address);
    let replica = builder().start(Typed::new(first::Bank::default())).unwrap();
    let session =
        old_client(&replica).open_session("till", Duration::from_secs(60)).wait().unwrap();
    replica.handle().checkpoint().wait().unwrap();
    drop(replica);

    let waiting = session.execute(&100);
    let replica = builder().start(Typed::new(other_command::Bank::default())).unwrap();
    for failure in [waiting.wait().unwrap_err(), session.execute(&100).wait().unwrap_err()] {
        assert_names(&failure.to_string(), &["from u64 to i64"]);
    }
    let client = TypedClient::<other_command::Bank>::from(replica.handle());
    assert_eq!(client.execute(&0).wait().unwrap().balance, 1000);
}

#[test]
fn new_version_may_replace_the_commands() {
    let site = site();
    let refusal = site.refusal(Typed::new(careless_command::Bank::default()));
    assert_names(&refusal, &["from u64 to i64", "stop all replicas cleanly"]);

    let replica = site.start(Typed::new(other_command::Bank::default()));
    let client = TypedClient::<other_command::Bank>::from(replica.handle());
    assert_eq!(client.execute(&5).wait().unwrap().balance, 1005);
    // Neither a peer nor a reader gets the commands of the previous type.
    let old_log = replica.handle().read_log(Slot(1)).wait().unwrap_err();
    assert!(matches!(old_log, quorate::Failure::Rejected(Reason::Trimmed { .. })), "{old_log}");
    site.crash(replica);
    assert!(
        Replay::open(
            site.path(),
            Typed::new(other_command::Bank::default()),
            Target::Slot(Slot(1))
        )
        .is_err()
    );

    // A rollback has the same condition.
    assert_names(&site.refusal(Typed::new(first::Bank::default())), &["log has commands"]);
    let replica = site.start(Typed::new(other_command::Bank::default()));
    replica.ready().wait().unwrap();
    replica.handle().checkpoint().wait().unwrap();
    drop(replica);
    assert_eq!(balance(&old_client(&site.start(Typed::new(first::Bank::default())))), Ok(1005));
}

#[test]
fn backup_ties_no_message_type() {
    let (original, mut backup) = (site(), Vec::new());
    let replica = original.start(Typed::new(first::Bank::default()));
    replica.ready().wait().unwrap();
    replica.handle().backup(&mut backup).unwrap();
    quorate::backup::load(&backup[..], &mut Typed::new(careless_reply::Bank::default())).unwrap();

    let site = Site::new();
    site.builder().restore(&backup[..]).unwrap();
    let replica = site.start(Typed::new(careless_command::Bank::default()));
    let client = TypedClient::<careless_command::Bank>::from(replica.handle());
    assert_eq!(client.execute(&5).wait().unwrap().balance, 1005);
}
