//! Tests containers without Docker on two hosts. containerd and podman use the CNI config list that overlayd
//! writes. Other containers are attached by the `flannel` CNI plugin, which is `cli` invoked under that name.
//!
//! ```text
//!   overlayd -cni-conf --> 10-weft.conflist --> ctr, podman --> bridge --> container
//!   overlayd ------------> subnet.env --------> flannel ------> bridge --> namespace
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use overlay_api::dns::client::DnsClient;
use overlay_api::wire::cni::{own_list_path, root_owned_list};
use serde_json::{Value, json};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS, Host, ROUTER, ping, ping_with_long_timeout};
use weft_tests::fast_path::{tcx_programs, through, wait_listed, wait_taken};
use weft_tests::flows::stamped::{StampedFlow, wait_for_arrivals};
use weft_tests::nodes::Overlay;
use weft_tests::ns::Namespace;
use weft_tests::process::Process;
use weft_tests::testbed::RUST;
use weft_tests::wait::{ONE_TRY, SOON, TIMEOUT, wait_for};
use weft_tests::{flows, programs};

use crate::fast_path::check_fast_path;
use crate::fast_path_ports::check_passes_qdisc;

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;
/// The directory of the standard CNI plugins on Debian.
pub(crate) const PLUGINS: &str = "/usr/lib/cni";

/// A script that runs the command `$4` in a podman container and then in a containerd container. `$1` is the
/// CNI config directory, `$2` the working directory, `$3` the busybox binary for the image, and `$5` is
/// `cli`. The shell has its own PID and mount namespaces, so everything is cleaned up when it exits.
const RUN_CONTAINERS: &str = r#"
set -e
mount -t tmpfs tmpfs /run
cp -a /etc /run/etc; mount --bind /run/etc /etc
mount -t tmpfs tmpfs /opt; mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /dev/shm
mkdir -p "$2/root/bin" /etc/cni /opt/cni
rm -rf /etc/cni/net.d; ln -s "$1" /etc/cni/net.d; mkdir /opt/cni/bin; ln -s /usr/lib/cni/* /opt/cni/bin; ln -sf "$5" /opt/cni/bin/weft
cp "$3" "$2/root/bin/busybox"; for name in sh ping nc; do ln -s busybox "$2/root/bin/$name"; done
printf '[network]\nnetwork_backend = "cni"\n' >/run/containers.conf
CONTAINERS_CONF=/run/containers.conf podman --root "$2/podman" --runtime runc --cgroup-manager cgroupfs \
    --events-backend none run --rm --log-driver none --network weft --rootfs "$2/root" /bin/sh -c "$4"
containerd --root "$2/lib" --state /run/containerd --address /run/c.sock --log-level warn >"$2/containerd.log" 2>&1 &
export CONTAINERD_ADDRESS=/run/c.sock
until ctr version >/dev/null 2>&1; do kill -0 $! || { tail -5 "$2/containerd.log" >&2; exit 1; }; sleep 0.1; done
ctr run --rm --cni --rootfs "$2/root" box /bin/sh -c "$4" || { status=$?; tail -5 "$2/containerd.log" >&2; exit $status; }
"#;

#[test]
fn containers_without_docker_reach_each_other() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let lists = overlay.file("net.d");
    let flag = format!("-cni-conf={}", lists.join("10-weft.conflist").display());
    let mut nodes = [overlay.node(0, &[&flag])?, overlay.node(1, &[])?];
    // The CNI plugins create their own bridge.
    for node in &nodes {
        node.host.ns.ip("link del docker0")?;
    }

    // Add the masquerade rule that container runtimes add. overlayd's rules must precede it to take effect.
    let runtime_rule = format!("-t nat -I POSTROUTING -s {} ! -o cni0 -j MASQUERADE", nodes[0].env.bip);
    nodes[0].host.ns.run("iptables", &runtime_rule)?.ok()?;
    wait_for("overlayd's rules to be the first", TIMEOUT, || {
        let rules = nodes[0].host.ns.run("iptables", "-t nat -S POSTROUTING 1")?;
        ensure!(!rules.ok()?.contains("! -o cni0"), "{rules}");
        Ok(())
    })?;

    let pod = Pod::new(overlay.file("flannel"), &fabric.hosts[1])?;
    let config = pod.flannel_config(&overlay);
    let (address, added) = pod.add(&config)?;
    ensure!(address.octets()[..3] == nodes[1].env.base.octets()[..3], "{added} outside {}", nodes[1].env.bip);

    // The other host sees the container's own address, because overlayd's rules precede the masquerade rule.
    let listener = pod.ns.enter(|| TcpListener::bind((address, 7000)))??;
    let base = u32::from(nodes[0].env.base);
    let expected = [2, 3].map(|number| IpAddr::from(Ipv4Addr::from(base + number)));
    let seen = std::thread::spawn(move || {
        expected.iter().map(|_| listener.accept().map(|(_, peer)| peer.ip())).collect::<io::Result<Vec<_>>>()
    });
    // The containers send only one echo each.
    wait_for("connectivity to the pod", SOON, || ping(&fabric.hosts[0].ns, address, 56))?;
    let seconds = SOON.as_secs();
    let script = format!("ping -c 1 -W {seconds} {address} && nc -w {seconds} {address} 7000 </dev/null");
    // `ctr` may lose the output of a short command. The exit codes and the listener prove that both
    // containers connected.
    run_containers(&fabric.hosts[0], &lists, &overlay.file("containerd"), &script)?.ok()?;
    let seen = seen.join().map_err(|_| anyhow::anyhow!("the listener panicked"))??;
    ensure!(seen == expected, "{seen:?} were seen instead of {expected:?}");
    // The first address of a host's subnet is its bridge's.
    ping_with_long_timeout(&pod.ns, Ipv4Addr::from(base + 1), 1400)?;

    pod.call("DEL", &config)?.ok()?;
    ensure!(!pod.dir.join("ipam/cbr0").join(address.to_string()).exists(), "{address} is still taken");

    // overlayd must remove a bridge with a stale subnet, which would prevent containers from starting.
    let host = &fabric.hosts[0].ns;
    nodes[0].stop()?;
    host.ip("address flush dev cni0")?;
    host.ip("address add 172.17.200.1/24 dev cni0")?;
    nodes[0].start()?;
    wait_for("the bridge to be removed", TIMEOUT, || {
        ensure!(!host.ip("link show type bridge")?.contains("cni0"), "cni0 is still there");
        Ok(())
    })
}

#[test]
fn a_subnet_that_docker_uses_is_reported_and_gets_no_cni_containers() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut node =
        overlay.node(0, &[&format!("-cni-conf={}", overlay.file("10-weft.conflist").display())])?;
    let pod = Pod::new(overlay.file("flannel"), node.host)?;
    let config = pod.flannel_config(&overlay);
    let conflict = "docker0 and the CNI bridge cni0 both use the subnet";
    let check_conflict = || {
        let refused = pod.call("ADD", &config)?;
        ensure!(refused.exits(1)?.contains(conflict), "{refused}");
        wait_for("the conflict in `cli health`", TIMEOUT, || {
            let mut cli = fabric.outside.command(programs::ours("cli")?)?;
            let health = command::run(cli.args(["health", &format!("--endpoints=http://{ROUTER}:2379")]))?;
            ensure!(health.stdout.contains(conflict), "{health}");
            Ok(())
        })
    };
    check_conflict()?;
    // An idle Docker with a larger network is no conflict.
    node.host.ns.ip("address flush dev docker0")?;
    node.host.ns.ip(&format!("address add {} dev docker0", node.env.bip.replace("/24", "/16")))?;
    pod.add(&config)?;
    pod.call("DEL", &config)?.ok()?;
    node.host.ns.ip("link delete docker0")?;

    // Docker starts after the CNI runtime, of which overlayd now knows only the bridge.
    node.stop()?;
    node.start_with(&[])?;
    node.host.add_docker0(&node.env.bip, node.env.mtu)?;
    let _container = node.container("box")?;
    check_conflict()
}

/// Stopping overlayd is enough to fail CHECK only with `udp`. With the other backends the kernel keeps
/// forwarding.
#[test]
fn check_fails_while_other_hosts_cannot_reach_this_one() -> Result<()> {
    for (backend, fault) in [
        ("vxlan", Some("link delete flannel.1")),
        ("vxlan", Some("link set flannel.1 down")),
        ("host-gw", Some("route flush table all BASE")),
        ("udp", None),
    ] {
        let fabric = Fabric::new(&HOSTS[..1])?;
        let is_dual_stack = backend == "host-gw";
        let mut network = json!({"Network": "172.17.0.0/16", "Backend": {"Type": backend}});
        if is_dual_stack {
            fabric.hosts[0].ns.ip("address add fd00:31::63/64 dev eth0 nodad")?;
            network["EnableIPv6"] = json!(true);
            network["IPv6Network"] = json!("fd00:17::/48");
        }
        let overlay = Overlay::new(&fabric, &network.to_string())?;
        let mut node = overlay.node(0, &[])?;
        node.host.ns.ip("link del docker0")?;
        let pod = Pod::new(overlay.file("flannel"), &fabric.hosts[0])?;
        let mut config = pod.flannel_config(&overlay);
        config["cniVersion"] = json!("1.0.0");
        config["prevResult"] = pod.add(&config)?.1;
        wait_for("the bridge's anycast route, which has overlayd's own address", TIMEOUT, || {
            let routes = node.host.ns.ip("-6 route show table local")?;
            ensure!(!is_dual_stack || routes.contains("anycast fd00:17:"), "{routes}");
            Ok(())
        })?;
        pod.call("CHECK", &config)?.ok()?;
        node.stop()?;
        if let Some(fault) = fault {
            pod.call("CHECK", &config)?.ok()?;
            node.host.ns.ip(&fault.replace("BASE", &node.env.base.to_string()))?;
        }
        let out = pod.call("CHECK", &config)?;
        // Error code 101 is the plugin's own code for a container without connectivity.
        ensure!(serde_json::from_str::<Value>(out.exits(1)?)?["code"] == 101, "{backend}: {out}");
        // Simulate flanneld, which rewrites the file and may not need a device.
        let subnet_env = config["subnetFile"].as_str().context("subnetFile")?;
        std::fs::write(subnet_env, std::fs::read(subnet_env)?)?;
        pod.call("CHECK", &config)?.ok()?;
        node.start()?;
        pod.call("CHECK", &config)?.ok()?;
    }
    Ok(())
}

/// Uses the setup of the packaged systemd unit, in which root writes the CNI config list that runtimes read.
#[test]
fn cni_lists_are_repaired_or_reported_and_containers_start_without_the_store() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let lists = overlay.file("net.d");
    let state = overlay.file("state");
    let file = lists.join("10-weft.conflist");
    let overlayd_list = own_list_path(&state, &file);
    let flags = [format!("-cni-conf={}", file.display()), format!("-cni-state-dir={}", state.display())];
    let mut node = overlay.node(0, &[&flags[0], &flags[1]])?;
    let wait_health_contains = |text: &str, is_expected: bool| {
        wait_for("cli health to report the state of the CNI list", TIMEOUT, || {
            let mut cli = fabric.outside.command(programs::ours("cli")?)?;
            cli.arg("health").env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379"));
            let out = command::run(&mut cli)?;
            ensure!(out.health_report()?.contains(text) == is_expected, "{out}");
            Ok(())
        })
    };
    let written = std::fs::read_to_string(&overlayd_list)?;
    let wait_restored = || {
        wait_for("overlayd's list", TIMEOUT, || {
            ensure!(std::fs::read_to_string(&overlayd_list)? == written, "it differs");
            Ok(())
        })
    };
    wait_health_contains(&format!("{} is missing", file.display()), true)?;
    std::fs::create_dir(&lists)?;
    std::fs::write(&file, &written)?;
    std::fs::write(&overlayd_list, "{}")?;
    wait_health_contains(&format!("{} has been changed", file.display()), true)?;
    wait_restored()?;
    std::fs::write(&file, root_owned_list(&file, &overlayd_list).to_string())?;
    wait_health_contains(&format!("the CNI list {}", file.display()), false)?;

    node.stop()?;
    node.host.ns.ip("link del docker0")?;
    std::fs::remove_file(&overlayd_list)?;
    let mut overlayd = node.host.ns.command(programs::ours("overlayd")?)?;
    let subnet_env = overlay.file(&node.host.address.to_string()).join("subnet.env");
    overlayd.args(["-iface=eth0", "-etcd-endpoints=http://127.0.0.1:2379"]).args(flags);
    overlayd.arg("-subnet-file").arg(subnet_env);
    let _waiting = Process::spawn("overlayd", overlayd, &overlay.file("waiting.log"))?;
    wait_restored()?;
    let script = format!("ping -c 1 -W {} {}", SOON.as_secs(), Ipv4Addr::from(u32::from(node.env.base) + 1));
    run_containers(node.host, &lists, &overlay.file("containerd"), &script)?.ok().map(drop)
}

#[test]
fn pods_take_the_fast_path_unless_their_bandwidth_is_limited() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    fabric.hosts.iter().try_for_each(Host::add_docker_rules)?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let nodes = [overlay.node(0, RUST)?, overlay.node(1, RUST)?];
    let host = &fabric.hosts[1];
    host.ns.ip("link del docker0")?;
    let container = nodes[0].container("box")?;
    let pod = Pod::new(overlay.file("flannel"), host)?;
    let config = pod.flannel_config(&overlay);
    // Attaches the pod. Returns its paths from and to the other host, its bridge port, and the CNI result.
    let connect = || -> Result<_> {
        let (address, added) = pod.add(&config)?;
        let inbound = flows::Path { from: &container.ns, to: &pod.ns, address: address.into() };
        let outbound = flows::Path { from: &pod.ns, to: &container.ns, address: container.address.into() };
        let port = added["interfaces"][1]["name"].as_str().context("the port")?.to_owned();
        Ok(([inbound, outbound], port, added))
    };

    let (paths, ..) = connect()?;
    wait_for("the first echo", TIMEOUT, || ping(paths[0].from, paths[0].address, 56))?;
    for path in paths {
        check_fast_path(path, &through(&nodes), nodes[0].env.mtu)?;
    }
    pod.call("DEL", &config)?.ok()?;

    let (paths, port, added) = connect()?;
    // Test the worst case, in which overlayd attaches its programs between the two plugins. Without TCX,
    // overlayd waits for the pod's first packets.
    if tcx_programs(&host.ns, &port)?.is_some() {
        wait_listed(&nodes[1], "ports", &port)?;
    }
    let limits = json!({
        "cniVersion": "0.3.1", "name": "cbr0", "type": "bandwidth", "prevResult": added,
        "ingressRate": 80_000_000, "ingressBurst": 8_000_000, "egressRate": 80_000_000,
        "egressBurst": 8_000_000,
    });
    let (_, limited) = pod.add(&limits)?;
    let ifb = limited["interfaces"][3]["name"].as_str().with_context(|| format!("an ifb in {limited}"))?;
    wait_listed(&nodes[1], "shaped_ports", &port)?;
    let flows = [StampedFlow::start(paths[0])?, StampedFlow::start(paths[1])?];
    wait_taken(&through(&nodes[..1]), || wait_for_arrivals(&flows))?;
    check_passes_qdisc(&host.ns, &port, &flows[0])?;
    check_passes_qdisc(&host.ns, ifb, &flows[1])
}

/// Covers the whole chain: the plugin's state, `cli watch-containers`, overlayd, the store, and then DNS,
/// `cli containers` and `cli health`.
#[test]
fn pod_gets_the_dns_names_that_its_runtime_passes() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let list = overlay.file("list.json");
    let resolv_conf = overlay.file("resolv.conf");
    std::fs::write(&resolv_conf, format!("nameserver {ROUTER}\n"))?;
    let flags = [
        format!("-containers-file={}", list.display()),
        format!("-dns-resolv-conf={}", resolv_conf.display()),
    ];
    let nodes = [overlay.node(0, &["-dns", &flags[0], &flags[1]])?, overlay.node(1, &[])?];
    nodes[0].host.ns.ip("link del docker0")?;
    let pod = Pod::new(overlay.file("flannel"), nodes[0].host)?;
    let mut watch = Command::new(programs::ours("cli")?);
    watch.args(["watch-containers", "--docker=", "--podman=", "--list"]).arg(list);
    watch.arg("--cni-state").arg(pod.dir.join("data"));
    let mut watcher = Process::spawn("watch-containers", watch, &overlay.file("watcher.log"))?;
    let wait_cli_prints = |args: &[&str], expected: &str| {
        wait_for(expected, TIMEOUT, || {
            let mut cli = fabric.outside.command(programs::ours("cli")?)?;
            let out = command::run(cli.args(args).env("WEFT_ENDPOINTS", format!("http://{ROUTER}:2379")))?;
            ensure!(out.health_report()?.contains(expected), "{out}");
            Ok(())
        })
    };

    let mut config = pod.flannel_config(&overlay);
    config["runtimeConfig"] = json!({"aliases": ["Orders"]});
    let (address, added) = pod.add(&config)?;
    let server: IpAddr = added["dns"]["nameservers"][0].as_str().context("a DNS server")?.parse()?;
    let client = pod.ns.enter(|| DnsClient::new(server, ONE_TRY))??;
    wait_for("the pod's name", TIMEOUT, || {
        ensure!(
            client.lookup("db-0.shop.weft.internal")? == [address],
            "the name resolves to the wrong address"
        );
        Ok(())
    })?;
    wait_cli_prints(&["containers"], &format!("{address}  db-0.shop orders\n"))?;
    wait_cli_prints(&["containers", "-o", "json"], &format!(r#""addresses":["{address}"]"#))?;
    wait_cli_prints(&["health"], &format!("{}: no list of containers", nodes[1].host.address))?;

    pod.call("DEL", &config)?.ok()?;
    wait_cli_prints(&["health"], "containers: 0 in the overlay, 1 problem")?;

    // A host without a container runtime needs no list.
    nodes[1].host.ns.ip("link del docker0")?;
    wait_cli_prints(&["health"], "containers: 0 in the overlay, no problems")?;

    watcher.kill9()?;
    wait_cli_prints(&["health"], "weft-containers.service is not running")
}

/// A network namespace that CNI plugins attach to a host.
struct Pod<'f> {
    ns: Namespace,
    host: &'f Host,
    dir: PathBuf,
}

impl<'f> Pod<'f> {
    fn new(dir: PathBuf, host: &'f Host) -> Result<Self> {
        std::fs::create_dir(&dir)?;
        symlink(programs::ours("cli")?, dir.join("flannel"))?;
        Ok(Self { ns: Namespace::new("pod")?, host, dir })
    }

    fn flannel_config(&self, overlay: &Overlay<'_>) -> Value {
        json!({
            "cniVersion": "0.3.1", "name": "cbr0", "type": "flannel",
            "subnetFile": overlay.file(&self.host.address.to_string()).join("subnet.env"),
            "dataDir": self.dir.join("data"), "ipam": {"dataDir": self.dir.join("ipam")},
            "delegate": {"hairpinMode": true, "isDefaultGateway": true},
        })
    }

    /// Runs CNI ADD. Returns the pod's address and the full CNI result.
    fn add(&self, config: &Value) -> Result<(Ipv4Addr, Value)> {
        let added: Value = serde_json::from_str(self.call("ADD", config)?.ok()?)?;
        let address = added["ips"][0]["address"].as_str().context("an address")?;
        Ok((address.split('/').next().unwrap_or_default().parse()?, added))
    }

    /// Calls the configuration's plugin as container runtimes do.
    fn call(&self, cni_command: &str, config: &Value) -> Result<Output> {
        let name = config["type"].as_str().context("a plugin")?;
        let dir = if name == "flannel" { &self.dir } else { Path::new(PLUGINS) };
        let mut plugin = self.host.ns.command(dir.join(name))?;
        plugin.env("CNI_COMMAND", cni_command).env("CNI_CONTAINERID", "pod").env("CNI_NETNS", self.ns.path());
        plugin.env("CNI_IFNAME", "eth0").env("CNI_PATH", PLUGINS);
        plugin.env("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=db-0");
        command::run_with(&mut plugin, config.to_string().as_bytes(), TIMEOUT)
    }
}

fn run_containers(host: &Host, lists: &Path, dir: &Path, script: &str) -> Result<Output> {
    let mut shell: Command = host.ns.command(programs::tool("unshare")?)?;
    shell.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child=SIGKILL",
        "--mount-proc",
        "sh",
        "-c",
        RUN_CONTAINERS,
        "sh",
    ]);
    shell.arg(lists).arg(dir).arg(programs::tool("busybox")?).arg(script).arg(programs::ours("cli")?);
    command::run_with(&mut shell, b"", TIMEOUT)
}
