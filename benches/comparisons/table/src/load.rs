//! A closed loop, which keeps a fixed number of requests in flight from one thread.

use crate::interface::{Events, Interface, Request, Style};
use anyhow::{Result, bail, ensure};
use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, LocalSet};

#[derive(Clone)]
struct Caller {
    request: Request,
    style: Style,
    bytes: usize,
    end: Instant,
}

impl Caller {
    /// Replaces the oldest request whenever it completes. Returns the number of requests.
    async fn run(self, in_flight: usize, mut events: Option<Events>) -> Result<u64> {
        let mut window: VecDeque<_> = (0..in_flight).map(|_| (self.request)()).collect();
        let mut count = 0;
        while let Some(call) = window.pop_front() {
            let mut echoed = call.finish(self.style).await?;
            if let Some(events) = &mut events {
                echoed += events.next(self.style).await?;
            }
            ensure!(echoed == self.bytes, "sent {} bytes, but {echoed} came back", self.bytes);

            count += 1;
            if Instant::now() < self.end {
                window.push_back((self.request)());
            }
        }
        Ok(count)
    }

    /// Gives each request in flight a task, unless they share a feed, which has only one reader.
    async fn run_tasks(self, in_flight: usize, events: Option<Events>) -> Result<u64> {
        if events.is_some() {
            return self.run(in_flight, events).await;
        }
        let mut tasks = JoinSet::new();
        for _ in 0..in_flight {
            tasks.spawn_local(self.clone().run(1, None));
        }
        tasks.join_all().await.into_iter().sum()
    }
}

/// Runs the load that a line of input describes. Returns the number of requests, and their time.
pub(crate) fn run(interface: &Interface, line: &str) -> Result<(u64, Duration)> {
    let [feature, style, in_flight, bytes, ms] = line.split(' ').collect::<Vec<_>>()[..] else {
        bail!("expected FEATURE STYLE IN_FLIGHT BYTES MILLISECONDS, found '{line}'");
    };
    let style = match style {
        "blocking" => Style::Blocking,
        "spinning" => Style::Spinning,
        "async" => Style::Async,
        _ => bail!("unknown style '{style}'"),
    };
    let (in_flight, bytes) = (in_flight.parse()?, bytes.parse()?);
    let (request, events) = interface.prepare(feature, bytes)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;

    let start = Instant::now();
    let end = start + Duration::from_millis(ms.parse()?);
    // The original outlives the measurement, because dropping it closes its session.
    let caller = Caller { request: request.clone(), style, bytes, end };
    let count = if style == Style::Async {
        LocalSet::new().block_on(&runtime, caller.run_tasks(in_flight, events))?
    } else {
        match pin!(caller.run(in_flight, events)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(count) => count?,
            Poll::Pending => unreachable!("only async callers yield"),
        }
    };
    Ok((count, start.elapsed()))
}
