//! Formats the output of `store dump`: all v2 and v3 keys with their remaining TTLs, as text or as one JSON
//! object per line.

use std::fmt::Write as _;
use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use etcd_proto::etcdserverpb::RangeRequest;
use etcd_proto::mvccpb::KeyValue;
use serde::Serialize;
use store_client::printable;

use crate::keyspace::v2::frozen::FrozenTree;
use crate::keyspace::v2::path::is_hidden_name;
use crate::keyspace::v3::{self, Keyspace};
use crate::state_machine::Machine;
use crate::wire::v2::rfc3339;

/// The directory of the internal v2 tree that holds the clients' keys.
const V2_ROOT: &str = "/1";
/// The number of v3 keys to read at a time.
const PAGE: i64 = 1000;
const SECOND_NS: i64 = 1_000_000_000;

/// How keys are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyFormat {
    /// Readable text.
    Text,
    Json,
}

/// An error while dumping keys.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// Writing the output failed.
    #[error("cannot write: {0}")]
    Write(#[from] io::Error),
    /// Reading the v3 keyspace failed.
    #[error(transparent)]
    Read(#[from] v3::V3Error),
}

/// A key of the v2 API.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct V2KeyJson<'a> {
    api: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dir: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<i64>,
    modified_index: u64,
    created_index: u64,
}

/// A key of the v3 API. Names and values are base64, as in etcd's JSON.
#[derive(Serialize)]
struct V3KeyJson {
    api: &'static str,
    key: String,
    value: String,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<i64>,
}

/// Prints all keys of a member, including hidden ones. TTLs are relative to the Unix time `now_ns`.
///
/// # Errors
/// Returns [`DumpError`].
pub fn write(
    machine: &Machine,
    now_ns: i64,
    format: KeyFormat,
    out: &mut impl Write,
) -> Result<(), DumpError> {
    let tree = machine.tree.freeze();
    write_v2(&tree, now_ns, format, out)?;
    write_v3(&machine.keyspace, now_ns, format, out)
}

/// Prints the paths of the hidden v2 nodes, one per line. Listings omit them, so a client can read them only
/// by name. Nested hidden nodes are printed too, because a listing of their hidden parent also omits them.
///
/// # Errors
/// Returns [`DumpError::Write`].
pub fn write_hidden(tree: &FrozenTree, out: &mut impl Write) -> Result<(), DumpError> {
    tree.for_each(&mut |path, _| {
        let is_hidden = path.rsplit('/').next().is_some_and(is_hidden_name);
        match path.strip_prefix(V2_ROOT).filter(|_| is_hidden) {
            Some(key) => Ok(writeln!(out, "{}", printable(key))?),
            None => Ok(()),
        }
    })
}

fn write_v2(
    tree: &FrozenTree,
    now_ns: i64,
    format: KeyFormat,
    out: &mut impl Write,
) -> Result<(), DumpError> {
    if format == KeyFormat::Text {
        writeln!(out, "# v2 API, index {}", tree.index())?;
    }
    tree.for_each(&mut |path, node| {
        let Some(key) = path.strip_prefix(V2_ROOT).filter(|key| !key.is_empty()) else { return Ok(()) };
        let ttl = node.expires_ns.map(|at| seconds(at.saturating_sub(now_ns)));
        if format == KeyFormat::Json {
            let key = V2KeyJson {
                api: "v2",
                key,
                value: node.value,
                dir: node.value.is_none(),
                expiration: node.expires_ns.map(rfc3339),
                ttl,
                modified_index: node.modified,
                created_index: node.created,
            };
            return write_json(&key, out);
        }
        match node.value {
            Some(value) => write_line(key, value, ttl, out),
            None => write_line(&format!("{key}/"), "", ttl, out),
        }
    })
}

fn write_v3(
    keyspace: &Keyspace,
    now_ns: i64,
    format: KeyFormat,
    out: &mut impl Write,
) -> Result<(), DumpError> {
    if format == KeyFormat::Text {
        writeln!(out, "# v3 API, revision {}", keyspace.revision())?;
    }
    // This range selects all keys.
    let mut request = RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        limit: PAGE,
        ..RangeRequest::default()
    };
    loop {
        let page = keyspace.range(&request)?;
        for kv in &page.kvs {
            write_v3_key(keyspace, kv, now_ns, format, out)?;
        }
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok(()),
        }
    }
}

fn write_v3_key(
    keyspace: &Keyspace,
    kv: &KeyValue,
    now_ns: i64,
    format: KeyFormat,
    out: &mut impl Write,
) -> Result<(), DumpError> {
    let lease = keyspace.leases().get(kv.lease);
    // The TTL is approximate, because leases expire by the leader's clock.
    let ttl = lease.map(|lease| seconds(lease.remaining_ns(now_ns)));
    if format == KeyFormat::Json {
        let key = V3KeyJson {
            api: "v3",
            key: BASE64.encode(&kv.key),
            value: BASE64.encode(&kv.value),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: Some(kv.lease).filter(|lease| *lease != 0),
            ttl,
        };
        return write_json(&key, out);
    }
    write_line(&String::from_utf8_lossy(&kv.key), &String::from_utf8_lossy(&kv.value), ttl, out)
}

/// Converts nanoseconds to seconds, rounding up as etcd does.
fn seconds(ns: i64) -> i64 {
    ns.max(0).saturating_add(SECOND_NS - 1) / SECOND_NS
}

fn write_json(key: &impl Serialize, out: &mut impl Write) -> Result<(), DumpError> {
    serde_json::to_writer(&mut *out, key).map_err(io::Error::from)?;
    Ok(writeln!(out)?)
}

fn write_line(key: &str, value: &str, ttl: Option<i64>, out: &mut impl Write) -> Result<(), DumpError> {
    let mut line = printable(key).into_owned();
    if let Some(ttl) = ttl {
        let _ = write!(line, "  [{ttl} s left]");
    }
    if !value.is_empty() {
        let _ = write!(line, "  {}", printable(value));
    }
    Ok(writeln!(out, "{line}")?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::keyspace::v2::{Tree, TreeOp};
    use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
    use crate::state_machine::Position;
    use crate::state_machine::membership::{Member, Membership};
    use crate::wire::command::{Command, CommandWithId, RequestId};

    const NOW: i64 = 1_000_000 * SECOND_NS;

    fn machine() -> Machine {
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let v2 = |path: &str, value: &str, expires_ns| {
            let path = format!("/1{path}");
            let value = value.to_owned();
            Command::V2(TreeOp::Set { path, dir: false, value, expires_ns, refresh: false })
        };
        let v3 = |op| Command::V3(Box::new(V3Request::internal(NOW, op)));
        let put = |key: &'static [u8], value: &'static [u8], lease| {
            v3(V3Op::Put(PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() }))
        };
        let commands = [
            v2("/a/b", "two\nlines", None),
            v2("/_hidden", "x", Some(NOW + 90 * SECOND_NS)),
            v3(V3Op::GrantLease(GrantLease { id: 7, ttl_s: 60 })),
            put(b"a", b"\xff", 0),
            put(b"b", b"", 7),
        ];
        for command in commands {
            let position = Position { index: machine.applied.index + 1, term: 1 };
            let data = CommandWithId { id: RequestId { member: 0, number: 0 }, command }.encode();
            machine.apply(position, &data).unwrap();
        }
        machine
    }

    fn dump(format: KeyFormat) -> String {
        let mut out = Vec::new();
        write(&machine(), NOW, format, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn text_has_a_line_for_each_key() {
        let text = dump(KeyFormat::Text);
        let lines: Vec<&str> = text.lines().collect();
        let keys = ["/_hidden  [90 s left]  x", "/a/", r"/a/b  two\nlines"];
        assert_eq!(lines[1..4], keys);
        assert_eq!(lines[4..], ["# v3 API, revision 3", "a  \u{fffd}", "b  [60 s left]"]);
    }

    #[test]
    fn only_hidden_nodes_are_listed_including_nested_ones() {
        let mut tree = Tree::new();
        for path in ["/1/a/_b/c/_d/e", "/1/_f", "/1/a_b"] {
            let op = TreeOp::Set {
                path: path.to_owned(),
                dir: false,
                value: String::new(),
                expires_ns: None,
                refresh: false,
            };
            tree.apply(&op).unwrap();
        }
        let mut out = Vec::new();
        write_hidden(&tree.freeze(), &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "/_f\n/a/_b\n/a/_b/c/_d\n");
    }

    #[test]
    fn json_includes_ttls_and_revisions() {
        let text = dump(KeyFormat::Json);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].starts_with(
            r#"{"api":"v2","key":"/_hidden","value":"x","expiration":"1970-01-12T13:48:10Z","ttl":90,"#
        ));
        assert!(lines[1].starts_with(r#"{"api":"v2","key":"/a","dir":true,"#), "{}", lines[1]);
        let first =
            r#"{"api":"v3","key":"YQ==","value":"/w==","create_revision":2,"mod_revision":2,"version":1}"#;
        let second = r#"{"api":"v3","key":"Yg==","value":"","create_revision":3,"mod_revision":3,"version":1,"lease":7,"ttl":60}"#;
        assert_eq!(lines[3..], [first, second]);
    }
}
