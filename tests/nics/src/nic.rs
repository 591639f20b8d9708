//! This process's simulated NIC, which adds limits and faults on top of `quorate_ffi::shm`.

use crate::control::{self, Controls, Nic};
use crate::order::{self, LateParts};
use crate::profiles::{Inline, LinkLayer, Profile};
use crate::wire::{self, Wire};
use parking_lot::{Mutex, MutexGuard};
use quorate_ffi::cm_declarations as cm;
use quorate_ffi::declarations as sys;
use quorate_ffi::provider;
use quorate_ffi::shm::SharedMemoryDevice;
use quorate_ffi::verbs::GidKind;
use std::collections::BTreeMap;
use std::ffi::{CString, c_int, c_void};
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

/// How often we check for NIC events.
const TICK: Duration = Duration::from_millis(2);

pub(crate) struct Process {
    pub(crate) verbs: sys::Verbs,
    pub(crate) cm: cm::Cm,
    pub(crate) profile: Profile,
    /// Names of the NIC's two devices.
    pub(crate) names: [CString; 2],
    pub(crate) host: usize,
    pub(crate) controls: &'static Controls,
    pub(crate) wire: Wire,
    pub(crate) nic: &'static Nic,
    gid: [u8; 16],
    contexts: Mutex<BTreeMap<usize, Context>>,
    pub(crate) late_parts: LateParts,
}

/// The state of an open device.
struct Context {
    /// How often the NIC had been removed when this context was opened. One more removal makes the
    /// context unusable.
    removals: u32,
    /// Which events have already been reported.
    told_fatal: bool,
    ports_down: u32,
    post_send: PostSend,
    poll_cq: PollCq,
    arm: unsafe extern "C" fn(*mut sys::ibv_cq, c_int) -> c_int,
    /// Statuses of requests that must fail, by queue pair.
    failures: BTreeMap<u32, u32>,
}

pub(crate) type PostSend = unsafe extern "C" fn(
    *mut sys::ibv_qp,
    *mut sys::ibv_send_wr,
    *mut *mut sys::ibv_send_wr,
) -> c_int;
type PollCq = unsafe extern "C" fn(*mut sys::ibv_cq, c_int, *mut sys::ibv_wc) -> c_int;

pub(crate) static PROCESS: LazyLock<Process> = LazyLock::new(|| {
    let variable = |name| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let directory = PathBuf::from(variable(control::DIRECTORY));
    let name = variable(control::PROFILE);
    let profile = Profile::named(&name).expect("a known profile");
    let host: usize = variable(control::HOST).parse().expect("a number");
    let address: IpAddr = variable(control::ADDRESS).parse().expect("an IP address");

    quorate_ffi::shm::library(&directory.join("shm")).expect("shared memory");
    let controls = Controls::open(&directory).expect("the controls of the test");
    let names = [profile.device.to_owned(), profile.device.replace('0', "1")];
    Process {
        verbs: provider::functions::<SharedMemoryDevice>(),
        cm: provider::manager::<SharedMemoryDevice>(),
        profile,
        names: names.map(|name| CString::new(name).expect("no zero byte")),
        host,
        controls,
        wire: Wire::default(),
        nic: controls.nic(host),
        gid: gid(&profile, host, address),
        contexts: Mutex::new(BTreeMap::new()),
        late_parts: LateParts::default(),
    }
});

/// Returns the GID, which is the IP address on RoCE and a link-local address otherwise.
fn gid(profile: &Profile, host: usize, address: IpAddr) -> [u8; 16] {
    match (profile.gid, address) {
        (GidKind::RoceV2, IpAddr::V4(v4)) => v4.to_ipv6_mapped().octets(),
        (GidKind::RoceV2, IpAddr::V6(v6)) => v6.octets(),
        _ => [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, host as u8],
    }
}

impl Process {
    fn contexts(&self) -> MutexGuard<'_, BTreeMap<usize, Context>> {
        self.contexts.lock()
    }

    /// Whether the NIC has been removed since this context was opened. If so, this destroys the
    /// context's queue pairs and regions before it returns, just as a kernel does before it tells
    /// the process. Otherwise, the caller could free memory that is still registered with the
    /// underlying device.
    pub(crate) fn is_gone(&self, context: *mut sys::ibv_context) -> bool {
        let contexts = self.contexts();
        let Some(opened) = contexts.get(&context.addr()) else { return true };
        let is_gone = opened.removals != self.nic.removals();
        if is_gone {
            // SAFETY: the device is open as long as it is among `contexts`, which are locked.
            unsafe { provider::opened::<SharedMemoryDevice>(context) }.disassociate();
        }
        is_gone
    }

    /// Starts watching an open device for faults, and replaces its data path functions with ours.
    pub(crate) fn watch(&'static self, context: *mut sys::ibv_context) {
        // SAFETY: the device was just opened, and the caller does not have the context yet.
        let fields = unsafe { &mut *context };
        let opened = Context {
            removals: self.nic.removals(),
            told_fatal: false,
            ports_down: 0,
            post_send: fields.ops.post_send.expect("shared memory has it"),
            poll_cq: fields.ops.poll_cq.expect("shared memory has it"),
            arm: fields.ops.req_notify_cq.expect("shared memory has it"),
            failures: BTreeMap::new(),
        };
        fields.ops.post_send = Some(wire::post_send);
        fields.ops.poll_cq = Some(poll_cq);
        fields.ops.req_notify_cq = Some(req_notify_cq);

        let address = context.addr();
        let descriptor = fields.async_fd;
        self.contexts().insert(address, opened);
        let context = context.expose_provenance();
        let watch = move || {
            while self.has_context(address) {
                // Peers must lose their access even if this process makes no verbs calls.
                self.is_gone(core::ptr::with_exposed_provenance_mut(context));
                if self.next_event(address, false).is_some() {
                    self.signal(address, descriptor);
                }
                self.late_parts.land_due();
                std::thread::sleep(TICK);
            }
        };
        std::thread::Builder::new().name("nic".into()).spawn(watch).expect("a thread");
    }

    /// Makes the file descriptor for asynchronous events readable.
    fn signal(&self, address: usize, descriptor: i32) {
        let contexts = self.contexts();
        if contexts.contains_key(&address) {
            // SAFETY: `borrow_raw` requires an open descriptor. The device is closed only after it
            // was removed from `contexts`, which are locked.
            let events = unsafe { BorrowedFd::borrow_raw(descriptor) };
            let _ = rustix::io::write(events, &1u64.to_ne_bytes());
        }
    }

    fn has_context(&self, address: usize) -> bool {
        self.contexts().contains_key(&address)
    }

    pub(crate) fn forget(&self, context: *mut sys::ibv_context) {
        self.contexts().remove(&context.addr());
    }

    /// Returns a device's next event. Once an event has been taken, it is not reported again.
    pub(crate) fn next_event(
        &self,
        address: usize,
        take: bool,
    ) -> Option<(sys::ibv_event_type, i32)> {
        use sys::ibv_event_type as t;
        let mut contexts = self.contexts();
        let context = contexts.get_mut(&address)?;
        if context.removals != self.nic.removals() {
            let new = !context.told_fatal;
            context.told_fatal |= take;
            return new.then_some((t::IBV_EVENT_DEVICE_FATAL, 0));
        }

        let down = self.nic.ports_down();
        let changed = down ^ context.ports_down;
        let port = (1..=self.nic.ports()).find(|port| changed & 1 << port != 0)?;
        let bit = 1 << port;
        if take {
            context.ports_down ^= bit;
        }
        let kind = if down & bit == 0 { t::IBV_EVENT_PORT_ACTIVE } else { t::IBV_EVENT_PORT_ERR };
        Some((kind, port.into()))
    }

    pub(crate) fn port_attributes(&self, port: u8) -> sys::ibv_port_attr {
        let down = self.nic.ports_down() & 1 << port != 0;
        let ethernet = self.profile.link == LinkLayer::Ethernet;
        // The enum value is 1 for 256 bytes, and goes up by one with each doubling.
        let mtu = sys::ibv_mtu(self.profile.mtu.ilog2() - 7);
        sys::ibv_port_attr {
            state: match down {
                true => sys::ibv_port_state::IBV_PORT_DOWN,
                false => sys::ibv_port_state::IBV_PORT_ACTIVE,
            },
            max_mtu: sys::ibv_mtu::IBV_MTU_4096,
            active_mtu: mtu,
            gid_tbl_len: 1,
            max_msg_sz: self.profile.message_bytes_max,
            link_layer: if ethernet { 2 } else { 1 },
            lid: if ethernet { 0 } else { 7 },
            ..sys::ibv_port_attr::default()
        }
    }

    /// Returns a port's GID. A second port gets a different address from the one that the test
    /// specified.
    pub(crate) fn gid_entry(&self, port: u8) -> sys::ibv_gid_entry {
        let kind = match self.profile.gid {
            GidKind::RoceV2 => sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V2,
            GidKind::RoceV1 => sys::ibv_gid_type::IBV_GID_TYPE_ROCE_V1,
            GidKind::InfiniBand | GidKind::Other(_) => sys::ibv_gid_type::IBV_GID_TYPE_IB,
        };
        let mut raw = self.gid;
        raw[14] ^= port - 1;
        let gid = sys::ibv_gid { raw };
        sys::ibv_gid_entry {
            gid,
            gid_index: 0,
            port_num: port.into(),
            gid_type: kind.0,
            ndev_ifindex: 0,
        }
    }

    /// Moves a queue pair to the error state, which fails all its requests. Our `poll_cq` reports
    /// `status` for the first of them.
    ///
    /// # Safety
    /// The pair is not destroyed yet.
    pub(crate) unsafe fn fail_pair(&self, pair: *mut sys::ibv_qp, status: u32) {
        // SAFETY: the caller's promise.
        let &sys::ibv_qp { context, qp_num: number, .. } = unsafe { &*pair };
        if let Some(entry) = self.contexts().get_mut(&context.addr()) {
            entry.failures.insert(number, status);
        }

        let mut error = sys::ibv_qp_attr {
            qp_state: sys::ibv_qp_state::IBV_QPS_ERR,
            ..sys::ibv_qp_attr::default()
        };
        let mask = sys::ibv_qp_attr_mask::IBV_QP_STATE.0 as c_int;
        // SAFETY: the caller's promise.
        unsafe { (self.verbs.ibv_modify_qp)(pair, &raw mut error, mask) };
    }
}

/// Executes requests that have arrived at the peer.
///
/// # Safety
/// As for `ibv_post_send`.
pub(crate) unsafe fn execute(
    pair: *mut sys::ibv_qp,
    request: *mut sys::ibv_send_wr,
    bad: *mut *mut sys::ibv_send_wr,
) -> c_int {
    let process = &*PROCESS;
    // SAFETY: the caller passes a queue pair that is not destroyed yet.
    let context = unsafe { (*pair).context };
    if process.is_gone(context) {
        // A removed device completes nothing.
        return 0;
    }
    process.nic.count_request();

    let Some(post) = process.contexts().get(&context.addr()).map(|entry| entry.post_send) else {
        return libc::EIO;
    };
    if let Some(status) = process.nic.next_failure() {
        // SAFETY: as above.
        unsafe { process.fail_pair(pair, status) };
    }

    if process.profile.inline == Inline::Ignored {
        let mut at = request;
        while !at.is_null() {
            // SAFETY: the caller passes a list of requests that ends with a null pointer.
            let request = unsafe { &mut *at };
            request.send_flags &= !sys::ibv_send_flags::IBV_SEND_INLINE.0;
            at = request.next;
        }
    }
    if let Some(ahead) = process.nic.reorder_by() {
        // SAFETY: the caller has the same obligations.
        return unsafe { order::post_reordered(post, pair, request, bad, ahead) };
    }
    if let Some(late) = process.nic.late_by() {
        // SAFETY: as above.
        return unsafe { process.late_parts.post(post, pair, request, bad, late) };
    }
    process.late_parts.land_all(pair);
    // SAFETY: as above.
    unsafe { post(pair, request, bad) }
}

unsafe extern "C" fn req_notify_cq(queue: *mut sys::ibv_cq, solicited_only: c_int) -> c_int {
    if !PROCESS.profile.can_arm(solicited_only != 0) {
        return -libc::EOPNOTSUPP;
    }
    // SAFETY: the caller passes a queue that is not destroyed yet.
    let context = unsafe { (*queue).context };
    let arm = PROCESS.contexts().get(&context.addr()).map(|entry| entry.arm);
    // SAFETY: the caller has the same obligations.
    arm.map_or(libc::EIO, |arm| unsafe { arm(queue, solicited_only) })
}

unsafe extern "C" fn poll_cq(
    queue: *mut sys::ibv_cq,
    capacity: c_int,
    into: *mut sys::ibv_wc,
) -> c_int {
    let process = &*PROCESS;
    // SAFETY: the caller passes a queue that is not destroyed yet.
    let context = unsafe { (*queue).context };
    if process.is_gone(context) {
        return 0;
    }
    let mut contexts = process.contexts();
    let Some(entry) = contexts.get_mut(&context.addr()) else { return 0 };
    // SAFETY: the caller has the same obligations.
    let count = unsafe { (entry.poll_cq)(queue, capacity, into) };
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the function has written this number of completions.
        let completion = unsafe { &mut *into.wrapping_add(index) };
        if completion.status == sys::ibv_wc_status::IBV_WC_WR_FLUSH_ERR
            && let Some(status) = entry.failures.remove(&completion.qp_num)
        {
            completion.status = sys::ibv_wc_status(status);
        }
    }
    count
}

/// Sets the error number, and returns a null pointer.
pub(crate) fn fail_with<T>(code: c_int) -> *mut T {
    // SAFETY: it always returns a valid pointer to this thread's error number.
    let place = unsafe { libc::__errno_location() };
    // SAFETY: as above.
    unsafe { place.write(code) };
    core::ptr::null_mut::<c_void>().cast()
}
