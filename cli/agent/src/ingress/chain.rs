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

/// Returns whether a PEM file has the issuer of its first certificate, which may be that certificate itself.
pub(super) fn has_issuer(chain: &[u8], leaf: &Certificate, now: OffsetDateTime) -> bool {
    let items = inspect::parse("", chain, now).unwrap_or_default();
    items.iter().any(|item| matches!(item, Item::Certificate(other) if other.subject == leaf.issuer))
}

pub(super) fn validity(chain: &[u8], now: OffsetDateTime) -> Option<[OffsetDateTime; 2]> {
    let leaf = leaf(chain, now)?;
    let parse = |text| OffsetDateTime::parse(text, &Rfc3339).ok();
    Some([parse(&leaf.not_before)?, parse(&leaf.not_after)?])
}
