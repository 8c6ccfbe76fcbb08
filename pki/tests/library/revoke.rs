//! Tests which existing CRLs a CA agrees to extend.

use std::time::Duration;

use pki::issue::Authority;
use pki::key::{Curve, KeySpec, RsaSize};
use pki::renew::renew;
use pki::serial::Serial;
use time::OffsetDateTime;

use crate::support::ca;

#[test]
fn crl_is_extended_only_with_the_key_that_signed_it() {
    let now = OffsetDateTime::now_utc();
    for kind in [KeySpec::Rsa(RsaSize::Bits2048), KeySpec::Ecdsa(Curve::P256), KeySpec::Ed25519] {
        let issuer = ca(kind, now);
        let crl = issuer.authority.revoke(&[], None, now).unwrap();
        let extend = |authority: &Authority| authority.revoke(&[], Some(("crl.pem", crl.as_bytes())), now);
        extend(&issuer.authority).unwrap();

        let key = issuer.key.as_bytes();
        let renewed = renew(
            "ca.pem",
            issuer.cert.as_bytes(),
            "ca-key.pem",
            key,
            Serial::random().unwrap(),
            Duration::ZERO,
            now,
        )
        .unwrap();
        extend(&Authority::new("ca.pem", renewed.as_bytes(), "ca-key.pem", key, now).unwrap()).unwrap();

        let error = extend(&ca(kind, now).authority).unwrap_err().to_string();
        assert!(error.contains("another CA with the same name"), "{error}");
    }
}
