//! Gives the request bodies of HTTP/1 (hyper) and HTTP/2 (`h2`) one type.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::Request;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::CONTENT_LENGTH;

/// The reason why a request body could not be read.
pub(super) type BodyError = Box<dyn Error + Send + Sync>;

/// A request body as the HTTP library delivers it.
pub(super) enum BodySource {
    Http1(Incoming),
    Http2 {
        stream: RecvStream,
        /// The number of unread bytes, if the client has declared a length.
        remaining: Option<u64>,
    },
}

impl BodySource {
    pub(super) fn from_http2(request: Request<RecvStream>) -> Request<BodySource> {
        let remaining =
            request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        request.map(|stream| BodySource::Http2 { stream, remaining })
    }
}

impl Body for BodySource {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            BodySource::Http1(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            BodySource::Http2 { stream, remaining } => {
                let Some(data) = ready!(stream.poll_data(cx)?) else { return Poll::Ready(None) };
                stream.flow_control().release_capacity(data.len())?;
                *remaining = remaining.map(|bytes| bytes.saturating_sub(data.len() as u64));
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            BodySource::Http1(body) => body.is_end_stream(),
            BodySource::Http2 { stream, .. } => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            BodySource::Http1(body) => body.size_hint(),
            BodySource::Http2 { remaining, .. } => {
                remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
            }
        }
    }
}
