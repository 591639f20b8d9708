//! A fake RDMA device that runs inside the test's process, on a simulated fabric.
//!
//! Code that uses [`quorate_ffi::verbs`] runs on it unchanged, so you can test it without hardware.
//! The fake follows the rules for reliable connections:
//!
//! * Queue pairs have states, and process requests in order.
//! * Each packet holds at most one MTU, so a write can be observed half done.
//! * Remote keys have access rights.
//! * A failed request moves its queue pair to the error state and flushes all other requests.
//! * Sends and writes with immediate each consume a receive.
//! * With the mlx5 profiles, a short message is copied into its receive buffer during the poll.
//! * Send queue entries are freed when a completion is polled, and completion queues can overflow.
//!
//! Packets move whenever you post, poll or arm. The simulation is deterministic, so the same seed
//! and the same sequence of calls give the same result. Use the methods on [`Fabric`] to inject
//! faults, such as partitions and devices that fail or violate the specification.
//!
//! Atomics and memory windows are rejected, because Quorate doesn't use them.

mod device;
mod requests;
mod state;

use crate::profiles::{Profile, RXE};
use device::FakeDevice;
use parking_lot::Mutex;
use quorate_ffi::provider::{self, Event};
use quorate_ffi::verbs::Library;
use state::State;
use std::net::{IpAddr, Ipv4Addr};

pub use state::{Counts, Garbling, Live, Partition, Service};

/// A fabric with one device, shared by all its open contexts. It is never freed.
#[derive(Debug)]
pub struct Fabric {
    name: String,
    address: Ipv4Addr,
    state: Mutex<State>,
}

/// The first fabric's address, from the range reserved for benchmarks (RFC 2544). No real packets
/// are sent to it.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// All fabrics of the process, for `ibv_get_device_list`.
static FABRICS: Mutex<Vec<&'static Fabric>> = Mutex::new(Vec::new());

impl Fabric {
    /// Creates a fabric whose device has the limits of Soft-RoCE.
    #[must_use]
    pub fn new(seed: u64) -> &'static Self {
        Self::with_profile(seed, RXE)
    }

    /// Creates a fabric whose device has the limits and behaviors of `profile`, and a unique name.
    #[must_use]
    pub fn with_profile(seed: u64, profile: Profile) -> &'static Self {
        let mut fabrics = FABRICS.lock();
        let name = format!("fake{}", fabrics.len());
        let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + fabrics.len() as u32);
        let state = Mutex::new(State::new(seed, profile));
        let fabric: &'static Self = Box::leak(Box::new(Self { name, address, state }));
        fabrics.push(fabric);
        fabric
    }

    /// Name of the device.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The IP address of the device, for the connection manager.
    #[must_use]
    pub const fn address(&self) -> IpAddr {
        IpAddr::V4(self.address)
    }

    /// A library that lists the devices of all fabrics.
    #[must_use]
    pub fn library() -> Library {
        provider::library::<FakeDevice>()
    }

    /// Counters since the fabric was created.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    /// Counts the objects that currently exist. All counts are zero once everything has been
    /// destroyed.
    #[must_use]
    pub fn live(&self) -> Live {
        self.state.lock().live()
    }

    /// Returns each queue pair's quality of service settings.
    #[must_use]
    pub fn services(&self) -> Vec<Service> {
        self.state.lock().pairs.values().map(|pair| pair.service).collect()
    }

    /// Whether a memory region with this key is registered.
    pub fn has_region(&self, key: u32) -> bool {
        let state = self.state.lock();
        state.regions.get(&key).is_some_and(|region| region.late.is_none())
    }

    /// Partitions the network, or heals it.
    pub fn partition(&self, partition: Partition) {
        self.state.lock().faults.partition = partition;
    }

    /// Lets this many packets land after each `ibv_dereg_mr`, like a device with a broken fence.
    pub fn break_fence(&self, packets: u32) {
        self.state.lock().faults.late_packets = packets;
    }

    /// Makes `ibv_create_qp` fail, like a device that has reached its limit.
    pub fn refuse_queue_pairs(&self, refuse: bool) {
        self.state.lock().faults.refuse_pairs = refuse;
    }

    /// Makes `ibv_reg_mr` fail, as if the locked memory limit had been reached.
    pub fn refuse_memory(&self, refuse: bool) {
        self.state.lock().faults.refuse_memory = refuse;
    }

    /// Makes `ibv_dereg_mr` fail. The region stays active.
    pub fn fail_deregistration(&self, fail: bool) {
        self.state.lock().faults.fail_deregistration = fail;
    }

    /// Simulates firmware that fails to stop queue pairs, so they stay active. Moving a queue pair
    /// to the error state reports the failure, but `ibv_destroy_qp` returns 0, as it does in all
    /// real drivers.
    pub fn ignore_destruction(&self) {
        self.state.lock().faults.ignore_destruction = true;
    }

    /// Makes `ibv_destroy_qp` fail. The queue pair stays active.
    pub fn fail_destruction(&self, fail: bool) {
        self.state.lock().faults.fail_destruction = fail;
    }

    /// Sets the link state of the port, which raises an asynchronous event.
    pub fn set_port(&self, up: bool) {
        self.state.lock().set_port(up);
    }

    /// Raises a port-down event for a second port.
    pub fn fail_second_port(&self) {
        self.state.lock().notify_all(Event::PortDown(2));
    }

    /// Moves every queue pair to the error state, like a device reset.
    pub fn fail_queue_pairs(&self) {
        self.state.lock().fail_pairs();
    }

    /// Makes each queue pair fail all requests with `status` (`ibv_wc_status`) after its first
    /// `successes` requests. A `status` of 0 turns this off.
    pub fn fail_requests(&self, successes: u32, status: u32) {
        self.state.lock().faults.failing_requests = (successes, status);
    }

    /// Raises a spurious completion event, as a real device does for a completion that has already
    /// been polled.
    pub fn signal_armed_queues(&self) {
        self.state.lock().queues.values_mut().for_each(state::Queue::signal);
    }

    /// Blocks all calls that go through the kernel until the returned guard is dropped. If the
    /// current thread makes such a call, the process aborts instead of deadlocking.
    #[must_use]
    pub fn hang_driver(&self) -> impl Sized {
        self.hang(false)
    }

    /// Like [`Fabric::hang_driver`], but only blocks calls that connect a queue pair.
    #[must_use]
    pub fn hang_connections(&self) -> impl Sized {
        self.hang(true)
    }

    fn hang(&self, only_connections: bool) -> impl Sized {
        struct Hang<'a>(&'a Fabric);
        impl Drop for Hang<'_> {
            fn drop(&mut self) {
                self.0.state.lock().faults.hung_by = None;
            }
        }
        let faults = &mut self.state.lock().faults;
        faults.hung_by = Some(std::thread::current().id());
        faults.only_connections_hang = only_connections;
        Hang(self)
    }

    /// Removes the device, as a reset or a driver reload does: its objects are destroyed, and calls
    /// on the open contexts fail with `EIO`.
    pub fn remove_device(&self) {
        self.state.lock().remove_device();
    }

    /// Adds the removed device again.
    pub fn add_device(&self) {
        self.state.lock().removed = false;
    }

    /// Moves up to `packets` packets and returns the number that moved.
    pub fn step(&self, packets: usize) -> usize {
        self.state.lock().step(packets)
    }

    /// Sets the number of packets that move on each post and poll. With 0, only [`Fabric::step`]
    /// moves them.
    pub fn set_pace(&self, packets: usize) {
        self.state.lock().pace = packets;
    }

    /// Removes the device's IP address.
    pub fn remove_address(&self) {
        self.state.lock().faults.no_address = true;
    }

    /// Sets the node GUID to 0, so that the connection manager ignores the device.
    pub fn remove_guid(&self) {
        self.state.lock().faults.no_guid = true;
    }

    /// Makes the driver send wrong bytes, or the right ones again.
    pub fn garble(&self, garbling: Option<Garbling>) {
        self.state.lock().faults.garbling = garbling;
    }

    /// Sets the port's MTU for the contexts that are opened from now on, in bytes.
    pub fn set_mtu(&self, mtu: u32) {
        self.state.lock().profile.mtu = mtu;
    }

    /// The path MTU of each queue pair, in bytes.
    #[must_use]
    pub fn path_mtus(&self) -> Vec<u32> {
        self.state.lock().pairs.values().map(|pair| pair.path_mtu).collect()
    }
}
