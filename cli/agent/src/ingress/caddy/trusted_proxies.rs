//! Generates the routes that read the headers of a CDN or a load balancer. This module performs no I/O.
//!
//! Caddy's own `trusted_proxies` skips an entry of `X-Forwarded-For` that it cannot parse, such as `unknown`
//! or `[2001:db8::1]`. It then takes the entry before that one, which the visitor may have written.

use cli_protocol::projects::ingress::Networks;
use serde_json::{Value, json};

use super::matches;

/// The number of trusted proxies in a row behind which the visitor is still found.
const MAX_HOPS: usize = 8;
/// An IPv4 address, an IPv6 address in brackets, or a bare one. The first two may have a port.
const ADDRESS: &str = concat!(
    r"(\d+(?:\.\d+){3})(?::\d+)?",
    r"|\[([[:xdigit:]:.]+)\](?::\d+)?",
    r"|((?:[[:xdigit:]]*:){2}[[:xdigit:]:.]*)",
);

/// Returns a route that sets `client_ip`. It reads `X-Forwarded-For` from its end, for as long as a trusted
/// proxy has written the entry. At one that is no address, that proxy itself counts as the visitor.
pub(super) fn find_visitor(trusted: &Networks) -> Value {
    let address = "{http.regexp.hop.1}{http.regexp.hop.2}{http.regexp.hop.3}";
    let mut earlier_hops = Vec::new();
    for later_entries in (0..MAX_HOPS).rev() {
        let pattern = format!(r"(?:^|,)\s*(?:{ADDRESS})\s*(?:,[^,]*){{{later_entries}}}$");
        let handlers = [
            json!({"handler": "vars", "client_ip": address}),
            json!({"handler": "subroute", "routes": earlier_hops}),
        ];
        let has_address = matches("{http.request.header.X-Forwarded-For}", "hop", &pattern);
        earlier_hops = vec![json!({"match": [from(trusted, has_address)], "handle": handlers})];
    }
    earlier_hops.remove(0)
}

/// Returns a matcher for the requests that a trusted proxy has received with HTTPS. A redirect to HTTPS would
/// never end for them.
pub(super) fn has_ended_tls(trusted: &Networks) -> Value {
    from(trusted, matches("{http.request.header.X-Forwarded-Proto}", "scheme", r"(?i)(^|,)\s*https$"))
}

/// Returns a matcher for the requests that a trusted proxy has received with plain HTTP. The visitor would
/// get the response without encryption. A list such as `https, http` does not match, because its visitor may
/// have used HTTPS.
pub(super) fn has_added_tls(trusted: &Networks) -> Value {
    from(trusted, matches("{http.request.header.X-Forwarded-Proto}", "scheme", "(?i)^http$"))
}

/// Restricts a matcher to the requests whose `client_ip` is in these networks.
fn from(networks: &Networks, mut matcher: Value) -> Value {
    matcher["client_ip"] = json!({"ranges": networks});
    matcher
}
