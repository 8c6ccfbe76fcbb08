//! Tests who answers DNS queries, owns the isolation tables and encrypts packets when systemd restarts or
//! stops overlayd.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ping, ping_with_long_timeout};
use weft_tests::machine::Root;
use weft_tests::programs;
use weft_tests::wait::{ONE_TRY, TIMEOUT, wait_for};

/// Starts a network with one subnet. With such a long `RestartSec`, no check depends on the machine's speed.
const START: &str = r#"
    useradd --system weft-overlay; ln -s cli /usr/bin/weft-cli
    systemd-run store --data-dir /data
    until cli kv put /coreos.com/network/config \
        '{"Network": "172.17.0.0/16", "SubnetMin": "172.17.5.0", "SubnetMax": "172.17.5.0"}'; do sleep 1; done

    mkdir -p /etc/weft
    printf 'FLANNELD_%s\n' ETCD_ENDPOINTS=http://127.0.0.1:2379 ETCD_CAFILE= ETCD_CERTFILE= ETCD_KEYFILE= \
        DNS=true DNS_UPSTREAM=127.0.0.1 >/etc/weft/overlayd.env
    sed -i 's/^RestartSec=.*/RestartSec=1h/' /etc/systemd/system/overlayd.service
    systemctl daemon-reload
    systemctl start overlayd || { journalctl -u overlayd; false; }
"#;
const KILL: &str = "pid=$(systemctl show --value -p MainPID overlayd); [ $pid != 0 ]; kill -KILL $pid
    while [ -e /proc/$pid ]; do sleep 0.01; done";
/// A query for the IPv4 address of `db.weft.internal`.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x02db\x04weft\x08internal\0\0\x01\0\x01";

/// Creates a disk with the binaries, and with overlayd's units from this directory of the repository.
fn disk_with_units(directory: &str) -> Result<Root> {
    let disk = Root::new()?;
    for program in ["store", "overlayd", "cli"] {
        fs::copy(programs::ours(program)?, disk.file("/usr/bin").join(program))?;
    }
    for unit in ["overlayd.service", "overlayd-names.service"] {
        let packaged = format!("{}/../../{directory}/{unit}", env!("CARGO_MANIFEST_DIR"));
        fs::copy(packaged, disk.file("/etc/systemd/system").join(unit))?;
    }
    Ok(disk)
}

#[test]
fn killed_overlayd_restarts_at_once_unless_it_keeps_crashing_or_is_being_stopped() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let host = &fabric.hosts[0];
    let disk = disk_with_units("packaging")?;
    let machine = disk.boot(&host.ns)?;
    let run = |script: &str| machine.run(script)?.ok().map(drop);
    let wait_for_state = |state: &str| {
        wait_for(state, TIMEOUT, || run(&format!("systemctl show overlayd | grep -x SubState={state}")))
    };
    run(START)?;
    host.add_docker0("172.17.5.1/24", 1450)?;

    let client = host.ns.enter(|| UdpSocket::bind("172.17.5.1:0"))??;
    client.connect("172.17.5.1:53")?;
    client.set_read_timeout(Some(TIMEOUT))?;
    let resolve = || client.send(QUERY).and_then(|_| client.recv(&mut [0; 512])).context("no DNS response");
    wait_for("the DNS server", TIMEOUT, resolve)?;

    for event in ["systemctl restart overlayd", KILL] {
        run(event)?;
        resolve().context(event)?;
        wait_for_state("running")?;
    }
    run("! journalctl -u overlayd-names | grep Started").context("the fallback has delayed a restart")?;

    // A time in the future stays recent, however long the steps above have taken.
    run(&format!("touch -c -d tomorrow /run/overlayd.service.killed; {KILL}"))?;
    wait_for_state("auto-restart")?;

    // The stop is still pending when overlayd is killed.
    run(r"printf '[Service]\nKillSignal=SIGCONT\n' >>/etc/systemd/system/overlayd.service
        systemctl daemon-reload; systemctl restart overlayd; rm /run/overlayd.service.killed
        systemctl --no-block stop overlayd")?;
    run(KILL)?;

    // Queries are lost when systemd closes the sockets.
    client.set_read_timeout(Some(ONE_TRY))?;
    wait_for("the fallback server", TIMEOUT, resolve)?;
    wait_for_state("failed")
}

/// Holds the start of both units for as long as `/run/hold` exists, so that the test can act between two
/// processes.
const HOLD_STARTS: &str = r#"
    for unit in overlayd overlayd-names; do
        printf '%s\n' '[Service]' 'Environment=WEFT_HANDOVER_SEC=600' \
            'ExecStartPre=+/bin/sh -c "touch /run/held; while [ -e /run/hold ]; do sleep 0.1; done"' \
            >>/etc/systemd/system/$unit.service
    done
"#;

const FREEZE_HANDOVER: &str = "kill -STOP $(grep -lsx weft-handover /proc/[0-9]*/comm | cut -d/ -f3)";

/// Succeeds if there is only one handover process, and it is not waiting for a successor.
const IS_HANDED_OVER: &str =
    "[ $(grep -sx weft-handover /proc/[0-9]*/comm | wc -l) = 1 ] && ! grep weft/handover /proc/net/unix";

#[test]
fn dns_and_isolation_continue_between_two_processes() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let host = &fabric.hosts[0];
    let disk = disk_with_units("packaging")?;
    let machine = disk.boot(&host.ns)?;
    let run = |script: &str| machine.run(script)?.ok().map(drop);
    let wait_until = |script: &str| wait_for(script, TIMEOUT, || run(script));
    run(HOLD_STARTS)?;
    run(&START.replace(r#"{"Network""#, r#"{"Isolate": true, "Network""#))?;
    host.add_docker0("172.17.5.1/24", 1450)?;

    let client = host.ns.enter(|| UdpSocket::bind("172.17.5.1:0"))??;
    client.connect("172.17.5.1:53")?;
    client.set_read_timeout(Some(TIMEOUT))?;
    let tables =
        || anyhow::Ok(host.ns.run("nft", "list tables")?.ok()?.matches("overlayd-separation-").count());
    let check = || {
        client.send(QUERY).and_then(|_| client.recv(&mut [0; 512])).context("no DNS response")?;
        host.ns.nft("flush ruleset")?;
        ensure!(tables()? == 2, "the flush has removed an isolation table");
        Ok(())
    };
    wait_for("DNS and isolation", TIMEOUT, check)?;
    wait_until("ls /var/lib/weft/overlay/*snapshot*")?;

    // A handover process that dies is replaced.
    run("pid=$(grep -lsx weft-handover /proc/[0-9]*/comm | cut -d/ -f3); kill -KILL $pid
        while [ -e /proc/$pid ]; do sleep 0.01; done")?;
    wait_until(IS_HANDED_OVER)?;

    for (action, next) in [
        (KILL, "overlayd"),
        // A second kill would otherwise count as a crash loop.
        (&format!("rm /run/overlayd.service.killed; {FREEZE_HANDOVER}; {KILL}"), "overlayd"),
        (&format!("{FREEZE_HANDOVER}; systemctl --no-block restart overlayd"), "overlayd"),
        (
            "cp /usr/bin/overlayd /new; install /new /usr/bin/overlayd; systemctl --no-block restart \
             overlayd",
            "overlayd",
        ),
        ("systemctl --no-block stop overlayd", "overlayd-names"),
        (&KILL.replace("overlayd", "overlayd-names"), "overlayd-names"),
        ("systemctl --no-block start overlayd", "overlayd"),
    ] {
        run(&format!("rm /run/held; touch /run/hold; {action}"))?;
        wait_until("test -e /run/held")?;
        check().with_context(|| format!("during `{action}`"))?;

        run("rm /run/hold")?;
        wait_until(&format!("systemctl is-active {next} && {IS_HANDED_OVER}"))?;
        check().with_context(|| format!("after `{action}`"))?;
    }
    run("! journalctl | grep 'nftables refuses'")?;

    // A process that freezes during the handover delays its successor only for a limited time.
    run("echo WEFT_HANDOVER_SEC=10 >>/etc/weft/overlayd.env; systemctl restart overlayd")?;
    wait_until(IS_HANDED_OVER)?;
    run("rm /run/held; touch /run/hold; systemctl --no-block restart overlayd")?;
    wait_until("test -e /run/held")?;
    run(&format!("{FREEZE_HANDOVER}; rm /run/hold"))?;
    wait_until(&format!("systemctl is-active overlayd && {IS_HANDED_OVER}"))?;
    wait_for("DNS and isolation after a frozen handover", TIMEOUT, check)?;

    // Without a successor, the tables become removable.
    run("echo WEFT_HANDOVER_SEC=1 >>/etc/weft/overlayd.env; systemctl restart overlayd
        touch /run/hold; systemctl stop overlayd")?;
    wait_for("the end of the handover", TIMEOUT, || host.ns.nft("delete table inet overlayd-separation-1"))
}

/// Hosts with an older systemd have no WireGuard in their kernel, so a process carries the traffic.
#[test]
fn older_units_keep_an_encrypted_network_up_without_overlayd() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let disks = [disk_with_units("packaging/older-systemd")?, disk_with_units("packaging/older-systemd")?];
    let machines = [disks[0].boot(&fabric.hosts[0].ns)?, disks[1].boot(&fabric.hosts[1].ns)?];

    let store = format!("http://{}:2379", HOSTS[0]);
    let start_store = format!(
        r#"systemd-run store --data-dir /data --listen-client-urls {store} --advertise-client-urls {store}
        until cli --endpoints {store} set /coreos.com/network/config \
            '{{"Network": "172.17.0.0/16", "Backend": {{"Type": "wireguard"}}}}'; do sleep 1; done"#
    );
    machines[0].run(&start_store)?.ok()?;
    let start_overlayd = format!(
        r"ln -s cli /usr/bin/weft-cli; mkdir -p /etc/weft
        printf 'FLANNELD_%s\n' ETCD_ENDPOINTS={store} ETCD_CAFILE= ETCD_CERTFILE= ETCD_KEYFILE= \
            WIREGUARD_IMPLEMENTATION=built-in >/etc/weft/overlayd.env
        systemctl start overlayd"
    );
    for machine in &machines {
        machine.run(&start_overlayd)?.ok()?;
    }

    let run = |script: &str| anyhow::Ok(machines[1].run(script)?.ok()?.to_owned());
    let subnet = run(". /run/flannel/subnet.env; echo ${FLANNEL_SUBNET%1/24}0")?;
    let tunnel_address: Ipv4Addr = subnet.trim().parse()?;
    let client = &fabric.hosts[0].ns;
    wait_for("the tunnel", TIMEOUT, || ping(client, tunnel_address, 56))?;

    let find_process = "grep -lsx weft-wireguard /proc/[0-9]*/comm || true";
    let process = run(find_process)?;
    ensure!(!process.is_empty(), "the built-in WireGuard is not running");
    for action in ["restart", "stop", "start"] {
        run(&format!("systemctl {action} overlayd"))?;
        ensure!(run(find_process)? == process, "`systemctl {action}` has ended the built-in WireGuard");
        ping_with_long_timeout(client, tunnel_address, 56).context(action)?;
    }
    Ok(())
}
