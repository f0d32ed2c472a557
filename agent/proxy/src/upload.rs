//! Streams a request body to the backend, enforces its size limit and records which side is at fault if it stops.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::request_body::RequestBody;

/// A request body on its way to a backend. The default is an empty body, which allocates nothing.
#[derive(Default)]
pub struct Upload {
    source: Option<(RequestBody, Arc<UploadProgress>)>,
    allowed_bytes: u64,
    /// Delays the first read, which sends "100 Continue" to the client.
    continue_wait: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

pub struct UploadProgress {
    /// The state of the upload and the time when it was entered.
    state: Mutex<(UploadState, Instant)>,
    continued: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UploadState {
    WaitingForContinue,
    WaitingForBackend,
    WaitingForClient,
    Complete,
    Failed(StatusCode),
}

impl Upload {
    /// With `continue_timeout`, the body is read only after [`UploadProgress::start`] or that long after the headers.
    pub fn new(body: RequestBody, max_bytes: Option<u64>, continue_timeout: Option<Duration>) -> Self {
        if body.is_end_stream() {
            return Self::default();
        }
        let state =
            continue_timeout.map_or(UploadState::WaitingForBackend, |_| UploadState::WaitingForContinue);
        let progress =
            Arc::new(UploadProgress { state: Mutex::new((state, Instant::now())), continued: Notify::new() });
        let continue_wait = continue_timeout.map(|limit| {
            let progress = progress.clone();
            Box::pin(async move { drop(tokio::time::timeout(limit, progress.continued.notified()).await) })
                as _
        });
        Self { source: Some((body, progress)), allowed_bytes: max_bytes.unwrap_or(u64::MAX), continue_wait }
    }

    pub fn progress(&self) -> Option<Arc<UploadProgress>> {
        self.source.as_ref().map(|it| it.1.clone())
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Self { source: Some((body, progress)), allowed_bytes, continue_wait } = self.get_mut() else {
            return Poll::Ready(None);
        };
        if let Some(wait) = continue_wait {
            ready!(wait.as_mut().poll(cx));
            *continue_wait = None;
        }
        let polled = Pin::new(&mut *body).poll_frame(cx);
        let state = match &polled {
            Poll::Pending => UploadState::WaitingForClient,
            Poll::Ready(None) => UploadState::Complete,
            Poll::Ready(Some(Err(_))) => UploadState::Failed(StatusCode::BAD_REQUEST),
            Poll::Ready(Some(Ok(frame))) => {
                match allowed_bytes.checked_sub(frame.data_ref().map_or(0, |it| it.len() as u64)) {
                    None => UploadState::Failed(StatusCode::PAYLOAD_TOO_LARGE),
                    Some(_)
                        if frame.is_trailers()
                            || body.is_end_stream()
                            || body.size_hint().exact() == Some(0) =>
                    {
                        UploadState::Complete
                    }
                    Some(rest) => {
                        *allowed_bytes = rest;
                        UploadState::WaitingForBackend
                    }
                }
            }
        };
        progress.set_state(state);
        if let UploadState::Failed(status) = state {
            return Poll::Ready(Some(Err(io::Error::other(status.to_string()))));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.source.as_ref().is_none_or(|it| it.0.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.source.as_ref().map_or(SizeHint::with_exact(0), |it| it.0.size_hint())
    }
}

impl UploadProgress {
    fn set_state(&self, state: UploadState) {
        let mut current = self.state.lock();
        if state == UploadState::WaitingForBackend || state != current.0 {
            *current = (state, Instant::now());
        }
    }

    /// Starts an upload that waits for "100 Continue".
    pub fn start(&self) {
        self.continued.notify_one();
    }

    pub fn awaits_continue(&self) -> bool {
        self.state.lock().0 == UploadState::WaitingForContinue
    }

    pub fn is_complete(&self) -> bool {
        self.state.lock().0 == UploadState::Complete
    }

    /// Returns since when the upload is complete, or waits for the backend to read it.
    pub fn awaits_backend_since(&self) -> Option<Instant> {
        let (state, since) = *self.state.lock();
        matches!(state, UploadState::Complete | UploadState::WaitingForBackend).then_some(since)
    }

    /// Returns the response status if the client caused the upload to fail.
    pub fn failure(&self) -> Option<StatusCode> {
        match self.state.lock().0 {
            UploadState::Failed(status) => Some(status),
            UploadState::WaitingForContinue
            | UploadState::WaitingForBackend
            | UploadState::WaitingForClient
            | UploadState::Complete => None,
        }
    }

    /// Returns the time left for the response headers in the current state, or the response status if it has run out.
    pub fn remaining_time(
        &self,
        sent_at: Instant,
        limit: Duration,
        stall: Duration,
    ) -> Result<Duration, StatusCode> {
        let (state, since) = *self.state.lock();
        let (allowed, status) = match state {
            UploadState::WaitingForClient => (stall, StatusCode::REQUEST_TIMEOUT),
            UploadState::WaitingForContinue | UploadState::WaitingForBackend => {
                (stall, StatusCode::GATEWAY_TIMEOUT)
            }
            UploadState::Complete => (limit, StatusCode::GATEWAY_TIMEOUT),
            UploadState::Failed(status) => return Err(status),
        };
        allowed.checked_sub(since.max(sent_at).elapsed()).ok_or(status)
    }
}
