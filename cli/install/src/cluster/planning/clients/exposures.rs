//! Plans the end of what an adopted cluster has inherited: access without a certificate, and shared keys.
//! [`cli_common::exposure`] decides whether anybody still uses them. This module performs no I/O.

use std::collections::BTreeSet;

use cli_common::exposure::{Usage, Users};
use cli_protocol::cluster::{
    adoption::RECORD,
    files,
    store_wire::{Enforcement, Member},
};
use pki::identity::{KeyHash, Revocation};

use super::Clients;
use crate::cluster::planning::{
    access::REQUIRE_CERTIFICATES,
    adoption::record,
    layout::{Layout, Status},
    registered,
    step::{MemberSettings, Plan, Step},
    target::Target,
};

const ADVERTISED_URLS: &str = "ETCD_ADVERTISE_CLIENT_URLS";

/// Updates the parts of the roster from which `cli health` learns of shared keys, adopted hosts and
/// registered files.
pub(crate) fn record_in_roster(layout: &mut Layout) {
    if layout.status != Status::Working {
        return;
    }

    layout.roster.shared_keys = shared_keys(layout);
    for target in &layout.targets {
        if let Some(entry) = layout.roster.entry_mut(target.id) {
            entry.is_adopted = is_adopted(target);
            entry.client_files = registered::client_files(target);
        }
    }
}

fn is_adopted(target: &Target) -> bool {
    target.machine.file(RECORD).is_some()
}

/// Returns the keys from before the adoption that the store still accepts, and that no host needs.
fn shared_keys(layout: &Layout) -> BTreeSet<KeyHash> {
    // A worker host must not choose what is revoked.
    let stores = layout.targets.iter().filter(|target| target.credentials.has("admin"));
    let earlier = stores.flat_map(|target| record::earlier_certificates(&target.machine));
    let trusted = earlier.filter(|pem| layout.trusted().has_signed(pem));

    let mut keys: BTreeSet<KeyHash> = trusted.filter_map(|pem| registered::key_in(&pem)).collect();
    keys.extend(&layout.roster.shared_keys);
    keys.retain(|key| {
        let is_of_host = layout.roster.hosts.iter().any(|entry| entry.keys.contains(key));
        !is_of_host && !layout.store.has_revoked(&Revocation::Key(*key))
    });
    keys
}

fn is_plaintext(url: &str) -> bool {
    url.trim().starts_with("http://")
}

/// Returns the settings that close a member's inherited plaintext ports, if it listens on any.
fn without_plaintext(target: &Target) -> Option<MemberSettings> {
    let weft = &target.machine.facts.weft;
    let is_open = |name: &str| weft.in_force.get(name).is_some_and(|urls| urls.split(',').any(is_plaintext));
    let has_http_port = is_open(files::CLIENT_HTTP_URLS);
    if !(is_open(files::CLIENT_URLS) || has_http_port) || !is_adopted(target) || !target.host.is_store {
        return None;
    }

    let mut settings = MemberSettings::default();
    for name in [files::CLIENT_URLS, files::CLIENT_HTTP_URLS, ADVERTISED_URLS] {
        let urls = files::variable(weft.file(files::STORE_ENV), name).unwrap_or_default();
        let kept: Vec<&str> = urls.split(',').filter(|url| !url.is_empty() && !is_plaintext(url)).collect();
        if !kept.is_empty() || name == files::CLIENT_HTTP_URLS && has_http_port {
            settings.variables.push((name, kept.join(",")));
        }
    }
    // Without the setting, a member would listen on etcd's default, which is plaintext.
    settings.variables.iter().any(|(name, _)| *name == files::CLIENT_URLS).then_some(settings)
}

/// Returns the setting that makes an adopted member require certificates, if it admits clients without one.
fn without_anonymous_tls(layout: &Layout, target: &Target) -> Option<MemberSettings> {
    let member = layout.store.member_at(&files::peer_url(target.host.reached_at()))?;
    let variables = vec![(REQUIRE_CERTIFICATES, "true".to_owned())];
    (member.ignores_client_ca && is_adopted(target))
        .then(|| MemberSettings { variables, ..MemberSettings::default() })
}

/// Returns whether the plan could close anything. The members' tables say nothing about a member that it
/// adds, so it must leave the members as they are.
pub(crate) fn may_close(layout: &Layout, plan: &Plan) -> bool {
    let has_exposure = !layout.roster.shared_keys.is_empty()
        || !layout.per_host(without_plaintext).is_empty()
        || !layout.per_host(|target| without_anonymous_tls(layout, target)).is_empty();
    let is_steady = layout.status == Status::Working
        && layout.store.members.iter().all(|member| member.is_serving)
        && layout.roster.leaving.is_empty()
        && plan.new_members().is_empty()
        && plan.hosts(|step| matches!(step, Step::RetireMembers(_))).is_empty();
    has_exposure && is_steady
}

impl Clients {
    /// Returns the steps that close the ports and revoke the keys which nobody uses.
    pub(crate) fn close_unused(&self, layout: &Layout) -> Vec<Step> {
        let users = Users::new(&self.tables);
        let is_unused = |target: &Target| {
            let name = &target.host.name;
            self.tables.iter().any(|(member, _)| member == name) && users.of_plaintext(name) == Usage::Unused
        };
        let ports =
            layout.per_host(|target| if is_unused(target) { without_plaintext(target) } else { None });
        let mut anonymous = layout.per_host(|target| without_anonymous_tls(layout, target));
        if users.of_anonymous_tls() != Usage::Unused {
            anonymous.clear();
        }

        // A member enforces revocations only if it requires certificates on all ports that others can reach.
        let is_enforcing = |member: &&Member| matches!(member.enforces, Enforcement::Revocations(_));
        let will_enforce = |target: &&Target| {
            anonymous.contains_key(&target.id)
                && (ports.contains_key(&target.id) || without_plaintext(target).is_none())
        };
        let enforcing = layout.store.members.iter().filter(is_enforcing).count()
            + layout.targets.iter().filter(will_enforce).count();
        let can_revoke = enforcing == layout.store.members.len();
        let mut steps = vec![Step::ClosePlaintextPorts(ports), Step::RequireCertificates(anonymous)];

        let mut keys = layout.roster.shared_keys.clone();
        keys.retain(|key| users.of_key(*key) == Usage::Unused);
        if can_revoke && !keys.is_empty() {
            steps.push(Step::RevokeSharedKeys(keys));
        }
        steps
    }
}
