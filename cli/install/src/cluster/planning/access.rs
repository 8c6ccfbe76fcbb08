//! The preflight checks of who may access the store. This module performs no I/O.

use cli_protocol::cluster::files;
use cli_ssh::finding::Finding;
use pki::{identity::is_network_prefix, inspect::Certificate};
use weft_common::flags::parse_bool;

use super::{inspected::InspectedHost, layout::Layout, target::Target};

pub(super) const REQUIRE_CERTIFICATES: &str = "ETCD_CLIENT_CERT_AUTH";
const WAIVE_CERTIFICATES: &str = "ETCD_ALLOW_CLIENTS_WITHOUT_CERT";
/// The default prefix of a Kubernetes API server's keys.
const KUBERNETES_PREFIX: &str = "/registry";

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

/// Reports an expired CA on a host. Earlier releases kept trusting it, so the upgrade would cut off everybody
/// with its certificates.
pub(crate) fn expired_ca(host: &str, machine: &InspectedHost) -> Option<Finding> {
    let all = machine.certificates("ca");
    let is_renewed = |old: &Certificate| all.iter().any(|ca| ca.days_left >= 0 && old.signed_by(ca));
    let expired = all.iter().find(|ca| ca.days_left < 0 && !is_renewed(ca))?;
    let text = format!(
        "its CA has expired ({}), and this release trusts no expired CA. Run `cli cluster renew` first",
        expired.not_after
    );
    Some(Finding::fatal("rights", host, text))
}

/// Returns whether this is a worker host without a worker certificate.
fn has_full_permissions(Target { host, credentials, .. }: &Target) -> bool {
    !host.is_store && !credentials.is_restricted()
}

/// Returns why the host's overlayd would not work with a worker certificate, and the fix.
fn obstacle(layout: &Layout, Target { machine, .. }: &Target) -> Option<String> {
    let choices = &layout.roster.choices;
    let prefix = choices.prefix();
    if !is_network_prefix(prefix) || prefix == KUBERNETES_PREFIX {
        return Some(format!(
            "the network's prefix {prefix:?} is not an absolute path that only the network uses: move the \
             network's keys"
        ));
    }
    let own = files::variable(machine.facts.weft.file(files::OVERLAYD_ENV), files::PREFIX);
    if own.is_some_and(|own| own.trim_end_matches('/') != prefix) {
        return Some(format!(
            "a worker certificate allows only the network under {prefix}: correct FLANNELD_ETCD_PREFIX in \
             {}, and run `cli cluster up`",
            files::OVERLAYD_ENV
        ));
    }

    // The members that accept a worker's v2 writes also accept its prefix.
    let store = &layout.store;
    if !store.members.iter().any(|member| member.refuses_v2_workers) {
        return None;
    }
    let cause = if store.is_network_v2 {
        "the network config is a v2 key"
    } else if choices.network_prefix.is_some() {
        "the network has its own prefix"
    } else {
        return None;
    };
    Some(format!(
        "{cause}, for which members of earlier releases accept no worker certificate: upgrade all members, \
         and then run `cli cluster up`"
    ))
}

/// Returns whether this is a worker host whose certificate has more permissions than it needs, and which can
/// work with a worker certificate.
pub(crate) fn is_overprivileged(layout: &Layout, target: &Target) -> bool {
    has_full_permissions(target) && obstacle(layout, target).is_none()
}

/// Reports the worker hosts that cannot get a worker certificate. That keeps a new host from joining.
pub(crate) fn unrestricted_workers(layout: &Layout) -> Vec<Finding> {
    let mut findings = Vec::new();
    for target in layout.targets.iter().filter(|target| has_full_permissions(target)) {
        let Some(why) = obstacle(layout, target) else { continue };
        let text = format!("its certificate can read and change everything in the store, because {why}");
        let is_joining = !target.credentials.has("overlay") && !target.machine.runs("overlayd");
        let finding = if is_joining { Finding::problem } else { Finding::warning };
        findings.push(finding("rights", &target.host.name, text));
    }
    findings
}
