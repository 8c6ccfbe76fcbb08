//! Implements AWS Signature Version 4 for the only kind of request that overlayd sends: a form posted to EC2.
//! This module performs no I/O.

use aws_lc_rs::{digest, hmac};
use hyper::Uri;
use time::OffsetDateTime;

/// AWS credentials. The type does not implement `Debug`, so that it cannot be logged.
#[derive(Clone, Default)]
pub(super) struct Credentials {
    pub key_id: String,
    pub secret: String,
    /// The session token. Empty unless the credentials are temporary.
    pub token: String,
}

/// Returns the signed headers for posting `body` to `uri`, without `Host`.
pub(super) fn headers(
    credentials: &Credentials,
    (region, service): (&str, &str),
    uri: &Uri,
    body: &str,
    now: OffsetDateTime,
) -> Vec<(&'static str, String)> {
    let day = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
    let timestamp = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
    // The signed headers must be in alphabetical order.
    let mut headers = vec![
        ("content-type", "application/x-www-form-urlencoded".to_owned()),
        ("host", uri.authority().map_or_default(ToString::to_string)),
        ("x-amz-date", timestamp.clone()),
        ("x-amz-security-token", credentials.token.clone()),
    ];
    headers.retain(|(_, value)| !value.is_empty());
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines = headers.iter().map(|(name, value)| format!("{name}:{value}")).collect::<Vec<_>>().join("\n");
    let request = format!("POST\n{}\n\n{lines}\n\n{names}\n{}", uri.path(), sha256(body));
    let scope = format!("{day}/{region}/{service}/aws4_request");
    let string_to_sign = format!("AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{}", sha256(&request));
    let chain = |key: Vec<u8>, part: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    };
    let parts = [day.as_str(), region, service, "aws4_request", &string_to_sign];
    let signature =
        hex::encode(parts.into_iter().fold(format!("AWS4{}", credentials.secret).into_bytes(), chain));
    let key_id = &credentials.key_id;
    headers.retain(|(name, _)| *name != "host");
    headers.push((
        "authorization",
        format!("AWS4-HMAC-SHA256 Credential={key_id}/{scope}, SignedHeaders={names}, Signature={signature}"),
    ));
    headers
}

fn sha256(text: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case `post-x-www-form-urlencoded` of AWS's test suite.
    #[test]
    fn signature_matches_the_aws_test_vector() {
        let secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned();
        let credentials = Credentials { key_id: "AKIDEXAMPLE".to_owned(), secret, token: String::new() };
        let uri = Uri::from_static("https://example.amazonaws.com/");
        let now = time::macros::datetime!(2015-08-30 12:36 UTC);
        let headers = headers(&credentials, ("us-east-1", "service"), &uri, "Param1=value1", now);
        assert!(
            headers[2].1.ends_with("ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"),
            "{headers:?}"
        );
    }
}
