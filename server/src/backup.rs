//! `quorate backup`: copies the state of a running cluster into a file.
//!
//! The replica first reads at the current commit slot, so that it has applied every acknowledged
//! write, then takes a checkpoint and sends its blocks. The reply to `QUORATE BACKUP` is a sequence
//! of integers (the size of the checkpoint, which grows while it is written) and of bulk strings
//! with the blocks. Then the connection closes. An error ends the reply early.
//!
//! # Why a backup is the blocks of a checkpoint
//!
//! A backup must contain every acknowledged write, and must not pause the cluster. An export of a
//! stopped replica does not suffice, because it ends at the last slot that the replica recorded as
//! committed: in a test, one of three exports lacked 33 of 3,414 acknowledged keys.
//!
//! Each block has a checksum, an index and a running checksum of the image, and the last one is
//! marked. The file therefore needs no format of its own to detect damage, truncation and foreign
//! files. The blocks come from a checkpoint on disk, because a view of the state that was sent
//! directly would stay in memory for as long as the slowest client needs.
//!
//! `replica/src/offline/restore.rs` describes the way back.

use crate::progress::{Progress, megabytes};
use anyhow::{Context, Result, bail};
use quorate::backup::{self, Source};
use quorate::{Bytes, Handle};
use quorate_cli::admin;
use quorate_cli::arguments::BackupArgs;
use quorate_machine::KvMachine;
use quorate_resp::files;
use quorate_store::{Limits, rdb};
use std::fs::{self, File};
use std::io::IsTerminal;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between reports of the checkpoint's size.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a backup of the replica's state.
pub(crate) async fn send(handle: Handle, pieces: mpsc::Sender<Bytes>) {
    let out = BulkStrings(pieces.clone());
    let replica = handle.clone();
    let mut backup = tokio::task::spawn_blocking(move || replica.backup(out));
    // Sends fail only if the client has gone, and then the next write of the backup does, too.
    let failure = loop {
        match tokio::time::timeout(REPORT_INTERVAL, &mut backup).await {
            Ok(Ok(Ok(_))) => return,
            Ok(Ok(Err(failure))) => break failure.to_string(),
            Ok(Err(panic)) => break panic.to_string(),
            // It also shows the client that the replica is alive.
            Err(_) => drop(pieces.send(size_of_checkpoint(&handle)).await),
        }
    };
    let _ = pieces.send(format!("-ERR {failure}\r\n").into()).await;
}

/// The size of the checkpoint that is being written, or else of the newest one, as a reply.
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
/// When the replica has no quorum, the connection breaks, or the file cannot be written. The file
/// then does not exist, or is unchanged.
pub fn run(args: &BackupArgs) -> Result<ExitCode> {
    let started = Instant::now();
    let destination = Destination::of(&args.file)
        .with_context(|| format!("cannot write {}", args.file.display()))?;
    let is_stream = matches!(destination, Destination::Stream(_));
    let fetched = match destination {
        Destination::Stream(stream) => fetch(args, &stream),
        Destination::File(path) => fetch_into_file(args, &path),
    };

    let (id, bytes) =
        fetched.with_context(|| format!("no backup was written to {}", args.file.display()))?;
    let text = format!(
        "{}: {} MB in {:.1} s, all writes up to slot {} of cluster {:016x}\n",
        args.file.display(),
        megabytes(bytes),
        started.elapsed().as_secs_f64(),
        id.slot,
        id.cluster
    );
    // The backup is complete, whether or not this can be printed.
    let _ = match is_stream {
        true => io::stderr().write_all(text.as_bytes()),
        false => io::stdout().write_all(text.as_bytes()),
    };
    Ok(ExitCode::SUCCESS)
}

/// Where a backup goes.
enum Destination {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// A regular file, which is replaced when the backup is complete.
    File(PathBuf),
}

impl Destination {
    fn of(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                bail!("standard output is a terminal: redirect it, or name a file");
            }
            return Ok(Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        check_links(path, LINKS_MAX)?;
        let entry = match fs::symlink_metadata(path) {
            Ok(entry) if !entry.is_file() => entry,
            _ => return Ok(Self::File(path.into())),
        };
        if is_foreign(&entry) {
            bail!("it is a pipe or a device of another user: choose another name");
        }
        match fs::metadata(path)?.is_file() {
            true => Ok(Self::File(path.canonicalize()?)),
            false => Ok(Self::Stream(File::options().write(true).open(path)?)),
        }
    }
}

/// Links that one path may lead through, as in Linux.
const LINKS_MAX: u32 = 40;

/// Another user could have put it into a shared directory, to read a backup or to overwrite a file.
fn is_foreign(entry: &fs::Metadata) -> bool {
    ![0, rustix::process::geteuid().as_raw()].contains(&entry.uid())
}

/// Refuses a path that leads through a link of another user, at any depth.
fn check_links(path: &Path, depth: u32) -> Result<()> {
    for part in path.ancestors() {
        let Ok(target) = fs::read_link(part) else { continue };
        if is_foreign(&fs::symlink_metadata(part)?) {
            bail!("{} is a link of another user: choose another name", part.display());
        }
        let depth = depth.checked_sub(1).context("too many levels of links")?;
        check_links(&part.with_file_name(target), depth)?;
    }
    Ok(())
}

fn fetch_into_file(args: &BackupArgs, path: &Path) -> Result<(Source, u64)> {
    let file = files::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    let fetched = fetch(args, &file).and_then(|fetched| {
        files::finish(path, &file)?;
        Ok(fetched)
    });
    if fetched.is_err() {
        // Report the first error. The rest of a backup is rejected by `quorate restore`.
        let _ = fs::remove_file(files::unfinished(path));
    }
    fetched
}

/// Writes a backup to `file`, and verifies it. Returns its size.
fn fetch(args: &BackupArgs, file: &File) -> Result<(Source, u64)> {
    let address = &args.addr;
    let reply = admin::backup(address).with_context(|| format!("cannot reach {address}"))?;
    let input = Blocks { reply, left: 0, progress: Progress::new("received") };
    let copied = if args.rdb { convert(input, file) } else { copy(input, file) };
    copied.with_context(|| format!("the transfer from {address} failed"))
}

fn copy(input: impl Read, file: &File) -> Result<(Source, u64)> {
    let mut tee = Tee { input, output: file }.take(u64::MAX);
    let id = backup::verify(&mut tee)?;
    Ok((id, u64::MAX - tee.limit()))
}

/// Writes a backup as an RDB file. The size is that of the backup.
fn convert(input: impl Read, file: &File) -> Result<(Source, u64)> {
    let mut input = input.take(u64::MAX);
    let mut machine = KvMachine::new(Limits::default());
    let id = backup::load(&mut input, &mut machine)?;
    rdb::export(machine.store(), io::BufWriter::new(file))?;
    Ok((id, u64::MAX - input.limit()))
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
            let unexpected = || io::Error::other(text.trim_start_matches("-ERR ").to_owned());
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

/// Writes everything that is read.
struct Tee<R, W> {
    input: R,
    output: W,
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
        assert!(read("$4\r\non").is_err());
    }
}
