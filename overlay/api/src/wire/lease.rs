//! A subnet lease in the store: its [key](super::lease_key) and its JSON value.
//!
//! The value is flannel v0.10's, byte for byte (compact, keys in this order, lower-case MAC):
//!
//! ```text
//! {"PublicIP":"10.99.0.2","BackendType":"vxlan","BackendData":{"VtepMAC":"62:3b:27:aa:b8:86"}}
//! ```
//!
//! Leases of other backends have a different `BackendType` or none (`udp`), and different data or none. A
//! dual-stack host adds `PublicIPv6` and `BackendV6Data`. An IPv6-only host writes these two without
//! `BackendData`, and sets `PublicIP` to 0.0.0.0. A WireGuard host behind NAT adds `Site` and `SiteIP` to its
//! data.

use std::net::{IpAddr, Ipv4Addr};

use overlay_types::site::{BehindNat, Site};
use overlay_types::{Family, HostId, Subnet, TypeError, VtepMac, non_host_address_kind};
use serde::Serialize;
use serde_json::Value;

use super::gojson;
pub use super::gojson::JsonError;
pub use super::lease_key::{LeaseName, claimed, lease_key, leases_dir, parse_subnet_key, subnet_key};

/// How long a lease lives without renewal, in seconds (flannel's 24 hours).
pub const TTL_S: u64 = 86_400;

/// The `BackendType` of a VXLAN lease.
pub const VXLAN: &str = "vxlan";

/// The `BackendType` of a WireGuard lease.
pub const WIREGUARD: &str = "wireguard";

/// The backend data field in which a host that has lost its address records that address. Other programs
/// ignore the field.
const LOST_IP_FIELD: &str = "LostIP";

/// The value of a lease: who holds the subnet and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseValue {
    /// The holder's underlay address. It is an IPv6 address only in an IPv6-only lease.
    pub public_ip: IpAddr,
    /// The backend type, such as `vxlan` or `host-gw`. It is empty if the value has none.
    pub backend_type: String,
    /// The unparsed backend data: an object with `VtepMAC` for VXLAN, or with `PublicKey` and `Port` for
    /// WireGuard.
    pub backend_data: Option<Value>,
    /// The IPv6 address and backend data of a dual-stack host.
    pub ipv6: Option<Ipv6Endpoint>,
}

/// How to reach a dual-stack host by IPv6.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ipv6Endpoint {
    /// The host's IPv6 underlay address, or `None` if IPv6 is tunnelled over IPv4, which WireGuard supports.
    pub public_ip: Option<IpAddr>,
    pub backend_data: Option<Value>,
}

/// The reason why a lease value is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseValueError {
    #[error(transparent)]
    Json(#[from] JsonError),
    /// No `PublicIP`.
    #[error("PublicIP is missing")]
    NoPublicIp,
    /// VXLAN data without a usable `VtepMAC`.
    #[error("BackendData of a vxlan lease: {0}")]
    VtepMac(String),
    /// VXLAN data with a `VtepMAC` that is not a unicast address.
    #[error("BackendData of a vxlan lease: VtepMAC: {0}")]
    Type(#[from] TypeError),
    /// WireGuard data without a usable `PublicKey`.
    #[error("BackendData of a wireguard lease: PublicKey: {0}")]
    PublicKey(String),
}

#[derive(Serialize)]
struct LeaseJson<'a> {
    #[serde(rename = "PublicIP")]
    public_ip: IpAddr,
    #[serde(rename = "PublicIPv6", skip_serializing_if = "Option::is_none")]
    public_ipv6: Option<IpAddr>,
    #[serde(rename = "BackendType", skip_serializing_if = "str::is_empty")]
    backend_type: &'a str,
    #[serde(rename = "BackendData", skip_serializing_if = "Option::is_none")]
    backend_data: Option<&'a Value>,
    #[serde(rename = "BackendV6Data", skip_serializing_if = "Option::is_none")]
    backend_v6_data: Option<&'a Value>,
}

impl LeaseValue {
    /// Returns whether the value has a valid host address and valid backend data.
    pub fn is_valid(&self) -> bool {
        non_host_address_kind(self.public_ip).is_none() && self.host_id().is_ok()
    }

    /// Returns the value that a host publishes after losing its address. Peers stop sending to the host, but
    /// the subnet stays leased. The old address is recorded in the backend data, so that the host can
    /// recognize its lease. A value without backend data cannot record it and is returned unchanged.
    #[must_use]
    pub fn without_address(&self) -> Self {
        let mut value = self.clone();
        if let Some(Value::Object(fields)) = &mut value.backend_data {
            fields.insert(LOST_IP_FIELD.to_owned(), self.public_ip.to_string().into());
            value.public_ip = Family::of(self.public_ip).unspecified();
        }
        value
    }

    /// Returns the address that the holder has lost, if any.
    pub fn lost_address(&self) -> Option<IpAddr> {
        self.backend_data.as_ref()?[LOST_IP_FIELD].as_str()?.parse().ok().filter(|_| self.has_no_address())
    }

    /// Returns whether the holder has announced that it has lost its address.
    pub fn has_no_address(&self) -> bool {
        self.public_ip.is_unspecified() && self.host_id().is_ok_and(|id| id != HostId::Address)
    }

    /// The value of a VXLAN lease.
    pub fn vxlan(public_ip: IpAddr, mac: VtepMac) -> Self {
        let backend_data = Some(serde_json::json!({ "VtepMAC": mac.to_string() }));
        Self { public_ip, backend_type: VXLAN.to_owned(), backend_data, ipv6: None }
    }

    /// Parses the value of a lease key, tolerating unknown fields.
    ///
    /// # Errors
    /// Fails if the text is not a JSON object, or if `PublicIP` is missing or is not an IPv4 address.
    pub fn parse(text: &str) -> Result<Self, LeaseValueError> {
        let map = gojson::object(text)?;
        let data = |name| gojson::field(&map, name).cloned();
        let ipv4 = gojson::ipv4(&map, "PublicIP")?;
        // Go writes an unset address as an empty string.
        let is_unset = data("PublicIPv6") == Some("".into());
        let ipv6 = if is_unset { None } else { gojson::ipv6(&map, "PublicIPv6")? };
        let backend_type = gojson::string(&map, "BackendType")?.unwrap_or_default();
        let backend_data = data("BackendData");
        let ipv6_endpoint =
            Ipv6Endpoint { public_ip: ipv6.map(IpAddr::from), backend_data: data("BackendV6Data") };
        let ipv6_endpoint = (ipv6.is_some()
            || backend_type == WIREGUARD && ipv6_endpoint.backend_data.is_some())
        .then_some(ipv6_endpoint);
        if let Some(Ipv6Endpoint { public_ip: Some(public_ip), backend_data }) = ipv6_endpoint
            .clone()
            .filter(|_| backend_data.is_none() && ipv4.is_none_or(|ip| ip.is_unspecified()))
        {
            return Ok(Self { public_ip, backend_type, backend_data, ipv6: None });
        }
        let public_ip = ipv4.ok_or(LeaseValueError::NoPublicIp)?.into();
        Ok(Self { public_ip, backend_type, backend_data, ipv6: ipv6_endpoint })
    }

    pub fn to_json(&self) -> String {
        let primary_data = self.backend_data.as_ref();
        let backend_type = self.backend_type.as_str();
        let written = if self.public_ip.is_ipv6() {
            LeaseJson {
                public_ip: Ipv4Addr::UNSPECIFIED.into(),
                public_ipv6: Some(self.public_ip),
                backend_type,
                backend_data: None,
                backend_v6_data: primary_data,
            }
        } else {
            LeaseJson {
                public_ip: self.public_ip,
                public_ipv6: self.ipv6.as_ref().and_then(|ipv6| ipv6.public_ip),
                backend_type,
                backend_data: primary_data,
                backend_v6_data: self.ipv6.as_ref().and_then(|ipv6| ipv6.backend_data.as_ref()),
            }
        };
        serde_json::to_string(&written).expect("strings and JSON values always serialise")
    }

    /// Returns the holder's backend-specific identity, such as its VTEP MAC address or WireGuard public key.
    ///
    /// # Errors
    /// Fails if the backend data lacks a valid identity of the kind that the backend needs.
    pub fn host_id(&self) -> Result<HostId, LeaseValueError> {
        match self.backend_type.as_str() {
            VXLAN => self.vtep_mac().map(HostId::Vtep),
            WIREGUARD => {
                let Some(Value::Object(map)) = &self.backend_data else {
                    return Err(LeaseValueError::PublicKey("there is none".to_owned()));
                };
                let key = gojson::string(map, "PublicKey")?.unwrap_or_default();
                key.parse()
                    .map(HostId::WireGuard)
                    .map_err(|e: TypeError| LeaseValueError::PublicKey(e.to_string()))
            }
            _ => Ok(HostId::Address),
        }
    }

    /// Returns the holder's UDP port, if the backend data has one.
    pub fn port(&self) -> Option<u16> {
        let Some(Value::Object(map)) = &self.backend_data else { return None };
        let port = gojson::unsigned(map, "Port").ok()??;
        u16::try_from(port).ok().filter(|port| *port > 0)
    }

    /// Returns the holder's location, if it is behind NAT.
    pub fn nat(&self) -> Option<BehindNat> {
        let data = self.backend_data.as_ref()?;
        let address =
            data["SiteIP"].as_str()?.parse().ok().filter(|ip| non_host_address_kind(*ip).is_none())?;
        Some(BehindNat { site: Site::new(data["Site"].as_str()?), address })
    }

    /// The VTEP address of a VXLAN lease.
    ///
    /// # Errors
    /// Fails if the backend data has no `VtepMAC`, or if that is not a unicast MAC address.
    pub fn vtep_mac(&self) -> Result<VtepMac, LeaseValueError> {
        let bad = |why: &str| LeaseValueError::VtepMac(why.to_owned());
        let Some(Value::Object(map)) = &self.backend_data else { return Err(bad("is not an object")) };
        let mac = gojson::string(map, "VtepMAC")?.ok_or_else(|| bad("has no VtepMAC"))?;
        Ok(mac.parse::<VtepMac>()?)
    }
}

/// A lease as read from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The subnet, from the key.
    pub subnet: Subnet,
    /// The suffix that follows the subnet in the key. See [`LeaseName`].
    pub rest: String,
    /// The holder, from the value.
    pub value: LeaseValue,
    /// Seconds left when it was read; `None` for a reservation, which never expires.
    pub ttl_s: Option<u64>,
    /// The store's index of the last change.
    pub modified_index: u64,
    /// The store index at which the key was created. Renewals preserve it (except flanneld's through the v2
    /// API), so the lease with the lower index is older.
    pub created_index: u64,
}

impl Lease {
    /// Returns whether this is a reservation that no host has claimed.
    pub fn is_unclaimed(&self) -> bool {
        self.ttl_s.is_none() && self.value.backend_type.is_empty()
    }

    /// Returns the lease's name, which is the last component of its key.
    pub fn name(&self) -> LeaseName {
        LeaseName { subnet: self.subnet, rest: self.rest.clone() }
    }

    /// Returns the MAC address of the host's VXLAN device for `family`, if the lease has one.
    pub fn vtep_mac_for(&self, family: Family) -> Option<VtepMac> {
        if family == self.subnet.family() {
            return self.value.vtep_mac().ok();
        }
        self.ipv6_lease()?.value.vtep_mac().ok()
    }

    /// Returns the IPv6 part of a dual-stack host's lease as a separate lease.
    pub fn ipv6_lease(&self) -> Option<Self> {
        let LeaseName { subnet, rest } = self.name().ipv6_name()?;
        let Ipv6Endpoint { public_ip, backend_data } = self.value.ipv6.clone()?;
        let public_ip = public_ip.unwrap_or(self.value.public_ip);
        let value = LeaseValue { public_ip, backend_data, ipv6: None, ..self.value.clone() };
        Some(Self { subnet, rest, value, ..self.clone() })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const V010: &str =
        r#"{"PublicIP":"10.99.0.2","BackendType":"vxlan","BackendData":{"VtepMAC":"62:3b:27:aa:b8:86"}}"#;

    #[test]
    fn format_matches_flannel_byte_for_byte() {
        let value = LeaseValue::vxlan("10.99.0.2".parse().unwrap(), "62:3B:27:AA:B8:86".parse().unwrap());
        assert_eq!(value.to_json(), V010);
        assert_eq!(LeaseValue::parse(V010), Ok(value));
        let bare = LeaseValue::parse(r#"{"PublicIP":"10.99.0.2"}"#).unwrap();
        assert_eq!(bare.to_json(), r#"{"PublicIP":"10.99.0.2"}"#);
        let host_gw = LeaseValue::parse(r#"{"PublicIP":"10.99.0.2","BackendType":"host-gw"}"#).unwrap();
        assert_eq!(host_gw.to_json(), r#"{"PublicIP":"10.99.0.2","BackendType":"host-gw"}"#);
    }

    #[test]
    fn newer_and_oddly_spelled_values_are_read() {
        let newer = r#"{"PublicIP":"10.99.0.2","PublicIPv6":null,"BackendType":"vxlan","BackendData":{"VNI":1,"VtepMAC":"62:3b:27:aa:b8:86"},"BackendV6Data":{}}"#;
        let lower =
            r#"{"publicip":"10.99.0.2","backendtype":"vxlan","BACKENDDATA":{"vtepmac":"62:3b:27:aa:b8:86"}}"#;
        for text in [newer, &newer.replace("null", "\"\""), lower] {
            let value = LeaseValue::parse(text).unwrap();
            assert_eq!(value.vtep_mac().unwrap().to_string(), "62:3b:27:aa:b8:86");
        }
    }

    /// The values are those that flannel v0.20 writes to etcd, without the VNI.
    #[test]
    fn dual_stack_and_ipv6_only_values_round_trip() {
        let dual_stack = r#"{"PublicIP":"10.99.0.2","PublicIPv6":"fd99::2","BackendType":"vxlan","BackendData":{"VtepMAC":"b6:68:dc:13:1a:1d"},"BackendV6Data":{"VtepMAC":"22:a6:45:a8:a1:2f"}}"#;
        let value = LeaseValue::parse(dual_stack).unwrap();
        assert_eq!(value.to_json(), dual_stack);
        let name = LeaseName::parse("172.17.43.0-24&fd00:17:0:58::-64").unwrap();
        let LeaseName { subnet, rest } = name;
        let lease = Lease { subnet, rest, value, ttl_s: None, modified_index: 1, created_index: 1 };
        let ipv6_lease = lease.ipv6_lease().unwrap();
        assert_eq!(
            (ipv6_lease.subnet.to_string().as_str(), ipv6_lease.value.public_ip),
            ("fd00:17:0:58::/64", "fd99::2".parse().unwrap())
        );
        assert_eq!(ipv6_lease.value.vtep_mac().unwrap().to_string(), "22:a6:45:a8:a1:2f");

        // A single WireGuard tunnel carries both families, so the host needs no IPv6 address.
        let key = r#"{"PublicKey":"AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="}"#;
        let single_tunnel = format!(
            r#"{{"PublicIP":"10.99.0.2","BackendType":"wireguard","BackendData":{key},"BackendV6Data":{key}}}"#
        );
        let value = LeaseValue::parse(&single_tunnel).unwrap();
        assert_eq!(value.to_json(), single_tunnel);
        let ipv6_lease = Lease { value, ..lease }.ipv6_lease().unwrap();
        assert_eq!(ipv6_lease.value.public_ip.to_string(), "10.99.0.2");

        let ipv6_only = r#"{"PublicIP":"0.0.0.0","PublicIPv6":"fd99::2","BackendType":"vxlan","BackendV6Data":{"VtepMAC":"22:a6:45:a8:a1:2f"}}"#;
        let value = LeaseValue::parse(ipv6_only).unwrap();
        assert_eq!((value.public_ip, value.to_json().as_str()), ("fd99::2".parse().unwrap(), ipv6_only));
        let without_address = value.without_address();
        assert_eq!(LeaseValue::parse(&without_address.to_json()), Ok(without_address.clone()));
        assert_eq!(without_address.lost_address(), Some(value.public_ip));
    }

    #[test]
    fn invalid_values_report_the_reason() {
        for (text, why) in [
            ("", "invalid JSON"),
            ("[]", "expected a JSON object, found an array"),
            ("{}", "PublicIP is missing"),
            (r#"{"PublicIP":"fe80::1"}"#, "PublicIP: expected an IPv4 address"),
            (r#"{"PublicIP":7}"#, "PublicIP: expected an IPv4 address"),
        ] {
            let error = LeaseValue::parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
        for (data, why) in [
            ("null", "is not an object"),
            ("{}", "has no VtepMAC"),
            (r#"{"VtepMAC":"ff:ff:ff:ff:ff:ff"}"#, "not a unicast"),
        ] {
            let text = format!(r#"{{"PublicIP":"1.2.3.4","BackendType":"vxlan","BackendData":{data}}}"#);
            let error = LeaseValue::parse(&text).unwrap().vtep_mac().unwrap_err().to_string();
            assert!(error.contains(why), "{data}: {error}");
        }
    }

    proptest! {
        #[test]
        fn values_round_trip(ip: u32, mac: [u8; 6]) {
            let value = LeaseValue::vxlan(Ipv4Addr::from(ip).into(), VtepMac::locally_administered(mac));
            prop_assert_eq!(LeaseValue::parse(&value.to_json()), Ok(value));
        }

        #[test]
        fn arbitrary_input_never_panics(text in "\\PC{0,60}") {
            let _ = LeaseValue::parse(&text).map(|v| v.vtep_mac());
        }
    }
}
