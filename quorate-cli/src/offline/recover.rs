//! `quorate recover`: starts a new cluster from the replicas that survived a permanent quorum loss.

use super::log_command::slot_range;
use crate::admin::{self, AdminError, Cluster, Poll};
use crate::arguments::RecoverArgs;
use crate::config::ReplicaFile;
use crate::hint::Hint;
use crate::output::escape;
use crate::server::Server;
use crate::shards::Placement;
use crate::shell::quoted;
use anyhow::{Result, anyhow, bail};
use quorate::NodeId;
use quorate::repair::{RecoverError, Recovery};
use quorate_consensus::BootstrapRecord;
use quorate_pmem_log::LogReader;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

/// Runs the command. Without `--accept-loss` it is a dry run.
///
/// # Errors
/// When the directories do not match, no recovery is necessary, or a replica of the cluster is
/// still running.
pub fn run(args: &RecoverArgs, server: &dyn Server) -> Result<ExitCode> {
    let mut config = ReplicaFile::read(&args.config, server)?;
    let mut names = std::fs::read_dir(&config.replica.directory).into_iter().flatten().flatten();
    let is_host = names.any(|it| it.file_name().as_encoded_bytes().starts_with(b"shard-"));
    if is_host && args.shard.is_none() {
        bail!("this is a host of shards: choose one with `--shard ID`");
    }
    config.common.replica.directory.extend(args.shard.map(|id| format!("shard-{id}")));
    let directory = &config.replica.directory.clone();
    let plan = if args.from_non_voter { Recovery::plan_from_non_voter } else { Recovery::plan };
    let plan = match plan(directory, &args.merge) {
        Err(error @ RecoverError::NotAVoter { .. }) => bail!(
            "{error}. If the surviving replicas are running, `quorate status` tells you which one \
             to recover from. If no voter's directory is left, restore a backup or pass \
             --from-non-voter"
        ),
        Err(RecoverError::HasQuorum)
            if args.merge.is_empty()
                && let Some(lost) = recovered_from(directory) =>
        {
            bail!(
                "this directory was already recovered from cluster {lost:016x}, and is now the \
                 only voter of a new cluster. Nothing was changed, and running the recovery again \
                 cannot bring back any writes that it lost. {}",
                next_steps(config.replica.node, args)
            )
        }
        plan => plan?,
    };
    check_stopped(args, config, &plan, server)?;

    let cluster = format!("{:016x}", plan.cluster());
    print!("{}", text(&plan, &directory.display().to_string(), &cluster));
    match &args.accept_loss {
        None => {
            let others: String =
                args.merge.iter().map(|other| format!(" --merge {}", quoted(other))).collect();
            let flag = if args.from_non_voter { " --from-non-voter" } else { "" };
            let shard = args.shard.map_or_default(|id| format!(" --shard {id}"));
            println!(
                "Nothing was changed. To proceed:\n  quorate recover --config {}{shard}{others}\
                 {flag} --accept-loss {cluster}",
                quoted(&args.config)
            );
            return Ok(ExitCode::from(1));
        }
        Some(confirmed) if *confirmed != cluster => bail!(
            "--accept-loss is {confirmed}, but this is cluster {cluster}, so nothing was changed: \
             pass the cluster ID that the dry run prints"
        ),
        Some(_) => {}
    }

    let node = plan.node();
    let done = plan.carry_out(quorate::random()).map_err(|error| {
        anyhow!(
            "the recovery did not complete: {}. The replica may refuse to start until you run this \
             command again with the same directories",
            error.with_hint()
        )
    })?;
    println!(
        "Done: cluster {:016x} has replica {node} as its only member, with all entries up to slot \
         {}. {}",
        done.cluster,
        done.through,
        next_steps(node.0, args)
    );
    Ok(ExitCode::SUCCESS)
}

fn next_steps(node: u16, RecoverArgs { config, shard, .. }: &RecoverArgs) -> String {
    if let Some(id) = shard {
        return format!(
            "Next:\n  1. On every other host that has it, move the directory shard-{id} out of the \
             data directory.\n  2. Start the hosts.\n  3. Give the shard its other replicas: \
             quorate shard move {id} --to {node},HOST,HOST\nUntil then, host {node} has the only \
             copy of the data."
        );
    }
    format!(
        "Next:\n  1. Start replica {node} with its usual configuration. It serves requests \
         immediately.\n  2. Start every other replica with an EMPTY directory, even if it \
         survived. Move its old directory aside instead of deleting it.\n  3. Make them voters: quorate member ensure {}\n\
         Until then, replica {node} has the only copy of the data.",
        quoted(config)
    )
}

/// The ID of the lost cluster, if the directory's cluster was created by a recovery.
fn recovered_from(directory: &Path) -> Option<u64> {
    let log = LogReader::open(directory).ok()?;
    BootstrapRecord::decode(log.recovered().identity.bootstrap_record.as_ref()?)?.lost_cluster()
}

/// Fails if any replica of the old cluster is still running, because it could keep serving
/// alongside the new cluster.
fn check_stopped(
    args: &RecoverArgs,
    config: ReplicaFile,
    plan: &Recovery,
    server: &dyn Server,
) -> Result<()> {
    let logged = &plan.configuration().addresses;
    if super::is_written_by(&config.replica.directory, server)? {
        let mut addresses = BTreeSet::from_iter(config.client_addresses());
        addresses.extend(logged.iter().map(|at| at.client.clone()).filter(|at| !at.is_empty()));
        let port = config.client_port.unwrap_or_else(|| server.client_port());
        return check_polls(
            &Cluster::at_client_ports(Vec::from_iter(addresses), port).poll(),
            plan,
        );
    }

    let polls = match (config.admin_addresses().is_empty(), args.shard) {
        (true, _) => Vec::new(),
        (false, None) => Cluster::from_file(&args.config, None, server)?.poll(),
        (false, Some(id)) => {
            let hosts = Cluster::from_file(&args.config, None, server)?;
            let secret = hosts.admin_secret()?.clone();
            Cluster::of_shard(&Placement { id, addresses: hosts.addresses, secret }).poll()
        }
    };
    check_polls(&polls, plan)?;

    // A service may have no admin port, and the log doesn't record those of later members.
    let has_replied = |node: NodeId| {
        let admin = config.member(node.0).and_then(|it| it.admin.as_ref()).map(String::from);
        polls.iter().any(|poll| match &poll.status {
            Ok(status) => status.node == node,
            // The host runs, but not this shard.
            Err(AdminError::Failed(_)) => {
                args.shard.is_some() && admin.as_ref() == Some(&poll.address)
            }
            Err(_) => false,
        })
    };
    let listed = config.members.iter().map(|member| (NodeId(member.node), member.peer.to_string()));
    let peers: BTreeSet<_> =
        listed.chain(logged.iter().map(|at| (at.node, at.peer.clone()))).collect();
    for (node, address) in peers {
        if !has_replied(node) && admin::dial(&address).is_ok() {
            bail!(
                "replica {node} may still be running, because its peer address {} accepts \
                 connections: stop it first. If its directory survived, pass that with --merge",
                escape(&address)
            );
        }
    }
    Ok(())
}

/// Fails unless each poll has found no process, or a replica of another cluster.
fn check_polls(polls: &[Poll], plan: &Recovery) -> Result<()> {
    let cluster = plan.cluster();
    if let Some(rejection) = admin::rejection(polls) {
        bail!("cannot check that all replicas are stopped: {rejection}");
    }
    for poll in polls {
        if let Err(error @ AdminError::NoReply(_)) = &poll.status {
            bail!(
                "cannot check that all replicas are stopped: {} accepts connections but does not \
                 respond ({error}). A frozen replica could resume later, so kill its process or \
                 disconnect its host",
                poll.address
            );
        }
        // A replica that has too many connections, or runs another release, replies like this.
        if let Err(error @ AdminError::Reply(_)) = &poll.status {
            bail!(
                "cannot check that all replicas are stopped: a server at {} is still running, and \
                 may be one of them. Stop it or disconnect its host. It did not report its status \
                 ({error})",
                poll.address
            );
        }
        let Some(status) = poll.reachable() else { continue };
        if status.recovered_from == Some(cluster) {
            bail!(
                "cluster {cluster:016x} was already recovered, and replica {} at {} belongs to the \
                 new cluster. A second recovery would serve next to it. Move this directory aside, \
                 start this replica with an empty one, then add it as a member. `quorate replay \
                 --export` can get lost writes from the old directory",
                status.node,
                poll.address
            );
        }
        if status.cluster != Some(cluster) {
            continue;
        }
        if status.leader.is_some() {
            bail!(
                "replica {} at {} has a leader, so cluster {cluster:016x} has a quorum and needs \
                 no recovery. Start this replica normally instead",
                status.node,
                poll.address
            );
        }
        bail!(
            "replica {} of cluster {cluster:016x} is still running at {}: stop it first. If its \
             directory survived, pass that with --merge, because it may have entries that this \
             replica is missing",
            status.node,
            poll.address
        );
    }
    Ok(())
}

/// Describes the plan and what may be lost.
fn text(plan: &Recovery, directory: &str, cluster: &str) -> String {
    let list =
        |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let configuration = plan.configuration();
    let voters: Vec<NodeId> = configuration.voters.iter().map(|member| member.node).collect();
    let certain = plan.certain();
    let last = plan.last();
    let mut text = String::new();

    // Writing to a string cannot fail.
    let _ = writeln!(
        text,
        "cluster {cluster}, configuration {}: replicas {}; a quorum is {}",
        configuration.id,
        list(&voters),
        configuration.quorum(),
    );
    let _ = writeln!(
        text,
        "surviving: {}; missing: {}. The new cluster starts from replica {} in {directory}",
        match plan.here() {
            [] => "no voter".to_owned(),
            voters => format!("replica {}", list(voters)),
        },
        list(plan.missing()),
        plan.node()
    );

    let _ = writeln!(text, "COMMITTED  slots up to {certain}: kept");
    if last > certain {
        let _ = writeln!(
            text,
            "UNCERTAIN  {}: kept. A surviving replica accepted these writes, but they may not have \
             been committed",
            slot_range(certain.next(), last)
        );
    }
    if plan.holes() > 0 {
        let _ = writeln!(
            text,
            "           {} of them are not on any surviving replica, and will be left empty",
            plan.holes()
        );
    }

    if plan.may_lose() {
        let replaced = if last > certain { " or replaced by an uncertain one" } else { "" };
        let _ = writeln!(
            text,
            "LOST       entries that only the missing replicas have: any acknowledged write after \
             slot {certain}\n           may be missing{replaced}. There is no way to tell how many"
        );
    } else {
        let _ = writeln!(
            text,
            "LOST       no acknowledged write: a surviving replica has every committed entry"
        );
    }
    let _ = writeln!(
        text,
        "AFTERWARDS the new cluster has a different ID and an old replica that finds it at a\n\
         \x20          member's address stops serving for good. A majority of old replicas that \
         doesn't\n\
         \x20          would still serve. Commands that got no reply may or may not have been executed"
    );
    text
}
