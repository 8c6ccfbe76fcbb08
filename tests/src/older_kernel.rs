//! Stands for a kernel that is older than the one here: programs that are started inside find that it lacks something.

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::libc::{
    self, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO,
    sock_filter, sock_fprog,
};

/// The command of the system call `bpf` that tries a program out, as overlayd does before it relies on one.
const PROG_TEST_RUN: u32 = 10;
/// Places in `struct seccomp_data`: the system call's number, and the lower half of its first argument.
const NUMBER: u32 = 0;
const FIRST_ARGUMENT: u32 = if cfg!(target_endian = "little") { 16 } else { 20 };

/// Runs `start` with a kernel that has no BPF programs for tunnels. That holds for all programs that it starts, as
/// long as they run.
///
/// # Errors
/// Those of `start`, and when this process is not root.
///
/// # Panics
/// When `start` does.
pub fn without_tunnel_programs<T: Send>(start: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            refuse().context("seccomp")?;
            start()
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Has the command refused from now on for this thread and all that it starts.
fn refuse() -> Result<(), Errno> {
    let step = |code: u32, jt, jf, k| sock_filter { code: u16::try_from(code).unwrap_or(0), jt, jf, k };
    let load = |place| step(BPF_LD | BPF_W | BPF_ABS, 0, 0, place);
    let is = |number, yes, no| step(BPF_JMP | BPF_JEQ | BPF_K, yes, no, number);
    let end = |verdict| step(BPF_RET | BPF_K, 0, 0, verdict);
    let mut steps = [
        load(NUMBER),
        is(u32::try_from(libc::SYS_bpf).unwrap_or(0), 0, 2),
        load(FIRST_ARGUMENT),
        is(PROG_TEST_RUN, 1, 0),
        end(SECCOMP_RET_ALLOW),
        end(SECCOMP_RET_ERRNO | Errno::EINVAL as u32),
    ];
    let program = sock_fprog { len: u16::try_from(steps.len()).unwrap_or(0), filter: steps.as_mut_ptr() };
    // SAFETY: the kernel reads the steps, whose number is given; both live until the call returns.
    let result = unsafe {
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        libc::prctl(libc::PR_SET_SECCOMP, mode, std::ptr::from_ref(&program))
    };
    Errno::result(result).map(drop)
}
