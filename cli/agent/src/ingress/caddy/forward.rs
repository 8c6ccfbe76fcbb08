//! Generates the handlers that forward a request. This module performs no I/O.

use overlay_api::dns::ZONE;
use serde_json::{Value, json};

use super::{ROUTE, always, in_order, matches, only_if, route};

/// An HTTP/1.1 request body is buffered if its `Content-Length` has at most this many digits.
const BUFFERED_LENGTH_DIGITS: u32 = 5;
/// Applications trust these headers of a proxy, but Caddy would pass a client's on. CGI takes `_` for `-`.
const PROXY_HEADERS: [&str; 9] = [
    "Forwarded",
    "X-Forwarded-Port",
    "X-Forwarded-Prefix",
    "X-Forwarded-Scheme",
    "X-Forwarded-Ssl",
    "X_Forwarded*",
    "X-Forwarded_*",
    "X_Real*",
    "X-Real_*",
];
/// PHP and some CGI servers take these characters for `-` too. No header in common use has one in its name.
const PUNCTUATION: &str = "!#$%&'*+.^`|~";

/// Returns a handler that forwards a request to the targets in the name of its route's file.
pub(super) fn to_replicas() -> Value {
    // Behind a service address, a busy connection would stay with a drained replica.
    let names = [1, 3].map(|group| format!("tasks.{{http.regexp.target.{group}}}.{ZONE}."));
    let retry_names = ["{first_retry_name}", "{second_retry_name}"];

    // Caddy would repeat a lookup without a result for every attempt, under the lock of all domains. Each
    // lookup therefore includes IPv4, for which overlayd always gives the proxy an address.
    let mut sources = Vec::new();
    for ((name, retry_name), port) in names.iter().zip(retry_names).zip([2, 4]) {
        for (name, has_ipv6) in [(name.as_str(), false), (retry_name, true)] {
            sources.push(json!({
                "source": "a",
                "name": name,
                "port": format!("{{http.regexp.target.{port}}}"),
                "versions": {"ipv4": true, "ipv6": has_ipv6},
                "refresh": "1s",
            }));
        }
    }

    // Most applications listen only on IPv4, so IPv6 is used only once a connection has failed. Until then,
    // the name is empty, and its lookup fails without waiting for anything.
    let ipv6_for_retries = json!({
        "handler": "map",
        "source": "{http.reverse_proxy.upstream.host}",
        "destinations": retry_names,
        "mappings": [{"input": "", "outputs": ["", ""]}],
        "defaults": names,
    });

    let mut proxy = reverse_proxy();
    proxy["dynamic_upstreams"] = json!({"source": "multi", "sources": sources});

    let targets = matches(ROUTE, "target", r"/([^/]+):(\d+),([^/]+):(\d+)$");
    only_if(&targets, &in_order(&[always(&ipv6_for_retries), always(&protect_request_body(&proxy))]))
}

/// Returns a handler that forwards a request to the proxy.
pub(super) fn to_socket(address: &str) -> Value {
    let mut proxy = reverse_proxy();
    proxy["upstreams"] = json!([{"dial": address}]);
    protect_request_body(&proxy)
}

/// Returns the handler without its upstreams.
fn reverse_proxy() -> Value {
    json!({
        "handler": "reverse_proxy",
        "load_balancing": {
            // This outlasts a pooled connection to a dead host until overlayd resets it, and the new
            // connection to that host on which Go then repeats a request such as GET.
            "try_duration": "18s",
            // The attempts for a stopped service take their CPU time from all domains.
            "try_interval": "500ms",
            // Only failed connections are retried, because a request that crashes a replica must not reach
            // all others.
            "retry_match": [{"expression": "false"}],
        },
        "transport": {
            "protocol": "http",
            "dial_timeout": "2s",
            "keep_alive": {
                // A request fails if the server closes its idle connection first, which gunicorn does
                // after 2 s.
                "idle_timeout": "1s",
                "max_idle_conns_per_host": 256,
                // Go sends the first of nine TCP keepalive probes after 15 s. The kernel of a live replica
                // answers them, however slow the application is.
                "probe_interval": "1s",
            },
        },
        "headers": {"request": {
            // Caddy's own values would describe the connection from a trusted proxy, or from the relay.
            "set": {
                "X-Forwarded-For": ["{http.vars.client_ip}"],
                "X-Forwarded-Host": ["{http.request.hostport}"],
                "X-Forwarded-Proto": ["https"],
                "X-Real-Ip": ["{http.vars.client_ip}"],
            },
            "delete": forgeable_headers(),
        }},
    })
}

/// Returns the patterns of the request headers that an application could take for those of the proxy.
fn forgeable_headers() -> Vec<String> {
    let with_punctuation = PUNCTUATION.chars().map(|character| format!("*{character}*"));
    PROXY_HEADERS.into_iter().map(str::to_owned).chain(with_punctuation).collect()
}

/// Returns a handler that runs `reverse_proxy` without its race for the body (caddyserver/caddy#5431).
///
/// When a response begins on an HTTP/1.1 connection that stays open, Caddy's server discards the rest of the
/// request body. If the proxy has not yet read to its end, the request or the response is cut off. Small
/// bodies are therefore read first, and the others end their connection. With `enable_full_duplex`, Caddy
/// would instead close the connection without notice after a response that leaves a body unread
/// (golang/go#68560).
fn protect_request_body(reverse_proxy: &Value) -> Value {
    let has_header = |name: &str, pattern: &str| {
        let header = json!({name: {"pattern": pattern}});
        json!({"protocol": "http/1.1", "header_regexp": header})
    };
    let mut is_small = has_header("Content-Length", &format!(r"^\d{{1,{BUFFERED_LENGTH_DIGITS}}}$"));
    // Since 2.11.7, Caddy responds with 501 instead of buffering a request that has this header (RFC 10036).
    is_small["not"] = json!([{"header": {"Incremental": ["*"]}}]);
    let has_body = [has_header("Content-Length", "."), has_header("Transfer-Encoding", "chunked")];

    let mut buffering_proxy = reverse_proxy.clone();
    buffering_proxy["request_buffers"] = 10_u32.pow(BUFFERED_LENGTH_DIGITS).into();
    let close = json!({"handler": "headers", "response": {"set": {"Connection": ["close"]}}});

    json!({"handler": "subroute", "routes": [
        route(&is_small, &buffering_proxy),
        {"match": has_body, "handle": [close]},
        {"handle": [reverse_proxy]},
    ]})
}
