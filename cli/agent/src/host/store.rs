//! Handles the requests of `cli cluster` that access the store: reading the cluster's state, changing members
//! and subnet leases, revoking certificates, and transferring backups. It runs on a host and authenticates
//! with that host's `admin.pem`.

use std::{
    fs::File,
    io::{Read as _, Seek as _},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use cli_common::{
    backup::{backup_file, rotation},
    hosts::{self, Roster},
    member::{MEMBER_REQUEST_TIMEOUT, first_responder, range, roster_at},
    protection,
    run::{self, Output},
};
use cli_protocol::cluster::{
    files,
    store_wire::{Enforcement, Member, StoreChange, StoreState},
    wire::{Diagnosis, OpenedBackup, STEP_TIMEOUT},
};
use etcd_proto::etcdserverpb::{
    self as pb, Compare, DeleteRangeRequest, MemberAddRequest, MemberListRequest, MemberRemoveRequest,
    MemberUpdateRequest, PutRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op,
};
use futures_util::future::join_all;
use overlay_api::{
    config::EtcdApi,
    keys::{Condition, Keys, search},
    protection::{Acknowledgements, acknowledged_key},
    published, services,
    wire::{
        lease::{Lease, LeaseName, LeaseValue, TTL_S, lease_key, leases_dir},
        mesh::node_report::{NodeReport, reports_dir},
    },
};
use pki::identity::{CertificateIdentity, Revocation};
use store_client::{ClientError, Config, Node, TlsFiles, v3::Client};
use time::OffsetDateTime;
use tokio::time::timeout;

fn client(endpoints: Vec<String>) -> Result<Client> {
    client_as("admin", endpoints)
}

/// Returns a client that presents the host's certificate with this name.
pub(super) fn client_as(identity: &str, endpoints: Vec<String>) -> Result<Client> {
    let [cert, key] = files::certificate(identity);
    let tls = TlsFiles { ca: Some(files::CA.into()), cert: Some(cert.into()), key: Some(key.into()) };
    client_with(tls, endpoints)
}

pub(super) fn client_with(tls: TlsFiles, endpoints: Vec<String>) -> Result<Client> {
    Ok(Client::new(Config { endpoints, tls, dial_timeout: Duration::from_secs(2), ..Config::default() })?)
}

/// Runs a diagnostic command with the host's installed `cli`, whose release matches the host's overlayd.
pub(super) async fn diagnose(endpoints: &[String], diagnosis: Diagnosis) -> Result<Output> {
    let (args, is_json) = match diagnosis {
        Diagnosis::Health { is_json } => (&["health"][..], is_json),
        Diagnosis::Mesh => (&["ping-mesh"][..], true),
        Diagnosis::IfIsolated => (&["reach", "--if-isolated"][..], false),
        Diagnosis::StoreLog => {
            return Ok(Output {
                stdout: super::system::last_log_line("store").await.unwrap_or_default(),
                ..Output::default()
            });
        }
    };
    let settings = files::cli_settings(endpoints.join(",")).map(|(name, value)| format!("{name}={value}"));
    let cli = super::prefix::path(files::CLI);
    let mut command = vec!["/usr/bin/env"];
    command.extend(settings.iter().map(String::as_str));
    command.extend([&[cli.as_str()], args, &["-o", if is_json { "json" } else { "simple" }]].concat());
    run::output(&command, STEP_TIMEOUT).await
}

/// Waits, without a timeout, until the store has a quorum.
pub(super) async fn wait(endpoints: Vec<String>) -> Result<()> {
    let cluster = client(endpoints)?;
    while first_responder(&cluster, false).await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Saves a backup that stays on this host, and returns its path.
pub(super) async fn keep_backup(endpoints: Vec<String>) -> Result<PathBuf> {
    keep_backup_with(&client(endpoints)?).await
}

pub(super) async fn keep_backup_with(store: &Client) -> Result<PathBuf> {
    // Only Debian has this directory by default.
    std::fs::create_dir_all("/var/backups").context("/var/backups")?;
    // The name is unique: a command holds the host's lock, and takes longer than a second.
    let file = Path::new("/var/backups").join(files::backup_name(OffsetDateTime::now_utc()));
    backup_file::save(&file, store, store.v2()).await.map(|_| file)
}

/// Reads the roster (the host list), the network configuration and the status of each member. Without a
/// quorum, falls back to local reads and omits the network configuration.
pub(super) async fn read(endpoints: Vec<String>) -> Result<StoreState> {
    read_with(&client(endpoints)?, None).await
}

/// Returns the network's prefix according to the roster in this response.
fn prefix_in(roster: &pb::RangeResponse) -> String {
    let roster = roster.kvs.first().and_then(|found| Roster::parse(str::from_utf8(&found.value).ok()?).ok());
    roster.unwrap_or_default().choices.prefix().to_owned()
}

/// Works like [`read`]. `prefix` overrides the network's prefix in the roster.
pub(super) async fn read_with(cluster: &Client, prefix: Option<&str>) -> Result<StoreState> {
    let (has_quorum, (store, roster)) = match first_responder(cluster, false).await {
        Ok(answer) => (true, answer),
        Err(_) => (false, first_responder(cluster, true).await?),
    };
    let members = store.member_list(MemberListRequest { linearizable: has_quorum }).await?.members;
    let members = join_all(members.into_iter().map(|member| inspect(&store, member, has_quorum))).await;
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    let mut state = StoreState {
        has_quorum,
        roster: roster.kvs.first().map(|found| text(&found.value)),
        revision: roster.kvs.first().map_or(0, |found| found.mod_revision),
        members,
        ..StoreState::default()
    };
    if has_quorum {
        let prefix = prefix.map_or_else(|| prefix_in(&roster), str::to_owned);
        let network = search::find(&store, &prefix, EtcdApi::Auto).await?;
        let config = network.keys.get(&format!("{}/config", network.prefix)).await;
        state.network = node_if_found(config)?.and_then(|node| node.value);
        state.network_before =
            store.range(range(files::ROLLBACK_KEY, false)).await?.kvs.first().map(|found| text(&found.value));
        let (acknowledged, _) = network.keys.value(&acknowledged_key(&network.prefix)).await?;
        state.acknowledged = Acknowledgements::parse(&acknowledged.unwrap_or_default());
        state.services = services::store::read(&store, &prefix).await?;
        state.drains = Some(published::read_drains(&store, &prefix).await?);
        state.is_network_v2 = state.network.is_some() && matches!(network.keys, Keys::V2(_));
    }
    Ok(state)
}

async fn inspect(store: &Client, member: pb::Member, has_quorum: bool) -> Member {
    let pb::Member { id, name, peer_ur_ls: peer_urls, client_ur_ls: urls, .. } = member;
    let mut member = Member { id, name, peer_urls, ..Member::default() };
    let Some(url) = urls.first() else { return member };
    let status = timeout(MEMBER_REQUEST_TIMEOUT, store.status(url)).await.ok().and_then(Result::ok);
    // Another member may answer at that address by now.
    let Some(status) =
        status.filter(|status| status.header.as_ref().is_some_and(|header| header.member_id == id))
    else {
        return member;
    };
    member.is_leader = status.leader == id;
    member.is_serving = has_quorum && roster_at(store, url, false).await.is_ok();
    let revocations = timeout(MEMBER_REQUEST_TIMEOUT, store.v2().revocations(url)).await;
    member.refuses_v2_workers = matches!(&revocations, Ok(Ok(Some(list))) if !list.accepts_v2_workers);
    member.enforces = match revocations {
        Ok(Ok(Some(list))) if list.demands_certificates => {
            Enforcement::Revocations(list.revoked.iter().filter_map(|one| one.parse().ok()).collect())
        }
        Ok(Ok(Some(_))) => Enforcement::Nothing,
        Ok(Ok(None) | Err(_)) | Err(_) => Enforcement::Unknown,
    };
    if member.enforces == Enforcement::Nothing {
        match timeout(MEMBER_REQUEST_TIMEOUT, store.v2().ignores_client_ca(url)).await {
            Ok(Ok(ignores_client_ca)) => member.ignores_client_ca = ignores_client_ca,
            // An upgrade depends on the answer, and waits for a member that is not serving.
            Ok(Err(_)) | Err(_) => member.is_serving = false,
        }
    }
    member
}

/// A backup file that is being transferred in chunks to the administrator's machine.
#[derive(Default)]
pub(super) struct Backup(Option<File>);

impl Backup {
    /// The number of bytes per response.
    const CHUNK: u64 = 1 << 20;

    /// Saves a backup of one member to a temporary file. Returns whether a quorum confirmed that the member
    /// was up to date.
    pub(super) async fn save(&mut self, endpoints: Vec<String>) -> Result<bool> {
        let cluster = client(endpoints)?;
        let (is_current, (member, _)) = match first_responder(&cluster, false).await {
            Ok(answer) => (true, answer),
            Err(_) => (false, first_responder(&cluster, true).await?),
        };
        // Avoid /tmp, which may be a tmpfs.
        let mut file = tempfile::tempfile_in("/var/lib").context("/var/lib")?;
        backup_file::receive(file.try_clone()?, &member, member.v2(), |_| Ok(())).await?;
        file.rewind()?;
        self.0 = Some(file);
        Ok(is_current)
    }

    /// Opens the backup at `path`, or by default the newest intact daily backup.
    pub(super) fn open(&mut self, path: Option<PathBuf>) -> Result<OpenedBackup> {
        let folder = Path::new(rotation::BACKUP_DIR);
        let (path, skipped) = match path {
            Some(path) => (folder.join(path), Vec::new()),
            None => rotation::newest_intact(folder, OffsetDateTime::now_utc())?,
        };
        anyhow::ensure!(path.is_file(), "it has no file {}", path.display());
        self.0 = Some(File::open(&path).with_context(|| path.display().to_string())?);
        Ok(OpenedBackup { path: path.display().to_string(), skipped })
    }

    /// Returns the next chunk of the backup as base64, or an empty string at the end.
    pub(super) fn next_chunk(&mut self) -> Result<String> {
        let mut chunk = Vec::new();
        self.0.as_mut().context("no backup was saved")?.take(Self::CHUNK).read_to_end(&mut chunk)?;
        Ok(BASE64_STANDARD.encode(chunk))
    }
}

/// Applies a change to the store. Returns `false` if the change's precondition does not hold.
pub(super) async fn change(endpoints: Vec<String>, change: StoreChange) -> Result<bool> {
    let cluster = client(endpoints)?;
    let (store, roster) =
        first_responder(&cluster, false).await.context("the store is not accepting writes")?;
    let prefix = prefix_in(&roster);
    let config_key = format!("{prefix}/config");
    match change {
        StoreChange::Roster { json, revision } => return put_if(&store, hosts::KEY, json, revision).await,
        StoreChange::Network { config } => return put_if(&store, &config_key, config, 0).await,
        StoreChange::ReplaceNetwork { from, to, ends } => {
            let keys = search::find(&store, &prefix, EtcdApi::Auto).await?.keys;
            let stored = keys.get(&config_key).await?.node.unwrap_or_default();
            if stored.value.as_ref() != Some(&to) {
                if stored.value != Some(from) {
                    return Ok(false);
                }
                keys.put(&config_key, to, None, Condition::Unchanged(stored.modified_index)).await?;
            }
            protection::acknowledge(&store, &prefix, &ends).await?;
        }
        StoreChange::KeepAcknowledgements { acknowledged } => {
            protection::update(&store, &prefix, |stored| stored.merge(&acknowledged)).await?;
        }
        StoreChange::KeepServices { services, is_own_backup, drains } => {
            if let Some(drains) = drains {
                published::write_drains(&store, &prefix, &drains).await?;
            }

            let restored = services::store::read(&store, &prefix).await?;
            let wanted = services.after_restore(&restored, is_own_backup);
            return Ok(services::store::replace(&store, &prefix, &restored, &wanted).await?);
        }
        StoreChange::NetworkBefore { json: Some(json) } => {
            return put_if(&store, files::ROLLBACK_KEY, json, 0).await;
        }
        StoreChange::NetworkBefore { json: None } => {
            store
                .delete_range(DeleteRangeRequest {
                    key: files::ROLLBACK_KEY.into(),
                    ..DeleteRangeRequest::default()
                })
                .await?;
        }
        StoreChange::AddMember { peer_url } => {
            if members(&store).await?.iter().any(|member| member.peer_ur_ls.contains(&peer_url)) {
                return Ok(false);
            }
            store.member_add(MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: false }).await?;
        }
        StoreChange::RemoveMember { id } => {
            if members(&store).await?.iter().all(|member| member.id != id) {
                return Ok(false);
            }
            store.member_remove(MemberRemoveRequest { id }).await?;
        }
        StoreChange::MoveMember { from, to } => {
            let found = members(&store).await?.into_iter().find(|member| member.peer_ur_ls.contains(&from));
            let Some(member) = found else { return Ok(false) };
            store.member_update(MemberUpdateRequest { id: member.id, peer_ur_ls: vec![to] }).await?;
        }
        StoreChange::MoveLeases { from, to } => move_leases(&store, &prefix, from, to).await?,
        StoreChange::Revoke { revocations } => revoke(&store, &revocations).await?,
        StoreChange::DeleteLeases { address, certificates } => {
            delete_leases(&store, &prefix, address, &certificates).await?;
        }
    }
    Ok(true)
}

async fn members(store: &Client) -> Result<Vec<pb::Member>> {
    Ok(store.member_list(MemberListRequest { linearizable: true }).await?.members)
}

/// Writes a key if its modification revision is `revision`. 0 means that the key must not exist.
async fn put_if(store: &Client, key: &str, value: String, revision: i64) -> Result<bool> {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let put = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
    Ok(store.txn(TxnRequest { compare: vec![compare], success, failure: Vec::new() }).await?.succeeded)
}

/// Revokes certificates through the first member whose release supports revocation.
async fn revoke(store: &Client, revocations: &[Revocation]) -> Result<()> {
    for url in members(store).await?.into_iter().flat_map(|member| member.client_ur_ls) {
        if matches!(timeout(MEMBER_REQUEST_TIMEOUT, store.v2().revocations(&url)).await, Ok(Ok(Some(_)))) {
            let member = store.with_endpoints(&[url])?;
            for revocation in revocations {
                member.v2().revoke(&revocation.to_string()).await?;
            }
            return Ok(());
        }
    }
    bail!("no reachable member supports certificate revocation")
}

fn node_if_found(response: Result<store_client::Response, ClientError>) -> Result<Option<Node>> {
    match response {
        Ok(response) => Ok(response.node),
        Err(error) if error.is_key_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Moves a host's newest subnet lease from the address `from` to `to`, so that overlayd, which finds its
/// lease by address, keeps its subnet. All other leases with either address are deleted.
async fn move_leases(store: &Client, prefix: &str, from: IpAddr, to: IpAddr) -> Result<()> {
    let network = search::find(store, prefix, EtcdApi::Auto).await?;
    let leases = network.keys.leases(&network.prefix).await?.leases;
    let has_address =
        |lease: &Lease, address| lease.value.lost_address().unwrap_or(lease.value.public_ip) == address;
    let Some(newest) =
        leases.iter().filter(|lease| has_address(lease, from)).max_by_key(|lease| lease.modified_index)
    else {
        return Ok(());
    };
    // overlayd would take any lease with its address, such as one of the address's last owner, and so change
    // its subnet.
    for other in leases
        .iter()
        .filter(|lease| lease.name() != newest.name() && (has_address(lease, from) || has_address(lease, to)))
    {
        published::forget_host(store, &network.prefix, &other.name()).await?;
        network.keys.delete(&lease_key(&network.prefix, other.name()), other.modified_index).await?;
    }
    let key = lease_key(&network.prefix, newest.name());
    let value = LeaseValue { public_ip: to, ..newest.value.clone() };
    network
        .keys
        .put(&key, value.to_json(), newest.ttl_s.map(|_| TTL_S), Condition::Unchanged(newest.modified_index))
        .await?;
    Ok(())
}

/// Deletes a host's DNS records, subnet leases and reports.
pub(super) async fn delete_leases(
    store: &Client,
    prefix: &str,
    address: IpAddr,
    certificates: &[Revocation],
) -> Result<()> {
    let network = search::find(store, prefix, EtcdApi::Auto).await?;
    let list = async |dir: String| {
        anyhow::Ok(node_if_found(network.keys.list(&dir, false).await)?.unwrap_or_default().nodes)
    };
    let leases = list(leases_dir(&network.prefix)).await?;
    let reports = list(reports_dir(&network.prefix)).await?;
    let keys = keys_of_host(&leases, &reports, address, certificates);
    // Delete the host's DNS records before its leases, because only the leases identify which records belong
    // to the host.
    let dir = leases_dir(&network.prefix);
    for lease in
        keys.iter().filter_map(|key| LeaseName::parse(key.strip_prefix(&dir)?.trim_start_matches('/')))
    {
        published::forget_host(store, &network.prefix, &lease).await?;
    }
    for key in keys {
        match network.keys.delete_all(key).await {
            Err(error) if !error.is_key_not_found() => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the keys of a host's subnet leases, followed by the keys of its reports. Reports are also matched
/// by certificate, because in earlier releases overlayd chose its own address, which only its report shows.
fn keys_of_host<'a>(
    leases: &'a [Node],
    reports: &'a [Node],
    address: IpAddr,
    certificates: &[Revocation],
) -> Vec<&'a str> {
    let has_certificate = |report: &NodeReport| {
        let der = report.certificate.as_ref().and_then(|text| BASE64_STANDARD.decode(text).ok());
        let identity = der.and_then(|der| CertificateIdentity::from_der(&der).ok());
        identity.is_some_and(|identity| identity.revocations().any(|one| certificates.contains(&one)))
    };
    let reports: Vec<(&str, NodeReport)> = reports
        .iter()
        .filter_map(|node| Some((node.key.as_str(), serde_json::from_str(node.value.as_ref()?).ok()?)))
        .filter(|(_, report): &(&str, NodeReport)| report.public_ip == address || has_certificate(report))
        .collect();
    let belongs_to_host = |node: &&Node| {
        let lease = node.value.as_ref().and_then(|value| LeaseValue::parse(value).ok());
        let holder = lease.map(|lease| lease.lost_address().unwrap_or(lease.public_ip));
        holder == Some(address) || reports.iter().any(|(_, report)| holder == Some(report.public_ip))
    };
    let leases = leases.iter().filter(belongs_to_host).map(|node| node.key.as_str());
    leases.chain(reports.iter().map(|(key, _)| *key)).collect()
}
