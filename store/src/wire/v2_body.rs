//! Encodes the successful responses of the v2 API as JSON, including the remaining TTL of each key, and
//! estimates their size.
//!
//! Field order, omissions and escapes are etcd's (docs/reference/etcd-v2.md, "Responses").

use std::fmt::Write as _;

use time::OffsetDateTime;

use super::json;
use super::v2_path::user_path;
use crate::keyspace::v2::{Event, FrozenNode, ListedNode, NodeView};

/// The body of a response with an event. `now_ns` is the leader's clock, from which the remaining time to
/// live is computed.
pub fn event_body(event: &Event, now_ns: i64) -> String {
    let mut out = String::with_capacity(event_size(event));
    let _ = write!(out, "{{\"action\":\"{}\",\"node\":", event.action.as_str());
    write_view(&mut out, &event.node, now_ns);
    if let Some(prev) = &event.prev {
        out.push_str(",\"prevNode\":");
        write_view(&mut out, prev, now_ns);
    }
    out.push_str("}\n");
    out
}

/// The body of a response to a request with `noValueOnSuccess`: only the action.
pub fn action_body(event: &Event) -> String {
    format!("{{\"action\":\"{}\"}}\n", event.action.as_str())
}

/// The body of a response with an event when the memory for responses is used up: without the node's value
/// and children, but with its name, which the client may not know yet.
pub fn short_event_body(event: &Event, now_ns: i64) -> String {
    let mut out = format!("{{\"action\":\"{}\",\"node\":", event.action.as_str());
    let fields = Fields { value: None, ..Fields::from(&event.node) };
    let start = fields.open(&mut out, &event.node.path, now_ns);
    fields.close(&mut out, start);
    out.push_str("}\n");
    out
}

/// The body of a response to a GET, or `None` if it exceeds `max_bytes`. `size` comes from [`get_size`].
pub fn get_body(node: &FrozenNode, size: usize, max_bytes: usize, now_ns: i64) -> Option<String> {
    let mut out = String::with_capacity(size);
    out.push_str("{\"action\":\"get\",\"node\":");
    write_listing(&mut out, &mut node.path().to_owned(), node.listing(), max_bytes, now_ns);
    out.push_str("}\n");
    (out.len() <= max_bytes).then_some(out)
}

/// The size of a node's JSON without its strings and children: field names, numbers and a timestamp.
const NODE_BYTES: usize = 200;

/// Skipping a hidden child takes about as long as writing this many bytes.
const HIDDEN_BYTES: usize = 64;

/// An estimate of the length of [`get_body`]. It is too low only if much in the node has to be escaped, which
/// takes up to six times as many bytes. Does not read the values.
pub fn get_size(node: &FrozenNode) -> usize {
    get_size_within(node, usize::MAX).unwrap_or(usize::MAX)
}

/// Like [`get_size`], but `None` if the size exceeds `limit`. Takes no longer than writing a body of `limit`
/// bytes.
pub fn get_size_within(node: &FrozenNode, limit: usize) -> Option<usize> {
    let mut estimate = SizeEstimate { bytes: 0, limit, entries: limit / HIDDEN_BYTES };
    estimate.add(node.path().len(), node.listing())?;
    Some(estimate.bytes)
}

/// The running estimate of a body's size.
struct SizeEstimate {
    bytes: usize,
    limit: usize,
    /// The number of children that may still be visited.
    entries: usize,
}

impl SizeEstimate {
    /// Adds a node and its visible children; `None` once a limit is exceeded.
    fn add(&mut self, path_bytes: usize, listed: ListedNode<'_>) -> Option<()> {
        self.bytes += NODE_BYTES + path_bytes + listed.node.value().map_or(0, str::len);
        self.entries = self.entries.checked_sub(listed.entries())?;
        if self.bytes > self.limit {
            return None;
        }
        listed.children().try_for_each(|(name, child)| self.add(path_bytes + 1 + name.len(), child))
    }
}

/// An estimate of the length of [`event_body`], like [`get_size`].
pub fn event_size(event: &Event) -> usize {
    view_size(&event.node) + event.prev.as_ref().map_or(0, view_size)
}

fn view_size(node: &NodeView) -> usize {
    let value = node.value.as_deref().map_or(0, str::len);
    let nodes: usize = node.nodes.iter().map(view_size).sum();
    NODE_BYTES + node.path.len() + value + nodes
}

/// Writes a node of the tree and its children. `path` is the node's path, which is extended for each child
/// and restored afterwards. Nodes are left out once `out` exceeds `max_bytes`.
fn write_listing(out: &mut String, path: &mut String, listed: ListedNode<'_>, max_bytes: usize, now_ns: i64) {
    if out.len() > max_bytes {
        return;
    }
    let node = listed.node;
    let fields = Fields {
        value: node.value(),
        dir: node.is_dir(),
        expires_ns: node.expires_ns,
        modified: node.modified,
        created: node.created,
    };
    let start = fields.open(out, path, now_ns);
    write_nodes(out, start, listed.children(), |out, (name, child)| {
        let length = path.len();
        if !path.ends_with('/') {
            path.push('/');
        }
        path.push_str(name);
        write_listing(out, path, child, max_bytes, now_ns);
        path.truncate(length);
    });
    fields.close(out, start);
}

/// Writes a node of an event and its children.
fn write_view(out: &mut String, node: &NodeView, now_ns: i64) {
    let fields = Fields::from(node);
    let start = fields.open(out, &node.path, now_ns);
    write_nodes(out, start, node.nodes.iter(), |out, child| write_view(out, child, now_ns));
    fields.close(out, start);
}

/// Writes the `nodes` field, if there are any children. The fields of the parent begin at `start`.
fn write_nodes<T>(
    out: &mut String,
    start: usize,
    nodes: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut String, T),
) {
    let mut is_first = true;
    for node in nodes {
        if is_first {
            comma(out, start);
            out.push_str("\"nodes\":[");
        } else {
            out.push(',');
        }
        is_first = false;
        write(out, node);
    }
    if !is_first {
        out.push(']');
    }
}

/// The fields of a node other than its path and its children.
struct Fields<'a> {
    value: Option<&'a str>,
    dir: bool,
    expires_ns: Option<i64>,
    modified: u64,
    created: u64,
}

impl<'a> From<&'a NodeView> for Fields<'a> {
    fn from(node: &'a NodeView) -> Fields<'a> {
        Fields {
            value: node.value.as_deref(),
            dir: node.dir,
            expires_ns: node.expires_ns,
            modified: node.modified,
            created: node.created,
        }
    }
}

impl Fields<'_> {
    /// Writes the fields before the children. Returns the position of the first field.
    fn open(&self, out: &mut String, path: &str, now_ns: i64) -> usize {
        out.push('{');
        let start = out.len();
        let key = user_path(path);
        if !key.is_empty() {
            out.push_str("\"key\":");
            json::write_lossy_string(out, key);
        }
        if let Some(value) = self.value {
            comma(out, start);
            out.push_str("\"value\":");
            json::write_lossy_string(out, value);
        }
        if self.dir {
            comma(out, start);
            out.push_str("\"dir\":true");
        }
        if let Some(expires_ns) = self.expires_ns {
            comma(out, start);
            let _ = write!(out, "\"expiration\":\"{}\"", rfc3339(expires_ns));
            let ttl = ttl_s(expires_ns, now_ns);
            if ttl != 0 {
                let _ = write!(out, ",\"ttl\":{ttl}");
            }
        }
        start
    }

    /// Writes the fields after the children.
    fn close(&self, out: &mut String, start: usize) {
        for (name, index) in [("modifiedIndex", self.modified), ("createdIndex", self.created)] {
            if index != 0 {
                comma(out, start);
                let _ = write!(out, "\"{name}\":{index}");
            }
        }
        out.push('}');
    }
}

/// Writes a comma before every field but the first, which begins at `start`.
fn comma(out: &mut String, start: usize) {
    if out.len() > start {
        out.push(',');
    }
}

/// The remaining time to live in seconds, rounded up; negative after it has expired.
pub fn ttl_s(expires_ns: i64, now_ns: i64) -> i64 {
    const SECOND: i64 = 1_000_000_000;
    let left = expires_ns.saturating_sub(now_ns);
    left.div_euclid(SECOND) + i64::from(left.rem_euclid(SECOND) != 0)
}

/// A time in UTC as Go formats it: RFC 3339 with nanoseconds, without trailing zeros.
pub fn rfc3339(ns: i64) -> String {
    let time =
        OffsetDateTime::from_unix_timestamp_nanos(i128::from(ns)).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    time.format(&time::format_description::well_known::Rfc3339)
        .unwrap_or_else(|_| "1970-01-01T00:00:00Z".to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::keyspace::v2::{Action, Tree, TreeOp};

    fn view(path: &str, value: Option<&str>) -> NodeView {
        NodeView {
            path: path.into(),
            value: value.map(Into::into),
            dir: false,
            expires_ns: None,
            nodes: vec![],
            modified: 4,
            created: 4,
        }
    }

    fn root_with(ops: &[(&str, &str)], recursive: bool) -> FrozenNode {
        let mut tree = Tree::new();
        for (path, value) in ops {
            let path = (*path).to_owned();
            let value = (*value).to_owned();
            tree.apply(&TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false }).unwrap();
        }
        tree.get("/1", recursive).unwrap()
    }

    #[test]
    fn the_estimated_size_is_close_to_the_size_of_the_body() {
        let paths: Vec<String> = (0..100).map(|n| format!("/1/d{n}/file")).collect();
        let keys: Vec<_> = paths.iter().map(|path| (path.as_str(), "plain text")).collect();
        for (recursive, nodes) in [(true, 201), (false, 101)] {
            let node = root_with(&keys, recursive);
            let estimate = get_size(&node);
            let actual = get_body(&node, estimate, estimate, 0).unwrap().len();
            assert_eq!(get_body(&node, 0, actual - 1, 0), None);
            assert!((actual..actual + nodes * NODE_BYTES).contains(&estimate), "{estimate} for {actual}");
            assert_eq!(get_size_within(&node, estimate), Some(estimate));
            assert_eq!(get_size_within(&node, estimate - 1), None);
        }
        let mut expiring = view("/1/d/f", Some("plain text"));
        expiring.expires_ns = Some(i64::MAX);
        expiring.modified = u64::MAX;
        expiring.created = u64::MAX;
        let prev = Some(view("/1/d/f", Some("before")));
        let event = Event { action: Action::CompareAndDelete, node: expiring, prev, refresh: false };
        assert!(event_size(&event) >= event_body(&event, i64::MIN).len());
    }

    #[test]
    fn hidden_children_count_towards_the_limit() {
        let paths: Vec<String> = (0..1000).map(|n| format!("/1/_{n}")).collect();
        let keys: Vec<_> = paths.iter().map(|path| (path.as_str(), "")).collect();
        let node = root_with(&keys, true);
        assert!(get_size(&node) < 1000);
        assert_eq!(get_size_within(&node, 1000), None);
        assert_eq!(get_size_within(&node, 1000 * HIDDEN_BYTES), Some(get_size(&node)));
    }

    #[test]
    fn a_get_shows_visible_nodes_to_the_requested_depth() {
        let keys = [("/1/_h/x", "1"), ("/1/a/_h", "2"), ("/1/a/b/c", "3"), ("/1/z", "<4>")];
        let body = |recursive| get_body(&root_with(&keys, recursive), 0, usize::MAX, 0).unwrap();
        let z = "{\"key\":\"/z\",\"value\":\"\\u003c4\\u003e\",\"modifiedIndex\":4,\"createdIndex\":4}";
        let below = "\"nodes\":[{\"key\":\"/a/b\",\"dir\":true,\"nodes\":[{\"key\":\"/a/b/c\",\
                     \"value\":\"3\",\
                     \"modifiedIndex\":3,\"createdIndex\":3}],\"modifiedIndex\":3,\"createdIndex\":3}],";
        for (recursive, below) in [(true, below), (false, "")] {
            let expected = format!(
                "{{\"action\":\"get\",\"node\":{{\"dir\":true,\"nodes\":[{{\"key\":\"/a\",\"dir\":true,\
                 {below}\
                 \"modifiedIndex\":2,\"createdIndex\":2}},{z}]}}}}\n"
            );
            assert_eq!(body(recursive), expected);
        }
    }

    #[test]
    fn bodies_are_the_same_as_etcds() {
        let event = Event { action: Action::Set, node: view("/1/a", Some("1")), prev: None, refresh: false };
        assert_eq!(
            event_body(&event, 0),
            "{\"action\":\"set\",\"node\":{\"key\":\"/a\",\"value\":\"1\",\"modifiedIndex\":4,\
             \"createdIndex\":4}}\n"
        );
        assert_eq!(
            get_body(&root_with(&[], true), 0, usize::MAX, 0).unwrap(),
            "{\"action\":\"get\",\"node\":{\"dir\":true}}\n"
        );
        let due = NodeView { expires_ns: Some(1_795_404_883_166_305_600), ..view("/1/a", Some("")) };
        let event = Event { node: due, ..event };
        assert_eq!(
            event_body(&event, 1_795_404_783_166_305_601),
            "{\"action\":\"set\",\"node\":{\"key\":\"/a\",\"value\":\"\",\
             \"expiration\":\"2026-11-23T03:34:43.1663056Z\",\
             \"ttl\":100,\"modifiedIndex\":4,\"createdIndex\":4}}\n"
        );
    }

    #[test]
    fn seconds_are_rounded_up_and_go_negative() {
        for (left, want) in
            [(0, 0), (1, 1), (1_000_000_000, 1), (1_000_000_001, 2), (-1, 0), (-1_500_000_000, -1)]
        {
            assert_eq!(ttl_s(left, 0), want, "{left} ns left");
        }
    }
}
