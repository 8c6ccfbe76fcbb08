//! Finds the copies of the CA's private key that installation guides leave beside the CA's certificate.
//!
//! A file counts by its contents, because `ca-key.pem` may belong to another CA, such as that of Kubernetes.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use cli_protocol::cluster::adoption::{CaKeyCopy, FileId};
use pki::issue::Authority;

use crate::host::registered::readers::{Readers, read_settings, real_path};

/// Returns the real paths of the files in the directory of `beside` that have the key of the CA `ca`. A file
/// that also has a certificate is left out, because its readers may need that.
pub(super) fn paths(beside: &str, ca: &str) -> BTreeSet<PathBuf> {
    let has_only_the_key = |path: &PathBuf| {
        let text = read_settings(path);
        !text.contains("BEGIN CERTIFICATE")
            && text.contains("PRIVATE KEY")
            && Authority::is_key_of(ca.as_bytes(), text.as_bytes())
    };
    let entries = Path::new(beside).parent().and_then(|dir| fs::read_dir(dir).ok());
    entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| real_path(entry.path()))
        .filter(has_only_the_key)
        .collect()
}

/// Returns the copies beside any of these files, with their users.
pub(in crate::host) fn find(beside: &[String], ca: &str) -> Vec<CaKeyCopy> {
    let found: BTreeSet<PathBuf> = beside.iter().flat_map(|file| paths(file, ca)).collect();
    if found.is_empty() {
        return Vec::new();
    }

    let readers = Readers::find();
    let inspect = |path: &PathBuf| {
        Some(CaKeyCopy {
            path: path.to_str()?.to_owned(),
            id: FileId::of(&fs::metadata(path).ok()?),
            users: readers.of_file(path),
            has_cfssl_config: path.with_file_name("ca-config.json").exists(),
        })
    };
    found.iter().filter_map(inspect).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use pki::{
        cluster::{ClusterSpec, EXPIRY, make_ca},
        key::{Curve, KeySpec},
    };
    use time::OffsetDateTime;

    use super::*;

    #[test]
    fn copy_is_recognized_by_its_contents_and_names_its_user() {
        let spec = ClusterSpec { hosts: Vec::new(), key: KeySpec::Ecdsa(Curve::P256), expiry: EXPIRY };
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        let [own, other] = [(); 2].map(|()| make_ca(&spec, now).unwrap().0);

        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| real_path(dir.path()).join(name).display().to_string();
        let bundle = [own.cert_pem.as_str(), &own.key_pem].concat();
        for (name, text) in
            [("ca-key.pem", &other.key_pem), ("etcd-ca.key", &own.key_pem), ("etcd-ca.pem", &bundle)]
        {
            fs::write(path(name), text).unwrap();
        }
        std::os::unix::fs::symlink("etcd-ca.key", path("link.pem")).unwrap();

        let copies = || find(&[path("etcd-ca.pem")], &own.cert_pem);
        let [unused] = <[CaKeyCopy; 1]>::try_from(copies()).unwrap();
        assert_eq!((unused.path, unused.users), (path("etcd-ca.key"), Vec::new()));

        let mut signer = std::process::Command::new("sh");
        signer.args(["-c", "echo; read line", &format!("--cluster-signing-key-file={}", path("link.pem"))]);
        let pipe = std::process::Stdio::piped;
        let mut signer = signer.stdin(pipe()).stdout(pipe()).spawn().unwrap();
        std::io::Read::read_exact(signer.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let users = copies().remove(0).users;
        signer.wait().unwrap();
        assert_eq!(users, ["sh"]);
    }
}
