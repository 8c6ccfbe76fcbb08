//! Parses and runs the subcommands of `store`: `gateway`, `dump`, `restore`, `status` and `cutover`. The last
//! four are here because only this binary knows the formats of data directories and backups.

mod cutover;
pub mod dump;

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::json;
use tokio::runtime::Builder;
use weft_common::{
    flags::{self, Flag, FlagError, Kind, Parsed},
    help::Help,
    progress::Progress,
};

use crate::{
    api::proxy::gateway::Gateway,
    client::Printable,
    config::{self, Invocation},
    data_dir::{offline, restore},
    etcd_files::etcd_dir::newest,
    net::peer_urls,
    os::clock,
    storage::fingerprint::{Fingerprint, HistoryHash},
    tools::dump::{DumpError, KeyFormat},
};

/// The environment variables that `restore` uses. The others configure a running member, and may be
/// incomplete without the flags in its systemd unit.
const RESTORE_VARIABLES: [&str; 7] = [
    "ETCD_CONFIG_FILE",
    "ETCD_DATA_DIR",
    "ETCD_INITIAL_ADVERTISE_PEER_URLS",
    "ETCD_INITIAL_CLUSTER",
    "ETCD_INITIAL_CLUSTER_TOKEN",
    "ETCD_NAME",
    "ETCD_WAL_DIR",
];

const SKIP_HASH_CHECK: Flag = Flag {
    name: "skip-hash-check",
    kind: Kind::Bool,
    default: "false",
    help: "Accept a file without a checksum, such as one copied from an etcd data directory.",
};

/// The flags that are specific to `restore`. They match `etcdutl snapshot restore`.
const RESTORE_FLAGS: &[Flag] = &[
    SKIP_HASH_CHECK,
    Flag {
        name: "bump-revision",
        kind: Kind::Value,
        default: "0",
        help: "Increase the v3 revision by this amount. Requires --mark-compacted.",
    },
    Flag {
        name: "mark-compacted",
        kind: Kind::Bool,
        default: "false",
        help: "Mark earlier revisions as compacted, which cancels their watches and makes clients reread \
            all keys. Requires --bump-revision.",
    },
    Flag {
        name: "initial-memory-map-size",
        kind: Kind::Value,
        default: "",
        help: "No effect: this store has no such feature.",
    },
    Flag { name: "write-out", kind: Kind::Value, default: "", help: "No effect, as in etcdutl." },
    Flag { name: "w", kind: Kind::Value, default: "", help: "Short for --write-out." },
    Flag { name: "timeout", kind: Kind::Value, default: "", help: "No effect: no file lock is waited for." },
];

const STATUS_FLAGS: &[Flag] = &[
    SKIP_HASH_CHECK,
    Flag {
        name: "output",
        kind: Kind::Value,
        default: "text",
        help: "Output format: 'text', 'summary' (the text fields as JSON), 'json' (the fields of etcdutl \
               snapshot status), or 'hashkv' (those of etcdutl hashkv, as JSON).",
    },
    Flag {
        name: "rev",
        kind: Kind::Value,
        default: "0",
        help: "With --output=hashkv, the last revision to hash, or 0 for the newest.",
    },
    Flag {
        name: "key",
        kind: Kind::List,
        default: "",
        help: "Also print the value of this v3 key, in base64. If the flag is repeated, each key gets a line \
            'key NAME VALUE', with '-' for a missing key. With --output=summary, the field 'values' maps \
            each key to its value, or to null.",
    },
    Flag {
        name: "newest",
        kind: Kind::Bool,
        default: "false",
        help: "Compare the data directories of stopped etcd members, given in place of FILE, and print the \
            one that has every acknowledged write. Requires a majority of the members.",
    },
];

const DUMP_FLAGS: &[Flag] = &[
    Flag {
        name: "wal-dir",
        kind: Kind::Value,
        default: "",
        help: "Directory of the Raft log, if it is outside the data directory.",
    },
    Flag {
        name: "output",
        kind: Kind::Value,
        default: "text",
        help: "Output format: 'text', or 'json' for one object per line.",
    },
    Flag {
        name: "hidden",
        kind: Kind::Bool,
        default: "false",
        help: "Print only the hidden v2 keys, whose names begin with '_'. This also works on an etcd data \
               directory.",
    },
];

const GATEWAY_FLAGS: &[Flag] = &[
    Flag {
        name: "listen-addr",
        kind: Kind::Value,
        default: "127.0.0.1:23790",
        help: "Address and port to listen on.",
    },
    Flag {
        name: "endpoints",
        kind: Kind::Value,
        default: "127.0.0.1:2379",
        help: "Comma-separated list of the members' client endpoints.",
    },
    Flag {
        name: "discovery-srv",
        kind: Kind::Value,
        default: "",
        help: "DNS domain whose SRV records list the endpoints, instead of --endpoints.",
    },
    Flag {
        name: "discovery-srv-name",
        kind: Kind::Value,
        default: "",
        help: "Suffix of the SRV service name for --discovery-srv.",
    },
    Flag {
        name: "retry-delay",
        kind: Kind::Value,
        default: "1m0s",
        help: "How long to wait before retrying an unreachable member.",
    },
];

/// A subcommand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToolCommand {
    /// Print all keys in a data directory.
    Dump,
    /// Create a data directory from a backup.
    Restore,
    /// Verify a backup and summarize its contents.
    Status,
    /// Forward TCP connections to the members.
    Gateway,
    /// Convert a member's data from or to etcd's format.
    Cutover,
}

impl ToolCommand {
    /// Returns the subcommand that the first argument names, or `None` if a member should run.
    pub fn from_args(args: &[String]) -> Option<ToolCommand> {
        match args.first()?.as_str() {
            "dump" => Some(ToolCommand::Dump),
            "restore" => Some(ToolCommand::Restore),
            "status" => Some(ToolCommand::Status),
            "gateway" => Some(ToolCommand::Gateway),
            "cutover" => Some(ToolCommand::Cutover),
            _ => None,
        }
    }

    /// Runs the subcommand. `args` begins with the subcommand's name.
    ///
    /// # Errors
    /// Fails if the arguments are invalid, or the backup or data directory is unusable.
    pub fn run(
        self,
        args: &[String],
        env: &BTreeMap<String, String>,
        out: &mut impl Write,
    ) -> anyhow::Result<()> {
        let args = args.get(1..).unwrap_or_default();
        match self {
            ToolCommand::Dump => dump(args, env, out),
            ToolCommand::Restore => restore(args, env, out),
            ToolCommand::Status => status(args, out),
            ToolCommand::Gateway => gateway(args, env, out),
            ToolCommand::Cutover => cutover::run(args, out),
        }
    }
}

fn write_help(
    out: &mut dyn Write,
    usage: &str,
    about: &str,
    env_prefix: &str,
    flags: &[Flag],
) -> io::Result<()> {
    write!(out, "{}", Help { about, usage: &[usage], env_prefix, flags, ..Help::default() })
}

/// Warns if the Raft log is missing. The warning goes to standard error, because the keys go to standard
/// output.
fn warn_if_log_missing(lost_log: Option<PathBuf>) {
    let Some(log) = lost_log else { return };
    let _ = writeln!(
        io::stderr(),
        "warning: there is no raft log in {}. If it is elsewhere, specify it with --wal-dir. If it is lost, \
         writes from the last seconds before this member stopped may be missing from the output",
        log.display()
    );
}

fn dump(args: &[String], env: &BTreeMap<String, String>, out: &mut impl Write) -> anyhow::Result<()> {
    let parsed = match flags::parse(DUMP_FLAGS, "ETCD", args, &|name| env.get(name).cloned()) {
        Err(FlagError::Help) => {
            let about = "Print all keys in a data directory, without changing it";
            return Ok(write_help(out, "store dump [FLAGS] DATA-DIR", about, "ETCD", DUMP_FLAGS)?);
        }
        parsed => parsed?,
    };
    let format = match parsed.value("output") {
        Some("text") | None => KeyFormat::Text,
        Some("json") => KeyFormat::Json,
        Some(other) => bail!("--output: {other:?} is neither text nor json"),
    };
    let [dir] = parsed.rest() else { bail!("pass one data directory after the flags: store dump DIR") };
    let dir = Path::new(dir);
    let wal_dir = parsed.value("wal-dir").map(PathBuf::from);
    let mut out = BufWriter::new(out);
    let written = if parsed.bool("hidden") {
        let (tree, lost_log) = offline::read_tree(dir, wal_dir.as_deref())?;
        warn_if_log_missing(lost_log);
        dump::write_hidden(&tree.freeze(), &mut out)
    } else {
        let offline::OfflineData { machine, lost_log } = offline::read(dir, wal_dir.as_deref())?;
        warn_if_log_missing(lost_log);
        dump::write(&machine, clock::now_ns(), format, &mut out)
    };
    match written.and_then(|()| Ok(out.flush()?)) {
        Err(DumpError::Write(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.with_context(|| dir.display().to_string()),
    }
}

fn gateway(args: &[String], env: &BTreeMap<String, String>, out: &mut impl Write) -> anyhow::Result<()> {
    let usage = |out: &mut dyn Write| {
        let about = "Forward TCP connections to the members of a store";
        write_help(out, "store gateway start [FLAGS]", about, "ETCD_GATEWAY", GATEWAY_FLAGS)
    };
    // Flags may come before `start`.
    let Some(start) = args.iter().position(|word| word == "start") else {
        usage(out)?;
        bail!("the command is `store gateway start`");
    };
    let args = [&args[..start], &args[start + 1..]].concat();
    let parsed = match flags::parse(GATEWAY_FLAGS, "ETCD_GATEWAY", &args, &|name| env.get(name).cloned()) {
        Err(FlagError::Help) => return Ok(usage(out)?),
        parsed => parsed?,
    };
    if let Some(word) = parsed.rest().first() {
        bail!("unexpected argument {word}");
    }
    let flag_value = |name: &str| parsed.value(name).map(str::to_owned);
    let endpoints = parsed.value("endpoints").unwrap_or_default().split(',');
    let retry = parsed.value("retry-delay").unwrap_or_default();
    let gateway = Gateway {
        listen: flag_value("listen-addr").context("--listen-addr is empty")?,
        endpoints: endpoints.map(|endpoint| endpoint.trim().to_owned()).collect(),
        domain: flag_value("discovery-srv").map(|domain| (domain, flag_value("discovery-srv-name"))),
        retry: weft_common::duration::parse(retry)
            .map_err(|_| anyhow::anyhow!("--retry-delay: {retry:?} is not a duration, such as 30s"))?,
    };
    tracing_subscriber::fmt().with_writer(|| Printable::lines(io::stderr())).with_ansi(false).init();
    gateway.run()
}

/// The arguments of `restore` or `status`.
struct BackupArgs {
    files: Vec<String>,
    /// The subcommand's own flags.
    own: Parsed,
    /// The remaining flags, which `restore` parses as member configuration.
    for_member: Vec<String>,
}

impl BackupArgs {
    /// Splits the arguments into files, own flags and member flags. Flags may come before or after the file.
    fn read(own: &[Flag], args: &[String], env: &BTreeMap<String, String>) -> Result<BackupArgs, FlagError> {
        let mut files = Vec::new();
        let mut ours = Vec::new();
        let mut for_member = Vec::new();
        let mut remaining = args.iter().cloned();
        while let Some(arg) = remaining.next() {
            if arg == "--" {
                files.extend(remaining.by_ref());
                break;
            }
            let Some(flag) = arg.strip_prefix('-').filter(|flag| !flag.is_empty()) else {
                files.push(arg);
                continue;
            };
            let flag = flag.strip_prefix('-').unwrap_or(flag);
            let name = flag.split('=').next().unwrap_or(flag);
            let known = own.iter().find(|flag| flag.name == name);
            let takes_value = known.map_or_else(|| config::takes_value(name), |flag| flag.kind != Kind::Bool);
            let value = if takes_value && !flag.contains('=') { remaining.next() } else { None };
            if known.is_some() { &mut ours } else { &mut for_member }.extend([arg].into_iter().chain(value));
        }
        let own = flags::parse(own, "ETCD", &ours, &|name| env.get(name).cloned())?;
        Ok(BackupArgs { files, own, for_member })
    }

    fn file(&self) -> anyhow::Result<&Path> {
        match &self.files[..] {
            [file] => Ok(Path::new(file)),
            [] => bail!("specify the backup file"),
            several => bail!("expected one backup file, got: {}", several.join(" ")),
        }
    }

    /// Returns whether the backup must have a valid checksum.
    fn requires_checksum(&self) -> bool {
        !self.own.bool(SKIP_HASH_CHECK.name)
    }

    /// Returns the value of `--bump-revision`, after checking that it is combined with `--mark-compacted`.
    fn revision_bump(&self) -> anyhow::Result<i64> {
        let text = self.own.value("bump-revision").unwrap_or_default();
        let Ok(count) = text.parse::<u64>() else {
            bail!("--bump-revision: {text:?} is not a whole number, such as 1000000000");
        };
        match (count, self.own.bool("mark-compacted")) {
            (0, true) => {
                bail!("--mark-compacted needs --bump-revision too, such as --bump-revision=1000000000")
            }
            (1.., false) => bail!(
                "--bump-revision needs --mark-compacted too, or clients would resume from revisions that do \
                 not exist"
            ),
            _ => Ok(i64::try_from(count).unwrap_or(i64::MAX)),
        }
    }
}

fn restore(args: &[String], env: &BTreeMap<String, String>, out: &mut impl Write) -> anyhow::Result<()> {
    let args = BackupArgs::read(RESTORE_FLAGS, args, env)?;
    let mut env = env.clone();
    env.retain(|name, _| RESTORE_VARIABLES.contains(&name.as_str()));
    let mut config = match config::file::load(&args.for_member, &env)? {
        Invocation::Run(config) => *config,
        Invocation::Help | Invocation::Version(_) => {
            let about = "Create a member's data directory for a new cluster from a backup\n\n\
                These member flags also apply: --name, --data-dir, --wal-dir, --initial-advertise-peer-urls, \
                --initial-cluster and --initial-cluster-token.";
            return Ok(write_help(out, "store restore [FLAGS] FILE", about, "ETCD", RESTORE_FLAGS)?);
        }
    };
    let file = args.file()?;
    let bump = args.revision_bump()?;
    if args.own.source("initial-memory-map-size").is_some() {
        let _ =
            writeln!(io::stderr(), "--initial-memory-map-size has no effect: this store has no such feature");
    }
    Builder::new_current_thread().enable_time().build()?.block_on(peer_urls::match_own_urls(&mut config))?;
    let progress = Progress::start("restoring the backup");
    restore::restore(&config, file, args.requires_checksum(), bump)?;
    drop(progress);
    let bump_hint = if bump == 0 { "" } else { " and with the same --bump-revision" };
    writeln!(
        out,
        "{} has the data of {}. Restore the data directory of every other member from the same \
         file{bump_hint}, and start them all.",
        config.data_dir.display(),
        file.display()
    )?;
    Ok(())
}

fn status(args: &[String], out: &mut impl Write) -> anyhow::Result<()> {
    let args = BackupArgs::read(STATUS_FLAGS, args, &BTreeMap::new())?;
    if args.for_member.iter().any(|word| ["help", "h"].contains(&word.trim_start_matches('-'))) {
        let about = "Verify a backup and summarize its contents";
        return Ok(write_help(out, "store status [FLAGS] FILE", about, "", STATUS_FLAGS)?);
    }
    if let Some(word) = args.for_member.first() {
        bail!("unexpected argument {word}");
    }
    if args.own.bool("newest") {
        return print_newest(&args, out);
    }
    let file = args.file()?;
    let is_checked = args.requires_checksum();
    let output = args.own.value("output").unwrap_or("text");
    if !["text", "summary", "json", "hashkv"].contains(&output) {
        bail!("--output: {output:?} is not text, summary, json or hashkv");
    }
    if output == "hashkv" {
        let text = args.own.value("rev").unwrap_or("0");
        let until = text.parse().with_context(|| format!("--rev: {text:?} is not a revision"))?;
        let HistoryHash { hash, revision, compacted } = restore::history_hash(file, until)?;
        let found = json!({ "hash": hash, "hashRevision": revision, "compactRevision": compacted });
        return Ok(writeln!(out, "{found}")?);
    }
    if args.own.source("rev").is_some() {
        bail!("--rev needs --output=hashkv");
    }
    if output == "json" {
        let Fingerprint { hash, revision, keys, bytes, version } = restore::fingerprint(file)?;
        let found = json!({
            "hash": hash,
            "revision": revision,
            "totalKey": keys,
            "totalSize": bytes,
            "version": version,
        });
        return Ok(writeln!(out, "{found}")?);
    }
    let progress = Progress::start("reading the backup");
    let keys = args.own.values("key");
    let found = restore::status(file, is_checked, &keys)?;
    drop(progress);
    let is_checked = is_checked && !file.is_dir();
    if output == "summary" {
        let mut summary = json!({
            "bytes": found.bytes,
            "checksum_compared": is_checked,
            "v3": {"keys": found.v3.0, "revision": found.v3.1},
            "v2": found.v2.map(|(keys, index)| json!({"keys": keys, "index": index})),
            "revoked": found.revoked.iter().map(ToString::to_string).collect::<Vec<_>>(),
        });
        for (key, value) in keys.iter().zip(&found.values) {
            summary["values"][key] = json!(value.as_ref().map(|value| BASE64_STANDARD.encode(value)));
        }
        return Ok(writeln!(out, "{summary}")?);
    }
    writeln!(out, "size      {} bytes", found.bytes)?;
    // Scripts that verify backups may match these released values.
    writeln!(out, "checksum  {}", if is_checked { "right" } else { "not looked at" })?;
    writeln!(out, "v3 API    {} keys at revision {}", found.v3.0, found.v3.1)?;
    match found.v2 {
        Some((keys, index)) => writeln!(out, "v2 API    {keys} keys and directories at index {index}")?,
        None => writeln!(out, "v2 API    none: this is an etcd snapshot")?,
    }
    for revocation in found.revoked {
        writeln!(out, "revoked   {revocation}")?;
    }
    if keys.len() > 1 {
        for (key, value) in keys.iter().zip(&found.values) {
            let value = value.as_ref().map(|value| BASE64_STANDARD.encode(value));
            writeln!(out, "key       {key} {}", value.as_deref().unwrap_or("-"))?;
        }
    }
    // As in earlier releases, this line belongs to the last key.
    if let Some(Some(value)) = found.values.last() {
        writeln!(out, "value     {}", BASE64_STANDARD.encode(value))?;
    }
    Ok(())
}

/// Runs `status --newest`. Only the chosen directory goes to `out`, so that a script can use it.
fn print_newest(args: &BackupArgs, out: &mut impl Write) -> anyhow::Result<()> {
    let is_misplaced = |flag: &&Flag| flag.name != "newest" && args.own.source(flag.name).is_some();
    if let Some(flag) = STATUS_FLAGS.iter().find(is_misplaced) {
        bail!("--{} cannot be combined with --newest", flag.name);
    }

    let mut logs = Vec::new();
    for dir in &args.files {
        let log = restore::etcd_log(Path::new(dir))?;
        let _ = writeln!(
            io::stderr(),
            "{dir}: member {:x} of cluster {:x}, whose log ends at index {} of term {}",
            log.member,
            log.cluster,
            log.last.index,
            log.last.term
        );
        logs.push(log);
    }
    Ok(writeln!(out, "{}", args.files[newest::choose(&logs)?])?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn read(line: &str) -> BackupArgs {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        BackupArgs::read(RESTORE_FLAGS, &args, &BTreeMap::new()).unwrap()
    }

    #[test]
    fn flags_of_a_restore_come_in_any_order() {
        for line in [
            "e.db --bump-revision 1000 --mark-compacted --data-dir d --skip-hash-check -w json",
            "--data-dir d --bump-revision 1000 --mark-compacted --skip-hash-check --write-out json e.db",
            "-w=json --mark-compacted=true --skip-hash-check e.db -bump-revision=1000 --data-dir d",
            "--mark-compacted --bump-revision 1000 --skip-hash-check=1 --data-dir d -- e.db",
        ] {
            let args = read(line);
            assert_eq!(args.file().unwrap(), Path::new("e.db"), "{line}");
            assert_eq!(args.for_member, ["--data-dir", "d"], "{line}");
            assert_eq!((args.revision_bump().unwrap(), args.requires_checksum()), (1000, false), "{line}");
        }
        let args = read("--enable-v2 --skip-hash-check=false e.db --bogus");
        assert_eq!(args.file().unwrap(), Path::new("e.db"));
        assert_eq!(args.for_member, ["--enable-v2", "--bogus"]);
        assert_eq!((args.revision_bump().unwrap(), args.requires_checksum()), (0, true));
    }

    #[test]
    fn errors_name_the_missing_restore_argument() {
        for (line, expected) in [
            ("--name m", "specify the backup file"),
            ("--mark-compacted true e.db", "expected one backup file, got: true e.db"),
        ] {
            assert_eq!(read(line).file().unwrap_err().to_string(), expected);
        }
        for (line, expected) in [
            ("--bump-revision 5", "--bump-revision needs --mark-compacted too"),
            ("--mark-compacted", "--mark-compacted needs --bump-revision too"),
            ("--mark-compacted --bump-revision 0", "--mark-compacted needs --bump-revision too"),
            ("--mark-compacted --bump-revision -5", "--bump-revision: \"-5\" is not a whole number"),
        ] {
            let refused = read(line).revision_bump().unwrap_err().to_string();
            assert!(refused.starts_with(expected), "{line}: {refused}");
        }
    }

    #[test]
    fn status_rejects_an_unknown_output_format() {
        let error = status(&["--output=jsn", "e.db"].map(str::to_owned), &mut Vec::new()).unwrap_err();
        assert_eq!(error.to_string(), "--output: \"jsn\" is not text, summary, json or hashkv");
    }
}
