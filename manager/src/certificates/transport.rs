//! The HTTPS client for ACME. Unlike the library's client, it limits the size and the duration of responses.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder};
use serde::de::DeserializeOwned;

use super::error::AcmeError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of an ACME response. The largest valid response is a certificate chain of a few KiB.
const MAX_BODY_BYTES: usize = 64 << 10;
/// The size limit of a `Location` header, because account and order URLs are stored in the cluster state.
const MAX_LOCATION_BYTES: usize = 2_048;
/// The cap on `Retry-After`. Let's Encrypt's week-long rate limits refill gradually, so waiting less suffices.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(48);

pub(super) fn account_builder(roots: Option<&str>) -> Result<AccountBuilder, Error> {
    Ok(Account::builder_with_http(Box::new(Transport(https_client(roots)?))))
}

/// Fetches a JSON document that needs no account. Also returns the response's headers.
pub(super) async fn get_json<T: DeserializeOwned>(
    client: &Client,
    url: &str,
) -> Result<(T, HeaderMap), Error> {
    let mut response = client.get(url).send().await.map_err(transport_error)?;
    let body = read_body(&mut response, MAX_BODY_BYTES).await?;
    check_status(&Method::GET, response.status(), &body)?;
    Ok((serde_json::from_slice(&body)?, std::mem::take(response.headers_mut())))
}

pub(super) async fn read_body(response: &mut reqwest::Response, max_bytes: usize) -> Result<Vec<u8>, Error> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
        if body.len() + chunk.len() > max_bytes {
            return Err(invalid_response(format!("the response exceeds the limit of {max_bytes} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Returns a builder for clients that have timeouts and follow no redirects.
pub(super) fn client_builder() -> ClientBuilder {
    swarm_tls::install_provider();
    Client::builder()
        .user_agent(concat!("swarmd/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
}

/// Creates a client for the CA. `roots`, if present, replace the system's root certificates.
pub(super) fn https_client(roots: Option<&str>) -> Result<Client, Error> {
    let mut client = client_builder().https_only(true);
    if let Some(roots) = roots {
        client =
            client.tls_certs_only(Certificate::from_pem_bundle(roots.as_bytes()).map_err(transport_error)?);
    }
    client.build().map_err(transport_error)
}

struct Transport(Client);

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        Box::pin(send(self.0.clone(), request))
    }
}

async fn send(client: Client, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
    let (head, body) = request.into_parts();
    let method = head.method.clone();
    let Ok(body) = body.collect().await;
    let request =
        reqwest::Request::try_from(Request::from_parts(head, body.to_bytes())).map_err(transport_error)?;
    let mut response = client.execute(request).await.map_err(transport_error)?;
    if response.headers().get(http::header::LOCATION).is_some_and(|url| url.len() > MAX_LOCATION_BYTES) {
        return Err(invalid_response(format!(
            "the Location header exceeds the limit of {MAX_LOCATION_BYTES} bytes"
        )));
    }
    let body = read_body(&mut response, MAX_BODY_BYTES).await?;
    check_status(&method, response.status(), &body)
        .map_err(|error| with_retry_after(error, response.headers()))?;
    let (mut parts, ()) = Response::new(()).into_parts();
    parts.status = response.status();
    parts.headers = std::mem::take(response.headers_mut());
    Ok(BytesResponse { parts, body: Box::new(Bytes::from(body)) })
}

/// Converts an HTTP error, because the ACME library drops the status and expects a problem document as the body.
fn check_status(method: &Method, status: StatusCode, body: &[u8]) -> Result<(), Error> {
    if status.is_success() {
        return Ok(());
    }
    // Only POST errors are ACME problems. A 404 for the directory or a nonce must not look like a missing order.
    if *method != Method::POST {
        return Err(invalid_response(format!("the server returned HTTP {status}")));
    }
    let problem = match serde_json::from_slice::<Problem>(body) {
        // Pass a 400 through to the ACME library, which must see a `badNonce` error in order to retry.
        Ok(_) if status == StatusCode::BAD_REQUEST => return Ok(()),
        Ok(problem) => problem,
        Err(_) => Problem { r#type: None, detail: None, status: None, subproblems: Vec::new() },
    };
    let detail = problem.detail.or_else(|| Some(format!("HTTP {status}")));
    Err(Error::Api(Problem { status: Some(status.as_u16()), detail, ..problem }))
}

/// Adds `Retry-After` to a 429 or 503 error. The library's error has no field for it, so it wraps an [`AcmeError`].
fn with_retry_after(error: Error, headers: &HeaderMap) -> Error {
    match (error, swarm_image::retry_after(headers, MAX_RETRY_AFTER)) {
        (Error::Api(problem), Some(wait)) if matches!(problem.status, Some(429 | 503)) => {
            Error::Other(Box::new(AcmeError::Deferred(problem, wait)))
        }
        (error, _) => error,
    }
}

fn transport_error(error: reqwest::Error) -> Error {
    Error::Other(Box::new(error))
}

fn invalid_response(text: String) -> Error {
    Error::Other(text.into())
}

#[cfg(test)]
mod tests {
    use http::header::{DATE, RETRY_AFTER};

    use super::*;

    #[test]
    fn retry_after_is_read_in_both_forms_and_bounded() {
        let wait = |value: &str| {
            let error = check_status(&Method::POST, StatusCode::TOO_MANY_REQUESTS, b"{}").unwrap_err();
            let headers = [(RETRY_AFTER, value), (DATE, "Thu, 01 Jan 1970 00:00:00 GMT")];
            let headers = HeaderMap::from_iter(headers.map(|(name, text)| (name, text.parse().unwrap())));
            match AcmeError::from(with_retry_after(error, &headers)) {
                AcmeError::Deferred(_, wait) => Some(wait.as_secs()),
                AcmeError::Rejected(_) => None,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(wait("7200"), Some(7_200));
        assert_eq!(wait("Thu, 01 Jan 1970 01:00:00 GMT"), Some(3_600));
        assert_eq!(wait("18446744073709551615"), Some(48 * 3_600));
        assert_eq!(wait("soon"), None);
    }

    #[test]
    fn an_error_of_a_post_has_its_status_whatever_the_body() {
        let status = |method: Method, status: u16, body: &str| match check_status(
            &method,
            StatusCode::from_u16(status).unwrap(),
            body.as_bytes(),
        ) {
            Err(Error::Api(problem)) => problem.status,
            Ok(()) | Err(_) => None,
        };
        assert_eq!(status(Method::POST, 404, ""), Some(404));
        assert_eq!(status(Method::POST, 502, "<html>"), Some(502));
        assert_eq!(status(Method::POST, 429, r#"{"detail": "wait"}"#), Some(429));
        assert_eq!(status(Method::HEAD, 404, ""), None);
        assert!(check_status(&Method::POST, StatusCode::BAD_REQUEST, br#"{"type": "badNonce"}"#).is_ok());
    }
}
