//! Creates the `member` directory of a new etcd cluster's member, with the keys and users of both APIs.
//!
//! The directory is that of a member which has just received a snapshot: its log has no entries. Unlike
//! `etcdutl snapshot restore`, this keeps the v2 keys, and needs none of etcd's programs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use anyhow::Result;
use prost::Message;
use serde_json::json;

use super::wal::{CRC, HARD_STATE, IDENTITY, SNAPSHOT, WalHardState, WalIdentity, WalRecord, WalSnapshot};
use super::{ConfState, EtcdSnapshot, Metadata, RestoredMember, SnapFile, keys};
use crate::etcd_files::bolt::{Bolt, Bucket, ElementVisitor, Layout};
use crate::keyspace::v2::Tree;

/// The Raft term of the snapshot.
const TERM: u64 = 1;
/// The buckets that are taken from the backup as they are.
const COPIED_BUCKETS: [&str; 8] =
    ["alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease", "members_removed"];

/// A member of the new cluster.
pub struct NewMember<'a> {
    pub cluster: u64,
    pub id: u64,
    /// All members, including this one.
    pub members: &'a [RestoredMember],
}

impl NewMember<'_> {
    /// Returns the Raft index of the snapshot. As in any new cluster, each member accounts for one entry.
    fn index(&self) -> u64 {
        self.members.len() as u64
    }

    fn voters(&self) -> ConfState {
        ConfState { voters: self.members.iter().map(|member| member.id).collect(), learners: Vec::new() }
    }
}

enum Contents<'a> {
    Copied(&'a Bolt, &'a str),
    New(BTreeMap<Vec<u8>, Vec<u8>>),
}

impl Bucket for Contents<'_> {
    fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()> {
        match self {
            Self::Copied(database, name) => {
                let copied = database.for_each(*name, &mut |key, value| anyhow::Ok(visit(key, value)?));
                copied.map(drop).map_err(io::Error::other)
            }
            Self::New(elements) => elements.iter().try_for_each(|(key, value)| visit(key, value)),
        }
    }
}

/// Fills the empty directory `dir` with the v3 data of `backup`, and with `tree`, which lists the members.
///
/// # Errors
/// Fails if the backup cannot be read, or a file cannot be written.
pub fn fill(dir: &Path, member: &NewMember<'_>, backup: &Bolt, tree: &Tree) -> Result<()> {
    let [snap, wal] = ["snap", "wal"].map(|name| dir.join(name));
    fs::create_dir(&snap)?;
    fs::create_dir(&wal)?;

    let mut database = BufWriter::new(File::create(snap.join("db"))?);
    write_database(member, backup, &mut database)?;
    database.flush()?;
    database.get_ref().sync_all()?;

    let files = [
        (snap.join(format!("{TERM:016x}-{:016x}.snap", member.index())), snapshot(member, tree)?),
        (wal.join(format!("{0:016x}-{0:016x}.wal", 0)), log(member)),
    ];
    for (path, contents) in &files {
        fs::write(path, contents)?;
        File::open(path)?.sync_all()?;
    }
    for dir in [snap.as_path(), wal.as_path(), dir] {
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

fn write_database(member: &NewMember<'_>, backup: &Bolt, to: &mut impl io::Write) -> Result<()> {
    let mut meta = BTreeMap::new();
    backup.for_each("meta", &mut |key, value| {
        meta.insert(key.to_vec(), value.to_vec());
        anyhow::Ok(())
    })?;
    let voters = json!({"voters": member.voters().voters, "auto_leave": false});
    meta.insert(b"confState".to_vec(), voters.to_string().into_bytes());
    meta.insert(b"consistent_index".to_vec(), member.index().to_be_bytes().to_vec());
    meta.insert(b"term".to_vec(), TERM.to_be_bytes().to_vec());

    // From 3.6 on, etcd reads its members from here, and not from the v2 keys.
    let members = member.members.iter().map(|RestoredMember { id, name, peer_urls }| {
        let json = json!({"id": id, "peerURLs": peer_urls, "name": name});
        (format!("{id:x}").into_bytes(), json.to_string().into_bytes())
    });

    let mut buckets = BTreeMap::from(COPIED_BUCKETS.map(|name| (name, Contents::Copied(backup, name))));
    buckets.insert("members", Contents::New(members.collect()));
    buckets.insert("meta", Contents::New(meta));
    let layout = Layout::new(buckets.iter().map(|(name, contents)| (*name, contents as &dyn Bucket)))?;
    Ok(layout.write(to)?)
}

fn snapshot(member: &NewMember<'_>, tree: &Tree) -> Result<Vec<u8>> {
    let metadata = Metadata { voters: Some(member.voters()), index: member.index(), term: TERM };
    let data = EtcdSnapshot { data: keys::write(tree)?, metadata: Some(metadata) }.encode_to_vec();
    Ok(SnapFile { crc: crc32c::crc32c(&data), data }.encode_to_vec())
}

fn log(member: &NewMember<'_>) -> Vec<u8> {
    let index = member.index();
    let records = [
        (CRC, Vec::new()),
        (IDENTITY, WalIdentity { member: member.id, cluster: member.cluster }.encode_to_vec()),
        // Every log of etcd begins with an empty snapshot.
        (SNAPSHOT, WalSnapshot::default().encode_to_vec()),
        (SNAPSHOT, WalSnapshot { index, term: TERM, members: Some(member.voters()) }.encode_to_vec()),
        (HARD_STATE, WalHardState { term: TERM, commit: index }.encode_to_vec()),
    ];

    let mut file = Vec::new();
    let mut crc = 0;
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        file.extend(WalRecord { kind, crc, data }.framed());
    }
    file
}
