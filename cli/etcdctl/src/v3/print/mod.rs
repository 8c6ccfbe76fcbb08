//! Prints the store's responses in each of the `--write-out` formats of etcdctl 3.
//!
//! Each response type implements all of its formats in one place: [`keys`] covers reads, writes, transactions
//! and watches, [`cluster`] covers alarms and endpoints, [`files`] covers snapshot files, and [`leases`],
//! [`members`] and [`users`] cover the rest.

pub(super) mod cluster;
mod files;
mod json;
mod keys;
mod leases;
mod members;
mod table;
mod users;

use std::io::{self, Write};

use etcd_proto::etcdserverpb::ResponseHeader;

pub(super) use cluster::{EndpointHash, EndpointHealth, EndpointStatus};
pub(super) use files::{FileHash, SnapshotStatus};
pub(super) use keys::event_type;
pub(super) use leases::{Revoked, TimeToLive};
pub(super) use members::{PrintedMemberChange, Replaced};
pub(super) use users::{Changed, NameList, RolePermissions, UserRoles, range_text};

use super::error::V3CommandError;

/// The value of `--write-out`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WriteOutFormat {
    /// Minimal text for people and shell scripts.
    #[default]
    Simple,
    /// A line for each field.
    Fields,
    /// One line of JSON, with keys and values in base64.
    Json,
    /// A table, for members and endpoints.
    Table,
    /// The response as a binary protobuf message.
    Protobuf,
}

impl WriteOutFormat {
    /// Parses a value of `--write-out`.
    pub(super) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "simple" => Self::Simple,
            "fields" => Self::Fields,
            "json" => Self::Json,
            "table" => Self::Table,
            "protobuf" => Self::Protobuf,
            _ => return None,
        })
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Style {
    pub(super) format: WriteOutFormat,
    /// Hexadecimal keys and values in the simple format, IDs in the fields format, and members in JSON.
    pub(super) hex: bool,
    /// Values without their keys, in the simple format.
    pub(super) value_only: bool,
}

impl Style {
    /// Formats the ID of a member or a cluster for the fields format.
    fn member_id(self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    /// Formats the ID of a lease for the fields format.
    fn lease_id(self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }
}

/// A response that can be printed in etcdctl's formats.
pub(super) trait PrintResponse {
    /// Writes the default, human-readable format.
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()>;

    /// Writes one line per field.
    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()>;

    /// Appends the response as JSON.
    fn json(&self, text: &mut String);

    /// Appends the response as JSON for `--hex`, which changes only the responses of `member`.
    fn hex_json(&self, text: &mut String) {
        self.json(text);
    }

    /// Returns the response as a table, or `None` if it does not support that format.
    fn table(&self) -> Option<table::Table> {
        None
    }

    /// Returns the encoded protobuf message, or `None` if the response does not support that format.
    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Prints a response in the selected format.
///
/// # Errors
/// Fails if the response does not support the format, or if writing to `out` fails.
pub(super) fn print(
    out: &mut dyn Write,
    response: &(impl PrintResponse + ?Sized),
    style: Style,
) -> Result<(), V3CommandError> {
    let unsupported = |name| V3CommandError::Unsupported(format!("{name} not supported as output format"));
    match style.format {
        WriteOutFormat::Simple => response.simple(out, style)?,
        WriteOutFormat::Fields => response.fields(out, style)?,
        WriteOutFormat::Json => {
            let mut text = String::new();
            if style.hex {
                response.hex_json(&mut text);
            } else {
                response.json(&mut text);
            }
            text.push('\n');
            out.write_all(text.as_bytes())?;
        }
        WriteOutFormat::Table => response.table().ok_or_else(|| unsupported("table"))?.print(out)?,
        WriteOutFormat::Protobuf => {
            out.write_all(&response.protobuf().ok_or_else(|| unsupported("protobuf"))?)?;
        }
    }
    Ok(())
}

/// Writes table rows as comma-separated lines, for the `simple` format.
fn rows(out: &mut dyn Write, rows: &[Vec<String>]) -> io::Result<()> {
    rows.iter().try_for_each(|row| writeln!(out, "{}", row.join(", ")))
}

/// Writes the response header in the `fields` format. A missing header is printed as zeros.
fn header_fields(out: &mut dyn Write, header: Option<&ResponseHeader>, style: Style) -> io::Result<()> {
    let header = header.copied().unwrap_or_default();
    writeln!(out, "\"ClusterID\" : {}", style.member_id(header.cluster_id))?;
    writeln!(out, "\"MemberID\" : {}", style.member_id(header.member_id))?;
    if header.revision > 0 {
        writeln!(out, "\"Revision\" : {}", header.revision)?;
    }
    writeln!(out, "\"RaftTerm\" : {}", header.raft_term)
}
