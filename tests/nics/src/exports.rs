//! The functions that we export in place of `libibverbs.so.1` and `librdmacm.so.1`.
//!
//! They have the same safety requirements as the real functions. The `SAFETY` comments in
//! [`quorate_ffi::verbs`] show that Quorate meets them.
#![allow(clippy::missing_safety_doc, reason = "the manual pages of libibverbs describe them")]
#![allow(unreachable_pub, reason = "they are called through the dynamic linker")]

use crate::nic::{PROCESS, fail_with};
use quorate_ffi::cm_declarations as cm;
use quorate_ffi::declarations as sys;
use std::ffi::{c_char, c_int, c_uint, c_void};

/// Defines functions that are forwarded unchanged to the shared memory device.
macro_rules! pass_on {
    ($table:ident: $($name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(#[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) $(-> $result)? {
            // SAFETY: the caller has the same obligations.
            unsafe { (PROCESS.$table.$name)($($argument),*) }
        })*
    };
}

/// Defines functions that fail with `EIO` on a removed device, whose kernel objects are already
/// gone.
macro_rules! fail_when_gone {
    ($($name:ident($object:ident: $type:ty);)*) => {
        $(#[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($object: $type) -> c_int {
            // SAFETY: the caller passes an object that is not destroyed yet.
            if PROCESS.is_gone(unsafe { (*$object).context }) {
                return libc::EIO;
            }
            // SAFETY: the caller has the same obligations.
            unsafe { (PROCESS.verbs.$name)($object) }
        })*
    };
}

pass_on! { verbs:
    ibv_free_device_list(list: *mut *mut sys::ibv_device);
    ibv_alloc_pd(context: *mut sys::ibv_context) -> *mut sys::ibv_pd;
    ibv_create_comp_channel(context: *mut sys::ibv_context) -> *mut sys::ibv_comp_channel;
    ibv_create_cq(
        context: *mut sys::ibv_context,
        depth: c_int,
        cookie: *mut c_void,
        channel: *mut sys::ibv_comp_channel,
        vector: c_int
    ) -> *mut sys::ibv_cq;
    ibv_get_cq_event(
        channel: *mut sys::ibv_comp_channel,
        queue: *mut *mut sys::ibv_cq,
        cookie: *mut *mut c_void
    ) -> c_int;
    ibv_ack_cq_events(queue: *mut sys::ibv_cq, count: c_uint);
    ibv_ack_async_event(event: *mut sys::ibv_async_event);
}

pass_on! { cm:
    rdma_create_event_channel() -> *mut cm::rdma_event_channel;
    rdma_destroy_event_channel(channel: *mut cm::rdma_event_channel);
    rdma_create_id(
        channel: *mut cm::rdma_event_channel,
        id: *mut *mut cm::rdma_cm_id,
        context: *mut c_void,
        port_space: c_uint
    ) -> c_int;
    rdma_destroy_id(id: *mut cm::rdma_cm_id) -> c_int;
    rdma_migrate_id(id: *mut cm::rdma_cm_id, channel: *mut cm::rdma_event_channel) -> c_int;
    rdma_set_option(
        id: *mut cm::rdma_cm_id,
        level: c_int,
        name: c_int,
        value: *mut c_void,
        length: usize
    ) -> c_int;
    rdma_listen(id: *mut cm::rdma_cm_id, backlog: c_int) -> c_int;
    rdma_resolve_route(id: *mut cm::rdma_cm_id, timeout: c_int) -> c_int;
    rdma_init_qp_attr(
        id: *mut cm::rdma_cm_id,
        attributes: *mut sys::ibv_qp_attr,
        mask: *mut c_int
    ) -> c_int;
    rdma_connect(id: *mut cm::rdma_cm_id, parameters: *mut cm::rdma_conn_param) -> c_int;
    rdma_accept(id: *mut cm::rdma_cm_id, parameters: *mut cm::rdma_conn_param) -> c_int;
    rdma_establish(id: *mut cm::rdma_cm_id) -> c_int;
    rdma_disconnect(id: *mut cm::rdma_cm_id) -> c_int;
    rdma_get_cm_event(
        channel: *mut cm::rdma_event_channel,
        event: *mut *mut cm::rdma_cm_event
    ) -> c_int;
    rdma_ack_cm_event(event: *mut cm::rdma_cm_event) -> c_int;
}

fail_when_gone! {
    ibv_dealloc_pd(domain: *mut sys::ibv_pd);
    ibv_dereg_mr(region: *mut sys::ibv_mr);
    ibv_destroy_comp_channel(channel: *mut sys::ibv_comp_channel);
    ibv_destroy_cq(queue: *mut sys::ibv_cq);
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_get_device_list(count: *mut c_int) -> *mut *mut sys::ibv_device {
    // SAFETY: the caller has the same obligations.
    let list = unsafe { (PROCESS.verbs.ibv_get_device_list)(count) };
    if PROCESS.nic.is_removed() {
        // SAFETY: the caller passes a valid pointer to a number.
        unsafe { count.write(0) };
        return list;
    }
    // SAFETY: the list has one device.
    let device = unsafe { *list };
    if PROCESS.profile.is_iwarp {
        // SAFETY: the device belongs to the list, which the caller does not have yet.
        unsafe { (*device).transport_type = sys::ibv_transport_type::IBV_TRANSPORT_IWARP };
    }
    list
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_get_device_name(_device: *mut sys::ibv_device) -> *const c_char {
    PROCESS.names[PROCESS.nic.device()].as_ptr()
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_open_device(device: *mut sys::ibv_device) -> *mut sys::ibv_context {
    if PROCESS.nic.is_removed() {
        return fail_with(libc::ENODEV);
    }
    // SAFETY: the caller has the same obligations.
    let context = unsafe { (PROCESS.verbs.ibv_open_device)(device) };
    if !context.is_null() {
        PROCESS.watch(context);
    }
    context
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_close_device(context: *mut sys::ibv_context) -> c_int {
    PROCESS.forget(context);
    // SAFETY: the caller has the same obligations.
    unsafe { (PROCESS.verbs.ibv_close_device)(context) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_query_device(
    context: *mut sys::ibv_context,
    into: *mut sys::ibv_device_attr,
) -> c_int {
    // SAFETY: the caller has the same obligations.
    let code = unsafe { (PROCESS.verbs.ibv_query_device)(context, into) };
    // SAFETY: the function has initialized the attributes.
    let attributes = unsafe { &mut *into };
    let profile = PROCESS.profile;
    attributes.max_qp_wr = attributes.max_qp_wr.min(profile.requests_max as c_int);
    attributes.max_sge = profile.pieces_max as c_int;
    attributes.max_cqe = attributes.max_cqe.min(profile.completions_max as c_int);
    attributes.max_qp_rd_atom = profile.reads_max.into();
    attributes.max_qp_init_rd_atom = profile.reads_max.into();
    attributes.phys_port_cnt = PROCESS.nic.ports();
    code
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_query_port(
    context: *mut sys::ibv_context,
    port: u8,
    into: *mut sys::_compat_ibv_port_attr,
) -> c_int {
    if PROCESS.is_gone(context) {
        return libc::EIO;
    }
    if !(1..=PROCESS.nic.ports()).contains(&port) {
        return libc::EINVAL;
    }
    // SAFETY: the caller passes a whole `ibv_port_attr`, of which the compatible one is a prefix.
    unsafe { into.cast::<sys::ibv_port_attr>().write(PROCESS.port_attributes(port)) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn _ibv_query_gid_table(
    _context: *mut sys::ibv_context,
    entries: *mut sys::ibv_gid_entry,
    capacity: usize,
    _flags: u32,
    _bytes: usize,
) -> isize {
    let ports = PROCESS.nic.ports().min(u8::try_from(capacity).unwrap_or(u8::MAX));
    for port in 1..=ports {
        let place = entries.wrapping_add(usize::from(port) - 1);
        // SAFETY: the caller passes memory for `capacity` entries.
        unsafe { place.write(PROCESS.gid_entry(port)) };
    }
    ports as isize
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_reg_mr(
    domain: *mut sys::ibv_pd,
    address: *mut c_void,
    length: usize,
    access: c_int,
) -> *mut sys::ibv_mr {
    // SAFETY: the caller passes a domain that is not freed yet.
    if PROCESS.is_gone(unsafe { (*domain).context }) {
        return fail_with(libc::EIO);
    }
    // SAFETY: the caller has the same obligations.
    unsafe { (PROCESS.verbs.ibv_reg_mr)(domain, address, length, access) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_create_qp(
    domain: *mut sys::ibv_pd,
    attributes: *mut sys::ibv_qp_init_attr,
) -> *mut sys::ibv_qp {
    // SAFETY: the caller passes a domain that is not freed yet.
    if PROCESS.is_gone(unsafe { (*domain).context }) {
        return fail_with(libc::EIO);
    }
    // SAFETY: the caller passes valid attributes.
    let inline_bytes = match PROCESS.profile.check_pair(unsafe { &(*attributes).cap }) {
        Ok(granted) => granted,
        Err(rustix::io::Errno::INVAL) if !PROCESS.profile.sets_errno => {
            return std::ptr::null_mut();
        }
        Err(error) => return fail_with(error.raw_os_error()),
    };
    // SAFETY: the caller has the same obligations.
    let pair = unsafe { (PROCESS.verbs.ibv_create_qp)(domain, attributes) };
    // SAFETY: as above.
    unsafe { (*attributes).cap.max_inline_data = inline_bytes };
    if !pair.is_null() {
        // SAFETY: the pair was just created.
        PROCESS.controls.set_host_of_pair(unsafe { (*pair).qp_num }, PROCESS.host);
    }
    pair
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_destroy_qp(pair: *mut sys::ibv_qp) -> c_int {
    PROCESS.wire.disconnect(pair);
    PROCESS.late_parts.land_all(pair);
    // SAFETY: the caller passes a queue pair that is not destroyed yet.
    if PROCESS.is_gone(unsafe { (*pair).context }) {
        return libc::EIO;
    }
    // SAFETY: the caller has the same obligations.
    unsafe { (PROCESS.verbs.ibv_destroy_qp)(pair) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_modify_qp(
    pair: *mut sys::ibv_qp,
    attributes: *mut sys::ibv_qp_attr,
    mask: c_int,
) -> c_int {
    // A write that has completed must still land, even if the connection fails afterwards.
    PROCESS.late_parts.land_all(pair);
    // SAFETY: the caller passes a queue pair that is not destroyed yet.
    let context = unsafe { (*pair).context };
    if PROCESS.is_gone(context) {
        return libc::EIO;
    }
    // SAFETY: the caller passes valid attributes.
    let mut changed = unsafe { *attributes };
    let has = |attribute: sys::ibv_qp_attr_mask| mask as u32 & attribute.0 != 0;
    if has(sys::ibv_qp_attr_mask::IBV_QP_STATE)
        && changed.qp_state == sys::ibv_qp_state::IBV_QPS_ERR
    {
        PROCESS.wire.disconnect(pair);
    }
    if has(sys::ibv_qp_attr_mask::IBV_QP_TIMEOUT) {
        PROCESS.wire.set_timers(pair, &changed);
    }
    if has(sys::ibv_qp_attr_mask::IBV_QP_DEST_QPN) {
        let peer = PROCESS.controls.host_of_pair(changed.dest_qp_num);
        PROCESS.wire.connect(pair, PROCESS.controls.direction(PROCESS.host, peer));
        if let Some(delay) = PROCESS.nic.connect_delay() {
            std::thread::sleep(delay);
            return libc::ETIMEDOUT;
        }
        // The underlying shared memory device uses a single GID for all peers.
        let mut entry = sys::ibv_gid_entry::default();
        let bytes = size_of::<sys::ibv_gid_entry>();
        let query = PROCESS.verbs._ibv_query_gid_table;
        // SAFETY: the device is open, and there is memory for one entry.
        unsafe { query(context, &raw mut entry, 1, 0, bytes) };
        changed.ah_attr.grh.dgid = entry.gid;
    }
    // SAFETY: the caller has the same obligations.
    unsafe { (PROCESS.verbs.ibv_modify_qp)(pair, &raw mut changed, mask) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_get_async_event(
    context: *mut sys::ibv_context,
    into: *mut sys::ibv_async_event,
) -> c_int {
    // SAFETY: the caller passes an open device.
    let descriptor = unsafe { (*context).async_fd };
    // SAFETY: `borrow_raw` requires an open descriptor: it is closed with the device.
    let events = unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) };
    let _ = rustix::io::read(events, &mut [0; 8]);
    let Some((event_type, port)) = PROCESS.next_event(context.addr(), true) else { return -1 };
    let element = sys::ibv_async_event__bindgen_ty_1 { port_num: port };
    // SAFETY: the caller passes a valid pointer for the event.
    unsafe { into.write(sys::ibv_async_event { element, event_type }) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_bind_addr(
    id: *mut cm::rdma_cm_id,
    address: *mut cm::sockaddr_storage,
) -> c_int {
    // SAFETY: the caller has the same obligations.
    let bind = || unsafe { (PROCESS.cm.rdma_bind_addr)(id, address) };
    // SAFETY: the caller passes a live identifier.
    unsafe { bind_to_port(id, bind) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_resolve_addr(
    id: *mut cm::rdma_cm_id,
    from: *mut cm::sockaddr_storage,
    to: *mut cm::sockaddr_storage,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller has the same obligations.
    let resolve = || unsafe { (PROCESS.cm.rdma_resolve_addr)(id, from, to, timeout) };
    // SAFETY: the caller passes a live identifier.
    unsafe { bind_to_port(id, resolve) }
}

/// Binds an identifier to the NIC. All addresses belong to its first active port, as with a bond.
///
/// # Safety
/// The identifier is live.
unsafe fn bind_to_port(id: *mut cm::rdma_cm_id, bind: impl FnOnce() -> c_int) -> c_int {
    let nic = PROCESS.nic;
    if nic.is_removed() {
        fail_with::<c_void>(libc::ENODEV);
        return -1;
    }
    let active = (1..=nic.ports()).find(|port| nic.ports_down() & 1 << port == 0);
    let code = bind();
    // SAFETY: the caller's promise.
    unsafe { (*id).port_num = active.unwrap_or(1) };
    code
}
