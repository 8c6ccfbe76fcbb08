//! The maintenance commands: `cli cluster upgrade` does a rolling upgrade of the binaries, and
//! `cli cluster renew` reissues the certificates, optionally with a new CA.

use anyhow::{Result, ensure};
use cli_common::{exit::Exit, hosts::Roster, output::with_causes};
use pki::identity::HostId;

use super::{session::Session, survey};
use crate::cluster::{
    apply::steps::{Cluster, format_host_count},
    args::ConsentArgs,
    authority::Authority,
    planning::{
        checks, cluster_checks,
        dns::NEEDS_UPGRADE,
        finding::Finding,
        layout::{DesiredChange, Layout, Status},
        plan::{self, VERSION},
        target::Target,
    },
    protocol::{files, wire::Service},
    remote::{Operation, Remote},
};

/// Prints the findings. Returns whether a problem stops the command.
fn report_findings<R>(session: &Session<'_, R>, layout: &Layout, extra_findings: Vec<Finding>) -> bool {
    let mut findings = [layout.findings.clone(), extra_findings].concat();
    let has_problems = session.has_problems(&mut findings);
    session.screen.print_check_results(layout.survey.machines.len(), &findings);
    has_problems
}

/// Creates the [`Cluster`] that the steps run on. If the store is writable, first records the hosts' current
/// names and keys in it.
async fn begin<'a, R: Remote>(session: &Session<'a, R>, layout: &Layout) -> Result<Cluster<'a, R>> {
    let cluster = Cluster::new(session.remote, session.screen, layout);
    if layout.status == Status::Working {
        if !layout.is_recorded() {
            cluster.record_roster().await?;
        }
        session.write_inventory(&layout.inventory())?;
        session.add_fingerprints(&layout.targets);
    }
    Ok(cluster)
}

/// Installs this machine's binaries on the hosts.
pub(crate) async fn upgrade<R: Remote>(session: &Session<'_, R>, consent: &ConsentArgs) -> Result<Exit> {
    let Some(mut layout) = survey::inspect(session, DesiredChange::default()).await? else {
        return Ok(Exit::Usage);
    };
    for target in &mut layout.targets {
        target.work.install = session.remote.has_different_binaries(&target.machine);
        // An interrupted `up` has not created this host's member yet.
        target.work.new_member = target.host.is_store && !target.machine.has_data();
    }
    // Hide the warning that recommends this very command. Its advice to run `up` afterwards is printed at the
    // end.
    let lacks_dns = layout.findings.iter().any(|finding| finding.text == NEEDS_UPGRADE);
    layout.findings.retain(|finding| finding.text != NEEDS_UPGRADE);
    // After an interrupted upgrade, a host may have the new binaries and still run the old ones.
    let needs_upgrade =
        |target: &&Target| target.work.install || !target.machine.facts.weft.outdated.is_empty();
    let mut to_upgrade: Vec<&Target> = layout.targets.iter().filter(needs_upgrade).collect();
    let mut findings = checks::versions(&layout.machines(), VERSION, true);
    let replaced = to_upgrade.iter().filter(|target| target.work.install);
    findings.extend(checks::replaceable(
        &replaced.map(|target| (&target.host, &target.machine)).collect::<Vec<_>>(),
    ));
    if !to_upgrade.is_empty() {
        findings.extend(cluster_checks::members(&layout, |entry| {
            to_upgrade.iter().any(|target| target.id == entry.id)
        }));
    }
    if report_findings(session, &layout, findings) {
        return Ok(session.abort_on_problems());
    }
    if to_upgrade.is_empty() {
        session.screen.print("nothing to do: every reachable host already has these binaries");
        return Ok(Cluster::new(session.remote, session.screen, &layout).finish());
    }
    let old_version = layout.targets.iter().filter_map(|target| target.machine.facts.weft.version.as_deref());
    let old_version =
        old_version.map(|version| version.trim_start_matches("cli ")).find(|version| *version != VERSION);
    let versions = old_version.map_or(String::new(), |old_version| format!(", {old_version} -> {VERSION}"));
    plan::upgrade_order(&layout, &mut to_upgrade);
    let names: Vec<&str> = to_upgrade.iter().map(|target| target.host.name.as_str()).collect();
    let text = format!(
        "  back up the store\n  {}: new binaries{versions}, one host at a time. Containers keep running. `cli help upgrading` describes the rollback",
        names.join(", ")
    );
    if let Some(exit) = session.confirm(consent, &text, false)? {
        return Ok(exit);
    }
    let mut cluster = begin(session, &layout).await?;
    let save = async |through: &Target, endpoints: &[String]| {
        Ok(format!("{}:{}", through.host.name, session.remote.back_up(&through.machine, endpoints).await?))
    };
    session.screen.step(&format!("the store's keys are saved in {}", cluster.with_store(save).await?));
    rolling_upgrade(&mut cluster, &to_upgrade).await?;
    cluster.test_paths().await?;
    if lacks_dns {
        session.screen.print("Now run `cli cluster up`, which adds DNS and the network weft.");
    } else if to_upgrade.iter().any(|target| target.machine.facts.weft.backup_timer.is_none()) {
        session.screen.print(
            "Now run `cli cluster up`, which adds daily backups and compaction of the store's history.",
        );
    } else if to_upgrade.iter().any(|target| !target.machine.facts.weft.supports_reservation) {
        session.screen.print("Now run `cli cluster up`, which reserves each host's subnet.");
    }
    Ok(cluster.finish())
}

/// Upgrades these hosts in order, and waits until each works again. All members of the store are restarted before the first overlayd.
async fn rolling_upgrade<R: Remote>(cluster: &mut Cluster<'_, R>, order: &[&Target]) -> Result<()> {
    let remote = cluster.remote;
    for service in [Service::Store, Service::Overlayd] {
        for Target { id, host, work, .. } in order {
            let name = &host.name;
            let has_member = host.is_store && !work.new_member;
            let has_service = has_member || service == Service::Overlayd;
            cluster.screen.progress(&format!("{name}: {}", service.name()));
            let restart = async |target: &mut Target| {
                if std::mem::take(&mut target.work.install) {
                    target.apply(remote, Operation::Install).await?;
                }
                if has_service { target.apply(remote, Operation::Restart(service)).await } else { Ok(()) }
            };
            let count = cluster.for_each_target(|target| target.id == *id, restart).await?;
            if service == Service::Store && has_member && count > 0 {
                let status = cluster.wait_for_store().await?;
                cluster.screen.step(&format!("{name}: its member is upgraded. {status}"));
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
        Ok(())
    };
    let count = cluster.for_each_target(|target| order.iter().any(|old| old.id == target.id), verify).await?;
    cluster.screen.step(&format!("the new binaries run on {}", format_host_count(count)));
    Ok(())
}

/// Issues new certificates for all keys. This does not need the store, which may be down because the
/// certificates have expired.
pub(crate) async fn renew<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
    new_ca: bool,
) -> Result<Exit> {
    let Some(mut layout) = survey::inspect(session, DesiredChange::default()).await? else {
        return Ok(Exit::Usage);
    };
    let trusted = layout.trusted().pem.clone();
    // Two trusted CAs mean that a CA rotation was interrupted.
    let is_mid_rotation = layout.trusted().count() > 1;
    let rotates_ca = new_ca || is_mid_rotation;
    let mut findings = if rotates_ca { cluster_checks::locked_out(&layout) } else { Vec::new() };
    if layout.status == Status::Stopped && layout.targets.is_empty() && !layout.survey.machines.is_empty() {
        findings.push(cluster_checks::no_quorum(&layout));
    }
    if report_findings(session, &layout, findings) {
        return Ok(session.abort_on_problems());
    }
    if trusted.is_empty() || layout.targets.is_empty() {
        session.screen.print("nothing to do: there is no cluster yet. `cli cluster up` creates one");
        return Ok(Exit::Success);
    }
    let key_dir = match session.authorities.find_key_dir(&trusted, consent.ca.as_deref()) {
        Ok(key_dir) if is_mid_rotation || !new_ca => Some(key_dir),
        Err(error) if !new_ca => {
            return Ok(session.abort(&format!(": {}. If it is lost, add --new-ca.", with_causes(&error))));
        }
        Ok(_) | Err(_) => None,
    };
    let names: Vec<&str> = layout.targets.iter().map(|target| target.host.name.as_str()).collect();
    let issuer_note = if rotates_ca { " from a new CA" } else { "" };
    let expiry = layout.targets.iter().filter_map(|target| target.machine.days_until_expiry()).min();
    let expiry = expiry.map_or(String::new(), |days| format!(". The current ones expire in {days} days"));
    let text = format!(
        "  {}: new certificates{issuer_note}, valid for ten years{expiry}. There is no downtime",
        names.join(", ")
    );
    if let Some(exit) = session.confirm(consent, &text, false)? {
        return Ok(exit);
    }
    for target in &mut layout.targets {
        target.work.certificates = files::certificates_of(&target.host).to_vec();
    }
    let mut cluster = begin(session, &layout).await?;
    let authority = match key_dir {
        Some(key_dir) if rotates_ca => Authority::open(key_dir, &trusted)?,
        Some(key_dir) => Authority::renew(key_dir, &trusted)?,
        None => session.authorities.create(&layout.roster.hosts[0].host)?,
    };
    if rotates_ca {
        rotate_ca(&mut cluster, authority, &trusted, layout.status).await?;
        if layout.status == Status::Working {
            session.add_fingerprints(&cluster.targets);
        }
    } else {
        cluster.issue_certificates(&authority, |_| true).await?;
    }
    session.screen.step(&format!(
        "{} of {} hosts have new certificates",
        cluster.targets.len(),
        cluster.roster.hosts.len()
    ));
    // Members reload their certificate files once a second. Until then, `health` would see a mix of old and
    // new certificates.
    for _ in 0..2 {
        session.remote.pause().await;
    }
    cluster.show_health().await?;
    Ok(cluster.finish())
}

/// Rotates the CA: makes the hosts trust both CAs, reissues all certificates, and then removes the old CA.
async fn rotate_ca<R: Remote>(
    cluster: &mut Cluster<'_, R>,
    new_ca: Authority,
    trusted: &str,
    status: Status,
) -> Result<()> {
    const UNFINISHED: &str =
        "the old CA is still trusted. Run the same command again when every host is reachable";
    // Hosts trust both CAs until every host has its new certificates.
    let new_ca_pem = new_ca.own_certificate().to_owned();
    let both = new_ca.also_trusting(trusted);
    cluster.trust(&both.pem).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    cluster.issue_certificates(&both, |_| true).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    cluster.trust(&new_ca_pem).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    cluster
        .screen
        .print(&format!("Keep a copy of {} where nobody else can read it.", both.key_path().display()));
    if status == Status::Working && cluster.targets.len() == cluster.roster.hosts.len() {
        let leaving_ids: Vec<HostId> = cluster.roster.leaving.iter().map(|leaver| leaver.entry.id).collect();
        let names = cluster.roster.unrevoked.clone();
        // The old CA is no longer trusted, so certificates that could not be revoked are now harmless.
        cluster
            .update_roster(|roster: &mut Roster| {
                roster.unrevoked.retain(|name| !names.contains(name));
                for leaver in
                    roster.leaving.iter_mut().filter(|leaver| leaving_ids.contains(&leaver.entry.id))
                {
                    leaver.entry.has_unknown_keys = false;
                }
            })
            .await?;
    }
    Ok(())
}
