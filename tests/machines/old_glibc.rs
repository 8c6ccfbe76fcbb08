//! Runs the tarball's binaries in a root directory that has no library but an old glibc. They must come from
//! `packaging/build`, so only `.ci/run full` runs these tests by default.

use anyhow::{Context as _, Result};
use weft_tests::command::{self, expect_stdout};
use weft_tests::ns::Namespace;
use weft_tests::wait::{LONG, TIMEOUT};
use weft_tests::{prepared, programs};

/// Fills the current directory, and runs a script in it. The arguments are glibc's recipe, the tarball,
/// busybox and the script.
const IN_ROOT: &str = r#"
    mkdir -p usr/bin usr/sbin etc dev proc sys run tmp var; ln -s usr/bin bin; ln -s ../run var/run
    cp -a "$0"/*/sysroot/lib64 .
    tar -xf "$1" usr/bin; cp "$2" usr/bin/busybox
    printf '%s\n' root:x:0:0::/: weft-store:x:900:900::/: >etc/passwd
    echo 127.0.0.1 store.test >etc/hosts
    mount --rbind . .; cd "$PWD"
    mount --rbind /dev dev; mount --rbind /sys sys; mount -t proc proc proc
    mkdir old; pivot_root . old
    exec /usr/bin/busybox env -i PATH=/usr/bin HOME=/tmp TIMEOUT=$TIMEOUT /usr/bin/busybox sh -ec "
        busybox umount -l /old; busybox --install -s /usr/bin; $3"
"#;

/// glibc loads a module at run time to look up a user or a host. The demo covers the rest.
const SCRIPT: &str = r"
    cli --version
    cli pki init --hosts store.test --out /ssl
    cli give-keys weft-store /ssl/server-key.pem; stat -c 'the key belongs to %u' /ssl/server-key.pem

    store --data-dir /data --listen-client-urls https://127.0.0.1:2379 --advertise-client-urls https://store.test:2379 \
        --cert-file /ssl/server.pem --key-file /ssl/server-key.pem --trusted-ca-file /ssl/ca.pem &
    timeout $TIMEOUT sh -c 'until cli health --endpoints https://store.test:2379 --ca-file /ssl/ca.pem \
        --cert-file /ssl/admin.pem --key-file /ssl/admin-key.pem; do sleep 1; done'
    grep -o '/lib64/libc-.*' /proc/$!/maps; kill $!; wait $!

    cli demo --datapath rust
    cli demo --encrypt
";

fn binaries_run_on(version: &str) -> Result<()> {
    let network = Namespace::new("glibc")?;
    network.ip("link set lo up")?;
    let root = tempfile::tempdir()?;

    let mut shell = network.command(programs::tool("unshare")?)?;
    shell.args(["--mount", "--pid", "--kill-child", "sh", "-ec", IN_ROOT]).current_dir(root.path());
    shell.arg(prepared::directory(&format!("glibc-{version}"))?).arg(prepared::package()?.tarball);
    shell.arg(programs::tool("busybox")?).arg(SCRIPT).env("TIMEOUT", TIMEOUT.as_secs().to_string());
    let output = command::run_with(&mut shell, b"", LONG)?;

    output.ok().context("the binaries must be those of packaging/build: set WEFT_BIN_DIR")?;
    for expected in [
        &format!("/lib64/libc-{version}.so"),
        "the key belongs to 900",
        "cluster is healthy",
        "mesh is complete: 3 hosts",
        "fast path: used by 3 of 3 hosts",
        r#""Type": "wireguard""#,
    ] {
        expect_stdout(&output, expected)?;
    }
    Ok(())
}

#[test]
fn binaries_run_on_the_glibc_of_centos_7() -> Result<()> {
    binaries_run_on("2.17")
}

#[test]
fn binaries_run_on_the_glibc_of_rocky_linux_8() -> Result<()> {
    binaries_run_on("2.28")
}
