//! Decides which queries are answered from the table, and which go to the host's name servers. No I/O.
//!
//! | name | in the table | not in it |
//! |---|---|---|
//! | in the zone | its addresses | NXDOMAIN |
//! | one word, or a Compose service such as `db.shop` | its addresses | forwarded |
//! | in the search domain: a service, or a container in the client's network on this host | its addresses | NXDOMAIN |
//! | any other, such as a container called `example.com` | forwarded; its addresses if the outside has no such name | forwarded |
//! | a reversed address | its container's name | forwarded |
//!
//! A name that exists is in the table also while it has no address. Containers outside the overlay get only the
//! zone and reversed addresses.
//!
//! A name without records of the type that was asked for gets an empty answer: after NXDOMAIN for AAAA, musl would drop the A records. So does a
//! name in the zone that only has names below it (RFC 8020).

use std::net::IpAddr;
use std::sync::Arc;

use overlay_api::names::{SEARCH_DOMAIN, ZONE};
use simple_dns::{RCODE, TYPE};

use super::below;
use super::message::{Query, code};
use super::table::{Claim, Table};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Reply(Vec<u8>),
    Forward(Fallback),
}

/// Our replies for when the host's name servers do not help.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fallback {
    /// Instead of their NXDOMAIN.
    if_unknown: Option<Vec<u8>>,
    /// If all of them fail or are silent.
    if_failed: Vec<u8>,
    /// Whether the client is probably on its way to a container's name, through the search domains.
    pub is_search: bool,
    /// Whether systemd-resolved would ask the host's links for it by LLMNR, and wait for seconds: the address of a single word, or the name
    /// of an address in this host's subnet.
    pub is_for_links: bool,
}

impl Fallback {
    /// The reply for the client, given that of a name server.
    pub fn choose(self, forwarded: Option<Vec<u8>>) -> Vec<u8> {
        match (forwarded, self.if_unknown) {
            (None, _) => self.if_failed,
            (Some(reply), Some(ours)) if code(&reply) == RCODE::NameError => ours,
            (Some(reply), _) => reply,
        }
    }
}

/// What to do about a query from the address `client`. `search` are the host's search domains, which its containers have too.
pub fn decide(query: &Query, client: IpAddr, table: &Table, search: &[String]) -> Decision {
    let fallback = |code| Fallback {
        if_unknown: None,
        if_failed: query.reply_with_code(code),
        is_search: false,
        is_for_links: false,
    };
    let name = query.name.as_str();
    let in_zone = below(name, ZONE);
    if name == ZONE || name == SEARCH_DOMAIN || in_zone.is_some() && !query.is_internet() {
        return Decision::Reply(query.reply_with_code(RCODE::NoError));
    }
    if !query.is_internet() {
        return Decision::Forward(fallback(RCODE::ServerFailure));
    }
    if let Some(container) = query.reversed_address().and_then(|address| table.name_of(address)) {
        return Decision::Reply(query.reply_with_name(&format!("{container}.{ZONE}")));
    }
    let short = |name| table.lookup_short(name, client);
    if let Some(name) = below(name, SEARCH_DOMAIN) {
        // Any other name is the outside's first, and the client goes on to ask for it. It would only come back for a single word.
        let found = short(name).filter(|found| found.is_service || search.is_empty() && !name.contains('.'));
        let unknown = || query.reply_with_code(RCODE::NameError);
        return Decision::Reply(
            found.map_or_else(unknown, |found| query.reply_with_addresses(&found.addresses)),
        );
    }
    let is_one_word = !name.contains('.');
    if let Some(found) = in_zone.map_or_else(|| short(name), |name| table.lookup(name, client)) {
        let reply = query.reply_with_addresses(&found.addresses);
        if in_zone.is_some() || is_one_word || found.is_service {
            return Decision::Reply(reply);
        }
        return Decision::Forward(Fallback { if_unknown: Some(reply), ..fallback(RCODE::ServerFailure) });
    }
    let absent = if table.is_complete() { RCODE::NameError } else { RCODE::ServerFailure };
    if let Some(name) = in_zone {
        let code = if table.has_names_below(name) { RCODE::NoError } else { absent };
        return Decision::Reply(query.reply_with_code(code));
    }
    // Clients try `db.corp.example` before `db`, and musl gives up at the first failure.
    if search.iter().filter_map(|domain| below(name, domain)).any(|name| short(name).is_some()) {
        return Decision::Forward(Fallback { is_search: true, ..fallback(RCODE::NameError) });
    }
    // systemd-resolved fails for any single word, where a name server would not know it.
    let is_for_links = is_one_word && (query.wants(TYPE::A) || query.wants(TYPE::AAAA))
        || query.reversed_address().is_some_and(|address| table.is_own(address));
    Decision::Forward(Fallback {
        is_for_links,
        ..fallback(if is_for_links { absent } else { RCODE::ServerFailure })
    })
}

/// The addresses that `client` gets for a container's name. `None` if the name is the outside's.
pub(crate) fn addresses(name: &str, client: IpAddr, table: &Table) -> Option<Vec<IpAddr>> {
    let found =
        below(name, ZONE).map_or_else(|| table.lookup_short(name, client), |name| table.lookup(name, client));
    Some(found?.addresses)
}

/// The reply to another host, which asks whether a container of this one still has its address.
pub(super) fn tell_other_host(query: &Query, table: &Table) -> Vec<u8> {
    match below(&query.name, ZONE).map(|id| table.own_addresses(id)) {
        Some(Some(addresses)) => query.reply_with_addresses(&addresses),
        Some(None) => query.reply_with_code(RCODE::ServerFailure),
        None => query.reply_with_code(RCODE::Refused),
    }
}

/// The containers on other hosts whose addresses the answer may have.
pub(super) fn claims<'a>(query: &Query, client: IpAddr, table: &'a Table) -> Vec<&'a Arc<Claim>> {
    let name = [ZONE, SEARCH_DOMAIN].into_iter().find_map(|domain| below(&query.name, domain));
    table.claims(name.unwrap_or(&query.name), client)
}

/// Whether the query should wait a moment: a container can ask before its host's list has it, and its project decides what `db` means.
pub(crate) fn is_early(query: &Query, client: IpAddr, table: &Table) -> bool {
    if let Some(name) = below(&query.name, SEARCH_DOMAIN) {
        // Any word may be one of its links.
        return !name.contains('.') && table.is_unknown(client)
            || !table.is_own(client) && table.depends_on_unknown_client(name, client);
    }
    if table.is_in_network(&query.name) && table.is_unknown(client) {
        return true;
    }
    let in_zone = below(&query.name, ZONE);
    let name = in_zone.unwrap_or(&query.name);
    let matters = if table.is_own(client) { !name.contains('.') } else { in_zone.is_none() };
    matters && table.depends_on_unknown_client(name, client)
}
