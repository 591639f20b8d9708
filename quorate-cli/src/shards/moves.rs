//! `quorate shard`, `drain` and `balance`. They plan from one survey of the hosts, and leave each
//! shard to a call of [`Hosts`], so it is always safe to run them again.

use super::arguments::REPLICAS;
use super::layout::{Layout, Nodes, Shard, list};
use super::{BalanceArgs, DrainArgs, HostArgs, PlaceArgs, ShardCommand, ShardSet};
use super::{backup_file, check_all_found, connect, fewest_replicas, silences, status, survey};
use crate::admin::{self, Cluster};
use crate::arguments::{ADMIN_SECRET_VARIABLE, ClusterAddressArgs};
use crate::output::{escape, quantity};
use crate::server::Server;
use anyhow::{Context, Result, ensure};
use quorate::NodeId;
use quorate::admin::{Error, Hosts, Survey};
use quorate::status::name_shards;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::task::JoinSet;

/// How many shards a command works on at a time. After as many failures, it begins no more.
const PARALLEL: usize = 8;

enum Job {
    Create(Nodes),
    Restore(Nodes, PathBuf),
    Move { from: Nodes, to: Nodes },
    Delete,
}

impl Job {
    async fn run(&self, hosts: &Hosts, id: u16) -> Result<bool, Error> {
        match self {
            Self::Create(nodes) => hosts.create(id, nodes.clone()).await,
            Self::Restore(nodes, file) => hosts.restore(id, file, nodes.clone()).await,
            Self::Move { to, .. } => hosts.move_to(id, to.clone()).await,
            Self::Delete => hosts.delete(id).await,
        }
    }

    fn describe(&self, id: u16) -> String {
        match self {
            Self::Create(nodes) => format!("create shard {id} on {}", list(nodes)),
            Self::Restore(nodes, _) => format!("restore shard {id} on {}", list(nodes)),
            Self::Move { from, to } if from == to => format!("tidy up shard {id} on {}", list(to)),
            Self::Move { from, to } => {
                format!("move shard {id} from {} to {}", list(from), list(to))
            }
            Self::Delete => format!("delete shard {id}"),
        }
    }
}

/// Runs the jobs, and prints a line for each.
fn work(hosts: &Hosts, jobs: Vec<(u16, Job)>) -> Result<ExitCode> {
    let (total, mut jobs, mut failed) = (jobs.len(), jobs.into_iter(), BTreeSet::new());
    admin::runtime()?.block_on(async {
        let mut running = JoinSet::new();
        for number in 1.. {
            let room = if failed.len() < PARALLEL { PARALLEL - running.len() } else { 0 };
            for (id, job) in jobs.by_ref().take(room) {
                let hosts = hosts.clone();
                running.spawn(async move { (id, job.describe(id), job.run(&hosts, id).await) });
            }
            let Some(ended) = running.join_next().await else { break };
            let (id, what, outcome) = ended.expect("a call does not panic");
            failed.extend(outcome.is_err().then_some(id));
            match outcome {
                Ok(true) => println!("[{number}/{total}] {what}: done"),
                Ok(false) => println!("[{number}/{total}] {what}: done before, nothing changed"),
                Err(error) => {
                    eprintln!("[{number}/{total}] {what}: {}", escape(&error.to_string()))
                }
            }
        }
    });
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    failed.extend(jobs.map(|(id, _)| id));
    eprintln!("error: not done for {}. It is safe to run this again", name_shards(failed));
    Ok(ExitCode::FAILURE)
}

/// The hosts, including those that only the others know of, and what they have.
fn open(args: &HostArgs, server: &dyn Server) -> Result<(Hosts, Survey)> {
    let HostArgs { addr, config, admin_secret_file, timeout } = args.clone();
    let args = ClusterAddressArgs { addr, config, admin_secret_file, ..Default::default() };
    let mut cluster = Cluster::select(&args, &[], server)?;
    let survey = survey(&connect(&cluster)?)?;
    silences(&survey).iter().for_each(|silence| eprintln!("warning: no answer from {silence}"));
    let answered = survey.hosts.values().map(|(address, _)| address);
    cluster.addresses = answered.chain(survey.silent.keys()).cloned().collect();
    Ok((timeout.into_iter().fold(connect(&cluster)?, Hosts::with_timeout), survey))
}

/// A repeated ID is probably a slip for another, and would cost a shard a replica.
fn nodes(ids: &[u16]) -> Result<Nodes> {
    let mut nodes = Nodes::new();
    for &id in ids {
        ensure!(nodes.insert(NodeId(id)), "host {id} is listed twice");
    }
    Ok(nodes)
}

/// Runs `quorate shard`.
///
/// # Errors
/// If no host answers, or the request makes no sense. Nothing has changed then.
pub fn run(command: &ShardCommand, server: &dyn Server) -> Result<ExitCode> {
    match command {
        ShardCommand::List(args) => {
            print!("{}", status::shards(&open(args, server)?.1));
            Ok(ExitCode::SUCCESS)
        }
        ShardCommand::Create { shards, place } => {
            ensure!(*shards != ShardSet::All, "name the shards to create, such as `0-31`");
            create(shards.or(BTreeSet::new()), place, server, |_, nodes| Job::Create(nodes))
        }
        ShardCommand::Restore { shards, path, place } => {
            let ids = if shards.is_one() { BTreeSet::new() } else { backed_up(path)? };
            let ids = shards.or(ids);
            ensure!(!ids.is_empty(), "{} has no file `shard-ID.backup`", path.display());
            create(ids, place, server, |id, nodes| Job::Restore(nodes, backup_file(path, id)))
        }
        ShardCommand::Move { shards, to, shrink, hosts } => {
            let ((hosts, survey), to) = (open(hosts, server)?, nodes(to)?);
            check_all_found(&survey, shards)?;
            let layout = Layout::of(&survey, []);
            let job = |id| {
                let shard = layout.shards.get(&id);
                let from = shard.with_context(|| format!("there is no shard {id}"))?.voters.clone();
                ensure!(
                    *shrink || to.len() >= from.len(),
                    "shard {id} is on the hosts {}, and would have fewer replicas: list all of its \
                     future hosts after --to, or pass --shrink",
                    list(&from)
                );
                Ok((id, Job::Move { from, to: to.clone() }))
            };
            let ids = shards.or(layout.shards.keys().copied().collect());
            work(&hosts, ids.into_iter().map(job).collect::<Result<_>>()?)
        }
        ShardCommand::Delete { shards, accept_loss, hosts } => {
            let (hosts, survey) = open(hosts, server)?;
            check_all_found(&survey, shards)?;
            let ids = shards.or(survey.shards());
            if *accept_loss {
                return work(&hosts, ids.into_iter().map(|id| (id, Job::Delete)).collect());
            }
            match &ids & &survey.shards() {
                found if found.is_empty() => println!("No host that answered has such a shard."),
                found => println!("This would delete {}, with all data.", name_shards(found)),
            }
            println!("Nothing was changed. To proceed, add --accept-loss.");
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Runs `quorate restore --shard`, where `config` has at most one file.
///
/// # Errors
/// See [`run`].
pub fn restore(
    shards: &ShardSet,
    path: &Path,
    config: &[PathBuf],
    server: &dyn Server,
) -> Result<ExitCode> {
    ensure!(config.len() <= 1, "shards are restored through running hosts: pass one --config");
    let config = crate::config::location::restore_targets(config)?.pop();
    let admin_secret_file = std::env::var_os(ADMIN_SECRET_VARIABLE).map(PathBuf::from);
    let hosts = HostArgs { config, admin_secret_file, ..HostArgs::default() };
    let place = PlaceArgs { on: Vec::new(), replicas: REPLICAS, hosts };
    run(&ShardCommand::Restore { shards: shards.clone(), path: path.into(), place }, server)
}

/// The shards that have a backup in `directory`.
fn backed_up(directory: &Path) -> Result<BTreeSet<u16>> {
    let files = std::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let files = files.with_context(|| format!("cannot list {}", directory.display()))?;
    let id = |file: std::fs::DirEntry| {
        file.file_name().to_str()?.strip_prefix("shard-")?.strip_suffix(".backup")?.parse().ok()
    };
    Ok(files.into_iter().filter_map(id).collect())
}

fn create(
    ids: BTreeSet<u16>,
    place: &PlaceArgs,
    server: &dyn Server,
    job: impl Fn(u16, Nodes) -> Job,
) -> Result<ExitCode> {
    let (hosts, survey) = open(&place.hosts, server)?;
    let mut layout = Layout::of(&survey, survey.hosts.keys().copied());
    let is_complete = fewest_replicas(&survey).is_none_or(|count| survey.silent.len() < count);
    let mut jobs = Vec::new();
    for id in ids {
        // An earlier run may have chosen the hosts already.
        let found = survey.newest(id).or(survey.replicas(id).next());
        ensure!(
            found.is_some() || is_complete,
            "shard {id} may exist on the silent hosts, so nothing was changed: {}",
            silences(&survey).join("; ")
        );
        let nodes = match found {
            _ if !place.on.is_empty() => nodes(&place.on)?,
            Some((node, shard)) if shard.voters.is_empty() => Nodes::from([node]),
            Some((_, shard)) => shard.voters.iter().copied().collect(),
            None => layout.place(place.replicas.into())?,
        };
        jobs.push((id, job(id, nodes)));
    }
    work(&hosts, jobs)
}

/// Plans with `plan`, and moves the shards that it changes or that `is_untidy` selects. The hosts
/// in `excluded` get none.
fn rearrange(
    args: &BalanceArgs,
    (hosts, survey): &(Hosts, Survey),
    excluded: &Nodes,
    plan: impl FnOnce(&mut Layout) -> Result<()>,
    is_untidy: impl Fn(&Shard) -> bool,
) -> Result<ExitCode> {
    let answered = Nodes::from_iter(survey.hosts.keys().copied());
    let among = if args.among.is_empty() { answered.clone() } else { nodes(&args.among)? };
    let silent = &among - &answered;
    ensure!(silent.is_empty(), "host {} is unknown, or did not answer", list(&silent));
    let mut layout = Layout::of(survey, &among - excluded);
    plan(&mut layout)?;

    let due = layout.shards.into_iter().filter(|(_, it)| it.wanted != it.voters || is_untidy(it));
    let jobs =
        Vec::from_iter(due.map(|(id, it)| (id, Job::Move { from: it.voters, to: it.wanted })));
    let loads = layout.loads.iter().map(|(node, load)| format!("{load} on host {node}"));
    let (count, loads) =
        (quantity(jobs.len(), "shard", "shards"), Vec::from_iter(loads).join(", "));
    println!("{count} to move. Replicas afterwards: {loads}.");
    if !args.dry_run {
        return work(hosts, jobs);
    }
    jobs.iter().for_each(|(id, job)| println!("would {}", job.describe(*id)));
    Ok(ExitCode::SUCCESS)
}

/// Runs `quorate balance`.
///
/// # Errors
/// If no host answers, or one that was named does not.
pub fn balance(args: &BalanceArgs, server: &dyn Server) -> Result<ExitCode> {
    let plan = |layout: &mut Layout| {
        layout.balance();
        Ok(())
    };
    let is_untidy = |shard: &Shard| shard.needs_repair || !shard.extras.is_empty();
    rearrange(args, &open(&args.hosts, server)?, &Nodes::new(), plan, is_untidy)
}

/// Runs `quorate drain`.
///
/// # Errors
/// If there are too few other hosts, or the hosts are unknown.
pub fn drain(args: &DrainArgs, server: &dyn Server) -> Result<ExitCode> {
    let (drained, opened) = (nodes(&args.nodes)?, open(&args.targets.hosts, server)?);
    let (hosts, before) = &opened;
    check_all_found(before, &ShardSet::All)?;
    let known = before.hosts.values().flat_map(|(_, host)| &host.addresses).map(|at| at.node);
    let unknown = &drained - &known.collect();
    ensure!(unknown.is_empty(), "host {} did not answer, and no shard uses it", list(&unknown));

    let plan = |layout: &mut Layout| drained.iter().try_for_each(|node| layout.drain(*node));
    let is_untidy = |shard: &Shard| !shard.extras.is_disjoint(&drained);
    let code = rearrange(&args.targets, &opened, &drained, plan, is_untidy)?;
    if code != ExitCode::SUCCESS || args.targets.dry_run {
        return Ok(code);
    }
    let (after, mut code) = (survey(hosts)?, code);
    for node in &drained {
        match after.hosts.get(node).map(|(_, host)| &host.shards) {
            None => println!("Host {node} did not answer, so it keeps its outdated replicas."),
            Some(left) if left.is_empty() => println!("Host {node} is empty, and can be stopped."),
            Some(left) => {
                let left = name_shards(left.iter().map(|shard| shard.id));
                eprintln!("error: host {node} still has {left}: see `quorate status`");
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
