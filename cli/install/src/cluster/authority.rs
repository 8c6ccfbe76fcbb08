//! Creates, finds and renews the cluster's CA on the operator's machine, and signs host certificates with it.
//!
//! That machine needs only the CA's private key, which never leaves it. The hosts store the CA's certificate,
//! and generate their own keys.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context as _, Result, ensure};
use cli_common::hosts::{self, Host};
use cli_protocol::cluster::{adoption::FileId, files};
use pki::{
    cluster::{self, ClusterSpec, EXPIRY, file_names},
    disk::{self, Access, File},
    host::Host as Name,
    identity::{HostId, HostIdentity},
    issue,
    key::{Curve, KeySpec},
    profile::Profile,
    renew,
    request::CertRequest,
    serial::Serial,
    signing_request::SigningRequest,
};
use time::OffsetDateTime;

use super::planning::credentials;

/// The last line of a certificate.
const PEM_END: &str = "-----END CERTIFICATE-----\n";
/// The name of the file, in a CA's directory, that records the address of the cluster's first host.
const FIRST_HOST: &str = "first-host";

/// The directory that holds this user's CAs, one per subdirectory. `None` if the user has no home directory.
pub(crate) struct CaDirs(pub(crate) Option<PathBuf>);

impl CaDirs {
    pub(crate) fn for_current_user() -> Self {
        Self(hosts::config_dir())
    }

    fn root(&self) -> Result<&Path> {
        self.0.as_deref().context(
            "HOME is not set, so the directory for the CA's key is unknown: pass a directory with --ca",
        )
    }

    /// Returns the directory with the private key of the first CA in the PEM bundle `trusted`. `ca_dir` is
    /// the value of `--ca`.
    pub(crate) fn find_key_dir(&self, trusted: &str, ca_dir: Option<&Path>) -> Result<PathBuf> {
        if let Some(ca_dir) = ca_dir {
            let key = &ca_paths(ca_dir)[1];
            ensure!(key.exists(), "--ca {}: there is no ca-key.pem", ca_dir.display());
            ensure!(
                has_key_for(ca_dir, trusted),
                "{}: this CA has not signed the hosts' certificates",
                ca_dir.display()
            );
            return Ok(ca_dir.to_owned());
        }
        let root = self.root()?;
        hosts::ca_dirs(root).find(|dir| has_key_for(dir, trusted)).with_context(|| {
            format!(
                "the key of the cluster's CA is not on this machine. Copy ca-key.pem from the machine that \
                 created the cluster into a subdirectory of {}, or pass its directory with --ca",
                root.display()
            )
        })
    }

    /// Finds the key of the first CA in the PEM bundle `trusted`, and opens that CA.
    pub(crate) fn find(&self, trusted: &str, ca_dir: Option<&Path>) -> Result<Authority> {
        Authority::open(self.find_key_dir(trusted, ca_dir)?, trusted)
    }

    /// Opens the CA in `ca_dir`, or creates a new CA if `ca_dir` is `None`.
    pub(crate) fn for_new_cluster(&self, first_host: &Host, ca_dir: Option<&Path>) -> Result<Authority> {
        let Some(ca_dir) = ca_dir else { return self.create(first_host) };
        let has_ca_files = ca_paths(ca_dir).iter().any(|file| file.exists());
        ensure!(has_ca_files, "--ca {}: there is no ca.pem with its ca-key.pem", ca_dir.display());
        Authority::read(ca_dir.to_owned())
    }

    /// Creates a CA in a new directory, named after the cluster's first host. An existing CA is never reused:
    /// it may be another cluster's, or its key may be stolen.
    pub(crate) fn create(&self, first_host: &Host) -> Result<Authority> {
        let dir = self.create_dir(first_host)?;
        // The name includes the time to the second, because CAs in the same trust bundle need different
        // names.
        let date = now().date();
        let (hour, minute, second) = now().time().as_hms();
        let name = format!("Weft CA of {date} {hour:02}:{minute:02}:{second:02}");
        let (identity, _) = cluster::make_ca_called(&name, &spec(Vec::new()), now())?;
        let first_host_file = File {
            path: dir.join(FIRST_HOST),
            contents: format!("{}\n", first_host.address),
            access: Access::Public,
        };
        disk::write_all(
            &identity.files(&dir).into_iter().chain([first_host_file]).collect::<Vec<_>>(),
            false,
        )?;
        Authority::read(dir)
    }

    fn create_dir(&self, first_host: &Host) -> Result<PathBuf> {
        let dir = self
            .candidate_dirs(&first_host.name)?
            .find(|dir| !dir.exists())
            .context("cannot find an unused name for the CA's directory")?;
        disk::create_dir(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
        Ok(dir)
    }

    /// Returns the directory of this user's CAs, if it lacks the key of this one.
    pub(crate) fn root_without(&self, authority: &Authority) -> Option<&Path> {
        self.0.as_deref().filter(|_| self.find_key_dir(&authority.pem, None).is_err())
    }

    /// Identifies the file in this user's CA directories that has the key of the first CA in `trusted`.
    pub(crate) fn kept_key(&self, trusted: &str) -> Option<FileId> {
        let [_, key] = ca_paths(&self.find_key_dir(trusted, None).ok()?);
        Some(FileId::of(&fs::metadata(key).ok()?))
    }

    /// Copies an existing CA into a new directory, unless commands already find its key without `--ca`.
    pub(crate) fn keep(&self, authority: Authority, first_host: &Host) -> Result<Authority> {
        if self.root_without(&authority).is_none() {
            return Ok(authority);
        }

        let secret = String::from_utf8(disk::read(&authority.key_path())?).context("ca-key.pem")?;
        let dir = self.create_dir(first_host)?;
        let [certificate, key] = ca_paths(&dir);
        let files = [
            File { path: certificate, contents: authority.pem, access: Access::Public },
            File { path: key, contents: secret, access: Access::Secret },
        ];
        disk::write_all(&files, false)?;
        Authority::read(dir)
    }

    /// Returns the directory of the newest CA of a cluster with this first host. `pack` reuses it, so that
    /// its files match those of an earlier run.
    pub(crate) fn find_by_first_host(&self, first_host: &Host) -> Result<Option<PathBuf>> {
        let newest = self.candidate_dirs(&first_host.name)?.take_while(|dir| dir.exists()).last();
        Ok(newest.filter(|dir| {
            let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
            // Earlier releases wrote no `first-host` file, but kept copies of the issued certificates.
            let copies = credentials::certificates(&read(
                dir.join("issued").join(&first_host.name).join("server.pem"),
            ));
            read(dir.join(FIRST_HOST)).trim() == first_host.address.to_string()
                || copies.iter().any(|copy| copy.names.contains(&format!("IP:{}", first_host.address)))
        }))
    }

    /// Returns the candidate directories for clusters with this first host: `NAME`, `NAME-2`, `NAME-3` and so
    /// on.
    fn candidate_dirs(&self, first_host: &str) -> Result<impl Iterator<Item = PathBuf>> {
        ensure!(hosts::is_name(first_host), "{first_host:?} is not a valid host name");
        let root = self.root()?;
        let names = std::iter::once(first_host.to_owned())
            .chain((2..).map(move |number| format!("{first_host}-{number}")));
        Ok(names.map(move |name| root.join(name)))
    }
}

/// A CA whose private key is loaded, so that it can sign certificates.
pub(crate) struct Authority {
    signer: issue::Authority,
    /// The PEM bundle that hosts trust: this CA's certificate, followed by the old CA's during a CA rotation.
    pub(crate) pem: String,
    dir: PathBuf,
}

impl Authority {
    /// Opens the first CA in `trusted`, whose key is in `dir`.
    pub(crate) fn open(dir: PathBuf, trusted: &str) -> Result<Self> {
        let key = &ca_paths(&dir)[1];
        let secret = disk::read(key)?;
        let key_name = key.display().to_string();
        let signer = issue::Authority::new(files::CA, trusted.as_bytes(), &key_name, &secret, now())?;
        Ok(Self { signer, pem: trusted.to_owned(), dir })
    }

    fn read(dir: PathBuf) -> Result<Self> {
        let [certificate, key] = ca_paths(&dir);
        let pem = disk::read(&certificate)?;
        let secret = disk::read(&key)?;
        let [name, key_name] = [&certificate, &key].map(|path| path.display().to_string());
        let signer = issue::Authority::new(&name, &pem, &key_name, &secret, now())?;
        Ok(Self { signer, pem: String::from_utf8(pem).context(name)?, dir })
    }

    /// Renews the CA's certificate for at least ten years with the same key, even if it has expired.
    /// Certificates that it signed stay valid.
    pub(crate) fn renew(dir: PathBuf, trusted: &str) -> Result<Self> {
        let [certificate, key] = ca_paths(&dir);
        let secret = disk::read(&key)?;
        let key_name = key.display().to_string();
        let pem = renew::renew(
            files::CA,
            trusted.as_bytes(),
            &key_name,
            &secret,
            Serial::random()?,
            EXPIRY,
            now(),
        )?;
        disk::write_all(&[File { path: certificate, contents: pem, access: Access::Public }], true)?;
        Self::read(dir)
    }

    pub(crate) fn own_certificate(&self) -> &str {
        self.pem.split_inclusive(PEM_END).next().unwrap_or_default()
    }

    /// Appends the CAs that are being replaced to the trust bundle. This CA stays first, because the key is
    /// looked up by the first certificate.
    pub(crate) fn also_trusting(self, others: &str) -> Self {
        let pem = if others.contains(&self.pem) { others.to_owned() } else { self.pem + others };
        Self { pem, ..self }
    }

    /// Returns the path of the CA's private key.
    pub(crate) fn key_path(&self) -> PathBuf {
        ca_paths(&self.dir)[1].clone()
    }

    /// Returns whether this CA was used by an earlier release that issued certificates without a host id.
    pub(crate) fn was_used_by_earlier_release(&self) -> bool {
        self.dir.join("issued").exists()
    }

    /// Issues the certificate `name` for the key in a signing request. Only the key is taken from the
    /// request. A server certificate also gets `server_names`, such as `DNS:etcd.example`.
    pub(crate) fn sign_with_names(
        &self,
        name: &str,
        host: &Host,
        identity: &HostIdentity,
        server_names: &[String],
        request: &str,
    ) -> Result<String> {
        let values = server_names.iter().filter_map(|name| name.split_once(':'));
        let server_names = values.map(|(_, value)| Name::parse(value)).collect::<Result<Vec<_>, _>>()?;
        self.sign_with(host, request, |own| {
            leaf_of_host(name, &spec([&own.hosts[..], &server_names].concat()), identity)
        })
    }

    /// Issues the certificate of the registered client `name`. It has the id of its host, so that the removal
    /// of that host revokes it.
    pub(crate) fn sign_client(
        &self,
        name: &str,
        common_name: &str,
        host: &Host,
        id: HostId,
        request: &str,
    ) -> Result<String> {
        let identity = HostIdentity::unrestricted(id);
        self.sign_with(host, request, |spec| {
            let (mut template, profile) = leaf_of_host("admin", spec, &identity);
            template.subject.common_name = Some(common_name.to_owned());
            template.subject.organizational_unit = Some(name.to_owned());
            (template, profile)
        })
    }

    /// Issues a certificate without a host id, as earlier releases did.
    #[cfg(test)]
    pub(crate) fn sign_without_id(&self, name: &str, host: &Host, request: &str) -> Result<String> {
        self.sign_with(host, request, |spec| cluster::leaf(name, spec))
    }

    fn sign_with(
        &self,
        host: &Host,
        request: &str,
        leaf: impl Fn(&ClusterSpec) -> (CertRequest, Profile),
    ) -> Result<String> {
        let addresses = [host.address].into_iter().chain(host.public).map(|ip| Name::Ip(ip.into()));
        let (template, profile) = leaf(&spec(addresses.chain([Name::parse(&host.name)?]).collect()));
        let key = SigningRequest::from_pem(&format!("the request of {}", host.name), request.as_bytes())?;
        Ok(self.signer.issue_for(&key, &template, &profile, Serial::random()?, now())?.cert_pem)
    }
}

/// Returns the request and the profile for a certificate that stays on a host.
fn leaf_of_host(name: &str, spec: &ClusterSpec, identity: &HostIdentity) -> (CertRequest, Profile) {
    let (mut request, profile) = cluster::leaf_of_host(name, spec, identity);
    // Kubernetes may trust the same CA, and would make the holder of `admin.pem` an administrator.
    request.subject.organization = None;
    (request, profile)
}

/// Returns the paths of the CA's certificate and key in `dir`.
fn ca_paths(dir: &Path) -> [PathBuf; 2] {
    file_names("ca").map(|file| dir.join(file))
}

/// Whether the key in this directory matches a CA certificate, even one that is expired or not yet valid.
fn has_key_for(dir: &Path, certificate: &str) -> bool {
    disk::read(&ca_paths(dir)[1]).is_ok_and(|key| issue::Authority::is_key_of(certificate.as_bytes(), &key))
}

fn spec(hosts: Vec<Name>) -> ClusterSpec {
    ClusterSpec { hosts, key: KeySpec::Ecdsa(Curve::P256), expiry: EXPIRY }
}

fn now() -> OffsetDateTime {
    SystemTime::now().into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn no_certificate_of_a_host_has_a_kubernetes_group() {
        let identity = HostIdentity::unrestricted("ab".repeat(16).parse().unwrap());
        for name in cluster::LEAVES {
            assert_eq!(
                leaf_of_host(name, &spec(Vec::new()), &identity).0.subject.organization,
                None,
                "{name}"
            );
        }
    }

    #[test]
    fn ca_is_found_by_its_key_and_never_reused_for_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let ca_dirs = CaDirs(Some(dir.path().to_owned()));
        let [web1, other] =
            ["web1 10.0.0.1", "web1 10.0.0.2"].map(|line| hosts::parse_lenient(line).remove(0));
        let first = ca_dirs.create(&web1).unwrap();
        assert_eq!(ca_dirs.find_by_first_host(&web1).unwrap(), Some(first.dir.clone()));
        assert_eq!(ca_dirs.find_by_first_host(&other).unwrap(), None);
        for file in ["ca.pem", FIRST_HOST] {
            fs::remove_file(first.dir.join(file)).unwrap();
        }
        let second = ca_dirs.create(&web1).unwrap();
        assert_eq!(second.dir, dir.path().join("web1-2"));
        assert_eq!(ca_dirs.find(&first.pem, None).unwrap().dir, first.dir);
        let why = ca_dirs.find(&first.pem, Some(&second.dir)).err().unwrap().to_string();
        assert!(why.ends_with("this CA has not signed the hosts' certificates"), "{why}");
    }
}
