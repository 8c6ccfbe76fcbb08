//! Tests the paths between the hosts with the `cli ping-mesh` that is installed on one of them, which may be
//! from the previous release.

use anyhow::Result;
use cli_common::run::Output;
use cli_protocol::cluster::wire::Diagnosis;

use super::cluster::Cluster;
use crate::cluster::{planning::network::MeshReport, remote::Remote};

/// How often an inconclusive test is repeated.
const MAX_REPEATS: usize = 2;

/// How long a host behind NAT may take to connect, in seconds. Only it can start a handshake. WireGuard does
/// that after 15 s without a response, and repeats a lost one after 5 s.
const NAT_RECONNECT_S: u64 = 20;

/// Returns the report of `cli ping-mesh -o json`, or `None` if the command has printed only an error.
fn report(output: &Output) -> Option<MeshReport> {
    serde_json::from_str(&output.stdout).ok()
}

impl<R: Remote> Cluster<'_, R> {
    /// Runs `cli ping-mesh -o json`, and repeats it if the result is inconclusive. A brief delay must neither
    /// fail a successful command nor prevent the rollback of a harmful change.
    pub(super) async fn ping_mesh(&self) -> Result<Output> {
        self.screen.progress("testing whether the hosts reach each other");
        let mut output = self.diagnose(Diagnosis::Mesh).await?;
        for _ in 0..MAX_REPEATS {
            // There is no report if the store was too slow.
            let is_conclusive = report(&output).is_some_and(|report| !report.is_worth_repeating());
            if self.has_failed || output.code == Some(0) || is_conclusive {
                break;
            }
            self.remote.pause().await;
            output = self.diagnose(Diagnosis::Mesh).await?;
        }
        Ok(output)
    }

    /// Tests all paths between the hosts.
    pub(crate) async fn test_paths(&mut self) -> Result<()> {
        if self.roster.hosts.len() < 2 {
            return Ok(());
        }
        let deadline = self.remote.elapsed_s() + NAT_RECONNECT_S;
        let mut output = self.ping_mesh().await?;
        while output.code != Some(0)
            && self.roster.has_sites()
            && !self.has_failed
            && self.remote.elapsed_s() < deadline
        {
            self.remote.pause().await;
            output = self.ping_mesh().await?;
        }

        let is_json = self.screen.is_json();
        if !is_json && let Some(report) = report(&output) {
            output.stdout = report.text;
        }

        self.has_failed |= output.code != Some(0);
        match output.stdout.lines().last() {
            _ if is_json => self.screen.print_diagnostic("mesh", &output.stdout),
            Some(line) if output.code == Some(0) => self.screen.step(line),
            _ => {
                self.fail("connectivity could not be confirmed between all hosts:");
                self.screen.print((output.stdout + &output.stderr).trim_end());
            }
        }
        Ok(())
    }
}
