//! Generates the route through which Caddy gets the certificate for each handshake from itself. This module
//! performs no I/O.
//!
//! Caddy would prefer a certificate in its cache to any other until it is due for renewal, so the operator
//! could not replace it. Those that it gets in this way are never cached.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use cli_protocol::projects::{hash, ingress::Authority};
use overlay_api::domains::Domain;
use serde_json::{Value, json};

use super::{
    FOUND_FILE, LOCAL_ADDRESS, always, if_routed, in_order, matches, only_if, requested_directory, respond,
    route, storage_directory,
};

/// Joins the certificate and the key beside the metadata that was found.
const STORED_PAIR: &str = r#"{{$name := trimSuffix "json" (placeholder "http.matchers.file.relative")}}
{{readFile (print $name "crt")}}
{{readFile (print $name "key")}}"#;

/// Returns a user and a password, which derives from the shared key. All users of the host can connect to the
/// relay's local address.
fn credentials(authority: &Authority) -> String {
    format!("weft:{}", hash::sha256(json!(authority).to_string().as_bytes()))
}

pub(super) fn url(authority: &Authority) -> String {
    format!("http://{}@{LOCAL_ADDRESS}/", credentials(authority))
}

/// Responds with the operator's certificate, or else with the issuer's, or else with none.
pub(super) fn send_certificate(authority: &Authority) -> Value {
    let set_host =
        json!({"handler": "headers", "request": {"set": {"Host": ["{http.request.uri.query.server_name}"]}}});
    let handler = in_order(&[
        always(&set_host),
        if_routed(&in_order(&[send_own(), always(&send_stored(authority))])),
        always(&respond(204)),
    ]);

    let authorization = format!("Basic {}", STANDARD.encode(credentials(authority)));
    route(&json!({"header": {"Authorization": [authorization]}}), &handler)
}

fn send_own() -> Value {
    let root = "/config/own";
    let exists =
        json!({"file": {"root": root, "try_files": [format!("/{}/pair.pem", requested_directory())]}});
    let send =
        [json!({"handler": "rewrite", "uri": FOUND_FILE}), json!({"handler": "file_server", "root": root})];
    json!({"match": [exists], "handle": send})
}

fn send_stored(authority: &Authority) -> Value {
    // Only the labels are in lower case. Those that the name lacks leave dots at its beginning.
    let labels = (0..Domain::MAX_LABELS).rev().map(|index| format!("{{http.request.host.labels.{index}}}"));
    let set_name = json!({"handler": "vars", "name": labels.collect::<Vec<_>>().join(".")});
    let trim_name = matches("{http.vars.name}", "name", r"^\.*(.+)$");

    // Caddy writes the metadata last.
    let root = format!("/data/{}/certificates", storage_directory(authority));
    let metadata = "/*/{http.regexp.name.1}/{http.regexp.name.1}.json";
    let is_stored = json!({"file": {"root": root, "try_files": [metadata]}});

    let send = in_order(&[
        always(&json!({"handler": "templates", "file_root": root})),
        always(&json!({
            "handler": "static_response",
            "headers": {"Content-Type": ["text/plain"]},
            "body": STORED_PAIR,
        })),
    ]);
    in_order(&[always(&set_name), route(&trim_name, &only_if(&is_stored, &send))])
}
