//! Decides whether the DNS server answers a query from the [`Table`] of containers, or forwards it upstream
//! to the host's name servers. This module performs no I/O.
//!
//! The zone is `weft.internal`. Weft's search domain, `weft-short.internal`, comes first in the `resolv.conf`
//! that Weft provides for containers.
//!
//! | name | in the table | not in it |
//! |---|---|---|
//! | in the zone | its addresses | NXDOMAIN |
//! | a single label, a Compose service such as `db.shop`, or any name in the client's project | its addresses | forwarded |
//! | in Weft's search domain: a service, or a container in the client's network on this host | its addresses | NXDOMAIN |
//! | any other, such as a container called `example.com` | forwarded; its addresses if the upstream reply is NXDOMAIN | forwarded |
//! | a reverse lookup | the name of the container or service | forwarded |
//!
//! A name that exists stays in the table even while it has no address. Containers outside the overlay get
//! local answers only for the zone and for reverse lookups.
//!
//! A name without records of the requested type gets an empty answer (NODATA), because musl would discard the
//! A records after an NXDOMAIN for AAAA. An empty non-terminal in the zone also gets NODATA (RFC 8020).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use overlay_api::containers::BootId;
use overlay_api::containers::health_check::OwnName;
use overlay_api::dns::message::{Query, code};
use overlay_api::dns::strip_domain;
use overlay_api::dns::{SEARCH_DOMAIN, ZONE};
use overlay_api::domains::PROXY;
use simple_dns::{RCODE, TYPE};

use crate::catalog::table::{Claim, Digest, TASKS, Table};

/// The address that the proxy of `cli ingress` gets for a service without replicas. Caddy caches no failed
/// lookup, and holds one lock for all lookups, so the requests for that service would stall all domains. The
/// kernel refuses a TCP connection to this address without sending a packet.
const NO_REPLICA: IpAddr = IpAddr::V4(Ipv4Addr::BROADCAST);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Reply(Vec<u8>),
    Forward(Fallback),
}

/// The replies to send if a forwarded query gets no useful upstream reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fallback {
    /// The reply that replaces an upstream NXDOMAIN.
    if_nxdomain: Option<Vec<u8>>,
    /// The reply to send if all upstream servers fail or time out.
    if_failed: Vec<u8>,
    /// Whether the name is a container's name followed by a search domain. The client is then probably
    /// working through its search list, and will query the container's name later.
    pub is_search: bool,
    /// Whether systemd-resolved would try LLMNR and wait for seconds. It does so for address queries of
    /// single-label names, and for reverse lookups in this host's subnet.
    pub triggers_llmnr: bool,
}

impl Fallback {
    /// Returns the reply for a client whose queries must not be forwarded.
    pub(super) fn without_upstream(self) -> Vec<u8> {
        self.if_nxdomain.unwrap_or(self.if_failed)
    }

    /// Returns the reply for the client, given the upstream reply, if there was one.
    pub fn choose(self, forwarded: Option<Vec<u8>>) -> Vec<u8> {
        match (forwarded, self.if_nxdomain) {
            (None, _) => self.if_failed,
            (Some(reply), Some(local_reply)) if code(&reply) == RCODE::NameError => local_reply,
            (Some(reply), _) => reply,
        }
    }
}

/// Decides how to handle a query from `client`. `search` lists the host's search domains, which its
/// containers inherit.
pub fn decide(query: &Query, client: IpAddr, table: &Table, search: &[String]) -> Decision {
    let fallback = |code| Fallback {
        if_nxdomain: None,
        if_failed: query.reply_with_code(code),
        is_search: false,
        triggers_llmnr: false,
    };

    let name = query.name.as_str();
    let in_zone = strip_domain(name, ZONE);
    if name == ZONE || name == SEARCH_DOMAIN || (in_zone.is_some() && !query.is_internet()) {
        return Decision::Reply(query.reply_with_code(RCODE::NoError));
    }
    if !query.is_internet() {
        return Decision::Forward(fallback(RCODE::ServerFailure));
    }

    if let Some(container) = query.reversed_address().and_then(|address| table.name_of(address)) {
        return Decision::Reply(query.reply_with_name(&format!("{container}.{ZONE}")));
    }

    // The client is not listed, so its project is unknown. A guess could lead it to another project's
    // database.
    if table.is_ambiguous(relative_name(query), client) {
        return Decision::Reply(query.reply_with_code(RCODE::ServerFailure));
    }

    // A health check that connects to its container's own name must test that container.
    if let Some((usage, own)) = table.own_name(relative_name(query), client) {
        let others = if usage == OwnName::First { table.lookup(relative_name(query), client) } else { None };
        let others = others.map_or_default(|found| found.addresses);
        return Decision::Reply(query.reply_starting_with(&own, &others));
    }

    let short = |name| table.lookup_short(name, client);
    if let Some(name) = strip_domain(name, SEARCH_DOMAIN) {
        // For names other than services, external DNS takes precedence, so NXDOMAIN lets the client continue
        // its search. Without further search domains, a single label would only come back here, so answer it
        // now.
        let would_come_back = search.is_empty() && !name.contains('.');
        let reply = match short(name) {
            Some(found) if found.shadows_external() || would_come_back => {
                query.reply_with_addresses(&found.addresses)
            }
            _ => query.reply_with_code(RCODE::NameError),
        };
        return Decision::Reply(reply);
    }

    let is_single_label = !name.contains('.');
    let found = match in_zone {
        Some(name) => table.lookup(name, client),
        None => short(name),
    };
    let has_no_address = found.as_ref().map_or(table.is_complete(), |found| found.addresses.is_empty());
    if has_no_address && in_zone.is_some_and(|name| name.starts_with(TASKS)) && is_proxy(client, table) {
        return Decision::Reply(query.reply_with_addresses(&[NO_REPLICA]));
    }
    if let Some(found) = found {
        let reply = query.reply_with_addresses(&found.addresses);
        if in_zone.is_some() || is_single_label || found.shadows_external() {
            return Decision::Reply(reply);
        }
        return Decision::Forward(Fallback { if_nxdomain: Some(reply), ..fallback(RCODE::ServerFailure) });
    }

    // An incomplete table cannot prove that a name does not exist.
    let not_found_code = if table.is_complete() { RCODE::NameError } else { RCODE::ServerFailure };
    if let Some(name) = in_zone {
        let code = if table.has_subdomains(name) { RCODE::NoError } else { not_found_code };
        return Decision::Reply(query.reply_with_code(code));
    }

    // Clients try `db.corp.example` before `db`, and musl gives up at the first failure.
    if search.iter().filter_map(|domain| strip_domain(name, domain)).any(|name| short(name).is_some()) {
        return Decision::Forward(Fallback { is_search: true, ..fallback(RCODE::NameError) });
    }

    // systemd-resolved reports a failure for a single-label name, where other servers would answer NXDOMAIN.
    let wants_address = query.wants(TYPE::A) || query.wants(TYPE::AAAA);
    let is_own_reverse_lookup = query.reversed_address().is_some_and(|address| table.is_own(address));
    let triggers_llmnr = (is_single_label && wants_address) || is_own_reverse_lookup;
    let failure_code = if triggers_llmnr { not_found_code } else { RCODE::ServerFailure };
    Decision::Forward(Fallback { triggers_llmnr, ..fallback(failure_code) })
}

fn is_proxy(client: IpAddr, table: &Table) -> bool {
    table.replicas(PROXY).any(|proxy| proxy.container.addresses().any(|address| address == client))
}

/// Answers a liveness check, in which another host asks for the boot ID, for the digest of the local
/// containers, or for the addresses of one of them.
pub(crate) fn answer_liveness_check(query: &Query, table: &Table) -> Vec<u8> {
    let Some(name) = strip_domain(&query.name, ZONE) else { return query.reply_with_code(RCODE::Refused) };

    let addresses = match strip_domain(name, Digest::NAME) {
        None if name == BootId::NAME => table.own_boot().map(|boot| vec![Ipv6Addr::from_bits(boot.0).into()]),
        None if name == Digest::SUMMARY_NAME => table.own_digest(None).map(|digest| vec![digest.summary()]),
        None if name != Digest::NAME => table.own_addresses(name),
        Some(id) if table.may_have_unlisted(id) => Some(Digest::UNLISTED.to_vec()),
        id => table.own_digest(id).map(|digest| digest.to_addresses()),
    };
    match addresses {
        Some(addresses) => query.reply_with_addresses(&addresses),
        None => query.reply_with_code(RCODE::ServerFailure),
    }
}

/// Returns the remote containers whose addresses may appear in the answer, and so need a liveness check.
pub(super) fn claims<'a>(query: &Query, client: IpAddr, table: &'a Table) -> Vec<&'a Arc<Claim>> {
    table.claims(relative_name(query), client)
}

/// Returns the queried name without the zone or Weft's search domain.
fn relative_name(query: &Query) -> &str {
    let name = [ZONE, SEARCH_DOMAIN].into_iter().find_map(|domain| strip_domain(&query.name, domain));
    name.unwrap_or(&query.name)
}

/// Returns whether the query should wait for a new service's stable address. A client that resolves the name
/// only once would otherwise keep the address of a replica.
pub(super) fn should_wait_for_address(query: &Query, client: IpAddr, table: &Table) -> bool {
    table.will_be_stable(relative_name(query), client)
}

/// Returns whether the query should wait for an update of the container list. A new container can send
/// queries before it is listed, and its Compose project determines what a name such as `db` resolves to.
pub(crate) fn should_wait_for_list(query: &Query, client: IpAddr, table: &Table) -> bool {
    if let Some(name) = strip_domain(&query.name, SEARCH_DOMAIN) {
        // Any single label may be one of the container's link aliases.
        let may_be_link = !name.contains('.') && table.is_unknown(client);
        return may_be_link || table.depends_on_unknown_client(name, client);
    }
    if table.is_in_network(&query.name) && table.is_unknown(client) {
        return true;
    }

    let in_zone = strip_domain(&query.name, ZONE);
    let name = in_zone.unwrap_or(&query.name);
    let may_depend_on_client = table.is_own(client) || in_zone.is_none();
    may_depend_on_client && table.depends_on_unknown_client(name, client)
}

/// Returns whether an answer without any waiting could be wrong: it depends on an unlisted client, or on an
/// unchecked record that the store does not keep up to date.
pub(super) fn would_be_a_guess(query: &Query, client: IpAddr, table: &Table) -> bool {
    let is_in_doubt =
        |claim: &Arc<Claim>| table.verdict(claim).is_none() && table.depends_on_checks(claim.host);
    should_wait_for_list(query, client, table) || claims(query, client, table).into_iter().any(is_in_doubt)
}
