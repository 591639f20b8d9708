//! Provides Soft-RoCE and emulated persistent memory on any Linux machine, by booting virtual
//! machines.
//!
//! A [`Lab`] always boots virtual machines with their own [`kernel`]. The `run` and `demo` commands
//! use the running kernel instead if it has Soft-RoCE.
//!
//! The guests see the host's file system read-only, so they can run any binary that you built on
//! the host. Their own changes are kept in memory. Use one virtual machine to run several processes
//! on one RDMA device, and several to get separate hosts that can be killed, paused and
//! partitioned.
//!
//! To test your own service, use the `quorate-soft-roce` binary, which `README.md` describes.
//! Quorate's own tests use [`Builder`] and [`Lab`], which may change in any release.
//!
//! ```no_run
//! use quorate_soft_roce::{Builder, Program, Traffic};
//! use std::time::Duration;
//!
//! # fn main() -> anyhow::Result<()> {
//! let lab = Builder::new("target/debug/quorate-soft-roce").hosts(3).start()?;
//! let device = lab.host(1).run(&Program::new("ibv_devinfo"), Duration::from_secs(30))?;
//! println!("{}", device.success()?);
//! lab.network().isolate(2, Traffic::Rdma);
//! lab.host(3).kill();
//! # Ok(())
//! # }
//! ```
//!
//! Virtual machines never outlive their handle or the process that started them.
//!
//! Don't use this for benchmarks, because emulated CPUs are 10 to 30 times slower than real ones.
//! Only ratios within the same guest are meaningful.
#![forbid(unsafe_code)]

pub mod agent;
mod frame;
mod guest;
mod initramfs;
pub mod kernel;
mod lab;
mod machine;
mod nak;
pub mod programs;
pub mod requirements;
pub mod rxe;
mod switch;
pub mod wire;

pub use guest::{Event, Output, Running};
pub use lab::{Builder, HOSTS_MAX, Host, Lab};
pub use machine::{Accelerator, Pmem, accelerator};
pub use rustix::process::Signal;
pub use switch::{Count, Fault, Switch, Traffic};
pub use wire::{Program, Ready, Status};
