//! Stops the name of a service that is down from resolving through a DNS search domain. This module performs
//! no I/O.
//!
//! After an empty answer for `db`, glibc tries the host's search domains, and would mistake `db.corp.example`
//! for the service. That query looks exactly like a deliberate lookup of `db.corp.example`. To tell them
//! apart, this module remembers recent empty answers, and replies NXDOMAIN to the same client's follow-up
//! queries.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::dns::SEARCH_DOMAIN;
use overlay_api::dns::message::{Query, is_empty};
use overlay_api::dns::strip_domain;
use simple_dns::RCODE;
use tokio::time::Instant;

use super::answer::Decision;
use crate::catalog::table::Table;

/// How long a client may take to work through its search list. glibc retries a lost query after 5 s.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(10);
/// The maximum number of empty answers that are remembered.
const MAX_ENTRIES: usize = 4096;

/// The time of the last empty answer, by client and service name.
#[derive(Debug, Default)]
pub(super) struct SearchTracker(BTreeMap<(IpAddr, String), Instant>);

impl SearchTracker {
    /// Records an empty answer, or replaces the forwarding of a follow-up query with NXDOMAIN. Returns the
    /// final decision. `domains` lists the host's search domains.
    pub(super) fn review(
        &mut self,
        decision: Decision,
        (query, client): (&Query, IpAddr),
        (table, domains): (&Table, &[String]),
        now: Instant,
    ) -> Decision {
        let is_recent = |answered_at: &Instant| now < *answered_at + MAX_SEARCH_TIME;
        if let Decision::Reply(reply) = &decision {
            let name = strip_domain(&query.name, SEARCH_DOMAIN).unwrap_or(&query.name);
            if is_empty(reply) && table.lookup_short(name, client).is_some_and(|it| it.addresses.is_empty()) {
                if self.0.len() >= MAX_ENTRIES {
                    self.0.retain(|_, answered_at| is_recent(answered_at));
                }
                if self.0.len() >= MAX_ENTRIES {
                    self.0.pop_last();
                }
                self.0.insert((client, name.to_owned()), now);
            }
            return decision;
        }
        let mut names = domains.iter().filter_map(|domain| strip_domain(&query.name, domain));
        if names.any(|name| self.0.get(&(client, name.to_owned())).is_some_and(is_recent)) {
            return Decision::Reply(query.reply_with_code(RCODE::NameError));
        }
        decision
    }
}
