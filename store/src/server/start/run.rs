//! The startup and shutdown sequence of a store member.
//!
//! 1. Certificates and addresses are checked before the data of this member is touched.
//! 2. The data directory is opened, or created; a member that joins a running cluster first fetches the
//!    member list.
//! 3. A member without a raft log asks the others whether it may start.
//! 4. The threads start, and the member publishes its name and client URLs.
//! 5. Clients are served, and the service manager is notified.
//!
//! On SIGTERM or SIGINT, the member transfers leadership, closes its listeners, and answers the requests that
//! it has accepted. Only then does it stop Raft, sync the checkpoint and exit.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::future::LocalBoxFuture;
use nix::fcntl::Flock;
use parking_lot::Mutex;
use raft::eraftpb::HardState;
use tokio::runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weft_common::allocator;

use super::registered::Discovered;
use super::{discovery, local_settings, strict_access};
use crate::api::admission::Admission;
use crate::api::audit::AuditLog;
use crate::api::browser::BrowserPolicy;
use crate::api::clients::Clients;
use crate::api::context::{ApiContext, V3Limits};
use crate::api::identity::Authenticator;
use crate::api::listen::{self, ClientPort};
use crate::api::proxy;
use crate::config::{Config, Discovery, HostCheck, ImpliedAuth, Note, Url, V2Support};
use crate::consensus::raft_node::{RaftNode, RaftNodeConfig};
use crate::consensus::replica::apply::EntryApplier;
use crate::consensus::replica::backlog::MAX_UNAPPLIED;
use crate::consensus::replica::maintenance::EXPIRE_BATCH_SIZE;
use crate::consensus::replica::{CATCH_UP_ENTRIES, RESTART_DELAY, Replica, ReplicaSettings};
use crate::data_dir::mark::Marker;
use crate::data_dir::{self, OpenedDataDir, replay};
use crate::logging::call_site::should_log;
use crate::logging::throttle::Admitted;
use crate::net::bind::{bind, bind_shared};
use crate::net::peer_urls;
use crate::net::socket::Listener;
use crate::os::clock::now;
use crate::os::signals::Signals;
use crate::peers::{self, Acceptor, Dialler, JoinedCluster, PeerTable, Peers, Spool};
use crate::server::background::{data_limits, mirror, retention};
use crate::server::threads::apply::Applier;
use crate::server::threads::apply_queue::apply_queue;
use crate::server::threads::checkpoint::keyspace::KeyspaceWriter;
use crate::server::threads::checkpoint::{CheckpointWriter, JOB_QUEUE};
use crate::server::threads::driver::{Driver, cancellation_check};
use crate::server::threads::raft_pair::RaftPair;
use crate::server::threads::watching;
use crate::shared::SharedState;
use crate::shared::disk_space::{self, DiskSpaceMonitor};
use crate::shared::handle::{MemberHandle, request_timeout};
use crate::shared::inputs::{INPUT_QUEUE, Input};
use crate::shared::limits::DRAIN_TIMEOUT;
use crate::shared::limits::SPARE_HEAP_BYTES;
use crate::state_machine::Machine;
use crate::state_machine::membership::Member;
use crate::storage::checkpoint::MemberIdentity;
use crate::storage::checkpoint::sled::SledState;
use crate::storage::raft_log::LogStore as _;
use crate::storage::raft_log::engine::EngineLog;
use crate::storage::raft_log::queued::QueuedLog;
use crate::tls::{self, ClientTls, RevocationList, ServerTls};
use crate::wire::command::Command;
use crate::wire::version::CLUSTER_VERSION;

/// The reason why the store shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownReason {
    /// The process received the signal with this number.
    Signal(i32),
    /// This member has been removed from its cluster.
    Removed,
}

/// Runs the store until a signal or an error stops it.
///
/// Clients are served on the runtime `clients`, and everything else runs on the current runtime, so that
/// client load cannot delay messages from peers.
///
/// # Errors
/// Fails if the member cannot start or continue. The error names the responsible flag, file or peer.
pub fn run(
    config: Config,
    clients: runtime::Handle,
) -> LocalBoxFuture<'static, anyhow::Result<ShutdownReason>> {
    // Boxed, so that the server is compiled in this crate and not again in the binary.
    Box::pin(run_until_stopped(config, clients))
}

/// Checks the config, claims the data directory, and adapts the config to its contents.
fn prepare_config(config: &mut Config) -> anyhow::Result<()> {
    log_notes(config);
    config.check_peer_verification()?;
    data_dir::claim(config)?;
    strict_access::adapt_to_data_dir(config)
}

async fn run_until_stopped(mut config: Config, clients: runtime::Handle) -> anyhow::Result<ShutdownReason> {
    prepare_config(&mut config)?;
    let _certificate_locks = generate_certificates(&config)?;
    let mut signals = Signals::new()?;
    if let Some(reason) = run_unless_member(&mut config, &mut signals).await? {
        return Ok(reason);
    }
    let revoked = Arc::<RevocationList>::default();
    let client_tls = tls::server_config(&config.client_tls, false, tls::CLIENT_PROTOCOLS, &revoked)?;
    let peer_server_tls = tls::server_config(&config.peer_tls, true, &[], &revoked)?;
    let peer_client_tls = tls::client_config(&config.peer_tls, &revoked)?;
    let token_keys = Authenticator::load_jwt_keys(config.jwt.as_ref())?;
    let peer_listeners = bind(config.listen_peer.clone(), "listen-peer-urls").await?;
    // A socket belongs to the runtime on which it is opened.
    let client_listeners =
        clients.spawn(bind_shared(config.listen_client.clone(), "listen-client-urls")).await??;
    let metrics_listeners =
        clients.spawn(bind_shared(config.listen_metrics.clone(), "listen-metrics-urls")).await??;
    let joined = tokio::select! {
        joined = join(&config, peer_client_tls.clone()) => joined?,
        signal = signals.next() => return Ok(ShutdownReason::Signal(signal)),
    };
    allocator::set_for_start();
    let OpenedDataDir {
        identity,
        machine,
        mut log,
        state,
        archive,
        keyspace_dirs,
        fresh,
        is_new,
        space,
        _lock,
    } = data_dir::open(&config, joined)?;
    // The data directory is locked now, so a second process with the same flags leaves the file alone.
    let audit = config.audit_log.as_deref().map(AuditLog::start).transpose()?;
    weft_common::watchdog::start()?;
    local_settings::publish(&config, identity.cluster_id);
    allocator::set_for_serving(SPARE_HEAP_BYTES).context("cannot start the trim thread")?;
    revoked.extend(replay::all_revocations(&log, &machine)?);
    let members: Vec<Member> = machine.membership.members().cloned().collect();
    let me = identity.member_id;
    let start = machine.applied;
    log_start(&config, identity, members.len(), start.index);
    let (inputs, input_queue) = sync_channel(INPUT_QUEUE);
    let table = Arc::new(PeerTable::new(me).with_extra_urls(config.extra_peer_urls.clone()));
    let links = table.update(&members);
    let dialler =
        Dialler { cluster: identity.cluster_id, me, ..Dialler::for_member(&config, peer_client_tls) };
    let admission = new_admission(&config, links.len());
    let mut shared = new_shared_state(&config, identity, machine, revoked);
    shared.disk = Arc::clone(space.lock().status());
    shared.archive = Mutex::new(Some(Arc::clone(&archive)));
    let shared = Arc::new(shared);
    // Accept peers before this member starts, because new members wait for each other's responses.
    let spool = open_spool(&config, start.index)?.with_keyspaces(keyspace_dirs.clone());
    let acceptor = Arc::new(Acceptor::new(Arc::clone(&shared), Arc::clone(&table), inputs.clone(), spool));
    accept_peers(peer_listeners, peer_server_tls.as_ref(), &acceptor);
    if fresh {
        let restored = Marker::restored(&config.data_dir.join("member"));
        tokio::select! {
            welcome = peers::wait_for_start_permission(&links, &dialler) => welcome
                .inspect_err(|_| if is_new { discard_initial_state(&state) })
                .map_err(|refused| if restored.is_set() { refused.restored() } else { refused })?,
            signal = signals.next() => return Ok(ShutdownReason::Signal(signal)),
        }
        // The log that starts now belongs to the restored state, so the marker is obsolete.
        restored.remove()?;
        // From now on this member may vote and acknowledge entries. The non-empty log records that it has
        // started.
        let initial_hard_state = HardState { term: start.term.max(1), ..HardState::default() };
        log.reset(start, Some(&initial_hard_state))?;
    }
    data_dir::keep_etcd_out(&config);
    tokio::spawn(peers::follow_member_list(shared.clone(), table.clone(), dialler.clone(), inputs.clone()));
    let is_cancelled = Some(cancellation_check(&shared));
    let peers = Peers::start(links, dialler, inputs.clone(), runtime::Handle::current(), is_cancelled);
    let keyspace = KeyspaceWriter::new(keyspace_dirs, archive).with_quota(config.v3.quota_bytes);
    let disk = OpenedStorage { log, state, keyspace, identity, space };
    let (threads, mut failures) =
        start_threads(&config, disk, &shared, (peers, Arc::clone(&table)), (inputs.clone(), input_queue))?;
    let handle = MemberHandle::new(Arc::clone(&shared), inputs.clone(), rand::random(), config.election);
    let (stop_serving, stop) = watch::channel(false);
    clients.spawn(listen::run_idle_timer());
    let serve = move |listener, port| drop(clients.spawn(listen::serve(listener, port, stop.clone())));
    let authenticator = Authenticator::new(config.v3.bcrypt_cost, config.v3.token_ttl, token_keys);
    let api = new_api(&config, handle, table, Arc::clone(&admission), authenticator, audit.clone());
    serve_metrics(metrics_listeners, &api, client_tls.as_ref(), &serve);
    start_background_tasks(&config, &api);
    let known_clients = Arc::clone(&api.clients);
    let has_data = !fresh && start.index > 0;
    let serving = serve_when_published(&config, api, client_listeners, client_tls, has_data, serve);
    let reason = wait_for_shutdown(serving, &mut failures, &mut signals, &shared).await?;

    announce_shutdown(reason);
    transfer_leadership(&shared, &inputs, config.election).await;
    let deadline = Instant::now() + STOP_TIMEOUT;
    drain_clients(&stop_serving, &admission, known_clients, audit).await;
    shared.disk.stop();
    stop_threads(threads, &inputs, deadline).await;
    match failures.try_recv() {
        Ok((thread, error)) => bail!("{error:#} (in the {thread} thread, while stopping)"),
        Err(_) => Ok(reason),
    }
}

fn log_start(config: &Config, identity: MemberIdentity, members: usize, raft_index: u64) {
    tracing::info!(
        member = format_args!("{:x}", identity.member_id),
        cluster = format_args!("{:x}", identity.cluster_id),
        name = config.name,
        members,
        raft_index,
        "starting"
    );
}

/// Opens the directory in which incoming snapshots are stored.
fn open_spool(config: &Config, applied_index: u64) -> anyhow::Result<Spool> {
    let dir = config.data_dir.join("member").join("snap-in");
    Spool::open(&dir, applied_index).with_context(|| format!("--data-dir: cannot prepare {}", dir.display()))
}

/// Starts a task for each peer listener. Only the listeners with an `https` URL use `tls`.
fn accept_peers(listeners: Vec<(Listener, Url)>, tls: Option<&ServerTls>, acceptor: &Arc<Acceptor>) {
    for (listener, url) in listeners {
        tokio::spawn(peers::accept(listener, tls.filter(|_| is_https(&url)).cloned(), Arc::clone(acceptor)));
    }
}

/// Passes each listener of `--listen-metrics-urls` to `serve`.
fn serve_metrics(
    listeners: Vec<(Listener, Vec<Url>)>,
    api: &ApiContext,
    tls: Option<&ServerTls>,
    serve: &impl Fn(Listener, ClientPort),
) {
    let api = Arc::new(ApiContext { is_metrics_only: true, ..api.clone() });
    for (listener, urls) in listeners {
        serve(listener, ClientPort::new(&urls, tls, |_| Arc::clone(&api)));
    }
}

/// Logs the reason for the shutdown, and notifies systemd.
fn announce_shutdown(reason: ShutdownReason) {
    match reason {
        ShutdownReason::Signal(_) => tracing::info!("received a signal to stop, shutting down"),
        ShutdownReason::Removed => {
            tracing::warn!("{}; {}", peers::REMOVED, peers::REMOVED_ADVICE);
        }
    }
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
}

fn log_notes(config: &Config) {
    for note in &config.notes {
        match note {
            Note::Info(text) => tracing::info!("{text}"),
            Note::Warn(text) => tracing::warn!("{text}"),
        }
    }
    warn_about_tls_files(config);
}

/// Generates the member's own certificates, if it is configured to. The returned locks reserve the files for
/// this process.
fn generate_certificates(config: &Config) -> anyhow::Result<[Option<Flock<fs::File>>; 2]> {
    let client = [&config.listen_client[..], &config.advertise_client].concat();
    let peer = [&config.listen_peer[..], &config.advertise_peer].concat();
    Ok([
        tls::ensure_self_signed(&config.client_tls, &client)?,
        tls::ensure_self_signed(&config.peer_tls, &peer)?,
    ])
}

/// Runs discovery or the proxy until a signal arrives. Returns `None` once it is clear that this process is a
/// member.
async fn run_unless_member(
    config: &mut Config,
    signals: &mut Signals,
) -> anyhow::Result<Option<ShutdownReason>> {
    let drain = proxy::Drain::default();
    let signal = tokio::select! {
        outcome = discover_or_run_proxy(config, &drain) => return outcome.map(|()| None),
        signal = signals.next() => signal,
    };
    drain.run().await;
    Ok(Some(ShutdownReason::Signal(signal)))
}

/// Decides whether this process is a member or a proxy, running discovery if necessary. For a member, it
/// returns once the initial cluster is known. For a proxy, it serves clients instead.
async fn discover_or_run_proxy(config: &mut Config, drain: &proxy::Drain) -> anyhow::Result<()> {
    if data_dir::has_member(config) {
        if config.proxy.is_on {
            tracing::warn!("--proxy has no effect: the data directory belongs to a member");
        }
        return Ok(());
    }
    if proxy::resumes(config) {
        tracing::info!(
            "this data directory was last used by a proxy: using the members in {0}, not those in the \
             flags. To use the flags, remove {0}",
            proxy::directory(config).display()
        );
        return proxy::run(config, drain).await;
    }
    match discovery::discover(config).await? {
        Discovered::Member if !config.proxy.is_on => {
            // A joining member relies only on `--initial-cluster`.
            return if config.existing { Ok(()) } else { peer_urls::match_own_urls(config).await };
        }
        Discovered::Full if !config.proxy.is_on && !config.proxy.is_fallback => {
            let is_v3 = matches!(config.discovery, Some(Discovery::Registry(_)));
            let flag = if is_v3 { "--discovery-token" } else { "--discovery" };
            bail!("{flag}: the cluster already has all its members; add this one with `cli member add`")
        }
        Discovered::Member | Discovered::Full => {}
    }
    strict_access::mark_new_proxy(config);
    proxy::run(config, drain).await
}

/// Starts the tasks that save the table of clients and the members' limits, and those that propose commands
/// as clients do.
fn start_background_tasks(config: &Config, api: &ApiContext) {
    tokio::spawn(Arc::clone(&api.clients).keep_saving());

    let handle = &api.handle;
    data_limits::start(handle.shared(), &config.data_dir.join("member"));
    if let Some(retention) = config.v3.retention {
        tokio::spawn(retention::run(handle.clone(), retention));
    }
    if let Some(prefix) = config.mirror.clone() {
        tokio::spawn(mirror::run(handle.clone(), prefix));
    }
}

/// Stops accepting clients, and waits up to [`DRAIN_TIMEOUT`] until the accepted requests have been answered.
/// Then it saves the table of clients, and ends the audit log.
async fn drain_clients(
    stop_listeners: &watch::Sender<bool>,
    admission: &Admission,
    clients: Arc<Clients>,
    audit: Option<Arc<AuditLog>>,
) {
    let drained = async {
        // Close the listeners first, so that the clients of drained connections cannot reconnect here.
        stop_listeners.send_replace(true);
        stop_listeners.closed().await;
        admission.drain().await;
    };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!(waited = ?DRAIN_TIMEOUT, "stopping although some client requests have not finished");
    }

    let _ = tokio::time::timeout(SAVE_TIMEOUT, clients.save()).await;
    if let Some(audit) = audit {
        let _ = tokio::task::spawn_blocking(move || audit.close(SAVE_TIMEOUT)).await;
    }
}

async fn stop_threads(threads: Vec<thread::JoinHandle<()>>, inputs: &SyncSender<Input>, deadline: Instant) {
    let joined = async {
        peers::send_reliably(inputs, Input::Stop).await;
        tokio::task::spawn_blocking(move || threads.into_iter().for_each(|thread| drop(thread.join()))).await
    };
    if tokio::time::timeout_at(deadline, joined).await.is_err() {
        tracing::warn!(
            "exiting before all threads have stopped; nothing is lost, because the raft log has everything"
        );
    }
}

/// Fetches the ID and the members of the existing cluster, if this member is joining one and has no data yet.
async fn join(config: &Config, tls: Option<ClientTls>) -> anyhow::Result<Option<JoinedCluster>> {
    if !data_dir::needs_to_join(config) {
        return Ok(None);
    }
    Ok(Some(peers::join(config, &Dialler::for_member(config, tls)).await?))
}

fn new_shared_state(
    config: &Config,
    identity: MemberIdentity,
    machine: Machine,
    revoked: Arc<RevocationList>,
) -> SharedState {
    let mut shared = SharedState::new(identity, config.name.clone(), machine);
    shared.watches.set_progress_interval(config.v3.progress);
    shared.revoked = revoked;
    shared.reported_version = config.reported_version;
    shared
}

fn new_admission(config: &Config, peers: usize) -> Arc<Admission> {
    Admission::for_this_process(peers.max(MIN_RESERVED_PEERS), config.stall_timeout, config.max_streams)
        .into()
}

fn new_api(
    config: &Config,
    handle: MemberHandle,
    peers: Arc<PeerTable>,
    admission: Arc<Admission>,
    authenticator: Authenticator,
    audit: Option<Arc<AuditLog>>,
) -> ApiContext {
    ApiContext {
        handle,
        peers,
        admission,
        authenticator: Arc::new(authenticator),
        clients: Arc::new(Clients::open(&config.data_dir.join("member"))),
        audit,
        slow: config.slow,
        listener: None,
        verifies_clients: verifies_clients(config),
        plaintext_urls: plaintext_urls(config),
        peer_certificate: config.peer_tls.cert.clone(),
        certificates: Arc::new(
            [&config.client_tls, &config.peer_tls].map(|tls| [tls.cert.clone(), tls.trusted_ca.clone()]),
        ),
        tls_files: Arc::new(tls::TlsFiles::new([&config.client_tls, &config.peer_tls])),
        strict_reconfig: config.strict_reconfig,
        max_learners: config.max_learners,
        v3: V3Limits {
            serves_json: config.v3.gateway,
            max_request_bytes: config.v3.max_request_bytes,
            max_txn_ops: config.v3.max_txn_ops,
            quota_bytes: config.v3.quota_bytes,
            min_ttl_s: min_ttl_s(config.election),
        },
        browser_policy: Arc::new(BrowserPolicy {
            hosts: config.hosts.clone(),
            checks_hosts: false,
            origins: config.origins.clone(),
        }),
        serves_v2: config.v2 == V2Support::Served,
        is_metrics_only: false,
        requires_certificates: requires_certificates(config),
        ignores_client_ca: config.client_tls.implied_auth == ImpliedAuth::Waived,
    }
}

fn plaintext_urls(config: &Config) -> Arc<[String]> {
    let plaintext = config.listen_client.iter().filter(|url| !is_https(url) && url.socket().is_none());
    plaintext.map(|url| url.text().to_owned()).collect()
}

/// Returns whether some listener requires client certificates.
fn verifies_clients(config: &Config) -> bool {
    let tls = &config.client_tls;
    tls.requires_client_cert() && tls.trusted_ca.is_some() && config.listen_client.iter().any(is_https)
}

/// Returns whether every connection from another host must present a certificate from a trusted CA.
fn requires_certificates(config: &Config) -> bool {
    let is_local =
        |url: &Url| url.socket().is_some() || url.listen_addr().is_some_and(|at| at.ip().is_loopback());
    let is_protected =
        |urls: &[Url], verifies: bool| urls.iter().all(|url| verifies && is_https(url) || is_local(url));
    let clients = &config.client_tls;
    let peers = &config.peer_tls;
    is_protected(&config.listen_client, clients.requires_client_cert() && clients.trusted_ca.is_some())
        && is_protected(&config.listen_peer, peers.trusted_ca.is_some())
}

/// Discards the initial checkpoint of a new member that the cluster rejected, so that a replacement member
/// can use the directory.
fn discard_initial_state(state: &SledState) {
    if let Err(error) = state.discard_initial() {
        tracing::warn!("a member that replaces this one will need an empty --data-dir: {error}");
    }
}

/// Warns about a world-readable private key, with which any local user could impersonate this member, and
/// about a certificate that is not currently valid.
fn warn_about_tls_files(config: &Config) {
    for (prefix, tls) in [("", &config.client_tls), ("peer-", &config.peer_tls)] {
        if let Some(key) = &tls.key
            && fs::metadata(key).is_ok_and(|metadata| metadata.mode() & 0o004 != 0)
        {
            tracing::warn!(
                "--{prefix}key-file: every user of this host can read {}; run `chmod o= {0}`",
                key.display()
            );
        }
        if let Some(cert) = &tls.cert
            && let Some(why) = tls::validity_error(cert)
        {
            tracing::warn!("--{prefix}cert-file: {} {why}", cert.display());
        }
    }
}

/// Returns the minimum TTL of a v3 lease in seconds. As in etcd, a lease must outlive an election.
fn min_ttl_s(election: Duration) -> i64 {
    i64::try_from((3 * election / 2).as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Receives the name and the error of each thread that fails.
type Failures = mpsc::UnboundedReceiver<(&'static str, anyhow::Error)>;

/// The minimum number of peers for which file descriptors are reserved, because a single-member cluster often
/// grows.
const MIN_RESERVED_PEERS: usize = 2;
/// How long a member with data waits for a quorum before it serves reads without one.
const QUORUM_WAIT: Duration = Duration::from_secs(5);
/// How long shutdown waits for the disk to take the table of clients, and again for the audit log.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for the clients and the threads together.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The opened storage, until it is passed to the threads that own it.
struct OpenedStorage {
    log: EngineLog,
    state: SledState,
    keyspace: KeyspaceWriter,
    identity: MemberIdentity,
    space: Arc<Mutex<DiskSpaceMonitor>>,
}

fn start_threads(
    config: &Config,
    disk: OpenedStorage,
    shared: &Arc<SharedState>,
    peers: (Peers, Arc<PeerTable>),
    (inputs, input_queue): (SyncSender<Input>, Receiver<Input>),
) -> anyhow::Result<(Vec<thread::JoinHandle<()>>, Failures)> {
    let (voters, applied) = {
        let machine = shared.machine.read();
        (machine.membership.voters.clone(), machine.applied)
    };
    let raft_config = RaftNodeConfig {
        id: shared.member_id,
        heartbeat_ticks: 1,
        election_ticks: usize::try_from(config.election.as_millis() / config.heartbeat.as_millis())?,
        fixed_election_ticks: None,
    };
    let is_only_voter = voters.is_only(shared.member_id);
    let log = QueuedLog::new(disk.log, Arc::clone(&shared.log));
    let mut raft_node = RaftNode::new(&raft_config, voters, applied, log)?;
    if is_only_voter {
        raft_node.campaign();
    }
    let (jobs, job_queue) = sync_channel(JOB_QUEUE);
    let settings = ReplicaSettings {
        member: shared.member_id,
        tick: config.heartbeat,
        incarnation: rand::random(),
        cluster_version: CLUSTER_VERSION,
        check_period: config.check_period,
        catch_up_entries: CATCH_UP_ENTRIES,
        max_unapplied: MAX_UNAPPLIED,
        request_timeout: request_timeout(config.election),
        strict_removals: config.strict_reconfig,
        expire_batch_size: EXPIRE_BATCH_SIZE,
        lease_checkpoints: config.gates.lease_checkpoints,
        lease_restart_delay: RESTART_DELAY,
    };
    let replica = Replica::new(raft_node, applied.index, settings, now());
    let entry_applier = EntryApplier::new(config.snapshot_count, applied.index)
        .with_existing_log(replica.log_since_checkpoint());
    let (tasks, apply_thread) =
        apply_queue(Applier::new(Arc::clone(shared), inputs.clone(), jobs, entry_applier));
    let driver = Driver::new(replica, peers, tasks, Arc::clone(shared));
    let pair = Arc::new(RaftPair::new(driver, inputs.clone(), input_queue).context("cannot create a timer")?);
    shared.inline_rounds.get_or_init(|| pair.inline_rounds());
    let space_monitor_args = (disk.space, Arc::clone(shared), inputs.clone(), config.v3.quota_bytes);
    let checkpoint_writer =
        CheckpointWriter::new(disk.state, disk.identity, Arc::clone(shared), job_queue, inputs)
            .with_keyspace(disk.keyspace);
    let (failure_sender, failures) = mpsc::unbounded_channel();
    let threads = vec![
        spawn("raft", &failure_sender, {
            let pair = Arc::clone(&pair);
            move || pair.run_thread().map_err(Into::into)
        })?,
        spawn("log", &failure_sender, move || pair.run_thread().map_err(Into::into))?,
        spawn("apply", &failure_sender, {
            let watches = Arc::clone(&shared.watches);
            move || {
                let result = apply_thread.run();
                watches.stop();
                result.map_err(Into::into)
            }
        })?,
        spawn("watch", &failure_sender, {
            let shared = Arc::clone(shared);
            move || watching::run(&shared.watches, &shared.machine).map_err(Into::into)
        })?,
        spawn("checkpoint", &failure_sender, move || checkpoint_writer.run().map_err(Into::into))?,
        spawn("space", &failure_sender, move || {
            let (space, shared, inputs, quota) = space_monitor_args;
            disk_space::watch(&space, &shared, &inputs, quota);
            Ok(())
        })?,
    ];
    Ok((threads, failures))
}

/// Drives `serving` and waits until a signal arrives, this member is removed, or a thread fails.
async fn wait_for_shutdown(
    serving: impl Future<Output = anyhow::Result<()>>,
    failures: &mut Failures,
    signals: &mut Signals,
    shared: &SharedState,
) -> anyhow::Result<ShutdownReason> {
    let mut members = shared.members.subscribe();
    let removed = members.wait_for(|view| view.removed_by.is_some());
    tokio::pin!(serving, removed);
    let mut served = false;
    loop {
        tokio::select! {
            result = &mut serving, if !served => {
                result?;
                served = true;
            }
            failure = failures.recv() => match failure {
                Some((thread, error)) => bail!(
                    "{error:#} (in the {thread} thread; this member stops so that it does not differ from \
                     the others)"
                ),
                None => bail!("all threads have ended"),
            },
            signal = signals.next() => return Ok(ShutdownReason::Signal(signal)),
            _ = &mut removed => return Ok(ShutdownReason::Removed),
        }
    }
}

fn is_https(url: &Url) -> bool {
    url.scheme() == crate::config::Scheme::Https
}

/// Starts a named thread that reports its error or panic to `failure_sender`.
fn spawn(
    name: &'static str,
    failure_sender: &mpsc::UnboundedSender<(&'static str, anyhow::Error)>,
    body: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<thread::JoinHandle<()>> {
    let failure_sender = failure_sender.clone();
    let run = move || {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(body));
        let error = match result {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => anyhow::anyhow!("a panic, see above"),
        };
        let _ = failure_sender.send((name, error));
    };
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .with_context(|| format!("cannot start the {name} thread"))
}

/// Publishes this member's attributes, as etcd does at every start, and then passes each client listener to
/// `serve`.
///
/// A member with data starts serving after [`QUORUM_WAIT`] even if publishing has not finished, so that a
/// cluster without a quorum can still be read.
async fn serve_when_published(
    config: &Config,
    api: ApiContext,
    listeners: Vec<(Listener, Vec<Url>)>,
    tls: Option<ServerTls>,
    has_data: bool,
    serve: impl Fn(Listener, ClientPort),
) -> anyhow::Result<()> {
    let api = Arc::new(api);
    let published = publish(config, &api.handle);
    tokio::pin!(published);
    let is_published = tokio::select! {
        () = &mut published => true,
        () = tokio::time::sleep(QUORUM_WAIT), if has_data => false,
    };
    if !is_published {
        tracing::warn!("no quorum is reachable: clients can read this member's local data, but cannot write");
    }
    let api_for_url = |url: &Url| {
        let is_loopback = url.listen_addr().is_some_and(|address| address.ip().is_loopback());
        let is_checked = is_loopback || config.host_check == HostCheck::Everywhere && url.socket().is_none();
        if is_https(url) || !is_checked {
            return Arc::clone(&api);
        }
        let browsers = BrowserPolicy { checks_hosts: true, ..(*api.browser_policy).clone() };
        Arc::new(ApiContext { browser_policy: Arc::new(browsers), ..(*api).clone() })
    };
    for (listener, urls) in listeners {
        for url in &urls {
            // A Unix socket is protected by its file permissions.
            if is_https(url) || url.socket().is_some() {
                tracing::info!(%url, "serving clients");
            } else {
                tracing::warn!(%url, "serving insecure client requests, this is strongly discouraged!");
            }
        }
        serve(listener, ClientPort::new(&urls, tls.as_ref(), api_for_url));
    }
    if !is_published {
        published.await;
    }
    tracing::info!("ready to serve client requests");
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot tell the service manager that this member is ready");
    }
    Ok(())
}

/// Publishes this member's name and client URLs to the cluster.
async fn publish(config: &Config, handle: &MemberHandle) {
    let client_urls: Vec<String> = config.advertise_client.iter().map(|url| url.text().to_owned()).collect();
    let member = handle.shared().member_id;
    let mut members = handle.shared().members.subscribe();
    loop {
        let command =
            Command::Publish { member, name: config.name.clone(), client_urls: client_urls.clone() };
        let published = async {
            while members.changed().await.is_ok() {
                let is_me = |listed: &Member| {
                    listed.id == member && listed.name == config.name && listed.client_urls == client_urls
                };
                if members.borrow_and_update().members.iter().any(is_me) {
                    break;
                }
            }
        };
        tokio::select! {
            answer = handle.propose(command, None, None) => match answer {
                Ok(_) => return,
                Err(error) => {
                    if let Some(Admitted { held_back }) = should_log(&error.cause) {
                        tracing::warn!(
                            why = error.cause,
                            held_back,
                            "waiting for a quorum of the members to register this member"
                        );
                    }
                }
            },
            // A new member may receive the entry as part of its first snapshot, in which case the proposal
            // gets no response.
            () = published => return,
        }
    }
}

/// Transfers leadership, and waits up to one election timeout for another member to become the leader.
async fn transfer_leadership(shared: &SharedState, inputs: &SyncSender<Input>, election: Duration) {
    let mut leadership = shared.leadership.subscribe();
    if shared.members.borrow().members.len() < 2 || !leadership.borrow().0.is_leader {
        return;
    }
    let _ = inputs.try_send(Input::TransferLeadership(None));
    let new_leader = leadership.wait_for(|(current, _)| !current.is_leader && current.leader != 0);
    if tokio::time::timeout(election, new_leader).await.is_err() {
        tracing::warn!("no other member has taken over leadership");
    }
}
