//! Calls the safe interface in random order, including with invalid arguments and objects from
//! other devices.
//!
//! Errors and panics are fine. The test fails if the process gets a signal, if a byte changes in
//! memory that no request should be able to reach, or if AddressSanitizer reports anything
//! (`.ci/run sanitizer` runs it under ASan). Set `SEEDS=FIRST..END` to choose the runs.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use fastrand::Rng;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::shm;
use quorate_ffi::verbs::*;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock};

const CALLS: usize = 400;
const DEPTHS: QueueDepths = QueueDepths { sends: 16, receives: 4, pieces: 4, inline_bytes: 256 };
const ACCESS: [Access; 4] =
    [Access::Source, Access::Sink, Access::RemoteWrite, Access::RemoteReadWrite];

/// Objects that two threads take, use and return, or drop.
struct Pool<T>(Mutex<Vec<T>>);

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Pool<T> {
    fn put(&self, object: T) {
        self.0.lock().unwrap().push(object);
    }

    /// Prefers recent objects, which are more likely to fit together.
    fn take(&self, random: &mut Rng) -> Option<T> {
        let mut all = self.0.lock().unwrap();
        let index = all.len().checked_sub(1 + random.usize(..4).min(random.usize(..8)))?;
        Some(all.remove(index))
    }

    fn with<R>(&self, random: &mut Rng, call: impl FnOnce(&mut T, &mut Rng) -> R) -> Option<R> {
        let mut object = self.take(random)?;
        let returned = call(&mut object, random);
        self.put(object);
        Some(returned)
    }
}

#[derive(Default)]
struct Objects {
    devices: Pool<Device>,
    domains: Pool<ProtectionDomain>,
    channels: Pool<CompletionChannel>,
    queues: Pool<CompletionQueue>,
    pairs: Pool<QueuePair>,
    memories: Pool<Arc<SharedMemory>>,
    regions: Pool<MemoryRegion>,
    /// These outlast their regions.
    sources: Pool<Source>,
    remotes: Pool<Remote>,
    connections: Pool<Connection>,
    /// Counts successful completions. If there are only a few, the run has not tested much.
    successes: Mutex<usize>,
}

/// A process can have only one table. We don't need its file once it is mapped.
fn library() -> Library {
    static LIBRARY: OnceLock<Library> = OnceLock::new();
    let open = || shm::library(&tempfile::tempdir().unwrap().path().join("table")).unwrap();
    LIBRARY.get_or_init(open).clone()
}

fn connect(pairs: [NewQueuePair; 2]) -> Option<[(QueuePair, Connection); 2]> {
    library().connect_pairs([127, 0, 0, 1].into(), pairs, ConnectOptions::default()).ok()
}

impl Objects {
    fn call(&self, library: &Library, random: &mut Rng) -> Option<()> {
        match random.usize(..27) {
            0 => self.open(library, random),
            1 => self.channels.put(self.devices.with(random, |it, _| it.channel())?.ok()?),
            2 => {
                let channel = self.channels.with(random, |it, _| it.clone());
                let create = |it: &mut Device, random: &mut Rng| {
                    it.completion_queue(random.u32(..64), channel.as_ref())
                };
                self.queues.put(self.devices.with(random, create)?.ok()?);
            }
            3 | 4 => self.connect(random)?,
            5 => self
                .memories
                .put(SharedMemory::new(4096 * random.usize(..3) + random.usize(..2)).ok()?),
            6 | 7 => self.register(random)?,
            8 => self.drop_one(random),
            9 => self.regions.take(random)?.deregister().ok()?,
            10 => {
                self.pairs.with(random, |it, random| random.bool().then(|| it.fail())).map(drop)?
            }
            11 => self.pairs.with(random, |it, random| it.post_receive(random.u64(..)))?.ok()?,
            18 => {
                let post = |pair: &mut QueuePair, random: &mut Rng| {
                    self.regions
                        .with(random, |it, random| pair.post_receive_into(1, sink(it, random)))
                };
                self.pairs.with(random, post)??.ok()?;
            }
            19 | 20 => self.add_fitting_objects(random)?,
            12 => self.queues.with(random, |it, _| it.arm(Notify::All))?.ok()?,
            13 => self.channels.with(random, |it, _| it.drain()).map(drop)?,
            14 => self.memories.with(random, |memory, random| {
                let mut bytes = vec![7; random.usize(..300)];
                memory.copy_in(random.usize(..9000), &bytes);
                memory.copy_out(random.usize(..9000), &mut bytes);
                memory.store(random.usize(..1100) * 8, memory.load(random.usize(..9000)));
            })?,
            15..=17 => {
                let mut completions = Vec::new();
                self.queues.with(random, |it, _| it.poll(&mut completions))?.ok()?;
                let successes = completions.iter().filter(|it| it.status == Status::SUCCESS);
                *self.successes.lock().unwrap() += successes.count();
            }
            _ => self.pairs.with(random, |pair, random| self.post(pair, random))?,
        }
        Some(())
    }

    fn open(&self, library: &Library, random: &mut Rng) {
        if self.devices.0.lock().unwrap().is_empty() || random.usize(..4) == 0 {
            let device = library.open("shm0").unwrap();
            self.domains.put(device.protection_domain().unwrap());
            self.queues.put(device.completion_queue(256, None).unwrap());
            self.devices.put(device);
        }
    }

    fn connect(&self, random: &mut Rng) -> Option<()> {
        let mut create = || {
            let domain = self.domains.with(random, |it, _| it.clone())?;
            self.queues.with(random, |it, _| domain.queue_pair(it, DEPTHS))?.ok()
        };
        for (pair, connection) in connect([create()?, create()?])? {
            self.pairs.put(pair);
            self.connections.put(connection);
        }
        Some(())
    }

    /// Adds a set of objects that work together, which later calls will prefer. Objects picked at
    /// random rarely match, so without these, no request would succeed.
    fn add_fitting_objects(&self, random: &mut Rng) -> Option<()> {
        let device = library().open("shm0").ok()?;
        let domain = device.protection_domain().ok()?;
        let queue = device.completion_queue(256, None).ok()?;
        let create = || domain.queue_pair(&queue, DEPTHS).ok();
        let ends = connect([create()?, create()?])?;
        let memory = SharedMemory::new(4096).ok()?;
        let region = domain.register(&memory, Access::RemoteReadWrite).ok()?;

        for _ in 0..4 {
            let address = memory.address() + random.u64(..3900);
            self.remotes.put(Remote { address, key: region.remote_key() });
            self.sources.put(region.source(random.usize(..3900), random.usize(..100)));
        }
        for (pair, connection) in ends {
            self.pairs.put(pair);
            self.connections.put(connection);
        }
        self.regions.put(region);
        self.queues.put(queue);
        Some(())
    }

    fn register(&self, random: &mut Rng) -> Option<()> {
        let memory = self.memories.with(random, |it, _| Arc::clone(it))?;
        let access = ACCESS[random.usize(..4)];
        let region = self.domains.with(random, |it, _| it.register(&memory, access))?.ok()?;
        let address = memory.address() + random.u64(..4200);
        self.remotes.put(Remote { address, key: region.remote_key() });
        let length_max = if random.bool() { 200 } else { 34 };
        self.sources.put(region.source(random.usize(..4000), random.usize(..length_max)));
        self.regions.put(region);
        Some(())
    }

    fn drop_one(&self, random: &mut Rng) {
        match random.usize(..9) {
            7 => drop(self.connections.take(random)),
            8 => self.connections.with(random, |it, _| it.next_event()).map_or((), drop),
            0 => drop(self.devices.take(random)),
            1 => drop(self.domains.take(random)),
            2 => drop(self.channels.take(random)),
            3 => drop(self.queues.take(random)),
            4 => drop(self.pairs.take(random).map(QueuePair::destroy)),
            5 => drop(self.memories.take(random)),
            _ => drop((self.regions.take(random), self.memories.take(random))),
        }
    }

    fn post(&self, pair: &mut QueuePair, random: &mut Rng) {
        let inline = vec![0xee; random.usize(..100)];
        let mut poster = Poster::new();
        let mut chain = poster.begin();
        for id in 0..random.u64(1..5) {
            let Some(to) = self.remotes.with(random, |it, _| *it) else { return };
            let Some(source) = self.sources.with(random, |it, _| *it) else { return };
            match random.usize(..7) {
                0 => self
                    .regions
                    .with(random, |it, random| chain.read(id, to, sink(it, random)))
                    .unwrap_or(()),
                6 => chain.send(id, source),
                1 | 2 => chain.write(id, to, &vec![source; random.usize(..3)], None),
                3 => {
                    let pieces =
                        (0..2).map(|at| if at == 0 { &inline[..] } else { panic!("interrupted") });
                    let _ =
                        catch_unwind(AssertUnwindSafe(|| chain.write_inline(id, to, pieces, None)));
                }
                _ => {
                    chain.write_inline(id, to, [&inline[..]], (random.usize(..8) == 0).then_some(1))
                }
            }
            if random.usize(..8) == 0 {
                self.drop_one(random);
            }
        }
        chain.signal_last();
        let _ = pair.post(chain);

        let Some(to) = self.remotes.with(random, |it, _| *it) else { return };
        let write =
            InlineWrite { id: 5, to, data: &inline, immediate: None, is_signaled: random.bool() };
        let _ = pair.write_inline(write);
    }
}

#[test]
fn no_order_of_safe_calls_touches_foreign_memory() {
    let seeds = std::env::var("SEEDS").unwrap_or("0..5".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let library = library();

    let mut successes = 0;
    let mut touched = Vec::new();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    let count = seeds.clone().count();
    for seed in seeds {
        let objects = Objects::default();
        // New memory is mapped where dropped memory was, and no request may reach it.
        let run = |thread| {
            let mut random = Rng::with_seed(2 * seed + thread);
            let unregistered = (0..CALLS).filter_map(|call| {
                let _ = catch_unwind(AssertUnwindSafe(|| objects.call(&library, &mut random)));
                (call % 16 == 0).then(|| SharedMemory::new(4096).unwrap())
            });
            unregistered.collect::<Vec<_>>()
        };
        let unregistered = std::thread::scope(|scope| {
            let other = scope.spawn(|| run(1));
            [run(0), other.join().unwrap()].concat()
        });

        let is_touched =
            |memory: &Arc<SharedMemory>| (0..512).any(|word| memory.load(8 * word) != 0);
        touched.extend(unregistered.iter().any(is_touched).then_some(seed));
        successes += *objects.successes.lock().unwrap();
    }

    assert!(touched.is_empty(), "seeds {touched:?} wrote to memory that was never registered");
    assert!(successes >= count, "only {successes} requests succeeded in {count} runs");
}

#[test]
fn objects_of_another_device_are_refused() {
    let [own, other] = [(); 2].map(|()| library().open("shm0").unwrap());
    assert!(own.completion_queue(8, Some(&other.channel().unwrap())).is_err());
    let queue = other.completion_queue(8, None).unwrap();
    assert!(own.protection_domain().unwrap().queue_pair(&queue, DEPTHS).is_err());
    assert!(other.protection_domain().unwrap().queue_pair(&queue, DEPTHS).is_ok());
}

#[test]
fn registration_loses_no_store_of_another_thread() {
    let domain = library().open("shm0").unwrap().protection_domain().unwrap();
    for _ in 0..5 {
        let memory = SharedMemory::new(8 << 20).unwrap();
        std::thread::scope(|scope| {
            let registering =
                scope.spawn(|| domain.register(&memory, Access::RemoteWrite).unwrap());
            for number in (1..).take_while(|_| !registering.is_finished()) {
                assert_eq!(memory.load(0), number - 1);
                memory.store(0, number);
            }
        });
    }
}

#[test]
fn a_message_lands_only_in_a_registered_receive_that_is_long_enough() {
    let device = library().open("shm0").unwrap();
    let domain = device.protection_domain().unwrap();
    // The access of the receive's region, its length, and whether the region stays registered.
    for (access, length, stays, lands) in [
        (Access::Sink, 8, true, true),
        (Access::Sink, 7, true, false),
        (Access::Sink, 8, false, false),
        (Access::Source, 8, true, false),
    ] {
        let mut queue = device.completion_queue(16, None).unwrap();
        let ends = [(); 2].map(|()| domain.queue_pair(&queue, DEPTHS).unwrap());
        let [(mut sender, _), (mut receiver, _)] = connect(ends).unwrap();

        let target = SharedMemory::new(4096).unwrap();
        let mut region = Some(domain.register(&target, access).unwrap());
        receiver.post_receive_into(1, region.as_ref().unwrap().sink(0, length)).unwrap();
        region.take_if(|_| !stays);

        let source = domain.register(&SharedMemory::new(4096).unwrap(), Access::Source).unwrap();
        source.memory().store(0, 77);
        let mut poster = Poster::new();
        let mut chain = poster.begin();
        chain.send(2, source.source(0, 8));
        sender.post(chain).unwrap();

        let mut completions = Vec::new();
        queue.poll(&mut completions).unwrap();
        assert_eq!(completions[0].status == Status::SUCCESS, lands, "{access:?}, {length}");
        assert_eq!(target.load(0), if lands { 77 } else { 0 });

        // A real NIC may still copy into it during a poll.
        let kept = Arc::downgrade(&target);
        drop((region, target));
        assert!(kept.upgrade().is_some(), "the queue pair keeps the memory of its receive");
        drop(receiver);
        assert!(kept.upgrade().is_none());
    }
}

/// A random range of a region.
fn sink<'r>(region: &'r MemoryRegion, random: &mut Rng) -> Sink<'r> {
    let offset = random.usize(..=region.memory().len());
    region.sink(offset, random.usize(..=region.memory().len() - offset))
}
