//! `cli pki init --kubernetes`: creates the certificates and kubeconfig files of a Kubernetes cluster.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use overlay_types::Subnet;
use pki::{
    cluster::{ClusterSpec, file_names},
    disk::{self, DiskError},
    host::Host,
    key::KeySpec,
    kubernetes::{self, API_NAMES, AUTHORITIES, Authorities, KubernetesSpec, Made, NAMES, Node},
};
use time::OffsetDateTime;
use weft_common::url::{self, HostPort};

use super::{init_options::InitOptions, print};

#[derive(Debug, clap::Args)]
pub(super) struct KubernetesArgs {
    /// Create the certificates and kubeconfig files for a Kubernetes cluster instead, with a separate CA.
    /// --hosts then lists the API servers
    #[arg(long)]
    pub(super) kubernetes: bool,
    /// With --kubernetes: the nodes that run a kubelet, such as 192.168.31.65,192.168.31.66 or
    /// web1=192.168.31.65. With --reuse-ca and without --hosts, only the nodes' files are created
    #[arg(long, value_name = "NODES", value_delimiter = ',', requires = "kubernetes")]
    #[arg(value_parser = parse_node)]
    nodes: Vec<Node>,
    /// With --kubernetes: the service CIDR, as in the API server's --service-cluster-ip-range
    #[arg(long, value_name = "NETWORK", default_value = "10.96.0.0/12", requires = "kubernetes")]
    #[arg(value_parser = kubernetes_service_ip)]
    service_cidr: IpAddr,
    /// With --kubernetes: the API server URL for clients [default: port 6443 on the first of --hosts; without
    /// --hosts, the URL in admin.kubeconfig]
    #[arg(long, value_name = "URL", requires = "kubernetes", value_parser = ApiServer::parse)]
    api_server: Option<ApiServer>,
}

/// The API server address that is written into the kubeconfig files.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ApiServer {
    /// The URL, which contains no characters that would need escaping in YAML.
    url: String,
    /// The name that clients verify.
    host: Host,
}

impl ApiServer {
    fn parse(text: &str) -> anyhow::Result<ApiServer> {
        const FORM: &str = "write https://HOST or https://HOST:PORT, as in https://lb.example:6443";
        // Clients would speak plain HTTP to an address without a scheme.
        let text = &if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let Some(("https" | "http", address, path)) = url::parts(text) else { bail!(FORM) };
        let is_plain = |text: &str, punctuation: &str| {
            text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
        };
        ensure!(is_plain(address, "-._:[]") && !address.ends_with(':') && is_plain(path, "-._~/"), FORM);
        let address = HostPort::parse(address).map_err(|error| anyhow!("{error}: {FORM}"))?;
        let host = Host::parse(address.host())?;
        Ok(ApiServer { url: text.clone(), host })
    }

    /// Returns `--api-server` if it is given. Otherwise uses the URL in an existing `admin.kubeconfig` if
    /// `--hosts` is omitted, and finally falls back to the first host.
    fn choose(
        args: &InitOptions,
        kube_args: &KubernetesArgs,
        first_host: &Host,
    ) -> anyhow::Result<ApiServer> {
        if let Some(api_server) = &kube_args.api_server {
            return Ok(api_server.clone());
        }
        let path = args.out.join("admin.kubeconfig");
        let kubeconfig = if args.hosts.is_none() {
            weft_common::text::read(&path).unwrap_or_default()
        } else {
            String::new()
        };
        let (url, source) = match kubeconfig.lines().find_map(|line| line.trim().strip_prefix("server: ")) {
            Some(url) => (url.to_owned(), path.display().to_string()),
            None => {
                (format!("https://{}", HostPort::new(&first_host.to_string(), 6443)), "--hosts".to_owned())
            }
        };
        ApiServer::parse(&url).map_err(|why| {
            anyhow!("{source}: {url:?} is not a valid API server URL. Pass --api-server: {why}")
        })
    }
}

fn parse_node(text: &str) -> anyhow::Result<Node> {
    let (name, address) = text.split_once('=').map_or((text, None), |(name, ip)| (name, Some(ip)));
    let is_name = !name.is_empty()
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c));
    if url::ip(name).is_some_and(|ip| ip.is_ipv6()) {
        bail!("a node cannot have the name {name}: write NAME={name}");
    }
    ensure!(is_name, "{name:?} is not a valid node name: use only lowercase letters, digits, - and .");
    ensure!(
        !NAMES.contains(&name),
        "{name:?} cannot be a node name, because another generated file has that name"
    );
    let address: Option<IpAddr> =
        address.map(|ip| url::ip(ip).with_context(|| format!("{ip:?} is not an address"))).transpose()?;
    Ok(Node { name: name.to_owned(), address })
}

/// Returns the cluster IP of the `kubernetes` service, which is the first host address of the first service
/// CIDR.
fn kubernetes_service_ip(networks: &str) -> anyhow::Result<IpAddr> {
    let first = networks.split(',').next().unwrap_or_default();
    let network = first.parse::<Subnet>().ok().filter(|network| *network != Subnet::host(network.base()));
    network
        .map(Subnet::first_host)
        .with_context(|| format!("{first:?} is not a network, such as 10.96.0.0/12 or fd00:10:96::/112"))
}

pub(super) fn run(
    args: &InitOptions,
    kube_args: &KubernetesArgs,
    mut servers: ClusterSpec,
    now: OffsetDateTime,
) -> anyhow::Result<ExitCode> {
    ensure!(
        servers.key != KeySpec::Ed25519,
        "--key-algo: Kubernetes signs the tokens of service accounts with rsa or ecdsa only"
    );
    let ApiServer { url: api_url, host } = ApiServer::choose(args, kube_args, &servers.hosts[0])?;
    let has_control_plane = args.hosts.is_some() || !args.reuse_ca || kube_args.nodes.is_empty();
    let name = host.to_string();
    if !servers.hosts.contains(&host) && !API_NAMES.contains(&name.as_str()) && name != "127.0.0.1" {
        if !has_control_plane {
            super::print_stderr(format_args!(
                "warning: apiserver.pem does not name {host}, so nodes may refuse it: run this with --force \
                 and without --nodes as well"
            ));
        }
        servers.hosts.push(host);
    }
    let spec =
        KubernetesSpec { service: kube_args.service_cidr, api_url, nodes: kube_args.nodes.clone(), servers };
    let dir = &args.out;
    let (mut generated, cas) = if args.reuse_ca {
        (Made::default(), read_authorities(args, now)?)
    } else {
        kubernetes::make_authorities(&spec.servers, dir, now)?
    };
    if has_control_plane {
        generated.extend(kubernetes::make_control_plane(&spec, &cas, dir, now)?);
    }
    generated.extend(kubernetes::make_nodes(&spec, &cas, dir, now)?);
    disk::create_dir(dir)?;
    match disk::write_all(&generated.files, args.force) {
        Err(DiskError::Exists { paths }) => bail!(args.exists_error(&paths)),
        other => other?,
    }
    for (name, warning) in &generated.warnings {
        super::print_stderr(format_args!("warning: {name}: {warning}"));
    }
    let mut paths: Vec<&PathBuf> = generated.files.iter().map(|file| &file.path).collect();
    paths.sort();
    let list = paths.iter().fold(String::new(), |mut list, path| {
        // Writing to a string cannot fail.
        let _ = writeln!(list, "{}", path.display());
        list
    });
    print(&list).context("standard output")?;
    Ok(ExitCode::SUCCESS)
}

fn read_authorities(args: &InitOptions, now: OffsetDateTime) -> anyhow::Result<Authorities> {
    let [cluster, front_proxy] = AUTHORITIES.map(|name| args.read_ca(name, now));
    let pem = disk::read(&args.out.join(&file_names(AUTHORITIES[0])[0]))?;
    let cluster_pem = String::from_utf8(pem).context("--reuse-ca: ca.pem")?;
    Ok(Authorities { cluster: cluster?, cluster_pem, front_proxy: front_proxy? })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_service_gets_the_first_address_of_the_service_cidr() {
        for (networks, first) in [
            ("10.96.0.0/12", "10.96.0.1"),
            ("10.97.3.4/12", "10.96.0.1"),
            ("fd00:10:96::/112", "fd00:10:96::1"),
            ("10.96.0.0/12,fd00::/108", "10.96.0.1"),
        ] {
            assert_eq!(kubernetes_service_ip(networks).unwrap().to_string(), first);
        }
        for wrong in ["", "10.96.0.0", "10.96.0.0/32", "10.96.0.0/33", "fd00::/128", "x/8"] {
            kubernetes_service_ip(wrong).unwrap_err();
        }
    }

    #[test]
    fn api_server_url_is_validated() {
        for (url, host) in [
            ("https://lb.example:6443", "lb.example"),
            ("https://lb.example/clusters/a", "lb.example"),
            ("https://[fd00::1]:6443/", "fd00::1"),
            ("http://127.0.0.1:8001", "127.0.0.1"),
        ] {
            assert_eq!(
                ApiServer::parse(url).unwrap(),
                ApiServer { url: url.to_owned(), host: Host::parse(host).unwrap() }
            );
        }
        assert_eq!(ApiServer::parse("lb:6443").unwrap().url, "https://lb:6443");
        let injected = "https://10.0.0.1:6443\n    insecure-skip-tls-verify: true";
        for wrong in [
            injected,
            "ftp://lb",
            "https://",
            "https://lb:",
            "https://lb:x",
            "https://me@lb",
            "https://*.lb",
            "https://lb/ #",
        ] {
            ApiServer::parse(wrong).unwrap_err();
        }
    }

    #[test]
    fn node_names_are_parsed_with_ipv4_and_ipv6_addresses() {
        for (text, name, address) in [
            ("192.168.31.65", "192.168.31.65", None),
            ("web1=192.168.31.65", "web1", Some("192.168.31.65")),
            ("web1=fd00::65", "web1", Some("fd00::65")),
            ("web1=[fd00::65]", "web1", Some("fd00::65")),
        ] {
            let address = address.map(|address| address.parse().unwrap());
            assert_eq!(parse_node(text).unwrap(), Node { name: name.to_owned(), address });
        }
        assert!(parse_node("fd00::65").unwrap_err().to_string().ends_with("write NAME=fd00::65"));
    }
}
