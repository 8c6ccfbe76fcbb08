//! Tests how `/v2/keys` reads request bodies and encodes responses within the memory limits.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use hyper::body::{Frame, SizeHint};

use super::*;
use crate::api::admission::activity::Activity;
use crate::api::admission::memory::ClientMemory;
use crate::api::admission::slots::Slots;
use crate::api::testing;
use crate::keyspace::v2::TreeOp;

/// A request body that yields its parts one at a time.
struct Parts {
    parts: VecDeque<Bytes>,
    declared: u64,
}

impl Body for Parts {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.parts.pop_front().map(|part| Ok(Frame::data(part))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.declared)
    }
}

fn parts(count: usize, bytes: usize) -> Parts {
    let parts = std::iter::repeat_n(Bytes::from(vec![b'v'; bytes]), count).collect();
    Parts { parts, declared: 0 }
}

const FROM: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

/// Reads a form on a connection of its own.
async fn read(admission: &Admission, form: Parts) -> Result<(Bytes, Reservation), ApiError> {
    let (slot, _) = Slots::new(1).take(Activity::plain(now())).unwrap();
    join_frames(admission, FROM, &slot.state, form, MAX_FORM_BYTES).await
}

#[tokio::test]
async fn form_is_reassembled_and_its_size_is_limited() {
    let admission = Admission::small();
    let (form, reservation) = read(&admission, parts(10, 1 << 20)).await.unwrap();
    assert_eq!((form.len(), reservation.is_empty()), (10 << 20, false));
    drop(reservation);
    let error = read(&admission, parts(10 * 1024 + 1, 1 << 10)).await.unwrap_err();
    assert_eq!((error.status(), error.cause.as_str()), (400, "http: POST too large"));
    let declared = Parts { declared: (10 << 20) + 1, parts: VecDeque::new() };
    assert_eq!(read(&admission, declared).await.unwrap_err(), error);
}

#[tokio::test]
async fn large_forms_wait_for_memory_and_small_ones_do_not() {
    let admission = Admission::small();
    let large = |declared| read(&admission, Parts { declared, ..parts(10, 1 << 20) });
    let held: Vec<_> = std::iter::from_fn(|| large(10 << 20).now_or_never()).take(9).collect();
    assert!(held.len() <= 4 && held.iter().all(Result::is_ok));
    let mut announced = pin!(large(10 << 20));
    let mut chunked = pin!(large(0));
    assert!((&mut announced).now_or_never().is_none() && (&mut chunked).now_or_never().is_none());
    assert!(read(&admission, parts(1, UNCOUNTED_BYTES)).now_or_never().unwrap().is_ok());
    drop(held);
    assert_eq!(announced.await.unwrap().0.len(), 10 << 20);
    assert_eq!(chunked.await.unwrap().0.len(), 10 << 20);
}

#[tokio::test]
async fn a_form_of_unknown_length_keeps_only_the_memory_that_it_has_needed() {
    let admission = Admission::small();
    let held = std::iter::from_fn(|| read(&admission, parts(2, UNCOUNTED_BYTES)).now_or_never());
    let held: Vec<_> = held.take(20).map(Result::unwrap).collect();
    assert!(held.len() == 20 && held.iter().all(|(_, reservation)| !reservation.is_empty()));
}

#[tokio::test]
async fn write_response_is_not_blocked_by_clients_that_stop_reading() {
    let mut machine = testing::machine();
    let value = "v".repeat(100 << 10);
    let set = TreeOp::Set { path: "/1/a".to_owned(), dir: false, value, expires_ns: None, refresh: false };
    let event = machine.tree.apply(&set).unwrap().event;
    let (api, _queue) = testing::member(machine);
    let fill = |memory: ClientMemory| -> Vec<Reservation> {
        let take = |mut reservation| memory.grow(&mut reservation, 20 << 10).then_some(reservation);
        std::iter::from_fn(|| take(Reservation::default())).collect()
    };
    let respond = || event_body(&api, (FROM, 0), &event, now(), Reservation::default());
    let responses = fill(api.admission.response_memory(FROM, 0));
    let _overflow = api.admission.response_memory(FROM, 0).reserve(100 << 10).await;
    let forms = fill(api.admission.request_memory(FROM));
    assert!(respond().await.starts_with(br#"{"action":"set","node":{"key":"/a","modifiedIndex":"#));
    drop(forms);
    assert!(respond().await.len() > 100 << 10);
    drop(responses);
}
