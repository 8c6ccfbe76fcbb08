//! `cli watch-containers`: a per-host service that writes the list of containers to a file, from which
//! overlayd creates DNS records. It also reconciles the [`weft` network](network).
//!
//! It is separate from overlayd because access to a runtime's socket is equivalent to root. It listens on no
//! socket, and passes on only an [`overlay_api::containers::List`].
//!
//! | module | what it does |
//! |---|---|
//! | [`engine`] | watches Docker or podman through their event streams |
//! | [`cni`] | watches the state files of Weft's CNI plugin |
//! | [`discovery`] | adds the labels that the administrator has chosen to share |
//! | [`ingress`] | adds the state of an entry host's routes and certificates |
//! | [`backups`] | adds the state of the scheduled backups |

mod backups;
mod cni;
mod discovery;
mod engine;
mod ingress;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::Args;
use cli_common::{output::print_stderr, runtime::with_runtime};
use cli_protocol::cluster::files::OVERLAYD_ENV;
use nix::time::ClockId;
use overlay_api::{
    backups::Statuses,
    config::DEFAULT_CONTAINER_LIST,
    containers::{
        ALLOW, Container, INTERNAL, List, ListVersion, Name, OWN_DNS, Runtime, Text, discovery::Metadata,
        file::Writer,
    },
    domains::Report,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use weft_common::{
    host::boot_id,
    watchdog::{self, Progress},
};

use self::discovery::LabelSharing;
use crate::{flannel_plugin, network, runtime_api::docker::SOCKET};

/// How long to wait for all runtimes before writing the first list. overlayd keeps the previous process's
/// list for longer than this.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum interval between writes. Changes within it are batched.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Watch this host's containers, and list them in a file for overlayd's DNS
#[derive(Debug, Args)]
#[command(after_help = "\
weft-containers.service runs this command. The list is valid only while it runs. It waits for runtimes that \
are not running. While weft-network.service is active, it also maintains the weft network.

Exit codes: 1 the list cannot be written; 2 usage")]
pub struct WatchContainersArgs {
    /// File to write; must match overlayd's -containers-file
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONTAINER_LIST)]
    list: PathBuf,
    /// Docker's socket; '' for none
    #[arg(long, value_name = "SOCKET", default_value = SOCKET)]
    docker: String,
    /// podman's socket; '' for none
    #[arg(long, value_name = "SOCKET", default_value = "/run/podman/podman.sock")]
    podman: String,
    /// The dataDir of the CNI plugin; '' for none
    #[arg(long, value_name = "DIR", default_value = flannel_plugin::DATA_DIR)]
    cni_state: String,
    /// overlayd's settings file, which names the labels to share for the discovery API; '' for none
    #[arg(long, value_name = "FILE", default_value = OVERLAYD_ENV)]
    settings: String,
}

/// The last known state of one runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RuntimeState {
    containers: Vec<Container>,
    /// The labels and ports of the containers, by ID.
    metadata: BTreeMap<Text, Arc<Metadata>>,
    /// The PIDs of the containers, by ID.
    pids: BTreeMap<Text, u32>,
    /// Whether the runtime's first listing has containers that have not been inspected yet.
    is_partial: bool,
    /// The Compose services, or `None` until the runtime has listed them.
    services: Option<BTreeSet<Name>>,
    /// The names of the stopped containers.
    stopped: BTreeSet<Name>,
    /// The Compose service of each container that waits to be restarted.
    restarting: Vec<Name>,
    /// The labels of which overlayd must know in advance, and that a container in any state has.
    flags: BTreeSet<&'static str>,
    is_unreachable: bool,
}

/// The runtimes, most authoritative first: podman may also serve Docker's socket, and calls CNI plugins.
const RUNTIMES: [Runtime; 3] = [Runtime::Podman, Runtime::Docker, Runtime::Cni];

/// The state of each of [`RUNTIMES`], or `None` before its first report.
type RuntimeStates = [Option<RuntimeState>; RUNTIMES.len()];

/// Runs until the list cannot be written.
pub fn run(args: &WatchContainersArgs) -> Result<Infallible> {
    watchdog::start()?;
    with_runtime(false, run_async(args))?
}

async fn run_async(args: &WatchContainersArgs) -> Result<Infallible> {
    let failed = || format!("cannot write the container list to {}", args.list.display());
    let writer = Writer::new(&args.list).with_context(failed)?;
    let (sender, states) = watch::channel(RuntimeStates::default());
    let (reporter, reports) = watch::channel(None);
    let (backups_sender, backups) = watch::channel(Statuses::new());
    let follow = |index: usize, path: &str| {
        let sender = &sender;
        let path = PathBuf::from(path);
        let report = move |state: RuntimeState| {
            sender.send_if_modified(|states| states[index].replace(state.clone()) != Some(state));
        };
        async move { follow(RUNTIMES[index], &path, &report).await }
    };
    tokio::select! {
        never = follow(0, &args.podman) => never,
        never = follow(1, &args.docker) => never,
        never = follow(2, &args.cni_state) => never,
        never = network::reconcile_while_enabled(Path::new(&args.docker)) => never,
        never = ingress::follow(reporter) => never,
        never = backups::follow(backups_sender) => never,
        never = report_progress() => never,
        written = write(writer, LabelSharing::new(Path::new(&args.settings)), states, reports, backups) => {
            written.with_context(failed)
        }
    }
}

/// Tells the watchdog that no other part of the service blocks. All parts run in one task.
async fn report_progress() -> Infallible {
    let progress = Progress::expect("the list of containers");
    loop {
        sleep(Duration::from_secs(1)).await;
        progress.advance();
    }
}

async fn follow(runtime: Runtime, path: &Path, report: &dyn Fn(RuntimeState)) -> Infallible {
    match runtime {
        _ if path.as_os_str().is_empty() => {
            report(RuntimeState::default());
            std::future::pending::<Infallible>().await
        }
        Runtime::Cni => cni::follow(path, report).await,
        _ => engine::follow(runtime, path, report).await,
    }
}

async fn write(
    mut writer: Writer,
    mut sharing: LabelSharing,
    mut states: watch::Receiver<RuntimeStates>,
    mut reports: watch::Receiver<Option<Report>>,
    mut backups: watch::Receiver<Statuses>,
) -> Result<Infallible> {
    let _ = timeout(FIRST_LIST_TIMEOUT, states.wait_for(|states| states.iter().all(Option::is_some))).await;
    let mut left_out = 0;
    let mut previous = List::default();
    loop {
        let mut list =
            List { has_wide_range: network::has_wide_range(), ..merge(&states.borrow_and_update()) };
        list.ingress = reports.borrow_and_update().clone().map(Box::new);
        list.backups = backups.borrow_and_update().clone();
        list.version = previous.version;
        if list.version.is_none() || list.containers != previous.containers {
            list.version = new_version();
        }
        previous.clone_from(&list);

        let metadata = states.borrow().iter().flatten().flat_map(|state| state.metadata.clone()).collect();
        sharing.write(&mut writer, &list, &metadata)?;
        if std::mem::replace(&mut left_out, list.left_out) == 0 && left_out > 0 {
            print_stderr(format_args!(
                "the list is full with {} containers: the others get no DNS names",
                list.containers.len()
            ));
        }
        sleep(MIN_WRITE_INTERVAL).await;
        tokio::select! {
            changed = states.changed() => changed?,
            changed = reports.changed() => changed?,
            changed = backups.changed() => changed?,
            () = sharing.changed() => {}
        }
    }
}

/// Returns a version that is newer than those of all earlier lists in this boot, even those of another
/// process.
fn new_version() -> Option<ListVersion> {
    let boot = boot_id()?.try_into().ok()?;
    let uptime = Duration::from(ClockId::CLOCK_BOOTTIME.now().ok()?);
    Some(ListVersion { boot, generation: uptime.as_millis().try_into().ok()? })
}

fn merge(states: &RuntimeStates) -> List {
    let mut ids = BTreeSet::new();
    let all = states.iter().flatten().flat_map(|state| &state.containers);
    let containers = all.filter(|container| ids.insert(&container.id)).cloned().collect();
    let unreachable = RUNTIMES
        .into_iter()
        .zip(states)
        .filter(|(_, state)| state.as_ref().is_none_or(|state| state.is_unreachable));
    let list = List::new(containers, unreachable.map(|(runtime, _)| runtime).collect());
    let [has_protected, has_internal, has_own_dns] = [ALLOW, INTERNAL, OWN_DNS]
        .map(|label| states.iter().flatten().any(|state| state.flags.contains(label)));
    let is_complete = |state: &RuntimeState| state.services.is_some() && !state.is_partial;
    let answered =
        RUNTIMES.into_iter().zip(states).filter(|(_, state)| state.as_ref().is_some_and(is_complete));
    let answered = answered.map(|(runtime, _)| runtime).collect();

    List { has_internal, has_protected, has_own_dns, answered, ..list }
        .with_services(states.iter().flatten().flat_map(|state| state.services.iter().flatten().cloned()))
        .with_restarting(states.iter().flatten().flat_map(|state| state.restarting.iter().cloned()))
        .with_stopped(states.iter().flatten().flat_map(|state| state.stopped.iter().cloned()))
        .with_pids(states.iter().flatten().flat_map(|state| state.pids.clone()))
}

#[cfg(test)]
mod tests {
    use overlay_api::containers::Text;

    use super::*;

    #[test]
    fn merge_deduplicates_containers_and_reports_unreachable_runtimes() {
        let container = |runtime| Container::new(Text::lossy("0123456789ab"), runtime, None, vec![]);
        let state =
            |runtime| Some(RuntimeState { containers: vec![container(runtime)], ..RuntimeState::default() });
        let list = merge(&[state(Runtime::Podman), None, state(Runtime::Cni)]);
        assert_eq!(list, List::new(vec![container(Runtime::Podman)], vec![Runtime::Docker]));
    }
}
