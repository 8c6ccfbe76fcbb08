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
use weft_common::flags::{self, Flag, Kind, Parsed};
use weft_common::local_settings::LocalSettings;

use super::ask::{self, Found};
use crate::connect::DEFAULT_ENDPOINT;
use crate::hosts::NETWORK_PREFIX;
use crate::process::Process;

const SETUID: u32 = 0o4000;

const fn valued(name: &'static str) -> Flag {
    Flag { name, kind: Kind::Value, default: "", help: "" }
}

const ETCD_FLAGS: &[Flag] = &[
    valued("config-file"),
    valued("proxy"),
    valued("listen-client-urls"),
    valued("advertise-client-urls"),
    valued("trusted-ca-file"),
    valued("ca-file"),
    valued("peer-trusted-ca-file"),
    valued("cert-file"),
    valued("key-file"),
];
const FLANNELD_FLAGS: &[Flag] = &[
    valued("etcd-endpoints"),
    valued("etcd-prefix"),
    valued("etcd-cafile"),
    valued("etcd-certfile"),
    valued("etcd-keyfile"),
    Flag { kind: Kind::Bool, ..valued("kube-subnet-mgr") },
];

/// How a process was started.
#[derive(Debug, Default)]
struct Invocation {
    args: Vec<String>,
    variables: BTreeMap<String, String>,
    working_dir: PathBuf,
}

impl Invocation {
    /// Reads these flags from the command line, and from the variables with this prefix.
    fn parse(&self, wanted: &[Flag], prefix: &str) -> Option<Parsed> {
        flags::parse_some(wanted, prefix, &self.args, &|name| self.variables.get(name).cloned()).ok()
    }

    fn file(&self, flags: &Parsed, name: &str) -> Option<PathBuf> {
        Some(self.working_dir.join(flags.value(name)?))
    }

    /// Returns the settings of a member of etcd, unless they are in a config file.
    fn etcd(&self) -> Option<LocalSettings> {
        let flags = self.parse(ETCD_FLAGS, "ETCD")?;
        let flag = |name: &str| flags.value(name);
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
            ca: authorities.into_iter().find_map(|name| self.file(&flags, name)),
            cert: self.file(&flags, "cert-file"),
            key: self.file(&flags, "key-file"),
            listeners: listened.into_iter().filter_map(address).collect(),
            ..LocalSettings::default()
        })
    }

    /// Returns the settings of a flanneld that uses a store, unless it has only the defaults.
    fn flanneld(&self) -> Option<LocalSettings> {
        let flags = self.parse(FLANNELD_FLAGS, "FLANNELD")?;
        let (endpoints, prefix) = (flags.value("etcd-endpoints"), flags.value("etcd-prefix"));
        if flags.bool("kube-subnet-mgr") || endpoints.or(prefix).is_none() {
            return None;
        }

        Some(LocalSettings {
            endpoints: endpoints.unwrap_or(DEFAULT_ENDPOINT).split(',').map(str::to_owned).collect(),
            ca: self.file(&flags, "etcd-cafile"),
            cert: self.file(&flags, "etcd-certfile"),
            key: self.file(&flags, "etcd-keyfile"),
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
    let found = |process: &Process| {
        let settings = settings(&read_trusted(process, is_binary)?)?;
        Some(Found { pid: process.id()?, is_root: false, settings: Some(settings) })
    };
    Process::all().iter().filter_map(found).collect()
}

/// Returns how a process was started, if it runs one of these binaries and is trusted.
fn read_trusted(process: &Process, is_binary: fn(&str) -> bool) -> Option<Invocation> {
    let program = process.program().ok()?;
    if !is_binary(program.rsplit('/').next()?) {
        return None;
    }

    // Another process may take the ID in the meantime, so it is checked before and after.
    let was_trusted = is_trusted(process)?;
    let (args, variables) = (process.arguments(), process.environment());
    let invocation = Invocation { args, variables, working_dir: process.resolve("").ok()? };
    (was_trusted && is_trusted(process)?).then_some(invocation)
}

/// Returns whether root or a daemon's account has started a process, and its endpoints mean the same here.
fn is_trusted(process: &Process) -> Option<bool> {
    let status = process.text("status");
    let mut ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?.split_whitespace();
    let has_trusted_user = ids.all(|id| id.parse().is_ok_and(|id| ask::is_trusted(Uid::from_raw(id))));

    let is_setuid = fs::metadata(process.0.join("exe")).ok()?.mode() & SETUID != 0;
    Some(has_trusted_user && !is_setuid && process.shares_network())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn invocation(args: &str, variables: &[(&str, &str)]) -> Invocation {
        Invocation {
            args: args.split(' ').skip(1).map(str::to_owned).collect(),
            variables: variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
            working_dir: "/opt".into(),
        }
    }

    #[test]
    fn etcd_is_reached_at_its_plaintext_port_or_else_at_its_advertised_url() {
        let variables = [("ETCD_ADVERTISE_CLIENT_URLS", "https://web1:2379"), ("ETCD_CERT_FILE", "/old.pem")];
        let args =
            "etcd --name a --debug --cert-file=ssl/server.pem -trusted-ca-file /ca.pem --listen-client-urls";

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

    /// Reads a directory like those in /proc, whose user changes while its arguments are read.
    fn read_while_reused(first_uid: u32, second_uid: u32) -> Option<Invocation> {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let set_user = |uid: u32| fs::write(path("status"), format!("Uid:\t0\t{uid}\t0\t0\n")).unwrap();
        set_user(first_uid);
        fs::write(path("etcd"), "").unwrap();
        fs::create_dir(path("ns")).unwrap();
        let network = fs::read_link("/proc/thread-self/ns/net").unwrap();
        for (target, name) in [(path("etcd"), "exe"), (path("ns"), "cwd"), (network, "ns/net")] {
            std::os::unix::fs::symlink(target, path(name)).unwrap();
        }
        nix::unistd::mkfifo(&path("cmdline"), nix::sys::stat::Mode::S_IRWXU).unwrap();

        std::thread::scope(|scope| {
            // Opening the pipe waits for its reader, who then waits until it is closed.
            scope.spawn(|| {
                let _pipe = fs::File::create(path("cmdline")).unwrap();
                set_user(second_uid);
            });
            read_trusted(&Process(dir.path().to_owned()), |binary| binary == "etcd")
        })
    }

    #[test]
    fn process_must_be_trusted_before_and_after_it_is_read() {
        const STRANGER: u32 = 54_321;
        assert!(read_while_reused(0, 0).is_some());
        assert!(read_while_reused(0, STRANGER).is_none());
        assert!(read_while_reused(STRANGER, 0).is_none());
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
