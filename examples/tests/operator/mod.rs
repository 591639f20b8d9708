//! Does for the tests what `quorate setup` and the other commands do for an operator.

use quorate::Secret;
use quorate::admin::{self, Reply, Request};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const SECRET: &str = "the secret of the operators";
const PATIENCE: Duration = Duration::from_secs(600);

/// Writes the files of a replica, and returns the command that runs it with HTTP on port 8000 plus
/// its ID. The initial members are 1 to 3.
pub fn replica(binary: &str, directory: &Path, host: &str, node: u16) -> Command {
    let mut config = format!("[replica]\nnode = {node}\n[admin]\nsecret_file = 'admin.secret'\n");
    for member in 1..=node.max(3) {
        let (peer, admin) = (7000 + member, 7300 + member);
        config += &format!(
            "[[member]]\nnode = {member}\npeer = '{host}:{peer}'\nadmin = '{host}:{admin}'\n"
        );
    }
    let directory = directory.join(node.to_string());
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("admin.secret"), SECRET).unwrap();
    fs::write(directory.join("replica.toml"), config).unwrap();

    let mut command = Command::new(binary);
    command.arg(directory.join("replica.toml")).arg(format!("{host}:{}", 8000 + node));
    command
}

/// Repeats an admin request until it succeeds.
pub fn request(host: &str, node: u16, request: &Request) -> Reply {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let start = Instant::now();
    loop {
        let outcome = runtime.block_on(async {
            let stream = tokio::net::TcpStream::connect((host, 7300 + node)).await?;
            admin::call(stream, &Secret::new(SECRET), request, Duration::from_secs(10)).await
        });
        match outcome {
            Ok(Ok(reply)) => return reply,
            Ok(Err(admin::Error::Rejected(reason))) => panic!("{request:?}: {reason}"),
            other => assert!(start.elapsed() < PATIENCE, "{request:?}: {other:?}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
