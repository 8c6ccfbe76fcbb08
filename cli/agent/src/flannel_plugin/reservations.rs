//! The files in which the plugin `host-local` reserves addresses: one for each, with the name of the container and of its interface.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use serde_json::Value;

use super::failure::Failure;
use super::state::{Holder, is_name, names, remove};

const DIR: &str = "/var/lib/cni/networks";

/// Those of one network, if it uses `host-local`.
pub(super) struct Reservations(Option<PathBuf>);

impl Reservations {
    /// `ipam` is the network's IPAM configuration.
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

    /// Removes those that name no container. `host-local` does not sync its files, so a power cut can leave them empty, and then nothing
    /// releases them.
    pub(super) fn remove_damaged(&self) -> Result<(), Failure> {
        let Some(lock) = self.0.as_ref().and_then(|dir| File::open(dir.join("lock")).ok()) else {
            return Ok(());
        };
        // While `host-local` holds it, a file may be empty because it is new.
        let Ok(_lock) = Flock::lock(lock, FlockArg::LockExclusive) else { return Ok(()) };
        self.read()?.iter().filter(|(_, holder)| holder.is_none()).try_for_each(|(path, _)| remove(path))
    }

    fn read(&self) -> Result<Vec<(PathBuf, Option<Holder>)>, Failure> {
        let Some(dir) = &self.0 else { return Ok(Vec::new()) };
        let addresses = names(dir)?.into_iter().filter(|name| name.parse::<IpAddr>().is_ok());
        let read = |address: String| {
            let path = dir.join(address);
            let text = String::from_utf8_lossy(&fs::read(&path).ok()?).into_owned();
            let mut words = text.split_whitespace().map(str::to_owned);
            Some((path, words.next().filter(|word| is_name(word)).map(|container| (container, words.next()))))
        };
        Ok(addresses.filter_map(read).collect())
    }
}
