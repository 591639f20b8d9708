//! `quorate backup`: copies the state of a running cluster into a file.
//!
//! The replica first does a read at the current commit slot, which ensures that it has applied
//! every acknowledged write. It then takes a checkpoint and streams the checkpoint's blocks.
//!
//! The reply to `QUORATE BACKUP` is a sequence of integers and bulk strings, after which the
//! connection closes. The integers report the size of the checkpoint, which grows while it is being
//! written, and the bulk strings carry the blocks. An error cuts the reply short. Once the backup
//! is durable, the client sends `QUORATE BACKUP DONE` to set the last-success metric, because the
//! replica can't otherwise know whether the blocks were stored.
//!
//! # Why a backup consists of checkpoint blocks
//!
//! A backup must contain every acknowledged write, and must not pause the cluster. Exporting a
//! stopped replica is not good enough, because the others may have acknowledged writes without it.
//!
//! Each block already has a checksum, an index and a running checksum of the whole image, and the
//! last block is marked. We can therefore detect corruption, truncation and unrelated files without
//! a separate backup format. We read the blocks from a checkpoint on disk instead of streaming a
//! view of the state, because a view would stay in memory for as long as the slowest client takes.
//!
//! See `replica/src/offline/restore.rs` for how a backup is restored.

use crate::progress::{Progress, format_size};
use anyhow::{Context, Result, bail};
use quorate::backup::{self, Source};
use quorate::status::RoleName;
use quorate::{Bytes, BytesMut, Handle, Slot};
use quorate_cli::admin;
use quorate_cli::arguments::{BackupArgs, RdbReader};
use quorate_cli::output::escape;
use quorate_cli::output::quantity;
use quorate_cli::point_in_time::{format_time, now_ms};
use quorate_machine::KvMachine;
use quorate_pmem_log::CheckpointId;
use quorate_resp::files;
use quorate_store::{CheckpointError, Command, Limits, Store, rdb};
use std::fs::{self, File};
use std::io::IsTerminal;
use std::io::{self, BufRead, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How often to report the checkpoint's size.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a backup of the replica's state.
pub(crate) async fn send(handle: Handle, pieces: mpsc::Sender<Bytes>) {
    // A backup's date comes from its last slot, which may be days old on an idle cluster, so we
    // commit a no-op first. We ignore a failure, because backups must also work on a full disk.
    let mut nothing = BytesMut::new();
    Command::NOTHING.encode(&mut nothing);
    let _ = handle.with_timeout(REPORT_INTERVAL).propose(&nothing).await;

    let out = BulkStrings(pieces.clone());
    let replica = handle.clone();
    let mut backup = tokio::task::spawn_blocking(move || replica.backup(out));
    // A send only fails if the client has disconnected, in which case the backup's next write fails
    // too.
    let failure = loop {
        match tokio::time::timeout(REPORT_INTERVAL, &mut backup).await {
            Ok(Ok(Ok(_))) => return,
            // Send only the cause, because the client already says that the backup failed.
            Ok(Ok(Err(failure))) => match std::error::Error::source(&failure) {
                Some(cause) => break cause.to_string(),
                None => break failure.to_string(),
            },
            Ok(Err(panic)) => break panic.to_string(),
            // The size report also tells the client that the replica is still alive.
            Err(_) => drop(pieces.send(size_of_checkpoint(&handle)).await),
        }
    };
    let _ = pieces.send(format!("-ERR {failure}\r\n").into()).await;
}

/// A reply with the size of the checkpoint in progress, or of the newest one if none is in
/// progress.
fn size_of_checkpoint(handle: &Handle) -> Bytes {
    let checkpoints = handle.status().checkpoints;
    format!(":{}\r\n", checkpoints.taking_bytes.unwrap_or(checkpoints.newest_bytes)).into()
}

/// Turns each write into a bulk string of the reply.
struct BulkStrings(mpsc::Sender<Bytes>);

impl Write for BulkStrings {
    fn write(&mut self, blocks: &[u8]) -> io::Result<usize> {
        let piece = [format!("${}\r\n", blocks.len()).as_bytes(), blocks, b"\r\n"].concat();
        self.0.blocking_send(piece.into()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(blocks.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs the command.
///
/// # Errors
/// If no replica delivers a backup or the file cannot be written. In that case no file is created,
/// and an existing one is left unchanged.
pub fn run(args: &BackupArgs) -> Result<ExitCode> {
    let started = Instant::now();
    let addresses = addresses(args)?;
    let destination = Destination::of(&args.file)
        .with_context(|| format!("cannot write {}", args.file.display()))?;
    let mut messages = destination.messages();
    let format = if args.rdb { Format::Rdb } else { Format::Backup };
    let fetched = destination.write(format, |file| fetch_from_any(&addresses, args, file));

    let (address, summary) =
        fetched.with_context(|| format!("no backup was written to {}", args.file.display()))?;
    if let Err(error) = admin::confirm_backup(address) {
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
pub(crate) struct Summary {
    pub(crate) source: Source,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

impl Summary {
    /// Reads a backup to its end and verifies it, in constant memory.
    pub(crate) fn read(input: impl Read) -> io::Result<Self> {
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
        Ok(Self { source, keys, bytes: u64::MAX - input.limit() })
    }

    /// Loads a backup into memory.
    pub(crate) fn load(input: impl Read) -> Result<(Self, KvMachine)> {
        let mut input = input.take(u64::MAX);
        let mut machine = KvMachine::new(Limits::default());
        let source = backup::load(&mut input, &mut machine)?;
        let keys = machine.store().len() as u64;
        Ok((Self { source, keys, bytes: u64::MAX - input.limit() }, machine))
    }
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} as of {}, {}, all writes up to slot {} of cluster {:016x}",
            quantity(self.keys, "key", "keys"),
            format_time(self.source.time_ms),
            format_size(self.bytes),
            self.source.slot,
            self.source.cluster
        )
    }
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

/// The replicas to try, in order.
fn addresses(args: &BackupArgs) -> Result<Vec<String>> {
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

    let mut addresses = match &args.replicas {
        Some(list) => list.split(',').map(Into::into).collect(),
        None => args.cluster.addresses()?,
    };
    if addresses.len() > 1 {
        // Prefer a healthy follower, since a checkpoint competes with the log for the disk.
        let mut polls = admin::poll(&addresses);
        polls.sort_by_key(|poll| match poll.reachable() {
            Some(status) if status.leader.is_some() => {
                (0, status.problem.is_some(), status.role == RoleName::Leader)
            }
            _ => (1, false, false),
        });
        addresses = polls.into_iter().map(|poll| poll.address).collect();
    }
    Ok(addresses)
}

/// The kind of file that a command writes.
#[derive(Clone, Copy)]
pub(crate) enum Format {
    Backup,
    Rdb,
}

impl Format {
    /// Checks that the file `new` may replace the one at `path`.
    fn check_replacement(self, path: &Path, new: File) -> io::Result<()> {
        match self {
            Self::Backup => backup::check_replacement(path, new),
            Self::Rdb => backup::check_replacement_with(path, new, identify_rdb),
        }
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

/// Where a backup goes.
pub(crate) enum Destination {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// A regular file, which is replaced when the backup is complete.
    File(PathBuf),
}

impl Destination {
    pub(crate) fn of(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                bail!(
                    "refusing to write a backup to a terminal: redirect standard output, or give \
                     a file name"
                );
            }
            return Ok(Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        check_links(path, LINKS_MAX)?;
        let entry = match fs::symlink_metadata(path) {
            Ok(entry) if !entry.is_file() => entry,
            _ => return Ok(Self::File(path.into())),
        };
        if path.is_dir() {
            bail!("it is a directory: add a file name to the path");
        }
        if is_foreign(&entry) {
            bail!(
                "it is not a regular file and belongs to another user, who could read the backup: \
                 choose another path"
            );
        }
        match fs::metadata(path)?.is_file() {
            true => Ok(Self::File(path.canonicalize()?)),
            false => Ok(Self::Stream(File::options().write(true).open(path)?)),
        }
    }

    /// Where to print messages, so that they do not end up in the backup.
    pub(crate) fn messages(&self) -> Box<dyn Write> {
        match self {
            Self::Stream(_) => Box::new(io::stderr()),
            Self::File(_) => Box::new(io::stdout()),
        }
    }

    /// Calls `fill` to write the contents. A regular file is durable when this returns, and is
    /// unchanged after an error. It is only replaced if it is an older backup of the same cluster.
    pub(crate) fn write<T>(
        self,
        format: Format,
        fill: impl FnOnce(&mut Output<'_>) -> Result<T>,
    ) -> Result<T> {
        let path = match self {
            Self::Stream(file) => return fill(&mut Output::new(&file, false)),
            Self::File(path) => path,
        };
        let file = files::create(&path).map_err(|error| {
            let advice = match error.kind() {
                io::ErrorKind::NotFound
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::PermissionDenied => {
                    ". Check that its directory exists and is writable"
                }
                _ => "",
            };
            // The callers name the path.
            anyhow::anyhow!("{error}{advice}")
        })?;
        let filled = fill(&mut Output::new(&file, true)).and_then(|filled| {
            format.check_replacement(&path, File::open(files::unfinished(&path))?)?;
            files::finish(&path, &file)?;
            Ok(filled)
        });
        if filled.is_err() {
            // Report the first error. `quorate restore` rejects a partial backup anyway.
            let _ = fs::remove_file(files::unfinished(&path));
        }
        filled
    }
}

/// An open [`Destination`].
pub(crate) struct Output<'a> {
    file: &'a File,
    can_rewind: bool,
    is_empty: bool,
    has_failed: bool,
}

impl<'a> Output<'a> {
    fn new(file: &'a File, can_rewind: bool) -> Self {
        Self { file, can_rewind, is_empty: true, has_failed: false }
    }

    /// Discards a partial backup. Returns whether another attempt can succeed.
    fn reset(&mut self) -> bool {
        let mut file = self.file;
        let mut rewind = || file.set_len(0).and_then(|()| file.rewind()).is_ok();
        !self.has_failed && (self.is_empty || self.can_rewind && rewind())
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.is_empty &= bytes.is_empty();
        self.file.write_all(bytes).inspect_err(|_| self.has_failed = true)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Maximum number of symlinks to follow in one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// Whether `entry` belongs to another user, who may have planted it in a shared directory to read
/// the backup or to make us overwrite a file.
fn is_foreign(entry: &fs::Metadata) -> bool {
    ![0, rustix::process::geteuid().as_raw()].contains(&entry.uid())
}

/// Rejects a path that goes through another user's symlink, at any depth.
fn check_links(path: &Path, depth: u32) -> Result<()> {
    for part in path.ancestors() {
        let Ok(target) = fs::read_link(part) else { continue };
        if is_foreign(&fs::symlink_metadata(part)?) {
            bail!(
                "{} is a symlink that belongs to another user, so it is not safe to follow: \
                 choose another path",
                part.display()
            );
        }
        let depth = depth.checked_sub(1).context(
            "the backup path has too many levels of symbolic links: check it for a loop",
        )?;
        check_links(&part.with_file_name(target), depth)?;
    }
    Ok(())
}

/// Tries the replicas in order. Returns the one that delivered the backup.
fn fetch_from_any<'a>(
    addresses: &'a [String],
    args: &BackupArgs,
    output: &mut Output<'_>,
) -> Result<(&'a str, Summary)> {
    for (number, address) in (1..).zip(addresses) {
        match fetch(address, args, output) {
            Ok(fetched) => return Ok((address, fetched)),
            Err(error) if number < addresses.len() && output.reset() => {
                tracing::warn!("{error:#}; trying the next replica");
            }
            Err(error) if error.downcast_ref().is_some_and(admin::AdminError::is_rejection) => {
                return Err(error);
            }
            Err(error) if number > 1 && number == addresses.len() && !output.has_failed => {
                tracing::warn!("{error:#}");
                bail!(
                    "none of the {number} replicas could provide one. Run `quorate status` to see \
                     why. If a majority is down, stop the rest and use \
                     `quorate replay DIR --merge OTHER_DIR --export FILE` instead"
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
fn fetch(address: &str, args: &BackupArgs, output: &mut Output<'_>) -> Result<Summary> {
    let reply = admin::backup(address).map_err(|error| {
        let what = match error {
            admin::AdminError::Io(_) => "cannot reach",
            _ => "cannot back up from",
        };
        anyhow::Error::new(error).context(format!("{what} {address}"))
    })?;
    let input = Blocks { reply, left: 0, progress: Progress::new("received") };
    let copied = if args.rdb { convert(input, args.rdb_for, output) } else { copy(input, output) };
    // A failure to write the file is not the replica's fault.
    if output.has_failed {
        return copied;
    }
    copied.with_context(|| format!("cannot back up from {address}"))
}

fn copy(input: impl Read, output: &mut Output<'_>) -> Result<Summary> {
    Ok(Summary::read(Tee { input, output })?)
}

/// Converts a backup to an RDB file. The returned summary has the size of the backup, not of the
/// RDB file.
fn convert(
    input: impl Read,
    reader: Option<RdbReader>,
    output: &mut Output<'_>,
) -> Result<Summary> {
    let (summary, machine) = Summary::load(input)?;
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

/// The blocks in the reply to `QUORATE BACKUP`.
struct Blocks<R> {
    reply: R,
    /// Unread bytes of the current bulk string.
    left: u64,
    progress: Progress,
}

impl<R: BufRead> Blocks<R> {
    /// Reads up to the next bulk string. Returns whether there is one.
    fn next(&mut self) -> io::Result<bool> {
        loop {
            let mut line = String::new();
            self.reply.by_ref().take(4096).read_line(&mut line)?;
            let text = line.trim_end();
            // An empty line ends a bulk string.
            let kind = if line.ends_with('\n') { text.chars().next() } else { None };
            let Some(kind) = kind else {
                match line.is_empty() {
                    true => return Ok(false),
                    false => continue,
                }
            };
            let unexpected = || io::Error::other(escape(text.trim_start_matches("-ERR ")));
            let number = text[kind.len_utf8()..].parse().map_err(|_| unexpected())?;
            match kind {
                ':' => self.progress.set_total(number),
                '$' => {
                    self.left = number;
                    return Ok(true);
                }
                _ => return Err(unexpected()),
            }
        }
    }
}

impl<R: BufRead> Read for Blocks<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.left == 0 {
            if !self.next()? {
                return Ok(0);
            }
        }
        let count = self.reply.by_ref().take(self.left).read(into)?;
        if count == 0 && !into.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.left -= count as u64;
        self.progress.add(count);
        Ok(count)
    }
}

/// A reader that copies everything it reads to a writer.
pub(crate) struct Tee<R, W> {
    pub(crate) input: R,
    pub(crate) output: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(into)?;
        self.output.write_all(&into[..count])?;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_backup_is_discarded_from_a_file_but_ends_a_stream() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut output = Output::new(file.as_file(), true);
        output.write_all(b"partial").unwrap();
        assert!(output.reset());
        output.write_all(b"new").unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"new");

        let mut stream = Output::new(file.as_file(), false);
        assert!(stream.reset());
        stream.write_all(b"partial").unwrap();
        assert!(!stream.reset());
    }

    #[test]
    fn blocks_are_read_from_the_reply_and_errors_end_it() {
        let read = |reply: &str| {
            let mut text = String::new();
            let progress = Progress::new("received");
            let read =
                Blocks { reply: reply.as_bytes(), left: 0, progress }.read_to_string(&mut text);
            read.map(|_| text).map_err(|error| error.to_string())
        };
        assert_eq!(read(":0\r\n:7\r\n$4\r\none,\r\n$3\r\ntwo\r\n"), Ok("one,two".into()));
        assert_eq!(read(":0\r\n-ERR rejected: no leader\r\n"), Err("rejected: no leader".into()));
        assert_eq!(read("$4\r\none,\r\n-ERR gone\r\n"), Err("gone".into()));
        assert_eq!(read("-ERR \x1b[8m\r\n"), Err(r"\u{1b}[8m".into()));
        assert!(read("$4\r\non").is_err());
    }
}
