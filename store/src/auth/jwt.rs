//! Issues and verifies JSON Web Tokens (RFC 7519) with etcd's claims, as configured by `--auth-token`. Other
//! programs that have the key can verify these tokens and issue their own.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RsaKeyPair,
};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, decode, encode,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use weft_common::text;

use super::{UserRefusal, Users};

/// The claims of a token.
#[derive(Debug, Serialize, Deserialize)]
struct Claims {
    username: String,
    /// The revision of the users when the token was issued.
    revision: u64,
    /// The expiry time, in Unix seconds.
    exp: u64,
}

/// The keys and settings for signing and verifying tokens.
pub struct Tokens {
    algorithm: Algorithm,
    validation: Validation,
    public: DecodingKey,
    /// The signing key. It is `None` on a member that only verifies tokens.
    private: Option<EncodingKey>,
    ttl_s: u64,
}

/// An error in the JWT settings.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtConfigError {
    /// The signing algorithm is not supported.
    #[error(
        "sign-method={0} is not supported: use HS256 to HS512, RS256 to RS512, PS256 to PS512, ES256 or ES384"
    )]
    Method(String),
    /// The public key is invalid.
    #[error("pub-key is not a key for {0:?}: {1}")]
    Public(Algorithm, String),
    /// The private key is invalid.
    #[error("priv-key is not a key for {0:?}: {1}")]
    Private(Algorithm, String),
    /// There is no usable key. HMAC has only a secret, and ignores a public key.
    #[error("sign-method={0:?} needs priv-key=FILE")]
    NoKey(Algorithm),
}

/// The signing and verification keys that are derived from a private key.
type KeyPair = (EncodingKey, DecodingKey);

fn rsa(pem: &[u8]) -> anyhow::Result<KeyPair> {
    let pair = match PrivateKeyDer::from_pem_slice(pem)? {
        PrivateKeyDer::Pkcs8(der) => RsaKeyPair::from_pkcs8(der.secret_pkcs8_der()),
        other => RsaKeyPair::from_der(other.secret_der()),
    };
    let pair = pair?;
    let private = EncodingKey::from_rsa_pem(pem)?;
    Ok((private, DecodingKey::from_rsa_der(pair.public_key().as_ref())))
}

fn elliptic(pem: &[u8], algorithm: Algorithm) -> anyhow::Result<KeyPair> {
    let signing = match algorithm {
        Algorithm::ES256 => &ECDSA_P256_SHA256_FIXED_SIGNING,
        _ => &ECDSA_P384_SHA384_FIXED_SIGNING,
    };
    let der = PrivateKeyDer::from_pem_slice(pem)?;
    let pair = EcdsaKeyPair::from_private_key_der(signing, der.secret_der())?;
    let private = pair.to_pkcs8v1()?;
    Ok((EncodingKey::from_ec_der(private.as_ref()), DecodingKey::from_ec_der(pair.public_key().as_ref())))
}

impl Tokens {
    /// Creates the signer and verifier from the contents of the key files. A private key includes the public
    /// one.
    ///
    /// # Errors
    /// Returns [`JwtConfigError`].
    pub fn new(
        method: &str,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
        ttl_s: u64,
    ) -> Result<Tokens, JwtConfigError> {
        let algorithm: Algorithm = method.parse().map_err(|_| JwtConfigError::Method(method.to_owned()))?;
        let family = algorithm.family();
        // An HMAC secret is not text, so all its bytes count.
        let pair = private.map(|pem| match family {
            AlgorithmFamily::Hmac => Ok((EncodingKey::from_secret(pem)?, DecodingKey::from_secret(pem)?)),
            AlgorithmFamily::Rsa => rsa(&text::utf8(pem)),
            AlgorithmFamily::Ec => elliptic(&text::utf8(pem), algorithm),
            AlgorithmFamily::Ed => anyhow::bail!("EdDSA keys are not supported"),
        });
        let pair = pair.transpose().map_err(|why| JwtConfigError::Private(algorithm, why.to_string()))?;
        let configured_public = public.filter(|_| family != AlgorithmFamily::Hmac).map(|pem| match family {
            AlgorithmFamily::Rsa => DecodingKey::from_rsa_pem(&text::utf8(pem)),
            _ => DecodingKey::from_ec_pem(&text::utf8(pem)),
        });
        let configured_public = configured_public
            .transpose()
            .map_err(|error| JwtConfigError::Public(algorithm, error.to_string()))?;
        let (private, public) = match (pair, configured_public) {
            (Some((private, derived_public)), configured_public) => {
                (Some(private), configured_public.unwrap_or(derived_public))
            }
            (None, Some(configured_public)) => (None, configured_public),
            (None, None) => return Err(JwtConfigError::NoKey(algorithm)),
        };
        let mut validation = Validation::new(algorithm);
        validation.leeway = 0;
        // etcd's tokens have no audience.
        validation.validate_aud = false;
        let tokens = Tokens { algorithm, validation, public, private, ttl_s };
        tokens.self_test()?;
        Ok(tokens)
    }

    /// Signs and verifies a test token, so that mismatched keys are detected at startup rather than at the
    /// first login.
    fn self_test(&self) -> Result<(), JwtConfigError> {
        if self.private.is_none() {
            return Ok(());
        }
        let users = Users::default();
        let unusable = |why: &str| JwtConfigError::Private(self.algorithm, why.to_owned());
        let now_s = jsonwebtoken::get_current_timestamp();
        let token = self.issue(&users, "test", now_s).ok_or_else(|| unusable("it cannot sign a token"))?;
        self.check(&users, &token).map_err(|_| unusable("pub-key belongs to another private key"))?;
        Ok(())
    }

    /// Issues a token for a user whose password has been verified. Returns `None` if this member can only
    /// verify tokens.
    pub fn issue(&self, users: &Users, name: &str, now_s: u64) -> Option<String> {
        let claims = Claims {
            username: name.to_owned(),
            revision: users.revision.into(),
            exp: now_s + self.ttl_s.max(1),
        };
        encode(&Header::new(self.algorithm), &claims, self.private.as_ref()?).ok()
    }

    /// Verifies a token, and returns its user.
    ///
    /// # Errors
    /// Returns [`UserRefusal::InvalidToken`], also if any user or role has changed since the token was
    /// issued, because the change may have been this user's password. All clients then request a new token.
    pub fn check(&self, users: &Users, token: &str) -> Result<String, UserRefusal> {
        let decoded =
            decode::<Claims>(token, &self.public, &self.validation).map_err(|_| UserRefusal::InvalidToken)?;
        if decoded.claims.revision < users.revision.into() {
            return Err(UserRefusal::InvalidToken);
        }
        Ok(decoded.claims.username)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_RSA_SHA256};
    use weft_test_support::wait::LONG;

    use super::*;

    const TTL_S: u64 = LONG.as_secs();

    fn now_s() -> u64 {
        jsonwebtoken::get_current_timestamp()
    }

    #[test]
    fn token_verifies_with_the_matching_key_until_it_expires_or_users_change() {
        let pem = |kind| {
            let key = KeyPair::generate_for(kind).unwrap();
            (key.serialize_pem(), key.public_key_pem())
        };
        let rsa = pem(&PKCS_RSA_SHA256);
        let p256 = pem(&PKCS_ECDSA_P256_SHA256);
        let p384 = pem(&PKCS_ECDSA_P384_SHA384);
        for (method, (private, public)) in
            [("RS256", &rsa), ("PS512", &rsa), ("ES256", &p256), ("ES384", &p384)]
        {
            let private = private.as_bytes();
            let public = public.as_bytes();
            let signer = Tokens::new(method, None, Some(private), TTL_S).unwrap();
            let verifier = Tokens::new(method, Some(public), None, TTL_S).unwrap();
            let mut users = Users { revision: 3, ..Users::default() };
            let token = signer.issue(&users, "root", now_s()).unwrap();
            assert_eq!(verifier.check(&users, &token), Ok("root".to_owned()), "{method}");
            assert_eq!(verifier.issue(&users, "root", now_s()), None);
            users.revision += 1;
            assert_eq!(verifier.check(&users, &token), Err(UserRefusal::InvalidToken));
            let old = signer.issue(&users, "root", now_s() - TTL_S - 1).unwrap();
            assert_eq!(verifier.check(&users, &old), Err(UserRefusal::InvalidToken));
        }
        let secret = Tokens::new("HS256", None, Some(b"secret"), TTL_S).unwrap();
        let token = secret.issue(&Users::default(), "root", now_s()).unwrap();
        let other = Tokens::new("HS256", None, Some(b"another"), TTL_S).unwrap();
        assert_eq!(other.check(&Users::default(), &token), Err(UserRefusal::InvalidToken));
    }

    #[test]
    fn config_errors_name_the_invalid_setting() {
        let key = || KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let private_pem = key().serialize_pem();
        let other_public_pem = key().public_key_pem();
        let error = |method, public: Option<&str>, private: Option<&str>| {
            let result = Tokens::new(method, public.map(str::as_bytes), private.map(str::as_bytes), TTL_S);
            result.map(drop).unwrap_err().to_string()
        };
        assert!(error("none", None, Some("x")).contains("sign-method=none"));
        assert!(error("RS256", None, Some(&private_pem)).contains("priv-key"));
        assert!(error("ES256", Some("x"), None).contains("pub-key"));
        assert!(error("ES256", Some(&other_public_pem), Some(&private_pem)).contains("another"));
        assert_eq!(error("HS256", Some(&other_public_pem), None), "sign-method=HS256 needs priv-key=FILE");
    }
}
