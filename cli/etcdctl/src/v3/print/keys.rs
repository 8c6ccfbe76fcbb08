//! Prints the responses to reads, writes, transactions and watches in the output formats of etcdctl 3.

use std::io::{self, Write};

use etcd_proto::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse, WatchResponse, response_op::Response,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};
use prost::Message as _;

use super::{
    PrintResponse, Style, header_fields,
    json::{self, JsonObject},
};
use crate::v3::quoted::quote;

impl PrintResponse for RangeResponse {
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        self.kvs.iter().try_for_each(|kv| pair(out, kv, style))
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        self.kvs.iter().try_for_each(|kv| pair_fields(out, "", kv, style))?;
        writeln!(out, "\"More\" : {}\n\"Count\" : {}", self.more, self.count)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.list("kvs", &self.kvs, pair_json);
            object.value("more", self.more);
            object.value("count", self.count);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl PrintResponse for PutResponse {
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        writeln!(out, "OK")?;
        self.prev_kv.iter().try_for_each(|kv| pair(out, kv, style))
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        self.prev_kv.iter().try_for_each(|kv| pair_fields(out, "Prev", kv, style))
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            if let Some(kv) = &self.prev_kv {
                pair_json(object.name("prev_kv"), kv);
            }
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl PrintResponse for DeleteRangeResponse {
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        writeln!(out, "{}", self.deleted)?;
        self.prev_kvs.iter().try_for_each(|kv| pair(out, kv, style))
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        writeln!(out, "\"Deleted\" : {}", self.deleted)?;
        self.prev_kvs.iter().try_for_each(|kv| pair_fields(out, "Prev", kv, style))
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.value("deleted", self.deleted);
            object.list("prev_kvs", &self.prev_kvs, pair_json);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl PrintResponse for TxnResponse {
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        writeln!(out, "{}", if self.succeeded { "SUCCESS" } else { "FAILURE" })?;
        for response in self.responses.iter().filter_map(|op| op.response.as_ref()) {
            writeln!(out)?;
            as_printable(response).simple(out, style)?;
        }
        Ok(())
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        writeln!(out, "\"Succeeded\" : {}", self.succeeded)?;
        self.responses
            .iter()
            .filter_map(|op| op.response.as_ref())
            .try_for_each(|response| as_printable(response).fields(out, style))
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.value("succeeded", self.succeeded);
            object.list("responses", &self.responses, |text, op| {
                JsonObject::write(text, |object| match &op.response {
                    Some(response) => object.object("Response", |object| {
                        as_printable(response).json(object.name(json_name(response)));
                    }),
                    None => object.always("Response", "{}"),
                });
            });
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns the printable response to one operation of a transaction.
fn as_printable(response: &Response) -> &dyn PrintResponse {
    match response {
        Response::ResponseRange(response) => response,
        Response::ResponsePut(response) => response,
        Response::ResponseDeleteRange(response) => response,
        Response::ResponseTxn(response) => response,
    }
}

/// Returns the name of the JSON field that holds this kind of response.
fn json_name(response: &Response) -> &'static str {
    match response {
        Response::ResponseRange(_) => "response_range",
        Response::ResponsePut(_) => "response_put",
        Response::ResponseDeleteRange(_) => "response_delete_range",
        Response::ResponseTxn(_) => "response_txn",
    }
}

impl PrintResponse for WatchResponse {
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        for event in &self.events {
            writeln!(out, "{}", event_type(event))?;
            event.prev_kv.iter().chain(&event.kv).try_for_each(|kv| pair(out, kv, style))?;
        }
        Ok(())
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        for event in &self.events {
            writeln!(out, "\"Type\" : {}", event_type(event))?;
            event.prev_kv.iter().try_for_each(|kv| pair_fields(out, "Prev", kv, style))?;
            event.kv.iter().try_for_each(|kv| pair_fields(out, "", kv, style))?;
        }
        Ok(())
    }

    /// The field names differ from those of other responses, because etcd's Go client has its own type for
    /// watch responses.
    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.object("Header", |object| {
                object.header_fields(&self.header.unwrap_or_default());
            });
            json::list_or_null(object.name("Events"), &self.events, event_json);
            object.always("CompactRevision", self.compact_revision);
            object.always("Canceled", self.canceled);
            object.always("Created", self.created);
            store_client::json::write_string(object.name("CancelReason"), &self.cancel_reason);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns `PUT` or `DELETE`.
pub(in crate::v3) fn event_type(event: &Event) -> &'static str {
    event.r#type().as_str_name()
}

fn event_json(text: &mut String, event: &Event) {
    JsonObject::write(text, |object| {
        if event.r#type() != EventType::Put {
            object.always("type", event.r#type);
        }
        if let Some(kv) = &event.kv {
            pair_json(object.name("kv"), kv);
        }
        if let Some(kv) = &event.prev_kv {
            pair_json(object.name("prev_kv"), kv);
        }
    });
}

/// Writes a key and its value on separate lines.
fn pair(out: &mut dyn Write, kv: &KeyValue, style: Style) -> io::Result<()> {
    let mut line = |bytes: &[u8]| {
        if style.hex {
            bytes.iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"))?;
        } else {
            out.write_all(bytes)?;
        }
        out.write_all(b"\n")
    };
    if !style.value_only {
        line(&kv.key)?;
    }
    line(&kv.value)
}

fn pair_fields(out: &mut dyn Write, prefix: &str, kv: &KeyValue, style: Style) -> io::Result<()> {
    writeln!(out, "\"{prefix}Key\" : {}", quote(&kv.key))?;
    writeln!(out, "\"{prefix}CreateRevision\" : {}", kv.create_revision)?;
    writeln!(out, "\"{prefix}ModRevision\" : {}", kv.mod_revision)?;
    writeln!(out, "\"{prefix}Version\" : {}", kv.version)?;
    writeln!(out, "\"{prefix}Value\" : {}", quote(&kv.value))?;
    writeln!(out, "\"{prefix}Lease\" : {}", style.lease_id(kv.lease))
}

fn pair_json(text: &mut String, kv: &KeyValue) {
    JsonObject::write(text, |object| {
        object.bytes("key", &kv.key);
        object.value("create_revision", kv.create_revision);
        object.value("mod_revision", kv.mod_revision);
        object.value("version", kv.version);
        object.bytes("value", &kv.value);
        object.value("lease", kv.lease);
    });
}
