//! Acquires the privileges that `cli demo` needs to create namespaces. A caller that is not root becomes root
//! in a new user namespace, if the kernel allows that.
//!
//! Afterwards the next child of this process becomes PID 1 of a new PID namespace. When that child exits, for
//! any reason, the kernel kills all its descendants, which also releases their network namespaces.

use std::fs;

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getegid, geteuid};

/// The source of the demo's privileges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Privilege {
    /// The caller already has the privileges.
    Root,
    /// The process is root in a new user namespace, and has no further privileges outside it.
    UserNamespace,
}

/// Makes the next child PID 1 of a new PID namespace, entering a new user namespace first if necessary.
///
/// Must be called while the process has a single thread. Afterwards the kernel does not let it create
/// threads.
///
/// # Errors
/// The kernel allows the PID namespace neither directly nor in a user namespace. The message names the
/// setting that forbids it.
pub(super) fn enter() -> Result<Privilege> {
    match unshare(CloneFlags::CLONE_NEWPID) {
        Ok(()) => return Ok(Privilege::Root),
        Err(Errno::EPERM) => {}
        Err(err) => return Err(err).context("cannot create a PID namespace"),
    }
    let uid = geteuid();
    let gid = getegid();
    if let Err(err) = unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWPID) {
        return Err(anyhow!(explain_unshare_error(err, geteuid().is_root(), &read_setting)));
    }
    // Without root a process may map its group only after it has given up setgroups(2): user_namespaces(7).
    write("/proc/self/setgroups", "deny")?;
    write("/proc/self/uid_map", &format!("0 {uid} 1"))?;
    write("/proc/self/gid_map", &format!("0 {gid} 1"))?;
    Ok(Privilege::UserNamespace)
}

/// Returns whether this process is in the initial user namespace, which maps all IDs. This is false for root
/// in a rootless container.
pub(super) fn is_in_initial_user_namespace() -> bool {
    read_setting("/proc/self/uid_map").is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]))
}

fn write(path: &str, value: &str) -> Result<()> {
    fs::write(path, value).with_context(|| format!("{path}: cannot set up the user namespace"))
}

fn read_setting(path: &str) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Explains why the kernel refused a user namespace, and how to fix that.
fn explain_unshare_error(err: Errno, is_root: bool, setting: &dyn Fn(&str) -> Option<String>) -> String {
    let has_value = |path: &str, value: &str| setting(path).as_deref() == Some(value);
    let cause = if has_value("/proc/sys/kernel/unprivileged_userns_clone", "0") {
        "sysctl kernel.unprivileged_userns_clone is 0: set it to 1, or run the demo as root"
    } else if has_value("/proc/sys/user/max_user_namespaces", "0") {
        "sysctl user.max_user_namespaces is 0: raise it, or run the demo as root"
    } else if has_value("/proc/sys/kernel/apparmor_restrict_unprivileged_userns", "1") {
        "sysctl kernel.apparmor_restrict_unprivileged_userns is 1: set it to 0, or run the demo as root"
    } else if is_root {
        "root has no CAP_SYS_ADMIN here: if this is a container, start it with --privileged"
    } else {
        "run the demo as root"
    };
    format!("the kernel refuses the namespaces that the demo needs ({}): {cause}", err.desc())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unshare_error_names_the_blocking_sysctl() {
        let with = |on: &'static str, value: &'static str| {
            move |path: &str| path.ends_with(on).then(|| value.to_owned())
        };
        let refused = |setting: &dyn Fn(&str) -> Option<String>, root| {
            explain_unshare_error(Errno::EPERM, root, setting)
        };
        assert!(refused(&with("max_user_namespaces", "0"), false).contains("user.max_user_namespaces is 0"));
        assert!(
            refused(&with("unprivileged_userns_clone", "0"), false).contains("unprivileged_userns_clone")
        );
        assert!(refused(&with("restrict_unprivileged_userns", "1"), false).contains("apparmor"));
        assert!(refused(&with("max_user_namespaces", "100"), false).ends_with("run the demo as root"));
        assert!(refused(&|_| None, true).contains("CAP_SYS_ADMIN"));
    }
}
