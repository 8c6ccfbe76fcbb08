//! A fuzz property for v3 API requests: parsing a request takes at most a small multiple of its size in
//! memory, or the request is refused before it is parsed.
//!
//! Fuzz inputs are small, so the `length` bytes of `text` at offset `begin` are repeated until the request is
//! about 1 MiB:
//!
//! ```text
//! call:u8  is_json:u8  begin:u8  length:u8  text...
//! ```

use etcd_proto::etcdserverpb::{
    AuthUserAddRequest, LeaseGrantRequest, MemberAddRequest, PutRequest, RangeRequest, TxnRequest,
    WatchRequest,
};
use peak_alloc::PeakAlloc;
use prost::{DecodeError, Message};
use store::wire::v3_request;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// The maximum number of operations in a transaction.
const OPS: usize = 128;
const REQUEST_BYTES: usize = 1 << 20;
/// Parsing may take this many bytes of memory per request byte, plus `FIXED_OVERHEAD`.
const MAX_AMPLIFICATION: usize = 4;
const FIXED_OVERHEAD: usize = 16 << 20;

type Parse = fn(&[u8]) -> Result<(), DecodeError>;

fn parse<M: Message + Default>(request: &[u8]) -> Result<(), DecodeError> {
    M::decode(request).map(drop)
}

/// The path of each gRPC method, and the parser of its request.
const CALLS: [(&str, Parse); 7] = [
    ("/etcdserverpb.KV/Txn", parse::<TxnRequest>),
    ("/etcdserverpb.KV/Put", parse::<PutRequest>),
    ("/etcdserverpb.KV/Range", parse::<RangeRequest>),
    ("/etcdserverpb.Watch/Watch", parse::<WatchRequest>),
    ("/etcdserverpb.Cluster/MemberAdd", parse::<MemberAddRequest>),
    ("/etcdserverpb.Auth/UserAdd", parse::<AuthUserAddRequest>),
    ("/etcdserverpb.Lease/LeaseGrant", parse::<LeaseGrantRequest>),
];

pub(crate) fn requests(data: &[u8]) {
    let Some((&[call, is_json, begin, length], text)) = data.split_first_chunk() else { return };
    let (path, parse) = CALLS[usize::from(call) % CALLS.len()];
    let begin = usize::from(begin).min(text.len());
    let (head, rest) = text.split_at(begin);
    let (piece, tail) = rest.split_at(usize::from(length).min(rest.len()));
    let times = REQUEST_BYTES.checked_div(piece.len()).unwrap_or(1);
    let request = [head, &piece.repeat(times), tail].concat();

    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let method = v3_request::method(path).expect("the path is a method of the v3 API");
    let parse = |message: &[u8]| {
        if v3_request::parsed_bytes(path, message, OPS).is_ok() {
            let _ = parse(message);
        }
    };
    if is_json % 2 == 0 {
        parse(&request);
    } else {
        // Take as many messages as one poll of a request body may yield.
        let messages = v3_request::JsonRequests::new(method.input(), request.clone().into(), OPS);
        messages.flatten().take(100).for_each(|message| parse(&message));
    }
    let took = MEMORY.peak_usage().saturating_sub(before);
    assert!(
        took <= MAX_AMPLIFICATION * request.len() + FIXED_OVERHEAD,
        "{took} bytes for a request of {}",
        request.len()
    );
}
