//! Loads, generates and stores this host's WireGuard key pair. An existing flannel key is migrated.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use aws_lc_rs::agreement::{self, PrivateKey};
use aws_lc_rs::encoding::{AsBigEndian, Curve25519SeedBin};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use overlay_types::WireGuardKey;
use tracing::info;

use crate::backend::DeviceError;
use crate::host::system::file;

/// The path of flannel's private key, unless `WIREGUARD_KEY_FILE` overrides it.
const FLANNEL_KEY_FILE: &str = "/run/flannel/wgkey";
const KEY_VARIABLE: &str = "WIREGUARD_KEY_FILE";

/// This host's WireGuard key pair.
pub(super) struct OwnKey {
    pub(super) private: [u8; 32],
    pub(super) public: WireGuardKey,
}

/// Returns the path of the private key: `WIREGUARD_KEY_FILE` if it is set, otherwise `default_path`.
pub(super) fn key_file(default_path: &Path) -> PathBuf {
    std::env::var_os(KEY_VARIABLE)
        .filter(|path| !path.is_empty())
        .map_or_else(|| default_path.to_owned(), PathBuf::from)
}

impl OwnKey {
    /// Loads this host's key pair. If there is no key file, migrates flanneld's key or else generates a new
    /// one.
    pub(super) fn load_or_create(default_path: &Path) -> Result<Self, DeviceError> {
        let file = key_file(default_path);
        for path in [file.as_path(), Path::new(FLANNEL_KEY_FILE)] {
            let text = match file::read(path, true) {
                // A power cut can leave a file that was not synced empty.
                Ok(text) if text.is_empty() => continue,
                Ok(text) => text,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(DeviceError::KeyFile { path: path.to_owned(), error }),
            };
            let key = text.trim_end().parse::<WireGuardKey>().map_err(io::Error::other);
            let key = key.and_then(|key| Self::from_private(key.0));
            let key = key.map_err(|_| DeviceError::KeyFile {
                path: path.to_owned(),
                error: io::Error::other(
                    "the file does not contain a valid key: delete it, and overlayd generates a new one",
                ),
            })?;
            if path != file {
                info!("reusing flannel's WireGuard key, and moving it to {}", file.display());
                key.save(&file)?;
                // Remove flannel's copy. Otherwise the old key would return when the operator deletes our
                // file to rotate it.
                if let Err(error) = file::remove(path) {
                    // Remove the new copy, so that the next start retries the migration.
                    file::remove(&file).ok();
                    return Err(DeviceError::KeyFile { path: path.to_owned(), error });
                }
            }
            return Ok(key);
        }
        Self::generate(&file)
    }

    /// Generates a new key pair and writes the private key to `file`.
    pub(super) fn generate(file: &Path) -> Result<Self, DeviceError> {
        let generated = PrivateKey::generate(&agreement::X25519);
        let seed = generated.and_then(|key| AsBigEndian::<Curve25519SeedBin<'_>>::as_be_bytes(&key));
        let seed = seed.ok().and_then(|seed| <[u8; 32]>::try_from(seed.as_ref()).ok());
        let key = seed
            .ok_or_else(|| io::Error::other("the random number generator failed"))
            .and_then(Self::from_private);
        let key = key.map_err(|error| DeviceError::KeyFile { path: file.to_owned(), error })?;
        key.save(file)?;
        Ok(key)
    }

    fn from_private(mut private: [u8; 32]) -> io::Result<Self> {
        // Clamp the key as WireGuard does (RFC 7748 section 5). Otherwise the device would report a different
        // key from the one that was set.
        private[0] &= 0xf8;
        private[31] = private[31] & 0x7f | 0x40;
        let invalid = |_| io::Error::other("invalid private key");
        let key = PrivateKey::from_private_key(&agreement::X25519, &private)
            .map_err(|_| io::Error::other("invalid private key"))?;
        let public = key.compute_public_key().map_err(invalid)?;
        let public = <[u8; 32]>::try_from(public.as_ref()).map_err(io::Error::other)?;
        Ok(Self { private, public: WireGuardKey(public) })
    }

    fn save(&self, file: &Path) -> Result<(), DeviceError> {
        let written = file::persist_secret(file, &BASE64_STANDARD.encode(self.private));
        written.map_err(|error| DeviceError::KeyFile { path: file.to_owned(), error })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn empty_key_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("overlayd.wgkey");
        file::write_secret(&path, "").unwrap();

        let generated = OwnKey::load_or_create(&path).unwrap();
        assert_eq!(OwnKey::load_or_create(&path).unwrap().public, generated.public);
    }

    #[test]
    fn key_is_generated_once_and_reused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overlayd.wgkey");
        let generated = OwnKey::generate(&file).unwrap();
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text.len(), 44);
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o400);
        assert_eq!(OwnKey::load_or_create(&file).unwrap().public, generated.public);
        assert_ne!(OwnKey::generate(&file).unwrap().public, generated.public);
        // This key was generated by `wg`.
        let known = "GHLjbiVqSIJ8Ksu1qxNRb3Ugr4lvqjvWEYBWWVUZ+2E=".parse::<WireGuardKey>().unwrap();
        assert!(OwnKey::from_private(known.0).is_ok());
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, "no key").unwrap();
        let error = OwnKey::load_or_create(&file).err().unwrap().to_string();
        assert!(error.contains("delete it, and overlayd generates a new one"), "{error}");
    }
}
