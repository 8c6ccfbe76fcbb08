//! Answers the requests about routes and certificates, with the [entry host's files](crate::ingress).

use std::{collections::BTreeMap, fs::File, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use cli_common::connect::own_cluster::own_prefix;
use cli_protocol::projects::{
    Container, State,
    ingress::{Authority, ISSUER, OwnCertificate, PROXY_LABEL, Settings, Status},
    probes::Answer,
    requests::{CheckDomains, CreateAuthority, ReadCertificate},
};
use futures_util::future::join_all;
use nix::fcntl::Flock;
use overlay_api::{
    domains::{Domain, INGRESS, Location, domains_of},
    services::store,
};
use time::OffsetDateTime;
use tokio::time::{sleep, timeout};

use super::{containers, probes, registry};
use crate::{
    host::try_lock,
    ingress::{Files, authority, own},
    runtime_api::docker::Docker,
};

const LOCK_FILE: &str = "/run/weft-routes.lock";
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the next entry host waits for the orders of this one.
const ORDER_WAIT: Duration = Duration::from_secs(30);

/// Excludes the deployments of other projects, which write the same files.
async fn lock() -> Result<Flock<File>> {
    try_lock(Path::new(LOCK_FILE), LOCK_TIMEOUT).await?.context("another command is changing the routes")
}

async fn running(docker: &Docker<'_>) -> Result<Vec<Container>> {
    let all = containers::list(docker, Some(&INGRESS.parse()?)).await?;
    Ok(all.into_iter().filter(Container::is_running).collect())
}

/// Returns the issuer, even if it keeps crashing. Docker would then wait for up to a minute before its next
/// start.
async fn started_issuer(docker: &Docker<'_>) -> Result<Option<Container>> {
    let all = containers::list(docker, Some(&INGRESS.parse()?)).await?;
    let mut issuers = all.into_iter().filter(|container| container.service == ISSUER);
    Ok(issuers.find(|issuer| matches!(issuer.state, State::Running | State::Restarting)))
}

pub(super) async fn has_outdated_proxy(docker: &Docker<'_>) -> Result<bool> {
    let all = docker.containers(&containers::project_filter(Some(&INGRESS.parse()?))).await?;
    let mut proxies =
        all.iter().filter(|container| container.label("com.docker.compose.service") == Some("proxy"));
    Ok(proxies.any(|proxy| proxy.label(PROXY_LABEL.0).is_none()))
}

pub(super) async fn create_authority(call: &CreateAuthority) -> Result<Authority> {
    match &call.server {
        Some(server) => authority::register(server, call.binding.as_ref()).await,
        None => authority::create_internal(OffsetDateTime::now_utc()),
    }
}

pub(super) fn read_certificate(call: &ReadCertificate) -> Result<OwnCertificate> {
    own::read(&call.chain.0, &call.key.0, OffsetDateTime::now_utc())
}

pub(super) async fn configure(settings: &Settings) -> Result<String> {
    let _lock = lock().await?;
    Files::of_host().configure(settings)
}

pub(super) async fn retire() -> Result<()> {
    let _lock = lock().await?;
    Files::of_host().retire().context("cannot delete the proxy's keys")
}

pub(super) async fn sync(docker: &Docker<'_>) -> Result<()> {
    // The store is read under the lock, so that the last command writes the newest routes.
    let lock = lock().await?;
    let files = Files::of_host();
    let Some(settings) = files.settings()? else { return Ok(()) };
    let routes =
        registry::with_timeout(store::read(&registry::connect().await?, own_prefix())).await?.routes();
    files.set_routes(&settings, &routes)?;
    files.delete_damaged(&settings.authority, &routes)?;
    if !files.is_issuer_outdated() {
        return Ok(());
    }

    let Some(issuer) = started_issuer(docker).await? else {
        return Ok(files.mark_issuer_current()?);
    };
    docker.post(&format!("containers/{}/restart", issuer.id), None).await?;
    files.mark_issuer_current()?;
    drop(lock);

    let ordered = async {
        while files
            .check(&domains_of(&routes), None, OffsetDateTime::now_utc())?
            .values()
            .any(|status| *status == Status::Pending)
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(ORDER_WAIT, ordered).await.unwrap_or(Ok(()))
}

pub(super) async fn check(docker: &Docker<'_>, call: &CheckDomains) -> Result<BTreeMap<Domain, Status>> {
    let (files, now) = (Files::of_host(), OffsetDateTime::now_utc());
    let running = running(docker).await?;
    let issuer = running.iter().find(|container| container.service == ISSUER);
    let issuer_started = issuer.map(|issuer| (now - Duration::from_millis(issuer.uptime_ms)).into());

    let mut statuses = files.check(&call.domains, issuer_started, now)?;
    // The next `cli health` must not report an older state than this.
    files.touch(now.into())?;

    let options = files.settings()?.map_or_default(|settings| settings.options);
    for (_, status) in statuses.iter_mut().filter(|(domain, _)| options.certificate_for(domain).is_none()) {
        if issuer.is_none() && *status == Status::Pending {
            let text = format!("is not served, because a container is down: see `cli ps {INGRESS}`");
            *status = Status::Failed(text);
        } else if issuer.is_none() && *status == Status::Ready {
            let text = format!("has a certificate that is not renewed, because {ISSUER}.{INGRESS} is down");
            *status = Status::Overdue(text);
        }
    }
    Ok(statuses)
}

pub(super) async fn probe(docker: &Docker<'_>, domains: &[Location]) -> Result<BTreeMap<Location, Answer>> {
    let running = running(docker).await?;
    let mut proxies = running.iter().filter(|container| container.service == "proxy");
    let proxy = proxies.find_map(|proxy| proxy.traffic.addresses.first());

    let request = async |domain: &Location| {
        let answer = match proxy {
            Some(proxy) => probes::through_proxy(*proxy, domain).await,
            None => Answer::Unreachable("the proxy is down".to_owned()),
        };
        (domain.clone(), answer)
    };
    Ok(join_all(domains.iter().map(request)).await.into_iter().collect())
}
