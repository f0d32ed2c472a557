//! Builds the proxy's own responses, and applies a route's rules to every response.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, EXPIRES, RETRY_AFTER, SET_COOKIE};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};

use super::caching::{self, RequestKind};
use super::compression::{self, Encoding};
use super::download::BodySource;
use super::record::RequestRecord;
use crate::origin::Scheme;
use crate::routing::Route;

/// The answer to a request that does not get its application's response.
pub enum LocalAnswer {
    Status(StatusCode),
    /// A 503 for a sleeping service, with the reason why the request is not held any longer.
    NotAwake(&'static str),
    Response(Box<Response<BodySource>>),
}

impl LocalAnswer {
    pub fn with_header(status: StatusCode, name: HeaderName, value: HeaderValue) -> Self {
        let body = if status.is_redirection() { String::new() } else { format!("{status}\n") };
        let mut response = text_response(status, body);
        response.headers_mut().insert(name, value);
        response.into()
    }
}

impl From<StatusCode> for LocalAnswer {
    fn from(status: StatusCode) -> Self {
        Self::Status(status)
    }
}

impl From<Response<BodySource>> for LocalAnswer {
    fn from(response: Response<BodySource>) -> Self {
        Self::Response(Box::new(response))
    }
}

pub fn text_response(status: StatusCode, body: String) -> Response<BodySource> {
    let mut response = Response::new(BodySource::Local(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub fn not_awake_response(reason: &str) -> Response<BodySource> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let mut response = text_response(status, format!("{status}\nThe service is not awake yet: {reason}.\n"));
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("5"));
    response
}

/// The changes to a response that depend on its request.
#[derive(Default)]
pub struct ResponseEdits {
    allowed_origin: Option<HeaderValue>,
    encoding: Option<Encoding>,
    /// Set for routes that may add `affinity_cookies`.
    pub request_kind: Option<RequestKind>,
    /// The cookies for the canary bucket and the sticky task. A response for shared caches does not get them.
    pub affinity_cookies: Vec<HeaderValue>,
    /// The cookies of forward authentication. They make the response private.
    pub session_cookies: Vec<HeaderValue>,
}

impl ResponseEdits {
    pub fn new<B>(request: &Request<B>, route: &Route) -> Self {
        Self {
            allowed_origin: route.rules.cors.as_ref().and_then(|it| it.allowed_origin(request.headers())),
            encoding: route.rules.spec.compress.then(|| Encoding::negotiate(request)).flatten(),
            ..Self::default()
        }
    }

    pub fn apply(self, response: &mut Response<BodySource>, record: &RequestRecord) {
        let Some(rules) = record.route.as_ref().map(|it| &it.rules) else { return };
        let (status, headers) = (response.status(), response.headers_mut());
        if let Some((name, value)) = rules.hsts.as_ref().filter(|_| record.origin.scheme == Scheme::Https) {
            headers.insert(name, value.clone());
        }
        // A lifetime that is meant for the application's content must not make caches keep an error or a login redirect.
        let is_content = record.backend.is_some() && !status.is_server_error();
        rules.response_headers.apply(headers, |name| is_content || !matches!(*name, CACHE_CONTROL | EXPIRES));
        if let Some(cors) = &rules.cors {
            cors.apply(self.allowed_origin, headers);
        }
        if !self.session_cookies.is_empty() {
            caching::make_private(headers);
        }
        let mut cookies = self.session_cookies;
        if let Some(kind) =
            self.request_kind.filter(|_| !record.is_proxy_error && !self.affinity_cookies.is_empty())
            && caching::prepare_for_cookie(kind, status, headers, jiff::Timestamp::now())
        {
            cookies.extend(self.affinity_cookies);
        }
        for cookie in cookies {
            headers.append(SET_COOKIE, cookie);
        }
        if rules.spec.compress {
            compression::apply(self.encoding, response, &record.client.shared.compression_quota);
        }
    }
}
