//! A job queue with leases: three processes, each with an HTTP API.
//!
//! ```sh
//! quorate setup --service jobs --dir target/jobs localhost:7001 localhost:7002 localhost:7003
//! for n in 1 2 3; do
//!     cargo run --bin jobs -- target/jobs/localhost_700$n/replica.toml 127.0.0.1:800$n &
//! done
//! quorate init --config target/jobs/localhost_7001/replica.toml   # the first time only
//!
//! curl 127.0.0.1:8001/jobs -d 'send mail'              # add a job
//! curl 127.0.0.1:8002/jobs/take -X POST                # {"id":1,"lease":1767225630000,…}
//! curl 127.0.0.1:8003/jobs/1/1767225630000 -X DELETE   # job 1 is done
//! ```
use anyhow::Context;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, post};
use axum::{Json, Router};
use quorate::{Builder, Failure, Typed, TypedClient, TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// If a worker doesn't finish its job within this time, another worker can take the job.
const LEASE_MS: u64 = 30_000;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    last_id: u64,
    /// Tasks, keyed by lease expiry and job ID. The first entry is the next to be handed out.
    queue: BTreeMap<(u64, u64), String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Job {
    id: u64,
    /// When the lease expires, in Unix milliseconds. Each new lease on a job has a higher value, so
    /// an external system can use it to reject a worker that holds an older lease.
    lease: u64,
    task: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Add(String),
    Take,
    Finish { id: u64, lease: u64 },
}

impl TypedStateMachine for Jobs {
    type Command = Command;
    /// The job that the command added, took or finished.
    type Reply = Option<Job>;
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> Option<Job> {
        let job = match command {
            Command::Add(task) => {
                self.last_id += 1;
                Job { id: self.last_id, lease: context.time_ms, task }
            }
            Command::Take => {
                let due = ..=(context.time_ms, u64::MAX);
                let ((_, id), task) = self.queue.extract_if(due, |_, _| true).next()?;
                Job { id, lease: context.time_ms + LEASE_MS, task }
            }
            Command::Finish { id, lease } => {
                let task = self.queue.remove(&(lease, id))?;
                return Some(Job { id, lease, task });
            }
        };
        self.queue.insert((job.lease, job.id), job.task.clone());
        Some(job)
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> usize {
        self.queue.len()
    }
}

type Client = TypedClient<Jobs>;

async fn execute(client: Client, command: Command) -> Result<Json<Job>, (StatusCode, String)> {
    match client.execute(&command).await {
        Ok(Some(job)) => Ok(Json(job)),
        Ok(None) => Err((StatusCode::NOT_FOUND, "no such job".into())),
        // A rejected command had no effect, so the caller can safely retry it.
        Err(Failure::Rejected(why)) => Err((StatusCode::SERVICE_UNAVAILABLE, why.to_string())),
        Err(Failure::Unknown(why)) => Err((StatusCode::GATEWAY_TIMEOUT, why.to_string())),
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let usage = "usage: jobs CONFIGURATION HOST:PORT";
    let (file, address) = arguments.next().zip(arguments.next()).context(usage)?;
    let replica = Builder::from_file(file)?.start(Typed::new(Jobs::default()))?;
    replica.ready().await?;

    let add = async |State(client), task| execute(client, Command::Add(task)).await;
    let take = async |State(client)| execute(client, Command::Take).await;
    let finish = async |State(client), Path((id, lease))| {
        execute(client, Command::Finish { id, lease }).await
    };
    let service = Router::new()
        .route("/jobs", post(add))
        .route("/jobs/take", post(take))
        .route("/jobs/{id}/{lease}", delete(finish))
        .with_state(Client::from(replica.handle()));

    let listener = tokio::net::TcpListener::bind(address).await?;
    let stop = async || drop(tokio::signal::ctrl_c().await);
    axum::serve(listener, service).with_graceful_shutdown(stop()).await?;
    replica.shutdown().await;
    Ok(())
}

#[test]
fn jobs_survive_faults() {
    let command = |random: &mut quorate_test::Rng, done: &[_]| match random.choice(done) {
        Some(&(Command::Take, Some(Job { id, lease, .. }))) => Command::Finish { id, lease },
        _ if random.bool() => Command::Add("a task".into()),
        _ => Command::Take,
    };
    quorate_test::Simulation::typed(Jobs::default, command, |_, _| ()).run(0..5);
}
