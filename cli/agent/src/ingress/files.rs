//! Caddy's directory on an entry host.
//!
//! | Path | Contents |
//! |---|---|
//! | `config/settings.json` | The settings. Only an entry host has this file |
//! | `config/HASH/` | An authority's keys, and the configurations of the proxy and the relay for it |
//! | `config/thumbprint` | The thumbprint of the ACME account's key |
//! | `config/issuer.json` | The issuer's configuration |
//! | `config/routes/`, `config/routes.json` | The routes for the proxy, and for the health report |
//! | `config/prefixes/` | The routes of the domains that have path prefixes |
//! | `config/own/` | The operator's certificate and its key, for each domain that has one |
//! | `data/HASH/` | Caddy's storage for one CA, and the issuer's `errors.log` |
//! | `data/proxy.sock` | The socket through which the relay reaches the proxy |

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::{
    hash,
    ingress::{
        Authority, CONFIG, DATA, DIRECTORY, ISSUER_FILE, Options, OwnCertificate, Settings, relay_file,
    },
};
use overlay_api::domains::{Domain, Routes, domains_of};
use serde::de::DeserializeOwned;
use serde_json::json;
use weft_common::file::{Writers, replace};

use super::{
    caddy::{self, prefixes},
    stored::Stored,
};

const SETTINGS: &str = "settings.json";
const ROUTES: &str = "routes.json";
/// This file exists while the issuer may run with an outdated configuration.
const RESTART_MARKER: &str = "restart-issuer";

pub(crate) struct Files {
    config: PathBuf,
    data: PathBuf,
}

impl Files {
    pub(crate) fn of_host() -> Self {
        Self::at(Path::new(DIRECTORY))
    }

    pub(super) fn at(directory: &Path) -> Self {
        Self { config: directory.join(CONFIG), data: directory.join(DATA) }
    }

    /// Returns whether this is an entry host, even if its settings are unreadable.
    pub(crate) fn exist(&self) -> bool {
        self.config.exists()
    }

    pub(crate) fn settings(&self) -> Result<Option<Settings>> {
        self.read(SETTINGS)
    }

    pub(super) fn routes(&self) -> Result<Option<Routes>> {
        self.read(ROUTES)
    }

    pub(super) fn storage(&self, authority: &Authority) -> PathBuf {
        self.data.join(caddy::storage_directory(authority))
    }

    /// Returns the directories in which Caddy keeps a subdirectory for each domain.
    pub(super) fn issuer_directories(&self, authority: &Authority) -> io::Result<Vec<PathBuf>> {
        list(&self.storage(authority).join("certificates"))
    }

    /// Returns the time at which the issuer's list of domains has last changed.
    pub(super) fn issuer_configured_at(&self) -> Option<SystemTime> {
        modified(&self.config.join(ISSUER_FILE))
    }

    /// Returns a time that changes with the settings, with the routes, and at [`Self::touch`].
    pub(crate) fn stamp(&self) -> Option<SystemTime> {
        modified(&self.config)
    }

    pub(crate) fn touch(&self, now: SystemTime) -> io::Result<()> {
        File::open(&self.config)?.set_modified(now)
    }

    /// Saves the settings, and returns the path of the proxy's configuration in its container.
    pub(crate) fn configure(&self, settings: &Settings) -> Result<String> {
        let authority = &settings.authority;
        let (key, root, thumbprint) = match authority {
            Authority::Acme { server, key, thumbprint } => {
                (key, server.roots.as_deref(), thumbprint.as_str())
            }
            Authority::Internal { root, key } => (key, Some(root.as_str()), ""),
        };
        let keys = caddy::key_directory(authority);
        for directory in [self.config.join(&keys), self.config.join("routes"), self.storage(authority)] {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }

        // The path is part of the proxy's command, so a deployment replaces the proxy if its configuration
        // changes.
        let (proxy, relay) = (caddy::proxy(settings), caddy::relay(settings));
        let proxy_file = format!("{keys}/proxy-{}.json", hash::of_json(&json!([proxy, relay])));
        self.write(&proxy_file, &proxy.to_string())?;
        self.write(&relay_file(&proxy_file), &relay.to_string())?;
        self.write(&format!("{keys}/key.pem"), &key.0)?;
        self.write(&format!("{keys}/root.pem"), root.unwrap_or_default())?;

        self.write(SETTINGS, &serde_json::to_string(settings)?)?;
        self.write("thumbprint", thumbprint)?;

        if settings.previous.is_none() {
            let is_former = |path: &PathBuf| path.join("key.pem").exists() && !path.ends_with(&keys);
            list(&self.config)?.into_iter().filter(is_former).try_for_each(fs::remove_dir_all)?;
        }
        Ok(format!("/{CONFIG}/{proxy_file}"))
    }

    /// Replaces the routes. The proxy sees either the old or the new route of each domain.
    pub(crate) fn set_routes(&self, settings: &Settings, routes: &Routes) -> Result<()> {
        let domains = domains_of(routes);
        self.set_own_certificates(&settings.options, &domains)?;

        let [all, all_prefixes] = ["routes", "prefixes"].map(|name| self.config.join(name));
        let with_prefixes: BTreeSet<&Domain> =
            routes.keys().filter(|location| location.has_prefix()).map(|location| &location.domain).collect();

        // Longer prefixes are added first and removed last, so that their requests reach no other service.
        let mut wanted = Vec::new();
        for (location, targets) in routes.iter().rev() {
            let Some(name) = caddy::route_file(targets) else { continue };
            let domain = caddy::route_directory(&location.domain);
            if with_prefixes.contains(&location.domain) {
                wanted.push((all_prefixes.join(domain).join(prefixes::directory(location.segments())), name));
            } else {
                wanted.push((all.join(domain), name));
            }
        }
        for domain in with_prefixes {
            wanted.push((all.join(caddy::route_directory(domain)), prefixes::MARKER.to_owned()));
        }

        for (directory, name) in &wanted {
            set_only_file(directory, name).with_context(|| directory.display().to_string())?;
        }
        let used: BTreeSet<&Path> = wanted.iter().flat_map(|(directory, _)| directory.ancestors()).collect();
        remove_unused(&all, &used)?;
        for domain in list(&all_prefixes)? {
            remove_unused(&domain, &used)?;
        }
        remove_unused(&all_prefixes, &used)?;

        let issuer = caddy::issuer(&settings.authority, &settings.options.ordered(domains)).to_string();
        if !self.has(ISSUER_FILE, &issuer) {
            self.write(RESTART_MARKER, "")?;
            self.write(ISSUER_FILE, &issuer)?;
        }
        self.write(ROUTES, &serde_json::to_string(routes)?)
    }

    fn set_own_certificates(&self, options: &Options, domains: &BTreeSet<Domain>) -> Result<()> {
        let mut used = Vec::new();
        for domain in domains {
            let Some(certificate) = options.certificate_for(domain) else { continue };
            let (name, text) = own_file(domain, certificate);
            let directory = self.config.join("own").join(caddy::route_directory(domain));

            fs::create_dir_all(&directory)?;
            self.write(&name, &text)?;
            used.push(directory);
        }
        Ok(remove_unused(&self.config.join("own"), &used.iter().map(PathBuf::as_path).collect())?)
    }

    /// Returns whether the proxy serves this domain, but its file does not hold the operator's certificate.
    pub(super) fn lacks_own_certificate(&self, domain: &Domain, certificate: &OwnCertificate) -> bool {
        let (name, text) = own_file(domain, certificate);
        let is_served = self.config.join("routes").join(caddy::route_directory(domain)).exists();
        is_served && !self.has(&name, &text)
    }

    /// Deletes the certificates that Caddy cannot load. The issuer orders new ones when it has restarted.
    pub(crate) fn delete_damaged(&self, authority: &Authority, routes: &Routes) -> Result<()> {
        for issuer in self.issuer_directories(authority)? {
            for domain in &domains_of(routes) {
                let stored = Stored::new(&issuer, domain);
                // `check` reports a file that cannot be read. It must not hold up the other domains.
                if !stored.is_damaged().unwrap_or(false) {
                    continue;
                }

                self.write(RESTART_MARKER, "")?;
                stored
                    .delete()
                    .with_context(|| format!("cannot delete the damaged certificate of {domain}"))?;
            }
        }
        Ok(())
    }

    pub(crate) fn is_issuer_outdated(&self) -> bool {
        self.config.join(RESTART_MARKER).exists()
    }

    pub(crate) fn mark_issuer_current(&self) -> io::Result<()> {
        fs::remove_file(self.config.join(RESTART_MARKER))
    }

    /// Deletes the settings and the shared keys. The certificates stay, because CAs limit how often they
    /// issue them.
    pub(crate) fn retire(&self) -> io::Result<()> {
        // Caddy keeps a copy of the account's key.
        let accounts = list(&self.data)?.into_iter().map(|storage| storage.join("acme"));
        accounts.chain([self.config.clone()]).filter(|path| path.exists()).try_for_each(fs::remove_dir_all)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = self.config.join(name);
        if !path.exists() {
            return Ok(None);
        }

        // serde's message is omitted, because it may quote a key.
        let value = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        value
            .with_context(|| format!("{} is unreadable: delete it, and run `cli ingress up`", path.display()))
    }

    fn has(&self, name: &str, text: &str) -> bool {
        fs::read_to_string(self.config.join(name)).is_ok_and(|old| old == text)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        if self.has(name, text) {
            return Ok(());
        }

        let path = self.config.join(name);
        replace(&path, text.as_bytes(), Writers::One, 0o600, File::sync_all)
            .and_then(|_| File::open(path.parent().unwrap_or(&path))?.sync_all())
            .with_context(|| path.display().to_string())
    }
}

/// Returns the name and the contents of the file from which the proxy reads the operator's certificate.
fn own_file(domain: &Domain, certificate: &OwnCertificate) -> (String, String) {
    let name = format!("own/{}/pair.pem", caddy::route_directory(domain));
    (name, format!("{}{}", certificate.chain, certificate.key.0))
}

/// Deletes the subdirectories that are not in `used`, in the order of their names.
fn remove_unused(directory: &Path, used: &BTreeSet<&Path>) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }

    let entries: BTreeSet<PathBuf> = list(directory)?.into_iter().collect();
    entries.iter().filter(|path| !used.contains(path.as_path())).try_for_each(fs::remove_dir_all)?;
    File::open(directory)?.sync_all()
}

fn set_only_file(directory: &Path, name: &str) -> io::Result<()> {
    let wanted = directory.join(name);
    fs::create_dir_all(directory)?;
    match list(directory)?.first() {
        Some(old) if *old == wanted => return Ok(()),
        Some(old) => fs::rename(old, wanted)?,
        None => fs::write(wanted, "")?,
    }
    File::open(directory)?.sync_all()
}

/// Lists a directory. A missing one is empty.
pub(super) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

pub(super) fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).ok()?.modified().ok()
}
