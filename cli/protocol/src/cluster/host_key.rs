//! Creates a host's private key and its certificate signing request.

use std::{io, path::Path};

use anyhow::Result;
use cli_common::replace::write_durably;
use pki::{
    issue,
    key::{KeySpec, PrivateKey},
    request::{CertRequest, Subject},
};

/// Returns a PEM signing request for the private key at `path`. Generates the key if the file does not exist.
pub fn signing_request(path: &Path) -> Result<String> {
    let name = path.display().to_string();
    let spec = KeySpec::new("ecdsa", 256)?;
    let key = match std::fs::read(path) {
        Ok(pem) => PrivateKey::from_pem(&name, &pem)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = PrivateKey::generate(spec)?;
            // Written atomically: a partial key would make every later run fail.
            write_durably(path, 0o600, key.to_pem().as_bytes())?;
            key
        }
        Err(error) => return Err(error.into()),
    };
    // The subject is a placeholder: the signer decides the certificate's contents.
    let request =
        CertRequest { subject: Subject::common_name("weft"), hosts: Vec::new(), key: spec, ca: None };
    Ok(issue::csr(&request, &key)?)
}
