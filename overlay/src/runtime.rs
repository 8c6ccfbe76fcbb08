//! The container runtimes, and what makes each of them take new settings of the overlay. No I/O.

use crate::networks::is_runtime_bridge;
use crate::node_report::DOCKER_BRIDGE;
use crate::types::Subnet;

/// What starts a host's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Runtime {
    /// It gets the subnet in its options, when it starts.
    Docker,
    /// containerd, podman and others: they read the CNI configuration for each container.
    Cni,
    Unknown,
}

impl Runtime {
    /// The one that makes this bridge.
    pub fn of_bridge(name: &str) -> Self {
        match name {
            DOCKER_BRIDGE => Self::Docker,
            name if is_runtime_bridge(name) => Self::Cni,
            _ => Self::Unknown,
        }
    }

    /// How its containers move to the host's new subnet.
    pub fn new_subnet(self) -> &'static str {
        match self {
            Self::Docker => "restart Docker",
            Self::Cni => {
                "stop all containers of the host (kubectl drain, podman stop --all) and start them again"
            }
            Self::Unknown => "restart the container runtime with the new subnet.env",
        }
    }

    /// How they get this MTU.
    pub fn new_mtu(self, mtu: u16) -> String {
        match self {
            Self::Docker => {
                format!("start dockerd with --mtu={mtu}, as `cli docker-opts` writes it, and recreate the containers")
            }
            Self::Cni => "recreate the containers, and start overlayd with -cni-conf, by which their runtime learns the MTU"
                .to_owned(),
            Self::Unknown => format!("give the container runtime the MTU {mtu}, and recreate the containers"),
        }
    }

    /// How they get addresses of this IPv6 subnet too.
    pub fn add_ipv6(self, subnet: Subnet) -> String {
        match self {
            Self::Docker => {
                format!("start dockerd with --ipv6 --fixed-cidr-v6={subnet}, as `cli docker-opts` writes it")
            }
            Self::Cni => "recreate the containers".to_owned(),
            Self::Unknown => {
                format!("give the container runtime the subnet {subnet}, and recreate the containers")
            }
        }
    }
}
