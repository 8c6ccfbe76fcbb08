//! Reads the EC2 instance's identity from the metadata service (`IMDSv2`), and finds its AWS credentials.
//! Like AWS's own tools, it tries the environment, then the credentials file, then the instance's IAM role.

use std::path::PathBuf;

use hyper::Method;
use serde_json::Value;
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::sign::Credentials;
use crate::cloud::http::{Endpoint, is_safe_name};
use crate::cloud::{CREDENTIALS_FILE_HINT, CloudError, env_var, now};

/// How long before their expiry credentials are refreshed. AWS provides new ones five minutes ahead.
const REFRESH_MARGIN: Duration = Duration::minutes(4);
/// Variables that select credential providers that overlayd does not support. They cause an error, because
/// the instance's role may have different permissions from those that the operator intended.
const UNSUPPORTED_PROVIDERS: [&str; 3] = [
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
];

/// Returns the instance's ID and region.
pub(super) async fn identity() -> Result<(String, String), CloudError> {
    let metadata = Metadata::open().await?;
    Ok((metadata.get_identifier("instance-id").await?, metadata.get_identifier("placement/region").await?))
}

/// Provides credentials, and caches those of the instance's role until they expire.
#[derive(Default)]
pub(super) struct CredentialsProvider(Option<(Credentials, OffsetDateTime)>);

impl CredentialsProvider {
    /// Returns the credentials, and a description of their source for messages. The credentials file is read
    /// on every call, so that it can be rotated.
    pub(super) async fn credentials(&mut self) -> Result<(Credentials, String), CloudError> {
        if let Some((key_id, secret)) = env_var("AWS_ACCESS_KEY_ID").zip(env_var("AWS_SECRET_ACCESS_KEY")) {
            let token =
                env_var("AWS_SESSION_TOKEN").or_else(|| env_var("AWS_SECURITY_TOKEN")).unwrap_or_default();
            return Ok((Credentials { key_id, secret, token }, "the key in AWS_ACCESS_KEY_ID".to_owned()));
        }
        if let Some(found) = from_file()? {
            return Ok(found);
        }
        if let Some(name) = UNSUPPORTED_PROVIDERS.into_iter().find(|name| env_var(name).is_some()) {
            return Err(CloudError::Permanent(format!(
                "overlayd does not support credentials from {name}: unset it and give the instance a role, \
                 or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )));
        }
        let (credentials, expires) = match self.0.take() {
            Some(cached) if now() < cached.1 - REFRESH_MARGIN => cached,
            cached => match fetch_role_credentials().await {
                Ok(new) => new,
                Err(error) => cached.filter(|(_, expires)| now() < *expires).ok_or(error)?,
            },
        };
        self.0 = Some((credentials.clone(), expires));
        Ok((credentials, "the instance's role".to_owned()))
    }

    /// Clears the cached credentials. Returns whether there were any.
    pub(super) fn invalidate(&mut self) -> bool {
        self.0.take().is_some()
    }
}

/// Reads the shared credentials file. Returns the credentials and a description of their source. A missing or
/// incomplete profile is an error only if a variable selects the file or the profile.
fn from_file() -> Result<Option<(Credentials, String)>, CloudError> {
    let configured_path = env_var("AWS_SHARED_CREDENTIALS_FILE");
    let profile = env_var("AWS_PROFILE");
    let is_explicit = configured_path.is_some() || profile.is_some();
    let in_home = || PathBuf::from(env_var("HOME").unwrap_or_default()).join(".aws/credentials");
    let path = configured_path.map_or_else(in_home, PathBuf::from);
    let profile = profile.as_deref().unwrap_or("default");
    let origin = format!("the profile {profile:?} in {}", path.display());
    let why = match weft_common::text::read(&path).map(|text| parse_profile(&text, profile)) {
        Ok(Some(credentials)) => return Ok(Some((credentials, origin))),
        _ if !is_explicit => return Ok(None),
        Ok(None) => "it lacks aws_access_key_id or aws_secret_access_key".to_owned(),
        Err(error) => format!("{error}. {CREDENTIALS_FILE_HINT}"),
    };
    Err(CloudError::Permanent(format!("{origin} cannot be used: {why}")))
}

fn parse_profile(text: &str, profile: &str) -> Option<Credentials> {
    let mut credentials = Credentials::default();
    let mut is_in_profile = false;
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            is_in_profile = name.trim() == profile;
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_in_profile) {
            let field = match key.trim().to_ascii_lowercase().as_str() {
                "aws_access_key_id" => &mut credentials.key_id,
                "aws_secret_access_key" => &mut credentials.secret,
                "aws_session_token" => &mut credentials.token,
                _ => continue,
            };
            // A comment may follow.
            value.split_whitespace().next().unwrap_or_default().clone_into(field);
        }
    }
    Some(credentials).filter(|credentials| !credentials.key_id.is_empty() && !credentials.secret.is_empty())
}

async fn fetch_role_credentials() -> Result<(Credentials, OffsetDateTime), CloudError> {
    let metadata = Metadata::open().await?;
    let role =
        metadata.get("iam/security-credentials/").await?.filter(|role| is_safe_name(role)).ok_or_else(
            || {
                let fix = "attach an IAM role to it, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set \
                           AWS_SHARED_CREDENTIALS_FILE to a file outside /root and /home";
                CloudError::Permanent(format!("this instance has no credentials: {fix}"))
            },
        )?;
    let text = metadata.get(&format!("iam/security-credentials/{role}")).await?.unwrap_or_default();
    let json: Value = serde_json::from_str(&text).unwrap_or_default();
    let field = |name: &str| json[name].as_str().map(str::to_owned);
    let read = || {
        let credentials = Credentials {
            key_id: field("AccessKeyId")?,
            secret: field("SecretAccessKey")?,
            token: field("Token")?,
        };
        Some((credentials, OffsetDateTime::parse(&field("Expiration")?, &Rfc3339).ok()?))
    };
    read().ok_or_else(|| metadata.endpoint.invalid_response(&format!("credentials of the role {role}")))
}

/// A short session with the metadata service.
struct Metadata {
    endpoint: Endpoint,
    token: String,
}

impl Metadata {
    async fn open() -> Result<Self, CloudError> {
        let needed = "the aws-vpc backend needs the metadata service of an EC2 instance";
        if env_var("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(CloudError::Permanent(format!("{needed}: unset AWS_EC2_METADATA_DISABLED")));
        }
        let endpoint = Endpoint::metadata("AWS_EC2_METADATA_SERVICE_ENDPOINT", "169.254.169.254")?;
        let lifetime = [("x-aws-ec2-metadata-token-ttl-seconds", "300")];
        let response = endpoint.request(Method::PUT, "/latest/api/token", &lifetime, String::new()).await?;
        if response.status != 200 {
            let url = &endpoint.url;
            let status = response.status;
            return Err(CloudError::Permanent(format!(
                "{needed}, but {url} returned HTTP {status}: run `aws ec2 modify-instance-metadata-options \
                 --http-endpoint enabled` for this instance"
            )));
        }
        Ok(Self { endpoint, token: response.text.trim().to_owned() })
    }

    async fn get(&self, path: &str) -> Result<Option<String>, CloudError> {
        let full = format!("/latest/meta-data/{path}");
        let token = [("x-aws-ec2-metadata-token", self.token.as_str())];
        let response = self.endpoint.request(Method::GET, &full, &token, String::new()).await?;
        match response.status {
            200 => Ok(Some(response.text.trim().to_owned())),
            404 => Ok(None),
            _ => Err(self.endpoint.invalid_response(path)),
        }
    }

    /// Reads a value that may contain only letters, digits and hyphens, because the region becomes part of a
    /// host name.
    async fn get_identifier(&self, path: &str) -> Result<String, CloudError> {
        let is_identifier = |text: &String| {
            is_safe_name(text) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        self.get(path).await?.filter(is_identifier).ok_or_else(|| self.endpoint.invalid_response(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_has_only_its_own_keys() {
        let text = "[default] # mine\r\naws_access_key_id=A\r\nAWS_Secret_Access_Key = b= ; old\r\n\
                    #aws_session_token=x\n[ other ]\naws_session_token=t\naws_access_key_id=C";
        let keys = |profile| {
            parse_profile(text, profile)
                .map(|credentials| [credentials.key_id, credentials.secret, credentials.token].join("|"))
        };
        assert_eq!([keys("default"), keys("other"), keys("none")], [Some("A|b=|".to_owned()), None, None]);
    }
}
