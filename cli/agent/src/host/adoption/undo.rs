//! Writes a script for each daemon that returns it to its old unit and files. The operator runs these
//! scripts to undo an adoption, and a failed switch runs its own.
//!
//! A script is written before the first change, and works after any later step. It deletes itself at its end.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::{Context as _, Result};
use cli_common::{
    output::shell_word,
    replace::write_durably,
    run::{stdout, try_stdout},
};
use cli_protocol::cluster::{
    adoption::{self, DIR, Daemon},
    dockerd, files, settings,
    wire::{STEP_TIMEOUT, Service},
};

use crate::host::system;

/// Returns the path of a daemon's script.
pub(super) fn script(service: Service) -> String {
    format!("{DIR}/undo-{}.sh", service.name())
}

/// Writes the scripts of the daemons. Every adopted host runs overlayd, even if it had none before.
pub(in crate::host) async fn prepare(daemons: &[Daemon]) -> Result<()> {
    // The directory holds private keys. A strict umask must not keep the services out of its parent.
    for (dir, mode) in [("/etc/weft", 0o755), (DIR, 0o700)] {
        if !Path::new(dir).exists() {
            fs::create_dir(dir).context(dir)?;
            fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        }
    }

    for service in [Service::Store, Service::Overlayd] {
        let daemon = daemons.iter().find(|daemon| daemon.service == service);
        let path = script(service);
        // A script from an earlier attempt is outdated if the operator has changed the old unit since then.
        let is_untouched = daemon.is_some_and(|daemon| daemon.own_unit.is_some());
        if Path::new(&path).exists() && !is_untouched || service == Service::Store && daemon.is_none() {
            continue;
        }

        let lines = commands(service, daemon).await?;
        let header = format!("#!/bin/sh\n# Undoes `cli cluster adopt` for {}.\nset -e", service.name());
        let text = format!("{header}\n{}\nrm {path}\n", lines.join("\n"));
        write_durably(Path::new(&path), 0o700, text.as_bytes()).context(path)?;
    }
    Ok(())
}

async fn commands(service: Service, daemon: Option<&Daemon>) -> Result<Vec<String>> {
    let name = service.name();
    let gets_network = service == Service::Overlayd && !Path::new(settings::FILE).exists();
    let mut lines = Vec::new();

    if gets_network {
        // Docker cannot give docker0 the whole subnet again while the network `weft` has a part of it.
        lines.push(format!(
            "if grep -qs '^WEFT_NETWORK=.*docker' {}; then\n    restart_docker=yes\n    systemctl stop {}\n  \
               ! docker network inspect weft >/dev/null 2>&1 || docker network rm weft\nfi",
            settings::FILE,
            settings::UNIT
        ));
    }

    let companions = match service {
        Service::Store => &[files::BACKUP_TIMER][..],
        Service::Overlayd => &[settings::UNIT, settings::CONTAINER_LIST_UNIT],
    };
    // The units do not exist if the adoption was interrupted before their installation.
    for unit in companions.iter().chain([&name]) {
        if try_stdout(&["systemctl", "is-enabled", unit]).await.is_none() {
            lines.push(format!("systemctl disable --quiet {unit} || true"));
            lines.push(stop(unit));
        } else if *unit == name {
            lines.push(stop(unit));
        }
    }
    if service == Service::Overlayd {
        lines.extend([stop("overlayd-names"), stop("overlayd-filter")]);
    }

    if let Some(daemon) = daemon {
        lines.extend(state_commands(daemon)?);
    }
    for path in replaced_files(service, daemon) {
        lines.push(restoring_command(&path).await?);
    }
    lines.push(format!("rm -f {} {}", files::HOSTS, super::switch::UNFINISHED));
    lines.push("systemctl daemon-reload".to_owned());

    if let Some(daemon) = daemon {
        let unit = daemon.own_unit.as_ref().map_or(name, |unit| &unit.name);
        lines.push(format!("systemctl start {}", shell_word(unit)));
    }
    if gets_network {
        lines.push("[ -z \"$restart_docker\" ] || systemctl try-restart docker".to_owned());
    }
    Ok(lines)
}

/// Returns a command that stops a unit. It fails only if the unit keeps running.
fn stop(unit: &str) -> String {
    format!("systemctl stop {unit} 2>/dev/null || test \"$(systemctl is-active {unit})\" != active")
}

/// Returns the commands that give a daemon's state back to its old directory and owner.
fn state_commands(daemon: &Daemon) -> Result<Vec<String>> {
    let owner_of = |dir: &str| {
        let metadata = fs::metadata(dir).with_context(|| dir.to_owned())?;
        anyhow::Ok(format!("{}:{}", metadata.uid(), metadata.gid()))
    };

    let mut lines = Vec::new();
    let owned_dirs = match (daemon.service, &daemon.state_dir) {
        (Service::Store, Some(old)) => {
            let member = format!("{}/member", files::DATA);
            // The operator may have deleted the directory, which the adoption has left empty.
            lines.push(format!("mkdir -p -m 700 {}", shell_word(old)));
            lines.push(format!("[ ! -e {member} ] || mv -T {member} {}/member", shell_word(old)));
            vec![old.as_str()]
        }
        (Service::Store, None) => vec![files::DATA],
        (Service::Overlayd, _) => vec!["/run/flannel"],
    };
    for dir in owned_dirs {
        lines.push(format!("[ ! -e {0} ] || chown -RH {1} {0}", shell_word(dir), owner_of(dir)?));
    }
    Ok(lines)
}

/// Returns the files that `cli cluster` writes for a daemon. `ca.pem` is left out, because both daemons need
/// it, and the CA stays the same.
fn replaced_files(service: Service, daemon: Option<&Daemon>) -> Vec<String> {
    let mut paths = vec![files::env_file(service).to_owned()];
    match service {
        Service::Store => {
            paths.push(files::CLI_ENV.to_owned());
            paths.extend(["server", "admin"].into_iter().flat_map(files::certificate));
        }
        Service::Overlayd => {
            paths.extend(files::certificate("overlay"));
            let others = [settings::FILE, files::CNI_CONF[1], dockerd::DROP_IN, dockerd::COMMAND_DROP_IN];
            paths.extend(others.map(str::to_owned));
            paths.push(adoption::drop_in("docker"));
            paths
                .extend(daemon.and_then(Daemon::kubeconfig_to_copy).map(|_| adoption::KUBECONFIG.to_owned()));
        }
    }
    paths
        .extend(daemon.and_then(|daemon| daemon.own_unit.as_ref()).map(|unit| adoption::drop_in(&unit.name)));
    paths
}

/// Keeps a copy of a file. Returns the command that restores it, or that removes it if it does not exist yet.
async fn restoring_command(path: &str) -> Result<String> {
    let quoted = shell_word(path);
    if fs::symlink_metadata(path).is_err() {
        return Ok(format!("rm -f {quoted}"));
    }

    let copy = format!("{DIR}/old{path}");
    fs::create_dir_all(Path::new(&copy).with_file_name("")).context(DIR)?;
    system::remove(&copy)?;
    stdout(&["cp", "-a", path, &copy], STEP_TIMEOUT).await?;
    // The copy must be on disk before the original is replaced.
    nix::unistd::syncfs(fs::File::open(DIR)?)?;
    Ok(format!("cp -a --remove-destination {} {quoted}", shell_word(&copy)))
}
