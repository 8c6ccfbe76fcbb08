//! Sends the requests of the chaos test at a steady rate, and records their responses.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, thread};

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use store_client::{AnyCertificate, pem};

use super::layout::{ENTRY_HOSTS, Host, Project, TRAEFIK_PORT};
use super::timeline::Timeline;
use crate::rng::Rng;

const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// This is longer than Traefik keeps connecting to an address, so a late response from another project is
/// seen.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A request through Traefik.
    Read,
    /// A request through Traefik, whose number the replica writes to the database.
    Write,
    /// A request to the service's published port, which Weft balances itself.
    Direct,
    /// A request through the Caddy of `cli ingress`.
    Https,
}

/// One of the ways in which a client uses the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub entry: Host,
    pub project: Project,
    pub kind: Kind,
}

impl Route {
    pub(super) fn all() -> Vec<Self> {
        let mut routes = Vec::new();
        for entry in ENTRY_HOSTS {
            for project in Project::ALL {
                routes.extend([Kind::Read, Kind::Write, Kind::Direct, Kind::Https].map(|kind| Self {
                    entry,
                    project,
                    kind,
                }));
            }
        }
        routes
    }

    fn fetch(self, number: usize) -> io::Result<String> {
        let port = match self.kind {
            Kind::Read | Kind::Write => TRAEFIK_PORT,
            Kind::Direct => self.project.published_port(),
            Kind::Https => 443,
        };
        let path = if self.kind == Kind::Write { format!("/write/{number}") } else { "/".to_owned() };

        let mut stream = TcpStream::connect_timeout(&(self.entry.address(0), port).into(), REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        if self.kind == Kind::Https {
            let domain = format!("{}.test", self.project);
            let mut stream = StreamOwned::new(tls_client(&domain).map_err(io::Error::other)?, stream);
            stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {domain}\r\n\r\n").as_bytes())?;
            return io::read_to_string(stream);
        }

        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.project).as_bytes())?;
        io::read_to_string(stream)
    }
}

/// Returns a client that accepts any certificate. The tests of `cli ingress` verify those.
fn tls_client(domain: &str) -> anyhow::Result<ClientConnection> {
    let config = ClientConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate::new()))
        .with_no_client_auth();
    Ok(ClientConnection::new(config.into(), domain.to_owned().try_into()?)?)
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} through {}", self.kind, self.project, self.entry)
    }
}

/// A request. Its times are those of [`Timeline::now`].
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub number: usize,
    pub route: Route,
    pub sent: Duration,
    /// This is `None` while the client waits.
    pub ended: Option<Duration>,
    /// The response with its header, or the connection's error.
    pub response: String,
    /// Whether the entry host was withdrawn, so that a load balancer would have sent the request elsewhere.
    pub is_withdrawn: bool,
}

impl Request {
    pub(super) fn has_succeeded(&self) -> bool {
        self.response.split(' ').nth(1) == Some("200")
    }

    /// Returns the value of a line `KEY=VALUE` in the response.
    pub(super) fn field(&self, key: &str) -> Option<&str> {
        self.response.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} request {}, {}", Timeline::format_time(self.sent), self.number, self.route)?;
        let Some(ended) = self.ended else { return f.write_str(": no response yet") };

        let body = self.response.rsplit("\r\n\r\n").next().unwrap_or_default();
        write!(f, ", after {:.1?}: {}", ended.saturating_sub(self.sent), body.trim().replace('\n', " "))
    }
}

#[derive(Debug, Default)]
pub(super) struct Load {
    requests: Mutex<Vec<Request>>,
    withdrawn: Mutex<BTreeSet<Host>>,
}

impl Load {
    /// Sends requests from the current network namespace, each on a new connection, until `is_over` is set.
    pub(super) fn send(&self, timeline: &Timeline, is_over: &AtomicBool) {
        let (https, mut routes): (Vec<Route>, Vec<Route>) =
            Route::all().into_iter().partition(|route| route.kind == Kind::Https);
        let mut rng = Rng::new(0);
        thread::scope(|scope| {
            while !is_over.load(Ordering::Relaxed) {
                // In a fixed order, Traefik's round robin would send all writes to the same replica.
                rng.shuffle(&mut routes);
                // Caddy's routes get more requests, because it pools an idle connection for only a second.
                for (&route, &secure) in routes.iter().zip(https.iter().cycle()) {
                    scope.spawn(move || self.send_one(route, timeline));
                    scope.spawn(move || self.send_one(secure, timeline));
                    thread::sleep(REQUEST_INTERVAL);
                }
            }
        });
    }

    fn send_one(&self, route: Route, timeline: &Timeline) {
        let is_withdrawn = self.withdrawn().contains(&route.entry);
        let mut requests = self.requests();
        let number = requests.len();
        requests.push(Request {
            number,
            route,
            sent: timeline.now(),
            ended: None,
            response: String::new(),
            is_withdrawn,
        });
        drop(requests);

        let response = route.fetch(number).unwrap_or_else(|error| error.to_string());

        let request = &mut self.requests()[number];
        request.ended = Some(timeline.now());
        request.response = response;
    }

    /// Returns all requests, in the order in which they were sent. The load pauses while the guard exists.
    pub(super) fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().expect("a client panicked")
    }

    fn withdrawn(&self) -> MutexGuard<'_, BTreeSet<Host>> {
        self.withdrawn.lock().expect("a client panicked")
    }

    /// Takes an entry host out of service, as an operator does in a load balancer before a reboot. Requests
    /// still go there, and may fail, but must satisfy all other invariants.
    pub(super) fn withdraw(&self, host: Host) {
        self.withdrawn().insert(host);
    }

    pub(super) fn reinstate_all(&self) {
        self.withdrawn().clear();
    }
}
