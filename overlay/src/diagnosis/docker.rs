//! Detects that Docker is down. Its bridge outlives it, so the network alone does not show that.
//!
//! overlayd has no access to Docker's socket. It reads only files that every user may read.

use std::fs;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::{Pid, getppid};

const UNIT_OVERRIDE: &str = "etc/systemd/system/docker.service";
const ENABLED_LINK: &str = "etc/systemd/system/multi-user.target.wants/docker.service";
const PID_FILE: &str = "run/docker.pid";
/// The directory that dockerd creates at its start. It remains until the next boot.
const STATE_DIR: &str = "run/docker";

/// Returns whether Docker should be running on this host, but is not. `has_bridge` says whether `docker0` has
/// the host's subnet.
pub(super) fn is_down(has_bridge: bool) -> bool {
    // In a container, overlayd sees neither the host's units nor its processes.
    let is_system_service = getppid().as_raw() == 1 && Path::new("/run/systemd/system").exists();
    let root = Path::new("/");

    is_system_service && is_expected(root, has_bridge) && !is_running(root)
}

fn is_expected(root: &Path, has_bridge: bool) -> bool {
    let is_masked = fs::read_link(root.join(UNIT_OVERRIDE)).is_ok_and(|to| to == Path::new("/dev/null"));
    let is_enabled = root.join(ENABLED_LINK).exists();

    !is_masked && (is_enabled || has_bridge && root.join(STATE_DIR).exists())
}

fn is_running(root: &Path) -> bool {
    let pid = fs::read_to_string(root.join(PID_FILE)).ok().and_then(|text| text.trim().parse().ok());
    if pid.is_some_and(|pid| kill(Pid::from_raw(pid), None) != Err(Errno::ESRCH)) {
        return true;
    }

    // dockerd may have been given another PID file. CentOS calls the program `dockerd-current`.
    let Ok(processes) = fs::read_dir(root.join("proc")) else { return true };
    let name = |process: fs::DirEntry| fs::read_to_string(process.path().join("comm")).ok();
    processes.flatten().filter_map(name).any(|name| name.starts_with("dockerd"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn docker_is_expected_if_it_is_enabled_or_has_made_the_bridge_unless_it_is_masked() {
        let dir = tempfile::tempdir().unwrap();
        let expected = || [false, true].map(|has_bridge| is_expected(dir.path(), has_bridge));
        assert_eq!(expected(), [false, false]);

        fs::create_dir_all(dir.path().join(STATE_DIR)).unwrap();
        assert_eq!(expected(), [false, true]);

        write(dir.path(), ENABLED_LINK, "");
        assert_eq!(expected(), [true, true]);

        symlink("/dev/null", dir.path().join(UNIT_OVERRIDE)).unwrap();
        assert_eq!(expected(), [false, false]);
    }

    #[test]
    fn docker_runs_if_its_pid_or_its_name_has_a_process() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(root, "proc/1/comm", "systemd\n");
        assert!(!is_running(root));

        write(root, PID_FILE, &std::process::id().to_string());
        assert!(is_running(root));

        write(root, PID_FILE, &i32::MAX.to_string());
        assert!(!is_running(root), "a crash leaves the PID file behind");

        write(root, "proc/7/comm", "dockerd-current\n");
        assert!(is_running(root));
    }
}
