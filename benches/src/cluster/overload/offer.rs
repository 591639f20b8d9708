//! An open-loop load generator: it sends requests at a fixed rate, whether or not earlier ones have
//! been answered.

use crate::load::key;
use anyhow::Result;
use quorate_support::server::client::encode;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

/// Requests of one size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    pub(super) value_bytes: usize,
    /// Commands in a request.
    pub(super) depth: usize,
    /// A request is dropped if this many are already in flight. That is more than a cluster with
    /// slow disks can complete within its request timeout.
    connections_max: usize,
}

/// One request. Times are in seconds since the start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) due_at: f64,
    pub(super) answered_at: f64,
    /// Commands that succeeded.
    pub(super) acknowledged: usize,
}

impl Sample {
    pub(super) fn latency(&self) -> f64 {
        self.answered_at - self.due_at
    }
}

type Connection = BufReader<TcpStream>;

impl Offer {
    pub(super) const SMALL: Self = Self { value_bytes: 64, depth: 512, connections_max: 3_000 };
    pub(super) const LARGE: Self = Self { value_bytes: 1_000_000, depth: 1, connections_max: 300 };

    /// Runs each phase at its rate in commands per second, sending to `addresses` round-robin.
    pub(super) fn run(
        self,
        addresses: &[String],
        phases: impl Iterator<Item = (f64, Duration)>,
    ) -> Result<Vec<Sample>> {
        let value = vec![b'x'; self.value_bytes];
        let set = |number| encode(&[b"SET", key(number).as_bytes(), &value]);
        let request: Rc<[u8]> = (0..self.depth as u64).flat_map(set).collect();
        let idle: Rc<RefCell<Vec<Vec<Connection>>>> = Rc::default();
        idle.borrow_mut().resize_with(addresses.len(), Vec::new);

        let start = Instant::now();
        let send = |replica: usize, due: Instant| {
            let idle = Rc::clone(&idle);
            let request = Rc::clone(&request);
            let address = addresses[replica].clone();
            async move {
                let connection = idle.borrow_mut()[replica].pop();
                let outcome = self.call(connection, &address, &request).await;
                let acknowledged = outcome.map_or(0, |(connection, acknowledged)| {
                    idle.borrow_mut()[replica].push(connection);
                    acknowledged
                });
                let answered_at = start.elapsed().as_secs_f64();
                Sample { due_at: (due - start).as_secs_f64(), answered_at, acknowledged }
            }
        };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, async {
            let mut samples = Vec::new();
            let mut in_flight = JoinSet::new();
            let mut replicas = (0..addresses.len()).cycle();
            let mut due = start;
            for (rate, duration) in phases {
                let end = due + duration;
                while due < end {
                    tokio::time::sleep_until(due.into()).await;
                    while let Some(sample) = in_flight.try_join_next() {
                        samples.push(sample?);
                    }
                    if in_flight.len() < self.connections_max {
                        in_flight.spawn_local(send(replicas.next().unwrap_or_default(), due));
                    }
                    due = end.min(due + Duration::from_secs_f64(self.depth as f64 / rate));
                }
            }
            samples.extend(in_flight.join_all().await);
            Ok(samples)
        })
    }

    /// Returns the connection, and the number of commands that succeeded.
    async fn call(
        self,
        connection: Option<Connection>,
        address: &str,
        request: &[u8],
    ) -> io::Result<(Connection, usize)> {
        let mut connection = match connection {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(address).await?),
        };
        connection.get_ref().set_nodelay(true)?;
        connection.write_all(request).await?;

        let mut acknowledged = 0;
        let mut line = Vec::new();
        for _ in 0..self.depth {
            line.clear();
            if connection.read_until(b'\n', &mut line).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            acknowledged += usize::from(line.starts_with(b"+"));
        }
        Ok((connection, acknowledged))
    }
}
