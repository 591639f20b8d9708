//! A blocking client that sends administrative commands to a replica's Redis port.
//!
//! Control characters in replies are escaped as they are read, so the commands can print any of it.

pub mod activate;
pub mod checkpoint;
pub mod credentials;
pub mod init;
pub mod members;
pub mod rebuild;
pub mod reset_time;
pub mod status;
pub mod top;
pub mod transfer;

use crate::local::selection;
use crate::output::escape;
use anyhow::{Result, anyhow, bail};
use credentials::Credentials;
use quorate::members::MemberChange;
use quorate::status::{EVIDENCE_TIMEOUT, Report, Verdict};
use quorate::status::{RoleName, Status};
use quorate_resp::TLS_REQUIRED;
use quorate_resp::tls::client::{
    self, CA_VARIABLE, CERTIFICATE_VARIABLE, HandshakeError, KEY_VARIABLE, LOGIN_VARIABLE, Stream,
};
use quorate_resp::users::DEFAULT_USER;
use serde_json::Value;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Timeout for connecting, for each write, and for optional replies. It is short so that one frozen
/// replica does not delay the report on the others.
const TIMEOUT: Duration = Duration::from_millis(1_000);
/// Timeout for a reply that the command needs in order to succeed. It allows for a busy host, and
/// for the time that a replica may spend on `QUORATE INIT`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a poll waits for the remaining replicas after the first one has replied.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Timeout for the next part of a backup. The replica reports its progress every second.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a replica works on one `QUORATE MEMBERS` request. The limit stops a change from
/// continuing long after the operator has interrupted the command.
pub const CHANGE_TIME_MAX: Duration = Duration::from_secs(4);
/// How long a replica tries to activate a version before it replies.
pub const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a single-line reply.
const LINE_BYTES_MAX: u64 = 4096;
/// Maximum size of a status reply, which is normally a few kilobytes.
const STATUS_BYTES_MAX: usize = 1 << 20;
/// Interval between polls while there is no leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const TIMED_OUT: &str = "timed out waiting for a reply";
/// Appended to errors that don't say what to check.
const CHECK_REPLICA: &str =
    ". Is the replica up and reachable, and is this its client address (not its peer address)?";

/// The first word of a reply to `QUORATE MEMBERS` or `QUORATE INIT`. The text after it may change.
pub mod code {
    /// The request created the cluster.
    pub const CREATED: &str = "CREATED";
    /// The cluster already existed, so the request had no effect.
    pub const EXISTS: &str = "EXISTS";
    /// The request was to re-add a voter with a new disk, but its disk has not changed.
    pub const UNCHANGED: &str = "UNCHANGED";
    /// The change is not complete yet. Retry the request.
    pub const TRY_AGAIN: &str = "TRYAGAIN";
    /// The change is not possible.
    pub const REJECTED: &str = "REJECTED";
    /// The request is malformed.
    pub const ERROR: &str = "ERR";
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The connection could not be opened, or it broke.
    #[error("{0}")]
    Io(io::Error),
    /// A process accepted the connection but did not reply. It may be slow or frozen.
    #[error("{0}")]
    NoReply(String),
    /// The replica requires a login, and we have none.
    #[error("the replica requires a login: set {LOGIN_VARIABLE}=USER:PASSWORD")]
    NoLogin,
    /// The replica does not accept the login.
    #[error(
        "the replica refused the login: check the user and password in {LOGIN_VARIABLE} or, if \
         that is not set, in client.admin_login_file. The format is USER:PASSWORD. If the cluster \
         has no users, unset {LOGIN_VARIABLE}"
    )]
    WrongLogin,
    /// The user is not allowed to run the command. Holds the replica's error message.
    #[error(
        "{0}. Log in as an administrator: set {LOGIN_VARIABLE}=USER:PASSWORD to a user with +@admin"
    )]
    NoPermission(String),
    /// The login file that the configuration refers to cannot be read.
    #[error(
        "cannot read the login from {}: {error}. {}, or set {LOGIN_VARIABLE}=USER:PASSWORD",
        .file.display(),
        login_file_advice(.error)
    )]
    LoginFile {
        /// The file.
        file: PathBuf,
        /// Why it is unreadable.
        error: io::Error,
    },
    /// The replica accepts only TLS.
    #[error(
        "the replica requires TLS: set {CA_VARIABLE}=FILE to the certificate of the CA that \
         signed the replica's certificate"
    )]
    NoTls,
    /// The replica accepts only clients with a certificate.
    #[error(
        "the replica requires a client certificate: set {CERTIFICATE_VARIABLE}=FILE and \
         {KEY_VARIABLE}=FILE"
    )]
    NoCertificate,
    /// The TLS connection could not be set up, for this reason.
    #[error("{0}")]
    Tls(String),
    /// The replica declined the request, for this reason.
    #[error("{0}")]
    Declined(String),
    /// The server speaks RESP but has no `QUORATE` command, like Redis or a Sentinel port.
    #[error(
        "this is not a Quorate replica's client port (it has no QUORATE command, so it may be \
         Redis or a Sentinel port): use a replica's client address"
    )]
    NotAReplica,
    /// A replica of another cluster answered on the selected cluster's port.
    #[error(
        "this replica belongs to another cluster (its data is in {}). Stop that cluster and start \
         the one in {}, or use --addr if you meant the running cluster",
        .found.display(),
        .expected.display()
    )]
    OtherCluster {
        /// The data directory of the replica that answered.
        found: PathBuf,
        /// The directory of the cluster that the user selected.
        expected: PathBuf,
    },
    /// The reply is an unexpected error, or the peer is not a compatible replica.
    #[error("{}", explain_reply(.0))]
    Reply(String),
}

fn login_file_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "Run this command as the file's owner",
        _ => "Check client.admin_login_file",
    }
}

fn explain_reply(reply: &str) -> String {
    match reply.strip_prefix('-') {
        Some("ERR max number of clients reached") => {
            "max number of clients reached: close unused connections to this replica, or raise \
             client.connections_max"
                .into()
        }
        Some(error) => format!("the server replied: {error}"),
        None => format!(
            "unexpected reply ({reply}): check that this is a replica's client address, and that \
             the replica runs the same release as this command"
        ),
    }
}

impl AdminError {
    /// Whether a replica is running, but does not accept this client.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        !matches!(
            self,
            Self::Io(_) | Self::NoReply(_) | Self::Declined(_) | Self::NotAReplica | Self::Reply(_)
        )
    }

    /// Whether the message already says what to do. The I/O errors that we create have the kind
    /// `Other` and include their own advice, unlike those from the operating system.
    fn has_advice(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() == io::ErrorKind::Other,
            Self::NoReply(reason) => reason != TIMED_OUT,
            _ => true,
        }
    }
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            _ if client::is_certificate_missing(&error) => Self::NoCertificate,
            _ if client::is_alert(&error) => Self::Tls(format!(
                "the replica is running, but refused this client ({error}). Check that the \
                 certificate in {CERTIFICATE_VARIABLE} is valid, and that client.tls_ca on that \
                 replica includes its CA"
            )),
            // Linux reports a socket timeout as "Resource temporarily unavailable".
            io::ErrorKind::WouldBlock => Self::NoReply(TIMED_OUT.into()),
            _ => Self::Io(error),
        }
    }
}

impl From<HandshakeError> for AdminError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Rejected(reason) => Self::Tls(escape(&reason)),
            HandshakeError::NoReply(reason) => Self::NoReply(reason),
        }
    }
}

/// Reply to a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeReply {
    /// The change is complete, in the configuration with this ID.
    Reached(u64),
    /// The request was to re-add a voter with a new disk, but its disk has not changed.
    Unchanged,
    /// The change is not complete yet, for this reason. Retry the request.
    TryAgain(String),
    /// The change was rejected, for this reason.
    Rejected(String),
}

impl ChangeReply {
    /// `line` is a RESP integer or a RESP error.
    fn parse(line: &str) -> Result<Self, AdminError> {
        let unexpected = || AdminError::Reply(line.to_owned());
        if let Some(id) = line.strip_prefix(':') {
            return id.parse().map(Self::Reached).map_err(|_| unexpected());
        }
        let error = line.strip_prefix('-').ok_or_else(unexpected)?;
        let (code, reason) = error.split_once(' ').unwrap_or((error, ""));
        let reason = reason.to_owned();

        match code {
            code::UNCHANGED => Ok(Self::Unchanged),
            code::TRY_AGAIN => Ok(Self::TryAgain(reason)),
            _ => Ok(Self::Rejected(reason)),
        }
    }
}

/// The width of a column of addresses. It is constant for IPv4, and grows for long host names.
fn column_width<'a>(addresses: impl Iterator<Item = &'a String>) -> usize {
    addresses.map(String::len).fold("255.255.255.255:65535 ".len(), usize::max)
}

/// The reply to a request.
type Reply = BufReader<Box<dyn Stream>>;

/// Looks up the IP addresses of a `HOST:PORT` address.
fn resolve(address: &str) -> io::Result<impl Iterator<Item = SocketAddr>> {
    if address.contains("://") {
        return Err(io::Error::other("the address must have the form HOST:PORT, not a URL"));
    }
    address.to_socket_addrs().map_err(|error| match error.kind() {
        io::ErrorKind::InvalidInput if address.parse::<u16>().is_ok() => io::Error::other(format!(
            "the address must have the form HOST:PORT; did you mean 127.0.0.1:{address}?"
        )),
        io::ErrorKind::InvalidInput => io::Error::other("the address must have the form HOST:PORT"),
        _ => io::Error::other(format!("{error}; check the host name, and that the host is up")),
    })
}

/// Connects to the first of a host's addresses that accepts. A name such as `localhost` often has
/// both an IPv6 and an IPv4 address, while the replica listens on only one of them.
fn connect(addresses: impl IntoIterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    // The resolver lists the most promising address first, so its error is the most useful.
    let mut first_error = None;
    for address in addresses {
        match TcpStream::connect_timeout(&address, TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    let unresolved = "the host name does not resolve to any address; check its spelling and DNS";
    Err(first_error.unwrap_or_else(|| io::Error::other(unresolved)))
}

/// Sends one request to the replica at `address`. `timeout` applies to each read.
fn request(address: &str, words: &[&str], timeout: Duration) -> Result<Reply, AdminError> {
    let stream = connect(resolve(address)?)?;
    let Credentials { login, tls } = Credentials::find(address)?;
    // After failed logins, the replica delays its reply to a login by up to a second.
    stream.set_read_timeout(Some(if login.is_some() { timeout + TIMEOUT } else { timeout }))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut stream = client::secure(stream, address, tls.as_ref())?;

    // Use a single write. A replica with too many clients replies and closes the connection right
    // away, so a second write could fail before we have read that reply.
    let auth = login.as_ref().map(|login| {
        let (user, password) = login.split_once(':').unwrap_or((DEFAULT_USER, login));
        encode(&["AUTH", user, password])
    });
    stream.write_all((auth.unwrap_or_default() + &encode(words)).as_bytes())?;

    let mut reader = BufReader::new(stream);
    if login.is_some() {
        let line = read_line(&mut reader)?;
        if !line.starts_with('+') {
            return Err(AdminError::Reply(line));
        }
    }
    Ok(reader)
}

fn read_line(reader: &mut impl BufRead) -> Result<String, AdminError> {
    let mut line = String::new();
    if reader.take(LINE_BYTES_MAX).read_line(&mut line)? == 0 {
        return Err(AdminError::Io(io::Error::other(
            "the connection was closed without a reply; check that this is a replica's client \
             address, and look at that replica's log",
        )));
    }
    if line.starts_with("-NOAUTH") {
        return Err(AdminError::NoLogin);
    }
    if line.starts_with("-WRONGPASS") {
        return Err(AdminError::WrongLogin);
    }
    if line.starts_with("-NOPERM") {
        return Err(AdminError::NoPermission(escape(line[1..].trim_end())));
    }
    if line.starts_with(TLS_REQUIRED) {
        return Err(AdminError::NoTls);
    }
    if line.starts_with("-ERR unknown command") && line.to_ascii_uppercase().contains("QUORATE") {
        return Err(AdminError::NotAReplica);
    }
    Ok(escape(line.trim_end()))
}

/// Escapes the control characters in all strings and keys.
fn escape_json(json: Value) -> Value {
    match json {
        Value::String(text) => escape(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_json).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (escape(&key), escape_json(value))).collect()
        }
        other => other,
    }
}

fn encode(words: &[&str]) -> String {
    let length = format!("*{}\r\n", words.len());
    words.iter().fold(length, |text, word| format!("{text}${}\r\n{word}\r\n", word.len()))
}

/// Accepts `+…` as success.
fn request_ok(address: &str, words: &[&str], timeout: Duration) -> Result<(), AdminError> {
    let line = read_line(&mut request(address, words, timeout)?)?;
    if line.starts_with('+') {
        return Ok(());
    }
    let reason = line.strip_prefix("-ERR ").map(str::to_owned);
    Err(reason.map_or(AdminError::Reply(line), AdminError::Declined))
}

/// Asks the leader at `address` to transfer leadership to `to`, or to the most suitable follower if
/// `to` is `None`.
///
/// # Errors
/// [`AdminError`], for example if the replica is not the leader.
pub fn transfer(address: &str, to: Option<u16>) -> Result<(), AdminError> {
    let node = to.map(|node| node.to_string());
    let mut words = vec!["QUORATE", "TRANSFER"];
    words.extend(node.as_deref());
    request_ok(address, &words, REPLY_TIMEOUT)
}

/// Asks the replica at `address` to work on a membership change for at most [`CHANGE_TIME_MAX`].
///
/// # Errors
/// [`AdminError`]. The change may still have been made, partly or completely.
pub fn change_member(address: &str, change: &MemberChange) -> Result<ChangeReply, AdminError> {
    let words = ["QUORATE", "MEMBERS", &members::request::format(change)];
    ChangeReply::parse(&read_line(&mut request(address, &words, CHANGE_TIME_MAX + TIMEOUT)?)?)
}

/// Asks the replica at `address` to activate an application version, which it tries for at most
/// [`ACTIVATION_TIMEOUT`].
///
/// # Errors
/// [`AdminError::Declined`] if the version was not activated. After any other error, it may have
/// been.
pub fn activate(address: &str, version: u32) -> Result<(), AdminError> {
    let words = ["QUORATE", "ACTIVATE", &version.to_string()];
    request_ok(address, &words, ACTIVATION_TIMEOUT + TIMEOUT)
}

/// Starts a checkpoint at the replica at `address`.
///
/// # Errors
/// [`AdminError`].
pub fn begin_checkpoint(address: &str) -> Result<(), AdminError> {
    request_ok(address, &["QUORATE", "CHECKPOINT"], REPLY_TIMEOUT)
}

/// Starts the rebuild of the replica at `address`.
///
/// # Errors
/// [`AdminError`].
pub fn begin_rebuild(address: &str) -> Result<(), AdminError> {
    request_ok(address, &["QUORATE", "REBUILD"], REPLY_TIMEOUT)
}

/// Asks the leader at `address` to move replicated time back to match a majority's clocks.
///
/// # Errors
/// [`AdminError`].
pub fn begin_time_reset(address: &str) -> Result<(), AdminError> {
    request_ok(address, &["QUORATE", "RESETTIME"], REPLY_TIMEOUT)
}

/// Requests a backup from the replica at `address`. `backup.rs` describes the reply.
///
/// # Errors
/// [`AdminError`].
pub fn backup(address: &str) -> Result<impl BufRead, AdminError> {
    // Fetch the status first, because that gives a clear error if a login or TLS is missing.
    required_status(address)?;
    let mut reply = request(address, &["QUORATE", "BACKUP"], BACKUP_TIMEOUT)?;
    // The user may be allowed to read the status but not to take a backup. In that case,
    // `read_line` turns the reply into an error that says how to log in.
    if reply.fill_buf()?.starts_with(b"-NOPERM") {
        read_line(&mut reply)?;
    }
    Ok(reply)
}

/// Tells the replica at `address` that its backup was stored, for the last-success metric.
///
/// # Errors
/// [`AdminError`].
pub fn confirm_backup(address: &str) -> Result<(), AdminError> {
    request_ok(address, &["QUORATE", "BACKUP", "DONE"], REPLY_TIMEOUT)
}

/// Fetches the status of the replica at `address`.
///
/// # Errors
/// [`AdminError`].
pub fn status(address: &str) -> Result<Report, AdminError> {
    fetch_status(address, "STATUS", TIMEOUT)
}

/// Like [`status`], but with a longer timeout, for commands that cannot continue without this
/// replica.
fn required_status(address: &str) -> Result<Report, AdminError> {
    fetch_status(address, "STATUS", REPLY_TIMEOUT)
}

/// Like [`status`], but includes the health verdict. The replica may commit a no-op write to
/// compute it.
fn health(address: &str) -> Result<Report, AdminError> {
    fetch_status(address, "HEALTH", EVIDENCE_TIMEOUT + TIMEOUT)
}

fn fetch_status(address: &str, command: &str, timeout: Duration) -> Result<Report, AdminError> {
    let mut reader = request(address, &["QUORATE", command], timeout)?;
    let line = read_line(&mut reader)?;
    let length: usize = line
        .strip_prefix('$')
        .and_then(|rest| rest.parse().ok())
        .filter(|length| *length <= STATUS_BYTES_MAX)
        .ok_or_else(|| AdminError::Reply(line.clone()))?;

    let mut text = vec![0; length];
    reader.read_exact(&mut text)?;
    let status = serde_json::from_slice(&text)
        .and_then(|json| serde_json::from_value(escape_json(json)))
        .map_err(|error| AdminError::Reply(error.to_string()))?;
    selection::check(address, &status)?;
    Ok(status)
}

/// Result of polling one replica.
#[derive(Debug)]
pub struct Poll {
    /// Client address of the replica.
    pub address: String,
    /// Its status, or why there is none.
    pub status: Result<Report, AdminError>,
}

impl Poll {
    /// The status, if the replica replied.
    #[must_use]
    pub fn reachable(&self) -> Option<&Status> {
        self.status.as_deref().ok()
    }

    /// The replica's health verdict, once [`add_verdicts`] has fetched it.
    #[must_use]
    pub fn verdict(&self) -> Option<&Verdict> {
        self.status.as_ref().ok()?.verdict.as_ref()
    }
}

/// Fetches the status of all replicas concurrently.
#[must_use]
pub fn poll(addresses: &[String]) -> Vec<Poll> {
    poll_until(addresses, None)
}

/// Concurrently fetches the health verdict of every replica that replied, and refreshes its status.
pub fn add_verdicts(polls: &mut [Poll]) {
    std::thread::scope(|scope| {
        for poll in polls.iter_mut().filter(|poll| poll.status.is_ok()) {
            scope.spawn(|| poll.status = health(&poll.address));
        }
    });
}

/// Fetches the status of all replicas concurrently, and gives up on them at `deadline`.
///
/// Without a deadline, this waits for the first successful reply, and then gives the other replicas
/// [`STRAGGLER_TIMEOUT`] more. A fixed timeout would fail on every replica if DNS is slow, and
/// having no timeout would let one hung DNS lookup block the command.
fn poll_until(addresses: &[String], mut deadline: Option<Instant>) -> Vec<Poll> {
    let (sender, results) = mpsc::channel();
    let mut polls = Vec::new();
    for (index, address) in addresses.iter().cloned().enumerate() {
        let late =
            io::Error::other("timed out: the host may be down, or the DNS lookup may be hanging");
        polls.push(Poll { address: address.clone(), status: Err(AdminError::Io(late)) });
        let sender = sender.clone();
        std::thread::spawn(move || drop(sender.send((index, status(&address)))));
    }
    drop(sender);

    let left = |at: Instant| at.saturating_duration_since(Instant::now());
    while let Ok((index, status)) = results.recv_timeout(deadline.map_or(Duration::MAX, left)) {
        if status.is_ok() {
            deadline.get_or_insert(Instant::now() + STRAGGLER_TIMEOUT);
        }
        polls[index].status = status;
    }
    polls
}

/// The error from the first running replica that rejects this client, including what to do.
#[must_use]
pub fn rejection(polls: &[Poll]) -> Option<String> {
    let errors = polls.iter().filter_map(|poll| Some((&poll.address, poll.status.as_ref().err()?)));
    let mut rejections = errors.filter(|(_, error)| error.is_rejection());
    rejections.next().map(|(address, error)| format!("{address}: {error}"))
}

/// Fails if the only replicas that answered belong to another local cluster. Waiting would not
/// help, and the selected cluster's state is unknown.
fn check_cluster(polls: &[Poll]) -> Result<()> {
    let other = polls.iter().find_map(|poll| match &poll.status {
        Err(error @ AdminError::OtherCluster { .. }) => Some((&poll.address, error)),
        _ => None,
    });
    match other {
        Some((address, error)) if polls.iter().all(|poll| poll.status.is_err()) => {
            bail!("{address}: {error}")
        }
        _ => Ok(()),
    }
}

/// Why the polls say nothing reliable about the cluster: a replica rejects this client, or none
/// answered.
fn access_problem(polls: &[Poll]) -> Option<String> {
    let rejection = rejection(polls);
    if rejection.is_some() || polls.iter().any(|poll| poll.status.is_ok()) {
        return rejection;
    }
    let has_replied = polls.iter().any(|poll| matches!(poll.status, Err(AdminError::Reply(_))));
    let what = if has_replied { "cannot get a status from" } else { "no replica answered at" };
    let advice = match all_have_advice(polls) {
        true => String::new(),
        false => selection::start_advice().unwrap_or_else(|| CHECK_REPLICA.into()),
    };
    Some(format!("{what} {}{advice}", failures(polls.iter()).join("; ")))
}

/// Whether every poll failed with an error that says what to do.
fn all_have_advice(polls: &[Poll]) -> bool {
    polls.iter().all(|poll| poll.status.as_ref().is_err_and(AdminError::has_advice))
}

/// The error of a command that cannot continue without the replica at `address`.
fn request_failed(address: &str, error: &AdminError) -> anyhow::Error {
    let advice = if error.has_advice() { "" } else { CHECK_REPLICA };
    anyhow!("the request to {address} failed: {error}{advice}")
}

/// Why `polls` has no leader, and what to do.
fn missing_leader(polls: &[Poll]) -> String {
    access_problem(polls).unwrap_or_else(|| {
        "none of the reachable replicas is the leader: run `quorate status` to see why".into()
    })
}

/// Lists each distinct error once, prefixed with the addresses where it occurred.
fn failures<'a>(polls: impl Iterator<Item = &'a Poll>) -> Vec<String> {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for poll in polls {
        let Err(error) = &poll.status else { continue };
        let text = error.to_string();
        match groups.iter_mut().find(|(known, _)| *known == text) {
            Some((_, addresses)) => addresses.push(poll.address.as_str()),
            None => groups.push((text, vec![poll.address.as_str()])),
        }
    }
    groups.iter().map(|(text, addresses)| format!("{}: {text}", addresses.join(", "))).collect()
}

/// Fetches the status of all members of the cluster. `addresses` only needs to cover some replicas,
/// because they report the addresses of the rest.
#[must_use]
pub fn poll_members(addresses: &[String]) -> Vec<Poll> {
    let started = Instant::now();
    let mut polls = poll(addresses);
    loop {
        let is_new = |address: &&String| polls.iter().all(|poll| poll.address != **address);
        let missing = newest(&polls).into_iter().flat_map(|status| unreached(&polls, status));
        let discovered: Vec<String> = missing.filter(is_new).cloned().collect();
        if discovered.is_empty() {
            return polls;
        }
        // If DNS is slow, these polls will be too, so allow the time that the earlier ones took.
        let deadline = Instant::now() + started.elapsed() + STRAGGLER_TIMEOUT;
        polls.extend(poll_until(&discovered, Some(deadline)));
    }
}

/// The addresses of the members in `status` that did not reply.
fn unreached<'a>(polls: &'a [Poll], status: &'a Status) -> impl Iterator<Item = &'a String> {
    let has_replied =
        move |node| polls.iter().filter_map(Poll::reachable).any(|reply| reply.node == node);
    let members = status.client_addresses().filter(move |(node, _)| !has_replied(*node));
    members.map(|(_, address)| address)
}

/// The status with the newest configuration. This is the leader's, if there is a leader.
#[must_use]
pub fn newest(polls: &[Poll]) -> Option<&Status> {
    let id = |status: &Status| status.configuration.as_ref().map(|members| members.id);
    let replies = polls.iter().filter_map(Poll::reachable).filter(|status| id(status).is_some());
    leader(polls)
        .map(|(_, leader)| leader)
        .or_else(|| replies.max_by_key(|status| (id(status), status.ballot)))
}

/// The leader with the highest ballot. A deposed leader may not have stepped down yet.
#[must_use]
pub fn leader(polls: &[Poll]) -> Option<(&str, &Status)> {
    let replies = polls.iter().filter_map(|poll| Some((poll.address.as_str(), poll.reachable()?)));
    replies
        .filter(|(_, status)| status.role == RoleName::Leader)
        .max_by_key(|(_, status)| status.ballot)
}

/// Waits for a leader and returns its client address.
///
/// # Errors
/// When there is no leader within `timeout`.
pub fn wait_for_leader(addresses: &[String], timeout: Duration) -> Result<String> {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some((address, _)) = leader(&poll(addresses)) {
            return Ok(address.to_owned());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    bail!(
        "the cluster still has no leader after {} s: run `quorate status` to see why",
        timeout.as_secs()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_host_is_tried() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // Nothing can listen on port 0.
        let closed = SocketAddr::new(open.ip(), 0);
        assert_eq!(connect([closed, open]).unwrap().peer_addr().unwrap(), open);
        assert!(connect([closed]).is_err());
    }

    #[test]
    fn a_closed_connection_is_reported_as_an_io_error() {
        assert!(matches!(read_line(&mut io::empty()), Err(AdminError::Io(_))));
    }

    #[test]
    fn a_redis_server_is_not_mistaken_for_a_replica_without_a_leader() {
        let poll = |address: &str| Poll {
            address: address.into(),
            status: Err(read_line(&mut &b"-ERR unknown command 'QUORATE'\r\n"[..]).unwrap_err()),
        };
        let text = missing_leader(&[poll("a:1"), poll("b:1")]);
        assert!(text.starts_with("no replica answered at a:1, b:1: this is not a"), "{text}");
    }

    #[test]
    fn control_characters_in_replies_are_escaped() {
        let line = read_line(&mut &b"-ERR \x1b[2K\rfine\r\n"[..]).unwrap();
        assert_eq!(line, r"-ERR \u{1b}[2K\rfine");
        let json = escape_json(serde_json::json!({ "a\n": ["\u{9b}", 1] }));
        assert_eq!(json, serde_json::json!({ r"a\n": [r"\u{9b}", 1] }));
    }

    #[test]
    fn a_command_waits_longer_for_its_replica_than_a_poll_does() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::scope(|scope| {
            let command =
                scope.spawn(|| checkpoint::take(std::slice::from_ref(&address), Duration::ZERO));
            let (mut connection, _) = listener.accept().unwrap();
            for _ in 0..2 {
                assert!(matches!(status(&address), Err(AdminError::NoReply(_))));
            }
            connection.write_all(b"-ERR a late reply\r\n").unwrap();
            let error = format!("{:#}", command.join().unwrap().unwrap_err());
            assert!(error.contains("a late reply"), "{error}");
        });
    }

    #[test]
    fn membership_replies_are_classified_by_their_code_alone() {
        let parse = |line: &str| ChangeReply::parse(line).ok();
        assert_eq!(parse(":17"), Some(ChangeReply::Reached(17)));
        assert_eq!(parse("-UNCHANGED any text"), Some(ChangeReply::Unchanged));
        assert_eq!(parse("-TRYAGAIN soon"), Some(ChangeReply::TryAgain("soon".into())));
        assert_eq!(parse("-REJECTED no"), Some(ChangeReply::Rejected("no".into())));
        assert_eq!(parse("-ERR bad"), Some(ChangeReply::Rejected("bad".into())));
        assert_eq!(parse("+OK"), None);
    }
}
