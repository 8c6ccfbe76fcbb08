//! Finds out who on this host reads which certificate files. A program opens them only briefly, so this
//! searches the arguments, variables and configuration files of the processes, and the systemd services.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use cli_common::process::Process;
use cli_protocol::cluster::clients::{Files, Program};

use super::mentions::{self, Mention, Purpose};

const UNIT_DIRS: [&str; 3] = ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];
/// Only paths that end in this way are resolved, because any other may be on a file system that hangs.
const CERTIFICATE_ENDINGS: [&str; 6] = [".pem", ".crt", ".cer", "cert", "key", "ca"];
const SETTINGS_ENDINGS: [&str; 7] = [".yaml", ".yml", ".json", ".toml", ".conf", ".cfg", "config"];
const MAX_SETTINGS_BYTES: u64 = 256 << 10;
/// Weft's programs reread their files when these change.
const OWN_PROGRAMS: [&str; 5] = ["store", "overlayd", "cli", "weft", "weft-cli"];

/// A process, or a file of a service that may not be running.
#[derive(Debug)]
struct Reader {
    /// The name of the program, or the path of the file.
    name: String,
    unit: Option<String>,
    /// When the process has started.
    started_at: Option<SystemTime>,
    uses: Vec<FileUse>,
}

#[derive(Debug)]
struct FileUse {
    option: String,
    purpose: Purpose,
    real_path: PathBuf,
}

#[derive(Debug, Default)]
pub(in crate::host) struct Readers(Vec<Reader>);

/// Resolves the symlinks in a path, if it exists.
pub(in crate::host) fn real_path(path: impl AsRef<Path>) -> PathBuf {
    fs::canonicalize(&path).unwrap_or_else(|_| path.as_ref().to_owned())
}

pub(in crate::host) fn read_settings(path: &Path) -> String {
    let is_small = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= MAX_SETTINGS_BYTES);
    if is_small { fs::read_to_string(path).unwrap_or_default() } else { String::new() }
}

fn ends_with_any(path: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| path.ends_with(ending))
}

/// Returns the certificate files that `text` names. Relative paths begin in `dir`.
fn uses_in(text: &str, dir: &Path) -> Vec<FileUse> {
    let to_use = |mention: Mention<'_>| FileUse {
        option: mention.option.to_owned(),
        purpose: mention.purpose(),
        real_path: real_path(dir.join(mention.path)),
    };
    let found = mentions::find(text).into_iter();
    found.filter(|mention| ends_with_any(mention.path, &CERTIFICATE_ENDINGS)).map(to_use).collect()
}

/// Works like [`uses_in`], and includes the configuration files and environment files that `text` names.
fn uses_through(text: &str, dir: &Path) -> Vec<FileUse> {
    let mut uses = uses_in(text, dir);
    for Mention { option, path } in mentions::find(text) {
        if option == "EnvironmentFile" || ends_with_any(path, &SETTINGS_ENDINGS) {
            let path = dir.join(path.trim_start_matches('-'));
            uses.extend(uses_in(&read_settings(&path), path.parent().unwrap_or(dir)));
        }
    }
    uses
}

fn of_process(process: &Process) -> Option<Reader> {
    let arguments = process.arguments();
    // The operator may run `cli cluster client add` on this host, with the same paths.
    if arguments.join(" ").contains("cluster client add") {
        return None;
    }

    // Everything that a login shell starts inherits the variables for `cli` and etcdctl.
    let mut environment = process.environment();
    environment.retain(|name, _| !name.starts_with("WEFT_") && !name.starts_with("ETCDCTL_"));
    let variables: Vec<String> = environment.iter().map(|(name, value)| format!("{name}={value}")).collect();

    let name = process.name();
    let dir = process.resolve("").ok()?;
    let mut uses = uses_through(&format!("{name} {}", arguments.join(" ")), &dir);
    uses.extend(uses_in(&variables.join(" "), &dir));
    Some(Reader { name, unit: process.unit(), started_at: Some(process.started_at()?), uses })
}

fn of_services() -> Vec<Reader> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let dirs: BTreeSet<PathBuf> = UNIT_DIRS.into_iter().map(real_path).collect();

    let mut readers = Vec::new();
    for path in dirs.iter().flat_map(|dir| entries(dir)) {
        let file_name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let (unit, files) = if let Some(unit) = file_name.strip_suffix(".service") {
            (unit, vec![path])
        } else if let Some(unit) = file_name.strip_suffix(".service.d") {
            (unit, entries(&path).collect())
        } else {
            continue;
        };

        let uses = files.iter().flat_map(|file| uses_through(&read_settings(file), Path::new("/"))).collect();
        readers.push(Reader {
            name: format!("{unit}.service"),
            unit: Some(unit.to_owned()),
            started_at: None,
            uses,
        });
    }
    readers
}

impl Reader {
    fn is_in(&self, unit: Option<&str>) -> bool {
        unit.is_some() && self.unit.as_deref() == unit
    }

    fn is_own(&self) -> bool {
        let is_own_unit =
            |unit: &str| unit == "store" || unit.starts_with("overlayd") || unit.starts_with("weft-");
        OWN_PROGRAMS.contains(&self.name.as_str()) || self.unit.as_deref().is_some_and(is_own_unit)
    }
}

impl Readers {
    pub(in crate::host) fn find() -> Self {
        Self(Process::all().iter().filter_map(of_process).chain(of_services()).collect())
    }

    /// Returns the names of the programs and services that name the file with this real path.
    pub(in crate::host) fn of_file(&self, path: &Path) -> Vec<String> {
        let users = self.0.iter().filter(|reader| reader.uses.iter().any(|used| used.real_path == path));
        let names: BTreeSet<String> = users.map(|reader| reader.name.clone()).collect();
        names.into_iter().collect()
    }

    /// Returns the running programs that belong to `unit`, or that name the CA file.
    pub(super) fn programs(&self, ca: &str, unit: Option<&str>) -> Vec<Program> {
        let changed_at = fs::metadata(ca).and_then(|file| file.modified()).ok();
        let ca = real_path(ca);

        let mut programs = BTreeSet::new();
        for reader in self.0.iter().filter(|reader| !reader.is_own()) {
            let Some(started_at) = reader.started_at else { continue };
            if reader.is_in(unit) || reader.uses.iter().any(|used| used.real_path == ca) {
                let is_stale = changed_at.is_some_and(|changed_at| started_at < changed_at);
                programs.insert(Program { name: reader.name.clone(), unit: reader.unit.clone(), is_stale });
            }
        }
        programs.into_iter().collect()
    }

    /// Describes each use of these files that is not known to be for a connection to the store. An unknown
    /// option passes only in the client's own unit, and only if the file has no second use there.
    pub(super) fn other_uses(&self, files: &Files, unit: Option<&str>) -> Vec<String> {
        let mut found = BTreeSet::new();
        for path in files.paths() {
            let real = real_path(path);
            for reader in &self.0 {
                let uses = || reader.uses.iter().filter(|used| used.real_path == real);
                let is_only_use = reader.is_in(unit) && uses().count() == 1;
                let is_other = |used: &&FileUse| match used.purpose {
                    Purpose::StoreClient => false,
                    Purpose::Other => true,
                    Purpose::Unknown => !is_only_use,
                };
                let describe =
                    |used: &FileUse| format!("{path} is also the {} of {}", used.option, reader.name);
                found.extend(uses().filter(is_other).map(describe));
            }
        }
        found.into_iter().collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use super::*;

    fn reader(unit: &str, started_at: Option<SystemTime>, text: &str) -> Reader {
        let uses = uses_through(text, Path::new("/"));
        Reader { name: unit.to_owned(), unit: Some(unit.to_owned()), started_at, uses }
    }

    #[test]
    fn file_with_another_purpose_is_found_through_symlinks_and_configuration_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        let files = Files { ca: path("ca.pem"), certificate: path("api.pem"), key: path("api-key.pem") };
        let ca = &files.ca;
        fs::write(ca, "").unwrap();
        std::os::unix::fs::symlink("ca.pem", path("link.crt")).unwrap();
        fs::write(path("kubelet.yaml"), "clientCAFile: link.crt").unwrap();

        for (unit, text, conflicts) in [
            ("api", format!("--etcd-cafile={ca}"), 0),
            ("api", format!("--store-trust={ca}"), 0),
            ("backup", format!("etcdctl --cacert {ca}"), 0),
            ("api", format!("--etcd-cafile={ca} --client-ca-file={ca}"), 1),
            ("api", format!("--etcd-cafile={ca} --ldap-trust={ca}"), 1),
            ("nginx", format!("--trust={ca}"), 1),
            ("kubelet", format!("--config={}", path("kubelet.yaml")), 1),
        ] {
            let found = Readers(vec![reader(unit, None, &text)]).other_uses(&files, Some("api"));
            assert_eq!(found.len(), conflicts, "{text}: {found:?}");
        }
    }

    #[test]
    fn program_is_stale_if_it_has_started_before_the_ca_file_changed() {
        let file = tempfile::Builder::new().suffix(".pem").tempfile().unwrap();
        let ca = file.path().display().to_string();
        let changed_at = fs::metadata(&ca).unwrap().modified().unwrap();
        let [before, after] = [changed_at - Duration::from_secs(1), changed_at + Duration::from_secs(1)];

        let readers = Readers(vec![
            reader("api", Some(before), ""),
            reader("calico", Some(after), &format!("ETCD_CA_CERT_FILE={ca}")),
            reader("overlayd", Some(before), &format!("-etcd-cafile={ca}")),
            reader("sshd", Some(before), ""),
            reader("stopped", None, &format!("--cacert={ca}")),
        ]);
        let programs = readers.programs(&ca, Some("api"));
        let found: Vec<_> =
            programs.iter().map(|program| (program.name.as_str(), program.is_stale)).collect();
        assert_eq!(found, [("api", true), ("calico", false)]);
    }
}
