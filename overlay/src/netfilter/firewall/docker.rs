//! Installs the rules that keep dockerd's nftables table from dropping overlay traffic. [`docker_table`]
//! defines and explains them.

use tracing::info;

use super::{Firewall, FirewallError, Outcome, remove_table, run};
use crate::host::kernel::nftables::table::is_missing;
use crate::netfilter::rules::docker_table::{self, DOCKER_TABLE, Mark};
use crate::netfilter::rules::nftables;
use crate::problem::{log_info, should_log};

impl Firewall {
    /// Checks whether dockerd has an nftables table, and reconciles both our companion table and our rules in
    /// dockerd's table.
    ///
    /// # Errors
    /// Fails if `nft` cannot be run or fails.
    pub(super) async fn reconcile_docker_table(&self) -> Result<(), FirewallError> {
        let Some(program) = &self.nft else { return Ok(()) };
        let wanted = &self.wanted;
        let family = self.wanted.network.family();
        let mut docker_listing = String::new();
        if !is_missing(family, DOCKER_TABLE) {
            match run(program, &["-a", "list", "table", nftables::family(family), DOCKER_TABLE], None).await {
                // Ignore the error if the Docker rules are turned off, or if the table has just been deleted.
                Err(_) if !wanted.docker || is_missing(family, DOCKER_TABLE) => {}
                listed => docker_listing = listed?,
            }
        }
        // Install our table before removing our rules from dockerd's table.
        if docker_listing.is_empty() || !wanted.docker {
            remove_table(&self.docker_table).await;
        } else {
            let ours = docker_table::layout(wanted, &self.unmasqueraded, Mark::accepted(&docker_listing));
            if self.docker_table.apply(Some(ours)).await? != Outcome::Unchanged {
                log_info(&format!(
                    "writing nftables table {} {}: dockerd drops packets that do not arrive through its own \
                     bridges",
                    nftables::family(family),
                    docker_table::name(wanted.vni)
                ));
            }
        }
        let changes = docker_table::docker_changes(wanted, &docker_listing);
        for change in changes.lines().filter(|change| should_log(change)) {
            info!("nft {change}");
        }
        if changes.is_empty() { Ok(()) } else { run(program, &["-f", "-"], Some(changes)).await.map(drop) }
    }
}
