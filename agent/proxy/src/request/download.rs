//! Streams a response body to the client without buffering. The request is in flight until this body is dropped.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::compression::Compressor;
use super::record::RequestRecord;

pub type Polled = Poll<Option<io::Result<Frame<Bytes>>>>;

pub enum BodySource {
    Local(Bytes),
    Backend(Incoming),
    Compressed(Box<Compressor>),
}

impl BodySource {
    pub fn of_backend(response: Response<Incoming>) -> Response<Self> {
        response.map(Self::Backend)
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Polled {
        match self {
            Self::Local(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Local(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Backend(body) => Pin::new(body).poll_frame(cx).map_err(io::Error::other),
            Self::Compressed(compressor) => compressor.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Local(bytes) => bytes.is_empty(),
            Self::Backend(body) => body.is_end_stream(),
            Self::Compressed(_) => false,
        }
    }

    pub fn size_hint(&self) -> SizeHint {
        match self {
            Self::Local(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Backend(body) => body.size_hint(),
            Self::Compressed(_) => SizeHint::new(),
        }
    }
}

pub struct ResponseBody {
    content: BodySource,
    record: Option<RequestRecord>,
    /// Whether this body is counted in the client's `unread_responses`.
    is_unread: bool,
}

impl ResponseBody {
    pub(super) fn new(content: BodySource, mut record: RequestRecord) -> Self {
        record.is_incomplete = record.expects_body() && !content.is_end_stream();
        let mut download = Self { content, record: Some(record), is_unread: false };
        download.set_unread(true);
        download
    }

    pub fn empty() -> Self {
        Self { content: BodySource::Local(Bytes::new()), record: None, is_unread: false }
    }

    /// Whether the request's body was forwarded to its end.
    pub fn is_upload_complete(&self) -> bool {
        self.record.as_ref().and_then(|it| it.upload.as_ref()).is_some_and(|it| it.is_complete())
    }

    /// Records whether the body waits for the client. hyper polls for the next frame only when it has buffer space.
    fn set_unread(&mut self, unread: bool) {
        let Some(record) = &self.record else { return };
        match (std::mem::replace(&mut self.is_unread, unread), unread) {
            (false, true) => record.client.unread_responses.fetch_add(1, Relaxed),
            (true, false) => record.client.unread_responses.fetch_sub(1, Relaxed),
            (false, false) | (true, true) => 0,
        };
        if unread {
            record.client.progress_counter.fetch_add(1, Relaxed);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let polled = self.content.poll_frame(cx);
        self.set_unread(polled.is_ready());
        if let (Self { record: Some(record), content, .. }, Poll::Ready(next)) = (self.get_mut(), &polled) {
            match next {
                Some(Ok(frame)) => {
                    record.record_frame(frame);
                    record.is_incomplete = !(frame.is_trailers()
                        || content.size_hint().exact() == Some(0)
                        || content.is_end_stream());
                }
                Some(Err(_)) => record.record_body_error(),
                None => record.is_incomplete = false,
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.set_unread(false);
    }
}
