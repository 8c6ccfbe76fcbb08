//! Prints the store's responses in each of the `--write-out` formats of etcdctl 3.
//!
//! Each response type implements all of its formats in one place: [`keys`] covers reads, writes, transactions
//! and watches, [`cluster`] covers alarms, endpoints and snapshots, and [`leases`], [`members`] and [`users`]
//! cover the rest.

pub(super) mod cluster;
mod json;
mod keys;
mod leases;
mod members;
mod table;
mod users;

use std::io::{self, Write};

use etcd_proto::etcdserverpb::ResponseHeader;

pub(super) use cluster::{EndpointHash, EndpointHealth, EndpointStatus, SnapshotStatus};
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
    /// An ASCII table, for members and endpoints.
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
    /// Keys and values in hexadecimal, in the simple format.
    pub(super) hex: bool,
    /// Values without their keys, in the simple format.
    pub(super) value_only: bool,
}

/// A response that can be printed in etcdctl's formats.
pub(super) trait PrintResponse {
    /// Writes the default, human-readable format.
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()>;

    /// Writes one line per field.
    fn fields(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Appends the response as JSON.
    fn json(&self, text: &mut String);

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
        WriteOutFormat::Fields => response.fields(out)?,
        WriteOutFormat::Json => {
            let mut text = String::new();
            response.json(&mut text);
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
fn header_fields(out: &mut dyn Write, header: Option<&ResponseHeader>) -> io::Result<()> {
    let header = header.copied().unwrap_or_default();
    writeln!(out, "\"ClusterID\" : {}", header.cluster_id)?;
    writeln!(out, "\"MemberID\" : {}", header.member_id)?;
    writeln!(out, "\"Revision\" : {}", header.revision)?;
    writeln!(out, "\"RaftTerm\" : {}", header.raft_term)
}
