//! The step in which a container finds another by its name.

use anyhow::{Context, Result, ensure};
use overlay::api::containers::{Container, Health, List, LocalNames, Network, Runtime, Text, Writer};
use overlay::api::names::DnsClient;

use super::DemoCluster;
use super::checks::{TRAFFIC_TIMEOUT, retry_for};
use crate::demo::network::hosts::DockerBridge;

impl DemoCluster {
    /// Writes each host's list of containers, as `cli watch-containers` does where there is a runtime to ask.
    pub(super) fn list_containers(&mut self, bridges: &[DockerBridge]) -> Result<()> {
        for (node, bridge) in self.network.hosts.iter().zip(bridges) {
            let (name, addresses) =
                (Text::lossy(node.host.container), vec![bridge.container().address.into()]);
            let container = Container {
                id: name.clone(),
                runtime: Runtime::Other,
                name: Some(name),
                compose: None,
                health: Health::Unchecked,
                is_withdrawn: false,
                is_temporary: false,
                asks_overlayd: false,
                local: LocalNames::default(),
                networks: vec![Network { name: Text::lossy("bridge"), addresses, aliases: Vec::new() }],
            };
            let file = self.paths.containers(&node.host);
            let mut writer = Writer::new(&file).with_context(|| file.display().to_string())?;
            writer
                .write(&List::new(vec![container], Vec::new()))
                .with_context(|| file.display().to_string())?;
            self.lists.push(writer);
        }
        Ok(())
    }

    /// Has every container ask its host for the container of the next one.
    pub(super) fn resolve_names(&self, bridges: &[DockerBridge]) -> Result<()> {
        let hosts = || self.network.hosts.iter().zip(bridges);
        for ((from, bridge), (to, target)) in hosts().zip(hosts().cycle().skip(1)) {
            let (server, name, address) =
                (bridge.address.address, to.host.container, target.container().address);
            let client = from.container.run(|| DnsClient::new(server.into(), TRAFFIC_TIMEOUT))??;
            let resolve = || {
                let found = client.lookup(name)?;
                ensure!(found == [address], "the answer is {found:?}, not {address}");
                Ok(())
            };
            let asked = format!("{} asks {server} for {name}", from.container.name());
            retry_for(TRAFFIC_TIMEOUT, resolve).with_context(|| asked.clone())?;
            self.progress.detail(&format!("{asked}  {address}"));
        }
        Ok(())
    }
}
