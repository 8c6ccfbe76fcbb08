//! Implements the etcdctl 3 maintenance commands `endpoint health|status|hashkv`, `defrag` and `alarm`. They
//! send their requests to individual members instead of to the cluster as a whole.

use std::{pin::pin, time::Duration};

use anyhow::{anyhow, bail, ensure};
use cli_common::{
    connect::{UnusableUrl, failover::prefer_responsive, is_socket, why_not_used},
    output::print_stderr,
};
use etcd_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, HashKvRequest, Member, MemberListRequest, RangeRequest,
    alarm_request::AlarmAction,
};
use futures_util::future::join_all;
use store_client::{ClientError, v3::Client};
use tokio::time::{Instant, timeout};
use weft_common::duration;

use super::{
    V3Session,
    args::{AlarmCommand, EndpointArgs, EndpointCommand, TargetMembersArgs},
    error::V3CommandError,
    print::{EndpointHash, EndpointHealth, EndpointStatus, WriteOutFormat},
};

/// How long `defrag` waits for a member before it prints that it is still waiting.
const DEFRAG_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// An endpoint's display name and its URL.
type NamedEndpoint = (String, String);

impl V3Session<'_> {
    /// Queries each endpoint for its health, status or hash.
    pub(super) async fn endpoint(&mut self, args: EndpointArgs) -> Result<(), V3CommandError> {
        let endpoints = self.endpoints(args.which).await?;
        match args.command {
            EndpointCommand::Health => self.health(&endpoints).await,
            EndpointCommand::Status => self.status(&endpoints).await,
            EndpointCommand::HashKv { rev } => self.hash(&endpoints, rev).await,
        }
    }

    /// Returns the configured endpoints or, with `--cluster`, the usable client URLs of all members.
    async fn endpoints(&self, targets: TargetMembersArgs) -> Result<Vec<NamedEndpoint>, V3CommandError> {
        if !targets.cluster {
            let configured = self.settings.endpoints.iter().cloned();
            return Ok(configured.zip(self.settings.client.endpoints.iter().cloned()).collect());
        }
        let client = prefer_responsive(&self.client).await;
        let members = client.member_list(MemberListRequest { linearizable: true }).await?.members;
        let configured = &self.settings.client.endpoints;
        let mut urls = Vec::new();
        for member in &members {
            let before = urls.len();
            let mut problem = None;
            for url in &member.client_ur_ls {
                let why = match why_not_used(url, configured) {
                    Some(UnusableUrl::Socket) => Some("is a Unix socket on its own host".to_owned()),
                    Some(UnusableUrl::Plaintext) => {
                        Some("is not encrypted, but your endpoints are https".to_owned())
                    }
                    None => {
                        let other = self.other_member_at(url, member, &members).await;
                        other.map(|other| format!("reaches a different member ({other}) from this host"))
                    }
                };
                match why {
                    Some(why) => problem = problem.or(Some((url, why))),
                    None => urls.push(url.clone()),
                }
            }
            if let Some((url, why)) = problem.filter(|_| urls.len() == before) {
                return Err(V3CommandError::ClientSettings(format!(
                    "--cluster: a member advertises {url}, which {why}: list the members with --endpoints \
                     instead"
                )));
            }
        }
        Ok(urls.into_iter().map(|url| (url.clone(), url)).collect())
    }

    /// Returns the ID of the member that responds at `url` if it is not `member`. Only ambiguous URLs are
    /// probed: Unix sockets, whose paths refer to the member's own host, and URLs that several members
    /// advertise.
    async fn other_member_at(&self, url: &String, member: &Member, members: &[Member]) -> Option<String> {
        let is_shared = members.iter().any(|other| other.id != member.id && other.client_ur_ls.contains(url));
        if !is_shared && !is_socket(url) {
            return None;
        }
        let answering = self.client.v2().identity(url).await.ok()?.member?;
        (u64::from_str_radix(&answering, 16) != Ok(member.id)).then_some(answering)
    }

    async fn health(&mut self, endpoints: &[NamedEndpoint]) -> Result<(), V3CommandError> {
        let client = &self.client;
        let health: Vec<_> = join_all(endpoints.iter().map(|endpoint| health(client, endpoint))).await;
        self.print(health.as_slice())?;
        let mut is_healthy = true;
        for EndpointHealth { endpoint, error, .. } in &health {
            let Some(error) = error else { continue };
            is_healthy = false;
            if self.settings.style.format == WriteOutFormat::Simple {
                print_stderr(format_args!("{endpoint} is unhealthy: failed to commit proposal: {error}"));
            }
        }
        if is_healthy { Ok(()) } else { Err(V3CommandError::Unhealthy) }
    }

    async fn status(&mut self, endpoints: &[NamedEndpoint]) -> Result<(), V3CommandError> {
        let results = join_all(endpoints.iter().map(|(_, url)| self.client.status(url))).await;
        let mut answers = Vec::new();
        let mut failed = None;
        for ((endpoint, _), answer) in endpoints.iter().zip(results) {
            match answer {
                Ok(status) => answers.push(EndpointStatus { endpoint: endpoint.clone(), status }),
                Err(error) => {
                    let why = endpoint_error(&error);
                    print_stderr(format_args!("Failed to get the status of endpoint {endpoint} ({why})"));
                    failed = Some(V3CommandError::Reported);
                }
            }
        }
        self.print(answers.as_slice())?;
        failed.map_or(Ok(()), Err)
    }

    async fn hash(&mut self, endpoints: &[NamedEndpoint], revision: i64) -> Result<(), V3CommandError> {
        let query = |url| self.client.hash_kv(url, HashKvRequest { revision });
        let results = join_all(endpoints.iter().map(|(_, url)| query(url))).await;
        let mut answers = Vec::new();
        let mut failed = None;
        for ((endpoint, _), answer) in endpoints.iter().zip(results) {
            match answer {
                Ok(hash) => answers.push(EndpointHash { endpoint: endpoint.clone(), hash }),
                Err(error) => {
                    let why = endpoint_error(&error);
                    print_stderr(format_args!("Failed to get the hash of endpoint {endpoint} ({why})"));
                    failed = Some(error);
                }
            }
        }
        self.print(answers.as_slice())?;
        failed.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Defragments the members one at a time, because each is blocked while it defragments.
    pub(super) async fn defragment(&mut self, targets: TargetMembersArgs) -> Result<(), V3CommandError> {
        let mut failed = None;
        for (endpoint, url) in self.endpoints(targets).await? {
            let start = Instant::now();
            let result = self.defragment_member(&endpoint, &url).await;
            let outcome = format!("etcd member[{endpoint}]. took {}", duration::format(start.elapsed()));
            match result {
                Ok(()) => writeln!(self.out, "Finished defragmenting {outcome}")?,
                Err(why) => {
                    print_stderr(format_args!("Failed to defragment {outcome}. ({why})"));
                    failed = Some(V3CommandError::Reported);
                }
            }
            self.out.flush()?;
        }
        failed.map_or(Ok(()), Err)
    }

    /// Defragments one member. This can take minutes, so only an explicit `--command-timeout` limits the
    /// wait.
    async fn defragment_member(&self, endpoint: &str, url: &str) -> Result<(), String> {
        let mut work = pin!(self.client.defragment(url));
        let limit = self.settings.explicit_timeout;
        let result = match (timeout(limit.unwrap_or(DEFRAG_NOTICE_DELAY), &mut work).await, limit) {
            (Ok(result), _) => result,
            (Err(_), Some(limit)) => {
                return Err(format!("no answer within {limit:?}; it may still be working"));
            }
            (Err(_), None) => {
                print_stderr(format_args!(
                    "Still waiting for etcd member[{endpoint}]. `cli health` shows slow disks, and \
                     --command-timeout limits the wait"
                ));
                work.await
            }
        };
        result.map(drop).map_err(|error| endpoint_error(&error))
    }

    /// Lists the alarms, or disarms all of them and prints those that were disarmed.
    pub(super) async fn alarm(&mut self, command: AlarmCommand) -> Result<(), V3CommandError> {
        let answer = self.send_alarm_request(AlarmAction::Get, AlarmMember::default()).await?;
        let AlarmCommand::Disarm = command else { return self.print(&answer) };
        let mut disarmed = AlarmResponse::default();
        for alarm in answer.alarms {
            let answer = self.send_alarm_request(AlarmAction::Deactivate, alarm).await?;
            disarmed.alarms.extend(answer.alarms);
        }
        self.print(&disarmed)
    }

    /// Sends an alarm request to the first endpoint that can serve it. These requests are idempotent.
    async fn send_alarm_request(
        &self,
        action: AlarmAction,
        alarm: AlarmMember,
    ) -> Result<AlarmResponse, ClientError> {
        let request = AlarmRequest { action: action.into(), member_id: alarm.member_id, alarm: alarm.alarm };
        let mut attempts = Vec::new();
        for url in &self.client.endpoints() {
            match self.client.alarm(url, request).await {
                Err(error) if error.is_member_local() => attempts.push((url.clone(), error.to_string())),
                answer => return answer,
            }
        }
        Err(ClientError::Unavailable { attempts })
    }
}

/// Checks one endpoint with a quorum read and an alarm query, and measures how long that takes.
async fn health(client: &Client, (endpoint, url): &NamedEndpoint) -> EndpointHealth {
    let start = Instant::now();
    let error = check_endpoint(client, url).await.err().map(|error| error.to_string());
    EndpointHealth { endpoint: endpoint.clone(), took: start.elapsed(), error }
}

async fn check_endpoint(client: &Client, url: &str) -> anyhow::Result<()> {
    let member = client.with_endpoints(&[url.to_owned()])?;
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    match member.range(request).await {
        // "Permission denied" counts as healthy, because that response also requires a quorum.
        Err(error) if !error.is_permission_denied() => bail!(endpoint_error(&error)),
        _ => {}
    }
    let answer = client.alarm(url, AlarmRequest::default()).await;
    let alarms = answer.map_err(|_| anyhow!("Unable to fetch the alarm list"))?.alarms;
    let names: Vec<_> = alarms.iter().map(|alarm| alarm.alarm().as_str_name()).collect();
    // etcdctl prints a space after each name.
    ensure!(names.is_empty(), "Active Alarm(s): {} ", names.join(" "));
    Ok(())
}

/// Formats the error of a single endpoint without the prefix that says the cluster is unavailable.
fn endpoint_error(error: &ClientError) -> String {
    match error {
        ClientError::Unavailable { attempts } if attempts.len() == 1 => attempts[0].1.clone(),
        other => other.to_string(),
    }
}
