//! Generates the Compose project that runs Caddy. This module performs no I/O.

use std::collections::BTreeSet;

use cli_protocol::projects::ingress::{CONFIG, DATA, DIRECTORY, ISSUER, ISSUER_FILE, RETRANSMISSIONS};
use overlay_api::services::domains::INGRESS;
use serde_json::{Value, json};

pub(super) fn compose_file(hosts: &BTreeSet<String>, image: &str, proxy_file: &str) -> Value {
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
    proxy["sysctls"] = json!({RETRANSMISSIONS.0: RETRANSMISSIONS.1});
    let mut issuer = caddy(&format!("/{CONFIG}/{ISSUER_FILE}"));
    issuer["depends_on"] = json!(["proxy"]);
    json!({"name": INGRESS, "services": {"proxy": proxy, ISSUER: issuer}})
}
