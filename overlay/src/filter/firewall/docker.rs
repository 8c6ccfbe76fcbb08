//! Gets the overlay's packets past the table that dockerd keeps, as [`docker_table`] says.

use tracing::info;

use super::{Firewall, FirewallError, Outcome, remove_table, run};
use crate::filter::rules::docker_table::{self, DOCKER_TABLE, Mark};
use crate::filter::rules::nftables;
use crate::host::kernel::nftables::table::is_missing;
use crate::problem::{log_info, should_log};

impl Firewall {
    /// Looks whether dockerd has such a table, and puts ours and our rule there right.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses.
    pub(super) async fn pass_docker_table(&mut self) -> Result<(), FirewallError> {
        let Some(program) = &self.nft else { return Ok(()) };
        let (wanted, family) = (&self.wanted, self.wanted.network.family());
        let mut dockers = String::new();
        if !is_missing(family, DOCKER_TABLE) {
            match run(program, &["-a", "list", "table", nftables::family(family), DOCKER_TABLE], None).await {
                // It has just gone, or nothing is to get past it.
                Err(_) if !wanted.docker || is_missing(family, DOCKER_TABLE) => {}
                listed => dockers = listed?,
            }
        }
        // Our table comes before our rules in dockerd's table go.
        let ours = docker_table::table(wanted, Mark::accepted(&dockers));
        if dockers.is_empty() || !wanted.docker {
            remove_table(&ours).await;
        } else if self.docker_table.ensure(&ours).await? != Outcome::Unchanged {
            log_info(&format!(
                "writing nftables table {ours}: dockerd drops what does not come in through its own bridges"
            ));
        }
        let changes = docker_table::docker_changes(wanted, &dockers);
        for change in changes.lines().filter(|change| should_log(change)) {
            info!("nft {change}");
        }
        if changes.is_empty() { Ok(()) } else { run(program, &["-f", "-"], Some(changes)).await.map(drop) }
    }
}
