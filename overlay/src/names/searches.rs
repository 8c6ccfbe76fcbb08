//! Ends a client's search for a service that is down. No I/O.
//!
//! After an empty answer for `db`, glibc goes on to the host's search domains, and would take `db.corp.example` for the
//! service. That query looks like one for the name itself. Only the one before it tells them apart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::names::SEARCH_DOMAIN;
use simple_dns::RCODE;
use tokio::time::Instant;

use super::answer::Decision;
use super::below;
use super::message::{Query, is_empty};
use super::table::Table;

/// How long a search may take. glibc repeats a lost query after 5 s.
const LONGEST: Duration = Duration::from_secs(10);
/// How many are remembered.
const MOST: usize = 4096;

/// When each client was last told that a service has no address.
#[derive(Debug, Default)]
pub(super) struct Searches(BTreeMap<(IpAddr, String), Instant>);

impl Searches {
    /// Takes what the table has decided. `domains` are the host's search domains.
    pub(super) fn review(
        &mut self,
        decision: Decision,
        (query, client): (&Query, IpAddr),
        (table, domains): (&Table, &[String]),
        now: Instant,
    ) -> Decision {
        let is_recent = |told: &Instant| now < *told + LONGEST;
        if let Decision::Reply(reply) = &decision {
            let name = below(&query.name, SEARCH_DOMAIN).unwrap_or(&query.name);
            if is_empty(reply) && table.lookup_short(name, client).is_some_and(|it| it.addresses.is_empty()) {
                if self.0.len() >= MOST {
                    self.0.retain(|_, told| is_recent(told));
                }
                if self.0.len() >= MOST {
                    self.0.pop_last();
                }
                self.0.insert((client, name.to_owned()), now);
            }
            return decision;
        }
        let mut names = domains.iter().filter_map(|domain| below(&query.name, domain));
        if names.any(|name| self.0.get(&(client, name.to_owned())).is_some_and(is_recent)) {
            return Decision::Reply(query.reply_with_code(RCODE::NameError));
        }
        decision
    }
}
