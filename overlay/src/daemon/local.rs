//! The services that need neither the store nor a tunnel. Both the daemon and the fallback server run them.

use std::os::fd::OwnedFd;

use overlay_api::config::Config;

use super::handover::{Standby, take_over};
use crate::catalog::Catalog;
use crate::discovery::DiscoveryService;
use crate::dns::{DnsService, Role};
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::sysctl_record::SysctlRecorder;
use crate::services::balancer::Kernel;

/// Each optional service is `None` if the flags do not enable it.
pub(super) struct LocalServices {
    pub(super) kernel: Kernel,
    pub(super) catalog: Option<Catalog>,
    dns: Option<DnsService>,
    standby: Option<Standby>,
    discovery: Option<DiscoveryService>,
}

impl LocalServices {
    /// Starts the services. `files` are the descriptors that systemd has passed.
    pub(super) fn start(config: &Config, role: Role, mut files: Vec<(OwnedFd, String)>) -> Self {
        let nftables = Nftables::start();
        let catalog = Catalog::start(config);
        let dns = DnsService::start(config, catalog.as_ref(), role, &mut files, take_over(config, &nftables));
        let standby = dns.as_ref().and_then(|dns| Standby::start(dns, nftables.clone()));
        let discovery = DiscoveryService::start(config, catalog.as_ref());
        let kernel = Kernel { nftables, sysctls: SysctlRecorder::beside(&config.subnet_file) };
        Self { kernel, catalog, dns, standby, discovery }
    }

    /// Stops the services. DNS keeps answering until the caller's `cleanup` has finished.
    pub(super) async fn stop(self, cleanup: impl Future<Output = ()>) {
        if let Some(discovery) = self.discovery {
            discovery.stop().await;
        }
        if let Some(catalog) = self.catalog {
            catalog.stop().await;
        }

        // The handover process loads the records that the catalog has just saved.
        if let Some(dns) = &self.dns
            && let Some(standby) = self.standby
            && standby.hand_over().await
        {
            dns.stop_reading();
        }

        cleanup.await;
        if let Some(dns) = self.dns {
            dns.stop().await;
        }
    }
}
