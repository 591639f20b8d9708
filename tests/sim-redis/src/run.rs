//! Drives one run: a quiet start, two outages that are each followed by a quiet period, and the
//! final checks.

use crate::counters::{Counters, write_sequence};
use crate::failover::write_impatiently;
use crate::messages::{News, await_results, leave_behind_a_backlog};
use crate::queues::Queue;
use crate::server::{self, Parts, Server};
use crate::world::{Period, World};
use quorate_simulator::{Cluster, Outage};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

/// The replicas and the async tasks alternately advance by this much.
const TICK: Duration = Duration::from_millis(4);
/// Time for the bootstrap, before the first client.
const START: Duration = Duration::from_secs(3);
/// Time before the first outage, and after each.
const CALM: Duration = Duration::from_secs(6);
/// If a run takes longer than this, some client is waiting forever.
const DURATION_MAX: Duration = Duration::from_secs(120);
/// A few bytes more than the front end keeps for itself: see `LARGE_SCRIPT`.
const COMMAND_BYTES_MAX: usize = 68 << 10;

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    pub(crate) hash: u64,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without I/O always starts");
    LocalSet::new().block_on(&runtime, async {
        let world = Rc::new(World::new(seed, is_traced));
        let new_parts = Rc::<RefCell<[Option<Parts>; Cluster::REPLICAS]>>::default();
        let parts = Rc::clone(&new_parts);
        let machines = Box::new(move |node: usize| {
            let (machine, made) = server::machine();
            parts.borrow_mut()[node] = Some(made);
            machine
        });
        let cluster = RefCell::new(Cluster::new(seed, COMMAND_BYTES_MAX, machines));

        tokio::select! {
            biased;
            () = drive(&world, &cluster, &new_parts) => {}
            () = play(&world, &cluster) => {}
        }
        let hash = world.hasher.borrow().finish() ^ cluster.borrow().hash();
        Outcome { violation: world.violation.take(), hash, counts: world.counts.take() }
    })
}

/// Runs the replicas until there is a violation, starting and stopping the servers along with them.
async fn drive(
    world: &World,
    cluster: &RefCell<Cluster>,
    parts: &RefCell<[Option<Parts>; Cluster::REPLICAS]>,
) {
    while world.violation.borrow().is_none() {
        sleep(TICK).await;
        let mut cluster = cluster.borrow_mut();
        if let Err(violation) = cluster.run_until(world.now()) {
            world.fail(violation);
        }
        if world.now() > DURATION_MAX {
            world.fail("the run did not finish in time, so a client is probably stuck".into());
        }

        for (node, server) in world.servers.borrow_mut().iter_mut().enumerate() {
            if server.as_mut().is_some_and(Server::has_panicked) {
                world.fail(format!("a task of replica {} panicked", node + 1));
            }
            let process = cluster.process(node);
            if server.as_ref().map(|it| it.process) != process.map(|(number, _)| number) {
                let parts = process.zip(parts.borrow_mut()[node].take());
                *server = parts
                    .map(|((number, handle), parts)| Server::start(number, handle.clone(), parts));
            }
        }
    }
}

/// Runs the clients through the outages, and then the checks.
async fn play(world: &Rc<World>, cluster: &RefCell<Cluster>) {
    sleep(START).await;
    let counters = Rc::new(Counters::default());
    let news = Rc::new(News::default());
    let busy = Rc::new(Queue::new("busy".into()));
    let idle = [0, 1, 2].map(|index| Rc::new(Queue::new(format!("idle:{index}"))));

    let mut clients = JoinSet::new();
    let mut endless = JoinSet::new();
    for (index, queue) in idle.iter().enumerate() {
        spawn(&mut clients, world, &counters, async move |it, world| it.work(world, index).await);
        spawn(&mut clients, world, &busy, async move |it, world| {
            it.work_busily(world, index).await
        });
        spawn(&mut clients, world, &news, async move |it, world| it.subscribe(world, index).await);
        spawn(&mut clients, world, world, async move |_, world| write_sequence(world, index).await);
        spawn(&mut clients, world, queue, Queue::fill_during_outages);
        spawn(&mut endless, world, queue, Queue::work_idly);
        if world.has_absences {
            spawn(&mut clients, world, world, async move |_, world| {
                write_impatiently(world, index).await
            });
        }
    }
    spawn(&mut clients, world, &busy, Queue::keep_full);
    spawn(&mut clients, world, &news, News::publish);
    spawn(&mut clients, world, world, async |_, world| await_results(world).await);
    if world.below(3) == 0 {
        spawn(&mut clients, world, world, async |_, world| {
            leave_behind_a_backlog(world).await;
        });
    }

    sleep(CALM / 3).await;
    for _ in 0..2 {
        let duration = begin_outage(world, &mut cluster.borrow_mut());
        sleep(duration + CALM).await;
    }
    world.is_active.set(false);
    clients.join_all().await;

    counters.check(world);
    for queue in idle.iter().chain([&busy]) {
        queue.check(world).await;
    }
}

/// Starts a client that works on `subject`.
fn spawn<T: 'static>(
    tasks: &mut JoinSet<()>,
    world: &Rc<World>,
    subject: &Rc<T>,
    work: impl AsyncFnOnce(&T, &Rc<World>) + 'static,
) {
    let world = Rc::clone(world);
    let subject = Rc::clone(subject);
    tasks.spawn_local(async move { work(&subject, &world).await });
}

/// Begins an outage of the leader, of a follower, or of two replicas. Returns its duration.
fn begin_outage(world: &World, cluster: &mut Cluster) -> Duration {
    use Outage::{Crash, CutOff, Deaf, HungDisk, Mute, Pause};
    let hits_clients = world.has_absences && world.below(2) == 0;
    let (outage, duration_ms) = if hits_clients {
        // The server cannot send these clients away, so this must end before they are overdue.
        (world.pick(&[Pause, CutOff]), world.pick(&[1_500, 2_800, 4_500]))
    } else {
        // Durations around the time that a replica takes to declare itself unavailable, and well
        // beyond it.
        (
            world.pick(&[Crash, CutOff, CutOff, Mute, Deaf, HungDisk, HungDisk]),
            world.pick(&[1_500, 2_800, 4_500, 7_000, 13_000, 13_000]),
        )
    };
    let duration = Duration::from_millis(duration_ms);
    let leader = cluster.leader().unwrap_or(0);
    let mut offsets: &[usize] = world.pick(&[&[0][..], &[0], &[1], &[1, 2], &[0, 1]]);
    if hits_clients && outage == CutOff {
        // Without a majority, a replica takes its silent clients for patient ones (rule S18).
        offsets = &offsets[..1];
    }
    let victims: Vec<_> = offsets.iter().map(|it| (leader + it) % Cluster::REPLICAS).collect();

    world.log(&format!(
        "{outage:?} of {victims:?}, counted from 0, for {duration:?}; {leader} leads; \
         clients are hit: {hits_clients}"
    ));
    for node in &victims {
        cluster.inject(outage, *node, duration);
        match &world.servers.borrow()[*node] {
            Some(server) if outage == Pause => server.pause.schedule(Duration::ZERO..duration),
            Some(server) if hits_clients => {
                // If the clients are hit a little later, their last requests are stranded there.
                let period = Duration::from_millis(world.pick(&[0, 100, 100]))..duration;
                server.cut_off(period, || Duration::from_millis(world.below(3_000) as u64));
            }
            _ => {}
        }
    }
    let from = world.now();
    let results = world.results.clone();
    world.outages.borrow_mut().push(Period { from, until: from + duration, victims, results });
    duration
}
