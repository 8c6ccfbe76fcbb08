//! `cli ingress`: gives the entry hosts their shared key, and deploys Caddy on them as a project.

mod absent;
mod own;
mod plan;
mod project;

use std::io::{self, Write as _};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{exit::Exit, output::with_causes};
use cli_protocol::projects::{
    Secret,
    ingress::{Authority, Settings, Status},
    requests,
};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::domains::{Domain, INGRESS, PROXY, domains_of};

use self::plan::{Hosts, Plan, connected};
use super::deploy::{deploy, resolver};
use crate::{
    apply::domains,
    args::{
        DeployArgs,
        ingress::{RootArgs, UpArgs},
    },
    cluster::{Cluster, Host, all},
    project::Source,
    session::{Refusal, Session, require_whole_cluster},
};

pub(super) async fn root(ssh: &Ssh, args: &RootArgs) -> Result<Exit> {
    let cluster = Cluster::connect(ssh, &args.cluster, None, &[]).await?;
    let settings = read_settings(&cluster).await?.context("no entry host responds: see `cli ingress up`")?;
    let Authority::Internal { root, .. } = settings.in_use() else {
        bail!("the entry hosts use an ACME server instead of the internal CA");
    };
    io::stdout().write_all(root.as_bytes())?;
    Ok(Exit::Success)
}

pub(super) async fn up(ssh: &Ssh, screen: &Screen, args: &UpArgs) -> Result<Exit, Refusal> {
    screen.progress("connecting to the hosts");
    let cluster = Cluster::connect(ssh, &args.change.cluster, None, &args.change.skip).await?;
    require_whole_cluster(&cluster)?;
    let mut session = Session::lock(cluster, screen, INGRESS.parse()?).await?;

    let current = read_settings(&session.cluster).await?;
    let plan = Plan::new(&session, current.as_ref(), args).await?;
    if !plan.confirm(&session, args).await? {
        return Ok(Exit::Unchanged);
    }

    let required = required_domains(&session, &plan, current.as_ref()).await;
    let mut settings = new_settings(&session, &plan, current.as_ref(), args).await?;
    let mut result = apply(&mut session, &plan, &mut settings, &required, args).await;

    if let (Ok(Exit::Success), Some(file)) = (&result, &args.cert)
        && let Some(host) = connected(&session, &plan.hosts).next()
        && let Some(domain) = own::find_rejected(&session, &plan.options, host).await
    {
        screen.fail(&format!(
            "Caddy cannot serve {domain} with {}, so the earlier certificates stay: `cli logs {PROXY}` shows \
             the reason",
            file.display()
        ));
        result = Ok(Exit::Failure);
    }

    if let (Ok(Exit::Success), Some(previous)) = (&result, &settings.previous) {
        deactivate(&session, &plan, previous).await;
    }

    let last = match (&result, current) {
        (Ok(Exit::Success), _) if settings.previous.is_some() => {
            Some((&plan.hosts, Settings { previous: None, ..settings }))
        }
        (Ok(Exit::Success), _) => None,
        // After a refusal, no container has changed, so the earlier settings are still the right ones.
        (Err(_), Some(current)) if settings.previous.is_some() => {
            Some((&plan.serving, Settings { generation: settings.generation, ..current }))
        }
        // A proxy of release 0.6.0 would keep serving a certificate that the issuer no longer renews.
        (_, Some(current)) if current.options != settings.options => {
            Some((&plan.serving, Settings { options: current.options, ..settings }))
        }
        _ => None,
    };
    if let Some((hosts, mut settings)) = last
        && let Err(error) = configure(&session, hosts, &mut settings).await
    {
        screen.fail(&format!("{}. Run the same command again", with_causes(&error)));
    }
    if result.is_err() && !plan.hosts.is_subset(&plan.serving) {
        // The hosts that were to be added give the key back.
        session.clean(None).await;
    }

    match result? {
        Exit::Success => {
            // The errors of an application are no fault of the proxies.
            Ok(domains::announce(&session, &plan.hosts, &absent::routes_to_check(&session).await, true).await)
        }
        failure => Ok(failure),
    }
}

async fn new_settings(
    session: &Session<'_>,
    plan: &Plan,
    current: Option<&Settings>,
    args: &UpArgs,
) -> Result<Settings> {
    let authority = if let Some(authority) = &plan.reused {
        authority.clone()
    } else {
        let binding = args.eab_key_id.clone().zip(args.eab_hmac_key.clone().map(Secret));
        let host = connected(session, &plan.hosts).next().context("all entry hosts are skipped")?;
        host.request(requests::CreateAuthority { server: plan.server.clone(), binding }).await?
    };

    let generation = session.history.generation.max(current.map_or(0, |settings| settings.generation));
    let previous = current.map(Settings::in_use).filter(|in_use| **in_use != authority).cloned();
    Ok(Settings { generation, authority, previous, options: plan.options.clone() })
}

/// Returns the domains that must have certificates before the proxies change their key. One that is known to
/// have none now must not block the replacement of a leaked key.
async fn required_domains(session: &Session<'_>, plan: &Plan, current: Option<&Settings>) -> Vec<Domain> {
    if !plan.changes_key {
        return Vec::new();
    }

    let mut domains: Vec<Domain> = domains_of(&session.registry.routes()).into_iter().collect();
    let check =
        |host| Host::request(host, requests::CheckDomains { domains: domains.clone(), probes: false });
    let answers = all(connected(session, &plan.serving).map(check)).await;

    // During an unfinished change, the hosts report the certificates of the new CA.
    if let Ok(answers) = answers
        && current.is_some_and(|settings| settings.previous.is_none())
    {
        domains
            .retain(|domain| answers.iter().any(|statuses| statuses.get(domain).is_some_and(Status::works)));
    }
    domains
}

async fn apply(
    session: &mut Session<'_>,
    plan: &Plan,
    settings: &mut Settings,
    required: &[Domain],
    args: &UpArgs,
) -> Result<Exit, Refusal> {
    // A host that is about to be removed may still receive challenges.
    let proxy_file = configure(session, &(&plan.hosts | &plan.serving), settings).await?;

    if settings.previous.is_some() {
        let staying = &plan.hosts & &plan.serving;
        let staying: Vec<&Host> = connected(session, &staying).collect();
        if domains::wait(session, &staying, required).await.len() < required.len() {
            return Err(anyhow!(
                "the proxies keep their CA, because the new one has not issued every certificate"
            )
            .into());
        }
    }

    let args = DeployArgs { pull: args.pull, timing: args.timing, ..DeployArgs::default() };
    let file = project::compose_file(&plan.hosts, &plan.relay_hosts, &plan.image, &proxy_file);
    let source = Source::generated(resolver(&session.cluster)?, &args, &file).await?;
    Box::pin(deploy(session, &source, &args, &mut None)).await
}

/// Deactivates an account that the proxies no longer use. Its server may be gone, so the command goes on
/// after a failure.
async fn deactivate(session: &Session<'_>, plan: &Plan, authority: &Authority) {
    let Authority::Acme { server, key, .. } = authority else { return };
    let Some(host) = connected(session, &plan.hosts).next() else { return };

    let account = format!("the former account at {}", server.url);
    match host.request(requests::DeactivateAccount { server: server.clone(), key: key.clone() }).await {
        Ok(()) => session.screen.step(&format!("{account} is deactivated")),
        Err(error) => {
            let text = format!("{account} may still be active: {}", with_causes(&error));
            session.print_shortfall("active-account", text);
        }
    }
}

async fn read_settings(cluster: &Cluster) -> Result<Option<Settings>> {
    let copies = all(cluster.docker_hosts().map(|host| host.request(requests::ReadIngress))).await?;
    Ok(copies.into_iter().flatten().max_by_key(|settings| settings.generation))
}

/// Saves the settings and the routes, and returns the path of the proxy's configuration.
async fn configure(session: &Session<'_>, hosts: &Hosts, settings: &mut Settings) -> Result<String> {
    settings.generation += 1;
    let mut paths =
        all(connected(session, hosts).map(|host| host.request(requests::ConfigureIngress(settings.clone()))))
            .await?;
    paths.dedup();
    ensure!(paths.len() <= 1, "the entry hosts run different releases of Weft: run `cli cluster upgrade`");

    // The orders begin only now, when every proxy can answer their challenges.
    session.cluster.sync_routes().await?;
    paths.pop().context("all entry hosts are skipped")
}
