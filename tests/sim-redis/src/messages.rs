//! The pub/sub workload. As long as its connection stays open, a subscriber must not miss a message
//! or receive one that was published before it subscribed. If the server cannot ensure that, it
//! must close the connection.

use crate::client::{Client, Link, Outcome, Reply};
use crate::counters::PATIENCE;
use crate::world::World;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A channel with rising numbers.
#[derive(Default)]
pub(crate) struct News {
    /// The next number to publish.
    next: Cell<i64>,
    /// The acknowledged numbers, with the times of their acknowledgements.
    published: RefCell<BTreeMap<i64, Duration>>,
}

impl News {
    pub(crate) async fn publish(&self, world: &Rc<World>) {
        let mut client = Client::new(world, "publisher".into(), PATIENCE);
        while world.think(100).await {
            let number = self.next.replace(self.next.get() + 1);
            if let Outcome::Reply(_) = client.ask(&format!("PUBLISH news {number}")).await {
                self.published.borrow_mut().insert(number, world.now());
            }
        }
    }

    pub(crate) async fn subscribe(&self, world: &Rc<World>, index: usize) {
        let mut client = Client::new(world, format!("subscriber {index}"), PATIENCE);
        while world.think(100).await {
            let mut link = client.connect().await;
            if self.listen(world, &mut link).await.is_none() {
                world.count("subscribers that were disconnected");
                world.on_failure(link.node, "it disconnected a subscriber");
            }
        }
    }

    /// Runs one subscription until its unsubscribe is confirmed. Returns `None` if the connection
    /// closes first.
    async fn listen(&self, world: &World, link: &mut Link) -> Option<()> {
        let old = self.published.borrow().keys().next_back().copied();
        let confirmation = link.ask("SUBSCRIBE news").await?;
        if !confirmation.begins_with("subscribe") {
            world.fail(format!("unexpected reply to SUBSCRIBE: {confirmation:?}"));
        }

        // The first number that this subscriber must receive, and when it was acknowledged.
        let mut due = self.next.get();
        let owed = |due| self.published.borrow().range(due..).next().map(|(it, at)| (*it, *at));
        let until = world.now() + Duration::from_millis(world.pick(&[300, 3_000, 30_000]));
        // Some subscribers leave during the next outage. When the replica recovers, it has their
        // last messages and the confirmation ready at the same time.
        let outages = (world.below(2) == 0).then(|| world.outages.borrow().len());
        let is_in_outage = || {
            let began = outages.and_then(|count| Some(world.outages.borrow().get(count)?.from));
            began.is_some_and(|at| world.now() >= at + Duration::from_secs(1))
        };
        // The last number that was acknowledged before it asked to leave.
        let mut last = None;
        loop {
            if last.is_none() && (world.now() >= until || is_in_outage() || !world.is_active.get())
            {
                last = Some(self.published.borrow().keys().next_back().copied().unwrap_or(-1));
                link.send("UNSUBSCRIBE news").await?;
            }
            if owed(due).is_some_and(|(_, at)| world.is_overdue(at)) {
                world.fail(
                    "a subscriber stopped receiving messages but was not disconnected".into(),
                );
            }
            let Ok(reply) = timeout(Duration::from_millis(200), link.receive()).await else {
                continue;
            };

            let reply = reply?;
            let is_message = reply.begins_with("message");
            let end = if is_message { reply.number()? } else { last.unwrap_or(i64::MAX - 1) + 1 };
            if let Some((missed, _)) = owed(due).filter(|(number, _)| *number < end) {
                world.fail(format!(
                    "a subscriber missed message {missed} before receiving {reply:?}"
                ));
            }
            if !is_message {
                return Some(());
            }
            // A message without an acknowledgement may take effect late.
            if self.published.borrow().contains_key(&end) {
                world.count("messages");
                if Some(end) <= old {
                    world.fail(format!(
                        "a subscriber received message {end}, which was published before it \
                         subscribed"
                    ));
                }
            }
            due = due.max(end + 1);
        }
    }
}

/// Waits for results as Celery does: it sends `SUBSCRIBE`, does not wait for the confirmation, and
/// reads the key of the result over another connection. If that is absent, the message must come.
pub(crate) async fn await_results(world: &Rc<World>) {
    let mut waiter = Client::new(world, "waiter".into(), PATIENCE);
    let mut worker = Client::new(world, "worker with a result".into(), PATIENCE);
    let mut task = 0;
    while world.think(500).await {
        task += 1;
        let mut reader = waiter.connect().await;
        let Some(mut subscriber) = Link::open(world, reader.node) else { continue };
        let subscribed = subscriber.send(&format!("SUBSCRIBE result:{task}")).await;
        if subscribed.and(reader.ask(&format!("GET result:{task}")).await) != Some(Reply::Nil) {
            continue;
        }
        let Outcome::Reply(_) = worker.ask(&format!("PUBLISH result:{task} done")).await else {
            continue;
        };

        let since = world.now();
        loop {
            match timeout(Duration::from_secs(1), subscriber.receive()).await {
                Ok(Some(reply)) if reply.begins_with("message") => break world.count("results"),
                Ok(None) => break,
                Err(_) if world.is_overdue(since) => {
                    return world.fail(format!("the message announcing result {task} was lost"));
                }
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }
}

/// A slow reader unsubscribes while it has a backlog, which the server sends in several parts. The
/// confirmation is ready long before the last part, but must still come after it.
pub(crate) async fn leave_behind_a_backlog(world: &Rc<World>) -> Option<()> {
    const MESSAGES: usize = 80;
    let mut publisher = Client::new(world, "publisher of a backlog".into(), PATIENCE);
    let mut link = Client::new(world, "slow subscriber".into(), PATIENCE).connect().await;
    link.ask("SUBSCRIBE backlog").await?;
    let publish = format!("PUBLISH backlog {}", "m".repeat(3_000));
    let mut owed = 0;
    for _ in 0..MESSAGES {
        owed += usize::from(matches!(publisher.ask(&publish).await, Outcome::Reply(_)));
    }

    link.send("UNSUBSCRIBE backlog").await?;
    while link.receive().await?.begins_with("message") {
        owed = owed.saturating_sub(1);
        sleep(Duration::from_millis(10)).await;
    }
    if owed > 0 {
        world.fail(format!("UNSUBSCRIBE was confirmed before {owed} earlier messages"));
    }
    world.count("backlogs");
    Some(())
}
