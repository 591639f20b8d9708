//! Shows what happened in a range of slots, by replaying a replica's log.

use crate::machine::Exchange;
use crate::messages::{DROP_COPY, Record};
use anyhow::Result;
use quorate::replay::Replay;
use quorate::typed::decode;
use quorate::{Slot, Typed};
use std::ops::RangeInclusive;

pub fn run(directory: &str, slots: RangeInclusive<Slot>) -> Result<()> {
    let replay = Replay::step_through(directory, Typed::new(Exchange::default()), slots, |step| {
        if let Some((command, reply)) = Typed::decode_step(step) {
            let sender = step.session.map_or("no session", |session| session.name());
            println!("slot {}, {sender}: {command:?} -> {reply:?}", step.slot);
        }
        for event in step.events.iter().filter(|event| event.topic == DROP_COPY) {
            let record: Record = decode(event.payload).expect("this binary has just encoded it");
            println!("  {} {:?}", event.position, record.event);
        }
    })?;
    println!("{} orders rest", replay.machine().state().book.len());
    Ok(())
}
