//! Handles the requests of `cli cluster adopt`, which moves a manually installed host to the packaged units.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`process`] | Inspects a running program |
//! | [`daemons`] | Finds the running daemons, and reads their settings from their processes |
//! | [`ca_keys`] | Finds the copies of the CA's private key |
//! | [`existing_store`] | Accesses the store with a certificate from before the adoption |
//! | [`undo`] | Records a service's old unit and files, and returns to them |
//! | [`switch`] | Moves one daemon to its packaged unit, or back if that fails |
//! | [`cutover`] | Plays this host's part when all members change between etcd and the store |

pub(super) mod ca_keys;
pub(super) mod cutover;
pub(super) mod daemons;
pub(super) mod existing_store;
pub(super) mod process;
pub(super) mod switch;
pub(super) mod undo;

use std::{fs, io, path::Path};

use anyhow::{Context as _, Result};
use cli_common::replace::write_durably;
use serde::{Serialize, de::DeserializeOwned};

fn write(path: &str, mode: u32, text: &str) -> Result<()> {
    write_durably(Path::new(path), mode, text.as_bytes()).with_context(|| path.to_owned())
}

fn write_json(path: &str, value: &impl Serialize) -> Result<()> {
    write(path, 0o600, &serde_json::to_string(value)?)
}

/// Reads a file of [`write_json`], if it exists.
fn read_json<T: DeserializeOwned>(path: &str) -> Result<Option<T>> {
    match fs::read(path) {
        Ok(json) => serde_json::from_slice(&json).with_context(|| path.to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| path.to_owned()),
    }
}

/// Makes all changes below /etc durable, including those of `systemctl`.
fn sync_settings() -> Result<()> {
    Ok(nix::unistd::syncfs(fs::File::open("/etc")?)?)
}
