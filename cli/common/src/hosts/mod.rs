//! The inventory of a cluster installed by `cli cluster`. The authoritative host list is the [`Roster`] in
//! the store. The files [`FILE`] and [`LIST`] hold copies of its names and addresses.

mod fingerprints;
mod known;
mod list;
pub mod locate;
mod roster;

use std::{
    env, fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use etcd_proto::etcdserverpb::RangeRequest;
use store_client::v3::Client;

use self::locate::{Inventory, Scope};
pub use self::{
    fingerprints::{Fingerprints, keys_in},
    known::KnownClusters,
    list::{
        Host, STORES, add_stores, choose_stores, default_store_count, is_destination, is_name, line, parse,
        parse_lenient, print, unknown,
    },
    roster::{Choices, ClientFile, Entry, LeavingHost, NETWORK_PREFIX, Roster},
};

/// Each host's copy of the inventory. It exists only on hosts installed by `cli cluster`.
pub const FILE: &str = "/etc/weft/hosts";
/// The file name of the administrator's copy of the inventory, which [`locate`] finds.
pub const LIST: &str = "weft.hosts";
/// The v3 key of the roster. Worker hosts may read it.
pub const KEY: &str = "/weft/hosts";
/// The timeout for reading the roster, which only supplies host names for the output.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The start of the comment in [`LIST`] that names the network's store prefix, unless that is the usual one.
const PREFIX_COMMENT: &str = "# Prefix of the cluster's network:";

/// Returns the prefix that the text of an inventory names.
pub fn prefix_in(list: &str) -> Option<&str> {
    list.lines().find_map(|line| line.trim().strip_prefix(PREFIX_COMMENT)).map(str::trim)
}

/// Returns the text of an inventory that names this prefix.
pub fn with_prefix(list: &str, prefix: Option<&str>) -> String {
    let comment = prefix.map(|prefix| format!("{PREFIX_COMMENT} {prefix}"));
    let others = list.lines().filter(|line| prefix_in(line).is_none());
    comment.as_deref().into_iter().chain(others).flat_map(|line| [line, "\n"]).collect()
}

/// Returns the client URL of the member at `address`.
pub fn client_url(address: Ipv4Addr) -> String {
    format!("https://{address}:2379")
}

/// Returns the directory in which this user keeps the clusters' CAs, or `None` if the user has no home
/// directory.
pub fn config_dir() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".config"));
    let dir = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute()).or_else(home);
    dir.map(|dir| dir.join("weft"))
}

/// Returns the directories that may hold a CA's key: the [`config_dir`] and its subdirectories.
pub fn ca_dirs(root: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let subdirs = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    subdirs.chain([root.to_owned()])
}

/// Returns the store's roster, if it has a valid one and responds. No quorum is needed.
pub async fn read_roster(store: &Client) -> Option<Roster> {
    let request = RangeRequest { key: KEY.into(), serializable: true, ..RangeRequest::default() };
    let answer = tokio::time::timeout(READ_TIMEOUT, store.range(request)).await.ok()?.ok()?;
    Roster::parse(std::str::from_utf8(&answer.kvs.first()?.value).ok()?).ok()
}

/// Returns the hosts of the cluster that this store belongs to. The list is empty if `prefix` is not that
/// cluster's network, or if the cluster was installed manually. No quorum is needed.
pub async fn read_cluster_hosts(store: &Client, prefix: &str) -> Vec<Host> {
    let stored = read_roster(store).await;
    let own_prefix = stored.as_ref().map_or(NETWORK_PREFIX, |roster| roster.choices.prefix());
    if prefix.trim_end_matches('/') != own_prefix {
        return Vec::new();
    }
    if let Some(roster) = stored {
        return roster.list();
    }
    // Fall back to the files: either an earlier release created the cluster without a roster, or the store
    // does not respond.
    let endpoints = store.endpoints();
    let serves_endpoint = |host: &Host| host.is_store && endpoints.contains(&client_url(host.reached_at()));
    let found = Inventory::find(Scope::Everywhere, None).ok().flatten();
    let files = [FILE.into()].into_iter().chain(found.map(|inventory| inventory.path));
    let mut lists = files.map(|file| parse_lenient(&weft_common::text::read(file).unwrap_or_default()));
    lists.find(|listed| listed.iter().any(serves_endpoint)).unwrap_or_default()
}
