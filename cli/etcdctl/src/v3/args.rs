//! The clap definitions of the etcdctl 3 commands, both as subcommands of `cli` and for the symlinks named
//! `etcdctl` and `etcdutl`. The doc comments on commands and arguments are the `--help` text.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Parser, Subcommand};
use cli_common::complete::CompletionShell;

use super::{
    member_args::{IdArgs, MemberCommand},
    mirror::MirrorArgs,
    options::ClientOptions,
    range_args::RangeArgs,
    unsupported::UnsupportedCommand,
    user_args::{AuthCommand, RoleCommand, UserCommand},
};

/// The command line when the binary is invoked as `etcdctl` with `ETCDCTL_API=3`.
#[derive(Debug, Parser)]
#[command(
    name = "etcdctl",
    version,
    about = "A client for etcd's v3 API, compatible with etcdctl 3",
    infer_subcommands = true,
    args_override_self = true,
    max_term_width = 100,
    after_help = "With ETCDCTL_API=2, the commands use etcd's v2 API instead. If the variable is not set, a \
                  command line that is valid for both APIs, such as `get KEY`, uses the API that has the \
                  key, or the only one that is in use. Otherwise it uses v3, unless it has a v2 option such \
                  as --ca-file."
)]
pub struct Etcdctl {
    #[command(subcommand)]
    pub(super) command: EtcdctlCommand,
    #[command(flatten)]
    pub(super) options: ClientOptions,
}

/// The command line when the binary is invoked as `etcdutl`.
#[derive(Debug, Parser)]
#[command(
    name = "etcdutl",
    version,
    about = "Restore and inspect snapshots, like etcd's etcdutl",
    infer_subcommands = true,
    args_override_self = true,
    max_term_width = 100
)]
pub struct Etcdutl {
    #[command(subcommand)]
    pub(super) command: EtcdutlCommand,
    #[command(flatten)]
    pub(super) options: ClientOptions,
}

#[derive(Debug, Subcommand)]
pub(super) enum EtcdutlCommand {
    /// Save, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Print a hash of the v3 keys and their history in a snapshot
    #[command(after_help = "\
The hash is etcd's, so you can compare it with that of another file, or with `endpoint hashkv` of an etcd \
member. Weft's members use another algorithm for `endpoint hashkv`.")]
    Hashkv {
        /// The snapshot, or the database of a stopped etcd
        file: OsString,
        /// Hash the history up to this revision [default: the newest]
        #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
        rev: i64,
    },
    /// Print a shell completion script
    Completion {
        /// The shell
        shell: CompletionShell,
    },
    /// Print the version
    Version,
    /// Any other etcdutl command. These operate on etcd's own files and are not supported.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// All commands, as etcdctl names them.
#[derive(Debug, Subcommand)]
pub(super) enum EtcdctlCommand {
    #[command(flatten)]
    Kv(KvCommand),
    /// Grant, renew and revoke leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Hold a distributed lock while a command runs, or until interrupted
    Lock(LockArgs),
    /// Campaign in a leader election, or observe it
    Elect(ElectArgs),
    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Reclaim unused disk space on the members
    Defrag(TargetMembersArgs),
    /// Show the health, status or keyspace hash of each endpoint
    Endpoint(EndpointArgs),
    /// Manage the members of the store
    #[command(subcommand)]
    Member(MemberCommand),
    /// Transfer leadership to another member
    MoveLeader(IdArgs),
    /// Manage users
    #[command(subcommand)]
    User(UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Save, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Check the performance or the memory use of the store
    #[command(subcommand)]
    Check(CheckCommand),
    /// Copy keys to another cluster, and keep copying their changes until interrupted
    MakeMirror(Box<MirrorArgs>),
    /// Print a shell completion script
    Completion {
        /// The shell
        shell: CompletionShell,
    },
    /// Print the options that all commands accept
    Options,
    /// Print the version
    Version,
    #[command(flatten)]
    Refused(UnsupportedCommand),
}

/// The `snapshot` subcommands, which `cli backup` also provides.
#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Save a snapshot of a running store
    Save {
        /// File to write
        file: PathBuf,
    },
    /// Summarize the contents of a snapshot
    Status {
        /// The snapshot
        file: OsString,
    },
    /// Restore a snapshot into a member's data directory for a new cluster
    #[command(after_help = "\
Example:
  etcdutl snapshot restore snapshot.db --name=etcd01 --data-dir=/var/lib/etcd --bump-revision=1000000000 \
      --mark-compacted

The last two flags are for clients that watch keys, as Kubernetes does. See `cli backup restore --help` for \
    details.")]
    Restore {
        /// The snapshot file, followed by flags for the store binary
        #[arg(
            value_name = "FILE [FLAGS]",
            required = true,
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        words: Vec<OsString>,
    },
}

/// The etcdctl 3 commands as `cli` exposes them. The key commands are grouped under `kv`, because the v2
/// commands already use names such as `get`. Each command takes the connection options.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Read and write v3 keys, like etcdctl 3
    Kv(Group<KvCommand>),
    /// Grant, renew and revoke leases for v3 keys
    Lease(Group<LeaseCommand>),
    /// Hold a distributed lock while a command runs, or until interrupted (v3)
    #[command(after_help = "Example:\n  cli lock backup -- tar -cf /backup/etc.tar /etc")]
    Lock(Single<LockArgs>),
    /// Campaign in a leader election, or observe it (v3)
    #[command(after_help = "\
Examples:
  cli elect scheduler host1
  cli elect scheduler --listen")]
    Elect(Single<ElectArgs>),
    /// List and disarm the store's alarms
    Alarm(Group<AlarmCommand>),
    /// Reclaim unused disk space on the members
    Defrag(Single<TargetMembersArgs>),
    /// Transfer leadership to another member
    #[command(after_help = "Example:\n  cli move-leader fd9073b56d4868cb")]
    MoveLeader(Single<IdArgs>),
    /// Show the health, status or keyspace hash of each endpoint
    Endpoint(Single<EndpointArgs>),
    /// Manage users for the v3 API
    #[command(after_help = "To manage users for the v2 API, set ETCDCTL_API=2.")]
    User(Group<UserCommand>),
    /// Manage roles and their permissions for the v3 API
    #[command(after_help = "To manage roles for the v2 API, set ETCDCTL_API=2.")]
    Role(Group<RoleCommand>),
    /// Enable or disable authentication for the v3 API
    #[command(after_help = "\
Example:
  cli user add root
  cli auth enable

To manage authentication for the v2 API, set ETCDCTL_API=2.")]
    Auth(Group<AuthCommand>),
    /// Check the performance or the memory use of the store
    Check(Group<CheckCommand>),
    /// Discard the history of v3 keys before a revision
    #[command(visible_alias = "compaction")]
    Compact(Single<CompactArgs>),
}

impl CliCommand {
    /// Splits this command into the equivalent etcdctl command and the connection options.
    pub(super) fn into_parts(self) -> (EtcdctlCommand, ClientOptions) {
        match self {
            Self::Kv(group) => (EtcdctlCommand::Kv(group.command), group.options),
            Self::Lease(group) => (EtcdctlCommand::Lease(group.command), group.options),
            Self::Lock(single) => (EtcdctlCommand::Lock(single.args), single.options),
            Self::Elect(single) => (EtcdctlCommand::Elect(single.args), single.options),
            Self::Alarm(group) => (EtcdctlCommand::Alarm(group.command), group.options),
            Self::Defrag(single) => (EtcdctlCommand::Defrag(single.args), single.options),
            Self::MoveLeader(single) => (EtcdctlCommand::MoveLeader(single.args), single.options),
            Self::Endpoint(single) => (EtcdctlCommand::Endpoint(single.args), single.options),
            Self::User(group) => (EtcdctlCommand::User(group.command), group.options),
            Self::Role(group) => (EtcdctlCommand::Role(group.command), group.options),
            Self::Auth(group) => (EtcdctlCommand::Auth(group.command), group.options),
            Self::Check(group) => (EtcdctlCommand::Check(group.command), group.options),
            Self::Compact(single) => (EtcdctlCommand::Kv(KvCommand::Compact(single.args)), single.options),
        }
    }
}

/// A group of subcommands with the connection options.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Group<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    #[command(flatten)]
    options: ClientOptions,
}

/// A single command with the connection options.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Single<A: Args> {
    #[command(flatten)]
    args: A,
    #[command(flatten)]
    options: ClientOptions,
}

/// The commands for keys.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Print a key or a range of keys
    #[command(after_help = "\
Examples:
  cli kv get /registry/ --prefix --keys-only
  cli kv get a --rev 41 -w json
  cli kv get a m                  every key from a up to, but not including, m")]
    Get(KvGetArgs),
    /// Write a key
    #[command(after_help = "\
Examples:
  cli kv put greeting hello
  cli kv put motd < motd.txt
  cli kv put number -- -1         a value that begins with -")]
    Put(KvPutArgs),
    /// Delete a key or a range of keys
    #[command(after_help = "Example:\n  cli kv del jobs/ --prefix --prev-kv")]
    Del(KvDelArgs),
    /// Run several requests in one conditional transaction
    #[command(after_help = "\
The transaction is read from standard input in three sections, each followed by an empty line: the \
conditions, the requests to run if all conditions hold, and the requests to run otherwise. Keys and values \
can be quoted, with Go's escape sequences.

Example:
  cli kv txn <<'END'
  mod(\"greeting\") > \"0\"
  value(\"greeting\") = \"hello\"

  put greeting \"good bye\"

  get greeting

  END

A condition compares create, mod, version, value or lease, using =, !=, < or >.")]
    Txn(TxnArgs),
    /// Print each change to a key or a range of keys, until interrupted
    #[command(after_help = "\
Examples:
  cli kv watch /registry/ --prefix
  cli kv watch a --rev 41 --prev-kv
  cli kv watch a -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY'")]
    Watch(KvWatchArgs),
    /// Discard the history before a revision
    #[command(visible_alias = "compaction")]
    Compact(CompactArgs),
}

#[derive(Debug, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "one for each of the command's switches")]
pub struct KvGetArgs {
    #[command(flatten)]
    pub(super) keys: RangeArgs,
    /// Read at this revision [default: the newest]
    #[arg(long, value_name = "REVISION", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(hide_default_value = true)]
    pub(super) rev: i64,
    /// Get at most this many keys [default: all]
    #[arg(long, value_name = "COUNT", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(hide_default_value = true)]
    pub(super) limit: i64,
    /// Get only keys that were created at or after this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    pub(super) min_create_rev: Option<i64>,
    /// Get only keys that were created at or before this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    pub(super) max_create_rev: Option<i64>,
    /// Get only keys that were last changed at or after this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    pub(super) min_mod_rev: Option<i64>,
    /// Get only keys that were last changed at or before this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    pub(super) max_mod_rev: Option<i64>,
    /// Order of the keys: ASCEND or DESCEND
    #[arg(long, value_name = "ORDER")]
    pub(super) order: Option<String>,
    /// Sort by KEY, VERSION, CREATE, MODIFY or VALUE
    #[arg(long, value_name = "TARGET")]
    pub(super) sort_by: Option<String>,
    /// Read consistency: l (linearizable) needs a quorum; s (serializable) reads one member's local state
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub(super) consistency: String,
    /// Print only the keys
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Get only the number of keys, with -w fields or json
    #[arg(long)]
    pub(super) count_only: bool,
    /// Print only the values, with -w simple
    #[arg(long)]
    pub(super) print_value_only: bool,
    /// Let the store send the keys in chunks, which takes less of its memory. Excludes sorting and the
    /// filters by revision
    #[arg(long)]
    pub(super) stream: bool,
}

#[derive(Debug, Default, Args)]
pub struct KvPutArgs {
    /// The key
    pub(super) key: Option<OsString>,
    /// The value, read from standard input if omitted. Put `--` before a value that begins with `-`
    pub(super) value: Option<OsString>,
    /// Attach the key to this lease (hexadecimal ID), so that it is deleted when the lease ends
    #[arg(long, value_name = "LEASE")]
    pub(super) lease: Option<String>,
    /// Print the previous value too
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    pub(super) ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    pub(super) ignore_lease: bool,
}

#[derive(Debug, Default, Args)]
pub struct KvDelArgs {
    #[command(flatten)]
    pub(super) keys: RangeArgs,
    /// Print the deleted keys and values
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Delete up to `RANGE_END` at once. Without this, the command warns on a terminal and waits for 2 s
    #[arg(long)]
    pub(super) range: bool,
}

#[derive(Debug, Args)]
pub struct TxnArgs {
    /// Prompt for each section of the transaction
    #[arg(long, short)]
    pub(super) interactive: bool,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "one for each of the command's switches")]
pub struct KvWatchArgs {
    /// The key. If omitted, it is taken from the environment variable `ETCDCTL_WATCH_KEY`
    pub(super) key: Option<OsString>,
    /// Watch every key from KEY up to, but not including, this one
    pub(super) range_end: Option<OsString>,
    /// Command to run for each change. The `ETCD_WATCH_*` environment variables describe the change
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
    /// Watch every key that begins with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// Start watching at this revision [default: the next change]
    #[arg(long, value_name = "REVISION", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(hide_default_value = true)]
    pub(super) rev: i64,
    /// Print the previous values too
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Print a line when nothing has changed for ten minutes
    #[arg(long)]
    pub(super) progress_notify: bool,
    /// Read commands from standard input, one on each line: `watch` with this command's arguments, or
    /// `progress`, which asks for the current revision
    #[arg(long, short)]
    pub(super) interactive: bool,
}

#[derive(Debug, Args)]
pub struct CompactArgs {
    /// The oldest revision that can still be read afterwards
    pub(super) revision: Option<i64>,
    /// Wait until the space is free
    #[arg(long)]
    pub(super) physical: bool,
}

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Create a lease. Keys attached to it are deleted when it expires
    #[command(after_help = "\
Example:
  cli lease grant 60
  cli kv put host1 alive --lease=694d81417acd4754")]
    Grant {
        /// Time to live in seconds
        #[arg(allow_negative_numbers = true)]
        ttl: Option<String>,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID, in hexadecimal
        id: Option<String>,
    },
    /// Print the remaining TTL of a lease
    #[command(name = "timetolive")]
    TimeToLive {
        /// Lease ID, in hexadecimal
        id: Option<String>,
        /// Also print the keys attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List,
    /// Keep renewing a lease until interrupted, or until the lease ends
    KeepAlive {
        /// Lease ID, in hexadecimal
        id: Option<String>,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
}

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The lock's name
    pub(super) name: Option<OsString>,
    /// Command to run while the lock is held. Put `--` before a command that has options
    pub(super) command: Vec<OsString>,
    /// Seconds after which the lock is released if this process cannot renew it
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub(super) ttl: i64,
}

#[derive(Debug, Args)]
pub struct ElectArgs {
    /// The election's name
    pub(super) name: Option<OsString>,
    /// Value that observers see while this process is the leader
    pub(super) proposal: Option<OsString>,
    /// Observe the election and print each leader, without campaigning
    #[arg(long, short)]
    pub(super) listen: bool,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub enum AlarmCommand {
    /// List all alarms
    List,
    /// Disarm all alarms
    Disarm,
}

/// Selects the members that a command contacts.
#[derive(Debug, Clone, Copy, Args)]
pub struct TargetMembersArgs {
    /// Contact all members at their advertised URLs, not only the given endpoints
    #[arg(long, global = true)]
    pub(super) cluster: bool,
}

#[derive(Debug, Args)]
pub struct EndpointArgs {
    #[command(subcommand)]
    pub(super) command: EndpointCommand,
    #[command(flatten)]
    pub(super) which: TargetMembersArgs,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Check each endpoint with a quorum read, and check for alarms
    Health,
    /// Print each endpoint's version, database size and Raft state
    Status,
    /// Print a hash of the keys and their history, for comparing members
    #[command(name = "hashkv")]
    HashKv {
        /// Hash the history up to this revision [default: the newest]
        #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
        rev: i64,
    },
}

#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Write at a fixed rate and report whether the store keeps up
    Perf(PerfArgs),
    /// Write many keys and report how much memory the first endpoint needs for them
    Datascale(DatascaleArgs),
}

#[derive(Debug, Args)]
pub struct PerfArgs {
    /// Workload size: s (150 writes per second), m (1,000), l (8,000) or xl (15,000)
    #[arg(long, default_value = "s")]
    pub(super) load: String,
    /// Prefix of the test keys, which are deleted afterwards
    #[arg(long, default_value = "/etcdctl-check-perf/")]
    pub(super) prefix: String,
    /// Duration of the test in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(super) duration: u64,
    #[command(flatten)]
    pub(super) cleanup: CleanupArgs,
}

#[derive(Debug, Args)]
pub struct DatascaleArgs {
    /// Workload size, in keys of 1 KiB: s (10,000), m (100,000), l (1,000,000) or xl (3,000,000)
    #[arg(long, default_value = "s")]
    pub(super) load: String,
    /// Prefix of the test keys, which are deleted afterwards
    #[arg(long, default_value = "/etcdctl-check-datascale/")]
    pub(super) prefix: String,
    #[command(flatten)]
    pub(super) cleanup: CleanupArgs,
}

/// Selects what a check does after it has deleted its keys.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct CleanupArgs {
    /// Compact the history afterwards
    #[arg(long)]
    pub(super) auto_compact: bool,
    /// Defragment the endpoints afterwards
    #[arg(long)]
    pub(super) auto_defrag: bool,
}
