//! A small JSON writer for `--write-out=json`. It reproduces how Go's `encoding/json` writes etcd's messages:
//! fields appear in the order of their protobuf numbers, and empty fields are omitted.

use std::fmt::{Display, Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use etcd_proto::etcdserverpb::ResponseHeader;
use store_client::json;

/// A JSON object that is being written. Write errors are ignored, because writing to a `String` cannot fail.
pub(super) struct JsonObject<'a> {
    text: &'a mut String,
    is_empty: bool,
}

impl JsonObject<'_> {
    /// Appends an object with the fields that `write` adds.
    pub(super) fn write(text: &mut String, write: impl FnOnce(&mut JsonObject<'_>)) {
        text.push('{');
        write(&mut JsonObject { text, is_empty: true });
        text.push('}');
    }

    /// Begins a field; the caller appends its value to the text.
    pub(super) fn name(&mut self, name: &str) -> &mut String {
        let comma = if self.is_empty { "" } else { "," };
        self.is_empty = false;
        let _ = write!(self.text, "{comma}\"{name}\":");
        self.text
    }

    /// Writes a number or a boolean, even if it is 0 or false.
    pub(super) fn always(&mut self, name: &str, value: impl Display) {
        let _ = write!(self.name(name), "{value}");
    }

    /// Writes a number or a boolean, unless it is 0 or false.
    pub(super) fn value<T: Display + Default + PartialEq>(&mut self, name: &str, value: T) {
        if value != T::default() {
            self.always(name, value);
        }
    }

    /// Writes a string, unless it is empty.
    pub(super) fn text(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            json::write_string(self.name(name), value);
        }
    }

    /// Writes bytes as base64, unless they are empty.
    pub(super) fn bytes(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            bytes(self.name(name), value);
        }
    }

    pub(super) fn object(&mut self, name: &str, write: impl FnOnce(&mut JsonObject<'_>)) {
        JsonObject::write(self.name(name), write);
    }

    /// Writes an array, unless it is empty.
    pub(super) fn list<T>(&mut self, name: &str, items: &[T], write: impl Fn(&mut String, &T)) {
        if !items.is_empty() {
            list(self.name(name), items, write);
        }
    }

    /// Writes the `header` field, if the response has a header.
    pub(super) fn header(&mut self, header: Option<&ResponseHeader>) {
        if let Some(header) = header {
            self.object("header", |object| object.header_fields(header));
        }
    }

    pub(super) fn header_fields(&mut self, header: &ResponseHeader) {
        self.value("cluster_id", header.cluster_id);
        self.value("member_id", header.member_id);
        self.value("revision", header.revision);
        self.value("raft_term", header.raft_term);
    }
}

pub(super) fn list<T>(text: &mut String, items: &[T], write: impl Fn(&mut String, &T)) {
    text.push('[');
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            text.push(',');
        }
        write(text, item);
    }
    text.push(']');
}

/// Appends an array or, as Go does for a slice to which nothing was appended, `null`.
pub(super) fn list_or_null<T>(text: &mut String, items: &[T], write: impl Fn(&mut String, &T)) {
    if items.is_empty() {
        text.push_str("null");
    } else {
        list(text, items, write);
    }
}

/// Appends bytes as a string in base64.
pub(super) fn bytes(text: &mut String, value: &[u8]) {
    text.push('"');
    STANDARD.encode_string(value, text);
    text.push('"');
}
