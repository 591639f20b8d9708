//! Sends requests to the server's Redis port, as `QUORATE` commands.

use super::credentials::Credentials;
use super::tls::{self, LOGIN_VARIABLE, Stream};
use crate::config::Config;
use quorate::admin::{BackupPart, Error, Reply, Request, json};
use quorate_cli::admin::{AdminError, BackupParts, TIMEOUT, dial};
use quorate_cli::output::escape;
use quorate_resp::TLS_REQUIRED;
use quorate_resp::users::DEFAULT_USER;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

/// Maximum length of a single-line reply.
const LINE_BYTES_MAX: u64 = 4096;
/// Maximum size of a bulk string. A backup is sent in parts of about 1 MiB, and a status has a few
/// kilobytes.
const BULK_BYTES_MAX: usize = 4 << 20;

/// A connection on which a reply is due.
pub(super) struct Response<R = BufReader<Box<dyn Stream>>>(R);

/// Sends `request` to the replica at `address`, which works on it for up to `timeout`. `patience`
/// applies to each read.
pub(super) fn send(
    address: &str,
    config: Option<&Config>,
    request: &Request,
    timeout: Duration,
    patience: Duration,
) -> Result<Response, AdminError> {
    let command = quorate_resp::admin::command(request, timeout)
        .ok_or_else(|| io::Error::other("this request needs the replica's admin port"))?;
    let stream = dial(address)?;
    let Credentials { login, tls } = Credentials::find(config)?;
    // After failed logins, the replica delays its reply to a login by up to a second.
    let delay = if login.is_some() { TIMEOUT } else { Duration::ZERO };
    stream.set_read_timeout(Some(patience.saturating_add(delay)))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut stream = tls::secure(stream, address, tls.as_ref())?;

    // Use a single write. A replica with too many clients replies and closes the connection right
    // away, so a second write could fail before we have read that reply.
    let auth = login.as_ref().map(|login| {
        let (user, password) = login.split_once(':').unwrap_or((DEFAULT_USER, login));
        encode(&["AUTH", user, password])
    });
    stream.write_all((auth.unwrap_or_default() + &encode(&command)).as_bytes())?;

    let mut reader = BufReader::new(stream);
    if login.is_some() {
        let line = read_line(&mut reader)?;
        if !line.starts_with('+') {
            return Err(unexpected(&line));
        }
    }
    Ok(Response(reader))
}

fn encode(words: &[impl AsRef<str>]) -> String {
    let length = format!("*{}\r\n", words.len());
    let words = words.iter().map(AsRef::as_ref);
    words.fold(length, |text, word| format!("{text}${}\r\n{word}\r\n", word.len()))
}

impl<R: BufRead + 'static> Response<R> {
    /// Reads a reply that is a JSON document.
    pub(super) fn document(mut self) -> Result<Vec<u8>, AdminError> {
        let line = read_line(&mut self.0)?;
        self.bulk(line)
    }

    /// Reads the outcome of a request.
    pub(super) fn outcome(mut self) -> Result<Result<Reply, Error>, AdminError> {
        let line = read_line(&mut self.0)?;
        // These errors come from the port, before it has looked at the request.
        let is_early = ["max number of clients", "wrong number of arguments", "Usage:"]
            .into_iter()
            .any(|text| line.contains(text));
        match quorate_resp::admin::outcome(&line) {
            Some(outcome) if !is_early => Ok(outcome),
            _ => json::decode_outcome(&self.bulk(line)?)
                .map_err(|error| AdminError::unexpected(escape(&error.to_string()))),
        }
    }

    /// Reads the reply to `QUORATE BACKUP`.
    pub(super) fn backup(mut self) -> Result<BackupParts, AdminError> {
        // The user may be allowed to read the status but not to take a backup. In that case,
        // `read_line` turns the reply into an error that says how to log in.
        if self.0.fill_buf()?.starts_with(b"-NOPERM") {
            read_line(&mut self.0)?;
        }
        let parts = std::iter::from_fn(move || self.next_part().transpose());
        Ok(Box::new(parts.map(|part| part.map_err(|error| io::Error::other(error.to_string())))))
    }

    fn next_part(&mut self) -> Result<Option<BackupPart>, AdminError> {
        if self.0.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let line = read_line(&mut self.0)?;
        if let Some(reason) = line.strip_prefix("-ERR ") {
            return Err(AdminError::Failed(Error::Rejected(reason.into())));
        }
        Ok(Some(match line.strip_prefix(':').and_then(|size| size.parse().ok()) {
            Some(size) => BackupPart::Size(size),
            None => BackupPart::Bytes(self.bulk(line)?.into()),
        }))
    }

    /// Reads the bulk string that `line` announces.
    fn bulk(&mut self, line: String) -> Result<Vec<u8>, AdminError> {
        let length = line.strip_prefix('$').and_then(|length| length.parse::<usize>().ok());
        let length = length.filter(|it| *it <= BULK_BYTES_MAX).ok_or_else(|| unexpected(&line))?;
        let mut bytes = vec![0; length + "\r\n".len()];
        self.0.read_exact(&mut bytes)?;
        bytes.truncate(length);
        Ok(bytes)
    }
}

fn read_line(reader: &mut impl BufRead) -> Result<String, AdminError> {
    let mut line = Vec::new();
    if reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(AdminError::Io(io::Error::other(
            "the connection was closed without a reply; check that this is a replica's client \
             address, and look at that replica's log. For a service other than the Redis server, \
             pass its admin address and --admin-secret-file",
        )));
    }
    let line = String::from_utf8_lossy(&line);
    // A library service's ports answer with a TLS alert or a binary frame.
    if !line.starts_with(['+', '-', ':', '$']) && line.trim_end().contains(char::is_control) {
        return Err(AdminError::NotAReplica(
            "this is not a Redis server's client port. For any other service, this command needs \
             the admin address instead of the client address, and --admin-secret-file"
                .into(),
        ));
    }
    if line.starts_with("-NOAUTH") {
        return Err(AdminError::Refused(format!(
            "the replica requires a login: set {LOGIN_VARIABLE}=USER:PASSWORD"
        )));
    }
    if line.starts_with("-WRONGPASS") {
        return Err(AdminError::Refused(format!(
            "the replica refused the login: check the user and password in {LOGIN_VARIABLE} or, if \
             that is not set, in client.admin_login_file. The format is USER:PASSWORD. If the \
             cluster has no users, unset {LOGIN_VARIABLE}"
        )));
    }
    if line.starts_with("-NOPERM") {
        return Err(AdminError::Denied(format!(
            "{}. Log in as an administrator: set {LOGIN_VARIABLE}=USER:PASSWORD to a user with \
             +@admin",
            escape(line[1..].trim_end())
        )));
    }
    if line.starts_with(TLS_REQUIRED) {
        return Err(tls::required());
    }
    if line.starts_with("-ERR unknown command") && line.to_ascii_uppercase().contains("QUORATE") {
        return Err(AdminError::NotAReplica(
            "this is not a Quorate replica's client port (it has no QUORATE command, so it may be \
             Redis or a Sentinel port): use a replica's client address"
                .into(),
        ));
    }
    Ok(escape(line.trim_end()))
}

fn unexpected(line: &str) -> AdminError {
    AdminError::Reply(match line.strip_prefix('-') {
        Some("ERR max number of clients reached") => {
            "max number of clients reached: close unused connections to this replica, or raise \
             client.connections_max"
                .into()
        }
        Some(error) if error.contains("wrong number of arguments") || error.contains("Usage:") => {
            format!(
                "the server replied: {error}. If it runs an older release, use that release's \
                 `quorate` command"
            )
        }
        Some(error) => format!("the server replied: {error}"),
        None => return AdminError::unexpected(line),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_cli::admin::{Poll, missing_leader};

    #[test]
    fn a_closed_connection_is_reported_as_an_io_error() {
        assert!(matches!(read_line(&mut io::empty()), Err(AdminError::Io(_))));
    }

    #[test]
    fn tls_alert_is_not_printed() {
        let error = read_line(&mut &b"\x15\x03\x03\x00\x02\x02\x32"[..]).unwrap_err();
        assert!(error.to_string().contains("needs the admin address"), "{error}");
    }

    #[test]
    fn a_redis_server_is_not_mistaken_for_a_replica_without_a_leader() {
        let poll = |address: &str| Poll {
            address: address.into(),
            status: Err(read_line(&mut &b"-ERR unknown command 'QUORATE'\r\n"[..]).unwrap_err()),
            access: Default::default(),
        };
        let text = missing_leader(&[poll("a:1"), poll("b:1")]);
        assert!(text.starts_with("no replica answered at a:1, b:1: this is not a"), "{text}");
    }

    #[test]
    fn an_error_ends_a_backup() {
        let read = |reply: &'static str| {
            let parts = Response(reply.as_bytes()).backup().unwrap();
            parts.collect::<io::Result<Vec<_>>>().map_err(|error| error.to_string())
        };
        let parts = vec![BackupPart::Size(7), BackupPart::Bytes("one".into())];
        assert_eq!(read(":7\r\n$3\r\none\r\n"), Ok(parts));
        assert_eq!(read("$4\r\none,\r\n-ERR gone\r\n"), Err("gone".into()));
        assert_eq!(read("-ERR \x1b[8m\r\n"), Err(r"\u{1b}[8m".into()));
        assert!(read("$4\r\non").is_err());
    }

    #[test]
    fn a_command_waits_longer_for_its_replica_than_a_poll_does() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let access = crate::admin::at(&[&address]).access;
        std::thread::scope(|scope| {
            let command = scope.spawn(|| access.required_status(&address));
            let (mut connection, _) = listener.accept().unwrap();
            for _ in 0..2 {
                assert!(matches!(access.status(&address), Err(AdminError::NoReply(_))));
            }
            Write::write_all(&mut connection, b"-ERR a late reply\r\n").unwrap();
            let error = command.join().unwrap().unwrap_err().to_string();
            assert!(error.contains("a late reply"), "{error}");
        });
    }
}
