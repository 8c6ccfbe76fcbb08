//! VXLAN, flannel's most common backend: chooses the data path, sets it up, and repairs it.
//!
//! | file | contents |
//! |---|---|
//! | [`kernel`] | the kernel's VXLAN device |
//! | [`userspace`] | the user-space data path ([`overlay_datapath`]): a TAP device, UDP sockets and worker threads |
//! | `queues` | opens and tests the queues and sockets of the user-space data path |
//! | `status` | what the status socket reports |
//! | [`fd_store`] | keeps the queues and sockets open across restarts |

pub(crate) mod fd_store;
pub(crate) mod kernel;
mod queues;
mod status;
pub(crate) mod userspace;

use std::io;
use std::path::Path;

use futures_util::future::BoxFuture;
use overlay_api::config::network::vxlan::{VxlanConfig, device_name};
use overlay_api::wire::problem::Code;
use overlay_datapath::kernel::tunnel::TunnelCounters;
use overlay_types::{DatapathChoice, HostId, Mtu, VtepMac};
use tracing::{info, warn};

use self::kernel::KernelVxlan;
use self::userspace::{HostOptions, UserspaceVxlan};
use super::routed::{RouteMode, Routed};
use super::{Backend, BackendContext, DataPath, DeviceError, DualStackPaths, HostSetup, open_each};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::state::{Change, KindSpec, LinkSpec};
use crate::host::system::file;
use crate::host::underlay::iface::External;
use crate::problem::log_persistent;

/// The VXLAN backend.
pub struct Vxlan {
    config: VxlanConfig,
}

impl From<VxlanConfig> for Vxlan {
    fn from(config: VxlanConfig) -> Self {
        Self { config }
    }
}

impl Backend for Vxlan {
    fn previous_id<'a>(
        &'a self,
        context: &'a BackendContext,
    ) -> BoxFuture<'a, Result<Option<HostId>, DeviceError>> {
        Box::pin(async {
            let link = context.netlink.link(&device_name(self.config.vni, context.network.family())).await?;
            Ok(link.and_then(|link| link.mac).map(HostId::Vtep))
        })
    }

    fn regenerate_id<'a>(&'a self, host: &'a mut HostSetup) -> BoxFuture<'a, Result<(), DeviceError>> {
        Box::pin(async {
            // The resumed data path still uses the old MAC address.
            host.resumed = None;
            host.mac_seed = rand::random();
            let netlink = &host.context.netlink;
            let name = device_name(self.config.vni, host.context.network.family());
            let Some(link) = netlink.link(&name).await? else { return Ok(()) };
            let mac = VtepMac::locally_administered(host.mac_seed);
            let mtu = u64::from(link.mtu).try_into().unwrap_or(Mtu::MIN);
            // This change uses only the name from the spec.
            let spec = LinkSpec { name, kind: KindSpec::Tap, mtu, mac };
            Ok(netlink.apply(&spec, link.index, &Change::SetMac(mac)).await?)
        })
    }

    fn open(&self, host: HostSetup) -> BoxFuture<'_, Result<Box<dyn DataPath>, DeviceError>> {
        Box::pin(async move {
            let HostSetup { context, host_options, mac_seed, resumed, .. } = host;
            let tunnel = open(&context, self, host_options, mac_seed, resumed).await?;
            let mode = if self.config.direct_routing { RouteMode::DirectOrTunnel } else { RouteMode::Tunnel };
            Ok(Box::new(Routed::new(context, self.config.vni, mode, Some(tunnel))) as Box<dyn DataPath>)
        })
    }

    fn open_dual_stack(
        &self,
        ipv4: HostSetup,
        mut ipv6: HostSetup,
    ) -> BoxFuture<'_, Result<DualStackPaths, DeviceError>> {
        Box::pin(async move {
            // Stop a resumed IPv6 user-space data path first if it will be replaced. Otherwise it would hold
            // the UDP port that the kernel's IPv4 device needs.
            if ipv6.resumed.is_some()
                && user_space_reason(&ipv6.context, &self.config, &ipv6.host_options).await?.is_none()
            {
                stop_userspace(ipv6.resumed.take(), &ipv6.host_options);
            }
            open_each(self, ipv4, ipv6).await
        })
    }
}

/// Stops a resumed user-space data path and discards its saved state, so that another data path can replace
/// it.
pub(crate) fn stop_userspace(resumed: Option<UserspaceVxlan>, host_options: &HostOptions) {
    // Dropping the data path is needed to release its UDP port.
    drop(resumed);
    host_options.fd_store.close();
    remove_handover_file(&host_options.handover);
}

/// Resumes the user-space data path of the previous run, before the network config is known. Returns `None`
/// if there was none, or with `-datapath=kernel`.
pub async fn resume(
    netlink: &Netlink,
    external: &External,
    host_options: &HostOptions,
) -> Option<UserspaceVxlan> {
    match host_options.options.choice {
        Some(DatapathChoice::Kernel) => None,
        _ => UserspaceVxlan::resume(netlink.clone(), external, host_options.clone()).await,
    }
}

/// Opens the data path selected by `-datapath`, or else by the network config, or else `auto`. A new device
/// derives its MAC address from `mac_seed`.
///
/// # Errors
/// Returns the errors of [`KernelVxlan::open`] or [`UserspaceVxlan::open`].
pub async fn open(
    context: &BackendContext,
    vxlan: &Vxlan,
    host_options: HostOptions,
    mac_seed: [u8; 6],
    resumed: Option<UserspaceVxlan>,
) -> Result<Box<dyn DataPath>, DeviceError> {
    let netlink = context.netlink.clone();
    let external = &context.external;
    let config = &vxlan.config;
    for flag in &host_options.options.obsolete_flags {
        log_persistent(Code::Setting, &format!("the flag -{flag} has no effect any more: remove it"));
    }
    let wanted = requested_datapath(config, &host_options);
    let user_space_reason = user_space_reason(context, config, &host_options).await?;
    if let Some(why) = user_space_reason {
        if !host_options.options.user_space {
            log_persistent(
                Code::SlowPath,
                &format!("overlayd forwards packets in user space, which takes more CPU time: {why}"),
            );
        }
        let vxlan = UserspaceVxlan::open(
            netlink,
            config,
            external,
            host_options,
            mac_seed,
            (resumed, why.to_owned()),
        )
        .await?;
        info!(device = vxlan.device(), "using the rust data path (requested: {wanted})");
        return Ok(Box::new(vxlan));
    }

    stop_userspace(resumed, &host_options);
    let options = &host_options.options;
    let (name, vxlan) = if let Some(programs) = load_rust_programs(wanted) {
        let vxlan = KernelVxlan::open_with(programs, netlink, config, external, mac_seed, options).await?;
        ("the rust data path", vxlan)
    } else {
        let checks_source = wanted == DatapathChoice::Rust && options.source_check;
        let vxlan = KernelVxlan::open(netlink, config, external, mac_seed).await?;
        ("the kernel's VXLAN device", vxlan.with_source_check(checks_source))
    };
    info!(device = vxlan.device(), "using {name} (requested: {wanted})");
    Ok(Box::new(vxlan))
}

fn requested_datapath(config: &VxlanConfig, host_options: &HostOptions) -> DatapathChoice {
    host_options.options.choice.or(config.datapath).unwrap_or_default()
}

/// Returns why this host forwards packets in user space, or `None` if it uses the kernel's device.
async fn user_space_reason(
    context: &BackendContext,
    config: &VxlanConfig,
    host_options: &HostOptions,
) -> Result<Option<&'static str>, DeviceError> {
    if host_options.options.user_space {
        return Ok(Some("overlayd runs with -datapath-user-space"));
    }
    if requested_datapath(config, host_options) == DatapathChoice::Kernel
        || context.netlink.has_vxlan().await?
    {
        return Ok(None);
    }
    Ok(Some("the kernel has no VXLAN devices (module vxlan missing?)"))
}

/// Loads the eBPF programs of the `rust` data path, if it is `wanted` and the host can run them.
fn load_rust_programs(wanted: DatapathChoice) -> Option<TunnelCounters> {
    if wanted != DatapathChoice::Rust {
        return None;
    }

    let report = |error: &io::Error| {
        let text = format!(
            "using the kernel data path, although rust was requested: BPF: {error}. It needs Linux 5.10, \
             root or CAP_BPF, and before Linux 5.11 `ulimit -l unlimited`. In Kubernetes, `cli kube \
             install` adds that capability. On a host without eBPF, pass -datapath=auto"
        );
        log_persistent(Code::SlowPath, &text);
    };
    TunnelCounters::load().inspect_err(report).ok()
}

/// Checks that `-datapath=rust` supports the config's options.
fn check_rust_supports(config: &VxlanConfig) -> Result<(), DeviceError> {
    for (key, on) in [("GBP", config.gbp), ("Learning", config.learning)] {
        if on {
            return Err(DeviceError::KernelOnly(key));
        }
    }
    Ok(())
}

/// Removes the handover file of the user-space data path, which would soon be out of date.
fn remove_handover_file(handover: &Path) {
    if let Err(error) = file::remove(handover) {
        warn!("{} is out of date and cannot be deleted: {error}", handover.display());
    }
}
