//! Finds the hosts that have a store member but no subnet lease, in a cluster that was installed by hand.
//!
//! Such a cluster has no list of hosts, and an overlayd that has never started leaves no trace in the store.
//! A member's host may run only the store on purpose, so the report names it without counting a problem. Only
//! on that host itself does systemd show whether overlayd should run.

use std::net::{IpAddr, UdpSocket};

use cli_common::run::try_stdout;
use overlay_api::wire::lease::Lease;
use serde::Serialize;
use weft_common::url::{self, HostPort};

use super::member::MemberCheck;
use crate::problem::{Code, Problems};

/// The packaged unit, and the one that an installation keeps when overlayd replaces flanneld's binary.
const UNITS: [&str; 2] = ["overlayd", "flanneld"];

/// The host of a store member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct MemberHost {
    pub(super) name: String,
    pub(super) address: IpAddr,
}

/// Returns the members whose addresses no lease has. A member that advertises only names is omitted.
pub(super) fn without_lease(checks: &[MemberCheck], leases: &[Lease]) -> Vec<MemberHost> {
    let address_of = |lease: &Lease| lease.value.lost_address().unwrap_or(lease.value.public_ip);
    let leased: Vec<IpAddr> = leases.iter().map(address_of).collect();

    let mut hosts = Vec::new();
    for check in checks {
        let urls = check.member.peer_urls.iter().chain(&check.member.client_urls);
        let addresses: Vec<IpAddr> = urls.filter_map(|url| host_address(url)).collect();
        if let Some(&address) = addresses.first()
            && !addresses.iter().any(|address| leased.contains(address))
        {
            hosts.push(MemberHost { name: check.name(), address });
        }
    }
    hosts
}

/// Returns the address in a URL, if it identifies a host.
fn host_address(url: &str) -> Option<IpAddr> {
    let (_, authority, _) = url::parts(url)?;
    let address = url::ip(HostPort::parse(authority).ok()?.host())?;
    if address.is_loopback() || address.is_unspecified() { None } else { Some(address) }
}

/// Moves this machine from `hosts` to `problems` if its overlayd should run, but does not.
pub(super) async fn check_this_machine(hosts: &mut Vec<MemberHost>, problems: &mut Problems) {
    let Some(index) = hosts.iter().position(|host| is_local(host.address)) else { return };

    let mut states = Vec::new();
    for unit in UNITS {
        let command = ["systemctl", "show", "--property=ActiveState,UnitFileState", unit];
        states.push((unit, try_stdout(&command).await.unwrap_or_default()));
    }
    let Some(unit) = missing_unit(&states) else { return };

    let MemberHost { name, address } = hosts.remove(index);
    let line = format!(
        "this host ({address}, {name}) has no lease, because {unit}.service has not started: see \
         `journalctl -u {unit}`, and start it. If the host should run only the store, run `systemctl \
         disable --now {unit}` and `systemctl reset-failed {unit}`"
    );
    problems.add(Code::NoLease, [address], line);
}

/// Returns whether this machine has the address. Connecting a UDP socket sends nothing, and binding to the
/// address would prove nothing with `ip_nonlocal_bind`.
fn is_local(address: IpAddr) -> bool {
    let source = || {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect((address, 1))?;
        socket.local_addr()
    };
    source().is_ok_and(|source| source.ip() == address)
}

/// Returns a unit that was started or is enabled, unless one of them runs. `states` has the output of
/// `systemctl show` for each unit.
fn missing_unit<'a>(states: &[(&'a str, String)]) -> Option<&'a str> {
    let find = |properties: &[&str]| {
        let found = states.iter().find(|(_, state)| state.lines().any(|line| properties.contains(&line)));
        found.map(|(unit, _)| *unit)
    };

    // A daemon that runs may have its lease under another address of the host.
    if find(&["ActiveState=active"]).is_some() {
        return None;
    }
    find(&["ActiveState=failed", "ActiveState=activating", "UnitFileState=enabled"])
}

#[cfg(test)]
mod tests {
    use store_client::Member;

    use super::*;
    use crate::ping_mesh::fixtures;

    #[test]
    fn a_member_is_named_only_if_no_lease_has_one_of_its_addresses() {
        let lease = fixtures::lease(1);
        let leased = lease.value.public_ip.to_string();
        let checks = [
            ("master", "192.0.2.63", "127.0.0.1"),
            ("node", "192.0.2.65", leased.as_str()),
            ("named", "etcd.example.com", "127.0.0.1"),
            ("six", "[2001:db8::1]", "0.0.0.0"),
        ]
        .map(|(name, peer, client)| {
            MemberCheck::new(Member {
                name: name.to_owned(),
                peer_urls: vec![format!("https://{peer}:2380")],
                client_urls: vec![format!("https://{client}:2379")],
                ..Member::default()
            })
        });

        let hosts = without_lease(&checks, &[lease]);
        let found: Vec<String> = hosts.iter().map(|host| format!("{} {}", host.name, host.address)).collect();
        assert_eq!(found, ["member master 192.0.2.63", "member six 2001:db8::1"]);
    }

    #[test]
    fn a_unit_is_missing_only_if_it_was_started_or_is_enabled() {
        let absent = ("inactive", "");
        for (case, overlayd, flanneld, expected) in [
            ("the tutorial's master", absent, absent, None),
            ("the package on a store host", ("inactive", "disabled"), absent, None),
            ("a replaced flanneld", ("active", "enabled"), ("failed", "disabled"), None),
            ("a wrong flag", absent, ("failed", "disabled"), Some("flanneld")),
            ("a wrong certificate", ("activating", "disabled"), absent, Some("overlayd")),
            ("a forgotten start", ("inactive", "enabled"), absent, Some("overlayd")),
        ] {
            let show = |(active, file)| format!("ActiveState={active}\nUnitFileState={file}\n");
            let states = [("overlayd", show(overlayd)), ("flanneld", show(flanneld))];
            assert_eq!(missing_unit(&states), expected, "{case}");
        }
    }
}
