//! Opens devices, reacts to their events, and moves peers between them.

use super::RdmaTransport;
use crate::link::{Cause, Failure, Link};
use crate::peer::{DataChannel, Peer};
use crate::setup::error::SetupError;
use crate::staging::Holdings;
use quorate_ffi::verbs::AsyncEvent;
use std::io;
use std::time::Instant;

impl RdmaTransport {
    /// Processes asynchronous device events. Returns whether there were any.
    pub(super) fn process_device_events(&mut self, now: Instant) -> bool {
        let mut any = false;
        for device in 0..self.hardware.slots.len() {
            while let Some(open) = self.hardware.get(device)
                && let Some(event) = open.adapter.device().next_event()
            {
                any = true;
                self.on_device_event(device, event, now);
            }
        }
        any
    }

    fn on_device_event(&mut self, device: usize, event: AsyncEvent, now: Instant) {
        let name = self.hardware.slots[device].name.clone();
        match event {
            AsyncEvent::QueuePair(number, reason) => {
                self.on_pair_failed(device, number, reason, Cause::Request);
            }
            AsyncEvent::RequestRejected(number) => {
                let reason = "this host's RDMA device rejected a request from the peer, which may \
                              have lost its write access. The link will reconnect";
                self.on_pair_failed(device, number, reason, Cause::Peer);
            }
            AsyncEvent::PortDown(port) => {
                let reason = format!(
                    "port {port} of RDMA device {name} went down: bring its network interface up"
                );
                self.fail_links(device, &reason, |link| link.port == port);
            }
            AsyncEvent::CompletionQueueOverrun => {
                let reason = format!(
                    "a completion queue on RDMA device {name} overflowed, so its connections are \
                     being reset. If this keeps happening, please report it"
                );
                self.fail_links(device, &reason, |_| true);
            }
            AsyncEvent::Fatal => {
                self.device_resets += 1;
                let reason = format!(
                    "RDMA device {name} was reset or removed. Check `rdma link` and `dmesg`"
                );
                self.close_device(device, &reason);
            }
            AsyncEvent::PortUp(port) => {
                tracing::info!(device = name, port, "RDMA port is up");
                self.retry_rdma_soon(now);
            }
            AsyncEvent::Other(code) => {
                tracing::debug!(device = name, code, "ignoring an RDMA device event")
            }
        }
    }

    fn on_pair_failed(&mut self, device: usize, number: u32, reason: &str, cause: Cause) {
        let has_pair = |peer: &Peer| {
            peer.device == device && peer.link().is_some_and(|link| link.pair_number() == number)
        };
        if let Some(index) = self.peers.iter().position(has_pair) {
            let reason = format!("the RDMA connection failed: {reason}");
            self.fail(index, &Failure { reason, cause });
        }
    }

    /// Closes the device's connections for which `affected` returns true. Their next epochs use
    /// another path or TCP.
    fn fail_links(&mut self, device: usize, reason: &str, affected: impl Fn(&Link) -> bool) {
        for index in 0..self.peers.len() {
            let peer = &self.peers[index];
            if peer.device == device && peer.link().is_some_and(&affected) {
                let reason = reason.to_owned();
                self.fail(index, &Failure { reason, cause: Cause::Unreachable });
            }
        }
    }

    /// Releases everything on the device, and closes it.
    fn close_device(&mut self, device: usize, reason: &str) {
        tracing::warn!(reason, "lost an RDMA device");
        self.fail_links(device, reason, |_| true);
        for peer in self.peers.iter_mut().filter(|peer| peer.device == device) {
            peer.registering = None;
        }
        // If the device comes back, it has new staging memory.
        for closing in self.closing.iter_mut().filter(|closing| closing.device == device) {
            closing.holdings = Holdings::default();
        }
        if let Some(open) = self.hardware.get(device) {
            let domain = open.adapter.domain();
            self.reaper.destroy(self.regions.take_registrations(|_, it| it.is_in(domain)));
            self.statistics.staged_bytes += open.staging.copied;
        }
        self.hardware.close(device, &self.reaper);
        if self.hardware.open_devices().next().is_none() {
            self.regions.forget_failed_fences();
        }
        self.full_poll = true;
    }

    /// Drives the opening of a device. Returns whether it is open.
    pub(crate) fn open_device(&mut self, device: usize) -> Result<bool, SetupError> {
        if self.hardware.get(device).is_some() {
            return Ok(true);
        }
        if !self.hardware.step_opening(device, &self.tasks)? {
            return Ok(false);
        }
        if let Err(error) = self.watch_device(device) {
            self.hardware.close(device, &self.reaper);
            return Err(SetupError::Watch(error));
        }
        tracing::info!(device = self.hardware.slots[device].name, "opened an RDMA device");
        self.retry_rdma_soon(Instant::now());
        Ok(true)
    }

    /// Makes `park` return on completions and device events.
    pub(super) fn watch_device(&self, device: usize) -> io::Result<()> {
        let Some(open) = self.hardware.get(device) else { return Ok(()) };
        self.tcp.watch(open.adapter.channel())?;
        self.tcp.watch(open.adapter.device())
    }

    /// Prepares a peer without a link for a connection on `device`.
    pub(crate) fn move_peer(&mut self, index: usize, device: usize) {
        let Some(open) = self.hardware.get(device) else { return };
        let peer = &mut self.peers[index];
        if std::mem::replace(&mut peer.device, device) != device {
            peer.registering = None;
        }
        // Every attempt also retries the registrations that failed or were lost with a device.
        peer.is_registration_due = true;
        self.full_poll = true;

        let (id, domain) = (peer.id, open.adapter.domain());
        let left = self.regions.take_registrations(|peer, it| peer == id && !it.is_in(domain));
        if !left.is_empty() {
            self.deregister_later(id, left);
        }
    }

    /// Makes all channels that are on TCP retry RDMA soon, whichever end starts the attempt.
    fn retry_rdma_soon(&mut self, now: Instant) {
        for peer in &mut self.peers {
            if matches!(peer.channel, DataChannel::Tcp(None)) {
                peer.retry_at = Some(now);
            }
        }
    }
}
