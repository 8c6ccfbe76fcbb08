//! Implements `store --proxy`, which runs on a host without a member and forwards client connections to the
//! members.
//!
//! The proxy polls the members that `--initial-cluster` names for the member list. It saves their peer URLs
//! in `proxy/cluster` below the data directory, so that it still finds the cluster after the initial members
//! have been removed.
//!
//! Members see only the proxy's certificate. A proxy that verifies its clients must therefore reject revoked
//! certificates and worker certificates itself.

mod conversation;
mod drain;
mod forward;
pub mod gateway;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};
use weft_common::file::{self, Writers};
use weft_common::url::socket_path;

pub(crate) use self::drain::Drain;
use self::drain::DrainSignal;
use self::forward::{ProxyAccess, ProxyTarget, Targets};
use super::admission::process_connection_limit;
use super::listen::MAX_FINAL_ACCEPTS;
use super::stream::{send_and_close, tune_client};
use crate::config::{Config, Scheme, Url};
use crate::logging::call_site::should_log;
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::net::bind::bind_shared;
use crate::net::socket::{Listener, Socket};
use crate::os::dirs;
use crate::peers::{self, Dialler};
use crate::shared::limits::{ACK_TIMEOUT, HANDSHAKE_TIMEOUT};
use crate::state_machine::membership::Member;
use crate::tls::{self, Guard, Guarded, RevocationList, ServerTls};

/// The response when no member can be reached. The text is the same as etcd's.
const NO_ENDPOINTS_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\
Content-Length: 49\r\n\r\nhttpproxy: zero endpoints currently available: 0\n";
/// The response to a client with a worker certificate, which would otherwise gain the proxy's permissions.
const WORKER_FORBIDDEN_RESPONSE: &[u8] =
    b"HTTP/1.1 403 Forbidden\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n\
a proxy does not accept a node's certificate: connect to the members directly\n";
/// How often a proxy that verifies its clients asks for revocations.
const REVOCATIONS_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before the member list is requested again, or a failed `accept` is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The peer URLs of the members, in the file format of etcd's proxy.
#[derive(Serialize, Deserialize)]
struct SavedMembers {
    #[serde(rename = "PeerURLs")]
    peer_urls: Vec<String>,
}

/// Returns the directory in which a proxy keeps its files.
pub(crate) fn directory(config: &Config) -> PathBuf {
    config.data_dir.join("proxy")
}

fn members_file(config: &Config) -> PathBuf {
    directory(config).join("cluster")
}

/// Loads the saved peer URLs. Returns `None` on the first start.
fn load_peer_urls(config: &Config) -> Option<Vec<Url>> {
    let saved: SavedMembers = serde_json::from_slice(&fs::read(members_file(config)).ok()?).ok()?;
    Some(parse(&saved.peer_urls)).filter(|urls| !urls.is_empty())
}

/// Returns whether the flags allow a proxy, and one has already saved the members in the data directory.
pub(crate) fn resumes(config: &Config) -> bool {
    (config.proxy.is_on || config.discovery.is_some()) && load_peer_urls(config).is_some()
}

fn parse<'a>(urls: impl IntoIterator<Item = &'a String>) -> Vec<Url> {
    urls.into_iter().filter_map(|url| Url::parse(url).ok()).filter(|url| url.socket().is_none()).collect()
}

fn save_peer_urls(path: &Path, urls: &[Url]) -> anyhow::Result<()> {
    let dir = path.parent().context("the path has no parent directory")?;
    dirs::make_dirs(dir, "data-dir")?;
    let saved = SavedMembers { peer_urls: urls.iter().map(|url| url.text().to_owned()).collect() };
    file::replace(path, &serde_json::to_vec(&saved)?, Writers::One, 0o666, |_| Ok(()))?;
    Ok(())
}

/// Warns of a member that the proxy cannot use, because it advertises only Unix sockets.
fn warn_if_only_unix_sockets(member: &Member) {
    let urls = &member.client_urls;
    if urls.is_empty() || !urls.iter().all(|url| socket_path(url).is_some()) {
        return;
    }
    if let Some(Admitted { held_back }) = should_log(&member.name) {
        tracing::warn!(
            member = member.name,
            urls = urls.join(","),
            held_back,
            "cannot forward clients to a member that advertises only Unix sockets: add an http or https URL \
             to its --listen-client-urls and --advertise-client-urls"
        );
    }
}

/// Serves clients until `drain` runs, and follows the member list until the future is dropped. It returns
/// only on an error.
///
/// # Errors
/// The proxy cannot start. The error names the responsible flag.
pub(crate) async fn run(config: &Config, drain: &Drain) -> anyhow::Result<()> {
    let proxy = &config.proxy;
    let revoked = Arc::<RevocationList>::default();
    let server_tls = tls::server_config(&config.client_tls, false, &[tls::HTTP2, tls::HTTP1], &revoked)?;
    let verifies_clients = server_tls.as_ref().is_some_and(ServerTls::verifies);
    let refresh = if verifies_clients { proxy.refresh.min(REVOCATIONS_INTERVAL) } else { proxy.refresh };
    let peer_port_tls = tls::client_config(&config.peer_tls, &revoked)?;
    let listeners = bind_shared(config.listen_client.clone(), "listen-client-urls").await?;
    // As in etcd, the peer certificates are used if there are no client certificates.
    let client_port_tls = tls::client_config(&config.client_tls, &revoked)?;
    let is_generated = config.client_tls.self_signed_validity.is_some();
    let upstream_tls = if is_generated {
        peer_port_tls.clone().or(client_port_tls)
    } else {
        client_port_tls.or_else(|| peer_port_tls.clone())
    };
    let verifies_members = [&config.client_tls, &config.peer_tls].iter().any(|tls| tls.trusted_ca.is_some());
    if upstream_tls.is_some() && !verifies_members {
        tracing::warn!(
            "members are not verified: set --trusted-ca-file, or clients' passwords may be sent to any \
             server that responds"
        );
    }
    let targets = Arc::new(Targets::new(upstream_tls, proxy.dial_timeout, proxy.failure_wait));
    let slots = Arc::new(Semaphore::new(process_connection_limit() / 2));
    let access = if proxy.is_readonly { ProxyAccess::Read } else { ProxyAccess::All };
    for (listener, urls) in listeners {
        // The configuration does not allow a proxy's URLs to share a listener.
        let url = &urls[0];
        tracing::info!(%url, readonly = proxy.is_readonly, "forwarding clients to the members");
        let tls = server_tls.clone().filter(|_| url.scheme() == Scheme::Https);
        tokio::spawn(accept(listener, tls, Arc::clone(&targets), access, Arc::clone(&slots), drain.signal()));
    }
    let dialler = Dialler::new(peer_port_tls);
    let initial_urls = || config.initial_cluster.values().flatten().cloned().collect();
    let mut urls = load_peer_urls(config).unwrap_or_else(initial_urls);
    let mut is_ready = false;
    let mut log_throttle = LogThrottle::new();
    let mut round = 0;
    loop {
        // Rotates through the members: one that is partitioned or revoked does not know the latest
        // revocations.
        let mut rotated = urls.clone();
        rotated.rotate_left(round % urls.len().max(1));
        round += usize::from(verifies_clients);
        let Some(reply) = peers::members(&rotated, &dialler, &mut log_throttle).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        revoked.extend(reply.revoked);
        let members = reply.members;
        members.iter().for_each(warn_if_only_unix_sockets);
        let client_urls = parse(members.iter().flat_map(|member| &member.client_urls));
        // New members publish their client URLs only after a moment.
        let delay = if client_urls.is_empty() { RETRY_DELAY } else { refresh };
        let found = client_urls.iter().map(|url| ProxyTarget {
            host: url.host().to_owned(),
            port: url.port(),
            is_https: url.scheme() == Scheme::Https,
        });
        let peer_urls = parse(members.iter().flat_map(|member| &member.peer_urls));
        if targets.set(found.collect()) || peer_urls != urls {
            urls = peer_urls;
            tracing::info!(members = members.len(), "the members have changed");
            if let Err(error) = save_peer_urls(&members_file(config), &urls) {
                tracing::warn!(%error, "--data-dir: cannot save the list of members");
            }
        }
        if !is_ready && !client_urls.is_empty() {
            is_ready = true;
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        }
        sleep(delay).await;
    }
}

/// Accepts clients on a listener and forwards them, until draining begins.
async fn accept(
    listener: Listener,
    tls: Option<ServerTls>,
    targets: Arc<Targets>,
    access: ProxyAccess,
    slots: Arc<Semaphore>,
    drain: DrainSignal,
) {
    let start = |(socket, slot): (Socket, OwnedSemaphorePermit)| {
        let tls = tls.clone();
        let targets = Arc::clone(&targets);
        let drain = drain.clone();
        tokio::spawn(async move {
            serve(socket, tls, &targets, access, &drain).await;
            drop(slot);
        });
    };
    loop {
        tokio::select! {
            Some(client) = next_client(&listener, &slots) => start(client),
            () = drain.draining() => break,
        }
    }

    // Closing the listener resets the connections in its backlog, whose clients may have sent a request.
    for _ in 0..MAX_FINAL_ACCEPTS {
        let Some(Some(client)) = unconstrained(next_client(&listener, &slots)).now_or_never() else { break };
        start(client);
    }
}

/// Waits for a free slot and for a client. At the limit, further clients wait in the listener's backlog.
async fn next_client(listener: &Listener, slots: &Arc<Semaphore>) -> Option<(Socket, OwnedSemaphorePermit)> {
    let slot = Arc::clone(slots).acquire_owned().await.ok()?;
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return Some((socket, slot)),
            Err(error) => {
                if let Some(Admitted { held_back }) = should_log(&error.to_string()) {
                    tracing::warn!(%error, held_back, "cannot accept clients");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(
    mut socket: Socket,
    tls: Option<ServerTls>,
    targets: &Targets,
    access: ProxyAccess,
    drain: &DrainSignal,
) {
    tune_client(&socket, ACK_TIMEOUT);
    let Some(server_tls) = tls else {
        if !targets.forward(&mut socket, access, drain).await {
            send_and_close(&mut socket, NO_ENDPOINTS_RESPONSE).await;
        }
        return;
    };
    let handshake = server_tls.accept(socket);
    let accepted = tokio::select! {
        accepted = timeout(HANDSHAKE_TIMEOUT, handshake) => accepted,
        () = drain.until_too_late() => return,
    };
    match accepted {
        Ok(Ok(stream)) => {
            let Ok(guard) = server_tls.guard(stream.get_ref().1, None) else { return };
            let host = guard.as_ref().map(Guard::identity).and_then(|identity| identity.host.as_ref());
            let is_worker = host.is_some_and(|host| host.is_node);
            let mut stream = Guarded::new(stream, guard);
            if is_worker {
                send_and_close(&mut stream, WORKER_FORBIDDEN_RESPONSE).await;
            } else if !targets.forward(&mut stream, access, drain).await {
                send_and_close(&mut stream, NO_ENDPOINTS_RESPONSE).await;
            }
        }
        Ok(Err((error, _))) => {
            let why = tls::describe_client(&error);
            if let Some(Admitted { held_back }) = should_log(&why) {
                tracing::info!(why, held_back, "TLS handshake with a client failed");
            }
        }
        Err(_) => {}
    }
}
