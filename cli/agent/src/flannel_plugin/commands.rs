//! The `flannel` plugin's implementation of the CNI 1.1 commands `ADD`, `DEL`, `CHECK`, `STATUS` and `GC`.
//!
//! A delegate plugin, usually `bridge`, configures the container. This module calls it with the host's
//! current subnet, and saves the delegate configuration of each attachment so that it can be undone later.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use cli_common::runtime::with_runtime;
use overlay::exports::host::{Netlink, NetlinkError, STOP_CONTAINERS, StaleAddress};
use overlay_api::wire::{
    cni::{NewPod, WAIT_FOR},
    env::sibling_file,
};
use overlay_status::{Client, ClientError};
use serde_json::{Value, json};

use super::{
    DATA_DIR,
    connectivity::{self, flags_in_container, in_container},
    containers::{ContainerMetadata, add_dns_server},
    delegate::{NetworkConfig, gateway_bridge, subnets},
    failure::{Failure, INCOMPATIBLE, INVALID, IO, STALE_SUBNET, TRY_LATER, UNAVAILABLE, UNREACHABLE},
    plugin::Plugin,
    reservations::Reservations,
    result::{Expected, chain, convert, split_for_check},
    state::{Attachment, State, is_name},
    version::{WITH_CHECK, WITH_LISTS, WITH_STATUS_AND_GC},
};

const SUBNET_FILE: &str = "/run/flannel/subnet.env";
/// How long `ADD` waits for overlayd after a boot. podman starts its containers only once.
const BOOT_TIMEOUT: Duration = Duration::from_secs(20);

/// A CNI network: its configuration, its saved attachments and its IPAM reservations.
pub(super) struct Network {
    config: NetworkConfig,
    state: State,
    reservations: Reservations,
}

impl Network {
    pub(super) fn new(config: NetworkConfig) -> Result<Self, Failure> {
        if !is_name(&config.name) {
            let text = format!(
                "name is {:?}: a network name must start with a letter or digit, and may contain only \
                 letters, digits and _ . -",
                config.name
            );
            return Err(Failure::new(INVALID, text));
        }
        let dir = config.data_dir.as_deref().filter(|dir| !dir.is_empty()).unwrap_or(DATA_DIR);
        let reservations = Reservations::new(&config.name, &json!(config.ipam));
        Ok(Self { state: State::new(Path::new(dir), &config.name), reservations, config })
    }

    /// Handles `ADD`: connects a container, and returns the result in the requested CNI version.
    pub(super) fn add(&self, attachment: &Attachment) -> Result<Value, Failure> {
        self.wait_for_overlayd(BOOT_TIMEOUT)?;
        let delegate = self.current_delegate()?;
        let plugin = Plugin::find(&delegate)?;
        let lock = self.state.lock()?;
        // Containers do not survive a reboot, but their address reservations do, and some runtimes never
        // release them.
        for dead in self.state.attachments_from_earlier_boots()? {
            if let Err(failure) = self.release(&dead) {
                log(&failure);
            }
        }
        self.reservations.remove_damaged()?;
        prepare_bridge(&delegate, true)?;
        let is_new = !self.state.has(attachment);
        if is_new {
            self.state.save(attachment, &delegate, None::<&ContainerMetadata>)?;
        }
        drop(lock);
        let interface_existed = flags_in_container(&attachment.interface).is_some();
        let mut result = match plugin.call("ADD") {
            Ok(result) => result,
            Err(failure) => {
                // Do not delete an interface that an earlier call or another network has created.
                let undo = || {
                    if interface_existed { plugin.release(attachment) } else { plugin.call("DEL").map(drop) }
                };
                if is_new && let Err(undo_failure) = undo().and_then(|()| self.state.forget(attachment)) {
                    log(&undo_failure);
                }
                return Err(failure);
            }
        };
        let metadata = ContainerMetadata::from_call(attachment, &delegate, &result);
        self.state.save(attachment, &delegate, Some(&metadata))?;
        metadata.pod().into_iter().for_each(|pod| self.announce(&pod));

        // This follows the pod's admission, because isolation would drop it before. A failure only delays
        // neighbours.
        let _ = in_container(|| overlay::exports::host::announce_addresses(&attachment.interface));

        let subnet_env = fs::read_to_string(self.subnet_file()).unwrap_or_default();
        add_dns_server(&mut result, &delegate, &subnet_env);
        let version = self.config.cni_version.as_str();
        Ok(match &self.config.prev_result {
            _ if version < WITH_LISTS => result,
            Some(previous) => convert(chain(previous, result), version),
            None => convert(result, version),
        })
    }

    /// Notifies overlayd of a new pod, and waits until it has applied the pod's network policies. On failure
    /// the pod starts anyway, and its traffic is blocked until the policies are in place.
    fn announce(&self, pod: &NewPod) {
        let client = Client::new(&sibling_file(Path::new(self.subnet_file()), "sock"));
        if let Ok(Err(ClientError::Refused { status: 503, text, .. })) =
            with_runtime(false, client.announce(pod))
        {
            log(&Failure::new(TRY_LATER, text));
        }
    }

    /// Handles `DEL`: disconnects a container, and deletes its saved state.
    pub(super) fn delete(&self, attachment: &Attachment) -> Result<(), Failure> {
        let saved = self.state.delegate(attachment)?;
        let is_known = saved.is_some()
            || self.state.has(attachment)
            || self.reservations.holders()?.iter().any(|(container, _)| *container == attachment.container);
        // After an earlier DEL or a reboot, the namespace path may refer to another container's namespace.
        let has_netns =
            is_known && !self.state.is_from_earlier_boot(attachment) && in_container(|| ()).is_some();
        let delete = |delegate: &Value| {
            let plugin = Plugin::find(delegate)?.with_result(self.config.prev_result.clone());
            if has_netns { plugin.call("DEL").map(drop) } else { plugin.delete_without_netns() }
        };
        if let Some(delegate) = saved {
            delete(&delegate)?;
        } else if let Err(failure) = self.current_delegate().and_then(|delegate| delete(&delegate)) {
            // Most likely there is nothing to undo, and an error would keep the runtime from ever removing
            // the container.
            log(&failure);
        }
        self.state.forget(attachment)
    }

    /// Handles `CHECK`: verifies that a container is in the current subnet and still has connectivity.
    pub(super) fn check(&self, attachment: &Attachment) -> Result<(), Failure> {
        let too_old = |component: &str| {
            Failure::new(
                INCOMPATIBLE,
                format!("CHECK needs CNI {WITH_CHECK} or later, and {component} is older"),
            )
        };
        if self.config.cni_version.as_str() < WITH_CHECK {
            return Err(too_old("the configuration's cniVersion"));
        }
        let result = self.config.prev_result.clone();
        let result =
            result.ok_or_else(|| Failure::new(INVALID, "CHECK needs the result of ADD as prevResult"))?;
        let current = self.current_delegate()?;
        let mut delegate = self.state.delegate(attachment)?.unwrap_or_else(|| current.clone());
        if let Some(stale_subnet) =
            subnets(&delegate).iter().find(|subnet| !subnets(&current).contains(subnet))
        {
            let text = format!(
                "the container is in {stale_subnet}, which is no longer this host's subnet: recreate it"
            );
            return Err(Failure::new(STALE_SUBNET, text));
        }
        if let Some(fields) = delegate.as_object_mut() {
            fields.insert("cniVersion".to_owned(), json!(self.config.cni_version));
        }
        let plugin = Plugin::find(&delegate)?;
        if plugin.version.as_str() < WITH_CHECK {
            return Err(too_old(&format!("the plugin {}", delegate["type"])));
        }
        let (result, expected) = split_for_check(&result, &attachment.interface, &subnets(&delegate));
        plugin.with_result(Some(result)).call("CHECK")?;
        self.check_connectivity(attachment, &current, &expected)
    }

    /// Fails if the kernel's devices, addresses or routes show that the container has no connectivity.
    fn check_connectivity(
        &self,
        attachment: &Attachment,
        delegate: &Value,
        expected: &Expected,
    ) -> Result<(), Failure> {
        let subnets = subnets(delegate);
        // The overlay is only checked under overlayd, because flanneld without a tunnel creates nothing in
        // the kernel that could be checked.
        let is_managed_by_overlayd =
            self.config.list.is_some() || connectivity::is_written_by_overlayd(Path::new(self.subnet_file()));
        let check_container = || {
            with_netlink("the container's addresses and routes", async |netlink| {
                connectivity::fault_in_container(&netlink, expected).await
            })
        };
        let mut fault = in_container(check_container).transpose()?.flatten();
        with_netlink("the host's devices", async |netlink| {
            if let Some(bridge) = gateway_bridge(delegate).filter(|_| fault.is_none()) {
                fault =
                    connectivity::fault_at_gateway(&netlink, &attachment.interface, bridge, &subnets).await?;
            }
            if fault.is_none() && is_managed_by_overlayd {
                fault = connectivity::fault_in_overlay(&netlink, &subnets).await?;
            }
            Ok(())
        })?;
        fault.map_or(Ok(()), |why| Err(Failure::new(UNREACHABLE, format!("the container is cut off: {why}"))))
    }

    fn subnet_file(&self) -> &str {
        self.config.subnet_file.as_deref().filter(|path| !path.is_empty()).unwrap_or(SUBNET_FILE)
    }

    /// Handles `STATUS`: fails if `ADD` is known to fail.
    pub(super) fn status(&self) -> Result<(), Failure> {
        let ready = self.wait_for_overlayd(Duration::ZERO).and_then(|()| {
            let delegate = self.current_delegate()?;
            prepare_bridge(&delegate, false)?;
            Plugin::find(&delegate)
        });
        let plugin = ready.map_err(|failure| Failure::new(UNAVAILABLE, failure.text))?;
        if plugin.version.as_str() >= WITH_STATUS_AND_GC {
            plugin.call("STATUS")?;
        }
        Ok(())
    }

    /// Handles `GC`: releases all resources that belong to no attachment in `valid`, and continues after
    /// errors.
    pub(super) fn collect_garbage(&self, valid: &[Attachment]) -> Result<(), Failure> {
        let _lock = self.state.lock()?;
        let stale = self.state.stale(valid, self.reservations.holders()?)?;
        let mut failures: Vec<Failure> = stale.iter().filter_map(|dead| self.release(dead).err()).collect();
        failures.extend(self.reservations.remove_damaged().err());
        // Without a subnet there is no configuration to pass on.
        if let Ok(delegate) = self.current_delegate() {
            let forward = |plugin: Plugin| {
                if plugin.version.as_str() >= WITH_STATUS_AND_GC {
                    plugin.with("cni.dev/valid-attachments", json!(valid)).call("GC")?;
                }
                Ok(())
            };
            failures.extend(Plugin::find(&delegate).and_then(forward).err());
        }
        let texts: Vec<&str> = failures.iter().map(|failure| failure.text.as_str()).collect();
        failures.first().map_or(Ok(()), |first| Err(Failure::new(first.code, texts.join("; "))))
    }

    /// Releases the attachment of a container that no longer exists.
    fn release(&self, dead: &Attachment) -> Result<(), Failure> {
        let release = || {
            let delegate = self.state.delegate(dead)?.map_or_else(|| self.current_delegate(), Ok)?;
            Plugin::find(&delegate)?.release(dead)?;
            self.state.forget(dead)
        };
        release().map_err(|Failure { code, text }| {
            Failure::new(code, format!("{} of the container {}: {text}", dead.interface, dead.container))
        })
    }

    /// Waits for the readiness file that overlayd's list names, if any. Fails if it is still missing after
    /// `timeout`.
    fn wait_for_overlayd(&self, mut timeout: Duration) -> Result<(), Failure> {
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        let is_started = || {
            let text = self.config.list.as_ref().and_then(|list| fs::read(list).ok()).unwrap_or_default();
            let list: Value = serde_json::from_slice(&text).unwrap_or_default();
            list[WAIT_FOR].as_str().is_none_or(|file| Path::new(file).exists())
        };
        while !is_started() {
            let text = "overlayd has not confirmed this host's subnet since the host booted; `systemctl \
                status overlayd` shows what it is waiting for";
            timeout = timeout.checked_sub(POLL_INTERVAL).ok_or_else(|| Failure::new(TRY_LATER, text))?;
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Builds the delegate configuration for this host's current subnet.
    fn current_delegate(&self) -> Result<Value, Failure> {
        let path = self.config.list.as_deref().unwrap_or_else(|| self.subnet_file());
        let text = fs::read_to_string(path).map_err(|error| {
            let fix = "overlayd writes it when it has a subnet; `journalctl -u overlayd -u flanneld` \
                       shows what it is waiting for";
            Failure::new(TRY_LATER, format!("{path}: {error}: {fix}"))
        })?;
        let delegate = self.config.clone().delegate(&text);
        delegate.map(Value::Object).map_err(|error| Failure::new(INVALID, format!("{path} {error}")))
    }
}

/// Fails if the bridge cannot take new containers because another bridge has its subnet, or because
/// containers of a previous subnet still use it. If `remove` is set, deletes the bridge once those have all
/// left.
fn prepare_bridge(delegate: &Value, remove: bool) -> Result<(), Failure> {
    let Some(bridge) = gateway_bridge(delegate) else { return Ok(()) };
    if let Some(&subnet) = subnets(delegate).first() {
        let conflict = with_netlink(bridge, async |netlink| netlink.bridge_conflict(bridge, subnet).await)?;
        if let Some(conflict) = conflict.filter(|conflict| conflict.blocks_new_containers) {
            return Err(Failure::new(TRY_LATER, conflict.to_string()));
        }
    }
    let stale = with_netlink(bridge, async |netlink| {
        if remove {
            netlink.remove_stale_bridge(bridge, &subnets(delegate)).await
        } else {
            netlink.stale_address(bridge, &subnets(delegate)).await
        }
    })?;
    match stale {
        Some(stale @ StaleAddress { address, .. }) if stale.blocks_new_containers() => {
            let text = format!("{bridge} has the address {address} of an earlier subnet: {STOP_CONTAINERS}");
            Err(Failure::new(TRY_LATER, text))
        }
        _ => Ok(()),
    }
}

/// Runs `query` on a new netlink connection. Error messages are prefixed with `subject`.
fn with_netlink<T>(
    subject: &str,
    query: impl AsyncFnOnce(Netlink) -> Result<T, NetlinkError>,
) -> Result<T, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(IO, format!("{subject}: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let answer = runtime.map_err(|error| failed(&error))?.block_on(async { query(Netlink::open()?).await });
    answer.map_err(|error| failed(&error))
}

/// Writes a non-fatal failure to standard error, which the runtime logs.
fn log(failure: &Failure) {
    let _ = writeln!(io::stderr(), "{}", failure.text);
}
