//! Runs a real kube-apiserver on our store. There are no kubelets, so the tests create the Node objects
//! themselves. overlayd runs with the role, capabilities and mounts of the pod in flannel's stock manifest.
//!
//! ```text
//!   fabric namespace: store at 192.168.31.1:2379, kube-apiserver at 192.168.31.1:6443
//!   host namespaces:  overlayd --kube-subnet-mgr
//! ```

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, Server};
use crate::fabric::{Fabric, Host, ROUTER};
use crate::nodes::is_variable;
use crate::process::Process;
use crate::tutorial_hosts::SubnetEnv;
use crate::wait::{LONG, SOON, wait_for};
use crate::{command, pki, prepared, programs};

pub const PORT: u16 = 6443;
/// The bearer token of the cluster administrator.
pub const ADMIN_TOKEN: &str = "admin";
const ACCOUNTS: &str = "/api/v1/namespaces/kube-flannel/serviceaccounts";
/// The default capabilities of containerd, plus those that the manifest adds.
const CAPABILITIES: &str = "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,\
                            +net_bind_service,+sys_chroot,\
                            +mknod,+audit_write,+setfcap,+net_raw,+net_admin";
/// A script that sets up the pod's mounts. `$0` is the host's directory and `$1` is the service account's.
const MOUNTS: &str = r#"set -e; account=/run/secrets/kubernetes.io/serviceaccount
    mount -t tmpfs run /run; mkdir -p /run/flannel $account; mount --bind "$0/run" /run/flannel; mount --bind "$1" $account
    mount --bind -o ro /proc/sys /proc/sys; [ ! -d /dev/net ] || mount -t tmpfs none /dev/net
    shift; exec "$@""#;

/// The API server, its store and their files.
#[derive(Debug)]
pub struct ApiServer<'f> {
    fabric: &'f Fabric,
    running: Option<Process>,
    pub store: Cluster<'f>,
    dir: TempDir,
}

impl<'f> ApiServer<'f> {
    /// Starts the store and the API server on the fabric's router, with flannel's service account and role.
    ///
    /// # Errors
    /// Fails if one does not start.
    pub fn new(fabric: &'f Fabric) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        pki::init(dir.path(), &format!("--hosts {ROUTER} --out ssl"))?;
        fs::write(dir.path().join("tokens.csv"), format!("{ADMIN_TOKEN},admin,1,system:masters\n"))?;
        fs::create_dir(dir.path().join("account"))?;
        fs::copy(dir.path().join("ssl/ca.pem"), dir.path().join("account/ca.crt"))?;
        let mut store = Cluster::single(&fabric.outside, Server::Weft, ROUTER)?;
        store.start()?;
        let mut server = Self { fabric, running: None, store, dir };
        server.start()?;
        server.add_role()?;
        server.add_account()?;
        Ok(server)
    }

    /// Starts the API server again after [`Self::kill9`], and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it exits or is not ready in time.
    pub fn start(&mut self) -> Result<()> {
        let program = prepared::directory("kubernetes")?.join("bin/kube-apiserver");
        let flags = format!(
            "--etcd-servers=http://{ROUTER}:2379 --bind-address={ROUTER} --advertise-address={ROUTER} \
             --secure-port={PORT} --service-cluster-ip-range=10.96.0.0/24 --authorization-mode=RBAC \
             --token-auth-file=tokens.csv --client-ca-file=ssl/ca.pem --tls-cert-file=ssl/server.pem \
             --tls-private-key-file=ssl/server-key.pem --kubelet-preferred-address-types=InternalIP \
             --service-account-issuer=https://kubernetes.default.svc \
             --service-account-key-file=ssl/server-key.pem \
             --service-account-signing-key-file=ssl/server-key.pem"
        );
        let mut command = self.fabric.outside.command(program)?;
        command.args(flags.split_ascii_whitespace()).current_dir(self.dir.path());
        let mut process = Process::spawn("kube-apiserver", command, &self.file("kube-apiserver.log"))?;
        process.wait_until("/readyz", LONG, |_| self.send("GET", "/readyz", ""))?;
        self.running = Some(process);
        Ok(())
    }

    /// Starts kube-controller-manager with this one controller.
    ///
    /// # Errors
    /// Fails if it cannot be started.
    pub fn start_controller(&self, name: &str) -> Result<Process> {
        let program = prepared::directory("kubernetes")?.join("bin/kube-controller-manager");
        let mut command = self.fabric.outside.command(program)?;
        command.args(["--leader-elect=false", "--secure-port=0", "--controllers", name, "--kubeconfig"]);
        command.arg(self.admin_kubeconfig()?);
        Process::spawn("kube-controller-manager", command, &self.file("controller.log"))
    }

    /// The running server.
    ///
    /// # Errors
    /// Fails if it was killed.
    pub fn process(&mut self) -> Result<&mut Process> {
        self.running.as_mut().context("kube-apiserver is not running")
    }

    /// Kills the API server with SIGKILL.
    ///
    /// # Errors
    /// Fails if it is not running.
    pub fn kill9(&mut self) -> Result<()> {
        self.process()?.kill9()?;
        self.running = None;
        Ok(())
    }

    /// Returns a path in the server's temporary directory. The CA certificate is `ssl/ca.pem`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a kubeconfig for the administrator, with a client certificate, and returns its path.
    ///
    /// # Errors
    /// Fails if it cannot be written.
    pub fn admin_kubeconfig(&self) -> Result<PathBuf> {
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{
                "name": "test",
                "cluster": {
                    "server": format!("https://{ROUTER}:{PORT}"), "certificate-authority": "ssl/ca.pem",
                },
            }],
            "users": [{
                "name": "admin",
                "user": {"client-certificate": "ssl/admin.pem", "client-key": "ssl/admin-key.pem"},
            }],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        });
        fs::write(self.file("kubeconfig"), config.to_string())?;
        Ok(self.file("kubeconfig"))
    }

    /// Sends a request as the administrator. `PATCH` is a merge patch, and [`Value::Null`] means no body.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub fn request(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        Ok(serde_json::from_str(&self.send(method, path, &text(body))?)?)
    }

    /// Sends many requests in parallel as the administrator, and discards the responses. Each request
    /// consists of a method, a path and a body.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub fn request_all<'a>(
        &self,
        requests: impl IntoIterator<Item = (&'a str, String, Value)>,
    ) -> Result<()> {
        let options = |(method, path, body): (&str, String, Value)| {
            self.options(method, &path, &text(&body)) + "output = /dev/null\n"
        };
        let all: Vec<String> = requests.into_iter().map(options).collect();
        self.curl(&format!("parallel\nparallel-max = 16\nfail-early\n{}", all.join("next\n"))).map(drop)
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Result<String> {
        self.curl(&self.options(method, path, body))
    }

    /// Formats one request for a curl config file, which quotes strings as JSON does.
    fn options(&self, method: &str, path: &str, body: &str) -> String {
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let data = if body.is_empty() { String::new() } else { format!("data-binary = {}\n", json!(body)) };
        format!(
            "url = https://{ROUTER}:{PORT}{path}\nrequest = {method}\nnoproxy = *\nfail-with-body\n\
             cacert = {}\noauth2-bearer = {ADMIN_TOKEN}\n\
             header = \"Content-Type: application/{kind}\"\n{data}",
            json!(self.file("ssl/ca.pem"))
        )
    }

    fn curl(&self, options: &str) -> Result<String> {
        let mut curl = self.fabric.outside.command(programs::tool("curl")?)?;
        curl.args(["--no-progress-meter", "--config", "-"]);
        Ok(command::run_with(&mut curl, options.as_bytes(), LONG)?.ok()?.to_owned())
    }

    /// Registers a Node, as a kubelet at this address does, with these podCIDRs.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn add_node(&self, name: &str, address: Ipv4Addr, pod_cidrs: &[&str]) -> Result<()> {
        let node = json!({
            "metadata": {"name": name},
            "spec": {"podCIDR": pod_cidrs.first(), "podCIDRs": pod_cidrs},
            "status": {
                "addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        self.request("POST", "/api/v1/nodes", &node).map(drop)
    }

    /// Sets a Node's `Ready` condition. A kubelet reports `false` until its host has a CNI configuration.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn set_ready(&self, node: &str, is_ready: bool) -> Result<()> {
        let conditions = [json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }})];
        let patch = json!({"status": {"conditions": conditions}});
        self.request("PATCH", &format!("/api/v1/nodes/{node}/status"), &patch).map(drop)
    }

    /// Invalidates the pods' service account token, and issues a new one.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn rotate_token(&self) -> Result<()> {
        self.request("DELETE", &format!("{ACCOUNTS}/flannel"), &Value::Null)?;
        self.add_account()
    }

    fn add_account(&self) -> Result<()> {
        self.request("POST", ACCOUNTS, &json!({"metadata": {"name": "flannel"}}))?;
        let answer = self.request("POST", &format!("{ACCOUNTS}/flannel/token"), &json!({"spec": {}}))?;
        fs::write(self.file("token"), answer["status"]["token"].as_str().context("no token")?)?;
        Ok(fs::rename(self.file("token"), self.file("account/token"))?)
    }

    fn add_role(&self) -> Result<()> {
        const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
        let rule = |resource: &str, verbs: &[&str]| {
            json!({
                "apiGroups": [""], "resources": [resource], "verbs": verbs,
            })
        };
        let rules = [
            rule("pods", &["get"]),
            rule("nodes", &["get", "list", "watch"]),
            rule("nodes/status", &["patch"]),
        ];
        let binding = json!({
            "metadata": {"name": "flannel"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "flannel"},
            "subjects": [{"kind": "ServiceAccount", "name": "flannel", "namespace": "kube-flannel"}],
        });
        self.request("POST", "/api/v1/namespaces", &json!({"metadata": {"name": "kube-flannel"}}))?;
        self.request(
            "POST",
            &format!("{RBAC}/clusterroles"),
            &json!({"metadata": {"name": "flannel"}, "rules": rules}),
        )?;
        self.request("POST", &format!("{RBAC}/clusterrolebindings"), &binding).map(drop)
    }

    /// Grants overlayd's service account the permissions that `--network-policy` needs in addition to
    /// flannel's role.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn let_daemons_read_policies(&self) -> Result<()> {
        const ROLE: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles/flannel";
        let mut role = self.request("GET", ROLE, &Value::Null)?;
        role["rules"].as_array_mut().context("no rules")?.extend([
            json!({"apiGroups": [""], "resources": ["pods", "namespaces"], "verbs": ["list", "watch"]}),
            json!({
                "apiGroups": ["networking.k8s.io"],
                "resources": ["networkpolicies"],
                "verbs": ["list", "watch"],
            }),
        ]);
        self.request("PUT", ROLE, &role).map(drop)
    }

    /// Creates a namespace and its default service account, without which no pods are admitted. Returns the
    /// namespace.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn add_namespace(&self, name: &str, labels: &Value) -> Result<Value> {
        let namespace = json!({"metadata": {"name": name, "labels": labels}});
        let namespace = self.request("POST", "/api/v1/namespaces", &namespace)?;
        let account = json!({"metadata": {"name": "default"}});
        self.request("POST", &format!("/api/v1/namespaces/{name}/serviceaccounts"), &account)?;
        Ok(namespace)
    }

    /// Creates the Pod object and the files for overlayd on a host whose Node is, or will be, called `node`.
    /// Nothing is started yet.
    ///
    /// # Errors
    /// See [`Self::request`].
    pub fn pod(&self, host: usize, node: &str, net_conf: &str) -> Result<Pod<'f>> {
        let spec = json!({
            "nodeName": node,
            "serviceAccountName": "flannel",
            "containers": [{"name": "flannel", "image": "weft"}],
        });
        self.request(
            "POST",
            "/api/v1/namespaces/kube-flannel/pods",
            &json!({"metadata": {"name": format!("on-{node}")}, "spec": spec}),
        )?;
        let dir = self.file(node);
        fs::create_dir_all(dir.join("run"))?;
        fs::write(dir.join("net-conf.json"), net_conf)?;
        Ok(Pod {
            host: &self.fabric.hosts[host],
            name: format!("on-{node}"),
            dir,
            account: self.file("account"),
        })
    }
}

fn text(body: &Value) -> String {
    if body.is_null() { String::new() } else { body.to_string() }
}

/// Reports a pod's addresses to the overlayd with this status `socket`, as the CNI plugin does. Returns when
/// the pod's rules are installed.
///
/// # Errors
/// Fails if overlayd does not confirm that.
pub fn announce(socket: &Path, pod: &Value, addresses: &[std::net::IpAddr]) -> Result<()> {
    let field = |key| format!("{key}={}", pod["metadata"][key].as_str().unwrap_or_default());
    let mut query = ["namespace", "name", "uid"].map(field).to_vec();
    query.extend(addresses.iter().map(|address| format!("address={address}")));
    let target = format!("/v1/pod?{}", query.join("&"));
    let request = crate::http::Request { method: "POST", target: &target, ..Default::default() };
    let reply = wait_for("overlayd to learn about the pod", SOON, || {
        let reply = crate::http::send_unix(socket, &request, SOON)?;
        // overlayd waits only 3 s for the API server, so retry as a kubelet would.
        ensure!(!reply.text().contains("has not reported the pod to overlayd yet"), "{}", reply.text());
        Ok(reply)
    })?;
    ensure!(reply.status == 200, "POST {target}: {} {}", reply.status, reply.text());
    Ok(())
}

/// The simulated pod in which overlayd runs on a host.
#[derive(Debug)]
pub struct Pod<'f> {
    pub host: &'f Host,
    name: String,
    /// The directory with `net-conf.json` and `run`, which the pod sees as `/run/flannel`.
    pub dir: PathBuf,
    account: PathBuf,
}

impl Pod<'_> {
    /// Starts overlayd with the manifest's flags and `flags`. A flag of the form `NAME=VALUE` sets an
    /// environment variable. Does not wait.
    ///
    /// # Errors
    /// Fails if it cannot be started.
    pub fn start(&self, flags: &[&str]) -> Result<Process> {
        self.start_program(&programs::ours("overlayd")?, flags)
    }

    /// Like [`Self::start`], but runs another program, such as flanneld.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_program(&self, program: &Path, flags: &[&str]) -> Result<Process> {
        let (variables, flags): (Vec<&str>, Vec<&str>) = flags.iter().partition(|flag| is_variable(flag));
        let mut command = self.command(program)?;
        command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        command.args(["--ip-masq", "--kube-subnet-mgr", "--healthz-port=8081", "--net-config-path"]);
        command.arg(self.dir.join("net-conf.json")).args(flags);
        Process::spawn(&self.name, command, &self.dir.join("overlayd.log"))
    }

    /// Builds a command that runs `program` with the pod's mounts, capabilities and environment.
    ///
    /// # Errors
    /// Fails if a tool is missing.
    pub fn command(&self, program: &Path) -> Result<Command> {
        let mut command = self.host.ns.command(programs::tool("unshare")?)?;
        command
            .args(["--mount", "--propagation", "private", "sh", "-c", MOUNTS])
            .args([&self.dir, &self.account]);
        command.arg(programs::tool("setpriv")?).args(["--bounding-set", CAPABILITIES]).arg(program);
        command
            .env("KUBERNETES_SERVICE_HOST", ROUTER.to_string())
            .env("KUBERNETES_SERVICE_PORT", PORT.to_string());
        command
            .env("POD_NAME", &self.name)
            .env("POD_NAMESPACE", "kube-flannel")
            .env("EVENT_QUEUE_DEPTH", "5000");
        command.env_remove("NODE_NAME");
        Ok(command)
    }

    /// Starts overlayd with the eBPF fast path. The manifest's capabilities do not allow that, so it runs
    /// directly on the host, with `kubeconfig`.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_with_fast_path(&self, kubeconfig: &Path, flags: &[&str]) -> Result<Process> {
        let mut command = self.host.ns.command(programs::ours("overlayd")?)?;
        command.args(["--ip-masq", "--kube-subnet-mgr", "--healthz-port=8081", "--datapath=rust"]);
        command.arg("--kubeconfig-file").arg(kubeconfig);
        command.arg("--net-config-path").arg(self.dir.join("net-conf.json"));
        command.arg("--subnet-file").arg(self.dir.join("run/subnet.env")).args(flags);
        command.env("POD_NAME", &self.name).env("POD_NAMESPACE", "kube-flannel").env_remove("NODE_NAME");
        Process::spawn(&self.name, command, &self.dir.join("overlayd.log"))
    }

    /// Reports a pod's addresses to overlayd, as the CNI plugin does. Returns when the pod's rules are
    /// installed.
    ///
    /// # Errors
    /// Fails if overlayd does not confirm that.
    pub fn announce(&self, pod: &Value, addresses: &[std::net::IpAddr]) -> Result<()> {
        announce(&self.dir.join("run/overlayd.sock"), pod, addresses)
    }

    /// Checks that `/readyz` reports the expected readiness.
    ///
    /// # Errors
    /// Fails if it does not.
    pub fn check_readiness(&self, expected: bool) -> Result<()> {
        let args = format!("--silent --noproxy * --max-time {} http://127.0.0.1:8081/readyz", SOON.as_secs());
        let answer = self.host.ns.run("curl", &args)?;
        ensure!((answer.ok()? == "flanneld is ready") == expected, "{answer}");
        Ok(())
    }

    /// Reads the pod's `subnet.env`.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn env(&self) -> Result<SubnetEnv> {
        SubnetEnv::read(&self.dir.join("run/subnet.env"))
    }
}
