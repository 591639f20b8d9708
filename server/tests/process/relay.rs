//! Relays a test's TCP client connections to the replicas over RDMA.
//!
//! A simulated NIC belongs to a single process, so the relay runs as a second instance of this test
//! binary.

#[path = "../../../transport-rdma/examples/relay/forwarder.rs"]
mod forwarder;

use quorate_support::server::Process;
use quorate_transport_rdma::stream::{Endpoint, EndpointOptions};
use quorate_transport_rdma::verbs::Library;
use std::path::Path;
use std::process::Command;
use tokio::net::TcpListener;

/// The RDMA addresses of the replicas, separated by commas.
const TARGETS: &str = "QUORATE_RELAY_TARGETS";
/// The file to which the relay writes its TCP addresses, in the same form.
const FILE: &str = "QUORATE_RELAY_FILE";

/// Starts a relay that uses the NIC in `environment`. Returns the process and a TCP address for
/// each target.
pub fn start(
    directory: &Path,
    environment: Vec<(String, String)>,
    targets: &[String],
) -> (Process, Vec<String>) {
    let file = directory.join("relay");
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "process::relay::run"]).envs(environment);
    command.env(TARGETS, targets.join(",")).env(FILE, &file);
    let process = Process::start(command).unwrap();

    let addresses = super::wait("the relay", super::PATIENCE, || {
        let text = std::fs::read_to_string(&file).ok()?;
        Some(text.strip_suffix('\n')?.split(',').map(str::to_owned).collect())
    });
    (process, addresses)
}

#[tokio::test]
#[ignore = "the process that `start` starts"]
async fn run() {
    let Ok(targets) = std::env::var(TARGETS) else { return };
    let endpoint = Endpoint::start(&Library::load().unwrap(), EndpointOptions::default()).unwrap();

    let mut addresses = Vec::new();
    for target in targets.split(',') {
        let target = target.parse().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        tokio::spawn(forwarder::forward(listener, endpoint.clone(), target));
    }
    std::fs::write(std::env::var(FILE).unwrap(), addresses.join(",") + "\n").unwrap();
    // The relay exits with the test, even if the test is killed.
    tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink()).await.unwrap();
}
