//! Prints the store's answers as etcdctl 3 does, in each of its formats.
//!
//! The formats of an answer stand side by side: [`keys`] for reads, writes, transactions and watches, [`leases`], and
//! [`members`], [`users`], and [`cluster`] for alarms, endpoints and snapshots.

mod cluster;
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
pub(super) enum AnswerFormat {
    /// For people and shell scripts: no more than was asked for.
    #[default]
    Simple,
    /// A line for each field.
    Fields,
    /// One line of JSON, with keys and values in base64.
    Json,
    /// A drawn table, for members and endpoints.
    Table,
    /// The answer as it came.
    Protobuf,
}

impl AnswerFormat {
    /// Reads etcdctl's name of a format.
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
    pub(super) format: AnswerFormat,
    /// Keys and values in hexadecimal, in the simple format.
    pub(super) hex: bool,
    /// Values without their keys, in the simple format.
    pub(super) value_only: bool,
}

/// An answer that can be printed.
pub(super) trait PrintAnswer {
    /// The format for people.
    fn simple(&self, out: &mut dyn Write, style: Style) -> io::Result<()>;

    /// A line for each field.
    fn fields(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Appends the answer as JSON.
    fn json(&self, text: &mut String);

    /// The answer as a table, if it has one.
    fn table(&self) -> Option<table::Table> {
        None
    }

    /// The answer as a protobuf message, if it is one.
    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Prints `answer`.
///
/// # Errors
/// The answer has no form in this format, or writing to `out` fails.
pub(super) fn print(
    out: &mut dyn Write,
    answer: &(impl PrintAnswer + ?Sized),
    style: Style,
) -> Result<(), V3CommandError> {
    let unsupported = |name| V3CommandError::Unsupported(format!("{name} not supported as output format"));
    match style.format {
        AnswerFormat::Simple => answer.simple(out, style)?,
        AnswerFormat::Fields => answer.fields(out)?,
        AnswerFormat::Json => {
            let mut text = String::new();
            answer.json(&mut text);
            text.push('\n');
            out.write_all(text.as_bytes())?;
        }
        AnswerFormat::Table => answer.table().ok_or_else(|| unsupported("table"))?.print(out)?,
        AnswerFormat::Protobuf => {
            out.write_all(&answer.protobuf().ok_or_else(|| unsupported("protobuf"))?)?;
        }
    }
    Ok(())
}

/// The rows of a table for the simple format.
fn rows(out: &mut dyn Write, rows: &[Vec<String>]) -> io::Result<()> {
    rows.iter().try_for_each(|row| writeln!(out, "{}", row.join(", ")))
}

/// The header's fields, also if there is none: then they are 0.
fn header_fields(out: &mut dyn Write, header: Option<&ResponseHeader>) -> io::Result<()> {
    let header = header.copied().unwrap_or_default();
    writeln!(out, "\"ClusterID\" : {}", header.cluster_id)?;
    writeln!(out, "\"MemberID\" : {}", header.member_id)?;
    writeln!(out, "\"Revision\" : {}", header.revision)?;
    writeln!(out, "\"RaftTerm\" : {}", header.raft_term)
}
