//! Compares the key commands with etcdctl: runs the same command lines with `cli` and with `ETCDCTL_API=2
//! etcdctl`, each on a new `etcd --enable-v2=true`. Standard output, standard error and exit code must be
//! equal, byte for byte.
//!
//! Needs Debian's packages `etcd-server` and `etcd-client`; without them the tests fail.

use weft_test_support::wait::etcdctl_timeouts;

use crate::support;
use crate::support::{CommandResult, EtcdctlSymlink, SingleEtcd, cli, run, run_program, run_with_stdin};

/// Runs a command line with both programs; `{}` stands for the endpoint.
fn both(
    ours: &SingleEtcd,
    theirs: &SingleEtcd,
    args: &[&str],
    stdin: &str,
) -> (CommandResult, CommandResult) {
    let cli = run_with_stdin(&cli(), ours, args, stdin);
    let etcdctl = run_with_stdin("etcdctl", theirs, args, stdin);
    (cli.normalize(ours), etcdctl.normalize(theirs))
}

/// The command lines to compare. Both programs run them in this order, so that the stores' indexes match.
const COMMANDS: &[&[&str]] = &[
    &["set", "/a", "1"],
    &["set", "/a", "2", "--ttl", "10000"],
    &["set", "--ttl", "10000", "/a", "3"],
    &["get", "/a"],
    &["-o", "extended", "get", "/a"],
    &["-o", "extended", "set", "/a", "4"],
    &["-o", "json", "set", "/a", "5"],
    &["-o", "json", "get", "/a"],
    &["-o", "extended", "get", "/a"],
    &["--output=json", "get", "--quorum", "/a"],
    &["get", "/nokey"],
    &["-o", "json", "get", "/nokey"],
    &["-o", "extended", "get", "/nokey"],
    &["get"],
    &["set"],
    &["mk", "/m"],
    &["set", "/empty", ""],
    &["get", "/empty"],
    &["-o", "extended", "get", "/empty"],
    &["set", "/a", "x", "--swap-with-value", "5"],
    &["set", "/a", "y", "--swap-with-value", "zz"],
    &["set", "/a", "y", "--swap-with-index", "3"],
    &["-o", "extended", "set", "/a", "9", "--swap-with-value", "x"],
    &["set", "/a", "y", "--swap-with-value", "", "--swap-with-index", "0"],
    &["update", "/a", "77"],
    &["-o", "extended", "update", "/a", "78"],
    &["-o", "json", "update", "/a", "79", "--ttl", "5000"],
    &["update", "/nokey", "1"],
    &["mk", "/a", "1"],
    &["mk", "/m", "1"],
    &["-o", "extended", "mk", "/m2", "1"],
    &["-o", "json", "mk", "/m3", "1", "--ttl", "5000"],
    &["-o", "json", "rm", "/m3"],
    &["mk", "/q", "1", "--in-order"],
    &["-o", "json", "mk", "--in-order", "/q", "2"],
    &["mkdir", "/d"],
    &["mkdir", "/d"],
    &["mkdir", "/d2", "--ttl", "10000"],
    &["-o", "json", "mkdir", "/d3"],
    &["-o", "extended", "mkdir", "/d4"],
    &["setdir", "/d5"],
    &["setdir", "/d5", "--ttl", "1000"],
    &["-o", "extended", "setdir", "/d6"],
    &["setdir", "/m2"],
    &["updatedir", "/d5", "--ttl", "20000"],
    &["-o", "json", "updatedir", "/d5", "--ttl", "0"],
    &["updatedir", "/nodir", "--ttl", "20"],
    &["update", "/d", "1"],
    &["ls", "--sort"],
    &["ls", "--sort", "/"],
    &["ls", "--sort", "-p"],
    &["ls", "--sort", "-r", "-p"],
    &["ls", "--sort", "--recursive", "-q"],
    &["ls", "/nokey"],
    &["ls", "/a"],
    &["ls", "/d"],
    &["-o", "json", "ls", "--sort", "-r", "/q"],
    &["-o", "extended", "ls", "--sort", "/"],
    &["get", "/d"],
    &["-o", "json", "get", "/d"],
    &["get", "/"],
    &["rm", "/d"],
    &["rm", "--dir", "/d"],
    &["rm", "-r", "/d2"],
    &["rm", "/a", "--with-value", "q"],
    &["rm", "/a", "--with-index", "2"],
    &["rm", "/a", "--with-value", "79"],
    &["rm", "/a"],
    &["rm"],
    &["-o", "extended", "rm", "/m"],
    &["set", "/gone", "v"],
    &["rm", "/gone"],
    &["set", "/gone", "v"],
    &["-o", "extended", "rm", "/gone", "--with-value", "v"],
    &["rmdir", "/d3"],
    &["rmdir", "/empty"],
    &["rmdir"],
    &["mkdir"],
    &["set", "/dd/x/y", "1"],
    &["rmdir", "/dd"],
    &["rm", "--dir", "/dd"],
    &["-o", "extended", "rm", "-r", "/dd"],
    &["rm", "-r", "/nokey"],
    &["set", "/n", "--", "-1"],
    &["set", "--", "/n", "-2"],
    &["get", "/n"],
    &["set", "/t", "x", "--ttl", "-5"],
    &["set", "/t", "x", "--ttl=2000"],
    &["set", "/sp ace", "v <&>\"\\\u{fc}\u{2028}\t"],
    &["get", "/sp ace"],
    &["-o", "json", "get", "/sp ace"],
    &["set", "/%2F?#&=+;", "odd"],
    &["ls", "--sort", "/"],
    &["get", "//sp ace//"],
    &["rm", "/"],
    &["set", "/", "1"],
    &["set", "/_hidden/x", "1"],
    &["ls", "/_hidden"],
    &["watch"],
    &["-o", "json", "watch", "/n", "--after-index", "5"],
    &["watch", "-r", "--after-index", "5", "/q"],
    &["-o", "extended", "watch", "/gone", "--after-index", "5"],
    &["member", "list"],
    &["cluster-health"],
    &["--no-sync", "get", "/n"],
    &["--endpoints", "http://127.0.0.1:1,{}", "get", "/n"],
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn every_command_prints_and_exits_as_etcdctl() {
    let ours = SingleEtcd::start();
    let theirs = SingleEtcd::start();
    let mut differences = Vec::new();
    for args in COMMANDS {
        let (cli, etcdctl) = both(&ours, &theirs, args, "");
        if cli != etcdctl {
            differences.push(format!("{args:?}\n  cli:     {cli:?}\n  etcdctl: {etcdctl:?}"));
        }
    }
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
}

/// The authentication commands to compare. Flags precede the names, because etcdctl accepts them only there.
const USERS: &[&[&str]] = &[
    &["role", "add", "reader"],
    &["role", "add", "reader"],
    &["role", "grant", "--path", "/a/*", "--read", "reader"],
    &["role", "grant", "--path", "/b", "--readwrite", "reader"],
    &["role", "revoke", "--path", "/b", "--read", "reader"],
    &["role", "get", "reader"],
    &["role", "get", "nobody"],
    &["role", "grant", "--path", "/a", "reader"],
    &["role", "grant", "--read", "reader"],
    &["role", "grant", "--path", "a", "--read", "reader"],
    &["role", "grant", "--path", "/a", "--read", "nobody"],
    &["user", "add", "root:secret"],
    &["user", "add", "bob:pass:word"],
    &["user", "add", "bob:again"],
    &["user", "grant", "--roles", "reader", "bob"],
    &["user", "grant", "--roles", "reader", "bob"],
    &["user", "grant", "bob"],
    &["user", "get", "bob"],
    &["user", "get"],
    &["user", "list"],
    &["role", "list"],
    &["auth", "enable"],
    &["auth", "enable"],
    &["user", "remove", "bob"],
    &["-u", "root:secret", "user", "revoke", "--roles", "reader", "bob"],
    &["-u", "root:secret", "user", "get", "bob"],
    &["--username", "root:secret", "user", "remove", "bob"],
    &["-u", "root:secret", "role", "remove", "reader"],
    &["-u", "root:secret", "role", "remove", "reader"],
    &["-u", "root:secret", "auth", "disable"],
    &["auth", "disable"],
];

#[test]
#[ignore = "needs etcd: tests/run"]
fn v2_auth_commands_match_etcdctl() {
    let link = EtcdctlSymlink::new();
    let link = link.path();
    let theirs = SingleEtcd::start();
    let etcd = SingleEtcd::start();
    let stores = [SingleEtcd::start_store(), SingleEtcd::start_store()];
    let mut by_cli = SingleEtcd::start_store();
    let mut differences = Vec::new();
    for args in USERS {
        let mut expected = run("etcdctl", &theirs, args).normalize(&theirs);
        // etcdctl prints one extra space per role before the role names.
        expected.stdout = expected.stdout.replace("Roles:  ", "Roles: ");
        for (program, name, server) in [
            (link.as_str(), "etcd", &etcd),
            (&link, "store", &stores[0]),
            ("etcdctl", "store", &stores[1]),
            // `ETCDCTL_API` also selects the API of these commands when the binary is invoked as `cli`.
            (&cli(), "store", &by_cli),
        ] {
            let mut actual = run(program, server, args).normalize(server);
            actual.stdout = actual.stdout.replace("Roles:  ", "Roles: ");
            let cli_enabled_auth =
                args.ends_with(&["auth", "enable"]) && actual.code == 0 && program != "etcdctl";
            // etcd 3.4 does not report its v3 authentication status, so only Weft's store triggers the
            // warning.
            assert_eq!(
                actual.strip_auth_warning("v3"),
                cli_enabled_auth && name == "store",
                "{args:?}: {actual:?}"
            );
            if actual != expected {
                differences.push(format!(
                    "{args:?}\n  {program} on {name}: {actual:?}\n  etcdctl on etcd: {expected:?}"
                ));
            }
        }
    }
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
    // There is no warning once both APIs require authentication.
    assert!(run(&cli(), &by_cli, &["auth", "enable"]).strip_auth_warning("v3"));
    by_cli.api = "3";
    assert_eq!(run(&cli(), &by_cli, &["--user", "root:secret", "user", "add", "root:secret"]).code, 0);
    let both = run(&cli(), &by_cli, &["--user", "root:secret", "auth", "enable"]);
    assert_eq!((both.stdout.as_str(), both.stderr.as_str()), ("Authentication Enabled\n", ""));
}

#[test]
#[ignore = "needs script: tests/run"]
fn missing_password_is_prompted_for_and_never_logged() {
    let store = SingleEtcd::start_store();
    for args in [&["user", "add", "root:secret"][..], &["auth", "enable"]] {
        assert_eq!(run(&cli(), &store, args).code, 0, "{args:?}");
    }
    let options = format!("--endpoints {} {}", store.url, etcdctl_timeouts("2").join(" "));
    for program in [cli().as_str(), "etcdctl"] {
        // Run the command on a terminal, using `script`.
        let line = format!("ETCDCTL_API=2 {program} {options} --debug -u root user get root");
        let output = run_program("script", &["-qec", &line, "/dev/null"], "secret\n");
        assert!(output.stdout.contains("Password: ") && output.stdout.contains("User: root"), "{output:?}");
        assert_eq!(output.code, 0, "{output:?}");
    }
    let args = ["--debug", "-u", "root:secret", "user", "add", "bob:hidden"];
    let output = run(&cli(), &store, &args);
    assert!(output.code == 0 && output.stderr.contains("/v2/auth/users/bob"), "{output:?}");
    assert!(!output.stderr.contains("secret") && !output.stderr.contains("hidden"), "{output:?}");
}

#[test]
#[ignore = "needs script: tests/run"]
fn every_command_asks_for_a_missing_password() {
    let store = SingleEtcd::start_store();
    let v2 = |args: &str| format!("{} --endpoints {} {args}", cli(), store.url);
    let v3 = |args: &str| format!("ETCDCTL_API=3 {}", v2(args));
    let dir = tempfile::tempdir().unwrap();
    let save =
        |name: &str, options: &str| v2(&format!("backup save {} {options}", dir.path().join(name).display()));
    for line in [
        v3("user add root:secret"),
        v3("user grant-role root root"),
        v3("auth enable"),
        format!("ETCDCTL_API=2 {}", v2("-u root:secret user add root:secret")),
        format!("ETCDCTL_API=2 {}", v2("-u root:secret auth enable")),
        format!("ETCDCTL_API=2 {}", v2("-u root:secret role revoke --path '/*' --readwrite guest")),
    ] {
        let output = run_program("sh", &["-c", &line], "");
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }
    for (line, passwords, expected) in [
        (v2("-u root set /a 1"), "secret\n", "1"),
        (v2("get /a --username root"), "secret\n", "1"),
        (format!("WEFT_USERNAME=root {}", v2("ls /")), "secret\n", "/a"),
        (v2("-u root member list"), "secret\n", "isLeader=true"),
        (v2("-u root health"), "secret\n", "healthy"),
        (v3("--user root kv put b 2"), "secret\n", "OK"),
        (v3("--user root user list"), "secret\n", "root"),
        (v2("-u root member list -w simple"), "secret\n", "started"),
        (save("a", "-u root --v2-username root:secret"), "secret\n", "Saved"),
        (save("b", "-u root --v2-username root"), "secret\nsecret\n", "Password for the v2 API: "),
    ] {
        // Run the command first on a terminal, and then without one.
        let prompted = run_program("script", &["-qec", &line, "/dev/null"], passwords);
        assert!(prompted.code == 0 && prompted.stdout.contains("Password: "), "{line}: {prompted:?}");
        assert!(prompted.stdout.contains(expected), "{line}: {prompted:?}");
        let refused = run_program("sh", &["-c", &line], passwords);
        assert!(refused.code != 0 && refused.stderr.contains("root: no password"), "{line}: {refused:?}");
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn omitted_value_is_read_from_stdin_including_its_newline() {
    let ours = SingleEtcd::start();
    let theirs = SingleEtcd::start();
    for (args, stdin) in [
        (["set", "/motd"].as_slice(), "two\nlines\n"),
        (&["get", "/motd"], ""),
        (&["mk", "/new"], "no line end"),
        (&["update", "/new"], "changed"),
        (&["set", "/none"], ""),
    ] {
        let (cli, etcdctl) = both(&ours, &theirs, args, stdin);
        assert_eq!(cli, etcdctl, "{args:?}");
    }
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn exit_codes_match_etcdctl_without_a_server() {
    let no_server = SingleEtcd::unreachable();
    for args in [
        ["get", "/a"].as_slice(),
        &["--no-sync", "get", "/a"],
        &["--no-sync", "set", "/a", "1"],
        &["--no-sync", "rm", "/a"],
        &["member", "list"],
    ] {
        let (cli, etcdctl) = both(&no_server, &no_server, &[&etcdctl_timeouts("2"), args].concat(), "");
        assert_eq!(cli.code, etcdctl.code, "{args:?}: {cli:?} {etcdctl:?}");
        if args.contains(&"rm") {
            // etcdctl tries only one endpoint here, and prints no list of them.
            assert!(
                cli.stderr.contains(etcdctl.stderr.trim().trim_start_matches("Error:  ")),
                "{cli:?} {etcdctl:?}"
            );
            continue;
        }
        // etcdctl prints the list a second time.
        assert_eq!(cli.stderr.lines().next(), etcdctl.stderr.lines().next(), "{args:?}");
    }
    let health = run(&cli(), &no_server, &["health"]);
    assert_eq!(
        (health.code, health.stdout.as_str()),
        (1, "cluster may be unhealthy: failed to list members\n")
    );
    assert!(health.stderr.contains("connection refused"), "{health:?}");
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn watch_forever_streams_changes_and_exits_zero_on_sigint() {
    let etcd = SingleEtcd::start();
    let set = |value: &str| assert_eq!(run(&cli(), &etcd, &["set", "/w/k", value]).code, 0);
    set("0");
    let mut watch =
        support::RunningCommand::start(&cli(), &etcd, &["watch", "-r", "-f", "/w", "--after-index", "1"]);
    assert_eq!(watch.lines(2), ["[set] /w/k", "0"]);
    set("1");
    assert_eq!(watch.lines(2), ["[set] /w/k", "1"]);
    assert_eq!(run(&cli(), &etcd, &["rm", "/w/k"]).code, 0);
    assert_eq!(watch.lines(2), ["[delete] /w/k", "PrevNode.Value: 1"]);
    assert_eq!(watch.interrupt(), Some(0));
}

#[test]
fn usage_errors_use_the_exit_code_of_the_replaced_program() {
    let no_server = SingleEtcd::unreachable();
    for (args, code) in [
        (["get", "--bogus", "/a"].as_slice(), 1),
        (&["get", "/a", "extra"], 1),
        (&["set", "/a", "1", "--ttl", "abc"], 1),
        (&["--endpoints", "127.0.0.1:1", "get", "/a"], 1),
        (&["docker-opts", "-z"], 1),
        (&["health", "extra"], 2),
        (&["health", "--endpoints", "127.0.0.1:1"], 2),
        (&["health", "--endpoints", "https://127.0.0.1:1", "--ca-file", "/no/such.pem"], 2),
        (&["health", "-o", "extended"], 2),
        (&["ping-mesh", "--count", "0"], 2),
        (&["bogus"], 2),
        (&[], 2),
        (&["--help"], 0),
        (&["get", "--help"], 0),
        (&["--version"], 0),
    ] {
        let outcome = run(&cli(), &no_server, args);
        assert_eq!(outcome.code, code, "{args:?}: {outcome:?}");
        assert_eq!(outcome.stderr.is_empty(), code == 0, "{args:?}: {outcome:?}");
    }
}

#[test]
fn etcdctl_backup_suggests_cli_backup_save() {
    let args = ["backup", "--data-dir", "/var/lib/etcd", "--backup-dir=/tmp/backup"];
    let outcome = run(&EtcdctlSymlink::new().path(), &SingleEtcd::unreachable(), &args);
    assert!(outcome.code == 2 && outcome.stderr.contains("`cli backup save FILE`"), "{outcome:?}");
}

#[test]
fn completions_are_generated_for_each_shell() {
    let no_server = SingleEtcd::unreachable();
    for (shell, marker) in
        [("bash", "complete -F _cli"), ("zsh", "#compdef cli"), ("fish", "complete -c cli")]
    {
        let outcome = run(&cli(), &no_server, &["completions", shell]);
        assert_eq!(outcome.code, 0);
        assert!(outcome.stdout.contains(marker) && outcome.stdout.contains("ping-mesh"), "{shell}");
        assert!(!outcome.stdout.contains("give-keys"), "{shell} offers a hidden command");
    }
    // bash accepts the syntax of its script.
    let script = run(&cli(), &no_server, &["completions", "bash"]).stdout;
    let checked = support::run_program("bash", &["-n"], &script);
    assert_eq!((checked.code, checked.stderr.as_str()), (0, ""));
}

#[test]
fn closed_pipe_is_not_an_error() {
    let cli = cli();
    let line = format!("{cli} completions bash | head -n 1 >/dev/null; echo ${{PIPESTATUS[0]}}");
    let outcome = support::run_program("bash", &["-c", &line], "");
    assert_eq!((outcome.stdout.as_str(), outcome.stderr.as_str()), ("0\n", ""));
}
