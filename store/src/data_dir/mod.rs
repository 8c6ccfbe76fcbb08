//! Opens and validates a member's data directory, or creates it at the first start.
//!
//! [`keyspace`] opens the v3 keyspace, which may lag behind the raft log. [`restore`] creates the directory
//! of a new member from a [`source`], and [`offline`] reads a directory without starting its member.
//! [`cutover`] converts the directories of a whole cluster from or to those of etcd.

pub mod cutover;
mod etcd_guard;
mod force_new_cluster;
mod keyspace;
pub(crate) mod mark;
pub mod offline;
pub(crate) mod replay;
pub mod restore;
mod source;

use std::fs;
use std::sync::Arc;

use anyhow::{Context, bail};
use parking_lot::Mutex;

use self::mark::Marker;
use crate::config::{Config, Url};
use crate::consensus::raft_node::{self, LogAlignment, LogMismatch, RaftNodeError};
use crate::etcd_files::etcd_dir;
use crate::keyspace::v2::Tree;
use crate::os::dirs::{lock_dir, make_dirs, sync_dir};
use crate::os::{host_memory, private};
use crate::peers::JoinedCluster;
use crate::shared::disk_space::{self, DiskSpaceMonitor};
use crate::state_machine::membership::{Member, Membership};
use crate::state_machine::{Alarms, Machine, Position};
use crate::storage::checkpoint::sled::SledState;
use crate::storage::checkpoint::{MemberIdentity, StateStore};
use crate::storage::raft_log::engine::EngineLog;
use crate::storage::segments::DiskArchive;
use crate::storage::segments::files::KeyspaceDirs;

/// A data directory, opened and checked.
pub(crate) struct OpenedDataDir {
    /// The ids of this member and its cluster.
    pub(crate) identity: MemberIdentity,
    /// The applied state.
    pub(crate) machine: Machine,
    pub(crate) log: EngineLog,
    /// The on-disk checkpoint of the applied state.
    pub(crate) state: SledState,
    /// The on-disk storage of the v3 keyspace.
    pub(crate) archive: Arc<DiskArchive>,
    /// The parent directory of all v3 keyspaces.
    pub(crate) keyspace_dirs: KeyspaceDirs,
    /// Whether the Raft log is empty, because this member is either new or has lost its log and its vote. The
    /// log stays empty until the other members have confirmed which case applies.
    pub(crate) fresh: bool,
    /// Whether the checkpoint was created during this startup.
    pub(crate) is_new: bool,
    /// The monitor of the directory's free disk space.
    pub(crate) space: Arc<Mutex<DiskSpaceMonitor>>,
    /// The lock that prevents a second process from using the directory.
    pub(crate) _lock: nix::fcntl::Flock<fs::File>,
}

/// Checks that the data directory belongs to this store or is unused. If etcd's tools have restored a backup
/// into it, converts that backup.
///
/// # Errors
/// Fails if the directory belongs to an etcd server.
pub(crate) fn claim(config: &Config) -> anyhow::Result<()> {
    restore::convert_etcdutl_restore(config)?;
    let has_etcd_files = etcd_dir::has_etcd_files(&config.data_dir.join("member"));
    if has_etcd_files && has_member(config) {
        tracing::warn!(
            "--data-dir: etcd was started in {} by mistake and left member/snap and member/wal there; remove \
             them, and restart this member, so that etcd refuses the directory in future",
            config.data_dir.display()
        );
    } else if has_etcd_files {
        bail!(
            "--data-dir: {dir} was written by etcd. Give this store a directory of its own, and import the \
             keys with `cli backup restore {dir}`",
            dir = config.data_dir.display()
        );
    }
    Ok(())
}

/// Makes etcd refuse the directory of a member that has started. A failure is only logged, because a member
/// must be able to start on a full disk.
pub(crate) fn keep_etcd_out(config: &Config) {
    if let Err(error) = etcd_guard::set(&config.data_dir.join("member")) {
        tracing::warn!("{error:#}; etcd may not refuse this directory until the member has restarted");
    }
}

/// Opens the data directory, or creates it at the first start. `joined` describes the existing cluster if
/// this member is joining one with an empty directory.
pub(crate) fn open(config: &Config, joined: Option<JoinedCluster>) -> anyhow::Result<OpenedDataDir> {
    let member_dir = config.data_dir.join("member");
    let log_dir = config.wal_dir.clone().unwrap_or_else(|| member_dir.join("log"));
    let state_dir = member_dir.join("state");
    make_dirs(&log_dir, if config.wal_dir.is_some() { "wal-dir" } else { "data-dir" })?;
    make_dirs(&state_dir, "data-dir")?;
    private::restrict_if_world_accessible(&member_dir)
        .with_context(|| format!("--data-dir: {}", member_dir.display()))?;
    let lock = lock_dir(&member_dir)?;
    let space = Arc::new(Mutex::new(DiskSpaceMonitor::open(&log_dir, &state_dir)));
    let mut log = EngineLog::open(&log_dir)?;
    log.when_full(disk_space::when_full(&space));
    let is_new = !SledState::exists_in(&state_dir);
    if is_unused(config) {
        // The markers come first, so that a crash cannot leave a new member that looks like an old one.
        Marker::strict_access(&member_dir).set()?;
        Marker::strict_client_ca(&member_dir).set()?;
    }
    let mut state = SledState::open(&state_dir)?;
    let keyspace_dirs = KeyspaceDirs::new(&member_dir);
    let (identity, machine, archive) = if let Some((identity, mut machine)) = state.load()? {
        if !log.is_empty() && Marker::restored(&member_dir).is_set() {
            bail!(
                "the raft log in {} belongs to an earlier member, not to the restored backup: move it away",
                log_dir.display()
            );
        }
        let bootstrap = first_position(&machine);
        // With `--force-new-cluster` no other member relies on the lost log.
        let is_lost = log.is_empty() && !config.force_new_cluster;
        if is_lost && ![bootstrap, Position::default()].contains(&machine.applied) {
            bail!(
                "the raft log in {} is missing, but this member has run before. Without it the member would \
                 forget its votes and the entries that it has acknowledged. Put it back as it was when \
                 this member stopped, or run `cli member replace NAME --peer-url URL`",
                log_dir.display()
            );
        }
        let alignment = check_log_matches_state(&log, &state, machine.applied)?;
        let replayed = keyspace::Replayed::WrittenAt(host_memory::unwritten_limit());
        let archive = keyspace::open(&keyspace_dirs, &log, alignment, replayed, &mut machine)?;
        state.accept();
        keyspace_dirs.remove_others(archive.dir());
        let marker = Marker::forced_new_cluster(&member_dir);
        if config.force_new_cluster {
            let log = (alignment == LogAlignment::Continues).then_some(&log);
            force_new_cluster::become_sole_member(&marker, identity, log, &mut machine, &mut state)?;
        } else {
            // The flag is absent, so clear the marker to let a later `--force-new-cluster` take effect again.
            marker.remove()?;
        }
        tracing::debug!(dir = %config.data_dir.display(), "the initial-* flags are ignored: the data \
            directory is already initialized");
        (identity, machine, archive)
    } else {
        if !log.is_empty() {
            return Err(state.missing_error("there is a raft log, so this member has been running").into());
        }
        if config.force_new_cluster {
            bail!(
                "--force-new-cluster: {} has no data; use the data directory of a surviving member",
                config.data_dir.display()
            );
        }
        if keyspace_dirs.open(u64::MAX)?.is_some() {
            return Err(state
                .missing_error("there is a v3 keyspace, so this member has been running")
                .into());
        }
        let (identity, mut machine) = match joined {
            Some(joined) => joining_state(joined),
            None => bootstrap(config)?,
        };
        state.replace(identity, &machine.freeze())?;
        let archive = Arc::new(keyspace_dirs.initial_archive());
        machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
        (identity, machine, archive)
    };
    for dir in [&member_dir, &config.data_dir] {
        sync_dir(dir, "data-dir")?;
    }
    space.lock().measure();
    let fresh = log.is_empty();
    Ok(OpenedDataDir {
        identity,
        machine,
        log,
        state,
        archive,
        keyspace_dirs,
        fresh,
        is_new,
        space,
        _lock: lock,
    })
}

/// Returns the initial log position of a member of a new cluster.
pub(crate) fn first_position(machine: &Machine) -> Position {
    Position { index: machine.membership.ids().len() as u64, term: 1 }
}

/// Returns whether this member is configured to join an existing cluster and has no state yet.
pub(crate) fn needs_to_join(config: &Config) -> bool {
    config.existing && !has_member(config)
}

/// Returns whether the data directory holds a member's state.
pub(crate) fn has_member(config: &Config) -> bool {
    SledState::exists_in(&config.data_dir.join("member").join("state"))
}

/// Returns whether no member has run in the data directory yet: it is empty, or has just been restored.
pub(crate) fn is_unused(config: &Config) -> bool {
    !has_member(config) || Marker::restored(&config.data_dir.join("member")).is_set()
}

/// Builds the initial state of a member that has joined a cluster. It contains only the membership, and the
/// leader sends the rest.
fn joining_state(joined: JoinedCluster) -> (MemberIdentity, Machine) {
    let JoinedCluster { cluster, me, members } = joined;
    let membership = Membership::for_joining_member(cluster, members);
    let machine = Machine::new(Tree::new(), membership, Alarms::default(), Position::default());
    (MemberIdentity { cluster_id: cluster, member_id: me }, machine)
}

/// Checks that the log and the applied state belong together. The error names their files.
fn check_log_matches_state(
    log: &EngineLog,
    state: &SledState,
    applied: Position,
) -> anyhow::Result<LogAlignment> {
    match raft_node::check_log(log, applied) {
        Ok(alignment) => Ok(alignment),
        Err(RaftNodeError::LogMismatch(gap @ LogMismatch::Gap { .. })) => {
            Err(state.mismatch_error(&gap.to_string()).into())
        }
        Err(RaftNodeError::LogMismatch(mismatch)) => Err(log.damaged(mismatch.to_string()).into()),
        Err(error) => Err(error.into()),
    }
}

/// Builds the identity and the initial state of a member of a new cluster.
pub(crate) fn bootstrap(config: &Config) -> anyhow::Result<(MemberIdentity, Machine)> {
    config.check_bootstrap()?;
    let member = |(name, urls): (&String, &Vec<Url>)| {
        let urls: Vec<String> = urls.iter().map(|url| url.text().to_owned()).collect();
        Member::bootstrap(name, &urls, &config.token)
    };
    let members: Vec<Member> = config.initial_cluster.iter().map(member).collect();
    let me = members.iter().find(|member| member.name == config.name).map(|member| member.id);
    let member_id = me.context("--name is not in --initial-cluster")?;
    let machine = Machine::bootstrap(Membership::bootstrap(members));
    Ok((MemberIdentity { cluster_id: machine.membership.cluster_id, member_id }, machine))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use raft::eraftpb::Entry;

    use super::*;
    use crate::config::Invocation;
    use crate::keyspace::v2::TreeOp;
    use crate::os::dirs::is_locked;
    use crate::storage::checkpoint::Delta;
    use crate::storage::raft_log::LogStore as _;

    fn config(dir: &Path, extra_args: &[&str]) -> Config {
        let mut args = vec!["--name=a".to_owned(), format!("--data-dir={}", dir.join("x/y/data").display())];
        args.extend(extra_args.iter().map(|&arg| arg.to_owned()));
        args.push("--initial-cluster=a=http://localhost:2380,b=http://127.0.0.1:3380".to_owned());
        match Config::read(&args, &BTreeMap::new()).unwrap() {
            Invocation::Run(config) => *config,
            _ => unreachable!("these arguments always run a member"),
        }
    }

    #[test]
    fn a_new_directory_stays_fresh_until_the_log_is_started() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        let first = open(&config, None).unwrap();
        assert!(first.fresh);
        let id = first.identity.member_id;
        drop(first);
        // Reopen it, as if the member had crashed while waiting for the others.
        let mut second = open(&config, None).unwrap();
        assert!(second.fresh && second.identity.member_id == id);
        second.log.reset(second.machine.applied, None).unwrap();
        drop(second);
        assert!(!open(&config, None).unwrap().fresh);
    }

    #[test]
    fn only_a_member_that_has_run_without_the_marker_predates_strict_access() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        let member_dir = config.data_dir.join("member");
        let predates_strict_access =
            |config: &Config| !is_unused(config) && !Marker::strict_access(&member_dir).is_set();
        assert!(!predates_strict_access(&config));
        drop(open(&config, None).unwrap());
        assert!(!predates_strict_access(&config));

        Marker::strict_access(&member_dir).remove().unwrap();
        drop(open(&config, None).unwrap());
        assert!(predates_strict_access(&config), "a restart must not lock out the clients of an old member");

        Marker::restored(&member_dir).set().unwrap();
        assert!(!predates_strict_access(&config));
        drop(open(&config, None).unwrap());
        Marker::restored(&member_dir).remove().unwrap();
        assert!(!predates_strict_access(&config), "a restored member must stay strict after its first start");
    }

    #[test]
    fn directory_of_a_rejected_member_can_be_reused() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        let rejected = open(&config, None).unwrap();
        assert!(rejected.is_new);
        rejected.state.discard_initial().unwrap();
        drop(rejected);
        assert!(!has_member(&config));
        let successor = open(&config, None).unwrap();
        assert!(successor.fresh && successor.is_new);
        drop(successor);
        assert!(!open(&config, None).unwrap().is_new);
    }

    #[test]
    fn the_guard_is_not_mistaken_for_the_files_of_etcd() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        create_stopped_member(&config, 3);
        keep_etcd_out(&config);
        let member_dir = config.data_dir.join("member");
        assert!(member_dir.join("snap").is_file());
        assert!(!etcd_dir::has_etcd_files(&member_dir));

        // A member that has lost its checkpoint must report that, and not that the directory is etcd's.
        fs::remove_dir_all(member_dir.join("state")).unwrap();
        assert!(!etcd_dir::is_etcd_dir(&config.data_dir));
        claim(&config).unwrap();
        let error = open(&config, None).err().unwrap().to_string();
        assert!(error.contains("there is a raft log"), "{error}");
    }

    /// This happens if the member is started with `--wal-dir` but `restore` was run without it.
    #[test]
    fn old_log_is_rejected_after_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        create_stopped_member(&config, 3);
        let member_dir = config.data_dir.join("member");
        Marker::restored(&member_dir).set().unwrap();
        let error = open(&config, None).err().unwrap().to_string();
        assert!(error.ends_with("not to the restored backup: move it away"), "{error}");
        fs::remove_dir_all(member_dir.join("log")).unwrap();
        Marker::restored(&member_dir).remove().unwrap();
        assert!(
            open(&config, None).is_err(),
            "a member that has applied entries must not start without its log"
        );
    }

    #[test]
    fn losing_the_log_directory_makes_the_member_fresh_again() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("wal/of/a");
        let config = config(dir.path(), &[&format!("--wal-dir={}", wal.display())]);
        let mut opened = open(&config, None).unwrap();
        opened.log.reset(opened.machine.applied, None).unwrap();
        drop(opened);
        fs::remove_dir_all(&wal).unwrap();
        assert!(open(&config, None).unwrap().fresh);
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn missing_current_file_fails_the_start_and_keeps_the_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        create_stopped_member(&config, 3);
        let state = dir.path().join("x/y/data/member/state");
        fs::remove_file(state.join("current")).unwrap();
        let files_before = names(&state);
        for _ in 0..2 {
            let error = open(&config, None).err().unwrap().to_string();
            assert!(
                error.contains("member/state/current: it is missing, but this member has run before"),
                "{error}"
            );
            assert!(error.contains("there is a raft log") && error.contains("image-2"), "{error}");
            assert_eq!(names(&state), files_before, "a failed start removed a file");
        }
    }

    #[test]
    fn unfinished_first_checkpoint_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        drop(open(&config, None).unwrap());
        let state = dir.path().join("x/y/data/member/state");
        fs::remove_file(state.join("current")).unwrap();
        assert!(open(&config, None).unwrap().fresh);
        assert_eq!(names(&state), ["changes-2", "current", "image-2"]);
    }

    /// If a corrupt change record leaves a gap between the checkpoint and the log, the start fails with the
    /// record's offset and does not modify the file.
    #[test]
    fn corrupt_changes_missing_from_the_log_fail_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        create_stopped_member(&config, 3);
        let mut opened = open(&config, None).unwrap();
        for value in ["one", "two", "three"] {
            let since = opened.machine.tree.index();
            let path = "/1/k".to_owned();
            let value = value.to_owned();
            let op = TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
            opened.machine.tree.apply(&op).unwrap();
            opened.machine.applied.index += 1;
            let index = opened.machine.applied.index;
            let term = 1;
            opened.log.append(vec![Entry { index, term, ..Entry::default() }], None, true).unwrap();
            opened.state.write(&Delta::take(&mut opened.machine, since)).unwrap();
        }
        let applied = opened.machine.applied.index;
        drop(opened);
        let changes = dir.path().join("x/y/data/member/state/changes-2");
        let mut bytes = fs::read(&changes).unwrap();
        let offset_in_second_record = bytes.len() / 3 + 40;
        bytes[offset_in_second_record] ^= 1;
        fs::write(&changes, &bytes).unwrap();
        // The log still has all the entries, so nothing is lost.
        let mut opened = open(&config, None).unwrap();
        assert_eq!(opened.machine.applied.index, applied - 2);
        opened.log.compact(applied - 1).unwrap();
        drop(opened);
        for _ in 0..2 {
            let error = open(&config, None).err().unwrap().to_string();
            let assert_mentions = |text: &str| assert!(error.contains(text), "{text}: {error}");
            assert_mentions("member/state/changes-2: the record at byte ");
            assert_mentions("is damaged, an intact record follows at byte ");
            assert_mentions(&format!("the raft log begins after entry {}", applied - 1));
            assert!(fs::read(&changes).unwrap() == bytes, "a failed start truncated the file");
        }
    }

    /// Creates the directory of a member that has appended and applied `entries` entries, one per log record,
    /// and has then shut down cleanly.
    fn create_stopped_member(config: &Config, entries: u64) {
        let mut opened = open(config, None).unwrap();
        opened.log.reset(opened.machine.applied, None).unwrap();
        let first = opened.machine.applied.index + 1;
        for index in first..first + entries {
            let entry = Entry { index, term: 1, data: vec![7; 100].into(), ..Entry::default() };
            opened.log.append(vec![entry], None, true).unwrap();
        }
        opened.machine.applied.index += entries;
        opened.state.replace(opened.identity, &opened.machine.freeze()).unwrap();
    }

    #[test]
    fn truncated_log_is_not_mistaken_for_a_snapshot_install() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        create_stopped_member(&config, 40);
        let log = dir.path().join("x/y/data/member/log/0000000000000001.raftlog");
        let mut bytes = fs::read(&log).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        // Zero the file from a sector boundary on, so that the damage looks like a torn write.
        bytes[end / 512 * 512 - 1024..].fill(0);
        fs::write(&log, bytes).unwrap();
        for start in ["first", "second"] {
            let error = open(&config, None).err().expect(start).to_string();
            let assert_mentions = |text: &str| assert!(error.contains(text), "the {start} start: {error}");
            assert_mentions("0000000000000001.raftlog is damaged at byte ");
            assert_mentions("but entry 42 was applied");
            assert_mentions("Otherwise leave this member stopped");
        }
    }

    #[test]
    fn second_open_fails_and_names_the_locked_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), &[]);
        let first = open(&config, None).unwrap();
        let error = open(&config, None).err().unwrap().to_string();
        assert!(error.contains("another process uses") && error.contains("x/y/data/member"), "{error}");
        let lock = dir.path().join("x/y/data/member/lock");
        assert!(is_locked(&lock));
        drop(first);
        assert!(!is_locked(&lock));
        assert!(open(&config, None).is_ok());
    }
}
