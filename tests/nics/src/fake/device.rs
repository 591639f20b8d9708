//! An open device on a fake fabric, with its limits and control path checks.

use super::state::{Events, Pair, Queue, Region, Service, State};
use super::{FABRICS, Fabric, requests};
use crate::profiles::{LinkLayer, Profile};
use parking_lot::MutexGuard;
use quorate_ffi::declarations as sys;
use quorate_ffi::provider::{
    Entry, Event, Keys, Listed, Location, Overrun, Provider, Receive, Requests, Signal,
};
use quorate_ffi::verbs::{GidKind, Notify};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::c_void;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

pub(super) struct FakeDevice {
    fabric: &'static Fabric,
    /// Number of this context in the fabric.
    context: u32,
    mtu: u32,
}

impl FakeDevice {
    fn state(&self) -> MutexGuard<'static, State> {
        self.fabric.state.lock()
    }

    /// Locks the state for a call that would go through the kernel. Such calls fail once the device
    /// has been removed.
    fn kernel(&self) -> Result<MutexGuard<'static, State>, Errno> {
        self.kernel_call(false)
    }

    fn kernel_call(&self, connects: bool) -> Result<MutexGuard<'static, State>, Errno> {
        let mut state = self.state();
        while let Some(owner) = state.faults.hung_by
            && (connects || !state.faults.only_connections_hang)
        {
            drop(state);
            assert_ne!(owner, std::thread::current().id(), "this thread waits for the driver");
            std::thread::sleep(std::time::Duration::from_millis(1));
            state = self.state();
        }
        if state.cut_off.contains(&self.context) { Err(Errno::IO) } else { Ok(state) }
    }
}

impl Drop for FakeDevice {
    fn drop(&mut self) {
        let mut state = self.state();
        state.contexts.remove(&self.context);
        state.cut_off.remove(&self.context);
    }
}

fn transport(profile: &Profile) -> sys::ibv_transport_type {
    match profile {
        Profile { reliable_connections: false, .. } => {
            sys::ibv_transport_type::IBV_TRANSPORT_UNSPECIFIED
        }
        Profile { is_iwarp: true, .. } => sys::ibv_transport_type::IBV_TRANSPORT_IWARP,
        _ => sys::ibv_transport_type::IBV_TRANSPORT_IB,
    }
}

// SAFETY: each request is checked against the registered regions while these cannot change, and
// deregistration waits for the accesses in progress or cuts them off.
unsafe impl Provider for FakeDevice {
    const TRANSPORT_NAME: &'static str = "rdma";

    fn devices() -> Vec<Listed> {
        let listed = |fabric: &&Fabric| {
            let state = fabric.state.lock();
            let listed = Listed { name: fabric.name.clone(), transport: transport(&state.profile) };
            (!state.removed).then_some(listed)
        };
        FABRICS.lock().iter().filter_map(listed).collect()
    }

    fn locate(address: IpAddr) -> Option<Location> {
        let fabric = FABRICS.lock().iter().copied().find(|fabric| fabric.address() == address)?;
        let gid = fabric.address.to_ipv6_mapped().octets();
        // Other processes have fabrics with the same addresses.
        let network = u64::from(std::process::id()) << 32 | u64::from(fabric.address.to_bits());
        let location = Location { device: fabric.name.clone(), gid, network };
        let state = fabric.state.lock();
        (!state.removed && !state.faults.no_address && !state.faults.no_guid).then_some(location)
    }

    fn open(name: &str, signal: Signal) -> io::Result<Self> {
        let found = FABRICS.lock().iter().copied().find(|fabric| fabric.name == name);
        let fabric = found.ok_or(Errno::NODEV)?;
        let mut state = fabric.state.lock();
        let context = state.number();
        state.contexts.insert(context, Events { pending: VecDeque::new(), signal });
        Ok(Self { fabric, context, mtu: state.profile.mtu })
    }

    fn attributes(&self) -> io::Result<sys::ibv_device_attr> {
        let state = self.kernel()?;
        let profile = state.profile;
        Ok(sys::ibv_device_attr {
            node_guid: (!state.faults.no_guid).into(),
            max_mr_size: u64::MAX,
            max_qp: 1024,
            max_qp_wr: profile.requests_max as i32,
            max_sge: profile.pieces_max as i32,
            max_cq: 1024,
            max_cqe: profile.completions_max as i32,
            max_qp_rd_atom: i32::from(profile.reads_max),
            max_qp_init_rd_atom: i32::from(profile.reads_max),
            phys_port_cnt: 1,
            ..sys::ibv_device_attr::default()
        })
    }

    fn port(&self) -> sys::ibv_port_attr {
        use sys::ibv_port_state as s;
        let State { port_up: up, profile, .. } = *self.state();
        sys::ibv_port_attr {
            state: if up { s::IBV_PORT_ACTIVE } else { s::IBV_PORT_DOWN },
            max_mtu: sys::ibv_mtu::IBV_MTU_4096,
            // The enum value is 1 for 256 bytes, and goes up by one with each doubling.
            active_mtu: sys::ibv_mtu(self.mtu.ilog2() - 7),
            gid_tbl_len: 1,
            max_msg_sz: profile.message_bytes_max,
            link_layer: match profile.link {
                LinkLayer::InfiniBand => 1,
                LinkLayer::Ethernet => 2,
            },
            ..sys::ibv_port_attr::default()
        }
    }

    fn gid(&self) -> sys::ibv_gid_entry {
        let raw = self.fabric.address.to_ipv6_mapped().octets();
        sys::ibv_gid_entry {
            gid: sys::ibv_gid { raw },
            gid_index: 1,
            port_num: 1,
            gid_type: match self.state().profile.gid {
                GidKind::InfiniBand => sys::ibv_gid_type::IBV_GID_TYPE_IB.0,
                GidKind::RoceV1 => sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V1.0,
                GidKind::RoceV2 => sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V2.0,
                GidKind::Other(code) => code,
            },
            ndev_ifindex: 1,
        }
    }

    fn next_event(&self) -> Option<Event> {
        self.state().contexts.get_mut(&self.context)?.pending.pop_front()
    }

    fn add_domain(&self) -> u32 {
        let mut state = self.state();
        let domain = state.number();
        state.domains.insert(domain);
        domain
    }

    fn remove_domain(&self, domain: u32) {
        self.state().domains.remove(&domain);
    }

    unsafe fn register(
        &self,
        domain: u32,
        address: *mut c_void,
        length: usize,
        access: u32,
    ) -> io::Result<Keys> {
        let mut state = self.kernel()?;
        if state.faults.refuse_memory {
            return Err(Errno::NOMEM.into());
        }
        let key = state.key();
        let address = address.expose_provenance() as u64;
        let region = Region { address, length: length as u64, access, domain, late: None };
        state.regions.insert(key, region);
        Ok(Keys { local: key, remote: key })
    }

    fn deregister(&self, key: u32) -> io::Result<()> {
        let mut state = self.kernel()?;
        if state.faults.fail_deregistration {
            return Err(Errno::BUSY.into());
        }
        let late = state.faults.late_packets;
        match state.regions.get_mut(&key) {
            Some(region) if late > 0 => region.late = Some(late),
            _ => drop(state.regions.remove(&key)),
        }
        Ok(())
    }

    fn add_channel(&self, channel: &Signal) {
        self.state().channels.insert(channel.as_raw_fd());
    }

    fn remove_channel(&self, channel: &Signal) {
        self.state().channels.remove(&channel.as_raw_fd());
    }

    fn add_queue(&self, depth: usize, channel: Option<Signal>) -> io::Result<u32> {
        let mut state = self.kernel()?;
        if depth > state.profile.completions_max as usize {
            return Err(Errno::INVAL.into());
        }
        let number = state.number();
        let queue = Queue {
            context: self.context,
            depth,
            entries: VecDeque::new(),
            armed: None,
            overrun: false,
            channel,
        };
        state.queues.insert(number, queue);
        Ok(number)
    }

    fn remove_queue(&self, queue: u32) {
        self.state().queues.remove(&queue);
    }

    fn arm(&self, queue: u32, which: Notify) -> io::Result<()> {
        let mut state = self.state();
        if !state.profile.can_arm(which == Notify::Solicited) {
            return Err(Errno::OPNOTSUPP.into());
        }
        if let Some(queue) = state.queues.get_mut(&queue) {
            queue.armed = queue.armed.max(Some(which));
        }
        // The caller is about to block, so there may be no later call to move the packets. Move
        // them all now.
        if state.pace > 0 {
            while state.step(usize::MAX) > 0 {}
        }
        Ok(())
    }

    fn poll(&self, queue: u32, count_max: usize, each: impl FnMut(Entry)) -> Result<(), Overrun> {
        let mut state = self.state();
        let pace = state.pace;
        state.step(pace);

        // After a device is removed, its queues stay mapped but never change again.
        if state.cut_off.contains(&self.context) {
            return Ok(());
        }
        if state.queues.get(&queue).is_none_or(|queue| queue.overrun) {
            return Err(Overrun);
        }
        std::iter::from_fn(|| state.take(queue)).take(count_max).for_each(each);
        Ok(())
    }

    fn add_pair(&self, domain: u32, queue: u32, sizes: &mut sys::ibv_qp_cap) -> io::Result<u32> {
        let mut state = self.kernel()?;
        sizes.max_inline_data = state.profile.check_pair(sizes)?;
        if state.faults.refuse_pairs {
            return Err(Errno::NOMEM.into());
        }

        let number = state.number();
        let pair = Pair {
            context: self.context,
            state: sys::ibv_qp_state::IBV_QPS_RESET,
            domain,
            queue,
            access: 0,
            peer: 0,
            send_psn: 0,
            receive_psn: 0,
            sends: VecDeque::new(),
            receives: VecDeque::new(),
            sends_max: sizes.max_send_wr as usize,
            receives_max: sizes.max_recv_wr as usize,
            pieces_max: sizes.max_send_sge as usize,
            inline_bytes_max: sizes.max_inline_data as usize,
            path_mtu: 0,
            occupied: 0,
            unsignaled: 0,
            successes: 0,
            service: Service::default(),
        };
        state.pairs.insert(number, pair);
        Ok(number)
    }

    fn modify_pair(
        &self,
        number: u32,
        new: &sys::ibv_qp_attr,
        has: impl Fn(sys::ibv_qp_attr_mask) -> bool,
    ) -> io::Result<()> {
        use sys::ibv_qp_attr_mask as m;
        use sys::ibv_qp_state as s;
        let mut state = self.kernel_call(has(m::IBV_QP_DEST_QPN))?;
        if state.faults.ignore_destruction && new.qp_state == s::IBV_QPS_ERR {
            return Err(Errno::BUSY.into());
        }
        let entry = state.pairs.get_mut(&number).ok_or(Errno::INVAL)?;
        let next = if has(m::IBV_QP_STATE) { new.qp_state } else { entry.state };
        let same_state = next == entry.state;
        let allowed = match (entry.state, next) {
            (s::IBV_QPS_RESET, s::IBV_QPS_INIT) => {
                has(m::IBV_QP_PKEY_INDEX) && has(m::IBV_QP_PORT) && new.port_num == 1
            }
            (s::IBV_QPS_INIT, s::IBV_QPS_RTR) => {
                has(m::IBV_QP_AV)
                    && has(m::IBV_QP_PATH_MTU)
                    && has(m::IBV_QP_DEST_QPN)
                    && has(m::IBV_QP_RQ_PSN)
                    && has(m::IBV_QP_MAX_DEST_RD_ATOMIC)
                    && has(m::IBV_QP_MIN_RNR_TIMER)
            }
            (s::IBV_QPS_RTR, s::IBV_QPS_RTS) => {
                has(m::IBV_QP_SQ_PSN)
                    && has(m::IBV_QP_TIMEOUT)
                    && has(m::IBV_QP_RETRY_CNT)
                    && has(m::IBV_QP_RNR_RETRY)
                    && has(m::IBV_QP_MAX_QP_RD_ATOMIC)
            }
            (_, s::IBV_QPS_ERR) => true,
            _ => same_state,
        };

        if !allowed {
            return Err(Errno::INVAL.into());
        }

        if has(m::IBV_QP_ACCESS_FLAGS) {
            entry.access = new.qp_access_flags;
        }

        if has(m::IBV_QP_AV) {
            entry.service.traffic_class = new.ah_attr.grh.traffic_class;
        }

        if has(m::IBV_QP_DEST_QPN) {
            entry.peer = new.dest_qp_num;
            entry.path_mtu = 128 << new.path_mtu.0;
            entry.receive_psn = new.rq_psn;
        }

        if has(m::IBV_QP_SQ_PSN) {
            entry.send_psn = new.sq_psn;
        }

        entry.state = next;
        if next == s::IBV_QPS_ERR {
            state.fail(number);
        }
        Ok(())
    }

    fn remove_pair(&self, pair: u32) -> io::Result<()> {
        let mut state = self.kernel()?;
        if state.faults.fail_destruction {
            return Err(Errno::BUSY.into());
        }
        if state.faults.ignore_destruction {
            return Ok(());
        }
        state.pairs.remove(&pair);
        if let Some(events) = state.contexts.get_mut(&self.context) {
            let obsolete = [Event::PairFailed(pair), Event::AccessDenied(pair)];
            events.pending.retain(|event| !obsolete.contains(event));
        }
        Ok(())
    }

    fn post_receive(&self, pair: u32, receive: Receive) -> io::Result<()> {
        Ok(requests::post_receive(&mut self.state(), pair, receive)?)
    }

    unsafe fn post_send(&self, pair: u32, requests: &mut Requests<'_>) -> io::Result<()> {
        let mut state = self.state();
        state.counts.doorbells += 1;
        // SAFETY: it requires readable inline data, which the caller promises.
        requests.try_for_each(|send| unsafe { requests::post_send(&mut state, pair, &send) })?;
        let pace = state.pace;
        state.step(pace);
        Ok(())
    }
}
