//! Scans outgoing HTTP/2 frames for a `RST_STREAM` or `GOAWAY` that reports a client's protocol violation, so
//! that the violation can be logged.

use h2::Reason;

use super::{FRAME_HEAD, FrameHead};

const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
/// Bytes of a `GOAWAY` up to the end of its error code (RFC 9113 section 6.8).
const LONGEST_START: usize = FRAME_HEAD + 8;
/// The error codes that indicate a protocol violation by the client.
const MALFORMED: [Reason; 5] = [
    Reason::PROTOCOL_ERROR,
    Reason::FLOW_CONTROL_ERROR,
    Reason::FRAME_SIZE_ERROR,
    Reason::COMPRESSION_ERROR,
    Reason::ENHANCE_YOUR_CALM,
];

/// An incremental parser for the frames that are sent to a client.
#[derive(Default)]
pub(super) struct ResetScanner {
    /// The first bytes of the current frame, and how many of them there are.
    start: ([u8; LONGEST_START], usize),
    /// The number of bytes to skip before the next frame begins.
    skip: usize,
}

impl ResetScanner {
    /// Scans the next bytes that were sent, and calls `report` for each protocol error in them.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut report: impl FnMut(Reason)) {
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let Some((&byte, rest)) = bytes[skipped..].split_first() else { return };
            bytes = rest;
            let (start, length) = &mut self.start;
            start[*length] = byte;
            *length += 1;
            let Some(head) = FrameHead::read(&start[..*length]) else { continue };
            let code_end = match head.kind {
                RST_STREAM => 4,
                GOAWAY => 8,
                _ => 0,
            };
            let payload = &start[FRAME_HEAD..*length];
            if payload.len() < head.length.min(code_end) {
                continue;
            }
            let code = payload.last_chunk().map(|code| Reason::from(u32::from_be_bytes(*code)));
            if let Some(code) = code.filter(|code| MALFORMED.contains(code)) {
                report(code);
            }
            self.skip = head.length - payload.len();
            *length = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_protocol_errors_are_reported_for_any_write_size() {
        let reset = |code: u8| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
        let data_resembling_reset = [&[0, 0, 13, 0, 0, 0, 0, 0, 1][..], &reset(1)].concat();
        let settings = [0, 0, 0, 4, 1, 0, 0, 0, 0];
        let go_away = [0, 0, 10, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 9, b'n', b'o'];
        // The error codes are 1 (`PROTOCOL_ERROR`), 8 (`CANCEL`) and 9 (`COMPRESSION_ERROR`).
        let sent = [&settings[..], &data_resembling_reset, &reset(8), &go_away, &reset(1)].concat();
        for size in 1..=sent.len() {
            let mut resets = ResetScanner::default();
            let mut reported = Vec::new();
            sent.chunks(size).for_each(|bytes| resets.scan(bytes, |code| reported.push(code)));
            assert_eq!(reported, [Reason::COMPRESSION_ERROR, Reason::PROTOCOL_ERROR], "{size} at a time");
        }
    }
}
