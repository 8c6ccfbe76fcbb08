//! `cli cluster renew`, which reissues the certificates, optionally with a new CA.

use anyhow::{Result, ensure};
use cli_common::{exit::Exit, hosts::Roster, output::with_causes, section::plural};
use cli_protocol::cluster::files;
use pki::identity::HostId;

use super::{
    maintenance::{begin, report_findings},
    session::Session,
    survey,
};
use crate::cluster::{
    apply::steps::Cluster,
    args::ConsentArgs,
    authority::Authority,
    planning::{
        cluster_checks,
        layout::{DesiredChange, Layout, Status},
    },
    remote::Remote,
};

/// Issues new certificates for all keys. This does not need the store, which may be down because the
/// certificates have expired.
pub(crate) async fn run<R: Remote>(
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
    let text = describe(&layout, rotates_ca);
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
    let health = cluster.show_health().await?;
    // Hosts whose certificates had expired may still be reconnecting, so only the store decides.
    cluster.has_failed |= health.code != Some(0) && cluster.read_store().await.is_err();
    Ok(cluster.finish())
}

/// Formats the plan.
fn describe(layout: &Layout, rotates_ca: bool) -> String {
    let names: Vec<&str> = layout.targets.iter().map(|target| target.host.name.as_str()).collect();
    let issuer = if rotates_ca { "from a new CA" } else { "for them and for the CA, which keeps its key" };
    let expiry = match layout.targets.iter().filter_map(|target| target.machine.days_until_expiry()).min() {
        None => String::new(),
        Some(..0) => ". A current one has expired".to_owned(),
        Some(days) => {
            format!(". The first of the current ones expires in {}", plural(days.unsigned_abs(), "day"))
        }
    };
    format!("  {}: new certificates {issuer}. They are valid for ten years{expiry}", names.join(", "))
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
