//! The formats in which a member stores and exports its data. `docs/dev/disk.md` describes the files.
//!
//! | Module | Contents | When it is written |
//! |---|---|---|
//! | [`raft_log`] | Raft's entries and hard state | before a write is acknowledged |
//! | [`checkpoint`] | the v2 keyspace, the members and the alarms at an applied index | in the background |
//! | [`segments`] | the revisions of the v3 keyspace | in the background |
//! | [`snapshot`] | the whole state, as a stream | for a member that lags behind the log |
//! | [`backup`] | the whole state, in etcd's format | when a client asks for it |

pub mod backup;
pub mod checkpoint;
pub(crate) mod damage;
pub mod fingerprint;
pub mod raft_log;
pub mod segments;
pub mod snapshot;
