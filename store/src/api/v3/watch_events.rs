//! Divides the events of a v3 watch into messages, and encodes each within the member's memory. Previous
//! values that the watch thread has not loaded are loaded here, one message at a time.

use std::sync::Arc;

use bytes::Bytes;
use etcd_proto::etcdserverpb::WatchResponse;
use etcd_proto::mvccpb;
use etcd_proto::mvccpb::event::EventType;

use super::caller::Caller;
use super::large::encode_blocking;
use crate::api::grpc_status::GrpcStatus;
use crate::keyspace::v3::watch::{EventOptions, PrevKv, WatchEvent};

/// The maximum number of events that the task which serves the client converts before it has their memory.
const INLINE_EVENTS: usize = 1024;
/// The maximum number of events in a fragment. Small events take far more memory than their encoded size.
const FRAGMENT_EVENTS: usize = 4096;

/// One message with events, before it is built.
#[derive(Debug)]
pub(super) struct EventsMessage {
    /// The message without its events.
    head: WatchResponse,
    events: Vec<Arc<WatchEvent>>,
    options: EventOptions,
}

impl EventsMessage {
    /// Returns one message for all events, or fragments of at most about `max_bytes` if the client accepts
    /// fragments.
    pub(super) fn split(
        head: &WatchResponse,
        events: Vec<Arc<WatchEvent>>,
        options: EventOptions,
        max_bytes: usize,
    ) -> Vec<EventsMessage> {
        let message = |events, fragment| EventsMessage {
            head: WatchResponse { fragment, ..head.clone() },
            events,
            options,
        };
        if !options.fragment {
            return vec![message(events, false)];
        }

        let mut messages = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for event in events {
            let event_bytes = event.bytes(options);
            if bytes > 0 && bytes + event_bytes >= max_bytes || batch.len() == FRAGMENT_EVENTS {
                messages.push(message(std::mem::take(&mut batch), true));
                bytes = 0;
            }
            bytes += event_bytes;
            batch.push(event);
        }
        messages.push(message(batch, false));
        messages
    }

    /// Builds and encodes the message. A large one waits until there is memory for it.
    ///
    /// # Errors
    /// A previous value cannot be read, or the member is stopping.
    pub(super) async fn encode(self, caller: &Caller) -> Result<Bytes, GrpcStatus> {
        let is_loaded =
            |event: &Arc<WatchEvent>| event.loaded_bytes(self.options) == event.bytes(self.options);
        if self.events.len() <= INLINE_EVENTS && self.events.iter().all(is_loaded) {
            return caller.encode(&self.build(caller)?).await;
        }

        let bytes = self.events.iter().map(|event| event.bytes(self.options)).sum();
        let owned_caller = caller.clone();
        let encode = Arc::new(move || owned_caller.serialize(&self.build(&owned_caller)?));
        // Boxed, so that the futures of streams stay small.
        Box::pin(encode_blocking(&caller.api, caller.response_memory(), bytes, encode)).await
    }

    fn build(&self, caller: &Caller) -> Result<WatchResponse, GrpcStatus> {
        let mut events = Vec::with_capacity(self.events.len());
        for event in &self.events {
            let change = &event.change;
            let prev_kv = match &event.prev_kv {
                PrevKv::Loaded(kv) if self.options.prev_kv => Some(kv.clone()),
                // As in etcd, the event lacks the previous value if that has been compacted meanwhile.
                PrevKv::Unloaded { .. } if self.options.prev_kv => {
                    caller.shared().machine.read().keyspace.prev_kv(&change.kv().key, change.at.main)?
                }
                _ => None,
            };
            let kind = if change.record.is_delete { EventType::Delete } else { EventType::Put };
            events.push(mvccpb::Event { r#type: kind as i32, kv: Some(change.kv().clone()), prev_kv });
        }
        Ok(WatchResponse { events, ..self.head.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::v3::records::{KeyRecord, Revision};
    use crate::keyspace::v3::request::V3Change;

    #[test]
    fn large_response_is_split_into_fragments() {
        let event = |bytes: usize| {
            let record = Arc::new(KeyRecord { kv: mvccpb::KeyValue::default(), is_delete: true });
            let change = V3Change { at: Revision::after(1), record };
            Arc::new(WatchEvent::new(change, PrevKv::Unloaded { bytes }))
        };
        let events: Vec<_> = [700, 300, 2000, 50, 50].map(event).into();
        let split = |fragment| {
            let options = EventOptions { prev_kv: true, fragment };
            EventsMessage::split(&WatchResponse::default(), events.clone(), options, 1000)
        };
        let summary = |parts: &[EventsMessage]| {
            parts.iter().map(|part| (part.events.len(), part.head.fragment)).collect::<Vec<_>>()
        };

        assert_eq!(summary(&split(false)), [(5, false)]);
        let parts = split(true);
        assert_eq!(summary(&parts), [(1, true), (1, true), (1, true), (2, false)]);
        let sent = parts.iter().flat_map(|part| &part.events);
        assert!(sent.zip(&events).all(|(sent, event)| Arc::ptr_eq(sent, event)));
    }
}
