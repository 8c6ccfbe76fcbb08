//! Reads the leaf certificate of a PEM chain, and its validity period. This module performs no I/O.

use pki::inspect::{self, Certificate, Item};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Caddy renews a certificate when a third of its lifetime remains, or earlier. For one of 90 days, this
/// share allows three days of failures.
pub(super) const OVERDUE_SHARE: f64 = 0.3;

/// Returns the first certificate of a PEM file.
pub(super) fn leaf(chain: &[u8], now: OffsetDateTime) -> Option<Box<Certificate>> {
    let Item::Certificate(leaf) = inspect::parse("", chain, now).ok()?.into_iter().next()? else {
        return None;
    };
    Some(leaf)
}

/// Returns whether a PEM file has a valid certificate whose key has signed its first one. That may be the
/// first certificate itself.
pub(super) fn has_issuer(chain: &[u8], leaf: &Certificate, now: OffsetDateTime) -> bool {
    let items = inspect::parse("", chain, now).unwrap_or_default();
    let is_issuer = |other: &Certificate| {
        let is_valid = period(other).is_some_and(|[start, end]| (start..end).contains(&now));
        is_valid && other.subject == leaf.issuer && leaf.signed_by(other)
    };
    items.iter().any(|item| matches!(item, Item::Certificate(other) if is_issuer(other)))
}

pub(super) fn validity(chain: &[u8], now: OffsetDateTime) -> Option<[OffsetDateTime; 2]> {
    period(&*leaf(chain, now)?)
}

fn period(certificate: &Certificate) -> Option<[OffsetDateTime; 2]> {
    let parse = |text| OffsetDateTime::parse(text, &Rfc3339).ok();
    Some([parse(&certificate.not_before)?, parse(&certificate.not_after)?])
}
