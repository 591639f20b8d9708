//! An order-matching service: its replicas, gateways and drop copy. See README.md.

#![forbid(unsafe_code)]

mod book;
mod drop_copy;
mod gateway;
mod machine;
mod messages;
#[cfg(test)]
mod simulation;
mod trace;

use anyhow::{Result, bail};
use machine::Exchange;
use quorate::{Builder, Client, ClientOptions, Consistency, Slot, Typed, TypedClient};
use std::time::Duration;

const USAGE: &str = "usage: exchange COMMAND

  replica CONFIG                    Run a replica
  gateway CONFIG NUMBER [POSITION]  Send the orders on standard input, and print the fills
  drop-copy CONFIG FILE             Append every event to FILE
  size CONFIG                       Print the number of resting orders
  trace DIRECTORY FIRST LAST        Show what happened in these slots of a replica's log";

fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["replica", config] => {
            let _replica = Builder::from_file(config)?.start(Typed::new(Exchange::default()))?;
            loop {
                std::thread::park();
            }
        }
        ["gateway", config, number] => gateway::run(&connect(config)?, number.parse()?, None),
        ["gateway", config, number, after] => {
            gateway::run(&connect(config)?, number.parse()?, Some(after.parse()?))
        }
        ["drop-copy", config, file] => drop_copy::run(&connect(config)?, file),
        ["size", config] => {
            println!("{}", connect(config)?.query(&(), Consistency::Linearizable).wait()?);
            Ok(())
        }
        ["trace", directory, first, last] => {
            trace::run(directory, Slot(first.parse()?)..=Slot(last.parse()?))
        }
        _ => bail!(USAGE),
    }
}

fn connect(config: &str) -> Result<TypedClient<Exchange>> {
    let mut options = ClientOptions::from_file(config)?;
    // An order that times out ends its session, so let it wait through an outage.
    options.timeout = Duration::from_secs(60);
    Ok(Client::with_options(options)?.into())
}
