//! `net-conf.json`, the network config where Kubernetes gives out the subnets.

use overlay_api::config::network::{ConfigError, NetworkConfig};
use overlay_api::wire::gojson;
use serde_json::{Value, json};

/// What says how subnets are chosen. flanneld ignores these keys too.
const UNUSED: [&str; 6] =
    ["SubnetLen", "SubnetMin", "SubnetMax", "IPv6SubnetLen", "IPv6SubnetMin", "IPv6SubnetMax"];

/// Reads the file's text. Also returns a text that means the same to [`NetworkConfig::parse`]. Without `Backend` the backend is `udp`, as it
/// is for the flanneld on other Nodes.
///
/// # Errors
/// The first rule that is broken.
pub fn network_config(text: &str) -> Result<(NetworkConfig, String), ConfigError> {
    let mut map = gojson::object(text)?;
    map.retain(|key, _| !UNUSED.iter().any(|unused| unused.eq_ignore_ascii_case(key)));
    if gojson::field(&map, "Backend").is_none() {
        map.insert("Backend".to_owned(), json!({ "Type": "udp" }));
    }
    let text = Value::Object(map).to_string();
    Ok((NetworkConfig::parse(&text)?, text))
}
