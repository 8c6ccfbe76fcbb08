//! Tests that `cli reach` names the firewall rule that drops a connection, in a cluster without DNS.

use anyhow::{Result, ensure};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::wait::{TIMEOUT, wait_for};

use crate::mesh_pair::{A, B, ContainerPair};

#[test]
fn rule_of_another_program_is_named_on_either_host() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    for host in &fabric.hosts {
        host.add_docker_rules()?;
    }
    let pair = ContainerPair::new(&fabric, &[])?;
    let [client, server] = [0, 1].map(|host| pair.containers[host].address);
    let wait_verdict = |port: &str, code, text: &str| {
        wait_for(&format!("`{text}` for port {port}"), TIMEOUT, || {
            let out = pair.cli(&["reach", &client.to_string(), &format!("{server}:{port}")])?;
            ensure!(out.exits(code)?.contains(text), "{out}");
            ensure!(!out.stdout.contains("not tested"), "{out}");
            Ok(())
        })
    };
    wait_verdict("5432", 0, ": allowed")?;

    let untraced = ["reach", &client.to_string(), &format!("{server}:5432/sctp")];
    let out = pair.cli(&untraced)?;
    ensure!(out.exits(1)?.contains("SCTP is not traced"), "{out}");
    ensure!(out.stderr.contains("add --accept untraced"), "{out}");
    pair.cli(&[&untraced[..], &["--accept", "untraced"]].concat())?.ok()?;

    let outside = ["reach", &client.to_string(), &format!("{ROUTER}:3306")];
    pair.cli(&outside)?.ok()?;
    fabric.hosts[0].ns.sh("iptables -I DOCKER-USER -p tcp --dport 3306 -j REJECT")?;
    let out = pair.cli(&outside)?;
    ensure!(out.exits(1)?.contains("--dport 3306 -j REJECT"), "{out}");

    // A reply counts, also if DNAT has chosen the server.
    let dnat = format!("PREROUTING -d 10.0.0.10 -p tcp -j DNAT --to {server}");
    fabric.hosts[0].ns.sh(&format!("iptables -t nat -I {dnat}"))?;
    let translated = ["reach", &client.to_string(), "10.0.0.10:3307"];
    pair.cli(&translated)?.ok()?;
    fabric.hosts[0].ns.sh("iptables -I DOCKER-USER -p tcp --dport 3307 -j DROP")?;
    let out = pair.cli(&translated)?;
    ensure!(out.exits(1)?.contains("--dport 3307 -j DROP"), "{out}");

    fabric.hosts[0].ns.sh("iptables -I DOCKER-USER -p tcp --sport 3308 -j DROP")?;
    let out = pair.cli(&["reach", &client.to_string(), &format!("{ROUTER}:3308")])?;
    ensure!(out.exits(1)?.contains("--sport 3308 -j DROP"), "{out}");

    fabric.hosts[1].ns.sh("iptables -I INPUT -p tcp --dport 3309 -j DROP")?;
    let out = pair.cli(&["reach", &client.to_string(), &format!("{}:3309", HOSTS[1])])?;
    ensure!(out.exits(1)?.contains("no reply has arrived"), "{out}");

    let tunnel_rule = "INPUT -p udp --dport 8472 -j DROP";
    fabric.hosts[0].ns.sh(&format!("iptables -I {tunnel_rule}"))?;
    wait_for("a missing reply", TIMEOUT, || {
        let out = pair.cli(&["reach", &client.to_string(), &format!("{server}:5432")])?;
        ensure!(out.exits(1)?.contains("no reply has arrived"), "{out}");
        Ok(())
    })?;
    fabric.hosts[0].ns.sh(&format!("iptables -D {tunnel_rule}"))?;

    fabric.hosts[1].ns.sh("iptables -I DOCKER-USER -p tcp --dport 5432 -j DROP")?;
    wait_verdict(
        "5432",
        1,
        &format!("dropped on {B} by the iptables rule `DOCKER-USER -p tcp -m tcp --dport 5432 -j DROP`"),
    )?;
    wait_verdict("5432/udp", 0, ": allowed")?;

    fabric.hosts[0].ns.nft(&format!(
        "table inet own {{ chain c {{ type filter hook forward priority 5; ip saddr {client} udp dport \
         53 drop; }}; }}"
    ))?;
    wait_verdict(
        "53/udp",
        1,
        &format!("dropped on {A} by the nftables rule `ip saddr {client} udp dport 53 drop`"),
    )?;

    // The rules of iptables-legacy have only counters, which other packets may increase too.
    fabric.hosts[1].ns.sh("iptables-legacy -I FORWARD -p tcp --dport 6379 -j DROP")?;
    wait_verdict("6379", 1, &format!("perhaps dropped on {B} by the iptables-legacy rule `FORWARD -p tcp"))
}
