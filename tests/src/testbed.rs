//! The standard testbed of the data path tests: hosts that run overlayd, each with one container.
//!
//! ```text
//!   A 192.168.31.63       B 192.168.31.65       K 192.168.31.66
//!   -datapath=rust        -datapath=rust        -datapath=kernel
//!   docker0 + container   docker0 + container   docker0 + container
//! ```

use std::iter;

use anyhow::{Context, Result, ensure};

use crate::fabric::{Container, Fabric, HOSTS, Host, ping};
use crate::fast_path::{through, wait_taken};
use crate::flows::Path;
use crate::flows::stamped::{FlowOptions, StampedFlow, wait_for_arrivals};
use crate::nodes::{Node, Overlay};
use crate::wait::{SOON, wait_for};

/// The index of the first host with the Rust data path.
pub const A: usize = 0;
/// The index of the second host with the Rust data path.
pub const B: usize = 1;
/// The index of the host with the kernel data path.
pub const K: usize = 2;
/// The flags for the Rust data path.
pub const RUST: &[&str] = &["-datapath=rust"];
/// The flags for the kernel data path.
pub const KERNEL: &[&str] = &["-datapath=kernel"];
/// The flags for the user-space data path. With them, the fixtures also simulate a kernel that is too old for
/// our eBPF programs.
pub const PORTABLE: &[&str] = &["-datapath=rust", "-datapath-user-space"];
/// The combinations of flags for the three hosts: A and B both with eBPF, both in user space, and one of
/// each.
pub const DATA_PATH_COMBINATIONS: [[&[&str]; 3]; 3] =
    [[RUST, RUST, KERNEL], [PORTABLE, PORTABLE, KERNEL], [RUST, PORTABLE, KERNEL]];

/// The `Backend` object of a network config for VXLAN.
pub const VXLAN: &str = r#"{"Type": "vxlan"}"#;
/// The `Backend` object for `host-gw`.
pub const HOST_GW: &str = r#"{"Type": "host-gw"}"#;
/// The `Backend` object for `wireguard`.
pub const WIREGUARD: &str = r#"{"Type": "wireguard"}"#;

/// The default network config. No host leases a subnet above `SubnetMax`, so tests can write fake leases
/// there.
const NETWORK_CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.190.0", "Backend": {"Type": "vxlan"}}"#;
/// The default network config with IPv6 enabled.
pub const DUAL_STACK: &str = r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.190.0",
    "EnableIPv6": true, "IPv6Network": "fd00:17::/48", "Backend": {"Type": "vxlan"}}"#;

/// Runs a test with each of [`DATA_PATH_COMBINATIONS`], on an underlay with this MTU.
///
/// # Errors
/// Fails if the test fails. The error names the hosts' flags.
pub fn on_each_data_path(mtu: u32, test: impl Fn(&Fabric, &Testbed<'_>) -> Result<()>) -> Result<()> {
    for flags in &DATA_PATH_COMBINATIONS {
        let fabric = Fabric::with_mtu(&HOSTS, mtu)?;
        let testbed = Testbed::new(&fabric, flags)?;
        test(&fabric, &testbed).with_context(|| format!("{:?} and {:?}", flags[A], flags[B]))?;
    }
    Ok(())
}

/// Overlay hosts with one container each. All containers can reach each other.
#[derive(Debug)]
pub struct Testbed<'f> {
    /// The overlay hosts, in the fabric's order.
    pub nodes: Vec<Node<'f>>,
    /// The container of each host.
    pub containers: Vec<Container>,
    /// The store and the files.
    pub overlay: Overlay<'f>,
}

impl<'f> Testbed<'f> {
    /// Starts overlayd and a container on one host for each entry of `flags`. Each entry must include
    /// `-datapath=`.
    ///
    /// # Errors
    /// Fails if a daemon does not start or uses another data path than requested, or a container is
    /// unreachable.
    pub fn new(fabric: &'f Fabric, flags: &[&[&str]]) -> Result<Self> {
        Self::start(Overlay::new(fabric, NETWORK_CONFIG)?, flags)
    }

    /// Like [`Self::new`], with IPv6 in both the overlay and the underlay.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn dual_stack(fabric: &'f Fabric, flags: &[&[&str]]) -> Result<Self> {
        fabric.add_ipv6()?;
        Self::start(Overlay::new(fabric, DUAL_STACK)?, flags)
    }

    /// Like [`Self::dual_stack`], with Docker's firewall rules on the hosts and this `Backend` in the network
    /// config.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn with_docker(fabric: &'f Fabric, backend: &str, flags: &[&[&str]]) -> Result<Self> {
        fabric.add_ipv6()?;
        fabric.hosts[..flags.len()].iter().try_for_each(Host::add_docker_rules)?;
        Self::start(Overlay::new(fabric, &DUAL_STACK.replace(VXLAN, backend))?, flags)
    }

    /// Like [`Self::with_docker`], with IPv4 only.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn ipv4_with_docker(fabric: &'f Fabric, backend: &str, flags: &[&[&str]]) -> Result<Self> {
        fabric.hosts[..flags.len()].iter().try_for_each(Host::add_docker_rules)?;
        Self::start(Overlay::new(fabric, &NETWORK_CONFIG.replace(VXLAN, backend))?, flags)
    }

    fn start(overlay: Overlay<'f>, flags: &[&[&str]]) -> Result<Self> {
        let mut testbed = Self { nodes: Vec::new(), containers: Vec::new(), overlay };
        for (host, flags) in flags.iter().enumerate() {
            // Many tests count the packets in the tunnel, so the daemons must not keep sending their own.
            let node =
                testbed.overlay.node(host, &[flags, &["FLANNELD_MONITOR_PATHS=false"][..]].concat())?;
            // The fast path starts after the daemon is ready.
            wait_for("the data path", SOON, || {
                let status = node.datapath_status()?;
                let flag = format!("-datapath={}", status["datapath"].as_str().unwrap_or_default());
                ensure!(
                    flags.contains(&flag.as_str()),
                    "overlayd was started with {flags:?}, but uses {flag}: {status}"
                );
                Ok(())
            })?;
            testbed.containers.push(node.container(&format!("box{host}"))?);
            testbed.nodes.push(node);
        }
        for from in 0..testbed.containers.len() {
            for to in (0..testbed.containers.len()).filter(|&to| to != from) {
                for Path { from, address, .. } in testbed.paths(from, to) {
                    wait_for("the first echo", SOON, || ping(from, address, 56))?;
                }
            }
        }
        Ok(testbed)
    }

    /// Returns the IPv4 path between the containers of two hosts.
    pub fn path(&self, from: usize, to: usize) -> Path<'_> {
        Path {
            from: &self.containers[from].ns,
            to: &self.containers[to].ns,
            address: self.containers[to].address.into(),
        }
    }

    /// Returns the paths between the containers of two hosts, one for each address family.
    pub fn paths(&self, from: usize, to: usize) -> impl Iterator<Item = Path<'_>> {
        let path = self.path(from, to);
        let ipv6 = self.containers[to].ipv6.map(|address| Path { address: address.into(), ..path });
        iter::once(path).chain(ipv6)
    }

    /// Starts one flow per address family from [`A`] to [`B`], and then from [`B`] to [`A`]. Waits until all
    /// of them take the fast path through both hosts.
    ///
    /// # Errors
    /// Fails if they do not.
    pub fn flows_on_the_fast_path(&self, options: FlowOptions) -> Result<Vec<StampedFlow>> {
        let paths = self.paths(A, B).chain(self.paths(B, A));
        let flows = paths.map(|path| StampedFlow::with_options(path, options)).collect::<Result<Vec<_>>>()?;
        self.wait_on_the_fast_path(&flows)?;
        Ok(flows)
    }

    /// Waits until these flows take the fast path through [`A`] and [`B`].
    ///
    /// # Errors
    /// Fails if they do not.
    pub fn wait_on_the_fast_path(&self, flows: &[StampedFlow]) -> Result<()> {
        wait_taken(&through(&self.nodes[..=B]), || wait_for_arrivals(flows))
    }

    /// Turns the checksum and segmentation offloads `on` or `off` at both ends of a container's veth pair.
    ///
    /// # Errors
    /// Fails if ethtool fails.
    pub fn set_offloads(&self, index: usize, state: &str) -> Result<()> {
        let port = self.containers[index].port();
        for (ns, device) in
            [(&self.containers[index].ns, "eth0"), (&self.nodes[index].host.ns, port.as_str())]
        {
            let args = format!("-K {device} tx {state} tso {state} gso {state} gro {state}");
            ns.run("ethtool", &args)?.ok()?;
        }
        Ok(())
    }

    /// Returns a counter from `engine.total` in a host's data path status.
    ///
    /// # Errors
    /// Fails if the daemon does not respond, or has no such counter.
    pub fn counter(&self, node: usize, name: &str) -> Result<u64> {
        let status = self.nodes[node].datapath_status()?;
        let total = &status["engine"]["total"];
        total[name].as_u64().with_context(|| format!("{name} in {total}"))
    }

    /// Returns how many packets a host's data path has dropped for `reason`.
    ///
    /// # Errors
    /// Fails if the daemon does not answer, or knows no such reason.
    pub fn dropped(&self, node: usize, reason: &str) -> Result<u64> {
        let status = self.nodes[node].datapath_status()?;
        let drops = &status["engine"]["total"]["drops"];
        drops[reason].as_u64().with_context(|| format!("{reason} in {drops}"))
    }
}
