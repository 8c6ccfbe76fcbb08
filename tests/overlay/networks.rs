//! Tests several overlay networks on one host, set up as flannel documents it: one overlayd per network, each
//! with its own prefix, subnet file and VNI.

use std::os::unix::fs::{lchown, symlink};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, Host, ROUTER};
use weft_tests::http;
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::Process;
use weft_tests::programs;
use weft_tests::testbed::RUST;
use weft_tests::wait::{SOON, wait_for};

const CONFIG: &str = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan"}}"#;

/// The `overlayd` of a second network, `/blue/network`. Its files are in the same directory as the first
/// network's.
struct BlueDaemon {
    daemon: Process,
    file: PathBuf,
}

impl BlueDaemon {
    fn start(overlay: &Overlay<'_>, host: &Host, config: &str, flags: &[&str]) -> Result<Self> {
        overlay.store().set("/blue/network/config", config)?;
        let dir = overlay.file(&host.address.to_string());
        let file = dir.join("blue.env");
        let mut command = host.ns.command(programs::ours("overlayd")?)?;
        command.arg(format!("-etcd-endpoints=http://{ROUTER}:2379")).arg("-etcd-prefix=/blue/network");
        command.arg(format!("-subnet-file={}", file.display())).args(["-iface=eth0", "-ip-masq"]).args(flags);
        let name = format!("blue overlayd on {}", host.address);
        Ok(Self { daemon: Process::spawn(&name, command, &dir.join("blue.log"))?, file })
    }

    fn ready(mut self) -> Result<Self> {
        self.daemon.wait_for_log(": ready subnet=", SOON)?;
        Ok(self)
    }

    /// Checks that the daemon fails without leaving a lease, and returns its last log line.
    fn refused(mut self, overlay: &Overlay<'_>) -> Result<String> {
        let status = self.daemon.wait_exit(SOON)?;
        ensure!(status.code() == Some(1), "{status}: {}", self.daemon.log());
        let leases = overlay.store().get("/v2/keys/blue/network/subnets")?;
        ensure!(leases.status == 404, "a lease was taken: {}", leases.text());
        let log = self.daemon.log();
        Ok(log.lines().last().context("nothing in the log")?.to_owned())
    }
}

fn rules(host: &Host) -> Result<String> {
    let nat = host.ns.run("iptables", "-t nat -S POSTROUTING")?;
    let forward = host.ns.run("iptables", "-S FORWARD")?;
    Ok(format!("{}{}", nat.ok()?, forward.ok()?))
}

fn wait_for_rules_of(host: &Host, networks: &[&str]) -> Result<()> {
    wait_for("the rules of both networks", SOON, || {
        let rules = rules(host)?;
        for network in networks {
            let count = rules.matches(&format!("-s {network}")).count();
            let wanted = 7;
            ensure!(count == wanted, "{count} rules name {network}, not {wanted}: {rules}");
        }
        Ok(())
    })
}

#[test]
fn two_networks_share_hosts_and_port() -> Result<()> {
    two_networks(&["-datapath=kernel"])
}

#[test]
fn two_networks_share_hosts_and_port_with_the_rust_data_path() -> Result<()> {
    two_networks(RUST)?;
    two_networks(&["-datapath=rust", "-datapath-user-space", "-datapath-queues=2"])
}

fn two_networks(flags: &[&str]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let nodes: Vec<Node<'_>> = vec![overlay.node(0, flags)?, overlay.node(1, flags)?];
    let config = r#"{"Network": "172.21.0.0/16", "Backend": {"Type": "vxlan", "VNI": 2}}"#;
    let mut blues = Vec::new();
    for host in &fabric.hosts {
        blues.push(BlueDaemon::start(&overlay, host, config, flags)?.ready()?);
    }
    // Ping between the hosts in both networks, which share one UDP port.
    for (device, network) in [("flannel.1", "172.17."), ("flannel.2", "172.21.")] {
        let output = fabric.hosts[1].ns.ip(&format!("-o -4 address show dev {device}"))?;
        let address = output.split_ascii_whitespace().find(|word| word.starts_with(network));
        let address = address.and_then(|a| a.split('/').next()).with_context(|| output.clone())?.to_owned();
        wait_for("an echo", SOON, || {
            fabric.hosts[0].ns.run("ping", &format!("-c 1 -W 1 {address}"))?.ok().map(drop)
        })?;
    }
    // Each daemon has its own status socket next to its subnet file, and neither removes the other's rules.
    let socket = blues[0].file.with_file_name("overlayd-blue.sock");
    let request = http::Request { target: "/v1/datapath", ..Default::default() };
    let status = http::send_unix(&socket, &request, SOON)?.json()?;
    ensure!(status["device"] == "flannel.2", "{status}");
    ensure!(
        nodes[0].datapath_status()?["device"] == "flannel.1",
        "the first network's socket is served by another daemon"
    );
    wait_for_rules_of(&fabric.hosts[0], &["172.17.0.0/16", "172.21.0.0/16"])
}

#[test]
fn each_network_has_an_nftables_table_of_its_own() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let config = CONFIG.replace("\"Backend\"", "\"EnableNFTables\": true, \"Backend\"");
    let overlay = Overlay::new(&fabric, &config)?;
    let _node = overlay.node(0, &["-iptables-resync=1"])?;
    let host = &fabric.hosts[0];
    let second =
        r#"{"Network": "172.21.0.0/16", "EnableNFTables": true, "Backend": {"Type": "vxlan", "VNI": 2}}"#;
    let _blue = BlueDaemon::start(&overlay, host, second, &["-iptables-resync=1"])?.ready()?;
    let check_separate_tables = || -> Result<()> {
        let first = ("flannel-ipv4", "172.17.0.0/16");
        let second = ("flannel-ipv4-2", "172.21.0.0/16");
        for ((table, own), (_, other)) in [(first, second), (second, first)] {
            let rules = host.ns.run("nft", &format!("list table ip {table}"))?;
            ensure!(rules.ok()?.contains(own) && !rules.stdout.contains(other), "{rules}");
        }
        Ok(())
    };
    wait_for("both tables", SOON, check_separate_tables)?;
    host.ns.run("nft", "delete table ip flannel-ipv4-2")?.ok()?;
    wait_for("both tables again", SOON, check_separate_tables)
}

#[test]
fn rules_of_a_former_address_range_stay_when_another_network_uses_it() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut node = overlay.node(0, &["-iptables-resync=1"])?;
    node.kill9()?;
    // The first network moves to other addresses, and the second takes the old ones.
    let config = CONFIG.replace("172.17", "172.18");
    overlay.store().set("/coreos.com/network/config", &config)?;
    let second = r#"{"Network": "172.17.0.0/16", "Backend": {"Type": "vxlan", "VNI": 2}}"#;
    let _blue = BlueDaemon::start(&overlay, &fabric.hosts[0], second, &["-iptables-resync=1"])?.ready()?;
    node.start()?;
    wait_for_rules_of(&fabric.hosts[0], &["172.17.0.0/16", "172.18.0.0/16"])?;
    let deleted = format!("{}", node.process()?.log().matches("iptables -D").count());
    ensure!(deleted == "0", "{deleted} rules were removed: {}", node.process()?.log());
    Ok(())
}

#[test]
fn conflicts_between_networks_are_rejected_before_a_lease_is_taken() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = Overlay::new(&fabric, CONFIG)?;
    let mut node = overlay.node(0, &["-datapath=rust"])?;
    let host = &fabric.hosts[0];
    let holder = format!("process {} (overlayd)", node.process()?.pid());

    let same_vni = r#"{"Network": "172.21.0.0/16", "Backend": {"Type": "vxlan"}}"#;
    let why = BlueDaemon::start(&overlay, host, same_vni, &[])?.refused(&overlay)?;
    let expected = format!(
        "the network /blue/network has the VNI 1, which the network /coreos.com/network already uses on \
         this host ({holder}): set another Backend.VNI in one of the two configs (only the vxlan backend \
         has this option), and restart overlayd on all hosts"
    );
    ensure!(why.contains(&expected), "{why}");

    let socket =
        format!("-status-socket={}", overlay.file(&host.address.to_string()).join("overlayd.sock").display());
    let second = r#"{"Network": "172.21.0.0/16", "Backend": {"Type": "vxlan", "VNI": 2}}"#;
    let why = BlueDaemon::start(&overlay, host, second, &[&socket])?.refused(&overlay)?;
    let expected = "overlayd.sock: another overlayd answers there: stop it, or give each network a \
        -subnet-file of its own";
    ensure!(why.contains(expected), "{why}");

    host.ns.ip("link add other up type vxlan external dstport 4789")?;
    let taken = r#"{"Network": "172.21.0.0/16", "Backend": {"Type": "vxlan", "VNI": 2, "Port": 4789}}"#;
    let why = BlueDaemon::start(&overlay, host, taken, &["-datapath=kernel"])?.refused(&overlay)?;
    let expected =
        "UDP port 4789 is taken by the VXLAN device other, which does not share it: set another Backend.Port";
    ensure!(why.contains(expected), "{why}");

    let link = overlay.file("link");
    symlink("/etc", &link)?;
    lchown(&link, Some(4711), None)?;
    let file = format!("-subnet-file={}", link.join("subnet.env").display());
    let why = BlueDaemon::start(&overlay, host, second, &[&file])?.refused(&overlay)?;
    let expected = "link/subnet.env: link is a symbolic link that belongs to user 4711, and is not followed: \
        use a path without it";
    ensure!(why.contains("flag -subnet-file: ") && why.contains(expected), "{why}");
    Ok(())
}
