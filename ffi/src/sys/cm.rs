//! The types, constants and functions from librdmacm's `rdma/rdma_cma.h` that this crate uses.
//!
//! There are only a few, so they are written by hand. A test in `layout.rs` uses a C compiler to
//! check them against the header.
#![allow(non_camel_case_types, reason = "the names match the header")]
#![allow(missing_docs, missing_debug_implementations, reason = "rdma_cm(7) describes them")]
#![allow(dead_code, unreachable_pub, reason = "they are exported for providers only")]

use super::verbs::{ibv_context, ibv_qp_attr};
use core::ffi::{c_int, c_uint, c_void};

pub const RDMA_CM_EVENT_ADDR_RESOLVED: c_uint = 0;
pub const RDMA_CM_EVENT_ROUTE_RESOLVED: c_uint = 2;
pub const RDMA_CM_EVENT_CONNECT_REQUEST: c_uint = 4;
pub const RDMA_CM_EVENT_CONNECT_RESPONSE: c_uint = 5;
pub const RDMA_CM_EVENT_REJECTED: c_uint = 8;
pub const RDMA_CM_EVENT_ESTABLISHED: c_uint = 9;
pub const RDMA_CM_EVENT_DISCONNECTED: c_uint = 10;
pub const RDMA_CM_EVENT_DEVICE_REMOVAL: c_uint = 11;
pub const RDMA_CM_EVENT_ADDR_CHANGE: c_uint = 14;
pub const RDMA_PS_TCP: c_uint = 0x0106;
pub const RDMA_OPTION_ID: c_int = 0;
pub const RDMA_OPTION_ID_TOS: c_int = 0;
pub const RDMA_OPTION_ID_REUSEADDR: c_int = 1;

/// `struct sockaddr_storage`.
#[derive(Clone, Copy)]
#[repr(C, align(8))]
pub struct sockaddr_storage(pub [u8; 128]);

#[repr(C)]
pub struct rdma_event_channel {
    pub fd: c_int,
}

#[repr(C)]
pub struct rdma_addr {
    pub src_storage: sockaddr_storage,
    pub dst_storage: sockaddr_storage,
    /// Two GIDs and a partition key.
    pub addr: [u64; 5],
}

#[repr(C)]
pub struct rdma_route {
    pub addr: rdma_addr,
    pub path_rec: *mut c_void,
    pub num_paths: c_int,
}

/// Only the leading fields are declared, which is enough because the library allocates the
/// structure.
#[repr(C)]
pub struct rdma_cm_id {
    pub verbs: *mut ibv_context,
    pub channel: *mut rdma_event_channel,
    pub context: *mut c_void,
    pub qp: *mut c_void,
    pub route: rdma_route,
    pub ps: c_uint,
    pub port_num: u8,
}

#[derive(Clone, Copy)]
#[repr(C)]
pub struct rdma_conn_param {
    pub private_data: *const c_void,
    pub private_data_len: u8,
    pub responder_resources: u8,
    pub initiator_depth: u8,
    pub flow_control: u8,
    pub retry_count: u8,
    pub rnr_retry_count: u8,
    pub srq: u8,
    pub qp_num: u32,
}

/// Only the leading fields are declared, with the connection variant of `param`. That is enough
/// because the library allocates the structure.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct rdma_cm_event {
    pub id: *mut rdma_cm_id,
    pub listen_id: *mut rdma_cm_id,
    pub event: c_uint,
    pub status: c_int,
    pub param: rdma_conn_param,
}

/// Declares the table of functions.
macro_rules! functions {
    ($($name:ident($($type:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of librdmacm.
        #[derive(Clone, Copy)]
        pub struct Cm {
            $(pub $name: unsafe extern "C" fn($($type),*) $(-> $result)?,)*
        }

        impl Cm {
            /// The name, the parameters and the result of each function, as written here.
            #[cfg(test)]
            pub(super) const SIGNATURES: &[(&str, &[&str], &str)] = &[
                $((stringify!($name), &[$(stringify!($type)),*], stringify!($($result)?)),)*
            ];

            /// Loads the library and looks up all functions. It is never unloaded, because it keeps
            /// devices open and has no function to close them.
            ///
            /// # Safety
            /// The file must be librdmacm.
            pub(crate) unsafe fn load(file: &str) -> Result<Self, libloading::Error> {
                // SAFETY: the caller is responsible for the library and its initialisation code.
                let library = unsafe { libloading::Library::new(file) }?;
                let library = core::mem::ManuallyDrop::new(library);
                Ok(Self {
                    // SAFETY: the symbol has the type that the header declares.
                    $($name: *unsafe { library.get(stringify!($name).as_bytes()) }?,)*
                })
            }
        }
    };
}

functions! {
    rdma_create_event_channel() -> *mut rdma_event_channel;
    rdma_destroy_event_channel(*mut rdma_event_channel);
    rdma_create_id(*mut rdma_event_channel, *mut *mut rdma_cm_id, *mut c_void, c_uint) -> c_int;
    rdma_destroy_id(*mut rdma_cm_id) -> c_int;
    rdma_migrate_id(*mut rdma_cm_id, *mut rdma_event_channel) -> c_int;
    rdma_set_option(*mut rdma_cm_id, c_int, c_int, *mut c_void, usize) -> c_int;
    rdma_bind_addr(*mut rdma_cm_id, *mut sockaddr_storage) -> c_int;
    rdma_listen(*mut rdma_cm_id, c_int) -> c_int;
    rdma_resolve_addr(*mut rdma_cm_id, *mut sockaddr_storage, *mut sockaddr_storage, c_int)
        -> c_int;
    rdma_resolve_route(*mut rdma_cm_id, c_int) -> c_int;
    rdma_init_qp_attr(*mut rdma_cm_id, *mut ibv_qp_attr, *mut c_int) -> c_int;
    rdma_connect(*mut rdma_cm_id, *mut rdma_conn_param) -> c_int;
    rdma_accept(*mut rdma_cm_id, *mut rdma_conn_param) -> c_int;
    rdma_establish(*mut rdma_cm_id) -> c_int;
    rdma_disconnect(*mut rdma_cm_id) -> c_int;
    rdma_get_cm_event(*mut rdma_event_channel, *mut *mut rdma_cm_event) -> c_int;
    rdma_ack_cm_event(*mut rdma_cm_event) -> c_int;
}

impl From<std::net::SocketAddr> for sockaddr_storage {
    fn from(address: std::net::SocketAddr) -> Self {
        // The layouts of ip(7) and ipv6(7).
        let mut bytes = [0; 128];
        bytes[2..4].copy_from_slice(&address.port().to_be_bytes());
        match address {
            std::net::SocketAddr::V4(v4) => {
                bytes[..2].copy_from_slice(&AF_INET.to_ne_bytes());
                bytes[4..8].copy_from_slice(&v4.ip().octets());
            }
            std::net::SocketAddr::V6(v6) => {
                bytes[..2].copy_from_slice(&AF_INET6.to_ne_bytes());
                bytes[8..24].copy_from_slice(&v6.ip().octets());
                bytes[24..28].copy_from_slice(&v6.scope_id().to_ne_bytes());
            }
        }
        Self(bytes)
    }
}

impl sockaddr_storage {
    /// Returns the address. Any family other than IPv6 is read as IPv4, so all zeros yields
    /// `0.0.0.0:0`.
    #[must_use]
    pub fn address(&self) -> std::net::SocketAddr {
        let port = u16::from_be_bytes(self.field(2));
        if u16::from_ne_bytes(self.field(0)) != AF_INET6 {
            return (self.field::<4>(4), port).into();
        }
        let scope = u32::from_ne_bytes(self.field(24));
        std::net::SocketAddrV6::new(self.field::<16>(8).into(), port, 0, scope).into()
    }

    fn field<const BYTES: usize>(&self, offset: usize) -> [u8; BYTES] {
        core::array::from_fn(|index| self.0[offset + index])
    }
}

pub(super) const AF_INET: u16 = 2;
pub(super) const AF_INET6: u16 = 10;
