//! Properties of the filter that rewrites the HPACK headers of HTTP/2 requests. They must hold for any client
//! input. The first input byte selects the property. The fuzz target `headers` calls this module, and
//! `headers_corpus.rs` replays its corpus.

use futures_util::FutureExt as _;
use store::api::http2::RequestFrames;
use tokio::io::AsyncWriteExt as _;

/// The property checks, indexed by the first input byte.
pub(crate) const READERS: [fn(&[u8]); 2] = [frames, blocks];

/// A client's preface, and its empty `SETTINGS` frame.
const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A `HEADERS` frame's type, and the flags `END_STREAM` and `END_HEADERS`.
const WHOLE_REQUEST: [u8; 2] = [1, 5];
/// The limit on requests per input. It is below the number of refused requests that h2 tolerates from one
/// client.
const MAX_REQUESTS: usize = 16;

pub(crate) fn headers(data: &[u8]) {
    let Some((&first, rest)) = data.split_first() else { return };
    READERS[usize::from(first) % READERS.len()](rest);
}

/// Checks that the filter's output does not depend on how TCP splits the bytes, and is not much longer than
/// its input. The format of `data` is `size:u8 frames...`.
fn frames(data: &[u8]) {
    let Some((&size, frames)) = data.split_first() else { return };
    let sent = [START, frames].concat();
    let passed = filtered(&sent, usize::MAX);
    assert_eq!(filtered(&sent, usize::from(size) + 1), passed);
    // An empty `:authority` from the static table grows from one byte to three.
    assert!(passed.len() <= 3 * sent.len(), "{} bytes became {}", sent.len(), passed.len());
    assert_eq!(filtered(&passed, usize::MAX), passed, "the filter is not idempotent");
}

/// Checks that the filter preserves every request that h2 accepts without it. The format of `data` is
/// `(length:u8 block)...`.
fn blocks(data: &[u8]) {
    let sent = connection(data);
    let with_filter = accepted(&filtered(&sent, usize::MAX));
    for request in accepted(&sent) {
        assert!(with_filter.contains(&request), "{request} is not among {with_filter:#?}");
    }
}

/// Returns the bytes of a client connection with one request for each header block in `blocks`.
pub(crate) fn connection(mut blocks: &[u8]) -> Vec<u8> {
    let mut sent = START.to_vec();
    for stream in (1_u32..).step_by(2).take(MAX_REQUESTS) {
        let Some((&length, rest)) = blocks.split_first() else { break };
        let Some((block, rest)) = rest.split_at_checked(length.into()) else { break };
        sent.extend([&[0, 0, length][..], &WHOLE_REQUEST, &stream.to_be_bytes(), block].concat());
        blocks = rest;
    }
    sent
}

pub(crate) fn filtered(sent: &[u8], size: usize) -> Vec<u8> {
    let mut filter = RequestFrames::default();
    sent.chunks(size).flat_map(|piece| filter.pass(piece).unwrap_or_else(|| piece.to_vec())).collect()
}

/// The requests that h2 reads from these bytes, as text.
pub(crate) fn accepted(sent: &[u8]) -> Vec<String> {
    let mut requests = Vec::new();
    let serve = async {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(sent).await.expect("the pipe has enough capacity");
        let mut connection = h2::server::handshake(server).await.expect("the preface is valid");
        while let Some(Ok((request, answer))) = connection.accept().await {
            let stream = answer.stream_id().as_u32();
            let head = request.into_parts().0;
            requests.push(format!("{stream} {} {} {:?}", head.method, head.uri, head.headers));
        }
    };
    // One poll is enough, because the server blocks only after it has read all input.
    serve.now_or_never();
    requests
}
