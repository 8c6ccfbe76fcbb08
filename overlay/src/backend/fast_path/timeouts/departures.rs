//! The task that releases the conntrack entries of containers that are gone, and of hosts that have lost
//! their lease.
//!
//! Only a departure that this process has observed counts: the bridge ports of a known container were
//! deleted, or a known lease has ended. An address that is merely unknown may belong to a virtual machine, or
//! to a route of another program.
//!
//! A released entry lasts another [quarter of an hour](RELEASED_SECONDS). It gets its full timeout back if
//! the host or the container returns in that time. So it does when this task starts, because the
//! task does not know whose entries its predecessor has released.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::ProbeTarget;
use overlay_types::Subnet;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::is_in_overlay;
use crate::backend::fast_path::FamilyConfig;
use crate::host::kernel::bridge_endpoints::{BridgeEndpoints, has_device};
use crate::host::kernel::conntrack::CLOSED_SECONDS;
use crate::host::kernel::conntrack::tcp::{self, Key, Lookup, Stage};
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::kernel::sysctl::{self, Timeout};
use crate::host::kernel::tcp_sockets::HostSockets;
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::tick::until_tick;
use crate::problem::log_warn;

/// The time that remains for a released entry. TCP gives up on an unreachable peer after about as long.
const RELEASED_SECONDS: u32 = 900;
/// The limits of the interval between two checks, which doubles while nothing changes. The kernel sends no
/// notification when a new container gets its address.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(64);
/// How long a container counts as the owner of an address that it no longer has. Docker removes the address
/// shortly before the port. Later, the address may belong to something invisible, such as a virtual machine.
const OWNERSHIP_GRACE: Duration = Duration::from_secs(60);
/// After each check, the task rests this many times as long, which bounds its CPU time.
const REST_FACTOR: u32 = 50;

/// The other hosts' leases in each address family. A list is `None` until the leases have been listed.
pub(crate) type Leases = Vec<watch::Receiver<Option<Vec<ProbeTarget>>>>;

/// Follows the containers in this host's subnets and the other hosts' `leases`, until the task is aborted.
/// It also runs without the fast path, because the timeouts of an earlier one stay raised.
pub(in crate::backend::fast_path) async fn release_departed(families: Vec<FamilyConfig>, leases: Leases) {
    if let Err(error) = follow(Departures { families, ..Departures::default() }, leases).await {
        debug!("cannot watch for containers that are removed: {error}");
    }
}

async fn follow(mut departures: Departures, mut leases: Leases) -> io::Result<()> {
    let changes = TopologyChanges::open()?;
    let mut interval = MIN_INTERVAL;
    loop {
        changes.drain();
        let leased = leased_subnets(&mut leases);
        if sysctl::are_tcp_timeouts_raised() {
            let work = spawn_blocking(move || {
                let measured = measure_cpu_time(|| departures.check(leased));
                (measured, departures)
            });
            let ((outcome, cost), returned) = work.await?;
            departures = returned;
            if let Err(error) = outcome {
                log_warn(&format!(
                    "cannot release the conntrack entries of removed containers and hosts, so they may \
                     remain for days: {error}"
                ));
            }
            sleep(MAX_INTERVAL.min(cost * REST_FACTOR)).await;
        } else {
            departures.leased = leased;
        }

        interval = tokio::select! {
            () = changes.next() => MIN_INTERVAL,
            () = lease_change(&mut leases) => MIN_INTERVAL,
            () = sleep(until_tick(interval)) => MAX_INTERVAL.min(interval * 2),
        };
    }
}

fn leased_subnets(leases: &mut Leases) -> BTreeSet<Subnet> {
    let mut subnets = BTreeSet::new();
    for family in leases {
        subnets.extend(family.borrow_and_update().iter().flatten().map(|target| target.subnet));
    }
    subnets
}

/// Waits for a change in the first address family. A host's subnets of both families share one lease.
async fn lease_change(leases: &mut Leases) {
    if let Some(first) = leases.first_mut()
        && first.changed().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// The former owner of some addresses.
#[derive(Clone, Copy)]
enum Departed {
    Container(IpAddr),
    Host(Subnet),
}

impl Departed {
    fn addresses(self) -> Subnet {
        match self {
            Self::Container(address) => Subnet::host(address),
            Self::Host(subnet) => subnet,
        }
    }

    /// Returns whether the addresses have an owner again, which may be another one.
    fn has_successor(self, endpoints: &BridgeEndpoints, leased: &BTreeSet<Subnet>) -> bool {
        match self {
            Self::Container(address) => {
                endpoints.holder(address).is_some() || endpoints.host_addresses.contains(&address)
            }
            Self::Host(subnet) => {
                leased.contains(&subnet) || leased.iter().any(|lease| lease.overlaps(subnet))
            }
        }
    }
}

/// The container that has an address.
struct Owner {
    port_indexes: Vec<u32>,
    /// When the container was first seen without the address.
    missing_since: Option<Instant>,
}

#[derive(Default)]
struct Departures {
    families: Vec<FamilyConfig>,
    /// Whether the entries that an earlier task has released have got their timeout back.
    has_taken_over: bool,
    /// The known addresses of containers.
    containers: BTreeMap<IpAddr, Owner>,
    /// The other hosts' subnets at the last check.
    leased: BTreeSet<Subnet>,
    /// The released entries that still exist. Each retransmission of the remaining end restores the full
    /// timeout, so they are shortened until they have expired.
    released: BTreeMap<Key, Departed>,
}

impl Departures {
    fn check(&mut self, leased: BTreeSet<Subnet>) -> io::Result<()> {
        if !self.has_taken_over {
            self.restore_unknown()?;
            self.has_taken_over = true;
        }

        let endpoints = self.read_endpoints()?;
        let lost: Vec<Subnet> = self.leased.difference(&leased).copied().collect();
        self.leased = leased;
        self.restore_returned(&endpoints)?;

        let ports = endpoints.by_address.iter();
        let ports = ports.map(|(address, endpoint)| (*address, endpoint.port_indexes.clone())).collect();
        let mut departed = self.update_containers(ports, Instant::now(), has_any_device)?;
        departed.extend(lost.into_iter().map(Departed::Host));
        departed.retain(|owner| !owner.has_successor(&endpoints, &self.leased));
        if departed.is_empty() && self.released.is_empty() {
            return Ok(());
        }
        self.release(&departed)
    }

    fn read_endpoints(&self) -> io::Result<BridgeEndpoints> {
        let subnets: Vec<Subnet> = self.families.iter().map(|config| config.subnet).collect();
        BridgeEndpoints::read(&subnets, &BridgeEndpoints::default())
    }

    /// Records the `ports` of the current containers, and returns the known containers whose ports have all
    /// been deleted.
    fn update_containers(
        &mut self,
        ports: BTreeMap<IpAddr, Vec<u32>>,
        now: Instant,
        exists_any: impl Fn(&[u32]) -> io::Result<bool>,
    ) -> io::Result<Vec<Departed>> {
        let mut departed = Vec::new();
        for (address, owner) in &mut self.containers {
            if ports.contains_key(address) {
                continue;
            }
            let missing_since = *owner.missing_since.get_or_insert(now);
            if now - missing_since < OWNERSHIP_GRACE && !exists_any(&owner.port_indexes)? {
                departed.push(*address);
            }
        }
        self.containers
            .retain(|_, owner| owner.missing_since.is_none_or(|since| now - since < OWNERSHIP_GRACE));
        for address in &departed {
            self.containers.remove(address);
        }

        for (address, port_indexes) in ports {
            self.containers.insert(address, Owner { port_indexes, missing_since: None });
        }
        Ok(departed.into_iter().map(Departed::Container).collect())
    }

    /// Shortens the entries of the owners that have just `departed`, and those that were released before.
    fn release(&mut self, departed: &[Departed]) -> io::Result<()> {
        let mut found = Vec::new();
        tcp::for_each_established(|connection| {
            let key = connection.key;
            let is_long = connection.seconds_left > RELEASED_SECONDS;
            let new_owner = || departed.iter().find(|owner| is_long && key.has_end_in(&[owner.addresses()]));
            if let Some(owner) = self.released.get(&key).or_else(new_owner) {
                found.push((key, *owner, is_long));
            }
        })?;

        // A container that has got such an address during the listing may own some of these entries.
        if !departed.is_empty() {
            let endpoints = self.read_endpoints()?;
            found.retain(|(key, owner, _)| {
                self.released.contains_key(key) || !owner.has_successor(&endpoints, &self.leased)
            });
        }

        self.released = found.iter().map(|(key, owner, _)| (*key, *owner)).collect();
        let long: Vec<Key> =
            found.iter().filter(|(_, _, is_long)| *is_long).map(|(key, _, _)| *key).collect();
        tcp::set_timeout(&long, RELEASED_SECONDS)
    }

    /// Gives the full timeout to all entries that an earlier task may have released.
    fn restore_unknown(&self) -> io::Result<()> {
        let Some(full_timeout) = Timeout::Established.read() else { return Ok(()) };
        let mut keys = Vec::new();
        tcp::for_each_established(|connection| {
            // A shorter timeout follows a RST.
            let is_short = (CLOSED_SECONDS + 1..=RELEASED_SECONDS).contains(&connection.seconds_left);
            if is_short && connection.is_answered && is_in_overlay(&connection.key, &self.families) {
                keys.push(connection.key);
            }
        })?;
        tcp::set_timeout(&keys, full_timeout)
    }

    /// Stops shortening the entries whose addresses have an owner again, and gives the full timeout back to
    /// those that may be alive.
    fn restore_returned(&mut self, endpoints: &BridgeEndpoints) -> io::Result<()> {
        let returned = self.released.iter().filter(|(_, owner)| owner.has_successor(endpoints, &self.leased));
        let returned: Vec<(Key, Departed)> = returned.map(|(key, owner)| (*key, *owner)).collect();
        if returned.is_empty() {
            return Ok(());
        }
        let Some(full_timeout) = Timeout::Established.read() else { return Ok(()) };

        // A container that was only disconnected from its network still has its sockets. If they cannot be
        // looked up, any of its connections may be alive.
        let sockets = HostSockets::open().and_then(|mut sockets| sockets.refresh().map(|()| sockets)).ok();
        let has_socket =
            |key: &Key| sockets.as_ref().is_none_or(|sockets| sockets.has_socket(key).unwrap_or(true));

        let entries = Lookup::open()?;
        let mut alive = Vec::new();
        for &(key, owner) in &returned {
            let may_be_alive = matches!(owner, Departed::Host(_)) || has_socket(&key);
            if may_be_alive && entries.find(key.ends[0], key.zone)? == Some((key, Stage::Established)) {
                alive.push(key);
            }
        }
        tcp::set_timeout(&alive, full_timeout)?;

        // Forget them only now, so that the next check repeats an attempt that has failed.
        for (key, _) in &returned {
            self.released.remove(key);
        }
        Ok(())
    }
}

fn has_any_device(indexes: &[u32]) -> io::Result<bool> {
    for index in indexes {
        if has_device(*index)? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_port_counts_only_soon_after_its_address_has_gone() -> io::Result<()> {
        let address = IpAddr::from([172, 17, 5, 2]);
        let start = Instant::now();
        for (delay, expected) in [(OWNERSHIP_GRACE / 2, 1), (OWNERSHIP_GRACE, 0)] {
            let mut departures = Departures::default();
            let mut count = |ports, now, has_port: bool| {
                departures.update_containers(ports, now, |_| Ok(has_port)).map(|departed| departed.len())
            };

            assert_eq!(count(BTreeMap::from([(address, vec![7])]), start, true)?, 0);
            assert_eq!(count(BTreeMap::new(), start, true)?, 0, "the port still exists");
            assert_eq!(count(BTreeMap::new(), start + delay, false)?, expected, "after {delay:?}");
            assert_eq!(count(BTreeMap::new(), start + delay, false)?, 0, "a container departs only once");
        }
        Ok(())
    }
}
