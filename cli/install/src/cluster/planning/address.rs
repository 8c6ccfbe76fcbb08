//! Chooses the underlay address at which the other hosts reach each host. This module performs no I/O.
//!
//! | If the host | Its address is |
//! |---|---|
//! | is already in the list of hosts | the address that it has there |
//! | can only open connections ([`super::nat`]) | the address of its default route's interface, with an ID as its public address |
//! | is in the network that the existing hosts share | its address in that network |
//! | has one of its own addresses as its SSH destination | that address |
//! | has an SSH address that is not its own, and is unreachable at its own addresses (1:1 NAT) | the address of its default route's interface, with the SSH address as its public address |
//! | shares a network with all others | its address in that network |
//! | has only one address | that address |
//!
//! A floating address, which may move to another host, is chosen only if the list has it.

use std::net::Ipv4Addr;

use cli_common::hosts::{self, Host};
use cli_protocol::cluster::wire::{Address, Facts};
use cli_ssh::finding::Finding;
use overlay_types::{Subnet, non_host_address_kind, site};

use super::inspected::InspectedHost;

/// Name prefixes of interfaces that other hosts cannot reach.
const LOCAL_INTERFACE_PREFIXES: [&str; 9] =
    ["lo", "docker", "br-", "veth", "virbr", "cni", "flannel", "weft.", "podman"];

/// A host's own address, and its public one if it is behind NAT.
type HostAddresses = (Ipv4Addr, Option<Ipv4Addr>);

/// Returns the IP address in an SSH destination such as `root@10.0.0.7` or `ssh://10.0.0.7:2222`.
pub(crate) fn ssh_address(inspected: &InspectedHost) -> Option<Ipv4Addr> {
    let host = inspected.ssh.trim_start_matches("ssh://").rsplit('@').next()?.split([':', '/']).next()?;
    host.parse().ok().filter(|ip: &Ipv4Addr| non_host_address_kind((*ip).into()).is_none())
}

/// Returns the addresses at which other hosts may be able to reach this one.
pub(crate) fn external_addresses(facts: &Facts) -> impl Iterator<Item = &Address> {
    facts.addresses.iter().filter(|address @ Address { ip, interface, .. }| {
        non_host_address_kind((*ip).into()).is_none()
            && !ip.is_link_local()
            && floats_beside(facts, address).is_none()
            && !LOCAL_INTERFACE_PREFIXES.iter().any(|prefix| interface.starts_with(prefix))
    })
}

/// If `address` is a floating address, which is a `/32` inside its interface's network, returns the host's
/// own address in that network.
fn floats_beside<'a>(facts: &'a Facts, address: &Address) -> Option<&'a Address> {
    let is_own = |own: &&Address| {
        own.ip != address.ip && own.interface == address.interface && own.network.contains(address.ip)
    };
    facts.addresses.iter().find(is_own).filter(|_| address.network == Subnet::host(address.ip))
}

/// Refuses a floating address as the SSH destination of a new host, because later commands could reach
/// another host there.
fn check_destination(inspected: &InspectedHost) -> Option<Finding> {
    let InspectedHost { facts, ssh, .. } = inspected;
    let floating = ssh_address(inspected)?;
    let own = floats_beside(facts, find_address(facts, floating)?)?.ip;
    let text = format!(
        "{floating} looks like a floating address, which can move to another host: connect to {own} instead. \
         If it never moves, write `{} {floating} ssh={ssh}` into weft.hosts",
        facts.name
    );
    Some(Finding::problem("address", &facts.name, text))
}

pub(crate) fn find_address(facts: &Facts, ip: Ipv4Addr) -> Option<&Address> {
    facts.addresses.iter().find(|address| address.ip == ip)
}

/// Chooses an address for each host that was reached, in the same order.
///
/// # Errors
/// A host no longer has its listed address, a new host was reached at a floating address, or the choice is
/// ambiguous.
pub(crate) fn choose(listed: &[Host], inspected: &[InspectedHost]) -> Result<Vec<HostAddresses>, Finding> {
    let listed_as = |inspected: &InspectedHost| listed.iter().find(|host| host.name == inspected.facts.name);
    let check = |inspected| match listed_as(inspected) {
        Some(host) => check_address(host, inspected),
        None => check_destination(inspected),
    };
    if let Some(problem) = inspected.iter().find_map(check) {
        return Err(problem);
    }
    let listed_networks = inspected.iter().filter_map(|inspected| {
        let host = listed_as(inspected).filter(|host| host.site.is_none())?;
        Some(
            find_address(&inspected.facts, host.address)
                .filter(|_| host.public.is_none())
                .map(|address| address.network),
        )
    });
    let cluster_network = listed_networks.reduce(|one, other| one.filter(|_| one == other)).flatten();
    // For each host: its candidate addresses, and its public address if it is behind NAT.
    let narrowed: Vec<(Vec<&Address>, Option<Ipv4Addr>)> = inspected
        .iter()
        .map(|inspected| match listed_as(inspected) {
            Some(host) => (Vec::from_iter(find_address(&inspected.facts, host.address)), host.public),
            None => (candidates(inspected, cluster_network), inspected.nat),
        })
        .collect();
    let direct = || narrowed.iter().filter(|(_, public)| public.is_none()).map(|(addresses, _)| addresses);
    let is_common = |network: &Subnet| {
        let found: Option<Vec<Ipv4Addr>> =
            direct().map(|addresses| in_network(addresses, *network)).collect();
        // The addresses must be distinct: Vagrant, for example, gives every machine 10.0.2.15.
        found.is_some_and(|found| (1..found.len()).all(|at| !found[..at].contains(&found[at])))
    };
    let common = direct().next().into_iter().flatten().map(|address| address.network).find(is_common);
    let mut chosen: Vec<HostAddresses> = Vec::new();
    for ((addresses, public), InspectedHost { facts, .. }) in narrowed.iter().zip(inspected) {
        let address = match addresses[..] {
            [only] => Some(only.ip),
            _ => common.and_then(|network| in_network(addresses, network)),
        };
        let is_free = |ip: &Ipv4Addr| {
            chosen.iter().all(|(other, other_public)| other_public.unwrap_or(*other) != public.unwrap_or(*ip))
        };
        let Some(address) = address.filter(is_free) else {
            let list: Vec<String> = external_addresses(facts).map(|address| address.ip.to_string()).collect();
            let text = format!(
                "it shares no network with all others, and has the addresses {}: write the right one into \
                 weft.hosts, as in `{} ADDRESS ssh=DESTINATION`. Behind NAT, add public=ADDRESS",
                list.join(", "),
                facts.name
            );
            return Err(Finding::problem("address", &facts.name, text));
        };
        chosen.push((address, *public));
    }
    Ok(chosen)
}

/// Returns the host for a new machine that has a site, with an ID that none of the `others` has.
pub(crate) fn behind_nat(
    InspectedHost { ssh, facts, site, .. }: &InspectedHost,
    others: &[Host],
) -> Option<Host> {
    let taken: Vec<Ipv4Addr> = others.iter().map(Host::reached_at).collect();
    Some(Host {
        name: facts.name.clone(),
        address: facts.default_address?,
        public: Some(site::id_address(&facts.name, &taken)),
        site: Some(site.clone()?),
        is_store: false,
        ssh: ssh.clone(),
    })
}

/// Returns the new address of a host that no longer has its recorded one, if the choice is unambiguous. `all`
/// lists the cluster's hosts.
pub(crate) fn replacement(host: &Host, inspected: &InspectedHost, all: &[Host]) -> Option<Ipv4Addr> {
    let facts = &inspected.facts;
    if find_address(facts, host.address).is_some() {
        return None;
    }
    if host.public.is_some() {
        // If the host has its public address itself now, it is no longer behind NAT.
        return facts.default_address.filter(|own| host.public != Some(*own));
    }

    let others = || all.iter().filter(|other| other.address != host.address);
    let shared =
        external_addresses(facts).find(|own| others().any(|other| own.network.contains(other.address)));
    let [new] = candidates(inspected, shared.map(|address| address.network))[..] else { return None };
    Some(new.ip)
}

/// Returns the public address of a host behind 1:1 NAT that the operator has named: its SSH address. A host
/// that had no public address gets one only if its line in `listed` says so, because SSH often uses one that
/// the hosts do not.
pub(crate) fn new_public(host: &Host, inspected: &InspectedHost, listed: &[Host]) -> Option<Ipv4Addr> {
    let public = ssh_address(inspected).filter(|ip| find_address(&inspected.facts, *ip).is_none())?;
    let is_listed = listed.iter().any(|line| line.name == host.name && line.public == Some(public));
    if host.site.is_none() && (host.public.is_some() || is_listed) { Some(public) } else { None }
}

fn in_network(addresses: &[&Address], network: Subnet) -> Option<Ipv4Addr> {
    addresses.iter().find(|address| address.network == network).map(|address| address.ip)
}

/// Returns the candidate addresses for a new host. `cluster_network` is the network that the cluster's hosts
/// share.
fn candidates(inspected: &InspectedHost, cluster_network: Option<Subnet>) -> Vec<&Address> {
    let facts = &inspected.facts;
    let preferred = if inspected.nat.is_some() {
        facts.default_address.and_then(|ip| find_address(facts, ip))
    } else {
        let from_ssh = ssh_address(inspected).and_then(|ip| find_address(facts, ip));
        // Prefer the cluster's network: the other hosts' tunnels are bound to it.
        let in_cluster_network = from_ssh
            .into_iter()
            .chain(external_addresses(facts))
            .find(|address| Some(address.network) == cluster_network);
        in_cluster_network.or(from_ssh)
    };
    preferred.map_or_else(|| external_addresses(facts).collect(), |address| vec![address])
}

/// Checks that a host still has its recorded address.
pub(crate) fn check_address(host: &Host, inspected: &InspectedHost) -> Option<Finding> {
    if inspected.facts.addresses.iter().any(|address| address.ip == host.address) {
        return None;
    }

    let present: Vec<String> =
        inspected.facts.addresses.iter().map(|address| address.ip.to_string()).collect();
    let name = &host.name;
    let address = host.address;
    let text = format!(
        "its address is {address} in the list of hosts, but it has {}. Restore the old address, or record \
         the new one: `cli cluster up {}`. If another machine now uses the old address and this host is not \
         a clone, add --ignore address. Behind NAT, its inventory line is `{name} OWN_ADDRESS \
         public={address}`",
        present.join(", "),
        if hosts::is_destination(&inspected.ssh) { &inspected.ssh } else { "root@NEW" }
    );
    Some(Finding::problem("address", &host.name, text))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Builds a host with one interface per address, and the default route on the first.
    fn inspected(name: &str, ssh: &str, cidrs: &[&str]) -> InspectedHost {
        let address = |(at, cidr): (usize, &&str)| {
            let (ip, len) = cidr.split_once('/').unwrap();
            let ip: Ipv4Addr = ip.parse().unwrap();
            let network = Subnet::containing(ip.into(), len.parse().unwrap()).unwrap();
            Address { ip, network, interface: format!("eth{at}") }
        };
        let addresses: Vec<Address> = cidrs.iter().enumerate().map(address).collect();
        let default_address = Some(addresses[0].ip);
        let facts = Facts { name: name.to_owned(), addresses, default_address, ..Facts::default() };
        InspectedHost { ssh: ssh.to_owned(), facts, ..InspectedHost::default() }
    }

    fn chosen(list: &str, inspected: &[InspectedHost]) -> String {
        let render =
            |(own, public): HostAddresses| public.map_or(own.to_string(), |public| format!("{own}={public}"));
        match choose(&cli_common::hosts::parse(list).unwrap(), inspected) {
            Ok(all) => all.into_iter().map(render).collect::<Vec<_>>().join(" "),
            Err(finding) => finding.text,
        }
    }

    #[test]
    fn ssh_address_is_preferred() {
        let both = |a, b| {
            [
                inspected("a", a, &["192.168.31.7/24", "10.0.0.7/24"]),
                inspected("b", b, &["192.168.31.8/24", "10.0.0.8/24"]),
            ]
        };
        assert_eq!(chosen("", &both("a", "b")), "192.168.31.7 192.168.31.8");
        assert_eq!(chosen("", &both("root@10.0.0.7", "ssh://me@10.0.0.8:2222")), "10.0.0.7 10.0.0.8");
        assert_eq!(chosen("", &both("a", "10.0.0.8:2222")), "10.0.0.7 10.0.0.8");
        assert_eq!(
            chosen("a 10.0.0.7", &both("a", "192.168.31.8")),
            "10.0.0.7 10.0.0.8",
            "the cluster's network must take precedence over the SSH address"
        );
        assert!(chosen("a 10.0.0.9", &both("a", "b")).starts_with("its address is 10.0.0.9 in the list"));
    }

    #[test]
    fn address_shared_by_several_hosts_is_not_chosen() {
        let vagrant = |name, own| inspected(name, "vagrant@127.0.0.1:2222", &["10.0.2.15/24", own]);
        assert_eq!(
            chosen("", &[vagrant("a", "192.168.56.11/24"), vagrant("b", "192.168.56.12/24")]),
            "192.168.56.11 192.168.56.12"
        );
        let same = ["a", "b"].map(|name| inspected(name, name, &["10.0.2.15/24"]));
        assert!(chosen("", &same).contains("has the addresses 10.0.2.15"));
        let routed = [inspected("a", "a", &["203.0.113.5/32"]), inspected("b", "b", &["198.51.100.7/24"])];
        assert_eq!(chosen("", &routed), "203.0.113.5 198.51.100.7");
    }

    #[test]
    fn floating_address_is_chosen_only_if_it_is_listed() {
        let holder = |ssh| {
            let mut host = inspected("a", ssh, &["10.0.0.80/32", "10.0.0.7/24"]);
            "eth0".clone_into(&mut host.facts.addresses[1].interface);
            [host]
        };
        assert_eq!(chosen("", &holder("a")), "10.0.0.7");
        let refusal = chosen("", &holder("root@10.0.0.80"));
        assert!(refusal.contains("connect to 10.0.0.7 instead"), "{refusal}");
        let suggested_line = refusal.split('`').nth(1).unwrap();
        assert_eq!(chosen(suggested_line, &holder("root@10.0.0.80")), "10.0.0.80");
    }

    #[test]
    fn a_new_ssh_address_becomes_the_public_one_only_behind_nat() {
        let [plain, nat, edited] = ["", "public=192.0.2.1", "public=192.0.2.7"]
            .map(|field| cli_common::hosts::parse(&format!("a 10.0.0.2 {field}")).unwrap());
        let [outside, inside] =
            ["root@192.0.2.7", "root@10.0.0.2"].map(|ssh| inspected("a", ssh, &["10.0.0.2/24"]));
        assert_eq!(new_public(&nat[0], &outside, &nat), edited[0].public);
        assert_eq!(new_public(&nat[0], &inside, &nat), None);
        assert_eq!(new_public(&plain[0], &outside, &plain), None);
        assert_eq!(new_public(&plain[0], &outside, &edited), edited[0].public);
    }

    #[test]
    fn behind_nat_hosts_may_have_the_same_address() {
        let mut hosts = [
            inspected("a", "a", &["10.0.0.2/24"]),
            inspected("b", "198.51.100.8", &["10.0.0.2/24", "10.9.0.2/24"]),
        ];
        hosts[1].nat = ssh_address(&hosts[1]);
        assert_eq!(
            chosen("a 10.0.0.2 public=198.51.100.7", &hosts),
            "10.0.0.2=198.51.100.7 10.0.0.2=198.51.100.8"
        );
    }
}
