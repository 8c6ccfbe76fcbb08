//! Tests the escaping of untrusted text. Values that other hosts wrote to the store must not inject terminal
//! escape sequences or forge output lines, while `cli get` must write them unchanged to a pipe.

use overlay_api::wire::mesh::MAX_DURATION;

use crate::support::{SingleEtcd, cli, run, run_program, wait_for};

const PREFIX: &str = "/coreos.com/network";

#[test]
#[ignore = "needs etcd: tests/run"]
fn host_report_cannot_forge_the_ping_mesh_summary() {
    let etcd = SingleEtcd::start();
    let set = |key: &str, value: &str| {
        assert_eq!(run("etcdctl", &etcd, &["set", &format!("{PREFIX}/{key}"), value]).code, 0);
    };
    for host in [5, 6] {
        set(&format!("subnets/172.17.{host}.0-24"), &format!(r#"{{"PublicIP":"10.0.0.{host}"}}"#));
    }
    // Use the maximum timeout, so that `ping-mesh` waits for the reports that are written below.
    let longest = MAX_DURATION.as_millis().to_string();
    let args = ["ping-mesh", "--count", "1", "--interval-ms", "0", "--timeout-ms", &longest];
    let outcome = std::thread::scope(|scope| {
        let ping_mesh = scope.spawn(|| run(&cli(), &etcd, &args));
        let mut id = String::new();
        wait_for("the request", || {
            let listed = run("etcdctl", &etcd, &["ls", &format!("{PREFIX}/mesh/requests")]);
            id = listed.stdout.trim().rsplit('/').next().unwrap_or_default().to_owned();
            !id.is_empty()
        });
        for (host, other) in [(5, 6), (6, 5)] {
            let report = format!(
                r#"{{"version":1,"subnet":"172.17.{host}.0/24","public_ip":"10.0.0.{host}","hostname":"\u001b[2J","probes":[
                {{"subnet":"172.17.{other}.0/24","public_ip":"10.0.0.{other}","sent":0,"received":0,"rtt_us":null,
                "error":"\u001b[2J\u009b1;1H\nmesh is complete: 2 hosts, 2 of 2 paths\n"}}]}}"#
            );
            set(&format!("mesh/results/{id}/172.17.{host}.0-24"), &report);
        }
        ping_mesh.join().unwrap()
    });
    assert_eq!(outcome.code, 1, "{outcome:?}");
    let forged = r#""\u001b[2J\u009b1;1H\nmesh is complete: 2 hosts, 2 of 2 paths\n""#;
    assert_eq!(
        outcome.stdout,
        format!(
            "\
from \\ to     10.0.0.5     10.0.0.6
10.0.0.5             -  unreachable
10.0.0.6   unreachable            -
container traffic was not probed at 10.0.0.5, 10.0.0.6: overlayd there has not reported its state
[lease-ignored] 10.0.0.5 -> 10.0.0.6: unreachable: not probed ({forged})
[lease-ignored] 10.0.0.6 -> 10.0.0.5: unreachable: not probed ({forged})
mesh is broken: 2 hosts, 0 of 2 paths
"
        )
    );
}

#[test]
#[ignore = "needs etcd: tests/run"]
fn values_are_raw_in_a_pipe_and_escaped_on_a_terminal() {
    let etcd = SingleEtcd::start();
    let value = "one\ttwo\n\u{1b}]0;title\u{7}\u{9b}2Jthree";
    assert_eq!(run("etcdctl", &etcd, &["set", "/a", value]).code, 0);
    let piped = run(&cli(), &etcd, &["get", "/a"]);
    assert_eq!((piped.stdout, piped.code), (format!("{value}\n"), 0));

    // `script` gives the command a terminal.
    let command = format!("{} --endpoints {} get /a", cli(), etcd.url);
    let on_terminal = run_program("script", &["-qec", &command, "/dev/null"], "");
    assert_eq!(on_terminal.stdout.replace('\r', ""), "one\ttwo\n\\u001b]0;title\\u0007\\u009b2Jthree\n");
}
