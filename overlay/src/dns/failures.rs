//! Recognizes the failed lookups of containers' names, for `cli flows`. This module performs no I/O.

use std::net::IpAddr;

use overlay_api::containers::Text;
use overlay_api::dns::message::{Query, code, is_empty};
use overlay_api::dns::{SEARCH_DOMAIN, ZONE, strip_domain};
use overlay_api::wire::mesh::flows::{Observation, Outcome, Subject};
use simple_dns::{RCODE, TYPE};

use crate::catalog::table::Table;

/// Returns the failure that `reply` means to the client, if any.
pub(super) fn failure(query: &Query, reply: &[u8], client: IpAddr, table: &Table) -> Option<Observation> {
    // A client that asks for IPv6 addresses asks for IPv4 addresses too.
    if !query.wants(TYPE::A) {
        return None;
    }

    let searched = strip_domain(&query.name, SEARCH_DOMAIN);
    let name = searched.unwrap_or(&query.name);
    let is_in_project = name.rsplit_once('.').is_none_or(|(_, project)| table.has_subdomains(project));
    // After a failure in the search domain, the client tries the name itself.
    let is_ours = searched.is_none() && (is_in_project || strip_domain(name, ZONE).is_some());

    let outcome = match code(reply) {
        RCODE::NoError if is_empty(reply) && table.resolve_for(name, client)?.is_empty() => {
            Outcome::NoAddress
        }
        RCODE::NameError if is_ours => Outcome::NoSuchName,
        RCODE::ServerFailure if is_ours => Outcome::LookupFailed,
        _ => return None,
    };
    Some(Observation { subject: Subject::Lookup { client, name: Text::lossy(name) }, outcome })
}
