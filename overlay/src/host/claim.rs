//! Prevents two overlay networks on one host from using the same VNI. They would share one device, and the
//! second overlayd would remove the peers of the first.
//!
//! The lock for a VNI is an abstract Unix socket whose name contains the VNI. Like the device, the socket
//! belongs to the network namespace, and it is released when the process exits. Any user can bind such a
//! socket, so a claim is honoured only if its owner is privileged enough to create devices. The kernel
//! reports the owner's credentials to any process that connects.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener as StdListener};
use std::time::Duration;

use futures_util::FutureExt as _;
use overlay_datapath::kernel::shared_files;
use overlay_datapath::kernel::socket_holder::{self, SocketHolder};
use overlay_types::{Subnet, Vni};
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tracing::warn;

use super::system::retry::retry_while_taken;
use super::underlay::iface::Interface;

/// The maximum length of an abstract socket's name.
const MAX_NAME_BYTES: usize = 107;
/// The prefix of the socket name that advertises this host's subnet for a VNI.
const SUBNET_NAME_PREFIX: &str = "weft/subnet/";

/// The error returned when another process has claimed the VNI.
#[derive(Debug, PartialEq, Eq)]
pub struct VniTaken {
    vni: Vni,
    /// Our network, identified by its key prefix in the store.
    network: String,
    /// The other process's network, if it can be determined.
    other: Option<String>,
    holder: SocketHolder,
}

impl std::error::Error for VniTaken {}

impl fmt::Display for VniTaken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { vni, network, other, holder } = self;
        match other {
            Some(other) if other == network => {
                write!(f, "{holder} already serves the network {network} on this host: stop one of the two")
            }
            other => write!(
                f,
                "the network {network} has the VNI {vni}, which the network {} already uses on this host \
                 ({holder}): set another Backend.VNI in one of the two configs (only the vxlan backend has \
                 this option), and restart overlayd on all hosts",
                other.as_deref().unwrap_or("(unknown)")
            ),
        }
    }
}

/// An exclusive claim on a VNI on this host. Dropping it releases the VNI.
#[derive(Debug)]
pub(crate) struct VniClaim {
    vni: Vni,
    /// The sockets whose names advertise our network and subnets to other overlayd processes.
    advertisements: Vec<UnixDatagram>,
    _lock: JoinSet<()>,
}

impl VniClaim {
    /// Claims a VNI for a network, which is named by its key prefix in the store.
    ///
    /// # Errors
    /// Fails if another process holds the VNI and does not release it in time.
    pub(crate) async fn take(vni: Vni, network: &str) -> Result<Self, VniTaken> {
        retry_while_taken(|| Self::try_take(vni, network), |_| true).await
    }

    /// Advertises this network's subnet to the overlayd processes of other networks. Not every backend has a
    /// device from which they could read it.
    pub(crate) fn advertise_subnet(&mut self, subnet: Subnet) {
        self.advertisements.extend(bind(&format!("{SUBNET_NAME_PREFIX}{}/{subnet}", self.vni)).ok());
    }

    /// Claims a VNI like [`Self::take`], but does not wait for the current holder to exit.
    pub(crate) fn try_take(vni: Vni, network: &str) -> Result<Self, VniTaken> {
        // Advertise the network before taking the lock, so that a process that fails to get the lock can name
        // the holder.
        let advertisement = bind(&network_socket_name(vni, network)).ok();
        let lock = lock_name(vni);
        let mut tasks = JoinSet::new();
        match listen(&lock) {
            Ok(listener) => {
                tasks.spawn(accept_connections(listener).boxed());
                Ok(Self { vni, advertisements: Vec::from_iter(advertisement), _lock: tasks })
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                let holder = socket_holder::of_abstract_socket(&lock);
                if !shared_files::is_ours(&lock) {
                    warn!("{holder} claims the VNI {vni} without being root: ignoring it");
                    return Ok(Self { vni, advertisements: Vec::from_iter(advertisement), _lock: tasks });
                }
                let sockets = fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
                let network = network.to_owned();
                // Skip our own entry in the table. If we could not bind that name, the entry belongs to the
                // other process.
                let other = find_other_network(&sockets, vni, advertisement.is_some().then_some(&network));
                Err(VniTaken { vni, network, other, holder })
            }
            Err(error) => {
                warn!("cannot check whether another network of this host uses the VNI {vni}: {error}");
                Ok(Self { vni, advertisements: Vec::from_iter(advertisement), _lock: tasks })
            }
        }
    }
}

/// Returns whether an overlayd on this host has claimed the VNI.
pub(crate) fn is_claimed(vni: Vni) -> bool {
    shared_files::is_ours(&lock_name(vni))
}

/// Returns the VNIs that a process of any user has claimed. Unlike [`is_claimed`], this also lets root see
/// the claim of an overlayd that has its own user.
pub(crate) fn claimed_vnis() -> Vec<Vni> {
    let sockets = fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
    let prefix = format!("@{}", lock_name(""));
    let numbers = sockets.lines().filter_map(|line| line.split_once(&prefix)?.1.parse::<u64>().ok());
    numbers.filter_map(|number| Vni::try_from(number).ok()).collect()
}

/// Returns whether `bridge` belongs to another overlay network, that is, one that an overlayd on this host
/// serves with a VNI other than `own`.
pub(crate) fn belongs_to_other_network(bridge: &str, own: Vni, interfaces: &[Interface]) -> bool {
    let sockets = fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
    bridge_serves_other_network(bridge, own, interfaces, &sockets)
}

/// Returns the devices of the networks other than `own` that an overlayd on this host serves.
pub(crate) fn other_network_devices(own: Vni, interfaces: &[Interface]) -> Vec<&Interface> {
    let sockets = fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default();
    let is_served = |vni| is_claimed_by_other(vni, own, &sockets);
    interfaces.iter().filter(|device| device.name.strip_prefix("flannel.").is_some_and(is_served)).collect()
}

fn is_claimed_by_other(vni: &str, own: Vni, sockets: &str) -> bool {
    let lock = format!("@{}", lock_name(vni));
    vni != own.to_string() && sockets.lines().any(|line| line.ends_with(&lock))
}

fn bridge_serves_other_network(bridge: &str, own: Vni, interfaces: &[Interface], sockets: &str) -> bool {
    let Some(bridge) = interfaces.iter().find(|interface| interface.name == bridge) else { return false };
    let has_address_in = |subnet: Subnet| bridge.addresses.iter().any(|address| subnet.contains(*address));
    let mut advertised =
        sockets.lines().filter_map(|line| line.split_once(SUBNET_NAME_PREFIX)?.1.split_once('/'));
    advertised.any(|(vni, subnet)| {
        is_claimed_by_other(vni, own, sockets) && subnet.parse().is_ok_and(has_address_in)
    })
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = StdListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Accepts and closes the connections that other processes open to find the socket's owner.
async fn accept_connections(listener: UnixListener) {
    loop {
        if listener.accept().await.is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

fn bind(name: &str) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// Returns the name of the socket that serves as the lock for a VNI.
fn lock_name(vni: impl fmt::Display) -> String {
    format!("weft/vni/{vni}")
}

/// Returns the socket name that advertises which network holds the VNI.
fn network_socket_name(vni: Vni, network: &str) -> String {
    let mut name = format!("weft/network/{vni}{network}");
    let end = (0..=MAX_NAME_BYTES.min(name.len())).rev().find(|at| name.is_char_boundary(*at));
    name.truncate(end.unwrap_or(0));
    name
}

/// Searches `table`, the contents of `/proc/net/unix`, for a network other than `own` that advertises this
/// VNI.
fn find_other_network(table: &str, vni: Vni, own: Option<&String>) -> Option<String> {
    let start = format!("@{}", network_socket_name(vni, "/"));
    let names = table.lines().filter_map(|line| line.find(&start).map(|at| &line[at + start.len() - 1..]));
    names.map(str::to_owned).find(|name| Some(name) != own)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn bridge_of_other_network_is_recognized_while_its_overlayd_runs() {
        let interface = |name: &str, address: [u8; 4]| Interface {
            index: 1,
            name: name.to_owned(),
            mtu: 1450,
            addresses: vec![address.into()],
        };
        let interfaces = [interface("docker0", [172, 17, 5, 1])];
        let vni = |number: u64| Vni::try_from(number).unwrap();
        let sockets = "0: 00000002 00000000 00010000 0001 01 7 @weft/vni/1\n\
            0: 00000002 00000000 00010000 0001 01 8 @weft/vni/2\n\
            0: 00000002 00000000 00000000 0002 01 9 @weft/subnet/1/172.17.5.0/24\n";
        assert!(bridge_serves_other_network("docker0", vni(2), &interfaces, sockets));
        assert!(
            !bridge_serves_other_network("docker0", vni(1), &interfaces, sockets),
            "our own bridge must not count as another network's"
        );
        assert!(
            !bridge_serves_other_network("docker0", vni(2), &interfaces, ""),
            "the other overlayd must be running"
        );
        assert!(
            !bridge_serves_other_network("docker0", vni(2), &[], sockets),
            "a missing bridge must not match"
        );
        let other_subnet = sockets.replace("172.17.5.0/24", "172.17.6.0/24");
        assert!(
            !bridge_serves_other_network("docker0", vni(2), &interfaces, &other_subnet),
            "a bridge outside the advertised subnet must not match"
        );
    }

    /// Runs in its own process, because a child forked by another test would hold copies of the sockets until
    /// its `exec`.
    #[tokio::test]
    #[ignore = "needs a process of its own: tests/run"]
    async fn vni_claim_is_exclusive_and_error_names_both_networks() {
        let vni = Vni::try_from(0x00ff_fff1).unwrap();
        let claim = VniClaim::try_take(vni, "/coreos.com/network").unwrap();
        let me = format!("process {}", std::process::id());
        let error = VniClaim::try_take(vni, "/blue/network").unwrap_err().to_string();
        let expected = "the network /blue/network has the VNI 16777201, which the network \
            /coreos.com/network already uses on this host (process ";
        assert!(error.starts_with(expected) && error.contains(&me), "{error}");
        assert!(error.contains("another Backend.VNI in one of the two configs"), "{error}");
        let twice = VniClaim::try_take(vni, "/coreos.com/network").unwrap_err().to_string();
        assert!(
            twice.starts_with(me.as_str()) && twice.contains("serves the network /coreos.com/network"),
            "{twice}"
        );
        VniClaim::try_take(Vni::try_from(0x00ff_fff2).unwrap(), "/blue/network").unwrap();
        drop(claim);
        VniClaim::take(vni, "/blue/network").await.unwrap();
    }

    #[tokio::test]
    async fn foreign_socket_does_not_block_a_claim() {
        let vni = Vni::try_from(0x00ff_fff4).unwrap();
        let _planted = bind(&lock_name(vni)).unwrap();
        VniClaim::try_take(vni, "/blue/network").unwrap();
    }

    #[tokio::test]
    async fn long_network_names_are_truncated() {
        let vni = Vni::try_from(0x00ff_fff3).unwrap();
        let long = format!("/{}", "ä".repeat(200));
        let _claim = VniClaim::try_take(vni, &long).unwrap();
        let error = VniClaim::try_take(vni, "/blue").unwrap_err().to_string();
        assert!(error.contains("which the network /ääää"), "{error}");
    }
}
