//! `--shard`, which repeats a command for some shards, and the commands for whole hosts.

mod arguments;
mod layout;
mod moves;
pub(crate) mod status;

pub use arguments::{BalanceArgs, DrainArgs, HostArgs, PlaceArgs, ShardCommand};
pub use arguments::{Placement, ShardOption, ShardSet};
pub use moves::{balance, drain, restore, run};

use crate::admin::{self, Cluster};
use crate::arguments::{
    ActivateArgs, ClusterAddressArgs, Command, CredentialArgs, InitArgs, MemberCommand,
    SessionsCommand, StatusArgs, TopArgs, TransferArgs,
};
use crate::output::escape;
use crate::server::Server;
use anyhow::{Result, bail, ensure};
use quorate::admin::{Hosts, Survey};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The options with which a command selects its replicas, and the addresses among its arguments.
enum Target<'a> {
    Cluster(&'a mut ClusterAddressArgs, &'a [String]),
    /// The command is only for the replicas at these addresses.
    Replicas(&'a mut CredentialArgs, &'a [String]),
}

impl<'a> Target<'a> {
    fn of(command: &'a mut Command) -> Option<Self> {
        use MemberCommand::{Add, Ensure, List, Move, Promote, Remove, Replace};
        Some(match command {
            Command::Status(StatusArgs { cluster, replicas, .. })
            | Command::Top(TopArgs { cluster, replicas }) => Self::Cluster(cluster, replicas),
            Command::Init(InitArgs { cluster, .. })
            | Command::Transfer(TransferArgs { cluster, .. })
            | Command::Activate(ActivateArgs { cluster, .. })
            | Command::ResetTime(cluster)
            | Command::Member(List(cluster))
            | Command::Sessions(
                SessionsCommand::List { cluster, .. } | SessionsCommand::End { cluster, .. },
            ) => Self::Cluster(cluster, &[]),
            Command::Member(
                Add { args, .. }
                | Promote { args, .. }
                | Remove { args, .. }
                | Replace { args, .. }
                | Ensure { args, .. }
                | Move { args, .. },
            ) => Self::Cluster(&mut args.cluster, &[]),
            Command::Checkpoint(args) => Self::Replicas(&mut args.credentials, &args.addr),
            Command::Rebuild(args) => {
                Self::Replicas(&mut args.credentials, std::slice::from_ref(&args.addr))
            }
            _ => return None,
        })
    }

    fn option(self) -> &'a mut ShardOption {
        match self {
            Self::Cluster(args, _) => &mut args.shard,
            Self::Replicas(args, _) => &mut args.shard,
        }
    }
}

/// Has `run` run `command` once for each shard that it selects, or just once if it selects none.
pub(crate) fn dispatch(
    command: &Command,
    server: &dyn Server,
    run: impl Fn(&Command) -> Result<ExitCode>,
) -> Result<ExitCode> {
    let mut copy = command.clone();
    let Some(set) = Target::of(&mut copy).and_then(|it| it.option().shard.clone()) else {
        return run(command);
    };
    match command {
        // These show the hosts, instead of one shard after another.
        Command::Status(_) | Command::Top(_) if set == ShardSet::All => return run(command),
        Command::Top(_)
        | Command::Status(StatusArgs { json: true, .. })
        | Command::Sessions(SessionsCommand::List { json: true, .. }) => {
            ensure!(set.is_one(), "this output is for one shard at a time: pass a single ID");
        }
        Command::Member(MemberCommand::Ensure { .. }) => {
            bail!(
                "a configuration file lists hosts, not a shard's members: use `quorate shard move`"
            )
        }
        _ => {}
    }
    let (hosts, is_local) = match Target::of(&mut copy).expect("it has the option") {
        Target::Cluster(args, addresses) => (Cluster::select(args, addresses, server)?, false),
        Target::Replicas(args, at) => (Cluster::with_credentials(at, args, server)?, true),
    };
    for_each(&hosts, &set, is_local, |placement| {
        Target::of(&mut copy).expect("it has the option").option().placement = Some(placement);
        run(&copy)
    })
}

/// Calls `run` for each shard in `set`, even if some fail, and returns the worst exit code. If the
/// command `is_local`, only the replicas at the addresses of `hosts` count.
pub(crate) fn for_each(
    hosts: &Cluster,
    set: &ShardSet,
    is_local: bool,
    mut run: impl FnMut(Placement) -> Result<ExitCode>,
) -> Result<ExitCode> {
    let (secret, mut survey) = (hosts.admin_secret()?, survey(&connect(hosts)?)?);
    if is_local {
        survey.hosts.retain(|_, (address, _)| hosts.addresses.contains(address));
        survey.silent.retain(|address, _| hosts.addresses.contains(address));
        ensure!(survey.silent.is_empty(), "{}", silences(&survey).join("; "));
    }
    let mut run = |id| {
        let holders = survey.replicas(id).map(|(node, _)| survey.hosts[&node].0.clone());
        let addresses = Vec::from_iter(holders);
        ensure!(!addresses.is_empty(), "none of the hosts that answered has shard {id}");
        run(Placement { id, addresses, secret: secret.clone() })
    };
    let (mut failed, mut has_error) = (Vec::new(), false);
    for id in set.or(survey.shards()) {
        if set.is_one() {
            return run(id);
        }
        println!("shard {id}:");
        let outcome = run(id).inspect_err(|it| eprintln!("error: {}", crate::program::chain(it)));
        has_error |= !outcome.as_ref().is_ok_and(|code| *code != ExitCode::from(2));
        failed.extend((!outcome.is_ok_and(|code| code == ExitCode::SUCCESS)).then_some(id));
    }
    if !failed.is_empty() {
        eprintln!("error: this did not succeed for {}", quorate::status::name_shards(failed));
        return Ok(ExitCode::from(1 + u8::from(has_error)));
    }
    check_all_found(&survey, set)?;
    Ok(ExitCode::SUCCESS)
}

/// The backup of shard `id` in `path`, or `path` itself unless that is a directory.
pub(crate) fn backup_file(path: &Path, id: u16) -> PathBuf {
    if path.is_dir() { path.join(format!("shard-{id}.backup")) } else { path.into() }
}

fn connect(hosts: &Cluster) -> Result<Hosts> {
    Ok(Hosts::new(&hosts.addresses, hosts.admin_secret()?.clone()))
}

/// Fails if no host answers.
fn survey(hosts: &Hosts) -> Result<Survey> {
    let survey = admin::runtime()?.block_on(hosts.survey());
    ensure!(!survey.hosts.is_empty(), "no host answered: {}", silences(&survey).join("; "));
    Ok(survey)
}

fn silences(survey: &Survey) -> Vec<String> {
    survey.silent.iter().map(|(address, error)| escape(&format!("{address}: {error}"))).collect()
}

/// The size of the smallest shard. As many silent hosts could hide one like it.
fn fewest_replicas(survey: &Survey) -> Option<usize> {
    let shards = survey.hosts.values().flat_map(|(_, host)| &host.shards);
    shards.map(|shard| shard.voters.len()).filter(|voters| *voters > 0).min()
}

fn has_all_shards(survey: &Survey) -> bool {
    survey.silent.len() < fewest_replicas(survey).unwrap_or(1)
}

fn check_all_found(survey: &Survey, set: &ShardSet) -> Result<()> {
    ensure!(
        *set != ShardSet::All || has_all_shards(survey),
        "shards that are only on the silent hosts were left out: {}",
        silences(survey).join("; ")
    );
    Ok(())
}
