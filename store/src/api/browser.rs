//! Protects the client port against DNS rebinding and cross-site requests, and adds CORS headers.
//!
//! A web page in a browser on this host can reach every port that the host can, including those on loopback.

use hyper::Method;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, HeaderMap,
    HeaderValue, ORIGIN,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

use weft_common::url::{self, HostPort};

/// The wildcard that matches every host or origin.
const ANY: &str = "*";

/// The `Host` allowlist and the CORS origins.
#[derive(Debug, Clone, Default)]
pub struct BrowserPolicy {
    /// The allowed host names, in addition to `localhost`.
    pub hosts: Vec<String>,
    /// Whether requests for other host names are rejected.
    pub checks_hosts: bool,
    /// The origins whose pages may read responses, such as `https://example.com`.
    pub origins: Vec<String>,
}

impl BrowserPolicy {
    /// Returns the request's host name if it is not allowed. This stops DNS rebinding: a page can point its
    /// own name at this host's address, and the browser then lets it read the responses. An IP address cannot
    /// be rebound.
    pub(super) fn disallowed_host(&self, headers: &HeaderMap) -> Option<String> {
        if !self.checks_hosts || self.hosts.iter().any(|host| host == ANY) {
            return None;
        }
        let authority = headers.get(HOST)?.to_str().unwrap_or_default();
        self.disallowed_name(authority)
    }

    /// Returns the host name in `authority` if it is not allowed.
    fn disallowed_name(&self, authority: &str) -> Option<String> {
        let address = HostPort::parse(authority);
        let name = address.as_ref().map_or(authority, HostPort::host).trim_end_matches('.');
        let is_allowed = name.is_empty()
            || url::ip(name).is_some()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name));
        (!is_allowed).then(|| name.to_owned())
    }

    /// Returns the origin of a state-changing request if it is neither listed nor this server's own. A
    /// browser lets any page send such a request, and only hides the response from the page.
    pub(super) fn disallowed_origin(&self, parts: &Parts) -> Option<String> {
        if matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS) {
            return None;
        }
        let origin = parts.headers.get(ORIGIN)?.to_str().unwrap_or_default();
        let host = parts.headers.get(HOST).and_then(|host| host.to_str().ok());
        let own_authority = parts.uri.authority().map(Authority::as_str).or(host);
        // Without TLS, DNS rebinding can make any origin look like ours.
        let is_own = origin.split_once("://").is_some_and(|(scheme, site)| {
            own_authority == Some(site) && (scheme == "https" || self.disallowed_name(site).is_none())
        });
        let is_listed = self.origins.iter().any(|listed| listed == ANY || listed == origin);
        (!is_own && !is_listed).then(|| origin.to_owned())
    }

    /// Adds CORS headers to the response if the request's origin is allowed.
    pub(super) fn add_cors_headers(&self, request: &HeaderMap, response: &mut HeaderMap) {
        let is_listed = |origin: &str| self.origins.iter().any(|listed| listed == origin);
        let origin = request.get(ORIGIN).filter(|origin| origin.to_str().is_ok_and(is_listed)).cloned();
        let origin = if is_listed(ANY) { Some(HeaderValue::from_static(ANY)) } else { origin };
        let Some(origin) = origin else { return };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        response.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let headers = HeaderValue::from_static("accept, content-type, authorization");
        response.insert(ACCESS_CONTROL_ALLOW_HEADERS, headers);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn headers(name: hyper::header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())])
    }

    #[test]
    fn only_listed_names_localhost_and_ip_addresses_are_allowed_hosts() {
        let policy_for = |hosts: &[&str]| BrowserPolicy {
            hosts: hosts.iter().map(ToString::to_string).collect(),
            checks_hosts: true,
            origins: Vec::new(),
        };
        let policy = policy_for(&["store1"]);
        for host in [
            "127.0.0.1:2379",
            "[::1]:2379",
            "[::1]",
            "[fe80::1%25eth0]:2379",
            "::1",
            "localhost",
            "Localhost:2379",
            "store1.:2379",
            "",
        ] {
            assert_eq!(policy.disallowed_host(&headers(HOST, host)), None, "{host}");
        }
        for host in ["example.com:2379", "localhost.example.com", "store2", "a:b"] {
            assert!(policy.disallowed_host(&headers(HOST, host)).is_some(), "{host}");
        }
        assert_eq!(policy.disallowed_host(&HeaderMap::new()), None);
        for other in [policy_for(&["*"]), BrowserPolicy::default()] {
            assert_eq!(other.disallowed_host(&headers(HOST, "example.com")), None);
        }
    }

    #[test]
    fn writes_from_unlisted_origins_are_rejected() {
        let is_rejected = |origins: &[&str], method: Method, origin: &str| {
            let request = hyper::Request::builder().method(method).header(HOST, "127.0.0.1:2379");
            let (parts, ()) = request.header(ORIGIN, origin).body(()).unwrap().into_parts();
            let origins = origins.iter().map(ToString::to_string).collect();
            BrowserPolicy { origins, ..BrowserPolicy::default() }.disallowed_origin(&parts).is_some()
        };
        assert!(
            is_rejected(&[], Method::POST, "http://b") && is_rejected(&["http://a"], Method::PUT, "null")
        );
        assert!(
            !is_rejected(&[], Method::GET, "http://b"),
            "a GET must be allowed, because the page cannot read the response"
        );
        for (origins, origin) in
            [(&["*"][..], "http://b"), (&["http://b"], "http://b"), (&[], "http://127.0.0.1:2379")]
        {
            assert!(!is_rejected(origins, Method::DELETE, origin), "{origin}");
        }
    }

    #[test]
    fn listed_origins_get_cors_headers() {
        let allowed_origin = |origins: &[&str], origin: &str| {
            let origins = origins.iter().map(ToString::to_string).collect();
            let mut response_headers = HeaderMap::new();
            BrowserPolicy { origins, ..BrowserPolicy::default() }
                .add_cors_headers(&headers(ORIGIN, origin), &mut response_headers);
            response_headers.get(ACCESS_CONTROL_ALLOW_ORIGIN).map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(allowed_origin(&["http://a", "http://b"], "http://b").as_deref(), Some("http://b"));
        assert_eq!(allowed_origin(&["*"], "http://b").as_deref(), Some("*"));
        assert_eq!(allowed_origin(&["http://a"], "http://b"), None);
        assert_eq!(allowed_origin(&[], "http://b"), None);
    }
}
