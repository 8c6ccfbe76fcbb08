//! Tests that overlayd names the observers of a host's packets, and provides such observers for the
//! [comparison with the kernel](crate::fast_path_compared).

use std::os::fd::{AsRawFd as _, OwnedFd};

use anyhow::{Context as _, Result, ensure};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, setsockopt, socket, sockopt,
};
use weft_tests::command;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::fast_path::{status, through, wait_blocker_reported, wait_taken};
use weft_tests::flows::connection::Connection;
use weft_tests::ns::Namespace;
use weft_tests::tcpdump::PacketCapture;
use weft_tests::testbed::{A, B, RUST, Testbed, VXLAN};
use weft_tests::wait::{SOON, wait_for};

/// A way to count the packets that pass a host.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// A capture on this device, or on all devices.
    Capture(Option<&'static str>),
    CaptureOnPort,
    ConntrackAccounting,
    IptablesRule,
    NftablesRule,
    /// A tc class on this device, for the packets that have arrived on the bridge.
    ClassOfBridge(&'static str),
}

pub(crate) enum Observer<'a> {
    Capture { socket: OwnedFd, packets: u64 },
    Scripts { host: &'a Namespace, read: String, remove: String },
}

impl<'a> Observer<'a> {
    pub(crate) fn start(kind: Kind, host: &'a Namespace, port: &str) -> Result<Self> {
        let [add, read, remove] = match kind {
            Kind::Capture(device) => return Self::capture(host, device),
            Kind::CaptureOnPort => return Self::capture(host, Some(port)),
            Kind::ConntrackAccounting => [
                "sysctl -qw net.netfilter.nf_conntrack_acct=1",
                "conntrack -L -p udp | grep -o 'packets=[0-9]*' | cut -d= -f2",
                "sysctl -qw net.netfilter.nf_conntrack_acct=0",
            ]
            .map(str::to_owned),
            Kind::IptablesRule => [
                "iptables -N COUNT; iptables -A COUNT -p udp -j RETURN; iptables -I FORWARD -j COUNT",
                "iptables -nvxL COUNT | awk 'NR == 3 { print $1 }'",
                "iptables -D FORWARD -j COUNT; iptables -F COUNT; iptables -X COUNT",
            ]
            .map(str::to_owned),
            Kind::NftablesRule => [
                "nft 'table inet tally { chain c { type filter hook forward priority -5; \
                 meta l4proto udp counter accept; }; }'",
                "nft list table inet tally | grep -o 'packets [0-9]*' | cut -d' ' -f2",
                "nft delete table inet tally",
            ]
            .map(str::to_owned),
            Kind::ClassOfBridge(device) => [
                format!(
                    "tc qdisc add dev {device} root handle 1: htb
                    tc class add dev {device} parent 1: classid 1:1 htb rate 1gbit quantum 9000
                    tc filter add dev {device} parent 1: u32 match u32 0 0 indev docker0 flowid 1:1"
                ),
                format!("tc -s class show dev {device} classid 1:1 | awk '/Sent/ {{ print $4 }}'"),
                // Another change of the test may have replaced and removed the qdisc.
                format!("tc qdisc del dev {device} root || true"),
            ],
        };
        host.sh(&add)?;
        Ok(Self::Scripts { host, read, remove })
    }

    fn capture(host: &Namespace, device: Option<&str>) -> Result<Self> {
        host.enter(|| -> Result<Self> {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll)?;
            setsockopt(&socket, sockopt::RcvBufForce, &(64 << 20))?;
            if let Some(device) = device {
                let mut named = getifaddrs()?.filter(|entry| entry.interface_name == device);
                let link = named.find_map(|entry| entry.address?.as_link_addr().copied());
                bind(socket.as_raw_fd(), &link.context("no such device")?)?;
            }
            Ok(Self::Capture { socket, packets: 0 })
        })?
    }

    /// Returns the number of packets so far.
    pub(crate) fn packets(&mut self) -> Result<u64> {
        match self {
            Self::Capture { socket, packets } => {
                while recv(socket.as_raw_fd(), &mut [0], MsgFlags::empty()).is_ok() {
                    *packets += 1;
                }
                Ok(*packets)
            }
            Self::Scripts { host, read, .. } => {
                let output = command::run(host.command("/bin/sh")?.args(["-c", read.as_str()]))?;
                Ok(output.ok()?.lines().map(str::parse::<u64>).sum::<Result<u64, _>>()?)
            }
        }
    }

    pub(crate) fn stop(self) -> Result<()> {
        match self {
            Self::Capture { .. } => Ok(()),
            Self::Scripts { host, remove, .. } => host.sh(&remove),
        }
    }
}

#[test]
fn tcpdump_is_named_and_sees_a_running_connection_unlike_a_dhcp_client() -> Result<()> {
    const ROUND_TRIPS: u32 = 20;
    let fabric = Fabric::new(&HOSTS[..2])?;
    let testbed = Testbed::ipv4_with_docker(&fabric, VXLAN, &[RUST, RUST])?;
    let (host, node) = (&fabric.hosts[A].ns, &testbed.nodes[A]);
    let connection = Connection::open(testbed.path(A, B))?;
    let wait_for_fast_path = || wait_taken(&through(&testbed.nodes), || connection.exchange(1 << 20));

    // These are the filters of a DHCP client and of lldpd.
    let _dhcp = PacketCapture::start(host, "any", "ip and udp dst port 68", 1)?;
    let _lldp = PacketCapture::start(host, "docker0", "ether proto 0x88cc", 1)?;

    for device in ["docker0", "any", "flannel.1", &testbed.containers[A].port()] {
        wait_for_fast_path().with_context(|| format!("before the capture on {device}"))?;

        // Only the packets that the container receives can miss a capture on its port.
        let filter = format!("tcp and dst host {} and greater 500", testbed.containers[A].address);
        let capture = PacketCapture::start(host, device, &filter, ROUND_TRIPS)?;
        let name = if device == "any" { "all devices" } else { device };
        wait_blocker_reported(node, &format!("a capture is open on {name}, by process "))?;
        wait_blocker_reported(node, " (tcpdump): ")?;

        (0..ROUND_TRIPS).try_for_each(|_| connection.exchange(1000))?;
        capture.wait_for_packets()?;
        wait_for("the end of the capture", SOON, || {
            let status = status(node)?;
            ensure!(!status["reason"].to_string().contains("capture"), "{status}");
            Ok(())
        })?;
    }
    wait_for_fast_path()
}
