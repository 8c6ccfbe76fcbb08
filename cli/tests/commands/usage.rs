//! Tests `cli store usage` against a real single-member store.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use crate::support::{CommandResult, SingleEtcd, cli, run};

fn run_line(store: &SingleEtcd, line: &str) -> CommandResult {
    run(&cli(), store, &line.split(' ').collect::<Vec<_>>())
}

fn output(store: &SingleEtcd, line: &str) -> String {
    let result = run_line(store, line);
    assert_eq!(result.code, 0, "{line}: {result:?}");
    result.stdout
}

fn group<'a>(usage: &'a Value, api: &str, prefix: &str) -> &'a Value {
    let groups = usage[api]["groups"].as_array().unwrap();
    groups.iter().find(|group| group["prefix"] == prefix).unwrap_or_else(|| panic!("{prefix}: {usage}"))
}

#[test]
fn keys_of_both_apis_are_added_up_and_printed_safely() {
    let store = SingleEtcd::start_store();
    for line in [
        "set /coreos.com/network/config 12345",
        "set /coreos.com/network/_hidden 1",
        "kv put /registry/pods/shop/a 1",
        "kv put /registry/pods/shop/a 2",
        "kv put /registry/pods/blog/b 1",
        "kv put /registry/secrets/shop/c 1",
        "kv del /registry/secrets/shop/c",
        "kv put /\x1b[2J\u{9b}/a 1",
    ] {
        output(&store, line);
    }

    let json = output(&store, "store usage --interval 1ms -o json");
    let usage: Value = serde_json::from_str(&json).unwrap();
    let network = group(&usage, "v2", "/coreos.com/network/");
    assert_eq!((&network["keys"], &network["bytes"]), (&2.into(), &59.into()));
    for (prefix, keys, revisions) in [("/registry/pods/shop/", 1, 2), ("/registry/secrets/shop/", 0, 2)] {
        let found = group(&usage, "v3", prefix);
        assert_eq!((&found["keys"], &found["revisions"]), (&keys.into(), &revisions.into()), "{prefix}");
    }
    assert_eq!(usage["v3"]["total"]["keys"], 3);

    let text = output(&store, "store usage --interval 1ms");
    for (label, keys) in [("pods", "2"), ("shop", "1"), ("/coreos.com/network/", "2")] {
        assert!(
            text.lines().any(|line| line.split_whitespace().take(2).eq([label, keys])),
            "{label}: {text}"
        );
    }
    assert!(!format!("{json}{text}").contains(['\x1b', '\u{9b}']), "{json}{text}");

    let narrowed = output(&store, "store usage /registry/secrets --interval 1ms");
    assert!(narrowed.contains("no v2 keys"), "{narrowed}");
    assert!(!narrowed.contains("pods"), "{narrowed}");
}

#[test]
fn writes_during_the_interval_are_counted() {
    let store = SingleEtcd::start_store();
    output(&store, "kv put /idle/a 1");
    let is_done = AtomicBool::new(false);

    let usage = std::thread::scope(|scope| {
        scope.spawn(|| {
            for line in ["set /busy/a 1", "kv put /busy/a 1"].into_iter().cycle().take(2000) {
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
                output(&store, line);
            }
        });

        let mut usage = Value::Null;
        crate::support::wait_for("writes in both APIs", || {
            usage = serde_json::from_str(&output(&store, "store usage --interval 500ms -o json")).unwrap();
            usage["v2"]["total"]["writes"] != 0 && usage["v3"]["total"]["writes"] != 0
        });
        is_done.store(true, Ordering::Relaxed);
        usage
    });

    for api in ["v2", "v3"] {
        assert_eq!(group(&usage, api, "/busy/")["writes"], usage[api]["total"]["writes"], "{usage}");
    }
}

#[test]
fn only_root_sees_the_usage() {
    let mut store = SingleEtcd::start_store();
    store.api = "3";
    for line in ["user add root:secret", "user add ann:secret", "auth enable"] {
        output(&store, line);
    }

    for line in ["store usage", "store usage -u ann:secret"] {
        let refused = run_line(&store, line);
        assert_eq!(refused.code, 1, "{refused:?}");
        assert!(refused.stderr.contains("its root user is required"), "{refused:?}");
    }
    assert!(output(&store, "store usage --interval 1ms -u root:secret").contains("no v3 keys"));
}
