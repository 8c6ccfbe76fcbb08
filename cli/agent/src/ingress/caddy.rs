//! Generates the configurations of an entry host's Caddy containers. This module performs no I/O.
//!
//! A reload of Caddy closes connections, so the proxy's configuration names no domain. For each request, it
//! looks up the route in a directory, and for each handshake, it reads the certificate from the disk. The
//! issuer has the list of domains, and serves no client.

mod forward;
mod handshakes;
pub(super) mod prefixes;
mod trusted_proxies;

use std::collections::BTreeSet;

use cli_protocol::projects::{
    hash,
    ingress::{Authority, Settings},
};
use overlay_api::domains::{Destination, Domain, Target};
use serde_json::{Value, json};

/// The path of the file that the last `file` matcher has found.
const FOUND_FILE: &str = "{http.matchers.file.relative}";
/// The path of the request's [`route_file`].
const ROUTE: &str = "{http.vars.route}";
/// Caddy asks itself for a domain's certificate at this address. For the relay, that is a port of the host,
/// so it is one that only root can take.
const LOCAL_ADDRESS: &str = "127.0.0.1:444";
/// The proxy receives the relay's requests at this address.
const RELAY_SOCKET: &str = "unix//data/proxy.sock";
/// The limit for a request's headers. Since 2.11.5, Caddy's own is 16 KiB, which the cookies of a single
/// sign-on can exceed.
const MAX_HEADER_BYTES: u32 = 64 << 10;

/// Returns the subdirectory of `/config` with an authority's keys. A running proxy keeps its own during a
/// change.
pub(super) fn key_directory(authority: &Authority) -> String {
    hash::of_json(&json!(authority))
}

/// Returns the subdirectory of `/data` with a CA's certificates. A new account does not have to order them
/// again.
pub(super) fn storage_directory(authority: &Authority) -> String {
    match authority {
        Authority::Acme { server, .. } => hash::of_json(&json!(server.url)),
        Authority::Internal { root, .. } => hash::of_json(&json!(root)),
    }
}

/// Returns the name of a domain's directory, such as `com.example.shop.......`. Caddy converts a host name to
/// lower case only label by label. The last label is always empty, so that no subdomain matches.
pub(super) fn route_directory(domain: &Domain) -> String {
    let mut labels: Vec<&str> = domain.as_str().rsplit('.').collect();
    labels.resize(Domain::MAX_LABELS + 1, "");
    labels.join(".")
}

/// Returns the name of the only file in a route's directory. Two targets differ only during a deployment.
pub(super) fn route_file(targets: &[Target]) -> Option<String> {
    let (first, last) = targets.first().zip(targets.last())?;
    match &last.destination {
        Destination::Port(_) => Some(format!("{first},{last}")),
        Destination::Redirect(domain) => Some(format!("redirect={domain}")),
    }
}

pub(super) fn issuer(authority: &Authority, domains: &BTreeSet<Domain>) -> Value {
    let mut config = common(authority);
    config["apps"]["tls"]["certificates"]["automate"] = json!(domains);
    config["logging"]["logs"]["errors"] = json!({
        "level": "ERROR",
        "encoder": {"format": "json"},
        "writer": {
            "output": "file",
            "filename": format!("/data/{}/errors.log", storage_directory(authority)),
            "roll_size_mb": 2,
            "roll_keep": 1,
        },
    });
    config
}

pub(super) fn proxy(settings: &Settings) -> Value {
    let forward = follow_route();
    let mut config = serving(settings, "", &forward);

    // Only root can reach this socket, so the client's address in `X-Forwarded-For` comes from the relay.
    let mut relayed = server(RELAY_SOCKET, &[if_routed(&forward)]);
    relayed["trusted_proxies_unix"] = true.into();
    config["apps"]["http"]["servers"]["relayed"] = relayed;
    config
}

/// Returns the configuration of the container that serves IPv6 clients in the host's network. Docker would
/// pass their connections to the proxy from its own IPv4 address.
pub(super) fn relay(settings: &Settings) -> Value {
    serving(settings, "tcp6/[::]", &forward::to_socket(RELAY_SOCKET))
}

/// Returns a configuration that listens on ports 80 and 443 of `host`, and gives visitors' HTTPS requests to
/// `handler`.
fn serving(settings: &Settings, host: &str, handler: &Value) -> Value {
    let authority = &settings.authority;
    let mut config = common(authority);
    let automation = &mut config["apps"]["tls"]["automation"];
    automation["policies"][0]["get_certificate"] =
        json!([{"via": "http", "url": handshakes::url(authority)}]);
    // This request lacks the password, and is refused. Every client could otherwise cause a failed order.
    automation["on_demand"]["permission"] =
        json!({"module": "http", "endpoint": format!("http://{LOCAL_ADDRESS}/")});

    // A request for a stopped service would otherwise log each of its lookups, besides its own error.
    config["logging"]["logs"]["default"]["exclude"] = json!(["http.reverse_proxy.upstreams"]);

    let trusted = &settings.options.trusted_proxies;
    let serve = in_order(&[trusted_proxies::find_visitor(trusted), always(handler)]);
    let redirect = redirect_to("{http.request.host}");
    let on_port_80 = in_order(&[route(&trusted_proxies::has_ended_tls(trusted), &serve), always(&redirect)]);
    let on_port_443 = in_order(&[route(&trusted_proxies::has_added_tls(trusted), &redirect), always(&serve)]);

    // A load balancer may pass the CA's request on with HTTPS, or redirect it there.
    let mut https = server(&format!("{host}:443"), &[answer_challenge(), if_routed(&on_port_443)]);
    https["tls_connection_policies"] = json!([{}]);
    https["protocols"] = json!(["h1", "h2"]);

    config["apps"]["http"] = json!({
        "grace_period": "8s",
        "servers": {
            "http": server(&format!("{host}:80"), &[answer_challenge(), if_routed(&on_port_80)]),
            "https": https,
            "local": server(LOCAL_ADDRESS, &[handshakes::send_certificate(authority)]),
        },
    });
    config
}

/// Returns a handler that forwards or redirects a request whose domain's file has just been found.
fn follow_route() -> Value {
    let has_prefixes = matches(FOUND_FILE, "marker", &format!("/{}$", prefixes::MARKER));
    let redirects = matches(ROUTE, "redirect", "/redirect=([^/]+)$");
    in_order(&[
        always(&use_found_route()),
        route(&has_prefixes, &prefixes::choose_route()),
        route(&redirects, &redirect_to("{http.regexp.redirect.1}")),
        always(&forward::to_replicas()),
    ])
}

/// Returns a handler that sets [`ROUTE`].
fn use_found_route() -> Value {
    json!({"handler": "vars", "route": FOUND_FILE})
}

fn redirect_to(host: &str) -> Value {
    let location = format!("https://{host}{{http.request.uri}}");
    json!({"handler": "static_response", "status_code": 308, "headers": {"Location": [location]}})
}

fn common(authority: &Authority) -> Value {
    let [key, root] = ["key", "root"].map(|name| format!("/config/{}/{name}.pem", key_directory(authority)));
    let mut config = json!({
        "admin": {"disabled": true, "config": {"persist": false}},
        "storage": {"module": "file_system", "root": format!("/data/{}", storage_directory(authority))},
    });

    let issuer = if let Some(server) = authority.server() {
        json!({
            "module": "acme",
            // For Let's Encrypt's exact URL, retries would go to its staging server, which does not know the
            // account. Setting `test_ca` instead would cost renewals their exemption from the rate limits.
            "ca": format!("{}#weft", server.url),
            "account_key": format!("{{file.{key}}}"),
            "trusted_roots_pem_files": if server.roots.is_some() { vec![root] } else { vec![] },
            "challenges": {"tls-alpn": {"disabled": true}},
        })
    } else {
        // The two containers would otherwise overwrite each other's intermediate certificate.
        let pair = json!({"certificate": root, "private_key": key});
        config["apps"]["pki"]["certificate_authorities"]["local"] =
            json!({"install_trust": false, "root": pair, "intermediate": pair});
        json!({"module": "internal", "sign_with_root": true})
    };

    // Caddy writes a new key before its certificate. After a crash in between, it would refuse to start.
    let policy = json!({"issuers": [issuer], "reuse_private_keys": true});
    config["apps"]["tls"]["automation"] = json!({"renew_interval": "1m", "policies": [policy]});
    config
}

fn server(address: &str, routes: &[Value]) -> Value {
    let routes = [routes, &[always(&respond(404))]].concat();
    json!({
        "listen": [address],
        "protocols": ["h1"],
        "automatic_https": {"disable": true},
        "max_header_bytes": MAX_HEADER_BYTES,
        "routes": routes,
    })
}

fn respond(status: u16) -> Value {
    json!({"handler": "static_response", "status_code": status})
}

fn route(matcher: &Value, handler: &Value) -> Value {
    json!({"match": [matcher], "handle": [handler]})
}

/// Returns a route for all requests.
fn always(handler: &Value) -> Value {
    json!({"handle": [handler]})
}

/// Returns a handler that runs each of these routes that matches, until one responds.
fn in_order(routes: &[Value]) -> Value {
    json!({"handler": "subroute", "routes": routes})
}

/// Returns a matcher for a placeholder's value. Its groups become `{http.regexp.NAME.NUMBER}`.
fn matches(placeholder: &str, name: &str, pattern: &str) -> Value {
    json!({"vars_regexp": {placeholder: {"name": name, "pattern": pattern}}})
}

/// Returns a handler that runs another one for the requests that match.
fn only_if(matcher: &Value, handler: &Value) -> Value {
    in_order(&[route(matcher, handler)])
}

/// Returns a route for the requests whose host has a [`route_file`].
fn if_routed(handler: &Value) -> Value {
    let is_host_name = matches("{http.request.host}", "host", r"^[\w-]+(\.[\w-]+)*$");
    let has_file = find_file(&[format!("/routes/{}/*", requested_directory())]);
    route(&is_host_name, &only_if(&has_file, handler))
}

/// Returns the placeholders for the [`route_directory`] of the request's host.
fn requested_directory() -> String {
    let labels = (0..=Domain::MAX_LABELS).map(|index| format!("{{http.request.host.labels.{index}}}"));
    labels.collect::<Vec<_>>().join(".")
}

/// Returns a matcher for the first of these patterns that has a file in `/config`.
fn find_file(patterns: &[String]) -> Value {
    // The first attempt misses a file that is being renamed.
    let attempts: Vec<&String> = patterns.iter().flat_map(|pattern| [pattern, pattern]).collect();
    json!({"file": {"root": "/config", "try_files": attempts}})
}

/// Answers the HTTP-01 challenges of all entry hosts (RFC 8555, section 8.3). Caddy's `distributed: false`
/// does the same, but only for the account with which it was started.
fn answer_challenge() -> Value {
    route(
        &json!({"path_regexp": {"name": "token", "pattern": r"^/\.well-known/acme-challenge/([\w-]+)$"}}),
        &json!({"handler": "static_response", "body": "{http.regexp.token.1}.{file./config/thumbprint}"}),
    )
}
