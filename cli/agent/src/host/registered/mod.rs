//! Inspects and writes the files of this host's [registered clients](cli_protocol::cluster::clients), and
//! finds its Kubernetes API servers.

mod api_server;
mod mentions;
pub(super) mod readers;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use cli_protocol::cluster::{
    clients::{ClientState, Files, HostClients, REGISTRY, Registration},
    files,
};
use nix::unistd::geteuid;
use rustix::{
    buffer::spare_capacity,
    fs::{XattrFlags, fsetxattr, getxattr},
};
use weft_common::file::{self, Writers};

pub(super) use self::api_server::repoint;
use self::readers::Readers;
use super::adoption::process::only_certificates;

/// The extended attribute with a file's access control list.
const ACL: &str = "system.posix_acl_access";

/// Inspects the registered clients and the API servers.
pub(super) async fn inspect_all() -> HostClients {
    let mut clients = HostClients { api_servers: api_server::find().await, ..HostClients::default() };
    let registrations = read_registry().unwrap_or_else(|error| {
        clients.registry_error = Some(format!("{REGISTRY}: {error}"));
        Vec::new()
    });

    let has_two_cas = certificates_in(files::CA).matches("-----BEGIN").count() > 1;
    if registrations.is_empty() && !has_two_cas {
        return clients;
    }

    let readers = Readers::find();
    clients.registered = registrations.into_iter().map(|client| inspect_with(client, &readers)).collect();
    if has_two_cas {
        clients.ca_readers = readers.programs(files::CA, None);
    }
    clients
}

fn read_registry() -> Result<Vec<Registration>> {
    match fs::read(REGISTRY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}

pub(super) fn inspect(registration: Registration) -> ClientState {
    inspect_with(registration, &Readers::find())
}

fn inspect_with(registration: Registration, readers: &Readers) -> ClientState {
    let Registration { files, unit, .. } = &registration;
    let mut conflicts = readers.other_uses(files, unit.as_deref());
    conflicts.extend([&files.ca, &files.certificate].into_iter().filter_map(|path| other_contents(path)));

    let real_paths = files.paths().map(readers::real_path);
    let own_files =
        files::CERTIFICATES.into_iter().flat_map(files::certificate).chain([files::CA.to_owned()]);
    for path in own_files.filter(|path| real_paths.contains(&readers::real_path(path))) {
        conflicts.push(format!("{path} is a file of Weft's own"));
    }
    if (1..real_paths.len()).any(|at| real_paths[..at].contains(&real_paths[at])) {
        conflicts.push("the CA, the certificate and the key need three separate files".to_owned());
    }

    let programs = readers.programs(&files.ca, unit.as_deref());
    ClientState { conflicts, programs, ..read_files(registration) }
}

fn read_files(registration: Registration) -> ClientState {
    ClientState {
        ca: certificates_in(&registration.files.ca),
        certificate: certificates_in(&registration.files.certificate),
        has_key: Path::new(&registration.files.key).is_file(),
        registration,
        ..ClientState::default()
    }
}

fn certificates_in(path: &str) -> String {
    read_regular(path).and_then(|bytes| only_certificates(&bytes).ok()).unwrap_or_default()
}

/// Reads a file, unless it is a device or a pipe, which could block.
fn read_regular(path: &str) -> Option<Vec<u8>> {
    if !Path::new(path).is_file() {
        return None;
    }
    fs::read(path).ok()
}

/// Reports a file that has anything other than certificates, which replacing it would destroy.
fn other_contents(path: &str) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    let blocks = read_regular(path).and_then(|bytes| pem::parse_many(bytes).ok()).unwrap_or_default();
    let is_empty = metadata.is_file() && metadata.len() == 0;
    let has_only_certificates = !blocks.is_empty() && blocks.iter().all(|block| block.tag() == "CERTIFICATE");
    (!is_empty && !has_only_certificates).then(|| format!("{path} has something other than certificates"))
}

/// Replaces a client's files. The CA file comes first, so that a client with the new certificate has it too.
pub(super) fn write(files: &Files, ca: &str, certificate: Option<&str>, like: Option<&Files>) -> Result<()> {
    if let Some(like) = like {
        let key = fs::read(&files.key).with_context(|| files.key.clone())?;
        replace(&files.key, &key, &like.key)?;
    }

    let like = like.unwrap_or(files);
    // The time of its last change shows which programs need a restart.
    if certificates_in(&files.ca) != only_certificates(ca.as_bytes())? {
        replace(&files.ca, ca.as_bytes(), &like.ca)?;
    }
    certificate.map_or(Ok(()), |pem| replace(&files.certificate, pem.as_bytes(), &like.certificate))
}

/// Replaces a file atomically. It gets the owner, the mode and the access control list of the file `like`, or
/// is public if that does not exist. A symlink stays, and its target is replaced.
fn replace(path: &str, contents: &[u8], like: &str) -> Result<()> {
    // Another user's symlink could point anywhere.
    let link = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_symlink);
    ensure!(link.is_none_or(|link| link.uid() == geteuid().as_raw()), "{path} is a symlink of another user");

    let target = readers::real_path(path);
    let copy_attributes = |file: &File| {
        let Ok(model) = fs::metadata(like) else {
            return file.set_permissions(fs::Permissions::from_mode(0o644));
        };
        fchown(file, Some(model.uid()), Some(model.gid()))?;
        file.set_permissions(model.permissions())?;

        let mut acl = Vec::with_capacity(4096);
        if getxattr(like, ACL, spare_capacity(&mut acl)).is_ok() {
            fsetxattr(file, ACL, &acl, XattrFlags::empty())?;
        }
        io::Result::Ok(())
    };
    let write = || {
        let dir = target.parent().context("it has no directory")?;
        fs::create_dir_all(dir)?;
        let finish = |file: &File| copy_attributes(file).and_then(|()| file.sync_all());
        file::replace(&target, contents, Writers::Several, 0o600, finish)?;
        anyhow::Ok(File::open(dir)?.sync_all()?)
    };
    write().with_context(|| path.to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn block(kind: &str, contents: &str) -> String {
        format!("-----BEGIN {kind}-----\n{contents}\n-----END {kind}-----\n")
    }

    fn files_in(dir: &Path, name: &str) -> Files {
        let path = |suffix: &str| dir.join(format!("{name}{suffix}.pem")).display().to_string();
        Files { ca: path("-ca"), certificate: path(""), key: path("-key") }
    }

    fn modes(files: &Files) -> [u32; 3] {
        files.paths().map(|path| fs::metadata(path).unwrap().mode() & 0o777)
    }

    #[test]
    fn files_keep_their_modes_and_symlinks_and_new_ones_get_those_of_the_old_ones() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| files_in(dir.path(), name));
        symlink("real.pem", &old.ca).unwrap();
        for (path, mode) in old.paths().into_iter().zip([0o604, 0o640, 0o440]) {
            fs::write(path, "old").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
        let pem = block("CERTIFICATE", "AAAA");

        fs::write(&new.key, "new").unwrap();
        write(&new, &pem, Some(&pem), Some(&old)).unwrap();
        assert_eq!(modes(&new), [0o604, 0o640, 0o440]);
        assert_eq!(fs::read_to_string(&new.key).unwrap(), "new");

        write(&old, &pem, Some(&pem), None).unwrap();
        assert_eq!(modes(&old), modes(&new));
        assert_eq!(fs::read_to_string(dir.path().join("real.pem")).unwrap(), pem);

        let inode = fs::metadata(&old.ca).unwrap().ino();
        write(&old, &pem, None, None).unwrap();
        assert_eq!(fs::metadata(&old.ca).unwrap().ino(), inode, "an unchanged CA file needs no restart");
    }

    #[test]
    fn file_with_a_key_is_a_conflict_and_the_key_stays_on_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let files = files_in(dir.path(), "api");
        let certificate = block("CERTIFICATE", "AAAA");
        fs::write(&files.certificate, certificate.clone() + &block("PRIVATE KEY", "BBBB")).unwrap();

        let state = inspect_with(Registration { files, ..Registration::default() }, &Readers::default());
        assert_eq!(state.certificate, certificate);
        assert_eq!(state.conflicts.len(), 1, "{:?}", state.conflicts);
    }
}
