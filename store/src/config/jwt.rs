//! Parses `--auth-token`, which selects simple tokens or JSON Web Tokens for authenticated users.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use weft_common::duration;

/// The default token lifetime, as in etcd.
const TTL: Duration = Duration::from_secs(300);

/// The settings for JSON Web Tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jwt {
    /// The signing algorithm, such as `RS256`.
    pub method: String,
    /// The key that verifies tokens, PEM.
    pub public_key: Option<PathBuf>,
    /// The key that signs tokens, PEM; for `HS256` and the other HMAC methods, the secret itself.
    pub private_key: Option<PathBuf>,
    /// The token lifetime.
    pub ttl: Duration,
}

/// Parses `jwt` with its options. Returns `None` for `simple`.
pub(super) fn parse(text: &str) -> Result<Option<Jwt>> {
    let mut parts = text.split(',').map(str::trim);
    match parts.next() {
        Some("" | "simple") => return Ok(None),
        Some("jwt") => {}
        _ => bail!("\"{text}\" is neither simple nor jwt with its options"),
    }
    let mut jwt = Jwt { method: String::new(), public_key: None, private_key: None, ttl: TTL };
    for part in parts {
        let (name, value) =
            part.split_once('=').with_context(|| format!("\"{part}\" is not option=value"))?;
        match name {
            "sign-method" => value.clone_into(&mut jwt.method),
            "pub-key" => jwt.public_key = Some(value.into()),
            "priv-key" => jwt.private_key = Some(value.into()),
            "ttl" => {
                jwt.ttl = duration::parse(value)
                    .with_context(|| format!("ttl={value} is not a duration, such as 10m"))?;
            }
            _ => bail!("jwt has no option {name}: the options are sign-method, pub-key, priv-key and ttl"),
        }
    }
    ensure!(!jwt.method.is_empty(), "jwt needs sign-method, such as sign-method=RS256");
    let has_key = jwt.public_key.is_some() || jwt.private_key.is_some();
    ensure!(has_key, "jwt needs priv-key to sign tokens, or pub-key to check them");
    Ok(Some(jwt))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn etcd_jwt_options_are_parsed() {
        assert_eq!(parse("simple").unwrap(), None);
        let jwt = parse("jwt,pub-key=/a.pem,priv-key=/b.pem,sign-method=PS256,ttl=10m").unwrap().unwrap();
        assert_eq!((jwt.method.as_str(), jwt.ttl), ("PS256", Duration::from_secs(600)));
        assert_eq!((jwt.public_key, jwt.private_key), (Some("/a.pem".into()), Some("/b.pem".into())));
        for (wrong, why) in [
            ("jws", "neither simple nor jwt"),
            ("jwt,priv-key=/b", "sign-method"),
            ("jwt,sign-method=RS256", "priv-key"),
            ("jwt,sign-method=RS256,priv-key=/b,ttl=soon", "ttl=soon"),
            ("jwt,sign-method=RS256,key=/b", "no option key"),
            ("jwt,RS256", "option=value"),
        ] {
            let error = parse(wrong).unwrap_err().to_string();
            assert!(error.contains(why), "{wrong}: {error}");
        }
    }
}
