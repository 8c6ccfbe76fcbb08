//! Records a service's old unit and files before the first change, and returns to them: after a failed
//! switch, or for `cli cluster adopt --undo`. A return works after any step, and can be repeated.
//!
//! Release 0.8.0 has recorded the same as a shell script, which deletes itself at its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::run::{stdout, try_stdout};
use cli_protocol::cluster::{
    adoption::{self, DIR, Daemon, Stage, WayBack, flags::OVERLAYD_STATE},
    dockerd, files, settings,
    wire::{PartialFailures, STEP_TIMEOUT, Service},
};
use overlay::exports::leftovers::{self, Devices};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use super::{process, read_json, sync_settings, write_json};
use crate::host::{aside, docker, services::systemctl, system};

const SERVICES: [Service; 2] = [Service::Store, Service::Overlayd];

/// The file that holds the request of a switch while it is carried out.
pub(super) const UNFINISHED: &str = "/etc/weft/adoption/unfinished.json";

/// A service before the adoption.
#[derive(Serialize, Deserialize)]
struct Original {
    way_back: WayBack,
    /// What the return does. That is `None` if a script of release 0.8.0 does it.
    state: Option<State>,
}

#[derive(Serialize, Deserialize)]
struct State {
    /// The files that `cli cluster` may write, each with whether it has existed and has a [`copy_of`].
    replaced: BTreeMap<String, bool>,
    /// The files without which the old daemon does not start.
    needed: BTreeSet<String>,
    /// Those of Weft's units that were not enabled.
    disabled: Vec<String>,
    /// The owner of the daemon's state, as `UID:GID`.
    owner: Option<String>,
}

fn path(service: Service) -> String {
    format!("{DIR}/original-{}.json", service.name())
}

fn script(service: Service) -> String {
    format!("{DIR}/undo-{}.sh", service.name())
}

fn copy_of(path: &str) -> String {
    format!("{DIR}/old{path}")
}

impl Original {
    fn new(service: Service, daemon: Option<&Daemon>, state: Option<State>) -> Self {
        let way_back = WayBack {
            service,
            stage: Stage::Adopted,
            daemon: daemon.cloned(),
            was_absent: daemon.is_none() && state.is_some(),
            restarts_docker: false,
            missing: Vec::new(),
        };
        Self { way_back, state }
    }

    fn read(service: Service) -> Result<Option<Self>> {
        let scripted = Path::new(&script(service)).exists().then(|| Self::new(service, None, None));
        let mut original = read_json(&path(service))?.or(scripted);

        if let Some(Self { way_back, .. }) = &mut original
            && way_back.stage == Stage::Adopted
            && service == Service::Overlayd
        {
            // Docker cannot give docker0 the whole subnet again while the network `weft` has a part of it.
            let current = settings::Settings::parse(&system::read_trimmed(settings::FILE));
            let had_network = Path::new(&copy_of(settings::FILE)).exists();
            way_back.restarts_docker = !had_network && current.is_ok_and(|current| current.network.docker);
        }
        Ok(original)
    }

    fn enter(&mut self, stage: Stage) -> Result<()> {
        self.way_back.stage = stage;
        write_json(&path(self.way_back.service), self)
    }
}

/// Returns whether a failed switch of this service could be undone.
pub(super) fn is_prepared(service: Service) -> Result<bool> {
    Ok(Original::read(service)?.is_some_and(|original| original.way_back.stage == Stage::Adopted))
}

/// Reports how the services could return now.
pub(super) fn ways_back() -> Result<Vec<WayBack>> {
    let mut all = Vec::new();
    for service in SERVICES {
        let Some(Original { mut way_back, state }) = Original::read(service)? else { continue };
        if let (Some(daemon), Some(state), Stage::Adopted) = (&mut way_back.daemon, state, way_back.stage) {
            let restored = |path: &str| {
                if state.replaced.get(path) == Some(&true) { copy_of(path) } else { path.to_owned() }
            };
            let is_missing = |path: &&String| fs::symlink_metadata(restored(path)).is_err();
            way_back.missing = state.needed.iter().filter(is_missing).cloned().collect();

            // The operator may have renewed these files since.
            if let Ok(current) = process::certificates(service, &daemon.flags, restored) {
                (daemon.authorities, daemon.certificate) = current;
            }
        }
        all.push(way_back);
    }
    Ok(all)
}

/// Records the host's services. Every adopted host runs overlayd, even if it had none before.
pub(in crate::host) async fn prepare(daemons: &[Daemon]) -> Result<()> {
    // The directory holds private keys. A strict umask must not keep the services out of its parent.
    for (dir, mode) in [("/etc/weft", 0o755), (DIR, 0o700)] {
        if !Path::new(dir).exists() {
            fs::create_dir(dir).context(dir)?;
            fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        }
    }

    for service in SERVICES {
        let daemon = daemons.iter().find(|daemon| daemon.service == service);
        // A record from an earlier attempt is outdated if the operator has changed the old unit since then.
        let is_untouched = daemon.is_some_and(|daemon| daemon.own_unit.is_some());
        if is_prepared(service)? && !is_untouched || service == Service::Store && daemon.is_none() {
            continue;
        }

        let state = record(service, daemon).await?;
        // The copies must be on disk before the originals are replaced.
        sync_settings()?;
        Original::new(service, daemon, Some(state)).enter(Stage::Adopted)?;
        system::remove(&script(service))?;
    }
    Ok(())
}

async fn record(service: Service, daemon: Option<&Daemon>) -> Result<State> {
    let mut replaced = BTreeMap::new();
    for path in replaced_files(service, daemon) {
        let copy = copy_of(&path);
        system::remove(&copy)?;
        let exists = fs::symlink_metadata(&path).is_ok();
        if exists {
            fs::create_dir_all(Path::new(&copy).with_file_name("")).context(DIR)?;
            stdout(&["cp", "-a", &path, &copy], STEP_TIMEOUT).await?;
        }
        replaced.insert(path, exists);
    }

    let companions = match service {
        Service::Store => &[files::BACKUP_TIMER][..],
        Service::Overlayd => &[settings::UNIT, settings::CONTAINER_LIST_UNIT],
    };
    let mut disabled = Vec::new();
    for unit in companions.iter().copied().chain([service.name()]) {
        if try_stdout(&["systemctl", "is-enabled", unit]).await.is_none() {
            disabled.push(unit.to_owned());
        }
    }

    let Some(daemon) = daemon else {
        return Ok(State { replaced, needed: BTreeSet::new(), disabled, owner: None });
    };
    let mut needed = BTreeSet::from([daemon.program.clone()]);
    needed.extend(daemon.own_unit.iter().flat_map(|unit| unit.files.clone()));
    needed.extend(process::FILE_FLAGS.iter().filter_map(|flag| daemon.flag(flag)).map(str::to_owned));
    needed.retain(|path| Path::new(path).exists());

    let dir = state_dir(daemon);
    let metadata = fs::metadata(dir).with_context(|| dir.to_owned())?;
    Ok(State { replaced, needed, disabled, owner: Some(format!("{}:{}", metadata.uid(), metadata.gid())) })
}

/// Returns the directory that the old daemon must own.
fn state_dir(daemon: &Daemon) -> &str {
    match daemon.service {
        Service::Store => daemon.state_dir.as_deref().unwrap_or(files::DATA),
        Service::Overlayd => "/run/flannel",
    }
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

/// Creates the old member's data directory, if the operator has deleted it since the adoption.
pub(super) async fn recreate_data_dir() -> Result<()> {
    let original = Original::read(Service::Store)?;
    let Some(Original { way_back: WayBack { daemon: Some(daemon), .. }, state: Some(state) }) = original
    else {
        return Ok(());
    };
    let dir = state_dir(&daemon);
    if let Some(owner) = state.owner.filter(|_| !Path::new(dir).exists()) {
        fs::create_dir_all(Path::new(dir).parent().unwrap_or(Path::new("/")))?;
        fs::DirBuilder::new().mode(0o700).create(dir).with_context(|| dir.to_owned())?;
        stdout(&["chown", &owner, dir], STEP_TIMEOUT).await?;
    }
    Ok(())
}

/// Handles the request to return a service. etcd's data may be outdated once it has been replaced, so only a
/// cutover may start it again.
pub(in crate::host) async fn restore_on_request(service: Service) -> Result<PartialFailures> {
    let daemon = Original::read(service)?.and_then(|original| original.way_back.daemon);
    if let Some(etcd) = daemon.filter(|daemon| daemon.is_foreign && service == Service::Store) {
        let is_replaced = Path::new(&adoption::drop_in(etcd.unit())).exists();
        ensure!(!is_replaced, "its etcd lacks the store's data: run the same command again");
    }
    restore(service).await
}

/// Returns a service to its old unit and files.
pub(super) async fn restore(service: Service) -> Result<PartialFailures> {
    let mut failures = Vec::new();
    let original = Original::read(service)?.filter(|original| original.way_back.stage != Stage::Returned);
    let Some(mut original) = original else { return Ok(PartialFailures(failures)) };
    original.enter(Stage::Returning)?;
    for path in [UNFINISHED, files::HOSTS] {
        system::remove(path)?;
    }

    if let Some(state) = &original.state {
        failures = restore_state(&original.way_back, state).await?;
    } else {
        let script = script(service);
        if Path::new(&script).exists() {
            stdout(&["sh", &script], 3 * STEP_TIMEOUT).await?;
        }
        original.way_back.was_absent = service == Service::Overlayd && !process::has_overlay_daemon();
    }

    sync_settings()?;
    original.enter(Stage::Returned)?;
    Ok(PartialFailures(failures))
}

async fn restore_state(way_back: &WayBack, state: &State) -> Result<Vec<String>> {
    let WayBack { service, daemon, restarts_docker, .. } = way_back;
    let mut failures = Vec::new();

    if *restarts_docker {
        stop(settings::UNIT).await?;
        if try_stdout(&["docker", "network", "inspect", "weft"]).await.is_some() {
            stdout(&["docker", "network", "rm", "weft"], STEP_TIMEOUT).await?;
        }
    }
    for unit in &state.disabled {
        // The unit does not exist if the adoption was interrupted before its installation.
        systemctl(&["disable", "--quiet", unit]).await.ok();
        stop(unit).await?;
    }
    stop(service.name()).await?;

    if *service == Service::Overlayd {
        stop("overlayd-names").await?;
        stop("overlayd-filter").await?;
        if let Err(error) = leave_network(daemon.as_ref()).await {
            failures.push(format!("some of overlayd's settings remain until the next reboot: {error:#}"));
        }
    }
    if let (Some(daemon), Some(owner)) = (daemon, &state.owner) {
        return_state(daemon, owner).await?;
    }

    for (path, has_existed) in &state.replaced {
        if *has_existed {
            stdout(&["cp", "-a", "--remove-destination", &copy_of(path), path], STEP_TIMEOUT).await?;
        } else {
            system::remove(path)?;
        }
    }
    systemctl(&["daemon-reload"]).await?;

    // A cutover starts etcd, which may have to wait for the other members.
    if let Some(daemon) = daemon.as_ref().filter(|daemon| !daemon.is_foreign || *service != Service::Store) {
        let unit = daemon.unit();
        systemctl(&["reset-failed", unit]).await.ok();
        if let Err(error) = systemctl(&["start", unit]).await {
            let why = system::last_log_line(unit).await.unwrap_or_else(|| error.to_string());
            bail!("{unit}.service does not start: {why}");
        }
    }
    if *restarts_docker {
        failures.extend(docker::restart_if_running().await?);
    }
    Ok(failures)
}

/// Stops a unit that need not exist.
async fn stop(unit: &str) -> Result<()> {
    let stopped = systemctl(&["stop", unit]).await;
    if system::active(&[unit]).await.is_empty() { Ok(()) } else { stopped }
}

/// Removes what the packaged overlayd has left, unless another overlayd continues with it.
async fn leave_network(successor: Option<&Daemon>) -> Result<()> {
    let devices = match successor {
        Some(daemon) if !daemon.is_foreign => return Ok(()),
        Some(_) => Devices::Keep,
        None => Devices::Remove,
    };
    let state = Path::new(OVERLAYD_STATE.trim_end_matches('/'));
    if !state.exists() {
        return Ok(());
    }

    leftovers::clean_up(Path::new(files::SUBNET_ENV), devices).await?;
    // Another adoption must not start from this lease and these peers.
    aside::put_aside(state, &files::stamp(OffsetDateTime::now_utc())).map(drop)
}

/// Gives a daemon's state back to its old directory and owner.
async fn return_state(daemon: &Daemon, owner: &str) -> Result<()> {
    let dir = state_dir(daemon);
    if daemon.service == Service::Store {
        if daemon.is_foreign {
            return Ok(());
        }
        let member = Path::new(files::DATA).join("member");
        if daemon.state_dir.is_some() && member.exists() {
            recreate_data_dir().await?;
            aside::rename(&member, &Path::new(dir).join("member"))?;
            for dir in [dir, files::DATA] {
                fs::File::open(dir)?.sync_all()?;
            }
        }
    }
    if Path::new(dir).exists() {
        stdout(&["chown", "-RH", owner, dir], STEP_TIMEOUT).await?;
    }
    Ok(())
}

/// Deletes the records of an adoption that has been undone.
pub(in crate::host) fn forget() -> Result<()> {
    let has_returned = |way_back: &WayBack| way_back.stage == Stage::Returned;
    ensure!(ways_back()?.iter().all(has_returned), "it has not returned yet: run the same command again");
    system::remove(files::HOSTS)?;
    if Path::new(DIR).exists() {
        fs::remove_dir_all(DIR).context(DIR)?;
    }
    sync_settings()
}
