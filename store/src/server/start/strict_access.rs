//! Decides whether `--trusted-ca-file` and `--host-whitelist` restrict clients as they do in etcd.
//!
//! Up to release 0.4.0 they admitted more clients, and up to release 0.7.0 so did `--client-cert-auth=false`.
//! A member or a proxy that has run with such a release keeps that behaviour, so that an upgrade locks nobody
//! out. Markers in the data directory identify all others.

use std::path::{Path, PathBuf};

use crate::api::proxy;
use crate::config::{Config, HostCheck, ImpliedAuth};
use crate::data_dir::{self, mark::Marker};
use crate::os::dirs::make_dirs;

/// Relaxes `config` if an earlier release has admitted more clients with it, and logs what applies.
pub(super) fn adapt_to_data_dir(config: &mut Config) {
    if let Some(dir) = used_directory(config) {
        keep_earlier_access(config, &dir);
    }

    if config.client_tls.implied_auth == ImpliedAuth::Enforced {
        tracing::info!(
            "--trusted-ca-file is set, so clients of https URLs need a certificate; to admit all clients, \
             pass --allow-clients-without-cert"
        );
    }
}

/// Returns the directory of the member or the proxy, if that has run before.
fn used_directory(config: &Config) -> Option<PathBuf> {
    if data_dir::has_member(config) {
        return (!data_dir::is_unused(config)).then(|| config.data_dir.join("member"));
    }
    proxy::resumes(config).then(|| proxy::directory(config))
}

fn keep_earlier_access(config: &mut Config, dir: &Path) {
    if !Marker::strict_access(dir).is_set() {
        config.host_check = HostCheck::Loopback;
        waive_certificates(config, "release 0.4.0 or earlier has created this data directory");
        return;
    }

    let strict_client_ca = Marker::strict_client_ca(dir);
    if strict_client_ca.is_set() {
        return;
    }
    if config.client_tls.trusted_ca.is_some() && config.client_tls.is_cert_auth_off {
        waive_certificates(config, "--client-cert-auth=false meant that before this store was upgraded");
        return;
    }

    // No client relies on the earlier meaning. A full disk must not prevent the start.
    if let Err(error) = strict_client_ca.set() {
        tracing::warn!("{error:#}");
    }
}

fn waive_certificates(config: &mut Config, reason: &str) {
    if config.client_tls.implied_auth == ImpliedAuth::Enforced {
        config.client_tls.implied_auth = ImpliedAuth::Waived;
        tracing::warn!(
            "--trusted-ca-file does not restrict clients, because {reason}: give every client a certificate, \
             and then pass --client-cert-auth"
        );
    }
}

/// Marks the directory of a proxy that starts for the first time. A proxy also runs without a writable
/// directory, in which case every start is its first.
pub(super) fn mark_new_proxy(config: &Config) {
    let dir = proxy::directory(config);
    let marked = make_dirs(&dir, "data-dir")
        .and_then(|()| Marker::strict_access(&dir).set())
        .and_then(|()| Marker::strict_client_ca(&dir).set());
    if let Err(error) = marked {
        tracing::warn!("{error:#}");
    }
}
