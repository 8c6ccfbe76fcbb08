//! Overlay nodes with a container each, for the tests of the data path.
//!
//! ```text
//!   A 192.168.31.63       B 192.168.31.65       K 192.168.31.66
//!   -datapath=rust        -datapath=rust        -datapath=kernel
//!   docker0 + container   docker0 + container   docker0 + container
//! ```

use std::iter;

use anyhow::{Context, Result, ensure};

use crate::fabric::{Container, Fabric, HOSTS, Host, ping};
use crate::flows::Path;
use crate::flows::stamped::{Shape, Stamped, arrive};
use crate::nodes::{Node, Overlay};
use crate::shortcut::{through, wait_taken};
use crate::wait::{SOON, wait_for};

/// Place of the first node with our own data plane.
pub const A: usize = 0;
/// Place of the second one.
pub const B: usize = 1;
/// Place of the node with the kernel's device.
pub const K: usize = 2;
/// Flags of a node with our own data plane.
pub const RUST: &[&str] = &["-datapath=rust"];
/// The same, with the shortcut for published ports and traffic to the outside.
pub const RUST_OUTSIDE: &[&str] = &["-datapath=rust", "-datapath-shortcut-outside"];
/// Flags of a node with the kernel's device.
pub const KERNEL: &[&str] = &["-datapath=kernel"];
/// The same on a kernel that is too old for our BPF programs: there overlayd carries the packets itself. The last flag has no effect but on
/// these tests, which choose the kernel by it.
pub const PORTABLE: &[&str] = &["-datapath=rust", "-datapath-tier=portable"];
/// Flags of all three: with BPF programs, without, and what goes between both.
pub const TRIOS: [[&[&str]; 3]; 3] =
    [[RUST, RUST, KERNEL], [PORTABLE, PORTABLE, KERNEL], [RUST, PORTABLE, KERNEL]];

/// The `Backend` of a network config.
pub const VXLAN: &str = r#"{"Type": "vxlan"}"#;
/// Another one.
pub const HOST_GW: &str = r#"{"Type": "host-gw"}"#;
/// Another one.
pub const WIREGUARD: &str = r#"{"Type": "wireguard"}"#;

/// Above `SubnetMax` a test may write leases of hosts that do not exist; nobody leases them at random.
const NETWORK_CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.190.0", "Backend": {"Type": "vxlan"}}"#;
/// The same with IPv6.
pub const DUAL_STACK: &str = r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.190.0",
    "EnableIPv6": true, "IPv6Network": "fd00:17::/48", "Backend": {"Type": "vxlan"}}"#;

/// Runs a test with nodes of each of [`TRIOS`], on an underlay with this MTU.
///
/// # Errors
/// The test's, with the nodes' flags.
pub fn on_each_data_path(mtu: u32, test: impl Fn(&Fabric, &Scene<'_>) -> Result<()>) -> Result<()> {
    for trio in &TRIOS {
        let fabric = Fabric::with_mtu(&HOSTS, mtu)?;
        let scene = Scene::new(&fabric, trio)?;
        test(&fabric, &scene).with_context(|| format!("{:?} and {:?}", trio[A], trio[B]))?;
    }
    Ok(())
}

/// Nodes with a container each, all of which reach each other.
#[derive(Debug)]
pub struct Scene<'f> {
    /// The nodes, in the order of the fabric's hosts.
    pub nodes: Vec<Node<'f>>,
    /// The container of each.
    pub boxes: Vec<Container>,
    /// The store and the files.
    pub overlay: Overlay<'f>,
}

impl<'f> Scene<'f> {
    /// A node with these flags, `-datapath=` among them, on each of the fabric's first hosts.
    ///
    /// # Errors
    /// When one does not start, has another data path than it was told, or cannot be reached.
    pub fn new(fabric: &'f Fabric, flags: &[&[&str]]) -> Result<Self> {
        Self::of(Overlay::new(fabric, NETWORK_CONFIG)?, flags)
    }

    /// The same with IPv6 as well, between the hosts, too.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn dual_stack(fabric: &'f Fabric, flags: &[&[&str]]) -> Result<Self> {
        fabric.add_ipv6()?;
        Self::of(Overlay::new(fabric, DUAL_STACK)?, flags)
    }

    /// The same on hosts with Docker's rules, with this `Backend` in the network config.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_docker(fabric: &'f Fabric, backend: &str, flags: &[&[&str]]) -> Result<Self> {
        fabric.add_ipv6()?;
        fabric.hosts[..flags.len()].iter().try_for_each(Host::add_dockers_rules)?;
        Self::of(Overlay::new(fabric, &DUAL_STACK.replace(VXLAN, backend))?, flags)
    }

    /// The same with IPv4 alone.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn ipv4_with_docker(fabric: &'f Fabric, backend: &str, flags: &[&[&str]]) -> Result<Self> {
        fabric.hosts[..flags.len()].iter().try_for_each(Host::add_dockers_rules)?;
        Self::of(Overlay::new(fabric, &NETWORK_CONFIG.replace(VXLAN, backend))?, flags)
    }

    fn of(overlay: Overlay<'f>, flags: &[&[&str]]) -> Result<Self> {
        let mut scene = Self { nodes: Vec::new(), boxes: Vec::new(), overlay };
        for (host, flags) in flags.iter().enumerate() {
            let node = scene.overlay.node(host, flags)?;
            // The shortcut starts after the daemon is ready.
            wait_for("the data path", SOON, || {
                let status = node.datapath_status()?;
                let flag = format!("-datapath={}", status["datapath"].as_str().unwrap_or_default());
                ensure!(flags.contains(&flag.as_str()), "{flags:?} has become {flag}: {status}");
                Ok(())
            })?;
            scene.boxes.push(node.container(&format!("box{host}"))?);
            scene.nodes.push(node);
        }
        for from in 0..scene.boxes.len() {
            for to in (0..scene.boxes.len()).filter(|&to| to != from) {
                for Path { from, address, .. } in scene.paths(from, to) {
                    wait_for("the first echo", SOON, || ping(from, address, 56))?;
                }
            }
        }
        Ok(scene)
    }

    /// From the container at one place to the container at another.
    pub fn path(&self, from: usize, to: usize) -> Path<'_> {
        Path { from: &self.boxes[from].ns, to: &self.boxes[to].ns, address: self.boxes[to].address.into() }
    }

    /// The same by each address family that they have.
    pub fn paths(&self, from: usize, to: usize) -> impl Iterator<Item = Path<'_>> {
        let path = self.path(from, to);
        let ipv6 = self.boxes[to].ipv6.map(|address| Path { address: address.into(), ..path });
        iter::once(path).chain(ipv6)
    }

    /// Starts a flow of each family from [`A`] to [`B`], then of each back, and waits until they take the shortcut through both hosts.
    ///
    /// # Errors
    /// When they do not.
    pub fn flows_on_the_shortcut(&self, shape: Shape) -> Result<Vec<Stamped>> {
        let paths = self.paths(A, B).chain(self.paths(B, A));
        let flows = paths.map(|path| Stamped::shaped(path, shape)).collect::<Result<Vec<_>>>()?;
        self.wait_on_the_shortcut(&flows)?;
        Ok(flows)
    }

    /// Waits until such flows take it again.
    ///
    /// # Errors
    /// When they do not.
    pub fn wait_on_the_shortcut(&self, flows: &[Stamped]) -> Result<()> {
        wait_taken(&through(&self.nodes[..=B]), || arrive(flows))
    }

    /// What `ethtool -K` shall say on the container's `eth0` and on its other end.
    ///
    /// # Errors
    /// When ethtool fails.
    pub fn offloads(&self, at: usize, state: &str) -> Result<()> {
        let port = self.boxes[at].port();
        for (ns, device) in [(&self.boxes[at].ns, "eth0"), (&self.nodes[at].host.ns, port.as_str())] {
            let args = format!("-K {device} tx {state} tso {state} gso {state} gro {state}");
            ns.run("ethtool", &args)?.ok()?;
        }
        Ok(())
    }

    /// A count of the engine's.
    ///
    /// # Errors
    /// When the daemon does not answer, or does not count that.
    pub fn counted(&self, node: usize, name: &str) -> Result<u64> {
        let status = self.nodes[node].datapath_status()?;
        let total = &status["engine"]["total"];
        total[name].as_u64().with_context(|| format!("{name} in {total}"))
    }

    /// The count of a drop reason.
    ///
    /// # Errors
    /// When the daemon does not answer, or knows no such reason.
    pub fn dropped(&self, node: usize, reason: &str) -> Result<u64> {
        let status = self.nodes[node].datapath_status()?;
        let drops = &status["engine"]["total"]["drops"];
        drops[reason].as_u64().with_context(|| format!("{reason} in {drops}"))
    }
}
