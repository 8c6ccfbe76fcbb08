//! Requests of the v3 API before they are messages: how many parts they may have, and what they mean as JSON.
//!
//! An operation with nothing in it takes 2 bytes in a request and more than a hundred once it is parsed. So the parts are counted
//! first: a request with too many is refused, and others are given as much memory as they will take.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor,
};
use serde::de::IgnoredAny;

use super::json::count_values;
use crate::keyspace::v3::check::MAX_TXN_OPS;

/// Parts that a request may have for each operation that a transaction may have: a put has four, and transactions within a transaction
/// have as many operations each.
const PARTS_PER_OP: usize = 256;
/// The most memory that one parsed part takes.
const PART_BYTES: usize = 256;
/// A smaller request may have any parts.
const SMALL_BYTES: usize = 2 << 10;
/// How deep the parser goes into messages within messages.
const MAX_DEPTH: usize = 100;

/// All services and messages.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(etcd_proto::DESCRIPTORS).expect("the compiler of the .proto files has made them")
});

/// Why a request is not parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// It has more parts than this.
    #[error("etcdserver: request is too large: it has more than {0} parts")]
    TooManyParts(usize),
    /// It is not JSON, or not the call's request type.
    #[error("{0}")]
    Json(String),
}

/// A call by its path, such as `/etcdserverpb.KV/Put`.
pub fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|known| known.name() == method)
}

/// The most parts in a request, for a limit of `max_txn_ops` operations in a transaction.
fn most_parts(max_txn_ops: usize) -> usize {
    PARTS_PER_OP.saturating_mul(max_txn_ops.max(MAX_TXN_OPS))
}

/// About how much more memory a call's request takes once it is parsed; 0 for a small one.
///
/// # Errors
/// [`InvalidRequest::TooManyParts`].
pub fn parsed_bytes(path: &str, request: &[u8], max_txn_ops: usize) -> Result<usize, InvalidRequest> {
    let most = most_parts(max_txn_ops);
    let Some(method) = Some(path).filter(|_| request.len() > SMALL_BYTES).and_then(method) else {
        return Ok(0);
    };
    let left = count(&method.input(), request, most, MAX_DEPTH).ok_or(InvalidRequest::TooManyParts(most))?;
    Ok((most - left) * PART_BYTES)
}

/// Takes the parts of a message off `left`; `None` if that is not enough. What cannot be read ends the count, as it ends the
/// parser.
fn count(kind: &MessageDescriptor, mut rest: &[u8], mut left: usize, depth: usize) -> Option<usize> {
    while !rest.is_empty() {
        let Ok((number, wire)) = decode_key(&mut rest) else { return Some(left) };
        if wire != WireType::LengthDelimited {
            if skip_field(wire, number, &mut rest, DecodeContext::default()).is_err() {
                return Some(left);
            }
            continue;
        }
        let length = decode_varint(&mut rest).ok().and_then(|length| usize::try_from(length).ok());
        let Some((part, after)) = length.and_then(|length| rest.split_at_checked(length)) else {
            return Some(left);
        };
        (rest, left) = (after, left.checked_sub(1)?);
        if let Some(Kind::Message(inner)) = kind.get_field(number).map(|field| field.kind()) {
            // The parser refuses what is deeper.
            let Some(depth) = depth.checked_sub(1) else { return Some(left) };
            left = count(&inner, part, left, depth)?;
        }
    }
    Some(left)
}

/// The messages of a body in JSON: one object after the other, each parsed when it is asked for. No body stands for an empty
/// message. After an error there are no more.
#[derive(Debug, Clone)]
pub struct JsonRequests {
    kind: MessageDescriptor,
    /// The bytes that are not parsed yet.
    rest: Bytes,
    is_first: bool,
    most_parts: usize,
}

impl JsonRequests {
    /// Parses `body` as requests of the type `kind`.
    pub fn new(kind: MessageDescriptor, body: Bytes, max_txn_ops: usize) -> JsonRequests {
        JsonRequests { kind, rest: body, is_first: true, most_parts: most_parts(max_txn_ops) }
    }

    fn parse(&self, object: &[u8]) -> Result<Bytes, InvalidRequest> {
        if count_values(object) > self.most_parts {
            return Err(InvalidRequest::TooManyParts(self.most_parts));
        }
        // Parsed straight into the message, because a generic JSON value would take many times its size.
        let mut object = serde_json::Deserializer::from_slice(object);
        // As in etcd: a client may be made for a later version.
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message = DynamicMessage::deserialize_with_options(self.kind.clone(), &mut object, &options);
        Ok(message.map_err(|error| InvalidRequest::Json(error.to_string()))?.encode_to_vec().into())
    }
}

impl Iterator for JsonRequests {
    type Item = Result<Bytes, InvalidRequest>;

    fn next(&mut self) -> Option<Result<Bytes, InvalidRequest>> {
        let is_first = std::mem::take(&mut self.is_first);
        let (found, end) = {
            let mut objects = serde_json::Deserializer::from_slice(&self.rest).into_iter::<IgnoredAny>();
            (objects.next(), objects.byte_offset())
        };
        let parsed = match found {
            None => {
                // White space would keep the body's memory for as long as a stream lasts.
                self.rest = Bytes::new();
                return is_first.then(|| Ok(Bytes::new()));
            }
            Some(Ok(_)) => {
                let object = self.rest.split_to(end);
                self.parse(&object)
            }
            Some(Err(error)) => Err(InvalidRequest::Json(error.to_string())),
        };
        if parsed.is_err() {
            self.rest.clear();
        }
        Some(parsed)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use etcd_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

    use super::*;

    #[test]
    fn bytes_are_base64_and_long_numbers_strings() {
        let put = method("/etcdserverpb.KV/Put").unwrap().input();
        let parse = |text: &'static str| JsonRequests::new(put.clone(), text.into(), 1).collect::<Vec<_>>();
        for text in
            [r#"{"key":"Zm9v","prev_kv":true,"lease":"7"}"#, r#"{"key":"Zm9v","prevKv":true,"lease":7}"#]
        {
            let parsed = PutRequest::decode(parse(text).remove(0).unwrap()).unwrap();
            assert_eq!((&parsed.key[..], parsed.prev_kv, parsed.lease), (&b"foo"[..], true, 7));
        }
        assert_eq!(parse(""), [Ok(Bytes::new())]);
        assert!(matches!(&parse(r#"{"key":"Zm9v"} {} "#)[..], [Ok(_), Ok(_)]));
        assert_eq!(parse(r#"{"of_a_later_version":1}"#), [Ok(Bytes::new())]);
        for wrong in ["{\"lease\":[]} {}", "{} x {}"] {
            assert!(matches!(parse(wrong).last(), Some(Err(InvalidRequest::Json(_)))), "{wrong}");
        }
    }

    #[test]
    fn what_would_take_many_times_its_size_is_refused() {
        let path = "/etcdserverpb.KV/Txn";
        let ops = |count| TxnRequest { success: vec![RequestOp::default(); count], ..TxnRequest::default() };
        let many = ops(1 << 20).encode_to_vec();
        assert_eq!(parsed_bytes(path, &many, 128), Err(InvalidRequest::TooManyParts(32_768)));
        assert_eq!(parsed_bytes(path, &many, 1 << 20), Ok(PART_BYTES << 20), "the operator wants it so");
        assert_eq!(parsed_bytes(path, &ops(32_768).encode_to_vec(), 128), Ok(PART_BYTES * 32_768));
        let large = PutRequest { value: vec![8; 1 << 20].into(), ..PutRequest::default() };
        assert_eq!(parsed_bytes("/etcdserverpb.KV/Put", &large.encode_to_vec(), 128), Ok(PART_BYTES));
        // Deeper than a stack would bear.
        let field = |number: u8, inner: &[u8]| {
            let mut bytes = vec![number << 3 | 2];
            prost::encoding::encode_varint(inner.len() as u64, &mut bytes);
            [bytes, inner.to_vec()].concat()
        };
        // An operation in `success` that is a transaction, and so on.
        let deep = (0..5000).fold(Vec::new(), |inner, _| field(2, &field(4, &inner)));
        assert!(parsed_bytes(path, &deep, 128).is_ok() && TxnRequest::decode(&*deep).is_err());
        let kind = method(path).unwrap().input();
        let json = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(40_000));
        let parsed: Vec<_> = JsonRequests::new(kind, json.into(), 128).collect();
        assert_eq!(parsed, [Err(InvalidRequest::TooManyParts(32_768))]);
    }

    /// They are not counted: each of their requests comes alone.
    #[test]
    fn requests_of_streams_have_no_parts_that_repeat() {
        for call in crate::auth::access::RPCS.iter().filter(|call| call.is_stream) {
            let mut kinds: Vec<_> = method(call.path).into_iter().map(|method| method.input()).collect();
            while let Some(kind) = kinds.pop() {
                for field in kind.fields() {
                    let inner = match field.kind() {
                        Kind::Message(inner) => Some(inner),
                        _ => None,
                    };
                    assert!(!(field.is_list() && inner.is_some()), "{}: {}", call.path, field.name());
                    kinds.extend(inner);
                }
            }
        }
    }
}
