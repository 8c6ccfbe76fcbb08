//! Tests that every outage is noticed. For each of the [`FAULTS`], an alert must fire in a real Prometheus,
//! `cli health` must name the host and the cause, and the fix must end both. Also tests the dashboard, and
//! that the path monitor raises no false alarms.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use weft_tests::fabric::{Fabric, HOSTS, tcp_exchange};
use weft_tests::nodes::{CONFIG_KEY, Node, Overlay};
use weft_tests::pki;
use weft_tests::volume::Volume;
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::monitored_cluster::{ALERTS, CERTIFICATES, CONFIG, FAULTY, MonitoredCluster, TWIN_MAC};

const DASHBOARD: &str = include_str!("../../packaging/monitoring/weft-dashboard.json");
/// The address of the faulty host.
const HOST: &str = "192.168.31.65";
/// The name of the faulty host's member.
const MEMBER: &str = "etcd02";

type Action = fn(&mut MonitoredCluster<'_>) -> Result<()>;

struct Fault {
    name: &'static str,
    inject: Action,
    alert: &'static str,
    /// The problem code that `cli health` reports, and parts of its message. The first part is the host,
    /// which the message must name before its first colon.
    finding: Option<(&'static str, &'static [&'static str])>,
    fix: Fix,
}

enum Fix {
    /// The test runs the command in the message that begins with these words.
    Paste(&'static str),
    /// The test removes the cause, because the fix is not a command or needs systemd.
    Do(Action),
    /// The alert keeps firing for the rest of the test.
    None,
}

#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "a method is not generic over its type's lifetime"
)]
const FAULTS: &[Fault] = &[
    Fault {
        name: "a firewall outside the hosts",
        inject: |cluster| cluster.drop_tunnel_packets(""),
        alert: "WeftPathFails",
        finding: Some(("path-tunnel", &[HOST, "no longer carries"])),
        fix: Fix::Do(|cluster| cluster.repair_network()),
    },
    Fault {
        name: "30% packet loss",
        inject: |cluster| cluster.drop_tunnel_packets("numgen random mod 100 < 30"),
        alert: "WeftPathFails",
        finding: Some(("path-sustained-loss", &[HOST])),
        fix: Fix::Do(|cluster| cluster.repair_network()),
    },
    Fault {
        name: "an MTU black hole",
        inject: |cluster| cluster.drop_tunnel_packets("ip length > 1400"),
        alert: "WeftPathFails",
        finding: Some(("path-length", &[HOST])),
        fix: Fix::Do(|cluster| cluster.repair_network()),
    },
    Fault {
        name: "a duplicate address",
        inject: |cluster| {
            cluster.add_twin(&[2])?;
            wait_for_duplicate_in_ping_mesh(cluster)
        },
        alert: "WeftProblem",
        finding: Some(("same-address", &[HOST, TWIN_MAC])),
        fix: Fix::Do(|cluster| cluster.remove_twin()),
    },
    Fault {
        name: "a duplicate address that cuts the host off from the store",
        inject: |cluster| cluster.add_twin(&[0, 2]),
        alert: "WeftPathFails",
        finding: Some(("same-address", &[HOST, TWIN_MAC])),
        fix: Fix::Do(|cluster| cluster.remove_twin()),
    },
    Fault {
        name: "a dead upstream DNS server",
        inject: |cluster| cluster.stop_upstream(),
        alert: "WeftNamesFail",
        finding: Some(("names-server", &[HOST, "192.168.31.1:53"])),
        fix: Fix::Do(|cluster| cluster.start_upstream()),
    },
    Fault {
        name: "a missing container list",
        inject: |cluster| {
            cluster.list = None;
            std::fs::remove_file(cluster.dir.join("list.json")).or(Ok(()))
        },
        alert: "WeftNamesFail",
        finding: Some(("names-no-list", &[])),
        fix: Fix::Do(|cluster| cluster.write_list()),
    },
    Fault {
        name: "a service whose replicas all crash",
        inject: |cluster| cluster.list_replicas(0, 1),
        alert: "WeftServiceDown",
        finding: Some(("service-down", &["web.shop", "0/3"])),
        fix: Fix::Do(|cluster| cluster.list_replicas(1, 0)),
    },
    Fault {
        name: "a service with some crashing replicas",
        inject: |cluster| cluster.list_replicas(1, 1),
        alert: "WeftServiceDegraded",
        finding: Some(("service-degraded", &["web.shop", "3/6"])),
        fix: Fix::Do(|cluster| cluster.list_replicas(0, 0)),
    },
    Fault {
        name: "a failed backup of volumes",
        inject: |cluster| cluster.report_backup(Some("the disk is full")),
        alert: "WeftVolumeBackupFails",
        finding: Some(("volume-backup-failed", &[HOST, "the disk is full"])),
        fix: Fix::Do(|cluster| cluster.report_backup(None)),
    },
    Fault {
        name: "disabled forwarding",
        inject: |cluster| cluster.paste("sysctl -w net.ipv4.ip_forward=0"),
        alert: "WeftProblem",
        finding: Some(("ip-forward", &[HOST])),
        fix: Fix::Paste("sysctl -w"),
    },
    Fault {
        name: "a changed network config",
        inject: |cluster| cluster.paste("cli overlay config Backend.Port=4789"),
        alert: "WeftProblem",
        finding: Some(("config-differs", &[HOST])),
        fix: Fix::Do(|cluster| cluster.put(CONFIG_KEY, CONFIG)),
    },
    Fault {
        name: "a crash loop",
        inject: |cluster| (0..4).try_for_each(|_| crash(cluster)),
        alert: "WeftCrashLoop",
        finding: Some(("crash-loop", &[HOST])),
        fix: Fix::None,
    },
    Fault {
        name: "a paused fast path",
        inject: |cluster| {
            let socket = cluster.overlay.file(&format!("{HOST}/overlayd.sock"));
            let pause = format!("cli overlay datapath --socket {} --pause 10m", socket.display());
            wait_for("the pause", TIMEOUT, || cluster.paste(&pause))
        },
        alert: "WeftShortcutOff",
        finding: None,
        fix: Fix::Do(|cluster| cluster.restart()),
    },
    Fault {
        name: "a host that starts with another VNI",
        inject: |cluster| {
            cluster.paste("cli overlay config Backend.VNI=4096")?;
            cluster.restart()?;
            cluster.put(CONFIG_KEY, CONFIG)
        },
        alert: "WeftPathFails",
        finding: Some(("config-differs", &[HOST, "restart overlayd"])),
        fix: Fix::Do(|cluster| cluster.restart()),
    },
    Fault {
        name: "a firewall that drops only the probes",
        inject: |cluster| cluster.paste(&format!("nft '{}'", crate::path_monitor::DROP_PROBES)),
        alert: "WeftPathUnmonitored",
        finding: None,
        fix: Fix::Do(|cluster| cluster.paste("nft delete table inet probes")),
    },
    Fault {
        name: "isolation that ends without a request",
        inject: |cluster| {
            cluster.put(CONFIG_KEY, &CONFIG.replacen('{', r#"{"Isolate": true, "#, 1))?;
            cluster.restart()?;
            cluster.put(CONFIG_KEY, CONFIG)?;
            cluster.restart()
        },
        alert: "WeftProtectionEnded",
        finding: Some(("protection-ended", &[HOST])),
        fix: Fix::Paste("cli overlay acknowledge"),
    },
    Fault {
        name: "a clock that is ahead",
        inject: |cluster| cluster.restart_with_clock(3600),
        alert: "WeftClockSkew",
        finding: Some(("clock", &[HOST, "ahead of"])),
        fix: Fix::Do(|cluster| cluster.restart_with_clock(0)),
    },
    Fault {
        name: "a clock that is behind",
        inject: |cluster| cluster.restart_with_clock(-3600),
        alert: "WeftClockSkew",
        finding: Some(("clock", &[HOST, "behind"])),
        fix: Fix::Do(|cluster| cluster.restart_with_clock(0)),
    },
    Fault {
        name: "a stopped overlayd",
        inject: |cluster| cluster.nodes[FAULTY].stop(),
        alert: "WeftOverlaydDown",
        finding: Some(("overlayd-stopped", &[HOST])),
        fix: Fix::Do(|cluster| cluster.nodes[FAULTY].start()),
    },
    Fault {
        name: "an old backup",
        inject: |cluster| cluster.put("/weft/backup", "1700000000 web1:/old.db"),
        alert: "WeftBackupOld",
        finding: Some(("backup-old", &[])),
        fix: Fix::Do(|cluster| cluster.back_up()),
    },
    Fault {
        name: "a slow disk",
        inject: |cluster| {
            cluster.frozen = Some(cluster.volume.freeze()?);
            cluster.put("key", "value")
        },
        alert: "WeftDiskSlow",
        finding: Some(("slow-disk", &[MEMBER])),
        fix: Fix::Do(|cluster| cluster.frozen.take().map(drop).context("the disk is not frozen")),
    },
    Fault {
        name: "a disk that fills up",
        inject: |cluster| cluster.volume.fill(900 << 20),
        alert: "WeftDiskLow",
        finding: None,
        fix: Fix::Do(|cluster| cluster.volume.clear()),
    },
    Fault {
        name: "a full disk",
        inject: |cluster| cluster.volume.fill(8 << 20),
        alert: "WeftAlarm",
        finding: Some(("member-unhealthy", &[MEMBER, "NOSPACE"])),
        fix: Fix::Do(|cluster| cluster.volume.clear()),
    },
    Fault {
        name: "certificates that expire soon",
        inject: |cluster| pki::init(cluster.dir, &format!("{CERTIFICATES} --reuse-ca --force --expiry 243h")),
        alert: "WeftCertificateExpires",
        finding: Some(("certificate", &[MEMBER])),
        fix: Fix::Paste("cli pki init"),
    },
    Fault {
        name: "a dead member",
        inject: |cluster| cluster.overlay.store.members[FAULTY].kill9(),
        alert: "WeftMemberDown",
        finding: Some(("member-unreachable", &[MEMBER])),
        fix: Fix::None,
    },
    Fault {
        name: "a second dead member",
        inject: |cluster| cluster.overlay.store.members[2].kill9(),
        alert: "WeftNoMajority",
        finding: Some(("member-unreachable", &["etcd03"])),
        fix: Fix::None,
    },
];

/// Kills and restarts overlayd, and waits until Prometheus has seen the new process.
fn crash(cluster: &mut MonitoredCluster<'_>) -> Result<()> {
    let query = format!("process_start_time_seconds{{instance='{HOST}:2382'}} < time() - 2");
    let start_time =
        || anyhow::Ok(cluster.prometheus.query(&query)?.pop().context("no sample")?["value"][1].take());
    let before = wait_for("the start time", TIMEOUT, start_time)?;
    cluster.nodes[FAULTY].kill9()?;
    cluster.nodes[FAULTY].start()?;
    wait_for("a new start time", TIMEOUT, || {
        (start_time()? != before).then_some(()).context("it is unchanged")
    })
}

fn wait_for_duplicate_in_ping_mesh(cluster: &MonitoredCluster<'_>) -> Result<()> {
    wait_for("the duplicate address in cli ping-mesh", TIMEOUT, || {
        let out = cluster.cli(&["ping-mesh"])?;
        ensure!(out.exits(1)?.contains(TWIN_MAC) && !out.stdout.contains("firewall"), "{out}");
        Ok(())
    })
}

impl Fault {
    /// Waits until the alert and the finding are both present, or both absent. Returns the finding's message.
    fn wait_until(&self, cluster: &MonitoredCluster<'_>, is_present: bool) -> Result<Option<String>> {
        let state = if is_present { "present" } else { "absent" };
        wait_for(&format!("{} to be {state}", self.alert), TIMEOUT, || {
            let firing = cluster.prometheus.query("ALERTS{alertstate='firing'}")?;
            ensure!(
                firing.iter().any(|alert| alert["metric"]["alertname"] == self.alert) == is_present,
                "{firing:?}"
            );
            Ok(())
        })?;
        // Other tests may keep the disk busy.
        let Some((code, parts)) = self.finding.filter(|(code, _)| is_present || *code != "slow-disk") else {
            return Ok(None);
        };
        let is_expected = |text: &&str| {
            let subject = text.split(": ").next().unwrap_or_default();
            parts.first().is_none_or(|host| subject.contains(host))
                && parts.iter().all(|part| text.contains(part))
        };
        wait_for(&format!("{code} to be {state}"), TIMEOUT, || {
            let out = cluster.cli(&["health", "--strict", "-o", "json"])?;
            let report: Value = serde_json::from_str(&out.stdout)?;
            let findings = report["findings"].as_array().context("no findings")?;
            let texts = |code| {
                findings
                    .iter()
                    .filter(move |finding| finding["code"] == code)
                    .filter_map(|finding| finding["text"].as_str())
            };
            let message = texts(code).find(is_expected);
            // A crash loop is only a warning, because overlayd is running again.
            let must_fail = is_present && code != "crash-loop";
            ensure!(message.is_some() == is_present && (!must_fail || out.code == Some(1)), "{findings:#?}");
            ensure!(code == "overlayd-stopped" || texts("overlayd-stopped").count() == 0, "{findings:#?}");
            ensure!(is_present || texts("no-report").count() == 0, "{findings:#?}");
            Ok(message.map(str::to_owned))
        })
    }

    fn check(&self, cluster: &mut MonitoredCluster<'_>) -> Result<()> {
        self.wait_until(cluster, false).context("before the fault")?;
        (self.inject)(cluster)?;
        let message = self.wait_until(cluster, true)?.unwrap_or_default();
        eprintln!("{}: {message}", self.name);
        wait_for("the other hosts to be ready", TIMEOUT, || {
            ensure!(cluster.prometheus.query(&format!("overlayd_ready{{host!='{HOST}'}} == 1"))?.len() == 2);
            Ok(())
        })?;
        match self.fix {
            Fix::Paste(start) => {
                cluster.paste(
                    message.split('`').find(|quoted| quoted.starts_with(start)).context("no command")?,
                )?;
            }
            Fix::Do(fix) => fix(cluster)?,
            Fix::None => return Ok(()),
        }
        self.wait_until(cluster, false).context("after the fix").map(drop)
    }
}

/// Waits until each peer has answered more than one round of the observer's pings. Only then does a lack of
/// answers count as an outage.
fn wait_until_monitored(observer: &Node<'_>, peers: &[&Node<'_>]) -> Result<()> {
    const PINGS_PER_ROUND: usize = 12;
    let mut rules = vec![("ip seen", format!("ip daddr {} icmp", observer.env.base))];
    rules.extend(observer.env.ipv6_bip.is_some().then(|| ("ip6 seen", "icmpv6".to_owned())));
    let counters = || peers.iter().flat_map(|peer| rules.iter().map(|rule| (&peer.host.ns, rule)));
    for (ns, (table, rule)) in counters() {
        ns.nft(&format!(
            "table {table} {{ chain out {{ type filter hook output priority 0; {rule} type echo-reply \
             counter; }}; }}"
        ))?;
    }
    counters().try_for_each(|(ns, (table, _))| {
        wait_for("more than one round of pings", TIMEOUT, || {
            ensure!(ns.nft_packet_count(table)? > PINGS_PER_ROUND);
            Ok(())
        })
    })
}

fn check_dashboard(cluster: &MonitoredCluster<'_>) -> Result<()> {
    let MonitoredCluster { containers, prometheus, .. } = cluster;
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let query = panel["targets"][0]["expr"].as_str().context("no query")?;
        let query = query.replace("$cluster", ".*").replace("$__rate_interval", "1m");
        wait_for(&query, TIMEOUT, || {
            tcp_exchange(&containers[0].ns, &containers[1].ns, containers[1].address)?;
            cluster.put("key", "value")?;
            let found = prometheus.query(&query)?;
            ensure!(!found.is_empty() && found.iter().all(|sample| sample["value"][1] != "NaN"), "{found:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn every_alert_has_a_fault() {
    let alerts: BTreeSet<&str> =
        ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(alerts, FAULTS.iter().map(|fault| fault.alert).collect());
}

#[test]
fn each_fault_fires_its_alert_and_is_diagnosed_and_each_panel_has_data() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let dir = tempfile::tempdir()?;
    let volume = Volume::with_mib(1400)?;
    let mut cluster = MonitoredCluster::start(&fabric, dir.path(), &volume)?;
    wait_until_monitored(&cluster.nodes[FAULTY], &[&cluster.nodes[0], &cluster.nodes[2]])?;
    check_dashboard(&cluster)?;
    wait_for("a healthy cluster without alerts", TIMEOUT, || {
        let up = cluster.prometheus.query("up == 1")?;
        let firing = cluster.prometheus.query("ALERTS")?;
        ensure!(up.len() == 6 && firing.is_empty(), "{up:?} {firing:?}");
        Ok(())
    })?;
    FAULTS.iter().try_for_each(|fault| fault.check(&mut cluster).context(fault.name))
}

/// Checks that a host reports the peer whose cable is unplugged, but none of the peers that still forward.
fn check_only_outage_is_reported(backend: &str) -> Result<()> {
    const DROP_PINGS: &str = "table inet strict { chain in { type filter hook input priority 0; \
        icmp type echo-request drop; icmpv6 type echo-request drop; }; }";
    let fabric =
        Fabric::new(&[&HOSTS[..], &[[192, 168, 31, 67].into(), [192, 168, 31, 68].into()]].concat())?;
    fabric.add_ipv6()?;
    let networks = r#""Network": "172.17.0.0/16", "EnableIPv6": true, "IPv6Network": "fd00:17::/48""#;
    let overlay = Overlay::new(&fabric, &format!(r#"{{{networks}, "Backend": {backend}}}"#))?;
    let peer = |host| overlay.node(host, &["-monitor-paths=false"]);
    let [mut stalled, mut stopped, filtering, unplugged] = [peer(1)?, peer(2)?, peer(3)?, peer(4)?];
    let mut observer = overlay.node(0, &[])?;
    wait_until_monitored(&observer, &[&stalled, &stopped, &filtering, &unplugged])?;
    stalled.process()?.signal(Signal::SIGSTOP)?;
    stopped.stop()?;
    filtering.host.ns.nft(DROP_PINGS)?;
    fabric.set_cable(4, false)?;
    let observer = observer.process()?;
    let addresses = ["192.168.31.68", "fd99::68"];
    for address in addresses {
        observer.wait_for_log(&format!("no longer carries packets to or from {address}"), TIMEOUT)?;
    }
    fabric.set_cable(4, true)?;
    observer.wait_for_log("the path to 192.168.31.68", TIMEOUT)?;
    let log = observer.log();
    let mut problems = log.lines().filter(|line| line.contains("[path-"));
    ensure!(problems.all(|line| addresses.iter().any(|address| line.contains(address))), "{log}");
    Ok(())
}

#[test]
fn only_outages_are_reported_with_vxlan() -> Result<()> {
    check_only_outage_is_reported(r#"{"Type": "vxlan"}"#)
}

#[test]
fn only_outages_are_reported_without_a_tunnel() -> Result<()> {
    check_only_outage_is_reported(r#"{"Type": "host-gw"}"#)
}

#[test]
fn only_outages_are_reported_with_keepalives() -> Result<()> {
    check_only_outage_is_reported(r#"{"Type": "wireguard", "PersistentKeepaliveInterval": 25}"#)
}
