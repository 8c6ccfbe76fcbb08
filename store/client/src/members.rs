//! The v2 client's calls that add, remove and update members, and the validation of their peer URLs.

use hyper::Method;
use weft_common::url::{self, HostPort};

use super::{
    Client, ClientError, Member,
    call::{CallBody, HttpCall, decode, http_error},
    conn::HttpResponse,
    json,
    url::{Endpoint, without_login},
};

impl Client {
    /// Adds a member that other members reach at `peer_urls` (`POST /v2/members`). In etcd it counts towards
    /// the quorum immediately, so start it soon.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if a peer URL is invalid. [`ClientError::Http`] with status 409 if a
    /// member already uses one of the URLs, or 500 or 503 if the cluster cannot accept a member now.
    /// [`ClientError::Unanswered`] if the outcome is unknown.
    pub async fn add_member(&self, peer_urls: &[String]) -> Result<Member, ClientError> {
        let body = Some(body(peer_urls)?);
        let call = HttpCall { method: Method::POST, path: "/v2/members".to_owned(), body };
        let (endpoint, response) = self.send_at_most_once(&call, self.exchange_timeout()).await?;
        decode(endpoint, &response, "the new member")
    }

    /// Removes a member (`DELETE /v2/members/ID`). Its ID is never reused.
    ///
    /// # Errors
    /// Fails like [`Client::add_member`], with 404 for an unknown ID, or with 410 if the member was already
    /// removed.
    pub async fn remove_member(&self, id: &str) -> Result<(), ClientError> {
        let call = HttpCall { method: Method::DELETE, path: path(id), body: None };
        check_status(self.send_at_most_once(&call, self.exchange_timeout()).await?)
    }

    /// Changes a member's peer URLs (`PUT /v2/members/ID`).
    ///
    /// # Errors
    /// Fails like [`Client::add_member`], or with 404 for an unknown ID.
    pub async fn update_member(&self, id: &str, peer_urls: &[String]) -> Result<(), ClientError> {
        let call = HttpCall { method: Method::PUT, path: path(id), body: Some(body(peer_urls)?) };
        check_status(self.send_with_failover(&call, self.exchange_timeout()).await?)
    }
}

fn path(id: &str) -> String {
    let escaped = percent_encoding::utf8_percent_encode(id, percent_encoding::NON_ALPHANUMERIC);
    format!("/v2/members/{escaped}")
}

fn body(urls: &[String]) -> Result<CallBody, ClientError> {
    let urls = peer_urls(urls)?;
    let mut text = "{\"peerURLs\":".to_owned();
    json::write_strings(&mut text, urls.iter().map(String::as_str));
    text.push('}');
    Ok(CallBody::json(text))
}

fn check_status((endpoint, response): (&Endpoint, HttpResponse)) -> Result<(), ClientError> {
    if (200..300).contains(&response.status) { Ok(()) } else { Err(http_error(endpoint, &response)) }
}

/// Validates peer URLs as etcd's clients do, and returns them sorted. An `http` or `https` URL needs a host
/// and a port, and must not have a path.
///
/// # Errors
/// Returns [`ClientError::Config`] with etcd's message and the invalid URL.
pub fn peer_urls(urls: &[String]) -> Result<Vec<String>, ClientError> {
    let bad = |why: String| ClientError::Config { field: "peer URLs", why };
    if urls.is_empty() {
        return Err(bad("no valid URLs given".to_owned()));
    }
    let mut checked = Vec::new();
    for url in urls.iter().map(|url| url.trim()) {
        let redacted = without_login(url);
        if url::socket_path(url).is_some_and(|path| path.starts_with('/')) {
            checked.push(url.to_owned());
            continue;
        }
        let Some((scheme @ ("http" | "https" | "unix" | "unixs"), address, path)) = url::parts(url) else {
            return Err(bad(format!("URL scheme must be http, https, unix, or unixs: {redacted}")));
        };
        let address = match HostPort::parse(address).and_then(HostPort::check_connectable) {
            Ok(address) if address.port().is_some() => address,
            Err(why) if why.is_about_ipv6() => return Err(bad(format!("{redacted}: {why}"))),
            _ => return Err(bad(format!("URL address does not have the form \"host:port\": {redacted}"))),
        };
        if !path.is_empty() {
            return Err(bad(format!("URL must not contain a path: {redacted}")));
        }
        checked.push(format!("{scheme}://{address}"));
    }
    checked.sort();
    Ok(checked)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn checked(urls: &[&str]) -> Result<Vec<String>, String> {
        let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
        peer_urls(&urls).map_err(|error| error.to_string())
    }

    #[test]
    fn peer_urls_are_validated_and_sorted() {
        assert_eq!(checked(&["https://h:2", " http://[::1]:1"]).unwrap(), ["http://[::1]:1", "https://h:2"]);
        assert_eq!(checked(&["http://[fe80::1%eth0]:1"]).unwrap(), ["http://[fe80::1%25eth0]:1"]);
        for (url, why) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("http://u:secret@h:1/x", "URL address does not have the form \"host:port\": http://***@h:1/x"),
            ("http://", "URL address does not have the form \"host:port\": http://"),
            (
                "http://h:1,http://h:2",
                "URL address does not have the form \"host:port\": http://h:1,http://h:2",
            ),
            ("http://::1:2", "http://::1:2: write an IPv6 address in brackets, as in [::1]:2379"),
            ("http://h:1/", "URL must not contain a path: http://h:1/"),
        ] {
            assert_eq!(checked(&[url]).unwrap_err(), why);
        }
        assert_eq!(checked(&[]).unwrap_err(), "no valid URLs given");
    }
}
