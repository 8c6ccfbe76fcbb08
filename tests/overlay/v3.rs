//! Tests the overlay in the keyspace of etcd's v3 API, on both Debian's etcd and Weft's store: leases,
//! traffic, restarts, and keys that are changed while the daemons run. `etcdctl` writes the values that
//! flannel 0.18 and later write.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use overlay_api::{
    config::EtcdApi,
    keys::{Condition, Keys, is_gap, search},
};
use store_client::{
    ClientError, Config,
    v3::{Client, proto::etcdserverpb::CompactionRequest},
};
use weft_tests::{
    cluster::{Cluster, Server},
    command,
    etcdctl::Etcdctl,
    fabric::{Fabric, HOSTS, ROUTER, ping, ping_with_long_timeout},
    flannel,
    nodes::{CONFIG_KEY, Node, Overlay},
    ports::free_addresses,
    process::Process,
    programs,
    relay::Relay,
    testbed::{A, B},
    wait::{SOON, TIMEOUT, wait_for},
};

const CONFIG: &str =
    r#"{"Network": "172.17.0.0/16", "SubnetMax": "172.17.190.0", "Backend": {"Type": "vxlan"}}"#;
const SUBNETS: &str = "/coreos.com/network/subnets";

/// Runs `etcdctl ARGS` with the v3 API on the test network's router.
fn etcdctl(fabric: &Fabric, args: &[&str]) -> Result<String> {
    Ok(Etcdctl::at(format!("http://{ROUTER}:2379")).inside(&fabric.outside).run(args)?.trim_end().to_owned())
}

/// Returns a client whose timeouts are long enough for a stalled store.
fn long_timeout_client(endpoint: String) -> Result<Client, ClientError> {
    let dial_timeout = TIMEOUT;
    let request_timeout = Some(TIMEOUT);
    Client::new(Config { endpoints: vec![endpoint], dial_timeout, request_timeout, ..Config::default() })
}

/// Starts `store` and writes the network config to its v3 keyspace.
fn overlay_on<'f>(fabric: &'f Fabric, mut store: Cluster<'f>) -> Result<Overlay<'f>> {
    store.start()?;
    etcdctl(fabric, &["put", CONFIG_KEY, CONFIG])?;
    Overlay::with_store(fabric, store)
}

/// Starts Debian's etcd with the network config in its v3 keyspace. `has_v2` also enables the v2 API.
fn overlay(fabric: &Fabric, has_v2: bool) -> Result<Overlay<'_>> {
    let mut store = Cluster::single(&fabric.outside, Server::Debian, ROUTER)?;
    store.members[0].push_flag(&format!("--enable-v2={has_v2}"));
    overlay_on(fabric, store)
}

fn key(node: &Node<'_>) -> String {
    format!("{SUBNETS}/{}-24", node.env.base)
}

/// Returns the ID of a key's v3 lease in the format of `etcdctl lease`, or `None` for a permanent
/// reservation.
fn lease_of(fabric: &Fabric, key: &str) -> Result<Option<String>> {
    let json: serde_json::Value = serde_json::from_str(&etcdctl(fabric, &["get", key, "-w", "json"])?)?;
    let kv = json["kvs"].get(0).with_context(|| format!("{key}: {json}"))?;
    Ok(kv["lease"].as_i64().map(|id| format!("{id:x}")))
}

fn routes(fabric: &Fabric, host: usize) -> Result<String> {
    fabric.hosts[host].ns.ip("route show dev flannel.1")
}

#[test]
fn key_survives_a_lost_response_to_its_renewal() -> Result<()> {
    let mut store = Cluster::on_loopback(Server::Weft, 1)?;
    store.start()?;
    let [relayed] = free_addresses()?;
    let direct = store.members[0].endpoint().address;
    let _relay = Relay::dropping_responses(relayed, direct, b"renewed")?;
    let keys = |address| long_timeout_client(format!("http://{address}")).map(Keys::V3);
    let relayed = keys(relayed)?;
    let direct = keys(direct)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let first = relayed.put("/n/a", "first".to_owned(), Some(600), Condition::Absent).await?;
        let unchanged = Condition::Unchanged(first.modified_index);
        let lost = relayed.put("/n/a", "renewed".to_owned(), Some(600), unchanged).await;
        ensure!(matches!(lost, Err(ClientError::Unanswered { .. })), "{lost:?}");
        let change = direct.watch("/n/a", first.modified_index).next().await?;
        ensure!(change.node.and_then(|node| node.value).as_deref() == Some("renewed"));
        direct.get("/n/a").await.context("the key was deleted with its v3 lease").map(drop)
    })
}

#[test]
fn hosts_share_a_network_in_the_v3_keyspace_of_etcd() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    hosts_share_a_network(&fabric, overlay(&fabric, false)?)
}

#[test]
fn hosts_share_a_network_in_the_v3_keyspace_of_our_store() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let store = Cluster::single(&fabric.outside, Server::Weft, ROUTER)?;
    hosts_share_a_network(&fabric, overlay_on(&fabric, store)?)
}

fn hosts_share_a_network(fabric: &Fabric, mut overlay: Overlay<'_>) -> Result<()> {
    let mut nodes = [overlay.node(A, &[])?, overlay.node(B, &[])?];
    let containers = [nodes[A].container("box0")?, nodes[B].container("box1")?];
    for (from, to) in [(A, B), (B, A)] {
        wait_for("the first echo", SOON, || ping(&containers[from].ns, containers[to].address, 56))?;
    }

    // The subnet lease matches flannel's: it has the value of flannel's VXLAN backend and a TTL of one day.
    let value = etcdctl(fabric, &["get", "--print-value-only", &key(&nodes[A])])?;
    let mac = flannel::mac(&fabric.hosts[A].ns)?;
    let expected = format!(
        r#"{{"PublicIP":"192.168.31.63","BackendType":"vxlan","BackendData":{{"VtepMAC":"{mac}"}}}}"#
    );
    ensure!(value == expected, "{value} instead of {expected}");
    let id = lease_of(fabric, &key(&nodes[A]))?.context("a lease")?;
    let lease_info = etcdctl(fabric, &["lease", "timetolive", &id, "--keys"])?;
    ensure!(
        lease_info.contains("granted with TTL(86400s)") && lease_info.contains(&key(&nodes[A])),
        "{lease_info}"
    );

    // A host with flannel 0.28 joins and leaves. A key that is not a subnet lease is also added and removed.
    let foreign = format!("{SUBNETS}/172.17.210.0-24");
    let value = r#"{"PublicIP":"192.168.31.98","PublicIPv6":null,"BackendType":"vxlan","BackendData":{"VNI":1,"VtepMAC":"02:00:00:00:00:98"}}"#;
    etcdctl(fabric, &["put", &format!("{SUBNETS}/README"), "no lease"])?;
    etcdctl(fabric, &["put", &foreign, value])?;
    for (is_present, args) in [(true, ["get", &foreign]), (false, ["del", &foreign])] {
        etcdctl(fabric, &args)?;
        wait_for("the foreign host's route", SOON, || {
            let routes = routes(fabric, A)?;
            ensure!(routes.contains("172.17.210.0/24") == is_present, "{routes}");
            Ok(())
        })?;
    }
    etcdctl(fabric, &["del", &format!("{SUBNETS}/README")])?;

    // `cli` finds the network in the v3 keyspace, and the hosts respond to it.
    for (command, words) in [
        (
            "health",
            "overlay 172.17.0.0/16: 2 leases, no problems\n  store members without a subnet lease: \
             192.168.31.1 (member m0). If containers should run there, check that overlayd has started\n\
             hosts: 2 of 2 report",
        ),
        ("ping-mesh", "mesh is complete: 2 hosts, 2 of 2 paths"),
    ] {
        // On a busy machine the hosts may take longer than the command waits.
        wait_for("the answers of both hosts", SOON, || {
            let out = fabric.cli(command)?;
            ensure!(out.ok()?.contains(words), "{out}");
            Ok(())
        })?;
    }
    // `cli health` creates only short-lived v3 leases.
    let count_long_leases = || -> Result<usize> {
        let is_lasting = |id: &&str| {
            etcdctl(fabric, &["lease", "timetolive", id]).is_ok_and(|output| output.contains("TTL(86400s)"))
        };
        Ok(etcdctl(fabric, &["lease", "list"])?.lines().skip(1).filter(is_lasting).count())
    };
    let before = count_long_leases()?;
    for _ in 0..3 {
        fabric.cli("health")?;
    }
    ensure!(before > 0 && count_long_leases()? == before, "{} leases after {before}", count_long_leases()?);

    // A restarted daemon keeps its subnet, even after the store was restarted and compacted.
    overlay.store.members[0].kill9()?;
    overlay.store.members[0].start()?;
    overlay.store.wait_healthy()?;
    let read: serde_json::Value =
        serde_json::from_str(&etcdctl(fabric, &["get", CONFIG_KEY, "-w", "json"])?)?;
    let revision = read["header"]["revision"].to_string();
    etcdctl(fabric, &["compaction", &revision])?;
    let base = nodes[B].env.base;
    nodes[B].kill9()?;
    nodes[B].start()?;
    ensure!(nodes[B].env.base == base, "{:?}", nodes[B].env);
    etcdctl(fabric, &["put", &foreign, value])?;
    wait_for("a route that the watch delivers after the restart", SOON, || {
        let routes = routes(fabric, A)?;
        ensure!(routes.contains("172.17.210.0/24"), "{routes}");
        Ok(())
    })?;
    ping_with_long_timeout(&containers[A].ns, containers[B].address, 56)
}

#[test]
fn a_lease_is_kept_and_lost_as_with_v2() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let mut overlay = overlay(&fabric, false)?;
    // A permanent reservation for the first host stays permanent.
    let reserved = format!("{SUBNETS}/172.17.188.0-24");
    etcdctl(&fabric, &["put", &reserved, r#"{"PublicIP":"192.168.31.63"}"#])?;
    let mut first = overlay.node(A, &[])?;
    ensure!(first.env.base.to_string() == "172.17.188.0", "{:?}", first.env);
    ensure!(lease_of(&fabric, &reserved)?.is_none(), "the reservation has a TTL");
    let mac = flannel::mac(&fabric.hosts[A].ns)?;
    let own = etcdctl(&fabric, &["get", "--print-value-only", &reserved])?;
    ensure!(own.contains(&mac), "{own}");

    // If the key is attached to a v3 lease that expires soon, overlayd rewrites it with a TTL of one day.
    let granted = etcdctl(&fabric, &["lease", "grant", "600"])?;
    let id = granted.split(' ').nth(1).context(granted.clone())?;
    etcdctl(&fabric, &["put", &format!("--lease={id}"), &reserved, &own])?;
    wait_for("a renewal", SOON, || {
        let now = lease_of(&fabric, &reserved)?.context("no lease")?;
        let lease_info = etcdctl(&fabric, &["lease", "timetolive", &now])?;
        ensure!(lease_info.contains("TTL(86400s)"), "{lease_info}");
        Ok(())
    })?;

    // Another host writes its own value there.
    let foreign = own.replace("192.168.31.63", "192.168.31.99").replace(&mac, "02:00:00:00:00:99");
    etcdctl(&fabric, &["put", &reserved, &foreign])?;
    let status = first.process()?.wait_exit(SOON)?;
    let log = first.process()?.log();
    ensure!(status.code() == Some(1) && log.contains("belongs to 192.168.31.99 now"), "{status}\n{log}");
    first.start()?;
    ensure!(first.env.base.to_string() != "172.17.188.0", "{:?}", first.env);

    // The v3 lease is revoked.
    let id = lease_of(&fabric, &key(&first))?.context("a lease")?;
    etcdctl(&fabric, &["lease", "revoke", &id])?;
    let status = first.process()?.wait_exit(SOON)?;
    let log = first.process()?.log();
    ensure!(status.code() == Some(1) && log.contains("has been deleted or has expired"), "{status}\n{log}");
    let base = first.env.base;
    first.start()?;
    ensure!(first.env.base == base, "{:?}", first.env);

    // The store is recreated without its data.
    overlay.store.members[0].kill9()?;
    std::fs::remove_dir_all(&overlay.store.members[0].data_dir)?;
    overlay.store.members[0].start()?;
    overlay.store.wait_healthy()?;
    etcdctl(&fabric, &["put", CONFIG_KEY, CONFIG])?;
    let status = first.process()?.wait_exit(SOON)?;
    ensure!(status.code() == Some(1), "{status}\n{}", first.process()?.log_tail());
    first.start()?;
    ensure!(first.env.base == base, "{:?}", first.env);

    // A second host with the same address checks through the store whether the first one is alive.
    let Err(error) = overlay.node(B, &["-public-ip=192.168.31.63"]) else {
        anyhow::bail!("two hosts advertise one address")
    };
    let error = format!("{error:#}");
    ensure!(error.contains("another host advertises this host's public address 192.168.31.63"), "{error}");
    wait_for("the refusal in cli health", SOON, || {
        let out = fabric.cli("health")?;
        ensure!(out.health_report()?.contains("got no lease"), "{out}");
        Ok(())
    })
}

#[test]
fn api_version_is_detected_or_set_by_the_flag() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let overlay = overlay(&fabric, true)?;
    let mut first = overlay.node(A, &[])?;
    first.process()?.wait_for_log("using etcd's v3 API", SOON)?;
    // If the v2 keyspace has a network too, the existing subnet leases or the flag determine the API.
    overlay.store().set(CONFIG_KEY, CONFIG)?;
    let mut second = overlay.node(B, &[])?;
    second.process()?.wait_for_log("in each of etcd's APIs: this host uses v3", SOON)?;
    second.kill9()?;
    etcdctl(&fabric, &["del", "--prefix", SUBNETS])?;
    first.process()?.wait_exit(SOON)?;
    let dir = overlay.file("v2");
    std::fs::create_dir(&dir)?;
    let start = |flag: &str, log: &str| {
        let mut command = fabric.hosts[B].ns.command(programs::ours("overlayd")?)?;
        command.args(["-iface=eth0", flag]);
        command.arg(format!("-etcd-endpoints=http://{ROUTER}:2379"));
        command.arg(format!("-subnet-file={}", dir.join("subnet.env").display()));
        Process::spawn("overlayd", command, &overlay.file(log))
    };
    let mut chosen = start("-etcd-api=2", "chosen.log")?;
    chosen.wait_for_log("using etcd's v2 API", SOON)?;
    // On the next start, this host's v2 lease determines the API.
    chosen.wait_for_log(": ready subnet=", SOON)?;
    chosen.terminate(SOON)?;
    let mut detected = start("-etcd-api=auto", "found.log")?;
    detected.wait_for_log("in each of etcd's APIs: this host uses v2", SOON)?;
    Ok(())
}

#[test]
fn missing_v2_api_causes_an_error_instead_of_a_wait() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let overlay = overlay(&fabric, false)?;
    let mut command = fabric.hosts[A].ns.command(programs::ours("overlayd")?)?;
    command
        .args(["-iface=eth0", "-etcd-api=2"])
        .arg(format!("-etcd-endpoints=http://{ROUTER}:2379"))
        .arg(format!("-subnet-file={}", overlay.file("subnet.env").display()));
    let out = command::run(&mut command)?;
    let expected = "the server has no v2 API (etcd 3.6 has none, 3.4 and 3.5 have it with --enable-v2); use \
                 the v3 API: pass -etcd-api 3, and write the network config with `cli kv put`";
    ensure!(out.code == Some(1) && out.stderr.contains(expected), "{out}");
    let out = fabric.cli("get /a")?;
    ensure!(out.code != Some(0) && out.stderr.contains("use the v3 API: for example `cli kv get`"), "{out}");
    Ok(())
}

/// overlayd uses `Keys` without knowing which API is behind it, so both APIs must behave identically.
#[test]
fn keys_behave_the_same_with_both_apis() -> Result<()> {
    for server in [Server::Debian, Server::Weft] {
        check_both_apis(server).with_context(|| format!("{server:?}"))?;
    }
    Ok(())
}

fn check_both_apis(server: Server) -> Result<()> {
    let mut store = Cluster::on_loopback(server, 1)?;
    store.start()?;
    let endpoint = format!("http://{}", store.members[0].endpoint().address);
    let client = &long_timeout_client(endpoint.clone())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        for keys in [Keys::V2(client.v2().clone()), Keys::V3(client.clone())] {
            let answers = tokio::time::timeout(TIMEOUT, check_key_operations(&keys)).await;
            answers.context("the operations timed out")?.with_context(|| format!("{keys:?}"))?;
        }
        // flannel uses a v3 prefix verbatim, whereas every v2 key begins with a slash.
        let prefix = |api| async move { anyhow::Ok(search::find(client, "my/network", api).await?.prefix) };
        for key in ["/my/network/config", "my/network/config"] {
            Keys::V3(client.clone()).put(key, "{}".to_owned(), None, Condition::Always).await?;
            ensure!(prefix(EtcdApi::V3).await? == key.trim_end_matches("/config"));
        }
        ensure!(prefix(EtcdApi::Auto).await? == "my/network" && prefix(EtcdApi::V2).await? == "/my/network");
        let v2 = Keys::V2(client.v2().clone());
        v2.put("/own/network/config", "{}".to_owned(), None, Condition::Always).await?;
        // A watch from a compacted revision reports a gap.
        let keys = Keys::V3(client.clone());
        let now = keys.put("/n/a", String::new(), None, Condition::Always).await?.modified_index;
        let revision = i64::try_from(now)?;
        client.compact(CompactionRequest { revision, physical: false }).await?;
        let gap = keys.watch("/n", 1).next().await;
        ensure!(gap.as_ref().is_err_and(is_gap), "{gap:?}");
        Ok(())
    })?;
    // The `cli` commands resolve prefixes in the same way.
    for (argument, resolved) in [("my/network", "my/network"), ("own/network", "/own/network")] {
        for (command, expected) in [
            ("health", format!("correct the key {resolved}/config")),
            ("ping-mesh", format!("no lease under {resolved}/subnets")),
        ] {
            let mut cli = Command::new(programs::ours("cli")?);
            cli.args([command, "--prefix", argument, "--endpoints", &endpoint]);
            let out = command::run(&mut cli)?;
            ensure!(out.stdout.contains(&expected), "{out}");
        }
    }
    Ok(())
}

async fn check_key_operations(keys: &Keys) -> Result<()> {
    fn code<T>(answer: Result<T, ClientError>) -> Option<u32> {
        answer.err().and_then(|error| error.api_code())
    }
    const DIR: &str = "/n/subnets";
    const A: &str = "/n/subnets/a";
    let put = |key, value: &str, ttl_s, condition| keys.put(key, value.to_owned(), ttl_s, condition);
    // Both APIs report etcd's v2 error codes: 100 (key not found), 101 (compare failed), 105 (key exists).
    ensure!(code(keys.get(A).await) == Some(100));
    ensure!(code(keys.list(DIR, false).await) == Some(100));

    let first = put(A, "1", Some(86_400), Condition::Absent).await?;
    ensure!(first.ttl.is_some_and(|left| (86_000..=86_400).contains(&left)), "{first:?}");
    ensure!(first.created_index == first.modified_index, "{first:?}");
    ensure!(code(put(A, "2", None, Condition::Absent).await) == Some(105));
    let second = put(A, "2", None, Condition::Unchanged(first.modified_index)).await?;
    ensure!(second.ttl.is_none() && second.created_index == first.created_index, "{second:?}");
    ensure!(code(put(A, "3", None, Condition::Unchanged(first.modified_index)).await) == Some(101));
    ensure!(code(put("/n/subnets/b", "3", None, Condition::Unchanged(1)).await) == Some(100));
    ensure!(code(keys.delete(A, first.modified_index).await) == Some(101));
    let read = keys.get(A).await?;
    ensure!(read.etcd_index >= second.modified_index && read.node == Some(second.clone()), "{read:?}");

    let mut changes = keys.watch(DIR, first.modified_index);
    put("/n/subnets-c", "not below the directory", None, Condition::Always).await?;
    put("/n/subnets/b", "3", Some(6000), Condition::Always).await?;
    keys.delete(A, second.modified_index).await?;
    for (key, value) in [(A, Some("2")), ("/n/subnets/b", Some("3")), (A, None)] {
        let change = changes.next().await?;
        let node = change.node.context("a key")?;
        ensure!(changes.index() == node.modified_index && node.key == key, "{node:?}");
        match value {
            Some(value) => ensure!(node.value.as_deref() == Some(value), "{node:?}"),
            None => {
                ensure!(matches!(change.action.as_str(), "delete" | "compareAndDelete"), "{}", change.action);
            }
        }
    }

    keys.create_dir("/n/mesh", 6000).await?;
    put("/n/mesh/1/x", "4", Some(6000), Condition::Always).await?;
    let all = keys.list("/n", true).await?.node.context("a directory")?;
    let names: Vec<&str> = all.nodes.iter().map(|node| node.key.as_str()).collect();
    ensure!(names == ["/n/mesh", "/n/subnets", "/n/subnets-c"], "{names:?}");
    ensure!(all.nodes[0].nodes[0].nodes[0].value.as_deref() == Some("4"), "{all:?}");
    let b = &all.nodes[1].nodes[0];
    ensure!(b.ttl.is_some_and(|left| (5000..=6000).contains(&left)), "{b:?}");
    keys.delete_all("/n/mesh").await?;
    keys.delete_all(DIR).await?;
    ensure!(code(keys.list(DIR, false).await) == Some(100));
    ensure!(keys.get("/n/subnets-c").await.is_ok());
    Ok(())
}
