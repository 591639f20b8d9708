//! Replicated settings that clients can watch for changes: three processes, each with an HTTP API.
//!
//! ```sh
//! quorate setup --service settings --dir target/settings localhost:{7001,7002,7003}
//! for n in 1 2 3; do
//!     cargo run --bin settings -- target/settings/localhost_700$n/replica.toml 127.0.0.1:800$n &
//! done
//! quorate init --config target/settings/localhost_7001/replica.toml   # the first time only
//!
//! curl 127.0.0.1:8001/settings/after/0           # waits for the first change
//! curl 127.0.0.1:8002/settings/color -d blue     # {"version":1,"values":{"color":"blue"}}
//! ```
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate::{
    AnyView, Builder, Consistency, Failure, Handle, Typed, TypedClient, TypedContext,
    TypedStateMachine,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Settings {
    /// Incremented on every change.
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

    fn apply(&mut self, _: &TypedContext<Self>, Set { name, value }: Set) -> Settings {
        if self.values.get(&name) != Some(&value) {
            self.values.insert(name, value);
            self.version += 1;
        }
        self.clone()
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> Settings {
        self.clone()
    }

    /// Copies the whole state, which is cheap because there are only a few settings.
    fn view(&self) -> std::io::Result<AnyView> {
        Ok(Box::new(self.clone()))
    }
}

type Response = Result<Json<Settings>, (StatusCode, String)>;

fn unavailable(failure: Failure) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, failure.to_string())
}

/// Waits until the settings are newer than the client's version, then returns them.
async fn wait_for_change(State(replica): State<Handle>, Path(version): Path<u64>) -> Response {
    loop {
        let view = replica.view::<Settings>(Consistency::Stale).await.map_err(unavailable)?;
        if view.state.version > version {
            return Ok(Json(view.state));
        }
        replica.applied_after(view.slot).await.map_err(unavailable)?;
    }
}

async fn set(State(replica): State<Handle>, Path(name): Path<String>, value: String) -> Response {
    let settings = TypedClient::<Settings>::from(replica);
    settings.execute(&Set { name, value }).await.map(Json).map_err(unavailable)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let usage = "usage: settings CONFIGURATION HOST:PORT";
    let (file, address) = arguments.next().zip(arguments.next()).ok_or(usage)?;
    let replica = Builder::from_file(file)?.start(Typed::new(Settings::default()))?;
    replica.ready().await?;

    let service = Router::new()
        .route("/settings/after/{version}", get(wait_for_change))
        .route("/settings/{name}", post(set))
        .with_state(replica.handle());
    let listener = tokio::net::TcpListener::bind(address).await?;
    tokio::select! {
        served = axum::serve(listener, service) => served?,
        // Don't shut down gracefully, because a watcher could keep us waiting forever.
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
    quorate_test::Simulation::typed(Settings::default, set, |_, _| ()).run(0..5);
}
