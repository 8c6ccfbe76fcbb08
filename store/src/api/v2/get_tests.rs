//! Tests how v2 `GET` responses of different sizes use encoding permits and memory.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::mpsc::Receiver;
use std::task::{Context, Poll, Waker};

use super::*;
use crate::api::admission::memory::MemoryPool;
use crate::api::testing;
use crate::keyspace::v2::TreeOp;
use crate::shared::inputs::Input;

/// Returns a fake member with a small key, a medium directory and a large directory. Its proposals are never
/// processed.
fn member() -> (ApiContext, Receiver<Input>) {
    let mut machine = testing::machine();
    let mut set = |path: &str, value: String| {
        let op = TreeOp::Set { path: path.to_owned(), dir: false, value, expires_ns: None, refresh: false };
        machine.tree.apply(&op).unwrap();
    };
    set("/1/small", "v".to_owned());
    for n in 0..20 {
        set(&format!("/1/middle/{n}"), "v".repeat(10 << 10));
        set(&format!("/1/large/{n}"), "v".repeat(100 << 10));
    }
    testing::member(machine)
}

fn get(path: &str) -> Get {
    Get { path: path.to_owned(), recursive: true }
}

fn memory(bytes: usize) -> ClientMemory {
    // One address may have a quarter of a size class, or all of it for one body.
    MemoryPool::new(&[(64 << 20, bytes)]).for_client((Ipv4Addr::LOCALHOST, 1).into())
}

#[tokio::test]
async fn responses_of_every_size_match_the_tree() {
    let (api, _queue) = member();
    let memory = memory(64 << 20);
    for (path, bytes) in [("/1/small", 0), ("/1/middle", 200 << 10), ("/1/large", 2000 << 10)] {
        let (index, body) = encode_node(&api, &memory, &get(path)).await.unwrap();
        let (_, node) = api.handle.read_node(&get(path)).unwrap();
        assert!(index > 1 && body.len() > bytes, "{path}");
        assert_eq!(body, v2::get_body(&node, 0, usize::MAX, 0).unwrap(), "{path}");
    }
    assert_eq!(encode_node(&api, &memory, &get("/1/none")).await.unwrap_err().status(), 404);
}

#[tokio::test]
async fn large_get_waits_only_for_its_own_size_class() {
    let (api, _queue) = member();
    let memory = memory(64 << 20);
    let permit = api.admission.large_gets.take(usize::MAX).await.unwrap();
    let large = get("/1/large");
    let mut waiting = pin!(encode_node(&api, &memory, &large));
    assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    for path in ["/1/middle", "/1/small"] {
        assert!(encode_node(&api, &memory, &get(path)).await.is_ok(), "{path}");
    }
    drop(permit);
    assert!(waiting.await.unwrap().1.len() > 2000 << 10);
}

#[tokio::test]
async fn small_response_is_encoded_inline() {
    let (api, _queue) = member();
    let memory = memory(64 << 20);
    let small = get("/1/small");
    let polled = pin!(encode_node(&api, &memory, &small)).poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(polled, Poll::Ready(Ok(_))));
}

#[tokio::test]
async fn get_holds_no_permit_while_it_waits_for_memory() {
    let (api, _queue) = member();
    let memory = memory(4 << 20);
    let held = memory.reserve(4 << 20).await;
    let large = get("/1/large");
    let mut waiting = pin!(encode_node(&api, &memory, &large));
    // The request reads the node, finds no free memory, and releases the permit.
    let permit = loop {
        tokio::select! {
            biased;
            made = &mut waiting => panic!("the request must wait for memory, but returned \
                {:?}", made.map(|(_, body)| body.len())),
            () = tokio::task::yield_now() => {}
        }
        if api.admission.large_gets.0[1].1.available_permits() == 1 {
            break api.admission.large_gets.take(usize::MAX).await;
        }
    };
    drop((permit, held));
    assert!(waiting.await.is_ok());
}
