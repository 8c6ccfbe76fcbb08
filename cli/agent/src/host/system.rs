//! Helpers for the host agent of `cli cluster`. They query systemd and /proc about services, processes and
//! sockets, and read and remove files.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use cli_common::run::{SUBPROCESS_TIMEOUT, output, try_stdout};
use cli_protocol::cluster::{
    packages::{DockerSource, PackageManager},
    wire::Port,
};
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use overlay_datapath::kernel::socket_holder::{SocketHolder, of_inode};
use overlay_types::sockets;
use weft_common::file::remove_if_exists;

pub(super) fn read_trimmed(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

pub(super) fn package_manager() -> Option<PackageManager> {
    PackageManager::detect(|path| Path::new(path).exists())
}

/// Returns the name of the Debian package that owns a file.
pub(super) async fn owning_deb(path: &str) -> Option<String> {
    let owners = try_stdout(&["dpkg-query", "--search", path]).await?;
    Some(owners.split_once(':')?.0.to_owned())
}

/// Returns the name of the Debian package or the rpm that owns a file.
pub(super) async fn owning_package(path: &str) -> Option<String> {
    if let Some(package) = owning_deb(path).await {
        return Some(package);
    }
    let owners = try_stdout(&["rpm", "--query", "--queryformat=%{NAME}\n", "--file", path]).await?;
    owners.lines().next().map(str::to_owned)
}

pub(super) fn docker_source() -> DockerSource {
    DockerSource::detect(&read_trimmed("/etc/os-release"), |path| Path::new(path).exists())
}

/// Returns `path` if it exists, and otherwise the directory below which it would be created.
pub(super) fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path)
}

/// Removes a file, if it is there.
pub(super) fn remove(path: &str) -> Result<()> {
    remove_if_exists(path.as_ref()).context(path.to_owned())
}

/// Returns the subset of `services` that is active or activating.
pub(super) async fn active(services: &[&str]) -> Vec<String> {
    let command =
        ["systemctl", "is-active"].iter().chain(services).map(|word| (*word).to_owned()).collect::<Vec<_>>();
    // Ignore the exit code, because inactive services can make it nonzero.
    let states = output(&command, SUBPROCESS_TIMEOUT).await.unwrap_or_default().stdout;
    let running =
        services.iter().zip(states.lines()).filter(|(_, state)| ["active", "activating"].contains(state));
    running.map(|(service, _)| (*service).to_owned()).collect()
}

/// Returns the name of the process that listens on `port` at one of `addresses`. An empty list matches any
/// address.
pub(super) fn port_owner(port: Port, addresses: &[Ipv4Addr]) -> Option<String> {
    let (files, number) = match port {
        Port::Tcp(number) => (["tcp", "tcp6"], number),
        Port::Udp(number) => (["udp", "udp6"], number),
    };
    let sockets =
        files.iter().map(|file| read_trimmed(&format!("/proc/net/{file}"))).collect::<Vec<_>>().join("\n");
    let inode = socket_at(&sockets, addresses, number)?;
    // A socket that the kernel itself has opened has no inode.
    if inode == "0" {
        return Some("a VXLAN device".to_owned());
    }
    match of_inode(inode.parse().ok()?) {
        SocketHolder::Process { name, .. } => Some(name),
        SocketHolder::Kernel | SocketHolder::Unknown => None,
    }
}

/// Finds the inode of the socket that listens on `port` in a table such as /proc/net/tcp.
fn socket_at<'a>(table: &'a str, addresses: &[Ipv4Addr], port: u16) -> Option<&'a str> {
    table.lines().filter_map(sockets::parse).find_map(
        |sockets::Socket { address, is_listening, inode, .. }| {
            // `::` accepts IPv4, unless its program turns that off.
            let ip = if address.ip().is_unspecified() { Ipv4Addr::UNSPECIFIED.into() } else { address.ip() };
            let has_address = addresses.is_empty() || addresses.iter().any(|wanted| ip == *wanted);
            (is_listening && has_address && address.port() == port).then_some(inode)
        },
    )
}

/// Returns the environment of a running service, in the format that [`environ_value`] reads.
pub(super) async fn service_environ(service: &str) -> Option<Vec<u8>> {
    fs::read(proc_dir(service).await?.join("environ")).ok()
}

/// Returns the last line that a service itself has logged. systemd's messages about the service are excluded,
/// because they do not give the cause of a failure.
pub(super) async fn last_log_line(service: &str) -> Option<String> {
    let unit = format!("_SYSTEMD_UNIT={service}.service");
    let line =
        try_stdout(&["journalctl", &unit, "--lines=1", "--quiet", "--output=cat", "--no-pager"]).await?;
    Some(line.trim().to_owned()).filter(|line| !line.is_empty())
}

/// Returns whether systemd is restarting a service that failed during its start.
pub(super) async fn keeps_failing(service: &str) -> bool {
    let properties = try_stdout(&["systemctl", "show", "--property=ActiveState,NRestarts", service]).await;
    let properties = properties.unwrap_or_default();
    let mut restarts = properties.lines().filter_map(|line| line.strip_prefix("NRestarts="));
    properties.contains("ActiveState=activating") && restarts.any(|count| count != "0")
}

/// Returns the /proc directory of a running service's main process.
pub(super) async fn proc_dir(service: &str) -> Option<PathBuf> {
    let property = try_stdout(&["systemctl", "show", "--property=MainPID", service]).await?;
    let pid = property.trim().strip_prefix("MainPID=").filter(|pid| *pid != "0")?;
    Some(Path::new("/proc").join(pid))
}

/// Returns whether a link in /proc points to a deleted file.
pub(super) fn is_deleted(target: &Path) -> bool {
    target.as_os_str().as_encoded_bytes().ends_with(b" (deleted)")
}

/// Looks up a variable in the contents of /proc/PID/environ.
pub(super) fn environ_value(variables: &[u8], name: &str) -> Option<String> {
    let mut variables = variables.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    variables.find_map(|variable| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// Returns the host's addresses that other machines may be able to reach.
pub(crate) fn addresses() -> BTreeSet<IpAddr> {
    let ip_address = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    };
    let all = getifaddrs().into_iter().flatten().filter_map(|interface| ip_address(interface.address?));
    all.filter(|address| !address.is_loopback()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_in_proc_are_parsed() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  \
                     timeout inode\n   \
                     0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 \
                     21931 1 0 100\n   \
                     1: 3F1FA8C0:094B 411FA8C0:8A2C 01 00000000:00000000 00:00000000 00000000     0        0 \
                     21940 1 0 100";
        assert_eq!(socket_at(table, &[], 2379), Some("21931"));
        assert_eq!(socket_at(table, &[Ipv4Addr::LOCALHOST], 2379), Some("21931"));
        assert_eq!(socket_at(table, &[Ipv4Addr::UNSPECIFIED], 2379), None);
        assert_eq!(socket_at(table, &[], 2380), None);
        assert_eq!(environ_value(b"A=1\0AB=2=3\0", "AB").as_deref(), Some("2=3"));
        assert!(
            is_deleted(Path::new("/usr/bin/store (deleted)")) && !is_deleted(Path::new("/usr/bin/store"))
        );
    }
}
