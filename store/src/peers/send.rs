//! Sends a snapshot on its own connection, so that heartbeats do not wait behind it.
//!
//! The bytes are encoded while they are sent, from a frozen state ([`Snapshot`]). So a transfer holds only a
//! few chunks in memory, however large the state is and however many followers need it. An interrupted
//! transfer resumes at the receiver's offset, as long as it makes progress. The outcome is always reported to
//! raft, which sends that follower nothing else until then.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::Message;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, OnceCell, mpsc};
use tokio::time::timeout;

use super::dial::{Dialler, LinkError, PeerLink, dial};
use super::frames::{read_frame, send_frame};
use super::{KEEP_ALIVE, REDIAL_DELAY, STALL_TIMEOUT};
use crate::logging::throttle::{Admitted, LogThrottle};
use crate::os::clock::now;
use crate::storage::snapshot::Snapshot;
use crate::wire::peer::{LinkPurpose, PeerFrameKind};
use crate::wire::transfer::{
    CHUNK_BYTES, Offer, SnapshotChunk, SnapshotId, SnapshotRefusal, WINDOW_BYTES, Window, decode_have,
};

/// The number of chunks that are encoded ahead of sending.
const CHUNKS_AHEAD: usize = 4;
/// A transfer fails if it makes no progress for this long, across all its connections. Raft requests another
/// transfer when the follower responds again. If the snapshot is the same, that transfer resumes where this
/// one stopped.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

const _: () = assert!((CHUNKS_AHEAD * CHUNK_BYTES) as u64 <= WINDOW_BYTES);

/// A snapshot for any number of followers.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    snapshot: Snapshot,
    id: OnceCell<SnapshotId>,
}

impl OutgoingSnapshot {
    pub(super) fn new(snapshot: Snapshot) -> OutgoingSnapshot {
        OutgoingSnapshot { snapshot, id: OnceCell::new() }
    }

    /// Raft index of the state.
    pub(super) fn index(&self) -> u64 {
        self.snapshot.applied().index
    }

    /// Returns the snapshot's ID. The first call computes the length and checksum by encoding the snapshot
    /// without storing the bytes.
    async fn id(self: &Arc<Self>) -> Result<SnapshotId, LinkError> {
        let measure = || async {
            let outgoing = Arc::clone(self);
            let measured = tokio::task::spawn_blocking(move || {
                let mut measure = BufWriter::with_capacity(CHUNK_BYTES, SizeAndChecksum::default());
                outgoing.snapshot.write_to(&mut measure)?;
                measure.into_inner().map_err(io::IntoInnerError::into_error)
            });
            let SizeAndChecksum { total, crc } =
                measured.await.map_err(|error| LinkError::Io(error.to_string()))??;
            let position = self.snapshot.applied();
            Ok(SnapshotId { index: position.index, term: position.term, total, crc: crc.finalize() })
        };
        self.id.get_or_try_init(measure).await.copied()
    }

    /// Encodes the chunks from `offset` on, in a separate thread, as fast as they are consumed. Each item is
    /// the offset and the data of a chunk.
    fn chunks(self: &Arc<Self>, offset: u64) -> mpsc::Receiver<(u64, Vec<u8>)> {
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let outgoing = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let mut chunker =
                Chunker { skip: offset, offset, chunk: Vec::with_capacity(CHUNK_BYTES), to: sender };
            match outgoing.snapshot.write_to(&mut chunker).and_then(|()| chunker.flush()) {
                // A broken pipe only means that the transfer has ended.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    tracing::error!(%error, "cannot read the state for a snapshot");
                }
                _ => {}
            }
        });
        chunks
    }
}

#[derive(Default)]
struct SizeAndChecksum {
    total: u64,
    crc: crc32fast::Hasher,
}

impl Write for SizeAndChecksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.total += bytes.len() as u64;
        self.crc.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that splits its input into chunks and sends them to a channel.
struct Chunker {
    /// The number of bytes still to skip, because the receiver already has them.
    skip: u64,
    /// Where the next chunk begins.
    offset: u64,
    chunk: Vec<u8>,
    to: mpsc::Sender<(u64, Vec<u8>)>,
}

impl Write for Chunker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX).min(bytes.len());
        self.skip -= skipped as u64;
        let rest = &bytes[skipped..];
        let fits = rest.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&rest[..fits]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(skipped + fits)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.chunk.is_empty() {
            let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
            let offset = self.offset;
            let length = chunk.len() as u64;
            self.to.blocking_send((offset, chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.offset += length;
        }
        Ok(())
    }
}

/// The highest offset that the receiver has acknowledged, and when it first did so.
struct ReceiverProgress {
    offset: u64,
    at: Instant,
}

/// Sends a snapshot to a follower, and reconnects as needed until the transfer has made no progress for
/// `transfer_timeout`.
///
/// # Errors
/// Returns the error of the last attempt.
pub(super) async fn deliver(
    snapshot: &Arc<OutgoingSnapshot>,
    message: &Message,
    link: &PeerLink,
    dialler: &Dialler,
    transfer_timeout: Duration,
) -> Result<(), LinkError> {
    let message = message.write_to_bytes().map_err(|error| LinkError::Io(error.to_string()))?;
    let offer = Offer { id: snapshot.id().await?, message };
    let mut progress = ReceiverProgress { offset: 0, at: now() };
    let mut log_throttle = LogThrottle::new();
    loop {
        let Err(error) = attempt(snapshot, &offer, link, dialler, &mut progress).await else { return Ok(()) };
        let is_permanent = matches!(&error, LinkError::Declined(why) if !why.may_retry());
        if is_permanent || now() - progress.at >= transfer_timeout {
            return Err(error);
        }
        if let Some(Admitted { held_back }) = log_throttle.admit(now(), &link.id, &error.to_string()) {
            let peer = format!("{:x}", link.id);
            tracing::warn!(%peer, %error, held_back, received = progress.offset, "sending a snapshot was \
                interrupted; trying again");
        }
        tokio::time::sleep(REDIAL_DELAY).await;
    }
}

/// Sends over one connection, from the offset that the receiver has reached.
async fn attempt(
    snapshot: &Arc<OutgoingSnapshot>,
    offer: &Offer,
    link: &PeerLink,
    dialler: &Dialler,
    progress: &mut ReceiverProgress,
) -> Result<(), LinkError> {
    let (stream, url) =
        dial(link.id, &link.urls, dialler, LinkPurpose::Snapshot).await.map_err(|(_, error)| error)?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    send_frame(&mut writer, PeerFrameKind::Offer, &[&offer.encode()]).await?;
    let offset = loop {
        match read_reply(&mut reader).await? {
            SnapshotReply::Have(offset) => break offset,
            SnapshotReply::Wait => {}
            SnapshotReply::Done => {
                return Err(LinkError::Refused("the peer confirmed the snapshot before anything was sent"));
            }
        }
    };
    let SnapshotId { index, total, .. } = offer.id;
    let peer = format!("{:x}", link.id);
    tracing::info!(%peer, %url, index, bytes = total, from = offset, "sending a snapshot");
    let flow = SendWindow { window: Mutex::new(Window::open(total, offset)?), opened: Notify::new() };
    let transfer = async {
        let acks = read_acks(&mut reader, &flow, total, progress);
        tokio::pin!(acks);
        tokio::select! {
            result = &mut acks => return result,
            sent = send_chunks(&mut writer, &flow, snapshot.chunks(offset), total) => sent?,
        }
        // Everything is sent; the receiver reports the result.
        acks.await
    };
    transfer.await?;
    let _ = writer.shutdown().await;
    tracing::info!(%peer, %url, index, "the snapshot has arrived");
    Ok(())
}

/// The state that the sending and the receiving half of a connection share.
struct SendWindow {
    window: Mutex<Window>,
    /// Notified when the window has opened.
    opened: Notify,
}

/// Sends chunks while the window is open, and keep-alive frames while it is not.
async fn send_chunks(
    writer: &mut (impl AsyncWrite + Unpin),
    flow: &SendWindow,
    mut chunks: mpsc::Receiver<(u64, Vec<u8>)>,
    total: u64,
) -> Result<(), LinkError> {
    let mut sent_offset = None;
    loop {
        while !flow.window.lock().is_open() {
            if timeout(KEEP_ALIVE, flow.opened.notified()).await.is_err() {
                send_frame(writer, PeerFrameKind::KeepAlive, &[]).await?;
            }
        }
        let Ok(next) = timeout(KEEP_ALIVE, chunks.recv()).await else {
            send_frame(writer, PeerFrameKind::KeepAlive, &[]).await?;
            continue;
        };
        let Some((offset, data)) = next else {
            let is_complete = sent_offset.is_none_or(|sent_offset| sent_offset == total);
            return if is_complete {
                Ok(())
            } else {
                Err(LinkError::Io("the snapshot could not be written".to_owned()))
            };
        };
        let chunk = SnapshotChunk { offset, data: &data };
        // Record the chunk before sending it, because the acknowledgement may arrive at once.
        flow.window.lock().record_sent(data.len());
        send_frame(writer, PeerFrameKind::Chunk, &[&chunk.header(), chunk.data]).await?;
        sent_offset = Some(offset + data.len() as u64);
    }
}

/// Reads the receiver's acknowledgements until it confirms the snapshot. Fails if the transfer stalls.
async fn read_acks(
    reader: &mut (impl AsyncRead + Unpin),
    flow: &SendWindow,
    total: u64,
    progress: &mut ReceiverProgress,
) -> Result<(), LinkError> {
    let mut last_progress = now();
    let mut has_all_chunks = false;
    loop {
        match read_reply(reader).await? {
            SnapshotReply::Have(offset) => {
                if flow.window.lock().record_acknowledged(offset)? {
                    last_progress = now();
                    flow.opened.notify_one();
                }
                if offset > progress.offset {
                    *progress = ReceiverProgress { offset, at: now() };
                }
                has_all_chunks = offset == total;
            }
            // The receiver need not acknowledge the last chunks separately.
            SnapshotReply::Done if flow.window.lock().is_all_sent() => return Ok(()),
            SnapshotReply::Done => {
                return Err(LinkError::Refused("the peer confirmed the snapshot before it had all of it"));
            }
            SnapshotReply::Wait => {}
        }
        // Once it has all chunks, the receiver may take long to load the state. It reports every second that
        // it is alive.
        if !has_all_chunks && now() - last_progress >= STALL_TIMEOUT {
            return Err(LinkError::Stalled(STALL_TIMEOUT));
        }
    }
}

enum SnapshotReply {
    /// The receiver has this many bytes of the snapshot.
    Have(u64),
    /// The receiver has verified and loaded the snapshot.
    Done,
    /// A keep-alive frame.
    Wait,
}

async fn read_reply(reader: &mut (impl AsyncRead + Unpin)) -> Result<SnapshotReply, LinkError> {
    let (kind, body) = read_frame(reader).await?.ok_or(LinkError::Closed)?;
    match kind {
        PeerFrameKind::Have => Ok(SnapshotReply::Have(decode_have(&body)?)),
        PeerFrameKind::Done => Ok(SnapshotReply::Done),
        PeerFrameKind::KeepAlive => Ok(SnapshotReply::Wait),
        PeerFrameKind::Refused => Err(LinkError::Declined(SnapshotRefusal::decode(&body)?)),
        _ => Err(LinkError::Refused("the peer sent an unexpected response to a snapshot")),
    }
}
