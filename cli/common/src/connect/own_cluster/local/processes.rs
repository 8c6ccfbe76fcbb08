//! Reads the settings of etcd and flanneld from their processes, because they cannot be asked.
//!
//! Any user can choose a process's name and arguments, also those of a setuid program. So a process counts
//! only by the name of its binary, and only if all of its user IDs are trusted.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use nix::unistd::Uid;
use weft_common::local_settings::LocalSettings;

use super::ask::{self, Found};
use crate::hosts::NETWORK_PREFIX;

const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:2379";
const SETUID: u32 = 0o4000;

/// How a process was started.
#[derive(Debug, Default)]
struct Invocation {
    args: Vec<String>,
    variables: BTreeMap<String, String>,
    working_dir: PathBuf,
}

impl Invocation {
    /// Returns the value of a flag, which is on the command line or in a variable with this prefix.
    fn flag(&self, prefix: &str, name: &str) -> Option<&str> {
        let value_at = |index: usize| {
            let rest = self.args[index].strip_prefix('-')?.trim_start_matches('-').strip_prefix(name)?;
            // A boolean flag has no value after it.
            let next = self.args.get(index + 1).filter(|next| !next.starts_with('-'));
            if rest.is_empty() { Some(next.map_or("true", String::as_str)) } else { rest.strip_prefix('=') }
        };
        let variable = format!("{prefix}_{}", name.to_uppercase().replace('-', "_"));
        let given = (0..self.args.len()).rev().find_map(value_at);
        given.or(self.variables.get(&variable).map(String::as_str)).filter(|value| !value.is_empty())
    }

    fn file(&self, prefix: &str, name: &str) -> Option<PathBuf> {
        Some(self.working_dir.join(self.flag(prefix, name)?))
    }

    /// Returns the settings of a member of etcd, unless they are in a config file.
    fn etcd(&self) -> Option<LocalSettings> {
        let flag = |name: &str| self.flag("ETCD", name);
        if flag("config-file").is_some() || flag("proxy").is_some_and(|proxy| proxy != "off") {
            return None;
        }

        let listened: Vec<&str> = flag("listen-client-urls")?.split(',').collect();
        // A plaintext port on loopback needs no certificate. Otherwise, that is valid for the advertised URL.
        let plaintext = listened.iter().copied().filter(|url| url.starts_with("http://")).filter_map(address);
        let local = plaintext.filter(|listener| listener.ip().is_loopback()).min_by_key(SocketAddr::port);
        let advertised = flag("advertise-client-urls").and_then(|urls| urls.split(',').next());
        let endpoint = local.map(|listener| format!("http://{listener}")).or(advertised.map(str::to_owned))?;

        let authorities = ["trusted-ca-file", "ca-file", "peer-trusted-ca-file"];
        Some(LocalSettings {
            endpoints: vec![endpoint],
            ca: authorities.into_iter().find_map(|name| self.file("ETCD", name)),
            cert: self.file("ETCD", "cert-file"),
            key: self.file("ETCD", "key-file"),
            listeners: listened.into_iter().filter_map(address).collect(),
            ..LocalSettings::default()
        })
    }

    /// Returns the settings of a flanneld that uses a store, unless it has only the defaults.
    fn flanneld(&self) -> Option<LocalSettings> {
        let flag = |name: &str| self.flag("FLANNELD", name);
        let (endpoints, prefix) = (flag("etcd-endpoints"), flag("etcd-prefix"));
        let uses_kubernetes = flag("kube-subnet-mgr").and_then(weft_common::flags::parse_bool) == Some(true);
        if uses_kubernetes || endpoints.or(prefix).is_none() {
            return None;
        }

        Some(LocalSettings {
            endpoints: endpoints.unwrap_or(DEFAULT_ENDPOINT).split(',').map(str::to_owned).collect(),
            ca: self.file("FLANNELD", "etcd-cafile"),
            cert: self.file("FLANNELD", "etcd-certfile"),
            key: self.file("FLANNELD", "etcd-keyfile"),
            prefix: Some(prefix.unwrap_or(NETWORK_PREFIX).trim_end_matches('/').to_owned()),
            ..LocalSettings::default()
        })
    }
}

fn address(url: &str) -> Option<SocketAddr> {
    let (_, rest) = url.split_once("://")?;
    rest.trim_end_matches('/').replace("localhost", "127.0.0.1").parse().ok()
}

/// Returns the members of etcd in this network namespace, also those in containers.
pub(super) fn etcds() -> Vec<Found> {
    find(|binary| binary == "etcd", Invocation::etcd)
}

/// Returns the flanneld processes in this network namespace, also those in containers.
pub(super) fn flannelds() -> Vec<Found> {
    // The released binaries have names such as `flanneld-amd64`.
    find(|binary| binary.starts_with("flanneld"), Invocation::flanneld)
}

fn find(is_binary: fn(&str) -> bool, settings: fn(&Invocation) -> Option<LocalSettings>) -> Vec<Found> {
    let found = |pid: i32| {
        let binary = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        // The kernel adds this suffix once an upgrade has replaced the file.
        if !is_binary(binary.file_name()?.to_str()?.trim_end_matches(" (deleted)")) {
            return None;
        }
        // Another process may take the ID in the meantime, so it is checked before and after.
        let was_trusted = is_trusted(pid)?;
        let invocation = read(pid)?;
        if !was_trusted || !is_trusted(pid)? {
            return None;
        }
        Some(Found { pid, is_root: false, settings: Some(settings(&invocation)?) })
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter_map(found).collect()
}

fn read(pid: i32) -> Option<Invocation> {
    let words = |name: &str| {
        let bytes = fs::read(format!("/proc/{pid}/{name}")).ok()?;
        Some(String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect::<Vec<_>>())
    };
    let variable =
        |word: String| word.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    Some(Invocation {
        args: words("cmdline")?,
        variables: words("environ")?.into_iter().filter_map(variable).collect(),
        working_dir: fs::read_link(format!("/proc/{pid}/cwd")).ok()?,
    })
}

/// Returns whether root or a daemon's account has started a process, and its endpoints mean the same here.
fn is_trusted(pid: i32) -> Option<bool> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let mut ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?.split_whitespace();
    let has_trusted_user = ids.all(|id| id.parse().is_ok_and(|id| ask::is_trusted(Uid::from_raw(id))));

    let is_setuid = fs::metadata(format!("/proc/{pid}/exe")).ok()?.mode() & SETUID != 0;
    let network = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    Some(has_trusted_user && !is_setuid && network == fs::read_link("/proc/thread-self/ns/net").ok()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn invocation(args: &str, variables: &[(&str, &str)]) -> Invocation {
        Invocation {
            args: args.split(' ').map(str::to_owned).collect(),
            variables: variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
            working_dir: "/opt".into(),
        }
    }

    #[test]
    fn etcd_is_reached_at_its_plaintext_port_or_else_at_its_advertised_url() {
        let variables = [("ETCD_ADVERTISE_CLIENT_URLS", "https://web1:2379"), ("ETCD_CERT_FILE", "/old.pem")];
        let args = "etcd --cert-file=ssl/server.pem -trusted-ca-file /ca.pem --listen-client-urls";

        let settings = invocation(&format!("{args} https://0.0.0.0:2379"), &variables).etcd().unwrap();
        assert_eq!(settings.endpoints, ["https://web1:2379"]);
        assert_eq!(settings.cert, Some("/opt/ssl/server.pem".into()));
        assert_eq!(settings.ca, Some("/ca.pem".into()));

        let both = invocation(&format!("{args} https://10.0.0.1:2379,http://localhost:2379"), &variables);
        assert_eq!(both.etcd().unwrap().endpoints, [DEFAULT_ENDPOINT]);

        let with_file =
            invocation(&format!("{args} https://0.0.0.0:2379 --config-file etcd.yml"), &variables);
        assert_eq!(with_file.etcd(), None);
    }

    #[test]
    fn flanneld_has_a_prefix_only_with_a_store() {
        let variables = [("FLANNELD_ETCD_PREFIX", "/atomic.io/network/")];
        let settings = invocation("flanneld --ip-masq -etcd-endpoints=http://a:1,http://b:1", &variables);
        let settings = settings.flanneld().unwrap();
        assert_eq!(settings.endpoints, ["http://a:1", "http://b:1"]);
        assert_eq!(settings.prefix.as_deref(), Some("/atomic.io/network"));

        assert_eq!(invocation("flanneld --kube-subnet-mgr --ip-masq", &variables).flanneld(), None);
        assert_eq!(invocation("flanneld --ip-masq", &[]).flanneld(), None);
    }
}
