//! The results of requesting a domain's front page, and what they mean for a new release. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::domains::Location;
use serde::{Deserialize, Serialize};

/// The outcome of `GET /`, after the redirects within the domain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The application has responded with this status code and its standard reason phrase.
    Status(u16, String),
    /// The application keeps redirecting within the domain.
    Loop,
    /// The application redirects to its domain with the port on which it listens, as nginx does by default.
    /// Visitors reach only the proxy's ports.
    OwnPort(u16),
    /// The application has accepted the connection, but has not responded. A working proxy reports a refused
    /// connection in the same way. The text says what happened.
    Silent(String),
    /// The request has not reached the application. The text says why.
    Unreachable(String),
}

impl Answer {
    /// Returns whether the application has responded properly.
    pub fn works(&self) -> bool {
        self.proper_status().is_some()
    }

    /// Returns the status, unless it shows a fault. One such as 401 or 404 is normal for the front page of an
    /// API. With 400, an application rejects the domain itself, because nothing else is in the request.
    fn proper_status(&self) -> Option<u16> {
        match self {
            Self::Status(code, _) if *code < 500 && *code != 400 => Some(*code),
            _ => None,
        }
    }

    /// Returns whether a visitor gets a page, or a redirect to another domain.
    pub fn is_page(&self) -> bool {
        matches!(self, Self::Status(..400, _))
    }

    /// Returns whether this is an error that is normal for an API, but a fault of a site. A request to log in
    /// is neither.
    pub fn is_client_error(&self) -> bool {
        matches!(self, Self::Status(400 | 402..500, _))
    }

    /// Returns whether this is the typical answer of an application that is still starting.
    pub fn may_be_starting(&self) -> bool {
        match self {
            Self::Status(code, _) => (502..=504).contains(code),
            Self::Loop | Self::OwnPort(_) => false,
            Self::Silent(_) | Self::Unreachable(_) => true,
        }
    }

    /// Returns the status, such as `200 OK`, or the reason why there is none.
    pub fn shown(&self) -> String {
        match self {
            Self::Status(code, reason) => format!("{code} {reason}").trim_end().to_owned(),
            Self::Loop => "an endless series of redirects".to_owned(),
            Self::OwnPort(port) => {
                format!("a redirect to the container's port {port} (in nginx, set `absolute_redirect off`)")
            }
            Self::Silent(why) | Self::Unreachable(why) => format!("no response ({why})"),
        }
    }
}

/// The domains that have had a page, since the operator has last accepted errors.
pub type Pages = BTreeSet<Location>;

/// The best status of each domain on each host before a deployment, or `None` where it has not worked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline(BTreeMap<Location, BTreeMap<String, Option<u16>>>);

impl Baseline {
    /// Adds the answer of one old replica. A domain that has lost one of the `pages` does not work.
    pub fn record(&mut self, domain: Location, host: &str, answer: &Answer, pages: &Pages) {
        let status = if self.is_fault(&domain, host, answer, pages) { None } else { answer.proper_status() };
        let best = self.0.entry(domain).or_default().entry(host.to_owned()).or_default();
        *best = best.iter().copied().chain(status).min();
    }

    /// Returns whether a new replica on this host must serve the domain. It is compared with its own
    /// predecessors, or with those of the other hosts if it has none.
    pub fn requires(&self, domain: &Location, host: &str) -> bool {
        let Some(hosts) = self.0.get(domain) else { return false };
        match hosts.get(host) {
            Some(status) => status.is_some(),
            None => hosts.values().any(Option::is_some),
        }
    }

    /// Returns whether the answer of a replica on this host fails a release.
    pub fn is_fault(&self, domain: &Location, host: &str, answer: &Answer, pages: &Pages) -> bool {
        if !answer.is_client_error() {
            return !answer.works();
        }
        pages.contains(domain) || !answer.works() && self.requires(domain, host)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn status(code: u16) -> Answer {
        Answer::Status(code, String::new())
    }

    #[test]
    fn replica_is_never_required_to_do_better_than_its_predecessor() {
        let [shop, api, new]: [Location; 3] =
            ["shop.test", "api.test", "new.test"].map(|name| name.parse().unwrap());
        let mut baseline = Baseline::default();
        let pages = &Pages::new();
        baseline.record(shop.clone(), "web1", &status(404), pages);
        baseline.record(shop.clone(), "web1", &status(500), pages);
        baseline.record(shop.clone(), "web2", &status(503), pages);
        baseline.record(api.clone(), "web1", &Answer::Silent(String::new()), pages);

        assert!(baseline.requires(&shop, "web1"), "one of its predecessors has worked");
        assert!(!baseline.requires(&shop, "web2"), "its predecessor has failed too");
        assert!(baseline.requires(&shop, "web3"), "the domain has worked on another host");
        assert!(!baseline.requires(&api, "web1"));
        assert!(!baseline.requires(&api, "web2"));
        assert!(!baseline.requires(&new, "web1"));
    }

    #[test]
    fn server_error_is_always_a_fault_and_a_client_error_only_where_there_was_a_page() {
        let domain: Location = "shop.test".parse().unwrap();
        for (before, after, is_fault) in [
            (None, 500, true),
            (Some(503), 500, true),
            (None, 404, false),
            (None, 400, false),
            (Some(404), 400, true),
            (Some(401), 404, false),
            (Some(200), 404, true),
            (Some(200), 403, true),
            (Some(200), 401, false),
            (Some(200), 302, false),
        ] {
            let (mut baseline, mut pages) = (Baseline::default(), Pages::new());
            if let Some(answer) = before.map(status) {
                pages.extend(answer.is_page().then(|| domain.clone()));
                baseline.record(domain.clone(), "web1", &answer, &pages);
            }
            let found = baseline.is_fault(&domain, "web1", &status(after), &pages);
            assert_eq!(found, is_fault, "{before:?} {after}");
        }
    }

    #[test]
    fn page_that_the_predecessor_has_lost_is_a_fault_but_no_reason_to_return_to_it() {
        let domain: Location = "shop.test".parse().unwrap();
        let (mut baseline, pages) = (Baseline::default(), Pages::from([domain.clone()]));
        baseline.record(domain.clone(), "web1", &status(404), &pages);

        assert!(baseline.is_fault(&domain, "web1", &status(404), &pages));
        assert!(!baseline.requires(&domain, "web1"));
    }
}
