//! The replicated commands that Raft log entries contain, and their encoding.
//!
//! An entry's data is a version byte followed by a [`CommandWithId`]. Version 1 uses postcard, which encodes
//! an enum as the index of its variant, so variants may only be appended. Version 2 is the request ID (member
//! and number, big-endian) followed by a v3 request in protobuf, as the client sent it. A golden test pins
//! both encodings.

use std::fmt;

use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::keyspace::v2::{Digest, TreeOp};
use crate::keyspace::v3;

/// The version of commands in postcard.
const POSTCARD: u8 = 1;
/// The version of commands in protobuf: those of the v3 API.
const PROTOBUF: u8 = 2;

/// Identifies the request that an entry came from. Ids are unique among all requests of a member, also across
/// restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId {
    /// The member that received the request.
    pub member: u64,
    /// The request's number on that member. The upper half is chosen at random on every start.
    pub number: u64,
}

/// A command and the request it came from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommandWithId {
    /// The request that waits for the result.
    pub id: RequestId,
    pub command: Command,
}

/// An operation that all members apply in the same order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// An operation on the v2 keyspace.
    V2(TreeOp),
    /// A member publishes its name and its client URLs.
    Publish {
        member: u64,
        name: String,
        /// The member's advertised client URLs.
        client_urls: Vec<String>,
    },
    /// Sets the cluster version, which all members have agreed on.
    SetClusterVersion(String),
    /// Removes all nodes that have expired by the leader's clock. Leaders write [`Command::Expire`] instead;
    /// this one may still be in existing logs.
    Sync {
        /// The leader's clock, in nanoseconds of Unix time.
        now_ns: i64,
    },
    /// A consistency check, in which members compare their state with the leader's. It holds the leader's
    /// digest from an earlier check, or `None` if the leader has not applied a check yet.
    Check(Option<StateMark>),
    /// Raises or clears an alarm of a member.
    Alarm {
        member: u64,
        kind: AlarmKind,
        /// Whether the alarm is raised rather than cleared.
        raise: bool,
        /// A description of the problem and its fix, for the operator. It is ignored when clearing.
        text: String,
    },
    /// Removes nodes that have expired by the leader's clock, up to a limit, so that applying the entry does
    /// not delay other requests for long.
    Expire {
        /// The leader's clock, in nanoseconds of Unix time.
        now_ns: i64,
        /// The maximum number of nodes to remove. It is part of the entry so that all members remove the same
        /// nodes, whatever their version.
        most: u32,
    },
    /// Changes the member list. This is only allowed in a cluster that serves the v3 API, because members
    /// whose release predates that API stop when they encounter it.
    Members(MemberChange),
    /// A request to the v3 keyspace.
    #[serde(skip)]
    V3(Box<v3::request::V3Request>),
}

impl Command {
    /// Returns the command's API and its name, which is etcd's where etcd has an equivalent: an HTTP method
    /// for v2, or a request type for v3.
    pub fn name(&self) -> (&'static str, &'static str) {
        match self {
            Command::V2(TreeOp::Create { in_order: true, .. }) => ("v2", "POST"),
            Command::V2(TreeOp::Delete { .. } | TreeOp::CompareAndDelete { .. }) => ("v2", "DELETE"),
            Command::V2(_) => ("v2", "PUT"),
            Command::Sync { .. } | Command::Expire { .. } => ("v2", "SYNC"),
            Command::V3(request) => ("v3", request.op.as_ref().map_or("unknown", |op| op.name())),
            Command::Publish { .. } => ("v3", "ClusterMemberAttrSet"),
            Command::SetClusterVersion(_) => ("v3", "ClusterVersionSet"),
            Command::Alarm { .. } => ("v3", "Alarm"),
            Command::Members(_) => ("v3", "Members"),
            Command::Check(_) => ("v3", "Check"),
        }
    }
}

/// The kind of an alarm. The kinds are the same as in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// Either the member's disk is full and it accepts no writes, or its v3 keyspace exceeds the quota
    /// ([`OVER_QUOTA`](crate::state_machine::OVER_QUOTA)).
    NoSpace,
    /// The member's state differs from the leader's.
    Corrupt,
}

impl fmt::Display for AlarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        })
    }
}

/// The digest of a state and the index of the last entry applied to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMark {
    /// The raft index.
    pub index: u64,
    pub digest: Digest,
}

/// A change of the list of members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a member, initially as a learner.
    Add {
        /// The new member's ID, which must never have been used.
        id: u64,
        /// The URLs at which other members reach it, sorted.
        peer_urls: Vec<String>,
        /// Whether it stays a learner until a client promotes it.
        stays_learner: bool,
    },
    /// Removes a member permanently.
    Remove { id: u64 },
    /// Replaces a member's peer URLs.
    Update {
        id: u64,
        /// The URLs at which other members reach it, sorted.
        peer_urls: Vec<String>,
    },
    /// Promotes a learner to a voter.
    Promote { id: u64 },
    /// Cancels a pending removal, because the remaining members would have no quorum. Only the leader
    /// proposes this, and only while no Raft configuration change is in progress.
    Keep { id: u64 },
}

/// Why the data of an entry cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by a newer version of the store.
    #[error(
        "command of version {0}, but this binary supports only versions up to {PROTOBUF}; another member \
         may run a newer release: upgrade this member"
    )]
    Version(u8),
    /// The bytes are not a valid command.
    #[error("damaged command")]
    Damaged,
}

/// The initial buffer for a command, large enough for most, so that it rarely has to grow.
const INITIAL_CAPACITY: usize = 256;

/// Returns the approximate size of a part of a command in the log.
pub fn encoded_len(part: &impl Serialize) -> usize {
    postcard::serialized_size(part).expect("postcard can encode any command")
}

impl CommandWithId {
    /// Encodes the data of an entry.
    pub fn encode(&self) -> Vec<u8> {
        if let Command::V3(request) = &self.command {
            let mut bytes = Vec::with_capacity(1 + size_of::<RequestId>() + request.encoded_len());
            bytes.push(PROTOBUF);
            bytes.extend(self.id.member.to_be_bytes());
            bytes.extend(self.id.number.to_be_bytes());
            request.encode(&mut bytes).expect("encoding into a Vec cannot fail");
            return bytes;
        }

        let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
        bytes.push(POSTCARD);
        postcard::serialize_with_flavor(self, bytes).expect("postcard can encode any command")
    }

    /// Whether the data of an entry is a request to the v3 keyspace.
    pub fn is_v3(data: &[u8]) -> bool {
        data.first() == Some(&PROTOBUF)
    }

    /// Decodes only the request ID in the data of an entry.
    pub fn decode_id(data: &[u8]) -> Option<RequestId> {
        match data.split_first()? {
            (&POSTCARD, body) => postcard::take_from_bytes(body).ok().map(|(id, _)| id),
            (&PROTOBUF, body) => split_id(body).map(|(id, _)| id),
            _ => None,
        }
    }

    /// Decodes only what the data of an entry means for lease renewals. It skips the keys and values.
    pub fn decode_lease_effect(data: &[u8]) -> LeaseEffect {
        let Some((&PROTOBUF, body)) = data.split_first() else {
            return LeaseEffect::Attaches { leases: Vec::new(), user: None };
        };
        match split_id(body).and_then(|(_, body)| LeaseFields::decode(body).ok()) {
            Some(LeaseFields { users: Some(()), .. }) | None => LeaseEffect::MayForbidRenewals,
            Some(LeaseFields { revoke_lease: Some(lease), .. }) => LeaseEffect::Revokes(lease),
            Some(LeaseFields { put, txn, user, .. }) => {
                let mut leases = Vec::new();
                OpLeases { put, txn }.add_to(&mut leases);
                LeaseEffect::Attaches { leases, user }
            }
        }
    }

    /// Decodes the data of an entry.
    ///
    /// # Errors
    /// Returns [`DecodeError`]; the member must stop, because skipping a committed entry would make its state
    /// differ from that of the others.
    pub fn decode(data: &[u8]) -> Result<CommandWithId, DecodeError> {
        match data.split_first() {
            Some((&POSTCARD, body)) => postcard::from_bytes(body).map_err(|_| DecodeError::Damaged),
            Some((&PROTOBUF, body)) => {
                let (id, body) = split_id(body).ok_or(DecodeError::Damaged)?;
                let request = v3::request::V3Request::decode(body).map_err(|_| DecodeError::Damaged)?;
                Ok(CommandWithId { id, command: Command::V3(Box::new(request)) })
            }
            Some((&version, _)) => Err(DecodeError::Version(version)),
            None => Err(DecodeError::Damaged),
        }
    }
}

/// How a command can keep a client from renewing a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseEffect {
    /// On behalf of `user`, it may attach keys to these leases. A user who may not write those keys cannot
    /// renew them any more.
    Attaches {
        leases: Vec<i64>,
        user: Option<String>,
    },
    Revokes(i64),
    /// It changes the users, and may enable authentication.
    MayForbidRenewals,
}

/// The fields of a [`v3::request::V3Request`] that determine its [`LeaseEffect`].
#[derive(prost::Message)]
struct LeaseFields {
    #[prost(message, optional, tag = "2")]
    put: Option<PutLease>,
    #[prost(message, optional, tag = "4")]
    txn: Option<TxnLeases>,
    #[prost(sfixed64, optional, tag = "7")]
    revoke_lease: Option<i64>,
    #[prost(string, optional, tag = "11")]
    user: Option<String>,
    #[prost(message, optional, tag = "12")]
    users: Option<()>,
}

/// The lease of a `PutRequest`.
#[derive(prost::Message)]
struct PutLease {
    #[prost(int64, tag = "3")]
    lease: i64,
}

/// The branches of a `TxnRequest`.
#[derive(prost::Message)]
struct TxnLeases {
    #[prost(message, repeated, tag = "2")]
    success: Vec<OpLeases>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<OpLeases>,
}

/// The variants of a `RequestOp` that can name a lease.
#[derive(prost::Message)]
struct OpLeases {
    #[prost(message, optional, tag = "2")]
    put: Option<PutLease>,
    #[prost(message, optional, tag = "4")]
    txn: Option<TxnLeases>,
}

impl OpLeases {
    fn add_to(&self, leases: &mut Vec<i64>) {
        leases.extend(self.put.as_ref().map(|put| put.lease).filter(|lease| *lease != 0));
        if let Some(txn) = &self.txn {
            txn.success.iter().chain(&txn.failure).for_each(|op| op.add_to(leases));
        }
    }
}

/// Splits the body of a command in protobuf into the request ID and the request.
fn split_id(body: &[u8]) -> Option<(RequestId, &[u8])> {
    let (member, body) = body.split_first_chunk()?;
    let (number, body) = body.split_first_chunk()?;
    Some((RequestId { member: u64::from_be_bytes(*member), number: u64::from_be_bytes(*number) }, body))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fmt::Write as _;

    use etcd_proto::etcdserverpb::PutRequest;
    use proptest::prelude::*;

    use super::*;
    use crate::keyspace::v2::hash::Hasher;
    use crate::keyspace::v3::request::{GrantLease, V3Op};

    fn v3(now_ns: i64, op: V3Op) -> Command {
        Command::V3(Box::new(v3::request::V3Request::internal(now_ns, op)))
    }

    fn sample() -> Vec<Command> {
        vec![
            Command::V2(TreeOp::Set {
                path: "/1/a".into(),
                dir: false,
                value: "1".into(),
                expires_ns: Some(-2),
                refresh: false,
            }),
            Command::V2(TreeOp::Create {
                path: "/1/q".into(),
                dir: true,
                value: String::new(),
                expires_ns: None,
                in_order: true,
            }),
            Command::V2(TreeOp::Update {
                path: "/1/a".into(),
                value: "2".into(),
                expires_ns: None,
                refresh: true,
            }),
            Command::V2(TreeOp::CompareAndSwap {
                path: "/1/a".into(),
                prev_value: Some("1".into()),
                prev_index: Some(300),
                value: "2".into(),
                expires_ns: None,
                refresh: false,
            }),
            Command::V2(TreeOp::Delete { path: "/1/a".into(), dir: false, recursive: true }),
            Command::V2(TreeOp::CompareAndDelete {
                path: "/1/a".into(),
                prev_value: None,
                prev_index: Some(1),
            }),
            Command::Publish { member: 1, name: "n1".into(), client_urls: vec!["http://a:1".into()] },
            Command::SetClusterVersion("3.2.0".into()),
            Command::Sync { now_ns: 1_000_000_000 },
            Command::Check(None),
            Command::Check(Some(StateMark { index: 300, digest: Hasher::default().finish() })),
            Command::Alarm { member: 1, kind: AlarmKind::NoSpace, raise: true, text: "full".into() },
            Command::Alarm { member: 1, kind: AlarmKind::Corrupt, raise: false, text: String::new() },
            Command::Expire { now_ns: 1_000_000_000, most: 1000 },
            Command::Members(MemberChange::Add {
                id: 300,
                peer_urls: vec!["http://a:1".into()],
                stays_learner: true,
            }),
            Command::Members(MemberChange::Remove { id: 300 }),
            Command::Members(MemberChange::Update { id: 300, peer_urls: vec!["http://a:1".into()] }),
            Command::Members(MemberChange::Promote { id: 300 }),
            Command::Members(MemberChange::Keep { id: 300 }),
            v3(0, V3Op::Put(PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() })),
            v3(5, V3Op::GrantLease(GrantLease { id: 7, ttl_s: 60 })),
            v3(5, V3Op::RestartLeases(())),
        ]
    }

    /// The encoding must not change: entries are on disk, and members of different versions exchange them.
    #[test]
    fn the_encoding_of_each_command_is_unchanged() {
        let golden = [
            "0107090000042f312f61000131010300",
            "0107090001042f312f7101000001",
            "0107090002042f312f6101320001",
            "0107090003042f312f6101013101ac0201320000",
            "0107090004042f312f610001",
            "0107090005042f312f61000101",
            "0107090101026e31010a687474703a2f2f613a31",
            "0107090205332e322e30",
            "0107090380a8d6b907",
            "0107090400",
            "0107090401ac02f9f4de8efff0d8d2b382a987c7bd97f1e2c403",
            "010709050100010466756c6c",
            "0107090501010000",
            "0107090680a8d6b907e807",
            "0107090700ac02010a687474703a2f2f613a3101",
            "0107090701ac02",
            "0107090702ac02010a687474703a2f2f613a31",
            "0107090703ac02",
            "0107090704ac02",
            "020000000000000007000000000000000912060a0161120131",
            "0200000000000000070000000000000009090500000000000000320b090700000000000000103c",
            "02000000000000000700000000000000090905000000000000005200",
        ];
        let id = RequestId { member: 7, number: 9 };
        let hex = |bytes: Vec<u8>| {
            bytes.iter().fold(String::new(), |mut hex, byte| {
                let _ = write!(hex, "{byte:02x}");
                hex
            })
        };
        let written: Vec<String> =
            sample().into_iter().map(|command| hex(CommandWithId { id, command }.encode())).collect();
        assert_eq!(written, golden);
    }

    #[test]
    fn an_encoded_command_decodes_to_itself() {
        for command in sample() {
            let entry = CommandWithId { id: RequestId { member: u64::MAX, number: 1 << 40 }, command };
            assert_eq!(CommandWithId::decode(&entry.encode()).unwrap(), entry);
        }
    }

    #[test]
    fn other_versions_are_refused_by_number() {
        assert_eq!(CommandWithId::decode(&[3, 0, 0]), Err(DecodeError::Version(3)));
        assert_eq!(CommandWithId::decode(&[]), Err(DecodeError::Damaged));
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = CommandWithId::decode(&data);
        }

        #[test]
        fn arbitrary_strings_round_trip(
            path in ".*",
            value in ".*",
            expires_ns in any::<Option<i64>>(),
            number in any::<u64>(),
        ) {
            let command = Command::V2(TreeOp::Set { path, dir: false, value, expires_ns, refresh: true });
            let envelope = CommandWithId { id: RequestId { member: 1, number }, command };
            prop_assert_eq!(CommandWithId::decode(&envelope.encode()).unwrap(), envelope);
        }
    }
}
