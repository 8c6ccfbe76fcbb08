//! Fills the DNS server's quotas and tables, and checks that the result is a refusal and never a wrong
//! answer.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use overlay_api::dns::message::{Query, Transport};
use simple_dns::TYPE;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout};
use weft_test_support::wait::TIMEOUT;

use super::answer::{Decision, decide};
use super::forward::{read_message, write_message};
use super::searches::{MAX_ENTRIES, SearchTracker};
use super::server::{CONNECTION_LIMITS, FORWARDING_LIMITS, IN_FLIGHT_LIMITS, Server, WAITING_LIMITS};
use super::tests::{container, format_reply, ip, lease, query, replica, services_of, table};
use crate::catalog::table::{Origin, Table};

const CLIENT: &str = "10.1.1.2";
const UNLISTED: &str = "10.1.1.99";

/// Returns a table in which two projects use the name `db`. Only blog's container has that name in the whole
/// cluster.
fn two_projects() -> Table {
    let mut cache = replica("blog", "cache", 1, "10.1.1.4");
    cache.networks[0].aliases.push("db".parse().unwrap());
    let local = [replica("shop", "web", 1, CLIENT), replica("shop", "db", 1, "10.1.1.3"), cache];

    let mut table = table(&local, vec![(2, vec![container("mq", &["10.1.2.2"])])]);
    table.set_origin(Origin::Store);
    table
}

fn ask<'a>(server: &'a Server, client: IpAddr, name: &str) -> BoxFuture<'a, String> {
    let query = query(name, TYPE::A);
    // Without a budget, the future is pending only if the query really waits.
    unconstrained(async move { format_reply(&server.answer(&query, client).await) }).boxed()
}

/// Starts as many queries as the limits allow, and returns them while they all wait.
fn fill<'a>(
    server: &'a Server,
    (total, per_client): (usize, usize),
    name: &str,
) -> Vec<BoxFuture<'a, String>> {
    let mut waiting = Vec::new();
    for number in 0..total {
        let mut query = ask(server, ip(&format!("10.1.1.{}", 200 + number / per_client)), name);
        assert_eq!((&mut query).now_or_never(), None);
        waiting.push(query);
    }
    waiting
}

#[tokio::test(start_paused = true)]
async fn query_that_may_not_wait_gets_a_reliable_answer_or_servfail() {
    let table = watch::Sender::new(two_projects());
    let server = Server::with_table(table.subscribe(), Arc::default(), None);
    server.resolvers.send_modify(|resolvers| resolvers.search = vec!["corp.example".to_owned()]);
    let _waiting = fill(&server, WAITING_LIMITS, "db");
    let at_once = |client, name| ask(&server, ip(client), name).now_or_never().unwrap();

    assert_eq!(at_once(CLIENT, "db"), "10.1.1.3");
    assert_eq!(at_once(CLIENT, "mq"), "10.1.2.2");

    // The client's entry in the list could show that it is in shop, or has a link called `mq`.
    assert_eq!(at_once(UNLISTED, "web.weft-short.internal"), "ServerFailure");
    assert_eq!(at_once(UNLISTED, "web.corp.example"), "NameError");
    assert_eq!(at_once(UNLISTED, "mq.weft-short.internal"), "ServerFailure");

    // Without the store, the address may have passed to another container.
    table.send_modify(|table| assert!(table.set_store_lost(true)));
    assert_eq!(at_once(CLIENT, "mq"), "ServerFailure");
    assert_eq!(at_once(CLIENT, "db"), "10.1.1.3");
}

#[tokio::test(start_paused = true)]
async fn upstream_outage_does_not_keep_a_new_container_from_waiting_for_its_entry() {
    let table = watch::Sender::new(two_projects());
    let server = Server::with_table(table.subscribe(), Arc::default(), None);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    server.resolvers.send_modify(|resolvers| resolvers.servers = vec![silent.local_addr().unwrap()]);
    let _forwarded = fill(&server, FORWARDING_LIMITS, "example.org");
    assert_eq!(ask(&server, ip(CLIENT), "example.net").now_or_never().unwrap(), "ServerFailure");

    let mut first_query = ask(&server, ip(UNLISTED), "db");
    assert_eq!((&mut first_query).now_or_never(), None);

    let listed = [replica("shop", "api", 1, UNLISTED), replica("shop", "db", 1, "10.1.1.3")];
    table.send_modify(|table| table.set_local(&[lease(1).subnet], &listed));
    assert_eq!(first_query.await, "10.1.1.3");
}

#[tokio::test]
async fn burst_of_external_queries_waits_for_its_turn() {
    let table = watch::Sender::new(two_projects());
    let server = Server::with_table(table.subscribe(), Arc::default(), None);
    let upstream = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    server.resolvers.send_modify(|resolvers| resolvers.servers = vec![upstream.local_addr().unwrap()]);

    // The queries are identical, so the upstream server gets one for each turn.
    let mut burst: Vec<_> =
        (0..3 * IN_FLIGHT_LIMITS.1).map(|_| ask(&server, ip(CLIENT), "example.org")).collect();
    for query in &mut burst {
        assert_eq!(query.now_or_never(), None);
    }

    let respond = async {
        let mut bytes = [0; 512];
        while let Ok((length, from)) = upstream.recv_from(&mut bytes).await {
            let query = Query::parse(&bytes[..length], Transport::Udp).unwrap();
            upstream.send_to(&query.reply_with_addresses(&[ip("192.0.2.7")]), from).await.unwrap();
        }
    };
    let answers = tokio::select! {
        () = respond => panic!("the upstream server has stopped"),
        answers = timeout(TIMEOUT, join_all(burst)) => answers.unwrap(),
    };
    assert_eq!(answers, vec!["192.0.2.7"; answers.len()]);
}

#[tokio::test]
async fn connection_beyond_the_limit_is_closed_and_the_others_stay() {
    async fn is_answered(stream: &mut TcpStream, query: &Query) -> bool {
        write_message(stream, query.bytes()).await.is_ok() && read_message(stream).await.is_ok()
    }

    let mut table = Table::default();
    table.set_local(&["127.0.0.0/24".parse().unwrap()], &[]);
    let table = watch::Sender::new(table);
    let server = Arc::new(Server::with_table(table.subscribe(), Arc::default(), None));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    let query = query("weft.internal", TYPE::A);
    let client = async {
        let mut streams = Vec::new();
        for number in 0..=CONNECTION_LIMITS.1 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            assert_eq!(is_answered(&mut stream, &query).await, number < CONNECTION_LIMITS.1);
            streams.push(stream);
        }

        for stream in &mut streams[..CONNECTION_LIMITS.1] {
            assert!(is_answered(stream, &query).await);
        }
    };
    tokio::select! {
        () = server.serve_tcp(listener) => panic!("the server has stopped"),
        outcome = timeout(TIMEOUT, client) => outcome.unwrap(),
    }
}

#[test]
fn search_never_continues_upstream_however_many_answers_are_remembered() {
    let mut table = two_projects();
    table.set_records(&services_of(2, vec![replica("shop", "queue", 1, "10.1.2.3")]));
    let domains = ["corp.example".to_owned()];
    let mut searches = SearchTracker::default();
    let mut is_forwarded = |client, name: &str, now| {
        let query = query(name, TYPE::A);
        let decision = decide(&query, ip(client), &table, &domains);
        matches!(
            searches.review(decision, (&query, ip(client)), (&table, &domains), now),
            Decision::Forward(_)
        )
    };

    // One name is ambiguous, and the others belong to a service that is down.
    let start = Instant::now();
    let replicas = (0..MAX_ENTRIES + 10).map(|number| (CLIENT, format!("{number}.queue.shop")));
    let queries: Vec<_> = [(UNLISTED, "db".to_owned())].into_iter().chain(replicas).collect();
    for (client, name) in &queries {
        assert!(!is_forwarded(client, name, start), "{name}");
    }
    for (client, name) in &queries {
        assert!(!is_forwarded(client, &format!("{name}.corp.example"), start), "{name}");
    }

    assert!(is_forwarded(CLIENT, "www.corp.example", start));
    assert!(is_forwarded(CLIENT, "queue.corp.example", start + Duration::from_secs(10)));
}
