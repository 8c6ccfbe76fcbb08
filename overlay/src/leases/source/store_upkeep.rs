//! Acquires and renews this host's lease in the store: performs the requests of the [`LeaseMachine`], and
//! feeds it the replies, watch events and timeouts.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::future::{Future, pending};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use overlay_api::leases::events::{InvalidKey, LeaseEvent, Listing};
use overlay_api::leases::peers::Skipped;
use overlay_api::wire::lease::LeaseName;

use super::{Acquired, SourceError, Upkeep};
use crate::leases::lease::{
    Held, Keeper, KeeperSettings, LeaseError, LeaseRequest, Loss, OwnLeaseEvent, Reply,
};
use crate::leases::registry::{Registry, Update};

/// The timeout for deleting our lease after losing a race for the address. If that fails, the lease expires.
const GIVING_UP: Duration = Duration::from_secs(1);

/// Drives the lease state machine against the store.
pub(super) struct StoreUpkeep {
    keeper: Keeper,
    registry: Registry,
    /// The request that the store has not answered yet, if there is one.
    in_flight: Option<BoxFuture<'static, Reply>>,
}

impl StoreUpkeep {
    fn new(keeper: Keeper, registry: Registry) -> Self {
        Self { keeper, registry, in_flight: None }
    }

    /// Retries until this host has a lease.
    ///
    /// # Errors
    /// When no subnet can be leased.
    pub(super) async fn acquire(
        settings: KeeperSettings,
        registry: Registry,
    ) -> Result<Acquired, LeaseError> {
        let mut upkeep = Self::new(Keeper::new(settings), registry);
        loop {
            if let Some(name) = upkeep.name() {
                return Ok((name, Box::new(upkeep)));
            }
            upkeep.advance().await?;
        }
    }

    /// The name of the lease, while this host has it.
    fn name(&self) -> Option<LeaseName> {
        self.keeper.held().map(|held| LeaseName::of(held.subnet, self.keeper.ipv6()))
    }

    /// Performs one request, with the lease's current value.
    fn perform(&self, request: &LeaseRequest) -> impl Future<Output = Reply> + Send + 'static {
        let (registry, request) = (self.registry.clone(), request.clone());
        let (value, ipv6) = (self.keeper.value(), self.keeper.ipv6());
        async move { registry.perform(&request, &value, ipv6).await }
    }

    /// Takes the next step: passes the store's reply to the state machine, or waits until something is due. Cancel safe.
    ///
    /// # Errors
    /// When no subnet can be leased.
    async fn advance(&mut self) -> Result<(), LeaseError> {
        if self.in_flight.is_none()
            && let Some(request) = self.keeper.poll_request()
        {
            self.in_flight = Some(Box::pin(self.perform(&request)));
        }
        if let Some(request) = &mut self.in_flight {
            let reply = request.await;
            self.in_flight = None;
            return self.keeper.handle_reply(reply, Instant::now());
        }
        match self.keeper.poll_timeout() {
            Some(due) => tokio::time::sleep_until(due.into()).await,
            None => pending().await,
        }
        self.keeper.handle_timeout(Instant::now());
        Ok(())
    }

    /// Returns whether leases that are missing from `listing` should be removed.
    fn observe_listing(&mut self, own: &LeaseName, listing: &Listing) -> bool {
        let (keeper, now) = (&mut self.keeper, Instant::now());
        let is_older = keeper.held().is_some_and(|held| listing.index < held.modified_index);
        keeper.handle_own_event(OwnLeaseEvent::Listed { index: listing.index }, now);
        let invalid = listing.invalid.iter().find(|invalid| invalid.name.as_ref() == Some(own));
        let seen = match (listing.leases.iter().find(|lease| lease.name() == *own), invalid) {
            (Some(lease), _) => OwnLeaseEvent::Put(lease.clone()),
            (None, Some(InvalidKey { index, why, .. })) => {
                OwnLeaseEvent::Unreadable { index: *index, why: why.clone() }
            }
            (None, None) => OwnLeaseEvent::Gone { index: listing.index },
        };
        // A wiped store has no leases at all. Keep the peers, so that forwarding goes on; the state machine will read our key and
        // find it gone.
        let is_wiped = is_older && matches!(seen, OwnLeaseEvent::Gone { .. });
        keeper.handle_own_event(seen, now);
        for lease in &listing.leases {
            keeper.handle_other(lease);
        }
        !is_wiped
    }

    fn observe_event(&mut self, own: &LeaseName, event: &LeaseEvent, index: u64) {
        let (keeper, now) = (&mut self.keeper, Instant::now());
        match event {
            LeaseEvent::Put(lease) => {
                if lease.name() == *own {
                    keeper.handle_own_event(OwnLeaseEvent::Put(lease.clone()), now);
                }
                keeper.handle_other(lease);
            }
            LeaseEvent::Gone(name) if name != own => {}
            LeaseEvent::Gone(_) | LeaseEvent::AllGone => {
                keeper.handle_own_event(OwnLeaseEvent::Gone { index }, now);
            }
            LeaseEvent::Invalid(InvalidKey { name, index, why, .. }) => {
                if name.as_ref() == Some(own) {
                    keeper
                        .handle_own_event(OwnLeaseEvent::Unreadable { index: *index, why: why.clone() }, now);
                }
            }
            LeaseEvent::Unrelated => {}
        }
    }
}

impl Upkeep for StoreUpkeep {
    fn step(&mut self) -> BoxFuture<'_, ()> {
        // `advance` fails only when there is no lease yet.
        Box::pin(async { drop(self.advance().await) })
    }

    fn held(&self) -> Option<&Held> {
        self.keeper.held()
    }

    fn loss(&self) -> Option<SourceError> {
        self.keeper.lost().cloned().map(SourceError::from)
    }

    fn give_up(&mut self) -> BoxFuture<'_, ()> {
        let Some(Loss::Duplicate { left, .. }) = self.keeper.lost() else { return Box::pin(async {}) };
        let deleting = tokio::time::timeout(GIVING_UP, self.perform(left));
        Box::pin(async { drop(deleting.await) })
    }

    fn observe(&mut self, update: &Update) -> bool {
        let Some(own) = self.name() else { return true };
        match update {
            Update::All(listing) => self.observe_listing(&own, listing),
            Update::One(event, index) => {
                self.observe_event(&own, event, *index);
                true
            }
        }
    }

    fn handle_skipped(&mut self, skipped: &[Skipped]) {
        self.keeper.handle_skipped(skipped);
    }

    fn handle_address(&mut self, is_there: bool) {
        self.keeper.handle_address(is_there);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use overlay_api::config::network::Range;
    use overlay_api::host_networks::HostNetworks;
    use overlay_api::keys::Keys;
    use overlay_api::wire::lease::LeaseValue;
    use overlay_types::{HostId, VtepMac};
    use store_client::{Client, Config};
    use weft_test_support::wait::PATIENCE;

    use super::*;

    #[tokio::test]
    async fn the_lease_is_renewed_while_the_kernel_does_not_answer() {
        let store = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = vec![format!("http://{}", store.local_addr().unwrap())];
        let config = Config {
            endpoints,
            dial_timeout: PATIENCE,
            request_timeout: Some(PATIENCE),
            ..Config::default()
        };
        let client = Client::new(config).unwrap();
        let registry = Registry::new(Keys::V2(client), "/n");
        let first_line = tokio::task::spawn_blocking(move || {
            BufReader::new(store.accept().unwrap().0).lines().next().unwrap().unwrap()
        });

        let mac = VtepMac::locally_administered([2; 6]);
        let mut keeper = Keeper::new(KeeperSettings {
            value: LeaseValue::vxlan([10, 0, 0, 1].into(), mac),
            id: HostId::Vtep(mac),
            network: "172.17.0.0/16".parse().unwrap(),
            range: Range { min: [172, 17, 5, 0].into(), max: [172, 17, 5, 0].into(), len: 24 },
            host: HostNetworks::default(),
            previous: None,
            ipv6: None,
            has_moved: false,
            renew_margin: Duration::from_secs(3600),
            seed: 0,
        });
        // A lease is renewed one second after it was written, at the earliest.
        let written = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let listed = Reply::Listed { leases: Vec::new(), claimed: Vec::new() };
        for reply in [listed, Reply::Written { modified_index: 7, ttl_s: Some(60) }] {
            keeper.poll_request().unwrap();
            keeper.handle_reply(reply, written).unwrap();
        }

        let upkeep: &mut dyn Upkeep = &mut StoreUpkeep::new(keeper, registry);
        tokio::select! {
            _ = upkeep.during(pending::<()>()) => panic!("the lease is lost"),
            line = first_line => {
                assert_eq!(line.unwrap(), "PUT /v2/keys/n/subnets/172.17.5.0-24?prevIndex=7 HTTP/1.1");
            }
        }
    }
}
