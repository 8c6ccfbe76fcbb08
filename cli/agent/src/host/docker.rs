//! Configures Docker on this host for `cli cluster`: inspects its settings, assigns the host's subnet to it,
//! and rolls back if Docker then fails to start. It also undoes the configuration when the host leaves the
//! cluster.
//!
//! The configuration consists of two systemd drop-ins. [`DROP_IN`] is a symlink to the packaged
//! `docker.conf`. The optional [`COMMAND_DROP_IN`] overrides dockerd's command line.

use std::{collections::BTreeMap, fs, io, net::Ipv4Addr, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::{
    output::last_line,
    process::Process,
    replace::{replace, write_durably},
    run::stdout,
};
use cli_protocol::cluster::{
    adoption, dockerd,
    dockerd::{COMMAND_DROP_IN, DROP_IN, Setup},
    files, settings,
    wire::{Docker, DockerOption, PartialFailures},
};
use overlay::exports::host::Netlink;
use overlay_api::{
    runtimes::slices::NAMED_BRIDGE,
    wire::env::{Previous, SubnetFile, variables},
};
use overlay_types::{Family, Subnet};
use serde_json::Value;

use super::{
    containers::{self, RunningContainers},
    dns::{self, set_settings},
    prefix,
    system::{self, remove},
    unit::Unit,
};
use crate::{network, runtime_api};

const BRIDGE: &str = "docker0";
const DAEMON_JSON: &str = "/etc/docker/daemon.json";
/// Docker's database of networks, below its data root. It remembers docker0's address until Docker is given
/// another.
const NETWORK_DB: &str = "network/files/local-kv.db";
/// The environment file that [`DROP_IN`] writes.
const SUBNET_VARIABLES: &str = "/run/docker-subnet.env";
const SNAP: &str = "snap.docker.dockerd";
/// The timeout for starting or stopping Docker or its containers.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(120);

fn read_or_empty(path: impl AsRef<Path>) -> String {
    weft_common::text::read_lossy(path).unwrap_or_default()
}

impl Unit {
    /// Returns the unit's command line without Weft's drop-ins. Variables are not expanded.
    fn original_command(&self) -> String {
        // If `DROP_IN` is a copy instead of Weft's symlink, it belongs to the operator.
        let is_ours = |path: &str| path == COMMAND_DROP_IN || path == DROP_IN && is_linked();
        let paths = [self.get("FragmentPath")].into_iter().chain(self.get("DropInPaths").split_whitespace());
        let from_unit_files = paths
            .filter(|path| !is_ours(path))
            .filter_map(|path| exec_start(&read_or_empty(path)))
            .next_back();
        from_unit_files.unwrap_or_else(|| {
            let argv =
                self.get("ExecStart").split_once("argv[]=").and_then(|(_, rest)| rest.split_once(" ;"));
            argv.map_or("", |(command, _)| command).to_owned()
        })
    }

    /// Returns the unit's environment, without the variables that [`DROP_IN`] adds, and without those in the
    /// `skipped` files.
    fn environment(&self, skipped: &[String]) -> BTreeMap<String, String> {
        // systemd uses shell-style quoting: `A=1 "B=2 3"`.
        let parts = self.get("Environment").split('"').enumerate();
        let words = parts
            .flat_map(|(index, part)| if index % 2 == 1 { vec![part] } else { part.split(' ').collect() });
        let pairs = words.filter_map(|word| word.split_once('='));
        let mut all: BTreeMap<_, _> =
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let is_read = |path: &&str| *path != SUBNET_VARIABLES && !skipped.iter().any(|other| other == path);
        all.extend(self.environment_files().filter(is_read).flat_map(|path| variables(&read_or_empty(path))));
        all
    }
}

fn is_linked() -> bool {
    fs::read_link(DROP_IN).is_ok_and(|target| target == Path::new(&prefix::path(files::DOCKER_CONF)))
}

/// Returns the last `ExecStart` command in a unit file.
fn exec_start(unit: &str) -> Option<String> {
    let lines: Vec<&str> = unit.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
    let joined = lines.join("\n").replace("\\\n", " ");
    let (_, command) = joined
        .lines()
        .filter_map(|line| line.split_once('='))
        .rfind(|(name, _)| name.trim() == "ExecStart")?;
    Some(command.trim().to_owned()).filter(|command| !command.is_empty())
}

/// Rewrites each word `${NAME}` whose variable is not set as `$NAME`. systemd expands the first form to an
/// empty argument, which dockerd rejects, and the second to nothing.
fn without_empty_arguments(command: &str, environment: &BTreeMap<String, String>) -> String {
    let rewrite = |word: &str| match word.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        Some(name) if is_lost(name, environment) => format!("${name}"),
        _ => word.to_owned(),
    };
    command.split(' ').map(rewrite).collect::<Vec<_>>().join(" ")
}

/// Whether `name` is a variable that neither `environment` nor [`DROP_IN`] sets.
fn is_lost(name: &str, environment: &BTreeMap<String, String>) -> bool {
    let is_name = name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
    let is_supplied = ["FLANNEL_SUBNET", "FLANNEL_MTU"].contains(&name);
    is_name && !is_supplied && !environment.contains_key(name)
}

/// Returns a variable that is not set, and that would leave an argument such as `--mtu=${MTU}` incomplete.
fn lost_value(command: &str, environment: &BTreeMap<String, String>) -> Option<String> {
    let command = without_empty_arguments(command, environment);
    let mut names = command.split("${").skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    names.find(|name| is_lost(name, environment)).map(str::to_owned)
}

/// Collects the dockerd options that matter to Weft from a command line and from the configuration file that
/// it uses.
fn options(
    command: &str,
    environment: &BTreeMap<String, String>,
    read: impl Fn(&str) -> String,
) -> Vec<DockerOption> {
    let args = command.split_whitespace().flat_map(|arg| {
        let variable = arg.strip_prefix('$').and_then(|name| environment.get(name.trim_matches(['{', '}'])));
        variable.map_or(arg, String::as_str).split_whitespace()
    });
    let mut args = args.map(|arg| arg.trim_matches(['"', '\''])).peekable();
    let mut found = Vec::new();
    let mut file = DAEMON_JSON;
    while let Some(arg) = args.next() {
        let Some(option) = arg.strip_prefix('-') else { continue };
        let (name, value) = option.split_once('=').unwrap_or_else(|| {
            (option, args.next_if(|next| !next.starts_with(['-', '$'])).unwrap_or("true"))
        });
        let value = value.trim_matches(['"', '\'']);
        match name.trim_start_matches('-') {
            "config-file" => file = value,
            name => {
                let name = if name == "b" { "bridge" } else { name };
                found.push(DockerOption { name: name.to_owned(), value: value.to_owned(), file: None });
            }
        }
    }
    // If the file is not valid JSON, Docker itself reports that.
    let settings: BTreeMap<String, Value> = serde_json::from_str(&read(file)).unwrap_or_default();
    found.extend(settings.into_iter().map(|(name, value)| {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        DockerOption { name, value, file: Some(file.to_owned()) }
    }));
    found.retain(|option| dockerd::is_relevant(&option.name));
    found
}

/// Returns the unit of the dockerd in the host's network namespace. A rootless or containerized dockerd is
/// ignored.
fn running_unit() -> Option<String> {
    Process(network::docker::dockerd_proc_dir()?).unit()
}

/// Returns the address and prefix length of docker0.
async fn bridge() -> Option<(Ipv4Addr, u8)> {
    let bridge = Netlink::open().ok()?.container_bridge(BRIDGE).await.ok()??;
    let (address, len) = bridge.addresses.first()?.split_once('/')?;
    address.parse().ok().zip(len.parse().ok())
}

/// Returns the value of `option`, which must end with `=`, on the running dockerd's command line.
fn started_with(option: &str) -> Option<String> {
    let cmdline = read_or_empty(network::docker::dockerd_proc_dir()?.join("cmdline"));
    cmdline.split('\0').filter_map(|arg| arg.strip_prefix(option)).next_back().map(str::to_owned)
}

/// Returns Docker's current state, or `None` if it has no unit on this host.
pub(super) async fn inspect() -> Option<Docker> {
    let running = running_unit();
    let mut names = running.as_deref().into_iter().chain(["docker", SNAP]);
    let (name, unit) = loop {
        let name = names.next()?;
        if let Some(unit) = Unit::loaded(name).await {
            break (name, unit);
        }
    };
    let is_running = unit.get("ActiveState") == "active";
    let environment = unit.environment(&[]);
    let command = without_empty_arguments(&unit.original_command(), &environment);
    let (bridge, bridge_len) = bridge().await.unzip();
    let (mut networks_without_host, mut running) = Default::default();
    if is_running {
        networks_without_host = network::docker::networks_without_host().await.unwrap_or_default();
        running = RunningContainers::snapshot().await.unwrap_or_default();
    }
    Some(Docker {
        is_running,
        has_failed: unit.get("ActiveState") == "failed" || unit.get("SubState") == "auto-restart",
        other_unit: (name != "docker").then(|| name.to_owned()),
        options: options(&command, &environment, |path| read_or_empty(path)),
        command,
        command_drop_in: read_or_empty(COMMAND_DROP_IN),
        bridge,
        bridge_len,
        asks_overlayd: bridge.is_some_and(|address| started_with("--dns=") == Some(address.to_string())),
        mtu: started_with("--mtu=").and_then(|mtu| mtu.parse().ok()),
        has_ipv6: started_with("--fixed-cidr-v6=").is_some(),
        networks_without_host,
        containers: RunningContainers::restart_impact(&running, bridge),
    })
}

async fn run_checked(command: &[&str]) -> Result<()> {
    stdout(command, START_STOP_TIMEOUT).await.map(drop)
}

/// Creates or removes the [`DROP_IN`] symlink. Writes `command_drop_in` to [`COMMAND_DROP_IN`], or removes
/// that file if the text is empty.
async fn set_drop_ins(link: bool, command_drop_in: &str) -> Result<()> {
    // Remove `COMMAND_DROP_IN` first, because it does not work without `DROP_IN`.
    if command_drop_in.is_empty() {
        remove(COMMAND_DROP_IN)?;
    }
    if link && !is_linked() {
        fs::create_dir_all(Path::new(DROP_IN).with_file_name(""))?;
        symlink(prefix::path(files::DOCKER_CONF), DROP_IN).context(DROP_IN)?;
    } else if !link && is_linked() {
        remove(DROP_IN)?;
    }
    if !command_drop_in.is_empty() {
        replace(Path::new(COMMAND_DROP_IN), command_drop_in).context(COMMAND_DROP_IN)?;
    }
    run_checked(&["systemctl", "daemon-reload"]).await
}

/// Stops the containers if `live-restore` is on. They would outlive dockerd, which keeps the old network
/// while they run.
async fn stop_if_live_restore(docker: &Docker, running: &RunningContainers) {
    if docker.is_on("live-restore") {
        running.stop().await;
    }
}

async fn restart() -> Result<()> {
    // systemd refuses a fourth start within a minute.
    for unit in ["docker.service", "docker.socket"] {
        let _ = run_checked(&["systemctl", "reset-failed", unit]).await;
    }
    if run_checked(&["systemctl", "restart", "docker"]).await.is_ok() {
        return Ok(());
    }
    // `packaging/docker.conf` says why the first start can fail with IPv6.
    let has_ipv6 = SubnetFile::parse(&read_or_empty(files::SUBNET_ENV)).subnet(Family::V6).value.is_some();
    if has_ipv6 && run_checked(&["systemctl", "start", "docker"]).await.is_ok() {
        return Ok(());
    }
    // If dockerd was never started, its last line is from its previous clean shutdown.
    match system::last_log_line("docker").await {
        Some(line) if !line.contains("level=info") => {
            bail!("Docker failed to start: {}", last_line(&line))
        }
        _ => bail!("Docker failed to start (journalctl -u docker)"),
    }
}

/// Restarts Docker if it runs, and starts the containers that were running. Returns those that have failed.
pub(super) async fn restart_if_running() -> Result<Vec<String>> {
    let Some(docker) = inspect().await.filter(|docker| docker.is_running) else { return Ok(Vec::new()) };
    let running = RunningContainers::snapshot().await.context("Docker")?;
    stop_if_live_restore(&docker, &running).await;
    restart().await?;
    Ok(running.restore().await)
}

/// Gives Docker's unit the host's subnet, divided according to `new_settings` if given. With
/// `should_restart`, restarts Docker, and rolls back if that fails.
pub(super) async fn configure(should_restart: bool, new_settings: Option<&str>) -> Result<PartialFailures> {
    let subnet_env = read_or_empty(files::SUBNET_ENV);
    let former_settings = fs::read_to_string(settings::FILE).ok();
    let Some(docker) = inspect().await else {
        set_settings(new_settings)?;
        if !Path::new(DROP_IN).exists() {
            set_drop_ins(true, "").await?;
        }
        return Ok(PartialFailures::default());
    };
    let gateway = dockerd::gateway(&subnet_env);
    ensure!(
        gateway.is_some() || !should_restart,
        "the host has no subnet for Docker: journalctl -u overlayd"
    );
    let was_linked = is_linked();
    let running = if should_restart {
        RunningContainers::snapshot().await.context("Docker")?
    } else {
        RunningContainers::default()
    };
    match Setup::determine(&docker, &subnet_env) {
        Setup::DropIns(command_drop_in) => set_drop_ins(true, &command_drop_in).await?,
        Setup::ByOperator => {}
        Setup::Impossible(why) => bail!(why),
    }
    set_settings(new_settings)?;
    if !should_restart {
        return Ok(PartialFailures::default());
    }
    let members = network::docker::MemberSnapshot::take().await;
    containers::withdraw_dns_records().await?;
    stop_if_live_restore(&docker, &running).await;
    let restarted = restart().await;
    containers::restore_dns_records();
    let why = match (restarted, bridge().await.map(|(address, _)| address)) {
        (Err(error), _) => error.to_string(),
        (Ok(()), bridge_address) if bridge_address == gateway => {
            // The containers need the `weft` network before they start. Errors are ignored here, because the
            // DNS step reports them if the host is configured for that network.
            let _ = network::apply_to_docker().await;
            return Ok(PartialFailures([running.restore().await, members.lost_macs().await].concat()));
        }
        (Ok(()), bridge_address) => {
            let bridge_address =
                bridge_address.map_or("no address".to_owned(), |address| address.to_string());
            format!(
                "after a restart docker0 has {bridge_address}, which is not in the host's subnet: systemctl \
                 cat docker"
            )
        }
    };
    let roll_back = async {
        former_settings.map_or_else(|| remove(settings::FILE), |text| set_settings(Some(&text)))?;
        set_drop_ins(was_linked, &docker.command_drop_in).await
    };
    roll_back.await.with_context(|| format!("{why}. The rollback failed"))?;
    if let Err(error) = restart().await {
        bail!("{why}. The previous settings were restored, but Docker fails with them too. {error}");
    }
    let containers: String = running.restore().await.iter().flat_map(|line| ["; ", line]).collect();
    bail!("{why}. Docker is running with its previous settings again{containers}")
}

/// Returns the environment files below /run from which Docker's own unit takes the subnet, and the options
/// that Docker has without them. overlayd or `mk-docker-opts.sh` writes such a file.
pub(super) async fn subnet_files() -> Result<(Vec<String>, Vec<DockerOption>)> {
    let Some(unit) = Unit::loaded("docker").await else { return Ok(Default::default()) };
    let command = unit.original_command();
    let has_subnet = |path: &&str| {
        let is_generated = ["/run/", "/var/run/"].iter().any(|dir| path.starts_with(dir));
        is_generated && *path != SUBNET_VARIABLES && Previous::parse(&read_or_empty(path)).subnet.is_some()
    };
    // `subnet.env` is missing after a reboot, and a command line with its variables keeps reading it.
    let is_replaced = |path: &&str| {
        if path.ends_with(files::SUBNET_ENV) { !command.contains("FLANNEL_SUBNET") } else { has_subnet(path) }
    };
    let paths: Vec<String> = unit.environment_files().filter(is_replaced).map(str::to_owned).collect();

    for drop_in in unit.get("DropInPaths").split_whitespace() {
        let is_read_later = drop_in.rsplit('/').next() > Some(adoption::DROP_IN_NAME);
        let is_ours = drop_in == DROP_IN && is_linked();
        ensure!(
            paths.is_empty()
                || !is_read_later
                || is_ours
                || !read_or_empty(drop_in).contains("EnvironmentFile"),
            "{drop_in} would override the adoption's settings for Docker: give it a name that sorts \
             before {}",
            adoption::DROP_IN_NAME
        );
    }

    let environment = unit.environment(&paths);
    if !paths.is_empty()
        && let Some(name) = lost_value(&command, &environment)
    {
        bail!(
            "Docker's unit uses ${{{name}}}, which nothing sets once Docker no longer reads {}: remove that \
             argument from the unit, and run `systemctl daemon-reload`",
            paths.join(" and ")
        );
    }
    let options = options(&command, &environment, |path| read_or_empty(path));
    Ok((paths, options))
}

/// Replaces Docker's own way to the subnet with Weft's drop-ins, without a restart.
pub(super) async fn take_over() -> Result<()> {
    let Some(unit) = Unit::loaded("docker").await else { return Ok(()) };
    let (replaced, _) = subnet_files().await?;
    if !replaced.is_empty() {
        // Those files may be missing when Docker starts, and root no longer owns `subnet.env`.
        let mut text =
            "# Written by `cli cluster adopt`. Docker takes its subnet from weft.conf, not from a file.\n\
            [Service]\nEnvironmentFile=\n"
                .to_owned();
        for (path, is_optional) in unit.optional_environment_files() {
            if path != SUBNET_VARIABLES && !replaced.iter().any(|other| other == path) {
                let prefix = if is_optional { "-" } else { "" };
                text.extend(["EnvironmentFile=", prefix, path, "\n"]);
            }
        }
        write_durably(Path::new(&adoption::drop_in("docker")), 0o644, text.as_bytes())?;
        run_checked(&["systemctl", "daemon-reload"]).await?;
    }

    let setup = inspect().await.map(|docker| Setup::determine(&docker, &read_or_empty(files::SUBNET_ENV)));
    let Some(Setup::DropIns(command_drop_in)) = setup else { return Ok(()) };
    set_drop_ins(true, &command_drop_in).await
}

/// Removes the `weft` network and its services, and returns Docker to its default addressing. overlayd must
/// be stopped first.
pub(super) async fn release() -> Result<PartialFailures> {
    let running = RunningContainers::snapshot().await.context("Docker")?;
    let netlink = Netlink::open()?;
    // Skip the first free network, which is for docker0. Avoid the overlay's range, so that the host can join
    // again.
    let overlay: Option<Subnet> =
        SubnetFile::parse(&read_or_empty(files::SUBNET_ENV)).network(Family::V4).parse();
    let mut spare = free_networks(&netlink).await.into_iter().skip(1);
    dns::release(spare.find(|network| overlay.is_none_or(|overlay| !overlay.overlaps(*network)))).await?;
    if fs::symlink_metadata(DROP_IN).is_err() {
        return Ok(PartialFailures(running.restore().await));
    }
    // Docker may be "activating" because it waits for a subnet.
    let should_run = Unit::loaded("docker")
        .await
        .is_some_and(|unit| ["active", "activating"].contains(&unit.get("ActiveState")));
    let docker = inspect().await.filter(|docker| docker.is_running && docker.other_unit.is_none());
    if let Some(docker) = &docker {
        stop_if_live_restore(docker, &running).await;
        if network::docker::has_custom_networks().await.is_ok_and(|has| !has)
            && let Ok(data_root) = data_root().await
        {
            run_checked(&["systemctl", "stop", "docker"]).await?;
            remove(&format!("{data_root}/{NETWORK_DB}"))?;
        } else if let Some(free) = free_networks(&netlink).await.first() {
            // The database also holds the operator's networks, so it cannot be deleted. Instead Docker is
            // started once with another address, which it remembers.
            let subnet_env = format!("FLANNEL_SUBNET={}/16\nFLANNEL_MTU=1500\n", free.first_host());
            fs::create_dir_all(Path::new(files::SUBNET_ENV).with_file_name(""))?;
            remove(files::SUBNET_ENV)?;
            fs::File::create_new(files::SUBNET_ENV)
                .and_then(|mut file| io::Write::write_all(&mut file, subnet_env.as_bytes()))?;
            // The drop-in has a dependency on overlayd, which must not start again.
            run_checked(&["systemctl", "restart", "--job-mode=ignore-requirements", "docker"]).await?;
        }
    }
    if should_run {
        run_checked(&["systemctl", "stop", "docker"]).await?;
    }
    let _ = netlink.delete_link(BRIDGE).await;
    remove(COMMAND_DROP_IN)?;
    remove(DROP_IN)?;
    run_checked(&["systemctl", "daemon-reload"]).await?;
    if should_run {
        restart().await?;
    }
    Ok(PartialFailures(running.restore().await))
}

async fn data_root() -> Result<String> {
    runtime_api::docker::Docker::connect(Path::new(runtime_api::docker::SOCKET)).await?.data_root().await
}

/// Returns the networks of Docker's default pool that the host does not use for anything else.
async fn free_networks(netlink: &Netlink) -> Vec<Subnet> {
    let Ok(mut used) = netlink.host_state(None, Some(Subnet::ANY)).await.map(|state| state.networks) else {
        return Vec::new();
    };
    used.retain(|used| ![BRIDGE, NAMED_BRIDGE].contains(&used.interface.as_str()) && used.network.len() > 0);
    let default_pool = (17..32).filter_map(|second_octet| Subnet::new([172, second_octet, 0, 0].into(), 16));
    default_pool.filter(|network| !used.iter().any(|used| used.network.overlaps(*network))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_exec_start_of_a_unit_wins() {
        let unit = "[Service]\nExecStartPre=/bin/true\nExecStart=\nExecStart = /usr/bin/dockerd \\\n\
            # why\n  \"--label=a b\"\n#ExecStart=x\n";
        assert_eq!(exec_start(unit).as_deref(), Some("/usr/bin/dockerd  \"--label=a b\""));
        assert_eq!(exec_start("[Service]\nEnvironment=A=1\n"), None);
    }

    #[test]
    fn variables_of_a_dropped_file_leave_no_empty_or_incomplete_argument() {
        let environment = BTreeMap::from([("LABEL".to_owned(), "a b".to_owned())]);
        let command =
            "/usr/bin/dockerd ${DOCKER_OPT_BIP} $DOCKER_OPT_MTU  --label ${LABEL} --mtu=${FLANNEL_MTU}";
        assert_eq!(
            without_empty_arguments(command, &environment),
            "/usr/bin/dockerd $DOCKER_OPT_BIP $DOCKER_OPT_MTU  --label ${LABEL} --mtu=${FLANNEL_MTU}"
        );
        assert_eq!(lost_value(command, &environment), None);

        for word in ["--ip-masq=${MASQ}", "\"${MASQ}\"", "${LABEL}${MASQ}"] {
            assert_eq!(lost_value(&format!("{command} {word}"), &environment).as_deref(), Some("MASQ"));
        }
    }

    #[test]
    fn options_are_read_from_variables_and_from_a_custom_config_file() {
        let unit = Unit("Environment=A=1 \"OPTIONS=-b br0 --live-restore\"\n".to_owned());
        let read = |path: &str| {
            assert_eq!(path, "/etc/other.json");
            r#"{"mtu": 1400, "bip": "10.0.0.1/24", "debug": true}"#.to_owned()
        };
        let found = options(
            "/usr/bin/dockerd -H fd:// $OPTIONS $NONE --config-file /etc/other.json",
            &unit.environment(&[]),
            read,
        );
        let found: Vec<_> = found
            .iter()
            .map(|option| (option.name.as_str(), option.value.as_str(), option.file.is_some()))
            .collect();
        assert_eq!(
            found,
            [
                ("bridge", "br0", false),
                ("live-restore", "true", false),
                ("bip", "10.0.0.1/24", true),
                ("mtu", "1400", true)
            ]
        );
    }
}
