//! Replica options. They are passed as strings, so that adding one doesn't change the ABI.

use crate::arguments::{output, required, string};
use crate::error::{Code, Error, Result, entry, free};
use quorate::Builder;
use quorate::options::{NodeOptions, StorageBackend};
use quorate::rdma::AdapterOptions;
use std::ffi::c_char;
use std::mem::MaybeUninit;
use std::path::PathBuf;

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
    trusted_network: bool,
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
            "trusted_network" => self.trusted_network = value.parse()?,
            "transport" => {
                self.transport = match (value, value.strip_prefix("shm:")) {
                    ("tcp", _) => Transport::Tcp,
                    ("rdma", _) => Transport::Rdma,
                    (_, Some(file)) => Transport::SharedMemory(std::path::absolute(file)?),
                    _ => return Err("expected tcp, rdma or shm:FILE".into()),
                }
            }
            "rdma_device" => self.adapter.device = Some(value.into()),
            "rdma_port" => self.adapter.port = Some(byte()?),
            "rdma_traffic_class" => self.adapter.traffic_class = Some(byte()?),
            "request_timeout" => node.request_timeout = duration()?,
            "heartbeat_interval" => node.heartbeat_interval = duration()?,
            "election_timeout" => {
                node.election_timeout_min = duration()?;
            }
            "lease" => node.lease = duration()?,
            "priority" => node.priority = byte()?,
            "readmit" => node.readmit = Some(value.parse()?),
            "command_bytes_max" => node.command_bytes_max = size()?.try_into()?,
            "checkpoint_log_bytes" => node.checkpoint_log_bytes = size()?,
            "unstable.log_tail_bytes" => node.unstable.log_tail_bytes = size()?,
            "unstable.spin" => node.unstable.spin = duration()?,
            "dedicated_core" => {
                node.dedicated_core = Some(value.parse().map_err(|_| "expected a CPU number")?);
            }
            _ => {
                return Err(
                    "there is no such option; see quorate_options_set() in quorate.h for the list"
                        .into(),
                );
            }
        }
        Ok(())
    }

    pub(crate) fn builder(&self) -> Builder {
        let mut builder = quorate::Replica::builder(self.id).options(self.node.clone());
        builder = self.members.iter().fold(builder, |it, (id, address)| it.member(*id, address));
        builder = self.directory.iter().fold(builder, Builder::directory);
        builder = self.storage_backend.into_iter().fold(builder, Builder::storage_backend);
        builder = self.segment_bytes.into_iter().fold(builder, Builder::segment_bytes);
        builder = self.listen.iter().fold(builder, Builder::listen);
        builder = self.secret.as_deref().into_iter().fold(builder, Builder::secret);
        if self.trusted_network {
            builder = builder.trusted_network();
        }
        match &self.transport {
            Transport::Tcp => builder,
            Transport::Rdma => builder.rdma_with(self.adapter.clone()),
            Transport::SharedMemory(file) => builder.shared_memory(file),
        }
    }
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
/// name                  default  meaning
/// directory                      The log's directory. Required unless the backend is "memory".
/// storage_backend       file     "file" and "dax" (persistent memory) survive a power failure,
///                                "emulated" a process crash, and "memory" neither.
/// transport             tcp      "tcp", "rdma", or "shm:FILE" for processes on one machine.
/// secret                         At least 16 random bytes, the same on all replicas. Required
///                                beyond loopback. It authenticates, but does not encrypt.
/// trusted_network       false    "true" allows listening beyond loopback without a secret.
/// listen                         The address to bind, if it differs from the member's address.
/// rdma_device                    For example "mlx5_0". By default the member's address selects it.
/// rdma_port                      The device port, starting at 1. By default, any active port.
/// rdma_traffic_class             The DSCP and the two ECN bits. By default, the host's setting.
/// request_timeout       5s       See quorate_queue_set_timeout().
/// heartbeat_interval    25ms     At most a third of the election timeout.
/// election_timeout      200ms    An election starts after one to two times this much silence.
/// lease                 0s       Lets the leader serve reads locally. At most election_timeout.
/// priority              100      From 0 to 255. The replica with the highest priority leads.
/// readmit                        "true" lets a replica that lost its log regain its vote
///                                automatically. That is the default only for the "memory" backend.
/// command_bytes_max     8.25MiB  A new cluster's command size limit. Must be below 32MiB.
/// checkpoint_log_bytes  256MiB   How much the log may grow between checkpoints.
/// segment_bytes         64MiB    The size of each log file.
/// dedicated_core                 A CPU number. The replica's thread polls there and never sleeps.
///
/// Any release may change or remove these expert options:
///
/// unstable.log_tail_bytes  64MiB  Additional log to keep for replicas that lag.
/// unstable.spin            100us  How long the replica's thread polls before it sleeps.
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
