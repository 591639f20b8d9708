//! Soft-RoCE and emulated persistent memory on any Linux machine.
//!
//! A [`Lab`] always boots virtual machines with a [`kernel`] of their own. The commands `run` and
//! `demo` use the running kernel instead if it has Soft-RoCE.
//!
//! The machines see the files of this one read-only, so that every program built here runs in
//! them; their changes stay in memory. Use one virtual machine to run several processes on one RDMA
//! device, and several to get separate hosts that can be killed, paused and partitioned.
//!
//! This crate is a test tool and no part of the product. Tests use [`Builder`] and [`Lab`]; the
//! program `quorate-soft-roce` is for interactive use. See `README.md`.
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
//! Virtual machines never outlive their handle, nor the process that started them.
//!
//! Do not use it for benchmarks: emulated processors are 10 to 30 times slower than real ones. Only
//! ratios within the same guest are meaningful.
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
