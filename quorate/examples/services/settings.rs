//! A replicated configuration that clients watch: three processes, each with an HTTP API.
//!
//! Start `cargo run -p quorate-examples --bin settings -- 1`, and the same with 2 and 3. To
//! create the cluster, add the argument `init` to one of them, only this once. Then:
//!
//! ```sh
//! curl 127.0.0.1:8001/settings/after/0           # waits for the first change
//! curl 127.0.0.1:8002/settings/color -d blue     # {"version":1,"values":{"color":"blue"}}
//! ```
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate::{Context, Replica, Typed, TypedClient, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokio::sync::watch;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Settings {
    /// Number of changes.
    version: u64,
    values: BTreeMap<String, String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Set {
    name: String,
    value: String,
}

impl TypedStateMachine for Settings {
    type Command = Set;
    type Reply = Settings;
    type Query = ();
    type Answer = Settings;

    fn apply(&mut self, _: &Context, Set { name, value }: Set) -> Settings {
        if self.values.get(&name) != Some(&value) {
            self.values.insert(name, value);
            self.version += 1;
        }
        self.clone()
    }

    fn query(&self, _: &Context, (): ()) -> Settings {
        self.clone()
    }
}

#[derive(Clone)]
struct Service {
    client: TypedClient<Settings>,
    /// The settings of this replica.
    settings: watch::Receiver<Settings>,
}

/// Replies when the settings are newer than the version that the client has.
async fn wait_for_change(
    State(mut service): State<Service>,
    Path(version): Path<u64>,
) -> Result<Json<Settings>, StatusCode> {
    let changed = service.settings.wait_for(|settings| settings.version > version).await;
    changed.map(|settings| Json(settings.clone())).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

async fn set(
    State(service): State<Service>,
    Path(name): Path<String>,
    value: String,
) -> Result<Json<Settings>, (StatusCode, String)> {
    let outcome = service.client.execute(&Set { name, value }).await;
    outcome.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1).filter(|word| word != "init");
    let usage = "usage: settings REPLICA [init] [HOST] [DIRECTORY]";
    let node: u16 = arguments.next().ok_or(usage)?.parse()?;
    let host = arguments.next().unwrap_or_else(|| "127.0.0.1".into());
    let directory = arguments.next().unwrap_or_else(|| "target/settings".into());

    let (sender, settings) = watch::channel(Settings::default());
    let machine = Typed::new(Settings::default())
        .observe(move |settings: &Settings| drop(sender.send_replace(settings.clone())));
    let replica = Replica::builder(node)
        .members([7001, 7002, 7003].map(|port| format!("{host}:{port}")))
        .directory(format!("{directory}/{node}"))
        .start(machine)?;
    if std::env::args().any(|word| word == "init") {
        replica.handle().init().await?;
    }
    replica.ready().await?;

    let service = Router::new()
        .route("/settings/after/{version}", get(wait_for_change))
        .route("/settings/{name}", post(set))
        .with_state(Service { client: replica.handle().into(), settings });
    let listener = tokio::net::TcpListener::bind((host, 8000 + node)).await?;
    tokio::select! {
        served = axum::serve(listener, service) => served?,
        // Without waiting for the watchers.
        stopped = tokio::signal::ctrl_c() => stopped?,
    }
    replica.shutdown().await;
    Ok(())
}

#[test]
fn settings_survive_faults() {
    let set = |random: &mut quorate_test::Rng, _: &[_]| Set {
        name: random.u8(..5).to_string(),
        value: random.u8(..5).to_string(),
    };
    quorate_test::Simulation::typed(Settings::default, set, |_, _| ()).run(0..20);
}
