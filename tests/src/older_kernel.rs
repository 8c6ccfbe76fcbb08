//! Simulates a kernel that is too old for Weft's tc eBPF programs, so that tests can exercise the user-space
//! data path. A seccomp filter intercepts `BPF_PROG_LOAD`, and a supervisor thread rejects tc programs.

use std::fs::File;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::libc::{
    self, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SECCOMP_RET_ALLOW,
    SECCOMP_RET_USER_NOTIF, sock_filter, sock_fprog,
};

/// The `BPF_PROG_LOAD` command of the `bpf` system call.
const PROG_LOAD: u32 = 5;
/// `BPF_PROG_TYPE_SCHED_CLS`. Other types stay allowed, because the user-space data path needs one to share
/// its port among its worker threads.
const TRAFFIC_CONTROL: u32 = 3;
/// `SECCOMP_IOCTL_NOTIF_RECV` and `_SEND`, and `SECCOMP_USER_NOTIF_FLAG_CONTINUE`.
const RECEIVE: libc::Ioctl = libc::_IOWR::<libc::seccomp_notif>(0x21, 0);
const SEND: libc::Ioctl = libc::_IOWR::<libc::seccomp_notif_resp>(0x21, 1);
const CONTINUE: u32 = 1;
/// Offsets in `struct seccomp_data`: the system call's number, and the lower half of its first argument.
const NUMBER: u32 = 0;
const FIRST_ARGUMENT: u32 = if cfg!(target_endian = "little") { 16 } else { 20 };

/// Runs `start` on a thread that cannot load tc eBPF programs. Every process that it starts inherits the
/// restriction for its lifetime.
///
/// # Errors
/// Fails if `start` fails, or this process is not root.
///
/// # Panics
/// Panics if `start` does.
pub fn without_tc_programs<T: Send>(start: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            let calls = intercept().context("seccomp")?;
            // This thread inherits the filter too, so the filter always has a user, and the thread runs until
            // the process exits.
            std::thread::spawn(move || {
                while matches!(handle_call(&calls), Ok(()) | Err(Errno::EINTR | Errno::ENOENT)) {}
            });
            start()
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Installs a seccomp filter that suspends each `BPF_PROG_LOAD` of this thread and its descendants until
/// [`handle_call`] replies. Returns the notification descriptor.
fn intercept() -> Result<OwnedFd, Errno> {
    let instruction =
        |code: u32, jt, jf, k| sock_filter { code: u16::try_from(code).unwrap_or(0), jt, jf, k };
    let load = |offset| instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, offset);
    let jump_if_equal = |number, yes, no| instruction(BPF_JMP | BPF_JEQ | BPF_K, yes, no, number);
    let ret = |verdict| instruction(BPF_RET | BPF_K, 0, 0, verdict);
    let mut instructions = [
        load(NUMBER),
        jump_if_equal(u32::try_from(libc::SYS_bpf).unwrap_or(0), 0, 2),
        load(FIRST_ARGUMENT),
        jump_if_equal(PROG_LOAD, 1, 0),
        ret(SECCOMP_RET_ALLOW),
        ret(SECCOMP_RET_USER_NOTIF),
    ];
    let program =
        sock_fprog { len: u16::try_from(instructions.len()).unwrap_or(0), filter: instructions.as_mut_ptr() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the program, which outlives the call.
    let file = Errno::result(unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) })?;
    let file = file.try_into().map_err(|_| Errno::EBADF)?;
    // SAFETY: the kernel has just opened it for us.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

/// Handles the next intercepted call, and rejects it if it loads a tc program. The seccomp filter cannot
/// decide that, because the program type is in the caller's memory.
fn handle_call(calls: &OwnedFd) -> Result<(), Errno> {
    let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
    let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
    // SAFETY: the request writes one structure of this type.
    Errno::result(unsafe { libc::ioctl(calls.as_raw_fd(), RECEIVE, &raw mut call) })?;
    let memory = File::open(format!("/proc/{}/mem", call.pid));
    let mut kind = [0; 4];
    let is_read = memory.is_ok_and(|memory| memory.read_exact_at(&mut kind, call.data.args[1]).is_ok());
    let is_allowed = is_read && u32::from_ne_bytes(kind) != TRAFFIC_CONTROL;
    let (error, flags) = if is_allowed { (0, CONTINUE) } else { (-libc::EINVAL, 0) };
    let mut reply = libc::seccomp_notif_resp { id: call.id, val: 0, error, flags };
    // SAFETY: the request reads one structure of this type.
    Errno::result(unsafe { libc::ioctl(calls.as_raw_fd(), SEND, &raw mut reply) }).map(drop)
}
