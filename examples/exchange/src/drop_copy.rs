//! The drop copy, which appends every event to a file exactly once.

use crate::machine::Exchange;
use crate::messages::{DROP_COPY, Record};
use anyhow::Result;
use quorate::{Position, TypedClient};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};

/// Each line starts with its event's position. The file is therefore also the place where a restart
/// finds its position, and the two can never disagree.
pub fn run(client: &TypedClient<Exchange>, path: &str) -> Result<()> {
    let file = File::options().create(true).append(true).read(true).open(path)?;
    let mut feed = client.subscribe_to::<Record>(DROP_COPY, recover(&file)?);
    let mut out = BufWriter::new(&file);
    loop {
        let event = match feed.try_next()? {
            Some(event) => event,
            None => {
                out.flush()?;
                file.sync_data()?;
                feed.wait()?
            }
        };
        writeln!(out, "{} {} {:?}", event.position, event.payload.time_ns, event.payload.event)?;
    }
}

/// Removes a line that a crash has cut short, and returns the position of the last whole one.
fn recover(file: &File) -> Result<Position> {
    let (mut reader, mut line) = (BufReader::new(file), String::new());
    let (mut position, mut length) = (Position::START, 0);
    while reader.read_line(&mut line)? > 0 && line.ends_with('\n') {
        position = line.split(' ').next().unwrap_or_default().parse()?;
        length += line.len() as u64;
        line.clear();
    }
    file.set_len(length)?;
    Ok(position)
}
