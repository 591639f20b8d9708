//! The limits and quirks of real RDMA NICs, for use by simulated devices.
//!
//! Each profile cites the sources for its numbers. Where a limit is reported by the firmware, or we
//! had no source, the comment says so, and the number is only a plausible guess. The README has the
//! source for each behavior.

use quorate_ffi::declarations as sys;
use quorate_ffi::provider::Request;
use quorate_ffi::verbs::GidKind;
use rustix::io::Errno;

/// A NIC with its driver, as libibverbs presents it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Profile {
    /// Unique name of the profile.
    pub name: &'static str,
    /// Name of the first device, as the driver gives it.
    pub device: &'static str,
    /// Link layer of the port.
    pub link: LinkLayer,
    /// Type of the GIDs. With iWARP the kernel reports [`GidKind::InfiniBand`], and the GID is a
    /// hardware address, which cannot be used to connect.
    pub gid: GidKind,
    /// Maximum number of pieces (scatter/gather entries) in a send request.
    pub pieces_max: u32,
    /// Maximum inline data in a send request, in bytes. Asking for more fails with `EINVAL`.
    pub inline_bytes_max: u32,
    /// Maximum number of outstanding requests in each queue of a queue pair.
    pub requests_max: u32,
    /// Maximum depth of a completion queue.
    pub completions_max: u32,
    /// Maximum number of outstanding reads of a queue pair.
    pub reads_max: u8,
    /// Whether reliable connections (RC) are supported. If not, `ibv_create_qp` fails with
    /// `EOPNOTSUPP`.
    pub reliable_connections: bool,
    /// Whether the transport type is `IBV_TRANSPORT_IWARP`.
    pub is_iwarp: bool,
    /// Whether write with immediate is supported. If not, posting one fails with `EINVAL`.
    pub has_immediate: bool,
    /// Path MTU in bytes.
    pub mtu: u32,
    /// How the driver treats inline data.
    pub inline: Inline,
    /// Whether `ibv_req_notify_cq` works at all.
    pub notifications: bool,
    /// Whether `ibv_req_notify_cq` can arm for solicited completions only. If not, it returns
    /// `-EOPNOTSUPP`.
    pub solicited_notifications: bool,
    /// The port's `max_msg_sz`.
    pub message_bytes_max: u32,
    /// Whether a write without pieces sends the first entry of a non-null `sg_list` anyway.
    pub reads_empty_list: bool,
    /// Whether a failed queue pair refuses requests, instead of flushing them.
    pub refuses_after_error: bool,
    /// Whether a rejected remote access raises `QP_ACCESS_ERR`, instead of `QP_FATAL`.
    pub reports_access_errors: bool,
    /// Whether `ibv_create_qp` sets errno when a limit is exceeded.
    pub sets_errno: bool,
    /// Messages of up to this many bytes arrive inside their completion. The poll copies them to
    /// the receive's address, even if that memory is no longer registered.
    pub completion_bytes_max: usize,
}

/// How a driver treats inline data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Inline {
    /// A queue pair gets the size that it requested.
    AsRequested,
    /// A queue pair gets whatever fits into its work requests, which grow in steps of 64 bytes.
    RoundedUp,
    /// A queue pair that requests any inline data gets the maximum.
    Maximum,
    /// The size is granted, but the flag is ignored. The pieces are sent by reference with the
    /// local key 0, so the request fails with a local protection error.
    Ignored,
    /// The size is granted, but posting fails. No known driver does this.
    Refused,
}

impl Profile {
    /// One of [`PROFILES`], or [`Profile::random`] for a name like `random-7`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name.strip_prefix("random-") {
            Some(seed) => seed.parse().ok().map(Self::random),
            None => PROFILES.iter().copied().find(|profile| profile.name == name),
        }
    }

    /// Returns a RoCE NIC that lacks a random subset of features. It stands in for the drivers
    /// whose source we haven't read.
    #[must_use]
    pub fn random(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        Self {
            name: "random",
            device: "random0",
            pieces_max: [1, 2, 3, 6, 30][random.usize(..5)],
            inline_bytes_max: [0, 16, 32, 60, 96, 101, 512][random.usize(..7)],
            inline: [Inline::AsRequested, Inline::Maximum, Inline::Ignored, Inline::Refused]
                [random.usize(..4)],
            requests_max: 128 << random.u32(..4),
            mtu: 256 << random.u32(..5),
            message_bytes_max: [0, 1 << 20, 1 << 30][random.usize(..3)],
            solicited_notifications: random.bool(),
            reads_empty_list: random.bool(),
            refuses_after_error: random.bool(),
            reports_access_errors: random.bool(),
            sets_errno: random.bool(),
            // The transport cannot work without the following, so they are rarely missing.
            reliable_connections: random.u8(..10) > 0,
            notifications: random.u8(..10) > 0,
            has_immediate: random.u8(..10) > 0,
            reads_max: random.u8(..10),
            ..RXE
        }
    }

    /// Checks the sizes of a new queue pair, and returns the inline size that it gets.
    pub(crate) fn check_pair(&self, sizes: &sys::ibv_qp_cap) -> Result<u32, Errno> {
        if !self.reliable_connections {
            return Err(Errno::OPNOTSUPP);
        }
        let (requested, pieces) = (sizes.max_inline_data, sizes.max_send_sge);
        if requested > self.inline_bytes_max
            || pieces > self.pieces_max
            || sizes.max_send_wr.max(sizes.max_recv_wr) > self.requests_max
        {
            return Err(Errno::INVAL);
        }
        Ok(match self.inline {
            // `mlx5_calc_send_wqe`: 192 bytes of overhead, and a header of 4 before inline data.
            Inline::RoundedUp => {
                (192 + (16 * pieces).max(requested + 4)).next_multiple_of(64) - 196
            }
            Inline::Maximum if requested > 0 => self.inline_bytes_max,
            _ => requested,
        })
    }

    /// Whether `ibv_post_send` accepts this kind of request.
    pub(crate) fn accepts(&self, request: &Request<'_>) -> bool {
        use sys::ibv_wr_opcode as op;
        // The real driver would corrupt the peer's memory here. We refuse the request instead, so
        // that tests notice.
        let sends_garbage = self.reads_empty_list && request.pieces.is_empty() && request.has_list;
        let is_refused =
            if request.inline { self.inline == Inline::Refused } else { sends_garbage };
        !is_refused
            && match request.opcode {
                op::IBV_WR_RDMA_WRITE | op::IBV_WR_SEND => true,
                op::IBV_WR_RDMA_WRITE_WITH_IMM => self.has_immediate,
                op::IBV_WR_RDMA_READ => self.reads_max > 0,
                _ => false,
            }
    }

    /// Whether `ibv_req_notify_cq` succeeds.
    pub(crate) fn can_arm(&self, is_solicited_only: bool) -> bool {
        self.notifications && (self.solicited_notifications || !is_solicited_only)
    }
}

/// Link layer of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkLayer {
    /// InfiniBand.
    InfiniBand,
    /// Ethernet, with RoCE, iWARP or a vendor-specific protocol.
    Ethernet,
}

/// All profiles.
pub const PROFILES: &[Profile] =
    &[MLX5_INFINIBAND, MLX5_ROCE, IRDMA, BNXT_RE, QEDR, MANA, EFA, SIW, ERDMA, RXE];

/// NVIDIA ConnectX-4 and later on InfiniBand.
///
/// Limits: the firmware reports them. `ibv_devinfo -v` of ConnectX-5 and Connect-IB shows 30
/// pieces, 32768 requests, 4194303 completions and 16 reads (ofiwg/libfabric#9940). Inline data:
/// rdma-core `providers/mlx5/verbs.c`, `mlx5_calc_sq_size`: a request of 1024 bytes less
/// `sq_overhead` (192) and a header of 4.
pub const MLX5_INFINIBAND: Profile = Profile {
    name: "mlx5-infiniband",
    device: "mlx5_0",
    link: LinkLayer::InfiniBand,
    gid: GidKind::InfiniBand,
    pieces_max: 30,
    inline_bytes_max: 828,
    requests_max: 32_768,
    completions_max: 4_194_303,
    reads_max: 16,
    mtu: 4096,
    // `MLX5_QP_FLAG_SCATTER_CQE`, the default in `providers/mlx5/verbs.c`.
    completion_bytes_max: 32,
    inline: Inline::RoundedUp,
    message_bytes_max: 1 << 30,
    ..RXE
};

/// NVIDIA ConnectX-4 and later on Ethernet, at the interface MTU of 1500.
///
/// Limits: as [`MLX5_INFINIBAND`].
pub const MLX5_ROCE: Profile = Profile {
    name: "mlx5-roce",
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    mtu: 1024,
    ..MLX5_INFINIBAND
};

/// Intel E810 with RoCE v2.
///
/// Pieces and inline data: kernel `drivers/infiniband/hw/irdma/user.h`,
/// `IRDMA_MAX_WQ_FRAGMENT_COUNT` and `IRDMA_MAX_INLINE_DATA_SIZE`. Intel's own driver reported 6
/// pieces. Requests: `IRDMA_MAX_QP_WRS` in `defs.h`. The other limits: `ibv_devinfo -v` of an E810
/// (deepseek-ai/3FS#192).
pub const IRDMA: Profile = Profile {
    name: "irdma",
    device: "irdma0",
    pieces_max: 13,
    inline_bytes_max: 101,
    requests_max: 4063,
    completions_max: 1_048_574,
    reads_max: 8,
    mtu: 1024,
    reads_empty_list: true,
    message_bytes_max: (1 << 31) - 1,
    ..RXE
};

/// Broadcom NetXtreme-E with requests of a fixed size.
///
/// Pieces: kernel `drivers/infiniband/hw/bnxt_re/qplib_sp.c`, `bnxt_qplib_get_dev_attr`: 6, or
/// `BNXT_VAR_MAX_SGE` (13) with requests of variable size. Inline data: `qplib_fp.h`, comment at
/// `inline_len`. Reads: `BNXT_QPLIB_MAX_OUT_RD_ATOM`. Requests and completions: the firmware
/// reports them; these are from memory.
pub const BNXT_RE: Profile = Profile {
    name: "bnxt_re",
    device: "bnxt_re0",
    pieces_max: 6,
    inline_bytes_max: 96,
    requests_max: 65_407,
    completions_max: 1_048_575,
    reads_max: 126,
    mtu: 1024,
    inline: Inline::Maximum,
    sets_errno: false,
    message_bytes_max: 1 << 30,
    ..RXE
};

/// Marvell FastLinQ with RoCE v2.
///
/// Pieces and inline data: kernel `drivers/net/ethernet/qlogic/qed/qed_rdma.c`,
/// `qed_rdma_init_devinfo`: `RDMA_MAX_SGE_PER_SQ_WQE` and `ROCE_REQ_MAX_INLINE_DATA_SIZE`. The
/// other limits are from memory.
pub const QEDR: Profile = Profile {
    name: "qedr",
    device: "qedr0",
    pieces_max: 4,
    inline_bytes_max: 256,
    requests_max: 32_767,
    completions_max: 8_388_352,
    reads_max: 64,
    mtu: 1024,
    ..RXE
};

/// Microsoft Azure Network Adapter.
///
/// Behavior: rdma-core `providers/mana/wr.c`, `mana_ib_post_send_request` does not read
/// `IBV_SEND_INLINE`, and `gdma_write_sge` copies the local key of each piece. The inline demand is
/// not checked (`providers/mana/qp.c`). Limits: the firmware reports them (kernel
/// `drivers/infiniband/hw/mana/main.c`, `mana_ib_gd_query_adapter_caps`); these are invented.
pub const MANA: Profile = Profile {
    name: "mana",
    device: "mana_0",
    pieces_max: 30,
    inline_bytes_max: 900,
    requests_max: 4096,
    completions_max: 4096,
    reads_max: 16,
    mtu: 1024,
    inline: Inline::Ignored,
    solicited_notifications: false,
    refuses_after_error: true,
    reports_access_errors: false,
    message_bytes_max: 16 << 20,
    ..RXE
};

/// Amazon Elastic Fabric Adapter, which has datagrams only.
///
/// Reliable connections: kernel `drivers/infiniband/hw/efa/efa_verbs.c`, `efa_qp_validate_attr`.
/// Inline data and requests: ofiwg/libfabric#11944 and #11337. The other limits are from memory.
pub const EFA: Profile = Profile {
    name: "efa",
    device: "efa_0",
    gid: GidKind::InfiniBand,
    pieces_max: 2,
    inline_bytes_max: 32,
    requests_max: 4096,
    completions_max: 32_768,
    reads_max: 0,
    reliable_connections: false,
    mtu: 4096,
    solicited_notifications: false,
    ..RXE
};

/// Soft-iWARP of the kernel.
///
/// Limits: kernel `drivers/infiniband/sw/siw/siw.h` and `include/uapi/rdma/siw-abi.h`
/// (`SIW_MAX_SGE`, `SIW_MAX_INLINE`, `SIW_MAX_QP_WR`, `SIW_MAX_CQE`, `SIW_MAX_ORD_QP`).
pub const SIW: Profile = Profile {
    name: "siw",
    device: "siw0",
    gid: GidKind::InfiniBand,
    pieces_max: 6,
    inline_bytes_max: 80,
    requests_max: 32_768,
    completions_max: 3_276_800,
    reads_max: 128,
    is_iwarp: true,
    has_immediate: false,
    mtu: 1024,
    ..RXE
};

/// Alibaba eRDMA with iWARP.
///
/// Behavior: rdma-core `providers/erdma/erdma_verbs.c` implements `IBV_WR_RDMA_WRITE_WITH_IMM`.
/// Pieces and inline data: `ERDMA_MAX_SEND_SGE` and `ERDMA_MAX_INLINE`. The other limits are from
/// memory.
pub const ERDMA: Profile = Profile {
    name: "erdma",
    device: "erdma_0",
    inline_bytes_max: 96,
    requests_max: 8192,
    completions_max: 1_048_575,
    has_immediate: true,
    refuses_after_error: true,
    reports_access_errors: false,
    message_bytes_max: u32::MAX,
    ..SIW
};

/// Soft-RoCE of the kernel, on an interface with an MTU of 4200 or more.
///
/// Limits: kernel `drivers/infiniband/sw/rxe/rxe_param.h` (`RXE_MAX_SGE`, `RXE_MAX_INLINE_DATA`,
/// `RXE_MAX_QP_WR`, `RXE_MAX_LOG_CQE`, `RXE_MAX_QP_RD_ATOM`).
pub const RXE: Profile = Profile {
    name: "rxe",
    device: "rxe0",
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    pieces_max: 32,
    inline_bytes_max: 512,
    requests_max: 16_384,
    completions_max: 32_767,
    reads_max: 128,
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 4096,
    completion_bytes_max: 0,
    inline: Inline::AsRequested,
    notifications: true,
    solicited_notifications: true,
    message_bytes_max: 1 << 23,
    reads_empty_list: false,
    refuses_after_error: false,
    reports_access_errors: true,
    sets_errno: true,
};
