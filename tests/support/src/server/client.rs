//! A blocking Redis client that classifies errors by whether the command was executed.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Twice the server's request timeout, so that on a busy machine a test gets the server's verdict.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of clients that run during faults, and move on with an unknown outcome.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// Prefixes of errors that guarantee that nothing was executed.
const REJECTIONS: [&str; 6] = [
    "CLUSTERDOWN",
    "LOADING",
    "TRYAGAIN",
    "MOVED",
    "ERR rejected, nothing was executed",
    "ERR max number of clients",
];

/// A reply in RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `+`
    Simple(String),
    /// `-`
    Error(String),
    /// `:`
    Integer(i64),
    /// `$`; `None` is nil.
    Bulk(Option<Vec<u8>>),
    /// `*`; `None` is nil.
    Array(Option<Vec<Reply>>),
}

impl Reply {
    /// A bulk string with this text.
    pub fn text(text: &str) -> Self {
        Self::Bulk(Some(text.into()))
    }

    /// Whether the reply is `+OK`.
    pub fn is_ok(&self) -> bool {
        *self == Self::Simple("OK".into())
    }
}

/// Outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Executed. The reply may be an error, such as a wrong type.
    Reply(Reply),
    /// Not executed, now or later.
    Rejected(String),
    /// Possibly executed, now or later.
    Unknown(String),
}

impl Outcome {
    /// Whether the reply is a number.
    pub fn is_integer(&self) -> bool {
        matches!(self, Self::Reply(Reply::Integer(_)))
    }

    /// Whether the reply is `+OK`.
    pub fn is_ok(&self) -> bool {
        matches!(self, Self::Reply(reply) if reply.is_ok())
    }
}

/// A client that reconnects.
#[derive(Debug)]
pub struct Client {
    address: SocketAddr,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
}

impl Client {
    /// A client of `HOST:PORT`. It connects with its first command.
    pub fn new(address: &str) -> Self {
        let address = address.parse().expect("an address");
        Self { address, timeout: DEFAULT_TIMEOUT, stream: None }
    }

    /// Sets the timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends a command and waits for its reply.
    pub fn call(&mut self, arguments: &[&[u8]]) -> Outcome {
        if self.stream.is_none() {
            match self.connect() {
                Ok(stream) => self.stream = Some(stream),
                // Nothing was sent.
                Err(error) => return Outcome::Rejected(format!("cannot connect: {error}")),
            }
        }
        let stream = self.stream.as_mut().expect("just connected");
        let answer =
            stream.get_mut().write_all(&encode(arguments)).and_then(|()| read_reply(stream));
        match answer {
            Ok(Reply::Error(text)) if REJECTIONS.iter().any(|it| text.starts_with(it)) => {
                Outcome::Rejected(text)
            }
            Ok(Reply::Error(text)) if text.starts_with("UNKNOWN") => Outcome::Unknown(text),
            Ok(reply) => Outcome::Reply(reply),
            Err(error) => {
                self.stream = None;
                Outcome::Unknown(error.to_string())
            }
        }
    }

    /// [`Client::call`] with a command whose arguments are separated by spaces.
    pub fn words(&mut self, command: &str) -> Outcome {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        self.call(&words)
    }

    /// The reply to a command that must succeed.
    pub fn reply(&mut self, command: &str) -> Reply {
        match self.words(command) {
            Outcome::Reply(reply) => reply,
            other => panic!("{command}: {other:?}"),
        }
    }

    /// Retries a command until there is a reply. For idempotent commands.
    pub fn insist(&mut self, command: &str) -> Reply {
        crate::server::wait(&format!("answer to {command}"), crate::server::PATIENCE, || match self
            .words(command)
        {
            Outcome::Reply(reply) => Some(reply),
            _ => None,
        })
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let stream = TcpStream::connect_timeout(&self.address, self.timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        Ok(BufReader::new(stream))
    }
}

/// Encodes a command.
pub fn encode(arguments: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments.iter().map(AsRef::as_ref) {
        bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Reads one reply.
pub fn read_reply(stream: &mut impl BufRead) -> io::Result<Reply> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    let strange = || io::Error::other(format!("malformed reply: {line:?}"));
    if !line.ends_with("\r\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let rest = line.get(1..line.len() - 2).ok_or_else(strange)?;
    let number = || rest.parse::<i64>().map_err(|_| strange());
    Ok(match line.as_bytes()[0] {
        b'+' => Reply::Simple(rest.into()),
        b'-' => Reply::Error(rest.into()),
        b':' => Reply::Integer(number()?),
        b'$' => match usize::try_from(number()?) {
            Err(_) => Reply::Bulk(None),
            Ok(length) => {
                let mut bytes = vec![0; length + 2];
                stream.read_exact(&mut bytes)?;
                bytes.truncate(length);
                Reply::Bulk(Some(bytes))
            }
        },
        b'*' => match usize::try_from(number()?) {
            Err(_) => Reply::Array(None),
            Ok(length) => {
                let items = (0..length).map(|_| read_reply(stream));
                Reply::Array(Some(items.collect::<io::Result<_>>()?))
            }
        },
        _ => return Err(strange()),
    })
}
