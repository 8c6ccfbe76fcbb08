//! The packet filter rules for the overlay, and the steps that put them in place. No I/O: [`crate::net::firewall`] runs
//! the programs.
//!
//! | file | holds |
//! |---|---|
//! | this one | which rules there are to be |
//! | [`basis`] | the two sets of those for POSTROUTING and FORWARD |
//! | [`iptables`] | how to get them into chains that others use as well |
//! | [`nftables`] | the same rules as a table of nftables |
//! | [`docker_table`] | the way past the table that dockerd keeps itself |
//! | [`tunnel_only`] | the filter of an encrypted network, which stands apart from all these |
//!
//! N is the overlay network, S this host's subnet, D the overlay's device:
//!
//! | table, chain | rule | where the host has networks of its own inside N |
//! |---|---|---|
//! | nat POSTROUTING | `-s N -d N -j RETURN` | `-d S ! -o D -j RETURN` |
//! | | `-s N ! -d 224.0.0.0/4 -j MASQUERADE` | `-s S -d N -o D -j RETURN` |
//! | | `! -s N -d S -j RETURN` | `-s S ! -d 224.0.0.0/4 -j MASQUERADE` |
//! | | `-d N -o D -m mark --mark 0x4000/0x4000 -j RETURN` | the same |
//! | | `! -s N -d N -j MASQUERADE` | `! -s S -d N -o D -j MASQUERADE` |
//! | filter FORWARD | `-s N -j ACCEPT` | `-s S ! -i D -j ACCEPT` |
//! | | `-d N -j ACCEPT` | `-d S ! -o D -j ACCEPT` |
//! | | | `-s N -i D -j ACCEPT` |
//! | | | `-d N -o D -j ACCEPT` |
//! | filter DOCKER-USER, raw PREROUTING | `-s N -d S -i D -j ACCEPT` | the same |
//! | | `-s S -d S -i B -j ACCEPT` for each bridge B, if S is [divided](crate::runtimes::slices) | the same |
//! | filter INPUT, with `-names` | `-d <first address of S> -p udp --dport 53 -j ACCEPT`, and for TCP | the same |
//!
//! Where packets come from hosts in the same LAN without a tunnel, the one for `-d S -i D` is there for the uplink, too. If there is no tunnel at all, D is the
//! uplink, where the LAN's packets are as well. So the second set has no rules for `-i D` and `-o D` then, and what containers send leaves with
//! this host's address.
//!
//! Those of POSTROUTING and FORWARD are flannel v0.10's, and appended as there. In FORWARD they come before a rule that
//! ends the chain for every packet, as the REJECT of `CentOS` does, in DOCKER-USER also before one that ends it for the overlay's packets, as
//! those of `ufw-docker` do, and in POSTROUTING before those by which a container runtime masquerades the containers of S. What takes the place of another rule of ours stands where that stood.
//!
//! The rule for the mark leaves to kube-proxy what that has marked for masquerading, because it clears the mark then. A mark that stayed would pass
//! to the tunnel's packet, which would be masqueraded too. Newer flannels return for every packet with it, but in a chain of their own.
//!
//! flannel has no second set. With it a LAN with addresses of N is treated like any other one. Its rules have a comment that names N,
//! because others may have the like of them. The host's subnet of before has rules like those of S while containers are there.
//!
//! | packets | FORWARD | source |
//! |---|---|---|
//! | between containers, here or of different hosts | accepted | stays |
//! | from containers here to the LAN, or elsewhere | accepted | this host's address, because there is no way back to S |
//! | from the LAN, or elsewhere, to containers here | accepted | stays |
//! | from the LAN, or elsewhere, through this host to other hosts' containers | accepted | D's address, as what is not of N with flannel |
//! | from the LAN to the LAN, or elsewhere | left to others' rules | stays, or as others' rules have it |
//!
//! The rule for DOCKER-USER and raw PREROUTING is there where dockerd (from version 28 on) drops what does not come in through its own bridge. It does
//! so in its chain `DOCKER`, which comes before our rules in FORWARD, and for each container in raw PREROUTING.
//!
//! Departures: flannel v0.10 leaves the `-d S` rule of an earlier subnet, the rules of an earlier network, and all
//! rules when `-ip-masq` is taken away; overlayd removes them. It also restores the order of its rules.

use crate::runtimes::slices;
use crate::types::{DeviceName, Subnet, Vni};
use crate::underlay::networks::is_overlay_device;
use crate::wire::dns;

pub mod basis;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod basis_tests;
pub mod docker_table;
pub mod iptables;
pub mod nftables;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests;
pub mod tunnel_only;

use self::basis::{Basis, lets_in, marked};
use self::iptables::{ChainRules, Position, RuleListing, Stale};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each turns a set of rules on")]
pub struct FirewallConfig {
    pub network: Subnet,
    pub subnet: Subnet,
    /// Tells the rules of this host's networks apart.
    pub vni: Vni,
    /// The device that the overlay's packets come from and go to.
    pub device: DeviceName,
    /// The interface by which some of them come without the tunnel.
    pub uplink: Option<DeviceName>,
    /// Which set of rules to keep.
    pub basis: Basis,
    pub ip_masq: bool,
    /// Whether to accept the overlay's traffic in FORWARD.
    pub forward: bool,
    /// Whether to accept it also where dockerd would drop it.
    pub docker: bool,
    /// Whether to accept DNS queries for [`crate::names`], which decides itself whom it answers.
    pub dns: bool,
    /// Whether several bridges share the subnet, which dockerd would keep apart.
    pub is_divided: bool,
}

impl FirewallConfig {
    /// Those that bring the overlay's packets.
    fn entries(&self) -> impl Iterator<Item = DeviceName> {
        std::iter::once(self.device).chain(self.uplink)
    }

    /// The bridges that share the subnet.
    fn bridges(&self) -> &'static [&'static str] {
        if self.is_divided { &slices::BRIDGES } else { &[] }
    }

    /// Accept what one of them brings for another. What stays on a bridge is left to dockerd (`--icc`), where the way out `is_routed` already.
    fn bridge_rules(&self, is_routed: bool) -> Vec<String> {
        let Self { network, subnet, .. } = self;
        let rule = |bridge: &&str| {
            let elsewhere = if is_routed { format!(" ! -o {bridge}") } else { String::new() };
            marked(*network, &format!("-s {subnet} -d {subnet} -i {bridge}{elsewhere} -j ACCEPT"))
        };
        self.bridges().iter().map(rule).collect()
    }

    /// Accept what the [`entries`](Self::entries) bring from the overlay to our subnet, and nothing else.
    fn entry_rules(&self) -> Vec<String> {
        let Self { network, subnet, .. } = self;
        let rule = |device: DeviceName| {
            let rule = format!("-s {network} -d {subnet} -i {device} -j ACCEPT");
            // Others may have the like of it for an interface that is not ours.
            if is_overlay_device(device.as_str()) { rule } else { marked(*network, &rule) }
        };
        self.entries().map(rule).collect()
    }

    fn dns_rules(&self) -> Vec<String> {
        let address = Subnet::host(dns::server_address(self.subnet));
        let rule =
            |protocol| format!("-d {address} -p {protocol} -m {protocol} --dport {} -j ACCEPT", dns::PORT);
        ["udp", "tcp"].map(|protocol| marked(self.network, &rule(protocol))).into()
    }
}

/// Whether dockerd's rules drop what comes in through other devices than its bridges.
pub fn dockerd_drops(filter: &RuleListing<'_>) -> bool {
    filter.has("DOCKER-USER") && filter.rules("DOCKER").iter().any(|rule| rule.ends_with("-j DROP"))
}

/// The chains and our rules in them. `previous` is the network an earlier run had, if its rules are to go; `filter` is
/// the table `filter` as it is.
pub fn chains(
    wanted: &FirewallConfig,
    previous: Option<Subnet>,
    filter: &RuleListing<'_>,
) -> Vec<ChainRules> {
    let FirewallConfig { network, subnet, .. } = *wanted;
    let networks: Vec<Subnet> = std::iter::once(network).chain(previous.filter(|p| *p != network)).collect();
    let chain = |table, chain, position, rules: Option<Vec<String>>| ChainRules {
        table,
        chain,
        rules: rules.unwrap_or_default(),
        position,
        stale: Stale::OfNetworks(networks.clone()),
    };
    let masquerade = wanted.ip_masq.then(|| wanted.marked(wanted.masquerade()));
    let forward = wanted.forward.then(|| wanted.marked(wanted.accept()));
    let mut chains = vec![
        chain("nat", "POSTROUTING", Position::BeforeMasquerade(subnet), masquerade),
        chain("filter", "FORWARD", Position::BeforeBarrier, forward),
    ];
    let drops = dockerd_drops(filter);
    let entry = |table, name, position| {
        let mut rules = if drops { wanted.entry_rules() } else { Vec::new() };
        // Every version isolates its bridges from each other.
        rules.extend(wanted.bridge_rules(table == "filter"));
        let stale = Stale::Entries(networks.clone());
        ChainRules { stale, ..chain(table, name, position, wanted.docker.then_some(rules)) }
    };
    if filter.has("DOCKER-USER") {
        let devices = wanted.entries().map(|device| device.to_string()).collect();
        let position = Position::BeforeReturn { devices, from: network, to: subnet };
        chains.push(entry("filter", "DOCKER-USER", position));
    }
    if drops {
        chains.push(entry("raw", "PREROUTING", Position::BeforeDropsTo(subnet)));
    }
    let is_ours = |rule: &&str| networks.iter().any(|network| lets_in(*network, rule));
    if wanted.dns || filter.rules("INPUT").iter().any(is_ours) {
        let input = chain("filter", "INPUT", Position::BeforeBarrier, wanted.dns.then(|| wanted.dns_rules()));
        chains.push(ChainRules { stale: Stale::Entries(networks.clone()), ..input });
    }
    chains
}
