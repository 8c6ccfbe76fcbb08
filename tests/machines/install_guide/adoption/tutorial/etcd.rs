//! Replaces the tutorial's real etcd, and returns to it, under a writer of both APIs. The network has its own
//! prefix, as in many guides.
//!
//! The tests use the first etcd on the `PATH`. overlayd stands in for flanneld, unless `WEFT_FLANNELD` names
//! one. `WEFT_ADOPTION_MB` adds that many megabytes of keys, to measure the pause in writes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use weft_tests::cluster::Server;
use weft_tests::command;
use weft_tests::fabric::{Fabric, HOSTS};
use weft_tests::manual::block;
use weft_tests::tutorial::{FLANNELD_ENV, Installation};
use weft_tests::wait::{LONG, TIMEOUT, wait_for};

use super::{FLANNELD, Site, WRITER, adopt, install_with, registered, replace_program, way_back};

const PREFIX: &str = "/atomic.io/network";
const REQUIRE_CERTIFICATES: &str = "require a certificate, which all clients have";
/// Writes ten megabytes of keys below the prefix `$at`.
const FILL: &str = r#"value=$(head -c 7500 /dev/urandom | base64 -w0)
    for part in $(seq 10); do
        { echo; seq 100 | sed "s|.*|put $at/$part/& $value|"; echo; echo; } |
            /opt/etcd/bin/etcdctl txn >/dev/null
    done"#;

/// Returns the major and the minor version of etcd or flanneld.
fn version(program: &Path) -> Result<(u32, u32)> {
    let done = command::run(Command::new(program).arg("--version"))?;
    let text = [done.stdout.as_str(), &done.stderr].concat();
    let mut numbers =
        text.split(|letter: char| !letter.is_ascii_digit()).filter_map(|word| word.parse().ok());
    numbers.next().zip(numbers.next()).with_context(|| format!("no version in {done}"))
}

fn etcd_version() -> Result<(u32, u32)> {
    version(&Server::Debian.program()?)
}

fn has_v2_api() -> Result<bool> {
    Ok(etcd_version()? < (3, 6))
}

/// Returns whether etcd admits clients without a certificate, although it has a trusted CA.
fn admits_everybody() -> Result<bool> {
    Ok(etcd_version()? < (3, 4))
}

fn flanneld() -> Option<PathBuf> {
    std::env::var_os("WEFT_FLANNELD").map(PathBuf::from)
}

/// Returns whether the network config must be a v3 key.
pub(super) fn has_v3_network() -> Result<bool> {
    match flanneld() {
        Some(flanneld) => Ok(version(&flanneld)? >= (0, 18)),
        None => Ok(!has_v2_api()?),
    }
}

fn megabytes() -> Result<usize> {
    Ok(std::env::var("WEFT_ADOPTION_MB").map_or(Ok(0), |text| text.parse())?)
}

/// Returns the script that starts etcd. Since 3.4, etcd refuses a setting that comes both as a flag and as a
/// variable, and has no v2 API by default.
fn etcd_wrapper() -> Result<String> {
    let flags = match (has_v2_api()?, megabytes()?) {
        (true, _) => "--enable-v2",
        (false, 0) => "",
        // Each entry of the filler has a megabyte, so the defaults would keep all of them in memory.
        (false, _) => "--snapshot-count=200 --snapshot-catchup-entries=100",
    };
    Ok(format!(
        "#!/bin/sh\nexec env -i NOTIFY_SOCKET=$NOTIFY_SOCKET /opt/etcd/bin/real {flags} \
         --quota-backend-bytes=8000000000 \"$@\"\n"
    ))
}

fn adapt(files: &Installation<'_>) -> Result<()> {
    let etcd = files.file("/opt/etcd/bin/etcd");
    fs::rename(&etcd, files.file("/opt/etcd/bin/real"))?;
    fs::write(&etcd, etcd_wrapper()?)?;
    fs::set_permissions(&etcd, fs::Permissions::from_mode(0o755))?;

    let settings = FLANNELD_ENV.replace("-etcd-cafile", &format!("-etcd-prefix={PREFIX} -etcd-cafile"));
    fs::write(files.file("/opt/kubernetes/cfg/flanneld"), settings)?;
    flanneld().map_or(Ok(()), |flanneld| replace_program(files, FLANNELD, &flanneld))
}

#[test]
fn etcd_is_replaced_and_restored_without_losing_a_write() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let mut site = install_with(&fabric, Server::Debian, PREFIX, adapt)?;
    let result = replace_and_restore(&mut site);
    site.with_journals(result)
}

fn replace_and_restore(site: &mut Site<'_>) -> Result<()> {
    start_load(site)?;
    etcd_returns_by_itself(site).context("a store that does not start")?;
    adopts_with_a_member_that_is_behind(site).context("the adoption")?;
    site.ok("cli cluster upgrade --yes")?;

    with_pause(site, "the return", &way_back()?)?;
    nothing_is_lost(site, "/opt/etcd/bin/real")?;
    for index in 0..HOSTS.len() {
        site.on(index, "test ! -e /etc/weft/adoption; ! systemctl is-active store overlayd weft-cutover")?;
    }
    for index in [1, 2] {
        site.on(index, "systemctl is-active flanneld")?;
    }
    site.ok("test ! -e weft.hosts; test -z \"$(./client kv get /weft/hosts)\"")?;

    adopts_without_a_dead_member(site).context("the second adoption")
}

/// Follows the advice for the dead member of web3. That host becomes a worker.
fn adopts_without_a_dead_member(site: &Site<'_>) -> Result<()> {
    site.on(2, "systemctl disable --now etcd")?;
    let refused = site.run(&adopt()?)?;
    let mut quoted = refused.exits(3)?.split('`');
    let advice = quoted.find(|text| text.starts_with("etcdctl ")).with_context(|| refused.to_string())?;
    wait_for("the removal", TIMEOUT, || site.on(0, &format!("/opt/etcd/bin/{advice}")))?;

    site.expect(&adopt()?, 0, "mesh is complete: 3 hosts")?;
    wait_for_progress(site)?;
    site.has_all_acknowledged_keys()?;
    if admits_everybody()? {
        // A certificate restricts its host only once the members require one.
        registered::age_tables(site, 2)?;
        site.expect("cli cluster up --yes", 0, REQUIRE_CERTIFICATES)?;
    }
    site.wait_healthy()?;

    site.on(2, "test ! -e /opt/etcd/ssl/ca-key.pem; weft-cli ping-mesh")?;
    site.on(2, "weft-cli kv get --prefix /shop/ 2>&1 | grep 'certificate may only read below'").map(drop)
}

#[test]
fn api_server_is_served_across_the_switch_and_the_cluster_ends_up_safe() -> Result<()> {
    let fabric = Fabric::tutorial()?;
    let site = install_with(&fabric, Server::Debian, PREFIX, adapt)?;
    let result = adopts_under_an_api_server(&site).and_then(|()| requires_certificates(&site));
    site.with_journals(result)
}

#[expect(clippy::print_stdout, reason = "the journals show what the pause consists of")]
fn adopts_under_an_api_server(site: &Site<'_>) -> Result<()> {
    for number in 0..megabytes()?.div_ceil(10) {
        site.on(0, &format!("at=/filler/{number}; {FILL}"))?;
    }
    registered::install_api_server(site)?;
    start_load(site)?;
    // Without a version, the API server would need progress notifications, which etcd 3.2 lacks.
    site.ok(r#"version=$(./kube namespaces | grep resourceVersion | head -n 1 | tr -dc 0-9)
        setsid ./kube "namespaces?watch=1&resourceVersion=$version" -N -m 3000 >events 2>&1 &
        echo $! >watch.pid"#)?;

    with_pause(site, "the adoption", &adopt()?)?;
    println!("{}", site.on(0, "journalctl -o short-precise -u weft-cutover -u store | head -n 30")?);
    nothing_is_lost(site, "/usr/bin/store")?;
    for index in 0..HOSTS.len() {
        site.on(index, "test ! -e /opt/etcd/ssl/ca-key.pem")?;
    }

    site.ok(r#"./kube namespaces --json '{"metadata": {"name": "after-the-switch"}}'"#)?;
    wait_for("the event", TIMEOUT, || site.ok("cat events; grep -q after-the-switch events"))?;
    site.ok("kill $(cat watch.pid)").map(drop)
}

fn requires_certificates(site: &Site<'_>) -> Result<()> {
    let was_open = admits_everybody()?;
    let report = site.run("cli health")?;
    ensure!(report.stdout.contains("[client-auth]") == was_open, "{report}");

    registered::age_tables(site, HOSTS.len())?;
    site.wait_healthy()?;
    let done = site.ok("cli cluster up --yes")?;
    ensure!(done.stdout.contains("web1, web2, web3: close the plaintext port"), "{done}");
    ensure!(done.stdout.contains(REQUIRE_CERTIFICATES) == was_open, "{done}");

    for address in HOSTS {
        let read = format!("curl --noproxy '*' -fsS --cacert ca.pem https://{address}:2379/version");
        site.ok(&format!("{read} --cert server.pem --key server-key.pem; ! {read}"))?;
    }
    registered::write(site)?;
    nothing_is_lost(site, "/usr/bin/store")?;
    registered::no_read_has_failed(site)
}

/// Starts the writer and a TCP connection between two containers.
fn start_load(site: &Site<'_>) -> Result<()> {
    if !has_v2_api()? {
        site.ok("touch no-v2")?;
    }

    let address =
        site.on(1, "docker exec --detach sink busybox nc -l -p 7 -e cat; docker exec sink hostname -i")?;
    let talk = format!("while echo hello; do sleep 0.5; done | busybox nc {} 7", address.trim());
    wait_for("the listener", TIMEOUT, || {
        site.on(1, "docker exec sink busybox grep -q :0007 /proc/net/tcp /proc/net/tcp6")
    })?;
    site.on(2, &format!("docker run --detach --stop-timeout 0 --name talker busybox sh -c '{talk}'"))?;

    fs::write(site.directory().join("writer"), WRITER)?;
    site.ok("touch times; setsid sh writer >writer.log 2>&1 &")?;
    wait_for_progress(site)
}

/// Waits until the writer and the containers' only connection have both made progress.
fn wait_for_progress(site: &Site<'_>) -> Result<()> {
    let counts = || {
        let writes: usize = site.ok("wc -l <times")?.stdout.trim().parse()?;
        anyhow::Ok((writes, site.on(2, "docker logs talker 2>/dev/null")?.lines().count()))
    };
    let before = counts()?;
    wait_for("more writes and echoes", TIMEOUT, || {
        let now = counts()?;
        ensure!(now.0 > before.0 + 1 && now.1 > before.1, "there were {before:?}, and are {now:?}");
        Ok(())
    })
}

/// Checks that `program` serves on every host, with all acknowledged keys.
fn nothing_is_lost(site: &Site<'_>, program: &str) -> Result<()> {
    let serves = format!(
        "pid=$(systemctl show --value -p MainPID etcd store | grep '^[1-9]')
        test /proc/$pid/exe -ef {program}"
    );
    for index in 0..HOSTS.len() {
        wait_for(program, TIMEOUT, || site.on(index, &serves))?;
    }
    wait_for_progress(site)?;
    site.has_all_acknowledged_keys()
}

/// Runs a command, and prints the longest time without an acknowledged write.
#[expect(clippy::print_stdout, reason = "the pause is a measurement")]
fn with_pause(site: &Site<'_>, what: &str, command: &str) -> Result<()> {
    let read = || fs::read_to_string(site.directory().join("times"));
    let earlier = read()?.lines().count();
    let done = site.ok(command)?;
    wait_for_progress(site)?;

    let times: Vec<u64> = read()?.lines().skip(earlier - 1).filter_map(|line| line.parse().ok()).collect();
    let pause = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().context("no writes")?;
    println!("{}\nthe longest pause in writes during {what}: {pause} ms", done.stdout);
    Ok(())
}

/// No store starts, the operator's machine is lost, and the master reboots.
fn etcd_returns_by_itself(site: &mut Site<'_>) -> Result<()> {
    for index in 0..HOSTS.len() {
        site.obstruct(index, "store", "/bin/false")?;
    }
    site.ok(&format!("setsid {} >adopt.log 2>&1 & echo $! >adopt.pid", adopt()?))?;

    // The wait also ends if the command does, whose output then says why.
    let phase_is = |phase: &str| format!("grep '\"phase\":{phase}' /etc/weft/adoption/cutover.json");
    let is_started =
        || (0..HOSTS.len()).try_for_each(|index| site.on(index, &phase_is("\"started\"")).map(drop));
    wait_for("the start of the store", LONG, || {
        is_started().or_else(|_| site.ok("! kill -0 $(cat adopt.pid)").map(drop))
    })?;
    let log = fs::read_to_string(site.directory().join("adopt.log"))?;
    site.ok("kill -KILL -$(cat adopt.pid)").context(log)?;
    site.0.cut_power(0)?;
    site.0.boot(0)?;

    for index in 0..HOSTS.len() {
        wait_for("etcd", TIMEOUT, || site.on(index, &phase_is("{\"ended\":\"etcd\"}")))?;
        site.on(index, "rm -rf /run/systemd/system/store.service.d; systemctl daemon-reload")?;
    }
    nothing_is_lost(site, "/opt/etcd/bin/real")
}

fn adopts_with_a_member_that_is_behind(site: &Site<'_>) -> Result<()> {
    // The watchdog starts just before its host's etcd stops. So the members stop in turn, and the last two
    // acknowledge a write that the first one never sees.
    let after =
        |index: usize| format!("while (: </dev/tcp/{}/2380); do sleep 0.1; done 2>/dev/null", HOSTS[index]);
    let put = "until /opt/etcd/bin/etcdctl put /missed by-web1; do :; done";
    for (index, script) in [(1, format!("{}; {put}", after(0))), (2, after(1))] {
        site.on(index, &format!("echo '{script}' >/run/delay"))?;
        site.obstruct(index, "weft-cutover", "/bin/bash /run/delay")?;
    }
    let done = site.ok(&adopt()?)?;
    ensure!(done.stdout.contains("mesh is complete: 3 hosts"), "{done}");
    ensure!(
        !done.stdout.contains("get a copy of the newest data"),
        "the missing entries must suffice: {done}"
    );
    for index in [1, 2] {
        site.on(index, "rm -r /run/systemd/system/weft-cutover.service.d; systemctl daemon-reload")?;
    }

    nothing_is_lost(site, "/usr/bin/store")?;
    site.on(0, "/opt/etcd/bin/etcdctl get /missed | grep -x by-web1")?;
    site.on(0, "test -d /var/lib/etcd/default.etcd/member/wal; ! systemctl restart etcd")?;
    site.on(0, &format!("grep -x FLANNELD_ETCD_PREFIX={PREFIX} /etc/weft/overlayd.env"))?;

    let [health, mesh] = block("README.md#in-place-of-etcd-and-flannel", 1)?.commands()?;
    for (command, expected) in [(health, "cluster is healthy"), (mesh, "3 hosts, 6 of 6 paths")] {
        wait_for(expected, TIMEOUT, || site.expect(&command, 0, expected))?;
    }
    Ok(())
}
