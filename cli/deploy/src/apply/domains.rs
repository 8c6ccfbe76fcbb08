//! Shows the changes of a project's domains, and waits until the URLs work.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::ErrorKind,
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use cli_common::{
    exit::Exit,
    output::{to_line, with_causes},
    section::{count, english_list, grouped},
};
use cli_protocol::projects::{
    ingress::{PORTS, Status},
    probes::Answer,
    release::Release,
    requests,
};
use futures_util::future::join_all;
use overlay_api::domains::{
    Destination, Domain, INGRESS, Location, Routes, Target, domains_of, extended_domains,
};
use tokio::{
    net::{TcpStream, lookup_host},
    time::{sleep, timeout},
};

use super::{readiness::prefix_hint, responses};
use crate::{
    args::ingress::LETS_ENCRYPT,
    cluster::Host,
    planning::{World, domains, rate_limit},
    session::Session,
};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HTTPS_PORT: u16 = 443;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the CA may take to issue or refuse the next certificate. Caddy's first retries are up to 2
/// minutes apart.
const ORDER_TIMEOUT: Duration = Duration::from_secs(150);
/// The number of domains that a host checks at once.
const BATCH: usize = 50;

/// Checks that the release can have its domains. Returns their lines of the plan, and adds its notes.
pub(crate) async fn preview(
    session: &Session<'_>,
    release: &Release,
    world: &World,
    notes: &mut Vec<String>,
) -> Result<String> {
    let (current, wanted) = (session.routes(), domains::of_release(&session.project, release, world)?);
    session.registry.check_claim(&session.project, &wanted)?;
    domains::check_redirects(&wanted)?;

    let mut lines = String::new();
    for domain in current.keys().filter(|domain| !wanted.contains_key(domain)) {
        writeln!(lines, "  stop serving https://{domain}")?;
    }
    for (domain, targets) in &wanted {
        let shown = english_list(targets);
        ensure!(
            targets.len() == 1,
            "{domain} would lead to {shown}: give it to one service, and deploy both"
        );
        if current.get(domain) != Some(targets) {
            let preposition = if targets[0].port().is_some() { "from" } else { "with" };
            writeln!(lines, "  serve https://{domain} {preposition} {shown}")?;
        }
    }

    let served = domains_of(&session.registry.routes());
    for (location, targets) in wanted.iter().filter(|(location, new)| current.get(*location) != Some(*new)) {
        if let Destination::Redirect(next) = &targets[0].destination
            && !served.contains(next)
            && !domains_of(&wanted).contains(next)
        {
            notes.push(format!(
                "{location} redirects to {next}, which this cluster does not serve. Check its spelling, \
                 because browsers remember the redirect"
            ));
        }
    }

    let hosts = session.registry.entry_hosts().cloned().collect();
    if session.project.as_str() != INGRESS {
        check_ports(release, &hosts)?;
    }
    if !extended_domains(&wanted).is_empty() {
        require_support(session, &hosts).await?;
    }
    notes.extend(dns_notes(session, &hosts, domains_of(&wanted).iter()).await);
    notes.extend(rate_limit_notes(session, &hosts, &wanted).await);
    Ok(lines)
}

/// Fails unless all proxies can follow path prefixes and redirects.
async fn require_support(session: &Session<'_>, entry_hosts: &BTreeSet<String>) -> Result<()> {
    for host in entry_hosts.iter().flat_map(|name| session.cluster.host(name)) {
        ensure!(
            !host.request(requests::HasOutdatedProxy).await?,
            "the proxy on {} is too old for paths and redirects in x-domains: run `cli ingress up`",
            host.name()
        );
    }
    Ok(())
}

async fn rate_limit_notes(session: &Session<'_>, hosts: &BTreeSet<String>, wanted: &Routes) -> Vec<String> {
    let served = domains_of(&session.registry.routes());
    let all = &served | &domains_of(wanted);
    let Some(host) = hosts.iter().find_map(|name| session.cluster.host(name).ok()) else { return Vec::new() };
    if all == served {
        return Vec::new();
    }

    // Unreadable settings fail the deployment later, with their reason.
    let Ok(Some(settings)) = host.request(requests::ReadIngress).await else { return Vec::new() };
    if settings.authority.server().is_none_or(|server| server.url != LETS_ENCRYPT) {
        return Vec::new();
    }

    let all = settings.options.ordered(all);
    rate_limit::notes(&all, hosts.len(), |domain| if served.contains(domain) { 0 } else { hosts.len() })
}

fn check_ports(release: &Release, entry_hosts: &BTreeSet<String>) -> Result<()> {
    for (name, service) in release.services.iter().filter(|(_, service)| service.total_replicas() > 0) {
        let port = PORTS.iter().find(|port| service.host_ports.contains(**port));
        let host = service.replicas.keys().find(|host| entry_hosts.contains(*host));
        if let Some((port, host)) = port.zip(host) {
            bail!("{name}: Caddy has port {port} of {host}: remove it from `ports`, and use x-domains");
        }
    }
    Ok(())
}

/// Warns of the domains that do not lead to these hosts.
pub(crate) async fn dns_notes(
    session: &Session<'_>,
    hosts: &BTreeSet<String>,
    domains: impl Iterator<Item = &Domain>,
) -> Vec<String> {
    // The record still names the entry hosts that have left the cluster.
    let hosts: BTreeSet<&String> =
        hosts.iter().filter(|name| session.cluster.resolve(name).is_ok()).collect();
    if hosts.is_empty() {
        let up = up_command(session);
        return domains.map(|domain| format!("no host serves {domain} until you run {up}")).collect();
    }

    let mut known: BTreeSet<IpAddr> = BTreeSet::new();
    for listed in session.cluster.listed.iter().filter(|host| hosts.contains(&host.name)) {
        known.extend([listed.address, listed.reached_at()].map(IpAddr::from));
        known.extend(session.cluster.host(&listed.name).iter().flat_map(|host| &host.facts.addresses));
        // In a cloud, only the SSH destination may show the public address.
        known.extend(listed.ssh.split(['@', ':']).flat_map(str::parse::<IpAddr>));
    }

    let hosts = english_list(hosts);
    let check = async |domain: &Domain| {
        let found = resolve(domain).await;
        if found.is_empty() {
            return Some(format!("{domain} does not resolve on this machine: point it to {hosts}"));
        }

        let others = &found - &known;
        if others.is_empty() {
            return None;
        }
        Some(format!(
            "{domain} points to {}, which must forward ports 80 and 443 to {hosts}. Otherwise correct its \
             DNS records",
            english_list(others)
        ))
    };
    join_all(domains.map(check)).await.into_iter().flatten().collect()
}

/// Returns the command for a cluster in which no entry host responds. Only former ones know the CA.
fn up_command(session: &Session<'_>) -> &'static str {
    if session.registry.entry_hosts().next().is_some() {
        "`cli ingress up HOST --ca CA`"
    } else {
        "`cli ingress up HOST`"
    }
}

async fn resolve(domain: &Domain) -> BTreeSet<IpAddr> {
    match timeout(LOOKUP_TIMEOUT, lookup_host((domain.as_str(), 0))).await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        _ => BTreeSet::new(),
    }
}

/// Warns of the domains' addresses on which this machine finds a port closed. A host cannot test its own
/// firewall.
async fn firewall_notes(domains: &[&Domain], port: u16) -> Vec<String> {
    let mut addresses = BTreeMap::new();
    for (domain, found) in domains.iter().zip(join_all(domains.iter().map(|domain| resolve(domain))).await) {
        addresses.extend(found.into_iter().map(|address| (address, *domain)));
    }

    let check = async |(address, domain): (IpAddr, &Domain)| {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(Ok(_)) => None,
            // This machine has no IPv6, for example.
            Ok(Err(error)) if error.kind() == ErrorKind::NetworkUnreachable => None,
            _ => Some(format!(
                "{domain} points to {address}, whose port {port} is closed for this machine: check the \
                 firewalls"
            )),
        }
    };
    join_all(addresses.into_iter().map(check)).await.into_iter().flatten().collect()
}

/// Prints each URL that works on all entry hosts, and the reasons for the others.
pub(crate) async fn announce(
    session: &Session<'_>,
    hosts: &BTreeSet<String>,
    routes: &Routes,
    accepts_errors: bool,
) -> Exit {
    let is_stopped =
        |target: &Target| target.port().is_some() && session.is_meant_to_be_down(&target.service);
    let mut served = routes.clone();
    served.retain(|_, targets| !targets.iter().all(is_stopped));
    let domains: Vec<Domain> = domains_of(&served).into_iter().collect();

    let hosts: Vec<&Host> = hosts.iter().flat_map(|name| session.cluster.host(name)).collect();
    if hosts.is_empty() && !domains.is_empty() {
        let shown = english_list(domains);
        session.screen.fail(&format!("no entry host is known to serve {shown}: run {}", up_command(session)));
        return Exit::Failure;
    }

    let certified = wait(session, &hosts, &domains).await;
    let locations: Vec<&Location> =
        served.keys().filter(|location| certified.contains(&&location.domain)).collect();
    let answers = join_all(hosts.iter().map(|host| probe(host, &locations))).await;

    let missing = Answer::Unreachable("its host has reported no response".to_owned());
    let mut working = Vec::new();
    for location in locations {
        let found = answers.iter().map(|answers| answers.get(location).unwrap_or(&missing));
        let pairs = found.zip(hosts.iter().map(|host| host.name()));
        if report_answers(session, location, grouped(pairs), accepts_errors).await {
            working.push(&location.domain);
        }
    }
    session.print_notes(&firewall_notes(&working, HTTPS_PORT).await);
    if working.len() == served.len() {
        return Exit::Success;
    }

    session.screen.fail(
        "not every domain works. Caddy keeps ordering missing certificates, at growing intervals: to retry \
         at once, run `cli restart issuer.weft-ingress`",
    );
    Exit::Failure
}

/// Requests domains through a host's proxy.
async fn probe(host: &Host, domains: &[&Location]) -> BTreeMap<Location, Answer> {
    let mut answers = BTreeMap::new();
    for batch in domains.chunks(BATCH) {
        let domains: Vec<Location> = batch.iter().copied().cloned().collect();
        match host.request(requests::ProbeProxy { domains: domains.clone() }).await {
            Ok(found) => answers.extend(found),
            Err(error) => {
                let failed = Answer::Unreachable(with_causes(&error));
                answers.extend(domains.into_iter().map(|domain| (domain, failed.clone())));
            }
        }
    }
    answers
}

/// Prints what each entry host has got for a domain. Returns `false` if a proxy does not reach the
/// application. An error of the application itself fails the command here, unless it is accepted.
async fn report_answers(
    session: &Session<'_>,
    domain: &Location,
    hosts_by_answer: BTreeMap<&Answer, Vec<&str>>,
    accepts_errors: bool,
) -> bool {
    // Silence on a new domain is most often a port that does not speak HTTP.
    let is_known = || session.registry.routes().contains_key(domain);
    let report_error = |error: String| {
        if accepts_errors {
            session.screen.step(&format!("Warning: {error}"));
        } else {
            session.screen.fail(&format!("{error}. If that is intended, pass --accept-errors"));
        }
    };

    let mut passes = true;
    for (answer, hosts) in hosts_by_answer {
        let (url, hosts) = (format!("https://{domain}"), english_list(hosts));
        let line = match answer {
            answer if answer.is_client_error() => format!(
                "{url} responds with {} on {hosts}, which is normal for an API. For a site, check the port \
                 in x-domains, the document root, and the host names that the application accepts{}",
                answer.shown(),
                prefix_hint(domain, answer)
            ),
            answer if answer.works() => format!("{url} is served by {hosts} ({})", answer.shown()),
            Answer::Status(..) | Answer::Loop | Answer::OwnPort(_) => {
                report_error(format!("{url} responds with {} on {hosts}: see `cli logs`", answer.shown()));
                continue;
            }
            Answer::Silent(_) if is_known() && responses::is_silent(session, domain).await => {
                report_error(format!(
                    "the replicas of {url} accept connections, but do not respond to `GET /`"
                ));
                continue;
            }
            Answer::Silent(why) | Answer::Unreachable(why) => {
                let status = Status::unreachable(why);
                let problem = to_line(status.problem().unwrap_or_default());
                session.screen.print(&format!("{hosts}: {domain} {problem}"));
                passes = false;
                continue;
            }
        };
        session.screen.step(&line);
    }
    passes
}

/// Waits for the domains' certificates, and prints their problems. Returns the domains that work on all these
/// hosts.
pub(crate) async fn wait<'d>(
    session: &Session<'_>,
    hosts: &[&Host],
    domains: &'d [Domain],
) -> Vec<&'d Domain> {
    let answers = join_all(hosts.iter().map(|host| wait_on_host(session, host, domains))).await;

    let mut working = Vec::new();
    for domain in domains {
        let statuses = || answers.iter().map(|statuses| statuses.get(domain).unwrap_or(&Status::Pending));
        let problems =
            statuses().zip(hosts).filter_map(|(status, host)| Some((status.problem()?, host.name())));
        let problems: BTreeMap<&str, Vec<&str>> = grouped(problems);
        for (problem, hosts) in problems {
            session.screen.print(&format!("{}: {domain} {}", english_list(hosts), to_line(problem)));
        }

        if statuses().all(Status::works) {
            working.push(domain);
        }
    }
    working
}

async fn wait_on_host(session: &Session<'_>, host: &Host, domains: &[Domain]) -> BTreeMap<Domain, Status> {
    let mut settled = BTreeMap::new();
    let mut progressed = Instant::now();
    while settled.len() < domains.len() && progressed.elapsed() < ORDER_TIMEOUT {
        let pending: Vec<Domain> =
            domains.iter().filter(|domain| !settled.contains_key(*domain)).cloned().collect();
        session.screen.progress(&format!("{}: waiting for {}", host.name(), count(pending.len(), "domain")));

        for batch in pending.chunks(BATCH) {
            let request = requests::CheckDomains { domains: batch.to_vec(), probes: false };
            let checked = host.request(request).await;
            let mut statuses = checked.unwrap_or_else(|error| {
                let failed = Status::Failed(format!("cannot be checked: {}", with_causes(&error)));
                batch.iter().map(|domain| (domain.clone(), failed.clone())).collect()
            });
            statuses.retain(|_, status| *status != Status::Pending);
            settled.append(&mut statuses);
        }

        if pending.iter().any(|domain| settled.contains_key(domain)) {
            progressed = Instant::now();
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }
    settled
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn closed_port_of_a_domain_gets_a_note() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        let domain = "localhost".parse().unwrap();
        let notes = async || firewall_notes(&[&domain], port).await.concat();

        let note = format!("localhost points to 127.0.0.1, whose port {port} is closed");
        assert!(notes().await.contains(&note));

        let _listener = socket.listen(1).unwrap();
        assert!(!notes().await.contains(&note));
    }
}
