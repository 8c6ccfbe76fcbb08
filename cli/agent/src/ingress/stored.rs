//! The certificate, the key and the metadata that Caddy stores for a domain.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use overlay_api::services::domains::Domain;
use rustls::sign::CertifiedKey;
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
    pub(super) fn is_damaged(&self) -> bool {
        if !self.is_complete() {
            // The next order reuses the key, and replaces the other files.
            return self.key.exists() && pem::private_key(&self.key).is_err();
        }

        let metadata = fs::read(&self.metadata).unwrap_or_default();
        if serde_json::from_slice::<Map<String, Value>>(&metadata).is_err() {
            return true;
        }

        let (Ok(chain), Ok(key)) = (pem::certificates(&self.certificate), pem::private_key(&self.key)) else {
            return true;
        };
        CertifiedKey::from_der(chain, key, &pem::provider()).is_err()
    }

    pub(super) fn delete(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.directory)
    }
}
