//! Tells `cli` on this host how to reach this member. See [`weft_common::local_settings`].

use std::path;

use weft_common::local_settings::{Daemon, LocalSettings};

use crate::config::{Config, Scheme, Url};

/// Publishes the member's settings. A failure does not stop the member, because `cli` also has options.
pub(super) fn publish(config: &Config, cluster: u64) {
    let clients = &config.client_tls;
    let settings = LocalSettings {
        endpoints: Vec::from_iter(endpoint(&config.listen_client, &config.advertise_client)),
        // A member that admits all clients has no CA for them, but one CA usually signs all certificates.
        ca: clients.trusted_ca.clone().or_else(|| config.peer_tls.trusted_ca.clone()),
        cert: clients.cert.clone(),
        key: clients.key.clone(),
        cluster: Some(cluster),
        listeners: config.listen_client.iter().filter_map(Url::listen_addr).collect(),
        prefix: None,
    };
    if let Err(error) = settings.publish(Daemon::Store) {
        tracing::warn!("`cli` needs --endpoints on this host, because it cannot ask this member: {error}");
    }
}

/// Returns the URL at which a client on this host reaches the member.
fn endpoint(listen: &[Url], advertised: &[Url]) -> Option<String> {
    // A plaintext port on loopback needs no certificate. On `cli`'s default endpoint, it comes first.
    let is_local = |url: &&Url| {
        let ip = url.listen_addr().map(|address| address.ip());
        url.scheme() == Scheme::Http && ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    if let Some(url) = listen.iter().filter(is_local).min_by_key(|url| url.port() != 2379) {
        let address = url.listen_addr()?;
        let is_any = address.ip().is_unspecified();
        return Some(if is_any {
            format!("http://127.0.0.1:{}", url.port())
        } else {
            format!("http://{address}")
        });
    }

    // The certificate is valid for the advertised URLs. Nothing listens there if the member has only sockets.
    let has_port = listen.iter().any(|url| url.socket().is_none());
    let on_port = advertised.iter().chain(listen).find(|url| has_port && url.socket().is_none());
    if let Some(url) = on_port {
        return Some(url.text().to_owned());
    }

    let url = listen.first()?;
    let scheme = if url.scheme() == Scheme::Https { "unixs" } else { "unix" };
    Some(format!("{scheme}://{}", path::absolute(url.socket()?).ok()?.to_str()?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_endpoint_is_one_on_which_the_member_listens() {
        let urls = |list: &str| list.split(',').map(|url| Url::parse(url).unwrap()).collect::<Vec<_>>();
        for (listen, advertised, expected) in [
            ("https://10.0.0.1:2379,http://127.0.0.1:2379", "https://10.0.0.1:2379", "http://127.0.0.1:2379"),
            ("http://127.0.0.1:4001,http://localhost:2379", "http://a:2379", "http://127.0.0.1:2379"),
            ("http://0.0.0.0:12379", "http://a:12379", "http://127.0.0.1:12379"),
            ("https://0.0.0.0:2379", "https://a:2379", "https://a:2379"),
            ("unix:///run/a.sock", "http://localhost:2379", "unix:///run/a.sock"),
        ] {
            assert_eq!(endpoint(&urls(listen), &urls(advertised)).unwrap(), expected, "{listen}");
        }
    }
}
