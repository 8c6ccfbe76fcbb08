//! Finds containers of this host that have the same overlay address. That happens when two IPAM plugins or
//! runtimes allocate from one subnet, or when one loses its records.

use std::io;
use std::time::Duration;

use overlay_api::wire::mesh::Fault;
use overlay_api::wire::problem::Code;
use overlay_types::Subnet;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::debug;

use crate::host::kernel::bridge_endpoints::BridgeEndpoints;
use crate::host::kernel::notifications::TopologyChanges;

/// How long after its bridge port a container may get its address, of which the kernel does not notify the
/// host.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// How long a scan is valid without a change of the host's links. A container can also change its own
/// address.
const MAX_AGE: Duration = Duration::from_secs(5);

/// Scans the containers only if they may have changed, because a scan queries every network namespace.
pub(crate) struct DuplicateAddresses {
    own: Vec<Subnet>,
    changes: Option<TopologyChanges>,
    schedule: Mutex<Schedule>,
}

impl DuplicateAddresses {
    /// `own` lists this host's subnets.
    pub(crate) fn new(own: Vec<Subnet>) -> Self {
        let schedule = Schedule { changed_at: Instant::now(), clean_at: None };
        Self { own, changes: TopologyChanges::open().ok(), schedule: Mutex::new(schedule) }
    }

    /// Returns a fault if several containers have the same address.
    pub(super) async fn fault(&self) -> Option<Fault> {
        let mut schedule = self.schedule.lock().await;
        let now = Instant::now();
        if self.changes.as_ref().is_none_or(TopologyChanges::take_pending) {
            schedule.changed_at = now;
        }
        if !schedule.is_due(now) {
            return None;
        }

        schedule.clean_at = None;
        let own = self.own.clone();
        let found = spawn_blocking(move || describe(&own)).await.unwrap_or_else(|panic| Err(panic.into()));
        let found =
            found.inspect_err(|error| debug!("the containers' addresses cannot be read: {error}")).ok()?;
        schedule.clean_at = found.is_none().then_some(now);

        let fix = "make sure that only one runtime or CNI configuration uses this host's subnet, and \
                   recreate those containers";
        Some(Fault::new(Code::DuplicateAddress, found?, fix))
    }
}

struct Schedule {
    /// When a change of the links was last noticed.
    changed_at: Instant,
    /// The start of the last scan, if it has found no duplicate.
    clean_at: Option<Instant>,
}

impl Schedule {
    fn is_due(&self, now: Instant) -> bool {
        self.clean_at.is_none_or(|at| at < self.changed_at + SETTLING_TIME || now >= at + MAX_AGE)
    }
}

fn describe(own: &[Subnet]) -> io::Result<Option<String>> {
    let scan = || BridgeEndpoints::read(own, &BridgeEndpoints::default()).map(|found| found.duplicates);
    let first = scan()?;
    if first.is_empty() {
        return Ok(None);
    }

    // A scan is not atomic, so it can see both the old and the new owner of a reused address.
    let mut duplicates = scan()?;
    duplicates.retain(|address, _| first.contains_key(address));
    let Some((address, ports)) = duplicates.pop_first() else { return Ok(None) };

    let others = match duplicates.len() {
        0 => String::new(),
        more => format!(" (duplicate addresses in total: {})", more + 1),
    };
    Ok(Some(format!(
        "the containers at the bridge ports {} have the same address {address}{others}",
        ports.join(" and ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_is_skipped_only_after_a_clean_one_of_settled_links() {
        let changed_at = Instant::now();
        let at = |second| changed_at + Duration::from_secs(second);
        for (clean_s, now_s, is_due) in
            [(None, 9, true), (Some(1), 9, true), (Some(6), 9, false), (Some(6), 306, true)]
        {
            let schedule = Schedule { changed_at, clean_at: clean_s.map(at) };
            assert_eq!(schedule.is_due(at(now_s)), is_due, "{clean_s:?} {now_s}");
        }
    }
}
