//! Compares the replicas that each Compose service has with those that it should have, for `cli health` and for
//! overlayd's metrics. This module performs no I/O.

use std::collections::BTreeMap;

use super::Registry;
use super::single::Instance;
use crate::containers::{Container, Health, Name};
use crate::dns::records::HostContainers;
use crate::wire::problem::Code;

/// The numbers of a service's replicas on all hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Availability {
    /// The number that `cli deploy` has recorded, if it manages the service.
    pub deployed: Option<u64>,
    pub available: u64,
    pub unhealthy: u64,
    pub restarting: u64,
}

impl Availability {
    pub fn wanted(self) -> u64 {
        self.deployed.unwrap_or(self.existing())
    }

    /// Returns the number of containers that run or are being restarted.
    pub fn existing(self) -> u64 {
        self.available + self.unhealthy + self.restarting
    }

    pub fn unavailable(self) -> u64 {
        self.wanted().saturating_sub(self.available)
    }

    pub fn problem(self) -> Option<Code> {
        if self.unavailable() == 0 {
            None
        } else if self.available == 0 {
            Some(Code::ServiceDown)
        } else {
            Some(Code::ServiceDegraded)
        }
    }

    /// Counts a running container. A drain or an ordinary start is not a failure.
    fn add(&mut self, container: &Container) {
        match container.checked_health() {
            Health::Unhealthy => self.unhealthy += 1,
            Health::Starting if container.has_crashed => self.restarting += 1,
            Health::Starting | Health::Healthy | Health::Unchecked => self.available += 1,
        }
    }
}

/// Returns the numbers of every service that is deployed or has a container.
pub fn count<'a>(
    registry: &Registry,
    hosts: impl IntoIterator<Item = &'a HostContainers>,
) -> BTreeMap<Name, Availability> {
    let mut services = deployed(registry);
    for host in hosts {
        let Some(list) = &host.list else { continue };
        for (name, count) in &list.restarting {
            services.entry(name.clone()).or_default().restarting += u64::from(*count);
        }

        for container in &list.containers {
            let Some(name) = container.service_name() else { continue };
            let active =
                registry.get(name.as_str()).and_then(|service| service.single.as_ref()?.active.as_ref());

            // The other instances of a single-instance service receive no traffic.
            if active
                .is_none_or(|active| active.is_same(&Instance::new(host.subnet, &host.hostname, container)))
            {
                services.entry(name).or_default().add(container);
            }
        }
    }
    services
}

fn deployed(registry: &Registry) -> BTreeMap<Name, Availability> {
    let mut services = BTreeMap::new();
    for (project, deployment) in &registry.deployments {
        for (service, record) in &deployment.services {
            let Ok(name) = format!("{service}.{project}").parse() else { continue };
            let wanted =
                if record.is_job { 0 } else { record.replicas.values().copied().map(u64::from).sum() };
            services.insert(name, Availability { deployed: Some(wanted), ..Availability::default() });
        }
    }
    services
}
