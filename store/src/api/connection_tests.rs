//! Tests how a client connection is served and closed, including its HTTP/2 flow control.

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::api::admission::activity::Activity;
use crate::api::testing;
use crate::logging::capture::LogCapture;
use crate::shared::limits::{MIN_DEFAULT_STREAMS, NARROW_WINDOW_BYTES, WIDE_WINDOW_FACTOR, WINDOW_BYTES};

/// The initial flow-control window of every connection (RFC 9113 section 6.9.2).
const INITIAL_WINDOW_BYTES: u32 = 65_535;
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
/// The client preface, followed by an empty `SETTINGS` frame.
const CLIENT_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// An HTTP/2 test client that has sent its preface.
struct Http2<S = TcpStream> {
    stream: S,
}

/// Returns the member's side of a connection.
fn admit(api: &Arc<ApiContext>, from: SocketAddr) -> ClientConnection {
    let (slot, _) = api.admission.slots.take(Activity::plain(now())).unwrap();
    ClientConnection::new(Arc::clone(api), from, None, slot)
}

impl Http2 {
    async fn connect(api: &Arc<ApiContext>) -> Http2 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (tcp, from) = listener.accept().await.unwrap();
        let connection = admit(api, from);
        tokio::spawn(connection.serve(Socket::Tcp(tcp), None));
        client.write_all(CLIENT_PREFACE).await.unwrap();
        Http2 { stream: client }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http2<S> {
    /// Returns the type and the payload of the next frame whose type is in `kinds`.
    async fn next_of(&mut self, kinds: &[u8]) -> (u8, Vec<u8>) {
        loop {
            let mut head = [0; FRAME_HEAD_BYTES];
            self.stream.read_exact(&mut head).await.unwrap();
            let [a, b, c, kind, ..] = head;
            let mut body = vec![0; usize::try_from(u32::from_be_bytes([0, a, b, c])).unwrap()];
            self.stream.read_exact(&mut body).await.unwrap();
            if kinds.contains(&kind) {
                return (kind, body);
            }
        }
    }

    /// Returns the connection's flow-control window after the server's first `WINDOW_UPDATE`.
    async fn window(&mut self) -> u32 {
        let (_, body) = self.next_of(&[WINDOW_UPDATE]).await;
        INITIAL_WINDOW_BYTES + u32::from_be_bytes(body.try_into().unwrap())
    }

    /// Sends a request with these header fields and no body. Returns whether it gets a response rather than a
    /// reset.
    async fn is_answered(&mut self, stream: u8, fields: &[u8]) -> bool {
        // The flags (5) are `END_STREAM` and `END_HEADERS`.
        let head = [0, 0, u8::try_from(fields.len()).unwrap(), HEADERS, 5, 0, 0, 0, stream];
        self.stream.write_all(&[&head, fields].concat()).await.unwrap();
        self.next_of(&[HEADERS, RST_STREAM]).await.0 == HEADERS
    }
}

#[tokio::test]
async fn only_a_limited_number_of_connections_get_large_windows() {
    let (api, _queue) = testing::member(testing::machine());
    let api = Arc::new(api);
    let large_windows = &api.admission.large_windows;
    let others = u32::try_from(large_windows.available_permits() - 1).unwrap();
    let others = Arc::clone(large_windows).try_acquire_many_owned(others).unwrap();
    let mut first = Http2::connect(&api).await;
    assert_eq!(first.window().await, WINDOW_BYTES.1);
    assert_eq!(Http2::connect(&api).await.window().await, NARROW_WINDOW_BYTES);
    drop(others);
    assert_eq!(Http2::connect(&api).await.window().await, WIDE_WINDOW_FACTOR * WINDOW_BYTES.1);
}

/// The HPACK encoding of the method `GET`, the scheme `http` and the path `/version`.
const GET_VERSION: &[u8] = b"\x82\x86\x04\x08/version";

#[tokio::test]
async fn any_authority_is_accepted() {
    let (api, _queue) = testing::member(testing::machine());
    let mut client = Http2::connect(&Arc::new(api)).await;
    let names =
        ["a:1", "#initially=[https://a:1;b:1]", "a:1,b:1", "a:1%2Cb:1", "http://a:1", "/run/a b", "ü", ""];
    for (name, stream) in names.into_iter().zip((1..).step_by(4)) {
        // 0x41 is the HPACK prefix of a literal `:authority` that is added to the dynamic table.
        let authority = [&[0x41, u8::try_from(name.len()).unwrap()], name.as_bytes()].concat();
        assert!(client.is_answered(stream, &[GET_VERSION, &authority].concat()).await, "{name}");
        // The next request refers to the newest entry of the HPACK dynamic table.
        assert!(client.is_answered(stream + 2, &[GET_VERSION, &[0xbe]].concat()).await, "{name} again");
    }
}

#[tokio::test]
async fn reset_of_a_malformed_request_is_logged() {
    let log = LogCapture::start();
    let (api, _queue) = testing::member(testing::machine());
    let mut client = Http2::connect(&Arc::new(api)).await;
    assert!(client.is_answered(1, GET_VERSION).await);
    assert_eq!(log.count_lines(MALFORMED), 0);
    let without_method = &GET_VERSION[1..];
    assert!(!client.is_answered(3, without_method).await);
    assert!(log.count_lines(MALFORMED) == 1 && log.text().contains("PROTOCOL_ERROR"), "{}", log.text());
}

/// Uses an in-memory pipe, because TCP does not reliably deliver this many frames in one read.
#[tokio::test]
async fn too_many_resets_at_once_end_only_that_connection() {
    const MAX_PENDING_RESETS: usize = MIN_DEFAULT_STREAMS as usize;
    let (api, _queue) = testing::member(testing::machine());
    let api = Arc::new(api);
    let mut healthy = Http2::connect(&api).await;
    for (resets, expected, next_stream_id) in
        [(MAX_PENDING_RESETS, HEADERS, 1), (MAX_PENDING_RESETS + 1, GOAWAY, 3)]
    {
        let mut frames = CLIENT_PREFACE.to_vec();
        for (count, stream) in (0..=resets).zip((1_u32..).step_by(2).map(u32::to_be_bytes)) {
            frames.extend([&[0, 0, 12, HEADERS, 5], &stream[..], GET_VERSION].concat());
            if count < resets {
                // Error code 8 is `CANCEL`.
                frames.extend([&[0, 0, 4, RST_STREAM, 0], &stream[..], &[0, 0, 0, 8]].concat());
            }
        }
        let (mut stream, server_side) = duplex(frames.len());
        stream.write_all(&frames).await.unwrap();
        let mut connection = admit(&api, healthy.stream.local_addr().unwrap());
        tokio::spawn(async move { connection.serve_http2(server_side).await.is_ok() });
        let (kind, body) = Http2 { stream }.next_of(&[HEADERS, GOAWAY]).await;
        assert_eq!(kind, expected, "after {resets} resets");
        assert!(kind != GOAWAY || body.ends_with(b"too_many_resets"), "{body:?}");
        assert!(healthy.is_answered(next_stream_id, GET_VERSION).await);
    }
}
