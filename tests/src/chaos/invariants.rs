//! Judges the recorded requests of the chaos test. This module performs no I/O.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::layout::{Project, REPLICA_HOSTS};
use super::load::{Kind, Request, Route};
use super::timeline::Timeline;

/// `cli health` must report an outage that has lasted this long.
pub(super) const LASTING_OUTAGE: Duration = Duration::from_secs(12);
/// An outage lasts as long as a route has a request in each such period that fails, or takes longer than
/// this.
pub(super) const OUTAGE_PERIOD: Duration = Duration::from_secs(3);
/// The proxy of `cli ingress` must answer every request within this time, if only with an error.
const MAX_DURATION: Duration = Duration::from_secs(30);
/// A route works after this many successful requests in a row.
const STABLE_SUCCESSES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// No response comes from the wrong project.
    Routing,
    /// No forbidden connection succeeds.
    Isolation,
    /// No acknowledged write is missing from the database.
    Durability,
    /// No second database gets traffic.
    SingleInstance,
    /// No container traffic crosses the underlay unencrypted.
    Encryption,
    /// Planned events fail no request.
    Availability,
    /// No request through the proxy of `cli ingress` hangs.
    Duration,
    /// After the faults end, everything serves again.
    Recovery,
    /// `cli health --strict` fails during a lasting outage, and passes after the recovery.
    Health,
    /// Resources do not grow with the number of events.
    Resources,
}

/// Returns the invariants that a response violates by itself.
pub(super) fn violated_by(request: &Request) -> Vec<Invariant> {
    let project = request.route.project.to_string();
    let mut violated = Vec::new();

    if request.field("project").is_some_and(|responder| responder != project) {
        violated.push(Invariant::Routing);
    } else if request.field("database").is_some_and(|database| database != project) {
        violated.push(Invariant::SingleInstance);
    }
    if request.field("breach").is_some() {
        violated.push(Invariant::Isolation);
    }
    violated
}

/// Returns the numbers of the writes that a project's own database has acknowledged.
pub(super) fn acknowledged_writes(requests: &[Request], project: Project) -> BTreeSet<usize> {
    let name = project.to_string();
    let writes =
        requests.iter().filter(|request| request.route.kind == Kind::Write && request.has_succeeded());
    writes.filter(|write| write.field("database") == Some(&name)).map(|write| write.number).collect()
}

/// Returns the requests of a planned round that must succeed. The databases are not replicated.
pub(super) fn guaranteed(requests: &[Request], reboots_databases: bool) -> Vec<&Request> {
    let is_excused =
        |request: &Request| request.is_withdrawn || reboots_databases && request.route.kind == Kind::Write;
    requests.iter().filter(|request| !is_excused(request)).collect()
}

/// Whether a request through the proxy of `cli ingress` has taken too long at the time `now`.
pub(super) fn has_hung(request: &Request, now: Duration) -> bool {
    request.route.kind == Kind::Https && request.ended.unwrap_or(now) > request.sent + MAX_DURATION
}

/// Whether a request has failed, or has taken so long at the time `now` that it counts towards an outage.
pub(super) fn is_disrupted(request: &Request, now: Duration) -> bool {
    let has_failed = request.ended.is_some() && !request.has_succeeded();
    has_failed || request.ended.unwrap_or(now) > request.sent + OUTAGE_PERIOD
}

/// Checks that the latest requests of every route have succeeded, and have reached all replicas of one
/// release.
pub(super) fn check_serving(requests: &[Request], now: Duration) -> Result<()> {
    for route in Route::all() {
        let mut recent: Vec<&Request> = requests.iter().filter(|request| request.route == route).collect();
        let last_disrupted = recent.iter().rposition(|request| is_disrupted(request, now));
        let mut streak = recent.split_off(last_disrupted.map_or(0, |index| index + 1));
        // A request that is still waiting may yet fail.
        streak.truncate(streak.iter().take_while(|request| request.ended.is_some()).count());

        if streak.len() < STABLE_SUCCESSES {
            let cause = recent.last().map_or("the faults".to_owned(), ToString::to_string);
            bail!("{route}: only {} requests have succeeded after {cause}", streak.len());
        }

        let latest = &streak[streak.len().saturating_sub(3 * STABLE_SUCCESSES)..];
        let values = |key| latest.iter().filter_map(|request| request.field(key)).collect::<BTreeSet<_>>();
        ensure!(
            values("replica").len() == REPLICA_HOSTS.len(),
            "{route}: the replicas are {:?}",
            values("replica")
        );
        ensure!(values("release").len() == 1, "{route}: the releases are {:?}", values("release"));
        ensure!(values("blocked").len() > REPLICA_HOSTS.len(), "{route}: no forbidden connections are tried");
    }
    Ok(())
}

/// Checks that no outage has lasted from [`LASTING_OUTAGE`] before a passed health check until after its end.
pub(super) fn check_passed_health(
    requests: &[Request],
    check: &Range<Duration>,
    now: Duration,
) -> Result<()> {
    for route in Route::all() {
        let disrupted: Vec<&Request> =
            requests.iter().filter(|request| request.route == route && is_disrupted(request, now)).collect();

        for outage in disrupted.chunk_by(|earlier, later| later.sent <= earlier.sent + OUTAGE_PERIOD) {
            let [first, .., last] = outage else { continue };
            if first.sent + LASTING_OUTAGE <= check.start && last.sent >= check.end + OUTAGE_PERIOD {
                let time = Timeline::format_time(check.start);
                bail!("`cli health --strict` has passed at {time}, in an outage\nfrom {first}\nto {last}");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(60);

    /// Returns one successful request a second on every route, for a minute.
    fn healthy_minute() -> Vec<Request> {
        let mut requests = Vec::new();
        for second in 0..NOW.as_secs() {
            for route in Route::all() {
                let (project, replica) = (route.project, second % 2);
                let response = format!(
                    "HTTP/1.0 200 OK\r\n\r\nproject={project}\nreplica={replica}\nrelease=1\n\
                     blocked={second}\ndatabase={project}"
                );
                let sent = Duration::from_secs(second);
                let number = requests.len();
                requests.push(Request {
                    number,
                    route,
                    sent,
                    ended: Some(sent),
                    response,
                    is_withdrawn: false,
                });
            }
        }
        requests
    }

    /// Returns a minute in which one route gets no responses from one replica during these seconds.
    fn with_outage(seconds: Range<u64>) -> Vec<Request> {
        let mut requests = healthy_minute();
        for request in requests.iter_mut().step_by(2 * Route::all().len()) {
            if seconds.contains(&request.sent.as_secs()) {
                request.ended = None;
                request.response.clear();
            }
        }
        requests
    }

    fn with_responses(from: &str, to: &str) -> Vec<Request> {
        let edit = |request: Request| Request { response: request.response.replace(from, to), ..request };
        healthy_minute().into_iter().map(edit).collect()
    }

    #[test]
    fn wrong_responses_name_their_invariant() {
        assert_eq!(violated_by(&healthy_minute()[0]), []);
        assert_eq!(violated_by(&with_responses("shop", "blog")[0]), [Invariant::Routing]);
        assert_eq!(violated_by(&with_responses("base=shop", "base=copy")[0]), [Invariant::SingleInstance]);
        assert_eq!(violated_by(&with_responses("blocked", "breach")[0]), [Invariant::Isolation]);
    }

    #[test]
    fn only_successful_writes_are_acknowledged() {
        assert_eq!(acknowledged_writes(&healthy_minute(), Project::Shop).len(), 120);
        assert_eq!(acknowledged_writes(&with_responses("200 OK", "503 No"), Project::Shop).len(), 0);
    }

    #[test]
    fn serving_needs_all_replicas_of_one_release_on_every_route() {
        assert!(check_serving(&with_outage(0..40), NOW).is_ok());
        assert!(check_serving(&with_outage(50..60), NOW).is_err());
        assert!(check_serving(&[], NOW).is_err());

        for (from, to) in
            [("replica=1", "replica=0"), ("1\nrelease=1", "1\nrelease=2"), ("blocked=", "blocked=0\n")]
        {
            assert!(check_serving(&with_responses(from, to), NOW).is_err(), "{to}");
        }
    }

    #[test]
    fn health_may_pass_only_at_the_edges_of_an_outage() {
        let requests = with_outage(10..41);
        for (second, may_pass) in [(15, true), (22, false), (35, false), (39, true), (50, true)] {
            let check = Duration::from_secs(second)..Duration::from_secs(second + 1);
            assert_eq!(check_passed_health(&requests, &check, NOW).is_ok(), may_pass, "{second}");
        }
    }
}
