//! Tests unmodified third-party client libraries: locks, rate limiters and all of redis-py.

use crate::process::Cluster;
use crate::process::client::{Client, Outcome, Reply};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

/// The exit code of a client script if a module is not installed.
const NO_MODULE: i32 = 77;

/// Runs a script from `tests/clients` against a cluster. The script prints `half` when half of its
/// work is done, and `ok` at the end.
pub(crate) fn run(
    mut interpreter: Command,
    script: &str,
    cluster: &mut Cluster,
    halfway: impl Fn(&mut Cluster),
) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients").join(script);
    let child = interpreter
        .arg(path)
        .args(cluster.addresses())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let Ok(mut child) = child else {
        quorate_support::skip(format!("{} is not installed", interpreter.get_program().display()));
        return;
    };

    let mut last = String::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        last = line.unwrap();
        if last == "half" {
            halfway(cluster);
        }
    }
    let mut errors = String::new();
    child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
    let status = child.wait().unwrap();
    if status.code() == Some(NO_MODULE) {
        quorate_support::skip(format!("modules of {script} are not installed"));
        return;
    }
    assert!(status.success() && last == "ok", "{last}\n{errors}");
}

fn replace_leader(cluster: &mut Cluster) {
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.restart(leader);
}

#[test]
#[ignore = "needs client libraries"]
fn redis_py_works_at_every_replica() {
    let mut cluster = Cluster::start("redis-py", "file");
    run(Command::new("python3"), "redis_py.py", &mut cluster, |_| {});
    cluster.converged();
}

#[test]
#[ignore = "needs client libraries"]
fn locks_and_limits_of_python_libraries_survive_a_killed_leader() {
    let mut cluster = Cluster::start("locks-python", "file");
    run(Command::new("python3"), "locks.py", &mut cluster, replace_leader);
    cluster.converged();
}

#[test]
#[ignore = "needs client libraries"]
fn locks_and_limits_of_node_libraries_survive_a_killed_leader() {
    let mut cluster = Cluster::start("locks-node", "file");
    run(Command::new("node"), "locks.js", &mut cluster, replace_leader);
    cluster.converged();
}

/// Finds a script on the locks documentation page by the file name in its first line.
fn documented_script(name: &str) -> &'static str {
    let page = include_str!("../../docs/server/locks.md");
    let begin = format!("```lua\n-- {name}: ");
    let start = page.find(&begin).expect("the page has this script") + "```lua\n".len();
    &page[start..start + page[start..].find("```").unwrap()]
}

#[test]
fn client_that_lost_its_lock_cannot_write_with_its_old_token() {
    let cluster = Cluster::start("fencing", "memory");
    let mut first = Client::new(&cluster.address(1));
    let mut second = Client::new(&cluster.address(2));
    let script = |client: &mut Client, name: &str, rest: &[&str]| {
        let words = ["EVAL", documented_script(name), "2"].into_iter().chain(rest.iter().copied());
        let words: Vec<&[u8]> = words.map(str::as_bytes).collect();
        match client.call(&words) {
            Outcome::Reply(reply) => reply,
            other => panic!("{other:?}"),
        }
    };

    let token = script(&mut first, "acquire", &["lock", "lock:token", "a", "300"]);
    assert_eq!(token, Reply::Integer(1));
    let write = ["data", "lock:token", "1", "from the first client"];
    assert!(script(&mut first, "write", &write).is_ok());

    // The first client does not notice that its lock has expired.
    let token = cluster.wait("the lock expires", || {
        match script(&mut second, "acquire", &["lock", "lock:token", "b", "60000"]) {
            Reply::Integer(token) => Some(token),
            _ => None,
        }
    });
    assert_eq!(token, 2);
    let rejected = script(&mut first, "write", &write);
    assert!(matches!(&rejected, Reply::Error(text) if text.starts_with("FENCED")), "{rejected:?}");
    assert!(script(&mut second, "write", &["data", "lock:token", "2", "x"]).is_ok());
}
