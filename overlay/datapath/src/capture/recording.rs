//! Streams a running packet capture as a pcapng file for `cli overlay datapath --pcap`, and stops it when one
//! of its [`Limits`] is reached.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, timeout_at};

use super::pcapng;
use super::{Busy, Capture, CaptureReader, CapturedFrame};

/// The maximum number of frames in one chunk of the file.
const BATCH: usize = 64;

/// The limits of a capture. It stops at the first limit that is reached; `snaplen` only truncates frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub packets: u64,
    /// The maximum size of the file.
    pub bytes: u64,
    /// The maximum duration.
    pub seconds: u64,
    /// The maximum number of bytes that are captured of each frame.
    pub snaplen: u64,
}

/// The query parameter, default and range of one of the [`Limits`].
struct Limit {
    name: &'static str,
    default: u64,
    min: u64,
    max: u64,
}

const LIMITS: [Limit; 4] = [
    Limit { name: "packets", default: 1000, min: 1, max: 1_000_000 },
    Limit { name: "bytes", default: 16 << 20, min: 4096, max: 1 << 30 },
    Limit { name: "seconds", default: 10, min: 1, max: 3600 },
    Limit { name: "snaplen", default: 262_144, min: 14, max: 262_144 },
];

/// Why the query string of a capture request is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    #[error("{0:?} is not a capture parameter: use packets=N, bytes=N, seconds=N and snaplen=N")]
    Unknown(String),
    #[error("{0} is given more than once")]
    Twice(&'static str),
    /// The value is not a number, or is out of range.
    #[error("{name}={value}: must be a number from {min} to {max} (default {default})")]
    Value {
        name: &'static str,
        value: String,
        min: u64,
        max: u64,
        /// The value that applies if the parameter is omitted.
        default: u64,
    },
}

impl Default for Limits {
    fn default() -> Self {
        Self::from(LIMITS.map(|limit| limit.default))
    }
}

impl From<[u64; 4]> for Limits {
    /// Takes the values in the order packets, bytes, seconds, snaplen.
    fn from([packets, bytes, seconds, snaplen]: [u64; 4]) -> Self {
        Self { packets, bytes, seconds, snaplen }
    }
}

impl Limits {
    /// Parses a query string such as `packets=100&seconds=5`. Omitted limits get their defaults.
    ///
    /// # Errors
    /// An unknown name, a name given twice, or a value out of its range; the message says what is allowed.
    pub fn parse(query: &str) -> Result<Self, LimitError> {
        let mut values = [None; LIMITS.len()];
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some((limit, slot)) = LIMITS.iter().zip(&mut values).find(|(limit, _)| limit.name == name)
            else {
                return Err(LimitError::Unknown(name.to_owned()));
            };
            if slot.replace(limit.parse(value)?).is_some() {
                return Err(LimitError::Twice(limit.name));
            }
        }
        let mut effective = values.iter().zip(&LIMITS).map(|(value, limit)| value.unwrap_or(limit.default));
        Ok(Self::from(std::array::from_fn(|_| effective.next().unwrap_or_default())))
    }

    /// Parses the value of the query parameter `name`.
    ///
    /// # Errors
    /// Fails if the name is unknown or the value is out of range.
    pub fn value(name: &str, value: &str) -> Result<u64, LimitError> {
        let unknown = || LimitError::Unknown(name.to_owned());
        LIMITS.iter().find(|limit| limit.name == name).ok_or_else(unknown)?.parse(value)
    }

    /// Formats the limits as a query string for [`Limits::parse`].
    pub fn query(self) -> String {
        let Self { packets, bytes, seconds, snaplen } = self;
        format!("packets={packets}&bytes={bytes}&seconds={seconds}&snaplen={snaplen}")
    }
}

impl Limit {
    fn parse(&self, value: &str) -> Result<u64, LimitError> {
        let digits = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
        let number = value.parse().ok().filter(|n| digits && (self.min..=self.max).contains(n));
        number.ok_or_else(|| {
            let &Self { name, default, min, max } = self;
            LimitError::Value { name, value: value.to_owned(), min, max, default }
        })
    }
}

/// Encodes frames as pcapng, and enforces the packet and size limits.
#[derive(Debug)]
pub struct CaptureFile {
    limits: Limits,
    packets: u64,
    bytes: u64,
    missing: u64,
}

impl CaptureFile {
    /// Appends the file header; `device` and `description` say where the frames come from.
    pub fn begin(limits: Limits, device: &str, description: &str, out: &mut Vec<u8>) -> Self {
        let before = out.len();
        let application = concat!("overlayd ", env!("CARGO_PKG_VERSION"));
        let snaplen = u32::try_from(limits.snaplen).unwrap_or(u32::MAX);
        pcapng::begin(out, application, device, description, snaplen);
        Self { limits, packets: 0, bytes: (out.len() - before) as u64, missing: 0 }
    }

    /// Appends a frame. Returns `false` and appends nothing if that would exceed a limit. Space for the final
    /// block is always reserved.
    pub fn packet(&mut self, frame: &CapturedFrame, out: &mut Vec<u8>) -> bool {
        let bytes = pcapng::packet_bytes(frame.data.len(), frame.missing, &frame.comment) as u64;
        if self.is_full() || self.bytes + bytes + pcapng::END_BYTES as u64 > self.limits.bytes {
            return false;
        }
        let length = u32::try_from(frame.length).unwrap_or(u32::MAX);
        let CapturedFrame { direction, time, data, missing, comment, .. } = frame;
        pcapng::packet(out, *direction, *time, length, data, *missing, comment);
        self.packets += 1;
        self.bytes += bytes;
        self.missing += frame.missing;
        true
    }

    /// Returns whether the packet limit has been reached.
    pub fn is_full(&self) -> bool {
        self.packets >= self.limits.packets
    }

    /// Appends the final block. `now` counts from the Unix epoch, and `missing` is the number of frames lost
    /// after the last one.
    pub fn end(&self, now: Duration, missing: u64, out: &mut Vec<u8>) {
        pcapng::end(out, now, self.packets, self.missing + missing);
    }
}

/// A running capture that yields its pcapng file in chunks.
#[derive(Debug)]
pub struct Recording {
    reader: CaptureReader,
    file: CaptureFile,
    deadline: Instant,
    frames: Vec<CapturedFrame>,
    /// The file header, until it has been returned as the first chunk.
    header: Option<Vec<u8>>,
    finished: bool,
}

impl Recording {
    /// Starts a capture. Its time limit counts from now.
    ///
    /// # Errors
    /// [`Busy`] while another one runs.
    pub fn start(
        capture: &Arc<Capture>,
        limits: Limits,
        device: &str,
        description: &str,
    ) -> Result<Self, Busy> {
        let reader = capture.start(usize::try_from(limits.snaplen).unwrap_or(usize::MAX))?;
        let mut header = Vec::new();
        let file = CaptureFile::begin(limits, device, description, &mut header);
        let deadline = Instant::now() + Duration::from_secs(limits.seconds);
        Ok(Self { reader, file, deadline, frames: Vec::new(), header: Some(header), finished: false })
    }

    /// Waits for the next chunk of the file. The header is returned immediately, and `None` follows the last
    /// chunk.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        if self.finished {
            return None;
        }
        if let Some(header) = self.header.take() {
            return Some(header);
        }
        self.fetch().await;
        let mut chunk = Vec::new();
        let file = &mut self.file;
        let drained = self.frames.is_empty();
        let all_fit = self.frames.drain(..).all(|frame| file.packet(&frame, &mut chunk));
        if drained || !all_fit || file.is_full() {
            self.finished = true;
            // Frames that arrive after the file is full were not requested, so they do not count as lost.
            let missing = if drained { self.reader.missing() } else { 0 };
            file.end(now(), missing, &mut chunk);
        }
        Some(chunk)
    }

    /// Waits for frames. `self.frames` stays empty only if the deadline has passed and the queue is drained.
    async fn fetch(&mut self) {
        // Check the deadline first, because `timeout_at` never fires while the queue has frames.
        if Instant::now() < self.deadline
            && timeout_at(self.deadline, self.reader.receive(&mut self.frames, BATCH)).await.is_ok()
        {
            return;
        }
        self.reader.stop();
        self.reader.receive(&mut self.frames, BATCH).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "the final block of a capture has a timestamp")]
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::capture::pcapng::{Direction, Scanner};

    fn frame(bytes: usize, missing: u64) -> CapturedFrame {
        let time = Duration::from_secs(1);
        CapturedFrame {
            direction: Direction::Inbound,
            time,
            length: bytes,
            data: vec![7; bytes],
            missing,
            comment: "x".repeat(bytes % 7),
        }
    }

    fn scan(bytes: &[u8]) -> Scanner {
        let mut scanner = Scanner::default();
        scanner.feed(bytes, &mut Vec::new()).unwrap();
        scanner
    }

    async fn read_to_end(mut recording: Recording) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Some(chunk) = recording.next().await {
            bytes.extend(chunk);
        }
        bytes
    }

    fn recording(capture: &Arc<Capture>, query: &str) -> Recording {
        Recording::start(capture, Limits::parse(query).unwrap(), "flannel.1", "VXLAN 1").unwrap()
    }

    #[test]
    fn query_sets_limits_and_omitted_ones_have_defaults() {
        let defaults = Limits { packets: 1000, bytes: 16_777_216, seconds: 10, snaplen: 262_144 };
        assert_eq!(Limits::parse(""), Ok(defaults));
        assert_eq!(Limits::parse("&seconds=3600"), Ok(Limits { seconds: 3600, ..defaults }));
        let custom = Limits { packets: 1, bytes: 4096, seconds: 2, snaplen: 96 };
        assert_eq!(Limits::parse(&custom.query()), Ok(custom));
    }

    #[test]
    fn invalid_queries_are_rejected_with_a_reason() {
        for (query, text) in [
            (
                "packet=3",
                "\"packet\" is not a capture parameter: use packets=N, bytes=N, seconds=N and snaplen=N",
            ),
            ("seconds=1&packets=2&seconds=1", "seconds is given more than once"),
            ("packets=0", "packets=0: must be a number from 1 to 1000000 (default 1000)"),
            ("packets=1000001", "packets=1000001: must be a number from 1 to 1000000 (default 1000)"),
            ("packets=+5", "packets=+5: must be a number from 1 to 1000000 (default 1000)"),
            ("packets", "packets=: must be a number from 1 to 1000000 (default 1000)"),
            (
                "bytes=1073741825",
                "bytes=1073741825: must be a number from 4096 to 1073741824 (default 16777216)",
            ),
            ("seconds=3601", "seconds=3601: must be a number from 1 to 3600 (default 10)"),
            (
                "snaplen=99999999999999999999",
                "snaplen=99999999999999999999: must be a number from 14 to 262144 (default 262144)",
            ),
        ] {
            assert_eq!(Limits::parse(query).unwrap_err().to_string(), text);
        }
    }

    #[test]
    fn a_file_is_never_longer_than_its_limit() {
        let limits = Limits { bytes: 4096, ..Limits::default() };
        for size in [0, 1, 13, 60, 1000, 3700, 3900, 4096] {
            let mut bytes = Vec::new();
            let mut file = CaptureFile::begin(limits, "flannel.1", "VXLAN 1", &mut bytes);
            let mut fitted = 0;
            while file.packet(&frame(size, fitted % 2), &mut bytes) {
                fitted += 1;
            }
            file.end(Duration::ZERO, 3, &mut bytes);
            assert!(bytes.len() <= 4096, "{size}: {}", bytes.len());
            assert!(
                bytes.len() + pcapng::packet_bytes(size, 1, "123456") > 4096,
                "{size}: there was space for one more"
            );
            let scanner = scan(&bytes);
            assert_eq!((scanner.packets, scanner.missing), (fitted, fitted / 2 + 3));
        }
    }

    #[tokio::test]
    async fn capture_stops_at_the_packet_limit() {
        let capture = Arc::new(Capture::new());
        let recording = recording(&capture, "packets=100");
        for _ in 0..150 {
            capture.frame(Direction::Outbound, || UNIX_EPOCH, &[&[1; 60]]);
        }
        let scanner = scan(&read_to_end(recording).await);
        assert_eq!((scanner.packets, scanner.missing, scanner.complete), (100, 0, true));
        assert!(!capture.is_on());
    }

    #[tokio::test]
    async fn capture_stops_at_the_deadline_and_keeps_queued_frames() {
        let capture = Arc::new(Capture::new());
        let mut recording = recording(&capture, "seconds=3600");
        let mut bytes = recording.next().await.unwrap();
        assert_eq!(scan(&bytes).packets, 0, "the first chunk must contain only the file header");
        capture.frame(Direction::Outbound, || UNIX_EPOCH, &[&[1; 60]]);
        bytes.extend(recording.next().await.unwrap());
        assert_eq!(scan(&bytes).packets, 1, "a frame must be delivered immediately");
        for _ in 0..100 {
            capture.frame(Direction::Outbound, || UNIX_EPOCH, &[&[1; 60]]);
        }
        recording.deadline = Instant::now();
        bytes.extend(read_to_end(recording).await);
        assert_eq!((scan(&bytes).packets, scan(&bytes).complete), (101, true));
        assert!(!capture.is_on());
    }

    #[tokio::test]
    async fn capture_without_traffic_yields_an_empty_file_at_the_deadline() {
        let capture = Arc::new(Capture::new());
        let mut recording = recording(&capture, "seconds=3600");
        recording.deadline = Instant::now() + Duration::from_millis(50);
        let deadline = recording.deadline;
        let scanner = scan(&read_to_end(recording).await);
        assert_eq!((scanner.packets, scanner.complete), (0, true));
        assert!(Instant::now() >= deadline);
    }
}
