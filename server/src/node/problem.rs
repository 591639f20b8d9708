//! The health problems that only the Redis server has.

use bytesize::ByteSize;
use quorate::NodeId;
use quorate::status::{ApplicationProblem, Problem, Severity};

pub(super) fn memory_full(bytes: u64) -> Problem {
    let message = format!(
        "the data set has reached its memory limit ({bytes} bytes), so commands that add data \
         fail. Delete data, or raise the limit with `CONFIG SET maxmemory`"
    );
    let problem = ApplicationProblem::new("memory_full", Severity::WritesRejected, message);
    problem.with_detail("bytes", bytes).into()
}

pub(super) fn hard_limit_exceeded(command: &str, error: &str) -> Problem {
    let message = format!(
        "the command {command} keeps exceeding a hard limit, so a client may be stuck retrying \
         it. The last error was \"{error}\""
    );
    let problem = ApplicationProblem::new("hard_limit_exceeded", Severity::Warning, message);
    problem.with_detail("command", command).with_detail("error", error).into()
}

pub(super) fn disk_low(node: NodeId, bytes: u64) -> Problem {
    let message = format!(
        "disk space is low: replica {node} only has space for {} of data plus its log and \
         checkpoints, so commands that add data fail. Delete data or give that replica more disk \
         space, and writes will resume automatically",
        ByteSize(bytes)
    );
    let problem = ApplicationProblem::new("disk_low", Severity::WritesRejected, message);
    problem.with_detail("node", node).with_detail("bytes", bytes).into()
}

pub(super) fn disk_too_small(bytes: u64) -> Problem {
    let message = format!(
        "disk space is low: this replica only has space for {} of data plus its log and \
         checkpoints. If its disk fills up, it stops voting, but the other replicas keep working. \
         Give it more disk space, or delete data",
        ByteSize(bytes)
    );
    let problem = ApplicationProblem::new("disk_too_small", Severity::Warning, message);
    problem.with_detail("bytes", bytes).into()
}

pub(super) fn users_differ(peer: NodeId) -> Problem {
    let message = format!(
        "this replica's ACL users differ from replica {peer}'s: configure the same users on all \
         replicas. Copy the correct users file to every replica, and run `ACL LOAD` on each. To \
         keep changes that were made with `ACL SETUSER`, first run `ACL SAVE` on that replica"
    );
    let problem = ApplicationProblem::new("users_differ", Severity::Warning, message);
    problem.with_detail("peer", peer).into()
}

pub(super) fn maxmemory_too_high(maxmemory: u64, capacity: u64) -> Problem {
    let message = format!(
        "maxmemory is {}, but this replica only has enough memory for {} of data, so it may run \
         out of memory and be killed before reaching the limit: lower the limit, or give the \
         replica more memory. The limit is set with `CONFIG SET maxmemory`",
        ByteSize(maxmemory),
        ByteSize(capacity)
    );
    let problem = ApplicationProblem::new("maxmemory_too_high", Severity::Warning, message);
    problem.with_detail("maxmemory", maxmemory).with_detail("capacity", capacity).into()
}

pub(super) fn maxmemory_differs(maxmemory: u64, file: u64) -> Problem {
    let message = format!(
        "the cluster's maxmemory is {maxmemory} bytes, but dataset_bytes_max in the configuration \
         file is {file}. The file's value is only used when a new cluster is created. Run `CONFIG \
         SET maxmemory {file}`, or correct the file"
    );
    let problem = ApplicationProblem::new("maxmemory_differs", Severity::Warning, message);
    problem.with_detail("maxmemory", maxmemory).with_detail("file", file).into()
}
