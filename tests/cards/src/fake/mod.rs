//! An in-process RDMA device: a provider over a simulated fabric.
//!
//! Code on top of [`quorate_ffi::verbs`] runs on it unchanged, so that it can be tested without
//! hardware. The fake follows the rules of reliable connections:
//!
//! * Queue pairs have states, and process requests in order.
//! * Packets carry one MTU, so that a write can be observed half done.
//! * Remote keys have access rights.
//! * A failed request moves its queue pair to the error state and flushes the others.
//! * A send and a write with immediate consume a receive.
//! * On mlx5, the poll copies a short message to its receive.
//! * Send queue entries are freed when a completion is polled; completion queues can overrun.
//!
//! Packets move on every post, poll and arm. The same seed and the same order of calls give the
//! same result. [`Fabric`] has methods that inject faults: partitions, and devices that fail or
//! violate the specification.
//!
//! Atomics and memory windows are rejected: Quorate does not use them.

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

pub use state::{Counts, Live, Partition, Service};

/// A fabric with one device, shared by all its open contexts. It is never freed.
#[derive(Debug)]
pub struct Fabric {
    name: String,
    address: Ipv4Addr,
    state: Mutex<State>,
}

/// Address of the first fabric, from the range for benchmarks (RFC 2544). No packet is sent to it.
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

    /// The numbers of existing objects: all zero after everything was destroyed.
    #[must_use]
    pub fn live(&self) -> Live {
        self.state.lock().live()
    }

    /// The service of each queue pair.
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

    /// Lets this number of packets land after each `ibv_dereg_mr`, like a device whose fence fails.
    pub fn break_fence(&self, packets: u32) {
        self.state.lock().faults.late_packets = packets;
    }

    /// Makes `ibv_create_qp` fail, like a device that has reached its limit.
    pub fn refuse_queue_pairs(&self, refuse: bool) {
        self.state.lock().faults.refuse_pairs = refuse;
    }

    /// Makes `ibv_reg_mr` fail, as above the limit of locked memory.
    pub fn refuse_memory(&self, refuse: bool) {
        self.state.lock().faults.refuse_memory = refuse;
    }

    /// Makes `ibv_dereg_mr` fail. The region stays active.
    pub fn fail_deregistration(&self, fail: bool) {
        self.state.lock().faults.fail_deregistration = fail;
    }

    /// Makes the firmware fail to stop queue pairs, which stay active. The move to the error state
    /// reports that, but `ibv_destroy_qp` returns 0, as in all real drivers.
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

    /// Raises the event of a second port that went down.
    pub fn fail_second_port(&self) {
        self.state.lock().notify_all(Event::PortDown(2));
    }

    /// Moves every queue pair to the error state, like a device reset.
    pub fn fail_queue_pairs(&self) {
        self.state.lock().fail_pairs();
    }

    /// Makes every request of a queue pair fail with `status` (`ibv_wc_status`) once `successes`
    /// requests of that queue pair have succeeded. 0 ends the fault.
    pub fn fail_requests(&self, successes: u32, status: u32) {
        self.state.lock().faults.failing_requests = (successes, status);
    }

    /// Causes an event without a completion, as a device does for one that was polled before.
    pub fn signal_armed_queues(&self) {
        self.state.lock().queues.values_mut().for_each(state::Queue::signal);
    }

    /// Blocks all calls that go through the kernel until the result is dropped. Such a call of the
    /// current thread aborts the process, since it would never return.
    #[must_use]
    pub fn hang_driver(&self) -> impl Sized {
        self.hang(false)
    }

    /// The same for only those calls that connect a queue pair.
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
