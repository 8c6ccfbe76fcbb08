//! One member of the store: asks it at the URLs that it advertises, and keeps what it answered.

use std::time::Duration;

use cli_common::{connect, hosts, output};
use store_client::{Alarm, Client, ClientError, Member};
use time::OffsetDateTime;
use tokio::time::{Instant, sleep};

use super::{certificates::CertificateUse, clocks};

/// Why a URL was left alone.
pub(super) const NOT_ASKED: &str = "not asked, because it is not https like the --endpoints";
/// Why a member is not asked at the Unix socket that it advertises.
pub(super) const SOCKET_NOT_ASKED: &str =
    "not asked, because it is a Unix socket: on the member's host, name it with --endpoints";

/// The same where each host has its member at one path.
pub(super) const SOCKET_OF_ANOTHER: &str =
    "not asked, because another member has this Unix socket here: run this command on the member's host";

/// Whether this is one of the reasons for which a URL was left alone.
pub(super) fn is_not_asked(why: &str) -> bool {
    [NOT_ASKED, SOCKET_NOT_ASKED, SOCKET_OF_ANOTHER].contains(&why)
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

/// What one member answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberCheck {
    pub(super) member: Member,
    pub(super) status: MemberHealth,
    /// The alarms that the member reports, its own and those of other members.
    pub(super) alarms: Vec<Alarm>,
    /// Why the member is not healthy, in its own words; empty if it is.
    pub(super) reason: String,
    /// Each URL that did not answer, or leads to another member, with the error.
    pub(super) failures: Vec<(String, String)>,
    /// The member that says at one of these URLs that it is healthy, if that is another one.
    pub(super) healthy_instead: Option<String>,
    /// The certificates that were presented at its URLs, in DER.
    pub(super) certificates: Vec<Vec<u8>>,
    /// The certificate that it shows to the other members.
    pub(super) peer_certificate: Option<Vec<u8>>,
    /// How far its clock is ahead of this machine's.
    pub(super) ahead_s: Option<i64>,
    /// How long its disk takes to save a write.
    pub(super) save_time_ms: Option<u64>,
}

impl MemberCheck {
    /// The member before it has answered.
    pub(super) fn new(member: Member) -> Self {
        Self { member, ..Self::default() }
    }

    /// Whether none of its URLs can be used from here, so that nothing is known about its health.
    pub(super) fn was_not_asked(&self) -> bool {
        self.has_only_failed_by(is_not_asked)
    }

    /// Whether it reports an alarm about itself, which is enough to make it unhealthy.
    pub(super) fn has_own_alarm(&self) -> bool {
        self.alarms.iter().any(|alarm| alarm.member == self.member.id)
    }

    /// Whether it is unreachable, and each of its URLs for such a reason.
    pub(super) fn has_only_failed_by(&self, is_such: impl Fn(&str) -> bool) -> bool {
        self.status == MemberHealth::Unreachable
            && !self.failures.is_empty()
            && self.failures.iter().all(|(_, why)| is_such(why))
    }

    /// The member as it is named in the report.
    pub(super) fn name(&self) -> String {
        let Member { id, name, .. } = &self.member;
        format!("member {}", output::name(if name.is_empty() { id } else { name }))
    }

    /// Its certificates for clients, and that for its peers if it is another one.
    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateUse> {
        let used = |port, der: &Vec<u8>| CertificateUse { by: self.name() + port, der: der.clone() };
        let other = self.peer_certificate.as_ref().filter(|der| !self.certificates.contains(der));
        let other = other.map(|der| used(" (peer port)", der));
        self.certificates.iter().map(move |der| used("", der)).chain(other)
    }

    /// A member keeps its name when its host is renamed, and the other lines speak of the host.
    pub(super) fn take_name_of_host(&mut self, listed: &[hosts::Host]) {
        let is_its =
            |host: &&hosts::Host| self.member.client_urls.contains(&hosts::client_url(host.reached_at()));
        if let Some(host) = listed.iter().find(is_its) {
            self.member.name.clone_from(&host.name);
        }
    }
}

/// The given endpoint at which this member answers, where Unix sockets are involved. A member that serves on one may advertise a URL where
/// nothing listens, and the socket that a member advertises may be on another host.
async fn given_endpoint<'a>(client: &Client, member: &Member, given: &'a [String]) -> Option<&'a String> {
    let urls = &member.client_urls;
    let has_only_sockets = !urls.is_empty() && urls.iter().all(|url| connect::is_socket(url));
    for url in given.iter().filter(|url| has_only_sockets || connect::is_socket(url)) {
        if client.identity(url).await.is_ok_and(|identity| identity.member.as_ref() == Some(&member.id)) {
            return Some(url);
        }
    }
    None
}

/// Checks a member. A member calls itself unhealthy after one second without a quorum, which an election or a busy host can cause.
/// Unless it names an alarm as the reason, it is therefore asked again until `grace` has passed.
pub(super) async fn check(client: &Client, member: Member, grace: Duration) -> MemberCheck {
    const PAUSE: Duration = Duration::from_millis(500);
    let end = Instant::now() + grace;
    loop {
        let check = check_once(client, member.clone()).await;
        let may_recover = matches!(check.status, MemberHealth::Unhealthy(_)) && !check.has_own_alarm();
        if !may_recover || Instant::now() + PAUSE >= end {
            return check;
        }
        sleep(PAUSE).await;
    }
}

/// Asks the member at its URLs, in order, until it answers.
async fn check_once(client: &Client, member: Member) -> MemberCheck {
    let given = client.endpoints();
    let urls = match given_endpoint(client, &member, &given).await {
        Some(url) => vec![url.clone()],
        None => member.client_urls.clone(),
    };
    let mut check = MemberCheck::new(member);
    for url in urls {
        if let Some(unused) = connect::why_not_used(&url, &given) {
            let why = match unused {
                connect::UnusableUrl::Plain => NOT_ASKED,
                connect::UnusableUrl::Socket => SOCKET_NOT_ASKED,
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
                SOCKET_OF_ANOTHER.to_owned()
            } else {
                format!(
                    "the member {other} answers there: correct --advertise-client-urls of {}, or the proxy or DNS name in between",
                    check.name()
                )
            };
            check.failures.push((url, why));
            check.healthy_instead = Some(other).filter(|_| health.healthy);
            continue;
        }
        (check.peer_certificate, check.save_time_ms) = (identity.peer_certificate, identity.save_time_ms);
        check.ahead_s = identity.date.and_then(|date| clocks::ahead_s(&date, now));
        check.status = if health.healthy { MemberHealth::Healthy(url) } else { MemberHealth::Unhealthy(url) };
        (check.alarms, check.reason) = (health.alarms, health.reason);
        break;
    }
    check
}

/// The error without the URL, which is printed beside it.
pub(super) fn reason(error: ClientError) -> String {
    match error {
        ClientError::Unavailable { attempts } => {
            attempts.into_iter().map(|(_, why)| why).collect::<Vec<_>>().join("; ")
        }
        ClientError::Config { field: "tls.ca", .. } => {
            "the CA that signed the server's certificate is not known: name its file with --ca-file"
                .to_owned()
        }
        other => other.to_string(),
    }
}
