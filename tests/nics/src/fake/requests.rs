//! Data path checks that decide which requests a queue pair accepts.

use super::state::{Garbling, Queued, State};
use crate::profiles::Inline;
use quorate_ffi::declarations as sys;
use quorate_ffi::provider::{Receive, Request};
use rustix::io::Errno;

/// Checks a receive request and appends it to the receive queue.
pub(super) fn post_receive(state: &mut State, number: u32, receive: Receive) -> Result<(), Errno> {
    let pair = state.pairs.get_mut(&number).ok_or(Errno::INVAL)?;
    if pair.receives.len() == pair.receives_max {
        return Err(Errno::NOMEM);
    }
    let refuses = pair.state == sys::ibv_qp_state::IBV_QPS_ERR && state.profile.refuses_after_error;
    if pair.state == sys::ibv_qp_state::IBV_QPS_RESET || refuses {
        return Err(Errno::INVAL);
    }

    pair.receives.push_back(receive);
    if pair.state == sys::ibv_qp_state::IBV_QPS_ERR {
        state.fail(number);
    }
    Ok(())
}

/// Checks a send request and appends it to the send queue.
///
/// # Safety
/// The pieces of an inline request are readable.
pub(super) unsafe fn post_send(
    state: &mut State,
    number: u32,
    send: &Request<'_>,
) -> Result<(), Errno> {
    use sys::ibv_wr_opcode as o;

    let pair = state.pairs.get_mut(&number).ok_or(Errno::INVAL)?;
    let flushes =
        pair.state == sys::ibv_qp_state::IBV_QPS_ERR && !state.profile.refuses_after_error;
    let ready = pair.state == sys::ibv_qp_state::IBV_QPS_RTS || flushes;
    if !ready || !state.profile.accepts(send) || send.pieces.len() > pair.pieces_max {
        return Err(Errno::INVAL);
    }
    if pair.occupied == pair.sends_max {
        return Err(Errno::NOMEM);
    }

    let mut length: usize = send.pieces.iter().map(|piece| piece.length as usize).sum();
    if send.inline && length > pair.inline_bytes_max {
        return Err(Errno::INVAL);
    }

    // Reuse the buffers of a finished request, if there is one.
    let spare = state.spare.pop().map(|request| (request.bytes, request.pieces));
    let (mut bytes, mut pieces) = spare.unwrap_or_default();
    bytes.clear();
    pieces.clear();
    let inline = send.inline && state.profile.inline != Inline::Ignored;
    for piece in send.pieces {
        if !inline {
            pieces.push(*piece);
        } else if piece.length > 0 {
            let start = core::ptr::with_exposed_provenance::<u8>(piece.addr as usize);
            // SAFETY: the caller promises that inline data is readable.
            let data = unsafe { std::slice::from_raw_parts(start, piece.length as usize) };
            bytes.extend_from_slice(data);
        }
    }

    match state.faults.garbling {
        Some(Garbling::Gathered) if pieces.len() > 1 => {
            let first = pieces[0];
            pieces.fill(first);
            length = length.min(pieces.len() * first.length as usize);
        }
        Some(Garbling::Inline) if pair.occupied == 0 => bytes.reverse(),
        Some(Garbling::All) if send.opcode != o::IBV_WR_RDMA_READ && length > 1 => {
            bytes.reverse();
            if let Some(first) = pieces.first_mut().filter(|first| first.length > 1) {
                (first.addr, first.length, length) = (first.addr + 1, first.length - 1, length - 1);
            }
        }
        _ => {}
    }

    let Request { id, opcode, signaled, solicited, remote, key, immediate, .. } = *send;
    pair.occupied += 1;
    pair.sends.push_back(Queued {
        id,
        opcode,
        signaled,
        solicited,
        remote,
        key,
        immediate,
        inline,
        bytes,
        pieces,
        length,
        done: 0,
        attempts: 0,
    });
    let failed = pair.state == sys::ibv_qp_state::IBV_QPS_ERR;

    state.counts.inline += u64::from(send.inline);
    match send.opcode {
        o::IBV_WR_RDMA_READ => state.counts.reads += 1,
        o::IBV_WR_RDMA_WRITE_WITH_IMM => {
            state.counts.immediates += 1;
            state.counts.writes += 1;
        }
        o::IBV_WR_SEND => {}
        _ => state.counts.writes += 1,
    }

    // In the error state a request is flushed at once.
    if failed {
        state.fail(number);
    }
    Ok(())
}
