//! Judges the certificates in Caddy's storage, and finds the CA's reasons in the issuer's log.

use std::{
    cell::LazyCell,
    collections::BTreeMap,
    fs,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use cli_protocol::projects::ingress::Status;
use overlay_api::domains::{Domain, Report, checksum, domains_of, needs_relay};
use serde::Deserialize;
use time::OffsetDateTime;

use super::{
    chain::{OVERDUE_SHARE, validity},
    files::{Files, modified},
    own,
    stored::Stored,
};
use crate::host::system;

/// The errors of an order that a restart has cancelled, or that another host has completed. The next attempt
/// decides.
const TRANSIENT_ERRORS: [&str; 4] =
    ["context canceled", "error:orderNotReady", "error:conflict", "authorization must be pending"];
/// Part of Let's Encrypt's error after five failed validations, which does not say why they have failed.
const VALIDATION_LIMIT: &str = "too many failed authorizations";
const MAX_REASON_LEN: usize = 500;
const DAMAGED_COPY: &str =
    "has a missing or damaged copy of your certificate: run `cli ingress up`, which writes it again";

#[derive(Deserialize)]
struct LogLine {
    ts: f64,
    error: String,
}

impl Files {
    /// Returns the state of these domains' certificates. The issuer repeats all orders when it starts, so
    /// only the errors since `issuer_started` count.
    pub(crate) fn check<'a>(
        &self,
        domains: impl IntoIterator<Item = &'a Domain>,
        issuer_started: Option<SystemTime>,
        now: OffsetDateTime,
    ) -> Result<BTreeMap<Domain, Status>> {
        let settings = self.settings()?.context("it has no settings for the proxy: run `cli ingress up`")?;
        let storage = self.storage(&settings.authority);
        let issuers = self.issuer_directories(&settings.authority)?;
        let errors = LazyCell::new(|| last_errors(&storage.join("errors.log")));

        let mut statuses = BTreeMap::new();
        for domain in domains {
            if let Some(certificate) = settings.options.certificate_for(domain) {
                let status = if self.lacks_own_certificate(domain, certificate) {
                    Status::Failed(DAMAGED_COPY.to_owned())
                } else {
                    own::judge(certificate, now)
                };
                statuses.insert(domain.clone(), status);
                continue;
            }

            let stored: Vec<Stored> = issuers.iter().map(|issuer| Stored::new(issuer, domain)).collect();
            if let Some(problem) = stored.iter().find_map(problem_with_files) {
                statuses.insert(domain.clone(), Status::Failed(problem));
                continue;
            }

            let file = stored.into_iter().find(Stored::is_complete).map(|stored| stored.certificate);
            let since =
                file.as_deref().and_then(modified).max(self.issuer_configured_at()).max(issuer_started);
            let reason = || {
                let (time, text) = errors.get(domain.as_str())?;
                if Some(*time) < since { None } else { Some(text.as_str()) }
            };
            let validity = file.and_then(|file| validity(&fs::read(file).ok()?, now));
            statuses.insert(domain.clone(), judge(validity, reason, now));
        }
        Ok(statuses)
    }

    /// Returns the report for `cli health`, or `None` unless this is a configured entry host.
    pub(crate) fn report(&self, now: OffsetDateTime) -> Option<Report> {
        let (settings, routes) = (self.settings().ok()??, self.routes().ok()??);
        let statuses = self.check(&domains_of(&routes), None, now).ok()?.into_iter();
        let problems =
            statuses.filter_map(|(domain, status)| Some((domain, status.problem()?.to_owned().into())));

        let is_complete = settings.previous.is_none() && !self.is_issuer_outdated();
        Some(Report {
            routes: if is_complete { Some(checksum(&routes)) } else { None },
            problems: problems.take(Report::MAX_PROBLEMS).collect(),
            has_ipv6: system::addresses().iter().any(needs_relay),
        })
    }
}

fn problem_with_files(stored: &Stored) -> Option<String> {
    match stored.is_damaged() {
        Ok(false) => None,
        Ok(true) => {
            Some("has a damaged certificate or key: run `cli ingress up`, which replaces both".to_owned())
        }
        Err(error) => Some(format!("has a file that cannot be read ({error}): check that file and its disk")),
    }
}

fn judge<'a>(
    validity: Option<[OffsetDateTime; 2]>,
    reason: impl Fn() -> Option<&'a str>,
    now: OffsetDateTime,
) -> Status {
    let Some([start, end]) = validity.filter(|[_, end]| *end > now) else {
        return reason()
            .map_or(Status::Pending, |why| Status::Failed(format!("has no valid certificate: {why}")));
    };
    if end - now >= (end - start) * OVERDUE_SHARE {
        return Status::Ready;
    }

    let why = reason().unwrap_or("see `cli logs weft-ingress`");
    Status::Overdue(format!("has a certificate that expires on {}, and was not renewed: {why}", end.date()))
}

/// Returns the last error of each domain, from messages such as `[example.com] Obtain: REASON`.
fn last_errors(log: &Path) -> BTreeMap<String, (SystemTime, String)> {
    let parse = |line: &[u8]| {
        let LogLine { ts, error } = serde_json::from_slice(line).ok()?;
        let (domain, reason) = error.split_once('[')?.1.split_once("] ")?;

        if TRANSIENT_ERRORS.iter().any(|text| reason.contains(text)) {
            return None;
        }
        let reason = reason.split_once("urn:ietf:params:acme:error:").map_or(reason, |(_, problem)| problem);
        let mut reason: String = reason.chars().take(MAX_REASON_LEN).collect();
        if reason.starts_with("accountDoesNotExist") {
            reason += ". Run `cli ingress up --new-key`";
        }

        let time = UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(ts).ok()?)?;
        Some((domain.to_owned(), (time, reason)))
    };

    let mut errors = BTreeMap::new();
    let mut causes = BTreeMap::new();
    let log = fs::read(log).unwrap_or_default();
    for (domain, (time, mut reason)) in log.split(|byte| *byte == b'\n').filter_map(parse) {
        if !reason.contains(VALIDATION_LIMIT) {
            causes.insert(domain.clone(), reason.clone());
        } else if let Some(cause) = causes.get(&domain) {
            reason = format!("{cause}, and then {reason}");
        }
        errors.insert(domain, (time, reason));
    }
    errors
}
