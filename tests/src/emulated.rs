//! An emulated machine with a kernel of Debian's, which has modules that the kernel here may lack. Programs run some
//! twenty times slower there.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::command;
use crate::prepared;
use crate::programs;

/// A machine boots in ten seconds, and in a minute where everything else is busy.
const LIMIT: Duration = Duration::from_secs(600);

/// The machine's first process.
const INIT: &str = "#!/bin/sh
    export PATH=/usr/sbin:/usr/bin HOME=/root
    mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t tmpfs run /run; mount -t cgroup2 cgroup /sys/fs/cgroup
    ip link set lo up; mkdir -p /dev/net; mknod /dev/net/tun c 10 200
    sh -e /script 2>&1; echo \"exit status $?\"
    echo o >/proc/sysrq-trigger; sleep 60";

/// Runs a shell script as root, with our programs and `busybox` on its `PATH`, in a machine without a network card. Returns what its
/// console shows; the last line but those of the kernel is `exit status` and the script's.
///
/// # Errors
/// When the kernel cannot be downloaded, or the machine does not end in time.
pub fn run(script: &str) -> Result<String> {
    let kernel = prepared::directory("debian-kernel")?;
    let dir = tempfile::tempdir()?;
    let file = |path: &str| dir.path().join(path);
    std::fs::create_dir_all(file("usr/bin"))?;
    for name in ["store", "overlayd", "cli"] {
        // The disk is in memory.
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(file("usr/bin").join(name)).arg(programs::ours(name)?);
        command::run(&mut strip)?.ok()?;
    }
    std::fs::copy(programs::tool("busybox")?, file("usr/bin/busybox"))?;
    std::fs::write(file("script"), script)?;
    std::fs::write(file("init"), INIT)?;
    // The kernel unpacks one archive after the other.
    let pack =
        "chmod 755 init; find init script usr/bin/* | busybox cpio -o -H newc | cat \"$0/root.cpio\" - >disk";
    command::run(Command::new("sh").args(["-ec", pack]).arg(&kernel).current_dir(dir.path()))?.ok()?;

    let mut qemu = Command::new(programs::tool("qemu-system-x86_64")?);
    // Not by KVM: where it is offered inside a virtual machine, machines may hang.
    qemu.args(
        "-accel tcg -cpu max -m 2600 -nic none -display none -monitor none -serial stdio -no-reboot"
            .split(' '),
    );
    qemu.arg("-kernel").arg(kernel.join("vmlinuz"));
    qemu.args(["-initrd", "disk", "-append", "console=ttyS0 quiet panic=-1"]);
    let out = command::run_with(qemu.current_dir(dir.path()), b"", LIMIT)?;
    Ok(out.ok()?.replace('\r', ""))
}
