//! Gives root's `cli` the endpoints and TLS files of a daemon on this host, if nothing else names a store.
//!
//! 1. A command for the network uses overlayd's store, which has that network's keys.
//! 2. If a trusted process listens on the default endpoint, that store is used, as etcdctl would use it.
//! 3. Otherwise the store of this host's members is used, or else that of its overlayd.
//!
//! flanneld stands in for a missing overlayd. etcd stands in for a missing member, but only in a command for
//! the network or its health, because scripts rely on the default endpoint of the others.
//!
//! [`LocalNetworks`] supplies the default of `--prefix` from the same answers.

mod ask;
mod choose;
mod networks;
mod processes;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::unistd::{Uid, geteuid};
use time::OffsetDateTime;
use weft_common::local_settings::{Daemon, LocalSettings};
use weft_common::url::is_tls;

use self::ask::Found;
use self::choose::Undecided;
pub use self::networks::LocalNetworks;
use super::{SETTINGS, admin::certificates};
use crate::output::print_stderr;
use crate::process::Process;

/// The lowest user ID that does not belong to a system account.
const FIRST_ORDINARY_UID: u32 = 1000;

static IS_FOR_NETWORK: AtomicBool = AtomicBool::new(false);

/// Declares that this command works on the overlay network. Call it before the command creates a client.
pub fn prefer_overlayd() {
    IS_FOR_NETWORK.store(true, Ordering::Relaxed);
}

/// Returns the endpoints, the CA file, the certificate and its key. A missing file is an empty string.
pub(super) fn settings() -> Option<Vec<String>> {
    static FOUND: OnceLock<Option<LocalSettings>> = OnceLock::new();

    // Other users can read neither the keys nor a daemon's entry in `/proc`.
    if !geteuid().is_root() {
        return None;
    }
    let found = FOUND.get_or_init(|| {
        let report =
            |why| print_stderr(format_args!("Warning: {why}: pass --endpoints, or set WEFT_ENDPOINTS"));
        find().map_err(report).ok()?.map(with_admin_certificate)
    });

    let LocalSettings { endpoints, ca, cert, key, .. } = found.as_ref()?;
    let files = [ca, cert, key].map(|file| file.as_deref().and_then(Path::to_str).unwrap_or_default());
    Some([endpoints.join(",")].into_iter().chain(files.map(str::to_owned)).collect())
}

/// Checks that root's `cli` may fall back to the default endpoint. Any user can listen there while no store
/// does, and would then receive root's keys and passwords, and forge the responses.
pub(super) fn check_default_endpoint() -> anyhow::Result<()> {
    // An operator may run etcd as any system account.
    let is_ordinary = |user: &Uid| user.as_raw() >= FIRST_ORDINARY_UID && !ask::is_trusted(*user);
    if geteuid().is_root()
        && let Some(user) = users_of_default_endpoint().find(is_ordinary)
    {
        anyhow::bail!(
            "the process at 127.0.0.1:2379 belongs to the user {user}, who is neither root nor a system \
             account. If you trust it, pass --endpoints, or set WEFT_ENDPOINTS"
        );
    }
    Ok(())
}

/// Returns the binary of a member that runs on this host. Only a binary that root already runs qualifies.
pub(crate) fn member_binary() -> Option<PathBuf> {
    let member = ask::daemons(Daemon::Store).into_iter().find(|member| member.is_root)?;
    Some(Process::with_id(member.pid).program().ok()?.into())
}

/// Asks the overlayd processes only once, because one that does not respond delays the command.
fn overlayds() -> &'static [Found] {
    static FOUND: OnceLock<Vec<Found>> = OnceLock::new();

    FOUND.get_or_init(|| {
        if !geteuid().is_root() {
            return ask::unverified_daemons(Daemon::Overlayd);
        }
        let overlayds = ask::daemons(Daemon::Overlayd);
        if overlayds.is_empty() { outside_containers(processes::flannelds()) } else { overlayds }
    })
}

fn outside_containers(mut daemons: Vec<Found>) -> Vec<Found> {
    daemons.retain(|daemon| ask::shares_root_directory(daemon.pid));
    daemons
}

/// Returns the prefixes of the overlayd and flanneld processes in containers that share the host's network.
/// Nothing else is taken from them, because root in a container is not the host's administrator.
fn prefixes_in_containers() -> BTreeSet<String> {
    static FOUND: OnceLock<BTreeSet<String>> = OnceLock::new();

    if !geteuid().is_root() {
        return BTreeSet::new();
    }
    let find = || {
        let mut daemons = processes::flannelds();
        daemons.retain(|daemon| !ask::shares_root_directory(daemon.pid));
        daemons.extend(ask::overlayds_in_containers());
        daemons.into_iter().filter_map(|daemon| daemon.settings?.prefix).collect()
    };
    FOUND.get_or_init(find).clone()
}

fn users_of_default_endpoint() -> impl Iterator<Item = Uid> {
    ask::listeners().into_iter().filter(|(address, _)| choose::is_default(address)).map(|(_, user)| user)
}

fn find() -> Result<Option<LocalSettings>, Undecided> {
    let of_overlayd = || Ok(choose::unanimous(overlayds())?.cloned());
    let is_for_network = IS_FOR_NETWORK.load(Ordering::Relaxed);
    if is_for_network && let Ok(Some(settings)) = of_overlayd() {
        return Ok(Some(settings));
    }

    let members = ask::daemons(Daemon::Store);
    let mut etcds = if is_for_network { outside_containers(processes::etcds()) } else { Vec::new() };
    // Weft's own binary may have that name.
    etcds.retain(|etcd| members.iter().all(|member| member.pid != etcd.pid));
    if let Some(member) = choose::on_default_endpoint(&members).or(choose::on_default_endpoint(&etcds)) {
        return Ok(Some(for_client(member)));
    }
    // etcd may run there, and scripts rely on reaching it.
    if users_of_default_endpoint().any(ask::is_trusted) {
        return Ok(None);
    }
    match choose::unanimous(if members.is_empty() { &etcds } else { &members })? {
        Some(member) => Ok(Some(for_client(member))),
        None => of_overlayd(),
    }
}

/// Removes those of a member's files that would not work for a client.
fn for_client(member: &LocalSettings) -> LocalSettings {
    let read = |file: &Option<PathBuf>| {
        let pem = file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
        certificates(&pem, OffsetDateTime::now_utc())
    };
    let chain = read(&member.cert);
    let authorities = read(&member.ca);
    let without_files = LocalSettings { ca: None, cert: None, key: None, ..member.clone() };

    // The member's CA file is for verifying others, so another CA may have signed its own certificate.
    if !chain.iter().any(|certificate| authorities.iter().any(|ca| certificate.signed_by(ca))) {
        return without_files;
    }

    let has_usage = |usage: &str| chain[0].usages.iter().any(|listed| listed == usage);
    if has_usage("client auth") || has_usage("any") || !has_usage("server auth") {
        return member.clone();
    }
    // With a CA, commands leave a plaintext endpoint for the advertised URLs, which may need a certificate.
    if member.endpoints.iter().all(|endpoint| is_tls(endpoint)) {
        return LocalSettings { ca: member.ca.clone(), ..without_files };
    }
    without_files
}

/// Prefers the administrator's certificate if the package's directory has one, because a daemon's certificate
/// may lack permissions once authentication is enabled.
fn with_admin_certificate(settings: LocalSettings) -> LocalSettings {
    let [ca, cert, key] =
        ["ca.pem", "admin.pem", "admin-key.pem"].map(|name| Path::new(SETTINGS).join("ssl").join(name));
    if settings.ca == Some(ca) && cert.exists() && key.exists() {
        return LocalSettings { cert: Some(cert), key: Some(key), ..settings };
    }
    settings
}
