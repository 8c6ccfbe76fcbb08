//! The control loop of the eBPF fast path. It attaches and detaches the programs as containers come and go,
//! and watches for configuration that the fast path must not bypass. It also sends the programs a heartbeat,
//! without which they stop caching flows.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use overlay_bpf::fast_path::{Prefix, Prefixes, Protocols, Settings};
use overlay_bpf::vxlan::{SourcePorts, Vtep};
use overlay_datapath::kernel::fast_path::{Program, Programs, count_tcx_programs};
use overlay_datapath::kernel::shared_files::close_later;
use overlay_datapath::status::{FastPathReport, Source as _};
use overlay_types::{Family, Subnet};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::FamilyConfig;
use super::captures::Captures;
use super::conflicts::ForeignConfig;
use super::firewall::{self, Traffic};
use super::idle::{Activity, Pace, notified};
use super::permission::{Permission, RULES_ARE_CHANGING};
use super::plan::{AttachMode, AttachPlan, PlanInputs};
use super::switch::{Findings, Switch};
use super::timeouts::TimeoutPolicy;
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::kernel::rule_effects::{self, RuleEffects};
use crate::host::kernel::topology::LinkInfo;
use crate::host::kernel::traffic_control::{Slot, TcHook};
use crate::host::kernel::{conntrack, offloads, sysctl};
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::tick::until_tick;

/// The intervals at which all devices are checked even without a notification. The short one applies while a
/// port waits for its container, or after a failure.
const RECONCILE_SOON: Duration = Duration::from_secs(1);
const RECONCILE_LATER: Duration = Duration::from_secs(60);
/// How long to wait after a change, so that a burst of changes is handled at once.
const CHANGE_DELAY: Duration = Duration::from_millis(20);
/// The minimum interval between two reads of the firewall rules, as a multiple of the CPU time that one read
/// takes.
const RULES_INTERVAL_FACTOR: u32 = 20;
/// The maximum number of TCX links at ports that overlayd closes synchronously when it exits. Each takes
/// about 15 ms.
const MAX_SYNC_CLOSES: usize = 16;
/// The index of `lo`, which every network namespace has.
const LOOPBACK: u32 = 1;

/// An attached program, with its BPF link unless it is a tc filter.
type Attachment = (Program, Option<OwnedFd>);

/// The state that the reconciler has to poll, because the kernel sends no notifications for it.
#[derive(Default)]
pub(super) struct PolledState {
    foreign: ForeignConfig,
    captures: Captures,
    /// The devices that are checked for other programs' TCX links.
    devices: Vec<u32>,
    /// The generation of the rules that were read last, and when they may be read again.
    generation: Option<u32>,
    rules_due: Option<Instant>,
    /// Whether the rules are known to be unchanged since they were read.
    are_rules_current: bool,
    /// Whether conntrack has responded over netlink, through which overlayd updates its entries.
    has_conntrack: bool,
}

/// Keeps the attached programs in line with an [`AttachPlan`]. Dropping it turns the fast path off.
pub(super) struct Reconciler {
    pub(super) netlink: Netlink,
    /// The priority and handle of this network's tc filters.
    pub(super) slot: Slot,
    pub(super) families: Vec<FamilyConfig>,
    pub(super) timeouts: TimeoutPolicy,
    pub(super) tunnel: Option<Vtep>,
    /// See [`super::Options::is_requested`].
    pub(super) is_requested: bool,
    pub(super) permission: Permission,
    pub(super) polled: PolledState,
    pub(super) activity: Activity,
    pub(super) programs: Arc<Programs>,
    pub(super) switch: Arc<Switch>,
    /// The desired state.
    pub(super) plan: AttachPlan,
    /// The programs that are attached now, by device index and direction.
    pub(super) attached: BTreeMap<(u32, TcHook), Attachment>,
    /// The on/off state and the reason that were logged last.
    pub(super) last_logged: Option<(bool, String)>,
}

impl Drop for Reconciler {
    fn drop(&mut self) {
        self.switch.turn_off("overlayd is shutting down");
        let at_ports =
            self.attached.iter_mut().filter(|((device, _), _)| self.plan.ports.contains_key(device));
        let links: Vec<OwnedFd> = at_ports.filter_map(|(_, (_, link))| link.take()).collect();
        self.attached.clear();
        if links.len() > MAX_SYNC_CLOSES {
            close_later(links);
        }
    }
}

impl Reconciler {
    pub(super) async fn run(mut self, changes: TopologyChanges) {
        loop {
            changes.drain();
            let is_complete = self.reconcile().await.unwrap_or_else(|error| {
                self.plan.blocker = Some(format!("the host's devices cannot be listed: {error}"));
                false
            });
            let due = Instant::now() + if is_complete { RECONCILE_LATER } else { RECONCILE_SOON };
            if !is_complete {
                self.activity.wake(Instant::now());
            }
            loop {
                let pace = self.pace();
                self.publish(pace);
                // The programs may learn flows again only after the poll below, or after that of `reconcile`.
                tokio::select! {
                    () = changes.next() => {
                        self.activity.wake(Instant::now());
                        sleep(CHANGE_DELAY).await;
                        break;
                    }
                    () = notified(&self.programs.traffic_notifier), if pace == Pace::Idle => {
                        self.activity.wake(Instant::now());
                    }
                    () = self.switch.report_requested.notified(), if pace == Pace::Idle => {}
                    () = sleep(until_tick(pace.interval())) => {}
                }
                if due <= Instant::now() || self.poll().await.unwrap_or(true) {
                    break;
                }
            }
        }
    }

    fn pace(&mut self) -> Pace {
        // Any notification so far is older than the counters, or from a flow whose next packet repeats it.
        self.programs.traffic_notifier.clear();
        // No flow is eligible while the rules are unknown, so no packet would end the sleep.
        if !self.polled.are_rules_current {
            self.activity.wake(Instant::now());
        }
        let packets = self.programs.counters().iter().map(|counts| counts.fast_path + counts.slow_path).sum();
        self.activity.pace(packets, Instant::now())
    }

    /// Polls for other programs' TCX links, captures and firewall rules. Returns whether any has changed.
    async fn poll(&mut self) -> io::Result<bool> {
        let points = self.polled.devices.iter().flat_map(|device| TcHook::BOTH.map(|hook| (*device, hook)));
        let is_ours = |point| matches!(self.attached.get(&point), Some((_, Some(_))));
        // Pair each attach point with the number of our own TCX links there.
        let ours: Vec<_> = points.map(|point| (point, u32::from(is_ours(point)))).collect();
        let mut captures = std::mem::take(&mut self.polled.captures);
        // These queries block while any device is being reconfigured.
        let query = spawn_blocking(move || {
            captures.refresh();
            let has_foreign_link = |((device, hook), ours): &((u32, TcHook), u32)| {
                count_tcx_programs(*device, *hook == TcHook::Egress) > Some(*ours)
            };
            (
                ours.into_iter().filter(has_foreign_link).map(|(point, _)| point).collect(),
                captures,
                rule_effects::generation(),
            )
        });
        let (tcx_links, captures, generation): (BTreeSet<_>, _, _) = query.await?;
        let foreign = &mut self.polled.foreign;
        let capturing = captures.by_device();
        let mut has_changed = foreign.tcx_links != tcx_links || foreign.captures != capturing;
        foreign.tcx_links = tcx_links;
        foreign.captures = capturing;
        self.polled.captures = captures;

        let before = self.permission.clone();
        let legacy_table = |config: &FamilyConfig| firewall::legacy_table(config.network.family());
        self.permission.legacy_table = self.families.iter().find_map(legacy_table);
        self.permission.has_accounting = sysctl::has_conntrack_accounting();

        // A host without nftables has no generation either.
        self.polled.are_rules_current = generation == self.polled.generation && before.unsafe_rules.is_some();
        if !self.polled.are_rules_current && self.polled.rules_due.is_none_or(|due| due <= Instant::now()) {
            has_changed |= self.read_rules(generation).await?;
        }
        Ok(has_changed || self.permission != before)
    }

    /// Reads the firewall rules of this generation. Returns whether their effects on the plan have changed.
    async fn read_rules(&mut self, generation: Option<u32>) -> io::Result<bool> {
        let families: Vec<Family> = self.families.iter().map(|config| config.network.family()).collect();
        let read = move || {
            let unsafe_rules = firewall::unsafe_rules(&Traffic::ALL, &families).unwrap_or_else(|error| {
                let reason = format!("the firewall rules cannot be read: {error}");
                Traffic::ALL.iter().map(|traffic| (*traffic, reason.clone())).collect()
            });
            (RuleEffects::read(), unsafe_rules, rule_effects::generation())
        };
        let begin = Instant::now();
        let ((effects, unsafe_rules, generation_after), cost) =
            spawn_blocking(|| measure_cpu_time(read)).await?;
        let effects = effects?;

        let polled = &mut self.polled;
        polled.generation = generation;
        polled.rules_due = Some(begin + cost * RULES_INTERVAL_FACTOR);
        // A listing that overlaps with a change may fail, or lack rules.
        polled.are_rules_current = generation_after == generation;
        if polled.are_rules_current {
            self.permission.unsafe_rules = Some(unsafe_rules);
        }

        let has_changed = polled.foreign.rules != effects;
        polled.foreign.rules = effects;
        Ok(has_changed)
    }

    /// Attaches the programs where they belong now. Returns whether nothing is left to do.
    async fn reconcile(&mut self) -> Result<bool, NetlinkError> {
        if !self.polled.has_conntrack {
            self.polled.has_conntrack = matches!(spawn_blocking(conntrack::load).await, Ok(Ok(())));
        }

        let devices = self.netlink.topology().await?;
        let is_on_path = |device: &&LinkInfo| {
            let is_overlay_or_uplink =
                |config: &FamilyConfig| [&config.device, &config.uplink].contains(&&device.name);
            device.master.is_some()
                || device.kind == "bridge"
                || self.families.iter().any(is_overlay_or_uplink)
        };
        self.polled.devices = devices.iter().filter(is_on_path).map(|device| device.index).collect();
        self.poll().await?;
        self.polled.foreign.offloads_off =
            spawn_blocking(offloads::disabled_offloads).await.map_err(io::Error::from)??;
        self.plan = self.make_plan(&devices);
        self.remove_outdated(&devices).await;
        let mut is_complete = !self.plan.is_waiting;
        let before = self.attached.len();
        for (point, (program, mode)) in self.plan.programs.clone() {
            if self.attached.contains_key(&point) {
                continue;
            }
            match self.attach(point, program, mode).await {
                Ok(link) => drop(self.attached.insert(point, (program, link))),
                // The device has just been deleted, and the kernel will report that.
                Err(_) if !self.netlink.has_link(point.0).await? => {}
                Err(why) => {
                    let device = devices.iter().find(|device| device.index == point.0);
                    let name = device.map_or("a device", |device| &device.name);
                    self.plan.limitations.insert(format!("cannot attach an eBPF program to {name}: {why}"));
                    is_complete = false;
                }
            }
            // With many ports this loop takes seconds, so keep up the heartbeat.
            self.publish(Pace::Active);
        }
        if self.attached.len() > before {
            // Tell the programs which containers are behind the ports. A container that only receives would
            // otherwise stay unknown until the host's next ARP request for it.
            for (ip, mac, port) in self.netlink.bridge_neighbours(&self.plan.bridges).await? {
                self.programs.add_endpoint(ip, mac, port);
            }
        }
        Ok(is_complete)
    }

    fn make_plan(&self, devices: &[LinkInfo]) -> AttachPlan {
        let tunnel_obstacle = self.tunnel.and(self.permission.obstacle(Traffic::Tunnel));
        let inputs = PlanInputs {
            families: &self.families,
            has_tcx: count_tcx_programs(LOOPBACK, true).is_some(),
            has_tunnel: self.tunnel.is_some() && tunnel_obstacle.is_none(),
            foreign: &self.polled.foreign,
        };
        let mut plan = AttachPlan::new(devices, &inputs);
        if let Some(rule) = tunnel_obstacle {
            plan.limitations.insert(format!("packets cannot bypass the VXLAN device, because {rule}"));
        }

        if plan.blocker.is_none() {
            plan.blocker = self.permission.obstacle(Traffic::Tcp).map(str::to_owned);
        }

        // Unless the operator has asked for the fast path, a host that cannot use it is left untouched.
        if !self.is_requested && plan.blocker.is_some() {
            return AttachPlan { blocker: plan.blocker, ..AttachPlan::default() };
        }
        plan
    }

    /// Detaches programs that are no longer wanted, and forgets filters that another program has removed.
    async fn remove_outdated(&mut self, devices: &[LinkInfo]) {
        let filters = super::filters_in(devices, self.slot);
        let wanted = &self.plan.programs;
        let stays = |(point, (program, link)): &((u32, TcHook), Attachment)| {
            wanted.get(point)
                == Some(&(*program, if link.is_some() { AttachMode::Tcx } else { AttachMode::Filter }))
                && (link.is_some() || filters.contains(point))
        };
        let outdated: BTreeMap<_, _>;
        (self.attached, outdated) = std::mem::take(&mut self.attached).into_iter().partition(stays);
        for (device, hook) in
            filters.iter().filter(|point| !matches!(wanted.get(point), Some((_, AttachMode::Filter))))
        {
            // A failure means that the device has just been removed.
            let _ = self.netlink.remove_filter(*device, *hook, self.slot).await;
        }
        if !outdated.is_empty() {
            let _ = spawn_blocking(move || drop(outdated)).await;
            self.switch.invalidate_flows();
        }
    }

    /// Attaches a program. Returns its TCX link, or `None` for a tc filter.
    async fn attach(
        &self,
        (device, tc_hook): (u32, TcHook),
        program: Program,
        mode: AttachMode,
    ) -> anyhow::Result<Option<OwnedFd>> {
        if mode == AttachMode::Filter {
            self.netlink.add_filter(device, tc_hook, self.slot, self.programs.fd(program)).await?;
            return Ok(None);
        }
        let programs = Arc::clone(&self.programs);
        Ok(Some(
            spawn_blocking(move || programs.attach_tcx(program, device, tc_hook == TcHook::Egress)).await??,
        ))
    }

    /// Makes conntrack keep the entries of TCP connections of which it sees only samples.
    fn prepare_conntrack(&mut self) -> anyhow::Result<()> {
        let PolledState { foreign, generation, has_conntrack, .. } = &self.polled;
        let user_policy = foreign.rules.timeout_policy();
        let is_usable = *has_conntrack && user_policy.is_none() && self.plan.blocker.is_none();
        // Until the rules have been read, nothing is known about other policies or the use of conntrack.
        if self.polled.rules_due.is_some() {
            let families = if is_usable { &self.families[..] } else { &[] };
            self.timeouts.update(families, &foreign.rules, *generation)?;
        }

        ensure!(
            *has_conntrack,
            "conntrack does not respond over netlink: run `modprobe nf_conntrack_netlink`"
        );
        // A policy has its own copy of the short timeouts.
        if let Some(chain) = user_policy {
            bail!("a rule assigns conntrack timeouts: see `nft list chain {}`", chain.escape_debug());
        }
        Ok(())
    }

    /// Returns the protocols that may take the fast path, and adds the reasons for the others to
    /// `limitations`.
    fn enable_protocols(&mut self, limitations: &mut Vec<String>) -> Protocols {
        let tcp_obstacle = self.prepare_conntrack().err();
        if let Some(why) = &tcp_obstacle {
            limitations.push(format!("TCP stays on the slow path, because {why:#}"));
        }
        let udp_obstacle = self.permission.obstacle(Traffic::Udp);
        if let Some(why) = udp_obstacle {
            limitations.push(format!("UDP stays on the slow path, because {why}"));
        }

        match (tcp_obstacle, udp_obstacle) {
            (None, None) => Protocols::ALL,
            (None, Some(_)) => Protocols::TCP,
            (Some(_), None) => Protocols::UDP,
            (Some(_), Some(_)) => Protocols::NONE,
        }
    }

    fn log_change(&mut self, is_on: bool, reason: &str) {
        let status = Some((is_on, reason.to_owned()));
        if self.last_logged != status {
            let (state, separator) = if is_on { ("on", ", but ") } else { ("off", ": ") };
            let separator = if reason.is_empty() { "" } else { separator };
            info!("the fast path is {state}{separator}{reason}");
            self.last_logged = status;
        }
    }

    /// Publishes the current settings to the programs and to the status report. This is also the heartbeat.
    fn publish(&mut self, pace: Pace) {
        let mut limitations: Vec<String> = self.plan.limitations.iter().cloned().collect();
        limitations.extend(self.polled.captures.failure.clone());
        let mut protocols = self.enable_protocols(&mut limitations);
        if !self.is_requested
            && let Some(blocker) = self.plan.blocker.clone()
        {
            self.log_change(false, &blocker);
            self.switch.decline(&blocker);
            return;
        }

        let obstacle = self.plan.blocker.as_ref().or(self.plan.capture.as_ref()).cloned();
        let is_on = obstacle.is_none();
        let mut reason = obstacle.unwrap_or_else(|| limitations.join("; "));
        self.log_change(is_on, &reason);
        // This is not logged, because kube-proxy changes the rules all the time.
        if is_on && !self.polled.are_rules_current {
            protocols = Protocols::NONE;
            reason = format!("all packets take the slow path while {RULES_ARE_CHANGING}");
        }

        let is_attached =
            |port: &u32| TcHook::BOTH.iter().all(|hook| self.attached.contains_key(&(*port, *hook)));
        let names = |with_programs: bool| {
            let ports = self.plan.ports.iter().filter(|(port, _)| is_attached(port) == with_programs);
            ports.map(|(_, name)| name.clone()).collect()
        };
        let unattached_ports = names(false);
        let report = FastPathReport {
            on: is_on,
            reason,
            ports: names(true),
            shaped_ports: self.plan.shaped_ports.clone(),
            ..FastPathReport::default()
        };

        let (first, last) = sysctl::local_ports().unwrap_or_default();
        let settings = Settings {
            ipv4: self.prefixes(Family::V4),
            ipv6: self.prefixes(Family::V6),
            tunnel: self.plan.tunnel_device.and(self.tunnel).unwrap_or_default(),
            tunnel_device: self.plan.tunnel_device.unwrap_or(0),
            source_ports: SourcePorts { first, last },
            detach_socket: self.plan.queues_by_socket.into(),
            helper_ports: self.plan.helper_ports,
            protocols,
            needs_route: self.plan.needs_route.into(),
            ..self.programs.base_settings
        };
        self.switch.publish(&self.programs, Findings { settings, report, unattached_ports, pace });
    }

    fn prefixes(&self, family: Family) -> Prefixes {
        let prefix = |subnet: Subnet| Prefix::new(subnet.base(), subnet.len());
        let config = self.families.iter().find(|config| config.network.family() == family);
        config.map_or_default(|config| Prefixes {
            network: prefix(config.network),
            local: prefix(config.subnet),
        })
    }
}
