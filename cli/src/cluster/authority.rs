//! The cluster's CA. Its key stays on the operator's machine, and each host makes its own keys, which stay there. A copy of each certificate is
//! kept, so that those of a lost host can be revoked.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context as _, Result, bail};
use pki::{
    cluster::{self, ClusterSpec, EXPIRY, file_names},
    disk::{self, Access, File},
    host::Host as Name,
    issue::{self, IssueError},
    key::{Curve, KeySpec},
    renew,
    revoke::RevokeError,
    serial::Serial,
    signing_request::SigningRequest,
};
use time::OffsetDateTime;

use super::{checks, files, hosts::Host};

/// A CA that can sign.
pub(super) struct Authority {
    signer: issue::Authority,
    /// Its certificate.
    pub(super) pem: String,
    folder: PathBuf,
}

impl Authority {
    /// The CA that has signed the hosts' certificates, or a new one if they have none. Its directory is `given`, or found by the
    /// certificate. A new one is called like the first host.
    pub(super) fn find(of_hosts: Option<&str>, first: &str, given: Option<&Path>) -> Result<Self> {
        Self::find_in(&clusters()?, of_hosts, first, given)
    }

    fn find_in(clusters: &Path, of_hosts: Option<&str>, first: &str, given: Option<&Path>) -> Result<Self> {
        let folder = match (given, of_hosts) {
            (Some(given), _) => given.to_owned(),
            // One that has signed something is another cluster's, or its key was stolen.
            (None, None) => {
                numbered(clusters, first).find(|folder| !has_signed(folder)).context("a free name")?
            }
            (None, Some(of_hosts)) => with_key_of(clusters, of_hosts).with_context(|| {
                format!(
                    "the key of the cluster's CA is not on this machine. Copy the directory that has it, from the machine where the first \
                     `cli cluster up` ran, into {}, or name it with --ca",
                    clusters.display()
                )
            })?,
        };
        let [certificate, key] = files_of(&folder);
        if !certificate.exists() && !key.exists() {
            if given.is_some() {
                bail!("--ca {}: there is no ca.pem with its ca-key.pem", folder.display());
            }
            return Self::new(folder);
        }
        if of_hosts.is_some_and(|of_hosts| !has_key_of(&folder, of_hosts)) {
            bail!("{}: this CA has not signed the hosts' certificates", folder.display());
        }
        Self::read(folder)
    }

    /// A new CA in this directory.
    pub(super) fn new(folder: PathBuf) -> Result<Self> {
        disk::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))?;
        // To the second: a list of revoked certificates belongs to a name, so two CAs that count at once need different ones.
        let (date, (hour, minute, second)) = (now().date(), now().time().as_hms());
        let name = format!("Weft CA of {date} {hour:02}:{minute:02}:{second:02}");
        let (identity, _) = cluster::make_ca_called(&name, &spec(Vec::new()), now())?;
        disk::write_all(&identity.files(&folder), false)?;
        Self::read(folder)
    }

    fn read(folder: PathBuf) -> Result<Self> {
        let [certificate, key] = files_of(&folder);
        let (pem, secret) = (disk::read(&certificate)?, disk::read(&key)?);
        let [name, key_name] = [&certificate, &key].map(|path| path.display().to_string());
        let signer = issue::Authority::new(&name, &pem, &key_name, &secret, now())?;
        Ok(Self { signer, pem: String::from_utf8(pem).context(name)?, folder })
    }

    /// The same CA, while hosts also trust the one whose place it takes. It keeps that, to know hosts again that are lost now.
    pub(super) fn beside(self, other: &str) -> Result<Self> {
        let former =
            File { path: self.folder.join(FORMER), contents: with_former(other), access: Access::Public };
        disk::write_all(&[former], true)?;
        let pem = if other.contains(&self.pem) { other.to_owned() } else { self.pem + other };
        Ok(Self { pem, ..self })
    }

    /// Where its key is.
    pub(super) fn key(&self) -> PathBuf {
        files_of(&self.folder)[1].clone()
    }

    /// The same CA with the same key, valid for another ten years. What it has signed stays valid.
    pub(super) fn renew(self) -> Result<Self> {
        let [certificate, key] = files_of(&self.folder);
        let [name, key_name] = [&certificate, &key].map(|path| path.display().to_string());
        let pem = renew::renew(
            &name,
            self.pem.as_bytes(),
            &key_name,
            &disk::read(&key)?,
            Serial::random()?,
            now(),
        )?;
        disk::write_all(&[File { path: certificate, contents: pem, access: Access::Public }], true)?;
        Self::read(self.folder)
    }

    /// The certificate of this name for the key of a request. What stands in it is decided here.
    pub(super) fn sign(&self, name: &str, host: &Host, request: &str) -> Result<String> {
        let addresses = [host.address].into_iter().chain(host.public).map(|ip| Name::Ip(ip.into()));
        let hosts = addresses.chain([Name::parse(&host.name)?]).collect();
        let (wanted, profile) = cluster::leaf(name, &spec(hosts));
        let key = SigningRequest::from_pem(&format!("the request of {}", host.name), request.as_bytes())?;
        let issued = self.signer.issue_for(&key, &wanted, &profile, Serial::random()?, now())?.cert_pem;
        let copies = self.issued_to(&host.name);
        disk::create_dir(&copies)?;
        // Earlier ones are valid, too, and are kept with it.
        let path = copies.join(format!("{name}.pem"));
        let earlier = fs::read_to_string(&path).unwrap_or_default();
        disk::write_all(&[File { path, contents: issued.clone() + &earlier, access: Access::Public }], true)?;
        Ok(issued)
    }

    fn issued_to(&self, host: &str) -> PathBuf {
        self.folder.join("issued").join(host)
    }

    /// The list of revoked certificates, with all of this host's.
    pub(super) fn revoke(&self, host: Option<&str>, earlier: Option<&str>) -> Result<String> {
        let mut certificates = Vec::new();
        for entry in host.into_iter().filter_map(|host| fs::read_dir(self.issued_to(host)).ok()).flatten() {
            let path = entry?.path();
            let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            let name = path.display().to_string();
            certificates.extend(text.split_inclusive(END).map(|pem| (name.clone(), pem.to_owned())));
        }
        certificates.retain(|(_, pem)| pem.contains(END));
        let certificates: Vec<(&str, &[u8])> =
            certificates.iter().map(|(name, pem)| (name.as_str(), pem.as_bytes())).collect();
        let earlier = earlier.map(|pem| (files::CRL, pem.as_bytes()));
        match self.signer.revoke(&certificates, earlier, now()) {
            // Such a list says nothing about the certificates of this one.
            Err(RevokeError::List { why, .. }) if why.ends_with("another CA") => {
                Ok(self.signer.revoke(&certificates, None, now())?)
            }
            list => Ok(list?),
        }
    }

    /// Forgets the certificates of a host that has none any more.
    pub(super) fn forget(&self, host: &str) -> Result<()> {
        let path = self.issued_to(host);
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| path.display().to_string())
        } else {
            Ok(())
        }
    }
}

/// The last line of a certificate.
const END: &str = "-----END CERTIFICATE-----\n";

/// The CAs whose place one has taken, in its directory.
const FORMER: &str = "former.pem";

/// These CAs, and those whose place they have taken.
pub(super) fn with_former(authorities: &str) -> String {
    let folder = clusters().ok().and_then(|clusters| with_key_of(&clusters, authorities));
    let former = folder.and_then(|folder| fs::read_to_string(folder.join(FORMER)).ok());
    authorities.to_owned() + &former.unwrap_or_default()
}

/// Whether hosts with this file trust more than one CA.
pub(super) fn has_several(authorities: &str) -> bool {
    authorities.matches(END.trim_end()).count() > 1
}

/// The CA of an earlier `cli cluster pack` with the same first host, so that its files and those of today fit each other.
pub(super) fn of_earlier_pack(first: &Host) -> Result<Option<PathBuf>> {
    let newest = numbered(&clusters()?, &first.name).take_while(|folder| has_signed(folder)).last();
    Ok(newest.filter(|folder| {
        let issued = fs::read_to_string(folder.join("issued").join(&first.name).join("server.pem"));
        let issued = issued.ok().and_then(|pem| checks::certificate(&pem, now()));
        issued.is_some_and(|issued| issued.names.contains(&format!("IP:{}", first.address)))
    }))
}

/// Where the CAs are that belong to clusters with this first host.
fn numbered(clusters: &Path, first: &str) -> impl Iterator<Item = PathBuf> {
    let names = std::iter::once(first.to_owned()).chain((2..).map(move |number| format!("{first}-{number}")));
    names.map(|name| clusters.join(name))
}

fn has_signed(folder: &Path) -> bool {
    folder.join("issued").exists()
}

/// The certificate of the CA in a directory, and its key.
fn files_of(folder: &Path) -> [PathBuf; 2] {
    file_names("ca").map(|file| folder.join(file))
}

/// The directory with the key of this CA.
fn with_key_of(clusters: &Path, certificate: &str) -> Option<PathBuf> {
    let mut folders = fs::read_dir(clusters).ok()?.flatten().map(|entry| entry.path());
    folders.find(|folder| has_key_of(folder, certificate))
}

/// Whether the key in this directory belongs to a CA's certificate, which may be an earlier or a later one of the same CA.
fn has_key_of(folder: &Path, certificate: &str) -> bool {
    let Ok(key) = disk::read(&files_of(folder)[1]) else { return false };
    let read = issue::Authority::new("", certificate.as_bytes(), "", &key, now());
    matches!(read, Ok(_) | Err(IssueError::NotValidNow { .. }))
}

fn spec(hosts: Vec<Name>) -> ClusterSpec {
    ClusterSpec { hosts, key: KeySpec::Ecdsa(Curve::P256), expiry: EXPIRY }
}

fn now() -> OffsetDateTime {
    SystemTime::now().into()
}

/// Where this user's CAs are, each in a directory of its own.
fn clusters() -> Result<PathBuf> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".config"));
    let dir = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute()).or_else(home);
    let dir = dir.context(
        "HOME is not set, so it is not clear where to keep the CA's key: name a directory with --ca",
    )?;
    Ok(dir.join("weft"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::cluster::{
        checks::Seen,
        host,
        wire::{Facts, Installed},
    };

    fn web1() -> Host {
        Host {
            name: "web1".to_owned(),
            address: [10, 0, 0, 1].into(),
            public: None,
            is_store: true,
            ssh: String::new(),
        }
    }

    fn overlay_of(host: &Host, authority: &Authority, dir: &Path) -> String {
        authority.sign("overlay", host, &host::key(&dir.join("key.pem")).unwrap()).unwrap()
    }

    #[test]
    fn a_new_cluster_has_a_ca_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let find = |of_hosts| Authority::find_in(dir.path(), of_hosts, "web1", None).unwrap();
        let first = find(None);
        // As after a command that was cut off.
        assert_eq!(find(None).pem, first.pem);
        overlay_of(&web1(), &first, dir.path());
        let second = find(None);
        assert_eq!(second.folder, dir.path().join("web1-2"));
        assert_ne!(second.pem, first.pem);
        assert_eq!(find(Some(&first.pem)).folder, first.folder);
    }

    #[test]
    fn a_host_from_before_another_ca_can_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, _) = cluster::make_ca_called("old", &spec(Vec::new()), now()).unwrap();
        disk::write_all(&identity.files(dir.path()), false).unwrap();
        let old = Authority::read(dir.path().to_owned()).unwrap();
        let new = Authority::new(dir.path().join("new")).unwrap();
        let (revoked, own) = (new.revoke(None, None).unwrap(), overlay_of(&web1(), &old, dir.path()));
        let files = [(files::HOSTS, "list"), (&files::certificate("overlay")[0], &own)];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
        let weft = Installed { files, ..Installed::default() };
        let lost = Seen { facts: Facts { weft, ..Facts::default() }, ..Seen::default() };

        let mut refused = lost.clone();
        assert_eq!(refused.forget_former(&new.pem, now()).unwrap_err().check, "taken");
        // With `--ignore taken`, it does not bring what it has from its cluster.
        assert!(refused.is_former && refused.facts.weft.files.is_empty());

        new.beside(&old.pem).unwrap();
        let former = fs::read_to_string(dir.path().join("new").join(FORMER)).unwrap();
        lost.clone().forget_former(&former, now()).unwrap();
        assert!(old.revoke(Some("web1"), Some(&revoked)).unwrap().contains("CRL"));
    }
}
