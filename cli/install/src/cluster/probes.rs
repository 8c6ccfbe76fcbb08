//! Probes the network between the hosts: which ports they reach, which hosts are behind NAT, and which
//! address a tunnel uses.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Result, bail, ensure};
use cli_common::hosts::Host;
use cli_protocol::cluster::{
    ports::{OVERLAY, PEER},
    requests,
    wire::{Port, ProbeTarget, Reachability, Tunnel},
};
use futures_util::future::{join_all, try_join_all};

use super::{
    planning::{
        address::{external_addresses, find_address, ssh_address},
        inspected::InspectedHost,
        nat,
        nat::{Arrivals, Participant},
        ports,
        ports::ProbeResult,
        target::Target,
        tunnel,
    },
    remote::Remote,
};

/// The number of other hosts whose overlay UDP port each host probes.
const UDP_PROBE_PEERS: usize = 8;

/// Tests which ports are reachable. Skips a UDP port that a VXLAN device already holds.
pub(crate) async fn test_ports(
    remote: &impl Remote,
    hosts: &[(&Host, &InspectedHost)],
) -> Result<Vec<ProbeResult>> {
    // If no port is about to be used for the first time, the services and `ping-mesh` show any blocked one.
    let works = |host: &Host, inspected: &InspectedHost| {
        let gets_member = host.is_store && !inspected.has_data();
        inspected.runs("overlayd") && !inspected.tunnel_ports.is_new && !gets_member
    };
    if hosts.iter().all(|(host, inspected)| works(host, inspected)) {
        return Ok(Vec::new());
    }
    let answering = join_all(hosts.iter().map(async |&(host, machine)| {
        let free = answer(remote, machine, ports::required(host, machine)).await?;
        // If a TCP port is not free, the running store answers there.
        let answers = |port: &Port| matches!(port, Port::Tcp(_)) || free.contains(port);
        anyhow::Ok(ports::required(host, machine).into_iter().filter(answers).collect())
    }));
    let answering = answering.await.into_iter().collect::<Result<Vec<_>>>()?;
    let all: Vec<(&Host, Vec<Port>)> = hosts.iter().map(|(host, _)| *host).zip(answering).collect();
    let results = join_all(hosts.iter().enumerate().map(async |(from, &(host, machine))| {
        // Behind NAT, a store host also probes itself, because it reaches its own member through the public
        // address.
        let count = all.len() + usize::from(host.is_store && host.public.is_some());
        let others = (1..count).map(|step| &all[(from + step) % all.len()]);
        let mut targets = Vec::new();
        let mut receivers = Vec::new();
        let reachable = others.filter_map(|(other, ports)| Some((other, other.address_for(host)?, ports)));
        for (nth, (other, address, ports)) in reachable.enumerate() {
            for &port in ports {
                let is_needed = match port {
                    Port::Tcp(_) => host.is_store || port != PEER,
                    Port::Udp(_) => nth < UDP_PROBE_PEERS && other.name != host.name,
                };
                if is_needed {
                    targets.push(ProbeTarget { address, port });
                    receivers.push(other.reached_at());
                }
            }
        }

        let reached = reach(remote, machine, targets).await?;
        anyhow::Ok(
            reached
                .into_iter()
                .zip(receivers)
                .map(|(reached, to)| ProbeResult { from: host.name.clone(), to, reached })
                .collect::<Vec<_>>(),
        )
    }));
    let results = results.await.into_iter().collect::<Result<Vec<_>>>()?;
    // Free the ports for the services.
    let free = hosts.iter().map(|(_, machine)| answer(remote, machine, Vec::new()));
    join_all(free).await.into_iter().collect::<Result<Vec<_>>>()?;
    Ok(results.into_iter().flatten().collect())
}

/// Makes a host listen on only those of these ports that are free, and returns them.
async fn answer(remote: &impl Remote, machine: &InspectedHost, ports: Vec<Port>) -> Result<Vec<Port>> {
    remote.request(machine, requests::Answer { ports }).await
}

/// Makes a host probe these ports.
async fn reach(
    remote: &impl Remote,
    from: &InspectedHost,
    targets: Vec<ProbeTarget>,
) -> Result<Vec<Reachability>> {
    let reached = remote.request(from, requests::Reach { targets: targets.clone() }).await?;
    ensure!(
        reached.iter().map(|reached| reached.target).eq(targets),
        "a host returned results for ports that it was not asked to probe"
    );
    Ok(reached)
}

/// Finds the new hosts that are behind 1:1 NAT. It is not enough that a host lacks the address that the
/// operator typed: in a cloud the operator uses public addresses, while the hosts usually reach each other at
/// private ones.
pub(crate) async fn find_nat(remote: &impl Remote, hosts: &mut [&mut InspectedHost]) -> Result<()> {
    for index in 0..hosts.len() {
        let inspected = &*hosts[index];
        let others = || hosts.iter().map(|other| &**other).filter(|other| other.ssh != inspected.ssh);
        // An address that forwards ports to several hosts is not 1:1 NAT.
        let is_public = |ip: &Ipv4Addr| {
            find_address(&inspected.facts, *ip).is_none()
                && others().all(|other| ssh_address(other) != Some(*ip))
        };
        let is_new = inspected.facts.weft.running.is_empty() && hosts.len() > 1;
        let Some(public) = ssh_address(inspected).filter(is_public).filter(|_| is_new) else { continue };
        let addresses = external_addresses(&inspected.facts).map(|address| address.ip);
        let addresses: Vec<Ipv4Addr> =
            addresses.filter(|ip| others().all(|other| find_address(&other.facts, *ip).is_none())).collect();
        // Also probe port 22, which a closed firewall usually leaves open.
        let targets_at =
            |&address: &Ipv4Addr| [OVERLAY, Port::Tcp(22)].map(|port| ProbeTarget { address, port });
        let targets: Vec<ProbeTarget> = addresses.iter().flat_map(targets_at).collect();
        answer(remote, inspected, vec![OVERLAY]).await?;
        let results = try_join_all(others().map(|from| reach(remote, from, targets.clone()))).await?;
        answer(remote, inspected, Vec::new()).await?;
        let is_reached = |ip: &Ipv4Addr| {
            results
                .iter()
                .all(|from| from.iter().any(|reached| reached.arrives && reached.target.address == *ip))
        };
        hosts[index].nat = (!addresses.iter().any(is_reached)).then_some(public);
    }
    Ok(())
}

/// Finds the new hosts that can only open connections, and their sites. `recorded` has the host of each
/// machine that is not new.
pub(crate) async fn find_sites(
    remote: &impl Remote,
    hosts: &mut [&mut InspectedHost],
    recorded: &[Option<&Host>],
) -> Result<()> {
    let machines = hosts.iter().map(|machine| &**machine);
    let all: Vec<_> =
        machines.zip(recorded).map(|(machine, &recorded)| Participant { machine, recorded }).collect();

    // The other direction matters only if a suspect was not reached.
    let mut arrivals = Arrivals::default();
    let (suspects, others): (Vec<_>, Vec<_>) = (0..all.len()).partition(|index| all[*index].is_suspect(&all));
    for &index in &suspects {
        probe_from_all(remote, &all, index, &mut arrivals).await?;
    }
    if arrivals.confirmed.len() < suspects.len() * all.len().saturating_sub(1) {
        for index in others.into_iter().take(UDP_PROBE_PEERS) {
            probe_from_all(remote, &all, index, &mut arrivals).await?;
        }
    }

    let sites = nat::sites(&all, &arrivals);
    for ((machine, site), recorded) in hosts.iter_mut().zip(sites).zip(recorded) {
        if recorded.is_none() {
            machine.site = site;
        }
    }
    Ok(())
}

/// Makes all other hosts probe the one with the index `to`. Only that host listens, so a reply by UDP is its
/// own.
async fn probe_from_all(
    remote: &impl Remote,
    all: &[Participant<'_>],
    to: usize,
    arrivals: &mut Arrivals,
) -> Result<()> {
    let mut ports = answer(remote, all[to].machine, vec![OVERLAY]).await?;
    ports.push(Port::Tcp(if all[to].machine.runs("store") { 2379 } else { 22 }));

    let probes = (0..all.len()).filter(|from| *from != to).map(async |from: usize| {
        let mut addresses = all[to].addresses();
        addresses.retain(|address| find_address(&all[from].machine.facts, *address).is_none());
        let targets = addresses
            .into_iter()
            .flat_map(|address| ports.iter().map(move |&port| ProbeTarget { address, port }));
        anyhow::Ok((from, reach(remote, all[from].machine, targets.collect()).await?))
    });
    for (from, results) in try_join_all(probes).await? {
        for reached in results.iter().filter(|reached| reached.arrives) {
            arrivals.any.insert((from, to));
            if reached.target.port == OVERLAY {
                arrivals.confirmed.insert((from, to));
            }
        }
    }
    answer(remote, all[to].machine, Vec::new()).await.map(drop)
}

/// Verifies that a newly started overlayd uses the host's address.
pub(crate) async fn verify_tunnel(remote: &impl Remote, Target { host, machine, .. }: &Target) -> Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_millis(200);
    const ATTEMPTS: u32 = 50;
    if tunnel::is_operator_managed(host, &machine.facts) {
        return Ok(());
    }
    let mut mismatch = None;
    for _ in 0..ATTEMPTS {
        let current = remote.request(machine, requests::Tunnel).await?;
        mismatch = tunnel::mismatched_address(host, current);
        if mismatch.is_none() && current != Tunnel::default() {
            return Ok(());
        }
        remote.sleep(POLL_INTERVAL).await;
    }
    let address = host.reached_at();
    match mismatch {
        Some(mismatch) => bail!(
            "its tunnel uses {mismatch}, not {address}. A flag may override the settings: systemctl cat \
             overlayd"
        ),
        None => bail!("there is no tunnel at {address}: journalctl -u overlayd"),
    }
}
