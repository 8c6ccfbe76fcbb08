//! Reads and writes the length-prefixed frames of the peer protocol ([`crate::wire::peer`]), with timeouts.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::dial::LinkError;
use super::{IO_TIMEOUT, WRITE_BUFFER};
use crate::wire::peer::{self, FRAME_HEADER_BYTES, PeerFrameKind};

/// The memory that a frame's header alone can reserve. The buffer of a larger frame grows as its data
/// arrives.
const MAX_RESERVED_BYTES: usize = 2 << 20;

/// Reads the next frame; `None` if the other side has closed the connection before it.
///
/// # Errors
/// Returns [`LinkError`], including [`LinkError::Timeout`] if no data arrives for [`IO_TIMEOUT`].
pub(super) async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<(PeerFrameKind, Vec<u8>)>, LinkError> {
    let mut head = [0; FRAME_HEADER_BYTES];
    match with_timeout(IO_TIMEOUT, stream.read_exact(&mut head)).await {
        Err(LinkError::Closed) => return Ok(None),
        read => read?,
    };
    let (kind, length) = peer::parse_frame_header(head)?;
    let mut body = Vec::with_capacity(length.min(MAX_RESERVED_BYTES));
    let mut rest = stream.take(u64::try_from(length).unwrap_or(u64::MAX));
    while body.len() < length {
        if with_timeout(IO_TIMEOUT, rest.read_buf(&mut body)).await? == 0 {
            return Err(LinkError::Io("the connection ended in the middle of a frame".to_owned()));
        }
    }
    Ok(Some((kind, body)))
}

/// Writes a frame whose body comes in parts; it may still be in a buffer afterwards.
///
/// # Errors
/// Returns [`LinkError`], including [`LinkError::Timeout`] if the peer accepts no data for [`IO_TIMEOUT`].
async fn write_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: PeerFrameKind,
    parts: &[&[u8]],
) -> Result<(), LinkError> {
    let length = parts.iter().map(|part| part.len()).sum();
    with_timeout(IO_TIMEOUT, stream.write_all(&peer::frame_header(kind, length)?)).await?;
    // The timeout applies to each piece, so a large frame may take longer as long as it makes progress.
    for piece in parts.iter().flat_map(|part| part.chunks(WRITE_BUFFER)) {
        with_timeout(IO_TIMEOUT, stream.write_all(piece)).await?;
    }
    Ok(())
}

/// Writes a frame and flushes it.
///
/// # Errors
/// Returns [`LinkError`].
pub(super) async fn send_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: PeerFrameKind,
    parts: &[&[u8]],
) -> Result<(), LinkError> {
    write_frame(stream, kind, parts).await?;
    flush(stream).await
}

/// Flushes the stream's buffer.
///
/// # Errors
/// Returns [`LinkError`].
async fn flush(stream: &mut (impl AsyncWrite + Unpin)) -> Result<(), LinkError> {
    with_timeout(IO_TIMEOUT, stream.flush()).await
}

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> Result<T, LinkError> {
    match timeout(limit, work).await {
        Err(_) => Err(LinkError::Timeout(limit)),
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Err(LinkError::Closed),
        Ok(done) => Ok(done?),
    }
}
