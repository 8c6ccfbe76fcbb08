//! Prints the responses of the `lease` commands in the output formats of etcdctl 3.

use std::io::{self, Write};

use etcd_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
};
use prost::Message as _;

use super::{
    PrintResponse, Style, header_fields,
    json::{self, JsonObject},
};
use crate::v3::quoted::quote;

impl PrintResponse for LeaseGrantResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "lease {:016x} granted with TTL({}s)", self.id, self.ttl)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        writeln!(out, "\"ID\" : {}\n\"TTL\" : {}", style.lease_id(self.id), self.ttl)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header_fields(&self.header.unwrap_or_default());
            object.always("ID", self.id);
            object.always("TTL", self.ttl);
            store_client::json::write_string(object.name("Error"), &self.error);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// A lease that was revoked.
pub(in crate::v3) struct Revoked {
    pub(in crate::v3) id: i64,
    pub(in crate::v3) response: LeaseRevokeResponse,
}

impl PrintResponse for Revoked {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "lease {:016x} revoked", self.id)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.response.header.as_ref(), style)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| object.header(self.response.header.as_ref()));
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.response.encode_to_vec())
    }
}

impl PrintResponse for LeaseKeepAliveResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "lease {:016x} keepalived with TTL({})", self.id, self.ttl)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        writeln!(out, "\"ID\" : {}\n\"TTL\" : {}", style.lease_id(self.id), self.ttl)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header_fields(&self.header.unwrap_or_default());
            object.always("ID", self.id);
            object.always("TTL", self.ttl);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// The result of `lease timetolive`.
pub(in crate::v3) struct TimeToLive {
    pub(in crate::v3) response: LeaseTimeToLiveResponse,
    /// Whether the attached keys were requested (`--keys`).
    pub(in crate::v3) keys: bool,
}

impl PrintResponse for TimeToLive {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        let lease = &self.response;
        if lease.granted_ttl == 0 && lease.ttl == -1 {
            return writeln!(out, "lease {:016x} already expired", lease.id);
        }
        write!(
            out,
            "lease {:016x} granted with TTL({}s), remaining({}s)",
            lease.id, lease.granted_ttl, lease.ttl
        )?;
        if self.keys {
            out.write_all(b", attached keys([")?;
            out.write_all(&lease.keys.join(&b' '))?;
            out.write_all(b"])")?;
        }
        writeln!(out)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        let lease = &self.response;
        header_fields(out, lease.header.as_ref(), style)?;
        writeln!(
            out,
            "\"ID\" : {}\n\"TTL\" : {}\n\"GrantedTTL\" : {}",
            style.lease_id(lease.id),
            lease.ttl,
            lease.granted_ttl
        )?;
        lease.keys.iter().try_for_each(|key| writeln!(out, "\"Key\" : {}", quote(key)))
    }

    fn json(&self, text: &mut String) {
        let lease = &self.response;
        JsonObject::write(text, |object| {
            object.header_fields(&lease.header.unwrap_or_default());
            object.always("id", lease.id);
            object.always("ttl", lease.ttl);
            object.always("granted-ttl", lease.granted_ttl);
            json::list_or_null(object.name("keys"), &lease.keys, |text, key| json::bytes(text, key));
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.response.encode_to_vec())
    }
}

impl PrintResponse for LeaseLeasesResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "found {} leases", self.leases.len())?;
        self.leases.iter().try_for_each(|lease| writeln!(out, "{:016x}", lease.id))
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        self.leases.iter().try_for_each(|lease| writeln!(out, "\"ID\" : {}", style.lease_id(lease.id)))
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header_fields(&self.header.unwrap_or_default());
            json::list(object.name("leases"), &self.leases, |text, lease| {
                JsonObject::write(text, |object| object.always("id", lease.id));
            });
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
