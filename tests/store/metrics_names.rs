//! Compares the names and labels of the store's metrics with those of etcd, after the same workload.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use weft_tests::cluster::{Cluster, Member, Server};
use weft_tests::command;
use weft_tests::etcdctl::Etcdctl;
use weft_tests::http::Request;
use weft_tests::process::Process;
use weft_tests::programs;

use crate::tools::newer_etcd;

/// The etcd metrics that the store omits, as listed in docs/reference/store.md. A trailing `*` matches any
/// suffix.
const OMITTED_METRICS: &[&str] = &[
    "go_*",
    "promhttp_*",
    "etcd_server_go_version",
    "etcd_grpc_proxy_*",
    "etcd_debugging_disk_backend_commit_*",
    "etcd_mvcc_db_open_read_transactions",
    "etcd_debugging_snap_save_marshalling_duration_seconds",
    "etcd_snap_db_fsync_duration_seconds",
];

fn is_omitted(name: &str) -> bool {
    OMITTED_METRICS
        .iter()
        .any(|pattern| pattern.strip_suffix('*').map_or(name == *pattern, |start| name.starts_with(start)))
}

/// Returns each metric of a member with its label names: `etcd_http_failed_total{code,method}`.
fn names(member: &Member<'_>) -> Result<BTreeSet<String>> {
    let text = member.endpoint().get("/metrics")?.text();
    let histograms: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" histogram")).collect();
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let signature = |line: &str| {
        let (sample, _) = line.rsplit_once(' ').with_context(|| line.to_owned())?;
        let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
        let parts = ["_bucket", "_sum", "_count"].into_iter().find_map(|end| name.strip_suffix(end));
        let name = parts.filter(|name| histograms.contains(name)).unwrap_or(name);
        let labels = labels.trim_end_matches('}').split("\",").filter_map(|label| label.split_once('='));
        let labels: BTreeSet<&str> = labels.map(|(label, _)| label).filter(|label| *label != "le").collect();
        Ok(format!("{name}{{{}}}", labels.into_iter().collect::<Vec<_>>().join(",")))
    };
    samples.map(signature).collect()
}

/// Starts the cluster and runs a workload that exercises all of etcd's metrics. Returns the metrics that the
/// members then export.
fn names_after_workload(cluster: &mut Cluster<'_>, dir: &Path) -> Result<BTreeSet<String>> {
    cluster.start()?;
    let run = |members: &[Member<'_>], args: &[&str], input: &str| -> Result<String> {
        Etcdctl::for_members(members).run_with_input(args, input.as_bytes())
    };
    let all = &cluster.members;
    let log = dir.join("watch.log");
    let watch =
        Process::spawn("watch", Etcdctl::for_members(&all[..1]).command(&["watch", "--prefix", "a"])?, &log)?;
    for n in 0..20 {
        run(all, &["put", &format!("a{}", n % 7), "x"], "")?;
    }
    let grant = |ttl| -> Result<String> {
        Ok(run(all, &["lease", "grant", ttl], "")?.split(' ').nth(1).context("a lease")?.to_owned())
    };
    // This lease expires on its own.
    grant("1")?;
    let lease = grant("1000")?;
    run(all, &["lease", "keep-alive", "--once", &lease], "")?;
    run(all, &["lease", "revoke", &lease], "")?;
    run(all, &["del", "a1"], "")?;
    run(all, &["txn"], "mod(\"a2\") > \"0\"\n\nput a2 x\nget a3\n\n\n")?;
    run(all, &["compact", "15"], "")?;
    run(all, &["defrag"], "")?;
    run(all, &["endpoint", "hashkv"], "")?;
    for (n, member) in all.iter().enumerate() {
        let endpoint = member.endpoint();
        run(
            std::slice::from_ref(member),
            &["snapshot", "save", &dir.join(n.to_string()).display().to_string()],
            "",
        )?;
        for key in ["/a", "/b"] {
            endpoint.set(key, "1")?;
        }
        ensure!(endpoint.get("/v2/keys/?recursive=true")?.status == 200);
        ensure!(endpoint.get("/v2/keys/none")?.status == 404);
        let short = Request { method: "PUT", target: "/v2/keys/short?ttl=1", ..Request::default() };
        ensure!(endpoint.send(&short)?.status < 300);
    }
    drop(watch);
    // Send a malformed gRPC message: `07` is not a valid protobuf tag.
    let garbage = dir.join("garbage");
    std::fs::write(&garbage, [0, 0, 0, 0, 1, 7])?;
    for member in all {
        for path in ["Watch/Watch", "Lease/LeaseKeepAlive"] {
            let url = format!("http://{}/etcdserverpb.{path}", member.endpoint().address);
            let mut curl = Command::new(programs::tool("curl")?);
            curl.args(["-sS", "--http2-prior-knowledge", "-H", "TE: trailers"]);
            curl.args(["-H", "Content-Type: application/grpc", "--data-binary"]);
            command::run(curl.arg(format!("@{}", garbage.display())).arg(url))?.ok()?;
        }
    }
    // Stop a follower for a while, so that the others record peer failures.
    let leader = cluster.wait_leader(&[0, 1, 2])?;
    let stopped = (leader + 1) % 3;
    cluster.members[stopped].kill9()?;
    for n in 0..5 {
        cluster.members[leader].endpoint().set(&format!("/{n}"), "1")?;
    }
    cluster.members[stopped].start()?;
    cluster.wait_healthy()?;
    let mut found = BTreeSet::new();
    for member in &cluster.members {
        found.extend(names(member)?);
    }
    Ok(found)
}

#[test]
#[ignore = "needs etcdctl: tests/run"]
fn all_etcd_metrics_exist_except_the_documented_omissions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = |server| Cluster::on_loopback(server, 3);
    let ours = names_after_workload(&mut cluster(Server::Weft)?, dir.path())?;
    let mut theirs = names_after_workload(&mut cluster(Server::Debian)?, dir.path())?;
    let mut newer = cluster(Server::Debian)?;
    let program = newer_etcd()?;
    newer.members.iter_mut().for_each(|member| member.set_program(program.clone()));
    theirs.extend(names_after_workload(&mut newer, dir.path())?);
    ensure!(theirs.len() > 100, "{theirs:#?}");

    let name = |signature: &String| signature.split('{').next().unwrap_or_default().to_owned();
    let missing: Vec<&String> =
        theirs.iter().filter(|found| !is_omitted(&name(found)) && !ours.contains(*found)).collect();
    ensure!(missing.is_empty(), "etcd shows these, and the store does not: {missing:#?}");
    let unexpected: Vec<&String> = ours.iter().filter(|found| is_omitted(&name(found))).collect();
    ensure!(
        unexpected.is_empty(),
        "the store exports these metrics, although they are listed as omitted: {unexpected:#?}"
    );
    // Every listed omission must be a metric that etcd really exports.
    for pattern in OMITTED_METRICS {
        let start = pattern.trim_end_matches('*');
        ensure!(theirs.iter().any(|found| found.starts_with(start)), "etcd shows no {pattern}");
    }
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/store.md"))?;
    for pattern in OMITTED_METRICS {
        ensure!(
            manual.contains(&format!("`{pattern}`")),
            "docs/reference/store.md does not say that {pattern} is left out"
        );
    }
    Ok(())
}
