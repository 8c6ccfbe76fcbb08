//! Supplies default endpoints and TLS files when a command is given no endpoints.
//!
//! On a host that `cli cluster` has installed, they come from `/etc/weft`, which also works under ssh and
//! cron, where no shell profile is read. On the administrator's machine, [`admin`] supplies them. On any
//! other host, [`local`] asks the daemons.

mod admin;
mod local;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::LazyLock;

use overlay_api::wire::env::variables;
use pki::cluster::file_names;

use crate::hosts::locate::{Inventory, Scope, named_cluster};

pub use self::admin::{Access, is_found as uses_inventory_file, is_in_memory_file, open};
pub(crate) use self::local::member_binary;
pub use self::local::{LocalNetworks, prefer_overlayd};

const SETTINGS: &str = "/etc/weft";
/// The variables that get defaults: endpoints, CA, certificate and key. Each is followed by its aliases.
const VARIABLES: [&[&str]; 4] = [
    &super::ENDPOINT_VARIABLES,
    &["WEFT_CA_FILE", "ETCDCTL_CA_FILE", "ETCDCTL_CACERT"],
    &["WEFT_CERT_FILE", "ETCDCTL_CERT_FILE", "ETCDCTL_CERT"],
    &["WEFT_KEY_FILE", "ETCDCTL_KEY_FILE", "ETCDCTL_KEY"],
];

/// Returns a lookup function for this process's environment. If neither `endpoints` nor a variable names a
/// store, unset variables default to the cluster's settings. `has_files` is true if options already give the
/// CA and a certificate.
pub fn environment(
    endpoints: &[String],
    has_files: bool,
) -> anyhow::Result<impl Fn(&str) -> Option<String> + use<>> {
    let mut defaults = BTreeMap::new();
    if endpoints.is_empty() && !is_set(VARIABLES[0], &env_var) {
        defaults = missing_variables(&env_var, default_values(has_files)?);
    }
    Ok(move |name: &str| defaults.get(name).cloned().or_else(|| env_var(name)))
}

/// Returns the values for [`VARIABLES`] from the first source that has any.
fn default_values(has_files: bool) -> anyhow::Result<Option<Vec<String>>> {
    if let Some(values) = own_host_defaults() {
        return Ok(Some(values));
    }
    if let Some(values) = admin::settings(has_files || has_file_variables())? {
        return Ok(Some(values));
    }
    // An unusable inventory must not lead to another cluster.
    if Inventory::find(Scope::WorkingDir, None)?.is_some() {
        return Ok(None);
    }
    let settings = local::settings();
    if settings.is_none() {
        local::check_default_endpoint()?;
    }
    Ok(settings)
}

/// Returns whether a variable or this host's settings name the store, which takes precedence over any
/// inventory.
pub fn has_endpoints() -> bool {
    is_set(VARIABLES[0], &env_var) || own_host_defaults().is_some()
}

/// Returns whether this machine belongs to a cluster that was installed with `cli cluster`.
pub fn is_managed() -> bool {
    Path::new(crate::hosts::FILE).exists() || uses_inventory_file()
}

/// Returns the store prefix of the network of the cluster that [`is_managed`].
pub fn own_prefix() -> &'static str {
    static OF_HOST: LazyLock<String> = LazyLock::new(|| {
        let settings = weft_common::text::read_lossy(Path::new(SETTINGS).join("overlayd.env"));
        let prefix = variables(&settings.unwrap_or_default()).remove("FLANNELD_ETCD_PREFIX");
        let prefix = prefix.as_deref().filter(|prefix| !prefix.is_empty());
        prefix.unwrap_or(crate::hosts::NETWORK_PREFIX).trim_end_matches('/').to_owned()
    });
    admin::prefix().unwrap_or_else(|| OF_HOST.as_str())
}

/// Returns whether variables name the CA, a certificate and its key.
pub fn has_file_variables() -> bool {
    VARIABLES[1..].iter().all(|names| is_set(names, &env_var))
}

/// Returns whether a variable names a certificate or a key, with which the user wants to authenticate.
pub fn has_credential_variables() -> bool {
    VARIABLES[2..].iter().any(|names| is_set(names, &env_var))
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn own_host_defaults() -> Option<Vec<String>> {
    if named_cluster().is_some() {
        return None;
    }
    host_defaults(Path::new(SETTINGS))
}

/// Returns whether this host belongs to a cluster but the current user cannot read its settings.
pub(crate) fn needs_root() -> bool {
    endpoints(Path::new(SETTINGS)) == Err(ErrorKind::PermissionDenied)
}

/// Reads the store's endpoints from overlayd's settings. Fails on a manually installed host, which has no
/// host list.
fn endpoints(dir: &Path) -> Result<String, ErrorKind> {
    if !dir.join("hosts").exists() {
        return Err(ErrorKind::NotFound);
    }
    let settings = weft_common::text::read_lossy(dir.join("overlayd.env")).map_err(|error| error.kind())?;
    variables(&settings).remove("FLANNELD_ETCD_ENDPOINTS").ok_or(ErrorKind::NotFound)
}

/// Returns the values for [`VARIABLES`] on a host of a cluster.
fn host_defaults(dir: &Path) -> Option<Vec<String>> {
    let ssl = dir.join("ssl");
    // A worker host has only overlayd's certificate.
    let identity = if ssl.join("admin.pem").exists() { "admin" } else { "overlay" };
    let [certificate, key] = file_names(identity);
    let file = |name: &str| ssl.join(name).display().to_string();
    Some(vec![endpoints(dir).ok()?, file("ca.pem"), file(&certificate), file(&key)])
}

fn is_set(names: &[&str], env_var: &dyn Fn(&str) -> Option<String>) -> bool {
    names.iter().any(|name| env_var(name).is_some_and(|value| !value.is_empty()))
}

/// Returns defaults for the variables that are unset in `env_var`. Returns none if a variable already
/// specifies the endpoints, so that this cluster's certificate is never presented to another cluster.
fn missing_variables(
    env_var: &dyn Fn(&str) -> Option<String>,
    values: Option<Vec<String>>,
) -> BTreeMap<&'static str, String> {
    if is_set(VARIABLES[0], env_var) {
        return BTreeMap::new();
    }
    let defaults = VARIABLES.into_iter().zip(values.unwrap_or_default());
    let missing = defaults.filter(|(names, value)| !is_set(names, env_var) && !value.is_empty());
    missing.map(|(names, value)| (names[0], value)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn unset_variables_get_defaults_only_on_a_cluster_host() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let with = |set: &str| {
            let found = missing_variables(
                &|name| (name == set).then(|| "given".to_owned()),
                host_defaults(dir.path()),
            );
            let prefix = format!("{}/ssl/", dir.path().display());
            found.into_values().map(|value| value.replace(&prefix, "")).collect::<Vec<_>>()
        };
        write("overlayd.env", "# The overlay.\nFLANNELD_ETCD_ENDPOINTS=\"https://a:1,https://b:1\"\n");
        assert!(with("").is_empty(), "a manually installed host has only its daemons to ask");
        write("hosts", "");
        assert_eq!(with(""), ["ca.pem", "overlay.pem", "https://a:1,https://b:1", "overlay-key.pem"]);
        fs::create_dir(dir.path().join("ssl")).unwrap();
        write("ssl/admin.pem", "");
        assert_eq!(with("ETCDCTL_CACERT"), ["admin.pem", "https://a:1,https://b:1", "admin-key.pem"]);
        assert!(with("WEFT_ENDPOINTS").is_empty() && with("ETCDCTL_PEERS").is_empty());
    }
}
