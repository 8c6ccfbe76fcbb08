//! Lets containers start on a host that has booted without the address in `-iface` or `-public-ip`, for
//! example because DHCP has assigned another one. The host cannot join the overlay, but Docker waits for
//! `subnet.env`.
//!
//! The host may also be a clone of the lease's holder, so it opens no tunnel and writes nothing to the store.

use std::net::IpAddr;
use std::time::Duration;

use overlay_api::config::Config;
use overlay_api::wire::problem::Code;
use overlay_types::Family;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::saved_config::read_config;
use crate::host::underlay::endpoint::{EndpointFlags, check, choose};
use crate::host::underlay::iface::InterfaceError;
use crate::host::{cni, saved_subnet};
use crate::isolation::Isolation;
use crate::netfilter::after_reboot;
use crate::problem::{Problems, log_only};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ADVICE: &str = "Restore the address, or run `cli cluster up root@NEW` with the new one. On a manually \
    installed host, correct the flag, and restart overlayd and then the container runtime, because the \
    subnet may change";

/// Serves the subnet from before the reboot until the host has the address that its flags specify. Returns
/// immediately if the host has that address or has joined since it booted, or if it has no valid saved lease.
pub(super) async fn serve_saved_subnet(
    config: &Config,
    netlink: &Netlink,
    nftables: &Nftables,
    isolation: &Isolation,
) {
    let Some(saved) = saved_subnet::last(config).filter(|_| config.kube.is_none()) else { return };
    let family = Family::of(saved.public_ip);
    let flags = EndpointFlags::new(config, family);
    // Without a reservation or an address in the flags, overlayd uses whichever address the host gets, and
    // may lease another subnet.
    let specifies_address =
        flags.public_ip.is_some() || flags.interface.names.iter().any(|name| name.parse::<IpAddr>().is_ok());
    let is_reserved = saved_subnet::is_reserved(config, &saved);
    let keeps_subnet = specifies_address || is_reserved && !saved_subnet::has_joined(config);
    if !keeps_subnet || mismatch(&flags, netlink).await.is_none() {
        return;
    }

    let is_valid = is_reserved || saved.belongs_to(saved.public_ip, saved_subnet::now_s());
    if saved_subnet::has_joined(config) || !is_valid {
        return log_only(
            Code::HostAddress,
            &format!("this host does not have the address in its flags. {ADVICE}"),
        );
    }

    if let Some(network) = read_config(&config.persistent_file("config.json")) {
        isolation.configure(&network, &saved.subnet_env).await;
    }
    saved_subnet::restore(config, &saved, netlink, "this host's address is missing").await;
    let mut tasks = JoinSet::new();
    after_reboot::maintain_rules(config, &saved, None, netlink, nftables, &mut tasks).await;
    cni::restore(config);
    let mut problem = Problems::new(Code::HostAddress);
    while let Some(error) = mismatch(&flags, netlink).await {
        problem.warn(&format!("containers cannot reach other hosts: {error}. {ADVICE}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reason why the flags do not fit the host. The next start-up step reports netlink errors.
async fn mismatch(flags: &EndpointFlags, netlink: &Netlink) -> Option<InterfaceError> {
    let host = netlink.for_family(flags.family).host_state(flags.interface.can_reach, None).await.ok()?;
    choose(flags, &host).and_then(|endpoint| check(flags, &endpoint, &host)).err()
}
