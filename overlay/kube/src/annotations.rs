//! Converts between a subnet lease and the annotations of a Kubernetes Node. The annotations match those of
//! flanneld v0.28 byte for byte:
//!
//! | annotation | value |
//! |---|---|
//! | `kube-subnet-manager` | `true` |
//! | `backend-type` | the same as a lease's `BackendType` |
//! | `public-ip`, `public-ipv6` | the address that other hosts send to |
//! | `backend-data`, `backend-v6-data` | `{"VNI":1,"VtepMAC":"12:c6:65:89:b4:e3"}`, `{"PublicKey":"...","Port":51820}` or `null` |
//!
//! Users can set two more annotations per family: `node-public-ip` overrides `-public-ip`, and
//! `public-ip-overwrite` replaces only what is announced.
//!
//! Unlike with flanneld, a Node that lacks its IPv6 subnet or annotations is still reachable over IPv4.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_api::config::Prefix;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::lease::{Ipv6Endpoint, Lease, LeaseName, LeaseValue, VXLAN};
use overlay_types::{Family, HostId, Vni, VtepMac};
use serde_json::Value;

use crate::Node;

const MANAGED: &str = "kube-subnet-manager";
const BACKEND_TYPE: &str = "backend-type";

/// The reason why a Node's annotations, whether written by its daemon or by the user, cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AnnotationError {
    #[error("it has no {0} podCIDR")]
    NoPodCidr(Family),
    #[error("it has no annotation {0}")]
    Missing(String),
    #[error("its annotation {key} is not an {family} address")]
    NoAddress { key: String, family: Family },
    #[error("its annotation {key} is not valid JSON: {why}")]
    NoJson { key: String, why: String },
}

/// The names of one family's annotations.
struct Names {
    public_ip: &'static str,
    data: &'static str,
    node_public_ip: &'static str,
    overwrite: &'static str,
}

fn names(family: Family) -> Names {
    match family {
        Family::V4 => Names {
            public_ip: "public-ip",
            data: "backend-data",
            node_public_ip: "node-public-ip",
            overwrite: "public-ip-overwrite",
        },
        Family::V6 => Names {
            public_ip: "public-ipv6",
            data: "backend-v6-data",
            node_public_ip: "node-public-ipv6",
            overwrite: "public-ipv6-overwrite",
        },
    }
}

fn annotation<'a>(prefix: &Prefix, node: &'a Node, name: &str) -> Option<&'a str> {
    node.annotations.get(&prefix.key(name)).map(String::as_str).filter(|value| !value.is_empty())
}

fn annotated_address(
    prefix: &Prefix,
    node: &Node,
    name: &str,
    family: Family,
) -> Result<Option<IpAddr>, AnnotationError> {
    let Some(text) = annotation(prefix, node, name) else { return Ok(None) };
    let address = text.parse().ok().filter(|address| Family::of(*address) == family);
    address.map(Some).ok_or_else(|| AnnotationError::NoAddress { key: prefix.key(name), family })
}

fn annotated_data(prefix: &Prefix, node: &Node, family: Family) -> Result<Option<Value>, AnnotationError> {
    let name = names(family).data;
    let data = serde_json::from_str(annotation(prefix, node, name).unwrap_or("null"));
    data.map_err(|error| AnnotationError::NoJson { key: prefix.key(name), why: error.to_string() })
}

/// The address families of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Families {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl Families {
    pub fn from_config(config: &NetworkConfig) -> Self {
        let has = |family| config.networks().any(|network| network.family() == family);
        Self { ipv4: has(Family::V4), ipv6: has(Family::V6) }
    }

    pub fn each(self) -> impl Iterator<Item = Family> {
        [self.ipv4.then_some(Family::V4), self.ipv6.then_some(Family::V6)].into_iter().flatten()
    }
}

/// Returns the `BackendType` of a Node's lease, or `None` if no daemon has announced one.
pub(crate) fn backend_type<'a>(node: &'a Node, prefix: &Prefix) -> Option<&'a str> {
    if annotation(prefix, node, MANAGED) != Some("true") {
        return None;
    }
    Some(annotation(prefix, node, BACKEND_TYPE).unwrap_or_default())
}

/// Returns the lease of a Node, or `None` if no daemon has announced one. The Node's creation time serves as
/// the lease's creation index, so the older Node wins a conflict.
///
/// # Errors
/// Fails if the annotations and pod CIDRs do not form a valid lease.
pub fn lease(node: &Node, prefix: &Prefix, families: Families) -> Result<Option<Lease>, AnnotationError> {
    let Some(backend_type) = backend_type(node, prefix) else { return Ok(None) };
    let family = if families.ipv4 { Family::V4 } else { Family::V6 };
    let subnet = node.subnet(family).ok_or(AnnotationError::NoPodCidr(family))?;
    let name = names(family).public_ip;
    let public_ip = annotated_address(prefix, node, name, family)?;
    let public_ip = public_ip.ok_or_else(|| AnnotationError::Missing(prefix.key(name)))?;
    let ipv6_part = node.subnet(Family::V6).filter(|_| families.ipv4 && families.ipv6).and_then(|subnet| {
        let public_ip = annotated_address(prefix, node, names(Family::V6).public_ip, Family::V6).ok()??;
        let public_ip = Some(public_ip).filter(|address| !address.is_unspecified());
        Some((
            subnet,
            Ipv6Endpoint { public_ip, backend_data: annotated_data(prefix, node, Family::V6).ok()? },
        ))
    });
    let (ipv6_subnet, ipv6) = ipv6_part.unzip();
    let backend_type = backend_type.to_owned();
    let value =
        LeaseValue { public_ip, backend_type, backend_data: annotated_data(prefix, node, family)?, ipv6 };
    let LeaseName { subnet, rest } = LeaseName::new(subnet, ipv6_subnet);
    Ok(Some(Lease { subnet, rest, value, ttl_s: None, modified_index: 0, created_index: node.created_s }))
}

/// Returns the annotations that announce `value` on `node`. The Node's `*-overwrite` annotations replace the
/// announced addresses.
pub fn from_lease(value: &LeaseValue, vni: Vni, node: &Node, prefix: &Prefix) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from([(MANAGED, "true".to_owned()), (BACKEND_TYPE, value.backend_type.clone())]);
    let mut add = |public_ip: IpAddr, backend_data: Option<&Value>| {
        let family = Family::of(public_ip);
        let names = names(family);
        let announced = overwrite(node, prefix, family).map_or(public_ip, |(_, address)| address);
        all.insert(names.public_ip, announced.to_string());
        all.insert(names.data, data_text(&value.backend_type, backend_data, vni));
    };
    add(value.public_ip, value.backend_data.as_ref());
    if let Some(ipv6) = &value.ipv6 {
        // WireGuard can carry IPv6 in IPv4, but flanneld drops a peer without this annotation.
        add(ipv6.public_ip.unwrap_or(Family::V6.unspecified()), ipv6.backend_data.as_ref());
    } else if value.public_ip.is_ipv6() && value.backend_type != VXLAN {
        add(Family::V4.unspecified(), None);
    }
    all.into_iter().map(|(name, text)| (prefix.key(name), text)).collect()
}

/// Formats the backend data with the fields in flanneld's order. flanneld finds its previous MAC address by
/// splitting this string, and compares peers' data as strings.
fn data_text(backend_type: &str, data: Option<&Value>, vni: Vni) -> String {
    match data {
        None => "null".to_owned(),
        Some(data) if backend_type == VXLAN => format!(r#"{{"VNI":{vni},"VtepMAC":{}}}"#, data["VtepMAC"]),
        Some(data) => format!(r#"{{"PublicKey":{},"Port":{}}}"#, data["PublicKey"], data["Port"]),
    }
}

/// Returns the last MAC address that a Node announced for its VXLAN device of this family.
pub fn former_mac(node: &Node, prefix: &Prefix, family: Family) -> Option<VtepMac> {
    let backend_data = annotated_data(prefix, node, family).ok()?;
    let value = LeaseValue {
        public_ip: family.unspecified(),
        backend_type: VXLAN.to_owned(),
        backend_data,
        ipv6: None,
    };
    if let Ok(HostId::Vtep(mac)) = value.host_id() { Some(mac) } else { None }
}

/// The address that the user has given a Node in place of `-public-ip`.
pub fn node_public_ip(node: &Node, prefix: &Prefix, family: Family) -> Option<IpAddr> {
    annotated_address(prefix, node, names(family).node_public_ip, family).ok()?
}

/// Returns the full key of the `node-public-ip` annotation for `family`.
pub fn node_public_ip_key(prefix: &Prefix, family: Family) -> String {
    prefix.key(names(family).node_public_ip)
}

/// Returns the full key and the value of the `public-ip-overwrite` annotation, with which the user makes a
/// Node announce a different address.
pub fn overwrite(node: &Node, prefix: &Prefix, family: Family) -> Option<(String, IpAddr)> {
    let name = names(family).overwrite;
    Some((prefix.key(name), annotated_address(prefix, node, name, family).ok()??))
}

/// Returns the address that a Node's daemon announces, or `None` if the user has overwritten it.
pub(crate) fn own_address(node: &Node, prefix: &Prefix, family: Family) -> Option<IpAddr> {
    annotated_address(prefix, node, names(family).public_ip, family)
        .ok()?
        .filter(|_| overwrite(node, prefix, family).is_none())
}

/// Returns the errors in user-written annotations. Invalid annotations are treated as absent.
pub fn user_annotation_errors(node: &Node, prefix: &Prefix) -> Vec<AnnotationError> {
    let errors_for = |family| {
        let Names { node_public_ip, overwrite, .. } = names(family);
        [node_public_ip, overwrite].map(|name| annotated_address(prefix, node, name, family).err())
    };
    Family::ALL.into_iter().flat_map(errors_for).flatten().collect()
}
