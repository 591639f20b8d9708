//! `quorate restore`: creates a new cluster from any application's backup.

use crate::backup::Summary;
use crate::backup_file::Tee;
use crate::config::{Config, ReplicaFile};
use crate::output::escape;
use crate::progress::{Counted, Progress};
use crate::server::Server;
use anyhow::{Context, Result, bail, ensure};
use quorate::backup::{self, Source};
use quorate::options::StorageBackend;
use quorate::{ApplicationIdentity, Builder};
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

/// Restores a library service's backup into the directories of the replicas in `files`. Only the
/// service can decode the state, so that is not checked until it starts.
///
/// # Errors
/// If the backup is corrupt or incomplete, or a directory is not empty. In that case nothing is
/// restored.
pub fn run(mut input: Input, files: &[PathBuf], server: &dyn Server) -> Result<ExitCode> {
    let started = Instant::now();
    let (source, application) = input.identify(server)?;
    let failed = input.failure();
    let read = |path: &PathBuf| {
        let config = ReplicaFile::read(path, server)?;
        ensure!(
            config.client_port.is_none(),
            "{failed}: it is a backup of {}, but {} configures the Redis server. If that file is \
             for a service of your own, set `service = \"NAME\"` under [replica]",
            escape(&application.to_string()),
            path.display()
        );
        Ok(config.common)
    };
    let configs = files.iter().map(read).collect::<Result<Vec<_>>>()?;
    let members = builders(&configs)?;

    let mut input = input.into_reader()?.take(u64::MAX);
    backup::restore(&mut input, &members).context(failed)?;
    let summary = Summary { source, keys: None, bytes: u64::MAX - input.limit() };
    print(&format!("restored {summary}, in {:.1} s\n", started.elapsed().as_secs_f64()));
    print(&format!("It is a backup of {}.\n", escape(&application.to_string())));
    let mut services = configs.iter().filter_map(|config| config.replica.service.as_deref());
    if let Some(service) = services.find(|it| !may_be_same(it, application.name())) {
        print(&format!(
            "Warning: the configuration is for the service `{}`. If this backup is from \
             another application, the service will refuse to start. In that case, empty the data \
             directory and restore a backup of that service.\n",
            escape(service)
        ));
    }
    print_next_steps(&configs);
    Ok(ExitCode::SUCCESS)
}

/// Whether a service's name resembles an application's, or either is unknown. `service` is only a
/// label that the operator has chosen, so a difference is no reason to refuse a restore.
fn may_be_same(service: &str, application: &str) -> bool {
    let [service, application] = [service, application]
        .map(|name| name.to_lowercase().replace(|it: char| !it.is_alphanumeric(), ""));
    service.contains(&application) || application.contains(&service)
}

/// The replicas to restore into.
///
/// # Errors
/// If one of them keeps no data on disk.
pub fn builders(configs: &[Config]) -> Result<Vec<Builder>> {
    if configs.iter().any(|config| config.replica.storage_backend == StorageBackend::Memory) {
        bail!(
            "cannot restore to a replica with storage_backend = \"memory\", because it keeps no \
             data on disk: choose another storage backend in its configuration"
        );
    }
    Ok(configs.iter().map(|config| config.bare_builder()).collect())
}

/// Says what to do once these replicas are restored.
pub fn print_next_steps(configs: &[Config]) {
    let is_member = |node: u16| configs.iter().any(|config| config.replica.node == node);
    let mut listed = configs.iter().flat_map(|config| &config.members);
    print("Next: start all replicas, and run `quorate init` to create the new cluster.\n");
    if listed.any(|member| !is_member(member.node)) {
        print(
            "The other replicas need an EMPTY directory, or one restored from this same backup.\n",
        );
    }
}

/// The file to restore. It may be a pipe, which can only be read once.
#[derive(Debug)]
pub struct Input {
    path: PathBuf,
    file: File,
    /// What has been read from `file` so far.
    start: Vec<u8>,
}

impl Input {
    /// Opens a file, or standard input for `-`, and reads up to `bytes` for [`Input::start`].
    ///
    /// # Errors
    /// If it is unreadable, or a terminal.
    pub fn open(path: &Path, bytes: usize) -> Result<Self> {
        let unreadable = || format!("cannot read {}", path.display());
        let (file, mut start) = (open(path).with_context(unreadable)?, Vec::new());
        (&file).take(bytes as u64).read_to_end(&mut start).with_context(unreadable)?;
        Ok(Self { path: path.into(), file, start })
    }

    /// The first bytes of the file, which identify its format.
    #[must_use]
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// The context for errors.
    #[must_use]
    pub fn failure(&self) -> String {
        format!("{} was not restored", self.path.display())
    }

    /// Whether the server has written the backup.
    ///
    /// # Errors
    /// If this is not a backup.
    pub fn is_written_by(&mut self, server: &dyn Server) -> Result<bool> {
        Ok(server.commands_of(self.identify(server)?.1.name()).is_some())
    }

    /// Where the backup comes from, and which application has written it.
    fn identify(&mut self, server: &dyn Server) -> Result<(Source, ApplicationIdentity)> {
        let mut more = Vec::new();
        let rest = Tee { input: &self.file, output: &mut more };
        let identified = backup::identify(self.start.chain(rest), server.machine().as_deref());
        self.start.extend(more);
        identified.with_context(|| self.failure())
    }

    /// Passes the whole file to `read`, unless it is a pipe.
    ///
    /// # Errors
    /// If `read` fails, or the file cannot be rewound.
    pub fn preview<T>(&self, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<Option<T>> {
        let mut file = &self.file;
        if !file.metadata()?.is_file() {
            return Ok(None);
        }
        let position = file.stream_position()?;
        let outcome = read(&mut self.start.chain(file)).with_context(|| self.failure())?;
        file.seek(io::SeekFrom::Start(position))?;
        Ok(Some(outcome))
    }

    /// Returns a reader of the whole file that prints its progress.
    ///
    /// # Errors
    /// If the file's size cannot be read.
    pub fn into_reader(self) -> Result<impl Read> {
        let mut progress = Progress::new("restored");
        progress.set_total(self.file.metadata()?.len());
        Ok(Counted { input: io::Cursor::new(self.start).chain(self.file), progress })
    }
}

fn open(path: &Path) -> io::Result<File> {
    match path == Path::new("-") {
        false => File::open(path),
        true if io::stdin().is_terminal() => Err(io::Error::other(
            "refusing to read a backup from a terminal: redirect standard input, or give a file \
             name",
        )),
        true => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
    }
}

/// Prints without failing, because the restore is complete whether or not we can print the result.
pub fn print(text: &str) {
    let _ = io::stdout().write_all(text.as_bytes());
}
