//! `cli cluster check`: runs the preflight checks, and on a running cluster also `cli health` and
//! `cli ping-mesh`. It changes nothing.

use anyhow::Result;
use cli_common::exit::Exit;

use super::{loss, survey};
use crate::cluster::{
    apply::cluster::Cluster,
    planning::{
        access, checks, cluster_checks, dns,
        layout::{DesiredChange, Status},
        network,
        releases::{self, VERSION},
    },
    remote::Remote,
    session::Session,
};

pub(crate) async fn run<R: Remote>(session: &Session<'_, R>) -> Result<Exit> {
    let desired = DesiredChange { may_add: true, ..DesiredChange::default() };
    let layout = survey::inspect(session, desired).await?;
    // The remaining checks would run the hosts' `cli`, and would recommend commands that are refused.
    if !releases::unsupported(&layout).is_empty() {
        session.screen.print_check_results(layout.survey.machines.len(), &layout.findings);
        return Ok(Exit::Failure);
    }

    let mut findings = layout.findings.clone();
    findings.extend(checks::versions(&layout.machines(), VERSION, false));
    findings.extend(cluster_checks::lost_data(&layout));
    findings.extend(cluster_checks::no_cluster(&layout, !session.fingerprints().is_empty()));
    match layout.status {
        Status::Stopped
            if !layout.survey.machines.is_empty() && !findings.iter().any(|finding| finding.is_fatal) =>
        {
            findings.push(cluster_checks::no_quorum(&layout));
        }
        Status::Stopped | Status::Missing => {}
        Status::Working => {
            findings.extend(cluster_checks::members(&layout, |_| false));
            findings.extend(cluster_checks::pending(&layout, |target| {
                !session.args.ignores("rights") && access::is_overprivileged(&layout, target)
            }));
            if !session.args.ignores("rights") {
                findings.extend(access::unrestricted_workers(&layout));
            }
            findings.extend(cluster_checks::leftovers(&layout));
            findings.extend(cluster_checks::unfinished_maintenance(&layout));
            findings.extend(network::warnings(&layout));
            if !session.args.ignores("names") {
                findings.extend(dns::missing(&layout.machines()));
            }
        }
    }
    let mut cluster = Cluster::new(session, &layout);
    cluster.has_failed = session.has_problems(&mut findings);
    session.screen.print_check_results(layout.survey.machines.len(), &findings);
    Box::pin(loss::explain_lost_store(session, &layout)).await;
    if layout.targets.iter().any(|target| target.machine.has_data() && target.credentials.has("admin")) {
        // Test only the current hosts, without those that `up` would add.
        cluster.roster = layout.survey.current_roster();
        cluster.has_failed |= cluster.show_health().await?.code != Some(0);
        cluster.test_paths().await?;
    }
    Ok(if cluster.has_failed { Exit::Failure } else { Exit::Success })
}
