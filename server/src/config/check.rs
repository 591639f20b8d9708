//! Checks the server's own sections of a configuration.

use super::{Config, SERVICE_ADVICE, TransportKind, VALUE_BYTES_RANGE};
use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use bytesize::ByteSize;

/// Minimum for `process_memory_bytes`. A smaller number probably means that the unit was left out.
const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// More client threads than this are probably meant as a number of connections.
const THREADS_MAX: usize = 1024;

/// The error for a file that belongs to the library service `name`.
pub(super) fn foreign_file(name: &str) -> Error {
    anyhow!(
        "this file is for the service `{name}`, not for Quorate's Redis server: pass it to that \
         service's own program"
    )
}

impl Config {
    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// If a value is invalid. The message gives the key and says what to write instead.
    pub fn check(&self) -> Result<()> {
        self.check_is_for_server()?;
        self.check_client()?;
        self.check_sizes()?;
        self.with_defaults().check().map_err(|error| match self.client.request_timeout {
            Some(_) => anyhow!(error.to_string().replace("timers.request_", "client.request_")),
            None => error.into(),
        })?;
        self.sentinel_port().map(drop)
    }

    /// Runs the checks of the library's start, with the server's ports in addition to its own.
    ///
    /// # Errors
    /// As [`quorate::config::Config::check_start`].
    pub fn check_start(&self) -> Result<()> {
        let (key, address) = self.client_port()?;
        let mut ports = vec![(key, address.clone())];
        ports.extend(self.sentinel_port()?.map(|address| ("client.sentinel_port_offset", address)));
        // RDMA has port numbers of its own.
        let rdma = self.client.listen_rdma.as_ref();
        ports.extend(rdma.map(|address| ("client.listen_rdma", address.with_port(0))));
        Ok(self.with_defaults().check_start(&ports)?)
    }

    fn check_is_for_server(&self) -> Result<()> {
        ensure!(
            !self.is_for_client(),
            "replica.node is missing, so this file is for a client: use a replica's file instead"
        );
        if let Some(name) = &self.replica.service {
            return Err(foreign_file(name));
        }
        if let Some(member) = self.members.iter().find(|member| member.client.is_none()) {
            bail!(
                "member.client of replica {} is missing: the server needs an address for Redis \
                 clients. {SERVICE_ADVICE}",
                member.node
            );
        }
        ensure!(
            self.remote.is_none(),
            "[remote] has no effect on the server, whose clients speak Redis: use [client]. \
             {SERVICE_ADVICE}"
        );
        ensure!(
            self.replica.command_bytes_max.is_none(),
            "replica.command_bytes_max has no effect on the server: use client.value_bytes_max"
        );
        Ok(())
    }

    fn check_client(&self) -> Result<()> {
        let client = &self.client;
        if client.tls_certificate.is_some() != client.tls_key.is_some() {
            bail!(
                "client TLS needs a certificate and a key: set both client.tls_certificate and \
                 client.tls_key"
            );
        }
        if client.tls_ca.is_some() && client.tls_certificate.is_none() {
            bail!("client.tls_ca requires client.tls_certificate and client.tls_key");
        }
        if !client.tls_only && client.tls_certificate.is_none() {
            bail!(
                "client.tls_only has no effect without client.tls_certificate: remove it, or \
                 configure a certificate"
            );
        }
        if client.listen_rdma.is_some() {
            TransportKind::Rdma.check().context("client.listen_rdma")?;
            if client.tls_only && client.tls_certificate.is_some() {
                bail!(
                    "RDMA client connections do not support TLS: remove client.listen_rdma, or \
                     allow plaintext with client.tls_only = false"
                );
            }
        }
        ensure!(
            client.connections_max != Some(0),
            "client.connections_max is 0, which would refuse every client. If you meant no limit, \
             remove the key or write a large number"
        );
        ensure!(
            client.threads <= THREADS_MAX,
            "client.threads is {}, but must be at most {THREADS_MAX}: each thread serves many \
             connections. Use 0 to choose from the available CPUs",
            client.threads
        );
        for (key, timeout) in [("idle", client.idle_timeout), ("outage", client.outage_timeout)] {
            if let Some(time) = timeout.filter(|time| !time.is_zero() && time.as_millis() == 0) {
                bail!("client.{key}_timeout is only {time:?}: check the unit, and use 1ms or more");
            }
        }
        if let Some(timeout) = client.request_timeout {
            ensure!(!timeout.is_zero(), "client.request_timeout must be greater than 0");
            ensure!(
                self.timers.request_timeout.is_none(),
                "client.request_timeout and timers.request_timeout are the same setting: remove one"
            );
        }
        Ok(())
    }

    fn check_sizes(&self) -> Result<()> {
        if !VALUE_BYTES_RANGE.contains(&self.value_bytes_max()) {
            let (min, max) = VALUE_BYTES_RANGE.into_inner();
            let [min, max] = [min, max].map(|bytes| ByteSize(bytes as u64));
            bail!(
                "client.value_bytes_max is {} bytes, which is out of range: use {min} to {max}, \
                 so that a follower can forward any value to the leader",
                self.value_bytes_max()
            );
        }
        if let Some(bytes @ ..MEMORY_BYTES_MIN) = self.limits.process_memory_bytes {
            bail!(
                "limits.process_memory_bytes is {bytes} bytes, which is too small: use {} or more, \
                 for example \"4GiB\"",
                ByteSize(MEMORY_BYTES_MIN)
            );
        }
        for (key, bytes) in [
            ("limits.dataset_bytes_max", self.limits.dataset_bytes_max),
            ("client.rdma_memory_max", Some(self.client.rdma_memory_max as u64)),
        ] {
            if let Some(bytes @ 1..10_000) = bytes {
                bail!("{key} is only {bytes} bytes: did you mean \"{bytes}MiB\"?");
            }
        }
        ensure!(
            self.client.buffer_bytes_max.is_none_or(|bytes| bytes >= 32 << 20),
            "client.buffer_bytes_max must be at least \"32MiB\""
        );
        Ok(())
    }
}
