//! Tests the pod network for `cli kube install` as an application would use it: a new pod with Weft's image
//! opens TCP connections to echo pods on other Nodes.
//!
//! Unlike `cli ping-mesh`, this test needs no support from the daemons, so it also works with flanneld, and
//! it covers the CNI plugin. The result is the pod's exit code, which the kubelet reports even if the API
//! server cannot reach the Nodes.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use anyhow::Result;
use cli_common::{
    kube::{Api, KubeError, items, text},
    output::quoted,
};
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};

use super::{collection, name, path};

/// The number of Nodes that run an echo pod.
const PEERS: usize = 3;
/// The maximum number of addresses to probe: one for each echo pod and IP family.
pub(super) const MAX_ADDRESSES: usize = 2 * PEERS;
/// The base exit code of a failed probe. One lower bit is set for each address that was not reached.
const FAILURE_EXIT_BASE: u8 = 1 << MAX_ADDRESSES;
/// The TCP port of the echo server.
const PORT: u16 = 8474;
/// The payload size, which is large enough to produce full-size packets in both directions.
const PAYLOAD_BYTES: usize = 32 << 10;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LABEL: &str = "weft/probe";
/// The reasons for a waiting container that further waiting will not resolve.
const FATAL_WAIT_REASONS: [&str; 4] =
    ["ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "CreateContainerError"];

/// Runs the TCP echo server inside an echo pod.
pub(super) async fn run_echo_server() -> io::Result<Infallible> {
    let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)).await {
        Ok(dual_stack) => dual_stack,
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?,
    };
    loop {
        let (mut stream, _) = listener.accept().await?;
        tokio::spawn(timeout(ATTEMPT_TIMEOUT, async move {
            let mut data = vec![0; PAYLOAD_BYTES];
            stream.read_exact(&mut data).await?;
            stream.write_all(&data).await
        }));
    }
}

/// Runs the client inside a probe pod, retrying each address for `retry_for`. Returns the pod's exit code.
pub(super) async fn run_client(addresses: &[IpAddr], retry_for: Duration) -> u8 {
    let deadline = Instant::now() + retry_for;
    let exchange = async |address: IpAddr| {
        let mut stream = TcpStream::connect((address, PORT)).await?;
        let mut data = vec![0; PAYLOAD_BYTES];
        stream.write_all(&data).await?;
        stream.read_exact(&mut data).await
    };
    let is_lost = async |address: &IpAddr| loop {
        let is_reached = matches!(timeout(ATTEMPT_TIMEOUT, exchange(*address)).await, Ok(Ok(_)));
        if is_reached || Instant::now() > deadline {
            return !is_reached;
        }
        sleep(POLL_INTERVAL).await;
    };
    let lost = join_all(addresses.iter().map(is_lost))
        .await
        .into_iter()
        .rfold(0, |bits, is_lost| bits << 1 | u8::from(is_lost));
    if lost == 0 { 0 } else { FAILURE_EXIT_BASE | lost }
}

/// The Node name and the address of an echo pod.
type Peer = (String, String);

/// The result of running a probe pod on one Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Ran {
        reached: Vec<Peer>,
        lost: Vec<Peer>,
    },
    /// The Node cannot run the image, for this reason.
    NoImage(String),
    /// The pod has not run, for this reason.
    NoPod(String),
}

/// Returns the reason why a container cannot start, if waiting will not help.
pub(super) fn fatal_wait_reason(status: &Value) -> Option<String> {
    let waiting = &status["state"]["waiting"];
    FATAL_WAIT_REASONS.contains(&text(&waiting["reason"])).then(|| describe_status(waiting))
}

/// Formats the `reason` and `message` of a status or event.
pub(super) fn describe_status(state: &Value) -> String {
    quoted([text(&state["reason"]), text(&state["message"])].join(": ").trim_matches([':', ' ']))
}

/// Returns the outcome for a pod that has failed without a probe result, or `None` if it may still produce
/// one.
fn failure(pod: &Value) -> Option<Outcome> {
    let status = &pod["status"];
    let container = &pod["status"]["containerStatuses"][0];
    let terminated = &container["state"]["terminated"];
    match terminated["exitCode"].as_u64() {
        // The container was killed by a signal, for example during an eviction.
        Some(129..) => Some(Outcome::NoPod(format!("its pod was killed: {}", describe_status(terminated)))),
        Some(_) => Some(Outcome::NoImage(format!(
            "`cli kube probe` does not run in it: {}",
            describe_status(terminated)
        ))),
        None if status["phase"] == "Failed" => {
            Some(Outcome::NoPod(format!("it rejected the pod: {}", describe_status(status))))
        }
        None => fatal_wait_reason(container).map(Outcome::NoImage),
    }
}

/// Starts probe and echo pods, using the namespace and the service account of a DaemonSet.
pub(super) struct Probes<'a> {
    api: &'a Api,
    pod: Value,
    pod_timeout: Duration,
    peers: Vec<Peer>,
}

impl<'a> Probes<'a> {
    /// Prepares a pod template with the image of the container at index `daemon` in `set`. `pod_timeout` is
    /// the startup timeout of each pod.
    pub(super) fn new(api: &'a Api, set: &Value, daemon: usize, pod_timeout: Duration) -> Self {
        let spec = &set["spec"]["template"]["spec"];
        let daemon_container = &spec["containers"][daemon];
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "generateName": "weft-probe-",
                "namespace": set["metadata"]["namespace"],
                "labels": {LABEL: ""},
            },
            "spec": {
                "serviceAccountName": spec["serviceAccountName"], "automountServiceAccountToken": false,
                "imagePullSecrets": spec["imagePullSecrets"], "tolerations": [{"operator": "Exists"}],
                "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
                // This stops pods that an interrupted command leaves behind.
                "activeDeadlineSeconds": 24 * 3600,
                "containers": [{
                    "name": "probe", "image": daemon_container["image"],
                    "imagePullPolicy": daemon_container["imagePullPolicy"],
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "securityContext": {
                        "runAsUser": 65534,
                        "allowPrivilegeEscalation": false,
                        "capabilities": {"drop": ["ALL"]},
                    },
                }],
            },
        });
        Self { api, pod, pod_timeout, peers: Vec::new() }
    }

    /// Starts echo pods on the first [`PEERS`] of `nodes`, and tries the next group if none of them starts.
    /// Returns the Nodes that failed, with their outcomes.
    pub(super) async fn start_peers(&mut self, nodes: &[&str]) -> Result<Vec<(String, Outcome)>> {
        let mut failed = Vec::new();
        for nodes in nodes.chunks(PEERS).take(2) {
            let is_running =
                |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["running"].is_object();
            let started =
                join_all(nodes.iter().map(|node| self.start(node, Vec::new(), Duration::ZERO, is_running)))
                    .await;
            for (node, pod) in nodes.iter().map(|node| (*node).to_owned()).zip(started) {
                match pod? {
                    Ok(pod) => {
                        let addresses =
                            items(&pod["status"]["podIPs"]).iter().map(|entry| text(&entry["ip"]).to_owned());
                        self.peers.extend(addresses.map(|address| (node.clone(), address)));
                    }
                    Err(outcome) => failed.push((node, outcome)),
                }
            }
            if !self.peers.is_empty() {
                break;
            }
        }
        Ok(failed)
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Runs a probe pod on `node`, which retries each echo pod for `retry_for`. An echo pod on the same Node
    /// is used only if there is no other.
    pub(super) async fn run(&self, node: &str, retry_for: Duration) -> Result<Outcome> {
        let is_alone = self.peers.iter().all(|(at, _)| at == node);
        let peers: Vec<&Peer> = self.peers.iter().filter(|(at, _)| is_alone || at != node).collect();
        let args = [format!("--patience={}", retry_for.as_secs())]
            .into_iter()
            .chain(peers.iter().map(|peer| peer.1.clone()));
        let lost_bits = |pod: &Value| {
            let code = pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"].as_u64()?;
            (code == 0 || code / u64::from(FAILURE_EXIT_BASE) == 1).then_some(code)
        };
        let pod = match self.start(node, args.collect(), retry_for, |pod| lost_bits(pod).is_some()).await? {
            Ok(pod) => pod,
            Err(outcome) => return Ok(outcome),
        };
        let _ = self.api.send(Method::DELETE, &path(&pod), None).await;
        let bits = lost_bits(&pod).unwrap_or_default();
        let peers_with_bit = |bit| {
            peers
                .iter()
                .zip(0..)
                .filter(|(_, at)| bits >> at & 1 == bit)
                .map(|(peer, _)| (*peer).clone())
                .collect()
        };
        Ok(Outcome::Ran { reached: peers_with_bit(0), lost: peers_with_bit(1) })
    }

    /// Starts a pod on `node`, and waits until `is_done` returns true for it. `run_time` is added to the
    /// startup timeout.
    async fn start(
        &self,
        node: &str,
        args: Vec<String>,
        run_time: Duration,
        is_done: impl Fn(&Value) -> bool,
    ) -> Result<Result<Value, Outcome>, KubeError> {
        let mut pod = self.pod.clone();
        pod["spec"]["nodeName"] = node.into();
        let container = &mut pod["spec"]["containers"][0];
        container["command"] = json!(["cli", "kube", "probe"]);
        container["args"] = args.into();
        pod = self.api.send(Method::POST, &collection(&pod), Some(&pod)).await?;
        let deadline = Instant::now() + self.pod_timeout + run_time;
        loop {
            if is_done(&pod) {
                return Ok(Ok(pod));
            }
            if let Some(outcome) = failure(&pod) {
                return Ok(Err(outcome));
            }
            if Instant::now() > deadline {
                let why = self.last_event(&pod).await.map_or_default(|why| format!(": {why}"));
                return Ok(Err(Outcome::NoPod(format!(
                    "a new pod has not run there within {} s{why}",
                    self.pod_timeout.as_secs()
                ))));
            }
            sleep(POLL_INTERVAL).await;
            match self.api.find(&path(&pod)).await? {
                Some(latest) => pod = latest,
                None => {
                    return Ok(Err(Outcome::NoPod("the probe pod was deleted".to_owned())));
                }
            }
        }
    }

    async fn last_event(&self, pod: &Value) -> Option<String> {
        let path = format!("/api/v1/namespaces/{}/events", text(&pod["metadata"]["namespace"]));
        let selector = ("fieldSelector", &*format!("involvedObject.name={},type=Warning", name(pod)));
        self.api.list(&path, &[selector], |event| Some(describe_status(event))).await.ok()?.pop()
    }

    /// Deletes all probe and echo pods, including those left by an interrupted command.
    pub(super) async fn remove(&self) {
        let _ = self
            .api
            .send(Method::DELETE, &format!("{}?labelSelector={LABEL}", collection(&self.pod)), None)
            .await;
    }
}
