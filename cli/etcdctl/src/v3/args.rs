//! The commands of etcdctl 3 with their arguments, for `cli` and for a link that is called `etcdctl`.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Parser, Subcommand};

use super::{
    member_args::{IdArgs, MemberCommand},
    options::ClientOptions,
    range_args::RangeArgs,
    refused::RefusedCommand,
    user_args::{AuthCommand, RoleCommand, UserCommand},
};

/// The command line of a link called `etcdctl` with `ETCDCTL_API=3`.
#[derive(Debug, Parser)]
#[command(
    name = "etcdctl",
    version,
    about = "Reads and writes a store by etcd's v3 API, as etcdctl 3 does",
    infer_subcommands = true,
    args_override_self = true,
    max_term_width = 100,
    after_help = "With ETCDCTL_API=2, and without this variable, the commands are those of etcd's v2 API."
)]
pub struct Etcdctl {
    #[command(subcommand)]
    pub(super) command: EtcdctlCommand,
    #[command(flatten)]
    pub(super) options: ClientOptions,
}

/// The command line of a link called `etcdutl`.
#[derive(Debug, Parser)]
#[command(
    name = "etcdutl",
    version,
    about = "Restores a snapshot, and shows what is in it, as etcd's etcdutl does",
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
    /// Saves all keys to a file, and restores them
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Prints the version
    Version,
    /// Those for the files of an etcd.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// All commands, as etcdctl names them.
#[derive(Debug, Subcommand)]
pub(super) enum EtcdctlCommand {
    #[command(flatten)]
    Kv(KvCommand),
    /// Grants, renews and revokes leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Holds a lock, for as long as a command runs or until interrupted
    Lock(LockArgs),
    /// Takes part in the election of a leader, or observes it
    Elect(ElectArgs),
    /// Lists and disarms alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Frees space that the members no longer use on their disks
    Defrag(AskedMembersArgs),
    /// Asks each endpoint for its health, status and hash
    Endpoint(EndpointArgs),
    /// Lists and changes the members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Makes another member the leader
    MoveLeader(IdArgs),
    /// Lists and changes users
    #[command(subcommand)]
    User(UserCommand),
    /// Lists and changes roles, which say what users may do
    #[command(subcommand)]
    Role(RoleCommand),
    /// Requires users, or lets everybody in
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Saves all keys to a file, and restores them
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Tests how fast the store is
    #[command(subcommand)]
    Check(CheckCommand),
    /// Prints the version
    Version,
    #[command(flatten)]
    Refused(RefusedCommand),
}

/// The commands of `snapshot`. `cli backup` has them too.
#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Saves all keys of a running store
    Save {
        /// File to write
        file: PathBuf,
    },
    /// Shows what is in a snapshot
    Status {
        /// The snapshot
        file: OsString,
    },
    /// Creates a member's data directory for a new cluster from a snapshot
    #[command(after_help = "\
Example:
  etcdutl snapshot restore snapshot.db --name=etcd01 --data-dir=/var/lib/etcd --bump-revision=1000000000 --mark-compacted

The last two flags are for clients that watch keys, as Kubernetes does. `cli backup restore --help` says more.")]
    Restore {
        /// The snapshot, and flags of the program store
        #[arg(
            value_name = "FILE [FLAGS]",
            required = true,
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        words: Vec<OsString>,
    },
}

/// The same commands in `cli`, where others have some of the names. Each takes the store options.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Reads and writes the keys of etcd's v3 API, as etcdctl 3 does
    Kv(Group<KvCommand>),
    /// Grants, renews and revokes leases of v3 keys
    Lease(Group<LeaseCommand>),
    /// Holds a lock in the v3 keys, for as long as a command runs or until interrupted
    #[command(after_help = "Example:\n  cli lock backup -- tar -cf /backup/etc.tar /etc")]
    Lock(Single<LockArgs>),
    /// Takes part in the election of a leader in the v3 keys, or observes it
    #[command(after_help = "\
Examples:
  cli elect scheduler host1
  cli elect scheduler --listen")]
    Elect(Single<ElectArgs>),
    /// Lists and disarms the alarms of the store
    Alarm(Group<AlarmCommand>),
    /// Frees space that the members no longer use on their disks
    Defrag(Single<AskedMembersArgs>),
    /// Makes another member the leader
    #[command(after_help = "Example:\n  cli move-leader fd9073b56d4868cb")]
    MoveLeader(Single<IdArgs>),
    /// Asks each endpoint for its health, status and hash
    Endpoint(Single<EndpointArgs>),
    /// Lists and changes the users of the v3 keys
    #[command(after_help = "For the users of the v2 keys set ETCDCTL_API=2.")]
    User(Group<UserCommand>),
    /// Lists and changes roles, which say what users may do with the v3 keys
    #[command(after_help = "For the users of the v2 keys set ETCDCTL_API=2.")]
    Role(Group<RoleCommand>),
    /// Requires users for the v3 keys, or lets everybody in
    #[command(after_help = "\
Example:
  cli user add root
  cli auth enable

For the users of the v2 keys set ETCDCTL_API=2.")]
    Auth(Group<AuthCommand>),
    /// Tests how fast the store is
    Check(Group<CheckCommand>),
    /// Deletes the history of the v3 keys before a revision
    #[command(visible_alias = "compaction")]
    Compact(Single<CompactArgs>),
}

impl CliCommand {
    /// The command as etcdctl knows it, and the store options.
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

/// Commands that share a first word, with the store options.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Group<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    #[command(flatten)]
    options: ClientOptions,
}

/// One command with the store options.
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
    /// Prints a key or a range of keys
    #[command(after_help = "\
Examples:
  cli kv get /registry/ --prefix --keys-only
  cli kv get a --rev 41 -w json
  cli kv get a m                  every key from a up to m, without m")]
    Get(KvGetArgs),
    /// Writes a key
    #[command(after_help = "\
Examples:
  cli kv put greeting hello
  cli kv put motd < motd.txt
  cli kv put number -- -1         a value that begins with -")]
    Put(KvPutArgs),
    /// Deletes a key or a range of keys
    #[command(after_help = "Example:\n  cli kv del jobs/ --prefix --prev-kv")]
    Del(KvDelArgs),
    /// Carries out several requests in one transaction, if conditions hold
    #[command(after_help = "\
Standard input has three parts, each followed by an empty line: the conditions, the requests if all conditions hold, and the requests \
otherwise. Keys and values can be in quotes, with Go's escapes.

Example:
  cli kv txn <<'END'
  mod(\"greeting\") > \"0\"
  value(\"greeting\") = \"hello\"

  put greeting \"good bye\"

  get greeting

  END

What can be compared: create, mod, version, value, lease; with =, !=, < and >.")]
    Txn(TxnArgs),
    /// Prints each change of a key or a range of keys, until interrupted
    #[command(after_help = "\
Examples:
  cli kv watch /registry/ --prefix
  cli kv watch a --rev 41 --prev-kv
  cli kv watch a -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY'")]
    Watch(KvWatchArgs),
    /// Deletes the history before a revision
    #[command(visible_alias = "compaction")]
    Compact(CompactArgs),
}

#[derive(Debug, Default, Args)]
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
    /// Order of the keys: ASCEND or DESCEND
    #[arg(long, value_name = "ORDER")]
    pub(super) order: Option<String>,
    /// Sort by KEY, VERSION, CREATE, MODIFY or VALUE
    #[arg(long, value_name = "TARGET")]
    pub(super) sort_by: Option<String>,
    /// l (linearizable) asks a majority; s (serializable) takes what the answering member has
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub(super) consistency: String,
    /// Print no values
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Get only the number of keys, with -w fields or json
    #[arg(long)]
    pub(super) count_only: bool,
    /// Print no keys, with -w simple
    #[arg(long)]
    pub(super) print_value_only: bool,
}

#[derive(Debug, Default, Args)]
pub struct KvPutArgs {
    /// The key
    pub(super) key: Option<OsString>,
    /// The value; without it, the value is read from standard input. Write `--` before one that begins with `-`
    pub(super) value: Option<OsString>,
    /// Delete the key when this lease ends (an id in hexadecimal)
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
    /// Print what was deleted
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Says that `RANGE_END` is meant, for etcdctl 3.6
    #[arg(long, hide = true)]
    pub(super) range: bool,
}

#[derive(Debug, Args)]
pub struct TxnArgs {
    /// Ask for each part
    #[arg(long, short)]
    pub(super) interactive: bool,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "one for each of the command's switches")]
pub struct KvWatchArgs {
    /// The key; without it, the one in the variable `ETCDCTL_WATCH_KEY`
    pub(super) key: Option<OsString>,
    /// Watch every key from KEY up to this one, which is left out
    pub(super) range_end: Option<OsString>,
    /// A command to run for each change; the variables `ETCD_WATCH_*` say what has changed
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
    /// Watch every key that begins with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// Begin with the changes of this revision [default: the next change]
    #[arg(long, value_name = "REVISION", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(hide_default_value = true)]
    pub(super) rev: i64,
    /// Print the previous values too
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Print a line when nothing has changed for ten minutes
    #[arg(long)]
    pub(super) progress_notify: bool,
    #[arg(long, short, hide = true)]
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
    /// Creates a lease; keys that are put with it are deleted when it ends
    #[command(after_help = "\
Example:
  cli lease grant 60
  cli kv put host1 alive --lease=694d81417acd4754")]
    Grant {
        /// Its time to live in seconds
        #[arg(allow_negative_numbers = true)]
        ttl: Option<String>,
    },
    /// Ends a lease and deletes its keys
    Revoke {
        /// The lease's id, in hexadecimal
        id: Option<String>,
    },
    /// Prints how long a lease lives
    #[command(name = "timetolive")]
    TimeToLive {
        /// The lease's id, in hexadecimal
        id: Option<String>,
        /// Print its keys too
        #[arg(long)]
        keys: bool,
    },
    /// Lists the leases
    List,
    /// Renews a lease until interrupted, or until it has ended
    KeepAlive {
        /// The lease's id, in hexadecimal
        id: Option<String>,
        /// Renew it once
        #[arg(long)]
        once: bool,
    },
}

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The lock's name
    pub(super) name: Option<OsString>,
    /// A command to run while the lock is held. Write `--` before one with options
    pub(super) command: Vec<OsString>,
    /// Seconds after which the lock is released if this program cannot renew it
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub(super) ttl: i64,
}

#[derive(Debug, Args)]
pub struct ElectArgs {
    /// The election's name
    pub(super) name: Option<OsString>,
    /// A text that others see while this program leads
    pub(super) proposal: Option<OsString>,
    /// Print each leader, without taking part
    #[arg(long, short)]
    pub(super) listen: bool,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub enum AlarmCommand {
    /// Lists the alarms
    List,
    /// Disarms every alarm
    Disarm,
}

/// Which members are asked.
#[derive(Debug, Clone, Copy, Args)]
pub struct AskedMembersArgs {
    /// Ask all members at the URLs that they advertise, not only the endpoints
    #[arg(long, global = true)]
    pub(super) cluster: bool,
}

#[derive(Debug, Args)]
pub struct EndpointArgs {
    #[command(subcommand)]
    pub(super) command: EndpointCommand,
    #[command(flatten)]
    pub(super) which: AskedMembersArgs,
}

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Tests each endpoint by a read that needs a majority, and looks for alarms
    Health,
    /// Prints each endpoint's version, size and raft state
    Status,
    /// Prints a hash over the keys and their history, which is equal on all members
    #[command(name = "hashkv")]
    HashKv {
        /// Up to this revision [default: the newest]
        #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
        rev: i64,
    },
}

#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Writes at a steady rate and says whether the store keeps up
    Perf(PerfArgs),
}

#[derive(Debug, Args)]
pub struct PerfArgs {
    /// How much is written: s (150 keys a second), m (1,000), l (8,000) or xl (15,000)
    #[arg(long, default_value = "s")]
    pub(super) load: String,
    /// What the keys begin with; they are deleted afterwards
    #[arg(long, default_value = "/etcdctl-check-perf/")]
    pub(super) prefix: String,
    /// How many seconds to write
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(super) duration: u64,
    /// Delete the history afterwards
    #[arg(long)]
    pub(super) auto_compact: bool,
    /// Defragment the endpoints afterwards
    #[arg(long)]
    pub(super) auto_defrag: bool,
}
