//! Replica options. They are passed as strings, so that adding one doesn't change the ABI, and are
//! parsed and checked as keys of the configuration file.
//!
//! `.ci/api` checks that `settings.txt` accounts for every setting of the Rust builder, and that
//! its option names match the ones that are parsed and documented here.

use crate::arguments::{output, required, string};
use crate::error::{Code, Error, Result, entry, free};
use quorate::config::{Config, MemberConfig};
use quorate::{Builder, HostPort, Secret};
use std::ffi::c_char;
use std::fs::File;
use std::mem::MaybeUninit;

/// The settings of one replica.
pub struct Options {
    config: Config,
    /// A secret that was passed as a value. A configuration only refers to files.
    secret: Option<Secret>,
}

/// The key in the configuration file that an option's short name stands for.
fn key_of(name: &str) -> &str {
    match name {
        "directory" => "replica.directory",
        "storage_backend" => "replica.storage_backend",
        "segment_bytes" => "unstable.segment_bytes",
        "listen" => "replica.listen_peer",
        "tls_certificate" => "replica.tls_certificate",
        "tls_key" => "replica.tls_key",
        "tls_ca" => "replica.tls_ca",
        "trusted_network" => "replica.trusted_network",
        "trusted_fabric" => "rdma.trusted_fabric",
        "transport" => "replica.transport",
        "rdma_required" => "rdma.required",
        "rdma_device" => "rdma.device",
        "rdma_port" => "rdma.port",
        "rdma_traffic_class" => "rdma.traffic_class",
        "rdma_address" => "rdma.address",
        "rdma_stall_timeout" => "rdma.stall_timeout",
        "rdma_buffer_pool_bytes" => "rdma.buffer_pool_bytes",
        "ring_bytes" => "replica.ring_bytes",
        "request_timeout" => "timers.request_timeout",
        "execution_grace" => "timers.execution_grace",
        "heartbeat_interval" => "timers.heartbeat",
        "election_timeout" => "timers.election_timeout",
        "campaign_delay_max" => "timers.campaign_delay_max",
        "lease" => "timers.lease",
        "clock_drift_ppm" => "timers.clock_drift_ppm",
        "priority" => "replica.priority",
        "readmit" => "replica.readmit",
        "protocol" => "replica.protocol_max",
        "command_bytes_max" => "replica.command_bytes_max",
        "event_bytes_max" => "replica.event_bytes_max",
        "window_slots_max" => "replica.window_slots_max",
        "dedicated_core" => "replica.dedicated_core",
        "checkpoint_log_bytes" => "checkpoints.log_bytes",
        "checkpoint_replay_time" => "checkpoints.replay_time",
        "checkpoint_bytes_per_second" => "checkpoints.bytes_per_second",
        "checkpoints_kept" => "checkpoints.keep",
        "log_tail_bytes" => "checkpoints.log_tail_bytes",
        key => key,
    }
}

impl Options {
    fn set(&mut self, name: &str, value: &str) -> Parsed<()> {
        match name {
            "secret" => self.secret = Some(parse_secret(value)?),
            "unstable.passive" => {
                let followers = if value.parse()? { "passive" } else { "active" };
                self.config.set("unstable.followers", followers)?;
            }
            "transport" if let Some(file) = value.strip_prefix("shm:") => {
                self.config.set("replica.shared_memory_file", file)?;
                self.config.set("replica.transport", "shm")?;
            }
            _ if !key_of(name).contains('.') => {
                return Err(
                    "there is no such option; see quorate_options_set() in quorate.h for the list"
                        .into(),
                );
            }
            _ => {
                let mut config = self.config.clone();
                config.set(key_of(name), value)?;
                if key_of(name).contains(".tls_") {
                    File::open(value).map_err(|error| format!("cannot read {value}: {error}"))?;
                }
                self.config = config;
            }
        }
        Ok(())
    }

    /// A builder for working on the directory, which needs no members or credentials.
    pub(crate) fn bare_builder(&self) -> Builder {
        self.config.bare_builder()
    }

    pub(crate) fn builder(&self) -> Result<Builder> {
        let builder = self.config.builder().map_err(invalid)?;
        Ok(self.secret.iter().cloned().fold(builder, Builder::secret))
    }
}

/// The result of parsing an option's value.
pub(crate) type Parsed<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub(crate) fn parse_secret(value: &str) -> Parsed<Secret> {
    if value.len() < Secret::BYTES_MIN {
        return Err(
            "the secret needs at least 16 bytes; generate one with `openssl rand -hex 32`".into()
        );
    }
    Ok(value.into())
}

/// The body of a function that sets an option.
///
/// # Safety
/// `name` and `value` are strings or NULL.
pub(crate) unsafe fn set_option<T>(
    options: Option<&mut T>,
    name: *const c_char,
    value: *const c_char,
    set: fn(&mut T, &str, &str) -> Parsed<()>,
) -> Code {
    entry(|| {
        // SAFETY: the caller has the same obligation.
        let name = unsafe { string(name, "name") }?;
        // SAFETY: as for `name`.
        let value = unsafe { string(value, "value") }?;
        let outcome = set(required(options, "options")?, name, value);
        outcome.map_err(|error| Error::invalid(format!("cannot set the option `{name}`: {error}")))
    })
}

pub(crate) fn invalid(error: impl ToString) -> Error {
    Error::invalid(error.to_string())
}

pub(crate) fn check_id(id: u16) -> Result<u16> {
    if id == 0 { Err(Error::invalid("a replica ID must be from 1 to 65535")) } else { Ok(id) }
}

pub(crate) fn check_address(address: &str) -> Result<&str> {
    address.parse::<HostPort>().map(|_| address).map_err(invalid)
}

/// Creates the options from a configuration file, such as one that `quorate setup --service NAME`
/// wrote. Sections that Quorate doesn't know are left to your application. You can still change the
/// result with quorate_options_set().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_options_read(
    path: *const c_char,
    options: Option<&mut MaybeUninit<Option<Box<Options>>>>,
) -> Code {
    entry(|| {
        let options = output(options, "options")?;
        // SAFETY: the caller passes a string or NULL.
        let config = Config::read(unsafe { string(path, "path") }?).map_err(invalid)?;
        *options = Some(Box::new(Options { config, secret: None }));
        Ok(())
    })
}

/// Creates the default options for replica `id`, from 1 to 65535.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_options_new(
    id: u16,
    options: Option<&mut MaybeUninit<Option<Box<Options>>>>,
) -> Code {
    entry(|| {
        let options = output(options, "options")?;
        let mut config = Config::default();
        config.replica.node = check_id(id)?;
        *options = Some(Box::new(Options { config, secret: None }));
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
        let address = unsafe { string(address, "address") }?;
        let peer = HostPort::parse_listen(address).map_err(invalid)?;
        required(options, "options")?.config.members.push(MemberConfig::new(check_id(id)?, peer));
        Ok(())
    })
}

/// Sets an option. Write durations like "200ms" or "5s", and sizes like "64MiB".
///
/// Every key of the configuration file is an option named "SECTION.KEY", such as "timers.lease",
/// with the same units and checks. Most of them also have a short name:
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
/// remote.listen                       The address for clients. See quorate_connect().
/// remote.secret_file                  A file with their secret, which must differ from `secret`.
/// remote.tls_certificate              A PEM file with a certificate for that address. By default,
///                                     the port uses the replica's three TLS files, if it has them.
/// remote.tls_key                      A PEM file with the certificate's private key.
/// remote.tls_ca                       A PEM file with the CAs of the clients' certificates.
/// remote.threads              0       The threads for clients, or 0 to choose from the CPUs.
///
/// metrics.listen                      The address for the status page, the metrics and the probes.
/// admin.listen                        The address for `quorate status` and the other commands.
/// admin.secret_file                   A file with their secret, which must differ from `secret`.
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
/// timers.stop_timeout         5s      How long quorate_stop() may take to hand over the leadership
///                                     and to take a checkpoint.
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
/// event_bytes_max             64MiB   How many bytes of the newest events to keep for subscribers.
///                                     For an on-disk state, the default is 4MiB.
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
/// checkpoints.history         0s      How far back in time quorate_replay() can reach.
/// checkpoints.history_bytes   4GiB    The most log to keep for that.
///
/// Any release may change or remove these expert options:
///
/// unstable.spin               100us   How long the replica's threads poll before they sleep.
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
    // SAFETY: the caller passes strings or NULL.
    unsafe { set_option(options, name, value, Options::set) }
}

/// Frees the options. A running replica does not need them.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_options_free(options: Option<Box<Options>>) {
    free(options);
}
