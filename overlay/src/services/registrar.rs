//! Makes the changes to the service registry that need no operator: it gives addresses to the new services of
//! added projects, and records the active instances of single-instance services.
//!
//! There is no leader. Every host computes the same changes, and waits for its turn before it writes them by
//! compare-and-swap. Normally the first host's write arrives before any other host's turn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use overlay_api::config::network::NetworkConfig;
use overlay_api::containers::Name;
use overlay_api::dns::records;
use overlay_api::keys::Keys;
use overlay_api::published;
use overlay_api::services::hosts::{self, BalancerFacts};
use overlay_api::services::pool::Pool;
use overlay_api::services::single::Single;
use overlay_api::services::{Registry, store};
use overlay_api::wire::lease::LeaseName;
use overlay_types::Subnet;
use store_client::ClientError;
use store_client::v3::Client;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::failover::Failover;
use crate::catalog::table::{Origin, Table};
use crate::host::system::tick::until_tick;
use crate::problem::log_warn;

/// The minimum time between two rounds.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two rounds while a decision depends on the time, and between two checks of the store.
const TICK: Duration = Duration::from_secs(1);
/// The time between two turns. Each turn has twice as many hosts as the one before.
const TURN: Duration = Duration::from_millis(200);
/// A store that takes longer to respond during a grace period counts as unreachable.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after an attempt that left a service without an address, for the hosts of the first turn.
const ALLOCATION_RETRY: Duration = Duration::from_secs(5);
/// The delay after the store has denied this host the permission to write.
const READ_ONLY_RETRY: Duration = Duration::from_secs(300);

pub(crate) struct Registrar {
    pub(crate) client: Client,
    pub(crate) keys: Keys,
    pub(crate) prefix: String,
    /// The network config with which overlayd has started.
    pub(crate) network: NetworkConfig,
    pub(crate) table: watch::Receiver<Table>,
    pub(crate) facts: watch::Sender<BalancerFacts>,
}

/// The changes that one version of the registry needs.
struct Work {
    registry: Arc<Registry>,
    /// The services to add, or `None` if no address is to be allocated.
    new_services: Option<BTreeSet<Name>>,
    singles: Vec<(Name, Single)>,
}

impl Registrar {
    pub(crate) async fn run(mut self) {
        if self.table.wait_for(|table| table.origin() == Origin::Store).await.is_err() {
            return;
        }
        let mut failover = Failover::default();
        let mut due_since = None;
        let [mut next_allocation, mut next_store_check] = [Instant::now(); 2];
        loop {
            if failover.is_pending() && next_store_check <= Instant::now() {
                if !self.has_quorum().await {
                    failover.restart_grace_periods();
                }
                next_store_check = Instant::now() + TICK;
            }
            let now = Instant::now();
            let mut work = self.find_work(&mut failover, now);
            let is_postponed = work.new_services.take_if(|_| now < next_allocation).is_some();
            let has_work = work.new_services.is_some() || !work.singles.is_empty();
            due_since = has_work.then(|| due_since.unwrap_or(now));
            if due_since.take_if(|since| *since + TURN * self.turn() <= now).is_some() {
                match self.write(work).await {
                    Ok(true) => {}
                    Ok(false) => next_allocation = now + ALLOCATION_RETRY * (1 << self.turn()),
                    Err(error) => {
                        self.back_off(&error, &mut failover).await;
                    }
                }
            }
            sleep(MIN_INTERVAL).await;
            if !has_work {
                tokio::select! {
                    changed = self.table.changed() => if changed.is_err() { return },
                    () = sleep(until_tick(TICK)), if is_postponed || failover.has_services() => {}
                }
            }
        }
    }

    fn find_work(&mut self, failover: &mut Failover, now: Instant) -> Work {
        let table = self.table.borrow_and_update();
        let registry = Arc::clone(table.registry());
        let new = new_services(&table);
        let is_served = new.is_empty() && Pool::new(&self.network, Vec::new()).has_served(&registry);
        Work { registry, new_services: (!is_served).then_some(new), singles: failover.observe(&table, now) }
    }

    /// Returns the number of turns that this host waits for.
    fn turn(&self) -> u32 {
        let table = self.table.borrow();
        let is_read_only = self.facts.borrow().is_read_only;
        let own = table.own_subnets().first().map(|subnet| (is_read_only, subnet));
        let all = table
            .hosts()
            .iter()
            .filter_map(|(subnet, host)| Some((host.balancer.as_ref()?.is_read_only, subnet)));
        (all.filter(|other| Some(*other) < own).count() + 1).ilog2()
    }

    /// Returns whether the store promptly answers a quorum read.
    async fn has_quorum(&self) -> bool {
        let stored = timeout(STORE_TIMEOUT, store::read_version(&self.client, &self.prefix)).await;
        stored.is_ok_and(|stored| stored.is_ok())
    }

    /// Writes the changes, unless the registry has changed meanwhile. Returns `false` if addresses were to be
    /// allocated, and some service still lacks one.
    async fn write(&self, Work { registry, new_services, singles }: Work) -> Result<bool, ClientError> {
        let mut wanted = Registry::clone(&registry);
        let mut is_served = true;
        if let Some(names) = &new_services {
            if let Some(pool) = self.read_pool().await? {
                pool.add_while_free(&mut wanted, names);
            }
            is_served = !names.iter().any(|name| wanted.is_due(name.as_str()))
                && Pool::new(&self.network, Vec::new()).has_served(&wanted);
        }
        let mut messages = Vec::new();
        for (name, changed) in singles {
            let Some(single) = wanted.services.get_mut(&name).and_then(|service| service.single.as_mut())
            else {
                continue;
            };
            if let (Some(old), Some(instance)) = (&single.active, &changed.active)
                && !old.is_same(instance)
            {
                if !self.has_current_records(old.subnet).await? {
                    continue;
                }
                messages.push(format!(
                    "the container {} on {} takes over {name}, because the instance on {} is gone",
                    instance.id, instance.hostname, old.hostname
                ));
            }
            *single = changed;
        }
        if wanted != *registry && store::replace(&self.client, &self.prefix, &registry, &wanted).await? {
            self.facts.send_if_modified(|facts| std::mem::take(&mut facts.is_read_only));
            for message in messages {
                info!("{message}");
            }
        }
        Ok(is_served)
    }

    /// Builds the pool from the config in the store. Hosts that have started with different configs would
    /// otherwise undo each other's allocations.
    async fn read_pool(&self) -> Result<Option<Pool>, ClientError> {
        let (text, _) = self.keys.value(&format!("{}/config", self.prefix.trim_end_matches('/'))).await?;
        let config = text.and_then(|text| NetworkConfig::parse(&text).ok());
        // A change of the networks takes effect only when overlayd restarts, and may be reverted before that.
        let Some(config) = config.filter(|config| config.networks().eq(self.network.networks())) else {
            return Ok(None);
        };
        let leases = self.keys.leases(&self.prefix).await?.leases;
        Ok(Some(Pool::new(&config, hosts::obstacles(&leases, self.table.borrow().hosts()))))
    }

    /// Returns whether the table has all the records that the store has for this host, so that a watch that
    /// lags cannot cause a takeover.
    async fn has_current_records(&self, host: Subnet) -> Result<bool, ClientError> {
        let lease = LeaseName::from(host);
        let (stored, _) =
            published::list(&self.client, &format!("{}{lease}", records::dir(&self.prefix))).await?;
        let table = self.table.borrow();
        Ok(stored.iter().all(|(rest, value)| table.records().get(&format!("{lease}{rest}")) == Some(value)))
    }

    async fn back_off(&self, error: &ClientError, failover: &mut Failover) {
        failover.restart_grace_periods();
        debug!("the service registry cannot be changed: {error}");
        if error.is_permission_denied() {
            // This is normal on a worker host. The other hosts now take their turns before this one.
            self.facts.send_modify(|facts| facts.is_read_only = true);
            // The observations will be out of date.
            *failover = Failover::default();
            return sleep(READ_ONLY_RETRY).await;
        }
        if !error.is_unavailable() {
            log_warn(&format!("new services get no address, because the store refuses the write: {error}"));
        }
        sleep(TICK).await;
    }
}

/// Returns the services whose project entitles them to an address. They include those that containers only
/// depend on, because a client such as nginx exits if a name has no address.
fn new_services(table: &Table) -> BTreeSet<Name> {
    let registry = table.registry();
    if registry.projects.is_empty() {
        return BTreeSet::new();
    }
    let declared = table.hosts().values().flat_map(|host| &host.services);
    table.running_services().chain(declared).filter(|name| registry.is_due(name.as_str())).cloned().collect()
}
