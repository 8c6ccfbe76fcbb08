//! Exchanges diagnostic requests and reports with `cli` in Kubernetes. A request arrives as a Node
//! annotation, and `cli` fetches the report over HTTP through the API server's proxy.
//! [`overlay_kube::mailbox`] describes the protocol.

#![expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::Response;
use hyper::body::Bytes;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use overlay_api::wire::mesh::flows::{PublicKey, permit_key};
use overlay_api::wire::mesh::{self, TTL_S};
use overlay_api::wire::problem::Code;
use overlay_kube::Client;
use overlay_kube::mailbox::{ANNOTATION, Answer, NodeRequest, PORT};
use serde_json::Value;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::{NO_PERMIT, PERMIT_TIMEOUT, Request};
use crate::host::system::mutex::lock;
use crate::problem::Problems;

/// The maximum number of open requests. A new request evicts the oldest.
const MAX_OPEN: usize = 8;
/// How many request IDs are remembered to detect duplicates. A request is delivered again with every update
/// of its Node, until `cli` removes it.
const MAX_REMEMBERED_IDS: usize = 256;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The Namespace whose annotations hold the permits of `cli flows`. It is listed, because the role for
/// NetworkPolicies allows that too.
const PERMITS_PATH: &str = "/api/v1/namespaces?fieldSelector=metadata.name%3Dkube-system";

/// The requests of the last minute, with their answers. This type performs no I/O.
#[derive(Default)]
struct Requests {
    known: VecDeque<u64>,
    open: VecDeque<OpenRequest>,
}

struct OpenRequest {
    id: u64,
    since: Instant,
    /// The request, until the daemon takes it for processing.
    waiting: Option<Request>,
    is_for_probes: bool,
    answer: Answer,
}

impl Requests {
    /// Adds the request in an annotation's value. Returns whether it is valid and new.
    fn add(&mut self, text: &str, now: Instant) -> bool {
        let Ok(NodeRequest { id, probes }) = serde_json::from_str(text) else { return false };
        let Some(id) = mesh::parse_id(&id).filter(|id| !self.known.contains(id)) else { return false };
        let is_for_probes = probes.is_some();
        let request =
            probes.map_or(Request::Report(id), |probes| Request::Probes { id, text: probes.to_string() });
        self.known.push_front(id);
        self.known.truncate(MAX_REMEMBERED_IDS);
        self.open.push_front(OpenRequest {
            id,
            since: now,
            waiting: Some(request),
            is_for_probes,
            answer: Answer::Working,
        });
        self.open.truncate(MAX_OPEN);
        true
    }

    /// Takes the oldest request that the daemon has not started yet.
    fn take(&mut self) -> Option<Request> {
        self.open.iter_mut().rev().find_map(|open| open.waiting.take())
    }

    /// Completes the probe request with the ID `probes`. With `None`, completes all started requests for a
    /// node report.
    fn finish(&mut self, probes: Option<u64>, json: &str) {
        for open in
            self.open.iter_mut().filter(|open| open.waiting.is_none() && open.answer == Answer::Working)
        {
            if probes == open.is_for_probes.then_some(open.id) {
                open.answer = Answer::Done { report: json.to_owned() };
            }
        }
    }

    fn answer(&mut self, path: &str, now: Instant) -> Answer {
        self.open.retain(|open| now.duration_since(open.since) < Duration::from_secs(TTL_S));
        let open = self.open.iter().find(|open| Some(open.id) == mesh::parse_id(path));
        open.map_or(Answer::Unknown, |open| open.answer.clone())
    }
}

/// Holds the requests that the Node watch finds, and the reports until `cli` fetches them.
#[derive(Clone)]
pub(crate) struct Mailbox {
    /// The API server's client, if the leases come from Kubernetes.
    client: Option<Client>,
    requests: Arc<Mutex<Requests>>,
    arrived: Arc<Notify>,
}

impl Mailbox {
    pub(crate) fn new(client: Option<Client>) -> Self {
        Self { client, requests: Arc::default(), arrived: Arc::default() }
    }

    fn requests(&self) -> MutexGuard<'_, Requests> {
        lock(&self.requests)
    }

    /// Looks for a request among the annotations of a Node.
    pub(crate) fn handle_annotations(&self, annotations: &BTreeMap<String, String>) {
        if annotations.get(ANNOTATION).is_some_and(|text| self.requests().add(text, Instant::now())) {
            self.arrived.notify_one();
        }
    }

    /// Any kubelet or overlayd may write a request to a Node, but none of them may annotate a Namespace.
    pub(super) async fn check_permit(&self, key: PublicKey) -> Result<(), String> {
        let Some(client) = &self.client else { return Err(NO_PERMIT.to_owned()) };
        let name = permit_key("", key).replace("/mesh/flows/", "weft/flows-");
        match timeout(PERMIT_TIMEOUT, client.get::<Value>(PERMITS_PATH)).await {
            Ok(Ok(list)) if list["items"][0]["metadata"]["annotations"][&name].is_string() => Ok(()),
            Ok(Ok(_)) => Err(NO_PERMIT.to_owned()),
            Ok(Err(error)) if error.code() == Some(403) => {
                Err("to read the permit, overlayd's ClusterRole needs `list` on `namespaces` for kube-system"
                    .to_owned())
            }
            Ok(Err(error)) => Err(format!("the permit cannot be read: {error}")),
            Err(_) => Err("the Kubernetes API does not respond".to_owned()),
        }
    }

    pub(super) fn report(&self, json: &str) {
        self.requests().finish(None, json);
    }

    pub(super) fn result(&self, id: u64, json: &str) {
        self.requests().finish(Some(id), json);
    }

    /// Passes on requests and serves the port, until the task is aborted.
    pub(super) async fn receive(&self, requests: mpsc::Sender<Request>) {
        let passing = async {
            loop {
                let next = self.requests().take();
                if let Some(request) = next {
                    let _ = requests.send(request).await;
                } else {
                    self.arrived.notified().await;
                }
            }
        };
        tokio::join!(passing, self.serve());
    }

    async fn serve(&self) {
        let mut problems = Problems::new(Code::PortTaken);
        let listener = loop {
            match crate::host::system::http::listen((Ipv4Addr::UNSPECIFIED, PORT).into()) {
                Ok(listener) => break listener,
                Err(error) => problems.warn(&format!(
                    "`cli health` and `cli ping-mesh` get no reports from this Node, because its TCP port \
                     {PORT} cannot be opened: {error}"
                )),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        problems.resolve();
        let mailbox = self.clone();
        let respond = move |path: String| {
            let answer = mailbox.requests().answer(&path, Instant::now());
            std::future::ready(response(&answer))
        };
        crate::host::system::http::serve(listener, "report server", respond).await;
    }
}

fn response(answer: &Answer) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(serde_json::to_vec(answer).unwrap_or_default().into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // Disable keep-alive, or the API server's connection would outlive this mailbox when the daemon
    // reinitializes.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = r#"{"id":"0000000000000001"}"#;
    const PROBES: &str = r#"{"id":"0000000000000002","probes":{"count":3}}"#;

    #[test]
    fn each_request_is_taken_once_and_gets_its_own_answer_for_a_minute() {
        let mut requests = Requests::default();
        let now = Instant::now();
        assert_eq!(
            [REPORT, PROBES, REPORT, "{}", r#"{"id":"1"}"#].map(|text| requests.add(text, now)),
            [true, true, false, false, false]
        );
        requests.finish(None, "made before the request was taken");
        let probes = Request::Probes { id: 2, text: r#"{"count":3}"#.to_owned() };
        assert_eq!([(); 3].map(|()| requests.take()), [Some(Request::Report(1)), Some(probes), None]);
        requests.finish(None, "node");
        let done = |report: &str| Answer::Done { report: report.to_owned() };
        let answers = ["/0000000000000001", "/0000000000000002", "/0000000000000003", "/"]
            .map(|path| requests.answer(path, now));
        assert_eq!(answers, [done("node"), Answer::Working, Answer::Unknown, Answer::Unknown]);
        requests.finish(Some(2), "mesh");
        assert_eq!(requests.answer("/0000000000000002", now), done("mesh"));
        let later = now + Duration::from_secs(TTL_S);
        assert_eq!(requests.answer("/0000000000000002", later), Answer::Unknown);
        assert!(!requests.add(PROBES, later), "an unchanged annotation must not count as a new request");
    }

    #[test]
    fn memory_is_bounded_under_a_flood_of_requests() {
        let mut requests = Requests::default();
        for id in 0..1000 {
            requests.add(&format!(r#"{{"id":"{}"}}"#, mesh::format_id(id)), Instant::now());
        }
        assert_eq!((requests.known.len(), requests.open.len()), (MAX_REMEMBERED_IDS, MAX_OPEN));
    }
}
