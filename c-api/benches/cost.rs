//! The Rust half of `compare.py`: `cost COMMANDS WINDOW BYTES PORT` does the same job as `cost.c`.

use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Context, Replica, StateMachine};
use std::collections::VecDeque;
use std::io::{self, Read};

struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        self.0 += 1;
        reply.extend_from_slice(&self.0.to_le_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let image = self.0.to_le_bytes();
        Some(CheckpointView::new(move |out| out.write_all(&image)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut bytes = [0; 8];
        image.read_exact(&mut bytes).map(|()| self.0 = u64::from_le_bytes(bytes))
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let numbers: Vec<usize> = std::env::args().filter_map(|word| word.parse().ok()).collect();
    let [commands, window, bytes, port] = numbers[..] else {
        return Err(
            "expected COMMANDS WINDOW BYTES PORT: run this benchmark through compare.py".into()
        );
    };
    let mut replicas = Vec::new();
    for id in 1..=3 {
        let members = (1..=3).map(|id| format!("127.0.0.1:{}", port + id));
        let builder = Replica::builder(id).members(members).storage_backend(StorageBackend::Memory);
        replicas
            .push(builder.adjust(|it| it.unstable.spin = Default::default()).start(Counter(0))?);
    }
    replicas[0].handle().init().wait()?;
    replicas[0].ready().wait()?;
    let leader = replicas[0].handle().leader().ok_or("the cluster has no leader")?;
    let handle = replicas[usize::from(leader.0) - 1].handle();

    let command = vec![0; bytes];
    let mut pending: VecDeque<_> = (0..window).map(|_| handle.propose(&command)).collect();
    let mut unsent = window..commands;
    while let Some(oldest) = pending.pop_front() {
        oldest.wait()?;
        pending.extend(unsent.next().map(|_| handle.propose(&command)));
    }
    Ok(())
}
