//! Tests which API `cli`, symlinked as `etcdctl`, uses without `ETCDCTL_API`, and what authentication in one
//! API does to the other.

use crate::support::{CommandResult, EtcdctlSymlink, RunningCommand, SingleEtcd, run};

/// A store, and the symlink with an empty `ETCDCTL_API`.
pub(crate) struct Fixture {
    pub(crate) link: EtcdctlSymlink,
    pub(crate) store: SingleEtcd,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let mut store = SingleEtcd::start_store();
        store.api = "";
        Self { link: EtcdctlSymlink::new(), store }
    }

    pub(crate) fn run(&self, line: &str) -> CommandResult {
        run(&self.link.path(), &self.store, &line.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command that must succeed without a warning, and returns its output.
    pub(crate) fn output(&self, line: &str) -> String {
        let result = self.run(line);
        assert_eq!((result.code, result.stderr.as_str()), (0, ""), "{line}");
        result.stdout
    }

    pub(crate) fn assert_fails(&self, line: &str, cause: &str) {
        let result = self.run(line);
        assert_ne!(result.code, 0, "{line}: {result:?}");
        assert!(result.stderr.contains(cause), "{line}: {result:?}");
    }
}

#[test]
fn without_etcdctl_api_get_uses_the_api_that_has_the_key() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.output("put /new v3"), "OK\n");
    assert_eq!(fixture.output("get /missing"), "", "only the v3 API is in use");
    assert_eq!(fixture.output("set /old v2"), "v2\n");
    assert_eq!(fixture.output("get /old"), "v2\n");
    assert_eq!(fixture.output("get /new"), "/new\nv3\n");
    assert_eq!(fixture.output("get / --prefix"), "/new\nv3\n");
    assert_eq!(fixture.output("get /missing"), "", "both APIs are in use");
    assert_eq!(fixture.run("--total-timeout 30s get /missing").code, 4, "only v2 has this option");
    assert_eq!(fixture.output("--total-timeout 30s get /new"), "/new\nv3\n");

    fixture.output("put /old v3");
    fixture.assert_fails("get", "key required");
    for line in ["get /old", "watch /old", "user add root:secret", "role list", "auth enable"] {
        fixture.assert_fails(line, "set ETCDCTL_API=3 for the API of `put`");
    }

    let with_v2_flag = fixture.run("get /old --quorum");
    assert_eq!((with_v2_flag.code, with_v2_flag.stdout.as_str()), (0, "v2\n"));
    assert!(with_v2_flag.stderr.contains("Set ETCDCTL_API=3"), "{with_v2_flag:?}");

    fixture.store.api = "2";
    assert_eq!(fixture.output("get /old"), "v2\n");
}

#[test]
fn without_etcdctl_api_authentication_protects_the_v3_keys_and_closes_the_v2_api() {
    let fixture = Fixture::new();
    fixture.output("put /a secret");
    fixture.output("user add root:secret");
    assert!(fixture.run("auth enable").strip_auth_warning("v2"));

    fixture.assert_fails("get /a", "user name is empty");
    assert_eq!(fixture.output("--user root:secret get /a"), "/a\nsecret\n");
    for line in ["set /b 1", "mkdir /b", "-u root:secret set /b 1"] {
        fixture.assert_fails(line, "the v2 API accepts no writes");
    }

    fixture.output("--user root:secret auth disable");
    fixture.output("set /b 1");
}

#[test]
fn without_etcdctl_api_authentication_protects_the_v2_keys_and_closes_the_v3_api() {
    let mut fixture = Fixture::new();
    fixture.output("set /a 1");
    fixture.output("user add root:secret");
    assert!(fixture.run("auth enable").strip_auth_warning("v3"));
    fixture.output("-u root:secret role revoke guest --path /* --readwrite");

    fixture.assert_fails("get /a", "Insufficient credentials");
    assert_eq!(fixture.output("-u root:secret get /a"), "1\n");
    for line in ["put /b 1", "lease grant 60", "lock name true", "--user root:secret put /b 1"] {
        fixture.assert_fails(line, "the v3 API accepts no writes");
    }

    fixture.store.api = "3";
    for line in ["user add root:secret", "auth enable", "put /b 1"] {
        fixture.output(&format!("--user root:secret {line}"));
    }
}

#[test]
fn an_api_with_keys_is_used_only_by_the_users_of_the_other() {
    let mut fixture = Fixture::new();
    fixture.output("set /coreos.com/network/subnets/a 1");
    fixture.store.api = "3";
    fixture.output("user add root:secret");
    assert!(fixture.run("auth enable").strip_auth_warning("v2"));

    fixture.store.api = "";
    for line in ["set /coreos.com/network/subnets/a 3", "ls /coreos.com/network"] {
        fixture.assert_fails(line, "only they may use the v2 API");
    }
    fixture.output("-u root:secret set /coreos.com/network/subnets/a 2");
    assert_eq!(fixture.output("-u root:secret get /coreos.com/network/subnets/a"), "2\n");
    fixture.output("cluster-health");
}

#[test]
fn a_v2_user_reads_and_watches_v3_keys_with_a_password() {
    let mut fixture = Fixture::new();
    fixture.output("put /a 1");
    fixture.store.api = "2";
    fixture.output("user add root:secret");
    assert!(fixture.run("auth enable").strip_auth_warning("v3"));

    fixture.store.api = "3";
    for line in ["get /a", "watch /a --rev 1"] {
        fixture.assert_fails(line, "only they may use the v3 API");
    }
    fixture.output("endpoint health");
    assert_eq!(fixture.output("--user root:secret get /a"), "/a\n1\n");
    let line = ["--user", "root:secret", "watch", "/a", "--rev", "1"];
    let mut watch = RunningCommand::start(&fixture.link.path(), &fixture.store, &line);
    assert_eq!(watch.lines(3), ["PUT", "/a", "1"]);
}

#[test]
fn without_etcdctl_api_authentication_of_an_empty_store_protects_v3() {
    let fixture = Fixture::new();
    assert_eq!(fixture.output("user add root:secret"), "User root created\n");
    assert!(fixture.run("auth enable").strip_auth_warning("v2"));

    assert_eq!(fixture.output("--user root:secret put /a secret"), "OK\n");
    assert_eq!(fixture.output("--user root:secret get /a"), "/a\nsecret\n");
    fixture.assert_fails("get /a", "user name is empty");
}

#[test]
fn without_etcdctl_api_a_v2_option_selects_v2_in_an_empty_store() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.run("-o extended get /a").code, 4);
    fixture.output("--total-timeout 30s user add root:secret");

    fixture.store.api = "2";
    assert_eq!(fixture.output("user list"), "root\n");
    fixture.store.api = "3";
    assert_eq!(fixture.output("user list"), "");
}

#[test]
fn without_etcdctl_api_get_uses_v3_in_an_empty_store() {
    let fixture = Fixture::new();
    for line in ["get /a", "get /"] {
        assert_eq!(fixture.output(line), "", "{line}");
    }
}

#[test]
fn without_etcdctl_api_member_list_uses_v2_if_only_v2_has_keys() {
    let fixture = Fixture::new();
    let assert_lists = |line: &str, expected: &str| {
        let members = fixture.output(line);
        assert!(members.contains(expected), "{line}: {members}");
    };
    let (v2_format, v3_format) = (": name=default ", ", started, default, ");

    assert_lists("member list", v3_format);
    assert_lists("--total-timeout 30s member list", v2_format);

    fixture.output("set /a 1");
    assert_lists("member list", v2_format);
    assert_eq!(fixture.run("get /missing").code, 4);

    fixture.output("put /b 1");
    assert_lists("member list", v3_format);

    fixture.output("rm /a");
    assert_lists("member list", v3_format);
}

#[test]
fn without_etcdctl_api_watch_warns_when_the_v3_key_is_written() {
    let fixture = Fixture::new();
    // Only v2 has this flag. Without it, a watch that starts after the write would use the v3 key.
    let line = ["watch", "/a", "--forever"];
    let mut watch = RunningCommand::start_for_stderr(&fixture.link.path(), &fixture.store, &line);
    fixture.output("put /a 1");

    let warning = watch.lines(1).remove(0);
    assert!(warning.contains("`watch` uses the v2 key /a"), "{warning}");
}
