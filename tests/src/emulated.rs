//! An emulated machine with a kernel of Debian's, which has modules that the kernel here may lack. Programs run some
//! twenty times slower there.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::command;
use crate::machine::{DOWNLOAD_LIMIT, Root};
use crate::programs;

/// A machine boots in ten seconds, and in a minute where everything else is busy.
const LIMIT: Duration = Duration::from_secs(600);

/// `dpkg -x` into the root directory would replace the link /lib.
const KERNEL: &str = "mkdir /kernel; cd /kernel
    apt-get -q download $(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p')
    dpkg -x *.deb .; mv lib/modules /usr/lib; mv boot/vmlinuz-* vmlinuz; depmod $(ls /usr/lib/modules)";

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
    let root = Root::new()?;
    root.run_within(DOWNLOAD_LIMIT, KERNEL)?.ok()?;
    for name in ["store", "overlayd", "cli"] {
        // The disk is in memory.
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(root.file("/usr/bin").join(name)).arg(programs::ours(name)?);
        command::run(&mut strip)?.ok()?;
    }
    std::fs::copy(programs::tool("busybox")?, root.file("/usr/bin/busybox"))?;
    std::fs::write(root.file("/script"), script)?;
    std::fs::write(root.file("/init"), INIT)?;
    let pack =
        "chmod 755 init; find . -path ./kernel -prune -o -print | busybox cpio -o -H newc >kernel/disk";
    command::run(Command::new("sh").args(["-ec", pack]).current_dir(root.file("/")))?.ok()?;

    let mut qemu = Command::new(programs::tool("qemu-system-x86_64")?);
    // Not by KVM: where it is offered inside a virtual machine, machines may hang.
    qemu.args(
        "-accel tcg -cpu max -m 2600 -nic none -display none -monitor none -serial stdio -no-reboot"
            .split(' '),
    );
    qemu.args(["-kernel", "vmlinuz", "-initrd", "disk", "-append", "console=ttyS0 quiet panic=-1"]);
    let out = command::run_with(qemu.current_dir(root.file("/kernel")), b"", LIMIT)?;
    Ok(out.ok()?.replace('\r', ""))
}
