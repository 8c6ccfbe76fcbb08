//! Tests that the container image builds reproducibly, and that a real containerd runs it with the commands
//! of flannel's manifest and of kubeadm.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use weft_tests::ns::Namespace;
use weft_tests::wait::LONG;
use weft_tests::{command, prepared, programs};

const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging");

/// A script that imports the archive `$2`, and runs the images of version `$3` with its files in `$1`. The
/// shell has its own PID and mount namespaces, so everything is cleaned up when it exits.
const RUN: &str = r#"
set -ex
cd "$1"
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /opt
echo 'version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri"]' >config.toml
containerd --config config.toml --root "$1/lib" --state /run/containerd --address /run/c.sock --log-level warn &
export CONTAINERD_ADDRESS=/run/c.sock
until ctr version >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
ctr images import "$2"
mkdir host
options="--rm --net-host --cap-add CAP_NET_ADMIN --mount type=bind,src=$1/host,dst=/host,options=rbind:rw"
run() { image=$1; shift; ctr run $options "localhost/$image:$version" "weft-image-$(cat /proc/sys/kernel/random/uuid)" "$@"; }
version=$3

run weft/etcd etcd --version | grep 'etcd Version'
run weft /opt/bin/flanneld --version
run weft /usr/local/bin/weft --version
run weft cp -f /flannel /host/flannel
echo '{"cniVersion": "0.3.1"}' | CNI_COMMAND=VERSION host/flannel | grep supportedVersions
echo list >host/from
run weft /opt/bin/install-conf /host/from /host/10-flannel.conflist
cmp host/from host/10-flannel.conflist
run weft cp /etc/ssl/certs/ca-certificates.crt /host
openssl crl2pkcs7 -nocrl -certfile host/ca-certificates.crt | openssl pkcs7 -print_certs -noout >cas
grep "Amazon Root CA 1" cas
grep "GTS Root R1" cas
run weft nft add table ip from-the-image
nft list table ip from-the-image

accepts() { # KIND NETWORK: a rule that the image adds is in that kind of iptables
    run weft iptables --wait -A FORWARD -s "$2" -m comment --comment weft -j ACCEPT
    "iptables-$1" -S FORWARD | grep "$2"
}
accepts nft 10.1.0.0/16
[ -z "$(iptables-legacy-save)" ]
iptables-legacy -t mangle -N KUBE-IPTABLES-HINT
accepts legacy 10.2.0.0/16
iptables-legacy -t mangle -X KUBE-IPTABLES-HINT
iptables-legacy -P FORWARD DROP
accepts legacy 10.3.0.0/16

# The memory use must not grow with the rules of kube-proxy.
iptables-nft -t mangle -N KUBE-IPTABLES-HINT
{ echo '*nat'; echo ':KUBE-SERVICES -'; seq -f '-A KUBE-SERVICES -p tcp --dport %g -j DNAT --to 10.0.0.1' 40000; echo COMMIT; } |
    iptables-nft-restore --noflush
run weft sh -c 'ulimit -d 8192; iptables --wait -A FORWARD -s 10.4.0.0/16 -j ACCEPT'
iptables-nft -S FORWARD | grep 10.4.0.0/16
"#;

fn build_image(out: &Path) -> Result<PathBuf> {
    let mut image = Command::new(format!("{PACKAGING}/image"));
    image
        .arg(programs::directory()?)
        .arg(out)
        .env("WEFT_IMAGE_PACKAGES", prepared::directory("image-packages")?);
    Ok(command::run_with(&mut image, b"", LONG)?.ok()?.trim_end().into())
}

#[test]
fn the_image_is_reproducible_and_runs_in_containerd() -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let manifest = std::fs::read_to_string(format!("{PACKAGING}/kube-weft.yml"))?;
    for line in manifest.lines().filter(|line| line.contains("image:")) {
        ensure!(
            line.ends_with(&format!(" localhost/weft:{version}")),
            "kube-weft.yml names another image: {line}"
        );
    }
    let dir = tempfile::tempdir()?;
    let archive = build_image(dir.path())?;
    command::run(Command::new("cmp").arg(&archive).arg(build_image(&dir.path().join("again"))?))?.ok()?;

    programs::tool("ctr")?;
    let host = Namespace::new("image")?;
    let mut shell = host.command(programs::tool("unshare")?)?;
    shell.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", RUN, "sh"]);
    command::run_with(shell.arg(dir.path()).arg(&archive).arg(version), b"", LONG)?.ok().map(drop)
}
