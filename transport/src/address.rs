//! The `HOST:PORT` addresses of replicas and their ports.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::str::FromStr;

/// A host and a port, such as `db1.example.com:7101`, `10.0.0.1:7101` or `[fd00::1]:7101`.
///
/// Parsing never resolves a name, because a member's name may only appear in DNS once it has
/// started. Names are kept in lower case, and IP addresses in their canonical form.
///
/// ```
/// # use quorate_transport::HostPort;
/// let address: HostPort = "[FD00:0::1]:7101".parse()?;
/// assert_eq!((address.host(), address.port()), ("fd00::1", 7101));
/// assert_eq!(address.to_string(), "[fd00::1]:7101");
/// # Ok::<(), quorate_transport::AddressError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "String", into = "String"))]
pub struct HostPort {
    host: String,
    /// The interface of a link-local IPv6 address, or 0.
    scope: u32,
    port: u16,
}

/// Why some text is not a [`HostPort`]. The message quotes the text and says how to correct it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid address: {advice}")]
pub struct AddressError {
    text: String,
    advice: String,
}

impl HostPort {
    /// Parses an address to listen on. Unlike [`str::parse`], this accepts port 0, with which the
    /// operating system picks a free port.
    ///
    /// # Errors
    /// If `text` is malformed.
    pub fn parse_listen(text: &str) -> Result<Self, AddressError> {
        parse(text).map_err(|advice| AddressError { text: text.into(), advice })
    }

    /// Parses `HOST:PORT`, or a host alone, which gets `port`.
    ///
    /// # Errors
    /// If `text` is malformed.
    pub fn parse_with_default_port(text: &str, port: u16) -> Result<Self, AddressError> {
        let completed = if text.parse::<Ipv6Addr>().is_ok() {
            format!("[{text}]:{port}")
        } else if text.ends_with(']') || !text.contains(':') {
            format!("{text}:{port}")
        } else {
            return text.parse();
        };
        completed.parse().map_err(|error| AddressError { text: text.into(), ..error })
    }

    /// The host name or IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The host's IP address, unless it is given by name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether the host is `0.0.0.0` or `::`, which stand for all interfaces.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Another port of the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }

    /// Whether both lead to the same port of the same host, as far as that shows without DNS.
    /// Unlike `==`, this ignores the final dot of a name, and knows the addresses of `localhost`.
    #[must_use]
    pub fn is_same_endpoint(&self, other: &Self) -> bool {
        let hosts = [self, other].map(|address| address.host.trim_end_matches('.'));
        let is_local = |host: &&str| ["localhost", "127.0.0.1", "::1"].contains(host);
        let is_same_host =
            hosts[0] == hosts[1] || hosts.contains(&"localhost") && hosts.iter().all(is_local);
        is_same_host && self.scope == other.scope && self.port == other.port
    }
}

/// Returns the address, or advice on how to correct it.
fn parse(text: &str) -> Result<HostPort, String> {
    if let Ok(literal) = text.parse::<SocketAddr>() {
        return Ok(literal.into());
    }
    if text.contains(char::is_whitespace) {
        return Err("write it as HOST:PORT, without spaces".into());
    }
    if let Some((scheme, _)) = text.split_once("://") {
        return Err(format!("write it as HOST:PORT, not as a URL with \"{scheme}://\""));
    }
    if text.contains(',') {
        return Err("write a single HOST:PORT, not a list".into());
    }
    if text.parse::<u16>().is_ok() {
        return Err(format!("write it as HOST:PORT; did you mean 127.0.0.1:{text}?"));
    }
    if text.matches(':').count() > 1 && !text.starts_with('[') {
        return Err("write it as HOST:PORT, and an IPv6 host in brackets, as in [::1]:7101".into());
    }

    let parts = text.rsplit_once(':').filter(|(_, port)| !port.is_empty() && !port.ends_with(']'));
    let (host, digits) = parts.ok_or("write it as HOST:PORT; the port is missing")?;
    let port = digits.parse().ok().filter(|_| !digits.starts_with('+'));
    let port = port.ok_or("write it as HOST:PORT, with a port number of at most 65535")?;
    if host.is_empty() || host == "*" {
        return Err(format!(
            "write it as HOST:PORT; to listen on all interfaces, use 0.0.0.0:{port} or [::]:{port}"
        ));
    }
    if !is_host_name(host) {
        return Err(format!(
            "write it as HOST:PORT; {host:?} is neither a host name nor an IP address"
        ));
    }
    Ok(HostPort { host: host.to_ascii_lowercase(), scope: 0, port })
}

/// Allows underscores, which DNS doesn't, because the names of containers often have them.
fn is_host_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && label.trim_matches('-') == label
    };
    // The resolver would read a mistyped IPv4 address such as `10.0.1` as `10.0.0.1`.
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_mistyped_ip = is_numeric && (name.contains('.') || name.parse::<u32>().is_ok());
    name.len() <= 253 && name.split('.').all(is_label) && !is_mistyped_ip
}

impl FromStr for HostPort {
    type Err = AddressError;

    /// Parses an address that others can connect to.
    fn from_str(text: &str) -> Result<Self, AddressError> {
        let address = Self::parse_listen(text)?;
        if address.port == 0 {
            let advice = "nothing can connect to port 0; use a port from 1 to 65535".into();
            return Err(AddressError { text: text.into(), advice });
        }
        Ok(address)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.parse() {
            Ok(ip) => SocketAddrV6::new(ip, self.port, 0, self.scope).fmt(formatter),
            Err(_) => formatter.pad(&format!("{}:{}", self.host, self.port)),
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        let scope = match address {
            SocketAddr::V4(_) => 0,
            SocketAddr::V6(address) => address.scope_id(),
        };
        Self { host: address.ip().to_canonical().to_string(), scope, port: address.port() }
    }
}

impl TryFrom<String> for HostPort {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

impl From<&HostPort> for String {
    fn from(address: &HostPort) -> Self {
        address.to_string()
    }
}

impl From<AddressError> for std::io::Error {
    fn from(error: AddressError) -> Self {
        Self::new(std::io::ErrorKind::InvalidInput, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> HostPort {
        text.parse().unwrap()
    }

    #[test]
    fn canonical_forms() {
        for (text, host, canonical) in [
            ("DB-1.Example.com:7101", "db-1.example.com", "db-1.example.com:7101"),
            ("db.example.com.:1", "db.example.com.", "db.example.com.:1"),
            ("app_db_1:07101", "app_db_1", "app_db_1:7101"),
            ("123456789012:7101", "123456789012", "123456789012:7101"),
            ("10.0.0.1:65535", "10.0.0.1", "10.0.0.1:65535"),
            ("[FD00:0::1]:7101", "fd00::1", "[fd00::1]:7101"),
            ("[fe80::1%2]:7101", "fe80::1", "[fe80::1%2]:7101"),
            ("[::ffff:10.0.0.1]:7101", "10.0.0.1", "10.0.0.1:7101"),
        ] {
            assert_eq!((address(text).host(), &*address(text).to_string()), (host, canonical));
            assert_eq!(address(canonical), address(text));
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("", "port is missing"),
            ("db", "port is missing"),
            ("db:", "port is missing"),
            ("[::1]", "port is missing"),
            ("7101", "127.0.0.1:7101"),
            ("::1", "brackets"),
            ("fd00::1:7101", "brackets"),
            ("tcp://db:7101", "\"tcp://\""),
            ("*:9101", "0.0.0.0:9101"),
            (":9101", "0.0.0.0:9101"),
            ("db:0", "port 0"),
            ("127.0.0.1:0", "port 0"),
            ("db:65536", "65535"),
            ("db:+1", "65535"),
            ("db:redis", "65535"),
            ("db:7101/", "65535"),
            (" db:7101", "spaces"),
            ("db: 7101", "spaces"),
            ("db:7101\r", "spaces"),
            ("a:1,b:1", "list"),
            ("root@db:7101", "neither"),
            ("a..b:7101", "neither"),
            ("10.0.1:7101", "neither"),
            ("10.0.0.256:7101", "neither"),
            ("010.0.0.1:7101", "neither"),
            ("[db]:7101", "neither"),
            ("[10.0.0.1]:7101", "neither"),
        ] {
            let message = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(message.contains(cause), "{message}");
        }
    }

    #[test]
    fn listeners_may_ask_for_any_port() {
        let any = HostPort::parse_listen("[::]:0").unwrap();
        assert_eq!((any.is_wildcard(), any.port()), (true, 0));
    }

    #[test]
    fn default_port() {
        for (text, full) in
            [("db", "db:1"), ("db:2", "db:2"), ("::1", "[::1]:1"), ("[::1]", "[::1]:1")]
        {
            assert_eq!(HostPort::parse_with_default_port(text, 1), Ok(address(full)));
        }
    }

    #[test]
    fn spellings_of_one_endpoint() {
        let is_same = |one, other| address(one).is_same_endpoint(&address(other));
        assert!(is_same("db.example.com:1", "DB.example.com.:01"));
        assert!(is_same("LocalHost:1", "127.0.0.1:1"));
        assert!(is_same("[0::1]:1", "localhost:1"));
        assert!(!is_same("127.0.0.1:1", "[::1]:1"));
        assert!(!is_same("localhost:1", "127.0.0.2:1"));
        assert!(!is_same("db:1", "db:2"));
    }
}
