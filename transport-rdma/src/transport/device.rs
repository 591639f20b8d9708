//! Reacts to the device's events, and reopens a device that has failed.

use super::RdmaTransport;
use crate::link::{Cause, Failure, Link};
use crate::peer::{DataChannel, Peer};
use crate::setup::adapter::Adapter;
use crate::staging::Holdings;
use quorate_ffi::verbs::AsyncEvent;
use std::time::Instant;

impl RdmaTransport {
    /// Processes asynchronous device events. Returns whether there were any.
    pub(super) fn process_device_events(&mut self, now: Instant) -> bool {
        let mut any = false;
        while let Some(device) = self.adapter().map(Adapter::device)
            && let Some(event) = device.next_event()
        {
            any = true;
            let device = device.name().to_owned();
            match event {
                AsyncEvent::QueuePair(number, reason) => {
                    self.on_pair_failed(number, reason, Cause::Request);
                }
                AsyncEvent::RequestRejected(number) => {
                    let reason = "this host's RDMA device rejected a request from the peer, which \
                                  may have lost its write access. The link will reconnect";
                    self.on_pair_failed(number, reason, Cause::Peer);
                }
                AsyncEvent::PortDown(port) => {
                    let reason = format!(
                        "port {port} of RDMA device {device} went down: bring its network \
                         interface up"
                    );
                    self.fail_links(&reason, |link| link.port == port);
                }
                AsyncEvent::CompletionQueueOverrun => {
                    let reason = format!(
                        "a completion queue on RDMA device {device} overflowed, so its connections \
                         are being reset. If this keeps happening, please report it"
                    );
                    self.fail_links(&reason, |_| true);
                }
                AsyncEvent::Fatal => {
                    self.device_resets += 1;
                    let reason = format!(
                        "RDMA device {device} was reset or removed. Check `rdma link` and `dmesg`"
                    );
                    self.close_device(&reason, now);
                }
                AsyncEvent::PortUp(port) => {
                    tracing::info!(device, port, "RDMA port is up");
                    self.retry_rdma_soon(now);
                }
                AsyncEvent::Other(code) => {
                    tracing::debug!(device, code, "ignoring an RDMA device event")
                }
            }
        }
        any
    }

    fn on_pair_failed(&mut self, number: u32, reason: &str, cause: Cause) {
        let has_pair = |peer: &Peer| peer.link().is_some_and(|link| link.pair_number() == number);
        if let Some(index) = self.peers.iter().position(has_pair) {
            let reason = format!("the RDMA connection failed: {reason}");
            self.fail(index, &Failure { reason, cause });
        }
    }

    /// Closes the RDMA connections for which `affected` returns true. Their next epochs use TCP.
    fn fail_links(&mut self, reason: &str, affected: impl Fn(&Link) -> bool) {
        for index in 0..self.peers.len() {
            if self.peers[index].link().is_some_and(&affected) {
                let reason = reason.to_owned();
                self.fail(index, &Failure { reason, cause: Cause::Unreachable });
            }
        }
    }

    /// Releases everything on the device, and closes it.
    fn close_device(&mut self, reason: &str, now: Instant) {
        tracing::warn!(reason, "lost the RDMA device");
        self.fail_links(reason, |_| true);
        self.peers.iter_mut().for_each(|peer| peer.registering = None);

        self.reaper.destroy(self.regions.take_registrations());
        // The next device will have its own staging memory.
        self.closing.iter_mut().for_each(|closing| closing.holdings = Holdings::default());
        self.statistics.staged_bytes += self.hardware.get().map_or(0, |open| open.staging.copied);
        self.hardware.close(reason, &self.reaper, now);
        self.full_poll = true;
    }

    /// Opens the device that has our address, unless it is already open.
    pub(super) fn reopen_device(&mut self, now: Instant) {
        if self.adapter().is_some_and(Adapter::has_lost_address) {
            // We don't read a closed device's events, so we would miss a reset while a fence is
            // pending. Assume that there was one.
            self.device_resets += 1;
            let reason = "this replica's IP address has moved to another RDMA device. The replica \
                          will switch to that device automatically";
            self.close_device(reason, now);
        }
        if !self.hardware.reopen(&self.tasks, now) {
            return;
        }
        if let Err(error) = self.watch_device() {
            let reason = format!(
                "cannot register the reopened RDMA device with epoll: {error}. Check the free \
                 memory and the sysctl fs.epoll.max_user_watches"
            );
            tracing::warn!(reason, "still no usable RDMA device");
            self.hardware.close(&reason, &self.reaper, now);
            return;
        }

        tracing::info!("the RDMA device is back");
        self.regions.forget_failed_fences();
        self.retry_rdma_soon(now);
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
