//! Receives a snapshot from the leader: writes it to the [spool](super::spool) file, verifies and loads it,
//! and only then passes it to raft.
//!
//! One transfer at a time uses the spool. A later one replaces it unless its term is older, because a sender
//! dials again when its last connection broke, which this side may not have noticed yet.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::KEEP_ALIVE;
use super::dial::{LinkError, PeerStream};
use super::frames::{read_frame, send_frame};
use super::link::send_reliably;
use super::spool::{ArrivingSnapshot, Spool, SpoolError};
use crate::shared::SharedState;
use crate::shared::inputs::{Input, ReceivedSnapshot, ReceivedState};
use crate::wire::peer::PeerFrameKind;
use crate::wire::raft_message;
use crate::wire::transfer::{Offer, SnapshotId, SnapshotRefusal, TransferError, encode_have};

/// How long the refusal of a snapshot for lack of memory is delayed. The leader sends it again at once, which
/// is of no use before clients and the allocator have released memory.
const PAUSE_FOR_MEMORY: Duration = Duration::from_secs(4);

/// Receives snapshots, one at a time.
pub(super) struct SnapshotReceiver {
    spool: Arc<tokio::sync::Mutex<Spool>>,
    current: Mutex<Option<LastTransfer>>,
}

/// The most recent transfer.
struct LastTransfer {
    term: u64,
    /// Notified when a newer transfer supersedes this one.
    stop: Arc<Notify>,
}

/// Why a transfer has failed, and the refusal for the sender.
struct FailedTransfer(LinkError, SnapshotRefusal);

impl From<TransferError> for FailedTransfer {
    fn from(error: TransferError) -> FailedTransfer {
        FailedTransfer(error.into(), SnapshotRefusal::Damaged)
    }
}

impl From<SpoolError> for FailedTransfer {
    fn from(error: SpoolError) -> FailedTransfer {
        let refusal = match &error {
            SpoolError::Io { .. }
            | SpoolError::NoSpace { .. }
            | SpoolError::NoMemory
            | SpoolError::Keyspace(_) => SnapshotRefusal::NoSpace,
            SpoolError::Chunk(TransferError::SnapshotChecksum { .. })
            | SpoolError::State { .. }
            | SpoolError::Position { .. } => SnapshotRefusal::Invalid,
            SpoolError::Chunk(_) => SnapshotRefusal::Damaged,
        };
        FailedTransfer(LinkError::Spool(error), refusal)
    }
}

impl SnapshotReceiver {
    /// Creates a receiver that stores incoming snapshots in `spool`.
    pub(super) fn new(spool: Spool) -> SnapshotReceiver {
        SnapshotReceiver { spool: Arc::new(tokio::sync::Mutex::new(spool)), current: Mutex::default() }
    }

    /// Registers a new transfer and cancels the previous one, unless that has a newer term. Returns the
    /// signal that cancels the new transfer.
    fn supersede(&self, term: u64) -> Result<Arc<Notify>, FailedTransfer> {
        let mut current = self.current.lock();
        if let Some(previous) = &*current {
            if previous.term > term {
                let why = LinkError::Refused("the peer offered a snapshot from an outdated term");
                return Err(FailedTransfer(why, SnapshotRefusal::OldTerm));
            }
            previous.stop.notify_one();
        }
        let stop = Arc::new(Notify::new());
        *current = Some(LastTransfer { term, stop: Arc::clone(&stop) });
        Ok(stop)
    }

    /// Receives the snapshot that member `sender` sends on `stream`, and passes it to the raft thread.
    ///
    /// # Errors
    /// Returns [`LinkError`]. A refused transfer is also reported to the sender.
    pub(super) async fn receive(
        &self,
        stream: impl PeerStream,
        sender: u64,
        shared: &SharedState,
        inputs: &SyncSender<Input>,
    ) -> Result<(), LinkError> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let Some(offer) = read_frame(&mut reader).await? else { return Ok(()) };
        let counts = &shared.metrics.transfers.received;
        let started = counts.begin(sender);
        let result = self.run_transfer(offer, (&mut reader, &mut writer), sender, shared).await;
        counts.end_started_at(sender, started, result.is_ok());
        match result {
            Ok(arrived) => {
                send_reliably(inputs, Input::Snapshot(Box::new(arrived))).await;
                send_frame(&mut writer, PeerFrameKind::Done, &[]).await?;
                Ok(writer.shutdown().await?)
            }
            Err(FailedTransfer(error, refusal)) => {
                // The sender may have disconnected.
                let _ = send_frame(&mut writer, PeerFrameKind::Refused, &[&[refusal.code()]]).await;
                let _ = writer.shutdown().await;
                Err(error)
            }
        }
    }

    async fn run_transfer(
        &self,
        offer: (PeerFrameKind, Vec<u8>),
        (reader, writer): (&mut (impl AsyncRead + Unpin), &mut (impl AsyncWrite + Unpin)),
        sender: u64,
        shared: &SharedState,
    ) -> Result<ReceivedSnapshot, FailedTransfer> {
        let (message, id) = check_offer(offer, sender, shared)?;
        let stop = self.supersede(message.term)?;
        let transfer = async {
            let received_bytes = watch::Sender::new(None);
            let reporter = report_progress(writer, received_bytes.subscribe());
            tokio::pin!(reporter);
            let restored = tokio::select! {
                restored = self.receive_chunks(id, reader, received_bytes) => restored,
                reported = &mut reporter => {
                    let error = reported.err().unwrap_or(LinkError::Closed);
                    return Err(FailedTransfer(error, SnapshotRefusal::Damaged));
                }
            };
            // Wait for the reporter to finish, so that the next frame is not written into the middle of its
            // last one.
            let _ = reporter.await;
            restored
        };
        let restored = tokio::select! {
            restored = transfer => restored?,
            () = stop.notified() => {
                let why = LinkError::Refused("a newer snapshot transfer has superseded this one");
                return Err(FailedTransfer(why, SnapshotRefusal::Superseded));
            }
        };
        Ok(ReceivedSnapshot { message, restored })
    }

    /// Writes chunks to the spool until the snapshot is complete, and then loads the state. Publishes the
    /// number of received bytes in `received_bytes`.
    async fn receive_chunks(
        &self,
        id: SnapshotId,
        reader: &mut (impl AsyncRead + Unpin),
        received_bytes: watch::Sender<Option<u64>>,
    ) -> Result<ReceivedState, FailedTransfer> {
        let spool = Arc::clone(&self.spool).lock_owned().await;
        let mut arriving = blocking(move || ArrivingSnapshot::begin(spool, id)).await?;
        received_bytes.send_replace(Some(arriving.incoming().have()));
        tracing::info!(id.index, bytes = id.total, from = arriving.incoming().have(), "receiving a snapshot");
        while !arriving.incoming().is_complete() {
            let interrupted = |error| FailedTransfer(error, SnapshotRefusal::Damaged);
            let (kind, body) = read_frame(reader)
                .await
                .map_err(interrupted)?
                .ok_or_else(|| interrupted(LinkError::Closed))?;
            match kind {
                PeerFrameKind::KeepAlive => {}
                PeerFrameKind::Chunk => {
                    // The write may block. The spool moves into the blocking task, so that no other transfer
                    // can use it before the write has ended, even if this one is cancelled.
                    arriving = blocking(move || arriving.write_chunk(&body).map(|()| arriving)).await?;
                    received_bytes.send_replace(Some(arriving.incoming().have()));
                }
                _ => {
                    return Err(interrupted(LinkError::Refused(
                        "the peer sent an unexpected frame during a snapshot",
                    )));
                }
            }
        }

        let restored = blocking(move || arriving.finish()).await;
        if matches!(restored, Err(FailedTransfer(LinkError::Spool(SpoolError::NoMemory), _))) {
            tokio::time::sleep(PAUSE_FOR_MEMORY).await;
        }
        restored
    }
}

/// Decodes and validates the offer that starts a transfer. Returns its raft message and the ID of the
/// snapshot.
fn check_offer(
    (kind, body): (PeerFrameKind, Vec<u8>),
    sender: u64,
    shared: &SharedState,
) -> Result<(Message, SnapshotId), FailedTransfer> {
    let refuse = |why| FailedTransfer(LinkError::Refused(why), SnapshotRefusal::Damaged);
    if kind != PeerFrameKind::Offer {
        return Err(refuse("the peer started a snapshot transfer without an offer"));
    }
    let Offer { id, message } = Offer::decode(&body)?;
    let message = raft_message::decode(&message)
        .map_err(|error| FailedTransfer(LinkError::Io(error.to_string()), SnapshotRefusal::Damaged))?;
    let meta = message.get_snapshot().get_metadata();
    if message.from != sender || message.to != shared.member_id {
        return Err(refuse("the peer sent a snapshot with the wrong sender or recipient"));
    }
    let matches_offer = (meta.index, meta.term) == (id.index, id.term) && id.index > 0;
    if message.get_msg_type() != MessageType::MsgSnapshot || !matches_offer {
        return Err(refuse("the peer's snapshot offer does not match the raft message"));
    }
    if message.term < shared.leadership.borrow().0.term {
        return Err(FailedTransfer(
            LinkError::Refused("the peer offered a snapshot from an outdated term"),
            SnapshotRefusal::OldTerm,
        ));
    }
    Ok((message, id))
}

/// Reports the number of received bytes to the sender, whenever it grows and at least once a second.
async fn report_progress(
    writer: &mut (impl AsyncWrite + Unpin),
    mut received_bytes: watch::Receiver<Option<u64>>,
) -> Result<(), LinkError> {
    loop {
        let offset = *received_bytes.borrow_and_update();
        match offset {
            Some(offset) => send_frame(writer, PeerFrameKind::Have, &[&encode_have(offset)]).await?,
            None => send_frame(writer, PeerFrameKind::KeepAlive, &[]).await?,
        }
        if let Ok(Err(_)) = timeout(KEEP_ALIVE, received_bytes.changed()).await {
            return Ok(());
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SpoolError> + Send + 'static,
) -> Result<T, FailedTransfer> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done?),
        Err(error) => Err(FailedTransfer(LinkError::Io(error.to_string()), SnapshotRefusal::NoSpace)),
    }
}
