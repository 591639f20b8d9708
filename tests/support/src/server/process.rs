//! Child processes that are killed when their owner is dropped.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    command: Command,
    child: Child,
}

impl Process {
    /// Starts `command`. Its standard input is a pipe, which closes when this process exits.
    ///
    /// # Errors
    /// If the binary cannot be started. The error includes its name.
    pub fn start(mut command: Command) -> io::Result<Self> {
        let child = command.stdin(Stdio::piped()).spawn().map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })?;
        Ok(Self { command, child })
    }

    /// Starts a replica. `command` runs the `quorate` binary, possibly through a wrapper. The
    /// replica appends its output to `log`, and exits when this process does, even if this process
    /// is killed.
    ///
    /// # Errors
    /// If the log cannot be written, or the binary cannot be started.
    pub fn serve(mut command: Command, config: &Path, log: &Path) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.args(["serve", "--stop-with-stdin", "--config"]).arg(config);
        command.stdout(log.try_clone()?).stderr(log);
        Self::start(command)
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("it is a child of this process")
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.exit_status().is_some()
    }

    /// Waits until the process exits or is killed by a signal.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.wait().expect("it is a child of this process")
    }

    /// Reads the standard output to its end.
    ///
    /// # Errors
    /// If standard output is not a pipe, or is not valid UTF-8.
    pub fn output(&mut self) -> io::Result<String> {
        let output = self.child.stdout.take();
        io::read_to_string(output.ok_or_else(|| io::Error::other("the output is not piped"))?)
    }

    /// Kills the process like `kill -9`, and waits for it to exit.
    pub fn kill(&mut self) {
        // An error means that it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process, and starts the same command again.
    ///
    /// # Errors
    /// If the binary cannot be started.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill();
        self.child = self.command.spawn()?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
