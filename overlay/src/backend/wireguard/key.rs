//! This host's WireGuard key, and the file that keeps it.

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

/// Where flannel keeps the private key unless this variable names another file.
const FLANNELS_KEY: &str = "/run/flannel/wgkey";
const KEY_VARIABLE: &str = "WIREGUARD_KEY_FILE";

/// This host's keys.
pub(super) struct OwnKey {
    pub(super) private: [u8; 32],
    pub(super) public: WireGuardKey,
}

/// The file with the private key: the one that the variable names, else ours.
pub(super) fn key_file(ours: &Path) -> PathBuf {
    std::env::var_os(KEY_VARIABLE)
        .filter(|path| !path.is_empty())
        .map_or_else(|| ours.to_owned(), PathBuf::from)
}

impl OwnKey {
    /// The keys of this host. If there are none, a flanneld's are taken over, or else new ones made.
    pub(super) fn kept_in(ours: &Path) -> Result<Self, DeviceError> {
        let file = key_file(ours);
        for path in [file.as_path(), Path::new(FLANNELS_KEY)] {
            let text = match file::read(path, true) {
                Ok(text) => text,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(DeviceError::KeyFile { path: path.to_owned(), error }),
            };
            let key = text.trim_end().parse::<WireGuardKey>().map_err(io::Error::other);
            let key = key.and_then(|key| Self::of(key.0));
            let key = key.map_err(|_| DeviceError::KeyFile {
                path: path.to_owned(),
                error: io::Error::other("holds no WireGuard key: delete it, and a new one is made"),
            })?;
            if path != file {
                info!("this host keeps the WireGuard key that flannel has made, in {}", file.display());
                key.keep(&file)?;
                // Or the key would come back when the operator deletes ours to get a new one.
                if let Err(error) = file::remove(path) {
                    // So that the next start tries this again.
                    file::remove(&file).ok();
                    return Err(DeviceError::KeyFile { path: path.to_owned(), error });
                }
            }
            return Ok(key);
        }
        Self::replace(&file)
    }

    /// Makes new keys.
    pub(super) fn replace(file: &Path) -> Result<Self, DeviceError> {
        let made = PrivateKey::generate(&agreement::X25519);
        let seed = made.and_then(|key| AsBigEndian::<Curve25519SeedBin<'_>>::as_be_bytes(&key));
        let seed = seed.ok().and_then(|seed| <[u8; 32]>::try_from(seed.as_ref()).ok());
        let key = seed.ok_or_else(|| io::Error::other("no random numbers")).and_then(Self::of);
        let key = key.map_err(|error| DeviceError::KeyFile { path: file.to_owned(), error })?;
        key.keep(file)?;
        Ok(key)
    }

    fn of(mut private: [u8; 32]) -> io::Result<Self> {
        // As WireGuard does with every key (RFC 7748 section 5); it would say another one than it was told.
        private[0] &= 0xf8;
        private[31] = private[31] & 0x7f | 0x40;
        let refused = |_| io::Error::other("this is no key");
        let key = PrivateKey::from_private_key(&agreement::X25519, &private)
            .map_err(|_| io::Error::other("this is no key"))?;
        let public = key.compute_public_key().map_err(refused)?;
        let public = <[u8; 32]>::try_from(public.as_ref()).map_err(io::Error::other)?;
        Ok(Self { private, public: WireGuardKey(public) })
    }

    fn keep(&self, file: &Path) -> Result<(), DeviceError> {
        let written = file::write_secret(file, &BASE64_STANDARD.encode(self.private));
        written.map_err(|error| DeviceError::KeyFile { path: file.to_owned(), error })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn keys_are_made_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overlayd.wgkey");
        let made = OwnKey::replace(&file).unwrap();
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text.len(), 44);
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o400);
        assert_eq!(OwnKey::kept_in(&file).unwrap().public, made.public);
        assert_ne!(OwnKey::replace(&file).unwrap().public, made.public);
        // A pair that `wg` has made.
        let known = "GHLjbiVqSIJ8Ksu1qxNRb3Ugr4lvqjvWEYBWWVUZ+2E=".parse::<WireGuardKey>().unwrap();
        assert!(OwnKey::of(known.0).is_ok());
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, "no key").unwrap();
        let error = OwnKey::kept_in(&file).err().unwrap().to_string();
        assert!(error.contains("delete it, and a new one is made"), "{error}");
    }
}
