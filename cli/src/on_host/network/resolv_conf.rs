//! The `resolv.conf` that a container mounts to ask overlayd, and not the DNS server of Docker or podman, which knows only this host.

use std::fs::{self, OpenOptions, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use overlay::containers::RESOLV_CONF;

/// The `host`'s search domains and options, with overlayd as the only server. Like Docker it adds `ndots:0`, so that `db` is tried before
/// `db.corp.example`.
fn render(host: &str, server: IpAddr) -> String {
    let is_kept =
        |line: &&str| matches!(line.split_whitespace().next(), Some("search" | "domain" | "options"));
    let mut lines: Vec<&str> = host.lines().filter(is_kept).collect();
    if !lines.iter().any(|line| line.contains("ndots:")) {
        lines.push("options ndots:0");
    }
    format!(
        "# For containers to mount. weft-network.service keeps it up to date.\nnameserver {server}\n{}\n",
        lines.join("\n")
    )
}

/// Brings the file up to date.
pub(super) fn apply(server: IpAddr) -> Result<()> {
    let host = fs::read("/etc/resolv.conf").unwrap_or_default();
    overwrite(Path::new(RESOLV_CONF), &render(&String::from_utf8_lossy(&host), server)).context(RESOLV_CONF)
}

/// Writes into the file that is there, because running containers have mounted that one.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let before = fs::read(path).unwrap_or_default();
    if before == text.as_bytes() {
        return Ok(());
    }
    // Docker makes a directory of a volume that is missing.
    if path.is_dir() {
        fs::remove_dir(path)?;
    }
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    // Readers see neither an empty file nor the end of the old text.
    let padding = "\n".repeat(before.len().saturating_sub(text.len()));
    file.write_all_at([text, &padding].concat().as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

pub(super) fn remove() -> Result<()> {
    match fs::remove_file(RESOLV_CONF) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.context(RESOLV_CONF),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_the_server_differs_from_the_hosts_settings() {
        let lines = |host| render(host, [10, 1, 9, 1].into()).lines().skip(1).collect::<Vec<_>>().join("; ");
        assert_eq!(
            lines("# ndots:3\nnameserver 127.0.0.53\noptions edns0\nsearch corp.example"),
            "nameserver 10.1.9.1; options edns0; search corp.example; options ndots:0"
        );
        assert_eq!(lines("options ndots:2\n"), "nameserver 10.1.9.1; options ndots:2");
    }

    #[test]
    fn whoever_has_mounted_the_file_sees_each_change() {
        let folder = tempfile::tempdir().unwrap();
        let (path, mounted) = (folder.path().join("resolv.conf"), folder.path().join("mounted"));
        fs::create_dir(&path).unwrap();
        overwrite(&path, "first, longer\n").unwrap();
        fs::hard_link(&path, &mounted).unwrap();
        overwrite(&path, "second\n").unwrap();
        assert_eq!(fs::read_to_string(&mounted).unwrap(), "second\n");
    }
}
