//! Keeps this host's route in a cloud's route table, for the backends `aws-vpc` and `gce`. `docs/guides/clouds.md` describes them.
//!
//! The keeper works in rounds: it reads the routes, lets [`plan`] decide, and makes the changes. Nothing waits for it, so the
//! host keeps working while the cloud's API is away.
//!
//! | file | holds |
//! |---|---|
//! | [`plan`] | which routes to change, and when the next round is |
//! | `aws`, `gce` | the two [`Cloud`]s |
//! | `http` | requests, and what keeps credentials out of their errors |

mod aws;
mod gce;
mod http;
mod plan;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::config::network::{CloudConfig, Range};
use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use self::plan::{Change, Planner, Route, View};
use crate::problem::{Problems, stats};

/// The route tables of a cloud, as one host uses them.
trait Cloud: Send {
    /// Reads the routes. Lets this host forward, where the cloud can change that.
    fn read(&mut self) -> impl Future<Output = Result<View, CloudError>> + Send;

    /// Makes the route in `table` that leads `subnet` to this host, in place of `old`.
    fn set(
        &mut self,
        table: &str,
        subnet: Subnet,
        old: Option<&Route>,
    ) -> impl Future<Output = Result<(), CloudError>> + Send;

    /// A route that is gone already is no error.
    fn delete(&mut self, route: &Route) -> impl Future<Output = Result<(), CloudError>> + Send;
}

/// Why a call has failed. No text has a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum CloudError {
    /// It may pass by itself: no answer, throttling, or a change that the last read did not show yet.
    #[error("{0}")]
    Passing(String),
    /// Somebody must act. The text has the cure.
    #[error("{0}")]
    Lasting(String),
}

/// This host, and what it knows of the network.
pub(crate) struct CloudHost {
    pub network: Subnet,
    pub own: Subnet,
    /// Where in the network subnets are leased.
    pub range: Range,
    /// The address of the interface that carries the overlay. It identifies the network card in the cloud.
    pub address: IpAddr,
    /// The other hosts' leases, once they are listed.
    pub leases: watch::Receiver<Option<Vec<ProbeTarget>>>,
    /// The shortest time between two rounds that find nothing to do.
    pub resync: Duration,
}

/// Runs until the task is aborted. The route stays then.
pub(crate) async fn keep(config: CloudConfig, host: CloudHost) {
    match config {
        CloudConfig::Aws { tables } => Box::pin(keep_in(aws::Aws::new(tables, host.address), host)).await,
        CloudConfig::Gce => Box::pin(keep_in(gce::Gce::new(host.address), host)).await,
    }
}

async fn keep_in(mut cloud: impl Cloud, mut host: CloudHost) {
    if host.leases.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let mut planner = Planner::new(host.network, host.own, host.range.min..=host.range.max);
    let (mut troubles, mut lasting, mut failures) = (Problems::new(Code::CloudRoutes), Vec::new(), 0);
    loop {
        let (mut problems, mut passing) = (Vec::new(), Vec::new());
        let outcome = round(&mut cloud, &mut planner, &host).await;
        let has_read = outcome.is_ok();
        for error in outcome.unwrap_or_else(|error| vec![within("the routes cannot be read", error)]) {
            match error {
                CloudError::Passing(text) => passing.push(text),
                CloudError::Lasting(text) => problems.push(text),
            }
        }
        // A round that has seen nothing is no evidence that a problem has ended.
        if has_read || passing.is_empty() {
            lasting = problems;
        }
        failures = if passing.is_empty() { 0 } else { failures + 1 };
        debug!(failures, "checked the cloud's routes: {passing:?}");
        let told = passing.iter().filter(|_| failures >= plan::FAILURES_TO_TELL);
        let told = told.map(|text| format!("{text}; existing routes keep working, and overlayd tries again"));
        troubles.set(lasting.iter().cloned().chain(told));
        let hosts = host.leases.borrow().as_ref().map_or(0, Vec::len) + 1;
        tokio::time::sleep(plan::pause(host.resync, hosts, failures, rand::random())).await;
    }
}

/// Returns what is wrong after the changes; an error if the routes cannot be read.
async fn round(
    cloud: &mut impl Cloud,
    planner: &mut Planner,
    host: &CloudHost,
) -> Result<Vec<CloudError>, CloudError> {
    let view = cloud.read().await?;
    // After the routes: a host has its lease before it makes its route.
    let leased: BTreeSet<Subnet> = host.leases.borrow().iter().flatten().map(|lease| lease.subnet).collect();
    let plan = planner.plan(&view, &leased);
    let mut errors: Vec<_> =
        view.problems.iter().chain(&plan.problems).cloned().map(CloudError::Lasting).collect();
    if plan.is_waiting {
        errors.push(CloudError::Passing(format!(
            "the route to {} waits for the other hosts' leases",
            host.own
        )));
    }
    for change in &plan.changes {
        let (failure, outcome) = match *change {
            Change::Set { table, old, is_repair } => {
                let outcome = cloud.set(table, host.own, old).await;
                match (&outcome, old) {
                    (Ok(()), Some(old)) => warn!(
                        "the route to {} in {table} led to {}, and now leads here",
                        host.own, old.target
                    ),
                    (Ok(()), None) => info!("made the route to {} in {table}", host.own),
                    (Err(_), _) => {}
                }
                if let (Ok(()), Some(old)) = (&outcome, old) {
                    planner.note_replaced(old);
                }
                if is_repair && outcome.is_ok() {
                    stats::count_repair("route");
                }
                (
                    format!(
                        "the route to {} cannot be set in {table}, so other hosts miss this host's containers",
                        host.own
                    ),
                    outcome,
                )
            }
            Change::Delete(route) => {
                let outcome = cloud.delete(route).await;
                if outcome.is_ok() {
                    info!("deleted the route to {} in {}: its lease is gone", route.to, route.table);
                }
                (format!("routes of expired leases cannot be deleted in {}", route.table), outcome)
            }
        };
        if let Err(error) = outcome {
            let is_passing = matches!(error, CloudError::Passing(_));
            errors.push(within(&failure, error));
            // More calls would prolong a throttling, and more deletions would fail alike.
            if is_passing || matches!(change, Change::Delete(_)) {
                break;
            }
        }
    }
    Ok(errors)
}

fn within(what: &str, error: CloudError) -> CloudError {
    match error {
        CloudError::Passing(why) => CloudError::Passing(format!("in the cloud, {what}: {why}")),
        CloudError::Lasting(why) => CloudError::Lasting(format!("in the cloud, {what}: {why}")),
    }
}

/// A variable of the environment, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn now() -> time::OffsetDateTime {
    time::OffsetDateTime::now_utc()
}
