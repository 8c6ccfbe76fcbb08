//! Gives `cli` access to the store from the administrator's machine. The endpoints come from `weft.hosts`,
//! and the cluster CA's key signs a client certificate for this one command. That certificate and its key
//! exist only in memory, so they never need to be stored or renewed.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    fs::{self, File},
    io::Write as _,
    os::fd::AsRawFd as _,
    path::Path,
    sync::OnceLock,
    thread,
    time::SystemTime,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::{join_all, select_ok};
use pki::{
    cluster::{self, ClusterSpec, EXPIRY, file_names},
    disk,
    identity::CertificateIdentity,
    inspect::{self, Certificate, Item},
    issue::{self, Authority},
    key::{Curve, KeySpec, PrivateKey},
    request::{CertRequest, Subject},
    serial::Serial,
};
use rustix::fs::{MemfdFlags, memfd_create};
use store_client::{Client, Config, TlsFiles, clients::TRANSIENT_UNIT};
use time::OffsetDateTime;

use crate::{
    connect::{DEFAULT_DIAL_TIMEOUT, DEFAULT_RESPONSE_TIMEOUT},
    hosts::{
        self, Fingerprints,
        locate::{Inventory, Scope},
    },
    output::print_stderr,
    runtime::with_runtime,
};

const KEY: KeySpec = KeySpec::Ecdsa(Curve::P256);

/// The store that the command's inventory names. It is determined once.
static INVENTORY_ACCESS: OnceLock<Option<Access>> = OnceLock::new();

/// The settings with which this machine connects to the store of an inventory.
pub struct Access {
    endpoints: Vec<String>,
    /// The CA certificate, the client certificate and its key. Empty if the command has its own or they could
    /// not be created.
    files: Vec<PemFile>,
    /// The network's prefix, if that is not the usual one.
    prefix: Option<String>,
}

impl Access {
    /// Returns the endpoints in the text of an inventory, without any credentials.
    pub fn without_files(inventory: &str) -> Result<Self> {
        let listed = hosts::parse_lenient(inventory);
        let stores = listed.iter().filter(|host| host.is_store);
        let endpoints: Vec<String> = stores.map(|host| hosts::client_url(host.reached_at())).collect();
        ensure!(!endpoints.is_empty(), "it names no host with a store: `cli cluster up` rewrites it");
        Ok(Self { endpoints, files: Vec::new(), prefix: hosts::prefix_in(inventory).map(str::to_owned) })
    }

    /// Connects to the store's port, and issues a certificate that the store accepts.
    pub async fn with_certificate(inventory: &str) -> Result<Self> {
        let Self { mut endpoints, prefix, .. } = Self::without_files(inventory)?;
        let files = log_in(&mut endpoints, &Fingerprints::read(inventory), SystemTime::now().into()).await?;
        Ok(Self { endpoints, files, prefix })
    }

    /// Returns whether every endpoint completes a TLS handshake with this machine.
    pub async fn reaches_all_members(&self) -> bool {
        let Some(ca) = self.files.first() else { return false };
        let handshakes = self.endpoints.chunks(1).map(|endpoint| first_certificate(endpoint, &ca.path));
        join_all(handshakes).await.iter().all(Option::is_some)
    }

    /// Makes these settings the defaults of this command. Call it before the command creates a client.
    pub fn adopt(self) {
        let _ = INVENTORY_ACCESS.set(Some(self));
    }
}

/// A file that the store's client can open.
struct PemFile {
    path: String,
    /// Keeps an in-memory file alive.
    memory: Option<File>,
}

impl PemFile {
    fn in_memory(pem: &str) -> Result<Self> {
        // rustix makes the system call directly. Releases target glibc 2.17, which has no wrapper for it.
        let mut file = File::from(memfd_create("weft", MemfdFlags::CLOEXEC)?);
        file.write_all(pem.as_bytes())?;
        Ok(Self { path: format!("/proc/self/fd/{}", file.as_raw_fd()), memory: Some(file) })
    }
}

/// Returns the endpoints followed, unless `has_files` is set, by the paths of the CA certificate, a client
/// certificate and its key. Returns `None` if there is no usable `weft.hosts`.
pub(super) fn settings(has_files: bool) -> Result<Option<Vec<String>>> {
    if INVENTORY_ACCESS.get().is_none() {
        let inventory = Inventory::find(Scope::WorkingDir, None)?;
        let _ = INVENTORY_ACCESS.set(inventory.and_then(|inventory| open(&inventory, has_files)));
    }

    let Some(Some(Access { endpoints, files, .. })) = INVENTORY_ACCESS.get() else { return Ok(None) };
    Ok(Some([endpoints.join(",")].into_iter().chain(files.iter().map(|file| file.path.clone())).collect()))
}

/// Returns whether this command took its endpoints from `weft.hosts`.
pub fn is_found() -> bool {
    matches!(INVENTORY_ACCESS.get(), Some(Some(_)))
}

/// Returns the network's prefix, if this command took its endpoints from `weft.hosts`.
pub(super) fn prefix() -> Option<&'static str> {
    let access = INVENTORY_ACCESS.get()?.as_ref()?;
    Some(access.prefix.as_deref().unwrap_or(hosts::NETWORK_PREFIX))
}

/// Returns whether `path` is one of the in-memory files created for this command.
pub fn is_in_memory_file(path: &Path) -> bool {
    let mut files = INVENTORY_ACCESS.get().into_iter().flatten().flat_map(|access| &access.files);
    files.any(|file| file.memory.is_some() && Path::new(&file.path) == path)
}

/// Returns the best access that is possible without SSH, and prints what is missing.
pub fn open(inventory: &Inventory, has_files: bool) -> Option<Access> {
    let report = |error: anyhow::Error| print_stderr(format_args!("{}: {error:#}", inventory.path.display()));
    let text = inventory.read().ok()?;
    let without_files = Access::without_files(&text).map_err(report).ok()?;
    if has_files {
        return Some(without_files);
    }

    // Use a new thread, because the caller may be inside a tokio runtime, and runtimes cannot be nested.
    let connect = || with_runtime(false, Access::with_certificate(&text))?;
    match thread::scope(|scope| scope.spawn(connect).join()).ok()? {
        Ok(access) => Some(access),
        Err(error) => {
            report(anyhow!("{error:#}. This command does not use SSH, but it works on any store host"));
            Some(without_files)
        }
    }
}

/// Finds the local CA that signed a member's certificate, and issues an admin certificate from it. That
/// member becomes the first endpoint.
async fn log_in(endpoints: &mut [String], known: &Fingerprints, now: OffsetDateTime) -> Result<Vec<PemFile>> {
    let spec = ClusterSpec { hosts: vec![pki::host::Host::parse("localhost")?], key: KEY, expiry: EXPIRY };
    // A client needs a CA even if it verifies nothing.
    let any_ca = PemFile::in_memory(&cluster::make_ca(&spec, now)?.0.cert_pem)?;
    let (at, der) = first_certificate(endpoints, &any_ca.path)
        .await
        .context("this machine cannot reach any member of the store on port 2379")?;
    endpoints.swap(0, at);
    let member = certificates(&der, now).pop().context("a member's certificate cannot be read")?;
    let root = hosts::config_dir().context("HOME is not set, so the key of the cluster's CA is not found")?;
    let found = hosts::ca_dirs(&root).find_map(|dir| load_issuer(&member, &dir, now));
    let (ca, authority) = found.ok_or_else(|| {
        anyhow!(
            "the key of this cluster's CA is not on this machine. Copy ca-key.pem into a directory below {}",
            root.display()
        )
    })?;
    let mut keys = hosts::keys_in(&fs::read_to_string(&ca.path).unwrap_or_default());
    keys.extend(CertificateIdentity::from_der(&der).ok().map(|identity| identity.key));
    ensure!(
        !known.is_other_cluster(&keys),
        "it belongs to a different cluster: its fingerprints match neither the CA nor the key of {}. `cli \
         cluster up` updates the file, or explains what to do",
        endpoints[0]
    );
    // The unit tells the members that this certificate will not be used again.
    let (mut request, profile) = cluster::leaf("admin", &spec);
    request.subject.organizational_unit = Some(TRANSIENT_UNIT.to_owned());
    let key = PrivateKey::generate(KEY)?;
    let admin = authority.issue(&request, &profile, &key, Serial::random()?, now)?;
    Ok(vec![ca, PemFile::in_memory(&admin.cert_pem)?, PemFile::in_memory(key.to_pem())?])
}

/// Returns the index of the first endpoint to present its certificate, and that certificate.
async fn first_certificate(endpoints: &[String], ca: &str) -> Option<(usize, Vec<u8>)> {
    let tls = TlsFiles { ca: Some(ca.into()), ..TlsFiles::default() };
    let config = Config {
        endpoints: endpoints.to_vec(),
        tls,
        dial_timeout: DEFAULT_DIAL_TIMEOUT,
        ..Config::default()
    };
    let client = &Client::new(config).ok()?;
    let requests = endpoints.iter().enumerate().map(|(at, url)| {
        Box::pin(async move {
            let chain = client.presented_certificates(url).await?;
            anyhow::Ok((at, chain.into_iter().next().context("no certificate")?))
        })
    });
    Some(tokio::time::timeout(DEFAULT_RESPONSE_TIMEOUT, select_ok(requests)).await.ok()?.ok()?.0)
}

pub(super) fn certificates(file: &[u8], now: OffsetDateTime) -> Vec<Certificate> {
    let certificate = |item| match item {
        Item::Certificate(certificate) => Some(*certificate),
        Item::PrivateKey(_) | Item::Request(_) => None,
    };
    inspect::parse("", file, now).unwrap_or_default().into_iter().filter_map(certificate).collect()
}

/// Loads the CA in `dir` and its certificate file, if that CA signed the member's certificate.
fn load_issuer(member: &Certificate, dir: &Path, now: OffsetDateTime) -> Option<(PemFile, Authority)> {
    let [path, key] = file_names("ca").map(|name| dir.join(name));
    let key = disk::read(&key).ok()?;
    let open = |pem: &[u8]| {
        let has_signed = member.signed_by(certificates(pem, now).first()?);
        Authority::new("", pem, "", &key, now).ok().filter(|_| has_signed)
    };
    if let Some(authority) = disk::read(&path).ok().and_then(|pem| open(&pem)) {
        return Some((PemFile { path: path.display().to_string(), memory: None }, authority));
    }
    // Recreate the CA certificate, so that an administrator only needs to keep the key. TLS identifies a CA
    // by name and key, and the name is the issuer of the member's certificate.
    let subject = Subject::common_name(member.issuer.strip_prefix("CN=")?);
    let request = CertRequest { subject, hosts: Vec::new(), key: KEY, ca: None };
    let private = PrivateKey::from_pem("", &key).ok()?;
    let pem = issue::self_signed(&request, &private, Serial::random().ok()?, now).ok()?.cert_pem;
    let authority = open(pem.as_bytes())?;
    Some((PemFile::in_memory(&pem).ok()?, authority))
}
