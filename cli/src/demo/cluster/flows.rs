//! The step of `cli demo` that shows `cli flows`, while the third container admits only the first.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::DemoCluster;
use crate::demo::network::hosts::DockerBridge;

/// The server listens only on the first of these ports.
const PORTS: [u16; 2] = [80, 81];
const INTERVAL: Duration = Duration::from_millis(250);

impl DemoCluster {
    /// Lets the first two containers connect to the third again and again, and prints what `cli flows` sees.
    pub(super) fn show_flows(&self, bridges: &[DockerBridge]) -> Result<()> {
        let hosts = &self.network.hosts;
        let server = bridges[2].container().address;
        let _listener = hosts[2].container.run(|| TcpListener::bind((server, PORTS[0])))??;

        let command = "flows --duration 1s";
        let output = thread::scope(|scope| {
            let cli = scope.spawn(|| self.run_cli_expecting(0, command));
            while !cli.is_finished() {
                for (client, port) in [(0, PORTS[0]), (0, PORTS[1]), (1, PORTS[0])] {
                    let target = SocketAddr::from((server, port));
                    hosts[client].container.run(|| drop(TcpStream::connect_timeout(&target, INTERVAL)))?;
                }
                thread::sleep(INTERVAL);
            }
            cli.join().ok().context("the thread of `cli flows` has panicked")?
        });

        match output {
            Err(error) if error.to_string().contains("nf_conntrack_netlink") => {
                self.progress.detail("skipped: the kernel has no netlink interface for conntrack");
            }
            output => self.progress.detail(&format!("cli {command} says:\n{}", output?)),
        }
        Ok(())
    }
}
