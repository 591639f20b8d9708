//! Sandboxes the worker process before it runs any scripts.
//!
//! Lua is written in C and runs user-supplied code, so a bug in it could let a script take
//! over the process. The process runs as the same OS user as the replica, so it could then read the
//! replica's secret, keys and log. Once it has started, though, the worker only needs memory, a
//! futex and clocks. We use seccomp(2) to make every other system call fail with `EPERM`.
//!
//! An attacker who takes over the worker still controls the mailbox, the shared memory through
//! which it talks to the replica. They could return wrong results for other users' scripts, and
//! call commands with those users' permissions while their scripts are running.

use rustix::process::{Resource, Rlimit, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::io;

/// The allowed system calls. None of them can open, read or write a file, or reach another process
/// except through the mailbox.
const SYSTEM_CALLS: [libc::c_long; 17] = [
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_futex,
    libc::SYS_getcpu,
    libc::SYS_sched_yield,
    libc::SYS_clock_gettime,
    libc::SYS_gettimeofday,
    libc::SYS_getrandom,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigreturn,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// Permanently restricts this process's system calls. Its memory limit is set separately by the
/// replica.
pub(crate) fn confine() -> io::Result<()> {
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;

    // rustix looks up the vDSO on first use, which the filter would block. Do that now, or every
    // later query for the current CPU would be a real system call.
    rustix::thread::sched_getcpu();

    // The sanitizer writes its reports to files.
    if cfg!(address_sanitizer) {
        return Ok(());
    }
    let program = filter().map_err(io::Error::other)?;
    seccompiler::apply_filter_all_threads(&program).map_err(io::Error::other)
}

fn filter() -> Result<BpfProgram, seccompiler::BackendError> {
    let calls = SYSTEM_CALLS.into_iter().map(|call| (call, Vec::new())).collect();
    let otherwise = SeccompAction::Errno(libc::EPERM as u32);
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(calls, otherwise, SeccompAction::Allow, architecture)?.try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confined_thread_has_memory_but_no_file_socket_or_signal() {
        let confined = std::thread::spawn(|| {
            let own = rustix::process::getpid();
            seccompiler::apply_filter(&filter().unwrap()).unwrap();
            let failures = [
                std::fs::File::open("/proc/self/environ").err(),
                std::net::UdpSocket::bind("127.0.0.1:0").err(),
                rustix::process::test_kill_process(own).err().map(io::Error::from),
            ];
            (failures.map(|it| it?.raw_os_error()), vec![7u8; 64 << 20].len())
        });
        assert_eq!(confined.join().unwrap(), ([Some(libc::EPERM); 3], 64 << 20));
    }
}
