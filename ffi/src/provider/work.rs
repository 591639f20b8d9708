//! Safe Rust views of work requests and completions.

use crate::sys::verbs as sys;
use std::marker::PhantomData;

/// A send request: a write, a write with immediate, a read, or a send.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    /// An ID that is returned in the request's completion.
    pub id: u64,
    /// The kind of the request.
    pub opcode: sys::ibv_wr_opcode,
    /// Whether success generates a completion. A failure always does.
    pub signaled: bool,
    /// Whether the request wakes a peer that is waiting only for solicited completions.
    pub solicited: bool,
    /// Whether the pieces are read during the call, in which case they need not be registered.
    pub inline: bool,
    /// The address in the peer's memory.
    pub remote: u64,
    /// The peer's key for that address.
    pub key: u32,
    /// Meaningful for a write with immediate only.
    pub immediate: u32,
    /// The local memory.
    pub pieces: &'r [sys::ibv_sge],
    /// Whether `sg_list` is not null, even if it has no entries.
    pub has_list: bool,
}

impl Request<'_> {
    /// Whether the bytes travel to the peer.
    #[must_use]
    pub fn is_write(&self) -> bool {
        self.opcode != sys::ibv_wr_opcode::IBV_WR_RDMA_READ
    }

    /// Whether the bytes go into one of the peer's receives instead of to an address.
    #[must_use]
    pub fn is_send(&self) -> bool {
        self.opcode == sys::ibv_wr_opcode::IBV_WR_SEND
    }
}

/// A receive request.
#[derive(Clone, Copy, Debug)]
pub struct Receive {
    /// An ID that is returned in the request's completion.
    pub id: u64,
    /// The buffer for the message. Its length is 0 if there is none.
    pub piece: sys::ibv_sge,
}

/// An iterator over the requests in one `ibv_post_send` call.
#[derive(Debug)]
pub struct Requests<'r> {
    next: *mut sys::ibv_send_wr,
    /// The request that was returned most recently.
    pub(super) current: *mut sys::ibv_send_wr,
    list: PhantomData<&'r sys::ibv_send_wr>,
}

impl Requests<'_> {
    /// Reads the argument of `ibv_post_send`.
    ///
    /// # Safety
    /// `first` begins a list that ends with a null pointer. Its requests and their arrays of pieces
    /// stay valid and unchanged for the lifetime of the result.
    pub unsafe fn new(first: *mut sys::ibv_send_wr) -> Self {
        Self { next: first, current: first, list: PhantomData }
    }
}

impl<'r> Iterator for Requests<'r> {
    type Item = Request<'r>;

    fn next(&mut self) -> Option<Request<'r>> {
        // SAFETY: by the contract of `new`, it is null or a valid request.
        let send = unsafe { self.next.as_ref() }?;
        self.current = std::mem::replace(&mut self.next, send.next);

        // SAFETY: every view of the union consists of numbers and pointers, and is initialized.
        let target = unsafe { send.wr.rdma };
        // SAFETY: both views of the union are four initialized bytes.
        let immediate = u32::from_be(unsafe { send.__bindgen_anon_1.imm_data });
        let pieces = match usize::try_from(send.num_sge) {
            Ok(0) | Err(_) => &[],
            // SAFETY: by the contract of `new`, the request points to this number of pieces.
            Ok(count) => unsafe { std::slice::from_raw_parts(send.sg_list, count) },
        };
        Some(Request {
            id: send.wr_id,
            opcode: send.opcode,
            signaled: send.send_flags & sys::ibv_send_flags::IBV_SEND_SIGNALED.0 != 0,
            solicited: send.send_flags & sys::ibv_send_flags::IBV_SEND_SOLICITED.0 != 0,
            inline: send.send_flags & sys::ibv_send_flags::IBV_SEND_INLINE.0 != 0,
            remote: target.remote_addr,
            key: target.rkey,
            immediate,
            pieces,
            has_list: !send.sg_list.is_null(),
        })
    }
}

/// A completion.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The request's ID.
    pub id: u64,
    /// Success, or the error.
    pub status: sys::ibv_wc_status,
    /// The kind of its request.
    pub opcode: sys::ibv_wc_opcode,
    /// Number of the queue pair.
    pub pair: u32,
    /// The immediate data, if a write with immediate consumed this receive.
    pub immediate: Option<u32>,
    /// Length of the message that a receive has stored, in bytes.
    pub length: u32,
}

impl Entry {
    /// A completion without immediate data or a message.
    #[must_use]
    pub const fn new(
        id: u64,
        status: sys::ibv_wc_status,
        opcode: sys::ibv_wc_opcode,
        pair: u32,
    ) -> Self {
        Self { id, status, opcode, pair, immediate: None, length: 0 }
    }

    /// Converts this to the form that `ibv_poll_cq` returns.
    pub(super) fn completion(&self) -> sys::ibv_wc {
        let zeroed = core::mem::MaybeUninit::<sys::ibv_wc>::zeroed();
        // SAFETY: every field is a number, for which zeros are valid.
        let mut completion = unsafe { zeroed.assume_init() };
        completion.wr_id = self.id;
        completion.status = self.status;
        completion.opcode = self.opcode;
        completion.qp_num = self.pair;
        completion.byte_len = self.length;
        if let Some(immediate) = self.immediate {
            completion.wc_flags = sys::ibv_wc_flags::IBV_WC_WITH_IMM.0;
            completion.__bindgen_anon_1.imm_data = immediate.to_be();
        }
        completion
    }
}
