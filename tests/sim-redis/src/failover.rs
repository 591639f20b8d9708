//! The workload of clients that time out, fail over and write again. A write that they have given
//! up on must never take effect after a later one (rule S18).

use crate::client::{Client, Outcome, Reply};
use crate::world::World;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// How long a client library waits before it retries.
const BACKOFF: Duration = Duration::from_millis(50);

/// Appends increasing numbers to its own list, through the replica `home` whenever that works.
pub(crate) async fn write_impatiently(world: &Rc<World>, home: usize) {
    // The socket timeouts that `docs/server/queues.md` recommends for go-redis and redis-py.
    let patience = Duration::from_secs(world.pick(&[1, 2]));
    let mut client = Client::new(world, format!("impatient writer {home}"), patience);
    client.begin_at(home);
    let key = format!("impatient:{home}");
    let mut abandoned = BTreeSet::new();
    let mut outages = 0;

    for number in 0.. {
        if !world.think(30).await {
            break;
        }
        let sent_at = world.now();
        let outcome = client.ask(&format!("RPUSH {key} {number}")).await;
        if outcome == Outcome::Lost && world.now() >= sent_at + patience {
            abandoned.insert(number);
            world.count("writes that were abandoned for another replica");
            client.begin_at(client.asked.0 + 1);
            sleep(BACKOFF).await;
        }

        // Return in time for the next outage.
        if world.outages.borrow().get(outages).is_some_and(|it| world.now() > it.until + patience) {
            outages += 1;
            client.move_on();
            client.begin_at(home);
        }
    }

    let list = client.insist(&format!("LRANGE {key} 0 -1")).await;
    let mut newest = 0;
    for number in list.elements().iter().filter_map(Reply::number) {
        if number < newest && abandoned.contains(&number) {
            world.fail(format!("S18: abandoned write {number} of {key} came after write {newest}"));
        }
        newest = newest.max(number);
    }
}
