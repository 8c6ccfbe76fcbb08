//! Prints the responses of the v2 key commands in etcdctl's `simple`, `extended` and `json` formats.

use std::{
    fmt::Write as _,
    io::{self, Write},
};

use cli_common::output::OutputFormat;
use store_client::{Node, Response, json};

/// Formats a response as etcdctl's JSON, without a trailing newline. `serde_json` is not used because the
/// field order and the escapes must match Go's. Write errors are ignored, since writing to a `String` cannot
/// fail.
pub(crate) fn response_json(response: &Response) -> String {
    let mut text = String::from("{\"action\":");
    json::write_string(&mut text, &response.action);
    text.push_str(",\"node\":");
    push_node_or_null(&mut text, response.node.as_ref());
    text.push_str(",\"prevNode\":");
    push_node_or_null(&mut text, response.prev_node.as_ref());
    text.push('}');
    text
}

fn push_node_or_null(text: &mut String, node: Option<&Node>) {
    match node {
        Some(node) => push_node(text, node),
        None => text.push_str("null"),
    }
}

fn push_node(text: &mut String, node: &Node) {
    text.push_str("{\"key\":");
    json::write_string(text, &node.key);
    if node.dir {
        text.push_str(",\"dir\":true");
    }
    text.push_str(",\"value\":");
    json::write_string(text, node.value.as_deref().unwrap_or_default());
    text.push_str(",\"nodes\":");
    if node.nodes.is_empty() {
        text.push_str("null");
    } else {
        text.push('[');
        for (index, child) in node.nodes.iter().enumerate() {
            if index > 0 {
                text.push(',');
            }
            push_node(text, child);
        }
        text.push(']');
    }
    let created = node.created_index;
    let modified = node.modified_index;
    let _ = write!(text, ",\"createdIndex\":{created},\"modifiedIndex\":{modified}");
    if let Some(expiration) = &node.expiration {
        text.push_str(",\"expiration\":");
        json::write_string(text, expiration);
    }
    if let Some(ttl) = node.ttl.filter(|ttl| *ttl != 0) {
        let _ = write!(text, ",\"ttl\":{ttl}");
    }
    text.push('}');
}

/// Prints a response as etcdctl's `printResponseKey` does.
///
/// # Errors
/// Returns any error from writing to `out`.
pub(crate) fn print_key(out: &mut dyn Write, response: &Response, format: OutputFormat) -> io::Result<()> {
    let empty = Node::default();
    let node = response.node.as_ref().unwrap_or(&empty);
    let value = node.value.as_deref().unwrap_or_default();
    let previous = response.prev_node.as_ref().map(|node| node.value.as_deref().unwrap_or_default());
    let deleted = response.action == "delete";
    match format {
        OutputFormat::Simple if deleted => writeln!(out, "PrevNode.Value: {}", previous.unwrap_or_default()),
        OutputFormat::Simple => writeln!(out, "{value}"),
        OutputFormat::Extended => {
            writeln!(out, "Key: {}", node.key)?;
            writeln!(out, "Created-Index: {}", node.created_index)?;
            writeln!(out, "Modified-Index: {}", node.modified_index)?;
            if let Some(previous) = previous {
                writeln!(out, "PrevNode.Value: {previous}")?;
            }
            writeln!(out, "TTL: {}", node.ttl.unwrap_or_default())?;
            writeln!(out, "Index: {}", response.etcd_index)?;
            if !deleted {
                writeln!(out, "\n{value}")?;
            }
            Ok(())
        }
        OutputFormat::Json => writeln!(out, "{}", response_json(response)),
    }
}
