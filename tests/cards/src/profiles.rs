//! Limits and behaviors of named RDMA cards, for simulated devices.
//!
//! Each figure comes from the source that its profile cites. Where the firmware reports a limit, or
//! no source was at hand, the comment states it: such a figure is plausible, not exact.

use quorate_ffi::verbs::GidKind;

/// A card with its driver, as libibverbs presents it.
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
    /// Maximum inline data of a send request, in bytes. A larger demand fails with `EINVAL`.
    pub inline_bytes_max: u32,
    /// Maximum number of outstanding requests in each queue of a queue pair.
    pub requests_max: u32,
    /// Maximum depth of a completion queue.
    pub completions_max: u32,
    /// Maximum number of outstanding reads of a queue pair.
    pub reads_max: u8,
    /// Whether there are reliable connections (RC). Otherwise `ibv_create_qp` fails with
    /// `EOPNOTSUPP`.
    pub reliable_connections: bool,
    /// Whether the transport type is `IBV_TRANSPORT_IWARP`.
    pub is_iwarp: bool,
    /// Whether there are writes with immediate. Otherwise their post fails with `EINVAL`.
    pub has_immediate: bool,
    /// Path MTU in bytes.
    pub mtu: u32,
    /// Whether the driver ignores `IBV_SEND_INLINE`: it sends the pieces by reference, with the
    /// local key 0, and the request fails with a local protection error.
    pub ignores_inline_flag: bool,
    /// A message of up to this many bytes arrives inside its completion. The poll copies it to the
    /// address of its receive, whether or not that is still registered.
    pub completion_bytes_max: usize,
}

/// Link layer of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkLayer {
    /// InfiniBand.
    InfiniBand,
    /// Ethernet: RoCE, iWARP, or a protocol of the vendor.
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
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 4096,
    ignores_inline_flag: false,
    // `MLX5_QP_FLAG_SCATTER_CQE`, the default in `providers/mlx5/verbs.c`.
    completion_bytes_max: 32,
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
/// pieces. The other limits: `ibv_devinfo -v` of an E810 (deepseek-ai/3FS#192).
pub const IRDMA: Profile = Profile {
    name: "irdma",
    device: "irdma0",
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    pieces_max: 13,
    inline_bytes_max: 101,
    requests_max: 8127,
    completions_max: 1_048_574,
    reads_max: 8,
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 1024,
    ignores_inline_flag: false,
    completion_bytes_max: 0,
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
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    pieces_max: 6,
    inline_bytes_max: 96,
    requests_max: 65_407,
    completions_max: 1_048_575,
    reads_max: 126,
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 1024,
    ignores_inline_flag: false,
    completion_bytes_max: 0,
};

/// Marvell FastLinQ with RoCE v2.
///
/// Pieces and inline data: kernel `drivers/net/ethernet/qlogic/qed/qed_rdma.c`,
/// `qed_rdma_init_devinfo`: `RDMA_MAX_SGE_PER_SQ_WQE` and `ROCE_REQ_MAX_INLINE_DATA_SIZE`. The
/// other limits are from memory.
pub const QEDR: Profile = Profile {
    name: "qedr",
    device: "qedr0",
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    pieces_max: 4,
    inline_bytes_max: 256,
    requests_max: 32_767,
    completions_max: 8_388_352,
    reads_max: 64,
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 1024,
    ignores_inline_flag: false,
    completion_bytes_max: 0,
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
    link: LinkLayer::Ethernet,
    gid: GidKind::RoceV2,
    pieces_max: 30,
    inline_bytes_max: 900,
    requests_max: 4096,
    completions_max: 4096,
    reads_max: 16,
    reliable_connections: true,
    is_iwarp: false,
    has_immediate: true,
    mtu: 1024,
    ignores_inline_flag: true,
    completion_bytes_max: 0,
};

/// Amazon Elastic Fabric Adapter, which has datagrams only.
///
/// Reliable connections: kernel `drivers/infiniband/hw/efa/efa_verbs.c`, `efa_qp_validate_attr`.
/// Inline data and requests: ofiwg/libfabric#11944 and #11337. The other limits are from memory.
pub const EFA: Profile = Profile {
    name: "efa",
    device: "efa_0",
    link: LinkLayer::Ethernet,
    gid: GidKind::InfiniBand,
    pieces_max: 2,
    inline_bytes_max: 32,
    requests_max: 4096,
    completions_max: 32_768,
    reads_max: 0,
    reliable_connections: false,
    is_iwarp: false,
    has_immediate: true,
    mtu: 4096,
    ignores_inline_flag: false,
    completion_bytes_max: 0,
};

/// Soft-iWARP of the kernel.
///
/// Limits: kernel `drivers/infiniband/sw/siw/siw.h` and `include/uapi/rdma/siw-abi.h`
/// (`SIW_MAX_SGE`, `SIW_MAX_INLINE`, `SIW_MAX_QP_WR`, `SIW_MAX_CQE`, `SIW_MAX_ORD_QP`).
pub const SIW: Profile = Profile {
    name: "siw",
    device: "siw0",
    link: LinkLayer::Ethernet,
    gid: GidKind::InfiniBand,
    pieces_max: 6,
    inline_bytes_max: 80,
    requests_max: 32_768,
    completions_max: 3_276_800,
    reads_max: 128,
    reliable_connections: true,
    is_iwarp: true,
    has_immediate: false,
    mtu: 1024,
    ignores_inline_flag: false,
    completion_bytes_max: 0,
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
    ignores_inline_flag: false,
    completion_bytes_max: 0,
};
