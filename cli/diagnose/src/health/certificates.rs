//! The certificate section of `cli health`: reports when the certificates in use expire, and how to replace
//! those that expire soon.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
};

use cli_common::{
    hosts::{ClientFile, Roster},
    output::{distinguished_name, name, quoted},
    section::english_list,
};
use pki::inspect::{self, Certificate, Item, Status};
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::renewal::Renewal;
use crate::problem::{Code, Problems};

/// A certificate with fewer days left than this is reported as a problem.
const WARN_DAYS: i64 = 30;

/// The prefix of [`CertificateUse::by`] for a certificate that a host's overlayd uses.
pub(super) const HOST_PREFIX: &str = "host ";

/// A certificate together with one of its users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CertificateUse {
    /// The user of the certificate, such as `member etcd01`.
    pub(super) by: String,
    pub(super) der: Vec<u8>,
}

#[derive(Debug, Serialize)]
pub(super) struct Certificates {
    in_use: Vec<InUse>,
    /// The problems found, each with its fix.
    pub(super) problems: Problems,
}

#[derive(Debug, Serialize)]
struct InUse {
    /// The subject and the serial number are not recorded for a registered client's file.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    serial: Option<String>,
    used_by: Vec<String>,
    not_after: String,
    days_left: i64,
}

impl Certificates {
    /// Adds the files of the registered clients.
    pub(super) fn add_registered(&mut self, roster: &Roster, now: OffsetDateTime) {
        for entry in &roster.hosts {
            for file in &entry.client_files {
                self.add_client_file(&entry.host.name, file, now);
            }
        }
        self.in_use.sort_by_key(|certificate| certificate.days_left);
    }

    fn add_client_file(&mut self, host: &str, file: &ClientFile, now: OffsetDateTime) {
        let Ok(expires_at) = OffsetDateTime::from_unix_timestamp(file.expires_s) else { return };
        let not_after = expires_at.format(&Rfc3339).unwrap_or_default();
        let days_left = (expires_at - now).whole_seconds().div_euclid(86_400);
        let user = format!("client {} on {host}", name(&file.client));

        if days_left < WARN_DAYS {
            let expiry = if days_left < 0 {
                "has expired".to_owned()
            } else {
                format!("expires in {}", days(days_left))
            };
            let path = quoted(&file.path);
            let line = if file.needs_restart {
                format!(
                    "{user} has not been restarted since {path} was replaced, and the former file {expiry} \
                     ({not_after}): restart it, and then record that with `cli cluster up`"
                )
            } else {
                format!("the file {path} of {user} {expiry} ({not_after}): run `cli cluster renew`")
            };

            // The client may have been restarted since the roster was written.
            if days_left < 0 && !file.needs_restart {
                self.problems.add_failure(Code::Certificate, [&user], line);
            } else {
                self.problems.add(Code::Certificate, [&user], line);
            }
        }
        self.in_use.push(InUse { subject: None, serial: None, used_by: vec![user], not_after, days_left });
    }
}

/// Checks the certificates that members, hosts and this command use, and the CAs that signed them. Returns
/// `None` if no certificate is in use.
///
/// `urls` contains the URLs of all members. `is_managed` is true if `cli cluster` manages the cluster.
pub(super) fn evaluate(
    uses: &[CertificateUse],
    ca_certificates: &[CertificateUse],
    urls: &[String],
    is_managed: bool,
    now: OffsetDateTime,
) -> Option<Certificates> {
    let mut known: BTreeMap<&[u8], (Certificate, BTreeSet<&str>)> = BTreeMap::new();
    for CertificateUse { by, der } in uses {
        if let Some(certificate) = parse(der, now) {
            known.entry(der).or_insert_with(|| (certificate, BTreeSet::new())).1.insert(by);
        }
    }
    let is_issuer = |ca: &Certificate| known.values().any(|(certificate, _)| certificate.signed_by(ca));
    let mut authorities: Vec<(Certificate, BTreeSet<&str>)> = ca_certificates
        .iter()
        .filter_map(|CertificateUse { by, der }| {
            Some((parse(der, now).filter(is_issuer)?, BTreeSet::from([by.as_str()])))
        })
        .collect();
    // A file may have both the old and the renewed certificate of a CA, and clients then use the valid one.
    let all: Vec<Certificate> = authorities.iter().map(|(ca, _)| ca.clone()).collect();
    authorities.retain(|(ca, _)| !all.iter().any(|other| is_renewal_of(other, ca)));
    let expires_soon = |certificate: &Certificate| certificate.days_left < WARN_DAYS;
    // Any store client could have forged a host's report, so its certificate must not contribute names to the
    // renewal command.
    let is_seen_directly = |users: &BTreeSet<&str>| !users.iter().all(|user| user.starts_with(HOST_PREFIX));
    let renewal = Renewal::new(
        known.values().filter(|(_, users)| is_seen_directly(users)).map(|(certificate, _)| certificate),
        urls,
        authorities.iter().map(|(ca, _)| ca.clone()).collect(),
        authorities.iter().any(|(ca, _)| expires_soon(ca)),
        is_managed,
    );
    let mut certificates: Vec<_> = known.into_values().chain(authorities).collect();
    certificates.sort_by_key(|(certificate, _)| certificate.days_left);
    let line = |certificate: &Certificate, users: &BTreeSet<&str>| {
        let Certificate { subject, days_left, not_before, not_after, .. } = certificate;
        let subject = distinguished_name(subject);
        let expiry = match certificate.status {
            Status::NotYetValid => {
                return Some(format!(
                    "the certificate {subject} of {} is not valid before {not_before}: the clock is wrong \
                     on this machine or on the machine that issued it; run `timedatectl set-ntp true` on \
                     both",
                    english_list(users)
                ));
            }
            Status::Expired => "has expired".to_owned(),
            Status::Valid if !expires_soon(certificate) => return None,
            Status::Valid => format!("expires in {}", days(*days_left)),
        };
        let is_read_at_start = users.iter().any(|user| user.starts_with(HOST_PREFIX));
        let restart = if is_read_at_start { "; then restart overlayd on the hosts" } else { "" };
        let users = english_list(users);
        let fix = renewal.advice_for(certificate);
        Some(format!("the certificate {subject} of {users} {expiry} ({not_after}): {fix}{restart}"))
    };
    let mut problems = Problems::default();
    for (certificate, users) in &certificates {
        let Some(line) = line(certificate, users) else { continue };
        if certificate.status == Status::Expired {
            problems.add_failure(Code::Certificate, users, line);
        } else {
            problems.add(Code::Certificate, users, line);
        }
    }
    let in_use = |(certificate, users): (Certificate, BTreeSet<&str>)| InUse {
        subject: Some(certificate.subject),
        serial: Some(certificate.serial),
        used_by: users.into_iter().map(str::to_owned).collect(),
        not_after: certificate.not_after,
        days_left: certificate.days_left,
    };
    let in_use: Vec<InUse> = certificates.into_iter().map(in_use).collect();
    (!in_use.is_empty()).then_some(Certificates { in_use, problems })
}

fn is_renewal_of(new: &Certificate, old: &Certificate) -> bool {
    new.subject == old.subject && old.signed_by(new) && new.days_left > old.days_left
}

fn parse(der: &[u8], now: OffsetDateTime) -> Option<Certificate> {
    match inspect::parse("", der, now).ok()?.pop()? {
        Item::Certificate(certificate) => Some(*certificate),
        Item::PrivateKey(_) | Item::Request(_) => None,
    }
}

fn days(days: i64) -> String {
    match days {
        0 => "less than a day".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

/// Prints a summary line, followed by one line for each problem.
pub(super) fn print_text(out: &mut dyn Write, certificates: &Certificates) -> io::Result<()> {
    let Certificates { in_use, problems } = certificates;
    let first = match in_use.first().map_or(0, |first| first.days_left) {
        ..0 => "one has expired".to_owned(),
        left => format!("the first expires in {}", days(left)),
    };
    problems.print_section(out, &format!("certificates: {} in use, {first}", in_use.len()))
}

#[cfg(test)]
#[path = "certificates_tests.rs"]
mod tests;
