//! Chooses the proxy for a request from the environment, by the rules of Go's programs such as flanneld.

use std::net::IpAddr;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use crate::http_client::host_and_port;

/// Returns the proxy for `uri`. Loopback servers are never proxied, and `ALL_PROXY` is ignored.
pub fn for_uri(uri: &Uri, env: &dyn Fn(&str) -> Option<String>) -> Option<Intercept> {
    let (host, port) = host_and_port(uri);
    if host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
        return None;
    }

    let variable = |name: &str| {
        let values = [name, &name.to_lowercase()].map(env);
        values.into_iter().flatten().find(|value| !value.is_empty()).unwrap_or_default()
    };
    let no_proxy = variable("NO_PROXY");
    let exempt: Vec<&str> = no_proxy.split(',').map(|entry| exempt_host(entry.trim(), port)).collect();
    let proxies = Matcher::builder().http(variable("HTTP_PROXY")).https(variable("HTTPS_PROXY"));
    proxies.no(exempt.join(",")).build_lossy().intercept(uri)
}

/// Rewrites the entries of `NO_PROXY` that the library does not know: `*.domain`, and `host:port`. An entry
/// with another port than `port` keeps it, and so matches nothing.
fn exempt_host(entry: &str, port: u16) -> &str {
    let entry = entry.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(entry);
    if entry.parse::<IpAddr>().is_ok() {
        return entry;
    }
    entry.strip_suffix(&format!(":{port}")).map_or(entry, |host| host.trim_matches(['[', ']']))
}
