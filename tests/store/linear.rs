//! Runs clients under real faults and checks their whole history: it is linearizable, nothing acknowledged is
//! lost, the members end up equal, and watches get every event in order or an error.
//!
//! Three members use TLS, each in its own network namespace. For each API, clients send quorum reads, writes,
//! creates, compare-and-swaps and deletes for a few keys through all members, and a watch client follows each
//! member. A seed determines the schedule of faults: see [`weft_tests::faults`]. A short run is part of the
//! test suite. For a long run, use:
//!
//! ```sh
//! WEFT_FAULT_ROUNDS=100 tests/run --test store linear:: --no-capture
//! ```
//!
//! `WEFT_FAULT_SEED` chooses the schedule. It does not reproduce a run exactly, because the timing of
//! threads, disks and the network varies.

#![expect(
    clippy::disallowed_methods,
    reason = "faults last for real time, and the checker's duration is reported"
)]
#![expect(clippy::print_stdout, reason = "a long run prints its progress and its results")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use weft_tests::api::Api;
use weft_tests::cluster::{Cluster, Server};
use weft_tests::fabric::Fabric;
use weft_tests::faults::{FAULTS, FaultInjector, schedule};
use weft_tests::history::{self, Record, RequestOutcome};
use weft_tests::keepalive::{KeepAliveConnection, NoResponse};
use weft_tests::key_model::{KeyRequest, KeyResponse, SeenValue};
use weft_tests::leases::LeaseClients;
use weft_tests::load::{DIRECTORY, Load};
use weft_tests::rng::Rng;
use weft_tests::steady_writes::SteadyWrites;
use weft_tests::transfers;
use weft_tests::tutorial::make_certificates;
use weft_tests::v2::MemberEndpoint;
use weft_tests::wait::{TIMEOUT, wait_for};
use weft_tests::watcher::{MemberWatcher, WatchedEvents as Followed, check_watchers};

const ALL: [usize; 3] = [0, 1, 2];
/// The number of clients per API: one pinned to each member, and two that use all members.
const CLIENTS: usize = 5;
/// The number of rounds in a short run, which injects every kind of fault once.
const ROUNDS: usize = FAULTS.len();
/// The checker's step limit for one key. A linearizable history needs about one step per request.
const CHECK_STEPS: u64 = 20_000_000;

/// The clients of one API.
struct ApiClients {
    api: Api,
    load: Load,
    watchers: [MemberWatcher; 3],
}

impl ApiClients {
    fn new(api: Api) -> Self {
        Self { api, load: Load::new(ALL.len(), api), watchers: ALL.map(|_| MemberWatcher::default()) }
    }
}

/// The results of a run for the clients of one API.
struct ApiRun {
    api: Api,
    history: Vec<Record>,
    watched: Vec<Followed>,
    /// The index that all members and watch clients have reached.
    last_index: u64,
    /// The contents of the test directory on each member, at `last_index`.
    final_states: Vec<BTreeMap<String, SeenValue>>,
}

pub(crate) fn env_number(name: &str) -> Result<Option<u64>> {
    let text = std::env::var(name).ok();
    text.map(|text| text.parse().with_context(|| format!("{name}={text}: not a number"))).transpose()
}

#[test]
#[ignore = "needs root: tests/run"]
fn every_history_under_faults_is_linearizable() -> Result<()> {
    let rounds = env_number("WEFT_FAULT_ROUNDS")?.map_or(Ok(ROUNDS), usize::try_from)?;
    let seed = env_number("WEFT_FAULT_SEED")?.unwrap_or(1);
    println!("{rounds} rounds; WEFT_FAULT_SEED={seed}");
    let artifacts_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("linear-{seed}"));
    let fabric = Fabric::tutorial()?;
    let certs = tempfile::tempdir()?;
    make_certificates(certs.path())?;
    let mut cluster = Cluster::on_fabric(&fabric, Server::Weft, certs.path())?;
    for member in &mut cluster.members {
        // With these flags an election fits into a round, and a member that is down for a round may need a
        // snapshot.
        for flag in ["--heartbeat-interval=50", "--election-timeout=500", "--snapshot-count=100"] {
            member.push_flag(flag);
        }
    }
    cluster.start()?;
    let mut injector = FaultInjector { fabric: &fabric, cluster: &mut cluster };
    let apis = [Api::V2, Api::V3].map(ApiClients::new);
    let outcome = run(&mut injector, &apis, seed, rounds);
    let histories = || apis.iter().flat_map(|side| side.load.take_history()).collect();
    let outcome = outcome.map_err(|error| (error, histories())).and_then(|runs| {
        runs.into_iter().try_for_each(|run| {
            let begin = Instant::now();
            check(&run).map_err(|error| (error.context(format!("{:?}", run.api)), run.history.clone()))?;
            report(&run, begin.elapsed());
            Ok(())
        })
    });
    outcome.map_err(|(error, history)| {
        let location = save_artifacts(&history, &cluster, &artifacts_dir);
        error.context(format!("WEFT_FAULT_SEED={seed}, {rounds} rounds; history and logs: {location}"))
    })
}

/// Saves the history and the members' logs for debugging a failure. Returns their location, or the error.
fn save_artifacts(history: &[Record], cluster: &Cluster<'_>, dir: &Path) -> String {
    let saved = std::fs::create_dir_all(dir).map_err(Into::into).and_then(|()| {
        history::write(history, &dir.join("history.jsonl"))?;
        cluster.members.iter().try_for_each(|member| member.save_log(dir))
    });
    match saved {
        Ok(()) => dir.display().to_string(),
        Err(error) => format!("could not be saved: {error:#}"),
    }
}

/// Injects the faults while all clients are running, then stops the clients and collects their results.
fn run(
    injector: &mut FaultInjector<'_, '_>,
    apis: &[ApiClients; 2],
    seed: u64,
    rounds: usize,
) -> Result<Vec<ApiRun>> {
    let endpoints = ALL.map(|n| injector.cluster.members[n].endpoint());
    wait_for("the accounts", TIMEOUT, || transfers::create_accounts(&endpoints[0]))?;
    let from = apis
        .iter()
        .map(|api_clients| Ok(injector.wait_converged(api_clients.api)? + 1))
        .collect::<Result<Vec<u64>>>()?;
    let ended = AtomicBool::new(false);
    let endpoints = &endpoints;
    let stopped = || ended.load(Ordering::Relaxed);
    let stopped = &stopped;
    let leasing = &LeaseClients::default();
    let transfer_count = &AtomicUsize::new(0);
    let lease_count = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let mut clients = Vec::new();
        let mut watch_threads = Vec::new();
        for (api_clients, from) in apis.iter().zip(from) {
            for n in 0..CLIENTS {
                let pinned_member = ALL.get(n).copied();
                clients.push(scope.spawn(move || api_clients.load.client(n, seed, pinned_member, endpoints)));
            }
            watch_threads.push(ALL.map(|n| {
                let follow = move || {
                    api_clients.watchers[n].watch(api_clients.api, &endpoints[n], DIRECTORY, from, stopped)
                };
                scope.spawn(follow)
            }));
        }
        let transferring = [0, 1].map(|n| {
            scope.spawn(move || {
                transfers::client(endpoints, seed ^ (n + 1) << 40, transfer_count, || apis[1].load.stopped())
            })
        });
        let leasing = [3, 4].map(|n| {
            scope
                .spawn(move || leasing.run(endpoints, seed ^ n << 40, lease_count, || apis[1].load.stopped()))
        });
        let fault_result = check_exactly_once(endpoints, || inject_faults(injector, apis, seed, rounds))
            .and_then(|()| {
                wait_for("a transfer and a lease", TIMEOUT, || {
                    ensure!(transfer_count.load(Ordering::Relaxed) > 0, "no transfer was acknowledged");
                    ensure!(lease_count.load(Ordering::Relaxed) > 0, "no lease completed its life cycle");
                    Ok(())
                })
            });
        for api_clients in apis {
            api_clients.load.stop();
        }
        let client_results: Vec<_> = clients.into_iter().map(ScopedJoinHandle::join).collect();
        let ends = fault_result.and_then(|()| {
            apis.iter().map(|api_clients| converge(injector, api_clients)).collect::<Result<Vec<_>>>()
        });
        ended.store(true, Ordering::Relaxed);
        let watched: Vec<_> =
            watch_threads.into_iter().map(|api_clients| api_clients.map(ScopedJoinHandle::join)).collect();
        let panicked = |_| anyhow!("a client panicked");
        client_results.into_iter().try_for_each(|client| client.map_err(panicked)?)?;
        transferring.into_iter().chain(leasing).try_for_each(|client| client.join().map_err(panicked)?)?;
        println!("{transfer_count:?} transfers between two keys, {lease_count:?} leases");
        // Report a watch client's error first, because it is the cause of any timeout in waiting for that
        // client.
        let watched = watched
            .into_iter()
            .map(|api_clients| api_clients.into_iter().map(|seen| seen.map_err(panicked)?).collect());
        let watched = watched.collect::<Result<Vec<Vec<Followed>>>>()?;
        let runs = apis.iter().zip(ends?).zip(watched);
        let runs = runs.map(|((api_clients, (last_index, final_states)), watched)| {
            let history = api_clients.load.take_history();
            let mut run = ApiRun { api: api_clients.api, history, watched, last_index, final_states };
            let reads = final_reads(&run, api_clients.load.now_ns());
            run.history.extend(reads);
            Ok(run)
        });
        runs.collect()
    })
}

/// Checks that no write is applied twice while `faults` runs, and that the check would have noticed it.
fn check_exactly_once(endpoints: &[MemberEndpoint<'_>], faults: impl FnOnce() -> Result<()>) -> Result<()> {
    let writes = SteadyWrites::default();
    writes.during(endpoints, faults)?;
    writes.check(&endpoints[0])?;
    writes.plant_duplicate(&endpoints[0])?;
    let error = writes.check(&endpoints[0]).err().context("the planted duplicate was not found")?;
    ensure!(error.to_string().contains("applied more than once"), "{error:#}");
    Ok(())
}

fn inject_faults(
    injector: &mut FaultInjector<'_, '_>,
    apis: &[ApiClients; 2],
    seed: u64,
    rounds: usize,
) -> Result<()> {
    let mut rng = Rng::new(seed);
    let begin = Instant::now();
    let wait_answers =
        |members: &[usize]| apis.iter().try_for_each(|side| side.load.wait_answers(members, 10, TIMEOUT));
    for (round, fault) in schedule(&mut rng, rounds).into_iter().enumerate() {
        let context = || format!("round {round}, {fault:?}");
        wait_answers(&ALL).with_context(context)?;
        sleep_ms(rng.below(400));
        let hold = rng.below(1200);
        let meanwhile = |majority: &[usize]| {
            // The majority must keep serving during the fault. If there is none, the fault just lasts for its
            // scheduled time.
            wait_answers(majority)?;
            sleep_ms(hold);
            Ok(())
        };
        injector.inject(fault, &mut rng, meanwhile).with_context(context)?;
        println!("{:6.1?} round {round}: {fault:?}", begin.elapsed());
    }
    wait_answers(&ALL)
}

/// Sleeps for the scheduled duration of a fault, or of the gap between two faults. This is not a wait for a
/// condition.
fn sleep_ms(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

/// Waits, after the load has stopped, until all members and watch clients reach the same index. Returns that
/// index and each member's keys.
fn converge(
    injector: &FaultInjector<'_, '_>,
    clients: &ApiClients,
) -> Result<(u64, Vec<BTreeMap<String, SeenValue>>)> {
    let endpoints = ALL.map(|n| injector.cluster.members[n].endpoint());
    // This write is ordered after all requests that are still in flight, and gives the watch clients a final
    // index to reach.
    let last = wait_for("the last write", TIMEOUT, || {
        let mut connection = KeepAliveConnection::new(endpoints[0].ns, endpoints[0].address);
        let key = format!("{DIRECTORY}/last");
        let request = KeyRequest::Set(0);
        let sent = clients.api.send(&mut connection, &key, request, TIMEOUT);
        let reply = sent.map_err(|(NoResponse::NotSent(why) | NoResponse::Unknown(why))| why)?;
        match clients.api.outcome(request, &reply)? {
            RequestOutcome::Answered(KeyResponse::Changed { index, .. }, _) => Ok(index),
            other => bail!("{other:?}"),
        }
    })?;
    injector.wait_converged(clients.api)?;
    for (n, watcher) in clients.watchers.iter().enumerate() {
        wait_for("the watch client to reach the last index", TIMEOUT, || {
            let reached = watcher.reached();
            ensure!(reached >= last, "member {n}: {reached} of {last}");
            Ok(())
        })?;
    }
    let final_states = endpoints.iter().map(|endpoint| clients.api.listing(endpoint, DIRECTORY));
    Ok((last, final_states.collect::<Result<_>>()?))
}

/// Converts the final states into reads of every key that was used, so that they are checked as part of the
/// history.
fn final_reads(run: &ApiRun, now_ns: u64) -> Vec<Record> {
    let keys: BTreeSet<&str> = run.history.iter().map(|record| record.key.as_str()).collect();
    let read = |member: usize, final_state: &BTreeMap<String, SeenValue>, key: &str| {
        let answer = final_state.get(key).copied().map_or(KeyResponse::Absent, KeyResponse::Found);
        Record {
            client: CLIENTS,
            member,
            key: key.to_owned(),
            request: KeyRequest::Get,
            invoked_ns: now_ns,
            returned_ns: now_ns,
            outcome: RequestOutcome::Answered(answer, run.last_index),
        }
    };
    let members = run.final_states.iter().enumerate();
    members
        .flat_map(|(member, final_state)| keys.iter().map(move |key| read(member, final_state, key)))
        .collect()
}

fn check(run: &ApiRun) -> Result<()> {
    ensure!(
        run.final_states.windows(2).all(|pair| pair[0] == pair[1]),
        "the members differ: {:#?}",
        run.final_states
    );
    let acknowledged = history::acknowledged(&run.history);
    ensure!(!acknowledged.is_empty(), "no write was acknowledged at all: the test has tested nothing");
    history::check_indices(&run.history)?;
    history::check_linearizable(&run.history, CHECK_STEPS)?;
    check_watchers(&run.watched, &acknowledged, run.last_index)
}

fn report(run: &ApiRun, checked_in: Duration) {
    let counts = history::counts(&run.history);
    println!(
        "{:?}: {} requests of {} keys: {} answered, {} certainly had no effect, {} of unknown outcome; \
         checked in {checked_in:.1?}",
        run.api,
        run.history.len(),
        counts.keys,
        counts.answered,
        counts.failed,
        counts.unknown
    );
    for (n, followed) in run.watched.iter().enumerate() {
        let Followed { events, gaps, retries } = followed;
        println!(
            "watch client {n}: {} events, {} times error 401, {retries} retries",
            events.len(),
            gaps.len()
        );
    }
}
