//! Builds and exercises the cluster of `cli demo` step by step: certificates, stores, network configuration,
//! overlay and containers, followed by checks that everything works.
//!
//! [`DemoCluster::run`] lists the steps. [`setup`] builds the cluster, [`checks`] tests its connectivity,
//! [`dns`] demonstrates DNS and network isolation, [`flows`] shows `cli flows`, and [`fast_path`] benchmarks
//! the eBPF fast path. A failed step quotes the logs of the daemons that may have caused it.

mod checks;
mod command;
pub(super) mod command_lines;
mod daemon;
mod dns;
mod fast_path;
mod flows;
mod setup;

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use overlay_api::containers::file::Writer;

use self::{
    command_lines::shell_line,
    daemon::{DemoProgram, stop_all},
};
use super::{
    network::DemoNetwork,
    plan::{DemoPlan, Paths},
    progress::DemoProgress,
};

/// How long the daemons may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The demo's cluster, with the daemons that have been started so far.
#[derive(Debug)]
pub(super) struct DemoCluster {
    plan: DemoPlan,
    paths: Paths,
    progress: DemoProgress,
    stores: Vec<DemoProgram>,
    overlayds: Vec<DemoProgram>,
    /// The writers of the hosts' container lists. A list is valid only while its writer exists.
    lists: Vec<Writer>,
    // This field must be last, so that the daemons are killed before their namespaces are dropped.
    network: DemoNetwork,
}

impl DemoCluster {
    /// Creates a cluster in which no daemon runs yet.
    pub(super) fn new(plan: DemoPlan, progress: &DemoProgress, network: DemoNetwork) -> Self {
        let paths = Paths::new(&plan.work_dir);
        let progress = progress.clone();
        Self { plan, paths, progress, stores: Vec::new(), overlayds: Vec::new(), lists: Vec::new(), network }
    }

    /// Runs all steps. Returns the containers' addresses and the benchmark result.
    ///
    /// # Errors
    /// The first step that fails; it has been printed.
    pub(super) fn run(&mut self) -> Result<(Vec<Ipv4Addr>, String)> {
        let progress = self.progress.clone();
        progress.step("certificates: for the CA, the stores and the clients", || self.make_certificates())?;
        progress.step("three stores, with TLS for members and clients", || self.start_stores())?;
        progress
            .step("the network configuration", || with_logs(self.write_network_config(), &self.stores))?;
        let firewall_tool = self.find_firewall_tool();
        progress.step("overlayd on every host", || self.start_overlayds(&firewall_tool))?;
        let bridges = progress.step("a container behind docker0 on every host", || {
            let bridges = self.connect_containers()?;
            self.list_containers(&bridges).map(|()| bridges)
        })?;
        progress.step("containers find each other by name", || {
            with_logs(self.resolve_names(&bridges), &self.overlayds)
        })?;
        progress.step("cli health", || with_logs(self.health(firewall_tool.is_ok()), &self.stores))?;
        progress.step("cli ping-mesh: every host to every other over the overlay", || {
            with_logs(self.ping_mesh(), &self.overlayds)
        })?;
        progress.step("ping from container to container, with the largest packets that fit", || {
            with_logs(self.ping_containers(&bridges), &self.overlayds)
        })?;
        progress.step("TCP from container to container, 1 MiB there and back", || {
            with_logs(self.exchange_over_tcp(&bridges), &self.overlayds)
        })?;
        match firewall_tool {
            Ok(_) => {
                progress.step("ping from the containers to the outside, masqueraded", || {
                    with_logs(self.ping_outside(), &self.overlayds)
                })?;
            }
            Err(why) => {
                progress.detail(&format!("skipped: masquerading to the outside, because {why}"));
            }
        }
        let measured = progress.step("TCP round trips, with and without the eBPF fast path", || {
            with_logs(self.measure_fast_path(&bridges), &self.overlayds)
        })?;
        progress.step("`weft.allow` blocks a container that it does not list", || {
            let outcome = self.demonstrate_isolation(&bridges);
            with_logs(outcome, &self.overlayds)
        })?;
        progress.step("cli flows: who talks to whom, and what is refused", || {
            let outcome = self.show_flows(&bridges).and_then(|()| self.remove_label(&bridges));
            with_logs(outcome, &self.overlayds)
        })?;
        Ok((bridges.iter().map(|bridge| bridge.container().address).collect(), measured))
    }

    /// Stops the daemons: first every overlayd, then the stores that they use.
    ///
    /// # Errors
    /// A daemon had already exited, does not exit in time, or exits with an error.
    pub(super) fn stop(&mut self) -> Result<()> {
        let mut problems = stop_all(&mut self.overlayds, STOP_TIMEOUT);
        problems.extend(stop_all(&mut self.stores, STOP_TIMEOUT));
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    }

    /// Prints a command line, with `--verbose` only.
    fn trace_command(&self, host: &str, program: &Path, args: &[String]) {
        let program = program.file_name().unwrap_or(program.as_os_str()).to_string_lossy();
        self.progress.trace(&format!("{host}$ {program} {}", shell_line(args)));
    }
}

/// Adds the last lines of these programs' logs to an error.
fn with_logs<T>(result: Result<T>, programs: &[DemoProgram]) -> Result<T> {
    result.map_err(|err| {
        let logs: Vec<String> = programs.iter().map(DemoProgram::log_tail).collect();
        anyhow!("{err:#}\n{}", logs.join("\n"))
    })
}
