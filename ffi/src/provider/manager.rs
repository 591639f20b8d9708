//! Implements the librdmacm functions, with their C signatures, on top of [`super::rendezvous`].
//!
//! In the comments below, "the caller's promise" is the safety requirement from
//! [`super::functions`], with one addition: calls for the same channel and its identifier must
//! never overlap. A channel can have only one identifier, so a connection request's identifier must
//! be migrated or destroyed before the next call on the channel.

use super::device::Provider;
use super::functions::{device, new, pointer, set_errno};
use super::rendezvous::{Endpoint, Message, Poller};
use crate::sys::{cm, verbs as sys};
use rustix::io::{Errno, Result};
use std::ffi::{c_int, c_uint, c_void};
use std::mem::zeroed;
use std::ptr::null_mut;
use std::sync::Arc;

/// An event channel. C code sees only the first field.
#[repr(C)]
struct Channel {
    channel: cm::rdma_event_channel,
    poller: Arc<Poller>,
    /// The channel's live identifier, or null.
    id: *mut cm::rdma_cm_id,
}

/// An identifier. C code sees only the first field.
#[repr(C)]
struct Id {
    id: cm::rdma_cm_id,
    endpoint: Endpoint,
}

/// An event. C code sees only the first field.
#[repr(C)]
struct Event {
    event: cm::rdma_cm_event,
    private_data: Vec<u8>,
}

/// A stand-in for the context that librdmacm opens. It only provides the device's name.
#[repr(C)]
struct Context {
    context: sys::ibv_context,
    device: sys::ibv_device,
}

/// Returns the function table for connecting `P`'s devices.
#[must_use]
pub fn manager<P: Provider>() -> cm::Cm {
    cm::Cm {
        rdma_create_event_channel: create_event_channel,
        rdma_destroy_event_channel: destroy_event_channel,
        rdma_create_id: create_id::<P>,
        rdma_destroy_id: destroy_id,
        rdma_migrate_id: migrate_id,
        rdma_set_option: set_option,
        rdma_bind_addr: bind_addr,
        rdma_listen: listen,
        rdma_resolve_addr: resolve_addr,
        rdma_resolve_route: resolve_route,
        rdma_init_qp_attr: init_qp_attr,
        rdma_connect: connect,
        rdma_accept: accept,
        rdma_establish: establish,
        rdma_disconnect: disconnect,
        rdma_get_cm_event: get_cm_event,
        rdma_ack_cm_event: ack_cm_event,
    }
}

impl Id {
    fn create(endpoint: Endpoint, channel: *mut cm::rdma_event_channel) -> *mut cm::rdma_cm_id {
        // SAFETY: every field is a number or a pointer: zeros are valid.
        let id = cm::rdma_cm_id { channel, ps: cm::RDMA_PS_TCP, ..unsafe { zeroed() } };
        let mut created = Self { id, endpoint };
        created.publish();
        new(created).cast()
    }

    /// Copies the endpoint's addresses and device into the fields that C code reads.
    fn publish(&mut self) {
        self.id.route.addr.src_storage = self.endpoint.local.into();
        self.id.route.addr.dst_storage = self.endpoint.peer.into();
        if let Some(location) = &self.endpoint.location
            && self.id.verbs.is_null()
        {
            let device = device(&location.device, sys::ibv_transport_type::IBV_TRANSPORT_IB);
            // SAFETY: every field is a number, a pointer or an optional function: zeros are valid.
            let context = new(Context { context: unsafe { zeroed() }, device });
            // SAFETY: the context was just allocated.
            let device = unsafe { &raw mut (*context).device };
            // SAFETY: as above.
            unsafe { (*context).context.device = device };
            self.id.verbs = context.cast();
            self.id.port_num = 1;
        }
    }
}

/// Converts a result for a function that returns 0, or -1 with `errno` set.
fn status(result: Result<()>) -> c_int {
    let Err(error) = result else { return 0 };
    set_errno(error.raw_os_error());
    -1
}

/// Calls `work` with the endpoint of an identifier.
///
/// # Safety
/// The caller's promise.
unsafe fn with(id: *mut cm::rdma_cm_id, work: impl FnOnce(&mut Endpoint) -> Result<()>) -> c_int {
    // SAFETY: such an identifier is the first field of an `Id`, and no other call uses it.
    let id = unsafe { &mut *id.cast::<Id>() };
    let result = work(&mut id.endpoint);
    id.publish();
    status(result)
}

extern "C" fn create_event_channel() -> *mut cm::rdma_event_channel {
    let channel = Poller::new().map(|poller| Channel {
        channel: cm::rdma_event_channel { fd: poller.fd() },
        poller: Arc::new(poller),
        id: null_mut(),
    });
    pointer(channel).cast()
}

unsafe extern "C" fn destroy_event_channel(channel: *mut cm::rdma_event_channel) {
    // SAFETY: it came from `create_event_channel`, and is freed once.
    drop(unsafe { Box::from_raw(channel.cast::<Channel>()) });
}

unsafe extern "C" fn create_id<P: Provider>(
    channel: *mut cm::rdma_event_channel,
    into: *mut *mut cm::rdma_cm_id,
    _context: *mut c_void,
    _port_space: c_uint,
) -> c_int {
    // SAFETY: the caller's promise.
    let owner = unsafe { &mut *channel.cast::<Channel>() };
    owner.id = Id::create(Endpoint::new(P::locate, Arc::clone(&owner.poller)), channel);
    // SAFETY: the caller's promise.
    unsafe { into.write(owner.id) };
    0
}

unsafe extern "C" fn destroy_id(id: *mut cm::rdma_cm_id) -> c_int {
    // SAFETY: it came from `Id::create`, and is freed once.
    let destroyed = unsafe { Box::from_raw(id.cast::<Id>()) };
    // SAFETY: a channel outlives its identifiers.
    let owner = unsafe { &mut *destroyed.id.channel.cast::<Channel>() };
    if owner.id == id {
        owner.id = null_mut();
    }
    if !destroyed.id.verbs.is_null() {
        // SAFETY: it came from `Id::publish`, and only this identifier refers to it.
        drop(unsafe { Box::from_raw(destroyed.id.verbs.cast::<Context>()) });
    }
    0
}

unsafe extern "C" fn migrate_id(
    id: *mut cm::rdma_cm_id,
    channel: *mut cm::rdma_event_channel,
) -> c_int {
    // SAFETY: the caller's promise.
    let owner = unsafe { &mut *channel.cast::<Channel>() };
    // SAFETY: the caller's promise.
    let code = unsafe { with(id, |endpoint| endpoint.migrate(Arc::clone(&owner.poller))) };
    if code == 0 {
        owner.id = id;
        // SAFETY: the caller's promise.
        unsafe { (*id).channel = channel };
    }
    code
}

/// Only the traffic class has any effect. Address reuse isn't needed, because a port is free as
/// soon as its listener is gone.
unsafe extern "C" fn set_option(
    id: *mut cm::rdma_cm_id,
    _level: c_int,
    name: c_int,
    value: *mut c_void,
    _length: usize,
) -> c_int {
    if name != cm::RDMA_OPTION_ID_TOS {
        return 0;
    }
    // SAFETY: the value of this option is one byte.
    let class = unsafe { value.cast::<u8>().read() };
    let set = |endpoint: &mut Endpoint| {
        endpoint.traffic_class = class;
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { with(id, set) }
}

unsafe extern "C" fn bind_addr(
    id: *mut cm::rdma_cm_id,
    address: *mut cm::sockaddr_storage,
) -> c_int {
    // SAFETY: the caller passes a whole `sockaddr_storage`.
    let address = unsafe { &*address }.address();
    // SAFETY: the caller's promise.
    unsafe { with(id, |endpoint| endpoint.bind(address)) }
}

unsafe extern "C" fn listen(id: *mut cm::rdma_cm_id, backlog: c_int) -> c_int {
    // SAFETY: the caller's promise.
    unsafe { with(id, |endpoint| endpoint.listen(backlog)) }
}

unsafe extern "C" fn resolve_addr(
    id: *mut cm::rdma_cm_id,
    from: *mut cm::sockaddr_storage,
    to: *mut cm::sockaddr_storage,
    _timeout: c_int,
) -> c_int {
    // SAFETY: the caller passes a whole `sockaddr_storage`, or null.
    let from = unsafe { from.as_ref() }.map(|from| from.address().ip());
    // SAFETY: the caller passes a whole `sockaddr_storage`.
    let to = unsafe { &*to }.address();
    // SAFETY: the caller's promise.
    unsafe { with(id, |endpoint| endpoint.resolve_address(from, to)) }
}

unsafe extern "C" fn resolve_route(id: *mut cm::rdma_cm_id, _timeout: c_int) -> c_int {
    let resolve = |endpoint: &mut Endpoint| {
        endpoint.queue(cm::RDMA_CM_EVENT_ROUTE_RESOLVED);
        Ok(())
    };
    // SAFETY: the caller's promise.
    unsafe { with(id, resolve) }
}

unsafe extern "C" fn init_qp_attr(
    id: *mut cm::rdma_cm_id,
    attributes: *mut sys::ibv_qp_attr,
    mask: *mut c_int,
) -> c_int {
    use sys::ibv_qp_attr_mask as m;
    // SAFETY: the caller's promise.
    let endpoint = unsafe { &(*id.cast::<Id>()).endpoint };
    // SAFETY: the caller passes attributes with a state, which are completed.
    let attributes = unsafe { &mut *attributes };
    let Some(location) = &endpoint.location else { return status(Err(Errno::INVAL)) };

    // All packet sequence numbers start at 0.
    attributes.port_num = 1;
    attributes.path_mtu = sys::ibv_mtu::IBV_MTU_4096;
    attributes.dest_qp_num = endpoint.peer_pair;
    attributes.ah_attr.grh.dgid = sys::ibv_gid { raw: location.gid };
    attributes.ah_attr.grh.traffic_class = endpoint.traffic_class;
    let required: &[m] = match attributes.qp_state {
        sys::ibv_qp_state::IBV_QPS_INIT => {
            &[m::IBV_QP_PKEY_INDEX, m::IBV_QP_PORT, m::IBV_QP_ACCESS_FLAGS]
        }
        sys::ibv_qp_state::IBV_QPS_RTR => &[
            m::IBV_QP_AV,
            m::IBV_QP_PATH_MTU,
            m::IBV_QP_DEST_QPN,
            m::IBV_QP_RQ_PSN,
            m::IBV_QP_MAX_DEST_RD_ATOMIC,
            m::IBV_QP_MIN_RNR_TIMER,
        ],
        _ => &[
            m::IBV_QP_SQ_PSN,
            m::IBV_QP_TIMEOUT,
            m::IBV_QP_RETRY_CNT,
            m::IBV_QP_RNR_RETRY,
            m::IBV_QP_MAX_QP_RD_ATOMIC,
        ],
    };
    let bits = required.iter().fold(m::IBV_QP_STATE.0, |bits, bit| bits | bit.0);
    // SAFETY: the caller's promise.
    unsafe { mask.write(bits as c_int) };
    0
}

/// Builds a request or reply message from connection parameters.
///
/// # Safety
/// The caller's promise, which also covers the private data.
unsafe fn message(kind: c_uint, parameters: *mut cm::rdma_conn_param) -> Message {
    // SAFETY: the caller's promise.
    let parameters = unsafe { *parameters };
    let length = usize::from(parameters.private_data_len);
    // SAFETY: the private data has this length, and its pointer is never null.
    let data = unsafe { std::slice::from_raw_parts(parameters.private_data.cast::<u8>(), length) };

    let mut message = Message::new(kind);
    message.pair = parameters.qp_num;
    message.reads = parameters.initiator_depth;
    message.private_data = data.to_vec();
    message
}

unsafe extern "C" fn connect(
    id: *mut cm::rdma_cm_id,
    parameters: *mut cm::rdma_conn_param,
) -> c_int {
    // SAFETY: the caller's promise.
    let request = unsafe { message(cm::RDMA_CM_EVENT_CONNECT_REQUEST, parameters) };
    // SAFETY: the caller's promise.
    unsafe { with(id, |endpoint| endpoint.connect(request)) }
}

unsafe extern "C" fn accept(
    id: *mut cm::rdma_cm_id,
    parameters: *mut cm::rdma_conn_param,
) -> c_int {
    // SAFETY: the caller's promise.
    let reply = unsafe { message(cm::RDMA_CM_EVENT_CONNECT_RESPONSE, parameters) };
    // SAFETY: the caller's promise.
    unsafe { &(*id.cast::<Id>()).endpoint }.send(reply);
    0
}

unsafe extern "C" fn establish(id: *mut cm::rdma_cm_id) -> c_int {
    // SAFETY: the caller's promise.
    unsafe { &(*id.cast::<Id>()).endpoint }.send(Message::new(cm::RDMA_CM_EVENT_ESTABLISHED));
    0
}

unsafe extern "C" fn disconnect(id: *mut cm::rdma_cm_id) -> c_int {
    // SAFETY: the caller's promise.
    unsafe { &(*id.cast::<Id>()).endpoint }.disconnect();
    0
}

/// Never blocks.
unsafe extern "C" fn get_cm_event(
    channel: *mut cm::rdma_event_channel,
    into: *mut *mut cm::rdma_cm_event,
) -> c_int {
    // SAFETY: the caller's promise.
    let own = unsafe { (*channel.cast::<Channel>()).id };
    // SAFETY: the identifier of a channel is null or live, and no other call uses it.
    let owner = unsafe { own.cast::<Id>().as_mut() };
    let Some((message, request)) = owner.and_then(|owner| owner.endpoint.next_event()) else {
        return status(Err(Errno::AGAIN));
    };

    let private_data = message.private_data;
    let param = cm::rdma_conn_param {
        private_data: private_data.as_ptr().cast(),
        private_data_len: private_data.len() as u8,
        responder_resources: message.reads,
        initiator_depth: message.reads,
        flow_control: 0,
        retry_count: 0,
        rnr_retry_count: 0,
        srq: 0,
        qp_num: message.pair,
    };
    let (id, listen_id) = match request {
        Some(endpoint) => (Id::create(endpoint, channel), own),
        None => (own, null_mut()),
    };
    let event = cm::rdma_cm_event { id, listen_id, event: message.kind, status: 0, param };
    // SAFETY: the caller's promise.
    unsafe { into.write(new(Event { event, private_data }).cast()) };
    0
}

unsafe extern "C" fn ack_cm_event(event: *mut cm::rdma_cm_event) -> c_int {
    // SAFETY: it came from `get_cm_event`, and is acknowledged once.
    drop(unsafe { Box::from_raw(event.cast::<Event>()) });
    0
}
