//! Reads the instance's identity from GCE's metadata service, and obtains access tokens from that service or
//! with a service account key.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hyper::Method;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};

use crate::cloud::http::{Endpoint, is_safe_name, sanitize};
use crate::cloud::{CREDENTIALS_FILE_HINT, CloudError, env_var, now};

const KEY_FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
/// How long before its expiry a token is refreshed.
const REFRESH_MARGIN: Duration = Duration::minutes(2);

/// Returns the instance's API path. It comes from the metadata service, because the host name need not match
/// the instance's name.
pub(super) async fn instance() -> Result<String, CloudError> {
    let mut names = Vec::new();
    for path in ["project/project-id", "instance/zone", "instance/name"] {
        let (endpoint, text) = metadata(path).await?;
        let name =
            text.as_deref().and_then(|text| text.trim().rsplit('/').next()).filter(|name| is_safe_name(name));
        names.push(name.ok_or_else(|| endpoint.invalid_response(path))?.to_owned());
    }
    Ok(format!("projects/{}/zones/{}/instances/{}", names[0], names[1], names[2]))
}

/// Reads `path` from the metadata service. Returns the endpoint, for error messages, and the value if it
/// exists.
async fn metadata(path: &str) -> Result<(Endpoint, Option<String>), CloudError> {
    let endpoint = Endpoint::metadata("GCE_METADATA_HOST", "169.254.169.254")?;
    let full = format!("/computeMetadata/v1/{path}");
    let flavor = [("metadata-flavor", "Google")];
    let response = endpoint.request(Method::GET, &full, &flavor, String::new()).await?;
    match response.status {
        200 => Ok((endpoint, Some(response.text))),
        404 => Ok((endpoint, None)),
        _ => Err(endpoint.invalid_response(path)),
    }
}

/// Provides an access token, and caches it until it expires.
#[derive(Default)]
pub(super) struct TokenProvider(Option<(String, OffsetDateTime)>);

impl TokenProvider {
    pub(super) async fn token(&mut self) -> Result<String, CloudError> {
        if let Some((token, _)) = self.0.as_ref().filter(|(_, expires)| now() < *expires - REFRESH_MARGIN) {
            return Ok(token.clone());
        }
        let (endpoint, text) = match env_var(KEY_FILE) {
            Some(file) => token_from_key(&file).await?,
            None => metadata("instance/service-accounts/default/token").await?,
        };
        let text = text.ok_or_else(|| {
            CloudError::Permanent(format!(
                "this instance has no credentials: attach a service account to it, or set {KEY_FILE}"
            ))
        })?;
        let json: Value = serde_json::from_str(&text).unwrap_or_default();
        let token = json["access_token"].as_str().ok_or_else(|| endpoint.invalid_response("token"))?;
        let lifetime = Duration::seconds(json["expires_in"].as_i64().unwrap_or_default().clamp(0, 86_400));
        Ok(self.0.insert((token.to_owned(), now() + lifetime)).0.clone())
    }

    pub(super) fn invalidate(&mut self) {
        self.0 = None;
    }
}

/// Requests a token with the key of a service account (RFC 7523).
async fn token_from_key(file: &str) -> Result<(Endpoint, Option<String>), CloudError> {
    // Never print the variable's value, because users sometimes set it to the key instead of a path.
    let key_error =
        |why: &str| CloudError::Permanent(format!("the file in {KEY_FILE} cannot be used: {why}"));
    let text = weft_common::text::read(file)
        .map_err(|error| key_error(&format!("{error}. {CREDENTIALS_FILE_HINT}")))?;
    let key: Value = serde_json::from_str(&text).unwrap_or_default();
    let url = key["token_uri"].as_str().unwrap_or("https://oauth2.googleapis.com/token");
    let assertion = assertion(&key, url, now().unix_timestamp()).ok_or_else(|| {
        key_error(
            "it must be the JSON key of a service account. Without the variable, overlayd uses the \
             instance's account",
        )
    })?;
    let endpoint = Endpoint::api(&[], url)?;
    let body =
        format!("grant_type=urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer&assertion={assertion}");
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let response = endpoint.request(Method::POST, "", &form, body).await?;
    if response.status != 200 {
        let json: Value = serde_json::from_str(&response.text).unwrap_or_default();
        let code = sanitize(json["error"].as_str().unwrap_or_default(), &[&assertion]);
        return Err(key_error(&format!(
            "{url} returned HTTP {} {code}: check the key, and this host's clock",
            response.status
        )));
    }
    Ok((endpoint, Some(response.text)))
}

/// Builds the signed JWT that is exchanged for an access token. Returns `None` if `key` is invalid.
fn assertion(key: &Value, audience: &str, now_s: i64) -> Option<String> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(key["private_key"].as_str()?.as_bytes()).ok()?;
    let pair = RsaKeyPair::from_pkcs8(der.secret_pkcs8_der()).ok()?;
    let head = json!({"alg": "RS256", "typ": "JWT", "kid": key["private_key_id"]});
    let claims = json!({
        "iss": key["client_email"].as_str()?, "aud": audience, "iat": now_s, "exp": now_s + 3600,
        "scope": "https://www.googleapis.com/auth/compute",
    });
    let signed = [head, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let mut signature = vec![0; pair.public_modulus_len()];
    pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature).ok()?;
    Some(format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
}
