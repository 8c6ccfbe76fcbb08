//! Finds the member and the overlay daemon that run on this host, under any unit. They may be Weft's, or etcd
//! and flanneld. Their settings come from their processes, however the operator has supplied them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::process::Process;
use cli_protocol::cluster::{
    adoption::{DROP_IN_NAME, Daemon, Installation, OwnUnit, flags, units::UnitText},
    files,
    ports::PEER,
    wire::Service,
};
use overlay_api::wire::env::{sibling_file, variables};

use super::{ca_keys, cutover, process, switch, undo};
use crate::host::{
    aside, docker, projects,
    system::{port_owner, read_trimmed},
    unit::Unit,
};

/// Inspects the daemons of this host.
pub(in crate::host) async fn find() -> Result<Installation> {
    let mut installation = Installation {
        unfinished: switch::unfinished()?,
        cutover: cutover::progress()?,
        ways_back: undo::ways_back()?,
        has_projects: !projects::departure::deployed_projects().is_empty(),
        ..Installation::default()
    };
    let peer_port_owner = port_owner(PEER, &[]);

    for process in process::on_host() {
        let name = process.name();
        if process::is_fork(&process) || process.name() != name {
            continue;
        }

        let service = if Some(&name) == peer_port_owner.as_ref() {
            Service::Store
        } else if process::is_overlay_daemon(&process) {
            Service::Overlayd
        } else {
            continue;
        };

        match inspect(&process, service).await {
            Ok(_) if installation.daemon(service).is_some() => {
                installation
                    .obstacles
                    .push(format!("{name} runs twice: stop the second one for the adoption"));
            }
            Ok(daemon) => installation.daemons.push(daemon),
            Err(error) => installation.obstacles.push(format!("{name}: {error:#}")),
        }
    }

    match docker::subnet_files().await {
        Ok((files, options)) => {
            (installation.docker_subnet_files, installation.docker_options) = (files, options);
        }
        Err(error) => installation.obstacles.push(format!("{error:#}")),
    }
    Ok(installation)
}

async fn inspect(process: &Process, service: Service) -> Result<Daemon> {
    const NO_UNIT: &str = "it is not the main process of a permanent systemd service, to which the host \
        could return: start it from a unit, as in `cli help manual-install`";
    let name = process.unit().context(NO_UNIT)?;
    let unit = Unit::loaded(&name).await.context(NO_UNIT)?;
    ensure!(unit.has_main(process) && unit.get("Transient") != "yes", NO_UNIT);

    let version = process::version(process, service).await?;
    let (version, is_foreign) = version.context("it is neither etcd, flanneld nor one of Weft's binaries")?;
    if is_foreign {
        flags::check_foreign_version(service, &version)?;
        ensure!(name != service.name(), "its unit has the name of Weft's {name}.service: rename it");
    }

    let (own_unit, mut flags) = if name == service.name() {
        (None, flags_of_packaged_unit(process, service, &unit)?)
    } else {
        let (own_unit, flags) = flags_of_own_unit(process, service, name, &unit)?;
        (Some(own_unit), flags)
    };

    // The agent reads these files from another working directory.
    for flag in process::FILE_FLAGS {
        if let Some(path) = flags.get_mut(flag).filter(|path| !path.is_empty()) {
            *path = process.resolve(path)?.display().to_string();
        }
    }

    let (authorities, certificate) = process::certificates(service, &flags, str::to_owned)?;
    let ca = flags.get(flags::ca_flags(service)[0]);
    let ca_key = ca.and_then(|file| ca_keys::paths(file, &authorities[0]).pop_first());

    let (state_dir, network_config) = match service {
        Service::Store => (data_to_move(process, &flags, is_foreign)?, None),
        Service::Overlayd => overlayd_state(process, &flags)?,
    };
    let shown = |path: PathBuf| path.display().to_string();
    let daemon = Daemon {
        service,
        is_foreign,
        program: process.program()?,
        clients: if service == Service::Store { process::clients_of(2379) } else { BTreeSet::new() },
        own_unit,
        version,
        flags,
        authorities,
        certificate,
        ca_key: ca_key.map(shown),
        state_dir: state_dir.map(shown),
        network_config,
    };

    daemon.kubeconfig_to_copy().map(switch::read_kubeconfig).transpose()?;
    Ok(daemon)
}

fn cannot_carry_over(unit: &str, settings: &[String]) -> anyhow::Error {
    anyhow!(
        "the adoption cannot carry over {}. Remove that from the unit {unit} or its settings, and restart \
         it. `cli help adoption` says what you can add back afterwards",
        settings.join(", ")
    )
}

/// Reads the flags of a daemon whose unit stays in use, and with it all of its other variables.
fn flags_of_packaged_unit(
    process: &Process,
    service: Service,
    unit: &Unit,
) -> Result<BTreeMap<String, String>> {
    let name = service.name();
    let env_file = files::env_file(service);
    ensure!(
        process.arguments().is_empty() && unit.environment_files().any(|path| path == env_file),
        "its unit has the name of the packaged {name}.service, but does not take all settings from \
         {env_file}: move them there, or rename the unit"
    );

    // The new settings are written into this file, so an edit that is not in force would come with them.
    let environment = process.environment();
    for (variable, value) in variables(&read_trimmed(env_file)) {
        let is_flag = variable.starts_with(&flags::variable(service, ""));
        ensure!(
            !is_flag || environment.get(&variable) == Some(&value),
            "{variable} in {env_file} has changed since it started: systemctl restart {name}"
        );
    }

    let sets_no_flag = |variable: &str| !variable.starts_with(&flags::variable(service, ""));
    flags::read(service, &[], &environment, sets_no_flag).map_err(|refused| cannot_carry_over(name, &refused))
}

fn flags_of_own_unit(
    process: &Process,
    service: Service,
    name: String,
    unit: &Unit,
) -> Result<(OwnUnit, BTreeMap<String, String>)> {
    let bound = unit.get("BoundBy");
    ensure!(bound.is_empty(), "{bound} would stop with it: remove the BindsTo={name}.service there");

    // Drop-ins for all services also apply to the packaged unit.
    let is_own = |path: &&str| path.contains(&format!("/{name}.service.d/")) && !path.ends_with(DROP_IN_NAME);
    let mut paths = vec![unit.get("FragmentPath")];
    paths.extend(unit.get("DropInPaths").split_whitespace().filter(is_own));
    let texts = paths.iter().map(|path| fs::read_to_string(path).with_context(|| (*path).to_owned()));
    let text = UnitText::parse(&texts.collect::<Result<Vec<_>>>()?.join("\n"));

    let flags =
        flags::read(service, &process.arguments(), &process.environment(), |name| text.may_ignore(name));
    let mut refused = Vec::from_iter(text.lost_directives());
    refused.extend(flags.clone().err().into_iter().flatten());
    if !refused.is_empty() {
        return Err(cannot_carry_over(&name, &refused));
    }

    paths.extend(unit.environment_files());
    let files = paths.into_iter().map(str::to_owned).collect();
    Ok((OwnUnit { name, files }, flags.unwrap_or_default()))
}

/// Returns the member's data directory, unless it is also the one of the packaged unit.
fn data_to_move(
    process: &Process,
    flags: &BTreeMap<String, String>,
    is_etcd: bool,
) -> Result<Option<PathBuf>> {
    let default = format!("{}.etcd", flags.get("name").map_or("default", String::as_str));
    let data = process.resolve(flags.get("data-dir").unwrap_or(&default))?;
    let data = data.canonicalize().with_context(|| data.display().to_string())?;
    let shown = data.display();
    let packaged = Path::new(files::DATA);

    let old = fs::metadata(&data)?;
    if fs::metadata(packaged).is_ok_and(|new| (new.dev(), new.ino()) == (old.dev(), old.ino())) {
        ensure!(!is_etcd, "its data is in {}, which the store needs for itself: move it", files::DATA);
        return Ok(None);
    }
    ensure!(aside::has_data(&data), "its data is not in {shown}");
    ensure!(!aside::has_data(packaged), "{} has the data of another member: move that away", files::DATA);

    // Copying would take long, and would move the data off the disk that was chosen for it.
    let target = packaged.ancestors().find_map(|dir| fs::metadata(dir).ok()).context(files::DATA)?;
    if target.dev() != old.dev() {
        // etcd keeps its own directory.
        let source = if is_etcd { format!("{shown}/weft") } else { shown.to_string() };
        bail!(
            "its data is on another file system than {0}. Mount that there too, now and in /etc/fstab: mkdir \
             -p {source} {0} && mount --bind {source} {0}",
            files::DATA
        );
    }
    Ok(Some(data))
}

/// Returns the directory with overlayd's state unless that is the packaged one, and its network config.
fn overlayd_state(
    process: &Process,
    flags: &BTreeMap<String, String>,
) -> Result<(Option<PathBuf>, Option<String>)> {
    let saved = flags.get("saved-subnet-file").map_or(files::SUBNET_ENV, String::as_str);
    let dir = saved.strip_suffix("subnet.env").unwrap_or(saved);
    ensure!(dir.ends_with('/'), "the adoption needs a -saved-subnet-file that ends with / or /subnet.env");
    let dir = process.resolve(dir)?;

    let config = fs::read_to_string(sibling_file(&dir.join("subnet.env"), "config.json")).ok();
    Ok((Some(dir).filter(|dir| dir != Path::new(flags::OVERLAYD_STATE)), config))
}
