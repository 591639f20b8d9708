//! Baselines that perform only the I/O that replication requires. They show how fast a replicated
//! server could possibly be on this machine.

use super::{Comparison, Helper};
use crate::load::Server;
use crate::machine::{PAGE_BYTES, SyncedFile, cpu_seconds};
use crate::process::{Process, ids, loopback, unused, wait_for};
use anyhow::{Result, ensure};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use quorate_benches::Sample;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

const LOG_PAGES: usize = 4096;
pub(super) const LARGE_VALUE_BYTES: usize = 1 << 20;

fn connect(address: &str) -> Result<TcpStream> {
    let stream = wait_for(address, || TcpStream::connect(address).ok())?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn accept(listener: &TcpListener) -> Result<TcpStream> {
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A leader and two followers that sync each request, without elections, checksums or state.
pub(super) struct MinimalCluster {
    pub(super) server: Server,
    _processes: [Process; 3],
}

impl MinimalCluster {
    pub(super) fn start(run: &Comparison) -> Result<Self> {
        let directory = run.directory.path().to_string_lossy();
        let address = |index| unused(loopback(run.port(index)));
        let (leader, first, second) = (address(0)?, address(1)?, address(2)?);
        let processes = [
            Helper::start(&["leader", &directory, &leader, &first, &second])?,
            Helper::start(&["follower", &directory, &first])?,
            Helper::start(&["follower", &directory, &second])?,
        ];
        connect(&leader)?;
        let server = Server::new(leader, &processes);
        Ok(Self { server, _processes: processes })
    }
}

/// Serves one client at a time. Replies when the leader and one follower have synced a request.
pub(super) fn lead(directory: &Path, listen: &str, followers: &[String]) -> Result<()> {
    let mut log = SyncedFile::create(directory, LOG_PAGES)?;
    let mut followers = Followers::connect(followers)?;
    let listener = TcpListener::bind(listen)?;
    let mut request = [0; PAGE_BYTES];
    loop {
        let mut client = accept(&listener)?;
        // A small request arrives in one piece on loopback.
        while let length @ 1.. = client.read(&mut request)? {
            followers.send(&request[..length])?;
            log.append(&request[..length])?;
            followers.wait_for_one()?;
            client.write_all(b"+OK\r\n")?;
        }
    }
}

struct Followers {
    /// Each stream, with its number of unacknowledged bytes.
    streams: Vec<(TcpStream, usize)>,
    poll: Poll,
    events: Events,
    buffer: Vec<u8>,
}

impl Followers {
    fn connect(addresses: &[String]) -> Result<Self> {
        let (poll, mut streams) = (Poll::new()?, Vec::new());
        for (index, address) in addresses.iter().enumerate() {
            let stream = connect(address)?;
            let source = &mut SourceFd(&stream.as_raw_fd());
            poll.registry().register(source, Token(index), Interest::READABLE)?;
            streams.push((stream, 0));
        }
        // One read must drain a socket, because the events are edge-triggered.
        Ok(Self { streams, poll, events: Events::with_capacity(2), buffer: vec![0; 8 << 20] })
    }

    fn send(&mut self, request: &[u8]) -> Result<()> {
        for (stream, unacknowledged) in &mut self.streams {
            stream.write_all(request)?;
            *unacknowledged += request.len();
        }
        Ok(())
    }

    fn wait_for_one(&mut self) -> Result<()> {
        while self.streams.iter().all(|(_, unacknowledged)| *unacknowledged > 0) {
            self.poll.poll(&mut self.events, None)?;
            for event in &self.events {
                let (stream, unacknowledged) = &mut self.streams[event.token().0];
                let length = stream.read(&mut self.buffer)?;
                ensure!(length > 0, "a follower closed its connection");
                *unacknowledged -= length;
            }
        }
        Ok(())
    }
}

/// Syncs what it receives, and echoes it as the acknowledgement.
pub(super) fn follow(directory: &Path, listen: &str) -> Result<()> {
    let mut log = SyncedFile::create(directory, LOG_PAGES)?;
    let mut leader = accept(&TcpListener::bind(listen)?)?;
    let mut page = [0; PAGE_BYTES];
    while let Ok(length @ 1..) = leader.read(&mut page) {
        log.append(&page[..length])?;
        leader.write_all(&page[..length])?;
    }
    Ok(())
}

/// TCP streams from this process to two receivers.
pub(super) struct Streams {
    receivers: Vec<Process>,
    streams: Vec<TcpStream>,
}

impl Streams {
    pub(super) fn start(run: &Comparison) -> Result<Self> {
        let (mut receivers, mut streams) = (Vec::new(), Vec::new());
        for index in 0..2 {
            let address = unused(loopback(run.port(index)))?;
            receivers.push(Helper::start(&["sink", &address])?);
            streams.push(connect(&address)?);
        }
        Ok(Self { receivers, streams })
    }

    /// Bytes per second that each receiver gets.
    pub(super) fn measure(&mut self, time: Duration) -> Result<Sample> {
        let processes = [ids(&self.receivers), vec![std::process::id()]].concat();
        let value = vec![b'x'; LARGE_VALUE_BYTES];
        let (cpu_before, start) = (cpu_seconds(&processes), Instant::now());

        let mut values = 0.0;
        while start.elapsed() < time {
            self.streams.iter_mut().try_for_each(|stream| stream.write_all(&value))?;
            values += 1.0;
        }
        Ok(Sample {
            value: values * LARGE_VALUE_BYTES as f64 / start.elapsed().as_secs_f64(),
            cpu_us: Some((cpu_seconds(&processes) - cpu_before) * 1e6 / values),
            leader_cpu_us: None,
        })
    }
}

pub(super) fn discard(listen: &str) -> Result<()> {
    let mut sender = accept(&TcpListener::bind(listen)?)?;
    let mut buffer = vec![0; LARGE_VALUE_BYTES];
    while sender.read(&mut buffer)? > 0 {}
    Ok(())
}
