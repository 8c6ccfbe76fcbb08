//! Combines the small writes of an HTTP/2 connection into one system call.
//!
//! `h2` writes and flushes after each `DATA` frame of 256 bytes or more. Without this module, each such
//! response would be a separate TCP segment and TLS record, and its trailers another one.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum size of a batch, which is as much as rustls buffers. A larger write is not copied.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// A stream that ignores flushes. [`with_batched_writes`] flushes it instead.
pub(super) struct BatchedStream<S>(Arc<Mutex<Batch<S>>>);

struct Batch<S> {
    stream: S,
    /// The bytes that have not been written to `stream` yet.
    unsent: BytesMut,
    needs_flush: bool,
}

/// Runs the future that `serve` creates, and sends what it has written whenever it waits. The future must
/// shut the stream down before it ends, or its last writes are lost.
///
/// # Errors
/// Fails if the connection breaks while a batch is sent.
pub(super) async fn with_batched_writes<S: AsyncWrite + Unpin, F: Future>(
    stream: S,
    serve: impl FnOnce(BatchedStream<S>) -> F,
) -> io::Result<F::Output> {
    let batch = Arc::new(Mutex::new(Batch { stream, unsent: BytesMut::new(), needs_flush: false }));
    let mut serving = pin!(serve(BatchedStream(Arc::clone(&batch))));

    poll_fn(|cx| {
        if let Poll::Ready(output) = serving.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        ready!(batch.lock().poll_flush(cx))?;
        Poll::Pending
    })
    .await
}

impl<S: AsyncWrite + Unpin> Batch<S> {
    fn poll_write(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.needs_flush = true;

        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.unsent.len() + length > MAX_BATCH_BYTES {
            ready!(self.poll_send(cx))?;
        }
        if length > MAX_BATCH_BYTES {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        }

        self.unsent.reserve(length);
        for slice in slices {
            self.unsent.extend_from_slice(slice);
        }
        Poll::Ready(Ok(length))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.needs_flush {
            return Poll::Ready(Ok(()));
        }

        ready!(self.poll_send(cx))?;
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.needs_flush = false;

        // Frees the buffer, because connections are long-lived.
        self.unsent = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = self.0.lock();
        ready!(batch.poll_flush(cx))?;
        Pin::new(&mut batch.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_are_sent_together_when_the_server_waits() {
        let (server, mut client) = duplex(MAX_BATCH_BYTES);
        let mut received = [0; 16];

        let serving = with_batched_writes(server, async |mut stream| {
            for response in [b"one", b"two"] {
                stream.write_all(response).await.unwrap();
                stream.flush().await.unwrap();
            }
            assert!(client.read(&mut received).now_or_never().is_none());
            pending::<()>().await;
        });
        assert!(serving.now_or_never().is_none());

        let length = client.read(&mut received).await.unwrap();
        assert_eq!(&received[..length], b"onetwo");
    }

    #[tokio::test]
    async fn a_slow_client_gets_writes_of_all_sizes_in_order() {
        let (server, mut client) = duplex(1000);
        let sizes = [1, MAX_BATCH_BYTES - 1, 1, MAX_BATCH_BYTES + 1, 300, 3 * MAX_BATCH_BYTES, 7];
        let writes: Vec<Vec<u8>> = sizes.into_iter().zip(0..).map(|(size, byte)| vec![byte; size]).collect();

        let serving = with_batched_writes(server, async |mut stream| {
            for bytes in &writes {
                stream.write_all(bytes).await.unwrap();
                assert!(stream.0.lock().unsent.len() <= MAX_BATCH_BYTES);
            }
            stream.shutdown().await.unwrap();
        });
        let mut received = Vec::new();
        tokio::try_join!(serving, client.read_to_end(&mut received)).unwrap();

        assert_eq!(received, writes.concat());
    }

    #[tokio::test]
    async fn a_failed_batch_ends_the_connection() {
        let (server, _) = duplex(1000);

        let serving = with_batched_writes(server, async |mut stream| {
            stream.write_all(b"response").await.unwrap();
            pending::<()>().await;
        });

        assert_eq!(serving.await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
