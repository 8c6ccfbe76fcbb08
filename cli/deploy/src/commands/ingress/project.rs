//! Generates the Compose project that runs Caddy. This module performs no I/O.

use std::collections::BTreeSet;

use cli_protocol::projects::ingress::{
    CONFIG, DATA, DIRECTORY, ISSUER, ISSUER_FILE, PROXY_LABEL, RELAY, relay_file,
};
use overlay_api::domains::INGRESS;
use serde_json::{Value, json};

pub(super) fn compose_file(
    hosts: &BTreeSet<String>,
    relay_hosts: &BTreeSet<String>,
    image: &str,
    proxy_file: &str,
) -> Value {
    let caddy = |file: &str| {
        json!({
            "image": image,
            "x-hosts": hosts,
            "entrypoint": ["caddy", "run", "--config", file],
            "environment": {"XDG_DATA_HOME": format!("/{DATA}")},
            "volumes": [
                format!("{DIRECTORY}/{CONFIG}:/{CONFIG}:ro,z"), format!("{DIRECTORY}/{DATA}:/{DATA}:z"),
            ],
            "restart": "always",
            "read_only": true,
            "cap_drop": ["ALL"],
            "cap_add": ["NET_BIND_SERVICE"],
            // Only the host's root can read the keys.
            "user": "0:0",
            "userns_mode": "host",
        })
    };

    // Unlike `x-publish`, these ports are open only on the entry hosts, and always keep the client's address.
    let mut proxy = caddy(proxy_file);
    proxy["ports"] = json!(["80:80", "443:443"]);
    let (label, value) = PROXY_LABEL;
    proxy["labels"] = json!({label: value});
    let mut issuer = caddy(&format!("/{CONFIG}/{ISSUER_FILE}"));
    issuer["depends_on"] = json!(["proxy"]);
    let mut services = json!({"proxy": proxy, ISSUER: issuer});

    if !relay_hosts.is_empty() {
        let mut relay = caddy(&relay_file(proxy_file));
        relay["x-hosts"] = json!(relay_hosts);
        relay["network_mode"] = "host".into();
        // SELinux would keep it from connecting to the socket of another container.
        relay["security_opt"] = json!(["label=disable"]);
        relay["depends_on"] = json!(["proxy"]);
        services[RELAY] = relay;
        services["proxy"]["ports"] = json!(["0.0.0.0:80:80", "0.0.0.0:443:443"]);
    }
    json!({"name": INGRESS, "services": services})
}
