//! The test of whether a device can carry a stream.
//!
//! A stream needs writes with immediate. iWARP has them only as an extension (RFC 7306), and no
//! attribute of a device reports it. So the device is connected to itself, and bytes must pass in
//! both directions. A stream to a peer cannot serve as the test: it would fail only at its first
//! write, perhaps the reply to a command that has been executed.

use super::buffers::Buffers;
use super::{Stream, StreamOptions};
use crate::{Adapter, AdapterOptions};
use quorate_ffi::verbs::{ConnectOptions, Library, VerbsError};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Time limit for each read and write.
const TIMEOUT: Duration = Duration::from_millis(500);
const MESSAGE: &[u8] = b"quorate";

/// Succeeds if a stream works on the device `name`. The call blocks.
pub(crate) fn run(library: &Library, name: &str) -> io::Result<()> {
    // The driver decides, so any port and address of the device will do, and the least buffers.
    let options = AdapterOptions { device: Some(name.to_owned()), ..AdapterOptions::default() };
    let adapter = Adapter::open(library, &options).map_err(io::Error::other)?;
    let connect = || -> Result<_, VerbsError> {
        let address = adapter.listen()?.local_addr().ip();
        let end = || -> Result<_, VerbsError> {
            let buffers = Buffers::new(adapter.device(), StreamOptions { buffer_bytes: 0 })?;
            Ok((buffers.domain().queue_pair(buffers.queue(), buffers.depths())?, buffers))
        };
        let [(dialer, first), (acceptor, second)] = [end()?, end()?];
        let ends = library.connect_pairs(address, [dialer, acceptor], ConnectOptions::default())?;
        Ok((ends, [first, second]))
    };
    let (mut ends, buffers) = connect().map_err(io::Error::other)?;

    // A stream sends as soon as it exists, so both ends need their receives before. The
    // connections would end if they were dropped.
    for ((pair, _), buffers) in ends.iter_mut().zip(&buffers) {
        buffers.receives().try_for_each(|(id, into)| pair.post_receive_into(id, into))?;
    }
    let ([(dialer, _dialed), (acceptor, _accepted)], [first, second]) = (ends, buffers);
    let mut one = Stream::new(first, dialer);
    let mut other = Stream::new(second, acceptor);

    pass(&mut one, &mut other).and_then(|()| pass(&mut other, &mut one)).map_err(|error| {
        let text = format!("{name} cannot carry a stream to itself: {error}");
        io::Error::new(io::ErrorKind::Unsupported, text)
    })
}

/// Sends [`MESSAGE`] from one end to the other.
fn pass(from: &mut Stream, to: &mut Stream) -> io::Result<()> {
    repeat_while_blocked(|| {
        // The reader must announce its buffer first.
        to.has_input();
        from.write(MESSAGE)
    })?;

    let mut arrived = [0; MESSAGE.len()];
    repeat_while_blocked(|| to.read(&mut arrived))?;
    if arrived == MESSAGE { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn repeat_while_blocked(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
        if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_micros(100));
    }
}
