//! The control loop of the eBPF fast path. It attaches and detaches the programs as containers come and go,
//! and watches for configuration that the fast path must not bypass. It also sends the programs a heartbeat,
//! without which they stop caching flows.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use overlay_bpf::shortcut::{Addresses, Prefix, Settings};
use overlay_bpf::vxlan::{End, SourcePorts};
use overlay_datapath::kernel::shared_files::close_later;
use overlay_datapath::kernel::shortcut::{Program, Programs, linked};
use overlay_datapath::status::ShortcutReport;
use overlay_types::{Family, Subnet};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::Half;
use super::expected::Others;
use super::places::{Facts, Hook, Places};
use super::switch::{Findings, Switch};
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::notifications::WiringChanges;
use crate::host::kernel::rule_effects::{self, RuleEffects};
use crate::host::kernel::traffic_control::{Side, Slot};
use crate::host::kernel::wiring::LinkInfo;
use crate::host::kernel::{offloads, sysctl};
use crate::host::system::cost::with_cost;
use crate::problem::log_info;

/// How often the reconciler polls the state for which the kernel sends no notifications, and sends the
/// programs a heartbeat.
const BEAT: Duration = Duration::from_millis(500);
/// How often all devices are checked without a notification: soon while a port waits or something has failed, otherwise
/// rarely.
const RECONCILE_SOON: Duration = Duration::from_secs(1);
const RECONCILE_LATER: Duration = Duration::from_secs(60);
/// How long to wait after a change, so that a burst of changes is handled at once.
const CHANGE_DELAY: Duration = Duration::from_millis(20);
/// The minimum interval between two reads of the firewall rules, as a multiple of the CPU time that one read
/// takes.
const RULES_PAUSE: u32 = 20;
/// The maximum number of TCX links at ports that overlayd closes synchronously when it exits. Each takes
/// about 15 ms.
const CLOSED_AT_ONCE: usize = 16;
/// The index of `lo`, which every network namespace has.
const LOOPBACK: u32 = 1;

/// An attached program, with its BPF link unless it is a tc filter.
type Placed = (Program, Option<OwnedFd>);

/// The state that the reconciler has to poll, because the kernel sends no notifications for it.
#[derive(Default)]
pub(super) struct Seen {
    others: Others,
    /// The devices that are checked for other programs' TCX links.
    devices: Vec<u32>,
    /// The generation of the rules that were read last, and when they may be read again.
    generation: Option<u32>,
    rules_due: Option<Instant>,
}

/// Keeps the attached programs in line with an [`AttachPlan`]. Dropping it turns the fast path off.
pub(super) struct Keeper {
    pub(super) netlink: Netlink,
    /// The priority and handle of this network's tc filters.
    pub(super) slot: Slot,
    pub(super) halves: Vec<Half>,
    pub(super) tunnel: Option<End>,
    pub(super) has_outside: bool,
    pub(super) seen: Seen,
    pub(super) programs: Arc<Programs>,
    pub(super) switch: Arc<Switch>,
    /// The desired state.
    pub(super) places: Places,
    /// The programs that are attached now, by device index and direction.
    pub(super) placed: BTreeMap<(u32, Side), Placed>,
    /// The on/off state and the reason that were logged last.
    pub(super) said: Option<(bool, String)>,
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.switch.turn_off("overlayd is shutting down");
        let at_ports =
            self.placed.iter_mut().filter(|((device, _), _)| self.places.ports.contains_key(device));
        let links: Vec<OwnedFd> = at_ports.filter_map(|(_, (_, link))| link.take()).collect();
        self.placed.clear();
        if links.len() > CLOSED_AT_ONCE {
            close_later(links);
        }
    }
}

impl Keeper {
    pub(super) async fn run(mut self, changes: WiringChanges) {
        loop {
            changes.forget();
            let is_complete = self.reconcile().await.unwrap_or_else(|error| {
                self.places.obstacle = Some(format!("the host's devices cannot be listed: {error}"));
                false
            });
            let due = Instant::now() + if is_complete { RECONCILE_LATER } else { RECONCILE_SOON };
            loop {
                self.confirm();
                if timeout(BEAT, changes.next()).await.is_ok() {
                    sleep(CHANGE_DELAY).await;
                    break;
                }
                if due <= Instant::now() || self.poll().await.unwrap_or(true) {
                    break;
                }
            }
        }
    }

    /// Polls for other programs' TCX links and for firewall rules. Returns whether either has changed.
    async fn poll(&mut self) -> io::Result<bool> {
        let places = self.seen.devices.iter().flat_map(|device| Side::BOTH.map(|side| (*device, side)));
        let is_ours = |place| matches!(self.placed.get(&place), Some((_, Some(_))));
        let ours: Vec<_> = places.map(|place| (place, u32::from(is_ours(place)))).collect();
        // These queries block while any device is being reconfigured.
        let asking = spawn_blocking(move || {
            let has_more = |((device, side), ours): &((u32, Side), u32)| {
                linked(*device, *side == Side::Leaving) > Some(*ours)
            };
            (ours.into_iter().filter(has_more).map(|(place, _)| place).collect(), rule_effects::generation())
        });
        let (linked, generation): (BTreeSet<_>, _) = asking.await?;
        let (seen, begin) = (&mut self.seen, Instant::now());
        let mut has_changed = seen.others.linked != linked;
        seen.others.linked = linked;
        if generation != seen.generation && seen.rules_due.is_none_or(|due| due <= begin) {
            let (rules, cost) = spawn_blocking(|| with_cost(RuleEffects::read)).await?;
            let rules = rules?;
            has_changed |= seen.others.rules != rules;
            (seen.others.rules, seen.generation) = (rules, generation);
            seen.rules_due = Some(begin + cost * RULES_PAUSE);
        }
        Ok(has_changed)
    }

    /// Attaches the programs where they belong now. Returns whether nothing is left to do.
    async fn reconcile(&mut self) -> Result<bool, NetlinkError> {
        let devices = self.netlink.wiring().await?;
        let is_on_the_way = |device: &&LinkInfo| {
            let is_end = |half: &Half| [&half.device, &half.uplink].contains(&&device.name);
            device.master.is_some() || device.kind == "bridge" || self.halves.iter().any(is_end)
        };
        self.seen.devices = devices.iter().filter(is_on_the_way).map(|device| device.index).collect();
        self.poll().await?;
        self.seen.others.offloads_off =
            spawn_blocking(offloads::turned_off).await.map_err(io::Error::from)??;
        let (has_links, has_tunnel) = (linked(LOOPBACK, true).is_some(), self.tunnel.is_some());
        self.places = Places::of(
            &devices,
            &Facts { halves: &self.halves, has_links, has_tunnel, others: &self.seen.others },
        );
        self.remove_outdated(&devices).await;
        let (mut is_complete, before) = (!self.places.is_waiting, self.placed.len());
        for (place, (program, hook)) in self.places.programs.clone() {
            if self.placed.contains_key(&place) {
                continue;
            }
            match self.put(place, program, hook).await {
                Ok(link) => drop(self.placed.insert(place, (program, link))),
                // The device has just been deleted, and the kernel will report that.
                Err(_) if !self.netlink.has_link(place.0).await? => {}
                Err(why) => {
                    let device = devices.iter().find(|device| device.index == place.0);
                    let name = device.map_or("a device", |device| &device.name);
                    self.places.remarks.insert(format!("cannot attach an eBPF program to {name}: {why}"));
                    is_complete = false;
                }
            }
            // With many ports this loop takes seconds, so keep up the heartbeat.
            self.confirm();
        }
        if self.placed.len() > before {
            // Tell the programs which containers are behind the ports. A container that only receives would
            // otherwise stay unknown until the host's next ARP request for it.
            for (ip, mac, port) in self.netlink.behind_bridges(&self.places.bridges).await? {
                self.programs.introduce(ip, mac, port);
            }
        }
        Ok(is_complete)
    }

    /// Detaches programs that are no longer wanted, and forgets filters that another program has removed.
    async fn remove_outdated(&mut self, devices: &[LinkInfo]) {
        let filters = super::filters_in(devices, self.slot);
        let wanted = &self.places.programs;
        let stays = |(place, (program, link)): &((u32, Side), Placed)| {
            wanted.get(place) == Some(&(*program, if link.is_some() { Hook::Link } else { Hook::Filter }))
                && (link.is_some() || filters.contains(place))
        };
        let outdated: BTreeMap<_, _>;
        (self.placed, outdated) = std::mem::take(&mut self.placed).into_iter().partition(stays);
        for (device, side) in
            filters.iter().filter(|place| !matches!(wanted.get(place), Some((_, Hook::Filter))))
        {
            // A failure means that the device has just been removed.
            let _ = self.netlink.remove_filter(*device, *side, self.slot).await;
        }
        if !outdated.is_empty() {
            let _ = spawn_blocking(move || drop(outdated)).await;
            self.switch.forget_ways();
        }
    }

    /// Attaches a program. Returns its TCX link, or `None` for a tc filter.
    async fn put(
        &self,
        (device, side): (u32, Side),
        program: Program,
        hook: Hook,
    ) -> anyhow::Result<Option<OwnedFd>> {
        if hook == Hook::Filter {
            self.netlink.add_filter(device, side, self.slot, self.programs.file(program)).await?;
            return Ok(None);
        }
        let programs = Arc::clone(&self.programs);
        Ok(Some(spawn_blocking(move || programs.link(program, device, side == Side::Leaving)).await??))
    }

    /// Publishes the current settings to the programs and to the status report. This is also the heartbeat.
    fn confirm(&mut self) {
        let mut remarks: Vec<String> = self.places.remarks.iter().cloned().collect();
        let tracking = sysctl::track_sampled_connections();
        match &tracking {
            Ok(changed) => changed
                .iter()
                .for_each(|setting| log_info(&format!("the fast path needs {setting}, which is set now"))),
            Err(why) => remarks.push(format!("TCP stays on the slow path, because {why}")),
        }
        let is_placed = |port: &u32| Side::BOTH.iter().all(|side| self.placed.contains_key(&(*port, *side)));
        let names = |with_programs: bool| {
            let ports = self.places.ports.iter().filter(|(port, _)| is_placed(port) == with_programs);
            ports.map(|(_, name)| name.clone()).collect()
        };
        let (ports, bare_ports) = (names(true), names(false));
        let report = ShortcutReport {
            on: self.places.obstacle.is_none(),
            reason: self.places.obstacle.clone().unwrap_or_else(|| remarks.join("; ")),
            ports,
            shaped_ports: self.places.shaped_ports.clone(),
            ..ShortcutReport::default()
        };
        let news = Some((report.on, report.reason.clone()));
        if self.said != news {
            let (state, link) = if report.on { ("on", ", but ") } else { ("off", ": ") };
            let link = if report.reason.is_empty() { "" } else { link };
            info!("the fast path is {state}{link}{}", report.reason);
            self.said = news;
        }
        let (first, last) = sysctl::local_ports().unwrap_or_default();
        let settings = Settings {
            ipv4: self.addresses(Family::V4),
            ipv6: self.addresses(Family::V6),
            tunnel: self.places.tunnel_device.and(self.tunnel).unwrap_or_default(),
            tunnel_device: self.places.tunnel_device.unwrap_or(0),
            source_ports: SourcePorts { first, last },
            has_outside: self.has_outside.into(),
            hides_socket: self.places.queues_by_socket.into(),
            helper_ports: self.places.helper_ports,
            has_tcp: tracking.is_ok().into(),
            needs_route: self.places.needs_route.into(),
            ..self.programs.basis
        };
        self.switch.confirm(&self.programs, Findings { settings, report, bare_ports });
    }

    fn addresses(&self, family: Family) -> Addresses {
        let prefix = |subnet: Subnet| Prefix::new(subnet.base(), subnet.len());
        let half = self.halves.iter().find(|half| half.network.family() == family);
        half.map(|half| Addresses { network: prefix(half.network), own: prefix(half.own) })
            .unwrap_or_default()
    }
}
