//! Tests what `cli` shares with etcdctl and etcdutl 3.7, and so cannot be compared with Debian's etcdctl 3.4.
//! The expected output follows the source of etcd 3.7.5. `etcdctl_v3` compares it with a newer etcdctl if one
//! is given.

use serde_json::{Value, json};

use crate::etcdctl_api::Fixture;
use crate::support::{
    EtcdctlSymlink, RunningCommand, SingleEtcd, run, run_program, run_with_stdin, wait_for,
};

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn get_filters_by_revision() {
    let fixture = Fixture::new();
    // These writes have the revisions 2 to 5.
    for key in ["a", "b", "c", "a"] {
        fixture.output(&format!("put {key} 1"));
    }

    for (filter, expected) in [
        ("--min-create-rev=3", "bc"),
        ("--max-create-rev=3", "ab"),
        ("--min-mod-rev=4", "ac"),
        ("--max-mod-rev=3", "b"),
        ("--max-mod-rev=-1", "abc"),
    ] {
        let keys = fixture.output(&format!("get a z --keys-only {filter}"));
        assert_eq!(keys.replace('\n', ""), expected, "{filter}");
    }
}

#[test]
fn the_sizes_of_requests_and_responses_can_be_limited() {
    let fixture = Fixture::new();
    let value = "v".repeat(1000);

    let refused = fixture.run(&format!("put a {value} --max-request-bytes=500"));
    assert_eq!(refused.code, 1);
    assert!(refused.stderr.contains("trying to send message larger than max (1006 vs. 500)"), "{refused:?}");
    assert_eq!(fixture.output("get a --prefix"), "");
    assert_eq!(fixture.output(&format!("put a {value} --max-request-bytes=1006")), "OK\n");

    for (command, code) in [("get a", 1), ("watch a --rev=1", 5)] {
        let refused = fixture.run(&format!("{command} --max-recv-bytes=500"));
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.stderr.contains("too large"), "{refused:?}");
    }
    for limit in [0, 2000] {
        assert_eq!(fixture.output(&format!("get a --max-recv-bytes={limit}")), format!("a\n{value}\n"));
    }
}

#[test]
fn a_streamed_get_prints_the_same_as_a_plain_one() {
    let fixture = Fixture::new();
    // These values need several chunks.
    let value = "v".repeat(600_000);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(run_with_stdin(&fixture.link.path(), &fixture.store, &["put", key], &value).code, 0);
    }

    for options in ["a z", "a z --limit=3", "a z --count-only", "a z --rev=3 --keys-only", "missing"] {
        let line = format!("--dial-timeout=0s get {options} -w json");
        let is_equal = fixture.output(&format!("{line} --stream")) == fixture.output(&line);
        assert!(is_equal, "{options}");
    }
    fixture.assert_fails("get a z --stream --order=DESCEND", "does not support custom sort orders");
}

#[test]
fn responses_have_the_fields_of_etcdctl_3_7() {
    let fixture = Fixture::new();
    let txn = "\nput a 1\nget a\ndel b\n\n\n";
    let txn = run_with_stdin(&fixture.link.path(), &fixture.store, &["txn", "-w", "json"], txn);
    let txn = parse_json(&txn.stdout);
    for (index, name) in ["response_put", "response_range", "response_delete_range"].into_iter().enumerate() {
        assert!(txn["responses"][index]["Response"][name].is_object(), "{name}: {txn}");
    }

    let listed = fixture.output("member list -w simple");
    let id = listed.split(", ").next().unwrap();
    let members = parse_json(&fixture.output("member list -w json --hex"));
    assert_eq!([&members["header"]["member_id"], &members["members"][0]["ID"]], [id, id]);
    let fields = fixture.output("member list -w fields --hex");
    assert!(fields.contains(&format!("\"ID\" : {id}\n")), "{fields}");

    let status = fixture.output("endpoint status");
    let columns: Vec<&str> = status.split(", ").collect();
    assert_eq!((columns.len(), columns[1], columns[8]), (16, id, "true"), "{status}");
    let hash = fixture.output("endpoint hashkv");
    assert_eq!(hash.split(", ").nth(2), Some("2\n"), "{hash}");
    let defragmented = fixture.output("defrag");
    assert!(defragmented.contains("]. took "), "{defragmented}");

    let lease = parse_json(&fixture.output("lease grant 600 -w json"))["ID"].as_i64().unwrap();
    let leases = fixture.output("lease list -w fields --hex");
    assert!(leases.ends_with(&format!("\"ID\" : {lease:016x}\n")), "{leases}");

    let added = fixture.output("member add new --learner --peer-urls=http://127.0.0.1:1");
    assert!(added.contains(" added as learner to cluster "), "{added}");
}

#[test]
fn a_compacted_watch_prints_where_it_can_resume() {
    let fixture = Fixture::new();
    for line in ["put a 1", "put a 2", "compaction 3"] {
        fixture.output(line);
    }

    let canceled = fixture.run("watch a --rev=2 -w json");
    assert_eq!(canceled.code, 5, "{canceled:?}");
    let mut printed = parse_json(&canceled.stdout);
    let header = printed["Header"].take();
    assert_eq!(header.get("revision"), None, "a client could resume after the events that it has missed");
    let expected = json!({
        "Header": null,
        "Events": null,
        "CompactRevision": 3,
        "Canceled": true,
        "Created": false,
        "CancelReason": "",
    });
    assert_eq!(printed, expected);
}

#[test]
fn a_token_authenticates_and_only_root_needs_a_password() {
    let mut fixture = Fixture::new();
    fixture.store.api = "3";
    let with_input = |line: &str, input| {
        run_with_stdin(&fixture.link.path(), &fixture.store, &line.split(' ').collect::<Vec<_>>(), input)
    };
    fixture.output("user add root:secret");
    for (line, input, code) in [
        ("user add locked --interactive=false", "", 128),
        ("user add locked", "\n", 128),
        ("user add locked --interactive=false", "\n", 0),
        ("user passwd locked --interactive=false", "\n", 0),
        ("user passwd root --interactive=false", "\n", 128),
    ] {
        let result = with_input(line, input);
        assert_eq!(result.code, code, "{line} with {input:?}: {result:?}");
    }
    assert_eq!(fixture.run("auth enable").code, 0);

    let response = fixture.store.post("/v3/auth/authenticate", r#"{"name":"root","password":"secret"}"#);
    let login = parse_json(response.split_once("\r\n\r\n").unwrap().1);
    let token = format!("--auth-jwt-token={}", login["token"].as_str().unwrap());
    assert_eq!(fixture.output(&format!("{token} put a 1")), "OK\n");
    assert_eq!(parse_json(&fixture.output(&format!("{token} auth status -w json")))["enabled"], true);
    assert_eq!(
        fixture.output(&format!("{token} role get root")),
        "Role root\nKV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>\n"
    );
    let mut watch =
        RunningCommand::start(&fixture.link.path(), &fixture.store, &[&token, "watch", "a", "--rev=1"]);
    assert_eq!(watch.lines(3), ["PUT", "a", "1"]);
    fixture.assert_fails("--auth-jwt-token=wrong put a 2", "invalid auth token");
}

#[test]
fn a_mirror_gets_the_keys_and_their_changes() {
    let source = Fixture::new();
    let destination = Fixture::new();
    let mirror = |options: &str| {
        let line = format!("make-mirror --prefix=from/ {options} {}", destination.store.url);
        RunningCommand::start(&source.link.path(), &source.store, &line.split(' ').collect::<Vec<_>>())
    };
    let wait_for_keys = |prefix: &str, expected: &str| {
        wait_for(expected, || destination.output(&format!("get --prefix {prefix}")) == expected);
    };

    // These 1,100 keys need two pages, and have the revisions 2 to 12.
    for batch in 0..11 {
        let puts: Vec<String> = (0..100).map(|number| format!("put from/old/{batch}-{number} 1\n")).collect();
        let txn = format!("\n{}\n\n", puts.concat());
        assert_eq!(run_with_stdin(&source.link.path(), &source.store, &["txn"], &txn).code, 0);
    }
    source.output("put other 1");
    let renaming = mirror("--dest-prefix=to/");
    wait_for("the existing keys", || {
        parse_json(&destination.output("get --prefix to/old/ --count-only -w json"))["count"] == 1100
    });

    // This deletion has more changes than one transaction may have.
    source.output("del --prefix from/old/");
    source.output("put from/a 1");
    wait_for_keys("", "to/a\n1\n");
    drop(renaming);

    source.output("put from/b 2");
    let _resumed = mirror("--rev=16");
    wait_for_keys("from/", "from/b\n2\n");
    let _without_prefix = mirror("--no-dest-prefix");
    wait_for_keys("a", "a\n1\n");

    source.assert_fails("make-mirror {}", "the destination is the source");
    source.assert_fails("make-mirror --no-dest-prefix --dest-prefix=a {}", "choose one");
    source.assert_fails(&format!("make-mirror {}", SingleEtcd::unreachable().url), "the destination: ");
}

#[test]
fn etcdutl_counts_the_keys_that_exist_and_hashes_like_etcd() {
    let fixture = Fixture::new();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("snapshot.db").display().to_string();
    let save = || assert_eq!(run(&fixture.link.path(), &fixture.store, &["snapshot", "save", &file]).code, 0);
    let etcdutl =
        |args: &[&str]| run_program(&fixture.link.etcdutl(), &[args, &[file.as_str()]].concat(), "");
    let keys = || parse_json(&etcdutl(&["snapshot", "status", "-w", "json"]).stdout)["totalKey"].clone();

    save();
    assert_eq!(keys(), 0);
    // etcd has this hash for an empty store.
    assert_eq!(etcdutl(&["hashkv"]).stdout, "1084519789, 1, -1\n");

    for line in ["put a 1", "put a 2", "put b 1", "put c 1", "del b", "compaction 3", "role add reader"] {
        fixture.output(line);
    }
    save();
    assert_eq!(keys(), 2);
    let hash = parse_json(&etcdutl(&["hashkv", "--rev=4", "--timeout=0s", "-w", "json"]).stdout);
    assert_eq!([&hash["hashRevision"], &hash["compactRevision"]], [4, 3]);
    for (revision, cause) in [("--rev=2", "has been compacted"), ("--rev=7", "future revision")] {
        let refused = etcdutl(&["hashkv", revision]);
        assert_eq!((refused.code, refused.stderr.contains(cause)), (1, true), "{refused:?}");
    }
}

#[test]
fn version_options_and_completion_need_no_store() {
    let link = EtcdctlSymlink::new();
    for (name, program, command) in
        [("etcdctl", link.path(), "make-mirror"), ("etcdutl", link.etcdutl(), "hashkv")]
    {
        let version = run_program(&program, &["version"], "").stdout;
        assert!(version.starts_with(&format!("{name} version: 3.7.")), "{version}");

        for shell in ["bash", "zsh", "fish", "powershell"] {
            let script = run_program(&program, &["completion", shell], "").stdout;
            for word in [name, command, "write-out"] {
                assert!(script.contains(word), "{name} completion {shell} lacks {word}");
            }
        }
    }
    let options = run_program(&link.path(), &["options"], "");
    assert!(options.stdout.contains("--auth-jwt-token <TOKEN>"), "{options:?}");
}

#[test]
#[ignore = "slow: tests/run"]
fn check_datascale_reports_the_memory_and_deletes_its_keys() {
    let fixture = Fixture::new();
    let printed = fixture.output("check datascale --auto-compact");
    let lines: Vec<&str> = printed.lines().collect();
    assert!(lines[0].contains("[10000 key-value pairs, 1024 bytes per key-value, 50 "), "{printed}");
    assert_eq!(lines[1..3], ["Compacting with revision 10002", "Compacted with revision 10002"]);
    assert!(lines[3].starts_with("PASS: Approximate system memory used : "), "{printed}");
    assert_eq!(fixture.output("get --prefix /"), "");

    fixture.output("put /etcdctl-check-datascale/mine 1");
    assert_eq!(fixture.run("check datascale").code, 3);
}
