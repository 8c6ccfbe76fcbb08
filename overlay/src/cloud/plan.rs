//! Decides which routes to change in an AWS or GCE route table, and when to run the next reconciliation
//! round. This module performs no I/O.
//!
//! A route does not record who created it, and the table is shared with other clusters and operators. A route
//! to another subnet is therefore deleted only if that subnet has no lease, and one of these conditions
//! holds:
//!
//! - The route's instance is stopped or deleted.
//! - This host has seen a lease for the route before, and nothing suggests that another cluster uses the
//!   table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use overlay_types::Subnet;

/// The number of consecutive rounds with a transient error after which a problem is reported.
pub(super) const FAILURES_BEFORE_REPORT: u32 = 3;
/// The number of rounds for which a route must have no lease before the planner acts on that. A lease may be
/// missing only briefly, or the watch may lag.
const ROUNDS_WITHOUT_LEASE: u32 = 2;
/// The number of rounds after which a lease's route is reported as missing. A host creates its route shortly
/// after its lease.
const ROUNDS_WITHOUT_ROUTE: u32 = 3;
/// The interval between rounds is at least this long per host, because all hosts share one API quota.
const INTERVAL_PER_HOST: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    /// The route table of AWS, or the network of GCE.
    pub table: String,
    /// The identifier of the route within its table.
    pub name: String,
    pub to: Subnet,
    /// The next hop.
    pub target: String,
    pub hop: Hop,
}

/// The kind of a route's next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hop {
    ThisHost,
    /// Another running instance.
    Running,
    /// An instance that is stopped or deleted.
    Dead,
    /// A gateway, a peering or the like, which neither flannel nor overlayd sets.
    NotAnInstance,
}

/// The cloud's state as read in one round.
#[derive(Debug, Default)]
pub(super) struct CloudState {
    /// The tables that need this host's route.
    pub tables: Vec<String>,
    pub routes: Vec<Route>,
    /// Other problems found while reading, each with its fix.
    pub problems: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change<'a> {
    /// Creates this host's route, replacing `old`. `is_repair` is set if the route was correct in an earlier
    /// round.
    Set {
        table: &'a str,
        old: Option<&'a Route>,
        is_repair: bool,
    },
    Delete(&'a Route),
}

#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// This host's routes come first.
    pub changes: Vec<Change<'a>>,
    pub problems: Vec<String>,
    /// Whether the decision about this host's route is deferred to the next round.
    pub is_waiting: bool,
}

/// A route's lease history over the earlier rounds.
#[derive(Debug, Default, Clone, Copy)]
struct History {
    had_lease: bool,
    rounds_without_lease: u32,
}

/// Plans each round's route changes, and keeps the history that those decisions need.
#[derive(Debug)]
pub(super) struct Planner {
    network: Subnet,
    own_subnet: Subnet,
    /// The first addresses of the subnets that hosts lease.
    range: RangeInclusive<IpAddr>,
    /// Keyed by table, destination and target, so a modified route starts with an empty history.
    history: BTreeMap<(String, Subnet, String), History>,
    /// The tables in which this host's route has been correct at some point.
    was_correct: BTreeSet<String>,
    /// The table and target of each route that this host has replaced. A target that reclaims the route is a
    /// host of another cluster.
    replaced: BTreeSet<(String, String)>,
    /// For how many rounds a table has lacked the route of a lease.
    missing: BTreeMap<(String, Subnet), u32>,
}

impl Planner {
    pub(super) fn new(network: Subnet, own_subnet: Subnet, range: RangeInclusive<IpAddr>) -> Self {
        let (history, was_correct, replaced, missing) = Default::default();
        Self { network, own_subnet, range, history, was_correct, replaced, missing }
    }

    /// Records that this host's route has replaced `route`.
    pub(super) fn record_replaced(&mut self, route: &Route) {
        self.replaced.insert((route.table.clone(), route.target.clone()));
    }

    /// Plans one round. `leased` contains the other hosts' subnets.
    pub(super) fn plan<'a>(&mut self, state: &'a CloudState, leased: &BTreeSet<Subnet>) -> Plan<'a> {
        let earlier = std::mem::take(&mut self.history);
        let mut expired = Vec::new();
        let mut foreign_routes = Vec::new();
        let targets_instance =
            |route: &&Route| route.to != self.own_subnet && route.hop != Hop::NotAnInstance;
        for route in
            state.routes.iter().filter(targets_instance).filter(|it| self.network.contains_subnet(it.to))
        {
            let key = (route.table.clone(), route.to, route.target.clone());
            let mut history = earlier.get(&key).copied().unwrap_or_default();
            if leased.contains(&route.to) {
                history = History { had_lease: true, rounds_without_lease: 0 };
            } else if history.had_lease || route.to.len() == self.own_subnet.len() {
                history.rounds_without_lease = history.rounds_without_lease.saturating_add(1);
                let is_confirmed = history.rounds_without_lease >= ROUNDS_WITHOUT_LEASE;
                if history.had_lease || route.hop == Hop::Dead && self.range.contains(&route.to.base()) {
                    expired.extend(is_confirmed.then_some(route));
                } else if route.hop == Hop::Running {
                    foreign_routes.push((route, is_confirmed));
                }
            }
            self.history.insert(key, history);
        }
        let mut plan = Plan::default();
        for table in &state.tables {
            let foreign = foreign_routes
                .iter()
                .filter(|(it, _)| it.table == *table)
                .max_by_key(|(_, certain)| *certain);
            self.plan_own_route(table, state, foreign.copied(), &mut plan);
        }
        // If another cluster shares the table, one of our expired leases may have had the same subnet as one
        // of its hosts.
        let is_shared = |route: &Route| foreign_routes.iter().any(|(it, _)| it.table == route.table);
        plan.changes.extend(
            expired.into_iter().filter(|it| it.hop == Hop::Dead || !is_shared(it)).map(Change::Delete),
        );
        plan.problems.extend(self.missing_routes(state, leased));
        plan
    }

    /// Returns a problem for each table that lacks the routes of other hosts.
    fn missing_routes(&mut self, state: &CloudState, leased: &BTreeSet<Subnet>) -> Vec<String> {
        let earlier = std::mem::take(&mut self.missing);
        let mut check_table = |table: &String| {
            let routed =
                state.routes.iter().filter(|route| route.table == *table).map(|route| route.to).collect();
            let mut first_missing = None;
            for subnet in leased.difference(&routed) {
                let key = (table.clone(), *subnet);
                let rounds = earlier.get(&key).map_or(1, |rounds| rounds.saturating_add(1));
                first_missing = first_missing.or((rounds >= ROUNDS_WITHOUT_ROUTE).then_some(*subnet));
                self.missing.insert(key, rounds);
            }
            Some(format!(
                "{table} is missing VPC routes to other hosts' subnets, such as {}. Check that host's log. \
                 If the hosts use different AWS route tables, list all of them in Backend.RouteTableID",
                first_missing?
            ))
        };
        state.tables.iter().filter_map(&mut check_table).collect()
    }

    /// Plans this host's route in `table`. `foreign` is a route in that table to a running instance without a
    /// lease, and whether enough rounds have confirmed that.
    fn plan_own_route<'a>(
        &mut self,
        table: &'a str,
        state: &'a CloudState,
        foreign: Option<(&Route, bool)>,
        plan: &mut Plan<'a>,
    ) {
        let network = self.network;
        let own = self.own_subnet;
        let old = state.routes.iter().filter(|route| route.table == table && route.to == own);
        let old = old.max_by_key(|route| route.hop == Hop::ThisHost);
        let is_repair = self.was_correct.contains(table);
        if let Some((foreign, true)) = foreign {
            plan.problems.push(format!(
                "{table} has VPC routes into {network} without a lease, such as {} to {}. If another \
                 cluster created them, give one of the two clusters a different Network; otherwise delete \
                 them",
                foreign.to, foreign.target
            ));
        }
        match old {
            Some(Route { hop: Hop::ThisHost, .. }) => drop(self.was_correct.insert(table.to_owned())),
            // Wait, because replacing the route could disconnect a host of another cluster.
            Some(Route { hop: Hop::Running, .. })
                if !is_repair && foreign.is_some_and(|(_, certain)| !certain) =>
            {
                plan.is_waiting = true;
            }
            Some(Route { hop, target, .. })
                if *hop == Hop::NotAnInstance
                    || *hop == Hop::Running
                        && (!is_repair && foreign.is_some()
                            || self.replaced.contains(&(table.to_owned(), target.clone()))) =>
            {
                plan.problems.push(format!(
                    "the VPC route to {own} in {table} points to {target}, so other hosts cannot reach this \
                     host's containers. It may belong to someone else, so overlayd leaves it alone: delete \
                     it, or choose a different Network"
                ));
            }
            old => plan.changes.push(Change::Set { table, old, is_repair }),
        }
    }
}

/// Returns the delay until the next round, after `failures` rounds with transient errors. `random`, from 0 to
/// 1, adds jitter so that hosts that start together do not call the API together.
pub(super) fn next_delay(resync: Duration, hosts: usize, failures: u32, random: f64) -> Duration {
    let interval = resync.max(INTERVAL_PER_HOST.saturating_mul(u32::try_from(hosts).unwrap_or(u32::MAX)));
    let backoff = Duration::from_secs(1 << failures.saturating_sub(1).min(16)).min(interval * 4);
    (if failures == 0 { interval } else { backoff }).mul_f64(1.0 + random / 4.0)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn subnet(third: u8) -> Subnet {
        format!("10.5.{third}.0/24").parse().unwrap()
    }

    fn route(to: Subnet, target: &str, hop: Hop) -> Route {
        Route { table: "t".to_owned(), name: to.to_string(), to, target: target.to_owned(), hop }
    }

    fn planner() -> Planner {
        Planner::new("10.5.0.0/16".parse().unwrap(), subnet(1), subnet(1).base()..=subnet(99).base())
    }

    /// Plans one round and describes the result as strings.
    fn round(planner: &mut Planner, routes: &[Route], leased: &[u8]) -> Vec<String> {
        let state =
            CloudState { tables: vec!["t".to_owned()], routes: routes.to_vec(), problems: Vec::new() };
        let plan = planner.plan(&state, &leased.iter().copied().map(subnet).collect());
        let actions = plan.changes.iter().map(|change| match change {
            Change::Set { old: None, .. } => "create".to_owned(),
            Change::Set { old: Some(old), .. } => format!("replace {}", old.target),
            Change::Delete(route) => format!("delete {}", route.target),
        });
        let problems = plan.problems.iter().map(|_| "problem".to_owned());
        actions.chain(problems).chain(plan.is_waiting.then(|| "wait".to_owned())).collect()
    }

    #[test]
    fn own_route_is_created_replaced_or_left_alone() {
        let first_round = |hop| round(&mut planner(), &[route(subnet(1), "x", hop)], &[]);
        assert_eq!(round(&mut planner(), &[], &[]), ["create"]);
        assert!(first_round(Hop::ThisHost).is_empty());
        assert_eq!(first_round(Hop::Dead), ["replace x"]);
        assert_eq!(first_round(Hop::Running), ["replace x"]);
        assert_eq!(first_round(Hop::NotAnInstance), ["problem"]);
    }

    #[test]
    fn route_is_deleted_after_its_lease_unless_the_lease_returns_or_the_route_changes() {
        let routes = |target| [route(subnet(1), "me", Hop::ThisHost), route(subnet(2), target, Hop::Running)];
        let mut planner = planner();
        for leased in [&[2][..], &[], &[2], &[]] {
            assert!(round(&mut planner, &routes("b"), leased).is_empty());
        }
        assert_eq!(round(&mut planner, &routes("b"), &[]), ["delete b"]);
        assert!(round(&mut planner, &routes("c"), &[]).is_empty());
        assert_eq!(round(&mut planner, &routes("c"), &[]), ["problem"]);
    }

    #[test]
    fn second_cluster_with_the_same_network_does_not_replace_routes() {
        let routes = [route(subnet(1), "a", Hop::Running), route(subnet(2), "b", Hop::Running)];
        let mut second = planner();
        assert_eq!(round(&mut second, &routes, &[]), ["wait"]);
        assert_eq!(round(&mut second, &routes, &[]), ["problem", "problem"]);
        // Once the delayed lease arrives, the other route no longer looks like another cluster's.
        assert_eq!(round(&mut second, &routes, &[2]), ["replace a"]);
    }

    #[test]
    fn expired_lease_does_not_delete_another_clusters_route() {
        let routes = [(1, Hop::ThisHost), (2, Hop::Running), (3, Hop::Running), (200, Hop::Dead)];
        let routes = routes.map(|(third, hop)| route(subnet(third), "x", hop));
        let mut planner = planner();
        for leased in [&[2][..], &[], &[], &[]] {
            assert!(round(&mut planner, &routes, leased).iter().all(|it| it == "problem"));
        }
    }

    #[test]
    fn reclaimed_route_is_not_replaced_again() {
        let routes = [route(subnet(1), "a", Hop::Running)];
        let mut planner = planner();
        assert_eq!(round(&mut planner, &routes, &[]), ["replace a"]);
        planner.record_replaced(&routes[0]);
        assert_eq!(round(&mut planner, &routes, &[]), ["problem"]);
    }

    #[test]
    fn a_lease_that_gets_no_route_in_this_table_is_a_problem() {
        let routes = [route(subnet(1), "me", Hop::ThisHost)];
        let mut planner = planner();
        assert_eq!([(); 3].map(|()| round(&mut planner, &routes, &[2]).len()), [0, 0, 1]);
    }

    #[test]
    fn many_hosts_share_the_quota_and_back_off() {
        let seconds = |hosts, failures| next_delay(Duration::from_secs(30), hosts, failures, 0.0).as_secs();
        assert_eq!([seconds(3, 0), seconds(1000, 0)], [30, 500]);
        assert_eq!([1, 2, 3, 7, 8, u32::MAX].map(|failures| seconds(3, failures)), [1, 2, 4, 64, 120, 120]);
    }

    proptest! {
        #[test]
        fn only_routes_of_lost_leases_and_dead_hosts_are_deleted(
            rounds in prop::collection::vec(
                (prop::collection::vec((0..3_u8, 1..5_u8, 0..3_usize), 0..6), prop::collection::btree_set(2..5_u8, 0..3)),
                1..12,
            ),
        ) {
            let mut planner = planner();
            let mut with_lease = BTreeSet::new();
            for (routes, leased) in rounds {
                let leased: BTreeSet<Subnet> = leased.into_iter().map(subnet).collect();
                let routes = routes.into_iter().map(|(form, third, hop)| {
                    let to = match form {
                        0 => format!("10.6.{third}.0/24").parse().unwrap(),
                        1 => format!("10.5.{third}.0/25").parse().unwrap(),
                        _ => subnet(third),
                    };
                    route(to, &hop.to_string(), [Hop::Running, Hop::Dead, Hop::NotAnInstance][hop])
                });
                let view = CloudState { tables: vec!["t".to_owned()], routes: routes.collect(), problems: Vec::new() };
                for change in planner.plan(&view, &leased).changes {
                    let (Change::Delete(route) | Change::Set { old: Some(route), .. }) = change else { continue };
                    prop_assert!(route.hop != Hop::NotAnInstance && !leased.contains(&route.to));
                    prop_assert!((1..5).any(|third| route.to == subnet(third)));
                    let was_ours = route.to == subnet(1) || with_lease.contains(&(route.to, route.target.clone()));
                    prop_assert!(route.hop == Hop::Dead || was_ours);
                }
                with_lease.extend(view.routes.into_iter().filter(|it| leased.contains(&it.to)).map(|it| (it.to, it.target)));
            }
        }
    }
}
