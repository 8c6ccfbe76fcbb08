//! `cli cluster upgrade`, which does a rolling upgrade of the binaries.

use anyhow::{Context as _, Result, ensure};
use cli_common::exit::Exit;
use cli_protocol::cluster::{
    requests,
    wire::{OptionalLine, Service},
};

use super::{maintenance::begin, survey};
use crate::cluster::{
    apply::cluster::{Cluster, format_host_count},
    args::ConsentArgs,
    planning::{
        access,
        change::NetworkOptions,
        checks, cluster_checks,
        layout::{DesiredChange, Layout},
        plan::{self, Wishes},
        releases::VERSION,
        target::{Hosts, Target},
    },
    remote::Remote,
    session::Session,
};

/// Installs this machine's binaries on the hosts.
pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, consent: &ConsentArgs) -> Result<Exit> {
    let layout = survey::inspect(session, DesiredChange::default()).await?;
    let install = layout.hosts(|target| session.remote.has_different_binaries(&target.machine));

    // After an interrupted upgrade, a host may have the new binaries and still run the old ones.
    let needs_upgrade =
        |target: &&Target| install.contains(&target.id) || !target.machine.facts.weft.outdated.is_empty();
    let mut to_upgrade: Vec<&Target> = layout.targets.iter().filter(needs_upgrade).collect();

    let mut findings = checks::versions(&layout.machines(), VERSION, true);
    let replaced = to_upgrade.iter().filter(|target| install.contains(&target.id));
    findings.extend(checks::replaceable(
        &replaced.map(|target| (&target.host, &target.machine)).collect::<Vec<_>>(),
    ));
    findings.extend(to_upgrade.iter().filter_map(|target| access::undecided_member(&layout, target)));
    findings.extend(
        to_upgrade.iter().filter_map(|target| access::expired_ca(&target.host.name, &target.machine)),
    );
    if !to_upgrade.is_empty() {
        findings.extend(cluster_checks::members(&layout, |entry| {
            to_upgrade.iter().any(|target| target.id == entry.id)
        }));
    }
    session.accept_findings(layout.survey.machines.len(), [layout.findings.clone(), findings].concat())?;
    if to_upgrade.is_empty() {
        session.screen.print("nothing to do: every reachable host already has these binaries");
        return Ok(finish(&Cluster::new(session, &layout)));
    }

    let old_version = layout.targets.iter().filter_map(|target| target.machine.facts.weft.version.as_deref());
    let old_version =
        old_version.map(|version| version.trim_start_matches("cli ")).find(|version| *version != VERSION);
    let versions = old_version.map_or(String::new(), |old_version| format!(", {old_version} -> {VERSION}"));
    plan::upgrade_order(&layout, &mut to_upgrade);
    let names: Vec<&str> = to_upgrade.iter().map(|target| target.host.name.as_str()).collect();
    let text = format!(
        "  back up the store\n  {}: new binaries{versions}, one host at a time. Containers keep running. \
         `cli help upgrading` describes the rollback",
        names.join(", ")
    );
    session.confirm(consent, &text, false)?;

    let mut cluster = begin(session, &layout).await?;
    // An interrupted `up` has not created these hosts' members yet.
    cluster.without_member = layout.hosts(|target| target.host.is_store && !target.machine.has_data());
    let save = async |through: &Target, endpoints: &[String]| {
        let saved =
            through.request(session.remote, requests::KeepBackup { endpoints: endpoints.to_vec() }).await;
        let OptionalLine(file) = saved.context("the store's keys cannot be saved")?;
        Ok(format!("{}:{}", through.host.name, file.unwrap_or_default()))
    };
    session.screen.step(&format!("the store's keys are saved in {}", cluster.with_store(save).await?));

    rolling_upgrade(&mut cluster, &to_upgrade, &install).await?;
    cluster.test_paths().await?;
    Ok(finish(&cluster))
}

/// Recommends `cli cluster up` if that has work to do with the new binaries, and returns the exit code.
fn finish<R: Remote>(cluster: &Cluster<'_, R>) -> Exit {
    let session = cluster.session;
    // Only the cluster's targets were inspected after the upgrade.
    let layout = Layout { targets: cluster.targets.clone(), ..cluster.layout.clone() };
    let network = &NetworkOptions::default();
    let wishes = Wishes { features: session.default_features(), network, may_stop_containers: false };

    if plan::plan(&layout, wishes, &mut Vec::new()).is_some_and(|plan| plan.changes_hosts()) {
        session.screen.print("Now run `cli cluster up`, which brings the hosts' settings up to date.");
    }
    cluster.finish()
}

/// Upgrades these hosts in order, and waits until each works again. All members of the store are restarted
/// before the first overlayd. Only the hosts in `install` still lack the new binaries.
async fn rolling_upgrade<R: Remote>(
    cluster: &mut Cluster<'_, R>,
    order: &[&Target],
    install: &Hosts,
) -> Result<()> {
    let remote = cluster.remote;
    for service in [Service::Store, Service::Overlayd] {
        for Target { id, host, .. } in order {
            let name = &host.name;
            let has_member = host.is_store && !cluster.without_member.contains(id);
            let has_service = has_member || service == Service::Overlayd;
            cluster.screen.progress(&format!("{name}: {}", service.name()));

            let restart = async |target: &mut Target| {
                if service == Service::Store && install.contains(id) {
                    target.install(remote).await?;
                }
                if has_service { target.restart(remote, service).await } else { Ok(()) }
            };
            let count = cluster.for_each_target(|target| target.id == *id, restart).await?;
            if service == Service::Store && has_member && count > 0 {
                let status = cluster.wait_for_store().await?;
                cluster.screen.step(&format!(
                    "{name}: the binaries are installed, and its member has restarted. {status}"
                ));
            }

            // Do not stop another host while this one is down.
            let failed_host = cluster.unfinished.first().map_or("", String::as_str);
            ensure!(
                failed_host.is_empty(),
                "the other hosts are left as they are. Run the same command again when {failed_host} is fixed"
            );
        }
    }

    let verify = async |target: &mut Target| {
        let machine = target.inspect_again(remote).await?;
        ensure!(
            !remote.has_different_binaries(&machine),
            "its binaries differ from those that were installed"
        );
        ensure!(machine.runs("overlayd"), "overlayd is not running: journalctl -u overlayd");
        let outdated = machine.facts.weft.outdated.join(" ");
        ensure!(outdated.is_empty(), "the old binary is still running: systemctl restart {outdated}");

        target.machine.facts = machine.facts;
        Ok(())
    };
    let count = cluster.for_each_target(|target| order.iter().any(|old| old.id == target.id), verify).await?;
    cluster.screen.step(&format!("the new binaries run on {}", format_host_count(count)));
    Ok(())
}
