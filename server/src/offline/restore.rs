//! `quorate restore`: creates a new cluster from a backup, or from an RDB file of Redis.

use crate::cli::RestoreArgs;
use crate::config::Config;
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::node::machine::{KvMachine, KvView};
use crate::progress::{Counted, Progress, megabytes};
use crate::shell::quoted;
use anyhow::{Context, Result, bail};
use quorate::{Builder, MediumKind, Replica, random};
use quorate_store::{Limits, rdb};
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

const BUFFER_BYTES: usize = 1 << 20;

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
    print("Next: start all replicas, and run `quorate init` to create the new cluster.\n");
    if listed.any(|member| !is_member(member.node)) {
        print("The others need an EMPTY directory, or this same backup.\n");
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
    directory.request_init()?;
    manifest.write(path)?;
    print(&format!("Start it with: quorate cluster --dir {}\n", quoted(path)));
    Ok(ExitCode::SUCCESS)
}

/// Writes the backup into the directories of these replicas.
fn restore(backup: &Path, configs: &[Config]) -> Result<()> {
    let started = Instant::now();
    let members: Vec<Builder> = configs.iter().map(builder).collect();
    if configs.iter().any(|config| config.replica.durability == MediumKind::Memory) {
        bail!("durability = \"memory\" has no directory to restore to");
    }

    let file = File::open(backup).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, input) = file.with_context(|| format!("cannot read {}", backup.display()))?;
    let mut header = Vec::new();
    (&input).take(rdb::HEADER_BYTES as u64).read_to_end(&mut header)?;
    let is_rdb = rdb::version(&header).is_some();
    let failed = || format!("{} was not restored", backup.display());

    // A pipe can be read only once.
    let mut identity = [random(), random(), random()];
    if input.metadata()?.is_file() {
        let whole = header.chain(&input);
        match is_rdb {
            true => identity = identify(whole).with_context(failed)?,
            false => {
                let machine = &mut KvMachine::new(Limits::default());
                quorate::backup::load(whole, machine).with_context(failed)?;
            }
        }
        (&input).seek(io::SeekFrom::Start(header.len() as u64))?;
    }
    let mut progress = Progress::new("restored");
    progress.set_total(bytes);
    let mut input = Counted { input: header.chain(input), progress };
    if is_rdb {
        let keys = import(input, identity, &members).with_context(failed)?;
        let seconds = started.elapsed().as_secs_f64();
        print(&format!("imported {keys} keys in {seconds:.1} s\n"));
        return Ok(());
    }

    let restored = quorate::backup::restore(&mut input, &members);
    let restored = restored.with_context(failed)?;

    print(&format!(
        "restored {} MB in {:.1} s, all writes up to slot {} of cluster {:016x}\n",
        megabytes(input.progress.done()),
        started.elapsed().as_secs_f64(),
        restored.slot,
        restored.source
    ));
    Ok(())
}

/// Three numbers that depend on the whole file, so that each machine imports it to the same state.
fn identify(input: impl Read) -> io::Result<[u64; 3]> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut hasher = Sha256::new();
    while let piece @ [_, ..] = input.fill_buf()? {
        hasher.update(piece);
        let length = piece.len();
        input.consume(length);
    }
    let digest = hasher.finalize();
    Ok([0, 1, 2].map(|index| u64::from_le_bytes(digest.as_chunks().0[index])))
}

/// Imports an RDB file, and returns its number of keys. Nothing is written before its end is read.
fn import(
    input: impl Read,
    [digest, hash_key @ ..]: [u64; 3],
    members: &[Builder],
) -> Result<usize> {
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let store = rdb::import(input, Limits::default(), hash_key)?;
    let view = Box::new(KvView(store.freeze().into_view()));
    quorate::backup::import(view, digest, members)?;
    Ok(store.len())
}

/// A replica with those options that its directory depends on.
fn builder(config: &Config) -> Builder {
    Replica::builder(config.replica.node)
        .directory(&config.replica.directory)
        .medium(config.replica.durability)
        .segment_bytes(config.replica.segment_bytes)
}

/// The restore is complete, whether or not its result can be printed.
fn print(text: &str) {
    let _ = io::stdout().write_all(text.as_bytes());
}
