//! Gets the overlay's packets past the table that dockerd keeps, as [`docker_table`] says.

use tracing::info;

use super::{Firewall, FirewallError, remove_table, run};
use crate::filter::rules::docker_table::{self, DOCKER_TABLE, Mark};
use crate::filter::rules::nftables;
use crate::problem::repeated_warning::{log_info, should_log};

impl Firewall {
    /// Looks whether dockerd has such a table, and puts ours and our rule there right.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses.
    pub(super) async fn pass_docker_table(&self) -> Result<(), FirewallError> {
        let Some(program) = self.nft() else { return Ok(()) };
        let family = self.wanted.network.family();
        let ip = nftables::family(family);
        let (wanted, ours) = (&self.wanted, docker_table::table(self.wanted.vni));
        let tables = run(program, &["list", "tables", ip], None).await?;
        let is_there =
            |table: &str| tables.lines().any(|line| line.trim_end() == format!("table {ip} {table}"));
        let list = async |table: &str| {
            if !is_there(table) {
                return String::new();
            }
            // It may be gone by now.
            run(program, &["-a", "list", "table", ip, table], None).await.unwrap_or_default()
        };
        let dockers = list(DOCKER_TABLE).await;
        if dockers.is_empty() || !wanted.docker {
            if is_there(&ours) {
                remove_table(program, family, &ours).await;
            }
        } else {
            let mark = Mark::accepted(&dockers);
            // Before our rules in dockerd's table go.
            if !docker_table::is_complete(wanted, mark, &list(&ours).await) {
                let line = format!(
                    "writing nftables table {ip} {ours}: dockerd drops what does not come in through its own bridges"
                );
                log_info(&line);
                run(program, &["-f", "-"], Some(docker_table::ruleset(wanted, mark))).await?;
            }
        }
        let changes = docker_table::docker_changes(wanted, &dockers);
        for change in changes.lines().filter(|change| should_log(change)) {
            info!("nft {change}");
        }
        if changes.is_empty() { Ok(()) } else { run(program, &["-f", "-"], Some(changes)).await.map(drop) }
    }
}
