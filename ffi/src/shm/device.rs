//! [`SharedMemoryDevice`] defines the device's limits and holds the lock around its objects.

use super::objects::{Objects, PIECES_MAX};
use super::table::{RECEIVES_MAX, Table};
use crate::provider::{
    Entry, Keys, Listed, Location, Overrun, Provider, Receive, Requests, Signal,
};
use crate::sys::verbs as sys;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use std::ffi::c_void;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::{fmt, io};

const NAME: &str = "shm0";
/// A completion queue holds at most this many completions.
const COMPLETIONS_MAX: usize = 1 << 16;
const REQUESTS_MAX: u32 = 1 << 12;
const INLINE_BYTES_MAX: u32 = 1 << 10;

/// An open device of [`super::library`].
pub struct SharedMemoryDevice {
    table: &'static Table,
    objects: Mutex<Objects>,
}

impl fmt::Debug for SharedMemoryDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedMemoryDevice").finish_non_exhaustive()
    }
}

impl SharedMemoryDevice {
    /// Revokes all peers' access, as the kernel does when a device is removed.
    pub fn disassociate(&self) {
        self.objects().disassociate();
    }

    fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock()
    }
}

impl Drop for SharedMemoryDevice {
    fn drop(&mut self) {
        self.objects().close();
    }
}

// SAFETY: each request is checked against the registered regions while these cannot change, and
// deregistration waits for the accesses in progress or cuts them off.
unsafe impl Provider for SharedMemoryDevice {
    const TRANSPORT_NAME: &'static str = "shm";

    fn devices() -> Vec<Listed> {
        vec![Listed { name: NAME.into(), transport: sys::ibv_transport_type::IBV_TRANSPORT_IB }]
    }

    /// Every address belongs to this device.
    fn locate(_address: IpAddr) -> Option<Location> {
        let table = super::opened_table().ok()?;
        let network = table.identity.load(Ordering::Relaxed);
        Some(Location { device: NAME.into(), gid: super::gid(table), network })
    }

    /// This device cannot fail, so it never raises events.
    fn open(_name: &str, _events: Signal) -> io::Result<Self> {
        let table = super::opened_table()?;
        Ok(Self { table, objects: Mutex::new(Objects::new(table)?) })
    }

    fn attributes(&self) -> io::Result<sys::ibv_device_attr> {
        Ok(sys::ibv_device_attr {
            node_guid: 1,
            max_mr_size: u64::MAX,
            max_qp_wr: REQUESTS_MAX as i32,
            max_sge: PIECES_MAX as i32,
            max_cqe: COMPLETIONS_MAX as i32,
            max_qp_rd_atom: 16,
            max_qp_init_rd_atom: 16,
            phys_port_cnt: 1,
            ..sys::ibv_device_attr::default()
        })
    }

    fn port(&self) -> sys::ibv_port_attr {
        sys::ibv_port_attr {
            state: sys::ibv_port_state::IBV_PORT_ACTIVE,
            max_mtu: sys::ibv_mtu::IBV_MTU_4096,
            active_mtu: sys::ibv_mtu::IBV_MTU_4096,
            gid_tbl_len: 1,
            max_msg_sz: 1 << 30,
            // Ethernet.
            link_layer: 2,
            ..sys::ibv_port_attr::default()
        }
    }

    fn gid(&self) -> sys::ibv_gid_entry {
        sys::ibv_gid_entry {
            gid: sys::ibv_gid { raw: super::gid(self.table) },
            gid_index: 0,
            port_num: 1,
            gid_type: sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V2.0,
            ndev_ifindex: 0,
        }
    }

    fn add_domain(&self) -> u32 {
        self.objects().number()
    }

    unsafe fn register(
        &self,
        domain: u32,
        address: *mut c_void,
        length: usize,
        access: u32,
    ) -> io::Result<Keys> {
        // SAFETY: it requires whole pages that stay mapped, which the caller promises.
        unsafe { self.objects().register(domain, address, length, access) }
    }

    fn deregister(&self, local_key: u32) -> io::Result<()> {
        self.objects().deregister(local_key)
    }

    fn add_queue(&self, depth: usize, channel: Option<Signal>) -> io::Result<u32> {
        if !(1..=COMPLETIONS_MAX).contains(&depth) {
            return Err(Errno::INVAL.into());
        }
        Ok(self.objects().add_queue(depth, channel))
    }

    fn remove_queue(&self, queue: u32) {
        self.objects().remove_queue(queue);
    }

    fn arm(&self, queue: u32, which: crate::verbs::Notify) -> io::Result<()> {
        self.objects().arm(queue, which);
        Ok(())
    }

    fn poll(
        &self,
        queue: u32,
        count_max: usize,
        mut each: impl FnMut(Entry),
    ) -> Result<(), Overrun> {
        let mut objects = self.objects();
        for _ in 0..count_max {
            let Some(entry) = objects.take(queue)? else { break };
            each(entry);
        }
        Ok(())
    }

    fn add_pair(&self, domain: u32, queue: u32, sizes: &mut sys::ibv_qp_cap) -> io::Result<u32> {
        if sizes.max_inline_data > INLINE_BYTES_MAX
            || sizes.max_send_sge > PIECES_MAX as u32
            || sizes.max_send_wr > REQUESTS_MAX
            || sizes.max_recv_wr > RECEIVES_MAX as u32
        {
            return Err(Errno::INVAL.into());
        }
        sizes.max_inline_data = INLINE_BYTES_MAX;
        self.objects().add_pair(domain, queue)
    }

    fn modify_pair(
        &self,
        pair: u32,
        new: &sys::ibv_qp_attr,
        has: impl Fn(sys::ibv_qp_attr_mask) -> bool,
    ) -> io::Result<()> {
        use sys::ibv_qp_attr_mask as m;
        use sys::ibv_qp_state as s;
        let mut objects = self.objects();
        let state = objects.state(pair).ok_or(Errno::INVAL)?;
        let next = if has(m::IBV_QP_STATE) { new.qp_state } else { state };
        let is_allowed = matches!(
            (state, next),
            (s::IBV_QPS_RESET, s::IBV_QPS_INIT)
                | (s::IBV_QPS_INIT, s::IBV_QPS_RTR)
                | (s::IBV_QPS_RTR, s::IBV_QPS_RTS)
                | (_, s::IBV_QPS_ERR)
        );
        if !is_allowed && next != state {
            return Err(Errno::INVAL.into());
        }

        if has(m::IBV_QP_ACCESS_FLAGS) {
            objects.set_access(pair, new.qp_access_flags);
        }
        if has(m::IBV_QP_DEST_QPN) {
            // SAFETY: both views of the union are the same sixteen bytes.
            let gid = unsafe { new.ah_attr.grh.dgid.raw };
            objects.connect(pair, new.dest_qp_num, gid)?;
        }
        objects.set_state(pair, next);
        Ok(())
    }

    fn remove_pair(&self, pair: u32) -> io::Result<()> {
        self.objects().remove_pair(pair)
    }

    fn post_receive(&self, pair: u32, receive: Receive) -> io::Result<()> {
        self.objects().post_receive(pair, receive)
    }

    unsafe fn post_send(&self, pair: u32, requests: &mut Requests<'_>) -> io::Result<()> {
        let mut objects = self.objects();
        // SAFETY: it requires readable inline data, which the caller promises.
        requests.try_for_each(|request| unsafe { objects.post_send(pair, &request) })
    }
}
