//! Tests `cli kube install`, `cli kube uninstall` and the Helm chart against a real API server.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_tests::command::{self, Output};
use weft_tests::fabric::{Fabric, HOSTS, ROUTER};
use weft_tests::kube::{ADMIN_TOKEN, ApiServer};
use weft_tests::kubelet::Kubelets;
use weft_tests::manual::block;
use weft_tests::process::Process;
use weft_tests::wait::{LONG, TIMEOUT, wait_for};
use weft_tests::{prepared, programs};

const NET_CONF: &str = r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan"}}"#;
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// How flannel was installed.
#[derive(Clone, Copy, PartialEq)]
enum FlannelInstall {
    /// The manifest up to 0.20, which uses `kube-system` and lacks the permission to get a Node.
    Early,
    /// The released manifest since 0.21, whose selector has two labels.
    Release,
    /// The chart, with its flags in `command`, and the policy controller.
    Chart,
}

pub(crate) fn daemon_set(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/daemonsets/kube-flannel-ds")
}

/// Creates flannel's `ConfigMap` and `DaemonSet`, and returns the `DaemonSet`.
fn add_flannel(api: &ApiServer<'_>, namespace: &str, method: FlannelInstall, config: &str) -> Result<Value> {
    let map = json!({"metadata": {"name": "kube-flannel-cfg"}, "data": {"net-conf.json": config}});
    api.request("POST", &format!("/api/v1/namespaces/{namespace}/configmaps"), &map)?;
    let installer = |name, image, program| json!({"name": name, "image": image, "command": [program]});
    let own_name = json!({"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}});
    let mut daemon = json!({
        "name": "kube-flannel", "image": "flannel:1", "command": ["/opt/bin/flanneld"],
        "args": ["--ip-masq", "--kube-subnet-mgr"],
        "env": [own_name], "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}},
        "volumeMounts": [{"name": "flannel-cfg", "mountPath": "/etc/kube-flannel/"}],
    });
    let mut labels = json!({"app": "flannel"});
    let mut annotations = json!({});
    let mut sidecar = None;
    match method {
        FlannelInstall::Early => daemon["resources"] = json!({"limits": {"cpu": "100m", "memory": "50Mi"}}),
        FlannelInstall::Release => labels["k8s-app"] = "flannel".into(),
        FlannelInstall::Chart => {
            daemon["command"] = json!(["/opt/bin/flanneld", "--kube-subnet-mgr", "--iface=eth1"]);
            daemon["args"] = Value::Null;
            annotations =
                json!({"meta.helm.sh/release-name": "flannel", "meta.helm.sh/release-namespace": namespace});
            sidecar = Some(installer("kube-network-policies", "policies:1", "/bin/netpol"));
        }
    }
    let copier = if method == FlannelInstall::Chart { "/opt/bin/install-conf" } else { "cp" };
    let spec = json!({
        "hostNetwork": true, "serviceAccountName": "flannel", "tolerations": [{"operator": "Exists"}],
        "initContainers": [
            installer("install-cni-plugin", "flannel-cni-plugin:1", "cp"),
            installer("install-cni", "flannel:1", copier),
        ],
        "containers": std::iter::once(daemon).chain(sidecar).collect::<Value>(),
        "volumes": [{"name": "flannel-cfg", "configMap": {"name": "kube-flannel-cfg"}}],
    });
    let set = json!({
        "metadata": {"name": "kube-flannel-ds", "annotations": annotations},
        "spec": {
            "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    });
    api.request("POST", &format!("/apis/apps/v1/namespaces/{namespace}/daemonsets"), &set)
}

pub(crate) fn cli(fabric: &Fabric, api: &ApiServer<'_>, args: &str) -> Result<Command> {
    let mut cli = fabric.outside.command(programs::ours("cli")?)?;
    cli.args(args.split(' ')).env("KUBECONFIG", api.admin_kubeconfig()?);
    Ok(cli)
}

/// Returns the arguments of a command from the manual, with the image replaced and `--no-wait` added.
fn arguments(command: &str, image: &str) -> String {
    let words =
        command.split(' ').skip(1).map(|word| if word.starts_with("localhost/weft:") { image } else { word });
    words.chain(["--no-wait"]).collect::<Vec<_>>().join(" ")
}

fn check_output(out: Output, code: i32, texts: &[&str]) -> Result<Output> {
    out.exits(code)?;
    ensure!(
        texts.iter().all(|text| out.stdout.contains(text) || out.stderr.contains(text)),
        "not {texts:?}: {out}"
    );
    Ok(out)
}

/// Removes the capability and the mounts of the fast path from a DaemonSet's spec. Fails if one is missing.
fn without_fast_path(spec: &Value) -> Result<Value> {
    let is_added =
        |item: &Value| item == "BPF" || item["name"] == "weft-tun" || item["name"] == "weft-sysctl";
    let mut spec = spec.clone();
    for (list, count) in [
        ("volumes", 2),
        ("containers/0/volumeMounts", 2),
        ("containers/0/securityContext/capabilities/add", 1),
    ] {
        let is_privileged =
            spec["template"]["spec"]["containers"][0]["securityContext"]["privileged"] == true;
        if is_privileged && list.ends_with("/add") {
            continue;
        }

        let items = spec.pointer_mut(&format!("/template/spec/{list}")).and_then(Value::as_array_mut);
        let items = items.with_context(|| format!("no {list}"))?;
        ensure!(items.iter().filter(|item| is_added(item)).count() == count, "{list}: {items:?}");
        items.retain(|item| !is_added(item));
    }
    Ok(spec)
}

#[test]
fn cli_kube_changes_only_the_images_and_the_privileges_of_every_installation() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let api = ApiServer::new(&fabric)?;
    let run = |args: &str, code, texts: &[&str]| {
        check_output(command::run(&mut cli(&fabric, &api, args)?)?, code, texts)
    };
    let get = |path: &str| api.request("GET", path, &Value::Null);
    let role = get(&format!("{RBAC}/clusterroles/flannel"))?;
    let [install, _health, _ping_mesh] = block("docs/guides/kubernetes.md#the-daemonset", 0)?.commands()?;
    let install = &arguments(&install, "weft:1");
    let policies = arguments(&block("docs/guides/isolation.md#kubernetes", 0)?.command()?, "weft:2");
    for (namespace, shape, expected) in [
        ("kube-system", FlannelInstall::Early, "add the ClusterRole weft"),
        ("kube-flannel", FlannelInstall::Release, "kube-flannel: image flannel:1 -> weft:1"),
        (
            "kube-flannel",
            FlannelInstall::Chart,
            "helm upgrade flannel CHART -n kube-flannel --reuse-values --set-string \
             flannel.image.repository=weft,",
        ),
    ] {
        let before = add_flannel(&api, namespace, shape, NET_CONF)?;
        let set = daemon_set(namespace);
        run(install, 3, &["network 10.244.0.0/16 over vxlan", "Add --yes"])?;
        let printed: Value = serde_json::from_str(&run(&format!("{install} --dry-run"), 0, &[])?.stdout)?;
        ensure!(get(&set)? == before, "the DaemonSet must not change without --yes");
        run(&format!("{install} --yes"), 0, &[expected])?;
        let wanted = before["spec"]
            .to_string()
            .replace("flannel:1", "weft:1")
            .replace("flannel-cni-plugin:1", "weft:1");
        let wanted: Value = serde_json::from_str(&wanted)?;
        let printed = printed["items"].as_array().and_then(|all| all.last()).context("no objects")?;
        for changed in [&get(&set)?, printed] {
            ensure!(without_fast_path(&changed["spec"])? == wanted, "{changed}");
        }
        let owners = get(&set)?["metadata"]["managedFields"].to_string();
        ensure!(!owners.contains("weft"), "Helm's next upgrade would conflict: {owners}");
        run(install, 0, &["nothing to do"])?;
        run("kube install --image typo --yes", 3, &["nothing can be checked"])?;
        run(
            "kube install --image weft:2 --datapath rust --no-wait --yes",
            0,
            &["weft:1 -> weft:2", "FLANNELD_DATAPATH=rust"],
        )?;
        run("kube install --image weft:3 --network-policy --no-wait --yes", 3, &["cannot change together"])?;
        run(&format!("{policies} --yes"), 0, &["FLANNELD_NETWORK_POLICY=true"])?;
        ensure!(
            get(&format!("{RBAC}/clusterroles/weft-network-policy"))?.to_string().contains("networkpolicies")
        );
        run("kube uninstall --no-wait --yes", 3, &["--no-network-policy"])?;
        run("kube install --image weft:2 --no-network-policy --no-wait --yes", 0, &[])?;
        run("kube uninstall --no-wait --yes", 0, &[])?;
        ensure!(get(&set)?["spec"] == before["spec"], "{}", get(&set)?);
        let declined = run(&format!("{install} --datapath kernel --dry-run"), 0, &[])?;
        ensure!(!declined.stdout.contains("BPF"), "{declined}");
        api.request("PATCH", &set, &json!({"metadata": {"labels": {"argocd.argoproj.io/instance": "net"}}}))?;
        run(&format!("{install} --yes"), 3, &["Argo CD would undo", "flannel.image.tag=1"])?;
        api.request("DELETE", &set, &Value::Null)?;
        api.request(
            "DELETE",
            &format!("/api/v1/namespaces/{namespace}/configmaps/kube-flannel-cfg"),
            &Value::Null,
        )?;
    }

    api.add_node("a", HOSTS[0], &["10.9.0.0/24"])?;
    run(install, 3, &["the Node a is Ready"])?;
    api.set_ready("a", false)?;
    run(install, 3, &["as --network"])?;
    let kubeadm = json!({
        "metadata": {"name": "kubeadm-config"},
        "data": {"ClusterConfiguration": "networking:\n  podSubnet: 10.9.0.0/16\n"},
    });
    api.request("POST", "/api/v1/namespaces/kube-system/configmaps", &kubeadm)?;
    run(&format!("{install} --network-policy --yes"), 0, &["10.9.0.0/16, according to kubeadm"])?;
    run("kube uninstall --yes", 3, &["nothing to restore"])?;
    ensure!(get(&format!("{RBAC}/clusterroles/flannel"))? == role, "flannel's role was changed");
    let [manifest, chart] = block("docs/guides/kubernetes.md#the-daemonset", 1)?
        .with("-n kube-flannel", "-n net")?
        .with("network=10.244.0.0/16", "image=weft:1,network=10.9.0.0/16,networkPolicy=true")?
        .commands()?;
    check_chart_matches_cli(&fabric, &api, &chart)?;
    every_kubeconfig_works(&fabric, &api)?;
    // No controller runs that would finish the deletion.
    api.request("PATCH", &daemon_set("kube-flannel"), &json!({"metadata": {"finalizers": null}}))?;
    in_source(
        &fabric,
        &api,
        "kubectl delete -n kube-flannel configmap/kube-flannel-cfg clusterrole/weft clusterrolebinding/weft",
    )?;
    in_source(&fabric, &api, &manifest)?;
    ensure!(get(&daemon_set("kube-flannel"))?["spec"].to_string().contains("localhost/weft:"));
    Ok(())
}

#[test]
fn cli_kube_changes_nothing_if_pod_security_forbids_the_pods() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let api = ApiServer::new(&fabric)?;
    let install = |code, texts: &[&str]| {
        let args = "kube install --image weft:1 --network 10.244.0.0/16 --no-wait --yes";
        check_output(command::run(&mut cli(&fabric, &api, args)?)?, code, texts)
    };
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    // This namespace has no default service account, so only its label shows the level.
    api.request("PATCH", "/api/v1/namespaces/kube-flannel", &json!({"metadata": {"labels": labels}}))?;
    install(3, &["no pod network", "level of the namespace kube-flannel forbids"])?;

    api.add_namespace("net", &labels)?;
    add_flannel(&api, "net", FlannelInstall::Release, &NET_CONF.replace("vxlan", "aws-vpc"))?;
    let refused = install(3, &["over aws-vpc", "level of the namespace net forbids"])?;
    let (_, fix) = refused.stderr.split_once("run: ").context("no fix")?;
    in_source(&fabric, &api, fix.trim())?;
    wait_for("admission to see the new label", TIMEOUT, || install(0, &["The DaemonSet is written"]))?;
    ensure!(
        api.request("GET", "/api/v1/pods", &Value::Null)?["items"] == json!([]),
        "the check has left a pod"
    );
    Ok(())
}

/// Runs a command of `kubectl` or `helm` in the source directory.
pub(crate) fn in_source(fabric: &Fabric, api: &ApiServer<'_>, line: &str) -> Result<()> {
    let (program, args) = line.split_once(' ').context("a command")?;
    let mut tool = fabric.outside.command(prepared::directory("kubernetes")?.join("bin").join(program))?;
    tool.args(args.split(' '))
        .current_dir(SOURCE)
        .env("KUBECONFIG", api.admin_kubeconfig()?)
        .env("HOME", api.file("home"));
    command::run(&mut tool)?.ok().map(drop)
}

/// Checks that the chart creates the same config and pod spec as `cli kube install`, which must have run
/// before.
fn check_chart_matches_cli(fabric: &Fabric, api: &ApiServer<'_>, install: &str) -> Result<()> {
    let take_objects = |namespace: &str| {
        let map = api.request(
            "GET",
            &format!("/api/v1/namespaces/{namespace}/configmaps/kube-flannel-cfg"),
            &Value::Null,
        )?;
        let set = api.request(
            "DELETE",
            &format!("{}?propagationPolicy=Orphan", daemon_set(namespace)),
            &Value::Null,
        )?;
        anyhow::Ok([map["data"].clone(), set["spec"]["template"]["spec"].clone()])
    };
    for kind in ["clusterroles", "clusterrolebindings"] {
        api.request("DELETE", &format!("{RBAC}/{kind}/weft"), &Value::Null)?;
    }
    in_source(fabric, api, "helm lint packaging/chart")?;
    in_source(fabric, api, install)?;
    let ours = take_objects("kube-flannel")?;
    let charts = take_objects("net")?;
    ensure!(ours == charts && ours[1].is_object(), "{ours:?}\n{charts:?}");
    Ok(())
}

/// A TLS terminator that turns tinyproxy, which has no TLS, into an `https://` proxy. It prefers HTTP/2, as
/// such proxies may.
const TLS_TERMINATOR: &str = "
import asyncio, ssl, sys
async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()
async def serve(reader, writer):
    assert writer.get_extra_info('ssl_object').selected_alpn_protocol() != 'h2'
    answers, requests = await asyncio.open_connection('127.0.0.1', 3128)
    await asyncio.gather(copy(reader, requests), copy(answers, writer))
async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain('ssl/server.pem', 'ssl/server-key.pem')
    tls.set_alpn_protocols(['h2', 'http/1.1'])
    server = await asyncio.start_server(serve, sys.argv[1], 3129, ssl=tls)
    print('listening')
    await server.serve_forever()
asyncio.run(main())
";

fn every_kubeconfig_works(fabric: &Fabric, api: &ApiServer<'_>) -> Result<()> {
    let script = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout old.key -subj \
                  /O=system:masters/CN=a | \
                  openssl x509 -req -CA ssl/ca.pem -CAkey ssl/ca-key.pem -out old.pem";
    command::run(Command::new("sh").args(["-ec", script]).current_dir(api.file("")))?.ok()?;
    fs::write(api.file("proxy.conf"), "Port 3128\nListen 127.0.0.1\nBasicAuth me made-up\n")?;
    let mut proxy = fabric.outside.command(programs::tool("tinyproxy")?)?;
    proxy.args(["-d", "-c"]).arg(api.file("proxy.conf"));
    let mut proxy = Process::spawn("tinyproxy", proxy, &api.file("proxy.log"))?;
    proxy.wait_for_log("Accepting connections", TIMEOUT)?;
    let mut front = fabric.outside.command(programs::tool("python3")?)?;
    front.args(["-uc", TLS_TERMINATOR, &ROUTER.to_string()]).current_dir(api.file(""));
    let mut front = Process::spawn("python3", front, &api.file("front.log"))?;
    front.wait_for_log("listening", TIMEOUT)?;
    let with_tls = format!("https://me:made-up@{ROUTER}:3129");
    let token = json!({"token": ADMIN_TOKEN});
    let ca = json!({"certificate-authority": "ssl/ca.pem"});
    let exec = |command: &str| {
        json!({
            "exec": {
                "command": command, "args": [json!({"status": token}).to_string()], "installHint": "get it",
            },
        })
    };
    let through = |url: &str| json!({"certificate-authority": "ssl/ca.pem", "proxy-url": url});
    let works = "1 Node";
    for (mut cluster, user, code, expected) in [
        (ca.clone(), json!({"client-certificate": "old.pem", "client-key": "old.key"}), 3, works),
        (ca.clone(), exec("echo"), 3, works),
        (ca.clone(), exec("no-such-login"), 2, "get it"),
        (ca.clone(), json!({"token": ADMIN_TOKEN, "as": "nobody"}), 3, "\"nobody\" cannot list"),
        (json!({"certificate-authority": "ssl/server.pem"}), token.clone(), 3, works),
        (json!({"certificate-authority": "ssl/admin.pem"}), token.clone(), 3, "UnknownIssuer"),
        (
            json!({"certificate-authority": "ssl/server.pem", "tls-server-name": "other"}),
            token.clone(),
            3,
            "not valid for name",
        ),
        (through("http://me:made-up@127.0.0.1:3128"), token.clone(), 3, works),
        (through("http://127.0.0.1:3128"), token.clone(), 3, " 407 Proxy Authentication Required"),
        (through(&with_tls), token.clone(), 3, works),
        (
            json!({"certificate-authority": "ssl/admin.pem", "proxy-url": with_tls}),
            token.clone(),
            3,
            &format!("the proxy {ROUTER}: invalid peer certificate"),
        ),
    ] {
        cluster["server"] = format!("https://{ROUTER}:6443").into();
        let config = json!({
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": user}],
            "contexts": [{"name": "other", "context": {"cluster": "c", "user": "u"}}],
        });
        fs::write(api.file("second"), config.to_string())?;
        let files = std::env::join_paths([api.file("none"), api.admin_kubeconfig()?, api.file("second")])?;
        let out = command::run(cli(fabric, api, "kube uninstall --context other")?.env("KUBECONFIG", files))?;
        check_output(out, code, &[expected]).with_context(|| config.to_string())?;
    }
    Ok(())
}

/// Runs flannel's `DaemonSet` on two Nodes and adds a third that is down. Returns the fake kubelets and the
/// `DaemonSet`.
///
/// The hosts also share one address, as Vagrant machines do. The pods have only the capabilities of flannel's
/// manifest, although the config selects the Rust data path, which needs more.
fn start_nodes<'a, 'f>(fabric: &Fabric, api: &'a ApiServer<'f>) -> Result<(Kubelets<'a, 'f>, Value)> {
    let config = NET_CONF.replace(r#""vxlan""#, r#""vxlan", "Datapath": "rust""#);
    let mut nodes = BTreeMap::new();
    for (at, name) in ["a", "b"].into_iter().enumerate() {
        api.add_node(name, HOSTS[at], &[&format!("10.244.{at}.0/24")])?;
        let nat = "ip link add nat0 up type veth peer name nat1; ip link set nat1 up; ip address add \
            10.0.2.15/24 dev nat0";
        fabric.hosts[at].ns.sh(&format!("{nat}; ip route replace default via 10.0.2.2"))?;
        nodes.insert(name.to_owned(), api.pod(at, name, &config)?);
    }
    api.add_node("dead", HOSTS[2], &["10.244.2.0/24"])?;
    api.request(
        "PATCH",
        "/api/v1/nodes/dead/status",
        &json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}),
    )?;
    let flannel = add_flannel(api, "kube-flannel", FlannelInstall::Release, &config)?;
    let mut kubelets = Kubelets::new(api, nodes);
    wait_for("the Nodes to announce their own addresses", LONG, || {
        kubelets.step()?;
        let nodes = api.request("GET", "/api/v1/nodes", &Value::Null)?.to_string();
        ensure!(
            HOSTS[..2].iter().all(|address| nodes.contains(&format!("public-ip\":\"{address}"))),
            "{nodes}"
        );
        kubelets.nodes.values().try_for_each(|node| node.check_readiness(true))
    })?;
    Ok((kubelets, flannel))
}

#[test]
fn cli_kube_checks_each_node_and_rolls_back_on_failure() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..2])?;
    let api = ApiServer::new(&fabric)?;
    let _controller = api.start_controller("daemonset")?;
    let (mut kubelets, flannel) = start_nodes(&fabric, &api)?;

    let patch = |spec| api.request("PATCH", &daemon_set("kube-flannel"), &json!({"spec": spec}));
    // A concurrent edit of the DaemonSet, applied once the first daemon has started. The command waits
    // meanwhile, because no probe runs before the kubelets' next step.
    let edit = Cell::new(None);
    // Runs `cli kube` and returns the daemons that were started. Kills the command as soon as a daemon with
    // the image `until` starts.
    let mut run = |args: &str, until: &str, code, texts: &[&str]| {
        kubelets.started.clear();
        let log = tempfile::NamedTempFile::new()?;
        let mut process = Process::spawn(
            "cli",
            cli(&fabric, &api, &format!("kube {args} --yes --timeout {}", TIMEOUT.as_secs()))?,
            log.path(),
        )?;
        while process.is_running()? && kubelets.started.iter().all(|(_, image)| image != until) {
            kubelets.step()?;
            if !kubelets.started.is_empty() {
                edit.take().map(patch).transpose()?;
            }
        }
        let status = if until.is_empty() {
            process.wait_exit(TIMEOUT)?.code()
        } else {
            process.kill9().map(|()| None)?
        };
        ensure!(
            status == code && texts.iter().all(|text| process.log().contains(text)),
            "{args}: {status:?}\n{}",
            process.log()
        );
        Ok(kubelets
            .started
            .iter()
            .map(|(node, image)| format!("{node} {image}"))
            .collect::<Vec<_>>()
            .join(", "))
    };
    let check_flannel_restored = || {
        let set = api.request("GET", &daemon_set("kube-flannel"), &Value::Null)?;
        ensure!(
            set["spec"] == flannel["spec"] && !set["metadata"]["annotations"].to_string().contains("weft"),
            "{set}"
        );
        Ok(())
    };
    let started = run(
        "install --image weft:missing",
        "",
        Some(3),
        &["b: \"ImagePullBackOff", "when they are back: dead"],
    )?;
    ensure!(started.is_empty(), "{started}");
    let expected = ["reaches a pod on its own Node, on 1 of 2", "--node b: a new pod fails there now"];
    run("install --image weft:evicted --node b", "", Some(3), &expected)?;
    let started = run(
        "install --image weft:cuts",
        "",
        Some(1),
        &[
            "a: a new pod there does not reach",
            "a new pod reaches others again on 1 Node",
            "as it was before",
        ],
    )?;
    ensure!(started == "a weft:cuts, a flannel:1", "{started}");
    check_flannel_restored()?;
    run("install --image weft:crashes", "weft:crashes", None, &[])?;
    let started = run(
        "install --image weft:crashes",
        "",
        Some(1),
        &["resume the interrupted rollout", "b: kube-flannel exited with code 1"],
    )?;
    ensure!(started == "b flannel:1, a flannel:1", "{started}");
    check_flannel_restored()?;
    edit.set(Some(json!({"revisionHistoryLimit": 5})));
    let install = "install --image weft:1 --node b";
    let started = run(install, "", Some(1), &["another client has changed the DaemonSet"])?;
    ensure!(started == "b weft:1", "{started}");
    let started = run(install, "", Some(0), &["a: the daemon runs, and a new pod reaches others (2 of 2)"])?;
    ensure!(started == "a weft:1" && patch(json!({}))?["spec"]["revisionHistoryLimit"] == 5, "{started}");
    patch(json!({"revisionHistoryLimit": flannel["spec"]["revisionHistoryLimit"]}))?;
    run("install --image weft:1 --network-policy", "", Some(1), &["as it was before"])?;
    ensure!(api.request("GET", "/api/v1/nodes/a", &Value::Null)?.to_string().contains("weft/acknowledged"));
    let started = run("uninstall", "", Some(0), &["flannel runs"])?;
    ensure!(started == "a flannel:1, b flannel:1", "{started}");
    check_flannel_restored()?;
    nothing_is_left(&fabric, &api, &mut kubelets)
}

/// Checks that neither the capabilities for the Rust data path nor a probe pod remain.
fn nothing_is_left(fabric: &Fabric, api: &ApiServer<'_>, kubelets: &mut Kubelets<'_, '_>) -> Result<()> {
    wait_for("the Nodes' reports", TIMEOUT, || {
        let out = command::run(&mut cli(fabric, api, "health --kube")?)?;
        check_output(out, 1, &["using the kernel data path, although rust was requested"])
    })?;
    wait_for("the probes to be gone", TIMEOUT, || {
        kubelets.step()?;
        ensure!(!api.request("GET", "/api/v1/pods", &Value::Null)?.to_string().contains("weft-probe"));
        Ok(())
    })
}

/// flanneld holds no lock, so the test only creates what it and Docker leave on a host.
#[test]
fn daemon_set_leaves_the_network_of_a_flanneld_service_alone() -> Result<()> {
    let fabric = Fabric::new(&HOSTS[..1])?;
    let api = ApiServer::new(&fabric)?;
    api.add_node("a", HOSTS[0], &["10.244.0.0/24"])?;
    let pod = api.pod(0, "a", r#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan"}}"#)?;
    let subnet_file = pod.dir.join("run/subnet.env");
    let options = "DOCKER_NETWORK_OPTIONS=\" --bip=172.17.92.1/24 --ip-masq=false --mtu=1450\"\n";
    fs::write(&subnet_file, options)?;
    pod.host.add_docker0("172.17.92.1/24", 1450)?;
    pod.host.ns.ip("link add flannel.1 up type vxlan id 1 dev eth0 dstport 8472 nolearning")?;
    pod.host.ns.ip("address add 172.17.92.0/32 dev flannel.1")?;

    let mut daemon = pod.start(&[])?;
    ensure!(daemon.wait_exit(TIMEOUT)?.code() == Some(1), "{}", daemon.log());
    ensure!(daemon.log().contains("docker0 has the subnet 172.17.92.0/24"), "{}", daemon.log());
    ensure!(pod.host.ns.ip("address show flannel.1")?.contains("172.17.92.0/32"));
    ensure!(fs::read_to_string(&subnet_file)? == options);

    // Follow the advice for a flanneld that has been stopped.
    fs::remove_file(&subnet_file)?;
    pod.start(&[])?.wait_until("readiness", TIMEOUT, |_| pod.check_readiness(true))
}
