//! Discovers the initial members of a new cluster when `--initial-cluster` does not list them.
//!
//! The members come from DNS SRV records, or from etcd's v2 discovery protocol: each new member registers in
//! a directory of another store and waits until all have registered. [`registry`] implements the v3 version
//! of that protocol.

use std::time::Duration;

use anyhow::{Context, bail};
use weft_common::url::{self, HostPort};

use super::registered::{Discovered, InitialMembers, NextStep, Registration, next_step};
use super::registry;
use super::waiting::{POLL_INTERVAL, log_waiting, wait_before_retry};
use crate::client::{self, Client, GetOptions, Node, PutOptions};
use crate::config::{Config, Discovery, Url};
use crate::net::dns;
use crate::net::peer_urls::addresses;

/// The timeout for one request, which may go through a proxy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The key in the discovery directory that holds the expected number of members.
const SIZE_KEY: &str = "/_config/size";

/// Runs the configured discovery method and stores the initial members in `config`. This is only for a member
/// that has no data yet.
///
/// # Errors
/// Fails if discovery fails. The error names the responsible flag.
pub(in crate::server) async fn discover(config: &mut Config) -> anyhow::Result<Discovered> {
    match config.discovery.clone() {
        None => Ok(Discovered::Member),
        Some(Discovery::Domain { name, service }) => {
            config.initial_cluster =
                by_srv_records(config, &name, service.as_deref()).await.context("--discovery-srv")?;
            Ok(Discovered::Member)
        }
        Some(Discovery::Directory { url, proxy }) => {
            // Use the URL as the cluster token, as etcd does, so that both compute the same IDs.
            config.token.clone_from(&url);
            let (outcome, members) =
                by_directory(config, &url, proxy.as_deref()).await.context("--discovery")?;
            config.initial_cluster = members;
            Ok(outcome)
        }
        Some(Discovery::Registry(registry)) => {
            config.token.clone_from(&registry.token);
            let (outcome, members) =
                registry::members(config, &registry).await.context("--discovery-endpoints")?;
            config.initial_cluster = members;
            Ok(outcome)
        }
    }
}

async fn by_srv_records(
    config: &Config,
    domain: &str,
    service: Option<&str>,
) -> anyhow::Result<InitialMembers> {
    let own_name = &config.name;
    let own_urls = &config.advertise_peer;
    let suffix = service.map_or_else(String::new, |service| format!("-{service}"));
    let mut own_addresses = Vec::new();
    for url in own_urls {
        own_addresses.extend(addresses(url).await?);
    }
    let mut cluster = InitialMembers::new();
    let names = [("https", "etcd-server-ssl"), ("http", "etcd-server")]
        .map(|(scheme, service)| (scheme, format!("_{service}{suffix}._tcp.{domain}")));
    for (scheme, target) in dns::any_services(&names).await? {
        let url = Url::parse(&format!("{scheme}://{}", HostPort::new(&target.host, target.port)))?;
        let is_me = addresses(&url).await?.iter().any(|address| own_addresses.contains(address));
        // Only this member's name matters, because the others publish theirs when they start.
        let name = if is_me { own_name.clone() } else { cluster.len().to_string() };
        cluster.entry(name).or_default().push(url);
    }
    if !cluster.contains_key(own_name) && !config.proxy.is_on {
        let urls: Vec<&str> = own_urls.iter().map(Url::text).collect();
        bail!(
            "none of the SRV records of {domain} (_etcd-server-ssl{suffix}._tcp, _etcd-server{suffix}._tcp) \
             leads to --initial-advertise-peer-urls={}",
            urls.join(",")
        );
    }
    tracing::info!(domain, members = cluster.len(), "found the members by SRV records");
    Ok(cluster)
}

async fn by_directory(
    config: &Config,
    url: &str,
    proxy: Option<&str>,
) -> anyhow::Result<(Discovered, InitialMembers)> {
    let (mut directory, dir) = open(url)?;
    if let Some(proxy) = proxy {
        directory = directory.through(proxy).context("--discovery-proxy")?;
    }
    let size: usize = loop {
        match directory.get(&format!("{dir}{SIZE_KEY}"), GetOptions::default()).await {
            Ok(found) => {
                let size = found.node.and_then(|node| node.value?.parse().ok()).filter(|size| *size > 0);
                break size.with_context(|| format!("{url}{SIZE_KEY} is not a number of members"))?;
            }
            Err(error) if error.is_key_not_found() => {
                bail!("{url} has no {SIZE_KEY}: set that key to the expected number of members")
            }
            Err(error) => wait_before_retry(url, &error).await,
        }
    };
    let own = Registration::own(config, &dir, url);
    let mut has_written = false;
    let mut last_logged_count = 0;
    loop {
        let list = match directory.get(&dir, GetOptions::default()).await {
            Ok(list) => list.node.map_or_default(|node| node.nodes),
            Err(error) => {
                wait_before_retry(url, &error).await;
                continue;
            }
        };
        let registration = |node: Node| Registration { key: node.key, value: node.value.unwrap_or_default() };
        let members: Vec<_> = first_registered(list, size).into_iter().map(registration).collect();
        match next_step((!config.proxy.is_on).then_some(&own), &members, size)? {
            NextStep::Start(found, cluster) => return Ok((found, cluster)),
            NextStep::Register if !has_written => {
                let value = Some(own.value.clone());
                let new = PutOptions { value, prev_exist: Some(false), ..PutOptions::default() };
                match directory.put(&own.key, new).await {
                    Ok(_) => has_written = true,
                    // Error 105 means that the key exists, from an earlier attempt or from another member
                    // with the same URLs. The next listing shows which.
                    Err(error) if error.api_code() == Some(105) => has_written = true,
                    Err(error) => wait_before_retry(url, &error).await,
                }
                continue;
            }
            NextStep::Register | NextStep::Wait => {}
        }
        if members.len() != last_logged_count {
            last_logged_count = members.len();
            log_waiting(url, &members, size);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first `size` members in order of registration.
fn first_registered(mut nodes: Vec<Node>, size: usize) -> Vec<Node> {
    nodes.retain(|node| !node.key.ends_with("/_config"));
    nodes.sort_by_key(|node| node.created_index);
    nodes.truncate(size);
    nodes
}

/// Returns a client and the directory's key for a discovery URL, such as
/// `https://discovery.example.com/TOKEN` or `http://etcd:2379/v2/keys/discovery/TOKEN`.
fn open(url: &str) -> anyhow::Result<(Client, String)> {
    let (scheme, host, path) = url::parts(url).with_context(|| format!("{url:?} is not a URL"))?;
    let path = path.trim_matches('/');
    if path.is_empty() {
        bail!("{url} names no directory: the token of the cluster is missing");
    }
    let endpoints = vec![format!("{scheme}://{host}")];
    let config =
        client::Config { endpoints, request_timeout: Some(REQUEST_TIMEOUT), ..client::Config::default() };
    let client = Client::new(config)?;
    Ok(match path.strip_prefix("v2/keys/") {
        Some(key) => (client, format!("/{key}")),
        None => (client.with_keys_at(""), format!("/{path}")),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_found_by_its_url() {
        assert_eq!(open("http://127.0.0.1:1/v2/keys/a/token").unwrap().1, "/a/token");
        assert_eq!(open("http://127.0.0.1:1/token/").unwrap().1, "/token");
        assert!(open("http://127.0.0.1:1").unwrap_err().to_string().contains("token"));
    }

    #[test]
    fn earliest_registrations_become_members() {
        let node = |key: &str, created_index| Node { key: key.to_owned(), created_index, ..Node::default() };
        let nodes = vec![node("/t/c", 9), node("/t/_config", 1), node("/t/a", 7), node("/t/b", 5)];
        let keys: Vec<String> = first_registered(nodes, 2).into_iter().map(|node| node.key).collect();
        assert_eq!(keys, ["/t/b", "/t/a"]);
    }
}
