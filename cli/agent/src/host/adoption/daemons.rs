//! Finds the store member and the overlayd that run on this host, under any unit. Their settings come from
//! their processes, which works with every release and however the operator has supplied them.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::run::SUBPROCESS_TIMEOUT;
use cli_protocol::cluster::{
    adoption::{DROP_IN_NAME, Daemon, Installation, OwnUnit, flags, units::UnitText},
    files,
    ports::PEER,
    wire::Service,
};
use overlay_api::wire::env::{sibling_file, variables};
use tokio::{process::Command, time::timeout};

use super::switch;
use crate::host::{
    aside, docker,
    system::{port_owner, read_trimmed},
    unit::{Unit, service_of_cgroup},
};

/// The units that run only a part of overlayd.
const PARTIAL_OVERLAYD_UNITS: [&str; 2] = ["overlayd-names", "overlayd-filter"];

/// A process in the host's network namespace, by its directory in /proc.
struct Process(PathBuf);

impl Process {
    fn all() -> Result<Vec<Self>> {
        let own_network = fs::read_link("/proc/self/ns/net")?;
        let is_on_host =
            |dir: &PathBuf| fs::read_link(dir.join("ns/net")).is_ok_and(|net| net == own_network);
        Ok(fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).filter(is_on_host).map(Self).collect())
    }

    fn text(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    fn name(&self) -> String {
        self.text("comm").trim().to_owned()
    }

    /// Returns whether a daemon has just forked this process, in order to run another program.
    fn is_fork(&self) -> bool {
        let status = self.text("status");
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        parent.is_none_or(|parent| Self(Path::new("/proc").join(parent.trim())).name() == self.name())
    }

    /// Returns the name of the systemd service whose cgroup has the process.
    fn unit(&self) -> Option<String> {
        service_of_cgroup(&self.text("cgroup"))
    }

    fn arguments(&self) -> Vec<String> {
        self.text("cmdline").split_terminator('\0').skip(1).map(str::to_owned).collect()
    }

    fn environment(&self) -> BTreeMap<String, String> {
        let text = self.text("environ");
        let pairs = text.split('\0').filter_map(|variable| variable.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Resolves a path in the daemon's settings.
    fn resolve(&self, path: &str) -> Result<PathBuf> {
        Ok(fs::read_link(self.0.join("cwd"))?.join(path))
    }

    /// Returns the release of Weft that the process runs, or `None` if it runs another program.
    async fn version(&self, service: Service) -> Result<Option<String>> {
        // The binary's owner must not gain root, so it runs as the process's user. That user may not follow
        // the link `exe` of a process with capabilities, but can execute a file that is already open.
        let owner = fs::metadata(&self.0)?;
        let mut command = Command::new("/proc/self/fd/0");
        command.stdin(fs::File::open(self.0.join("exe"))?).uid(owner.uid()).gid(owner.gid());

        // flanneld prints its version in the same form as overlayd, but rejects `-reserve-subnet`.
        let (arguments, prefix) = match service {
            Service::Store => (&["--version"][..], "Git SHA: weft-store-"),
            Service::Overlayd => (&["-reserve-subnet", "-version"][..], "v"),
        };
        let output =
            timeout(SUBPROCESS_TIMEOUT, command.args(arguments).env_clear().kill_on_drop(true).output());
        let output = output.await.context("it does not print its version")??;

        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let version = text.lines().find_map(|line| line.strip_prefix(prefix)?.split([' ', '+']).next());
        Ok(version.filter(|_| output.status.success()).map(str::to_owned))
    }
}

/// Inspects the daemons of this host.
pub(in crate::host) async fn find() -> Result<Installation> {
    let mut installation = Installation { unfinished: switch::unfinished()?, ..Installation::default() };
    let peer_port_owner = port_owner(PEER, &[]);

    for process in Process::all()? {
        let name = process.name();
        if process.is_fork() || process.name() != name {
            continue;
        }

        let is_partial = process.unit().is_some_and(|unit| PARTIAL_OVERLAYD_UNITS.contains(&unit.as_str()));
        let service = if Some(&name) == peer_port_owner.as_ref() {
            Service::Store
        } else if (name.contains("overlayd") || name.contains("flanneld")) && !is_partial {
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
    ensure!(process.0.ends_with(unit.get("MainPID")) && unit.get("Transient") != "yes", NO_UNIT);

    let version = process.version(service).await?;
    let version = version
        .context("it is not Weft's binary, or is older than 0.7.0: replace it, as in `cli help migration`")?;

    let (own_unit, mut flags) = if name == service.name() {
        (None, flags_of_packaged_unit(process, service, &unit)?)
    } else {
        let (own_unit, flags) = flags_of_own_unit(process, service, name, &unit)?;
        (Some(own_unit), flags)
    };

    // The agent reads these files from another working directory.
    for flag in ["trusted-ca-file", "peer-cert-file", "peer-key-file", "kubeconfig-file"] {
        if let Some(path) = flags.get_mut(flag).filter(|path| !path.is_empty()) {
            *path = process.resolve(path)?.display().to_string();
        }
    }

    let (ca_flags, certificate_flag) = match service {
        Service::Store => (&["trusted-ca-file", "peer-trusted-ca-file"][..], "cert-file"),
        Service::Overlayd => (&["etcd-cafile"][..], "etcd-certfile"),
    };
    let path_of = |flag: &str| {
        let missing =
            || format!("it has no --{flag}, and `cli cluster` needs TLS: see `cli help manual-install`");
        process.resolve(flags.get(flag).with_context(missing)?)
    };
    let certificates_in = |flag: &str| {
        let path = path_of(flag)?;
        let read = || only_certificates(&fs::read(&path)?);
        read().with_context(|| path.display().to_string())
    };
    let authorities = ca_flags.iter().map(|flag| certificates_in(flag)).collect::<Result<_>>()?;
    let certificate = certificates_in(certificate_flag)?;
    let ca_key = Some(path_of(ca_flags[0])?.with_file_name("ca-key.pem")).filter(|key| key.exists());

    let (state_dir, network_config) = match service {
        Service::Store => (data_to_move(process, &flags)?, None),
        Service::Overlayd => overlayd_state(process, &flags)?,
    };
    let shown = |path: PathBuf| path.display().to_string();
    let daemon = Daemon {
        service,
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

/// Returns the certificates in a PEM file. The file may also have a private key, which must not leave the
/// host.
pub(in crate::host) fn only_certificates(file: &[u8]) -> Result<String> {
    let mut blocks = pem::parse_many(file)?;
    blocks.retain(|block| block.tag() == "CERTIFICATE");
    Ok(pem::encode_many_config(&blocks, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF)))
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
fn data_to_move(process: &Process, flags: &BTreeMap<String, String>) -> Result<Option<PathBuf>> {
    let default = format!("{}.etcd", flags.get("name").map_or("default", String::as_str));
    let data = process.resolve(flags.get("data-dir").unwrap_or(&default))?;
    let data = data.canonicalize().with_context(|| data.display().to_string())?;
    let shown = data.display();
    let packaged = Path::new(files::DATA);

    let old = fs::metadata(&data)?;
    if fs::metadata(packaged).is_ok_and(|new| (new.dev(), new.ino()) == (old.dev(), old.ino())) {
        return Ok(None);
    }
    ensure!(aside::has_data(&data), "its data is not in {shown}");
    ensure!(!aside::has_data(packaged), "{} has the data of another member: move that away", files::DATA);

    // Copying would take long, and would move the data off the disk that was chosen for it.
    let target = packaged.ancestors().find_map(|dir| fs::metadata(dir).ok()).context(files::DATA)?;
    if target.dev() != old.dev() {
        bail!(
            "its data is on another file system than {0}. Mount it there too, now and in /etc/fstab: mkdir \
             -p {0} && mount --bind {shown} {0}",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_key_beside_a_certificate_stays_on_the_host() -> Result<()> {
        let block = |kind| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let pem = [block("PRIVATE KEY"), block("CERTIFICATE"), block("EC PRIVATE KEY")].concat();
        assert_eq!(only_certificates(pem.as_bytes())?, block("CERTIFICATE"));
        Ok(())
    }
}
