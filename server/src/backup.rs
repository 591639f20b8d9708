//! What `quorate backup` knows about the server's data: its number of keys, and its form as an RDB
//! file. The command itself is [`quorate_cli::backup`].

use crate::RedisServer;
use crate::arguments::{BackupArgs, RdbReader};
use anyhow::{Result, bail};
use quorate::Slot;
use quorate::backup;
use quorate::backup::CheckpointId;
use quorate_cli::backup::{Format, Summary, Verbatim};
use quorate_cli::backup_file::{Output, Tee};
use quorate_cli::point_in_time::now_ms;
use quorate_machine::{KvMachine, NAME};
use quorate_store::{CheckpointError, Limits, Store, rdb};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

/// Runs the command in the format that `args` asks for.
///
/// # Errors
/// See [`quorate_cli::backup::run`].
pub fn run(args: &BackupArgs) -> Result<ExitCode> {
    match args.rdb {
        true => quorate_cli::backup::run(&args.general, &RedisServer, &Rdb(args.rdb_for)),
        false => quorate_cli::backup::run(&args.general, &RedisServer, &WithKeyCount),
    }
}

/// Like [`Verbatim`], but counts the keys in a backup of the server.
struct WithKeyCount;

impl Format for WithKeyCount {
    fn write(
        &self,
        application: &str,
        input: impl Read,
        output: &mut Output<'_>,
    ) -> Result<Summary> {
        match application == NAME {
            true => Ok(summarize(Tee { input, output })?),
            false => Verbatim.write(application, input, output),
        }
    }
}

/// An RDB file for this reader.
struct Rdb(Option<RdbReader>);

impl Format for Rdb {
    fn write(
        &self,
        application: &str,
        input: impl Read,
        output: &mut Output<'_>,
    ) -> Result<Summary> {
        if application != NAME {
            // Another replica would deliver the same data.
            output.has_failed = true;
            bail!(
                "--rdb only works for the Redis server, and this cluster runs `{}`",
                quorate_cli::output::escape(application)
            );
        }
        convert(input, self.0, output)
    }

    fn check_replacement(&self, path: &Path, new: File) -> io::Result<()> {
        backup::check_replacement_with(path, new, identify_rdb)
    }
}

/// Reads a backup to its end and verifies it, in constant memory.
pub(crate) fn summarize(input: impl Read) -> io::Result<Summary> {
    let mut input = input.take(u64::MAX);
    let mut keys = 0;
    let source = backup::verify_with(&mut input, |image| {
        keys = Store::count_keys(image).map_err(|error| match error {
            // The cause may be the connection or the output file, so don't blame a checkpoint.
            CheckpointError::Unreadable(cause) => io::Error::other(cause),
            error => io::Error::other(error),
        })?;
        Ok(())
    })?;
    Ok(Summary { source, keys: Some(keys), bytes: u64::MAX - input.limit() })
}

/// Loads a backup into memory.
pub(crate) fn load(input: impl Read) -> Result<(Summary, KvMachine)> {
    let mut input = input.take(u64::MAX);
    let mut machine = KvMachine::new(Limits::default());
    let source = backup::load(&mut input, &mut machine)?;
    let keys = Some(machine.store().len() as u64);
    Ok((Summary { source, keys, bytes: u64::MAX - input.limit() }, machine))
}

/// Warns about keys that will expire as soon as a cluster serves `store`; empty if there are none.
pub(crate) fn expiry_note(store: &Store) -> String {
    match store.expired_by(now_ms()) {
        0 => String::new(),
        count => format!(
            "note: {count} of these keys have expired since then, so a restored cluster will \
             delete them\n"
        ),
    }
}

/// Reads the label that [`convert`] gives an RDB file.
fn identify_rdb(file: &mut dyn Read) -> io::Result<CheckpointId> {
    let label = rdb::label(file)?;
    let id = label.split_once(' ').and_then(|(cluster, slot)| {
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        Some(CheckpointId { cluster, slot: Slot(slot.parse().ok()?), digest: 0 })
    });
    id.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Converts a backup to an RDB file. The returned summary has the size of the backup, not of the
/// RDB file.
fn convert(
    input: impl Read,
    reader: Option<RdbReader>,
    output: &mut Output<'_>,
) -> Result<Summary> {
    let (summary, machine) = load(input)?;
    let label = format!("{:016x} {}", summary.source.cluster, summary.source.slot.0);
    let reader = reader.map(|reader| match reader {
        RdbReader::Redis7 => rdb::Reader::Redis7,
        RdbReader::Valkey9 => rdb::Reader::Valkey9,
    });
    let exported = rdb::export(machine.store(), &label, reader, io::BufWriter::new(&mut *output));
    // Another replica would deliver the same data.
    output.has_failed |= exported.is_err();
    match exported {
        Ok(()) => Ok(summary),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => bail!(
            "{error}. Name the server with `--rdb-for redis7` (Redis 7.0) or `--rdb-for valkey9` \
             (Valkey 9.1 or Redis 8.8)"
        ),
        Err(error) => Err(error.into()),
    }
}
