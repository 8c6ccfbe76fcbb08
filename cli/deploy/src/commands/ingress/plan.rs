//! Combines the options of `cli ingress up` with the current settings, and refuses changes that would do
//! harm.

use std::{collections::BTreeSet, fmt::Write as _, fs};

use anyhow::{Context as _, Result, bail, ensure};
use cli_common::section::english_list;
use cli_protocol::projects::{
    ingress::{AcmeServer, Authority, ISSUER, Options, PORTS, RELAY, Settings},
    requests,
};
use overlay_api::domains::{INGRESS, domains_of, needs_relay};

use super::own;
use crate::{
    apply::domains,
    args::ingress::{Ca, LETS_ENCRYPT, UpArgs},
    cluster::Host,
    planning::rate_limit,
    session::Session,
};

/// The tag is exact, because even Caddy's patch releases change details on which the proxy depends.
const DEFAULT_IMAGE: &str = "caddy:2.11.9";
/// The defaults of earlier releases.
const FORMER_IMAGES: [&str; 2] = ["caddy:2.11", "caddy:2.11.2"];
/// Let's Encrypt issues this many certificates a week for one name, and each entry host needs its own.
const WEEKLY_CERTIFICATES: usize = 5;

pub(super) type Hosts = BTreeSet<String>;

pub(super) struct Plan {
    pub(super) hosts: Hosts,
    /// The entry hosts before this command.
    pub(super) serving: Hosts,
    /// The entry hosts that accept IPv6 clients in their own network.
    pub(super) relay_hosts: Hosts,
    pub(super) image: String,
    pub(super) options: Options,
    former_options: Options,
    /// The ACME server, or `None` for the internal CA.
    pub(super) server: Option<AcmeServer>,
    /// The existing authority, unless a new one must be created.
    pub(super) reused: Option<Authority>,
    /// Whether the proxies get another key than they have.
    pub(super) changes_key: bool,
    /// Whether the hosts already have their certificates from this CA.
    keeps_ca: bool,
}

impl Plan {
    pub(super) async fn new(
        session: &Session<'_>,
        current: Option<&Settings>,
        args: &UpArgs,
    ) -> Result<Self> {
        let server = choose_server(session, current, args)?;
        let mut known = current.into_iter().flat_map(|settings| [&settings.authority, settings.in_use()]);
        let reused = known.find(|authority| !args.new_key && authority.server() == server.as_ref());

        let deployed = session.history.current.as_ref().and_then(|release| release.services.get(ISSUER));
        let former_options = current.map_or_default(|settings| settings.options.clone());
        let mut options = former_options.clone();
        let image = kept_image(deployed.map(|service| service.image.name.as_str()), &options);
        options.image = args.image.clone().or(options.image);
        options.trusted_proxies = args.trusted_proxies.clone().unwrap_or(options.trusted_proxies);

        let hosts = choose_hosts(session, args)?;
        let url = |server: Option<&AcmeServer>| server.map(|server| server.url.clone());
        let mut plan = Self {
            relay_hosts: choose_relay_hosts(session, &hosts),
            hosts,
            serving: session.registry.entry_hosts().cloned().collect(),
            image: args.image.as_deref().unwrap_or(image).to_owned(),
            options,
            former_options,
            keeps_ca: current.is_some_and(|current| url(current.in_use().server()) == url(server.as_ref())),
            server,
            changes_key: reused.is_none() || reused != current.map(Settings::in_use),
            reused: reused.cloned(),
        };
        plan.check_hosts(session)?;
        check_ports(session, &plan.hosts).await?;

        let host = connected(session, &plan.hosts).next();
        own::change(&mut plan.options, args, host).await?;
        Ok(plan)
    }

    fn check_hosts(&self, session: &Session<'_>) -> Result<()> {
        let staying = &self.hosts & &self.serving;
        if let Some(host) = session.cluster.skipped.iter().find(|host| staying.contains(*host)) {
            ensure!(
                !self.changes_key,
                "{host} would keep the old key: wait for it, or leave it out of the entry hosts"
            );
        }

        let has_live_host = |hosts| connected(session, hosts).next().is_some();
        ensure!(
            has_live_host(&staying) || !has_live_host(&self.serving) || session.registry.routes().is_empty(),
            "no entry host would keep serving the domains: add the new hosts first, then change DNS, and \
             then remove the old ones"
        );
        ensure!(
            self.hosts.len() <= WEEKLY_CERTIFICATES
                || self.server.iter().all(|server| server.url != LETS_ENCRYPT),
            "Let's Encrypt's rate limit allows at most {WEEKLY_CERTIFICATES} entry hosts: choose fewer, or \
             another CA"
        );
        Ok(())
    }

    pub(super) async fn confirm(&self, session: &Session<'_>, args: &UpArgs) -> Result<bool> {
        let verb = if self.changes_key { "finish the change to the new" } else { "keep the" };
        let mut text = match (&self.server, &self.reused) {
            (Some(server), None) => {
                format!("  register an account at {}, and accept its terms of service\n", server.url)
            }
            (Some(server), Some(_)) => format!("  {verb} account at {}\n", server.url),
            (None, None) => {
                "  create an internal CA, whose certificate `cli ingress root` prints\n".to_owned()
            }
            (None, Some(_)) => format!("  {verb} internal CA\n"),
        };
        writeln!(text, "  run {} on ports 80 and 443 of {}", self.image, english_list(&self.hosts))?;
        if !self.options.trusted_proxies.is_empty() {
            writeln!(text, "  trust X-Forwarded-For from {}", english_list(&self.options.trusted_proxies))?;
        } else if !self.former_options.trusted_proxies.is_empty() {
            writeln!(text, "  stop trusting X-Forwarded-For")?;
        }
        for host in self.serving.difference(&self.hosts) {
            writeln!(text, "  stop serving all domains on {host}")?;
        }

        let served = domains_of(&session.registry.routes());
        let mut notes = domains::dns_notes(session, &self.hosts, served.iter()).await;
        text += &own::describe(&self.former_options, &self.options, &served, &mut notes)?;
        notes.extend(self.rate_limit_notes(session));
        if !self.serving.is_empty() {
            // Only the hosts know whether their release of Weft generates another configuration.
            let note = "a new CA, shared key, image, list of trusted proxies or release of Weft restarts the \
                        proxies, which closes each host's ports in turn";
            notes.push(note.to_owned());
        }

        let is_unreachable = |host: &&String| session.cluster.host(host).is_err();
        let dropped: Vec<&String> = self.serving.difference(&self.hosts).filter(is_unreachable).collect();
        if !dropped.is_empty() && !self.changes_key {
            let hosts = english_list(dropped);
            notes
                .push(format!("the key stays on {hosts}. If someone else can read that disk, add --new-key"));
        }
        session.confirm(&args.change, &text, &notes)
    }

    fn rate_limit_notes(&self, session: &Session<'_>) -> Vec<String> {
        if self.server.as_ref().is_none_or(|server| server.url != LETS_ENCRYPT) {
            return Vec::new();
        }

        let domains = self.options.ordered(domains_of(&session.registry.routes()));
        let ordering = if self.keeps_ca { (&self.hosts - &self.serving).len() } else { self.hosts.len() };
        rate_limit::notes(&domains, self.hosts.len(), |domain| {
            if self.former_options.certificate_for(domain).is_some() { self.hosts.len() } else { ordering }
        })
    }
}

/// Returns the image for a command without `--image`. A former default stays only if it was chosen.
fn kept_image<'a>(deployed: Option<&'a str>, options: &Options) -> &'a str {
    match deployed {
        Some(image) if !FORMER_IMAGES.contains(&image) || options.image.as_deref() == Some(image) => image,
        _ => DEFAULT_IMAGE,
    }
}

pub(super) fn connected<'a>(session: &'a Session<'_>, hosts: &'a Hosts) -> impl Iterator<Item = &'a Host> {
    session.cluster.docker_hosts().filter(|host| hosts.contains(host.name()))
}

fn choose_hosts(session: &Session<'_>, args: &UpArgs) -> Result<Hosts> {
    let cluster = &session.cluster;
    let mut hosts: Hosts = args.hosts.iter().map(|name| cluster.resolve(name)).collect::<Result<_>>()?;
    if hosts.is_empty() {
        hosts.extend(session.registry.entry_hosts().flat_map(|name| cluster.resolve(name)));
    }
    ensure!(!hosts.is_empty(), "name the hosts that your domains point to, among {}", cluster.names());

    for host in hosts.iter().flat_map(|name| cluster.host(name)) {
        ensure!(
            host.docker().is_some(),
            "{} has no Docker: install it, and run `cli cluster up`",
            host.name()
        );
    }
    Ok(hosts)
}

/// Returns the entry hosts that have an IPv6 address which clients may be able to reach.
fn choose_relay_hosts(session: &Session<'_>, hosts: &Hosts) -> Hosts {
    // The relay needs explicit addresses in `ports`, which would override the operator's restriction.
    if connected(session, hosts).filter_map(Host::docker).any(|docker| docker.has_default_binding) {
        return Hosts::new();
    }

    let deployed = session.registry.deployed(&format!("{RELAY}.{INGRESS}"));
    let has_ipv6 = |name: &&String| match session.cluster.host(name) {
        Ok(host) => host.facts.addresses.iter().any(needs_relay),
        // A skipped host stays as it is.
        Err(_) => deployed.is_some_and(|relay| relay.replicas.contains_key(*name)),
    };
    hosts.iter().filter(has_ipv6).cloned().collect()
}

/// Refuses to take the ports from another proxy. Docker itself would take those of `x-publish` silently.
async fn check_ports(session: &Session<'_>, hosts: &Hosts) -> Result<()> {
    for (service, port) in session.published_before() {
        let port = format!("{}/{}", port.host.number, port.host.protocol);
        ensure!(
            !PORTS.contains(&port.as_str()),
            "{service} has port {port} on every host: give it x-domains instead"
        );
    }

    for host in connected(session, hosts) {
        let containers = host.request(requests::Containers { project: None }).await?;
        for other in
            containers.iter().filter(|container| container.project != INGRESS && container.is_running())
        {
            if let Some(port) = PORTS.iter().find(|port| other.host_ports.contains(**port)) {
                bail!(
                    "{}: {} has port {port}: free it, or choose other entry hosts",
                    host.name(),
                    other.name
                );
            }
        }
    }
    Ok(())
}

/// Returns the ACME server, or `None` for the internal CA.
fn choose_server(
    session: &Session<'_>,
    current: Option<&Settings>,
    args: &UpArgs,
) -> Result<Option<AcmeServer>> {
    let is_new = session.registry.entry_hosts().next().is_none();
    let old = current.and_then(|settings| settings.authority.server());
    let url = match (&args.ca, current) {
        (Some(Ca::Acme(url)), _) => Some(url.as_str()),
        (Some(Ca::Internal), _) => None,
        (None, Some(_)) => old.map(|server| server.url.as_str()),
        (None, None) if is_new => Some(LETS_ENCRYPT),
        (None, None) => {
            bail!("no host that responds has the current settings: choose the CA again with --ca")
        }
    };
    let Some(url) = url else {
        let has_acme_option = args.ca_root.is_some() || args.email.is_some() || args.eab_key_id.is_some();
        ensure!(
            !has_acme_option,
            "the internal CA has no account, so omit --ca-root, --email and --eab-key-id"
        );
        return Ok(None);
    };

    let mut roots = old.filter(|server| server.url == url).and_then(|server| server.roots.clone());
    if let Some(path) = &args.ca_root {
        let bytes = fs::read(path).with_context(|| path.display().to_string())?;
        let text = weft_common::text::decode(&bytes)
            .with_context(|| format!("{} is not in PEM format", path.display()))?;
        ensure!(
            !text.contains("PRIVATE KEY"),
            "the file of --ca-root has a private key: pass only the certificate"
        );
        roots = Some(text);
    }
    let email = args.email.clone().or(old.and_then(|server| server.email.clone()));
    Ok(Some(AcmeServer { url: url.to_owned(), roots, email }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_image_runs_unless_the_operator_has_chosen_another() {
        assert_eq!(weft_tests::compose_hosts::CADDY_IMAGE, DEFAULT_IMAGE);

        let mut options = Options::default();
        assert_eq!(kept_image(None, &options), DEFAULT_IMAGE);
        assert_eq!(kept_image(Some("mirror/caddy:2"), &options), "mirror/caddy:2");

        for former in ["caddy:2.11", "caddy:2.11.2"] {
            assert_eq!(kept_image(Some(former), &options), DEFAULT_IMAGE);
            options.image = Some(former.to_owned());
            assert_eq!(kept_image(Some(former), &options), former);
        }
    }
}
