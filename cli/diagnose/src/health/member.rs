//! Checks one store member for `cli health`: queries its advertised client URLs, and records its health,
//! alarms, certificates, clock offset and disk latency.

use std::time::Duration;

use cli_common::{connect, hosts, known_clients::MemberTable, output};
use store_client::{Alarm, Client, ClientError, Member};
use time::OffsetDateTime;
use tokio::time::{Instant, sleep};

use super::{certificates::CertificateUse, clocks, credentials, tls_files};

/// The reason for skipping a plaintext URL when the given endpoints use TLS.
pub(super) const SKIPPED_PLAINTEXT: &str = "skipped, because it does not use https, unlike --endpoints";
/// The reason for skipping an advertised Unix socket.
pub(super) const SKIPPED_SOCKET: &str =
    "skipped, because it is a Unix socket: on the member's host, pass it to --endpoints";

/// The reason for skipping a Unix socket that belongs to another member. This happens when all hosts use the
/// same socket path.
pub(super) const SKIPPED_OTHER_SOCKET: &str =
    "skipped, because this Unix socket belongs to another member here: run this command on the member's host";

/// Returns whether `why` is one of the reasons for skipping a URL.
pub(super) fn is_skip_reason(why: &str) -> bool {
    [SKIPPED_PLAINTEXT, SKIPPED_SOCKET, SKIPPED_OTHER_SOCKET].contains(&why)
}

/// Whether a member is healthy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum MemberHealth {
    /// The member reported that it is healthy, at this URL.
    Healthy(String),
    /// The member reported that it is not healthy, at this URL.
    Unhealthy(String),
    /// No URL answered, or the member advertises none because it has not started yet.
    #[default]
    Unreachable,
}

/// The result of checking one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberCheck {
    pub(super) member: Member,
    pub(super) status: MemberHealth,
    /// The alarms that the member reports, its own and those of other members.
    pub(super) alarms: Vec<Alarm>,
    /// The reason that the member gives for being unhealthy; empty if it is healthy.
    pub(super) reason: String,
    /// The URLs that did not respond or that reach another member, each with the error.
    pub(super) failures: Vec<(String, String)>,
    /// The ID of another member that responded at one of this member's URLs and reported itself healthy.
    pub(super) healthy_instead: Option<String>,
    /// The certificates presented at the member's client URLs, in DER.
    pub(super) certificates: Vec<Vec<u8>>,
    /// The certificate that the member presents to its peers.
    pub(super) peer_certificate: Option<Vec<u8>>,
    /// The errors with which the member fails to load its TLS files again.
    pub(super) tls_errors: Vec<String>,
    /// The number of seconds by which the member's clock is ahead of this machine's.
    pub(super) ahead_s: Option<i64>,
    /// The time that the member's disk takes to persist a write.
    pub(super) save_time_ms: Option<u64>,
    pub(super) data_memory: Option<store_client::DataMemory>,
    /// Whether the member admits clients without a certificate, although it has a client CA.
    pub(super) ignores_client_ca: bool,
    /// The clients that the member has seen, as far as [`super::client_tables`] has read them.
    pub(super) clients: MemberTable,
    /// The release of Weft that the member runs, if it reports one.
    pub(super) release: Option<String>,
}

impl MemberCheck {
    /// Creates the result for a member that has not responded yet.
    pub(super) fn new(member: Member) -> Self {
        Self { member, ..Self::default() }
    }

    /// Returns whether all of the member's URLs were skipped, so that its health is unknown.
    pub(super) fn was_skipped(&self) -> bool {
        self.all_failures_match(is_skip_reason)
    }

    /// Returns what `cli` lacks for asking this member, if that is why the member's health is unknown.
    pub(super) fn missing_credential(&self) -> Option<credentials::Missing> {
        if self.status != MemberHealth::Unreachable {
            return None;
        }
        self.failures.iter().find_map(|(_, why)| credentials::Missing::of(why))
    }

    /// Returns whether the member reports an alarm about itself, which is enough to make it unhealthy.
    pub(super) fn has_own_alarm(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.member == self.member.id)
    }

    /// Returns whether the member is unreachable and the error of every URL satisfies `predicate`.
    pub(super) fn all_failures_match(&self, predicate: impl Fn(&str) -> bool) -> bool {
        self.status == MemberHealth::Unreachable
            && !self.failures.is_empty()
            && self.failures.iter().all(|(_, why)| predicate(why))
    }

    /// Returns the member's display name for the report.
    pub(super) fn name(&self) -> String {
        let Member { id, name, .. } = &self.member;
        format!("member {}", output::name(if name.is_empty() { id } else { name }))
    }

    /// Returns whether the member serves clients at this address.
    pub(super) fn is_at(&self, address: std::net::IpAddr) -> bool {
        let host = if address.is_ipv6() { format!("//[{address}]:") } else { format!("//{address}:") };
        self.member.client_urls.iter().any(|url| url.contains(&host))
    }

    /// Returns the certificates of the member's client port, plus its peer certificate if that is different.
    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateUse> {
        let used = |port, der: &Vec<u8>| CertificateUse { by: self.name() + port, der: der.clone() };
        let other = self.peer_certificate.as_ref().filter(|der| !self.certificates.contains(der));
        let other = other.map(|der| used(" (peer port)", der));
        self.certificates.iter().map(move |der| used("", der)).chain(other)
    }

    /// Replaces the member's name with its host's name from the inventory. A member keeps its name when its
    /// host is renamed, but the rest of the report uses host names.
    pub(super) fn use_host_name(&mut self, roster: &[hosts::Host]) {
        let is_member_host =
            |host: &&hosts::Host| self.member.client_urls.contains(&hosts::client_url(host.reached_at()));
        if let Some(host) = roster.iter().find(is_member_host) {
            self.member.name.clone_from(&host.name);
        }
    }
}

/// Returns the entry of `endpoints` at which this member responds, if Unix sockets are involved.
///
/// The advertised URLs are unreliable in that case. A member that serves on a socket may advertise a URL
/// where nothing listens, and an advertised socket may be on another host.
async fn find_socket_endpoint<'a>(
    client: &Client,
    member: &Member,
    endpoints: &'a [String],
) -> Option<&'a String> {
    let urls = &member.client_urls;
    let has_only_sockets = !urls.is_empty() && urls.iter().all(|url| connect::is_socket(url));
    for url in endpoints.iter().filter(|url| has_only_sockets || connect::is_socket(url)) {
        if client.identity(url).await.is_ok_and(|identity| identity.member.as_ref() == Some(&member.id)) {
            return Some(url);
        }
    }
    None
}

/// Checks a member, and retries an unhealthy one until `grace` has passed.
///
/// A member reports itself unhealthy after one second without a quorum, which an election or a busy host can
/// cause. A member with an alarm of its own is not retried.
pub(super) async fn check(client: &Client, member: Member, grace: Duration) -> MemberCheck {
    const RETRY_DELAY: Duration = Duration::from_millis(500);
    let deadline = Instant::now() + grace;
    loop {
        let check = check_once(client, member.clone()).await;
        let may_recover = matches!(check.status, MemberHealth::Unhealthy(_)) && !check.has_own_alarm();
        if !may_recover || Instant::now() + RETRY_DELAY >= deadline {
            return check;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Queries the member's URLs in order until it responds.
async fn check_once(client: &Client, member: Member) -> MemberCheck {
    let endpoints = client.endpoints();
    let urls = match find_socket_endpoint(client, &member, &endpoints).await {
        Some(url) => vec![url.clone()],
        None => member.client_urls.clone(),
    };
    let mut check = MemberCheck::new(member);
    for url in urls {
        if let Some(unused) = connect::why_not_used(&url, &endpoints) {
            let why = match unused {
                connect::UnusableUrl::Plaintext => SKIPPED_PLAINTEXT,
                connect::UnusableUrl::Socket => SKIPPED_SOCKET,
            };
            check.failures.push((url, why.to_owned()));
            continue;
        }
        let answers = async {
            let health = client.health(&url).await?;
            Ok((health, client.identity(&url).await.unwrap_or_default(), OffsetDateTime::now_utc()))
        };
        let (answers, presented) = tokio::join!(answers, client.presented_certificates(&url));
        check.certificates.extend(presented.unwrap_or_default().into_iter().next());
        let (health, identity, now) = match answers {
            Ok(answers) => answers,
            Err(error) => {
                check.failures.push((url, reason(error)));
                continue;
            }
        };
        if let Some(other) = identity.member.filter(|id| *id != check.member.id) {
            let why = if connect::is_socket(&url) {
                SKIPPED_OTHER_SOCKET.to_owned()
            } else {
                format!(
                    "the member {other} answers there: correct --advertise-client-urls of {}, or the proxy \
                     or DNS name in between",
                    check.name()
                )
            };
            check.failures.push((url, why));
            check.healthy_instead = health.healthy.then_some(other);
            continue;
        }
        check.peer_certificate = identity.peer_certificate;
        check.save_time_ms = identity.save_time_ms;
        check.data_memory = identity.data_memory;
        check.ahead_s = identity.date.and_then(|date| clocks::ahead_s(&date, now));
        check.release = client.release(&url).await.unwrap_or_default();
        check.tls_errors = tls_files::errors(client, &url).await;
        if url.starts_with("https:") {
            check.ignores_client_ca = client.ignores_client_ca(&url).await.unwrap_or_default();
        }
        check.status = if health.healthy { MemberHealth::Healthy(url) } else { MemberHealth::Unhealthy(url) };
        check.alarms = health.alarms;
        check.reason = health.reason;
        break;
    }
    check
}

/// Returns the error message without the URL, which the caller prints separately.
pub(super) fn reason(error: ClientError) -> String {
    match error {
        ClientError::Unavailable { attempts } => {
            attempts.into_iter().map(|(_, why)| why).collect::<Vec<_>>().join("; ")
        }
        ClientError::Config { field: "tls.ca", .. } => credentials::NO_CA.to_owned(),
        other => other.to_string(),
    }
}
