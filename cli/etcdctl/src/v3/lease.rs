//! Implements the etcdctl 3 commands `lease grant|revoke|timetolive|list|keep-alive`. A v3 lease has a TTL,
//! and the keys attached to it are deleted when it expires.

use etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};

use super::{
    OutageNotice, V3Session,
    args::LeaseCommand,
    error::V3CommandError,
    print::{Revoked, TimeToLive, WriteOutFormat},
    requests::lease_id,
};

impl V3Session<'_> {
    pub(super) async fn lease(&mut self, command: LeaseCommand) -> Result<(), V3CommandError> {
        let require_id = |id: Option<String>, missing: &str| match id {
            Some(id) => lease_id(&id),
            None => Err(V3CommandError::Arguments(missing.to_owned())),
        };
        match command {
            LeaseCommand::Grant { ttl } => self.grant(ttl).await,
            LeaseCommand::Revoke { id } => {
                let id = require_id(id, "lease revoke command needs 1 argument")?;
                let response = self.client.lease_revoke(LeaseRevokeRequest { id }).await;
                let response = response.map_err(|error| V3CommandError::Lease { action: "revoke", error })?;
                self.print(&Revoked { id, response })
            }
            LeaseCommand::TimeToLive { id, keys } => {
                let id = require_id(id, "lease timetolive command needs lease ID as argument")?;
                let response = self.client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys }).await;
                self.print(&TimeToLive { response: response.map_err(V3CommandError::Connection)?, keys })
            }
            LeaseCommand::List => {
                let answer = self.client.lease_leases(LeaseLeasesRequest {}).await;
                self.print(&answer.map_err(V3CommandError::Connection)?)
            }
            LeaseCommand::KeepAlive { id, once } => {
                let id = require_id(id, "lease keep-alive command needs lease ID as argument")?;
                if once {
                    let answer = self.client.lease_keep_alive_once(id).await;
                    return self.print(&answer.map_err(V3CommandError::Connection)?);
                }
                self.keep_alive(id).await
            }
        }
    }

    async fn grant(&mut self, ttl: Option<String>) -> Result<(), V3CommandError> {
        let invalid = |text: String| V3CommandError::Arguments(text);
        let ttl = ttl.ok_or_else(|| invalid("lease grant command needs TTL argument".to_owned()))?;
        let ttl =
            ttl.parse().map_err(|_| invalid(format!("bad TTL {ttl:?}: expected a number of seconds")))?;
        let answer = self.client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await;
        self.print(&answer.map_err(|error| V3CommandError::Lease { action: "grant", error })?)
    }

    /// Renews a lease until it expires or is revoked. Retries while the store is unreachable.
    async fn keep_alive(&mut self, id: i64) -> Result<(), V3CommandError> {
        let mut renewals = self.client.lease_keep_alive(id);
        let mut outage = OutageNotice::default();
        loop {
            match renewals.next().await {
                Ok(answer) => {
                    outage.clear();
                    self.print(&answer)?;
                }
                Err(error) if error.is_lease_not_found() => break,
                Err(error) if error.is_unavailable() => outage.report(&error),
                Err(error) => return Err(V3CommandError::Connection(error)),
            }
        }
        if self.settings.style.format == WriteOutFormat::Simple {
            writeln!(self.out, "lease {id:016x} expired or revoked.")?;
        }
        Ok(())
    }
}
