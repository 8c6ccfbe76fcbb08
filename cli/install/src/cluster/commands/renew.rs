//! `cli cluster renew`, which reissues the certificates, optionally with a new CA.

use anyhow::{Result, bail, ensure};
use cli_common::{exit::Exit, hosts::Roster, output::with_causes, section::plural};
use cli_protocol::cluster::files;
use pki::identity::HostId;

use super::{clients, maintenance::begin, survey};
use crate::cluster::{
    apply::cluster::Cluster,
    args::RenewArgs,
    authority::Authority,
    planning::{
        clients::{Clients, list},
        cluster_checks,
        layout::{DesiredChange, Layout, Status},
        registered,
        step::Certificates,
        target::PerHost,
    },
    remote::Remote,
    session::{Refusal, Session},
};

const UNFINISHED: &str =
    "the old CA is still trusted. Run the same command again when every host is reachable";

const REUSED_CA: &str = "This completes the replacement that was begun earlier, and uses the CA that was \
    created then. If that CA's key may be stolen too, run `cli cluster renew --new-ca` again afterwards.";

/// What a run does with the CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Renews its certificate with the same key.
    Renew,
    /// Begins a rotation, and stops while the hosts trust both CAs.
    BeginRotation,
    /// Completes a rotation, which an earlier run may have begun.
    Rotate,
}

/// Issues new certificates for all keys. This does not need the store, which may be down because the
/// certificates have expired.
pub(crate) async fn run<R: Remote>(session: &Session<'_, R>, args: &RenewArgs) -> Result<Exit> {
    let RenewArgs { new_ca, keep_old_ca, ref maintenance } = *args;
    let consent = &maintenance.consent;
    let layout = survey::inspect(session, DesiredChange::default()).await?;
    let trusted = layout.trusted().pem.clone();
    // Two trusted CAs mean that a CA rotation was interrupted.
    let is_mid_rotation = layout.trusted().count() > 1;
    let key_dir = session.authorities.find_key_dir(&trusted, consent.ca.as_deref());
    let begun = layout.trusted().first().filter(|_| is_mid_rotation && key_dir.is_ok());

    let clients = Box::pin(clients::read(session, &layout)).await;
    let step = if !new_ca && !is_mid_rotation {
        Step::Renew
    } else if keep_old_ca || clients.needs_pause(begun) {
        Step::BeginRotation
    } else {
        Step::Rotate
    };
    let mut findings = match step {
        _ if trusted.is_empty() => Vec::new(),
        Step::Renew => clients.check_renewal(days_until_expiry(&layout, &["ca"]).unwrap_or_default()),
        Step::BeginRotation => Vec::from_iter(clients.doubts("have to switch too")),
        Step::Rotate => clients.check_rotation(begun),
    };
    let is_seamless = step != Step::Rotate || findings.is_empty();
    findings.extend(registered::check_renewable(&layout));
    if step != Step::Renew {
        findings.extend(cluster_checks::locked_out(&layout));
    }
    if layout.status == Status::Stopped && layout.targets.is_empty() && !layout.survey.machines.is_empty() {
        findings.push(cluster_checks::no_quorum(&layout));
    }
    session.accept_findings(layout.survey.machines.len(), [layout.findings.clone(), findings].concat())?;
    if trusted.is_empty() || layout.targets.is_empty() {
        session.screen.print("nothing to do: there is no cluster yet. `cli cluster up` creates one");
        return Ok(Exit::Success);
    }
    let key_dir = match key_dir {
        Ok(key_dir) if is_mid_rotation || !new_ca => Some(key_dir),
        Err(error) if !new_ca => {
            bail!(Refusal::Because(format!(": {}. If it is lost, add --new-ca.", with_causes(&error))));
        }
        Ok(_) | Err(_) => None,
    };
    let mut text = describe(&layout, step) + if is_seamless { ". There is no downtime" } else { "" };
    if new_ca && step == Step::Rotate && key_dir.is_some() {
        text = format!("{text}\n  {REUSED_CA}");
    }
    session.confirm(consent, &text, false)?;
    let certificates = layout.per_host(|target| {
        let mut names = files::certificates_of(&target.host).to_vec();
        // Clients that have not switched yet accept only the old CA's certificates from the members.
        names.retain(|name| step != Step::BeginRotation || *name != "server");
        Certificates::named(names)
    });
    let mut cluster = begin(session, &layout).await?;
    let authority = match key_dir {
        Some(key_dir) if step != Step::Renew => Authority::open(key_dir, &trusted)?,
        Some(key_dir) => Authority::renew(key_dir, &trusted)?,
        None => session.authorities.create(&layout.roster.hosts[0].host)?,
    };
    match step {
        Step::Renew => {
            cluster.issue_certificates(&authority, &certificates).await?;
            cluster.renew_clients(&authority.pem, Some(&authority)).await?;
            cluster.record_clients().await?;
        }
        Step::BeginRotation => {
            let both = add_ca(&mut cluster, authority, &trusted, &certificates).await?;
            cluster.record_clients().await?;
            session.screen.print(&describe_switch(&clients, &both));
            // Without --keep-old-ca, the operator has asked for the end of the old CA.
            cluster.has_failed |= !keep_old_ca;
        }
        Step::Rotate => {
            let both = add_ca(&mut cluster, authority, &trusted, &certificates).await?;
            remove_old_ca(&mut cluster, &both, layout.status).await?;
            cluster.record_clients().await?;
        }
    }
    if step != Step::Renew && layout.status == Status::Working {
        session.add_fingerprints(&cluster.targets);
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

/// Returns the number of days until the first of the hosts' certificates with these names expires.
fn days_until_expiry(layout: &Layout, names: &[&str]) -> Option<i64> {
    let machines = layout.targets.iter().map(|target| &target.machine);
    machines.flat_map(|machine| names.iter().filter_map(|name| machine.days_until_expiry(name))).min()
}

/// Formats the plan.
fn describe(layout: &Layout, step: Step) -> String {
    let names: Vec<&str> = layout.targets.iter().map(|target| target.host.name.as_str()).collect();
    let work = match step {
        Step::Renew => "new certificates for ten years, also for the CA, which keeps its key",
        Step::BeginRotation => "trust a new CA beside the old one, and get new client certificates from it",
        Step::Rotate => {
            "new certificates from a new CA, valid for ten years, and no more trust in the old CA"
        }
    };
    let expiry = match days_until_expiry(layout, &["ca", "server", "admin", "overlay"]) {
        None => String::new(),
        Some(..0) => ". A current certificate has expired".to_owned(),
        Some(days) => {
            format!(". The first current certificate expires in {}", plural(days.unsigned_abs(), "day"))
        }
    };
    let has_clients = layout.targets.iter().any(|target| !target.machine.facts.clients.registered.is_empty());
    let clients = if has_clients { ". The registered clients get new files too" } else { "" };
    format!("  {}: {work}{clients}{expiry}", names.join(", "))
}

/// Returns the steps that remain for the operator while the hosts trust both CAs.
fn describe_switch(clients: &Clients, new_ca: &Authority) -> String {
    let known = list(clients.unregistered());
    if known.is_empty() {
        return "The old CA is still trusted. When every client has been restarted with its new files, end \
            that trust with `cli cluster renew`."
            .to_owned();
    }
    format!(
        "The old CA is still trusted. Switch each of the store's unregistered clients:{known}\n  \
         1. Replace its CA file with a host's {}, which has both CAs.\n  \
         2. Unless it uses a host's admin.pem or overlay.pem, give it a certificate with the same common \
         name, signed with {}. A host's server.pem stays on the old CA for now.\n  \
         3. Restart it.\n\
         Then end the trust in the old CA with `cli cluster renew`.",
        files::CA,
        new_ca.key_path().display()
    )
}

/// Makes the hosts trust both CAs, and then issues their certificates from the new one.
async fn add_ca<R: Remote>(
    cluster: &mut Cluster<'_, R>,
    new_ca: Authority,
    trusted: &str,
    certificates: &PerHost<Certificates>,
) -> Result<Authority> {
    let both = new_ca.also_trusting(trusted);
    cluster.trust(&both.pem).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    cluster.issue_certificates(&both, certificates).await?;
    cluster.renew_clients(&both.pem, Some(&both)).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    cluster
        .screen
        .print(&format!("Keep a copy of {} where nobody else can read it.", both.key_path().display()));
    Ok(both)
}

/// Makes the hosts trust only the new CA, from which each of them must have its certificates.
async fn remove_old_ca<R: Remote>(
    cluster: &mut Cluster<'_, R>,
    new_ca: &Authority,
    status: Status,
) -> Result<()> {
    cluster.trust(new_ca.own_certificate()).await?;
    ensure!(cluster.unfinished.is_empty(), UNFINISHED);
    // A client that is left with both CAs still works, and the next renewal replaces its file.
    cluster.renew_clients(new_ca.own_certificate(), None).await?;
    if status == Status::Working && cluster.targets.len() == cluster.roster.hosts.len() {
        let leaving_ids: Vec<HostId> = cluster.roster.leaving.iter().map(|leaver| leaver.entry.id).collect();
        let names = cluster.roster.unrevoked.clone();
        // The old CA is no longer trusted, so certificates that could not be revoked are now harmless.
        cluster
            .update_roster(|roster: &mut Roster| {
                roster.unrevoked.retain(|name| !names.contains(name));
                roster.shared_keys.clear();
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
