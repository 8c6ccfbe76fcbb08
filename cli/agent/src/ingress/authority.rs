//! Creates the key that all entry hosts share. Caddy cannot register an account for a key that it is given.

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use cli_protocol::projects::{
    Secret,
    ingress::{AcmeServer, Authority},
};
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose};
use time::{Duration, OffsetDateTime};

use super::https::Client;

const ROOT_LIFETIME: Duration = Duration::days(20 * 365);

pub(crate) async fn register(server: &AcmeServer, binding: Option<&(String, Secret)>) -> Result<Authority> {
    let mut external = None;
    if let Some((id, Secret(key))) = binding {
        let key = URL_SAFE_NO_PAD
            .decode(key.trim_end_matches('='))
            .ok()
            .context("the HMAC key is not in base64url")?;
        external = Some(ExternalAccountKey::new(id.clone(), &key));
    }

    let contact = server.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact = contact.as_deref();
    let request = NewAccount {
        contact: contact.as_slice(),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let client = Client::trusting(server.roots.as_deref())?;
    let (account, credentials) = Account::builder_with_http(Box::new(client))
        .create(&request, server.url.clone(), external.as_ref())
        .await
        .with_context(|| format!("cannot register an account at {}", server.url))?;

    Ok(Authority::Acme {
        server: server.clone(),
        key: Secret(KeyPair::try_from(credentials.private_key())?.serialize_pem()),
        thumbprint: account.key_thumbprint().to_owned(),
    })
}

/// Creates the root of Caddy's internal CA. Each host would otherwise have its own, and clients would need them all.
pub(crate) fn create_internal(now: OffsetDateTime) -> Result<Authority> {
    let mut root = CertificateParams::default();
    root.distinguished_name.push(DnType::CommonName, format!("Weft ingress CA {}", now.unix_timestamp()));
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    root.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    root.not_before = now - Duration::DAY;
    root.not_after = now + ROOT_LIFETIME;

    let key = KeyPair::generate()?;
    Ok(Authority::Internal { root: root.self_signed(&key)?.pem(), key: Secret(key.serialize_pem()) })
}
