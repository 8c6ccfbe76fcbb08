//! The preflight checks of who may access the store. This module performs no I/O.

use cli_protocol::cluster::files;
use cli_ssh::finding::Finding;
use weft_common::flags::parse_bool;

use super::{layout::Layout, target::Target};

const REQUIRE_CERTIFICATES: &str = "ETCD_CLIENT_CERT_AUTH";
const WAIVE_CERTIFICATES: &str = "ETCD_ALLOW_CLIENTS_WITHOUT_CERT";

/// Reports a member that admits clients without a certificate only because of its data directory. With the
/// binaries of this release, it would refuse to start.
pub(crate) fn undecided_member(layout: &Layout, Target { host, machine, .. }: &Target) -> Option<Finding> {
    let member = layout.store.member_at(&files::peer_url(host.reached_at()))?;
    let settings = machine.facts.weft.file(files::STORE_ENV);
    let is_on = |name| files::variable(settings, name).and_then(parse_bool) == Some(true);
    if !member.ignores_client_ca || is_on(REQUIRE_CERTIFICATES) || is_on(WAIVE_CERTIFICATES) {
        return None;
    }

    let text = format!(
        "its member admits clients without a certificate, which this release does only on request. If every \
         client has a certificate, set {REQUIRE_CERTIFICATES}=true in {} there. Otherwise add \
         {WAIVE_CERTIFICATES}=true",
        files::STORE_ENV
    );
    Some(Finding::fatal("rights", &host.name, text))
}
