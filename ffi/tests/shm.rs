//! Tests shared memory fences between two processes, one of which is paused or killed at random
//! moments.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate_ffi::memory::SharedMemory;
use quorate_ffi::shm;
use quorate_ffi::verbs::{
    Access, Completion, CompletionQueue, ConnectOptions, Library, Listener, MemoryRegion,
    NewQueuePair, Poster, ProtectionDomain, QueueDepths, QueuePair, Remote, Status,
};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Lines, Write, stdin};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const DEPTHS: QueueDepths = QueueDepths { sends: 64, receives: 4, pieces: 4, inline_bytes: 256 };
const BYTES: usize = 1 << 20;
/// Every this many rounds we skip the fence, and check that memory does change after the writer
/// resumes.
const CONTROL_EVERY: u32 = 10;
const VARIABLE: &str = "QUORATE_SHM_FILE";
/// Marks the writer's lines in the test binary's output.
const MARK: &str = "writer: ";
const PAGE: usize = 4096;

struct End {
    library: Library,
    domain: ProtectionDomain,
    queue: CompletionQueue,
}

impl End {
    fn new(file: &std::path::Path) -> Self {
        let library = shm::library(file).unwrap();
        let device = library.open(&library.device_names().unwrap()[0]).unwrap();
        let domain = device.protection_domain().unwrap();
        let queue = device.completion_queue(256, None).unwrap();
        Self { library, domain, queue }
    }

    fn pair(&self) -> NewQueuePair {
        self.domain.queue_pair(&self.queue, DEPTHS).unwrap()
    }

    fn dial(&self, port: u16) -> QueuePair {
        let deadline = Instant::now() + Duration::from_secs(60);
        let to = (Ipv4Addr::LOCALHOST, port).into();
        let route = self.library.resolve(None, to, ConnectOptions::default(), deadline).unwrap();
        let pair = route.init(self.pair()).unwrap();
        route.connect(pair, &[], deadline).unwrap().0
    }

    fn accept(&self, mut listener: Listener) -> QueuePair {
        let deadline = Instant::now() + Duration::from_secs(60);
        let request = loop {
            assert!(Instant::now() < deadline, "the other process does not dial");
            listener.wait(Duration::from_secs(1));
            if let Some(request) = listener.next_request().unwrap() {
                break request;
            }
        };
        let pair = request.init(self.pair()).unwrap();
        request.accept(pair, &[], ConnectOptions::default()).unwrap().0
    }
}

/// The child process. It writes increasing numbers until it loses access, prints the last number
/// whose write completed, and waits for the next region.
#[test]
#[ignore = "the process that the other tests of this file start"]
fn writer() {
    let mut end = End::new(std::env::var(VARIABLE).unwrap().as_ref());
    let source = SharedMemory::new(BYTES).unwrap();
    let region = end.domain.register(&source, Access::Source).unwrap();
    let mut poster = Poster::new();
    let mut number = 0;
    let mut lines = stdin().lines().map(Result::unwrap);
    while let Some(line) = lines.next() {
        let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().unwrap()).collect();
        let mut pair = end.dial(numbers[0] as u16);
        let to = Remote { address: numbers[1], key: numbers[2] as u32 };
        let length = numbers[3] as usize;
        // The other end is connected too.
        assert_eq!(lines.next().as_deref(), Some("go"));

        let mut completions = Vec::new();
        while completions.iter().all(|done: &Completion| done.status == Status::SUCCESS) {
            completions.clear();
            number += 1;
            for offset in (0..length).step_by(PAGE) {
                source.store(offset, number);
            }
            let mut chain = poster.begin();
            chain.write(1, to, &[region.source(0, length)], None);
            chain.signal_last();
            pair.post(chain).unwrap();
            end.queue.poll(&mut completions).unwrap();
        }
        println!("{MARK}{}", number - 1);
    }
}

/// The writer's process, which is killed when the test ends.
struct Writer {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Writer {
    fn start(file: &std::path::Path) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["writer", "--exact", "--ignored", "--nocapture"]);
        command.env(VARIABLE, file).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, input, output }
    }

    /// Lets the writer write to the first `length` bytes of `memory`, and waits for a write.
    fn connect(
        &mut self,
        end: &End,
        memory: &Arc<SharedMemory>,
        length: usize,
    ) -> (MemoryRegion, QueuePair) {
        let region = end.domain.register(memory, Access::RemoteWrite).unwrap();
        let listener = end.library.listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let port = listener.local_addr().port();
        let key = region.remote_key();
        writeln!(self.input, "{port} {} {key} {length}", memory.address()).unwrap();
        let pair = end.accept(listener);

        let before = words(memory);
        let deadline = Instant::now() + Duration::from_secs(60);
        writeln!(self.input, "go").unwrap();
        while words(memory) == before {
            assert!(Instant::now() < deadline, "the other process does not write");
        }
        (region, pair)
    }

    fn next_number(&mut self) -> u64 {
        let mut lines = self.output.by_ref().map(Result::unwrap);
        lines.find_map(|line| line.split_once(MARK)?.1.parse().ok()).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.child.id() as i32).unwrap(), signal).unwrap();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The first word of each page.
fn words(memory: &SharedMemory) -> Vec<u64> {
    (0..BYTES).step_by(PAGE).map(|offset| memory.load(offset)).collect()
}

/// One file for all tests of this process.
fn file() -> PathBuf {
    PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("quorate-fence-{}", std::process::id()))
}

/// Whether the pages contain numbers from two different writes.
fn is_torn(words: &[u64]) -> bool {
    words.iter().any(|word| *word != words[0])
}

#[test]
#[ignore = "slow"]
fn a_fence_keeps_completed_writes_of_a_stopped_process_and_no_later_byte() {
    let end = End::new(&file());
    let mut writer = Writer::start(&file());
    let memory = SharedMemory::new(BYTES).unwrap();
    let mut late_without_a_fence = 0;
    let mut interrupted_writes = 0;

    for round in 0..200 {
        let length = if round % 3 == 0 { 8 } else { BYTES };
        let (region, pair) = writer.connect(&end, &memory, length);
        std::thread::sleep(Duration::from_micros(u64::from(round % 37) * 11));
        writer.signal(Signal::STOP);
        let mut region = Some(region);
        let mut pair = Some(pair);
        match round % CONTROL_EVERY {
            0 => {}
            fence if fence % 2 == 0 => region.take().unwrap().deregister().unwrap(),
            _ => pair.take().unwrap().destroy().unwrap(),
        }
        let before = words(&memory);
        writer.signal(Signal::CONT);

        if round % CONTROL_EVERY == 0 {
            std::thread::sleep(Duration::from_millis(5));
            late_without_a_fence += u32::from(words(&memory) != before);
            drop((region, pair));
            writer.next_number();
            continue;
        }
        let completed = writer.next_number();
        assert!(words(&memory) == before, "round {round}: bytes arrived after the fence");
        let written = &before[..length.div_ceil(PAGE)];
        // The first write of a round may be the interrupted one.
        let is_kept = written.iter().all(|word| *word >= completed);
        assert!(is_kept || written[0] == completed + 1, "round {round}: {completed} is lost");
        interrupted_writes += u32::from(is_torn(written));
    }
    assert!(late_without_a_fence > 0, "void: the writer did not continue");
    assert!(interrupted_writes > 0, "void: the writer was never stopped during a write");
}

/// `QUORATE_KILLS` sets the number of kills that must interrupt a write.
#[test]
fn memory_serves_the_next_writer_after_a_kill_in_the_middle_of_a_write() {
    let kills: u32 = std::env::var("QUORATE_KILLS").map_or(20, |kills| kills.parse().unwrap());
    let end = End::new(&file());
    let memory = SharedMemory::new(BYTES).unwrap();
    let mut interrupted_writes = 0;

    for round in 0..100 * kills {
        memory.copy_in(0, &vec![0; BYTES]);
        let mut writer = Writer::start(&file());
        let (region, pair) = writer.connect(&end, &memory, BYTES);
        std::thread::sleep(Duration::from_micros(u64::from(round % 37) * 11));
        drop(writer);

        let before = words(&memory);
        pair.destroy().unwrap();
        region.deregister().unwrap();
        assert!(words(&memory) == before, "round {round}: the fence changed the memory");
        interrupted_writes += u32::from(is_torn(&before));
        if interrupted_writes == kills {
            return println!("{kills} of {} kills interrupted a write", round + 1);
        }
    }
    panic!("void: only {interrupted_writes} kills interrupted a write");
}
