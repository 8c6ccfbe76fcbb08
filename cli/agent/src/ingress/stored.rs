//! The certificate, the key and the metadata that Caddy stores for a domain.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use overlay_api::domains::Domain;
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use serde_json::{Map, Value};
use store_client::pem;

/// The files of one domain from one issuer. They may not exist.
pub(super) struct Stored {
    directory: PathBuf,
    pub(super) certificate: PathBuf,
    key: PathBuf,
    metadata: PathBuf,
}

impl Stored {
    pub(super) fn new(issuer: &Path, domain: &Domain) -> Self {
        let directory = issuer.join(domain.as_str());
        let [certificate, key, metadata] =
            ["crt", "key", "json"].map(|extension| directory.join(format!("{domain}.{extension}")));
        Self { directory, certificate, key, metadata }
    }

    /// Returns whether an order has been completed. Caddy writes the metadata last.
    pub(super) fn is_complete(&self) -> bool {
        self.metadata.exists()
    }

    /// Returns whether Caddy cannot load these files. One such domain can keep the issuer from starting.
    ///
    /// Fails if a file exists but cannot be read, because its contents may then be intact.
    pub(super) fn is_damaged(&self) -> Result<bool> {
        let Some(metadata) = read(&self.metadata)? else {
            // The next order reuses the key, and replaces the other files.
            return Ok(read(&self.key)?.is_some_and(|key| PrivateKeyDer::from_pem_slice(&key).is_err()));
        };
        let (Some(chain), Some(key)) = (read(&self.certificate)?, read(&self.key)?) else {
            return Ok(true);
        };

        let has_valid_metadata = serde_json::from_slice::<Map<String, Value>>(&metadata).is_ok();
        Ok(!has_valid_metadata || !is_pair(&chain, &key))
    }

    pub(super) fn delete(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.directory)
    }
}

/// Returns the contents of a file, or `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => bail!("{}: {error}", path.display()),
    }
}

/// Returns whether these PEM files hold a certificate chain and its private key.
pub(super) fn is_pair(chain: &[u8], key: &[u8]) -> bool {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
    let (Ok(chain), Ok(key)) = (chain, PrivateKeyDer::from_pem_slice(key)) else { return false };
    CertifiedKey::from_der(chain, key, &pem::provider()).is_ok()
}
