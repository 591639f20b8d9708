//! `quorate restore`: creates a new cluster from a backup.

use crate::cli::RestoreArgs;
use crate::config::Config;
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::node::machine::KvMachine;
use crate::progress::{Counted, Progress, megabytes};
use crate::shell::quoted;
use anyhow::{Context, Result, bail};
use quorate::{MediumKind, NodeId};
use quorate_pmem_log::LogOptions;
use quorate_store::Limits;
use std::fs::File;
use std::io::Seek;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

/// Runs the command.
///
/// # Errors
/// When the backup is damaged or incomplete, or a directory is not empty. Then nothing is restored.
pub fn run(args: &RestoreArgs) -> Result<ExitCode> {
    if let Some(directory) = &args.dir {
        return restore_local(&args.file, directory);
    }

    let configs = args.config.iter().map(|path| Ok(Config::read(path)?));
    let configs = configs.collect::<Result<Vec<_>>>()?;
    restore(&args.file, &configs)?;
    let is_member = |node: u16| configs.iter().any(|config| config.replica.node == node);
    let mut listed = configs.iter().flat_map(|config| &config.members);
    if listed.any(|member| !is_member(member.node)) {
        print(
            "Next: start all replicas. The others need an EMPTY directory, or this same backup.\n\
             The new cluster serves when all of them run.\n",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Restores a cluster for `quorate cluster`.
fn restore_local(backup: &Path, directory: &Path) -> Result<ExitCode> {
    let directory = ClusterDirectory::lock(manifest::directory(Some(directory))?)?;
    let path = &directory.path;
    if Manifest::read(path)?.is_some() {
        bail!("there is a cluster in {}: choose another directory", path.display());
    }

    let manifest = Manifest::default();
    let configs: Vec<Config> =
        (1..=manifest.replicas).map(|node| manifest.config(path, node)).collect();
    restore(backup, &configs).inspect_err(|_| directory.discard())?;
    manifest.write(path)?;
    print(&format!("Start it with: quorate cluster --dir {}\n", quoted(path)));
    Ok(ExitCode::SUCCESS)
}

/// Writes the backup into the directories of these replicas.
fn restore(backup: &Path, configs: &[Config]) -> Result<()> {
    let started = Instant::now();
    let members: Vec<LogOptions> = configs.iter().map(log_options).collect();
    if members.iter().any(|member| member.medium == MediumKind::Memory) {
        bail!("durability = \"memory\" has no directory to restore to");
    }

    let file = File::open(backup).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, input) = file.with_context(|| format!("cannot read {}", backup.display()))?;
    // A pipe can be read only once.
    if input.metadata()?.is_file() {
        quorate_replica::check_backup(&input, &mut KvMachine::new(Limits::default()))
            .with_context(|| format!("{} was not restored", backup.display()))?;
        (&input).rewind()?;
    }
    let mut progress = Progress::new("restored");
    progress.set_total(bytes);
    let restored =
        quorate_replica::restore(Counted { input, progress }, &members, quorate_replica::random);
    let restored = restored.with_context(|| format!("{} was not restored", backup.display()))?;

    print(&format!(
        "restored {} MB in {:.1} s, all writes up to slot {} of cluster {:016x}\n",
        megabytes(bytes),
        started.elapsed().as_secs_f64(),
        restored.slot,
        restored.source
    ));
    Ok(())
}

fn log_options(config: &Config) -> LogOptions {
    LogOptions {
        directory: config.replica.directory.clone(),
        medium: config.replica.durability,
        node: NodeId(config.replica.node),
        segment_bytes: config.replica.segment_bytes,
    }
}

/// The restore is complete, whether or not its result can be printed.
fn print(text: &str) {
    let _ = io::stdout().write_all(text.as_bytes());
}
