//! What `quorate restore` adds for the server: it checks that the data set loads, imports Redis RDB
//! files, and creates local clusters.

use crate::arguments::RestoreArgs;
use crate::backup::{expiry_note, load, summarize};
use crate::config::{Config, memory};
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::{RedisServer, random};
use anyhow::{Context, Result, anyhow, bail};
use quorate::Builder;
use quorate_cli::backup::Summary;
use quorate_cli::backup_file::Tee;
use quorate_cli::config::location;
use quorate_cli::offline::restore::{self, Input, print};
use quorate_cli::output::{escape, quantity};
use quorate_cli::progress::megabytes;
use quorate_cli::shell::quoted;
use quorate_machine::checkpoint_view;
use quorate_store::{Collection, Item, Kind, Limits, Store, rdb};
use sha2::{Digest, Sha256};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

const BUFFER_BYTES: usize = 1 << 20;

/// Runs the command.
///
/// # Errors
/// If the backup is corrupt or incomplete, or a directory is not empty. In that case nothing is
/// restored.
pub fn run(args: &RestoreArgs) -> Result<ExitCode> {
    if let Some(shards) = &args.shard {
        return quorate_cli::shards::restore(shards, &args.file, &args.config, &RedisServer);
    }
    let mut input = Input::open(&args.file, rdb::HEADER_BYTES)?;
    if let Some(directory) = &args.dir {
        return restore_local(args, input, directory);
    }
    let files = location::restore_targets(&args.config)?;
    if rdb::version(input.start()).is_none() && !input.is_written_by(&RedisServer)? {
        return restore::run(input, &files, &RedisServer);
    }

    for path in &files {
        if let Some(service) = quorate_cli::config::service_of(path) {
            bail!(
                "{}: it contains Redis data, but {} is for the service `{}`. Use a backup of that \
                 service, or the Redis server's configuration file",
                input.failure(),
                path.display(),
                escape(&service)
            );
        }
    }
    let configs = files.iter().map(|path| Config::read(path));
    let configs = configs.collect::<Result<Vec<_>>>()?;
    restore(args, input, &configs)?;
    restore::print_next_steps(&with_defaults(&configs));
    Ok(ExitCode::SUCCESS)
}

fn with_defaults(configs: &[Config]) -> Vec<quorate::config::Config> {
    configs.iter().map(Config::with_defaults).collect()
}

/// Restores a cluster for `quorate cluster`.
fn restore_local(args: &RestoreArgs, input: Input, directory: &Path) -> Result<ExitCode> {
    let directory = ClusterDirectory::lock(manifest::directory(Some(directory))?)?;
    let path = &directory.path;
    if Manifest::read(path)?.is_some() {
        bail!("there is already a cluster in {}: choose another directory", path.display());
    }

    let manifest = Manifest::default();
    let configs: Vec<Config> =
        (1..=manifest.replicas).map(|node| manifest.config(path, node)).collect();
    restore(args, input, &configs).inspect_err(|_| directory.discard())?;
    directory.request_init()?;
    manifest.write(path)?;
    print(&format!("Start it with: quorate cluster --dir {}\n", quoted(path)));
    Ok(ExitCode::SUCCESS)
}

/// Writes the backup into the directories of these replicas.
fn restore(args: &RestoreArgs, input: Input, configs: &[Config]) -> Result<()> {
    let started = Instant::now();
    let members = restore::builders(&with_defaults(configs))?;
    let failed = input.failure();
    if rdb::version(input.start()).is_some() {
        // A pipe can only be read once, so it gets a random identity.
        let identity = input.preview(|whole| Ok(identify(whole)?))?;
        let [digest, hash_key @ ..] = identity.unwrap_or_else(|| [random(), random(), random()]);
        let store = read_rdb(input.into_reader()?, hash_key, configs, args);
        let store = store.context(failed.clone())?;
        let view = checkpoint_view(&store);
        quorate::backup::import(view, quorate_store::VERSION, digest, &members).context(failed)?;
        let keys = quantity(store.len(), "key", "keys");
        let seconds = started.elapsed().as_secs_f64();
        print(&format!("imported {keys} in {seconds:.1} s\n"));
        return Ok(());
    }

    let note = input.preview(|whole| Ok(expiry_note(load(whole)?.1.store())))?;
    let note = note.unwrap_or_default();
    let summary = restore_backup(input.into_reader()?, &members).context(failed)?;
    let seconds = started.elapsed().as_secs_f64();
    print(&format!("restored {summary}, in {seconds:.1} s\n{note}"));
    Ok(())
}

/// Restores a backup, and summarizes it on another thread, since a pipe can be read only once.
fn restore_backup(input: impl Read, members: &[Builder]) -> Result<Summary> {
    let (mut copy, output) = io::pipe()?;
    let summary = std::thread::spawn(move || {
        let summary = summarize(&mut copy);
        // Drain the pipe, so that the restore reports any corruption instead of failing on a closed
        // pipe.
        let _ = io::copy(&mut copy, &mut io::sink());
        summary
    });
    quorate::backup::restore(Tee { input, output }, members)?;
    let summary = summary.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    summary.map_err(|error| {
        anyhow!(
            "a Quorate server cannot load this backup: {error}. Before you try again, remove what \
             this command wrote to the data directories"
        )
    })
}

/// Derives three numbers from the whole file, so that importing it gives the same state on every
/// host.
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

/// Reads an RDB file to its end, for the replicas with these configurations.
fn read_rdb(
    input: impl Read,
    hash_key: [u64; 2],
    configs: &[Config],
    args: &RestoreArgs,
) -> Result<Store> {
    let limit_of = |config: &Config| match memory::dataset_bytes_max(config) {
        0 => u64::MAX,
        bytes => bytes,
    };
    let memory_max = configs.iter().map(limit_of).min().unwrap_or(u64::MAX);
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let imported = match rdb::import(input, (Limits::default(), memory_max), hash_key) {
        Err(rdb::Error::TooLarge) if args.dir.is_some() => bail!(
            "the data needs more than the {} MB that each replica of a local cluster can hold on \
             this host: use a host with more memory, or restore to separate hosts with --config",
            megabytes(memory_max)
        ),
        Err(rdb::Error::TooLarge) => bail!(
            "the data needs more than the memory limit of {} MB: raise `dataset_bytes_max` under \
             [limits] in the configuration, or use a host with more memory",
            megabytes(memory_max)
        ),
        imported => imported?,
    };

    if !imported.skipped.is_empty() {
        let list: String = imported.skipped.iter().map(|what| format!("  {what}\n")).collect();
        if !args.skip_unsupported {
            bail!(
                "these records are not supported:\n\
                 {list}Remove them and save the RDB file again, or import everything else with \
                 --skip-unsupported"
            );
        }
        print(&format!("warning: these records were skipped:\n{list}"));
    }
    if imported.is_append_only_base && !is_whole_append_only_directory(&args.file) {
        let problem = "this is the base file of an append-only (AOF) directory, which lacks the \
                       writes since the last rewrite";
        if !args.skip_unsupported {
            bail!(
                "{problem}. Start Redis on that directory and create a complete file with \
                 `redis-cli --rdb FILE`, or import only the base with --skip-unsupported"
            );
        }
        print(&format!("warning: {problem}\n"));
    }
    warn_about_unusable_keys(&imported.store);
    Ok(imported.store)
}

/// Whether a manifest next to `base` lists it, and all other files in that manifest are empty.
fn is_whole_append_only_directory(base: &Path) -> bool {
    let Ok(base) = base.canonicalize() else { return false };
    let covers_everything = |manifest: String| {
        // A line looks like `file appendonly.aof.1.incr.aof seq 1 type i`.
        let lines = manifest.lines().filter(|line| !line.starts_with('#'));
        let files = lines.map(|line| base.with_file_name(line.split(' ').nth(1).unwrap_or(line)));
        let (bases, others): (Vec<_>, Vec<_>) = files.partition(|file| *file == base);
        !bases.is_empty() && others.iter().all(|it| it.metadata().is_ok_and(|it| it.len() == 0))
    };
    let siblings = base.parent().and_then(|it| it.read_dir().ok()).into_iter().flatten().flatten();
    let manifests =
        siblings.map(|it| it.path()).filter(|it| it.extension() == Some("manifest".as_ref()));
    manifests.flat_map(std::fs::read_to_string).any(covers_everything)
}

/// Warns about keys that import as ordinary types, but whose commands Quorate does not have.
fn warn_about_unusable_keys(store: &Store) {
    let mut found = [
        (["key is a HyperLogLog", "keys are HyperLogLogs"], "PF*"),
        (["key looks like a geo index", "keys look like geo indexes"], "GEO*"),
    ]
    .map(|(what, commands)| (what, commands, 0, String::new()));
    for Item { key, string, collection, .. } in store.databases().iter().flat_map(|it| it.items()) {
        let (.., count, example) = match collection {
            None if is_hyperloglog(string) => &mut found[0],
            Some(collection) if is_geo_index(&collection) => &mut found[1],
            _ => continue,
        };
        if *count == 0 {
            *example = key[..key.len().min(128)].escape_ascii().to_string();
        }
        *count += 1;
    }
    for ([one, many], commands, count, example) in found.into_iter().filter(|it| it.2 > 0) {
        let keys = quantity(count, one, many);
        print(&format!(
            "warning: {keys}, such as \"{example}\". The data is imported, but Quorate \
             has no {commands} commands\n"
        ));
    }
}

/// The header has 16 bytes: the magic, the encoding, three zeros, and a cached count.
fn is_hyperloglog(value: &[u8]) -> bool {
    value.len() >= 16 && matches!(value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..])
}

/// A geo index is a sorted set whose scores are 52-bit geohashes. Nothing else marks it, so this is
/// a guess. Scores below 2^44 are more likely to be counters or times in milliseconds.
fn is_geo_index(collection: &Collection) -> bool {
    let is_geohash = |member: Vec<Vec<u8>>| {
        let score = std::str::from_utf8(&member[1]).ok().and_then(|text| text.parse::<u64>().ok());
        score.is_some_and(|score| (1 << 44..1 << 52).contains(&score))
    };
    collection.kind() == Kind::SortedSet && collection.export().take(100).all(is_geohash)
}
