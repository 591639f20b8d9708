//! The job queue workload. If a pop takes effect but its reply never arrives, the job is lost.
//! `docs/server/queues.md` allows this only for a pop that was sent before its replica noticed a
//! fault. The check therefore allows each worker to lose one job per replica. If that replica later
//! answers any client, it may just have been slow, so the worker is allowed to lose another job
//! there.

use crate::client::{Client, Outcome, Reply};
use crate::counters::PATIENCE;
use crate::world::{Period, World};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

type Excuse = (usize, usize, (usize, u64), u64);

/// The jobs of one list.
pub(crate) struct Queue {
    key: String,
    next_job: Cell<i64>,
    /// Jobs whose push was acknowledged, and those whose push was rejected.
    pushed: RefCell<BTreeSet<i64>>,
    rejected: RefCell<BTreeSet<i64>>,
    received: RefCell<BTreeSet<i64>>,
    /// When a worker last received one.
    received_at: Cell<Duration>,
    /// The workers that may have lost a job. Each entry has the outage, the worker's
    /// [`Client::asked`], and that replica's [`World::results`] when the worker gave up.
    excuses: RefCell<BTreeSet<Excuse>>,
}

impl Queue {
    pub(crate) fn new(key: String) -> Self {
        let [pushed, rejected, received] = Default::default();
        Self {
            key,
            next_job: Cell::new(0),
            pushed,
            rejected,
            received,
            received_at: Cell::default(),
            excuses: RefCell::default(),
        }
    }

    async fn push(&self, client: &mut Client, count: i64) {
        let first = self.next_job.replace(self.next_job.get() + count);
        let jobs: Vec<_> = (first..first + count).map(|job| job.to_string()).collect();
        match client.ask(&format!("LPUSH {} {}", self.key, jobs.join(" "))).await {
            Outcome::Reply(_) => self.pushed.borrow_mut().extend(first..first + count),
            Outcome::Rejected => self.rejected.borrow_mut().extend(first..first + count),
            Outcome::Unknown | Outcome::Lost => {}
        }
    }

    fn receive(&self, world: &World, job: i64) {
        self.received_at.set(world.now());
        if !self.received.borrow_mut().insert(job) {
            world.fail(format!("job {job} of {} was delivered twice", self.key));
        }
    }

    fn excuse(&self, world: &World, worker: usize, client: &Client) {
        // If a replica answers other clients while holding back a pop, it goes on to forward that
        // pop. This can happen just before the worker gives up, so it is another chance to lose a
        // job.
        let results = world.results[client.asked.0].get();
        let outage = world.outages.borrow().len();
        self.excuses.borrow_mut().insert((worker, outage, client.asked, results));
    }

    /// Keeps a backlog, so that every pop finds a job.
    pub(crate) async fn keep_full(&self, world: &Rc<World>) {
        let mut client = Client::new(world, "producer".into(), PATIENCE);
        self.push(&mut client, 100).await;
        while world.think(500).await {
            self.push(&mut client, 10).await;
        }
    }

    /// Pops continuously. Like redis-py, it gives up on a pop after two seconds and retries.
    pub(crate) async fn work_busily(&self, world: &Rc<World>, index: usize) {
        let mut client = Client::new(world, format!("busy worker {index}"), Duration::from_secs(2));
        while world.think(200).await {
            let pop = world.pick(&["BRPOP K 1", "RPOP K"]).replace("K", &self.key);
            match client.ask(&pop).await {
                Outcome::Reply(reply) if let Some(job) = reply.number() => self.receive(world, job),
                Outcome::Reply(_) | Outcome::Rejected => {}
                Outcome::Unknown | Outcome::Lost => self.excuse(world, index, &client),
            }
        }
    }

    /// Pushes jobs only during outages, shortly after they begin and just before they end. This
    /// queue's worker therefore has nothing in flight when an outage begins.
    pub(crate) async fn fill_during_outages(&self, world: &Rc<World>) {
        let mut done = BTreeSet::new();
        while world.think(20).await {
            let Some(outage) = world.outages.borrow().last().cloned() else { continue };
            let times =
                [outage.from + Duration::from_secs(1), outage.until - Duration::from_millis(300)];
            let is_due = times.into_iter().any(|at| at <= world.now() && done.insert(at));
            if is_due && outage.spares_a_majority() {
                let mut client = Client::new(world, "producer for idle workers".into(), PATIENCE);
                client.begin_at(outage.victims[0] + 1);
                self.push(&mut client, 2).await;
            }

            // A job that is pushed a second into the outage must not wait for its end.
            let waits = !self.pushed.borrow().is_subset(&self.received.borrow());
            let is_quiet = self.received_at.get() < outage.from;
            if waits && is_quiet && world.is_overdue(outage.from + Duration::from_secs(1)) {
                world.fail(format!(
                    "the worker for {} did not reach the available majority in time",
                    self.key
                ));
            }
        }
    }

    /// Waits for jobs without any timeout, and takes a second for each.
    pub(crate) async fn work_idly(&self, world: &Rc<World>) {
        let mut client =
            Client::new(world, format!("worker of {}", self.key), Duration::from_secs(3_600));
        loop {
            let outcome = client.ask(&format!("BRPOP {} 0", self.key)).await;
            // A replica whose disk hangs keeps handing out jobs for a while. From the worker's
            // point of view, the fault begins only when that stops.
            let (node, _) = client.asked;
            let has_worked = |outage: &Period| world.results[node] > outage.results[node];
            if matches!(outcome, Outcome::Unknown | Outcome::Lost)
                && world.outages.borrow().last().is_some_and(has_worked)
            {
                self.excuse(world, 0, &client);
            }
            if let Outcome::Reply(reply) = outcome
                && let Some(job) = reply.number()
            {
                self.receive(world, job);
                world.count("jobs of idle workers");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// Accounts for every job once all workers have finished.
    pub(crate) async fn check(&self, world: &Rc<World>) {
        let mut client = Client::new(world, "checker".into(), PATIENCE);
        let left = client.insist(&format!("LRANGE {} 0 -1", self.key)).await;
        for job in left.elements().iter().filter_map(Reply::number) {
            self.receive(world, job);
        }

        let received = self.received.take();
        if let Some(job) = self.rejected.take().intersection(&received).next() {
            world.fail(format!("job {job} of {} exists although its push was rejected", self.key));
        }
        let lost = self.pushed.take().difference(&received).count();
        let allowed = self.excuses.take().len();
        (0..lost).for_each(|_| world.count("jobs lost by pops in flight"));
        if lost > allowed {
            world.fail(format!(
                "{lost} jobs of {} were lost, but pops in flight explain only {allowed}",
                self.key
            ));
        }
    }
}
