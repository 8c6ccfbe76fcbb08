//! Tests the registry's lease requests and watch against fake etcd v2 servers.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};

use store_client::{Client, Config};
use tokio::time::timeout;
use weft_test_support::wait::{LONG, ONE_TRY, TIMEOUT};

use super::*;
use crate::host::system::lookup::addresses;

const LEASE: &str = r#"{"action":"set","node":{"key":"/n/subnets/172.17.9.0-24","value":"{\"PublicIP\":\"10.0.0.9\"}","modifiedIndex":12,"createdIndex":12}}"#;

/// Starts a fake store and returns its URL. `answer` maps each request line to an index and a body; `None`
/// makes the request hang.
fn server(answer: impl Fn(&str) -> Option<(u64, &'static str)> + Clone + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let answer = answer.clone();
            std::thread::spawn(move || serve(&stream, &answer));
        }
    });
    url
}

fn serve(stream: &TcpStream, answer: &impl Fn(&str) -> Option<(u64, &'static str)>) -> Option<()> {
    let mut lines = BufReader::new(stream).lines();
    loop {
        let path = lines.next()?.ok()?;
        while !lines.next()?.ok()?.is_empty() {}
        let Some((index, body)) = answer(&path) else {
            // Keep the connection open without responding until the client gives up.
            while lines.next()?.is_ok() {}
            return None;
        };
        let status = if body.contains("errorCode") { 404 } else { 200 };
        let head = format!("HTTP/1.1 {status} X\r\nX-Etcd-Index: {index}\r\nContent-Length: {}", body.len());
        write!(&*stream, "{head}\r\n\r\n{body}").ok()?;
    }
}

/// Returns a registry whose idle timeout is so long that its watch never checks the store's index.
fn registry(endpoints: Vec<String>, limit: Duration) -> Registry {
    let config = Config { endpoints, dial_timeout: limit, request_timeout: Some(limit), ..Config::default() };
    Registry { idle_timeout: LONG, ..Registry::new(Keys::V2(Client::new(config).unwrap()), "/n") }
}

async fn next(updates: &mut mpsc::Receiver<Update>) -> Update {
    timeout(TIMEOUT, updates.recv()).await.unwrap().unwrap()
}

const EMPTY: &str = r#"{"errorCode":100,"message":"Key not found","cause":"/n/subnets","index":11}"#;
const CONFIG: &str =
    r#"{"action":"get","node":{"key":"/n/config","value":"{}","modifiedIndex":3,"createdIndex":3}}"#;

#[tokio::test]
async fn the_addresses_of_the_store_are_found_in_any_url() {
    let urls = ["http://127.0.0.4", "http://127.0.0.5:2379/", "http://[::1]:2379", "http://127.0.0.6:80"];
    let found = addresses(&urls.map(str::to_owned)).await;
    assert_eq!(
        found.into_iter().map(|ip| ip.to_string()).collect::<Vec<_>>(),
        ["127.0.0.4", "127.0.0.5", "127.0.0.6", "::1"]
    );
}

#[tokio::test]
async fn a_start_reads_the_leases_once() {
    let lists = Arc::new(AtomicU32::new(0));
    let counted = lists.clone();
    let store = server(move |path| match path {
        p if p.contains("prevExist=false") => Some((12, LEASE)),
        p if p.contains("wait=true") => None,
        _ => {
            counted.fetch_add(1, Ordering::Relaxed);
            Some((11, EMPTY))
        }
    });
    let registry = registry(vec![store], TIMEOUT);
    let own = "172.17.9.0/24".parse().unwrap();
    let value = LeaseValue::parse(r#"{"PublicIP":"10.0.0.9"}"#).unwrap();
    registry.list_and_cache().await.unwrap();
    assert_eq!(
        registry.perform(&LeaseRequest::List, &value, None).await,
        Reply::Listed { leases: Vec::new(), claimed: Vec::new() }
    );
    let written = registry.perform(&LeaseRequest::Create(own), &value, None).await;
    assert!(matches!(written, Reply::Written { modified_index: 12, .. }), "{written:?}");
    let (updates, mut received) = mpsc::channel(8);
    let watching = tokio::spawn(registry.clone().watch(updates));
    let Update::All(listing) = next(&mut received).await else { panic!("no listing") };
    assert_eq!((listing.index, listing.leases[0].subnet, listing.leases[0].modified_index), (11, own, 12));
    assert_eq!(lists.load(Ordering::Relaxed), 1);
    // A second `List`, as after a conflict, bypasses the cache.
    registry.perform(&LeaseRequest::List, &value, None).await;
    assert_eq!(lists.load(Ordering::Relaxed), 2);
    watching.abort();
}

#[tokio::test]
async fn watch_fails_over_from_a_hung_member_without_missing_events() {
    // The first member serves the listing and then hangs. The second has the event that follows the listing.
    let frozen = server(|path| path.contains("recursive=true&sorted").then_some((11, EMPTY)));
    let other = server(|path| match path {
        p if p.contains("/config") => Some((12, CONFIG)),
        p if p.contains("waitIndex=12") => Some((12, LEASE)),
        _ => None,
    });
    let (updates, mut received) = mpsc::channel(8);
    let registry =
        Registry { idle_timeout: Duration::from_millis(300), ..registry(vec![frozen, other], ONE_TRY) };
    let watching = tokio::spawn(registry.watch(updates));
    let first = next(&mut received).await;
    assert!(matches!(first, Update::All(Listing { index: 11, .. })), "{first:?}");
    // If the second member responds late, the watch lists again. Only the hung member serves listings, so the
    // event cannot come from one.
    let event = async {
        loop {
            match received.recv().await {
                Some(Update::All(Listing { index: 11, .. })) => {}
                update => break update,
            }
        }
    };
    let event = timeout(TIMEOUT, event).await.unwrap();
    assert!(matches!(&event, Some(Update::One(LeaseEvent::Put(_), 12))), "{event:?}");
    watching.abort();
}

#[tokio::test]
async fn store_rollback_triggers_a_new_listing() {
    // The store's index is below that of its first listing, so the watch would receive nothing for a long
    // time.
    let polls = Arc::new(AtomicU32::new(0));
    let counted = polls.clone();
    let store = server(move |path| match path {
        p if p.contains("/config") => Some((3, CONFIG)),
        p if p.contains("wait=true") => {
            counted.fetch_add(1, Ordering::Relaxed);
            None
        }
        _ => Some((11, EMPTY)),
    });
    let (updates, mut received) = mpsc::channel(8);
    let registry = Registry { idle_timeout: Duration::from_millis(100), ..registry(vec![store], TIMEOUT) };
    let watching = tokio::spawn(registry.watch(updates));
    for _ in 0..2 {
        let update = next(&mut received).await;
        assert!(matches!(update, Update::All(_)), "{update:?}");
    }
    assert!(
        (polls.load(Ordering::Relaxed) as usize) < IDLE_CHECKS_PER_RESYNC,
        "the rollback was detected only by the periodic resync"
    );
    watching.abort();
}

#[tokio::test]
async fn lagging_watch_delivers_every_change_once_and_in_order() {
    const CHANGES: [u64; 6] = [12, 13, 16, 17, 18, 30];
    let store = server(|path| {
        let Some(wait_index) = path.split("waitIndex=").nth(1) else { return Some((11, EMPTY)) };
        let wait_index: u64 = wait_index.split_whitespace().next()?.parse().ok()?;
        let index = CHANGES.into_iter().find(|index| *index >= wait_index)?;
        Some((30, LEASE.replace("12", &index.to_string()).leak()))
    });
    let (updates, mut received) = mpsc::channel(8);
    let watching = tokio::spawn(registry(vec![store], TIMEOUT).watch(updates));
    let mut seen = Vec::new();
    while seen.len() < CHANGES.len() {
        match next(&mut received).await {
            Update::One(LeaseEvent::Put(lease), index) if lease.modified_index == index => {
                seen.push(index);
            }
            Update::All(_) => {}
            other @ Update::One(..) => panic!("{other:?}"),
        }
    }
    assert_eq!(seen, CHANGES);
    watching.abort();
}
