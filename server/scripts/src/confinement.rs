//! What the worker's process may still do once it runs scripts.
//!
//! Luau is C++ that runs the programs of users, so a flaw in it may give one of them the process.
//! That process has the replica's user, and could read its secret, its keys and its log. After its
//! start it needs only memory, a futex and clocks. Every other system call then fails with `EPERM`
//! (seccomp(2)). What remains to an attacker is the mailbox: to answer the scripts of other users
//! wrongly, and to call commands in their names while they run.

use rustix::process::{Resource, Rlimit, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::io;

/// None of them opens, reads or writes a file, or reaches another process except by the mailbox.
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

/// Limits the system calls of this process, for good. The replica limits its memory.
pub(crate) fn confine() -> io::Result<()> {
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;

    // At its first use rustix looks up the vDSO, which the filter would prevent. Each look at the
    // core would then be a system call.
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
