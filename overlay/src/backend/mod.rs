//! The backends: ways to carry containers' packets from host to host. The network config names one of them for all hosts.
//!
//! Each is a module with a type that implements [`Backend`], and has a line in [`read`]:
//!
//! | backend | packets travel |
//! |---|---|
//! | [`vxlan`] | in UDP, through a device of the kernel's or our own data path |
//! | `wireguard` | encrypted, in UDP |
//! | `host_gw` | as they are, in one LAN |
//! | `ipip` | in IP |
//! | `udp` | in UDP, through this process |
//!
//! `routed` manages direct routes that bypass a tunnel. `device` creates and repairs a tunnel's device, with the changes
//! that [`plan`] computes. [`claim`] keeps two networks on one host from using the same VNI.

pub(crate) mod device;
mod host_gw;
mod ipip;
mod options;
pub mod plan;
mod routed;
pub mod shortcut;
mod status;
mod tunnel;
mod udp;
pub mod vxlan;
mod wireguard;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use serde_json::{Map, Value};

pub use self::device::DeviceError;
pub use self::options::DatapathOptions;
pub use self::routed::remove_devices;
use self::shortcut::Reach;
pub use self::status::DualStack;
use self::vxlan::Vxlan;
pub use self::vxlan::VxlanConfig;
use self::vxlan::userspace::{HostOptions, UserspaceVxlan};
use crate::datapath::status::Source;
use crate::host::kernel::netlink::Netlink;
use crate::host::underlay::iface::External;
use crate::types::{DatapathChoice, Family, HostId, Mtu, Peer, Routing, Subnet, TypeError, Vni, Wrapping};
use crate::wire::config_keys::likely_backend;
use crate::wire::gojson;

/// A backend with its options in the network config.
pub trait Backend: fmt::Debug + Send + Sync {
    /// The `BackendType` of its hosts' leases.
    fn lease_type(&self) -> &'static str;

    /// The VNI, which distinguishes the networks on one host.
    fn vni(&self) -> Vni {
        Vni::DEFAULT
    }

    /// How packets of this family are encapsulated.
    fn wrapping(&self, _family: Family) -> Wrapping {
        Wrapping::Bare
    }

    /// Whether its packets leave from the UDP port that they go to, so that firewalls take both directions for one flow.
    fn is_one_flow(&self) -> bool {
        false
    }

    /// After how long a silence two hosts exchange [keepalives](crate::diagnosis::rounds::keepalive); `None` if they need none.
    fn keepalive_turn(&self) -> Option<Duration> {
        None
    }

    /// Which routes it needs between the hosts. [`DataPath::uplink`] says whether some packets bypass the tunnel.
    fn routing(&self) -> Routing {
        Routing::Tunnel
    }

    /// The bytes to subtract from `Backend.MTU` to get the containers' MTU; `None` if the backend has no such option.
    fn below_mtu_option(&self, _family: Family) -> Option<u16> {
        None
    }

    /// Why it cannot carry this family, and what to do; `None` if it can.
    fn lacks(&self, _family: Family) -> Option<&'static str> {
        None
    }

    /// In a dual-stack network, the underlay families that can carry IPv6 containers' packets, in order of preference.
    fn underlays_of_ipv6(&self) -> &'static [Family] {
        &[Family::V6]
    }

    /// Whether one route covers the whole network, including addresses that the host reached by its default route.
    fn takes_all(&self) -> bool {
        false
    }

    /// Whether it encrypts containers' packets.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// This host's VTEP address or WireGuard key from the previous run, if there is one.
    fn known_id<'a>(&'a self, _place: &'a Place) -> BoxFuture<'a, Result<Option<HostId>, DeviceError>> {
        Box::pin(ready(Ok(None)))
    }

    /// Takes a new id, because another host has the same one.
    fn take_new_id<'a>(&'a self, _host: &'a mut HostSetup) -> BoxFuture<'a, Result<(), DeviceError>> {
        Box::pin(ready(Ok(())))
    }

    /// Sets up the data path, without peers.
    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>>;

    /// As [`Self::open`], for a dual-stack network. The caller always syncs the IPv4 data path first and the IPv6 one after
    /// it.
    fn open_both(
        &self,
        ipv4: HostSetup,
        ipv6: HostSetup,
    ) -> BoxFuture<'_, Result<BothFamilies, DeviceError>> {
        open_each(self, ipv4, ipv6)
    }
}

/// The data paths for IPv4 and IPv6.
pub type BothFamilies = [Box<dyn DataPath>; 2];

/// Sets up two independent data paths.
fn open_each<B: Backend + ?Sized>(
    backend: &B,
    ipv4: HostSetup,
    ipv6: HostSetup,
) -> BoxFuture<'_, Result<BothFamilies, DeviceError>> {
    Box::pin(async move { Ok([backend.open(ipv4).await?, backend.open(ipv6).await?]) })
}

/// The host and network on which a backend is set up.
#[derive(Clone)]
pub struct Place {
    pub netlink: Netlink,
    pub external: External,
    /// The overlay network.
    pub network: Subnet,
    /// The network of the previous run, if it was a different one.
    pub former: Option<Subnet>,
    /// Where WireGuard's private key is kept.
    pub key_file: PathBuf,
    /// Whether to add a blackhole route for this host's subnet.
    pub has_blackhole: bool,
}

/// The input of [`Backend::open`].
pub struct HostSetup {
    pub place: Place,
    pub local: HostOptions,
    /// Random bytes for the MAC of a new device.
    pub random: [u8; 6],
    /// The user-space data path of the previous run, if it was resumed.
    pub resumed: Option<UserspaceVxlan>,
    /// Whether this is a restart within the process, because the host's address or subnet has changed.
    pub has_moved: bool,
}

/// An open backend, which carries the overlay's packets on this host.
pub trait DataPath: Send {
    /// The device that containers' packets to other hosts leave through.
    fn device(&self) -> &str;

    /// The interface on which packets arrive from directly routed peers, if there can be any.
    fn uplink(&self) -> Option<&str> {
        None
    }

    /// How far the shortcut may forward packets.
    fn reach(&self) -> Reach {
        Reach::Device
    }

    /// The MTU for containers.
    fn mtu(&self) -> Mtu;

    /// The `BackendData` of this host's lease.
    fn lease_data(&self) -> Option<Value>;

    /// Reserves the overlay network against the host's other programs, from the next sync on.
    fn reserve(&mut self, network: Subnet);

    /// What the status server and `/metrics` report.
    fn source(&self) -> Arc<dyn Source>;

    /// Gives the device our subnet's base address and brings it up. Called once, after the lease is acquired.
    fn configure(&mut self, own: Subnet) -> BoxFuture<'_, Result<(), DeviceError>>;

    /// Makes exactly these peers reachable and repairs any differences. Returns the number of changes. If the only change
    /// since the last call is that some peers are `new`, the others need not be checked.
    fn sync_new<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
        new: Option<&'a BTreeMap<Subnet, Peer>>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>>;

    /// As [`Self::sync_new`], checking all peers.
    fn sync<'a>(
        &'a mut self,
        peers: &'a BTreeMap<Subnet, Peer>,
    ) -> BoxFuture<'a, Result<usize, DeviceError>> {
        self.sync_new(peers, None)
    }
}

/// [`Backend::lacks`] for a backend that supports only IPv4.
fn no_ipv6(family: Family) -> Option<&'static str> {
    let why = "the network's backend carries no IPv6 packets: set Backend.Type to \"vxlan\", \"wireguard\" or \"host-gw\" in the network config";
    (family == Family::V6).then_some(why)
}

/// Why the network config's `Backend` cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// A backend of flannel that overlayd does not support.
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

/// flannel's backends that are specific to one cloud or need external programs.
const OTHERS: [&str; 6] = ["extension", "ipsec", "aws-vpc", "gce", "ali-vpc", "tencent-vpc"];

/// Parses the backend called `kind`, in lower case, with its `options`.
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
/// When the value is invalid.
pub fn datapath(options: &Map<String, Value>) -> Result<Option<DatapathChoice>, String> {
    let text = gojson::string(options, "Datapath").map_err(|error| error.to_string())?;
    let choice = text.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose();
    choice.map_err(|error: TypeError| format!("Datapath: {error}"))
}
