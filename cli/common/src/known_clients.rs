//! Merges the members' tables of clients into the list of the clients that use the store at present. Only
//! the functions that read a [`MemberTable`] perform I/O.
//!
//! Times become ages, which can be compared even if the members' clocks differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use pki::identity::{HostId, Revocation};
use serde::{Deserialize, Serialize};
pub use store_client::clients::{
    COMPLETE_AFTER, Certificate, ClientId, ClientRecord, ClientTable, Incomplete, KNOWN_FOR, Listener,
    Refusal, RefusalReason,
};
use store_client::{Client, ClientError};
use tokio::time::timeout;

use crate::{
    member::MEMBER_REQUEST_TIMEOUT,
    output::{distinguished_name, name},
    section::{english_list, grouped, plural},
};

/// The result of asking a member for its table of clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberTable {
    Read(Box<ClientTable>),
    /// The member's release keeps no table.
    Missing,
    /// The member does not respond, or does not show its table to this client.
    #[default]
    Unreadable,
}

impl MemberTable {
    /// Asks the member at this client URL.
    pub async fn read(client: &Client, url: &str) -> Self {
        Self::receive(client.client_table(url)).await
    }

    /// Asks only for the entries that may show a client that is locked out.
    pub async fn read_refused(client: &Client, url: &str) -> Self {
        Self::receive(client.refused_clients(url)).await
    }

    async fn receive(request: impl Future<Output = Result<Option<ClientTable>, ClientError>>) -> Self {
        match timeout(MEMBER_REQUEST_TIMEOUT, request).await {
            Ok(Ok(Some(table))) => Self::Read(Box::new(table)),
            Ok(Ok(None)) => Self::Missing,
            Ok(Err(_)) | Err(_) => Self::Unreadable,
        }
    }

    pub fn contents(&self) -> Option<&ClientTable> {
        match self {
            Self::Read(table) => Some(table),
            Self::Missing | Self::Unreadable => None,
        }
    }

    /// Returns why a client may be missing from this table.
    fn doubt(&self) -> Option<String> {
        Some(match self {
            Self::Unreadable => "cannot be read".to_owned(),
            Self::Missing => "does not exist before `cli cluster upgrade`".to_owned(),
            Self::Read(table) => match table.incomplete()? {
                Incomplete::TooYoung(_) => "is too young to know a weekly job".to_owned(),
                Incomplete::Dropped => "has been full".to_owned(),
                Incomplete::Gap(length) => format!("has a gap of {}", rough(length)),
            },
        })
    }
}

/// Returns why a client may be missing from the members' tables, or `None` if none can be. Each table comes
/// with the printable name of its member.
pub fn doubts(tables: &[(String, MemberTable)]) -> Option<String> {
    if tables.is_empty() {
        return Some("the table of clients cannot be read while the store is down".to_owned());
    }

    let doubts: BTreeMap<_, Vec<_>> =
        grouped(tables.iter().filter_map(|(name, table)| Some((table.doubt()?, name))));
    if doubts.is_empty() {
        return None;
    }
    let reasons: Vec<_> =
        doubts.iter().map(|(why, names)| format!("{why} on {}", english_list(names))).collect();
    Some(format!("the table of clients {}", reasons.join(", and ")))
}

/// The machine from which a client connects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Address(IpAddr),
    /// The host of the member with this name, through the loopback interface or a Unix socket.
    Local(String),
}

/// A client that a member has admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownClient {
    pub origin: Origin,
    pub certificate: Option<Certificate>,
    pub program: Option<String>,
    pub uses_tls: bool,
    pub is_proxy: bool,
    /// The names of the members that have admitted it.
    pub members: BTreeSet<String>,
    pub is_connected: bool,
    pub since_first_seen: Duration,
    pub since_last_seen: Duration,
    since_admitted: Duration,
    /// The refusal of its latest attempt to connect or to log in, if that has failed.
    pub refusal: Option<KnownRefusal>,
}

/// The latest refusal of a known client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownRefusal {
    pub member: String,
    pub age: Duration,
    pub reason: RefusalReason,
    pub message: String,
    /// How often in a row the member has refused it for this reason.
    pub count: u64,
}

impl KnownClient {
    /// Returns whether this is `cli` or overlayd.
    pub fn is_weft(&self) -> bool {
        self.program.as_deref() == Some("weft") && !self.is_proxy
    }

    /// Returns the entries of the revocation list that would lock it out.
    pub fn revocations(&self) -> impl Iterator<Item = Revocation> {
        let texts = self.certificate.iter().flat_map(|certificate| &certificate.revoked_by);
        texts.filter_map(|text| text.parse().ok())
    }

    /// Returns the host to which `cli cluster` has issued its certificate.
    pub fn host(&self) -> Option<HostId> {
        self.revocations().find_map(|revocation| match revocation {
            Revocation::Host(id) => Some(id),
            Revocation::Key(_) => None,
        })
    }

    pub fn common_name(&self) -> Option<&str> {
        self.certificate.as_ref()?.common_name.as_deref()
    }

    /// Returns a printable name, such as `grpc-go with CN=etcd at 192.0.2.7`.
    pub fn name(&self) -> String {
        let program = match &self.program {
            _ if self.is_proxy => "a proxy".into(),
            Some(program) => name(program),
            None => "a client".into(),
        };
        let certificate = match &self.certificate {
            Some(certificate) => format!("with {}", distinguished_name(&certificate.subject)),
            None => "without a certificate".to_owned(),
        };
        match &self.origin {
            Origin::Address(address) => format!("{program} {certificate} at {address}"),
            Origin::Local(member) => format!("{program} {certificate} on the host of {member}"),
        }
    }

    fn merge(mut self, other: Self) -> Self {
        self.members.extend(other.members);
        self.is_connected |= other.is_connected;
        self.since_first_seen = self.since_first_seen.max(other.since_first_seen);
        self.since_last_seen = self.since_last_seen.min(other.since_last_seen);
        self.since_admitted = self.since_admitted.min(other.since_admitted);
        self.refusal = self.refusal.into_iter().chain(other.refusal).min_by_key(|refusal| refusal.age);
        self
    }
}

/// Formats a client as in `grpc-go with CN=etcd at 192.0.2.7 (connected)`.
impl fmt::Display for KnownClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_connected {
            write!(f, "{} (connected)", self.name())
        } else {
            write!(f, "{} (last seen {} ago)", self.name(), rough(self.since_last_seen))
        }
    }
}

/// Formats a duration in its largest unit.
pub fn rough(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => plural(seconds / 86_400, "day"),
    }
}

/// Returns the clients that the members have seen within [`KNOWN_FOR`], once for each of their certificates.
/// The members are given by their printable names.
pub fn seen_clients<'a>(tables: impl IntoIterator<Item = (&'a str, &'a MemberTable)>) -> Vec<KnownClient> {
    let seen = tables.into_iter().flat_map(|(member, table)| match table {
        MemberTable::Read(table) => clients_of(member, table),
        MemberTable::Missing | MemberTable::Unreadable => Vec::new(),
    });
    let identity = |client: &KnownClient| {
        let KnownClient { origin, certificate, program, uses_tls, is_proxy, .. } = client;
        (origin.clone(), certificate.clone(), program.clone(), *uses_tls, *is_proxy)
    };
    let sightings: BTreeMap<_, Vec<_>> = grouped(seen.map(|client| (identity(&client), client)));
    let merged = sightings.into_values().filter_map(|same| same.into_iter().reduce(KnownClient::merge));

    let mut clients: Vec<KnownClient> = merged.collect();
    for client in &mut clients {
        client.refusal.take_if(|refusal| refusal.age >= client.since_admitted);
    }
    clients
}

/// Leaves out the former certificates of the clients that have got a new one.
pub fn current_clients(seen: &[KnownClient]) -> Vec<&KnownClient> {
    // A client keeps these when it gets a new certificate.
    let role = |client: &KnownClient| {
        (
            client.origin.clone(),
            client.program.clone(),
            client.common_name().map(str::to_owned),
            client.uses_tls,
        )
    };
    let roles: BTreeMap<_, Vec<_>> = grouped(seen.iter().map(|client| (role(client), client)));

    roles.values().flat_map(|clients| without_replaced(clients)).collect()
}

/// Lets each certificate replace at most one of the others, because several programs may share a role.
fn without_replaced<'a>(clients: &[&'a KnownClient]) -> Vec<&'a KnownClient> {
    // Returns the gap between the end of the best predecessor and the beginning of `new`, and its index.
    let predecessor = |new: &KnownClient, remaining: &[&KnownClient]| {
        // Two jobs with the same name take turns, whereas a replaced certificate is never used again.
        let ended = remaining.iter().enumerate().filter(|(_, old)| {
            !old.is_connected
                && old.since_admitted > new.since_first_seen
                && old.certificate != new.certificate
        });
        ended.map(|(index, old)| (old.since_last_seen.abs_diff(new.since_first_seen), index)).min()
    };

    // The best fit chooses first, so that an unrelated certificate cannot take its predecessor.
    let mut successors = clients.to_vec();
    successors.sort_by_cached_key(|new| predecessor(new, clients));

    let mut remaining = clients.to_vec();
    for new in successors {
        if let Some((_, index)) = predecessor(new, &remaining) {
            remaining.remove(index);
        }
    }
    remaining
}

fn clients_of(member: &str, table: &ClientTable) -> Vec<KnownClient> {
    let age = |time_ms: u64| Duration::from_millis(table.now_ms.saturating_sub(time_ms));

    // A client rejects the member's certificate before it presents its own, so only its address is known.
    let rejects = |record: &&ClientRecord| {
        record.last_refusal.as_ref().is_some_and(|refusal| refusal.reason == RefusalReason::RejectsMember)
    };
    let rejections: BTreeMap<_, _> = table
        .clients
        .iter()
        .filter(rejects)
        .map(|record| ((record.id.address, &record.id.listener), record))
        .collect();

    let admissions: BTreeMap<_, BTreeSet<_>> = grouped(
        table.clients.iter().map(|record| ((record.id.address, &record.id.program), record.last_admitted_ms)),
    );

    let mut clients = Vec::new();
    for record @ ClientRecord { id, .. } in &table.clients {
        let Some(last_seen_ms) = record.last_seen_ms else { continue };
        let is_connected = record.connections > 0;
        // No change of certificates or members affects a plaintext port for metrics.
        let is_scraper = id.listener.is_metrics_only && !id.listener.is_tls;
        let is_transient = id.certificate.as_ref().is_some_and(Certificate::is_transient);
        if is_scraper || is_transient || !is_connected && age(last_seen_ms) > KNOWN_FOR {
            continue;
        }

        let mut refused = vec![record];
        if !is_connected && let Some(rejection) = rejections.get(&(id.address, &id.listener)) {
            // If this program has since connected from there, the rejection was probably its own, and is
            // over.
            let admitted_ms = admissions[&(id.address, &id.program)].last().copied().flatten();
            if rejection.last_refusal.as_ref().map(|refusal| refusal.at_ms) > admitted_ms {
                refused.push(rejection);
            }
        }
        let refusals = refused.into_iter().filter_map(|record| {
            let Refusal { at_ms, reason, message } = record.last_refusal.clone()?;
            Some(KnownRefusal {
                member: member.to_owned(),
                age: age(at_ms),
                reason,
                message,
                count: record.refusals,
            })
        });

        clients.push(KnownClient {
            origin: match id.address {
                Some(address) if !address.is_loopback() => Origin::Address(address),
                Some(_) | None => Origin::Local(member.to_owned()),
            },
            certificate: id.certificate.clone(),
            program: id.program.clone(),
            uses_tls: id.listener.is_tls,
            is_proxy: id.is_proxy,
            members: BTreeSet::from([member.to_owned()]),
            is_connected,
            since_first_seen: age(record.first_seen_ms),
            since_last_seen: age(last_seen_ms),
            since_admitted: age(record.last_admitted_ms.unwrap_or(last_seen_ms)),
            refusal: refusals.min_by_key(|refusal| refusal.age),
        });
    }
    clients
}

/// Builds entries and tables for the tests of the crates that use this module.
pub mod samples {
    use super::{Certificate, ClientId, ClientRecord, ClientTable, IpAddr, Listener, MemberTable};

    pub const DAY_MS: u64 = 86_400_000;
    /// The time at which [`table`] is read.
    pub const NOW_MS: u64 = 100 * DAY_MS;

    /// Returns the entry of a client that has connected once, at `seen_ms`.
    pub fn record(program: &str, common_name: &str, address: [u8; 4], seen_ms: u64) -> ClientRecord {
        let certificate = Certificate {
            fingerprint: seen_ms.to_string(),
            subject: format!("CN={common_name}"),
            common_name: Some(common_name.to_owned()),
            serial: String::new(),
            issuer: "CN=etcd CA".to_owned(),
            issuer_key_id: None,
            expires_ms: u64::MAX,
            revoked_by: Vec::new(),
            is_worker: false,
        };
        let url = "https://0.0.0.0:2379".to_owned();
        ClientRecord {
            id: ClientId {
                address: Some(IpAddr::from(address)),
                listener: Listener { url, address: None, is_tls: true, is_metrics_only: false },
                certificate: Some(certificate),
                is_proxy: false,
                program: Some(program.to_owned()),
                user: None,
            },
            first_seen_ms: seen_ms,
            last_seen_ms: Some(seen_ms),
            last_admitted_ms: Some(seen_ms),
            connections: 0,
            watches: 0,
            requests: 1,
            received_bytes: 0,
            sent_bytes: 0,
            refusals: 0,
            last_refusal: None,
        }
    }

    /// Returns a complete table.
    pub fn table(clients: &[ClientRecord]) -> MemberTable {
        let clients = clients.to_vec();
        MemberTable::Read(Box::new(ClientTable { now_ms: NOW_MS, clients, ..ClientTable::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        samples::{DAY_MS, NOW_MS, record, table},
        *,
    };

    fn backup(days_ago: u64) -> ClientRecord {
        record("grpc-go", "backup", [10, 0, 0, 9], NOW_MS - days_ago * DAY_MS)
    }

    fn names(records: &[ClientRecord]) -> Vec<String> {
        current_clients(&seen_clients([("web1", &table(records))])).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_recent_users_of_the_store_are_known() {
        assert_eq!(names(&[backup(30)]), ["grpc-go with CN=backup at 10.0.0.9 (last seen 30 days ago)"]);

        let stranger = ClientRecord { last_seen_ms: None, ..backup(1) };
        let mut scraper = backup(1);
        scraper.id.listener.is_metrics_only = true;
        scraper.id.listener.is_tls = false;
        let operator = record("weft", "admin, OU=weft-cli", [10, 0, 0, 9], NOW_MS);
        for unknown in [backup(36), stranger, scraper, operator] {
            assert_eq!(names(&[unknown]), [""; 0]);
        }
    }

    #[test]
    fn new_certificate_replaces_the_old_one_unless_that_is_still_in_use() {
        assert_eq!(names(&[backup(7), backup(3)]), names(&[backup(3)]));

        let connected = ClientRecord { connections: 1, ..backup(7) };
        let used_again = ClientRecord { last_admitted_ms: Some(NOW_MS), ..backup(7) };
        let other_name = record("grpc-go", "calico", [10, 0, 0, 9], NOW_MS - 7 * DAY_MS);
        for in_use in [connected, used_again, other_name] {
            assert_eq!(names(&[in_use, backup(3)]).len(), 2);
        }
    }

    #[test]
    fn new_certificate_replaces_only_the_one_that_fits_best() {
        let old_server = ClientRecord { last_seen_ms: Some(NOW_MS - DAY_MS), ..backup(20) };
        let new_server = ClientRecord { connections: 1, ..backup(1) };
        let job = backup(4);

        assert_eq!(
            names(&[old_server, job, new_server]),
            [
                "grpc-go with CN=backup at 10.0.0.9 (last seen 4 days ago)",
                "grpc-go with CN=backup at 10.0.0.9 (connected)"
            ]
        );
        assert_eq!(names(&[backup(9), backup(7), backup(6), backup(3)]), names(&[backup(3)]));
    }

    #[test]
    fn members_with_different_clocks_agree_on_a_client() {
        let behind =
            ClientTable { now_ms: NOW_MS - 5 * DAY_MS, clients: vec![backup(7)], ..Default::default() };
        let clients =
            seen_clients([("web1", &table(&[backup(7)])), ("web2", &MemberTable::Read(Box::new(behind)))]);

        assert_eq!(clients.len(), 1);
        assert_eq!(clients[0].members.len(), 2);
        assert_eq!(rough(clients[0].since_last_seen), "2 days");
    }

    #[test]
    fn text_from_a_client_is_quoted() {
        let name = &names(&[record("x;y", "`reboot`", [127, 0, 0, 1], NOW_MS)])[0];
        assert_eq!(name, "\"x;y\" with \"CN=`reboot`\" on the host of web1 (last seen 0 s ago)");
    }
}
