//! `quorate backup`: copies the state of a running cluster into a file.

use crate::admin::{self, BackupParts, Cluster};
use crate::arguments::BackupArgs;
use crate::backup_file::{Destination, Output, Tee};
use crate::output::quantity;
use crate::point_in_time::format_time;
use crate::progress::{Progress, format_size};
use crate::server::Server;
use crate::shards;
use anyhow::{Context, Result, bail};
use quorate::Bytes;
use quorate::admin::{BackupPart, Request};
use quorate::backup::{self, Source};
use quorate::status::RoleName;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How a backup is stored. The server adds what it knows about its own data.
pub trait Format {
    /// Verifies the backup in `input`, which comes from `application`, and writes it to `output`.
    ///
    /// # Errors
    /// If the backup is incomplete or corrupt, or cannot be written.
    fn write(
        &self,
        application: &str,
        input: impl Read,
        output: &mut Output<'_>,
    ) -> Result<Summary>;

    /// Checks that the file `new` may replace the one at `path`.
    ///
    /// # Errors
    /// See [`backup::check_replacement`].
    fn check_replacement(&self, path: &Path, new: File) -> io::Result<()> {
        backup::check_replacement(path, new)
    }
}

/// Stores any application's backup as it is.
#[derive(Debug)]
pub struct Verbatim;

impl Format for Verbatim {
    fn write(&self, _: &str, input: impl Read, output: &mut Output<'_>) -> Result<Summary> {
        let mut input = Tee { input, output }.take(u64::MAX);
        let source = backup::verify(&mut input)?;
        Ok(Summary { source, keys: None, bytes: u64::MAX - input.limit() })
    }
}

/// Runs the command.
///
/// # Errors
/// If no replica delivers a backup or the file cannot be written. In that case no file is created,
/// and an existing one is left unchanged.
pub fn run(args: &BackupArgs, server: &dyn Server, format: &impl Format) -> Result<ExitCode> {
    let Some(set) = &args.cluster.shard.shard else { return run_once(args, server, format) };
    if !set.is_one() && args.file == Path::new("-") {
        bail!("the backups of several shards need a directory, not standard output");
    }
    shards::for_each(&select(args, server)?, set, false, |placement| {
        let mut args = args.clone();
        if !set.is_one() {
            let created = std::fs::create_dir_all(&args.file);
            created.with_context(|| format!("cannot create {}", args.file.display()))?;
        }
        args.file = shards::backup_file(&args.file, placement.id);
        args.cluster.shard.placement = Some(placement);
        run_once(&args, server, format)
    })
}

fn run_once(args: &BackupArgs, server: &dyn Server, format: &impl Format) -> Result<ExitCode> {
    let started = Instant::now();
    let cluster = cluster(args, server)?;
    let destination = Destination::of(&args.file)
        .with_context(|| format!("cannot write {}", args.file.display()))?;
    let mut messages = destination.messages();
    let fetched = destination.write(
        |path, new| format.check_replacement(path, new),
        |file| fetch_from_any(&cluster, server, format, file),
    );

    let (address, summary) =
        fetched.with_context(|| format!("no backup was written to {}", args.file.display()))?;
    if let Err(error) = cluster.access.request(address, &Request::BackupStored, Duration::ZERO) {
        tracing::warn!(%error, "the backup is complete, but {address} could not be told, so its \
             last-backup metric was not updated. The backup is usable, so you can ignore an alert \
             about its age");
    }
    let seconds = started.elapsed().as_secs_f64();
    // The backup is complete, whether or not this can be printed.
    let _ = writeln!(messages, "{}: {summary}, in {seconds:.1} s", args.file.display());
    Ok(ExitCode::SUCCESS)
}

/// What a backup contains.
#[derive(Debug)]
pub struct Summary {
    /// Its cluster and point in time.
    pub source: Source,
    /// The number of keys, if it is a backup of the server.
    pub keys: Option<u64>,
    /// Its size.
    pub bytes: u64,
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let contents = self.keys.map_or("the state".into(), |keys| quantity(keys, "key", "keys"));
        write!(
            f,
            "{contents} as of {}, {}, all writes up to slot {} of cluster {:016x}",
            format_time(self.source.time_ms),
            format_size(self.bytes),
            self.source.slot,
            self.source.cluster
        )
    }
}

fn select(args: &BackupArgs, server: &dyn Server) -> Result<Cluster> {
    // Without this check, `quorate backup HOST:PORT` would back up the default cluster into a file
    // called `HOST:PORT`.
    let name = args.file.to_string_lossy();
    let is_address = |text: &str| {
        let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
        matches!(port, Some(Ok(_))) && !text.contains('/')
    };
    let has_address = args.replicas.as_deref().is_some_and(is_address);
    if !has_address && args.cluster.is_empty() && is_address(&name) {
        bail!(
            "{name} looks like an address, not a file name: put the address first, and then the \
             name of the backup file"
        );
    }

    let positional = args.replicas.iter().flat_map(|list| list.split(',')).map(String::from);
    Cluster::select(&args.cluster, &positional.collect::<Vec<_>>(), server)
}

/// The replicas to try, in order.
fn cluster(args: &BackupArgs, server: &dyn Server) -> Result<Cluster> {
    let mut cluster = select(args, server)?;
    if cluster.addresses.len() > 1 {
        // Prefer a healthy follower, since a checkpoint competes with the log for the disk.
        let mut polls = cluster.poll();
        polls.sort_by_key(|poll| match poll.reachable() {
            Some(status) if status.leader.is_some() => {
                (0, status.problem.is_some(), status.role == RoleName::Leader)
            }
            _ => (1, false, false),
        });
        cluster.addresses = polls.into_iter().map(|poll| poll.address).collect();
    }
    Ok(cluster)
}

/// Tries the replicas in order. Returns the one that delivered the backup.
fn fetch_from_any<'a>(
    cluster: &'a Cluster,
    server: &dyn Server,
    format: &impl Format,
    output: &mut Output<'_>,
) -> Result<(&'a str, Summary)> {
    let addresses = &cluster.addresses;
    for (number, address) in (1..).zip(addresses) {
        match fetch(cluster, address, server, format, output) {
            Ok(fetched) => return Ok((address, fetched)),
            Err(error) if number < addresses.len() && output.reset() => {
                tracing::warn!("{error:#}; trying the next replica");
            }
            Err(error) if error.downcast_ref().is_some_and(admin::AdminError::is_rejection) => {
                return Err(error);
            }
            Err(error) if number > 1 && number == addresses.len() && !output.has_failed => {
                tracing::warn!("{error:#}");
                let replay = "`quorate replay DIR --merge OTHER_DIR --export FILE`";
                let export = match cluster.access.is_server() {
                    true => format!("use {replay} instead"),
                    false => {
                        "export a backup from their data directories: see \"Your own service\" \
                              in the manual's page \"Back up and restore\""
                            .into()
                    }
                };
                bail!(
                    "none of the {number} replicas could provide one. Run `quorate status` to see \
                     why. If a majority is down, stop the rest and {export}"
                );
            }
            Err(error) => return Err(error),
        }
    }
    bail!(
        "there is no replica to back up from, because the configuration lists no members: use \
         --addr HOST:PORT"
    )
}

/// Writes a backup to `output`, and verifies it.
fn fetch(
    cluster: &Cluster,
    address: &str,
    server: &dyn Server,
    format: &impl Format,
    output: &mut Output<'_>,
) -> Result<Summary> {
    let parts = cluster.access.backup(address).map_err(|error| {
        let what = match error {
            admin::AdminError::Io(_) => "cannot reach",
            _ => "cannot back up from",
        };
        anyhow::Error::new(error).context(format!("{what} {address}"))
    })?;
    let mut input = Blocks { parts, rest: Bytes::new(), progress: Progress::new("received") };
    let mut start = Vec::new();
    let copied = match backup::identify(
        Tee { input: &mut input, output: &mut start },
        server.machine().as_deref(),
    ) {
        Ok((_, application)) => {
            format.write(application.name(), start.as_slice().chain(input), output)
        }
        Err(error) => Err(error.into()),
    };
    // A failure to write the file is not the replica's fault.
    if output.has_failed {
        return copied;
    }
    copied.with_context(|| format!("cannot back up from {address}"))
}

/// The bytes of a backup, as they arrive.
struct Blocks {
    parts: BackupParts,
    /// The unread bytes of the current part.
    rest: Bytes,
    progress: Progress,
}

impl Read for Blocks {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.parts.next().transpose()? {
                Some(BackupPart::Size(size)) => self.progress.set_total(size),
                Some(BackupPart::Bytes(bytes)) => self.rest = bytes,
                None => return Ok(0),
            }
        }
        let count = into.len().min(self.rest.len());
        into[..count].copy_from_slice(&self.rest.split_to(count));
        self.progress.add(count);
        Ok(count)
    }
}
