//! The functions of libibverbs with their C signatures.
//!
//! They require pointers to objects that this module created and has not freed. The callers in
//! [`crate::verbs`] have the same obligation to the real library, and their `SAFETY` comments
//! discharge it.

use super::device::{Objects, PIECES_MAX};
use super::peer::Request;
use super::table::{RECEIVES_MAX, Table};
use crate::sys::verbs as sys;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::{c_char, c_int, c_uint, c_void};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::{Mutex, PoisonError};

/// A completion queue holds at most this many completions.
const COMPLETIONS_MAX: c_int = 1 << 16;
const REQUESTS_MAX: c_int = 1 << 12;
const INLINE_BYTES_MAX: u32 = 1 << 10;
const NAME: &core::ffi::CStr = c"shm0";

/// An open device. C code sees only the first field.
#[repr(C)]
struct Context {
    context: sys::ibv_context,
    table: &'static Table,
    objects: Mutex<Objects>,
    _events: OwnedFd,
}

/// A completion channel. C code sees only the first field.
#[repr(C)]
struct Channel {
    channel: sys::ibv_comp_channel,
    counter: OwnedFd,
}

pub(super) fn table() -> sys::Verbs {
    sys::Verbs {
        __library: libloading::os::unix::Library::this().into(),
        ibv_get_device_list: get_device_list,
        ibv_free_device_list: free_device_list,
        ibv_get_device_name: get_device_name,
        ibv_open_device: open_device,
        ibv_close_device: close_device,
        ibv_query_device: query_device,
        ibv_query_port: query_port,
        _ibv_query_gid_table: query_gid_table,
        ibv_alloc_pd: alloc_pd,
        ibv_dealloc_pd: dealloc_pd,
        ibv_reg_mr: reg_mr,
        ibv_dereg_mr: dereg_mr,
        ibv_create_comp_channel: create_comp_channel,
        ibv_destroy_comp_channel: destroy_comp_channel,
        ibv_create_cq: create_cq,
        ibv_destroy_cq: destroy_cq,
        ibv_get_cq_event: get_cq_event,
        ibv_ack_cq_events: ack_cq_events,
        ibv_create_qp: create_qp,
        ibv_modify_qp: modify_qp,
        ibv_destroy_qp: destroy_qp,
        ibv_get_async_event: get_async_event,
        ibv_ack_async_event: ack_async_event,
    }
}

/// Sets the error number, like the functions of libibverbs that return a pointer.
fn fail_with<T>(error: &io::Error) -> *mut T {
    // SAFETY: it always returns a valid pointer to this thread's error number.
    let place = unsafe { libc::__errno_location() };
    // SAFETY: as above.
    unsafe { place.write(code(error)) };
    null_mut()
}

fn code(error: &io::Error) -> c_int {
    error.raw_os_error().unwrap_or(libc::EIO)
}

fn with<T>(context: *mut sys::ibv_context, act: impl FnOnce(&mut Objects) -> T) -> T {
    // SAFETY: every context that callers hold was created by `open_device` and is not closed yet.
    let context = unsafe { &*context.cast::<Context>() };
    act(&mut context.objects.lock().unwrap_or_else(PoisonError::into_inner))
}

fn new<T>(value: T) -> *mut T {
    Box::into_raw(Box::new(value))
}

extern "C" fn get_device_list(count: *mut c_int) -> *mut *mut sys::ibv_device {
    // SAFETY: the caller passes a valid pointer to a number.
    unsafe { count.write(1) };
    new([new(sys::ibv_device::default()), null_mut()]).cast()
}

extern "C" fn free_device_list(list: *mut *mut sys::ibv_device) {
    // SAFETY: the list came from `get_device_list`, and is freed once.
    let [device, _] = *unsafe { Box::from_raw(list.cast::<[*mut sys::ibv_device; 2]>()) };
    // SAFETY: as above. An open device does not refer to it.
    drop(unsafe { Box::from_raw(device) });
}

extern "C" fn get_device_name(_device: *mut sys::ibv_device) -> *const c_char {
    NAME.as_ptr()
}

extern "C" fn open_device(_device: *mut sys::ibv_device) -> *mut sys::ibv_context {
    match open() {
        Ok(context) => new(context).cast(),
        Err(error) => fail_with(&error),
    }
}

fn open() -> io::Result<Context> {
    let table = super::opened_table()?;
    let events = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
    let zeroed = core::mem::MaybeUninit::<sys::ibv_context>::zeroed();
    // SAFETY: every field is a number, a pointer or an optional function, for which zeros are
    // valid.
    let mut context = unsafe { zeroed.assume_init() };
    context.async_fd = events.as_raw_fd();
    context.ops.poll_cq = Some(poll_cq);
    context.ops.req_notify_cq = Some(req_notify_cq);
    context.ops.post_send = Some(post_send);
    context.ops.post_recv = Some(post_recv);
    Ok(Context { context, table, objects: Mutex::new(Objects::new(table)?), _events: events })
}

extern "C" fn close_device(context: *mut sys::ibv_context) -> c_int {
    with(context, |objects| objects.close());
    // SAFETY: it came from `open_device`, and is closed once.
    drop(unsafe { Box::from_raw(context.cast::<Context>()) });
    0
}

#[cfg(feature = "fake-verbs")]
pub(super) fn disassociate(context: *mut sys::ibv_context) {
    with(context, Objects::disassociate);
}

extern "C" fn query_device(
    _context: *mut sys::ibv_context,
    into: *mut sys::ibv_device_attr,
) -> c_int {
    let attributes = sys::ibv_device_attr {
        max_mr_size: u64::MAX,
        max_qp_wr: REQUESTS_MAX,
        max_sge: PIECES_MAX as c_int,
        max_cqe: COMPLETIONS_MAX,
        max_qp_rd_atom: 16,
        phys_port_cnt: 1,
        ..sys::ibv_device_attr::default()
    };
    // SAFETY: the caller passes a valid pointer to attributes.
    unsafe { into.write(attributes) };
    0
}

extern "C" fn query_port(
    _context: *mut sys::ibv_context,
    port: u8,
    into: *mut sys::_compat_ibv_port_attr,
) -> c_int {
    if port != 1 {
        return libc::EINVAL;
    }
    let attributes = sys::ibv_port_attr {
        state: sys::ibv_port_state::IBV_PORT_ACTIVE,
        max_mtu: sys::ibv_mtu::IBV_MTU_4096,
        active_mtu: sys::ibv_mtu::IBV_MTU_4096,
        gid_tbl_len: 1,
        max_msg_sz: 1 << 30,
        link_layer: 2,
        ..sys::ibv_port_attr::default()
    };
    // SAFETY: the caller passes a whole `ibv_port_attr`, of which the compatible one is a prefix.
    unsafe { into.cast::<sys::ibv_port_attr>().write(attributes) };
    0
}

extern "C" fn query_gid_table(
    context: *mut sys::ibv_context,
    entries: *mut sys::ibv_gid_entry,
    capacity: usize,
    _flags: u32,
    _bytes: usize,
) -> isize {
    if capacity == 0 {
        return 0;
    }
    // SAFETY: the context was created by `open_device` and is not closed yet.
    let table = unsafe { (*context.cast::<Context>()).table };
    let entry = sys::ibv_gid_entry {
        gid: sys::ibv_gid { raw: super::gid(table) },
        gid_index: 0,
        port_num: 1,
        gid_type: sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V2.0,
        ndev_ifindex: 0,
    };
    // SAFETY: the caller passes memory for at least one entry.
    unsafe { entries.write(entry) };
    1
}

extern "C" fn alloc_pd(context: *mut sys::ibv_context) -> *mut sys::ibv_pd {
    new(sys::ibv_pd { context, handle: with(context, Objects::number) })
}

extern "C" fn dealloc_pd(domain: *mut sys::ibv_pd) -> c_int {
    // SAFETY: it came from `alloc_pd`, and is freed once.
    drop(unsafe { Box::from_raw(domain) });
    0
}

extern "C" fn reg_mr(
    domain: *mut sys::ibv_pd,
    addr: *mut c_void,
    length: usize,
    access: c_int,
) -> *mut sys::ibv_mr {
    // SAFETY: the domain came from `alloc_pd` and is not freed yet.
    let sys::ibv_pd { context, handle } = unsafe { *domain };
    let registered = with(context, |objects| {
        // SAFETY: `register` requires whole pages that stay mapped. The caller owns the memory,
        // which starts at a page, and keeps it until the deregistration.
        unsafe { objects.register(handle, addr, length, access as u32) }
    });
    match registered {
        Ok((lkey, rkey)) => {
            new(sys::ibv_mr { context, pd: domain, addr, length, handle: lkey, lkey, rkey })
        }
        Err(error) => fail_with(&error),
    }
}

extern "C" fn dereg_mr(region: *mut sys::ibv_mr) -> c_int {
    // SAFETY: it came from `reg_mr` and is not freed yet.
    let sys::ibv_mr { context, lkey, .. } = unsafe { *region };
    if let Err(error) = with(context, |objects| objects.deregister(lkey)) {
        return code(&error);
    }
    // SAFETY: as above, and it is freed once.
    drop(unsafe { Box::from_raw(region) });
    0
}

extern "C" fn create_comp_channel(context: *mut sys::ibv_context) -> *mut sys::ibv_comp_channel {
    match eventfd(0, EventfdFlags::CLOEXEC) {
        Ok(counter) => {
            let channel = sys::ibv_comp_channel { context, fd: counter.as_raw_fd(), refcnt: 0 };
            new(Channel { channel, counter }).cast()
        }
        Err(error) => fail_with(&error.into()),
    }
}

extern "C" fn destroy_comp_channel(channel: *mut sys::ibv_comp_channel) -> c_int {
    // SAFETY: it came from `create_comp_channel`, and is freed once.
    drop(unsafe { Box::from_raw(channel.cast::<Channel>()) });
    0
}

extern "C" fn create_cq(
    context: *mut sys::ibv_context,
    cqe: c_int,
    cq_context: *mut c_void,
    channel: *mut sys::ibv_comp_channel,
    _vector: c_int,
) -> *mut sys::ibv_cq {
    if !(1..=COMPLETIONS_MAX).contains(&cqe) {
        return fail_with(&io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: a channel that is not null came from `create_comp_channel` and is not freed yet.
    let descriptor = (!channel.is_null()).then(|| unsafe { (*channel).fd });
    let handle = with(context, |objects| objects.add_queue(cqe as usize, descriptor));

    let zeroed = core::mem::MaybeUninit::<sys::ibv_cq>::zeroed();
    // SAFETY: every field is a number or a pointer, for which zeros are valid.
    let zeroed = unsafe { zeroed.assume_init() };
    new(sys::ibv_cq { context, channel, cq_context, handle, cqe, ..zeroed })
}

extern "C" fn destroy_cq(queue: *mut sys::ibv_cq) -> c_int {
    // SAFETY: it came from `create_cq`, and is freed once.
    let queue = unsafe { Box::from_raw(queue) };
    with(queue.context, |objects| objects.remove_queue(queue.handle));
    0
}

/// Takes all events at once. It does not tell the queue: the caller polls all of them.
extern "C" fn get_cq_event(
    channel: *mut sys::ibv_comp_channel,
    queue: *mut *mut sys::ibv_cq,
    cookie: *mut *mut c_void,
) -> c_int {
    // SAFETY: the channel came from `create_comp_channel` and is not freed yet.
    let channel = unsafe { &*channel.cast::<Channel>() };
    if rustix::io::read(&channel.counter, &mut [0; 8]).is_err() {
        return -1;
    }
    // SAFETY: the caller passes a valid pointer for the queue.
    unsafe { queue.write(null_mut()) };
    // SAFETY: the caller passes a valid pointer for the cookie.
    unsafe { cookie.write(null_mut()) };
    0
}

extern "C" fn ack_cq_events(_queue: *mut sys::ibv_cq, _count: c_uint) {}

/// There are no events: the device cannot fail.
extern "C" fn get_async_event(
    _context: *mut sys::ibv_context,
    _into: *mut sys::ibv_async_event,
) -> c_int {
    -1
}

extern "C" fn ack_async_event(_event: *mut sys::ibv_async_event) {}

extern "C" fn create_qp(
    domain: *mut sys::ibv_pd,
    attributes: *mut sys::ibv_qp_init_attr,
) -> *mut sys::ibv_qp {
    // SAFETY: the domain came from `alloc_pd` and is not freed yet.
    let sys::ibv_pd { context, handle } = unsafe { *domain };
    // SAFETY: the caller passes attributes, which are read and then updated with the granted sizes.
    let attributes = unsafe { &mut *attributes };
    let cap = &mut attributes.cap;
    if cap.max_inline_data > INLINE_BYTES_MAX
        || cap.max_send_sge > PIECES_MAX as u32
        || cap.max_send_wr > REQUESTS_MAX as u32
        || cap.max_recv_wr > RECEIVES_MAX as u32
    {
        return fail_with(&io::Error::from_raw_os_error(libc::EINVAL));
    }
    cap.max_inline_data = INLINE_BYTES_MAX;

    let (_, queue) = queue_of(attributes.send_cq);
    let qp_num = match with(context, |objects| objects.add_pair(handle, queue)) {
        Ok(number) => number,
        Err(error) => return fail_with(&error),
    };

    let zeroed = core::mem::MaybeUninit::<sys::ibv_qp>::zeroed();
    // SAFETY: every field is a number or a pointer, for which zeros are valid.
    let zeroed = unsafe { zeroed.assume_init() };
    let (send_cq, recv_cq) = (attributes.send_cq, attributes.recv_cq);
    let qp_type = attributes.qp_type;
    new(sys::ibv_qp { context, pd: domain, send_cq, recv_cq, qp_num, qp_type, ..zeroed })
}

fn queue_of(queue: *mut sys::ibv_cq) -> (*mut sys::ibv_context, u32) {
    // SAFETY: every queue that callers hold was created by `create_cq` and is not freed yet.
    let queue = unsafe { &*queue };
    (queue.context, queue.handle)
}

fn pair_of(pair: *mut sys::ibv_qp) -> (*mut sys::ibv_context, u32) {
    // SAFETY: every pair that callers hold was created by `create_qp` and is not freed yet.
    let pair = unsafe { &*pair };
    (pair.context, pair.qp_num)
}

extern "C" fn modify_qp(
    pair: *mut sys::ibv_qp,
    attributes: *mut sys::ibv_qp_attr,
    mask: c_int,
) -> c_int {
    use sys::ibv_qp_attr_mask as m;
    use sys::ibv_qp_state as s;
    let (context, number) = pair_of(pair);
    // SAFETY: the caller passes valid attributes.
    let new = unsafe { &*attributes };
    let has = |bit: m| mask as u32 & bit.0 != 0;

    with(context, |objects| {
        let Some(state) = objects.state(number) else { return libc::EINVAL };
        let next = if has(m::IBV_QP_STATE) { new.qp_state } else { state };
        let allowed = matches!(
            (state, next),
            (s::IBV_QPS_RESET, s::IBV_QPS_INIT)
                | (s::IBV_QPS_INIT, s::IBV_QPS_RTR)
                | (s::IBV_QPS_RTR, s::IBV_QPS_RTS)
                | (_, s::IBV_QPS_ERR)
        );
        if !allowed && next != state {
            return libc::EINVAL;
        }

        if has(m::IBV_QP_ACCESS_FLAGS) {
            objects.set_access(number, new.qp_access_flags);
        }
        if has(m::IBV_QP_DEST_QPN) {
            // SAFETY: both views of the union are the same sixteen bytes.
            let gid = unsafe { new.ah_attr.grh.dgid.raw };
            if let Err(error) = objects.connect(number, new.dest_qp_num, gid) {
                return code(&error);
            }
        }
        objects.set_state(number, next);
        0
    })
}

extern "C" fn destroy_qp(pair: *mut sys::ibv_qp) -> c_int {
    let (context, number) = pair_of(pair);
    if let Err(error) = with(context, |objects| objects.remove_pair(number)) {
        return code(&error);
    }
    // SAFETY: it came from `create_qp`, and is freed once.
    drop(unsafe { Box::from_raw(pair) });
    0
}

extern "C" fn post_recv(
    pair: *mut sys::ibv_qp,
    mut request: *mut sys::ibv_recv_wr,
    bad: *mut *mut sys::ibv_recv_wr,
) -> c_int {
    let (context, number) = pair_of(pair);
    with(context, |objects| {
        while !request.is_null() {
            // SAFETY: the caller passes a list of requests that ends with a null pointer.
            let receive = unsafe { &*request };
            if let Err(error) = objects.post_receive(number, receive.wr_id) {
                // SAFETY: the caller passes a valid pointer for the rejected request.
                unsafe { bad.write(request) };
                return code(&error);
            }
            request = receive.next;
        }
        0
    })
}

extern "C" fn post_send(
    pair: *mut sys::ibv_qp,
    mut request: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
) -> c_int {
    let (context, number) = pair_of(pair);
    with(context, |objects| {
        while !request.is_null() {
            // SAFETY: the caller passes a list of requests that ends with a null pointer.
            let send = unsafe { &*request };
            // SAFETY: the caller borrows inline data for this call.
            if let Err(error) = unsafe { objects.post_send(number, &read_request(send)) } {
                // SAFETY: the caller passes a valid pointer for the rejected request.
                unsafe { bad.write(request) };
                return code(&error);
            }
            request = send.next;
        }
        0
    })
}

fn read_request(send: &sys::ibv_send_wr) -> Request<'_> {
    // SAFETY: with the supported opcodes, writes and reads, the union holds this variant.
    let target = unsafe { send.wr.rdma };
    // SAFETY: both views of the union are four initialized bytes.
    let immediate = u32::from_be(unsafe { send.__bindgen_anon_1.imm_data });
    let pieces = match usize::try_from(send.num_sge) {
        Ok(0) | Err(_) => &[],
        // SAFETY: the caller's request points to this number of pieces.
        Ok(count) => unsafe { std::slice::from_raw_parts(send.sg_list, count) },
    };
    Request {
        id: send.wr_id,
        opcode: send.opcode,
        signaled: send.send_flags & sys::ibv_send_flags::IBV_SEND_SIGNALED.0 != 0,
        inline: send.send_flags & sys::ibv_send_flags::IBV_SEND_INLINE.0 != 0,
        remote: target.remote_addr,
        key: target.rkey,
        immediate,
        pieces,
    }
}

extern "C" fn poll_cq(queue: *mut sys::ibv_cq, capacity: c_int, into: *mut sys::ibv_wc) -> c_int {
    let (context, handle) = queue_of(queue);
    with(context, |objects| {
        for count in 0..capacity {
            let entry = match objects.take(handle) {
                Ok(Some(entry)) => entry,
                Ok(None) => return count,
                Err(_) => return -1,
            };
            // SAFETY: the caller passes memory for `capacity` completions.
            unsafe { into.wrapping_add(count as usize).write(entry.completion()) };
        }
        capacity
    })
}

extern "C" fn req_notify_cq(queue: *mut sys::ibv_cq, _solicited: c_int) -> c_int {
    let (context, handle) = queue_of(queue);
    with(context, |objects| objects.arm(handle));
    0
}
