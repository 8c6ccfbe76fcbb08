//! Tests whether containers reach this host's DNS server, by sending a query from each probe endpoint.
//!
//! overlayd accepts these queries in iptables, but that does not override a drop in another nftables table.

use overlay_api::dns::ZONE;
use overlay_api::dns::client::build_query;
use overlay_api::wire::dns::server_address;
use overlay_api::wire::mesh::Fault;

use super::examine::REPLY_TIMEOUT;
use super::prober::Prober;
use crate::diagnosis::explain::drops::TrafficKind;

impl Prober {
    /// Returns the firewall rule that drops the queries. The DNS server reports its own failures.
    pub(super) async fn check_dns(&self) -> Option<Fault> {
        if !self.context.firewall.dns {
            return None;
        }
        let server = server_address(self.me.subnet);
        let (_, query) = build_query(ZONE, self.me.subnet.family()).ok()?;

        let _guard = self.examining.lock().await;
        for slot in [&self.endpoint, &self.docker0_endpoint] {
            let Ok(endpoint) = slot.get(&self.me, REPLY_TIMEOUT).await else { continue };
            if endpoint.query_dns(server, &query, REPLY_TIMEOUT).await {
                continue;
            }

            let mut is_answered = false;
            let retry = async { is_answered = endpoint.query_dns(server, &query, REPLY_TIMEOUT).await };
            let fault = self.find_dropping_rule(TrafficKind::Dns, Some(endpoint.address()), retry).await;
            if fault.is_some() && !is_answered {
                return fault;
            }
        }
        None
    }
}
