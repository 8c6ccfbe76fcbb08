//! Parses and renders `/etc/weft/network.env`, which selects the container runtimes that get the network
//! `weft` and container DNS. Also derives how the host's subnet is divided among these runtimes. This module
//! performs no I/O.

use std::{fmt::Write as _, net::IpAddr};

use anyhow::{Context as _, Result, bail};
use overlay_api::{
    runtimes::slices::{Runtimes, Slice, Slices},
    wire::env::{Previous, SubnetFile, variables},
};
use overlay_types::{Family, Subnet};

/// The settings file. Without it, docker0 has the whole subnet and the network `weft` does not exist.
pub const FILE: &str = "/etc/weft/network.env";
/// The systemd unit that enables maintenance of the network `weft`.
pub const UNIT: &str = "weft-network";
const NETWORK: &str = "WEFT_NETWORK";
const NAMES: &str = "WEFT_NAMES";
const DYNAMIC_RANGE: &str = "WEFT_DYNAMIC_RANGE";

/// The variable that makes overlayd publish its host's containers and serve DNS.
pub const DNS_VARIABLE: &str = "FLANNELD_DNS";
/// Both spellings of [`DNS_VARIABLE`], in the order in which overlayd consults them. Releases up to 0.7.0
/// wrote the second one to the hosts.
pub const DNS_VARIABLES: [&str; 2] = [DNS_VARIABLE, "FLANNELD_NAMES"];
/// The service that lists the host's containers for overlayd.
pub const CONTAINER_LIST_UNIT: &str = "weft-containers";
/// The systemd units for DNS and for the network `weft`.
pub const SERVICES: [&str; 2] = [CONTAINER_LIST_UNIT, UNIT];

/// The contents of [`FILE`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Settings {
    /// The runtimes that get the network `weft`.
    pub network: Runtimes,
    /// The runtimes whose containers use overlayd as their DNS server.
    pub dns: Runtimes,
    /// Whether Docker assigns all IPv4 addresses of the network `weft`, instead of only the first half.
    pub has_wide_range: bool,
}

impl Settings {
    pub fn parse(text: &str) -> Result<Self> {
        let all = variables(text);
        let runtimes = |name: &str| {
            let mut runtimes = Runtimes::default();
            for word in all.get(name).into_iter().flat_map(|list| list.split(',')).map(str::trim) {
                match word {
                    "docker" => runtimes.docker = true,
                    "podman" => runtimes.podman = true,
                    "" => {}
                    _ => bail!("{FILE}: {name} has {word:?}: write docker, podman, or both with a comma"),
                }
            }
            Ok(runtimes)
        };

        let has_wide_range = match all.get(DYNAMIC_RANGE).map(String::as_str) {
            Some("whole") => true,
            Some("half" | "") | None => false,
            Some(other) => bail!("{FILE}: {DYNAMIC_RANGE} is {other:?}: write whole or half"),
        };
        Ok(Self { network: runtimes(NETWORK)?, dns: runtimes(NAMES)?, has_wide_range })
    }

    pub fn render(self) -> String {
        let list = |Runtimes { docker, podman }| {
            let named = [(docker, "docker"), (podman, "podman")].into_iter();
            named.filter_map(|(has, name)| has.then_some(name)).collect::<Vec<_>>().join(",")
        };
        format!(
            "# Written by `cli cluster up`. Docker reads it when it starts.\n\
             # The runtimes that get the network weft.\n{NETWORK}={}\n\
             # Those whose containers ask overlayd for names.\n{NAMES}={}\n\
             # The part of the network weft from which Docker assigns addresses: whole or half.\n\
             {DYNAMIC_RANGE}={}\n",
            list(self.network),
            list(self.dns),
            if self.has_wide_range { "whole" } else { "half" }
        )
    }
}

/// A host's IPv4 or IPv6 subnet, and its division among the runtimes' networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DividedSubnet {
    pub subnet: Subnet,
    pub slices: Slices,
}

/// The desired addresses and MTU of this host's container runtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub settings: Settings,
    pub ipv4: DividedSubnet,
    pub ipv6: Option<DividedSubnet>,
    pub mtu: u32,
}

impl Layout {
    /// Computes the layout from `subnet_env`, the text of `subnet.env`. That file is not owned by root, so
    /// only parsed addresses and the MTU are taken from it.
    pub fn new(settings: Settings, subnet_env: &str) -> Result<Self> {
        let divided = |subnet: Subnet| {
            let mut slices = Slices::divide(subnet, settings.network).with_context(|| {
                format!(
                    "the subnet {subnet} is too small to share with the network weft: lower SubnetLen in \
                     the network config"
                )
            })?;
            if settings.has_wide_range && subnet.family() == Family::V4 {
                slices.docker = slices.docker.map(Slice::widened);
            }
            anyhow::Ok(DividedSubnet { subnet, slices })
        };
        let [ipv4, ipv6] =
            [Family::V4, Family::V6].map(|family| Previous::parse_family(family, subnet_env).subnet);
        let mtu = SubnetFile::parse(subnet_env).mtu().parse();
        let (ipv4, mtu) =
            ipv4.zip(mtu).context("this host has no IPv4 subnet: see `journalctl -u overlayd`")?;
        Ok(Self { settings, ipv4: divided(ipv4)?, ipv6: ipv6.map(divided).transpose()?, mtu })
    }

    /// Returns the address at which overlayd serves DNS.
    pub fn dns(&self) -> IpAddr {
        self.ipv4.subnet.first_host()
    }

    pub fn families(&self) -> impl Iterator<Item = DividedSubnet> {
        std::iter::once(self.ipv4).chain(self.ipv6)
    }

    /// Returns the address ranges of podman's network.
    pub fn podman(&self) -> Vec<Slice> {
        self.families().filter_map(|family| family.slices.podman).collect()
    }

    /// Returns variables for `packaging/docker.conf`. They override that drop-in's defaults, which give
    /// docker0 the whole subnet.
    pub fn docker_variables(&self) -> String {
        let mut text = String::new();
        if let Some(slice) = self.ipv4.slices.docker0 {
            let _ = writeln!(text, "FLANNEL_SUBNET={}/{}", slice.first_host(), slice.len());
        }
        if let Some(slice) = self.ipv6.and_then(|ipv6| ipv6.slices.docker0) {
            let _ = writeln!(text, "DOCKER_IPV6=--ipv6 --fixed-cidr-v6={slice}");
        }
        if self.settings.dns.docker {
            let _ = writeln!(text, "DOCKER_DNS=--dns={}", self.dns());
        }
        text
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn layout(settings: &str, subnet: &str) -> Layout {
        Layout::new(Settings::parse(settings).unwrap(), &format!("{subnet}\nFLANNEL_MTU=1450\n")).unwrap()
    }

    #[test]
    fn settings_round_trip() {
        let settings = Settings::parse("WEFT_NETWORK=\"podman, docker\"\nWEFT_NAMES=podman").unwrap();
        assert!(settings.network.docker && settings.dns.podman && !settings.dns.docker);
        assert_eq!(Settings::parse(&settings.render()).unwrap(), settings);
        assert!(Settings::parse("WEFT_NAMES=true").unwrap_err().to_string().contains("\"true\""));
    }

    #[test]
    fn only_the_setting_widens_the_dynamic_range() {
        for (setting, last) in [("", "10.1.9.191"), ("WEFT_DYNAMIC_RANGE=whole", "10.1.9.253")] {
            let layout = layout(&format!("WEFT_NETWORK=docker\n{setting}"), "FLANNEL_SUBNET=10.1.9.1/24");
            assert_eq!(layout.ipv4.slices.docker.unwrap().automatic_range()[1].to_string(), last);
            assert_eq!(Settings::parse(&layout.settings.render()).unwrap(), layout.settings);
        }
    }

    #[test]
    fn docker_gets_its_slices_and_the_dns_server() {
        let subnets = "FLANNEL_SUBNET=10.1.9.1/24\nFLANNEL_IPV6_SUBNET=fd00:0:0:9::1/64";
        assert_eq!(
            layout("WEFT_NETWORK=docker\nWEFT_NAMES=docker", subnets).docker_variables(),
            "FLANNEL_SUBNET=10.1.9.1/25\nDOCKER_IPV6=--ipv6 --fixed-cidr-v6=fd00:0:0:9::/65\n\
             DOCKER_DNS=--dns=10.1.9.1\n"
        );
        assert_eq!(layout("WEFT_NETWORK=podman", subnets).docker_variables(), "");
        let small = Layout::new(
            Settings::parse("WEFT_NETWORK=docker").unwrap(),
            "FLANNEL_SUBNET=10.1.9.1/29\nFLANNEL_MTU=1450",
        );
        assert!(small.unwrap_err().to_string().contains("too small"));
    }
}
