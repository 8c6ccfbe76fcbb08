//! Sends requests to the API and the metadata service of AWS and GCE, and redacts credentials from their
//! error messages.

use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Method, Request, Uri};
use overlay_api::http_client::{Client, Failure};
use overlay_api::proxy;
use tokio::time::timeout;
use weft_common::error::innermost;

use super::{CloudError, env_var};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The maximum length of a cloud's error message in our own messages.
const MAX_MESSAGE_CHARS: usize = 300;

/// An API or metadata server. The URL contains no credentials and no trailing slash.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub url: String,
    /// Metadata requests bypass any proxy, which would return the metadata of its own host.
    is_metadata: bool,
}

pub(super) struct Response {
    pub status: u16,
    pub text: String,
}

impl Endpoint {
    /// Returns the API endpoint from the first of these environment `variables` that is set, or else
    /// `default_url`.
    pub(super) fn api(variables: &[&str], default_url: &str) -> Result<Self, CloudError> {
        let from_env = variables.iter().find_map(|name| Some((*name, env_var(name)?)));
        let (name, url) = from_env.unwrap_or(("the cloud's settings", default_url.to_owned()));
        Self::parse(name, &url, false)
    }

    /// Returns the metadata endpoint from the environment variable `name`, or else `default_url`. The scheme
    /// is optional.
    pub(super) fn metadata(name: &str, default_url: &str) -> Result<Self, CloudError> {
        let url = env_var(name).unwrap_or_else(|| default_url.to_owned());
        Self::parse(name, &if url.contains("://") { url } else { format!("http://{url}") }, true)
    }

    fn parse(origin: &str, url: &str, is_metadata: bool) -> Result<Self, CloudError> {
        let is_http = |uri: Uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty())
        };
        if url.contains(['@', '?', '#']) || !url.parse().is_ok_and(is_http) {
            return Err(CloudError::Permanent(format!(
                "the URL in {origin} cannot be used: write it as https://HOST or http://HOST:PORT, without \
                 credentials"
            )));
        }
        Ok(Self { url: url.trim_end_matches('/').to_owned(), is_metadata })
    }

    /// Sends a request and returns the response. Connection failures, timeouts, and the statuses 429 and 5xx
    /// become transient errors.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<Response, CloudError> {
        let exchange = async {
            let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
            request = request.header(USER_AGENT, concat!("weft/", env!("CARGO_PKG_VERSION")));
            for (name, value) in headers {
                let mut value = HeaderValue::from_str(value)?;
                value.set_sensitive(true);
                request = request.header(*name, value);
            }
            // Google requires `Content-Length` even for an empty body.
            let request = request.header("content-length", body.len());
            self.send(request.body(Full::new(Bytes::from(body)))?).await
        };
        let response =
            timeout(REQUEST_TIMEOUT, Box::pin(exchange)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let url = &self.url;
        match response {
            Ok(Response { status: 429 | 503, .. }) => Err(self.throttled()),
            Ok(Response { status: status @ 500.., .. }) => {
                Err(CloudError::Transient(format!("{url} returned HTTP {status}")))
            }
            Ok(response) => Ok(response),
            Err(error) => {
                Err(CloudError::Transient(format!("{url} does not answer: {}", innermost(&*error))))
            }
        }
    }

    pub(super) fn throttled(&self) -> CloudError {
        CloudError::Transient(format!(
            "{} is throttling requests (-cloud-resync sets the polling interval)",
            self.url
        ))
    }

    pub(super) fn invalid_response(&self, what: &str) -> CloudError {
        CloudError::Transient(format!("the response from {} has no usable {what}", self.url))
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response, Failure> {
        let proxy = if self.is_metadata { None } else { proxy::for_uri(request.uri(), &env_var) };
        let response = Client { proxy, ..Client::default() }.send(request).await?;

        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        Ok(Response { status, text: String::from_utf8_lossy(&body).into_owned() })
    }
}

/// Returns the truncated first line of a cloud's message with `secrets` redacted, because some messages echo
/// the request.
pub(super) fn sanitize(message: &str, secrets: &[&str]) -> String {
    let secrets = secrets.iter().filter(|secret| !secret.is_empty());
    let clean = secrets.fold(message.to_owned(), |text, secret| text.replace(secret, "(hidden)"));
    clean.trim().chars().take_while(|character| !character.is_control()).take(MAX_MESSAGE_CHARS).collect()
}

/// Returns whether a name from the cloud is safe to use in URLs and messages.
pub(super) fn is_safe_name(text: &str) -> bool {
    (1..=256).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:+=,@".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_truncated_to_one_line_and_redacted() {
        assert_eq!(
            sanitize(" key AKIA1 is wrong\nx-amz-security-token:t", &["AKIA1", ""]),
            "key (hidden) is wrong"
        );
    }

    #[test]
    fn invalid_url_is_rejected_without_printing_it() {
        for url in ["https://me:secret@host", "ftp://host", "host", "http://", "http://host/?secret"] {
            let error = Endpoint::parse("NAME", url, false).map(drop).map_err(|error| error.to_string());
            assert!(error.is_err_and(|text| text.contains("NAME") && !text.contains("secret")), "{url}");
        }
        assert!(
            Endpoint::parse("NAME", "http://[fd00::1]:80/a/", false)
                .is_ok_and(|endpoint| endpoint.url.ends_with("/a"))
        );
    }
}
