//! Maintains the source check: an nftables table that drops VXLAN datagrams unless they come from a known
//! peer. [`sources`] defines the rules. This module passes the peers to them, and reads their drop counters.
//!
//! Each change is in the kernel when its call returns, so it precedes the new peer's route. Enforcement
//! expires unless overlayd renews it periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use nix::libc;
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Peer, Subnet, Vni, VtepMac, VxlanPeer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::reconciler::{self, Outcome, OutcomeReporter, Reconcile};
use super::rules::sources::{self, Drops, ENFORCED, PEERS, SPOOFED, Sources, VTEPS, table_name};
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::system::mutex::lock;
use crate::problem::{Problems, log_warn};

/// How often the check's expiry is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// The files that `nftables.service` loads at boot.
const SAVED_RULESETS: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// The source check of one network and address family. It stays in the kernel when this is dropped.
#[derive(Clone)]
pub struct SourceCheck(Arc<Mutex<State>>);

struct State {
    wanted: Sources,
    table: ManagedTable,
    repairs: watch::Receiver<()>,
    renewed: Instant,
    /// The drops since the start.
    drops: Drops,
    /// The kernel's counters as last read. A rewritten table starts from zero.
    counters: Drops,
    reporter: OutcomeReporter,
    unloadable_rulesets: Problems,
}

impl SourceCheck {
    /// Installs the check. Until [`Self::set_peers`] is called, it accepts the `known` peers and those of the
    /// previous run.
    pub fn start(
        nftables: &Nftables,
        family: Family,
        vni: Vni,
        port: u16,
        mut known: BTreeSet<VxlanPeer>,
    ) -> Self {
        let table = nftables.table(family, table_name(vni));
        let previous = table.read().and_then(|table| table.elements(PEERS)).unwrap_or_default();
        known.extend(previous.keys().filter_map(|key| sources::peer_of(key)));
        known.retain(|peer| Family::of(peer.public_ip) == family);
        let mut state = State {
            wanted: Sources { family, vni, port, peers: known },
            table,
            repairs: nftables.repairs(),
            renewed: Instant::now(),
            drops: Drops::default(),
            counters: Drops::default(),
            reporter: OutcomeReporter::default(),
            unloadable_rulesets: Problems::new(Code::OwnRules),
        };
        state.write();
        Self(Arc::new(Mutex::new(state)))
    }

    /// Renews the check so that it does not expire, and retries a failed write at this interval.
    pub async fn maintain(self, interval: Duration) {
        let repairs = lock(&self.0).repairs.clone();
        reconciler::run_loop(self, interval.min(RENEWAL_INTERVAL), repairs).await;
    }

    /// Accepts exactly the peers in `all` from now on. If peers have only been added since the last call,
    /// pass them as `new` to skip comparing the others.
    pub fn set_peers(&self, all: &BTreeMap<Subnet, Peer>, new: Option<&BTreeMap<Subnet, Peer>>) {
        let mut state = lock(&self.0);
        let family = state.wanted.family;
        let peers = new.unwrap_or(all).values().filter_map(VxlanPeer::from_peer);
        let peers: BTreeSet<_> = peers.filter(|peer| Family::of(peer.public_ip) == family).collect();

        if new.is_some() {
            state.wanted.peers.extend(&peers);
            if state.table.extend(sources::peer_sets(family, &peers)).is_err() {
                state.write();
            }
        } else if peers != state.wanted.peers {
            let State { drops, counters, .. } = &mut *state;
            for drops in [drops, counters] {
                drops.spoofed_by_mac.retain(|mac, _| peers.iter().any(|peer| peer.mac == *mac));
            }
            state.wanted.peers = peers;
            state.write();
        }
    }

    /// Returns whether the kernel enforces the check, and the drop counters since [`Self::start`].
    pub(crate) fn read(&self) -> (bool, Drops) {
        let mut state = lock(&self.0);
        state.ensure();
        (state.table.is_written() && state.count_drops().is_ok(), state.drops.clone())
    }
}

impl Reconcile for SourceCheck {
    async fn check(&mut self, is_notified: bool) {
        let mut state = lock(&self.0);
        state.ensure();
        if !is_notified {
            state.check_saved_rulesets();
        }
    }
}

impl State {
    /// Renews the check if that is due, and writes the table unless the kernel has it.
    fn ensure(&mut self) {
        if self.renewed.elapsed() >= RENEWAL_INTERVAL
            && self.table.extend(sources::enforcement(self.wanted.port.to_be_bytes().to_vec())).is_ok()
        {
            self.renewed = Instant::now();
        }
        if !self.table.is_intact() {
            self.write();
        }
    }

    fn write(&mut self) {
        let Sources { family, vni, port, .. } = self.wanted;
        let result = self.table.set(Some(self.wanted.layout())).map_err(|error| {
            // Remove the table, because an outdated one would drop packets from new hosts.
            if let Err(error) = self.table.set(None) {
                debug!("cannot remove the source check: {error}");
            }
            let fix = match error.raw_os_error() {
                Some(libc::EPERM) => format!("stop the program that owns the table {}", table_name(vni)),
                _ => "run `modprobe nf_tables`".to_owned(),
            };
            anyhow::anyhow!(
                "anybody who reaches UDP port {port} over {family} can send packets to containers, because \
                 the source check cannot be set in nftables: {error}; {fix}, or pass \
                 -datapath-source-check=false"
            )
        });
        if matches!(result, Ok(Outcome::Repaired) | Err(_)) {
            self.counters = Drops::default();
        }
        let check = format!("the source check for {family}");
        let repaired = format!("{check} was removed or changed: restored it");
        self.reporter.report(result, &repaired, &format!("{check} is set"));
    }

    /// Warns if a saved ruleset will fail to load, which would leave the host without its firewall after the
    /// next boot.
    fn check_saved_rulesets(&mut self) {
        let Sources { family, vni, .. } = self.wanted;
        let is_unloadable = |file: &&str| {
            fs::read_to_string(file).is_ok_and(|ruleset| sources::has_unloadable_table(&ruleset, family, vni))
        };
        self.unloadable_rulesets.set(SAVED_RULESETS.into_iter().filter(is_unloadable).map(|file| {
            format!(
                "the firewall in {file} will not load, because an older nft has saved the {family} table \
                 {} there in a form that it cannot read: delete that table from the file",
                table_name(vni)
            )
        }));
    }

    /// Adds the growth of the kernel's counters to `drops`. Somebody may have reset them.
    fn count_drops(&mut self) -> io::Result<()> {
        let add = |total: &mut u64, last: &mut u64, packets: u64| {
            *total += packets.saturating_sub(*last);
            *last = packets;
        };
        let table = self.table.read()?;
        let Self { drops, counters, .. } = self;
        let spoofed_before = counters.spoofed;

        for rule in table.rules()? {
            match rule.packets {
                Some(packets) if rule.chain == SPOOFED => {
                    add(&mut drops.spoofed, &mut counters.spoofed, packets);
                }
                Some(packets) => add(&mut drops.unknown, &mut counters.unknown, packets),
                None => {}
            }
        }
        if counters.spoofed == spoofed_before {
            return Ok(());
        }

        for (key, packets) in table.elements(VTEPS)? {
            let mac = <[u8; 6]>::try_from(key).ok().and_then(|octets| VtepMac::try_from(octets).ok());
            if let Some(mac) = mac
                && packets > 0
            {
                let last = counters.spoofed_by_mac.entry(mac).or_default();
                add(drops.spoofed_by_mac.entry(mac).or_default(), last, packets);
            }
        }
        Ok(())
    }
}

/// Keeps renewing the previous run's check, unless it has already expired. Runs until the store responds.
pub(crate) async fn renew_previous(nftables: Nftables, vni: Vni) {
    let renew = |table: ManagedTable| {
        let mut ports = table.read()?.elements(ENFORCED)?.into_keys();
        ports.try_for_each(|port| table.extend(sources::enforcement(port)))
    };
    loop {
        for family in Family::ALL {
            renew(nftables.table(family, table_name(vni)))
                .unwrap_or_else(|error| debug!("no source check to renew: {error}"));
        }
        sleep(RENEWAL_INTERVAL).await;
    }
}

/// Removes the check, if there is one. Logs a failure.
pub(crate) fn remove(nftables: &Nftables, family: Family, vni: Vni) {
    if let Err(error) = nftables.table(family, table_name(vni)).set(None) {
        log_warn(&format!(
            "cannot remove the source check for {family}, which drops new hosts' packets until it expires: \
             {error}"
        ));
    }
}
