//! Prevents two overlay networks on one host from using the same VNI. They would share one device, and the
//! second overlayd would remove the peers of the first.
//!
//! The lock for a VNI is an abstract Unix socket whose name contains the VNI. Like the device, the socket
//! belongs to the network namespace, and it is released when the process exits. Any user can bind such a
//! socket, so a claim is honoured only if its owner is privileged enough to create devices. The kernel
//! reports the owner's credentials to any process that connects.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener as StdListener};
use std::time::Duration;

use futures_util::FutureExt as _;
use nix::sys::socket::{getsockopt, sockopt};
use overlay_datapath::kernel::shared_files::{connect_nonblocking, is_trusted};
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
/// The bit of `CAP_NET_ADMIN` in a set of capabilities.
const NET_ADMIN: u64 = 1 << 12;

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
                if !has_privileged_holder(&lock) {
                    warn!("{holder} claims the VNI {vni} without being privileged: ignoring it");
                    // Under a name that nobody can guess, the claim still reaches `claimed_vnis`.
                    if let Ok(listener) = listen(&format!("{lock}/{:x}", rand::random::<u64>())) {
                        tasks.spawn(accept_connections(listener).boxed());
                    }
                    return Ok(Self { vni, advertisements: Vec::from_iter(advertisement), _lock: tasks });
                }
                let sockets = list_sockets();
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
    has_privileged_holder(&lock_name(vni))
}

/// Returns the VNIs that an overlayd on this host has claimed.
pub(crate) fn claimed_vnis() -> BTreeSet<Vni> {
    let sockets = list_sockets();
    locks(&sockets).into_iter().filter(|(_, name)| has_privileged_holder(name)).map(|(vni, _)| vni).collect()
}

/// Returns whether `bridge` belongs to another overlay network, that is, one that an overlayd on this host
/// serves with a VNI other than `own`.
pub(crate) fn belongs_to_other_network(bridge: &str, own: Vni, interfaces: &[Interface]) -> bool {
    let is_served = |vni| vni != own && claimed_vnis().contains(&vni);
    networks_of_bridge(bridge, interfaces, &list_sockets()).into_iter().any(is_served)
}

/// Returns the devices of the networks other than `own` that an overlayd on this host serves.
pub(crate) fn other_network_devices(own: Vni, interfaces: &[Interface]) -> Vec<&Interface> {
    let is_served = |device: &&Interface| {
        let vni = device.name.strip_prefix("flannel.").and_then(parse_vni);
        vni.is_some_and(|vni| vni != own && claimed_vnis().contains(&vni))
    };
    interfaces.iter().filter(is_served).collect()
}

fn list_sockets() -> String {
    fs::read_to_string("/proc/thread-self/net/unix").unwrap_or_default()
}

fn parse_vni(text: &str) -> Option<Vni> {
    Vni::try_from(text.parse::<u64>().ok()?).ok()
}

/// Returns the names of the locks among the `sockets`, each with its VNI. Anybody may have bound them.
fn locks(sockets: &str) -> BTreeSet<(Vni, &str)> {
    let prefix = lock_name("");
    let names = sockets.lines().filter_map(|line| Some(line.split_once(" @")?.1));
    names
        .filter_map(|name| Some((parse_vni(name.strip_prefix(&prefix)?.split('/').next()?)?, name)))
        .collect()
}

/// Returns the VNIs for which the `sockets` advertise a subnet that contains an address of `bridge`.
fn networks_of_bridge(bridge: &str, interfaces: &[Interface], sockets: &str) -> Vec<Vni> {
    let Some(bridge) = interfaces.iter().find(|interface| interface.name == bridge) else {
        return Vec::new();
    };
    let has_address_in = |subnet: Subnet| bridge.addresses.iter().any(|address| subnet.contains(*address));
    let advertised =
        sockets.lines().filter_map(|line| line.split_once(SUBNET_NAME_PREFIX)?.1.split_once('/'));
    let matching = advertised.filter(|(_, subnet)| subnet.parse().is_ok_and(has_address_in));
    matching.filter_map(|(vni, _)| parse_vni(vni)).collect()
}

/// Returns whether the process that listens at this name runs as root or as our user, or was started with
/// `CAP_NET_ADMIN`, as overlayd's unit does it.
fn has_privileged_holder(name: &str) -> bool {
    let Ok(stream) = connect_nonblocking(name) else { return false };
    is_trusted(&stream)
        || getsockopt(&stream, sockopt::PeerCredentials)
            .is_ok_and(|holder| has_net_admin(holder.pid(), holder.uid()).unwrap_or(false))
}

fn has_net_admin(process: i32, user: u32) -> Option<bool> {
    let read = |path: String| fs::read_to_string(path).ok();
    let status = read(format!("/proc/{process}/status"))?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);

    // The socket may have outlived its creator, whose ID another user's process may have now.
    let is_same_user = field("Uid:")?.split_whitespace().all(|id| id.parse() == Ok(user));
    // Anybody can get effective capabilities by running a privileged program, but no ambient ones.
    let has_capability = u64::from_str_radix(field("CapAmb:")?, 16).ok()? & NET_ADMIN != 0;
    // Anybody has all capabilities in a new user namespace, where they do not apply to this network.
    let is_same_namespace = read(format!("/proc/{process}/uid_map")) == read("/proc/self/uid_map".to_owned());
    Some(is_same_user && has_capability && is_same_namespace)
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
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::host::kernel::test_namespace::in_namespace;

    #[test]
    fn bridge_belongs_to_the_network_that_advertises_its_subnet() {
        let interface = |name: &str, address: [u8; 4]| Interface {
            index: 1,
            name: name.to_owned(),
            mtu: 1450,
            addresses: vec![address.into()],
        };
        let interfaces = [interface("docker0", [172, 17, 5, 1])];
        let sockets = "0: 00000002 00000000 00000000 0002 01 8 @weft/subnet/2/172.17.6.0/24\n\
            0: 00000002 00000000 00000000 0002 01 9 @weft/subnet/1/172.17.5.0/24\n";
        assert_eq!(networks_of_bridge("docker0", &interfaces, sockets), [Vni::DEFAULT]);
        assert!(networks_of_bridge("docker0", &[], sockets).is_empty(), "a missing bridge must not match");
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn another_user_holds_a_claim_only_with_the_capability() {
        // The holder ends when its standard input is closed.
        let hold = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.bind('\\0weft/vni/1'); \
                    s.listen(); print(flush=True); sys.stdin.read()";
        let cases: [(&[&str], bool); 3] = [
            (&[], false),
            (&["unshare", "--map-current-user", "--keep-caps"], false),
            (&["--inh-caps=+net_admin", "--ambient-caps=+net_admin"], true),
        ];
        for (privileges, is_believed) in cases {
            in_namespace(async move {
                let mut holder = Command::new("setpriv")
                    .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
                    .args(privileges)
                    .args(["/usr/bin/python3", "-c", hold])
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .spawn()
                    .unwrap();
                holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

                assert_eq!(claimed_vnis().contains(&Vni::DEFAULT), is_believed, "{privileges:?}");
                let claim = VniClaim::try_take(Vni::DEFAULT, "/blue/network");
                assert_eq!(claim.is_err(), is_believed, "{privileges:?}");
                assert!(claimed_vnis().contains(&Vni::DEFAULT), "{privileges:?}");
                holder.wait().unwrap();
            });
        }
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
