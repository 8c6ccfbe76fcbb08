//! Tests which clients the table keeps through floods and restarts, and how it counts and reports them.

use super::*;
use crate::client::clients::{COMPLETE_AFTER, Incomplete, Listener};
use crate::testing::random::SeededRng;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const SMALL_LIMIT: usize = 32;

fn client(number: u64) -> ClientId {
    let listener = Listener {
        url: "https://0.0.0.0:2379".to_owned(),
        address: None,
        is_tls: true,
        is_metrics_only: false,
    };
    let address = Some(u32::try_from(number).unwrap().to_be_bytes().into());
    ClientId { address, listener, certificate: None, is_proxy: false, program: None, user: None }
}

fn small(table: Table) -> Table {
    Table { max_admitted: SMALL_LIMIT, trim_at: SMALL_LIMIT, ..table }
}

fn refusal(at_ms: u64) -> Refusal {
    Refusal { at_ms, reason: RefusalReason::NoCertificate, message: String::new() }
}

/// Connects, sends one request, and disconnects.
fn visit(table: &mut Table, id: &ClientId, now_ms: u64) {
    let traffic = Traffic::new(u64::MAX);
    table.add_connection(id, &traffic, now_ms);
    traffic.requests.fetch_add(1, Relaxed);
    table.remove_connection(id, &traffic, now_ms);
}

#[test]
fn floods_and_restarts_keep_weekly_clients_and_hide_no_loss() {
    const WEEKLY_CLIENTS: u64 = 7;
    let window_ms = u64::try_from(COMPLETE_AFTER.as_millis()).unwrap();

    for seed in 0..10 {
        let mut rng = SeededRng(seed);
        let mut table = small(Table::new(0));
        let mut last_seen = BTreeMap::new();
        let mut connected = Vec::new();
        let mut next = WEEKLY_CLIENTS;

        for day in 0..80 {
            let mut now_ms = day * DAY_MS;
            visit(&mut table, &client(day % WEEKLY_CLIENTS), now_ms);

            let flood = if day >= WEEKLY_CLIENTS && rng.below(12) == 0 { rng.below(600) } else { 0 };
            for _ in 0..flood {
                next += 1;
                now_ms += 1;
                match rng.below(20) {
                    0 => {
                        table.add_connection(&client(next), &Traffic::new(next), now_ms);
                        connected.push(client(next));
                    }
                    1..5 => {
                        visit(&mut table, &client(next), now_ms);
                        last_seen.insert(client(next), now_ms);
                    }
                    _ => table.refuse(&client(next), refusal(now_ms)),
                }
            }

            let snapshot = table.snapshot(now_ms);
            let is_recent = |seen_ms: u64| now_ms - seen_ms < window_ms;
            let has_lost_recent =
                last_seen.iter().any(|(id, seen_ms)| is_recent(*seen_ms) && !table.knows(id));
            let admits_loss = snapshot.incomplete() == Some(Incomplete::Dropped);
            assert_eq!(has_lost_recent, admits_loss, "seed {seed}, day {day}");
            assert!(connected.iter().all(|id| table.knows(id)), "seed {seed}, day {day}");
            assert!(table.refused.len() <= MAX_REFUSED, "seed {seed}, day {day}");
            assert!(table.admitted.len() <= table.trim_at, "seed {seed}, day {day}");

            let weekly = snapshot.clients.iter().filter(|record| record.id < client(WEEKLY_CLIENTS));
            assert_eq!(weekly.map(|record| record.requests).sum::<u64>(), day + 1, "seed {seed}, day {day}");

            if rng.below(4) == 0 {
                last_seen.extend(connected.drain(..).map(|id| (id, now_ms)));
                table = small(Table::from_saved(snapshot));
                table.trim_at = table.trim_at.max(table.admitted.len());
            }
        }
    }
}

#[test]
fn a_flood_stays_within_the_limit_and_makes_room_once_it_is_stale() {
    let mut table = small(Table::new(0));
    for number in 0..1000 {
        visit(&mut table, &client(number), number);
        assert!(table.admitted.len() <= SMALL_LIMIT);
    }
    assert_eq!(table.dropped.admitted, 1000 - table.admitted.len() as u64);

    let later_ms = u64::try_from(KNOWN_FOR.as_millis()).unwrap() + DAY_MS;
    let newcomers = 1000..1020;
    newcomers.clone().for_each(|number| visit(&mut table, &client(number), later_ms));
    assert!(newcomers.into_iter().all(|number| table.knows(&client(number))));
}

#[test]
fn only_a_long_interruption_is_a_gap() {
    let saved = Table::new(DAY_MS).snapshot(DAY_MS);
    let gap_after = |down_ms| Table::from_saved(saved.clone()).snapshot(DAY_MS + down_ms).last_gap;
    assert_eq!(gap_after(2 * MINUTE_MS), None);
    assert_eq!(gap_after(DAY_MS), Some(Gap { from_ms: DAY_MS, until_ms: 2 * DAY_MS }));
}

#[test]
fn a_stranger_does_not_mark_another_program_at_its_address_as_refused() {
    let mut table = Table::new(0);
    let known = ClientId { program: Some("grpc-go".to_owned()), ..client(1) };
    visit(&mut table, &known, 1);
    table.refuse(&client(1), refusal(2));

    let clients = table.snapshot(3).clients;
    let refused: Vec<_> =
        clients.iter().map(|record| (&record.id, record.current_refusal().is_some())).collect();
    assert_eq!(refused, [(&known, false), (&client(1), true)]);
}

#[test]
fn only_a_recent_series_of_refusals_counts_and_no_stranger_hides_a_rejection() {
    use RefusalReason::{NoCertificate, NotTls, RejectsMember};

    let mut table = Table::new(0);
    for (at_ms, reason, expected) in [
        (1, NoCertificate, (NoCertificate, 1)),
        (2, NoCertificate, (NoCertificate, 2)),
        (3, RejectsMember, (RejectsMember, 1)),
        (4, NoCertificate, (RejectsMember, 1)),
        (5, NotTls, (RejectsMember, 1)),
        (6, RejectsMember, (RejectsMember, 2)),
        (DAY_MS, RejectsMember, (RejectsMember, 1)),
        (2 * DAY_MS, NoCertificate, (NoCertificate, 1)),
    ] {
        table.refuse(&client(1), Refusal { reason, ..refusal(at_ms) });
        let record = &table.refused[&client(1)];
        assert_eq!((record.current_refusal().unwrap().reason, record.refusals), expected, "at {at_ms}");
    }

    visit(&mut table, &client(1), 2 * DAY_MS + 1);
    table.refuse(&client(1), refusal(2 * DAY_MS + 2));
    assert_eq!(table.snapshot(2 * DAY_MS + 3).clients[0].refusals, 1);
}
