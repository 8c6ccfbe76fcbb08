//! Describes a change for the audit log. Each field that the log shows is named here, so that values,
//! passwords and their hashes never reach it. This module performs no I/O.

use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
use etcd_proto::etcdserverpb::response_op::Response as KvResponse;
use etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use serde_json::{Value, json};

use crate::api::key_text::key_text;
use crate::auth::change::UserChangeKind;
use crate::keyspace::v2::{Event, TreeOp};
use crate::keyspace::v3::request::{V3Op, V3Response};
use crate::state_machine::{MemberChange, revocations};
use crate::wire::v2::user_path;

/// The length at which a key or a name is cut off.
const MAX_TEXT_BYTES: usize = 4096;

/// The fields of a line that say what was changed.
pub(in crate::api) struct Change {
    action: String,
    fields: Vec<(&'static str, Value)>,
    writes: Option<Writes>,
}

/// The writes of a request to keys, in the shape of the request.
enum Writes {
    /// A read in a transaction.
    None,
    Key(Value),
    Txn {
        success: Vec<Writes>,
        failure: Vec<Writes>,
    },
}

impl Change {
    fn new<const N: usize>(action: &str, fields: [(&'static str, Value); N]) -> Change {
        Change { action: action.to_owned(), fields: fields.into(), writes: None }
    }

    fn of_keys(action: &str, writes: Writes) -> Change {
        Change { writes: Some(writes), ..Change::new(action, []) }
    }

    /// Describes a request of the v3 API. Returns `None` for the renewal of a lease, and for the store's own
    /// operations.
    pub(in crate::api) fn v3(op: &V3Op) -> Option<Change> {
        let action = op.name();
        Some(match op {
            V3Op::Put(put) => Change::of_keys(action, Writes::put(put)),
            V3Op::DeleteRange(delete) => Change::of_keys(action, Writes::delete(delete)),
            V3Op::Txn(txn) => Change::of_keys(action, Writes::txn(txn)),
            V3Op::Compact(compact) => Change::new(action, [("compacted", compact.revision.into())]),
            V3Op::GrantLease(grant) => {
                Change::new(action, [("lease", hex(grant.id)), ("ttl", grant.ttl_s.into())])
            }
            V3Op::RevokeLease(id) => Change::new(action, [("lease", hex(*id))]),
            V3Op::Users(change) => Change::v3_users(action, change.kind.as_ref()?),
            V3Op::RenewLease(_)
            | V3Op::ExpireLeases(_)
            | V3Op::RestartLeases(())
            | V3Op::CheckpointLeases(())
            | V3Op::ResumeLeases(_) => return None,
        })
    }

    fn v3_users(action: &str, kind: &UserChangeKind) -> Change {
        let user = |name: &str| ("user", text(name));
        let role = |name: &str| ("role", text(name));
        match kind {
            UserChangeKind::Enable(_) | UserChangeKind::Disable(()) | UserChangeKind::RenewSecret(_) => {
                Change::new(action, [])
            }
            UserChangeKind::AddUser(new) => Change::new(action, [user(&new.name)]),
            UserChangeKind::DeleteUser(name) => Change::new(action, [user(name)]),
            UserChangeKind::ChangePassword(change) => Change::new(action, [user(&change.name)]),
            UserChangeKind::GrantRole(grant) => Change::new(action, [user(&grant.user), role(&grant.role)]),
            UserChangeKind::RevokeRole(revoke) => {
                Change::new(action, [user(&revoke.name), role(&revoke.role)])
            }
            UserChangeKind::AddRole(name) | UserChangeKind::DeleteRole(name) => {
                Change::new(action, [role(name)])
            }
            UserChangeKind::GrantPermission(grant) => {
                let granted = grant.perm.clone().unwrap_or_default();
                let permission = range(granted.perm_type().as_str_name(), &granted.key, &granted.range_end);
                Change::new(action, [role(&grant.name), ("permission", permission)])
            }
            UserChangeKind::RevokePermission(revoke) => {
                let permission = range("NONE", &revoke.key, &revoke.range_end);
                Change::new(action, [role(&revoke.role), ("permission", permission)])
            }
        }
    }

    /// Describes a change of the v2 tree, which also holds the v2 users and the revoked certificates.
    pub(in crate::api) fn v2(op: &TreeOp) -> Change {
        let (verb, path) = match op {
            TreeOp::Create { path, .. } => ("Create", path),
            TreeOp::Set { path, .. } | TreeOp::Update { path, .. } | TreeOp::CompareAndSwap { path, .. } => {
                ("Set", path)
            }
            TreeOp::Delete { path, .. } | TreeOp::CompareAndDelete { path, .. } => ("Delete", path),
        };

        if let Some(revocation) = revocations::from_path(path) {
            return Change::new("CertificateRevoke", [("revoked", revocation.to_string().into())]);
        }
        if let Some(name) = path.strip_prefix("/2/users/") {
            return Change::new(&format!("V2User{verb}"), [("user", text(name))]);
        }
        if let Some(name) = path.strip_prefix("/2/roles/") {
            return Change::new(&format!("V2Role{verb}"), [("role", text(name))]);
        }
        if let TreeOp::Set { value, .. } = op
            && path == "/2/enabled"
        {
            return Change::new(if value == "true" { "V2AuthEnable" } else { "V2AuthDisable" }, []);
        }

        let mut write =
            range(if verb == "Delete" { "delete" } else { "put" }, user_path(path).as_bytes(), &[]);
        if let TreeOp::Delete { recursive: true, .. } = op {
            write["recursive"] = true.into();
        }
        Change::of_keys(&format!("V2{verb}"), Writes::Key(write))
    }

    pub(in crate::api) fn members(change: &MemberChange) -> Change {
        let member = |id: &u64| ("member", hex(id.cast_signed()));
        let urls = |urls: &[String]| ("peerUrls", urls.iter().map(text).collect());
        match change {
            MemberChange::Add { id, peer_urls, .. } => {
                Change::new("MemberAdd", [member(id), urls(peer_urls)])
            }
            MemberChange::Update { id, peer_urls } => {
                Change::new("MemberUpdate", [member(id), urls(peer_urls)])
            }
            MemberChange::Remove { id } => Change::new("MemberRemove", [member(id)]),
            MemberChange::Promote { id } => Change::new("MemberPromote", [member(id)]),
            MemberChange::Keep { id } => Change::new("MemberKeep", [member(id)]),
        }
    }

    /// Adds the revision, and leaves out the branches of a transaction that have not run.
    pub(in crate::api) fn add_v3_response(&mut self, response: &V3Response) {
        match response {
            V3Response::Kv(response) => {
                self.fields.push(("revision", response.revision().into()));
                if let Some(writes) = &mut self.writes {
                    writes.keep_executed(&response.head);
                }
            }
            V3Response::Revoked(revision) => self.fields.push(("revision", (*revision).into())),
            _ => {}
        }
    }

    /// Adds the index, and the name that the store has chosen for an in-order key.
    pub(in crate::api) fn add_v2_event(&mut self, event: &Event) {
        if let Some(Writes::Key(write)) = &mut self.writes {
            write["key"] = text(user_path(&event.node.path));
            self.fields.push(("index", event.index().into()));
        }
    }
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("action", &self.action)?;
        if let Some(writes) = &self.writes {
            map.serialize_entry("keys", &writes.keys())?;
        }
        for (name, value) in &self.fields {
            map.serialize_entry(name, value)?;
        }
        map.end()
    }
}

impl Writes {
    fn put(put: &PutRequest) -> Writes {
        let mut write = range("put", &put.key, &[]);
        if put.lease != 0 {
            write["lease"] = hex(put.lease);
        }
        Writes::Key(write)
    }

    fn delete(delete: &DeleteRangeRequest) -> Writes {
        Writes::Key(range("delete", &delete.key, &delete.range_end))
    }

    fn txn(txn: &TxnRequest) -> Writes {
        let step = |op: &RequestOp| match &op.request {
            Some(TxnOp::RequestPut(put)) => Writes::put(put),
            Some(TxnOp::RequestDeleteRange(delete)) => Writes::delete(delete),
            Some(TxnOp::RequestTxn(txn)) => Writes::txn(txn),
            Some(TxnOp::RequestRange(_)) | None => Writes::None,
        };
        Writes::Txn {
            success: txn.success.iter().map(step).collect(),
            failure: txn.failure.iter().map(step).collect(),
        }
    }

    fn keep_executed(&mut self, response: &KvResponse) {
        match (self, response) {
            (Writes::Key(write), KvResponse::ResponseDeleteRange(delete)) => {
                write["deleted"] = delete.deleted.into();
            }
            (Writes::Txn { success, failure }, KvResponse::ResponseTxn(txn)) => {
                let (executed, skipped) = if txn.succeeded { (success, failure) } else { (failure, success) };
                skipped.clear();
                for (step, response) in executed.iter_mut().zip(&txn.responses) {
                    if let Some(response) = &response.response {
                        step.keep_executed(response);
                    }
                }
            }
            _ => {}
        }
    }

    fn keys(&self) -> Vec<&Value> {
        match self {
            Writes::None => Vec::new(),
            Writes::Key(write) => vec![write],
            Writes::Txn { success, failure } => {
                success.iter().chain(failure).flat_map(Writes::keys).collect()
            }
        }
    }
}

fn range(kind: &str, key: &[u8], range_end: &[u8]) -> Value {
    let mut range = json!({"type": kind, "key": text(key)});
    if !range_end.is_empty() {
        range["rangeEnd"] = text(range_end);
    }
    range
}

/// Formats the ID of a lease or a member as etcdctl does.
fn hex(id: i64) -> Value {
    format!("{id:x}").into()
}

/// Converts a key or a name to a string, and marks where a long one is cut off.
fn text(bytes: impl AsRef<[u8]>) -> Value {
    let bytes = bytes.as_ref();
    let mut text = key_text(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]);
    if bytes.len() > MAX_TEXT_BYTES {
        text += r"\...";
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_get_different_text() {
        assert_eq!(text(b"a\xff\xc3\xa9"), r"a\xffé");
        assert_eq!(text(r"a\xffé"), r"a\\xffé");
        assert_eq!(text("k".repeat(MAX_TEXT_BYTES + 1)), "k".repeat(MAX_TEXT_BYTES) + r"\...");
    }
}
