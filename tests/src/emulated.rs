//! Runs a shell script in a QEMU machine with Debian's kernel, which has modules that the test host's kernel
//! may lack. The guest's clock is virtual: idle time is skipped, and timeouts in the guest do not depend on
//! the host's load.

use std::process::Command;

use anyhow::Result;

use crate::command;
use crate::prepared;
use crate::programs;
use crate::wait::{LONG, ONE_TRY, SOON, TIMEOUT};

/// The machine's first process.
const INIT: &str = "#!/bin/sh
    export PATH=/usr/sbin:/usr/bin HOME=/root
    mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t tmpfs run /run; mount -t cgroup2 cgroup \
        /sys/fs/cgroup
    ip link set lo up; mkdir -p /dev/net; mknod /dev/net/tun c 10 200
    modprobe -a virtio_pci virtio_net
    sh -e /script 2>&1; echo \"exit status $?\"
    echo o >/proc/sysrq-trigger; sleep 60";

/// A shell function that retries a command until it succeeds or a timeout in virtual time expires.
const WAIT_FOR: &str = r#"wait_for() {
    local what="$1" limit="$2" begun now idle
    shift 2
    read begun idle </proc/uptime
    until "$@"; do
        read now idle </proc/uptime
        [ $((${now%.*} - ${begun%.*})) -lt $limit ] || { echo "waited $limit s for $what" >&2; return 1; }
        sleep 0.2
    done
}"#;

/// Runs a shell script as root, with our binaries and `busybox` on its `PATH`, and `files` in `/`. Returns
/// the console output. Apart from kernel messages, its last line is `exit status N`, with the script's exit
/// status.
///
/// The script can call `wait_for WHAT SECONDS COMMAND...`, with `$TIMEOUT`, `$SOON` or `$LONG` as the
/// deadline. These and `$ONE_TRY` are in its environment, in seconds.
///
/// The NICs `eth0` and `eth1` are connected only to each other. Unlike a veth pair, they make the kernel
/// segment, checksum, verify and coalesce packets.
///
/// # Errors
/// Fails if the kernel cannot be downloaded, or the machine does not power off in time.
pub fn run(script: &str, files: &[(&str, &str)]) -> Result<String> {
    run_on("debian-kernel", script, files)
}

/// Like [`run`], with the kernel of this recipe of `tests/tools/prepare`.
///
/// # Errors
/// See [`run`].
pub fn run_on(recipe: &str, script: &str, files: &[(&str, &str)]) -> Result<String> {
    let kernel = prepared::directory(recipe)?;
    let dir = tempfile::tempdir()?;
    let file = |path: &str| dir.path().join(path);
    std::fs::create_dir_all(file("usr/bin"))?;
    for name in ["store", "overlayd", "cli"] {
        // Strip the binaries, because the root file system is held in memory.
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(file("usr/bin").join(name)).arg(programs::ours(name)?);
        command::run(&mut strip)?.ok()?;
    }
    std::fs::copy(programs::tool("busybox")?, file("usr/bin/busybox"))?;
    let deadlines = [("TIMEOUT", TIMEOUT), ("SOON", SOON), ("LONG", LONG), ("ONE_TRY", ONE_TRY)]
        .map(|(name, limit)| format!("{name}={}", limit.as_secs()));
    let script = format!("export {}\n{WAIT_FOR}\n{script}", deadlines.join(" "));
    for (name, text) in [("script", script.as_str()), ("init", INIT)].iter().chain(files) {
        std::fs::write(file(name), text)?;
    }
    // The kernel unpacks one archive after the other.
    let pack = "chmod 755 init; find * -type f ! -name disk | busybox cpio -o -H newc | cat \"$0/root.cpio\" \
        - >disk";
    command::run(Command::new("sh").args(["-ec", pack]).arg(&kernel).current_dir(dir.path()))?.ok()?;

    let mut qemu = Command::new(programs::tool("qemu-system-x86_64")?);
    // Avoid KVM, because guests can hang under nested virtualization.
    qemu.args(
        "-accel tcg -cpu max,la57=off -m 2600 -display none -monitor none -serial stdio -no-reboot"
            .split(' '),
    );
    // An instruction takes 1 ns, and idle time is skipped.
    qemu.args(["-icount", "shift=0,sleep=off", "-rtc", "clock=vm"]);
    for nic in ["a", "b"] {
        qemu.arg("-netdev").arg(format!("hubport,id={nic},hubid=0"));
        qemu.arg("-device").arg(format!("virtio-net-pci,netdev={nic},romfile="));
    }
    qemu.arg("-kernel").arg(kernel.join("vmlinuz"));
    // With address randomization, QEMU would translate a program again each time it starts.
    qemu.args(["-initrd", "disk", "-append", "console=ttyS0 quiet norandmaps panic=-1"]);
    // QEMU gets only a share of a CPU, and the longest script has taken 850 s on a slow machine.
    let out = command::run_with(qemu.current_dir(dir.path()), b"", 2 * LONG)?;
    Ok(out.ok()?.replace('\r', ""))
}
