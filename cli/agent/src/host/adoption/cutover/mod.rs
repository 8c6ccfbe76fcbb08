//! Handles the requests of a [cutover], and runs the watchdog that completes it without the operator.
//!
//! The requests and the watchdog are separate processes, which take turns through a lock file. [`host`]
//! carries out the steps, and [`data`] converts the member's data.

mod data;
mod host;

use std::{fs::File, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use cli_common::{exit::Exit, output::print_stderr};
use cli_protocol::cluster::{
    adoption::{
        Switch,
        cutover::{self, Engine, Excerpt, Member as _, Order, Phase, Plan, Progress, TIMEOUT_S},
    },
    files,
};
use nix::fcntl::{Flock, FlockArg};
use tokio::time::{Instant, sleep};

use self::host::Host;
use crate::host::aside;

/// The lock file. It grows by a byte whenever the operator's command shows that it is still at work.
const LOCK: &str = "/run/weft-cutover.lock";
/// How often the watchdog looks at the cutover.
const INTERVAL: Duration = Duration::from_millis(500);

fn lock() -> Result<Flock<File>> {
    let file = File::options().append(true).create(true).mode(0o600).open(LOCK).context(LOCK)?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| error).context(LOCK)
}

/// Does the work of a request about the cutover `id`. With `renews`, the host's timeout then begins anew.
async fn with_host<T>(id: &str, renews: bool, work: impl AsyncFnOnce(&mut Host) -> Result<T>) -> Result<T> {
    let mut lock = lock()?;
    let mut host = Host::load()?.filter(|host| host.plan.id == id).context("it has no such cutover")?;
    let result = work(&mut host).await?;
    if renews {
        lock.write_all(b".").context(LOCK)?;
    }
    Ok(result)
}

pub(super) fn progress() -> Result<Option<Progress>> {
    Ok(Host::load()?.map(|host| host.progress()))
}

/// Stages everything, and rehearses the conversion. The old member keeps running.
pub(in crate::host) async fn prepare(plan: &Plan, switch: Option<&Switch>) -> Result<()> {
    let _lock = lock()?;
    ensure!(progress()?.is_none_or(|last| last.has_ended()), "its last cutover has not ended");
    // A cutover that fails deletes the new store's data.
    let is_taken = plan.to == Engine::Store && aside::has_data(Path::new(files::DATA));
    ensure!(!is_taken, "{} has the data of another member: move that away", files::DATA);
    Host::create(plan)?.prepare(switch).await
}

pub(in crate::host) async fn obey(id: &str, order: &Order) -> Result<Progress> {
    with_host(id, order.renews(), async |host: &mut Host| {
        cutover::obey(host, order).await?;
        Ok(host.progress())
    })
    .await
}

pub(in crate::host) async fn read(id: &str, excerpt: Excerpt) -> Result<Option<String>> {
    with_host(id, true, async |host: &mut Host| host.data().read(excerpt).await).await
}

pub(in crate::host) async fn receive(id: &str, offset: u64, chunk: &str) -> Result<()> {
    with_host(id, true, async |host: &mut Host| host.data().receive(offset, chunk)).await
}

/// Runs `cli host cutover`, from the moment at which the old member stops until the cutover has ended.
pub(in crate::host) async fn watch() -> Result<Exit> {
    let is_under_way = |host: &Host| !matches!(host.progress().phase, Phase::Prepared | Phase::Ended(_));
    let mut renewals = 0;
    let mut last_renewal = Instant::now();

    while Host::load()?.is_some_and(|host| is_under_way(&host)) {
        sleep(INTERVAL).await;
        let lock = lock()?;
        let Some(mut host) = Host::load()?.filter(is_under_way) else { break };

        let count = lock.metadata()?.len();
        if count != renewals {
            (renewals, last_renewal) = (count, Instant::now());
        }
        let phase = host.progress().phase;
        let timeout =
            if phase == Phase::Started { host.start_timeout() } else { Duration::from_secs(TIMEOUT_S) };

        if let Err(error) = cutover::tick(&mut host, last_renewal.elapsed() > timeout).await {
            print_stderr(format_args!("{error:#}"));
        }
        let next = host.progress().phase;
        if next != phase {
            print_stderr(format_args!("the cutover has gone from the phase {phase:?} to {next:?}"));
        }
    }
    Ok(Exit::Success)
}
