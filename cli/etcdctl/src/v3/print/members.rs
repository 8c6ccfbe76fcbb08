//! Prints the results of the `member` commands in the output formats of etcdctl 3.

use std::io::{self, Write};

use etcd_proto::etcdserverpb::{
    Member, MemberAddResponse, MemberListResponse, MemberRemoveResponse, ResponseHeader,
};
use prost::Message as _;

use super::{PrintResponse, Style, header_fields, json::JsonObject, rows, table::Table};
use crate::v3::quoted::quote;

impl PrintResponse for MemberListResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        rows(out, &self.members.iter().map(cells).collect::<Vec<_>>())
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        fields(out, self.header.as_ref(), &self.members, style)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.list("members", &self.members, member_json);
        });
    }

    fn hex_json(&self, text: &mut String) {
        hex_json(text, self.header, None, &self.members);
    }

    fn table(&self) -> Option<Table> {
        Some(table(&self.members))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// The result of adding, removing, updating or promoting a member.
#[derive(Debug)]
pub(in crate::v3) struct PrintedMemberChange {
    /// The verb phrase for the message, such as `removed from`.
    action: &'static str,
    id: u64,
    header: Option<ResponseHeader>,
    /// The member list after the change.
    members: Vec<Member>,
    /// The new member, for `member add`.
    pub(in crate::v3) added: Option<Member>,
    /// The environment variables with which to start the new member.
    pub(in crate::v3) settings: Vec<(&'static str, String)>,
}

impl PrintedMemberChange {
    /// Creates a result without a new member.
    pub(in crate::v3) fn new(
        action: &'static str,
        id: u64,
        header: Option<ResponseHeader>,
        members: Vec<Member>,
    ) -> Self {
        Self { action, id, header, members, added: None, settings: Vec::new() }
    }
}

impl PrintResponse for PrintedMemberChange {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        let cluster = self.header.map_or(0, |header| header.cluster_id);
        writeln!(out, "Member {:>16x} {} cluster {cluster:>16x}", self.id, self.action)?;
        if !self.settings.is_empty() {
            writeln!(out)?;
        }
        print_settings(out, &self.settings)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        fields(out, self.header.as_ref(), &self.members, style)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            if let Some(member) = &self.added {
                member_json(object.name("member"), member);
            }
            object.list("members", &self.members, member_json);
        });
    }

    fn hex_json(&self, text: &mut String) {
        hex_json(text, self.header, self.added.as_ref(), &self.members);
    }

    fn table(&self) -> Option<Table> {
        Some(table(&self.members))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        let header = self.header;
        let members = self.members.clone();
        Some(match self.added.clone() {
            Some(member) => MemberAddResponse { header, member: Some(member), members }.encode_to_vec(),
            // The update and promote responses have the same fields as this one.
            None => MemberRemoveResponse { header, members }.encode_to_vec(),
        })
    }
}

/// The result of `member replace`.
#[derive(Debug)]
pub(in crate::v3) struct Replaced {
    /// The dead member's id, unless it was removed before.
    pub(in crate::v3) removed: Option<u64>,
    /// The new member's id.
    pub(in crate::v3) added: u64,
    /// The environment variables with which to start the new member.
    pub(in crate::v3) settings: Vec<(&'static str, String)>,
}

impl PrintResponse for Replaced {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        print_settings(out, &self.settings)
    }

    fn fields(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        print_settings(out, &self.settings)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            if let Some(removed) = self.removed {
                object.text("removed", &format!("{removed:x}"));
            }
            object.text("added", &format!("{:x}", self.added));
            object.object("settings", |object| {
                self.settings.iter().for_each(|(name, value)| object.text(name, value));
            });
        });
    }
}

/// Writes variables in the syntax of an environment file.
fn print_settings(out: &mut dyn Write, settings: &[(&'static str, String)]) -> io::Result<()> {
    settings.iter().try_for_each(|(name, value)| writeln!(out, "{name}={}", quote(value.as_bytes())))
}

fn fields(
    out: &mut dyn Write,
    header: Option<&ResponseHeader>,
    members: &[Member],
    style: Style,
) -> io::Result<()> {
    header_fields(out, header, style)?;
    for member in members {
        writeln!(
            out,
            "\"ID\" : {}\n\"Name\" : {}",
            style.member_id(member.id),
            quote(member.name.as_bytes())
        )?;
        for (name, urls) in [("PeerURL", &member.peer_ur_ls), ("ClientURL", &member.client_ur_ls)] {
            urls.iter().try_for_each(|url| writeln!(out, "\"{name}\" : {}", quote(url.as_bytes())))?;
        }
        writeln!(out, "\"IsLearner\" : {}\n", member.is_learner)?;
    }
    Ok(())
}

fn member_json(text: &mut String, member: &Member) {
    JsonObject::write(text, |object| {
        object.value("ID", member.id);
        member_details(object, member);
    });
}

/// Writes the fields that follow a member's ID.
fn member_details(object: &mut JsonObject<'_>, member: &Member) {
    let url = |text: &mut String, url: &String| store_client::json::write_string(text, url);
    object.text("name", &member.name);
    object.list("peerURLs", &member.peer_ur_ls, url);
    object.list("clientURLs", &member.client_ur_ls, url);
    object.value("isLearner", member.is_learner);
}

/// Appends a response with its IDs as hexadecimal strings. Many JSON parsers round numbers of 64 bits.
fn hex_json(text: &mut String, header: Option<ResponseHeader>, added: Option<&Member>, members: &[Member]) {
    let header = header.unwrap_or_default();
    let write_member = |text: &mut String, member: &Member| {
        JsonObject::write(text, |object| {
            object.text("ID", &format!("{:x}", member.id));
            member_details(object, member);
        });
    };
    JsonObject::write(text, |object| {
        object.object("header", |object| {
            object.text("cluster_id", &format!("{:x}", header.cluster_id));
            object.text("member_id", &format!("{:x}", header.member_id));
            object.value("revision", header.revision);
            object.value("raft_term", header.raft_term);
        });
        if let Some(member) = added {
            write_member(object.name("member"), member);
        }
        object.list("members", members, write_member);
    });
}

fn table(members: &[Member]) -> Table {
    let header = &["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
    Table { header, rows: members.iter().map(cells).collect() }
}

fn cells(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}
