//! Keeps an upgrade from silently locking out the clients of a member or a proxy.
//!
//! Up to release 0.8.0, `--trusted-ca-file` admitted clients without a certificate if release 0.4.0 or
//! earlier had created the data directory, or if 0.7.0 had used it with `--client-cert-auth=false`. With such
//! a directory, the store starts only once its operator has chosen whether to admit those clients.
//!
//! Markers identify all other directories. Release 0.8.0 reads them too, and stays closed after a rollback.

use std::path::{Path, PathBuf};

use anyhow::bail;

use crate::api::proxy;
use crate::config::{Config, HostCheck, ImpliedAuth, Scheme};
use crate::data_dir::{self, mark::Marker};
use crate::os::dirs::make_dirs;

/// Compares the access flags with what they meant for this data directory, and logs what applies.
///
/// # Errors
/// Fails if an earlier release has admitted clients that `config` would refuse without saying so.
pub(super) fn adapt_to_data_dir(config: &mut Config) -> anyhow::Result<()> {
    if let Some(dir) = used_directory(config) {
        check_earlier_access(config, &dir)?;
    }

    if config.client_tls.implied_auth == ImpliedAuth::Enforced {
        tracing::info!(
            "--trusted-ca-file is set, so clients of https URLs need a certificate; to admit all clients, \
             pass --allow-clients-without-cert"
        );
    }
    Ok(())
}

/// Returns the directory of the member or the proxy, if that has run before.
fn used_directory(config: &Config) -> Option<PathBuf> {
    if data_dir::has_member(config) {
        return (!data_dir::is_unused(config)).then(|| config.data_dir.join("member"));
    }
    proxy::resumes(config).then(|| proxy::directory(config))
}

fn check_earlier_access(config: &mut Config, dir: &Path) -> anyhow::Result<()> {
    let is_from_0_4 = !Marker::strict_access(dir).is_set();
    // Those releases applied `--host-whitelist` only to loopback addresses.
    let keeps_host_check = is_from_0_4 && config.host_check == HostCheck::Everywhere;
    if keeps_host_check {
        config.host_check = HostCheck::Loopback;
    }

    let strict_client_ca = Marker::strict_client_ca(dir);
    if strict_client_ca.is_set() {
        return Ok(());
    }

    let was_open = is_from_0_4 || config.client_tls.is_cert_auth_off;
    let serves_tls = config.listen_client.iter().any(|url| url.scheme() == Scheme::Https);
    match config.client_tls.implied_auth {
        // Without the markers, a rollback that also removes the flag keeps admitting the same clients.
        ImpliedAuth::Waived => return Ok(()),
        ImpliedAuth::Enforced if was_open && serves_tls => bail!(
            "an earlier release has admitted clients without a certificate with the data directory {}, \
             despite --trusted-ca-file. If every client has a certificate, pass --client-cert-auth \
             (ETCD_CLIENT_CERT_AUTH=true). Otherwise pass --allow-clients-without-cert \
             (ETCD_ALLOW_CLIENTS_WITHOUT_CERT=true)",
            config.data_dir.display()
        ),
        ImpliedAuth::Enforced | ImpliedAuth::None => {}
    }

    // No client relies on the earlier meaning. A full disk must not prevent the start.
    let mut marked = strict_client_ca.set();
    if !keeps_host_check {
        marked = marked.and_then(|()| Marker::strict_access(dir).set());
    }
    if let Err(error) = marked {
        tracing::warn!("{error:#}");
    }
    Ok(())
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
