//! A client's options. Like a replica's, they are passed as strings.

use crate::arguments::{output, string};
use crate::error::{Code, Error, Result, entry, free};
use crate::options::{Parsed, check_address, invalid, parse_secret, set_option};
use quorate::client::{ClientNetwork, Prefer};
use quorate::config::{parse_duration, parse_timeout};
use quorate::tls::ClientTls;
use std::ffi::c_char;
use std::mem::MaybeUninit;
use std::path::{PathBuf, absolute};
use std::time::Duration;

/// The settings of one client.
pub struct ClientOptions {
    inner: quorate::ClientOptions,
    // These can only be loaded together.
    tls_ca: Option<PathBuf>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
}

impl ClientOptions {
    fn new(inner: quorate::ClientOptions) -> Box<Self> {
        Box::new(Self { inner, tls_ca: None, tls_certificate: None, tls_key: None })
    }

    fn set(&mut self, name: &str, value: &str) -> Parsed<()> {
        let options = &mut self.inner;
        match name {
            "secret" => options.secret = Some(parse_secret(value)?),
            "secret_file" => options.read_secret(value)?,
            "tls_ca" => self.tls_ca = Some(absolute(value)?),
            "tls_certificate" => self.tls_certificate = Some(absolute(value)?),
            "tls_key" => self.tls_key = Some(absolute(value)?),
            "timeout" => options.timeout = positive(parse_timeout(value)?)?,
            "response_timeout" => options.response_timeout = positive(parse_timeout(value)?)?,
            "session_idle" => options.session_idle = positive(parse_duration(value)?)?,
            "prefer" => options.prefer = parse_prefer(value)?,
            "transport" => options.network = parse_transport(value)?,
            "rdma_traffic_class" => options.traffic_class = Some(value.parse()?),
            "cluster" => options.cluster = Some(u64::from_str_radix(value, 16)?),
            "application_name" => options.application_name = Some(value.into()),
            "shard" => options.shard = Some(value.parse()?),
            "unstable.spin" => options.spin = parse_duration(value)?,
            _ => {
                return Err("there is no such option; see quorate_client_options_set() in \
                            quorate.h for the list"
                    .into());
            }
        }
        Ok(())
    }

    /// Loads the TLS files.
    pub(crate) fn resolve(&self) -> Result<quorate::ClientOptions> {
        let mut options = self.inner.clone();
        let tls = match (&self.tls_ca, &self.tls_certificate, &self.tls_key) {
            (None, None, None) => return Ok(options),
            (Some(ca), None, None) => ClientTls::from_ca_file(ca),
            (Some(ca), Some(certificate), Some(key)) => ClientTls::from_files(certificate, key, ca),
            _ => {
                return Err(Error::invalid(
                    "a client's certificate needs all three options: `tls_certificate`, `tls_key` \
                     and `tls_ca`",
                ));
            }
        };
        options.tls_files = Some(tls.map_err(invalid)?);
        Ok(options)
    }
}

fn positive(duration: Duration) -> Parsed<Duration> {
    if duration.is_zero() { Err("it must be longer than 0s".into()) } else { Ok(duration) }
}

fn parse_prefer(value: &str) -> Parsed<Prefer> {
    match value {
        "leader" => Ok(Prefer::Leader),
        "given" => Ok(Prefer::Given),
        _ => Err(format!("`{value}` is neither `leader` nor `given`").into()),
    }
}

fn parse_transport(value: &str) -> Parsed<ClientNetwork> {
    match value {
        "tcp" => Ok(ClientNetwork::Tcp),
        "rdma" => Ok(ClientNetwork::Rdma),
        _ if let Some(file) = value.strip_prefix("shm:") => {
            Ok(ClientNetwork::SharedMemory(absolute(file)?))
        }
        _ => Err(format!("`{value}` is not `tcp`, `rdma` or `shm:FILE`").into()),
    }
}

/// Creates the default options for a client. `addresses` lists the client ports of some or all
/// replicas, as "host:port,host:port". The client discovers the others.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_client_options_new(
    addresses: *const c_char,
    options: Option<&mut MaybeUninit<Option<Box<ClientOptions>>>>,
) -> Code {
    entry(|| {
        let options = output(options, "options")?;
        // SAFETY: the caller passes a string or NULL.
        let addresses = unsafe { string(addresses, "addresses") }?.split(',');
        let addresses: Result<Vec<_>> = addresses.map(|it| check_address(it.trim())).collect();
        *options = Some(ClientOptions::new(quorate::ClientOptions::new(addresses?)));
        Ok(())
    })
}

/// Takes the addresses, the secret, the TLS files and the transport from a configuration file. That
/// may be a replica's file, or one with only the `[[member]]` tables and `[remote]`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_client_options_read(
    path: *const c_char,
    options: Option<&mut MaybeUninit<Option<Box<ClientOptions>>>>,
) -> Code {
    entry(|| {
        let options = output(options, "options")?;
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?;
        *options =
            Some(ClientOptions::new(quorate::ClientOptions::from_file(path).map_err(invalid)?));
        Ok(())
    })
}

/// Sets a client's option. Write durations like "200ms" or "5s".
///
/// option              default effect
/// secret                      The secret in the replicas' `remote.secret_file`. It authenticates
///                             both ends and encrypts the connection.
/// secret_file                 A file with that secret.
/// tls_ca                      A PEM file with the CAs of the replicas' certificates. It enables
///                             TLS, and replaces all TLS settings of a configuration file.
/// tls_certificate             A PEM file with the client's certificate, which names the principal
///                             of its sessions.
/// tls_key                     A PEM file with the certificate's private key.
///
/// timeout             10s     The timeout for each request, including retries.
/// response_timeout    1500ms  How long a replica may stay silent while it owes a reply, before the
///                             client fails over.
/// session_idle        10min   How long the cluster remembers a client that sends no commands. A
///                             command that is retried after that has an unknown outcome.
/// prefer              leader  "given" keeps the client on one of its `addresses` while any of them
///                             can serve it, for example to keep subscribers on a learner.
///
/// transport           tcp     "tcp", "rdma" or "shm:FILE", as for the replicas. The connection
///                             stays on TCP if the other transport is not available.
/// rdma_traffic_class          The DSCP and two ECN bits. By default, the host's setting.
/// unstable.spin       100us   How long the client's thread polls RDMA or shared memory before it
///                             sleeps.
///
/// cluster                     The ID of the only cluster to talk to, in hexadecimal. By default,
///                             the first one that the client reaches.
/// application_name            The name of the only application to talk to. By default, any.
/// shard                       The shard to use, if the addresses belong to hosts of shards.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_client_options_set(
    options: Option<&mut ClientOptions>,
    name: *const c_char,
    value: *const c_char,
) -> Code {
    // SAFETY: the caller passes strings or NULL.
    unsafe { set_option(options, name, value, ClientOptions::set) }
}

/// Frees the options. A connected client does not need them.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_options_free(options: Option<Box<ClientOptions>>) {
    free(options);
}
