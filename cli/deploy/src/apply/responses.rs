//! Checks the responses of a release for each domain, and compares them with those of its predecessor.
//!
//! | When | Which replicas get `GET /` |
//! |---|---|
//! | Before the first change | The old ones. Their answers are the [`Baseline`] |
//! | Before a new replica without a health check gets traffic | That replica |
//! | After the last stage | All of them, because a change of another service can break an unchanged one |
//!
//! Every fault fails the command. Only a *regression*, which is a fault of a domain that has worked just
//! before, is a reason to return to the predecessor.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;
use cli_protocol::projects::{
    Container,
    probes::{Answer, Baseline, Pages},
    release::{History, Release, Service},
    requests,
};
use overlay_api::domains::Location;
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

/// The domains that a check requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The domains that have worked before the command.
    Worked,
    All,
}

/// A replica that does not serve a domain.
pub(crate) struct Fault<'a> {
    pub(super) host: &'a Host,
    pub(super) container: Container,
    /// Completes a sentence about the replica.
    pub(super) why: String,
    pub(super) is_regression: bool,
}

/// The result of checking a release.
pub(crate) struct Checked {
    /// The faults that are no reason to undo the release.
    pub(crate) faults: Vec<String>,
    pub(crate) pages: Pages,
}

/// The result of requesting the domains of one replica once.
struct Judged {
    verdict: Verdict,
    is_regression: bool,
    pages: Pages,
}

impl fmt::Display for Fault<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}", self.host.name(), self.container.name, self.why)
    }
}

/// Records in the history which domains work now. The next save of the history includes that.
pub(crate) async fn record_baseline(session: &mut Session<'_>, accepts_errors: bool) -> Result<()> {
    if accepts_errors {
        session.history.baseline = Baseline::default();
        session.history.pages.clear();
        return Ok(());
    }
    // The old replicas may be gone by now, so the baseline of the first attempt still counts.
    if session.history.phase.is_unfinished() && session.history.baseline != Baseline::default() {
        return Ok(());
    }

    let (mut baseline, mut pages) = (Baseline::default(), session.history.pages.clone());
    if let Some(current) = &session.history.current {
        let replicas = serving_replicas(session, current).await?;
        let requests = replicas.iter().map(|(host, container)| {
            request(host, container, current.services[&container.service].domains.clone(), OLD_TIMEOUT)
        });
        for ((host, _), answers) in replicas.iter().zip(all(requests).await?) {
            pages.extend(pages_in(&answers));
            for (domain, answer) in answers {
                baseline.record(domain, host.name(), &answer, &pages);
            }
        }
    }
    session.history.baseline = baseline;
    session.history.pages = pages;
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
    let judged = judge_in(Scope::Worked, session, (host, container), service, waited, port_timeout).await?;
    Ok(judged.verdict)
}

async fn judge_in(
    scope: Scope,
    session: &Session<'_>,
    (host, container): (&Host, &Container),
    service: &Service,
    waited: Duration,
    port_timeout: Duration,
) -> Result<Judged> {
    let History { baseline, pages, .. } = &session.history;
    let mut ports = service.domains.clone();
    ports.retain(|domain, _| scope == Scope::All || baseline.requires(domain, host.name()));

    let mut answers = request(host, container, ports, NEW_TIMEOUT).await?;
    let found = pages_in(&answers);
    answers.retain(|domain, answer| baseline.is_fault(domain, host.name(), answer, pages));

    // The regressions decide whether the release is undone, so no other fault may end their wait.
    let is_regression = answers.keys().any(|domain| baseline.requires(domain, host.name()));
    answers.retain(|domain, _| baseline.requires(domain, host.name()) == is_regression);
    Ok(Judged { verdict: judge_answers(&answers, waited, port_timeout), is_regression, pages: found })
}

fn pages_in(answers: &BTreeMap<Location, Answer>) -> Pages {
    answers.iter().filter(|(_, answer)| answer.is_page()).map(|(domain, _)| domain.clone()).collect()
}

/// Returns the replicas of a release that fail to serve a domain, and the domains that have a page.
pub(crate) async fn find_faults<'a>(
    session: &'a Session<'_>,
    release: &Release,
    scope: Scope,
    port_timeout: Duration,
) -> Result<(Vec<Fault<'a>>, Pages)> {
    if scope == Scope::Worked && session.history.baseline == Baseline::default() {
        return Ok(Default::default());
    }

    let began = Instant::now();
    let check = async |(host, container): (&'a Host, Container)| {
        let service = &release.services[&container.service];
        loop {
            // An unchanged replica may need some time to reconnect to a replaced one.
            let Judged { verdict, is_regression, pages } =
                judge_in(scope, session, (host, &container), service, began.elapsed(), port_timeout).await?;
            match verdict {
                Verdict::Ready | Verdict::Completed => return Ok((None, pages)),
                Verdict::Failed(why) => {
                    return Ok((Some(Fault { host, container, why, is_regression }), pages));
                }
                Verdict::Pending(what) => {
                    let subject = format!("{}: {}", host.name(), container.name);
                    session.screen.progress(&format!("{subject}: waiting for {what}"));
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    };

    let replicas = serving_replicas(session, release).await?;
    let (faults, pages): (Vec<_>, Vec<_>) = all(replicas.into_iter().map(check)).await?.into_iter().unzip();
    Ok((faults.into_iter().flatten().collect(), pages.into_iter().flatten().collect()))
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
        for container in containers.into_iter().filter(Container::is_ready) {
            if with_domains().any(|(name, _)| *name == container.service) {
                replicas.push((host, container));
            }
        }
    }
    Ok(replicas)
}

/// Requests domains from a replica. The result is empty if the replica has no address in the overlay.
async fn request(
    host: &Host,
    container: &Container,
    ports: BTreeMap<Location, u16>,
    timeout: Duration,
) -> Result<BTreeMap<Location, Answer>> {
    if ports.is_empty() || container.traffic.addresses.is_empty() {
        return Ok(BTreeMap::new());
    }
    host.request(requests::ProbeReplica { container: container.id.clone(), ports, timeout }).await
}
