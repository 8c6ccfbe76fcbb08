//! Parses `net-conf.json`, the network config of a cluster in which Kubernetes assigns the subnets.

use overlay_api::config::Prefix;
use overlay_api::config::network::{ConfigError, NetworkConfig};
use overlay_api::wire::gojson;
use overlay_api::wire::lease::VXLAN;
use serde_json::{Value, json};

use crate::{Node, annotations};

/// The keys that control subnet allocation, which do not apply in Kubernetes. flanneld ignores them too.
const UNUSED: [&str; 6] =
    ["SubnetLen", "SubnetMin", "SubnetMax", "IPv6SubnetLen", "IPv6SubnetMin", "IPv6SubnetMax"];

/// Counts the Nodes that use each of the backends that flanneld chooses if the file names none: `udp` before
/// flannel 0.29, and `vxlan` since.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunningBackends {
    udp: usize,
    vxlan: usize,
}

impl RunningBackends {
    pub fn count(&mut self, node: &Node, prefix: &Prefix) {
        match annotations::backend_type(node, prefix) {
            // The annotations of `udp` have no type.
            Some("") => self.udp += 1,
            Some(VXLAN) => self.vxlan += 1,
            _ => {}
        }
    }
}

/// Like [`running_network_config`], for a cluster without a running network.
///
/// # Errors
/// Returns the first validation error.
pub fn network_config(text: &str) -> Result<(NetworkConfig, String), ConfigError> {
    running_network_config(text, RunningBackends::default())
}

/// Parses the file's text. Also returns normalized JSON from which [`NetworkConfig::parse`] produces the same
/// config. If the file names no backend, it is `vxlan`, unless more Nodes use `udp`.
///
/// # Errors
/// Returns the first validation error.
pub fn running_network_config(
    text: &str,
    running: RunningBackends,
) -> Result<(NetworkConfig, String), ConfigError> {
    let mut map = gojson::object(text)?;
    map.retain(|key, _| !UNUSED.iter().any(|unused| unused.eq_ignore_ascii_case(key)));
    if gojson::field(&map, "Backend").is_none() && running.udp > running.vxlan {
        map.insert("Backend".to_owned(), json!({ "Type": "udp" }));
    }
    let text = Value::Object(map).to_string();
    Ok((NetworkConfig::parse(&text)?, text))
}
