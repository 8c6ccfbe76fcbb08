//! Parses `net-conf.json`, the network config of a cluster in which Kubernetes assigns the subnets.

use overlay_api::config::network::{ConfigError, NetworkConfig};
use overlay_api::wire::gojson;
use serde_json::{Value, json};

/// The keys that control subnet allocation, which do not apply in Kubernetes. flanneld ignores them too.
const UNUSED: [&str; 6] =
    ["SubnetLen", "SubnetMin", "SubnetMax", "IPv6SubnetLen", "IPv6SubnetMin", "IPv6SubnetMax"];

/// Parses the file's text. Also returns normalized JSON from which [`NetworkConfig::parse`] produces the same
/// config. The backend defaults to `udp`, to match flanneld on other Nodes.
///
/// # Errors
/// Returns the first validation error.
pub fn network_config(text: &str) -> Result<(NetworkConfig, String), ConfigError> {
    let mut map = gojson::object(text)?;
    map.retain(|key, _| !UNUSED.iter().any(|unused| unused.eq_ignore_ascii_case(key)));
    if gojson::field(&map, "Backend").is_none() {
        map.insert("Backend".to_owned(), json!({ "Type": "udp" }));
    }
    let text = Value::Object(map).to_string();
    Ok((NetworkConfig::parse(&text)?, text))
}
