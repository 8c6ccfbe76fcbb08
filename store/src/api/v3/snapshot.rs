//! Implements `Maintenance.Snapshot`, which streams a backup to a client. The backup is generated while it is
//! sent, from a point-in-time copy of the state.

use std::io::{self, Write};

use bytes::Bytes;
use etcd_proto::etcdserverpb::SnapshotResponse;
use futures_util::stream::unfold;
use tokio::sync::mpsc::{Sender, channel};

use super::caller::Caller;
use super::messages::{EncodedResponses, encode};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::storage::backup;

pub(super) const PATH: &str = "/etcdserverpb.Maintenance/Snapshot";
/// The version of etcd whose database format a backup has, whatever version the member reports.
const FORMAT_VERSION: &str = "3.5.0";
/// The number of backup bytes in each response.
const CHUNK_BYTES: usize = 64 << 10;
/// The number of responses that are buffered ahead of the client.
const BUFFERED_CHUNKS: usize = 4;

/// Streams a backup. Generating it stops if the stream ends.
pub(super) fn snapshot(caller: &Caller) -> Result<EncodedResponses, GrpcStatus> {
    let permit = caller.take_stream()?;
    let (sender, receiver) = channel(BUFFERED_CHUNKS);
    let shared = std::sync::Arc::clone(caller.shared());
    tokio::task::spawn_blocking(move || {
        let timer = shared.metrics.disk.backups.start_timer();
        let state = shared.machine.read().freeze_whole();
        let mut writer = ChunkWriter { sender: sender.clone(), chunk: Vec::new(), left: 0 };
        let sent = backup::write(&state, |bytes, writer| writer.left = bytes, &mut writer);
        timer.stop_and_record();
        if let Err(error) = sent {
            let _ = sender
                .blocking_send(Err(GrpcStatus::new(GrpcCode::Internal, format!("etcdserver: {error}"))));
        }
    });
    Ok(Box::pin(unfold((receiver, permit), |(mut receiver, permit)| async move {
        Some((receiver.recv().await?, (receiver, permit)))
    })))
}

/// A writer that sends its input to the client in chunks.
struct ChunkWriter {
    sender: Sender<Result<Bytes, GrpcStatus>>,
    chunk: Vec<u8>,
    /// Bytes of the database that have not been sent.
    left: u64,
}

impl ChunkWriter {
    fn send(&mut self) -> io::Result<()> {
        self.left = self.left.saturating_sub(self.chunk.len() as u64);
        let blob = std::mem::take(&mut self.chunk).into();
        let version = FORMAT_VERSION.to_owned();
        let response = SnapshotResponse { header: None, blob, remaining_bytes: self.left, version };
        // This fails when the client has disconnected.
        self.sender.blocking_send(Ok(encode(&response))).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for &mut ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.send()?;
        }
        Ok(taken)
    }

    /// Ends the database. Its checksum follows in a separate message, as etcd's clients expect.
    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() { Ok(()) } else { self.send() }
    }
}
