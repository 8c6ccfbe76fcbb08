//! The steps of `cli demo` that demonstrate DNS and network isolation: containers resolve each other's names,
//! and a `weft.allow` label blocks a container that it does not list.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_api::{
    containers::{ALLOW, Container, List, Network, Runtime, Text, file::Writer},
    dns::client::DnsClient,
};
use serde::Deserialize;

use super::{
    DemoCluster,
    checks::{TRAFFIC_TIMEOUT, retry_for},
};
use crate::demo::network::{hosts::DockerBridge, probe::tcp_exchange};

/// The output of `cli reach -o json` for one connection.
#[derive(Deserialize)]
struct ReachReport {
    connections: [Verdict; 1],
}

#[derive(Deserialize)]
struct Verdict {
    status: String,
    /// The fixes. Only a refusal by a label has one, unlike the refusal of an address that is not yet known.
    cures: Vec<String>,
}

impl DemoCluster {
    /// Writes each host's container list, as `cli watch-containers` does on a host with a real container
    /// runtime.
    pub(super) fn list_containers(&mut self, bridges: &[DockerBridge]) -> Result<()> {
        for (index, host_network) in self.network.hosts.iter().enumerate() {
            let file = self.paths.containers(&host_network.host);
            let mut writer = Writer::new(&file).with_context(|| file.display().to_string())?;
            writer.write(&self.list(index, bridges, None)).with_context(|| file.display().to_string())?;
            self.lists.push(writer);
        }
        Ok(())
    }

    /// Builds the container list of the host at `index`. `allow` is the value of its container's `weft.allow`
    /// label.
    fn list(&self, index: usize, bridges: &[DockerBridge], allow: Option<&str>) -> List {
        let name = Text::lossy(self.network.hosts[index].host.container);
        let addresses = vec![bridges[index].container().address.into()];
        let networks = vec![Network { name: Text::lossy("bridge"), addresses, aliases: Vec::new() }];
        let mut container = Container::new(name.clone(), Runtime::Other, Some(name), networks);
        container.allow = allow.map(|label| label.to_owned().into());
        List::new(vec![container], Vec::new())
    }

    /// Labels the third container to allow only the first, and shows that the second is blocked.
    pub(super) fn demonstrate_isolation(&mut self, bridges: &[DockerBridge]) -> Result<()> {
        let [allowed, blocked, server] = [0, 1, 2].map(|index| self.network.hosts[index].host.container);
        let address = bridges[2].container().address;
        let labelled = self.list(2, bridges, Some(allowed));
        self.lists[2].write(&labelled)?;
        self.progress.detail(&format!("{server} gets the label {ALLOW}={allowed}"));
        let hosts = &self.network.hosts;
        let connect = |from: usize| {
            tcp_exchange(&hosts[2].container, &hosts[from].container, address, 1, Duration::from_secs(1))
        };
        let reach = format!("reach {blocked} {server}:80");
        let output = retry_for(TRAFFIC_TIMEOUT, || {
            let json = self.run_cli_expecting(1, &format!("{reach} -o json"))?;
            let ReachReport { connections: [verdict] } =
                serde_json::from_str(&json).with_context(|| json.clone())?;
            if verdict.status != "unknown" {
                ensure!(!verdict.cures.is_empty(), "the label does not refuse {blocked}: {json}");
                ensure!(connect(1).is_err(), "{blocked} can still connect: {json}");
            }
            self.run_cli_expecting(1, &reach)
        })?;
        retry_for(TRAFFIC_TIMEOUT, || connect(0))?;
        // Without nftables the kernel blocks nothing, and the output of `cli reach` explains that.
        self.progress.detail(&format!("{allowed} connects. cli {reach} says:\n{output}"));
        Ok(())
    }

    /// Removes the third container's label, and waits until the second can connect again.
    pub(super) fn remove_label(&mut self, bridges: &[DockerBridge]) -> Result<()> {
        let address = bridges[2].container().address;
        let unlabelled = self.list(2, bridges, None);
        self.lists[2].write(&unlabelled)?;
        let hosts = &self.network.hosts;
        retry_for(TRAFFIC_TIMEOUT, || {
            tcp_exchange(&hosts[2].container, &hosts[1].container, address, 1, Duration::from_secs(1))
        })
        .map(drop)
    }

    /// Resolves, from each container, the name of the next host's container through the local DNS server.
    pub(super) fn resolve_names(&self, bridges: &[DockerBridge]) -> Result<()> {
        let hosts = || self.network.hosts.iter().zip(bridges);
        for ((from, bridge), (to, target)) in hosts().zip(hosts().cycle().skip(1)) {
            let server = bridge.address.address;
            let name = to.host.container;
            let address = target.container().address;
            let client = from.container.run(|| DnsClient::new(server.into(), TRAFFIC_TIMEOUT))??;
            let resolve = || {
                let found = client.lookup(name)?;
                ensure!(found == [address], "the answer is {found:?}, not {address}");
                Ok(())
            };
            let description = format!("{} asks {server} for {name}", from.container.name());
            retry_for(TRAFFIC_TIMEOUT, resolve).with_context(|| description.clone())?;
            self.progress.detail(&format!("{description}  {address}"));
        }
        Ok(())
    }
}
