//! The backends: ways to carry containers' packets from host to host. The network config names one of them for all hosts.
//!
//! Each is one module with a type that implements [`Backend`], and is named in [`read`]:
//!
//! | backend | packets travel |
//! |---|---|
//! | [`vxlan`] | in UDP, through a device of the kernel's or our own data path |
//! | `wireguard` | encrypted, in UDP |
//! | `host_gw` | as they are, in one LAN |
//! | `ipip` | in IP |
//! | `udp` | in UDP, through this process |
//!
//! `routed` has the routes beside a tunnel, `device` creates and repairs a tunnel's device; [`crate::plan`] decides the changes.
//! [`claim`] keeps the networks of one host apart.

pub mod claim;
mod device;
mod host_gw;
mod ipip;
mod options;
mod routed;
mod status;
mod tunnel;
mod udp;
pub mod vxlan;
mod wireguard;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::{BoxFuture, ready};
use serde_json::{Map, Value};

pub use self::device::DeviceError;
pub use self::options::DatapathOptions;
pub use self::routed::remove_devices;
pub use self::status::DualStack;
use self::vxlan::Vxlan;
pub use self::vxlan::VxlanConfig;
use self::vxlan::userspace::{HostOptions, RustVxlan};
use crate::datapath::status::Source;
use crate::net::netlink::Netlink;
use crate::shortcut::Reach;
use crate::types::{DatapathChoice, Family, HostId, Mtu, Peer, Routing, Subnet, TypeError, Vni, Wrapping};
use crate::underlay::iface::External;
use crate::wire::config_keys::likely_backend;
use crate::wire::gojson;

/// A backend with its options in the network config.
pub trait Backend: fmt::Debug + Send + Sync {
    /// The `BackendType` of its hosts' leases.
    fn lease_type(&self) -> &'static str;

    /// Tells the networks of one host apart.
    fn vni(&self) -> Vni {
        Vni::DEFAULT
    }

    /// In what other hosts' packets of this family arrive.
    fn wrapping(&self, _family: Family) -> Wrapping {
        Wrapping::Bare
    }

    /// Whether its packets have no ports, or leave from the one that they go to, so that firewalls take both directions for one flow.
    fn is_one_flow(&self) -> bool {
        false
    }

    /// Which routes it needs between the hosts. [`DataPath::uplink`] says whether some packets go beside a tunnel.
    fn routing(&self) -> Routing {
        Routing::Tunnel
    }

    /// By how many bytes the MTU for containers' packets of this family is less than `Backend.MTU`; `None` if it has no such option.
    fn below_mtu_option(&self, _family: Family) -> Option<u16> {
        None
    }

    /// Why it carries no packets of this family, and what to do, if so.
    fn lacks(&self, _family: Family) -> Option<&'static str> {
        None
    }

    /// In a network with both families: by which of this host's addresses its IPv6 containers are reached. The first that it has counts.
    fn underlays_of_ipv6(&self) -> &'static [Family] {
        &[Family::V6]
    }

    /// Whether one route takes all packets for the network, also those to addresses that the host reaches by its default route.
    fn takes_all(&self) -> bool {
        false
    }

    /// Whether nobody on the way can read containers' packets.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// By what else than its address this host is known from before.
    fn known_id<'a>(&'a self, _place: &'a Place) -> BoxFuture<'a, Result<Option<HostId>, DeviceError>> {
        Box::pin(ready(Ok(None)))
    }

    /// Another host has the same id: takes a new one.
    fn take_new_id<'a>(&'a self, _host: &'a mut HostSetup) -> BoxFuture<'a, Result<(), DeviceError>> {
        Box::pin(ready(Ok(())))
    }

    /// Sets up what carries the packets, without peers.
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>>;

    /// The same for a network with both families. Whenever the first gets its peers, the second gets its own afterwards.
    fn open_both(
        &self,
        ipv4: HostSetup,
        ipv6: HostSetup,
    ) -> BoxFuture<'_, Result<BothFamilies, DeviceError>> {
        open_each(self, ipv4, ipv6)
    }
}

/// What carries IPv4, and what carries IPv6.
pub type BothFamilies = [Box<dyn DataPath>; 2];

/// Sets up two data paths that know nothing of each other.
fn open_each<B: Backend + ?Sized>(
    backend: &B,
    ipv4: HostSetup,
    ipv6: HostSetup,
) -> BoxFuture<'_, Result<BothFamilies, DeviceError>> {
    Box::pin(async move { Ok([backend.open(ipv4).await?, backend.open(ipv6).await?]) })
}

/// Where a backend is set up.
#[derive(Clone)]
pub struct Place {
    pub netlink: Netlink,
    pub external: External,
    /// The overlay network.
    pub network: Subnet,
    /// That of an earlier run, if it was another one.
    pub former: Option<Subnet>,
    /// Where WireGuard's private key is kept.
    pub key_file: PathBuf,
    /// Whether packets for this host's subnet that no container takes are dropped.
    pub has_blackhole: bool,
}

/// What a backend gets to work with.
pub struct HostSetup {
    pub place: Place,
    pub local: HostOptions,
    /// For the hardware address of a new device.
    pub random: [u8; 6],
    /// Our own data path of an earlier run, if it carries packets already.
    pub resumed: Option<RustVxlan>,
    /// Whether the daemon starts anew because the host has another address or subnet.
    pub has_moved: bool,
}

/// What carries the overlay's packets on this host.
pub trait DataPath: Send {
    /// The device that containers' packets to other hosts leave through.
    fn device(&self) -> &str;

    /// The interface by which packets of some hosts come without the tunnel, if there are such hosts.
    fn uplink(&self) -> Option<&str> {
        None
    }

    /// How far the shortcut may take packets.
    fn reach(&self) -> Reach {
        Reach::Device
    }

    /// The MTU for containers.
    fn mtu(&self) -> Mtu;

    /// The `BackendData` of this host's lease.
    fn lease_data(&self) -> Option<Value>;

    /// Keeps the host's other programs out of the overlay network, from the next comparison on.
    fn reserve(&mut self, network: Subnet);

    /// What the status server and `/metrics` report.
    fn source(&self) -> Arc<dyn Source>;

    /// Gives the device our subnet's base address and brings it up. Called once, after the lease is acquired.
    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>>;

    /// Makes exactly these peers reachable and repairs whatever differs; returns how many changes that took. If nothing has changed since
    /// the last call but that some of the peers are `new`, it need not look at the others.
    fn sync_new<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        new: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>>;

    /// The same for any change.
    fn sync<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        self.sync_new(peers, None)
    }
}

/// What those lack that know IPv4 alone.
fn no_ipv6(family: Family) -> Option<&'static str> {
    let why = "the network's backend carries no IPv6 packets: set Backend.Type to \"vxlan\", \"wireguard\" or \"host-gw\" in the network config";
    (family == Family::V6).then_some(why)
}

/// Why the network config's `Backend` cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// A backend flannel has and we do not.
    #[error(
        "Error fetching backend: backend type {0} is not supported by overlayd; set Backend.Type to \"vxlan\" or \"wireguard\""
    )]
    Unsupported(String),
    /// A backend that flannel does not have either.
    #[error("Error fetching backend: unknown backend type: {0}; set Backend.Type to {advice}", advice = advice(.0))]
    Unknown(String),
    /// One of its options is wrong.
    #[error("error decoding {backend} backend config: {why}")]
    Options { backend: &'static str, why: String },
}

/// What to write instead of an unknown `Backend.Type`.
fn advice(given: &str) -> String {
    let any = || r#""vxlan", or to "wireguard" for encryption"#.to_owned();
    likely_backend(given).map_or_else(any, |likely| format!("{likely:?}"))
}

/// Those of flannel that are for one cloud, or need programs of the user's.
const OTHERS: [&str; 6] = ["extension", "ipsec", "aws-vpc", "gce", "ali-vpc", "tencent-vpc"];

/// Reads the backend called `kind`, in lower case, with its `options`.
///
/// # Errors
/// When there is none of this name, or an option is wrong.
pub fn read(kind: &str, options: &Map<String, Value>) -> Result<Arc<dyn Backend>, BackendError> {
    match kind {
        "vxlan" => VxlanConfig::read(options).map(|config| Arc::new(Vxlan::from(config)) as Arc<dyn Backend>),
        "wireguard" => wireguard::WireGuard::read(options),
        "host-gw" => Ok(Arc::new(host_gw::HOST_GW)),
        "ipip" => ipip::IpIp::read(options),
        "udp" => udp::Udp::read(options),
        "alloc" => Ok(Arc::new(host_gw::ALLOC)),
        other if OTHERS.contains(&other) => Err(BackendError::Unsupported(kind.to_owned())),
        _ => Err(BackendError::Unknown(kind.to_owned())),
    }
}

/// Reads `Datapath`, which every backend has. flannel ignores the key, so hosts of both kinds can share one config.
///
/// # Errors
/// What is wrong with it.
pub fn datapath(options: &Map<String, Value>) -> Result<Option<DatapathChoice>, String> {
    let text = gojson::string(options, "Datapath").map_err(|error| error.to_string())?;
    let choice = text.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose();
    choice.map_err(|error: TypeError| format!("Datapath: {error}"))
}
