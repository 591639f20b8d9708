//! Replica options. They are passed as strings, so that adding one doesn't change the ABI.
//!
//! `.ci/api` checks that `settings.txt` accounts for every setting of the Rust builder, and that
//! its option names match the ones that are parsed and documented here.

use crate::arguments::{output, required, string};
use crate::error::{Code, Error, Result, entry, free};
use quorate::Builder;
use quorate::options::{NodeOptions, StorageBackend};
use quorate::rdma::AdapterOptions;
use quorate::tls::Tls;
use std::ffi::c_char;
use std::mem::MaybeUninit;
use std::num::NonZeroU8;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// With a shorter stall timeout, ordinary scheduling delays would keep resetting the connections.
/// cbindgen:ignore
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// The settings of one replica.
#[derive(Default)]
pub struct Options {
    id: u16,
    members: Vec<(u16, String)>,
    directory: Option<PathBuf>,
    storage_backend: Option<StorageBackend>,
    segment_bytes: Option<u64>,
    listen: Option<String>,
    secret: Option<String>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    trusted_network: bool,
    trusted_fabric: bool,
    transport: Transport,
    adapter: AdapterOptions,
    node: NodeOptions,
}

#[derive(Default)]
enum Transport {
    #[default]
    Tcp,
    Rdma,
    SharedMemory(PathBuf),
}

impl Options {
    fn set(
        &mut self,
        name: &str,
        value: &str,
    ) -> std::result::Result<(), Box<dyn std::error::Error>> {
        let duration = || humantime::parse_duration(value);
        let size = || value.parse::<bytesize::ByteSize>().map(|size| size.0);
        let byte = || value.parse::<u8>().map_err(|_| "expected a number from 0 to 255");
        let pem = || {
            let file = std::fs::File::open(value).and_then(|_| std::path::absolute(value));
            file.map_err(|error| format!("cannot read {value}: {error}"))
        };
        let node = &mut self.node;
        match name {
            "directory" => self.directory = Some(std::path::absolute(value)?),
            "storage_backend" => self.storage_backend = Some(value.parse()?),
            "segment_bytes" => self.segment_bytes = Some(size()?),
            "listen" => self.listen = Some(value.into()),
            "secret" if value.len() < 16 => {
                return Err(
                    "the secret needs at least 16 bytes; generate one with `openssl rand -hex 32`"
                        .into(),
                );
            }
            "secret" => self.secret = Some(value.into()),
            "tls_certificate" => self.tls_certificate = Some(pem()?),
            "tls_key" => self.tls_key = Some(pem()?),
            "tls_ca" => self.tls_ca = Some(pem()?),
            "trusted_network" => self.trusted_network = value.parse()?,
            "trusted_fabric" => self.trusted_fabric = value.parse()?,
            "transport" => {
                self.transport = match (value, value.strip_prefix("shm:")) {
                    ("tcp", _) => Transport::Tcp,
                    ("rdma", _) => Transport::Rdma,
                    (_, Some(file)) => Transport::SharedMemory(std::path::absolute(file)?),
                    _ => return Err("expected tcp, rdma or shm:FILE".into()),
                }
            }
            "rdma_required" => self.adapter.required = value.parse()?,
            "rdma_device" => self.adapter.device = Some(value.into()),
            "rdma_port" => self.adapter.port = Some(value.parse::<NonZeroU8>()?.get()),
            "rdma_traffic_class" => self.adapter.traffic_class = Some(byte()?),
            "rdma_address" => self.adapter.address = Some(value.parse()?),
            "rdma_stall_timeout" if duration()? < STALL_TIMEOUT_MIN => {
                return Err(format!("it must be at least {STALL_TIMEOUT_MIN:?}").into());
            }
            "rdma_stall_timeout" => self.adapter.stall = Some(duration()?),
            "rdma_buffer_pool_bytes" => self.adapter.buffer_pool_bytes = Some(size()?.try_into()?),
            "ring_bytes" => node.ring_bytes = size()?.try_into()?,

            "request_timeout" => node.request_timeout = duration()?,
            "execution_grace" => node.execution_grace = duration()?,
            "heartbeat_interval" => node.heartbeat_interval = duration()?,
            "election_timeout" => node.election_timeout_min = duration()?,
            "campaign_delay_max" => node.campaign_delay_max = duration()?,
            "lease" => node.lease = duration()?,
            "clock_drift_ppm" => node.clock_drift_ppm = number(value)?,
            "priority" => node.priority = byte()?,
            "readmit" => node.readmit = Some(value.parse()?),
            "protocol" => node.protocol = number(value)?,
            "command_bytes_max" => node.command_bytes_max = size()?.try_into()?,
            "window_slots_max" => node.window_slots_max = number(value)?,
            "dedicated_core" => node.dedicated_core = Some(number(value)?),

            "checkpoint_log_bytes" => node.checkpoint_log_bytes = size()?,
            "checkpoint_replay_time" => node.checkpoint_replay_time = duration()?,
            "checkpoint_bytes_per_second" => node.checkpoint_bytes_per_second = size()?,
            "checkpoints_kept" => node.checkpoints_kept = number(value)?,
            "log_tail_bytes" => node.log_tail_bytes = size()?,

            "unstable.spin" => node.unstable.spin = duration()?,
            "unstable.passive" => node.unstable.passive = value.parse()?,
            "unstable.batch_bytes_max" => node.unstable.batch_bytes_max = size()?.try_into()?,
            "unstable.window_bytes_max" => node.unstable.window_bytes_max = size()?.try_into()?,
            "unstable.cache_bytes_max" => node.unstable.cache_bytes_max = size()?.try_into()?,
            _ => {
                return Err(
                    "there is no such option; see quorate_options_set() in quorate.h for the list"
                        .into(),
                );
            }
        }
        Ok(())
    }

    fn tls(&self) -> Result<Option<Tls>> {
        match (&self.tls_certificate, &self.tls_key, &self.tls_ca) {
            (None, None, None) => Ok(None),
            (Some(certificate), Some(key), Some(ca)) => Tls::from_files(certificate, key, ca)
                .map(Some)
                .map_err(|error| Error::invalid(error.to_string())),
            _ => Err(Error::invalid(
                "TLS needs all three of the options `tls_certificate`, `tls_key` and `tls_ca`",
            )),
        }
    }

    pub(crate) fn builder(&self) -> Result<Builder> {
        if self.adapter.required && !matches!(self.transport, Transport::Rdma) {
            return Err(Error::invalid(
                "RDMA is required, but not selected: set `transport` to rdma, or remove the option \
                 `rdma_required`",
            ));
        }
        let mut builder = quorate::Replica::builder(self.id).options(self.node.clone());
        builder = self.members.iter().fold(builder, |it, (id, address)| it.member(*id, address));
        builder = self.directory.iter().fold(builder, Builder::directory);
        builder = self.storage_backend.into_iter().fold(builder, Builder::storage_backend);
        builder = self.segment_bytes.into_iter().fold(builder, Builder::segment_bytes);
        builder = self.listen.iter().fold(builder, Builder::listen);
        builder = self.secret.as_deref().into_iter().fold(builder, Builder::secret);
        builder = self.tls()?.into_iter().fold(builder, Builder::tls);
        if self.trusted_network {
            builder = builder.trusted_network();
        }
        if self.trusted_fabric {
            builder = builder.trusted_fabric();
        }
        Ok(match &self.transport {
            Transport::Tcp => builder,
            Transport::Rdma => builder.rdma_with(self.adapter.clone()),
            Transport::SharedMemory(file) => builder.shared_memory(file),
        })
    }
}

fn number<T: FromStr>(value: &str) -> std::result::Result<T, &'static str> {
    value.parse().map_err(|_| "expected a whole number that is neither negative nor too large")
}

pub(crate) fn check_id(id: u16) -> Result<u16> {
    if id == 0 { Err(Error::invalid("a replica ID must be from 1 to 65535")) } else { Ok(id) }
}

pub(crate) fn check_address(address: &str) -> Result<&str> {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(address),
        _ => Err(Error::invalid(format!("the address {address:?} must have the form host:port"))),
    }
}

/// Creates the default options for replica `id`, from 1 to 65535.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_options_new(
    id: u16,
    options: Option<&mut MaybeUninit<Option<Box<Options>>>>,
) -> Code {
    entry(|| {
        let options = output(options, "options")?;
        *options = Some(Box::new(Options { id: check_id(id)?, ..Options::default() }));
        Ok(())
    })
}

/// Adds a member with its "host:port". List all initial members, including this replica. A replica
/// that joins later only has to list itself and at least one current member.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_options_add_member(
    options: Option<&mut Options>,
    id: u16,
    address: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let address = check_address(unsafe { string(address, "address") }?)?;
        required(options, "options")?.members.push((check_id(id)?, address.into()));
        Ok(())
    })
}

/// Sets an option. Write durations like "200ms" or "5s", and sizes like "64MiB".
///
/// name                        default meaning
/// directory                           The log's directory. Required, except with "memory".
/// storage_backend             file    "file" and "dax" (persistent memory) survive a power
///                                     failure, "emulated" a process crash, and "memory" neither.
/// segment_bytes               64MiB   The size of each log file.
///
/// listen                              The address to bind, if it is not the member's address.
/// secret                              At least 16 random bytes, the same on all replicas. It
///                                     authenticates them and encrypts TCP. Listening beyond
///                                     loopback needs a secret, TLS or trusted_network.
/// tls_certificate                     A PEM file with a certificate for the member's address,
///                                     which allows serverAuth and clientAuth. All replicas must
///                                     use TLS if one does. With RDMA, it needs trusted_fabric.
/// tls_key                             A PEM file with the certificate's private key.
/// tls_ca                              A PEM file with the CAs of the replicas' certificates. The
///                                     replica reloads the three files when they change, and
///                                     reports a problem if they are unusable or expire soon.
/// trusted_network             false   "true" lets anyone who can connect act as a member.
/// trusted_fabric              false   "true" allows TLS together with RDMA, which carries the log
///                                     in clear text.
///
/// transport                   tcp     "tcp", "rdma" or "shm:FILE". RDMA falls back to TCP if it is
///                                     not available, which the status reports. Shared memory is
///                                     for processes of one user on one host, and lets that user's
///                                     processes access this one's memory.
/// rdma_required               false   "true" forbids the fallback to TCP. A replica without a
///                                     usable device then doesn't start, and a link stays down
///                                     while RDMA doesn't work. The status says why.
/// rdma_device                         For example "mlx5_0". By default, the address selects it.
/// rdma_port                           The device port, from 1. By default, any active port.
/// rdma_address                        The local IP address for RDMA, if it is not the one that the
///                                     replica listens on.
/// rdma_traffic_class                  The DSCP and two ECN bits. By default, the host's setting.
/// rdma_stall_timeout          1s      How long the NIC may leave a request unanswered before the
///                                     connection is reset. At least 50ms.
/// rdma_buffer_pool_bytes      32MiB   Pinned memory from which the leader sends commands without
///                                     copying them again. Unless you set this, it is only pinned
///                                     if the locked memory limit leaves plenty of room.
/// ring_bytes                  16MiB   The receive buffer for each peer. A multiple of 64.
///
/// request_timeout             5s      See quorate_queue_set_timeout().
/// execution_grace             0s      How long one command or query may run without that time
///                                     counting toward the timeouts of requests.
/// heartbeat_interval          25ms    At most a third of election_timeout.
/// election_timeout            200ms   An election starts after one to two times this much silence.
/// campaign_delay_max          0s      The longest random delay before an election, when the
///                                     leader's connection has broken.
/// lease                       0s      Lets the leader serve linearizable queries without asking a
///                                     quorum. This relies on clocks, and is unsafe if a virtual
///                                     machine is suspended. From three heartbeats to
///                                     election_timeout. Before you lower it, stop the whole
///                                     cluster for the old duration.
/// clock_drift_ppm             1000    The largest drift of any clock. Only leases depend on it.
/// priority                    100     From 0 to 255. A leader hands over to a replica that has
///                                     caught up and has a higher priority.
/// readmit                             "true" lets a replica that lost its log regain its vote
///                                     automatically. That is the default only with "memory".
/// protocol                            The newest protocol version to use, if you need to stay
///                                     compatible with older releases of this library.
/// command_bytes_max           8.25MiB A new cluster's command size limit, below 32MiB. See
///                                     quorate_set_command_bytes_max().
/// window_slots_max            8192    How many slots may be proposed but not yet committed.
/// dedicated_core                      A CPU number. The replica's thread polls there and never
///                                     sleeps. Threads that your callbacks create inherit it.
///
/// checkpoint_log_bytes        256MiB  How much the log may grow between checkpoints. It grows
///                                     further if the state is larger than this.
/// checkpoint_replay_time      5s      Roughly how long a restart may spend replaying the log.
/// checkpoint_bytes_per_second 64MiB   The bandwidth for checkpoints, or 0 for no limit.
/// checkpoints_kept            2       The log is kept back to the oldest of these.
/// log_tail_bytes              64MiB   Additional log to keep on disk for replicas that lag.
///
/// Any release may change or remove these expert options:
///
/// unstable.spin               100us   How long the replica's thread polls before it sleeps.
/// unstable.passive            false   Lets the NIC vote. Needs "memory", and RDMA or "shm".
/// unstable.batch_bytes_max    128KiB  The size at which a batch of commands is full.
/// unstable.window_bytes_max   64MiB   How many bytes may be proposed but not yet committed.
/// unstable.cache_bytes_max    64MiB   Applied commands to keep in memory for replicas that lag.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_options_set(
    options: Option<&mut Options>,
    name: *const c_char,
    value: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let name = unsafe { string(name, "name") }?;
        // SAFETY: the caller passes a string or NULL.
        let value = unsafe { string(value, "value") }?;
        let outcome = required(options, "options")?.set(name, value);
        outcome.map_err(|error| Error::invalid(format!("cannot set the option `{name}`: {error}")))
    })
}

/// Frees the options. A running replica does not need them.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_options_free(options: Option<Box<Options>>) {
    free(options);
}
