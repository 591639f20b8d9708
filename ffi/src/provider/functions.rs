//! Implements the libibverbs functions, with their C signatures, on top of a [`Provider`].
//!
//! They all have the same safety requirement, which the comments below call "the caller's promise":
//! every object pointer must have come from the same function table and not have been freed, and
//! every other pointer must be valid as the man page requires. The real library requires the same
//! of [`crate::verbs`], whose `SAFETY` comments show that it complies.

use super::device::{Event, Provider, Signal};
use super::work::{Receive, Requests};
use crate::sys::verbs as sys;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::io;
use std::mem::zeroed;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

/// An open device. C code sees only the first field.
#[repr(C)]
struct Context<P> {
    context: sys::ibv_context,
    events: Signal,
    provider: P,
}

/// A completion channel. C code sees only the first field.
#[repr(C)]
struct Channel {
    channel: sys::ibv_comp_channel,
    signal: Signal,
}

/// The table of functions for the devices of `P`.
#[must_use]
pub fn functions<P: Provider>() -> sys::Verbs {
    sys::Verbs {
        __library: libloading::os::unix::Library::this().into(),
        ibv_get_device_list: get_device_list::<P>,
        ibv_free_device_list: free_device_list,
        ibv_get_device_name: get_device_name,
        ibv_open_device: open_device::<P>,
        ibv_close_device: close_device::<P>,
        ibv_query_device: query_device::<P>,
        ibv_query_port: query_port::<P>,
        _ibv_query_gid_table: query_gid_table::<P>,
        ibv_alloc_pd: alloc_pd::<P>,
        ibv_dealloc_pd: dealloc_pd::<P>,
        ibv_reg_mr: reg_mr::<P>,
        ibv_dereg_mr: dereg_mr::<P>,
        ibv_create_comp_channel: create_comp_channel::<P>,
        ibv_destroy_comp_channel: destroy_comp_channel::<P>,
        ibv_create_cq: create_cq::<P>,
        ibv_destroy_cq: destroy_cq::<P>,
        ibv_get_cq_event: get_cq_event,
        ibv_ack_cq_events: ack_cq_events,
        ibv_create_qp: create_qp::<P>,
        ibv_modify_qp: modify_qp::<P>,
        ibv_destroy_qp: destroy_qp::<P>,
        ibv_get_async_event: get_async_event::<P>,
        ibv_ack_async_event: ack_async_event,
    }
}

/// The provider behind a context.
///
/// # Safety
/// The context came from `ibv_open_device` of [`functions::<P>`], and is not closed during `'c`.
pub unsafe fn opened<'c, P: Provider>(context: *mut sys::ibv_context) -> &'c P {
    // SAFETY: such a context is the first field of a `Context<P>`.
    unsafe { &(*context.cast::<Context<P>>()).provider }
}

/// The provider and the number of a queue pair.
///
/// # Safety
/// The caller's promise, during `'c`.
unsafe fn pair_of<'c, P: Provider>(pair: *mut sys::ibv_qp) -> (&'c P, u32) {
    // SAFETY: the caller's promise.
    let pair = unsafe { &*pair };
    // SAFETY: a context outlives its objects.
    (unsafe { opened(pair.context) }, pair.qp_num)
}

/// The provider and the number of a completion queue.
///
/// # Safety
/// The caller's promise, during `'c`.
unsafe fn queue_of<'c, P: Provider>(queue: *mut sys::ibv_cq) -> (&'c P, u32) {
    // SAFETY: the caller's promise.
    let queue = unsafe { &*queue };
    // SAFETY: a context outlives its objects.
    (unsafe { opened(queue.context) }, queue.handle)
}

pub(super) fn new<T>(value: T) -> *mut T {
    Box::into_raw(Box::new(value))
}

/// Converts a result for a function that returns an error number.
fn code(result: io::Result<()>) -> c_int {
    result.map_or_else(|error| error.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}

/// Converts a result for a function that returns a pointer, or null with `errno` set.
pub(super) fn pointer<T>(result: io::Result<T>) -> *mut T {
    result.map(new).unwrap_or_else(|error| {
        set_errno(code(Err(error)));
        null_mut()
    })
}

pub(super) fn set_errno(code: c_int) {
    // SAFETY: it always returns a valid pointer to this thread's error number.
    let place = unsafe { libc::__errno_location() };
    // SAFETY: as above.
    unsafe { place.write(code) };
}

pub(super) fn device(name: &str, transport_type: sys::ibv_transport_type) -> sys::ibv_device {
    let mut device = sys::ibv_device { transport_type, ..Default::default() };
    // Leave the last byte zero to terminate the name.
    let [letters @ .., _] = &mut device.name;
    letters.iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte as c_char);
    device
}

unsafe extern "C" fn get_device_list<P: Provider>(count: *mut c_int) -> *mut *mut sys::ibv_device {
    let devices = P::devices().into_iter();
    let mut list: Vec<_> = devices.map(|one| new(device(&one.name, one.transport))).collect();
    // SAFETY: the caller's promise.
    unsafe { count.write(list.len() as c_int) };

    list.push(null_mut());
    Box::into_raw(list.into_boxed_slice()).cast()
}

unsafe extern "C" fn free_device_list(list: *mut *mut sys::ibv_device) {
    let mut length = 0;
    // SAFETY: the list came from `get_device_list` and ends with a null pointer.
    while let device = unsafe { list.wrapping_add(length).read() }
        && !device.is_null()
    {
        // SAFETY: the entry came from a box, and is freed once. No open device refers to it.
        drop(unsafe { Box::from_raw(device) });
        length += 1;
    }
    // SAFETY: the list came from a box of this length, and is freed once.
    drop(unsafe { Box::from_raw(std::ptr::slice_from_raw_parts_mut(list, length + 1)) });
}

unsafe extern "C" fn get_device_name(device: *mut sys::ibv_device) -> *const c_char {
    // SAFETY: the caller's promise.
    unsafe { &raw const (*device).name }.cast()
}

unsafe extern "C" fn open_device<P: Provider>(
    device: *mut sys::ibv_device,
) -> *mut sys::ibv_context {
    // SAFETY: the caller's promise.
    let name = unsafe { get_device_name(device) };
    // SAFETY: `get_device_list` has NUL-terminated the name.
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
    let open = || {
        let events = Signal::new()?;
        // SAFETY: every field is a number, a pointer or an optional function: zeros are valid.
        let mut context: sys::ibv_context = unsafe { zeroed() };
        context.async_fd = events.as_raw_fd();
        context.ops.poll_cq = Some(poll_cq::<P>);
        context.ops.req_notify_cq = Some(req_notify_cq::<P>);
        context.ops.post_send = Some(post_send::<P>);
        context.ops.post_recv = Some(post_recv::<P>);
        Ok(Context { context, provider: P::open(&name, events.clone())?, events })
    };
    pointer(open()).cast()
}

unsafe extern "C" fn close_device<P: Provider>(context: *mut sys::ibv_context) -> c_int {
    // SAFETY: it came from `open_device`, and is closed once.
    drop(unsafe { Box::from_raw(context.cast::<Context<P>>()) });
    0
}

unsafe extern "C" fn query_device<P: Provider>(
    context: *mut sys::ibv_context,
    into: *mut sys::ibv_device_attr,
) -> c_int {
    // SAFETY: the caller's promise.
    let attributes = unsafe { opened::<P>(context) }.attributes();
    // SAFETY: the caller's promise.
    code(attributes.map(|attributes| unsafe { into.write(attributes) }))
}

unsafe extern "C" fn query_port<P: Provider>(
    context: *mut sys::ibv_context,
    port: u8,
    into: *mut sys::_compat_ibv_port_attr,
) -> c_int {
    if port != 1 {
        return libc::EINVAL;
    }
    // SAFETY: the caller's promise.
    let attributes = unsafe { opened::<P>(context) }.port();
    // SAFETY: the caller passes a whole `ibv_port_attr`, of which the compatible one is a prefix.
    unsafe { into.cast::<sys::ibv_port_attr>().write(attributes) };
    0
}

unsafe extern "C" fn query_gid_table<P: Provider>(
    context: *mut sys::ibv_context,
    entries: *mut sys::ibv_gid_entry,
    capacity: usize,
    _flags: u32,
    _bytes: usize,
) -> isize {
    if capacity == 0 {
        return 0;
    }
    // SAFETY: the caller's promise.
    let entry = unsafe { opened::<P>(context) }.gid();
    // SAFETY: the caller passes memory for `capacity` entries.
    unsafe { entries.write(entry) };
    1
}

unsafe extern "C" fn alloc_pd<P: Provider>(context: *mut sys::ibv_context) -> *mut sys::ibv_pd {
    // SAFETY: the caller's promise.
    new(sys::ibv_pd { context, handle: unsafe { opened::<P>(context) }.add_domain() })
}

unsafe extern "C" fn dealloc_pd<P: Provider>(domain: *mut sys::ibv_pd) -> c_int {
    // SAFETY: it came from `alloc_pd`, and is freed once.
    let domain = unsafe { Box::from_raw(domain) };
    // SAFETY: a context outlives its objects.
    unsafe { opened::<P>(domain.context) }.remove_domain(domain.handle);
    0
}

unsafe extern "C" fn reg_mr<P: Provider>(
    pd: *mut sys::ibv_pd,
    addr: *mut c_void,
    length: usize,
    access: c_int,
) -> *mut sys::ibv_mr {
    // SAFETY: the caller's promise.
    let sys::ibv_pd { context, handle } = unsafe { *pd };
    // SAFETY: a context outlives its objects.
    let provider = unsafe { opened::<P>(context) };
    // SAFETY: `register` requires whole pages that stay mapped. The caller owns the memory, which
    // starts at a page, and keeps it until the deregistration.
    let keys = unsafe { provider.register(handle, addr, length, access as u32) };
    pointer(keys.map(|keys| sys::ibv_mr {
        context,
        pd,
        addr,
        length,
        handle: keys.local,
        lkey: keys.local,
        rkey: keys.remote,
    }))
}

unsafe extern "C" fn dereg_mr<P: Provider>(region: *mut sys::ibv_mr) -> c_int {
    // SAFETY: the caller's promise.
    let sys::ibv_mr { context, lkey, .. } = unsafe { *region };
    // SAFETY: a context outlives its objects.
    let result = unsafe { opened::<P>(context) }.deregister(lkey);
    if result.is_ok() {
        // SAFETY: it came from `reg_mr`. Callers do not use it after a success.
        drop(unsafe { Box::from_raw(region) });
    }
    code(result)
}

unsafe extern "C" fn create_comp_channel<P: Provider>(
    context: *mut sys::ibv_context,
) -> *mut sys::ibv_comp_channel {
    // SAFETY: the caller's promise.
    let provider = unsafe { opened::<P>(context) };
    let signal = Signal::new().inspect(|signal| provider.add_channel(signal));
    let channel = signal.map(|signal| {
        let channel = sys::ibv_comp_channel { context, fd: signal.as_raw_fd(), refcnt: 0 };
        Channel { channel, signal }
    });
    pointer(channel).cast()
}

unsafe extern "C" fn destroy_comp_channel<P: Provider>(
    channel: *mut sys::ibv_comp_channel,
) -> c_int {
    // SAFETY: it came from `create_comp_channel`, and is freed once.
    let channel = unsafe { Box::from_raw(channel.cast::<Channel>()) };
    // SAFETY: a context outlives its objects.
    unsafe { opened::<P>(channel.channel.context) }.remove_channel(&channel.signal);
    0
}

unsafe extern "C" fn create_cq<P: Provider>(
    context: *mut sys::ibv_context,
    cqe: c_int,
    cq_context: *mut c_void,
    channel: *mut sys::ibv_comp_channel,
    _vector: c_int,
) -> *mut sys::ibv_cq {
    // SAFETY: the caller's promise; the channel may be null.
    let signal = unsafe { channel.cast::<Channel>().as_ref() }.map(|of| of.signal.clone());
    // SAFETY: the caller's promise.
    let handle = unsafe { opened::<P>(context) }.add_queue(cqe as usize, signal);
    // SAFETY: every field is a number or a pointer: zeros are valid.
    let empty: sys::ibv_cq = unsafe { zeroed() };
    pointer(handle.map(|handle| sys::ibv_cq { context, channel, cq_context, handle, cqe, ..empty }))
}

unsafe extern "C" fn destroy_cq<P: Provider>(queue: *mut sys::ibv_cq) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { queue_of::<P>(queue) };
    provider.remove_queue(number);
    // SAFETY: it came from `create_cq`, and is freed once.
    drop(unsafe { Box::from_raw(queue) });
    0
}

/// Consumes all events at once. It doesn't say which queue they came from, because the caller polls
/// every queue anyway.
unsafe extern "C" fn get_cq_event(
    channel: *mut sys::ibv_comp_channel,
    queue: *mut *mut sys::ibv_cq,
    cookie: *mut *mut c_void,
) -> c_int {
    // SAFETY: the caller's promise.
    if !unsafe { &*channel.cast::<Channel>() }.signal.clear() {
        return -1;
    }
    // SAFETY: the caller's promise.
    unsafe { queue.write(null_mut()) };
    // SAFETY: the caller's promise.
    unsafe { cookie.write(null_mut()) };
    0
}

extern "C" fn ack_cq_events(_queue: *mut sys::ibv_cq, _count: c_uint) {}

/// The caller keeps taking events until there are none left, so it is safe to clear the signal on
/// the first one.
unsafe extern "C" fn get_async_event<P: Provider>(
    context: *mut sys::ibv_context,
    into: *mut sys::ibv_async_event,
) -> c_int {
    use sys::ibv_async_event__bindgen_ty_1 as Element;
    use sys::ibv_event_type as t;
    // SAFETY: the caller's promise.
    let context = unsafe { &*context.cast::<Context<P>>() };
    let Some(event) = context.provider.next_event() else { return -1 };
    context.events.clear();

    // Another thread may destroy the queue pair in the meantime. The event therefore points to a
    // stand-in with the same number, which lives until the event is acknowledged.
    // SAFETY: every field is a number or a pointer: zeros are valid.
    let pair = |qp_num| Element { qp: new(sys::ibv_qp { qp_num, ..unsafe { zeroed() } }) };
    let (event_type, element) = match event {
        Event::PairFailed(number) => (t::IBV_EVENT_QP_FATAL, pair(number)),
        Event::AccessDenied(number) => (t::IBV_EVENT_QP_ACCESS_ERR, pair(number)),
        Event::Overrun => (t::IBV_EVENT_CQ_ERR, Element { cq: null_mut() }),
        Event::PortUp(port) => (t::IBV_EVENT_PORT_ACTIVE, Element { port_num: port.into() }),
        Event::PortDown(port) => (t::IBV_EVENT_PORT_ERR, Element { port_num: port.into() }),
        Event::Fatal => (t::IBV_EVENT_DEVICE_FATAL, Element { port_num: 0 }),
    };
    // SAFETY: the caller's promise.
    unsafe { into.write(sys::ibv_async_event { element, event_type }) };
    0
}

unsafe extern "C" fn ack_async_event(event: *mut sys::ibv_async_event) {
    use sys::ibv_event_type as t;
    // SAFETY: the caller's promise.
    let event = unsafe { &*event };
    if matches!(event.event_type, t::IBV_EVENT_QP_FATAL | t::IBV_EVENT_QP_ACCESS_ERR) {
        // SAFETY: with these types `get_async_event` has stored this variant.
        let pair = unsafe { event.element.qp };
        // SAFETY: it came from a box, and an event is acknowledged once.
        drop(unsafe { Box::from_raw(pair) });
    }
}

unsafe extern "C" fn create_qp<P: Provider>(
    pd: *mut sys::ibv_pd,
    attributes: *mut sys::ibv_qp_init_attr,
) -> *mut sys::ibv_qp {
    // SAFETY: the caller's promise.
    let sys::ibv_pd { context, handle } = unsafe { *pd };
    // SAFETY: the caller passes attributes, which are read and then updated with the granted sizes.
    let attributes = unsafe { &mut *attributes };
    // SAFETY: the caller's promise covers the queue in the attributes.
    let (provider, queue) = unsafe { queue_of::<P>(attributes.send_cq) };
    let number = provider.add_pair(handle, queue, &mut attributes.cap);

    let sys::ibv_qp_init_attr { send_cq, recv_cq, qp_type, .. } = *attributes;
    // SAFETY: every field is a number or a pointer: zeros are valid.
    let pair = sys::ibv_qp { context, pd, send_cq, recv_cq, qp_type, ..unsafe { zeroed() } };
    pointer(number.map(|qp_num| sys::ibv_qp { qp_num, ..pair }))
}

unsafe extern "C" fn modify_qp<P: Provider>(
    pair: *mut sys::ibv_qp,
    attributes: *mut sys::ibv_qp_attr,
    mask: c_int,
) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { pair_of::<P>(pair) };
    // SAFETY: the caller's promise.
    let attributes = unsafe { &*attributes };
    code(provider.modify_pair(number, attributes, |bit| mask as u32 & bit.0 != 0))
}

unsafe extern "C" fn destroy_qp<P: Provider>(pair: *mut sys::ibv_qp) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { pair_of::<P>(pair) };
    let result = provider.remove_pair(number);
    if result.is_ok() {
        // SAFETY: it came from `create_qp`. Callers do not use it after a success.
        drop(unsafe { Box::from_raw(pair) });
    }
    code(result)
}

unsafe extern "C" fn post_recv<P: Provider>(
    pair: *mut sys::ibv_qp,
    mut request: *mut sys::ibv_recv_wr,
    bad: *mut *mut sys::ibv_recv_wr,
) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { pair_of::<P>(pair) };
    // SAFETY: the caller passes a list of requests that ends with a null pointer.
    while let Some(receive) = unsafe { request.as_ref() } {
        let post =
            |piece| code(provider.post_receive(number, Receive { id: receive.wr_id, piece }));
        let error = match receive.num_sge {
            0 => post(sys::ibv_sge { addr: 0, length: 0, lkey: 0 }),
            // SAFETY: the caller's request points to this number of pieces.
            1 => post(unsafe { receive.sg_list.read() }),
            _ => libc::EINVAL,
        };
        if error != 0 {
            // SAFETY: the caller's promise.
            unsafe { bad.write(request) };
            return error;
        }
        request = receive.next;
    }
    0
}

unsafe extern "C" fn post_send<P: Provider>(
    pair: *mut sys::ibv_qp,
    first: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { pair_of::<P>(pair) };
    // SAFETY: the caller passes a list that ends with a null pointer, and borrows it for this call.
    let mut requests = unsafe { Requests::new(first) };
    // SAFETY: the caller borrows inline data for this call.
    let result = unsafe { provider.post_send(number, &mut requests) };
    if result.is_err() {
        // SAFETY: the caller's promise.
        unsafe { bad.write(requests.current) };
    }
    code(result)
}

unsafe extern "C" fn poll_cq<P: Provider>(
    queue: *mut sys::ibv_cq,
    capacity: c_int,
    into: *mut sys::ibv_wc,
) -> c_int {
    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { queue_of::<P>(queue) };
    let capacity = usize::try_from(capacity).unwrap_or(0);
    let mut count = 0;
    let polled = provider.poll(number, capacity, |entry| {
        // A provider's `poll` is safe code, so we can't trust it to respect this bound.
        assert!(count < capacity, "the provider returned more completions than requested");
        // SAFETY: the caller passes memory for `capacity` completions.
        unsafe { into.wrapping_add(count).write(entry.completion()) };
        count += 1;
    });
    polled.map_or(-1, |()| count as c_int)
}

unsafe extern "C" fn req_notify_cq<P: Provider>(queue: *mut sys::ibv_cq, only: c_int) -> c_int {
    use crate::verbs::Notify;

    // SAFETY: the caller's promise.
    let (provider, number) = unsafe { queue_of::<P>(queue) };
    let armed = provider.arm(number, if only == 0 { Notify::All } else { Notify::Solicited });
    armed.map_or_else(|error| error.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}
