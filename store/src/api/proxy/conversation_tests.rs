//! Tests where a drained connection gets its last header or its `GOAWAY`, for every size of the chunks.

use super::*;

const DATA: u8 = 0;
const SETTINGS: u8 = 4;

type Observer = fn(&mut Conversation, &[u8]) -> Option<Insertion>;

/// Returns the bytes that are forwarded for `input`, which arrives in chunks of `size`.
fn forward(conversation: &mut Conversation, observe: Observer, input: &[u8], size: usize) -> Vec<u8> {
    let mut output = Vec::new();
    for chunk in input.chunks(size) {
        match observe(conversation, chunk) {
            Some(Insertion { at, bytes }) => output.extend([&chunk[..at], bytes, &chunk[at..]].concat()),
            None => output.extend(chunk),
        }
    }
    output
}

fn frame(kind: u8, flags: u8, stream: u8, payload_bytes: u8) -> Vec<u8> {
    [vec![0, 0, payload_bytes, kind, flags, 0, 0, 0, stream], vec![GOAWAY; payload_bytes.into()]].concat()
}

#[test]
fn the_next_http1_request_asks_to_close_and_no_body_changes() {
    let body = "GET / HTTP/1.1\r\n\r\n";
    let first = format!("PUT /a HTTP/1.1\r\nContent-LENGTH: {}\r\n\r\n", body.len());
    let next = "GET /b HTTP/1.1\r\nConnection: keep-alive\r\n";
    let input = format!("{body}{next}\r\n{next}\r\n");
    for size in 1..=input.len() {
        let mut conversation = Conversation::new(first.as_bytes());
        conversation.begin_draining();
        let output = forward(&mut conversation, Conversation::observe_client, input.as_bytes(), size);
        assert_eq!(
            String::from_utf8_lossy(&output),
            format!("{body}{next}Connection: close\r\n\r\n{next}\r\n")
        );
    }
}

#[test]
fn nothing_is_inserted_where_the_requests_cannot_be_followed() {
    let request = b"GET / HTTP/1.1\r\n\r\n";
    let chunked = b"PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (first, second) in [(&chunked[..], &b""[..]), (&[TLS_HANDSHAKE], b""), PREFACE.split_at(1)] {
        let mut conversation = Conversation::new(first);
        conversation.begin_draining();
        assert_eq!(conversation.observe_client(second), None);
        assert_eq!(conversation.observe_client(request), None);
        assert!(conversation.is_response_outstanding());
        assert_eq!(conversation.observe_member(b"response"), None);
        assert!(!conversation.is_response_outstanding());
    }
}

#[test]
fn goaway_waits_for_the_settings_and_for_the_end_of_a_header_block() {
    let settings = frame(SETTINGS, 0, 0, 6);
    let headers = [frame(HEADERS, 0, 1, 20), frame(CONTINUATION, END_HEADERS, 1, 3)].concat();
    let data = frame(DATA, 0, 1, 30);
    let input = [&settings[..], &headers, &data].concat();
    for (drained_at, expected_at) in
        [(0, settings.len()), (settings.len() + 1, settings.len() + headers.len())]
    {
        for size in 1..=input.len() {
            let mut conversation = Conversation::new(PREFACE);
            let mut output =
                forward(&mut conversation, Conversation::observe_member, &input[..drained_at], size);
            conversation.begin_draining();
            output.extend(forward(
                &mut conversation,
                Conversation::observe_member,
                &input[drained_at..],
                size,
            ));
            assert_eq!(output, [&input[..expected_at], GOAWAY_FRAME, &input[expected_at..]].concat());
        }
    }
}

#[test]
fn goaway_does_not_follow_that_of_the_member() {
    let mut conversation = Conversation::new(PREFACE);
    conversation.observe_member(&[frame(SETTINGS, 0, 0, 0), frame(GOAWAY, 0, 0, 8)].concat());
    conversation.begin_draining();
    assert_eq!(conversation.observe_member(b""), None);
}

#[test]
fn an_http2_response_is_outstanding_until_its_headers_or_a_reset() {
    let mut conversation = Conversation::new(PREFACE);
    for stream in [1, 3, 5] {
        conversation.observe_client(&frame(HEADERS, END_HEADERS, stream, 10));
    }
    conversation.observe_member(&frame(HEADERS, END_HEADERS, 1, 10));
    conversation.observe_member(&frame(RST_STREAM, 0, 3, 4));
    assert!(conversation.is_response_outstanding());
    conversation.observe_client(&frame(RST_STREAM, 0, 5, 4));
    assert!(!conversation.is_response_outstanding());
}
