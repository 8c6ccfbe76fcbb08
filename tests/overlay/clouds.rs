//! Tests the `aws-vpc` and `gce` backends against the fake cloud APIs of `clouds.py`. The namespaces have no
//! external connectivity, and every overlayd is configured with the loopback addresses of the fake servers.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_tests::fabric::{Fabric, HOSTS, ROUTER, ping_with_long_timeout, tcp_exchange};
use weft_tests::kube::ApiServer;
use weft_tests::nodes::{Node, Overlay};
use weft_tests::process::Process;
use weft_tests::wait::{SOON, TIMEOUT, wait_for};
use weft_tests::{fast_path, http, prepared, programs};

use crate::mesh_pair::{A, B, ContainerPair};

const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// An address with which a proxy reaches its own loopback interface. [`LOOPBACK`] itself is never proxied.
const BEHIND_PROXY: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
/// A cloud instance that does not run overlayd.
const FOREIGN_INSTANCE: &str = "192.168.31.200";
/// Another instance without overlayd, which a test terminates.
const TERMINATED: &str = "192.168.31.201";

/// A running `clouds.py`, which serves the metadata and route APIs, and programs the test network's router.
struct FakeCloud<'f> {
    backend: &'static str,
    fabric: &'f Fabric,
    dir: TempDir,
    server: Process,
}

impl<'f> FakeCloud<'f> {
    fn start(fabric: &'f Fabric, backend: &'static str) -> Result<Self> {
        // A cloud's router forwards every packet itself.
        for (name, value) in
            [("ip_forward", "1"), ("conf/all/send_redirects", "0"), ("conf/br0/send_redirects", "0")]
        {
            fabric.outside.sysctl(&format!("net/ipv4/{name}"), value)?;
        }
        let dir = tempfile::tempdir()?;
        let mut command = fabric.outside.command(prepared::python("clouds")?)?;
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clouds.py")).arg(backend).arg(dir.path());
        command
            .args(fabric.hosts.iter().map(|host| format!("{}={}", host.address, host.ns.path().display())));
        let mut server = Process::spawn("cloud", command, &dir.path().join("log"))?;
        server.wait_for_log("the cloud is ready", TIMEOUT)?;
        Ok(Self { backend, fabric, dir, server })
    }

    /// Calls a method of the fake cloud's test control API.
    fn call(&self, method: &str, arguments: &Value) -> Result<Value> {
        let target = format!("/test/{method}");
        let body = arguments.to_string();
        let request = http::Request {
            method: "POST",
            target: &target,
            body: Some(("application/json", &body)),
            ..Default::default()
        };
        let reply =
            http::send(Some(&self.fabric.outside), SocketAddr::from((LOOPBACK, 8080)), &request, TIMEOUT)?;
        reply.json().with_context(|| self.server.log_tail())
    }

    fn set(&self, name: &str, value: impl Into<Value>) -> Result<()> {
        self.call("set", &json!([name, value.into()])).map(drop)
    }

    fn state(&self, field: &str) -> Result<Value> {
        Ok(self.call("state", &json!([]))?[field].take())
    }

    fn wait_route(&self, to: &str, host: impl Into<Value>) -> Result<()> {
        let host = host.into();
        wait_for(&format!("the route to {to} to lead to {host}"), TIMEOUT, || {
            let routes = self.state("routes")?;
            ensure!(routes[to] == host, "{routes}; {}", self.state("faults")?);
            Ok(())
        })
    }

    fn flags(&self) -> Vec<String> {
        let mut flags = vec!["-cloud-resync=1".to_owned(), "-v=5".to_owned(), "NO_PROXY=*".to_owned()];
        flags.extend([
            format!("HOME={}", self.dir.path().display()),
            format!("AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{LOOPBACK}:8080/"),
            format!("AWS_ENDPOINT_URL_EC2=http://{LOOPBACK}:8080"),
            format!("GCE_METADATA_HOST={LOOPBACK}:8080"),
            format!("CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE=http://{LOOPBACK}:8080/compute/v1/"),
        ]);
        let inherited =
            ["AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_EC2_METADATA_DISABLED"];
        flags.extend(
            inherited.iter().chain(&["GOOGLE_APPLICATION_CREDENTIALS"]).map(|name| format!("{name}=")),
        );
        flags
    }

    /// Starts two hosts in 172.17.1.0/24 and 172.17.2.0/24. `extra_flags` holds extra flags for the second
    /// host.
    fn pair(&self, mut options: Value, extra_flags: &[String]) -> Result<ContainerPair<'f>> {
        options["Type"] = self.backend.into();
        let config = json!({
            "Network": "172.17.0.0/16",
            "SubnetMin": "172.17.1.0",
            "SubnetMax": "172.17.2.0",
            "Backend": options,
        });
        let overlay = Overlay::new(self.fabric, &config.to_string())?;
        let node = |host, more: &[String]| {
            let flags = [&self.flags(), more].concat();
            overlay.node(host, &flags.iter().map(String::as_str).collect::<Vec<_>>())
        };
        let nodes = vec![node(0, &[])?, node(1, extra_flags)?];
        let containers = vec![nodes[0].container("box0")?, nodes[1].container("box1")?];
        Ok(ContainerPair { fabric: self.fabric, nodes, containers, overlay })
    }

    /// Checks that no request was malformed, and that no credential appears in the logs or in `cli health`.
    fn check_requests_and_secrets(&self, pair: &mut ContainerPair<'_>) -> Result<()> {
        ensure!(self.state("faults")? == json!([]), "{}", self.state("faults")?);
        let mut output = pair.health(&[])?.stdout;
        for node in &mut pair.nodes {
            output += &node.process()?.log();
        }
        let secrets: Vec<String> = serde_json::from_value(self.state("secrets")?)?;
        let leaked = secrets.iter().find(|secret| output.contains(&secret[..secret.len().min(20)]));
        ensure!(!secrets.is_empty() && leaked.is_none(), "{leaked:?} is in {output}");
        Ok(())
    }
}

fn subnet(node: &Node<'_>) -> String {
    format!("{}/24", node.env.base)
}

/// Waits until overlayd has begun and finished a check of the cloud's routes.
fn wait_for_whole_check(node: &mut Node<'_>) -> Result<()> {
    let mut checks = || anyhow::Ok(node.process()?.log().matches("checked the cloud's routes").count());
    let before = checks()?;
    wait_for("two checks", TIMEOUT, || {
        ensure!(checks()? >= before + 2);
        Ok(())
    })
}

const NO_PROBLEMS: &str = "hosts: 2 of 2 report, no problems";

fn routes_follow_the_leases(backend: &'static str) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let cloud = FakeCloud::start(&fabric, backend)?;
    let foreign = [
        ("172.18.5.0/24", TERMINATED),
        ("172.17.6.0/24", "gateway"),
        ("172.17.7.0/24", TERMINATED),
        ("172.17.8.0/22", TERMINATED),
    ];
    for (to, host) in foreign.into_iter().chain([("172.17.1.0/24", TERMINATED)]) {
        cloud.call("route", &json!([to, host]))?;
    }
    cloud.call("terminate", &json!([TERMINATED]))?;
    let mut pair = cloud.pair(json!({"Datapath": "rust"}), &[])?;
    let [first, second] = [0, 1].map(|node| subnet(&pair.nodes[node]));
    cloud.wait_route(&first, A)?;
    cloud.wait_route(&second, B)?;
    pair.wait_complete()?;
    let exchange =
        || tcp_exchange(&pair.containers[0].ns, &pair.containers[1].ns, pair.containers[1].address);
    ensure!(exchange()? == pair.containers[0].address, "the source is masqueraded");
    fast_path::wait_taken(&fast_path::through(&pair.nodes), || exchange().map(drop))?;
    pair.wait_health_contains(NO_PROBLEMS)?;
    // As with flannel, the subnet lease has no backend fields.
    let lease = pair
        .overlay
        .store()
        .value(&format!("/coreos.com/network/subnets/{}", first.replace('/', "-")), true)?;
    ensure!(!lease.contains("Backend"), "{lease}");

    // A restart writes nothing. A route that was deleted or redirected is restored.
    let before = cloud.state("writes")?.as_array().map_or(0, Vec::len);
    pair.nodes[0].stop()?;
    pair.nodes[0].start()?;
    pair.nodes[0].process()?.wait_for_log("checked the cloud's routes", TIMEOUT)?;
    for host in [Value::Null, FOREIGN_INSTANCE.into()] {
        cloud.call("route", &json!([second, host]))?;
        cloud.wait_route(&second, B)?;
    }
    let writes: Vec<String> = serde_json::from_value(cloud.state("writes")?)?;
    ensure!(writes[before..].iter().all(|write| write.ends_with(&second)), "{writes:?}");
    cloud.check_requests_and_secrets(&mut pair)?;

    // A stopped daemon keeps its route, until its lease is gone. Another cluster's route stays.
    pair.nodes[1].stop()?;
    // The first host must see the second host's route while the lease still exists.
    wait_for_whole_check(&mut pair.nodes[0])?;
    ping_with_long_timeout(&pair.containers[0].ns, pair.containers[1].address, 56)?;
    pair.cli(&["rm", &format!("/coreos.com/network/subnets/{}", second.replace('/', "-"))])?.ok()?;
    cloud.wait_route(&second, Value::Null)?;
    cloud.call("route", &json!([second, TERMINATED]))?;
    cloud.wait_route(&second, Value::Null)?;
    cloud.call("route", &json!(["172.17.9.0/24", FOREIGN_INSTANCE]))?;
    pair.wait_health_contains("without a lease, such as 172.17.9.0/24")?;
    let remaining =
        foreign.into_iter().chain([("172.17.9.0/24", FOREIGN_INSTANCE), (&first, A)]).collect::<Value>();
    ensure!(cloud.state("routes")? == remaining, "{}", cloud.state("routes")?);
    Ok(())
}

#[test]
fn aws_routes_follow_the_leases() -> Result<()> {
    routes_follow_the_leases("aws-vpc")
}

#[test]
fn gce_routes_follow_the_leases() -> Result<()> {
    routes_follow_the_leases("gce")
}

#[test]
fn host_releases_its_old_route_unless_it_still_reaches_that_subnet() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let cloud = FakeCloud::start(&fabric, "aws-vpc")?;
    for to in ["172.17.1.0/24", "172.17.2.0/24", "172.17.3.0/24"] {
        cloud.call("route", &json!([to, A]))?;
    }
    // The first host is a gateway to whichever subnet the second one will lease.
    let gateway = &fabric.hosts[0].ns;
    gateway.ip(&format!("route add 172.17.0.0/22 via {FOREIGN_INSTANCE}"))?;
    let mut pair = cloud.pair(json!({}), &[])?;
    pair.wait_health_contains("so overlayd leaves it alone")?;
    wait_for_whole_check(&mut pair.nodes[0])?;
    ensure!(cloud.state("writes")? == json!([]), "{}", cloud.state("writes")?);
    gateway.ip("route delete 172.17.0.0/22")?;
    cloud.wait_route(&subnet(&pair.nodes[1]), B)?;
    pair.wait_complete()?;
    pair.wait_health_contains(NO_PROBLEMS)?;
    cloud.wait_route("172.17.3.0/24", A)
}

#[test]
fn node_has_its_network_only_with_its_route() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let cloud = FakeCloud::start(&fabric, "gce")?;
    let api = ApiServer::new(&fabric)?;
    api.add_node("a", HOSTS[0], &["10.244.0.0/24"])?;
    let pod = api.pod(0, "a", r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "gce"}}"#)?;
    let flags = cloud.flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let wait_for_status = |unavailable: &str, is_ready| {
        wait_for(&format!("NetworkUnavailable={unavailable}"), TIMEOUT, || {
            let node = api.request("GET", "/api/v1/nodes/a", &Value::Null)?;
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            ensure!(
                conditions.any(|condition| condition["type"] == "NetworkUnavailable"
                    && condition["status"] == unavailable),
                "{node}"
            );
            pod.check_readiness(is_ready)
        })
    };
    cloud.set("fault", "away")?;
    let mut daemon = pod.start(&flags)?;
    wait_for_status("True", false)?;
    cloud.set("fault", Value::Null)?;
    wait_for_status("False", true)?;

    // An outage of the API does not show that the route is gone, even after a restart.
    cloud.set("fault", "throttle")?;
    daemon.wait_for_log("interval); existing routes keep working", TIMEOUT)?;
    wait_for_status("False", true)?;
    daemon.terminate(TIMEOUT)?;
    cloud.set("fault", "odd")?;
    daemon = pod.start(&flags)?;
    daemon.wait_for_log("GCE returned HTTP 400", TIMEOUT)?;
    wait_for_status("False", false)?;

    cloud.set("limit", 0)?;
    cloud.call("route", &json!(["10.244.0.0/24", null]))?;
    cloud.set("fault", Value::Null)?;
    wait_for_status("True", false)?;
    cloud.set("limit", 1)?;
    wait_for_status("False", true)?;
    cloud.set("forbidden", ["canIpForward"])?;
    wait_for_status("True", false)
}

/// Checks that `cli health` reports each cloud failure. `forbidden` lists the actions that are forbidden at
/// first, each with the expected fix.
fn problems_are_reported_with_fixes(backend: &'static str, forbidden: [(&str, &str); 2]) -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let cloud = FakeCloud::start(&fabric, backend)?;
    cloud.set("forbidden", forbidden.map(|(action, _)| action))?;
    cloud.set("fault", "away")?;
    // The second host uses a key file, and calls the API over TLS through a proxy.
    let file = |name: &str| cloud.dir.path().join(name).display().to_string();
    std::fs::write(
        file("proxy.conf"),
        format!("Port 3128\nListen {ROUTER}\nLogLevel Connect\nBasicAuth me word\n"),
    )?;
    let mut command = fabric.outside.command(programs::tool("tinyproxy")?)?;
    command.args(["-d", "-c", &file("proxy.conf")]);
    let mut proxy = Process::spawn("tinyproxy", command, file("proxy.log").as_ref())?;
    let extra_flags = [
        format!("AWS_SHARED_CREDENTIALS_FILE={}", file("key")),
        format!("GOOGLE_APPLICATION_CREDENTIALS={}", file("key")),
        format!("SSL_CERT_FILE={}", file("cloud.pem")),
        format!("AWS_ENDPOINT_URL_EC2=https://{BEHIND_PROXY}:8443"),
        format!("CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE=https://{BEHIND_PROXY}:8443/compute/v1/"),
        format!("HTTPS_PROXY=http://me:word@{ROUTER}:3128"),
        format!("HTTP_PROXY=http://me:word@{ROUTER}:3128"),
        "NO_PROXY=localhost".to_owned(),
    ];
    let mut pair = cloud.pair(json!({}), &extra_flags)?;
    pair.wait_health_contains("returned HTTP 502")?;
    cloud.set("fault", Value::Null)?;
    forbidden.iter().try_for_each(|(_, fix)| pair.wait_health_contains(fix))?;
    wait_for("ping-mesh to blame the cloud", SOON, || {
        let out = pair.cli(&["ping-mesh"])?;
        // The cause is either diagnosed for the path, or one of the cloud problems that a host reports.
        let causes = ["the cloud", "VPC route", "the EC2 network interface", "the GCE instance"];
        out.exits(1)?;
        ensure!(causes.iter().any(|cause| out.stdout.contains(cause)), "{out}");
        Ok(())
    })?;
    cloud.set("limit", 1)?;
    cloud.set("forbidden", json!([]))?;
    pair.wait_health_contains(", remove hosts that no longer exist")?;
    cloud.set("limit", 50)?;
    pair.wait_complete()?;
    proxy.wait_for_log(&format!("CONNECT {BEHIND_PROXY}:8443"), SOON)?;

    for (fault, expected) in [("throttle", "is throttling requests"), ("odd", "(hidden)")] {
        cloud.set("fault", fault)?;
        pair.wait_health_contains(expected)?;
        ping_with_long_timeout(&pair.containers[0].ns, pair.containers[1].address, 56)?;
        cloud.check_requests_and_secrets(&mut pair)?;
    }
    cloud.set("fault", Value::Null)?;
    pair.wait_health_contains(NO_PROBLEMS)?;
    // The first host's credentials expire early, and their replacements are short-lived.
    cloud.set("lifetime", 60)?;
    cloud.call("expire_logins", &json!([]))?;
    let first = subnet(&pair.nodes[0]);
    cloud.call("route", &json!([first, null]))?;
    cloud.wait_route(&first, A)?;
    cloud.check_requests_and_secrets(&mut pair)
}

#[test]
fn aws_problems_are_reported_with_fixes() -> Result<()> {
    let forbidden = [
        ("CreateRoute", "allow ec2:CreateRoute"),
        ("ModifyNetworkInterfaceAttribute", "--no-source-dest-check"),
    ];
    problems_are_reported_with_fixes("aws-vpc", forbidden)
}

#[test]
fn gce_problems_are_reported_with_fixes() -> Result<()> {
    let forbidden =
        [("compute.routes.insert", "grant it compute.routes.create"), ("canIpForward", "--can-ip-forward")];
    problems_are_reported_with_fixes("gce", forbidden)
}

#[test]
fn aws_maintains_several_route_tables_without_the_permission_to_replace() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let cloud = FakeCloud::start(&fabric, "aws-vpc")?;
    cloud.set("forbidden", ["ReplaceRoute"])?;
    cloud.call("route", &json!(["172.17.1.0/24", TERMINATED]))?;
    cloud.call("terminate", &json!([TERMINATED]))?;
    let tables = cloud.call("tables", &json!([]))?;
    let mut pair = cloud.pair(json!({"RouteTableID": [tables[0], tables[1], "rtb-0"]}), &[])?;
    pair.wait_health_contains("the VPC route table rtb-0 does not exist")?;
    let wanted: Value = pair.nodes.iter().map(|node| (subnet(node), node.host.address.to_string())).collect();
    for table in [&tables[0], &tables[1]] {
        wait_for("both routes", TIMEOUT, || {
            let routes = cloud.call("routes", &json!([table]))?;
            ensure!(routes == wanted, "{routes}");
            Ok(())
        })?;
    }
    cloud.check_requests_and_secrets(&mut pair)
}

#[test]
fn gce_avoids_a_route_name_that_another_network_uses() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let cloud = FakeCloud::start(&fabric, "gce")?;
    cloud.call(
        "route",
        &json!(["172.17.1.0/24", FOREIGN_INSTANCE, "projects/shared/global/networks/other"]),
    )?;
    let mut pair = cloud.pair(json!({}), &[])?;
    pair.wait_complete()?;
    let mut names: Vec<String> = serde_json::from_value(cloud.call("names", &json!([]))?)?;
    names.sort();
    ensure!(
        names.len() == 3 && [&names[0], &names[2]] == ["flannel-172-17-1-0-24", "flannel-172-17-2-0-24"],
        "{names:?}"
    );
    cloud.check_requests_and_secrets(&mut pair)
}
