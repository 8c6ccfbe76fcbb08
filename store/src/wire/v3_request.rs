//! Estimates the memory that a v3 request will need before it is decoded, and converts JSON requests to
//! protobuf.
//!
//! An empty operation takes 2 bytes on the wire, but more than a hundred once decoded. The request's parts
//! (nested messages, strings and byte fields) are therefore counted first. A request with too many parts is
//! rejected, and other requests are charged the memory that they will use.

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

/// The number of parts that a request may have per operation allowed in a transaction. A put has four parts,
/// and each nested transaction can have as many operations again.
const PARTS_PER_OP: usize = 256;
/// The maximum memory use of one decoded part.
const PART_BYTES: usize = 256;
/// The size up to which the parts of a request are not counted.
const SMALL_BYTES: usize = 2 << 10;
/// The protobuf decoder's limit on message nesting.
const MAX_DEPTH: usize = 100;

/// The protobuf descriptors of all services and messages.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(etcd_proto::DESCRIPTORS)
        .expect("the descriptors were generated from the .proto files")
});

/// Why a request is not parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// The request has more parts than this limit.
    #[error("etcdserver: request is too large: it has more than {0} parts")]
    TooManyParts(usize),
    /// The body is not valid JSON, or does not match the method's request type.
    #[error("{0}")]
    Json(String),
}

/// Looks up a gRPC method by its path, such as `/etcdserverpb.KV/Put`.
pub fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|known| known.name() == method)
}

/// Returns the maximum number of parts in a request, given the limit on the operations in a transaction.
fn max_parts(max_txn_ops: usize) -> usize {
    PARTS_PER_OP.saturating_mul(max_txn_ops.max(MAX_TXN_OPS))
}

/// Estimates the additional memory that a request needs once it is decoded. Returns 0 for a small request.
///
/// # Errors
/// Returns [`InvalidRequest::TooManyParts`].
pub fn parsed_bytes(path: &str, request: &[u8], max_txn_ops: usize) -> Result<usize, InvalidRequest> {
    let limit = max_parts(max_txn_ops);
    let Some(method) = (request.len() > SMALL_BYTES).then_some(path).and_then(method) else {
        return Ok(0);
    };
    let left =
        count_parts(&method.input(), request, limit, MAX_DEPTH).ok_or(InvalidRequest::TooManyParts(limit))?;
    Ok((limit - left) * PART_BYTES)
}

/// Subtracts the number of parts in a message from the budget `left`, and returns the remainder, or `None` if
/// the budget is exceeded. Counting stops at malformed input, where the decoder would stop too.
fn count_parts(kind: &MessageDescriptor, mut rest: &[u8], mut left: usize, depth: usize) -> Option<usize> {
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
            // The decoder rejects deeper nesting.
            let Some(depth) = depth.checked_sub(1) else { return Some(left) };
            left = count_parts(&inner, part, left, depth)?;
        }
    }
    Some(left)
}

/// An iterator that lazily converts a body of concatenated JSON objects into protobuf messages. An empty body
/// yields one empty message. Iteration ends after the first error.
#[derive(Debug, Clone)]
pub struct JsonRequests {
    kind: MessageDescriptor,
    /// The bytes that are not parsed yet.
    rest: Bytes,
    is_first: bool,
    max_parts: usize,
}

impl JsonRequests {
    /// Parses `body` as requests of the type `kind`.
    pub fn new(kind: MessageDescriptor, body: Bytes, max_txn_ops: usize) -> JsonRequests {
        JsonRequests { kind, rest: body, is_first: true, max_parts: max_parts(max_txn_ops) }
    }

    fn parse(&self, object: &[u8]) -> Result<Bytes, InvalidRequest> {
        if count_values(object) > self.max_parts {
            return Err(InvalidRequest::TooManyParts(self.max_parts));
        }
        // Parsed straight into the message, because a generic JSON value would take many times its size.
        let mut object = serde_json::Deserializer::from_slice(object);
        // Ignore unknown fields as etcd does, because the client may target a later version.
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
                // Release the buffer. Trailing whitespace would otherwise keep it allocated for the life of
                // the stream.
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
    fn json_accepts_base64_bytes_and_integers_as_strings() {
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
    fn requests_with_too_many_parts_are_rejected() {
        let path = "/etcdserverpb.KV/Txn";
        let ops = |count| TxnRequest { success: vec![RequestOp::default(); count], ..TxnRequest::default() };
        let many = ops(1 << 20).encode_to_vec();
        assert_eq!(parsed_bytes(path, &many, 128), Err(InvalidRequest::TooManyParts(32_768)));
        assert_eq!(
            parsed_bytes(path, &many, 1 << 20),
            Ok(PART_BYTES << 20),
            "a higher --max-txn-ops must raise the limit"
        );
        assert_eq!(parsed_bytes(path, &ops(32_768).encode_to_vec(), 128), Ok(PART_BYTES * 32_768));
        let large = PutRequest { value: vec![8; 1 << 20].into(), ..PutRequest::default() };
        assert_eq!(parsed_bytes("/etcdserverpb.KV/Put", &large.encode_to_vec(), 128), Ok(PART_BYTES));
        // Nest deeply enough that unbounded recursion would overflow the stack.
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

    /// The parts of streaming requests, which arrive one at a time, are not counted. They must therefore have
    /// no repeated messages.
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
