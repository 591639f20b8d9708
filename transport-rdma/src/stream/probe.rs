//! Tests whether a device supports streams.
//!
//! Streams need write with immediate. On iWARP that is an optional extension (RFC 7306), and no
//! device attribute says whether it is available. We therefore connect the device to itself and
//! check that bytes get through in both directions. We can't just try it on a real stream, because
//! that would only fail at the first write, which might be the reply to a command that has already
//! been executed.

use super::buffers::Buffers;
use super::{Stream, StreamOptions};
use crate::{Adapter, AdapterOptions};
use quorate_ffi::verbs::{ConnectOptions, Library, VerbsError};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Timeout for each read and write.
const TIMEOUT: Duration = Duration::from_millis(500);
const MESSAGE: &[u8] = b"quorate";

/// Succeeds if a stream works on the device `name`. The call blocks.
pub(crate) fn run(library: &Library, name: &str) -> io::Result<()> {
    // Support depends only on the driver, so any port and address will do, and so will the smallest
    // buffers.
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

    // A stream starts sending as soon as it is created, so both ends must post their receives
    // first. Keep the connections alive, since dropping them would disconnect.
    for ((pair, _), buffers) in ends.iter_mut().zip(&buffers) {
        buffers.receives().try_for_each(|(id, into)| pair.post_receive_into(id, into))?;
    }
    let ([(dialer, _dialed), (acceptor, _accepted)], [first, second]) = (ends, buffers);
    let mut one = Stream::new(first, dialer);
    let mut other = Stream::new(second, acceptor);

    pass(&mut one, &mut other).and_then(|()| pass(&mut other, &mut one)).map_err(|error| {
        let text = format!(
            "{name} does not support RDMA message streams (a loopback test failed: {error})"
        );
        io::Error::new(io::ErrorKind::Unsupported, text)
    })
}

/// Sends [`MESSAGE`] from one end to the other.
fn pass(from: &mut Stream, to: &mut Stream) -> io::Result<()> {
    retry_while_blocked(|| {
        // The reader must announce its buffer first.
        let _ = to.has_input();
        from.write(MESSAGE)
    })?;

    let mut arrived = [0; MESSAGE.len()];
    retry_while_blocked(|| to.read(&mut arrived))?;
    if arrived == MESSAGE { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn retry_while_blocked(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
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
