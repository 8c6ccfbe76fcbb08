//! Reads and sets the keys and peers of a WireGuard device. A kernel device is configured over generic
//! netlink. The built-in implementation and `wireguard-go` are configured through a UAPI socket.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use netlink_sys::Socket;
use nix::libc::NETLINK_GENERIC;
use overlay_types::{Family, Subnet, WireGuardKey};
use overlay_wireguard::process::{handle_timeout, socket_path};

/// The number of peers per netlink message. The attribute that holds them is limited to 64 KiB.
const PEERS_PER_MESSAGE: usize = 200;

/// The read and write timeout of the UAPI socket.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The desired configuration of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WantedPeer {
    pub key: WireGuardKey,
    /// `None` leaves it to the device to learn the endpoint from the peer's packets.
    pub endpoint: Option<SocketAddr>,
    pub subnets: BTreeSet<Subnet>,
    pub shared_key: Option<[u8; 32]>,
    /// The interval in seconds of the keepalives that hold a NAT mapping open, or 0 to disable them.
    pub keepalive_s: u16,
    /// Whether to start a handshake immediately, rather than when there is data to send.
    pub initiate_handshake: bool,
}

impl WantedPeer {
    /// Returns the keepalive intervals to set, in order. WireGuard has no command that starts a handshake,
    /// but enabling keepalives sends one immediately, which has that effect.
    fn keepalives(&self) -> impl Iterator<Item = u16> {
        self.initiate_handshake.then_some(1).into_iter().chain([self.keepalive_s])
    }
}

/// A change to a device. `None` leaves a value as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceChange {
    pub private_key: Option<[u8; 32]>,
    pub port: Option<u16>,
    pub peers: Vec<WantedPeer>,
    /// The peers to remove. They are removed last, so that a subnet that moves to another key always has a
    /// peer.
    pub removed_peers: Vec<WireGuardKey>,
}

/// The current state of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PeerState {
    pub endpoint: Option<SocketAddr>,
    pub allowed: BTreeSet<Subnet>,
    pub shared_key: Option<[u8; 32]>,
    pub keepalive_s: u16,
    /// The time since the latest handshake, if there was one.
    pub handshake: Option<Duration>,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The current state of a device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceState {
    pub private_key: Option<[u8; 32]>,
    pub port: u16,
    pub peers: BTreeMap<WireGuardKey, PeerState>,
}

/// Reads the device.
///
/// # Errors
/// Fails if the device does not exist or is not a WireGuard device.
pub(crate) fn read(device: &str) -> io::Result<DeviceState> {
    with_implementation(
        device,
        |stream| parse_uapi_state(&uapi_request(&stream, "get=1\n\n")?),
        || read_from_kernel(device),
    )
}

/// Changes the device.
///
/// # Errors
/// Fails if the device does not exist, is not a WireGuard device, or rejects the change.
pub(crate) fn change(device: &str, change: &DeviceChange) -> io::Result<()> {
    with_implementation(
        device,
        |stream| uapi_request(&stream, &encode_uapi_change(change)).map(drop),
        || {
            messages(device, change)
                .into_iter()
                .try_for_each(|message| exchange(message, NLM_F_ACK).map(drop))
        },
    )
}

/// Calls `user_space` if a process listens on the device's UAPI socket, and `kernel` otherwise. It must
/// connect to find out, because a killed process leaves its socket file behind.
fn with_implementation<T>(
    device: &str,
    user_space: impl FnOnce(UnixStream) -> io::Result<T>,
    kernel: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    match UnixStream::connect(socket_path(device)) {
        Ok(stream) => user_space(stream),
        Err(error) if error.kind() != io::ErrorKind::NotFound && !is_in_kernel() => Err(error),
        Err(_) => kernel(),
    }
}

fn read_from_kernel(device: &str) -> io::Result<DeviceState> {
    let request = WireguardMessage {
        cmd: WireguardCmd::GetDevice,
        attributes: vec![WireguardAttribute::IfName(device.to_owned())],
    };
    let mut state = DeviceState::default();
    for message in exchange(request, NLM_F_DUMP)? {
        for attribute in message.attributes {
            match attribute {
                WireguardAttribute::PrivateKey(key) => {
                    state.private_key = Some(key).filter(|key| *key != [0; 32]);
                }
                WireguardAttribute::ListenPort(port) => state.port = port,
                WireguardAttribute::Peers(peers) => {
                    for peer in peers {
                        add_peer(&mut state.peers, &peer);
                    }
                }
                _ => {}
            }
        }
    }
    Ok(state)
}

/// Merges a peer's attributes into `peers`. A peer with many allowed IPs may continue in the next message.
fn add_peer(peers: &mut BTreeMap<WireGuardKey, PeerState>, attributes: &[WireguardPeerAttribute]) {
    let key = attributes.iter().find_map(|attribute| match attribute {
        WireguardPeerAttribute::PublicKey(key) => Some(WireGuardKey(*key)),
        _ => None,
    });
    let Some(key) = key else { return };
    let peer = peers.entry(key).or_default();
    for attribute in attributes {
        match attribute {
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::PresharedKey(key) => {
                peer.shared_key = Some(*key).filter(|key| *key != [0; 32]);
            }
            WireguardPeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_s = *seconds,
            WireguardPeerAttribute::LastHandshake(time) => {
                peer.handshake = age(u64::try_from(time.seconds).unwrap_or_default());
            }
            WireguardPeerAttribute::RxBytes(bytes) => peer.received_bytes = *bytes,
            WireguardPeerAttribute::TxBytes(bytes) => peer.sent_bytes = *bytes,
            WireguardPeerAttribute::AllowedIps(allowed) => {
                peer.allowed.extend(allowed.iter().filter_map(|allowed| subnet(allowed)));
            }
            _ => {}
        }
    }
}

fn subnet(attributes: &[WireguardAllowedIpAttr]) -> Option<Subnet> {
    let mut address = None;
    let mut length = None;
    for attribute in attributes {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(ip) => address = Some(*ip),
            WireguardAllowedIpAttr::Cidr(bits) => length = Some(*bits),
            _ => {}
        }
    }
    Subnet::new(address?, length?)
}

/// Returns the time elapsed since a Unix timestamp, or `None` for 0, which means never.
#[expect(clippy::disallowed_methods, reason = "the kernel reports a wall-clock timestamp")]
fn age(seconds: u64) -> Option<Duration> {
    let then = UNIX_EPOCH + Duration::from_secs(seconds);
    (seconds > 0).then(|| SystemTime::now().duration_since(then).unwrap_or_default())
}

/// Builds the netlink messages that apply `change`.
fn messages(device: &str, change: &DeviceChange) -> Vec<WireguardMessage> {
    let message = |more: Vec<WireguardAttribute>| {
        let attributes = std::iter::once(WireguardAttribute::IfName(device.to_owned())).chain(more).collect();
        WireguardMessage { cmd: WireguardCmd::SetDevice, attributes }
    };
    let key = change.private_key.map(WireguardAttribute::PrivateKey);
    let device_settings: Vec<WireguardAttribute> =
        key.into_iter().chain(change.port.map(WireguardAttribute::ListenPort)).collect();
    let removals = change.removed_peers.iter().map(|key| {
        let flags = WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
        WireguardPeer(vec![WireguardPeerAttribute::PublicKey(key.0), flags])
    });
    let peers: Vec<WireguardPeer> = change.peers.iter().flat_map(encode_peer).chain(removals).collect();
    let device_settings = (!device_settings.is_empty()).then(|| message(device_settings));
    let peers =
        peers.chunks(PEERS_PER_MESSAGE).map(|chunk| message(vec![WireguardAttribute::Peers(chunk.to_vec())]));
    device_settings.into_iter().chain(peers).collect()
}

fn encode_peer(peer: &WantedPeer) -> impl Iterator<Item = WireguardPeer> {
    let allowed = |subnet: &Subnet| {
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(match subnet.family() {
                Family::V4 => WireguardAddressFamily::Ipv4,
                Family::V6 => WireguardAddressFamily::Ipv6,
            }),
            WireguardAllowedIpAttr::IpAddr(subnet.base()),
            WireguardAllowedIpAttr::Cidr(subnet.len()),
        ])
    };
    // Only the peer's first entry carries these settings, because `append` empties the vector.
    let mut settings = vec![
        WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        WireguardPeerAttribute::PresharedKey(peer.shared_key.unwrap_or_default()),
        WireguardPeerAttribute::AllowedIps(peer.subnets.iter().map(allowed).collect()),
    ];
    settings.extend(peer.endpoint.map(WireguardPeerAttribute::Endpoint));
    peer.keepalives().map(move |seconds| {
        let mut attributes = vec![
            WireguardPeerAttribute::PublicKey(peer.key.0),
            WireguardPeerAttribute::PersistentKeepalive(seconds),
        ];
        attributes.append(&mut settings);
        WireguardPeer(attributes)
    })
}

/// Sends a message to the kernel's WireGuard module and returns the responses.
fn exchange(message: WireguardMessage, flags: u16) -> io::Result<Vec<WireguardMessage>> {
    let family = genl_family_id("wireguard")?;
    let mut message = GenlMessage::from_payload(message);
    message.set_resolved_family_id(family);
    genl_request(message, flags)
}

/// Whether the kernel has WireGuard. Loads the module if there is one.
pub fn is_in_kernel() -> bool {
    genl_family_id("wireguard").is_ok()
}

/// Resolves the name of a generic netlink family to its ID.
pub(super) fn genl_family_id(name: &str) -> io::Result<u16> {
    let attributes = vec![GenlCtrlAttrs::FamilyName(name.to_owned())];
    let request = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: attributes });
    let answers: Vec<GenlCtrl> = genl_request(request, NLM_F_ACK)?;
    let number = answers.iter().flat_map(|answer| &answer.nlas).find_map(|attribute| match attribute {
        GenlCtrlAttrs::FamilyId(number) => Some(*number),
        _ => None,
    });
    number.ok_or_else(|| io::Error::from(io::ErrorKind::Unsupported))
}

fn genl_request<T>(message: GenlMessage<T>, flags: u16) -> io::Result<Vec<T>>
where
    T: std::fmt::Debug,
    GenlMessage<T>: NetlinkSerializable + NetlinkDeserializable,
{
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    let mut payloads = Vec::new();
    loop {
        let (received, _) = socket.recv_from_full()?;
        let mut rest = received.as_slice();
        while !rest.is_empty() {
            let message = NetlinkMessage::<GenlMessage<T>>::deserialize(rest).map_err(io::Error::other)?;
            let length = usize::try_from(message.header.length).unwrap_or(usize::MAX).next_multiple_of(4);
            match message.payload {
                NetlinkPayload::InnerMessage(message) => payloads.push(message.payload),
                NetlinkPayload::Done(_) => return Ok(payloads),
                // An error message without a code is the acknowledgement.
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(payloads),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => {}
            }
            rest = rest.get(length.max(1)..).unwrap_or_default();
        }
    }
}

/// Sends a UAPI request, and returns the `key=value` lines of the response.
fn uapi_request(stream: &UnixStream, request: &str) -> io::Result<Vec<(String, String)>> {
    uapi_exchange(stream, request).map_err(|error| handle_timeout(stream, error))
}

fn uapi_exchange(mut stream: &UnixStream, request: &str) -> io::Result<Vec<(String, String)>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut pairs = Vec::new();
    for line in BufReader::new(stream).lines() {
        let line = line?;
        let Some((key, value)) = line.split_once('=') else { break };
        if key == "errno" && value != "0" {
            return Err(io::Error::from_raw_os_error(
                value.trim_start_matches('-').parse().unwrap_or(nix::libc::EIO),
            ));
        }
        pairs.push((key.to_owned(), value.to_owned()));
    }
    Ok(pairs)
}

fn parse_uapi_state(pairs: &[(String, String)]) -> io::Result<DeviceState> {
    let mut state = DeviceState::default();
    let mut current = None;
    for (key, value) in pairs {
        let number = || value.parse::<u64>().unwrap_or_default();
        if key == "public_key" {
            let key =
                WireGuardKey(from_hex(value).ok_or_else(|| io::Error::other(format!("public_key={value}")))?);
            current = Some(key);
            state.peers.entry(key).or_default();
            continue;
        }
        let Some(peer) = current.and_then(|key| state.peers.get_mut(&key)) else {
            match key.as_str() {
                "private_key" => state.private_key = from_hex(value),
                "listen_port" => state.port = u16::try_from(number()).unwrap_or_default(),
                _ => {}
            }
            continue;
        };
        match key.as_str() {
            "endpoint" => peer.endpoint = value.parse().ok(),
            "allowed_ip" => peer.allowed.extend(value.parse::<Subnet>()),
            "preshared_key" => peer.shared_key = from_hex(value).filter(|key| *key != [0; 32]),
            "persistent_keepalive_interval" => peer.keepalive_s = u16::try_from(number()).unwrap_or_default(),
            "last_handshake_time_sec" => peer.handshake = age(number()),
            "rx_bytes" => peer.received_bytes = number(),
            "tx_bytes" => peer.sent_bytes = number(),
            _ => {}
        }
    }
    Ok(state)
}

/// Encodes `change` as a UAPI `set` request.
fn encode_uapi_change(change: &DeviceChange) -> String {
    let mut text = "set=1\n".to_owned();
    let mut line =
        |key: &str, value: &dyn std::fmt::Display| writeln!(text, "{key}={value}").unwrap_or_default();
    if let Some(key) = &change.private_key {
        line("private_key", &hex::encode(key));
    }
    if let Some(port) = change.port {
        line("listen_port", &port);
    }
    for peer in &change.peers {
        line("public_key", &hex::encode(peer.key.0));
        line("preshared_key", &hex::encode(peer.shared_key.unwrap_or_default()));
        if let Some(endpoint) = &peer.endpoint {
            line("endpoint", endpoint);
        }
        // Repeat the key: wireguard-go starts a new peer only at the next `public_key` line, and would drop
        // its packets until then.
        line("public_key", &hex::encode(peer.key.0));
        line("replace_allowed_ips", &true);
        for subnet in &peer.subnets {
            line("allowed_ip", subnet);
        }
        for seconds in peer.keepalives() {
            line("public_key", &hex::encode(peer.key.0));
            line("persistent_keepalive_interval", &seconds);
        }
    }
    for key in &change.removed_peers {
        line("public_key", &hex::encode(key.0));
        line("remove", &true);
    }
    text.push('\n');
    text
}

fn from_hex(text: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(text).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn peer(n: u8) -> WantedPeer {
        WantedPeer {
            key: WireGuardKey([n; 32]),
            endpoint: Some(([0xfd99, 0, 0, 0, 0, 0, 0, n.into()], 51820).into()),
            subnets: [format!("172.17.{n}.0/24"), format!("fd00:17:0:{n}::/64")]
                .map(|subnet| subnet.parse().unwrap())
                .into(),
            shared_key: Some([7; 32]),
            keepalive_s: 25,
            initiate_handshake: n == 2,
        }
    }

    #[test]
    fn uapi_encoding_round_trips() {
        let change = DeviceChange {
            private_key: Some([3; 32]),
            port: Some(51820),
            removed_peers: vec![],
            peers: vec![peer(1), peer(2)],
        };
        let pairs: Vec<(String, String)> = encode_uapi_change(&change)
            .lines()
            .filter_map(|line| line.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        let state = parse_uapi_state(&pairs).unwrap();
        assert_eq!((state.private_key, state.port, state.peers.len()), (Some([3; 32]), 51820, 2));
        let second = &state.peers[&WireGuardKey([2; 32])];
        assert_eq!((&second.allowed, second.keepalive_s), (&peer(2).subnets, 25));
        assert_eq!((second.endpoint, second.handshake), (peer(2).endpoint, None));
    }

    #[test]
    fn large_peer_lists_are_split_into_several_messages() {
        let peers: Vec<WantedPeer> = (0..=250).map(peer).chain((0..=250).map(peer)).collect();
        let change = DeviceChange { port: Some(1), peers, ..DeviceChange::default() };
        assert_eq!(messages("flannel-wg", &change).len(), 1 + 3);
        assert!(messages("flannel-wg", &DeviceChange::default()).is_empty());
        let largest =
            messages("flannel-wg", &change).iter().map(netlink_packet_core::Emitable::buffer_len).max();
        assert!(largest.unwrap() < 60_000, "{largest:?}");
    }
}
