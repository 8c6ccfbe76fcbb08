//! Tests `cli migrate` with v2 keys, from Debian's etcd to Weft's store and back.
//!
//! Needs Debian's packages `etcd-server` and `etcd-client`; without them the tests fail.

use weft_test_support::wait::LONG;

use crate::support::{RunningCommand, SingleEtcd, cli, run, run_program, wait_for};

/// Returns all keys of a store with their values, as etcdctl prints them.
fn keys(store: &SingleEtcd) -> Vec<(String, String)> {
    let list = run("etcdctl", store, &["ls", "--recursive", "--sort", "-p"]).stdout;
    let value = |key: &str| {
        if key.ends_with('/') { String::new() } else { run("etcdctl", store, &["get", key]).stdout }
    };
    list.lines().map(|key| (key.to_owned(), value(key))).collect()
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn keys_are_copied_and_changes_replicated_until_interrupted() {
    let old = SingleEtcd::start();
    let new = SingleEtcd::start_store();
    let etcdctl = |store: &SingleEtcd, args: &[&str]| {
        let outcome = run("etcdctl", store, args);
        assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
        outcome.stdout
    };
    etcdctl(&old, &["set", "/coreos.com/network/config", "{\"Network\": \"172.17.0.0/16\"}"]);
    etcdctl(&old, &["set", "/odd key/ü", "two\nlines"]);
    etcdctl(&old, &["mkdir", "/empty"]);
    etcdctl(&old, &["set", "/short", "lived", "--ttl", "100000"]);
    for n in ["1", "2", "3"] {
        assert!(old.post("/v2/keys/queue?value=x", "").contains(" 201 "), "{n}");
    }
    let from = ["migrate", "--from", &old.url];
    let once = [from.as_slice(), &["--once"]].concat();
    let nothing = run(&cli(), &new, &[once.as_slice(), &["--prefix", "/none"]].concat());
    assert!(nothing.code == 1 && nothing.stderr.contains("no key /none"), "{nothing:?}");
    let outcome = run(&cli(), &new, &once);
    assert!(outcome.code == 0 && outcome.stdout.contains("Copied "), "{outcome:?}");
    assert_eq!(keys(&new), keys(&old));
    let assert_ttl_kept = |store: &SingleEtcd, key| {
        let output = etcdctl(store, &["-o", "extended", "get", key]);
        let ttl = output.lines().find_map(|line| line.strip_prefix("TTL: ")).unwrap().parse::<u64>();
        assert!((100_000 - LONG.as_secs()..=100_000).contains(&ttl.unwrap()), "{output}");
    };
    assert_ttl_kept(&new, "/short");
    // A new in-order key must sort after the copied ones.
    assert!(new.post("/v2/keys/queue?value=x", "").contains(" 201 "));
    let names = |store: &SingleEtcd| {
        etcdctl(store, &["ls", "--sort", "/queue"]).lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let before = names(&old);
    let after = names(&new);
    assert_eq!((after.len(), &after[..3]), (4, &before[..]));

    let refused = run(&cli(), &new, &once);
    assert!(refused.code == 1 && refused.stderr.contains("--overwrite"), "{refused:?}");
    let same = run(&cli(), &old, &[once.as_slice(), &["--overwrite"]].concat());
    assert!(same.code == 1 && same.stderr.contains("this is the new store itself"), "{same:?}");

    let mut following = RunningCommand::start(&cli(), &new, &[from.as_slice(), &["--overwrite"]].concat());
    let lines = following.lines(3);
    assert!(lines[1].contains("begins with _") && lines[2].starts_with("Following"), "{lines:?}");
    assert_eq!(names(&new), before, "the new store's own key must be deleted");
    etcdctl(&old, &["set", "/later", "1"]);
    etcdctl(&old, &["rm", "--recursive", "/odd key"]);
    wait_for("the changes", || keys(&new) == keys(&old));
    assert_eq!(following.interrupt(), Some(0));

    // Migrate back to etcd.
    etcdctl(&new, &["set", "/written/here", "2", "--ttl", "100000"]);
    etcdctl(&new, &["rm", "/later"]);
    let back = run(&cli(), &old, &["migrate", "--from", &new.url, "--once", "--overwrite"]);
    assert!(back.code == 0 && back.stdout.contains("Copied "), "{back:?}");
    assert_eq!(keys(&old), keys(&new));
    assert_ttl_kept(&old, "/written/here");
}

/// Returns the output of `etcdctl get` for a key.
fn value(store: &SingleEtcd, key: &str) -> String {
    run("etcdctl", store, &["get", key]).stdout
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn hidden_keys_are_discovered_from_history_or_given_as_prefixes() {
    for old in [SingleEtcd::start(), SingleEtcd::start_store()] {
        let set = |key: &str, value: &str| {
            assert_eq!(run("etcdctl", &old, &["set", key, value]).code, 0, "{key}");
        };
        for key in ["/_quiet/a", "/jobs/_quiet", "/jobs/1", "/_quiet/b/_deep"] {
            set(key, "1");
        }
        // Write enough to push the changes above out of the store's history.
        for n in 0..1000 {
            assert!(old.post("/v2/keys/many?value=x", "").contains(" 201 "), "{n}");
        }
        set("/jobs/_busy/2", "1");
        let listed = run_program(&cli(), &["store", "dump", "--hidden", &old.data_dir()], "");
        let names = "/_quiet\n/_quiet/b/_deep\n/jobs/_busy\n/jobs/_quiet\n";
        assert_eq!((listed.stdout.as_str(), listed.code), (names, 0), "{listed:?}");

        let from = ["migrate", "--from", &old.url];
        let new = SingleEtcd::start_store();
        let once = run(&cli(), &new, &[&from[..], &["--once"]].concat());
        let notes: Vec<&str> = once.stdout.lines().filter(|line| line.contains("begins with _")).collect();
        assert!(
            notes.len() == 1
                && notes[0].contains("found and copied: /jobs/_busy)")
                && notes[0].contains("cli store dump --hidden"),
            "{once:?}"
        );
        assert_eq!(once.code, 1, "{once:?}");
        assert!(once.stdout.ends_with("fails without --accept hidden-keys\n"), "{once:?}");
        assert!(!once.stdout.contains("Everything is copied"), "{once:?}");
        assert_eq!([value(&new, "/jobs/_busy/2"), value(&new, "/jobs/_quiet")], ["1\n", ""]);

        // Pass the hidden keys that were not discovered as prefixes, except `/jobs/_quiet`.
        let prefix_args = [
            "--overwrite",
            "--prefix=/",
            "--prefix=/_quiet",
            "--prefix=/_quiet/b/_deep",
            "--accept=hidden-keys",
        ];
        let mut following = RunningCommand::start(&cli(), &new, &[&from[..], &prefix_args].concat());
        let lines = following.lines(3);
        assert!(lines[1].contains("/_quiet, /_quiet/b/_deep, /jobs/_busy"), "{lines:?}");
        assert_eq!([value(&new, "/_quiet/a"), value(&new, "/_quiet/b/_deep")], ["1\n", "1\n"]);
        // Change only hidden keys, which does not trigger a watch on their parent directories.
        set("/_quiet/a", "2");
        set("/_new/x", "1");
        set("/jobs/_quiet", "2");
        wait_for("the changes", || {
            ["/_quiet/a", "/_new/x", "/jobs/_quiet"].map(|key| value(&new, key)) == ["2\n", "1\n", "2\n"]
        });
        assert_eq!(run("etcdctl", &old, &["rm", "--recursive", "/_quiet/b"]).code, 0);
        set("/_last", "1");
        assert_eq!(following.interrupt(), Some(0));
        assert_eq!([value(&new, "/_quiet/b/_deep"), value(&new, "/_last")], ["", "1\n"]);
    }
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn only_the_given_prefixes_are_replicated() {
    let old = SingleEtcd::start();
    let new = SingleEtcd::start_store();
    let set =
        |key: &str, value: &str| assert_eq!(run("etcdctl", &old, &["set", key, value]).code, 0, "{key}");
    for key in ["/a/b/1", "/a/c/2", "/a/d/3", "/_h"] {
        set(key, "1");
    }
    let args = ["migrate", "--from", &old.url, "--prefix", "/a/b", "--prefix", "/a/c/2", "--prefix", "/_h"];
    let mut following = RunningCommand::start(&cli(), &new, &args);
    assert!(following.lines(3)[0].starts_with("Copied 3 v2 keys"));
    set("/a/d/3", "2");
    set("/a/c/2", "2");
    wait_for("the change", || value(&new, "/a/c/2") == "2\n");
    assert_eq!(run("etcdctl", &old, &["rm", "--recursive", "/a"]).code, 0);
    wait_for("the removal", || value(&new, "/a/b/1").is_empty() && value(&new, "/a/c/2").is_empty());
    assert_eq!(following.interrupt(), Some(0));
    assert_eq!([value(&new, "/_h"), value(&new, "/a/d/3")], ["1\n", ""]);
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn data_that_is_not_copied_is_reported() {
    let old = SingleEtcd::start();
    let new = SingleEtcd::start_store();
    let args = ["migrate", "--from", &old.url, "--once"];
    let plain = run(&cli(), &new, &args);
    assert_eq!(
        (plain.stdout.as_str(), plain.code),
        ("Everything is copied: the old store has no such keys\n", 0)
    );
    for (path, json) in [
        ("v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
        ("v2/auth/users/root", r#"{"user":"root","password":"x"}"#),
    ] {
        let method = if path.starts_with("v3") { "POST" } else { "PUT" };
        let url = format!("{}/{path}", old.url);
        let sent = run("curl", &old, &["-sf", "-X", method, "-d", json, &url]);
        assert_eq!(sent.code, 0, "{sent:?}");
    }
    let outcome = run(&cli(), &new, &args);
    assert!(outcome.code == 1 && outcome.stderr.contains("the old store has v3 keys (1)"), "{outcome:?}");
    let outcome = run(&cli(), &new, &[&args[..], &["--only=v2"]].concat());
    assert_eq!(outcome.code, 1, "{outcome:?}");
    assert!(outcome.stdout.contains("users of the v2 API, which are not copied"), "{outcome:?}");
    let outcome = run(&cli(), &new, &[&args[..], &["--only=v2", "--accept=v2-users"]].concat());
    assert_eq!(outcome.code, 0, "{outcome:?}");
}
