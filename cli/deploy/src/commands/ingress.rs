//! `cli ingress`: gives the entry hosts their shared key, and deploys Caddy on them as a project.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    io::{self, Write as _},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cli_common::{exit::Exit, section::english_list};
use cli_protocol::projects::{
    Secret,
    ingress::{AcmeServer, Authority, CONFIG, DATA, DIRECTORY, ISSUER, ISSUER_FILE, Settings},
    requests,
};
use cli_ssh::{screen::Screen, ssh::Ssh};
use overlay_api::services::domains::INGRESS;
use serde_json::{Value, json};

use super::deploy::{deploy, resolver};
use crate::{
    apply::domains,
    args::{
        DeployArgs,
        ingress::{Ca, LETS_ENCRYPT, RootArgs, UpArgs},
    },
    cluster::{Cluster, Host, all},
    project::Source,
    session::{Refusal, Session, require_whole_cluster},
};

const DEFAULT_IMAGE: &str = "caddy:2.11";
const PORTS: [&str; 2] = ["80/tcp", "443/tcp"];
/// Let's Encrypt issues this many certificates a week for one name, and each entry host needs its own.
const WEEKLY_CERTIFICATES: usize = 5;

type Hosts = BTreeSet<String>;

pub(super) async fn root(ssh: &Ssh, args: &RootArgs) -> Result<Exit> {
    let cluster = Cluster::connect(ssh, &args.cluster, None, &[]).await?;
    let settings = read_settings(&cluster).await?.context("no entry host responds: see `cli ingress up`")?;
    let Authority::Internal { root, .. } = settings.authority else {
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

    let hosts = choose_hosts(&session, args)?;
    check_ports(&session, &hosts).await?;
    let current = read_settings(&session.cluster).await?;
    let server = choose_server(&session, current.as_ref(), args)?;

    // The proxies still use the previous authority if a change was interrupted.
    let in_use = current.as_ref().map(|settings| settings.previous.as_ref().unwrap_or(&settings.authority));
    let mut known = current.iter().map(|settings| &settings.authority).chain(in_use);
    let reused = known.find(|authority| !args.new_key && authority.server() == server.as_ref());
    if let Some(host) = session.registry.entry_hosts().find(|host| session.cluster.skipped.contains(host))
        && hosts.contains(host)
        && (reused.is_none() || reused != in_use)
    {
        return Err(anyhow!(
            "{host} would keep the old key: wait for it, or leave it out of the entry hosts"
        )
        .into());
    }

    let deployed = session.history.current.as_ref().and_then(|release| release.services.get(ISSUER));
    let image = args.image.clone().or(deployed.map(|service| service.image.name.clone()));
    let image = image.unwrap_or_else(|| DEFAULT_IMAGE.to_owned());
    if !confirm(&session, &hosts, &image, server.as_ref(), reused.is_none(), args).await? {
        return Ok(Exit::Unchanged);
    }

    let authority = if let Some(authority) = reused {
        authority.clone()
    } else {
        let binding = args.eab_key_id.clone().zip(args.eab_hmac_key.clone().map(Secret));
        let host = connected(&session, &hosts).next().context("all entry hosts are skipped")?;
        host.request(requests::CreateAuthority { server, binding }).await?
    };
    let settings = Settings {
        generation: session
            .history
            .generation
            .max(current.as_ref().map_or(0, |settings| settings.generation)),
        previous: in_use.filter(|in_use| **in_use != authority).cloned(),
        authority,
    };
    apply(&mut session, &hosts, settings, &image, args).await
}

async fn apply(
    session: &mut Session<'_>,
    hosts: &Hosts,
    mut settings: Settings,
    image: &str,
    args: &UpArgs,
) -> Result<Exit, Refusal> {
    // A host that is about to be removed may still receive challenges.
    let serving: Hosts = session.registry.entry_hosts().cloned().collect();
    let involved = hosts | &serving;
    let proxy_file = configure(session, &involved, &mut settings).await?;

    let routes = session.registry.routes();
    if let Some(previous) = settings.previous.clone() {
        let (staying, wanted) = (hosts & &serving, Vec::from_iter(routes.keys().cloned()));
        let ready =
            domains::wait(session, &Vec::from_iter(connected(session, &staying)), &wanted, false).await;
        if ready.len() < wanted.len() {
            configure(session, &involved, &mut Settings { authority: previous, previous: None, ..settings })
                .await?;
            session.clean(None).await;
            return Err(anyhow!(
                "the proxies keep their CA, because the new one has not issued every certificate"
            )
            .into());
        }
    }

    let deploy_args = DeployArgs { pull: args.pull, timing: args.timing, ..DeployArgs::default() };
    let source =
        Source::generated(resolver(&session.cluster)?, &deploy_args, &project(hosts, image, &proxy_file))
            .await?;
    let exit = Box::pin(deploy(session, &source, &deploy_args)).await?;
    if exit != Exit::Success {
        return Ok(exit);
    }

    if settings.previous.is_some() {
        let completed = configure(session, hosts, &mut Settings { previous: None, ..settings }).await;
        if let Err(error) = completed {
            session.screen.fail(&format!("{error:#}. Run the same command again"));
        }
    }
    Ok(domains::announce(session, hosts, &routes).await)
}

fn connected<'a>(session: &'a Session<'_>, hosts: &'a Hosts) -> impl Iterator<Item = &'a Host> {
    session.cluster.docker_hosts().filter(|host| hosts.contains(host.name()))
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
        let text =
            weft_common::text::decode(&bytes).ok().context("the file of --ca-root is not in PEM format")?;
        ensure!(
            !text.contains("PRIVATE KEY"),
            "the file of --ca-root has a private key: pass only the certificate"
        );
        roots = Some(text);
    }
    let email = args.email.clone().or(old.and_then(|server| server.email.clone()));
    Ok(Some(AcmeServer { url: url.to_owned(), roots, email }))
}

async fn confirm(
    session: &Session<'_>,
    hosts: &Hosts,
    image: &str,
    server: Option<&AcmeServer>,
    has_new_key: bool,
    args: &UpArgs,
) -> Result<bool> {
    let mut plan = match (server, has_new_key) {
        (Some(server), true) => {
            format!("  register an account at {}, and accept its terms of service\n", server.url)
        }
        (Some(server), false) => format!("  keep the account at {}\n", server.url),
        (None, true) => "  create an internal CA, whose certificate `cli ingress root` prints\n".to_owned(),
        (None, false) => "  keep the internal CA\n".to_owned(),
    };
    writeln!(plan, "  run {image} on ports 80 and 443 of {}", english_list(hosts))?;
    for host in session.registry.entry_hosts().filter(|host| !hosts.contains(*host)) {
        writeln!(plan, "  stop serving all domains on {host}")?;
    }

    let mut notes = domains::dns_notes(session, hosts, session.registry.routes().keys()).await;
    if session.history.current.is_some() && (has_new_key || args.pull || args.image.is_some()) {
        notes.push(
            "a new key or image restarts the proxies, which closes each host's ports in turn".to_owned(),
        );
    }
    if hosts.len() > WEEKLY_CERTIFICATES && server.is_some_and(|server| server.url == LETS_ENCRYPT) {
        bail!(
            "Let's Encrypt's rate limit allows at most {WEEKLY_CERTIFICATES} entry hosts: choose fewer, or another CA"
        );
    }
    session.confirm(&args.change, &plan, &notes)
}

/// Returns the Compose file.
fn project(hosts: &Hosts, image: &str, proxy_file: &str) -> Value {
    let caddy = |file: &str| {
        json!({
            "image": image,
            "x-hosts": hosts,
            "entrypoint": ["caddy", "run", "--config", file],
            "environment": {"XDG_DATA_HOME": format!("/{DATA}")},
            "volumes": [format!("{DIRECTORY}/{CONFIG}:/{CONFIG}:ro,z"), format!("{DIRECTORY}/{DATA}:/{DATA}:z")],
            "restart": "always",
            "read_only": true,
            "cap_drop": ["ALL"],
            "cap_add": ["NET_BIND_SERVICE"],
            // Only the host's root can read the keys.
            "user": "0:0",
            "userns_mode": "host",
        })
    };

    // Unlike `x-publish`, these ports are open only on the entry hosts, and always keep the client's address.
    let mut proxy = caddy(proxy_file);
    proxy["ports"] = json!(["80:80", "443:443"]);
    let mut issuer = caddy(&format!("/{CONFIG}/{ISSUER_FILE}"));
    issuer["depends_on"] = json!(["proxy"]);
    json!({"name": INGRESS, "services": {"proxy": proxy, ISSUER: issuer}})
}
