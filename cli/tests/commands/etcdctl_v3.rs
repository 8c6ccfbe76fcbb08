//! Compares `cli`, symlinked as `etcdctl`, with the real etcdctl under `ETCDCTL_API=3`. Each runs the same
//! command lines against a fresh etcd, and `cli` also against a fresh `store`. Standard output and the exit
//! code must match byte for byte. So must standard error, except where `cli` gives more detail.
//!
//! `cli` follows etcdctl 3.7. A command line whose output has changed since Debian's etcdctl is compared only
//! if `WEFT_ETCDCTL` names a new enough one, and `etcdctl_3_7` has its expected output.
//!
//! Needs Debian's packages `etcd-server` and `etcd-client`; without them the tests fail.

use crate::support::{
    CommandResult, EtcdctlSymlink, RunningCommand, SingleEtcd, cli, etcdctl_release, real_etcdutl, run,
    run_program, run_with_stdin, wait_for,
};

fn start() -> SingleEtcd {
    let mut etcd = SingleEtcd::start();
    etcd.api = "3";
    etcd
}

fn start_store() -> SingleEtcd {
    let mut store = SingleEtcd::start_store();
    store.api = "3";
    store
}

/// Maps the values that differ between servers (decimal and hexadecimal IDs, and URLs) to fixed placeholders.
struct Placeholders(Vec<(String, &'static str)>);

impl Placeholders {
    /// Queries the server's IDs, and grants a lease that commands can refer to as `LEASE`.
    fn for_server(etcd: &SingleEtcd) -> Self {
        let number = |text: &str, name: &str| -> u64 {
            let rest = text.split_once(name).unwrap().1;
            rest[..rest.find(|c: char| !c.is_ascii_digit()).unwrap()].parse().unwrap()
        };
        let lease = run("etcdctl", etcd, &["lease", "grant", "10000", "-w", "json"]).stdout;
        let ids = [("\"cluster_id\":", "CLUSTER"), ("\"member_id\":", "MEMBER"), ("\"ID\":", "LEASE")];
        let members = run("etcdctl", etcd, &["member", "list"]).stdout;
        let peer = members.split(", ").nth(3).unwrap().to_owned();
        let ids = ids.map(|(field, name)| (number(&lease, field), name));
        let decimal = ids.map(|(id, name)| (id.to_string(), name));
        let padded = ids.map(|(id, name)| (format!("{id:016x}"), name));
        let hexadecimal = ids.map(|(id, name)| (format!("{id:x}"), name));
        let urls = [(etcd.url.clone(), "URL"), (peer, "PEER")];
        Self([decimal, padded, hexadecimal].into_iter().flatten().chain(urls).collect())
    }

    fn in_arguments(&self, args: &[&str]) -> Vec<String> {
        let (lease, _) = self.0.iter().rev().find(|(_, name)| *name == "LEASE").unwrap();
        args.iter().map(|arg| arg.replace("LEASE", lease)).collect()
    }

    /// Substitutes the placeholders in a result, masks durations, and removes the log lines of etcd's client.
    fn normalize(&self, outcome: CommandResult) -> CommandResult {
        let clean = |text: String| {
            let text = self.0.iter().fold(text, |text, (id, name)| text.replace(id, name));
            let lines = text.lines().filter(|line| !line.starts_with("{\"level\":"));
            lines.flat_map(|line| [without_time(line), "\n".to_owned()]).collect::<String>()
        };
        CommandResult { stdout: clean(outcome.stdout), stderr: clean(outcome.stderr), code: outcome.code }
    }
}

/// Masks the response time or the remaining lease TTL in a line.
fn without_time(line: &str) -> String {
    for (begin, end) in [
        ("took = ", ""),
        ("]. took ", ""),
        ("\"took\":\"", "\""),
        ("\"Took\" : ", ""),
        ("remaining(", "s)"),
        ("\"ttl\":", ","),
    ] {
        if let Some((before, rest)) = line.split_once(begin) {
            let after = if end.is_empty() { "" } else { rest.split_once(end).unwrap().1 };
            return format!("{before}{begin}*{end}{after}");
        }
    }
    line.to_owned()
}

/// The command lines to compare, with their standard input. Both programs run them in this order, so that the
/// revisions match.
const EQUAL: &[(&[&str], &str)] = &[
    (&["put", "foo", "bar"], ""),
    (&["put", "foo", "baz", "--prev-kv"], ""),
    (&["put", "foo", "x", "--prev-kv", "-w", "json"], ""),
    (&["put", "foo", "x", "--prev-kv", "-w", "fields"], ""),
    (&["put", "foo"], "from a\nfile\n"),
    (&["put", "foo"], ""),
    (&["put"], ""),
    (&["put", "foo", "--ignore-value"], ""),
    (&["put", "foo", "x", "--ignore-value"], ""),
    (&["put", "nokey", "--ignore-value"], ""),
    (&["put", "number", "--", "-1"], ""),
    (&["put", "--", "number", "-2"], ""),
    (&["put", "", "x"], ""),
    (&["put", "host", "up", "--lease=LEASE"], ""),
    (&["put", "host", "up", "--lease=99"], ""),
    (&["put", "host", "up2", "--ignore-lease"], ""),
    (&["put", "odd \"\\\n\t\u{7}\u{fc}\u{2028}\u{a0}", "<&>'\u{1b}\u{7f}"], ""),
    (&["get", "foo"], ""),
    (&["get", "foo", "-w", "json"], ""),
    (&["get", "foo", "--dial-timeout=0s", "--user="], ""),
    (&["get", "foo", "-w=fields"], ""),
    (&["--write-out", "table", "get", "foo"], ""),
    (&["get", "foo", "--hex"], ""),
    (&["get", "foo", "--hex", "-w", "json"], ""),
    (&["get", "nokey"], ""),
    (&["get", "nokey", "-w", "json"], ""),
    (&["get", "nokey", "-w", "fields"], ""),
    (&["get", "--prefix", ""], ""),
    (&["get", "--prefix=true", "", "--keys-only=true"], ""),
    (&["get", "--prefix", "", "-w", "fields"], ""),
    (&["get", "--prefix", "", "-w", "json", "--limit", "2"], ""),
    (&["get", "--from-key", "g", "--print-value-only"], ""),
    (&["get", "f", "h"], ""),
    (&["get", "f", "h", "--sort-by", "modify", "--order=DESCEND"], ""),
    (&["get", "", "--from-key", "--sort-by=value", "--consistency=s"], ""),
    (&["get", "foo", "--rev", "3"], ""),
    (&["get", "foo", "--rev", "999"], ""),
    (&["get", "foo", "--order", "up"], ""),
    (&["get", "foo", "--sort-by", "size"], ""),
    (&["get", "foo", "--consistency", "x"], ""),
    (&["get", "foo", "--print-value-only", "-w", "json"], ""),
    (&["get", "foo", "--prefix", "--from-key"], ""),
    (&["get", "foo", "g", "--prefix"], ""),
    (&["get"], ""),
    (&["get", ""], ""),
    (&["txn"], "mod(\"foo\") > \"0\"\n\nput a \"q w\"\nget foo\ndel number --prev-kv\n\n\n"),
    (&["txn", "-w", "fields"], "mod(\"foo\") > \"0\"\n\nput a b --prev-kv\nget foo\ndel number\n\n\n"),
    (&["txn", "-w", "table"], "\n\n\n"),
    (&["txn", "-i"], "val(\"foo\") = \"y\"\nver(\"a\") != \"0\"\n\nput a b\n\nput a \"\\x01\\n\"\n\n"),
    (&["txn"], "create(`foo`) < \"1\"\n\n\nget a\n\n"),
    (&["txn"], "\nput a b\nput a c\n\n\n"),
    (&["del", "foo", "--prev-kv"], ""),
    (&["del", "foo"], ""),
    (&["del", "a", "-w", "json", "--prev-kv"], ""),
    (&["del", "a", "-w", "fields"], ""),
    (&["del", "--prefix", "o"], ""),
    (&["del", "--prefix", "o", "--from-key"], ""),
    (&["del"], ""),
    (&["lease", "timetolive", "LEASE"], ""),
    (&["lease", "timetolive", "LEASE", "--keys"], ""),
    (&["lease", "timetolive", "LEASE", "--keys", "-w", "json"], ""),
    (&["lease", "timetolive", "LEASE", "-w", "json"], ""),
    (&["lease", "timetolive", "99"], ""),
    (&["lease", "timetolive", "99", "-w", "json"], ""),
    (&["lease", "timetolive", "99", "-w", "fields"], ""),
    (&["lease", "timetolive"], ""),
    (&["lease", "list"], ""),
    (&["lease", "list", "-w", "json"], ""),
    (&["lease", "list", "-w", "fields"], ""),
    (&["lease", "keep-alive", "--once", "LEASE"], ""),
    (&["lease", "keep-alive", "--once", "LEASE", "-w", "json"], ""),
    (&["lease", "keep-alive", "--once", "LEASE", "-w", "fields"], ""),
    (&["lease", "keep-alive", "--once", "99"], ""),
    (&["lease", "keep-alive", "99"], ""),
    (&["lease", "revoke", "LEASE"], ""),
    (&["lease", "revoke", "LEASE"], ""),
    (&["lease", "grant"], ""),
    (&["get", "host"], ""),
    (&["alarm", "list"], ""),
    (&["alarm", "disarm"], ""),
    (&["move-leader"], ""),
    (&["move-leader", "zz"], ""),
    (&["move-leader", "1"], ""),
    (&["member", "list"], ""),
    (&["member", "list", "-w", "json"], ""),
    (&["endpoint", "health", "-w", "json"], ""),
    (&["endpoint", "health", "-w", "fields", "--cluster"], ""),
    (&["compaction", "5"], ""),
    (&["compaction", "5"], ""),
    (&["compaction", "--physical", "6"], ""),
    (&["compaction", "9999"], ""),
    (&["compaction"], ""),
    (&["get", "foo", "--rev", "4"], ""),
    (&["watch", "foo", "--rev", "1"], ""),
    (&["watch", "foo", "g", "--prefix"], ""),
    (&["watch", "b", "a"], ""),
    (&["lock"], ""),
    (&["elect"], ""),
    (&["elect", "name"], ""),
    (&["elect", "name", "me", "--listen"], ""),
];

/// Further command lines to compare, each with the first minor release of etcdctl that prints what 3.7 does.
const EQUAL_SINCE: &[(u32, &[&str], &str)] = &[
    (5, &["txn", "-w", "json"], "\nput a \"q w\"\nget a\ndel number --prev-kv\n\n\n"),
    (5, &["get", "a", "--keys-only", "--count-only"], ""),
    (5, &["get", "a", "--count-only", "-w", "fields"], ""),
    (7, &["member", "list", "-w", "json", "--hex"], ""),
    (6, &["member", "list", "-w", "fields"], ""),
    (6, &["member", "list", "-w", "fields", "--hex"], ""),
    (6, &["get", "a", "-w", "fields", "--hex"], ""),
    (6, &["get", "a", "z", "--min-mod-rev=2", "--max-create-rev=100"], ""),
    (6, &["del", "x", "z", "--range"], ""),
    (6, &["defrag"], ""),
    (6, &["defrag", "--cluster"], ""),
    (7, &["watch", "foo", "--rev=1", "-w", "json"], ""),
];

/// Command lines for which standard error is not compared, because `cli` gives more detail than etcdctl.
const EQUAL_BUT_FOR_STDERR: &[(&[&str], &str)] = &[
    (&["get", "foo", "--bogus"], ""),
    (&["get", "foo", "--limit", "x"], ""),
    (&["get", "foo", "-w", "yaml"], ""),
    (&["get", "foo", "--dial-timeout", "x"], ""),
    (&["put", "a", "b", "--lease=zz"], ""),
    (&["del", "a", "b", "c"], ""),
    (&["lease", "grant", "x"], ""),
    (&["lease", "revoke", "zz"], ""),
    (&["lease", "revoke", "1", "2"], ""),
    (&["compaction", "x"], ""),
    (&["alarm", "list", "x"], ""),
    (&["watch"], ""),
    (&["watch", "-i"], ""),
    (&["watch", "-i"], "bogus\nwatch a --bogus\n"),
    (&["make-mirror"], ""),
    (&["snapshot", "save"], ""),
    (&["snapshot", "save", "/nonexistent/snapshot.db"], ""),
    (&["check", "datascale", "--load=xxl"], ""),
    (&["txn", "x"], ""),
    (&["txn"], "\nput a b\n"),
    (&["txn"], "val(\"foo\") = x\n\n\n\n"),
    (&["txn"], "size(\"foo\") = \"1\"\n\n\n\n"),
    (&["txn"], "ver(\"foo\") = \"x\"\n\n\n\n"),
    (&["txn"], "\nmove a b\n\n\n"),
    (&["txn"], "\nput a b --bogus\n\n\n"),
    (&["bogus"], ""),
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn every_command_prints_and_exits_as_etcdctl() {
    let link = EtcdctlSymlink::new();
    let theirs = start();
    let expected = outcomes("etcdctl", &theirs);
    for server in [start(), start_store()] {
        let differences: Vec<_> = outcomes(&link.path(), &server)
            .iter()
            .zip(&expected)
            .filter(|(ours, theirs)| ours != theirs)
            .map(|(ours, theirs)| format!("{:?}\n  ours:   {:?}\n  theirs: {:?}", ours.0, ours.1, theirs.1))
            .collect();
        assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
    }
}

/// Runs all command lines with one program and returns the normalized results.
fn outcomes(program: &str, server: &SingleEtcd) -> Vec<(&'static [&'static str], CommandResult)> {
    let placeholders = Placeholders::for_server(server);
    let run = |(args, stdin): &(&'static [&'static str], &str)| {
        let expanded = placeholders.in_arguments(args);
        let expanded: Vec<&str> = expanded.iter().map(String::as_str).collect();
        (*args, placeholders.normalize(run_with_stdin(program, server, &expanded, stdin)))
    };
    let without_stderr = |(args, mut outcome): (_, CommandResult)| {
        assert!(outcome.code == 0 || !outcome.stderr.is_empty(), "{args:?}: {outcome:?}");
        outcome.stderr.clear();
        if outcome.stdout.starts_with("NAME:") {
            // etcdctl prints its full help here, whereas `cli` prints help only on request.
            outcome.stdout.clear();
        }
        (args, outcome)
    };
    let newer: Vec<_> = EQUAL_SINCE
        .iter()
        .filter(|(release, ..)| *release <= etcdctl_release())
        .map(|(_, args, stdin)| (*args, *stdin))
        .collect();
    EQUAL
        .iter()
        .chain(&newer)
        .map(run)
        .chain(EQUAL_BUT_FOR_STDERR.iter().map(run).map(without_stderr))
        .collect()
}

/// The authentication commands to compare, in order. Once `auth enable` has succeeded, requests need
/// credentials.
const USERS: &[&[&str]] = &[
    &["auth", "enable"],
    &["user", "add", "root:rp"],
    &["user", "add", "root:rp"],
    &["user", "add", ":rp"],
    &["user", "add"],
    &["user", "add", "u", "--new-user-password", "up"],
    &["user", "add", "cert", "--no-password"],
    &["user", "list"],
    &["user", "list", "-w", "json"],
    &["role", "add", "r"],
    &["role", "add", "r"],
    &["role", "add"],
    &["role", "grant-permission", "r", "read", "a", "c"],
    &["role", "grant-permission", "r", "readwrite", "/p/", "--prefix"],
    &["role", "grant-permission", "r", "write", "w"],
    &["role", "grant-permission", "r", "read", "x", "--from-key"],
    &["role", "grant-permission", "r", "read"],
    &["role", "grant-permission", "none", "read", "a"],
    &["role", "grant-permission", "r", "read", "a", "--prefix", "--from-key"],
    &["role", "grant-permission", "r", "read", "a", "b", "--prefix"],
    &["role", "revoke-permission", "r", "a", "b", "--from-key"],
    &["role", "grant-permission", "r", "read", "", "--prefix"],
    &["role", "revoke-permission", "r", "", "--from-key"],
    &["role", "get", "r"],
    &["role", "get", "r", "-w", "json"],
    &["role", "get", "r", "-w", "fields"],
    &["role", "get", "none"],
    &["role", "list"],
    &["role", "list", "-w", "fields"],
    &["user", "grant-role", "u", "r"],
    &["user", "grant-role", "u", "r"],
    &["user", "grant-role", "u", "none"],
    &["user", "grant-role", "none", "r"],
    &["user", "grant-role", "u"],
    &["user", "get", "u"],
    &["user", "get", "u", "-w", "json"],
    &["user", "get", "u", "--detail"],
    &["user", "get", "none"],
    &["auth", "enable"],
    &["put", "a", "1"],
    &["get", "a"],
    &["user", "list"],
    &["get", "a", "--user", "u:wrong"],
    &["get", "a", "--user", "none:up"],
    &["get", "a", "--user", "cert:"],
    &["put", "a", "1", "--user", "root:rp"],
    &["get", "a", "--user", "root:rp", "--password="],
    &["put", "a", "2", "--user", "u:up"],
    &["put", "/p/a", "2", "--user", "u:up", "--prev-kv"],
    &["put", "w", "2", "--user=u:up"],
    &["get", "a", "b", "--user", "u:up"],
    &["get", "a", "--from-key", "--user", "u:up"],
    &["get", "w", "--user", "u:up"],
    &["del", "/p/", "--prefix", "--user", "u:up"],
    &["del", "a", "--user", "u:up"],
    &["user", "get", "u", "--user", "u:up"],
    &["user", "get", "root", "--user", "u:up"],
    &["role", "get", "r", "--user", "u:up"],
    &["user", "delete", "root", "--user", "root:rp"],
    &["user", "revoke-role", "root", "root", "--user", "root:rp"],
    &["role", "revoke-permission", "r", "a", "c", "--user", "root:rp"],
    &["role", "revoke-permission", "r", "a", "c", "--user", "root:rp"],
    &["get", "a", "--user", "u:up"],
    &["user", "revoke-role", "u", "r", "--user", "root:rp"],
    &["user", "revoke-role", "u", "r", "--user", "root:rp"],
    &["role", "delete", "r", "--user", "root:rp"],
    &["user", "delete", "u", "--user", "root:rp"],
    &["get", "a", "--user", "u:up"],
    &["auth", "disable", "--user", "root:rp"],
    &["get", "a"],
    &["auth", "disable"],
    &["user", "delete", "root"],
    &["user", "list"],
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn auth_commands_match_etcdctl() {
    let link = EtcdctlSymlink::new();
    let ours = link.path();
    let outcomes = |program: &str, server: &SingleEtcd| {
        let placeholders = Placeholders::for_server(server);
        let run = |args: &&'static [&'static str]| {
            let mut outcome = run(program, server, args);
            let is_warned = outcome.strip_auth_warning("v2");
            let cli_enabled_auth = *args == ["auth", "enable"] && outcome.code == 0 && program == ours;
            assert_eq!(is_warned, cli_enabled_auth, "{args:?}: {outcome:?}");
            (*args, placeholders.normalize(outcome))
        };
        USERS.iter().map(run).collect::<Vec<_>>()
    };
    let expected = outcomes("etcdctl", &start());
    for (program, server) in [(&*ours, start()), (&ours, start_store()), ("etcdctl", start_store())] {
        let differences: Vec<_> = outcomes(program, &server)
            .iter()
            .zip(&expected)
            .filter(|(ours, theirs)| ours != theirs)
            .map(|(ours, theirs)| format!("{:?}\n  ours:   {:?}\n  theirs: {:?}", ours.0, ours.1, theirs.1))
            .collect();
        assert!(
            differences.is_empty(),
            "{program}: {} differ:\n{}",
            differences.len(),
            differences.join("\n")
        );
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn member_and_endpoint_status_match_etcdctl() {
    let link = EtcdctlSymlink::new();
    let etcd = start();
    assert_eq!(run(&link.path(), &etcd, &["put", "a", "b"]).code, 0);
    // Flush etcd's database now. A later flush would change its size between two responses.
    assert_eq!(run("etcdctl", &etcd, &["defrag"]).code, 0);
    for (command, format, release) in [
        (["member", "list"], "table", 7),
        (["endpoint", "status"], "json", 4),
        (["endpoint", "status"], "protobuf", 4),
        (["endpoint", "status"], "simple", 6),
        (["endpoint", "status"], "fields", 7),
        (["endpoint", "status"], "table", 7),
        (["endpoint", "hashkv"], "json", 4),
        (["endpoint", "hashkv"], "protobuf", 4),
        (["endpoint", "hashkv"], "simple", 6),
        (["endpoint", "hashkv"], "fields", 6),
        (["endpoint", "hashkv"], "table", 7),
    ] {
        let args = [command.as_slice(), &["--write-out", format]].concat();
        let ours = run(&link.path(), &etcd, &args);
        if release <= etcdctl_release() {
            assert_eq!(ours, run("etcdctl", &etcd, &args), "{args:?}");
        }
        if command[0] == "endpoint" {
            let args = [args.as_slice(), &["--cluster"]].concat();
            assert_eq!(run(&link.path(), &etcd, &args), ours, "{args:?}");
        }
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn snapshot_commands_match_etcdutl() {
    let link = EtcdctlSymlink::new();
    let dir = tempfile::tempdir().unwrap();
    let mut hashes = Vec::new();
    for (name, server) in [("theirs.db", start()), ("ours.db", start_store())] {
        let file = dir.path().join(name).display().to_string();
        for line in
            ["put a b", "put b b", "put b c", "put c c", "del c", "compaction --physical 4", "put d d"]
        {
            assert_eq!(run(&link.path(), &server, &line.split(' ').collect::<Vec<_>>()).code, 0, "{line}");
        }
        assert_eq!(run(&link.path(), &server, &["snapshot", "save", &file]).code, 0);

        let status = |program: &str| {
            let printed = run(program, &server, &["snapshot", "status", &file, "-w", "json"]).stdout;
            let status: serde_json::Value = serde_json::from_str(&printed).unwrap();
            ["hash", "revision", "totalSize"].map(|field| status[field].as_u64().unwrap())
        };
        assert_eq!(status(&link.etcdutl()), status(&real_etcdutl()), "{name}");
        if etcdctl_release() >= 7 {
            for command in [["snapshot", "status"].as_slice(), &["hashkv"]] {
                for format in ["simple", "fields", "json", "table", "protobuf"] {
                    // The real `hashkv` opens the file for writing, so each run gets a copy.
                    let copy = format!("{file}.copy");
                    std::fs::copy(&file, &copy).unwrap();
                    let args = [command, &[copy.as_str(), "-w", format]].concat();
                    let [ours, theirs] =
                        [link.etcdutl(), real_etcdutl()].map(|utl| run(&utl, &server, &args));
                    assert_eq!((ours.stdout, ours.code), (theirs.stdout, theirs.code), "{args:?}");
                }
            }
        }

        // Both files have the same history, whose hashes must be those of the running etcd.
        let revisions = ["--rev=0", "--rev=5", "--rev=6"];
        let column = |program: &str, args: &[&str], index: usize| {
            let printed = run(program, &server, args);
            assert_eq!(printed.code, 0, "{printed:?}");
            printed.stdout.trim().split(", ").nth(index).unwrap().to_owned()
        };
        if hashes.is_empty() {
            hashes.extend(revisions.map(|rev| column("etcdctl", &["endpoint", "hashkv", rev], 1)));
        }
        assert_eq!(
            hashes,
            revisions.map(|rev| column(&link.etcdutl(), &["hashkv", &file, rev], 0)),
            "{name}"
        );

        let data = dir.path().join(format!("{name}.data"));
        let data_dir = ["--data-dir", data.to_str().unwrap()];
        let bump = ["--bump-revision", "1000", "--mark-compacted", "-w", "json", "--timeout", "5s"];
        let args = [&data_dir[..], &["snapshot", "restore", &file], &bump].concat();
        assert_eq!(run(&link.etcdutl(), &server, &args).code, 0);
        assert!(data.join("member").exists());
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn alarm_commands_match_etcdctl() {
    let link = EtcdctlSymlink::new();
    let ours = start();
    let theirs = start();
    let our_placeholders = Placeholders::for_server(&ours);
    let their_placeholders = Placeholders::for_server(&theirs);
    // Raise one alarm at a time, because etcd lists multiple alarms in arbitrary order.
    for (member, alarm) in [(5, "NOSPACE"), (6, "CORRUPT")] {
        for etcd in [&ours, &theirs] {
            let request = format!(r#"{{"action":"ACTIVATE","memberID":{member},"alarm":"{alarm}"}}"#);
            assert!(etcd.post("/v3/maintenance/alarm", &request).contains(" 200 "));
        }
        for args in [
            ["alarm", "list"].as_slice(),
            &["alarm", "list", "-w", "json"],
            &["put", "a", "b"],
            &["alarm", "disarm"],
            &["alarm", "list"],
        ] {
            let cli = our_placeholders.normalize(run(&link.path(), &ours, args));
            let mut etcdctl = their_placeholders.normalize(run("etcdctl", &theirs, args));
            // Older releases end the line with a space. In newer ones, the build decides whether one or two
            // spaces separate the fields.
            etcdctl.stdout = etcdctl.stdout.replace(" \n", "\n").replace("  ", " ");
            assert_eq!(cli, etcdctl, "{args:?}");
        }
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn a_watch_prints_what_etcdctl_prints() {
    let link = EtcdctlSymlink::new();
    let ours = start();
    let theirs = start();
    let watched = |program: &str, etcd: &SingleEtcd| {
        let run_ok = |args: &[&str]| assert_eq!(run("etcdctl", etcd, args).code, 0);
        run_ok(&["put", "w/a", "1"]);
        run_ok(&["put", "w/a", "2\n\u{1b}"]);
        run_ok(&["del", "w/a"]);
        let mut printed = Vec::new();
        let script = "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
        for (args, lines) in [
            (["watch", "w/a", "--rev", "2"].as_slice(), 10),
            (&["watch", "--prefix", "w/", "--rev=2", "--prev-kv"], 15),
            (&["watch", "w/", "w0", "--rev=2", "--hex"], 9),
            (&["watch", "w/a", "--rev=3", "--prev-kv", "-w", "json"], 1),
            (&["watch", "w/a", "--rev=3", "--prev-kv", "-w", "fields"], 30),
            (&["watch", "w/a", "--rev=2", "--", "sh", "-c", script], 13),
        ] {
            printed.push(RunningCommand::start(program, etcd, args).lines(lines).join("\n"));
        }
        let mut watch = RunningCommand::start(program, etcd, &["watch", "w/b", "--rev=5"]);
        run_ok(&["put", "w/b", "new"]);
        printed.extend(watch.lines(3));
        assert_eq!(watch.interrupt(), None, "the signal must terminate the watch");

        let mut watches = RunningCommand::start_interactive(program, etcd, &["watch", "-i"]);
        for (line, lines) in
            [("watch \"w/b\" --rev 5", 3), ("progress", 1), ("watch w/a --rev=4 -- echo ran", 4)]
        {
            watches.send(line);
            printed.extend(watches.lines(lines));
        }
        run_ok(&["put", "w/b", "newer"]);
        printed.extend(watches.lines(3));
        printed
    };
    let placeholders = (Placeholders::for_server(&ours), Placeholders::for_server(&theirs));
    let normal = |placeholders: &Placeholders, lines: Vec<String>| {
        placeholders
            .normalize(CommandResult { stdout: lines.join("\n"), stderr: String::new(), code: 0 })
            .stdout
    };
    let cli = watched(&link.path(), &ours);
    let etcdctl = watched("etcdctl", &theirs);
    let mut printed = [normal(&placeholders.0, cli), normal(&placeholders.1, etcdctl)];
    if etcdctl_release() < 7 {
        // Older releases may lack this field.
        printed = printed.map(|text| text.replace(r#","CancelReason":"""#, ""));
    }
    let [cli, etcdctl] = printed;
    assert_eq!(cli, etcdctl);
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn locks_and_elections_are_shared_with_etcdctl() {
    let link = EtcdctlSymlink::new();
    let etcd = start();
    let link = link.path();
    let keys = |name: &str| {
        run("etcdctl", &etcd, &["get", "--prefix", name, "--keys-only"]).stdout.lines().count() / 2
    };
    for (command, value) in [(["lock", "l", "--ttl=1000"].as_slice(), ""), (&["elect", "e", "me"], "me")] {
        let name = format!("{}/", command[1]);
        let mut holder = RunningCommand::start("etcdctl", &etcd, command);
        let line = holder.lines(2);
        assert!(line[0].starts_with(&name) && line[1] == value, "{line:?}");
        for program in [link.as_str(), "etcdctl", &link] {
            let mut next = RunningCommand::start(program, &etcd, command);
            wait_for("the next contender to join the queue", || keys(&name) == 2);
            assert!(next.has_no_output(), "{program} does not wait");
            assert_eq!(holder.interrupt(), Some(0));
            let line = next.lines(2);
            assert!(line[0].starts_with(&name) && line[1] == value, "{line:?}");
            holder = next;
        }
        let waiting = RunningCommand::start(&link, &etcd, command);
        wait_for("the last contender to join the queue", || keys(&name) == 2);
        assert_eq!(waiting.interrupt(), Some(1));
        assert_eq!(keys(&name), 1);
        assert_eq!(holder.interrupt(), Some(0));
        assert_eq!(keys(&name), 0, "the key must be deleted on exit");
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn a_lock_is_held_while_a_command_runs() {
    let link = EtcdctlSymlink::new();
    let etcd = start();
    let script = "echo $ETCD_LOCK_KEY; exit 3";
    let outcome = run(&link.path(), &etcd, &["lock", "l", "--ttl=1000", "--", "sh", "-c", script]);
    assert_eq!((outcome.code, outcome.stdout.starts_with("l/")), (3, true), "{outcome:?}");
    assert_eq!(outcome.stderr, "Error: exit status 3\n");
    let outcome = run(&link.path(), &etcd, &["lock", "l", "--ttl=1000", "no-such-program"]);
    assert_eq!((outcome.code, outcome.stderr.contains("no-such-program")), (1, true), "{outcome:?}");
    assert_eq!(run("etcdctl", &etcd, &["get", "--prefix", "l/"]).stdout, "");
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn an_observer_sees_each_leader() {
    let link = EtcdctlSymlink::new();
    let etcd = start();
    let mut observers = [link.path().as_str(), "etcdctl"]
        .map(|program| RunningCommand::start(program, &etcd, &["elect", "-l", "e"]));
    for leader in ["one", "two"] {
        let mut candidate = RunningCommand::start(&link.path(), &etcd, &["elect", "e", leader]);
        let line = candidate.lines(2);
        for observer in &mut observers {
            assert_eq!(observer.lines(2), line);
        }
        assert_eq!(candidate.interrupt(), Some(0));
    }
    let [ours, _] = observers;
    assert_eq!(ours.interrupt(), Some(0));
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn etcdctl_api_variable_selects_the_api() {
    let link = EtcdctlSymlink::new();
    let mut etcd = SingleEtcd::start();
    let link = link.path();
    assert_eq!(run(&link, &etcd, &["set", "/a", "v2"]).stdout, "v2\n");
    for args in [["put", "a", "b"], ["get", "a", "--prefix"], ["snapshot", "save", "a.db"]] {
        let outcome = run(&link, &etcd, &args);
        assert!(outcome.code != 0 && outcome.stderr.contains("ETCDCTL_API=3"), "{outcome:?}");
    }
    etcd.api = "3";
    assert_eq!(run(&link, &etcd, &["put", "/a", "v3"]).stdout, "OK\n");
    assert_eq!(run(&link, &etcd, &["get", "/a"]).stdout, "/a\nv3\n");
    // When invoked as `cli`, the key commands ignore `ETCDCTL_API`.
    assert_eq!(run(&cli(), &etcd, &["get", "/a"]).stdout, "v2\n");
    assert_eq!(
        run(&cli(), &etcd, &["-w", "json", "kv", "get", "/a"]).stdout,
        run("etcdctl", &etcd, &["get", "/a", "-w=json"]).stdout
    );
    assert_eq!(
        run(&cli(), &etcd, &["member", "list", "-w", "simple"]),
        run("etcdctl", &etcd, &["member", "list", "-w", "simple"])
    );
    etcd.api = "4";
    let outcome = run(&link, &etcd, &["get", "/a"]);
    assert!(outcome.code == 1 && outcome.stderr.contains("ETCDCTL_API"), "{outcome:?}");
}

#[test]
fn unsupported_features_are_rejected_with_a_hint() {
    let link = EtcdctlSymlink::new();
    let mut no_server = SingleEtcd::unreachable();
    no_server.api = "3";
    for (args, expected) in [
        (["get", "a", "--discovery-srv", "example.com"].as_slice(), "--endpoints"),
        (&["downgrade", "enable", "3.5"], "cli help upgrading"),
    ] {
        let outcome = run(&link.path(), &no_server, args);
        assert!(outcome.code == 4 && outcome.stderr.contains(expected), "{args:?}: {outcome:?}");
    }

    no_server.api = "2";
    let outcome = run(&link.path(), &no_server, &["exec-watch", "/a", "--", "true"]);
    assert!(outcome.stderr.contains("exec-watch is not supported: pipe"), "{outcome:?}");
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn exit_codes_match_etcdctl_without_a_server() {
    let link = EtcdctlSymlink::new();
    let mut no_server = SingleEtcd::unreachable();
    no_server.api = "3";
    for args in [
        ["get", "a"].as_slice(),
        &["put", "a", "b"],
        &["endpoint", "health"],
        &["endpoint", "status"],
        &["endpoint", "hashkv"],
        &["defrag"],
        &["member", "list"],
        &["alarm", "list"],
        &["lease", "grant", "10"],
    ] {
        let args = [args, &["--command-timeout=300ms"]].concat();
        let cli = run(&link.path(), &no_server, &args);
        let etcdctl = run("etcdctl", &no_server, &args);
        assert_eq!((cli.code, &cli.stdout), (etcdctl.code, &etcdctl.stdout), "{args:?}");
        assert!(cli.stderr.contains("http://127.0.0.1:1") || cli.stderr.contains("127.0.0.1:1"), "{cli:?}");
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn values_are_raw_in_a_pipe_and_escaped_on_a_terminal() {
    let etcd = start();
    let value = "one\ttwo\n\u{1b}]0;title\u{7}";
    assert_eq!(run(&cli(), &etcd, &["kv", "put", "a", value]).code, 0);
    let args = ["kv", "get", "a", "--print-value-only"];
    assert_eq!(run(&cli(), &etcd, &args).stdout, format!("{value}\n"));
    let message = ["get", "a", "-w", "protobuf"];
    assert_eq!(run(&EtcdctlSymlink::new().path(), &etcd, &message), run("etcdctl", &etcd, &message));
    // `script` gives the command a terminal.
    let program = format!("{} --endpoints {}", cli(), etcd.url);
    let command = format!("{program} {}", args.join(" "));
    let on_terminal = run_program("script", &["-qec", &command, "/dev/null"], "");
    assert_eq!(on_terminal.stdout.replace('\r', ""), "one\ttwo\n\\u001b]0;title\\u0007\n");
    // Enter a password on the terminal, as `expect` would.
    let command = format!("{program} user add typed --interactive=false");
    let on_terminal = run_program("script", &["-qec", &command, "/dev/null"], "secret\n");
    assert!(
        on_terminal.stdout.contains("User typed created") && !on_terminal.stdout.contains("assword"),
        "{on_terminal:?}"
    );
}

/// Some published guides put a command's options before the command.
#[test]
#[ignore = "needs etcd: tests/run"]
fn options_may_precede_the_command() {
    let etcd = start();
    let link = EtcdctlSymlink::new();
    assert_eq!(run(&cli(), &etcd, &["kv", "put", "/a", "1"]).code, 0);
    for (program, args) in [
        (link.path(), &["--prefix", "--keys-only=true", "get", "/"][..]),
        (link.path(), &["--prefix", "--keys-only", "get", "/"]),
        (cli(), &["--prefix", "--keys-only", "kv", "get", "/"]),
        (cli(), &["--limit", "1", "--keys-only", "kv", "get", "/a"]),
    ] {
        let outcome = run(&program, &etcd, args);
        assert_eq!((outcome.stdout.trim(), outcome.code), ("/a", 0), "{args:?}: {outcome:?}");
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn check_perf_reports_and_deletes_its_keys() {
    let etcd = start();
    let check = ["check", "perf", "--duration=1", "--auto-compact", "--auto-defrag"];
    let outcome = run(&cli(), &etcd, &check);
    let lines: Vec<_> = outcome.stdout.lines().collect();
    assert!(lines[1].starts_with("Compacted") && lines[3].starts_with("Defragmented"), "{outcome:?}");
    assert!(lines[4].contains("Throughput") && outcome.stdout.contains(" writes/s\n"), "{outcome:?}");
    assert_eq!(outcome.code, i32::from(lines.last() != Some(&"PASS")), "{outcome:?}");
    assert_eq!(run("etcdctl", &etcd, &["get", "--prefix", ""]).stdout, "");

    assert_eq!(run("etcdctl", &etcd, &["put", "/etcdctl-check-perf/mine", "1"]).code, 0);
    assert_eq!(run(&cli(), &etcd, &check).code, 3);
    assert_eq!(run(&cli(), &etcd, &["check", "perf", "--load=xxl"]).code, 4);
}
