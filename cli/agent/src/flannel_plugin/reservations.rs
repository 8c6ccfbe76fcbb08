//! Reads and cleans up the address reservations of the `host-local` IPAM plugin, for the garbage collection
//! of the `flannel` CNI plugin. Each reservation is a file that is named after the address and contains the
//! container ID and the interface name.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use serde_json::Value;

use super::failure::Failure;
use super::state::{Holder, file_names, is_name, remove};

const DIR: &str = "/var/lib/cni/networks";

/// The reservation directory of one network, or `None` if the network does not use `host-local`.
pub(super) struct Reservations(Option<PathBuf>);

impl Reservations {
    /// Locates the reservations of `network` from its IPAM configuration.
    pub(super) fn new(network: &str, ipam: &Value) -> Self {
        let base = ipam["dataDir"].as_str().filter(|dir| !dir.is_empty()).unwrap_or(DIR);
        Self(
            ipam["type"]
                .as_str()
                .is_none_or(|kind| kind == "host-local")
                .then(|| Path::new(base).join(network)),
        )
    }

    pub(super) fn holders(&self) -> Result<Vec<Holder>, Failure> {
        Ok(self.read()?.into_iter().filter_map(|(_, holder)| holder).collect())
    }

    /// Removes reservations that name no container. `host-local` does not sync its files, so a power failure
    /// can leave them empty, and they would never be released.
    pub(super) fn remove_damaged(&self) -> Result<(), Failure> {
        let Some(lock) = self.0.as_ref().and_then(|dir| File::open(dir.join("lock")).ok()) else {
            return Ok(());
        };
        // Take `host-local`'s lock, because a file that it is still creating is also empty.
        let Ok(_lock) = Flock::lock(lock, FlockArg::LockExclusive) else { return Ok(()) };
        self.read()?.iter().filter(|(_, holder)| holder.is_none()).try_for_each(|(path, _)| remove(path))
    }

    fn read(&self) -> Result<Vec<(PathBuf, Option<Holder>)>, Failure> {
        let Some(dir) = &self.0 else { return Ok(Vec::new()) };
        let addresses = file_names(dir)?.into_iter().filter(|name| name.parse::<IpAddr>().is_ok());
        let read = |address: String| {
            let path = dir.join(address);
            let text = String::from_utf8_lossy(&fs::read(&path).ok()?).into_owned();
            let mut fields = text.split_whitespace().map(str::to_owned);
            Some((
                path,
                fields.next().filter(|field| is_name(field)).map(|container| (container, fields.next())),
            ))
        };
        Ok(addresses.filter_map(read).collect())
    }
}
