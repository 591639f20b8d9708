//! The README's counter, started from a configuration file. `docs/operating/service.md` shows how
//! to deploy and operate it.

use anyhow::Context;
use quorate::{Typed, TypedClient, TypedContext, TypedStateMachine};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

/// A later release can add variants without downtime.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
enum Command {
    Add(u64),
}

impl TypedStateMachine for Counter {
    type Command = Command;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &TypedContext<Self>, command: Command) -> u64 {
        match command {
            Command::Add(number) => self.0 = self.0.wrapping_add(number),
        }
        self.0
    }
    fn query(&self, _: &TypedContext<Self>, (): ()) -> u64 {
        self.0
    }
}

fn main() -> anyhow::Result<()> {
    let file = std::env::args().nth(1).context("pass the configuration file")?;
    let replica = quorate::Builder::from_file(file)?.start(Typed::new(Counter::default()))?;

    // A reply means that a majority has the command on disk. `.await` works, too.
    let counter = TypedClient::<Counter>::from(replica.handle());
    loop {
        match counter.execute(&Command::Add(1)).wait() {
            Ok(sum) => println!("the sum is {sum}"),
            Err(error) => println!("{error}"),
        }
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}
