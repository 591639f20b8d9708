//! The commands that a lab's script runs. Each one connects to the `lab` command's socket and sends
//! a [`Request`] in a [`Kind::Run`] frame. The answer is any amount of output, followed by
//! [`Kind::Exit`] or [`Kind::Failed`].

use crate::faults::Fault;
use crate::{output, run};
use anyhow::{Context, Result, bail};
use quorate_soft_roce::Event;
use quorate_soft_roce::wire::{self, Frame, Kind};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

/// The environment variable with the path of the lab's socket.
pub(crate) const SOCKET: &str = "QUORATE_LAB";

#[derive(Debug, clap::Subcommand, Serialize, Deserialize)]
pub(crate) enum Step {
    /// In a lab's script: start a program on a host, in the background. The lab shows its output,
    /// and fails if the program does.
    Start(Target),
    /// In a lab's script: run a program on a host, and pass through its output and exit code. It
    /// gets no input.
    Exec(Target),
    /// In a lab's script: wait until a started program prints a line that contains TEXT, and print
    /// that line as `HOST| LINE`. Only lines since the last `fault` count, and the newest one wins.
    Wait {
        /// Only look at the output of this host.
        #[arg(long)]
        host: Option<u16>,
        /// Fail with exit code 124 after this many seconds.
        #[arg(long, value_name = "SECONDS", default_value_t = 120)]
        timeout: u32,
        /// The text to look for in standard output and standard error. It is not a pattern.
        text: String,
    },
    /// In a lab's script: inject or repair a fault.
    Fault {
        #[command(subcommand)]
        fault: Fault,
    },
}

/// A program, and where to run it.
#[derive(Debug, clap::Args, Serialize, Deserialize)]
pub(crate) struct Target {
    /// The host's number, from 1.
    pub(crate) host: u16,
    /// Command and arguments.
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) step: Step,
    pub(crate) caller: run::Caller,
}

/// Asks the lab to carry out a step, and waits for the result.
pub(crate) fn send(step: Step) -> Result<ExitCode> {
    let path = std::env::var_os(SOCKET).context(
        "this command only works in a script that you run with `quorate-soft-roce lab SCRIPT`",
    )?;
    let mut socket = UnixStream::connect(path).context("the lab has ended")?;
    let request = Request { step, caller: run::Caller::current()? };
    wire::write(&mut socket, Kind::Run, 0, &serde_json::to_vec(&request)?)?;

    loop {
        let Ok(Frame { kind, payload, .. }) = wire::read(&mut socket) else {
            // The lab has ended, and has said why.
            return Ok(ExitCode::from(run::OWN_FAILURE));
        };
        let event = match kind {
            Kind::Stdout => Event::Stdout(payload),
            Kind::Stderr => Event::Stderr(payload),
            Kind::Exit => Event::Exit(serde_json::from_slice(&payload)?),
            _ => bail!("{}", String::from_utf8_lossy(&payload)),
        };
        if let Some(status) = output::pass_through(event)? {
            return Ok(ExitCode::from(run::exit_code(&status)));
        }
    }
}
