//! `cli cluster check`: runs the preflight checks, and on a running cluster also `cli health` and
//! `cli ping-mesh`. It changes nothing.

use anyhow::Result;
use cli_common::exit::Exit;

use super::{session::Session, survey};
use crate::cluster::{
    apply::steps::Cluster,
    planning::{
        checks,
        layout::{DesiredChange, Status},
        names, network, obstacles,
        plan::{self, VERSION},
    },
    remote::Remote,
};

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>) -> Result<Exit> {
    let desired = DesiredChange { may_add: true, ..DesiredChange::default() };
    let Some(layout) = survey::inspect(session, desired).await? else { return Ok(Exit::Usage) };
    let mut found = layout.findings.clone();
    found.extend(checks::versions(&layout.machines(), VERSION, false));
    found.extend(obstacles::lost_data(&layout));
    found.extend(obstacles::no_cluster(&layout, !session.fingerprints().is_empty()));
    match layout.status {
        Status::Stopped if !layout.survey.machines.is_empty() => found.push(obstacles::stopped(&layout)),
        Status::Stopped | Status::Missing => {}
        Status::Working => {
            found.extend(obstacles::members(&layout, |_| false));
            found.extend(obstacles::pending(&layout, |target| {
                !session.args.ignores("rights") && plan::is_unlimited(&layout, target)
            }));
            found.extend(obstacles::leftovers(&layout));
            found.extend(network::notes(&layout));
            if !session.args.ignores("names") {
                found.extend(names::missing(&layout.machines()));
            }
        }
    }
    let mut cluster = Cluster::new(session.remote, session.screen, &layout);
    cluster.has_failed = session.has_problems(&mut found);
    session.screen.findings(layout.survey.machines.len(), &found);
    if layout.targets.iter().any(|target| target.machine.has_data() && target.credentials.has("admin")) {
        // Test only the present hosts, without those that `up` would add.
        cluster.roster = layout.survey.present_roster();
        cluster.show_health().await?;
        cluster.test_paths().await?;
    }
    Ok(if cluster.has_failed { Exit::Failure } else { Exit::Success })
}
