//! Tests the overlay beside the interfaces, routing rules and packet marks of Tailscale and `NetBird`.

use anyhow::{Result, ensure};
use weft_tests::command::expect_stdout;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::wait::{ONE_TRY, SOON, wait_for};

use crate::mesh_pair::{A, CONFIG, ContainerPair, shell};

fn encrypted_pair(fabric: &Fabric) -> Result<ContainerPair<'_>> {
    let pair = ContainerPair::start(fabric, &CONFIG.replace("vxlan", "wireguard"), &[])?;
    pair.wait_mesh_contains(0, "mesh is complete")?;
    Ok(pair)
}

#[test]
fn a_vpn_cannot_connect_through_the_encrypted_overlay() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = encrypted_pair(&fabric)?;
    let ping = |mark: u32, seconds: u64| {
        fabric.hosts[1].ns.run("ping", &format!("-c 1 -W {seconds} -m {mark} {}", pair.nodes[0].env.base))
    };

    ping(1, SOON.as_secs())?.ok()?;
    for mark in [0x8_0000, 0x1_bd00] {
        expect_stdout(&ping(mark, ONE_TRY.as_secs())?, " 0 received")?;
    }
    pair.wait_health_contains("2 of 2 report, no problems")
}

#[test]
fn captured_traffic_is_reported_with_a_fix_that_works() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let pair = encrypted_pair(&fabric)?;
    let host = &fabric.hosts[1];
    shell(
        host,
        "ip tuntap add tailscale0 mode tun; ip link set tailscale0 up; ip rule add priority 5270 lookup 52",
    )?;

    // The first is an exit node that allows access to the LAN, and the second an accepted route.
    for (routes, destination) in
        [("throw 192.168.31.0/24 table 52; ip route add default", "172.17.0.0/16"), (A, A)]
    {
        shell(host, &format!("ip route add {routes} dev tailscale0 table 52"))?;
        let report = wait_for("the VPN to be reported", SOON, || {
            let out = pair.cli(&["ping-mesh"])?;
            ensure!(
                out.exits(1)?.contains(&format!("Tailscale captures the packets to {destination}")),
                "{out}"
            );
            Ok(out)
        })?;
        pair.run_suggested_command(&report)?;
        pair.wait_mesh_contains(0, "mesh is complete")?;
    }
    Ok(())
}
