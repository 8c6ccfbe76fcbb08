//! `cli cni-list`: lets container runtimes use the subnet of an overlayd that does not run as root.
//!
//! Runtimes carry out as root what a CNI configuration list says, so whoever writes it can do as root what the plugins can. The list that root
//! writes here never changes: it names the plugin `weft`, which this program is under that name. The plugin takes this host's subnet from
//! overlayd's own list, and nothing else ([`crate::flannel_plugin`]).

use std::env;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use cli_common::{exit::Exit, replace::replace};
use nix::unistd::User;
use overlay_api::wire::cni::{PLUGIN, own_list_path, roots_list};

/// Below it, overlayd's own lists have the paths of those that root writes. The unit gives it to overlayd as `-cni-state-dir`.
const OWN: &str = "/var/lib/weft/cni";
/// Where container runtimes look for plugins.
const PLUGINS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];
/// How often `--keep` looks at the list.
const CHECK: Duration = Duration::from_secs(2);

/// Lets container runtimes use the subnet of an overlayd that does not run as root
#[derive(Debug, Args)]
#[command(after_help = "\
The unit of the package runs it before overlayd, if FLANNELD_CNI_CONF is set:
  cli cni-list weft-overlay /etc/cni/net.d/10-weft.conflist
overlayd-cni.service runs it with --keep.

It writes a list that calls the plugin weft, and links this program under that name to the other CNI plugins. The plugin reads the subnet \
from the list that overlayd writes below /var/lib/weft/cni.

Exit codes: 0 done; 1 not possible; 2 usage")]
pub struct CniListArgs {
    /// The user that overlayd runs as
    #[arg(value_name = "USER")]
    user: String,
    /// The CNI configuration list, as /etc/cni/net.d/10-weft.conflist
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Go on, and write the list again whenever it is deleted or changed
    #[arg(long)]
    keep: bool,
}

pub fn run(CniListArgs { user, file, keep }: &CniListArgs) -> Result<Exit> {
    let found = User::from_name(user).with_context(|| format!("cannot look up the user {user}"))?;
    let user = found.with_context(|| format!("there is no user {user}"))?;
    let own = own(Path::new(OWN), file)?;
    if !*keep {
        return install(&user, file, &own).map(|()| Exit::Success);
    }
    let (text, mut failure) = (text(file, &own), None);
    loop {
        if !fs::read_to_string(file).is_ok_and(|found| found == text) {
            let now = install(&user, file, &own).err().map(|error| format!("{error:#}"));
            match &now {
                None => eprintln!("{} was missing or changed: wrote it again", file.display()),
                Some(why) if now != failure => eprintln!("{why}"),
                Some(_) => {}
            }
            failure = now;
        }
        sleep(CHECK);
    }
}

fn text(file: &Path, own: &Path) -> String {
    format!("{:#}\n", roots_list(file, own))
}

/// Makes the list, the directory of overlayd's `own`, and the plugin's links.
fn install(user: &User, file: &Path, own: &Path) -> Result<()> {
    let dir = own.parent().context("a directory")?;
    let made = DirBuilder::new().recursive(true).mode(0o755).create(dir);
    made.and_then(|()| chown(dir, Some(user.uid.as_raw()), None))
        .with_context(|| format!("cannot make {} for {}", dir.display(), user.name))?;
    write(file, &text(file, own)).with_context(|| format!("cannot write {}", file.display()))?;
    let program = env::current_exe().context("this program's path")?;
    link_plugin(&PLUGINS.map(Path::new), &program)?;
    let lists = file.parent().context("a directory")?;
    admit(lists, user.gid.as_raw())
        .with_context(|| format!("cannot let {} into {}", user.name, lists.display()))
}

/// Where overlayd has its own list.
fn own(base: &Path, file: &Path) -> Result<PathBuf> {
    ensure!(
        file.is_absolute() && file.components().all(|part| part.as_os_str() != ".."),
        "{}: write the whole path, as /etc/cni/net.d/10-weft.conflist",
        file.display()
    );
    Ok(own_list_path(base, file))
}

/// Lets overlayd see whether the list is still there. containerd makes the directory for root alone; overlayd's group may then open files in it
/// that everybody may read, and not list it.
fn admit(dir: &Path, group: u32) -> std::io::Result<()> {
    let mode = fs::metadata(dir)?.mode() & 0o7777;
    if mode & 0o071 != 0 {
        return Ok(());
    }
    chown(dir, None, Some(group))?;
    fs::set_permissions(dir, Permissions::from_mode(mode | 0o010))
}

fn write(file: &Path, text: &str) -> std::io::Result<()> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    match fs::symlink_metadata(file) {
        // Its owner would keep it.
        Ok(found) if found.uid() != 0 => fs::remove_file(file)?,
        // Runtimes read it again whenever it is written.
        Ok(_) if fs::read_to_string(file).is_ok_and(|found| found == text) => return Ok(()),
        _ => {}
    }
    replace(file, text)
}

/// Puts this program beside the plugins that it calls.
fn link_plugin(dirs: &[&Path], program: &Path) -> Result<()> {
    let dirs: Vec<_> = dirs.iter().filter(|dir| dir.join("bridge").exists()).collect();
    ensure!(
        !dirs.is_empty(),
        "there are no CNI plugins on this host, which containers need: install containernetworking-plugins, and restart overlayd"
    );
    for link in dirs.iter().map(|dir| dir.join(PLUGIN)) {
        if fs::symlink_metadata(&link).is_err() {
            symlink(program, &link).with_context(|| format!("cannot make the link {}", link.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_list_names_the_network_and_where_its_subnet_is() {
        for (file, name) in [
            ("/etc/cni/net.d/10-weft.conflist", "weft"),
            ("/opt/cni/config/20-blue.conflist", "blue"),
            ("/etc/cni/net.d/10.conflist", "weft"),
        ] {
            let own = own(Path::new(OWN), Path::new(file)).unwrap();
            let list = roots_list(Path::new(file), &own);
            assert_eq!(
                (list["name"].as_str(), list["plugins"][0]["type"].as_str()),
                (Some(name), Some("weft"))
            );
            assert_eq!(list["plugins"][0]["list"], format!("/var/lib/weft/cni{file}"));
        }
        for wrong in ["10-weft.conflist", "/etc/../root/x.conflist"] {
            own(Path::new(OWN), Path::new(wrong)).unwrap_err();
        }
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn the_list_is_roots_and_the_plugin_is_beside_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("net.d/10-weft.conflist");
        write(&file, "old").unwrap();
        chown(&file, Some(65534), None).expect("to be root");
        write(&file, "new").unwrap();
        assert_eq!(
            (fs::read_to_string(&file).unwrap(), fs::metadata(&file).unwrap().uid()),
            ("new".to_owned(), 0)
        );

        for (before, after) in [(0o755, (0o755, 0)), (0o750, (0o750, 0)), (0o700, (0o710, 65534))] {
            fs::set_permissions(dir.path(), Permissions::from_mode(before)).unwrap();
            admit(dir.path(), 65534).unwrap();
            let found = fs::metadata(dir.path()).unwrap();
            assert_eq!((found.mode() & 0o777, found.gid()), after);
        }

        let [with, without] = ["with", "without"].map(|name| dir.path().join(name));
        for dir in [&with, &without] {
            fs::create_dir(dir).unwrap();
        }
        let dirs = [with.as_path(), without.as_path()];
        assert!(link_plugin(&dirs, &file).unwrap_err().to_string().contains("install"));
        fs::write(with.join("bridge"), "").unwrap();
        for _ in 0..2 {
            link_plugin(&dirs, &file).unwrap();
        }
        assert_eq!(fs::read_link(with.join("weft")).unwrap(), file);
        assert!(!without.join("weft").exists());
    }
}
