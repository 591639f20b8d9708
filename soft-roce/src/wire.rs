//! The protocol between host and guest. It runs over the control channel, which is one of the
//! virtual machine's serial ports.
//!
//! A frame consists of `kind` (1 byte), `id` (4 bytes) and `length` (4 bytes), all little-endian,
//! followed by `length` bytes of payload. The ID identifies a program that runs in the guest. Both
//! ends run the same binary, so the protocol needs no version.

use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

/// Name of the serial port.
pub const PORT: &str = "quorate.control";

/// Maximum length of a payload. Output is split into pieces of [`PIECE_BYTES`].
const FRAME_BYTES_MAX: usize = 4 << 20;

/// Maximum bytes of output per frame.
pub const PIECE_BYTES: usize = 32 << 10;

/// Type of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kind {
    /// Host to guest: start a program. Payload: a [`Program`] in JSON.
    Run = 1,
    /// Host to guest: send a signal to the program's process group. Payload: its number, 4 bytes,
    /// little-endian.
    Signal = 2,
    /// Host to guest: sync the file systems and power off.
    PowerOff = 3,
    /// Host to guest: standard input for a program. An empty payload closes it. The host waits for
    /// [`Kind::StdinWritten`] before it sends more, so at most one piece is ever queued.
    Stdin = 4,
    /// Guest to host: the setup is complete. Payload: a [`Ready`] in JSON.
    Ready = 16,
    /// Guest to host: the setup failed. Payload: the error message.
    Failed = 17,
    /// Guest to host: standard output of a program.
    Stdout = 18,
    /// Guest to host: standard error of a program.
    Stderr = 19,
    /// Guest to host: the program has exited. Payload: a [`Status`] in JSON. It is the last frame
    /// with this ID.
    Exit = 20,
    /// Guest to host: the last piece of standard input is in the program's pipe.
    StdinWritten = 21,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        let all = [
            Self::Run,
            Self::Signal,
            Self::PowerOff,
            Self::Stdin,
            Self::Ready,
            Self::Failed,
            Self::Stdout,
            Self::Stderr,
            Self::Exit,
            Self::StdinWritten,
        ];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// A program to run in a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Program, by path or name, and its arguments.
    pub argv: Vec<String>,
    /// Environment variables, in addition to the guest's own.
    pub environment: Vec<(String, String)>,
    /// Working directory; by default the root directory.
    pub directory: Option<String>,
}

impl Program {
    /// A program without arguments.
    #[must_use]
    pub fn new(program: impl Into<String>) -> Self {
        Self { argv: vec![program.into()], environment: Vec::new(), directory: None }
    }

    /// A command line for the guest's shell.
    #[must_use]
    pub fn shell(line: impl Into<String>) -> Self {
        Self::new("/bin/sh").arg("-c").arg(line)
    }

    /// Adds an argument.
    #[must_use]
    pub fn arg(mut self, argument: impl Into<String>) -> Self {
        self.argv.push(argument.into());
        self
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<S: Into<String>>(mut self, arguments: impl IntoIterator<Item = S>) -> Self {
        self.argv.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// Adds an environment variable.
    #[must_use]
    pub fn variable(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Sets the working directory.
    #[must_use]
    pub fn directory(mut self, directory: impl Into<String>) -> Self {
        self.directory = Some(directory.into());
        self
    }
}

/// How a program exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    /// It exited with this code.
    Code(i32),
    /// It was killed by this signal.
    Signal(i32),
    /// It could not be started, for this reason.
    NotStarted(String),
}

impl Status {
    /// Converts the status of a process on this machine.
    #[must_use]
    pub fn of(status: ExitStatus) -> Self {
        match status.code() {
            Some(code) => Self::Code(code),
            None => Self::Signal(status.signal().unwrap_or(0)),
        }
    }

    /// Whether the exit code is 0.
    #[must_use]
    pub fn success(&self) -> bool {
        *self == Self::Code(0)
    }

    /// Returns the exit code that a shell would report: the code itself, 128 plus the signal
    /// number, or 127 if the program did not start.
    #[must_use]
    pub fn code(&self) -> u8 {
        match self {
            Self::Code(code) => u8::try_from(*code & 0xff).unwrap_or(u8::MAX),
            Self::Signal(signal) => u8::try_from(128 + (*signal & 0x7f)).unwrap_or(u8::MAX),
            Self::NotStarted(_) => 127,
        }
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::NotStarted(error) => write!(f, "not started: {error}"),
        }
    }
}

/// The details that a guest reports when its setup is complete.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ready {
    /// Kernel release, as in `uname -r`.
    pub kernel: String,
    /// Name of the RDMA device, if there is one.
    pub device: Option<String>,
    /// Index of the RoCE v2 GID that maps the IPv4 address.
    pub gid_index: u32,
    /// Uptime in seconds.
    pub seconds: f64,
}

/// A frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Type.
    pub kind: Kind,
    /// ID of the program, or 0.
    pub id: u32,
    /// Payload.
    pub payload: Vec<u8>,
}

/// Writes a frame in one call.
///
/// # Errors
/// The channel is broken, or the payload is too long.
pub fn write(out: &mut impl Write, kind: Kind, id: u32, payload: &[u8]) -> io::Result<()> {
    if payload.len() > FRAME_BYTES_MAX {
        return Err(io::Error::other(
            "a control channel frame's payload exceeds 4 MiB: shorten the command's arguments or \
             environment",
        ));
    }

    let mut bytes = Vec::with_capacity(9 + payload.len());
    bytes.push(kind as u8);
    bytes.extend(id.to_le_bytes());
    bytes.extend((payload.len() as u32).to_le_bytes());
    bytes.extend(payload);
    out.write_all(&bytes)?;
    out.flush()
}

/// Reads a frame.
///
/// # Errors
/// The channel is broken, or the data is not a frame.
pub fn read(input: &mut impl Read) -> io::Result<Frame> {
    let mut head = [0; 9];
    input.read_exact(&mut head)?;
    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let id = word(1);
    let length = word(5) as usize;
    let kind = if length <= FRAME_BYTES_MAX { Kind::from_byte(head[0]) } else { None };
    let kind = kind.ok_or_else(|| {
        io::Error::other("invalid frame on the control channel; this is a bug, please report it")
    })?;

    let mut payload = vec![0; length];
    input.read_exact(&mut payload)?;
    Ok(Frame { kind, id, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip() {
        let mut bytes = Vec::new();
        write(&mut bytes, Kind::Stdout, 7, b"one").unwrap();
        write(&mut bytes, Kind::Exit, 7, b"").unwrap();

        let mut input = bytes.as_slice();
        let first = Frame { kind: Kind::Stdout, id: 7, payload: b"one".to_vec() };
        assert_eq!(read(&mut input).unwrap(), first);
        assert_eq!(read(&mut input).unwrap().kind, Kind::Exit);
        assert!(read(&mut input).is_err(), "end of the stream");
    }

    #[test]
    fn invalid_frames_are_rejected() {
        assert!(read(&mut [99; 40].as_slice()).is_err());
        let mut long = vec![Kind::Stdout as u8, 0, 0, 0, 0];
        long.extend(u32::MAX.to_le_bytes());
        assert!(read(&mut long.as_slice()).is_err());
    }

    #[test]
    fn exit_codes() {
        assert_eq!(Status::Code(3).code(), 3);
        assert_eq!(Status::Signal(9).code(), 137);
        assert_eq!(Status::NotStarted(String::new()).code(), 127);
    }
}
