//! Captures packets for `cli overlay datapath --pcap`, with bounded memory use.
//!
//! Workers call [`Capture::frame`] for every frame. While no capture runs, that is one relaxed atomic load.
//! During a capture the worker copies at most `snaplen` bytes into a bounded queue. A frame that does not fit
//! into the queue is counted, and the next frame that fits carries the count. A worker never waits for the
//! reader or a lock.
//!
//! One capture runs at a time. It belongs to a [`CaptureReader`] and ends when that is dropped. [`recording`]
//! writes it as a file.
//!
//! A capture shows super-frames as the data path moves them: TCP or UDP frames of up to 64 KiB, not segmented
//! as on the wire, with checksums that a NIC would fill in. Captures on any device with offloads look the
//! same.

pub mod pcapng;
pub mod recording;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Receiver, Sender};

pub use self::pcapng::Direction;

/// The maximum number of frames in the queue.
const QUEUE_FRAMES: usize = 16_384;

/// The maximum number of frame bytes in the queue. The memory is used only if the reader falls that far
/// behind.
const QUEUE_BYTES: usize = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "another capture is running, and only one can run at a time: wait for it to finish, or stop its `cli \
     overlay datapath --pcap`"
)]
pub struct Busy;

/// The capture point that all workers share. It queues their frames while a capture is running.
#[derive(Debug, Default)]
pub struct Capture {
    on: AtomicBool,
    session: RwLock<Option<Session>>,
}

#[derive(Debug)]
struct Session {
    queue: Sender<CapturedFrame>,
    snaplen: usize,
    level: Arc<QueueLevel>,
}

/// The queue's fill level, which both ends update.
#[derive(Debug, Default)]
struct QueueLevel {
    /// The number of frame bytes in the queue.
    queued: AtomicUsize,
    /// The number of frames that were lost since the last one was queued.
    missing: AtomicU64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedFrame {
    pub direction: Direction,
    /// The time since the Unix epoch.
    pub time: Duration,
    /// The frame's original length, including the Ethernet header.
    pub length: usize,
    /// The frame, truncated to `snaplen`.
    pub data: Vec<u8>,
    /// The number of frames since the previous one that were lost because the queue was full.
    pub missing: u64,
    /// The reason if the data path dropped the frame, otherwise empty.
    pub comment: String,
}

impl Capture {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether a capture is running. This is a relaxed load, so a worker may notice a change slightly
    /// late.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Captures the frame that consists of `parts`. It must begin with the Ethernet header, without a
    /// virtio-net header. `time` is called only during a capture. Never blocks: a frame that does not fit
    /// into the queue is only counted.
    #[inline]
    pub fn frame(&self, direction: Direction, time: impl FnOnce() -> SystemTime, parts: &[&[u8]]) {
        if self.is_on() {
            self.offer(direction, time(), String::new(), parts);
        }
    }

    /// Captures a frame that the data path has dropped. `comment` returns the reason, and is called only
    /// during a capture.
    #[inline]
    pub fn dropped(
        &self,
        direction: Direction,
        time: impl FnOnce() -> SystemTime,
        comment: impl FnOnce() -> String,
        frame: &[u8],
    ) {
        if self.is_on() {
            self.offer(direction, time(), comment(), &[frame]);
        }
    }

    #[cold]
    fn offer(&self, direction: Direction, time: SystemTime, comment: String, parts: &[&[u8]]) {
        // The write lock is held only while a capture starts or stops, and then this frame may be skipped.
        let Ok(session) = self.session.try_read() else { return };
        if let Some(session) = &*session {
            session.offer(direction, time, comment, parts);
        }
    }

    /// Begins a capture of at most `snaplen` bytes of each frame.
    ///
    /// # Errors
    /// [`Busy`] while another [`CaptureReader`] exists.
    pub fn start(self: &Arc<Self>, snaplen: usize) -> Result<CaptureReader, Busy> {
        let mut session = self.session.write().unwrap_or_else(PoisonError::into_inner);
        if session.is_some() {
            return Err(Busy);
        }
        let (queue, received) = mpsc::channel(QUEUE_FRAMES);
        let level = Arc::new(QueueLevel::default());
        *session = Some(Session { queue, snaplen, level: level.clone() });
        self.on.store(true, Ordering::Relaxed);
        Ok(CaptureReader { capture: self.clone(), queue: received, level })
    }
}

impl Session {
    fn offer(&self, direction: Direction, time: SystemTime, comment: String, parts: &[&[u8]]) {
        let length = parts.iter().map(|part| part.len()).sum::<usize>();
        let kept = length.min(self.snaplen);
        let permit = match self.queue.try_reserve() {
            Ok(permit) if self.level.try_reserve(kept) => permit,
            Ok(_) | Err(TrySendError::Full(())) => return self.level.count_lost(),
            // The capture has just been stopped.
            Err(TrySendError::Closed(())) => return,
        };
        let mut data = Vec::with_capacity(kept);
        for part in parts {
            data.extend_from_slice(&part[..part.len().min(kept - data.len())]);
        }
        let time = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let missing = self.level.missing.swap(0, Ordering::Relaxed);
        permit.send(CapturedFrame { direction, time, length, data, missing, comment });
    }
}

impl QueueLevel {
    fn count_lost(&self) {
        self.missing.fetch_add(1, Ordering::Relaxed);
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let more = |queued: usize| queued.checked_add(bytes).filter(|all| *all <= QUEUE_BYTES);
        self.queued.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }
}

/// The receiving end of the running capture. Dropping it stops the capture.
#[derive(Debug)]
pub struct CaptureReader {
    capture: Arc<Capture>,
    queue: Receiver<CapturedFrame>,
    level: Arc<QueueLevel>,
}

impl CaptureReader {
    /// Waits for frames, and appends up to `limit` of them to `frames`. It appends none only after
    /// [`CaptureReader::stop`], once the queue is empty. This method is cancel safe.
    pub async fn receive(&mut self, frames: &mut Vec<CapturedFrame>, limit: usize) {
        let before = frames.len();
        self.queue.recv_many(frames, limit).await;
        let bytes = frames[before..].iter().map(|frame| frame.data.len()).sum();
        self.level.queued.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Stops accepting frames. Those in the queue can still be received, and no other capture can begin yet.
    pub fn stop(&mut self) {
        self.capture.on.store(false, Ordering::Relaxed);
        self.queue.close();
    }

    /// Returns the number of frames that were lost after the last queued one.
    pub fn missing(&self) -> u64 {
        self.level.missing.load(Ordering::Relaxed)
    }
}

impl Drop for CaptureReader {
    fn drop(&mut self) {
        self.stop();
        *self.capture.session.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn at(seconds: u64) -> impl FnOnce() -> SystemTime {
        move || UNIX_EPOCH + Duration::from_secs(seconds)
    }

    async fn next(reader: &mut CaptureReader) -> Option<CapturedFrame> {
        let mut frames = Vec::new();
        reader.receive(&mut frames, 1).await;
        frames.pop()
    }

    #[test]
    fn nothing_is_copied_and_no_clock_is_read_while_it_is_off() {
        let capture = Capture::new();
        capture.frame(Direction::Inbound, || unreachable!("the clock must not be read"), &[&[0; 60]]);
        assert!(!capture.is_on());
    }

    #[tokio::test]
    async fn frames_arrive_in_order_truncated_to_snaplen() {
        let capture = Arc::new(Capture::new());
        let mut reader = capture.start(5).unwrap();
        capture.frame(Direction::Outbound, at(1), &[b"abc", b"", b"defg"]);
        capture.frame(Direction::Inbound, at(2), &[b"xy"]);
        let first = next(&mut reader).await.unwrap();
        assert_eq!((first.length, first.data.as_slice()), (7, &b"abcde"[..]));
        assert_eq!((first.direction, first.time), (Direction::Outbound, Duration::from_secs(1)));
        let second = next(&mut reader).await.unwrap();
        assert_eq!((second.length, second.data.as_slice(), second.missing), (2, &b"xy"[..], 0));
    }

    #[tokio::test]
    async fn only_one_capture_runs_at_a_time() {
        let capture = Arc::new(Capture::new());
        let mut first = capture.start(100).unwrap();
        assert_eq!(capture.start(100).unwrap_err(), Busy);
        capture.frame(Direction::Inbound, at(1), &[b"x"]);
        first.stop();
        assert!(!capture.is_on());
        assert_eq!(
            capture.start(100).unwrap_err(),
            Busy,
            "the capture must stay busy until its reader is dropped"
        );
        assert!(next(&mut first).await.is_some());
        assert!(next(&mut first).await.is_none());
        drop(first);
        let _second = capture.start(100).unwrap();
        assert!(capture.is_on());
    }

    #[tokio::test]
    async fn lost_frames_are_reported_with_the_next_queued_frame() {
        let capture = Arc::new(Capture::new());
        let mut reader = capture.start(QUEUE_BYTES).unwrap();
        let quarter = vec![0; QUEUE_BYTES / 4];
        for _ in 0..7 {
            capture.frame(Direction::Inbound, at(1), &[&quarter]);
        }
        assert_eq!(reader.missing(), 3, "only four of the seven frames must fit");
        next(&mut reader).await.unwrap();
        capture.frame(Direction::Inbound, at(2), &[b"small"]);
        let mut rest = Vec::new();
        reader.receive(&mut rest, 100).await;
        assert_eq!(rest.iter().map(|frame| frame.missing).collect::<Vec<_>>(), [0, 0, 0, 3]);
        assert_eq!((reader.missing(), reader.level.queued.load(Ordering::Relaxed)), (0, 0));
    }

    #[test]
    fn the_number_of_frames_is_bounded_too() {
        let capture = Arc::new(Capture::new());
        let reader = capture.start(100).unwrap();
        for _ in 0..QUEUE_FRAMES + 5 {
            capture.frame(Direction::Inbound, at(1), &[b"x"]);
        }
        assert_eq!(reader.missing(), 5);
    }

    #[test]
    fn capture_can_start_and_stop_while_workers_run() {
        let capture = Arc::new(Capture::new());
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        capture.frame(Direction::Inbound, at(1), &[b"abc"]);
                    }
                });
            }
            for _ in 0..200 {
                let mut reader = capture.start(2).unwrap();
                let mut frames = Vec::new();
                while frames.is_empty() {
                    if let Ok(frame) = reader.queue.try_recv() {
                        frames.push(frame);
                    }
                }
                assert_eq!((frames[0].length, frames[0].data.as_slice()), (3, &b"ab"[..]));
            }
            stop.store(true, Ordering::Relaxed);
        });
    }
}
