//! The health server of `-healthz-port`. `/healthz` answers 200 while the process runs. `/readyz` answers 200
//! once the subnet is leased and the peers are programmed, and 503 again when programming fails or the host
//! has lost its address on the underlay (flannel's keeps answering 200). `/metrics` serves Prometheus
//! metrics.

#![expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]

mod metrics;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Instant, SystemTime};

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use overlay_api::containers::Name;
use overlay_api::dns::records;
use overlay_api::services::availability::{self, Availability};
use overlay_api::services::backups;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::Source;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::debug;

use self::metrics::{
    add_backup_problems, add_certificate, add_failing_paths, add_problems, add_refusals,
    add_refused_connections, add_unavailable_replicas, render, render_times,
};
use super::Reporter;
use crate::catalog::table::{Origin, Table};
use crate::host::kernel::netlink::Netlink;
use crate::problem::{self, stats};

/// The time at which the health server first started. A restart within the process does not change it.
static STARTED: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);

/// The state of the projects in the whole cluster.
#[derive(Default)]
struct Projects {
    replicas: BTreeMap<Name, Availability>,
    backup_problems: BTreeSet<(Name, Code)>,
}

pub(crate) struct Health {
    listener: TcpListener,
}

impl Health {
    /// Binds the address.
    ///
    /// # Errors
    /// Fails if the address is in use, or does not belong to this host.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        Ok(Self { listener: crate::host::system::http::listen(address)? })
    }

    /// Serves until the task is aborted. `datapath` and `reporter` are set once the daemon has started;
    /// `netlink` reads the counters of the kernel's device.
    pub(crate) async fn serve(
        self,
        ready: watch::Receiver<bool>,
        datapath: watch::Receiver<Option<Arc<dyn Source>>>,
        reporter: watch::Receiver<Option<Arc<Reporter>>>,
        table: Option<watch::Receiver<Table>>,
        netlink: Netlink,
    ) {
        LazyLock::force(&STARTED);
        let answer = move |path: String| {
            let is_ready = *ready.borrow();
            let datapath = datapath.borrow().clone();
            let netlink = netlink.clone();
            let reporter = reporter.borrow().clone();
            let table = table.clone();
            async move {
                match path.as_str() {
                    "/metrics" => Box::pin(metrics(is_ready, datapath, reporter, table, &netlink)).await,
                    path => respond(path, is_ready),
                }
            }
        };
        crate::host::system::http::serve(self.listener, "health server", answer).await;
    }
}

async fn metrics(
    is_ready: bool,
    datapath: Option<Arc<dyn Source>>,
    reporter: Option<Arc<Reporter>>,
    table: Option<watch::Receiver<Table>>,
    netlink: &Netlink,
) -> Response<Full<Bytes>> {
    let report = datapath.map(|datapath| datapath.report());
    let device = match &report {
        Some(report) if report.engine.is_none() => {
            netlink.counts(&report.device).await.unwrap_or_else(|error| {
                debug!("/metrics omits the packet counters: {error}");
                None
            })
        }
        _ => None,
    };
    let times = render_times(SystemTime::now(), *STARTED);
    let errors = problem::errors().len();
    let mut page =
        render(is_ready, errors, &stats::snapshot(), report.as_ref(), device.as_ref(), Instant::now());
    if let Some(file) = reporter.as_ref().and_then(|reporter| reporter.certificate.as_deref()) {
        add_certificate(&mut page, store_client::pem::expiries(file).into_iter().min());
    }
    if let Some(reporter) = &reporter {
        add_refusals(&mut page, reporter.isolation.refused().await);
        add_refused_connections(&mut page, &reporter.isolation.refused_connections().await);
    }
    if let Some(table) = table {
        let projects = spawn_blocking(move || check_projects(&table)).await.unwrap_or_default();
        add_unavailable_replicas(&mut page, &projects.replicas);
        add_backup_problems(&mut page, &projects.backup_problems);
    }
    let codes = match reporter {
        Some(reporter) => {
            let report = reporter.report().await;
            add_failing_paths(&mut page, &report.failing_paths);
            report.all_codes()
        }
        None => problem::all().iter().map(|problem| problem.code).collect(),
    };
    add_problems(&mut page, &codes);
    let mut response = Response::new(Full::new((times + &page.text).into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}

/// Counts the replicas in the store's records. It parses a copy, so that it does not delay updates of the
/// table.
fn check_projects(table: &watch::Receiver<Table>) -> Projects {
    let table = table.borrow();
    if table.origin() != Origin::Store {
        return Projects::default();
    }

    let registry = Arc::clone(table.registry());
    let stored = table.records().clone();
    drop(table);

    let hosts = records::hosts(&stored);
    let lists = hosts.iter().filter_map(|host| {
        let list = host.list.as_ref()?;
        let name = list.backups.values().find_map(|status| Some(status.host.as_ref()?.as_str()));
        Some((name.unwrap_or(host.hostname.as_str()), list))
    });
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();

    let mut backup_problems = BTreeSet::new();
    for project in backups::projects(&registry, &lists.collect()) {
        backup_problems.extend(project.problems(now_s).map(|(.., code)| (project.name.clone(), code)));
    }
    Projects { replicas: availability::count(&registry, &hosts), backup_problems }
}

fn respond(path: &str, ready: bool) -> Response<Full<Bytes>> {
    let (status, text) = match (path, ready) {
        ("/healthz", _) => (StatusCode::OK, "flanneld is running"),
        ("/readyz", true) => (StatusCode::OK, "flanneld is ready"),
        ("/readyz", false) => (StatusCode::SERVICE_UNAVAILABLE, "flanneld is not ready yet"),
        _ => (StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    let mut response = Response::new(Full::new(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_endpoints_match_flannel() {
        for (path, ready, status) in
            [("/healthz", false, 200), ("/readyz", false, 503), ("/readyz", true, 200), ("/x", true, 404)]
        {
            assert_eq!(respond(path, ready).status(), status, "{path}");
        }
    }
}
