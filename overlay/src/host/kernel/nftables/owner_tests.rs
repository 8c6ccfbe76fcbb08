//! Tests that the owner keeps a table equal to its layout, and that none of its changes loses a waiting
//! packet.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};
use weft_test_support::wait::{SILENCE, TIMEOUT};

use super::*;
use crate::host::kernel::nftables::expression::{Expression, Field};
use crate::host::kernel::nftables::layout::Layout;
use crate::host::kernel::nftables::managed::Outcome;
use crate::host::kernel::nftables::table::{Hook, supports_ownership};
use crate::host::kernel::test_namespace::{in_namespace, run};
use crate::host::kernel::test_queue::{QUEUED_PORT, TestQueue, queued_packets, send_to};

/// What another program, or another release, may have put into the table.
const FOREIGN_CONTENTS: &str = r#"table ip t {
    ct timeout p { protocol tcp; }
    counter n {}
    chain a { type filter hook forward priority 7; policy drop; counter name "n"; tcp dport { 1, 2 } accept; }
    chain b { ct timeout set "p"; }
}"#;

/// Returns a layout in which each of three names is missing, a regular chain, or one of two base chains.
fn layout(kinds: [u8; 3]) -> Layout {
    let mut layout = Layout::default();
    let key = Field::Source(Family::V4);
    layout.chain("target").rule([Expression::Drop]);
    layout.map("targets", key, vec![(vec![10, 0, 0, kinds[0]], "target".to_owned())]);
    for (name, kind) in ["a", "b", "c"].into_iter().zip(kinds) {
        let chain = match kind {
            0 => continue,
            1 => layout.chain(name),
            2 => layout.base_chain(name, Hook::Forward, 7),
            _ => layout.base_chain(name, Hook::SourceNat, 100),
        };
        chain.rule([Expression::GotoBy(key, "targets")]);
    }
    layout
}

/// Returns the lines of the table's listing in sorted order, or none if it is missing.
fn listing(name: &str) -> Vec<String> {
    let text = run("sh", &["-c", &format!("nft list table ip {name} 2>/dev/null || true")]);
    let mut lines: Vec<_> = text.lines().skip(1).map(|line| line.trim().to_owned()).collect();
    lines.sort();
    lines
}

async fn wait_for_listing(expected: &[String]) {
    let polling = async {
        while listing("t") != expected {
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(TIMEOUT, polling).await.is_ok(), "{:#?} instead of {expected:#?}", listing("t"));
}

#[test]
#[ignore = "needs root: tests/run"]
fn no_sequence_of_changes_loses_a_waiting_packet_or_leaves_anything_behind() {
    in_namespace(async {
        let nftables = Nftables::start();
        let queue = TestQueue::open(&nftables);
        let [table, model] = ["t", "model"].map(|name| nftables.table(Family::V4, name.to_owned()));
        let may_own = supports_ownership();

        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            if random.random() {
                run("nft", &[FOREIGN_CONTENTS]);
            }
            send_to(QUEUED_PORT);

            let (mut wanted, mut is_owned) = (None, false);
            for _ in 0..5 {
                is_owned = may_own && random.random();
                wanted = random.random_bool(0.8).then(|| layout([0; 3].map(|_| random.random_range(0..4))));
                table.set_owned(is_owned);
                table.set(wanted.clone()).unwrap();

                assert_eq!(queued_packets(), 1, "seed {seed}");
                let rules = table.read().unwrap().rules().unwrap();
                let comments = wanted.iter().flat_map(Layout::comments);
                assert!(rules.iter().map(|rule| (&rule.chain, &rule.comment)).eq(comments), "seed {seed}");
                assert!(listing("t").iter().all(|line| !line.contains("policy drop")), "seed {seed}");

                // Without a waiting packet, the table gets its owner, which the next changes must take away.
                if random.random_bool(0.3) {
                    queue.drop_packet(queue.socket().receive()[0].id);
                    table.set(wanted.clone()).unwrap();
                    send_to(QUEUED_PORT);
                }
            }

            queue.drop_packet(queue.socket().receive()[0].id);
            model.set_owned(is_owned);
            model.set(wanted).unwrap();
            wait_for_listing(&listing("model")).await;
            table.set(None).unwrap();
            model.set(None).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn table_is_repaired_for_as_long_as_it_has_a_handle() {
    in_namespace(async {
        let nftables = Nftables::start();
        let table = nftables.table(Family::V4, "t".to_owned());
        let write = || table.set(Some(layout([2, 1, 0]))).unwrap();
        assert_eq!(write(), Outcome::Written);
        let good = listing("t");

        run("nft", &["add table ip other"]);
        assert_eq!(write(), Outcome::Unchanged);
        for damage in [
            "flush ruleset",
            "flush map ip t targets",
            "flush chain ip t target; add rule ip t target accept",
            "add chain ip t a { policy drop; }",
            "add table ip t { flags dormant; }",
        ] {
            let mut repairs = nftables.repairs();
            run("nft", &[damage]);
            timeout(TIMEOUT, repairs.changed()).await.unwrap().unwrap();
            assert_eq!(listing("t"), good, "{damage}");
            assert_eq!([write(), write()], [Outcome::Repaired, Outcome::Unchanged], "{damage}");
        }

        drop(table);
        run("nft", &["flush ruleset"]);
        sleep(SILENCE).await;
        assert!(listing("t").is_empty());
    });
}

#[test]
#[ignore = "needs root: tests/run"]
fn loss_of_an_earlier_runs_table_is_reported() {
    in_namespace(async {
        run("nft", &["add table ip t"]);
        let nftables = Nftables::start();
        let _table = nftables.table(Family::V4, "t".to_owned());
        let mut repairs = nftables.repairs();

        run("nft", &["flush ruleset"]);
        timeout(TIMEOUT, repairs.changed()).await.unwrap().unwrap();
    });
}
