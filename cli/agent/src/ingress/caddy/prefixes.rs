//! Generates the handler that chooses among the path prefixes of a domain. This module performs no I/O.
//!
//! The application gets the path as the client has sent it, and servers differ in how they read a path. The
//! proxy therefore refuses a request whose route depends on that.

use overlay_api::domains::Location;
use serde_json::{Value, json};

use super::{
    FOUND_FILE, always, find_file, in_order, matches, only_if, requested_directory, respond, route,
    use_found_route,
};

/// The name of the route's file for a domain with prefixes. The proxy of release 0.6.0 responds with 404.
pub(in crate::ingress) const MARKER: &str = "prefixes";

/// The path with its percent-encoding, and the query.
const RAW_URI: &str = "{http.request.uri}";
const DECODED_PATH: &str = "{http.request.uri.path}";

/// Returns the name of a prefix's directory, such as `api,v2,,`.
pub(in crate::ingress) fn directory(segments: &[String]) -> String {
    let mut padded = segments.to_vec();
    padded.resize(Location::MAX_SEGMENTS, String::new());
    padded.join(",")
}

/// Returns a handler that sets the route of the longest prefix.
pub(super) fn choose_route() -> Value {
    // Browsers resolve dot segments themselves.
    let has_dots = matches(DECODED_PATH, "dots", r"[/\\]\.\.?([/\\;]|$)");
    let literally = look_up(RAW_URI, "/", r"\?|$", &use_found_route());

    // Some servers decode slashes, merge them, take backslashes for them, or drop `;parameters`.
    let is_unusual = matches(RAW_URI, "unusual", "^[^?]*(%|;|//)");
    let differs = json!({"not": [{"vars": {"route": [FOUND_FILE]}}]});
    let leniently =
        look_up(DECODED_PATH, r"(?:(?:;[^/\\]*)?[/\\])+", ";|$", &only_if(&differs, &respond(400)));

    // A target such as `x:https://host/api` has no path for Caddy, but one for the application.
    let has_no_path = matches(RAW_URI, "opaque", "^[^/]");
    in_order(&[
        route(&has_no_path, &respond(400)),
        route(&has_dots, &respond(400)),
        always(&literally),
        route(&is_unusual, &leniently),
    ])
}

/// Returns a handler that finds the file of a path's longest prefix, and then runs `handler`. A segment
/// counts only if the pattern `separator` or `end` follows it.
fn look_up(path: &str, separator: &str, end: &str, handler: &Value) -> Value {
    let mut pattern = String::new();
    for _ in 0..Location::MAX_SEGMENTS {
        pattern = format!(r"(?:([\w.~-]+)(?:{separator}{pattern}|{end}))?");
    }
    let split = matches(path, "segment", &format!("^(?:{separator}{pattern})?"));

    let domain = requested_directory();
    let segments: Vec<String> =
        (1..=Location::MAX_SEGMENTS).map(|number| format!("{{http.regexp.segment.{number}}}")).collect();
    let longest_first = (0..=segments.len()).rev().map(|depth| directory(&segments[..depth]));
    let mut files: Vec<String> = longest_first.map(|name| format!("/prefixes/{domain}/{name}/*")).collect();

    // The domain may just have lost its last prefix.
    files.push(format!("/routes/{domain}/*"));
    only_if(&split, &only_if(&find_file(&files), handler))
}
