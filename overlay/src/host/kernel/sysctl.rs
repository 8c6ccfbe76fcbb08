//! Reads and writes the sysctls (`/proc/sys`) that overlayd depends on, in this process's network namespace.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Write as _};

use anyhow::bail;
use overlay_types::Family;

use super::sysctl_record::{Raise, Record, SysctlRecorder};

/// Writes a parameter. In a container `/proc/sys` is read-only and nothing may be mounted over it, so a
/// manifest that lets overlayd change parameters mounts `/proc/sys/net` below `/host`.
fn write(path: &str, value: &str) -> io::Result<()> {
    match fs::write(path, value) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let file = fs::OpenOptions::new().write(true).open(format!("/host{path}"));
            file.and_then(|mut file| file.write_all(value.as_bytes())).map_err(|_| error)
        }
        outcome => outcome,
    }
}

/// Returns whether `/proc/sys` is mounted read-only, as it is in a container.
pub(crate) fn is_read_only() -> bool {
    let opened = fs::OpenOptions::new().write(true).open("/proc/sys/net/ipv4/ip_forward");
    opened.is_err_and(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

/// Returns the name of the sysctl that enables forwarding for this family.
pub fn forwarding(family: Family) -> &'static str {
    match family {
        Family::V4 => "net.ipv4.ip_forward",
        Family::V6 => "net.ipv6.conf.all.forwarding",
    }
}

/// Returns whether forwarding is enabled for this family, or `None` if the sysctl cannot be read.
pub fn forwards(family: Family) -> Option<bool> {
    let path = format!("/proc/sys/{}", forwarding(family).replace('.', "/"));
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// Whether the kernel forwards IPv4 packets that come in through `device`. `None` when that cannot be read.
pub(crate) fn forwards_from(device: &str) -> Option<bool> {
    let path = format!("/proc/sys/net/ipv4/conf/{device}/forwarding");
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// Returns the name of the sysctl that passes bridged packets of this family to netfilter, and whether it is
/// on. The value is `None` if `br_netfilter` is not loaded.
pub(crate) fn bridges_call_filter(family: Family) -> (&'static str, Option<bool>) {
    let parameter = match family {
        Family::V4 => "net.bridge.bridge-nf-call-iptables",
        Family::V6 => "net.bridge.bridge-nf-call-ip6tables",
    };
    let value = fs::read_to_string(format!("/proc/sys/{}", parameter.replace('.', "/")));
    (parameter, value.ok().map(|text| text.trim() != "0"))
}

/// Stops passing bridged packets to netfilter, except on the bridges that enable it individually.
pub(super) fn disable_global_bridge_netfilter() -> io::Result<()> {
    let turn_off = |tables| write(&format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"), "0");
    ["iptables", "ip6tables", "arptables"].into_iter().try_for_each(turn_off)
}

/// Returns whether the kernel supports nexthop objects (Linux 5.3), and reports the gateway and interface of
/// the routes that use them.
pub(crate) fn supports_next_hops() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/nexthop_compat_mode").is_ok_and(|text| text.trim() == "1")
}

/// Makes `device` ignore router advertisements, so that it gets no IPv6 addresses or routes through the
/// tunnel. Newer flannel releases do the same.
///
/// # Errors
/// Fails if the parameter cannot be written; a kernel without IPv6 does not have it.
pub(crate) fn ignore_router_advertisements(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv6/conf/{device}/accept_ra"), "0")
}

/// Returns whether IPv6 forwarding is enabled on `device`, which by default makes it ignore router
/// advertisements. Returns `None` if the sysctl cannot be read.
pub(crate) fn is_ipv6_router(device: &str) -> Option<bool> {
    let path = format!("/proc/sys/net/ipv6/conf/{device}/forwarding");
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// Changes `accept_ra` from 1 to 2, so that `device` still accepts router advertisements while the host
/// forwards IPv6. Returns whether the value was changed.
///
/// # Errors
/// Fails if the parameter cannot be written.
pub(crate) fn keep_router_advertisements(device: &str) -> io::Result<bool> {
    let path = format!("/proc/sys/net/ipv6/conf/{device}/accept_ra");
    let is_default = fs::read_to_string(&path).is_ok_and(|text| text.trim() == "1");
    if is_default {
        write(&path, "2")?;
    }
    Ok(is_default)
}

/// Lets IPv4 packets leave through the `device` on which they have arrived, without ICMP redirects. The
/// kernel sends those unless both settings are off. Its own WireGuard turns off the same two, and other
/// devices keep theirs.
///
/// # Errors
/// Fails if a parameter cannot be written.
pub(crate) fn relay_through(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv4/conf/{device}/forwarding"), "1")?;
    write(&format!("/proc/sys/net/ipv4/conf/{device}/send_redirects"), "0")?;
    write("/proc/sys/net/ipv4/conf/all/send_redirects", "0")
}

/// Disables IPv6 on `device`.
///
/// # Errors
/// Fails if the parameter cannot be written. A kernel without IPv6 does not have it.
pub(crate) fn disable_ipv6(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6"), "1")
}

/// Makes `device` accept packets whose source is one of this host's addresses.
///
/// # Errors
/// Fails if the parameter cannot be written.
pub(crate) fn accept_local(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv4/conf/{device}/accept_local"), "1")
}

/// One of conntrack's timeouts for TCP. The values are the `CTA_TIMEOUT_TCP_*` attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timeout {
    SynSent = 1,
    SynReceived,
    Established,
    FinWait,
    CloseWait,
    LastAck,
    TimeWait,
    Close,
    /// The limit after repeated segments or a zero window.
    MaxRetrans = 10,
    /// The limit while data is unacknowledged.
    Unacknowledged,
}

impl Timeout {
    pub(crate) const ALL: [Self; 10] = [
        Self::SynSent,
        Self::SynReceived,
        Self::Established,
        Self::FinWait,
        Self::CloseWait,
        Self::LastAck,
        Self::TimeWait,
        Self::Close,
        Self::MaxRetrans,
        Self::Unacknowledged,
    ];

    fn sysctl(self) -> &'static str {
        match self {
            Self::SynSent => "timeout_syn_sent",
            Self::SynReceived => "timeout_syn_recv",
            Self::Established => "timeout_established",
            Self::FinWait => "timeout_fin_wait",
            Self::CloseWait => "timeout_close_wait",
            Self::LastAck => "timeout_last_ack",
            Self::TimeWait => "timeout_time_wait",
            Self::Close => "timeout_close",
            Self::MaxRetrans => "timeout_max_retrans",
            Self::Unacknowledged => "timeout_unacknowledged",
        }
    }

    /// Reads the timeout in seconds. Returns `None` if conntrack is not loaded.
    pub(crate) fn read(self) -> Option<u32> {
        read_tcp_tracking(self.sysctl())
    }
}

/// The seconds of each [`Timeout`].
pub(crate) type TcpTimeouts = BTreeMap<Timeout, u32>;

/// The timeouts that the eBPF fast path raises, each with the timeout that it is raised to, and with the
/// kernel's default value.
pub(crate) const RAISED_TIMEOUTS: [(Timeout, Timeout, u32); 4] = [
    // Conntrack may miss the ACK of data, the end of a series of duplicate ACKs, or the opening of a window.
    (Timeout::Unacknowledged, Timeout::Established, 300),
    (Timeout::MaxRetrans, Timeout::Established, 300),
    // It may also miss the ACK of a FIN, which leads to the next state.
    (Timeout::FinWait, Timeout::CloseWait, 120),
    (Timeout::LastAck, Timeout::TimeWait, 30),
];

/// The settings without which packets and resets outside the tracked window would be INVALID.
const RELAXED_TRACKING: [(&str, u32); 2] = [("be_liberal", 1), ("ignore_invalid_rst", 1)];

/// Returns conntrack's timeouts for TCP, or `None` if it is not loaded.
pub(crate) fn tcp_timeouts() -> Option<TcpTimeouts> {
    Timeout::ALL.into_iter().map(|timeout| Some((timeout, timeout.read()?))).collect()
}

/// Makes conntrack accept and keep TCP connections of which it sees only sampled packets, as with the eBPF
/// fast path. Returns the settings that were changed.
///
/// # Errors
/// Fails if a parameter cannot be written. Parameters that an older kernel lacks are skipped.
pub(crate) fn track_sampled_connections(
    current: &TcpTimeouts,
    recorder: &SysctlRecorder,
) -> anyhow::Result<Vec<String>> {
    let too_short =
        RAISED_TIMEOUTS.iter().filter(|(timeout, minimum, _)| current[timeout] < current[minimum]);
    let minimums = too_short.map(|(timeout, minimum, _)| (timeout.sysctl(), current[minimum]));
    raise_tcp_tracking(recorder, &RELAXED_TRACKING.into_iter().chain(minimums).collect::<Vec<_>>())
}

/// Returns whether [`track_sampled_connections`] has raised the timeouts since the host booted.
pub(crate) fn are_tcp_timeouts_raised() -> bool {
    let (timeout, minimum, default) = RAISED_TIMEOUTS[0];
    // kube-proxy may have lowered the timeout for established connections since.
    timeout.read().is_some_and(|seconds| seconds > default && Some(seconds) >= minimum.read())
        && RELAXED_TRACKING.iter().all(|(name, _)| read_tcp_tracking(name) != Some(0))
}

/// Gives the timeouts that [`track_sampled_connections`] has raised the host's `own` values.
///
/// # Errors
/// Fails if a parameter cannot be written.
pub(crate) fn reset_tcp_timeouts(own: &TcpTimeouts) -> io::Result<()> {
    RAISED_TIMEOUTS
        .iter()
        .try_for_each(|(timeout, ..)| write(&tcp_tracking_path(timeout.sysctl()), &own[timeout].to_string()))
}

/// Undoes the recorded changes, except to those parameters that somebody has changed since.
///
/// # Errors
/// Fails if a parameter cannot be written.
pub(crate) fn undo(record: &Record) -> io::Result<()> {
    for (name, raise) in record {
        if read_tcp_tracking(name) == Some(raise.to) {
            write(&tcp_tracking_path(name), &raise.from.to_string())?;
        }
    }
    Ok(())
}

/// Returns whether conntrack counts the packets and bytes of each connection.
pub(crate) fn has_conntrack_accounting() -> bool {
    read_number("/proc/sys/net/netfilter/nf_conntrack_acct").is_some_and(|value| value != 0)
}

/// Returns the number of conntrack's entries, and their maximum.
pub(crate) fn conntrack_usage() -> Option<(u32, u32)> {
    let read = |name| read_number(&format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
    Some((read("count")?, read("max")?))
}

/// Makes conntrack keep translating the TCP connections that both ends still use. Returns the settings that
/// were changed.
///
/// # Errors
/// Fails if a parameter cannot be written.
pub(crate) fn track_translated_connections(recorder: &SysctlRecorder) -> anyhow::Result<Vec<String>> {
    raise_tcp_tracking(
        recorder,
        &[
            // NAT skips a packet outside the tracked window, and its receiver responds with a reset.
            ("be_liberal", 1),
            // By default, a client that has closed its side loses a response that takes more than a minute.
            ("timeout_close_wait", 3600),
        ],
    )
}

fn tcp_tracking_path(name: &str) -> String {
    format!("/proc/sys/net/netfilter/nf_conntrack_tcp_{name}")
}

fn read_tcp_tracking(name: &str) -> Option<u32> {
    read_number(&tcp_tracking_path(name))
}

/// Reads a parameter with a single `read` call, because the fast path polls many of them.
fn read_number(path: &str) -> Option<u32> {
    let mut bytes = [0; 16];
    let length = fs::File::open(path).ok()?.read(&mut bytes).ok()?;
    str::from_utf8(&bytes[..length]).ok()?.trim().parse().ok()
}

/// Raises conntrack's TCP parameters to these minimums, and returns the settings that were changed.
fn raise_tcp_tracking(recorder: &SysctlRecorder, minimums: &[(&str, u32)]) -> anyhow::Result<Vec<String>> {
    let mut changed = Vec::new();
    for &(name, minimum) in minimums {
        let Some(current) = read_tcp_tracking(name).filter(|current| *current < minimum) else { continue };

        let setting = format!("net.netfilter.nf_conntrack_tcp_{name}={minimum}");
        if let Err(error) = write(&tcp_tracking_path(name), &minimum.to_string()) {
            bail!("overlayd cannot set {setting} ({error}): set it with sysctl");
        }
        recorder.add(name, Raise { from: current, to: minimum });
        changed.push(setting);
    }
    Ok(changed)
}

/// Returns the ephemeral port range, which the kernel also uses for VXLAN's outer source ports.
pub(crate) fn local_ports() -> Option<(u16, u16)> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let (first, last) = text.trim().split_once('\t')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}
