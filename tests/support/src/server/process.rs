//! Child processes that end with their owner.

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
    /// Starts `command`. Its standard input is a pipe, which closes when this program ends.
    ///
    /// # Errors
    /// If the program cannot be started; the error names it.
    pub fn start(mut command: Command) -> io::Result<Self> {
        let child = command.stdin(Stdio::piped()).spawn().map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })?;
        Ok(Self { command, child })
    }

    /// Starts a replica. `command` is the program `quorate`, perhaps behind a wrapper. The replica
    /// appends its output to `log`, and stops with this program, even if that is killed.
    ///
    /// # Errors
    /// If the log cannot be written, or the program cannot be started.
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

    /// The exit status, if the process has ended.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("it is a child of this process")
    }

    /// Whether the process has ended.
    pub fn has_ended(&mut self) -> bool {
        self.exit_status().is_some()
    }

    /// Waits until the process has ended by itself, or by a signal.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.wait().expect("it is a child of this process")
    }

    /// Reads the standard output to its end.
    ///
    /// # Errors
    /// If it is no pipe, or no text.
    pub fn output(&mut self) -> io::Result<String> {
        let output = self.child.stdout.take();
        io::read_to_string(output.ok_or_else(|| io::Error::other("the output is not piped"))?)
    }

    /// Kills the process, as `kill -9` does, and waits for its end.
    pub fn kill(&mut self) {
        // An error means that it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process, and starts the same command again.
    ///
    /// # Errors
    /// If the program cannot be started.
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
