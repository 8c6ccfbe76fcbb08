//! Tests the `member` commands. One test compares `cli`, symlinked as `etcdctl`, with the real etcdctl. The
//! other starts new members with the settings that the commands print.
//!
//! Needs Debian's packages `etcd-server` and `etcd-client`; without them the tests fail.

use std::process::{Child, Command, Stdio};

use weft_test_support::held_port::HeldPort;

use crate::support::{CommandResult, EtcdctlSymlink, SingleEtcd, cli, run, wait_for};

/// Returns the ID, status, name and peer URL of each member.
fn members(etcd: &SingleEtcd) -> Vec<[String; 4]> {
    let listed = run(&cli(), etcd, &["member", "list", "-w", "simple"]);
    assert_eq!(listed.code, 0, "{listed:?}");
    let row =
        |line: &str| line.split(", ").take(4).map(str::to_owned).collect::<Vec<_>>().try_into().unwrap();
    listed.stdout.lines().map(row).collect()
}

/// Masks IDs and ports in a command's result, and removes the log lines of etcd's client. Member lists are
/// sorted, because their original order depends on the IDs.
fn normalize(outcome: &CommandResult) -> CommandResult {
    let clean = |text: &str| {
        let mut masked = String::new();
        let mut rest = text;
        while let Some(at) = rest.find(|c: char| c.is_ascii_hexdigit()) {
            let (before, from) = rest.split_at(at);
            let (number, after) =
                from.split_at(from.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(from.len()));
            masked.push_str(before);
            let is_id_or_port = number.len() > 10 || masked.ends_with("127.0.0.1:");
            // Remove the padding before a short ID.
            while is_id_or_port && masked.ends_with("  ") {
                masked.pop();
            }
            masked.push_str(if is_id_or_port { "*" } else { number });
            rest = after;
        }
        // etcdctl says "as learner" only since 3.6.
        let masked = (masked + rest).replace("added as learner to", "added to");
        let mut lines: Vec<String> = masked
            .lines()
            .filter(|line| !line.starts_with("{\"level\":"))
            .map(|line| match line.strip_prefix("ETCD_INITIAL_CLUSTER=") {
                Some(list) => {
                    let mut parts: Vec<_> = list.trim_matches('"').split(',').collect();
                    parts.sort_unstable();
                    format!("ETCD_INITIAL_CLUSTER=\"{}\"", parts.join(","))
                }
                None => line.to_owned(),
            })
            .collect();
        if lines.iter().all(|line| line.starts_with('*')) {
            lines.sort();
        }
        lines.join("\n")
    };
    CommandResult { stdout: clean(&outcome.stdout), stderr: clean(&outcome.stderr), code: outcome.code }
}

/// The v3 command lines, which run in order against a single-member cluster. `PEER` is replaced with that
/// member's peer URL, and `NEW` with the ID of the added member.
const V3: &[&[&str]] = &[
    &["member", "add"],
    &["member", "add", "n2"],
    &["member", "add", "n2", "--peer-urls="],
    &["member", "add", "n2", "http://h:1"],
    &["member", "add", "n2", "x", "--peer-urls=http://h:1"],
    &["member", "add", "n2", "--peer-urls=http://"],
    &["member", "add", "n2", "--peer-urls=foo"],
    &["member", "add", "n2", "--peer-urls=http://h:1/path"],
    &["member", "add", "n2", "--peer-urls=PEER"],
    &["member", "add", "n \"2\"", "--learner", "--peer-urls=http://127.0.0.2:2,http://127.0.0.2:1"],
    &["member", "add", "n3", "--learner", "--peer-urls=http://127.0.0.3:1"],
    &["member", "list"],
    &["member", "promote"],
    &["member", "promote", "zz"],
    &["member", "promote", "1fd9073b56d4868cb"],
    &["member", "promote", "1"],
    &["member", "promote", "NEW"],
    &["member", "update"],
    &["member", "update", "NEW"],
    &["member", "update", "zz", "--peer-urls=http://127.0.0.2:3"],
    &["member", "update", "1", "--peer-urls=http://127.0.0.2:3"],
    &["member", "update", "NEW", "--peer-urls=PEER"],
    &["member", "update", "NEW", "--peer-urls=foo"],
    &["member", "update", "NEW", "--peer-urls=http://127.0.0.2:3"],
    &["member", "list"],
    &["member", "remove"],
    &["member", "remove", "zz"],
    &["member", "remove", "1"],
    &["member", "remove", "1", "2"],
    &["member", "remove", "NEW"],
    &["member", "remove", "NEW"],
    &["member", "add", "n4", "--peer-urls=http://127.0.0.4:1"],
    &["member", "add", "n5", "--peer-urls=http://127.0.0.5:1"],
];

/// The command lines for etcdctl's v2 mode, with the same placeholders. The cluster initially also has an
/// unstarted learner.
const V2: &[&[&str]] = &[
    &["member", "list"],
    &["member", "remove", "NEW"],
    &["member", "add"],
    &["member", "add", "n2"],
    &["member", "add", "n2", "foo"],
    &["member", "add", "n2", "http://"],
    &["member", "add", "n2", "http://h:1,http://h:2"],
    &["member", "add", "n2", "PEER"],
    &["member", "add", "n2", "http://127.0.0.2:1", "x"],
    &["member", "remove"],
    &["member", "remove", "zz"],
    &["member", "remove", "1", "2"],
    &["member", "update"],
    &["member", "update", "1"],
    &["member", "update", "zz", "http://127.0.0.2:1"],
    &["member", "update", "1", "http://127.0.0.2:1"],
    &["member", "update", "1", "foo"],
    &["member", "add", "n2", "http://127.0.0.2:1"],
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn every_command_prints_and_exits_as_etcdctl() {
    let link = EtcdctlSymlink::new();
    let mut differences = Vec::new();
    for (api, commands) in [("3", V3), ("2", V2)] {
        let mut servers =
            vec![("etcdctl".to_owned(), SingleEtcd::start()), (link.path(), SingleEtcd::start())];
        if api == "2" {
            servers.push(("etcdctl".to_owned(), SingleEtcd::start_store()));
        }
        let sides = servers.into_iter().map(|(program, mut etcd)| {
            etcd.api = api;
            let peer = members(&etcd).swap_remove(0)[3].clone();
            let mut new = String::new();
            if api == "2" {
                // Add a learner, not a voter. With a second voter that never starts, etcd would lose its
                // leader a second later and stop listing members.
                let learner = ["member", "add", "n1", "--learner", "--peer-urls=http://127.0.0.6:1"];
                assert_eq!(run(&cli(), &etcd, &learner).code, 0);
            }
            let outcomes = commands.iter().map(|args| {
                if args.contains(&"NEW") && new.is_empty() {
                    new = members(&etcd).into_iter().find(|member| member[1] == "unstarted").unwrap()[0]
                        .clone();
                }
                let args: Vec<String> =
                    args.iter().map(|arg| arg.replace("PEER", &peer).replace("NEW", &new)).collect();
                normalize(&run(&program, &etcd, &args.iter().map(String::as_str).collect::<Vec<_>>()))
            });
            outcomes.collect::<Vec<_>>()
        });
        let sides: Vec<_> = sides.collect();
        for (n, args) in commands.iter().enumerate() {
            let outcomes: Vec<_> = sides.iter().map(|outcomes| &outcomes[n]).collect();
            if outcomes.iter().any(|outcome| *outcome != outcomes[0]) {
                differences.push(format!("{api} {args:?}: {outcomes:#?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
}

/// Returns a loopback URL on which nothing listens. The port stays reserved until this process exits.
fn free_url() -> String {
    let port = HeldPort::new().unwrap();
    let url = format!("http://{}", port.address);
    std::mem::forget(port);
    url
}

/// A member that was started with printed settings; it is killed when this is dropped.
struct JoinedMember {
    process: Child,
    /// The member's client URL.
    url: String,
    _data: tempfile::TempDir,
}

impl JoinedMember {
    /// Starts a member with the variables in `printed`, and with defaults for the required variables that it
    /// lacks.
    fn start(program: &str, printed: &str, peer_url: &str) -> Self {
        let data = tempfile::tempdir().unwrap();
        let url = free_url();
        let mut command = Command::new(program);
        command.env_clear().env("ETCD_DATA_DIR", data.path().join("data")).env("ETCD_ENABLE_V2", "true");
        for name in ["ETCD_LISTEN_PEER_URLS", "ETCD_INITIAL_ADVERTISE_PEER_URLS"] {
            command.env(name, peer_url);
        }
        for name in ["ETCD_LISTEN_CLIENT_URLS", "ETCD_ADVERTISE_CLIENT_URLS"] {
            command.env(name, &url);
        }
        let mut url = url;
        for line in printed.lines().filter(|line| line.starts_with("ETCD_")) {
            let (name, value) = line.split_once('=').unwrap();
            let value = value.strip_prefix('"').unwrap().strip_suffix('"').unwrap();
            command.env(name, value);
            if name == "ETCD_ADVERTISE_CLIENT_URLS" {
                value.clone_into(&mut url);
            }
        }
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        Self { process, url, _data: data }
    }
}

impl Drop for JoinedMember {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn wait_started(etcd: &SingleEtcd, name: &str) {
    wait_for("the new member to have started", || {
        members(etcd).iter().any(|member| member[1] == "started" && member[2] == name)
    });
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn added_and_replaced_members_start_with_the_printed_settings() {
    // `tests/store/replace.rs` tests the same commands against Weft's store.
    let program = "etcd";
    let etcd = SingleEtcd::start();
    let ok = |args: &[&str]| {
        let outcome = run(&cli(), &etcd, args);
        assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
        outcome.stdout
    };
    // etcd changes the members only when all have been connected for five seconds.
    let retry_until_ok = |args: &[&str]| {
        let mut stdout = String::new();
        wait_for("the members to be connected", || {
            let outcome = run(&cli(), &etcd, args);
            let transient = ["unhealthy cluster", "HTTP status 500", "in sync with leader"];
            let is_expected = transient.iter().any(|message| outcome.stderr.contains(message));
            assert!(outcome.code == 0 || is_expected, "{args:?}: {outcome:?}");
            stdout = outcome.stdout;
            outcome.code == 0
        });
        stdout
    };
    ok(&["set", "/kept", "yes"]);

    // Add a voting member through the v2 API.
    let peer_url = free_url();
    let second = JoinedMember::start(program, &ok(&["member", "add", "second", &peer_url]), &peer_url);
    wait_started(&etcd, "second");
    // Add a learner through the v3 API, and promote it once it has caught up.
    let peer_url = free_url();
    let printed =
        retry_until_ok(&["member", "add", "third", "--learner", &format!("--peer-urls={peer_url}")]);
    let third = JoinedMember::start(program, &printed, &peer_url);
    wait_started(&etcd, "third");
    let id = members(&etcd).into_iter().find(|member| member[2] == "third").unwrap()[0].clone();
    let output = retry_until_ok(&["member", "promote", &id]);
    assert!(output.starts_with(&format!("Member {id:>16} promoted in cluster ")), "{output}");

    let new = free_url();
    let refused = |args: &[&str]| {
        let outcome = run(&cli(), &etcd, &[&["member", "replace"], args].concat());
        assert_eq!((outcome.code, outcome.stdout.as_str()), (1, ""), "{outcome:?}");
        outcome.stderr
    };
    let output = refused(&["third", "--peer-url", &new]);
    assert!(output.contains(&format!("third ({id}) still answers: stop it first")), "{output}");
    let client_url = third.url.clone();
    drop(third);
    let output = refused(&["thrid", "--peer-url", &new, "-w", "json"]);
    assert!(
        output.contains("no member is called thrid: the members are ") && output.contains(&id),
        "{output}"
    );

    let printed = ok(&["member", "replace", "third", "--peer-url", &new]);
    assert!(printed.contains(&format!("ETCD_ADVERTISE_CLIENT_URLS=\"{client_url}\"\n")), "{printed}");
    let third = JoinedMember::start(program, &printed, "");
    wait_started(&etcd, "third");
    assert!(members(&etcd).iter().all(|member| member[0] != id), "the dead member is still there");
    wait_for("the new member to have the keys", || {
        let args = ["--no-sync", "--endpoints", &third.url, "get", "/kept"];
        run(&cli(), &etcd, &args).stdout == "yes\n"
    });

    // With only two members left, losing one loses the quorum, so it cannot be replaced.
    let id = members(&etcd).into_iter().find(|member| member[2] == "third").unwrap()[0].clone();
    let mut output = String::new();
    wait_for("the removal", || {
        let outcome = run(&cli(), &etcd, &["member", "remove", &id]);
        output += &outcome.stdout;
        // etcd may apply the removal and still return an error.
        outcome.code == 0 || outcome.stderr.contains("Couldn't find a member")
    });
    assert!(output.is_empty() || output == format!("Removed member {id} from cluster\n"), "{output}");
    drop(second);
    let output = refused(&["second", "--peer-url", &free_url()]);
    assert!(output.contains("1 of 2 members answer, but 2 are needed to change the members"), "{output}");
}
