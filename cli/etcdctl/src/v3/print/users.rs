//! Prints the responses of the `user`, `role` and `auth` commands in the output formats of etcdctl 3.

use std::io::{self, Write};

use etcd_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
        AuthUserGetResponse, AuthUserListResponse, ResponseHeader,
    },
};
use prost::Message as _;
use store_client::{json::write_string, v3::end_of_prefix};

use super::{PrintResponse, Style, header_fields, json::JsonObject};
use crate::v3::{quoted::quote, users::ROOT};

/// The confirmation of a change to a user, a role or the leader. The store's response contains only a header.
pub(in crate::v3) struct Changed {
    text: String,
    header: Option<ResponseHeader>,
}

impl Changed {
    /// Creates a confirmation. `text` describes the change in the `simple` format.
    pub(in crate::v3) fn new(text: String, header: Option<ResponseHeader>) -> Self {
        Self { text, header }
    }
}

impl PrintResponse for Changed {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "{}", self.text)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| object.header(self.header.as_ref()));
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        // All of these responses have the header as their first field, so they encode identically.
        Some(AuthEnableResponse { header: self.header }.encode_to_vec())
    }
}

impl PrintResponse for AuthStatusResponse {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "Authentication Status: {}\nAuthRevision: {}", self.enabled, self.auth_revision)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        writeln!(out, "\"Enabled\" : {}\n\"AuthRevision\" : {}", self.enabled, self.auth_revision)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.value("enabled", self.enabled);
            object.value("authRevision", self.auth_revision);
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// The names of all users, or of all roles.
pub(in crate::v3) struct NameList {
    header: Option<ResponseHeader>,
    names: Vec<String>,
    /// The field's name in JSON.
    field: &'static str,
}

impl NameList {
    pub(in crate::v3) fn users(answer: AuthUserListResponse) -> Self {
        Self { header: answer.header, names: answer.users, field: "users" }
    }

    pub(in crate::v3) fn roles(answer: AuthRoleListResponse) -> Self {
        Self { header: answer.header, names: answer.roles, field: "roles" }
    }
}

impl PrintResponse for NameList {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        self.names.iter().try_for_each(|name| writeln!(out, "{name}"))
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.header.as_ref(), style)?;
        name_fields(out, self.field, &self.names)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.header.as_ref());
            object.list(self.field, &self.names, |text, name| write_string(text, name));
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        // The user list and role list responses encode identically.
        Some(AuthUserListResponse { header: self.header, users: self.names.clone() }.encode_to_vec())
    }
}

/// Writes a field with several names, such as `"Roles" : "a" "b"`.
fn name_fields(out: &mut dyn Write, field: &str, names: &[String]) -> io::Result<()> {
    let (first, rest) = field.split_at(1);
    write!(out, "\"{}{rest}\" :", first.to_uppercase())?;
    names.iter().try_for_each(|name| write!(out, " {}", quote(name.as_bytes())))?;
    writeln!(out)
}

pub(in crate::v3) struct UserRoles {
    pub(in crate::v3) name: String,
    pub(in crate::v3) answer: AuthUserGetResponse,
}

impl PrintResponse for UserRoles {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        let roles: String = self.answer.roles.iter().flat_map(|role| [" ", role]).collect();
        writeln!(out, "User: {}\nRoles:{roles}", self.name)
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.answer.header.as_ref(), style)?;
        name_fields(out, "roles", &self.answer.roles)
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.answer.header.as_ref());
            object.list("roles", &self.answer.roles, |text, role| write_string(text, role));
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

/// A role and its permissions.
pub(in crate::v3) struct RolePermissions {
    pub(in crate::v3) role: String,
    pub(in crate::v3) answer: AuthRoleGetResponse,
}

impl PrintResponse for RolePermissions {
    fn simple(&self, out: &mut dyn Write, _: Style) -> io::Result<()> {
        writeln!(out, "Role {}", self.role)?;
        // Each section omits the opposite permission type, so read-write permissions appear in both.
        for (title, excluded) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
            writeln!(out, "{title}")?;
            // The root role has access to all keys without any permission.
            if self.role == ROOT && self.answer.perm.is_empty() {
                writeln!(out, "\t{}", range_text(b"", b"\0"))?;
            }
            for permission in self.answer.perm.iter().filter(|one| one.perm_type() != excluded) {
                writeln!(out, "\t{}", keys(permission))?;
            }
        }
        Ok(())
    }

    fn fields(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        header_fields(out, self.answer.header.as_ref(), style)?;
        self.answer.perm.iter().try_for_each(|one| {
            // etcdctl prints two spaces here.
            writeln!(out, "\"PermType\" :  {}", one.perm_type().as_str_name())?;
            writeln!(out, "\"Key\" : {}\n\"RangeEnd\" : {}", quote(&one.key), quote(&one.range_end))
        })
    }

    fn json(&self, text: &mut String) {
        JsonObject::write(text, |object| {
            object.header(self.answer.header.as_ref());
            object.list("perm", &self.answer.perm, |text, one| {
                JsonObject::write(text, |object| {
                    object.value("permType", one.perm_type);
                    object.bytes("key", &one.key);
                    object.bytes("range_end", &one.range_end);
                });
            });
        });
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

/// Formats the key range of a permission as etcdctl does.
fn keys(permission: &Permission) -> String {
    let Permission { key, range_end, .. } = permission;
    let name = String::from_utf8_lossy(key);
    if range_end.is_empty() {
        return name.into_owned();
    }
    let is_prefix = !key.is_empty() && end_of_prefix(key) == **range_end;
    let prefix = if is_prefix { format!(" (prefix {name})") } else { String::new() };
    range_text(key, range_end) + &prefix
}

/// Formats a key range. As in etcdctl, an open-ended range has no closing bracket.
pub(in crate::v3) fn range_text(key: &[u8], range_end: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    match range_end {
        [0] => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", String::from_utf8_lossy(end)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_permission_are_shown_as_etcdctl_does() {
        let formatted = |key: &'static str, end: &'static str| {
            keys(&Permission { key: key.into(), range_end: end.into(), ..Permission::default() })
        };
        assert_eq!(formatted("/a", ""), "/a");
        assert_eq!(formatted("/a/", "/a0"), "[/a/, /a0) (prefix /a/)");
        assert_eq!(formatted("a", "c"), "[a, c)");
        assert_eq!(formatted("a", "\0"), "[a, <open ended>");
    }
}
