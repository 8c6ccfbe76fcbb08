//! The routes of all projects in the registry, and which project owns a domain. This module performs no I/O.

use super::Registry;
use crate::containers::Name;
use crate::domains::{Domain, PROXY, Routes, domains_of};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{domain} belongs to the project {owner}: remove it from that project's x-domains, and deploy that first"
)]
pub struct Conflict {
    domain: Domain,
    owner: Name,
}

impl Registry {
    /// Returns the routes that every entry host should have.
    pub fn routes(&self) -> Routes {
        let all = self.deployments.values().flat_map(|deployment| deployment.domains.clone());
        all.filter(|(_, targets)| !targets.is_empty()).collect()
    }

    /// Returns the names of the hosts that should run the proxy.
    pub fn entry_hosts(&self) -> impl Iterator<Item = &String> {
        self.deployed(PROXY).into_iter().flat_map(|proxy| proxy.replicas.keys())
    }

    /// Fails if `project` would take one of these domains, or a path of it, from another project.
    pub fn check_claim(&self, project: &Name, wanted: &Routes) -> Result<(), Conflict> {
        let has = |name: &Name, domain: &Domain| {
            let mut locations =
                self.deployments.get(name).into_iter().flat_map(|record| record.domains.keys());
            locations.any(|location| location.domain == *domain)
        };
        for domain in domains_of(wanted).iter().filter(|domain| !has(project, domain)) {
            if let Some(owner) = self.deployments.keys().find(|other| has(other, domain)) {
                return Err(Conflict { domain: domain.clone(), owner: owner.clone() });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn claimed_domain_has_an_owner_before_it_has_a_route() {
        let [shop, blog] = ["shop", "blog"].map(|name| name.parse::<Name>().unwrap());
        let claim = Routes::from([("example.com".parse().unwrap(), Vec::new())]);
        let mut registry = Registry::default();
        registry.deployments.entry(shop.clone()).or_default().domains = claim.clone();

        assert_eq!(registry.routes(), Routes::new());
        assert_eq!(registry.check_claim(&shop, &claim), Ok(()));
        assert_eq!(registry.check_claim(&blog, &claim).unwrap_err().owner, shop);

        let path = Routes::from([("example.com/blog".parse().unwrap(), Vec::new())]);
        assert_eq!(registry.check_claim(&blog, &path).unwrap_err().owner, shop);
    }
}
