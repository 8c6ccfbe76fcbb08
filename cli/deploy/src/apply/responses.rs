//! Compares the responses of a release with those of its predecessor, for each domain.
//!
//! | When | Which replicas get `GET /` |
//! |---|---|
//! | Before the first change | The old ones. Their answers are the [`Baseline`] |
//! | Before a new replica without a health check gets traffic | That replica |
//! | After the last stage | All of them, because a change of another service can break an unchanged one |

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;
use cli_protocol::projects::{
    Container,
    probes::{Answer, Baseline},
    release::{Release, Service},
    requests,
};
use overlay_api::services::domains::Location;
use tokio::time::sleep;

use super::readiness::{Verdict, judge_answers};
use crate::{
    cluster::{Host, all},
    session::Session,
};

/// How long a replica may take to respond. An old one gets less, so that a slow application whose speed
/// has not changed cannot fail.
const NEW_TIMEOUT: Duration = Duration::from_secs(30);
const OLD_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two requests to a replica that does not work yet.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A replica that no longer serves a domain.
pub(crate) struct Regression<'a> {
    pub(super) host: &'a Host,
    pub(super) container: Container,
    /// Completes a sentence about the replica.
    pub(super) why: String,
}

impl fmt::Display for Regression<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}", self.host.name(), self.container.name, self.why)
    }
}

/// Records in the history which domains work now. The next save of the history includes that.
pub(crate) async fn record_baseline(session: &mut Session<'_>, accepts_errors: bool) -> Result<()> {
    if accepts_errors {
        session.history.baseline = Baseline::default();
        return Ok(());
    }
    // The old replicas may be gone by now, so the baseline of the first attempt still counts.
    if session.history.is_unfinished && session.history.baseline != Baseline::default() {
        return Ok(());
    }

    let mut baseline = Baseline::default();
    if let Some(current) = &session.history.current {
        let replicas = serving_replicas(session, current).await?;
        let requests = replicas.iter().map(|(host, container)| {
            request(host, container, current.services[&container.service].domains.clone(), OLD_TIMEOUT)
        });
        for ((host, _), answers) in replicas.iter().zip(all(requests).await?) {
            for (domain, answer) in answers {
                baseline.record(domain, host.name(), &answer);
            }
        }
    }
    session.history.baseline = baseline;
    Ok(())
}

/// Returns whether a replica serves the domains that have worked before the deployment.
pub(super) async fn judge(
    session: &Session<'_>,
    host: &Host,
    container: &Container,
    service: &Service,
    waited: Duration,
    port_timeout: Duration,
) -> Result<Verdict> {
    let mut ports = service.domains.clone();
    ports.retain(|domain, _| session.history.baseline.requires(domain, host.name()));

    let answers = request(host, container, ports, NEW_TIMEOUT).await?;
    for (domain, answer) in &answers {
        if session.history.baseline.has_lost_page(domain, answer) {
            session.print_notes(&[format!(
                "{} had a page, and now responds with {}. If that is a mistake, run `cli deploy --rollback \
                 {}` afterwards",
                domain.url(),
                answer.shown(),
                session.project
            )]);
        }
    }
    Ok(judge_answers(&answers, waited, port_timeout))
}

/// Returns the replicas of a release that fail to serve a domain which has worked before.
pub(crate) async fn find_regressions<'a>(
    session: &'a Session<'_>,
    release: &Release,
    port_timeout: Duration,
) -> Result<Vec<Regression<'a>>> {
    if session.history.baseline == Baseline::default() {
        return Ok(Vec::new());
    }

    let began = Instant::now();
    let check = async |(host, container): (&'a Host, Container)| {
        let service = &release.services[&container.service];
        loop {
            // An unchanged replica may need some time to reconnect to a replaced one.
            match judge(session, host, &container, service, began.elapsed(), port_timeout).await? {
                Verdict::Ready | Verdict::Completed => return Ok(None),
                Verdict::Failed(why) => return Ok(Some(Regression { host, container, why })),
                Verdict::Pending(what) => {
                    let subject = format!("{}: {}", host.name(), container.name);
                    session.screen.progress(&format!("{subject}: waiting for {what}"));
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    };

    let replicas = serving_replicas(session, release).await?;
    Ok(all(replicas.into_iter().map(check)).await?.into_iter().flatten().collect())
}

/// Returns whether the replicas accept the connections for a domain, but all stay silent. The
/// proxy reports that in the same way as a replica that it cannot reach.
pub(super) async fn is_silent(session: &Session<'_>, domain: &Location) -> bool {
    let routes = session.routes();
    let routes = if routes.contains_key(domain) { routes } else { session.registry.routes() };
    let Some(target) = routes.get(domain).and_then(|targets| targets.last()) else { return false };
    let Some(port) = target.port() else { return false };
    let Some((service, project)) = target.service.as_str().rsplit_once('.') else { return false };

    let ask = async |host: &Host| {
        let containers = host.request(requests::Containers { project: Some(project.parse()?) }).await?;
        let mut answers = Vec::new();
        for container in containers.iter().filter(|container| container.service == service) {
            let ports = [(domain.clone(), port)].into();
            answers.extend(request(host, container, ports, OLD_TIMEOUT).await?.into_values());
        }
        Ok(answers)
    };
    let answers = all(session.cluster.docker_hosts().map(ask)).await.unwrap_or_default().concat();
    !answers.is_empty() && answers.iter().all(|answer| matches!(answer, Answer::Silent(_)))
}

/// Returns the running replicas of those services of a release that have domains.
async fn serving_replicas<'a>(
    session: &'a Session<'_>,
    release: &Release,
) -> Result<Vec<(&'a Host, Container)>> {
    let with_domains = || release.services.iter().filter(|(_, service)| !service.domains.is_empty());
    let is_needed =
        |host: &&Host| with_domains().any(|(_, service)| service.replicas.contains_key(host.name()));
    let hosts: Vec<&Host> = session.cluster.docker_hosts().filter(is_needed).collect();

    let list = || requests::Containers { project: Some(session.project.clone()) };
    let lists = all(hosts.iter().map(|host| host.request(list()))).await?;

    let mut replicas = Vec::new();
    for (host, containers) in hosts.into_iter().zip(lists) {
        if !host.facts.can_probe {
            session.print_notes(&[format!(
                "the replicas on {} are not checked for errors, because its release of Weft cannot request \
                 them: run `cli cluster upgrade`",
                host.name()
            )]);
        }

        for container in containers.into_iter().filter(Container::is_ready) {
            if with_domains().any(|(name, _)| *name == container.service) {
                replicas.push((host, container));
            }
        }
    }
    Ok(replicas)
}

/// Requests domains from a replica. The result is empty if its host cannot do that.
async fn request(
    host: &Host,
    container: &Container,
    ports: BTreeMap<Location, u16>,
    timeout: Duration,
) -> Result<BTreeMap<Location, Answer>> {
    if ports.is_empty() || container.traffic.addresses.is_empty() || !host.facts.can_probe {
        return Ok(BTreeMap::new());
    }
    host.request(requests::ProbeReplica { container: container.id.clone(), ports, timeout }).await
}
