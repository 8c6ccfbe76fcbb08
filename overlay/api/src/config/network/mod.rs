//! The network config, the JSON at `<prefix>/config`. It is checked as flannel v0.10 checks it: the same
//! defaults, the same order, the same error texts.
//!
//! Differences from flannel: `Network` is required, and must be a range that containers can use (given `{}`,
//! flannel v0.10 leases from 0.0.1.0 upwards; newer flannels require it too). An option that overlayd does
//! not support is refused by name. The default backend is `vxlan`, as in flannel since 0.29.

mod backend;
mod options;
mod protections;
pub mod vxlan;
pub mod wireguard;

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_types::{DatapathChoice, Encapsulation, Family, Subnet, TypeError, number};
use serde_json::{Map, Value};

pub use self::backend::{BackendConfig, CloudConfig};
use self::options::BackendError;
use crate::wire::gojson;
pub(crate) use crate::wire::gojson::JsonError;

/// The checked configuration of the whole overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct NetworkConfig {
    /// The IPv4 network, or the IPv6 network if IPv4 is disabled.
    pub network: Subnet,
    /// The part of `network` from which subnets are leased, and their size.
    pub range: Range,
    /// The IPv6 network and its range of subnets, if the network is dual-stack.
    pub ipv6: Option<(Subnet, Range)>,
    pub backend: BackendConfig,
    /// `Backend.Datapath`.
    pub datapath: Option<DatapathChoice>,
    /// Whether the config has no `Backend`, in which case `backend` is the default, `vxlan`.
    pub is_backend_missing: bool,
    /// `EnableNFTables`: manage the firewall rules with nftables even if `iptables` is installed.
    pub nftables: bool,
    /// `NonMasqueradeCIDRs`: the destinations that see the containers' own addresses.
    pub unmasqueraded: BTreeSet<Subnet>,
    /// `Isolate`: a container without the label `weft.allow` accepts connections only from its own project.
    pub is_isolated: bool,
    /// `PublishedPortsOnly`: machines outside the overlay cannot connect to the addresses of containers.
    pub published_ports_only: bool,
}

impl NetworkConfig {
    /// The networks of both families.
    pub fn networks(&self) -> impl Iterator<Item = Subnet> {
        [Some(self.network), self.ipv6.map(|(network, _)| network)].into_iter().flatten()
    }

    /// Returns the encapsulation between hosts for each of the [networks](Self::networks).
    pub fn encapsulations(&self) -> Vec<Encapsulation> {
        self.networks().map(|network| self.backend.encapsulation(network.family())).collect()
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error(transparent)]
    Json(#[from] JsonError),
    /// `Network` is not `a.b.c.d/len`.
    #[error(transparent)]
    Network(#[from] TypeError),
    /// `Network` or `IPv6Network` is missing.
    #[error("please define a correct {0} parameter in the flannel config")]
    NoNetwork(&'static str),
    #[error("EnableIPv4 and EnableIPv6 are both false: turn on one of them in the network config")]
    NoFamily,
    /// The network includes addresses that the host needs for something else, or is far too large.
    #[error("{key} {network} {why}; choose one that is free for containers, such as \
        {}", example(network.family()))]
    NotForContainers { key: &'static str, network: Subnet, why: String },
    /// `SubnetLen` leaves no room for two hosts.
    #[error("{0} must be less than /{1}")]
    SubnetLenTooLong(&'static str, u8),
    #[error("{0} must be able to accommodate at least four subnets")]
    TooFewSubnets(&'static str),
    /// No `SubnetLen` can be chosen.
    #[error("{0} is too small. Minimum useful network prefix is /{1}")]
    NetworkTooSmall(&'static str, u8),
    /// `SubnetMin` or `SubnetMax` is outside `Network`.
    #[error("{0} is not in the range of the Network")]
    OutsideNetwork(&'static str),
    /// `SubnetMin` or `SubnetMax` is not aligned to the subnet length.
    #[error("{0} is not on a SubnetLen boundary: {1}")]
    NotAligned(&'static str, IpAddr),
    /// `Backend` is not an object.
    #[error("error decoding Backend property of config: {0}")]
    BackendNotObject(&'static str),
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// A flannel option that overlayd does not support.
    #[error("{0} is not supported by overlayd; remove it from the network config")]
    Unsupported(&'static str),
}

impl ConfigError {
    /// Returns whether overlayd should exit instead of waiting for a valid config. Like flannel, it exits
    /// only on backend errors.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Backend(_))
    }
}

impl NetworkConfig {
    /// Parses and checks the value of the config key.
    ///
    /// # Errors
    /// Returns the first violated rule, with flannel's order of checks and error messages.
    /// [`ConfigError::is_fatal`] tells whether to exit or to wait for a valid config.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let map = gojson::object(text)?;
        // Go decodes the whole object before any rule is checked, so type errors are reported first.
        let ipv4_keys = FamilyKeys::read(&map, &IPV4)?;
        let ipv6_keys = FamilyKeys::read(&map, &IPV6)?;
        let ipv4 = gojson::boolean(&map, "EnableIPv4")?.unwrap_or(true);
        let ipv6 = gojson::boolean(&map, "EnableIPv6")?.unwrap_or(false);
        let nftables = gojson::boolean(&map, "EnableNFTables")?.unwrap_or(false);
        let unmasqueraded = unmasqueraded(&map)?;
        let is_isolated = gojson::boolean(&map, "Isolate")?.unwrap_or(false);
        let published_ports_only = gojson::boolean(&map, "PublishedPortsOnly")?.unwrap_or(false);

        let ipv4 = ipv4.then(|| ipv4_keys.check()).transpose()?;
        let ipv6 = ipv6.then(|| ipv6_keys.check()).transpose()?;
        let ((network, range), ipv6) = match (ipv4, ipv6) {
            (Some(ipv4), ipv6) => (ipv4, ipv6),
            (None, Some(ipv6)) => (ipv6, None),
            (None, None) => return Err(ConfigError::NoFamily),
        };
        let is_backend_missing = gojson::field(&map, "Backend").is_none();
        let (backend, datapath) = backend(&map)?;
        Ok(Self {
            network,
            range,
            ipv6,
            backend,
            datapath,
            is_backend_missing,
            nftables,
            unmasqueraded,
            is_isolated,
            published_ports_only,
        })
    }
}

/// Reads `NonMasqueradeCIDRs`.
fn unmasqueraded(map: &Map<String, Value>) -> Result<BTreeSet<Subnet>, JsonError> {
    const KEY: &str = "NonMasqueradeCIDRs";
    let invalid = |want, found: &Value| JsonError::Field {
        field: KEY,
        want,
        found: if found.is_string() { found.to_string() } else { gojson::kind(found).to_owned() },
    };
    let parse = |item: &Value| {
        let subnet = item.as_str().and_then(|text| text.parse::<Subnet>().ok());
        match subnet {
            None => Err(invalid(r#"networks such as "192.168.1.0/24" or "192.168.1.5/32""#, item)),
            Some(subnet) if subnet.len() == 0 => {
                Err(invalid("a smaller network (to masquerade nothing, turn -ip-masq off)", item))
            }
            Some(subnet) => Ok(subnet),
        }
    };

    match gojson::field(map, KEY) {
        None => Ok(BTreeSet::new()),
        Some(Value::Array(items)) => items.iter().map(parse).collect(),
        Some(other) => Err(invalid(r#"an array such as ["192.168.1.0/24"]"#, other)),
    }
}

/// The shortest allowed network prefix, which matches the largest private range, 10.0.0.0/8. The firewall
/// rules cover the whole network, so with a larger one they would accept and masquerade unrelated traffic.
const MIN_NETWORK_LEN: u8 = 8;

fn example(family: Family) -> &'static str {
    match family {
        Family::V4 => "172.17.0.0/16",
        Family::V6 => "fd00:17::/48",
    }
}

/// Returns the reason why containers cannot use `network`, if there is one.
fn not_for_containers(network: Subnet) -> Option<String> {
    let special = [
        ("224.0.0.0/4", "multicast addresses"),
        ("169.254.0.0/16", "link-local addresses"),
        ("127.0.0.0/8", "loopback addresses"),
        ("0.0.0.0/8", "addresses that no host can have"),
        ("ff00::/8", "multicast addresses"),
        ("fe80::/10", "link-local addresses"),
        ("::/8", "addresses that no host can have"),
    ];
    for (reserved, description) in special {
        if reserved.parse().is_ok_and(|reserved: Subnet| reserved.overlaps(network)) {
            return Some(format!("has {description} ({reserved})"));
        }
    }
    (network.len() < MIN_NETWORK_LEN).then(|| format!("is larger than a /{MIN_NETWORK_LEN}"))
}

/// The JSON key names and the default subnet length of one address family.
struct FamilyNames {
    family: Family,
    network: &'static str,
    subnet_len: &'static str,
    subnet_min: &'static str,
    subnet_max: &'static str,
    /// The default length of a host's subnet, if the network is large enough.
    default_len: u8,
}

const IPV4: FamilyNames = FamilyNames {
    family: Family::V4,
    network: "Network",
    subnet_len: "SubnetLen",
    subnet_min: "SubnetMin",
    subnet_max: "SubnetMax",
    default_len: 24,
};

const IPV6: FamilyNames = FamilyNames {
    family: Family::V6,
    network: "IPv6Network",
    subnet_len: "IPv6SubnetLen",
    subnet_min: "IPv6SubnetMin",
    subnet_max: "IPv6SubnetMax",
    default_len: 64,
};

/// The unchecked values that the config has for one family.
struct FamilyKeys {
    names: &'static FamilyNames,
    network: Option<Subnet>,
    subnet_len: Option<u64>,
    min: Option<IpAddr>,
    max: Option<IpAddr>,
}

impl FamilyKeys {
    fn read(map: &Map<String, Value>, names: &'static FamilyNames) -> Result<Self, ConfigError> {
        let network = gojson::string(map, names.network)?.filter(|text| !text.is_empty());
        let network = network.map(|text| match text.parse::<Subnet>() {
            Ok(network) if network.family() != names.family => Err(TypeError::Cidr(text)),
            parsed => parsed,
        });
        let bound = |name| -> Result<Option<IpAddr>, JsonError> {
            let address = match names.family {
                Family::V4 => gojson::ipv4(map, name)?.map(IpAddr::from),
                Family::V6 => gojson::ipv6(map, name)?.map(IpAddr::from),
            };
            Ok(address.filter(|ip| !ip.is_unspecified()))
        };
        Ok(Self {
            names,
            network: network.transpose()?,
            subnet_len: gojson::unsigned(map, names.subnet_len)?.filter(|len| *len > 0),
            min: bound(names.subnet_min)?,
            max: bound(names.subnet_max)?,
        })
    }

    /// Validates the values, and returns the network and its range of leasable subnets.
    fn check(&self) -> Result<(Subnet, Range), ConfigError> {
        let key = self.names.network;
        let network = self.network.filter(|n| n.len() > 0).ok_or(ConfigError::NoNetwork(key))?;
        let range = self.range(network)?;
        match not_for_containers(network) {
            Some(why) => Err(ConfigError::NotForContainers { key, network, why }),
            None => Ok((network, range)),
        }
    }

    fn range(&self, network: Subnet) -> Result<Range, ConfigError> {
        let FamilyNames { family, default_len, network: key, .. } = *self.names;
        let longest = family.bits() - 2;
        let too_long = ConfigError::SubnetLenTooLong(self.names.subnet_len, longest + 1);
        let len = match self.subnet_len {
            Some(len) if len > u64::from(longest) => return Err(too_long),
            Some(len) if len < u64::from(network.len()) + 2 => return Err(ConfigError::TooFewSubnets(key)),
            Some(len) => u8::try_from(len).map_err(|_| too_long)?,
            None if network.len() > longest - 2 => {
                return Err(ConfigError::NetworkTooSmall(key, longest - 2));
            }
            None => default_len.max(network.len() + 2),
        };
        let bounds = [(self.names.subnet_min, self.min), (self.names.subnet_max, self.max)];
        for (name, bound) in bounds {
            if bound.is_some_and(|ip| !network.contains(ip)) {
                return Err(ConfigError::OutsideNetwork(name));
            }
        }
        // The first subnet is skipped, as flannel does: its base is the network's own address.
        let size = 1u128 << (family.bits() - len);
        let min = self.min.unwrap_or_else(|| family.address(number(network.base()) + size));
        let max = self.max.unwrap_or_else(|| family.address(number(network.last()) - (size - 1)));
        for (name, bound) in [(self.names.subnet_min, min), (self.names.subnet_max, max)] {
            if Subnet::new(bound, len).is_none() {
                return Err(ConfigError::NotAligned(name, bound));
            }
        }
        Ok(Range { min, max, len })
    }
}

fn backend(map: &Map<String, Value>) -> Result<(BackendConfig, Option<DatapathChoice>), ConfigError> {
    let options = match gojson::field(map, "Backend") {
        None => return Ok((BackendConfig::read("vxlan", &Map::new())?, None)),
        Some(Value::Object(options)) => options,
        Some(other) => return Err(ConfigError::BackendNotObject(gojson::kind(other))),
    };
    let kind = gojson::string(options, "Type")
        .map_err(|_| ConfigError::BackendNotObject("a Type that is not a string"))?
        .unwrap_or_default()
        .to_lowercase();
    let backend = BackendConfig::read(&kind, options)?;
    // "the" takes the place of the backend's name in "error decoding the backend config".
    Ok((backend, options::datapath(options, "the")?))
}

/// The range of leasable subnets. Their base addresses run from `min` to `max` inclusive, and all have the
/// prefix length `len`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// First base that may be leased, aligned to `len`.
    pub min: IpAddr,
    /// Last base that may be leased, aligned to `len`.
    pub max: IpAddr,
    /// Prefix length of every subnet.
    pub len: u8,
}

impl Range {
    /// Returns whether `subnet` has the configured prefix length and its base is within the range.
    pub fn fits(&self, subnet: Subnet) -> bool {
        subnet.len() == self.len && (self.min..=self.max).contains(&subnet.base())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
