//! Serves one request: validates and routes it, applies the route's rules, and responds or forwards it to a backend.

mod access;
mod affinity;
mod forward_auth;
mod redirect;
mod response;
mod upgrade;

mod caching;
mod deadlines;
mod failover;
mod forward;
mod headers;
mod wake;

mod attempt;
mod compression;
mod download;
mod record;

use std::sync::Arc;

use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Body;

use self::download::BodySource;
pub use self::download::ResponseBody;
use self::forward::ForwardTarget;
use self::record::RequestRecord;
use self::response::{LocalAnswer, ResponseEdits, not_awake_response, text_response};
use self::upgrade::UpgradeOffer;
use crate::client::Client;
use crate::interim::InterimSender;
use crate::request_body::{RequestBody, expects_continue};
use crate::routing::Route;
use crate::upload::Upload;

const ACME_CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";

pub async fn serve(
    request: Request<RequestBody>,
    client: Arc<Client>,
    interim: Option<InterimSender>,
) -> Response<ResponseBody> {
    let version = request.version();
    let (mut record, mut edits) = (RequestRecord::new(client, &request), ResponseEdits::default());
    let mut response = match handle(request, &mut record, &mut edits, interim).await {
        Ok(response) => response,
        Err(LocalAnswer::Response(response)) => *response,
        Err(LocalAnswer::NotAwake(reason)) => {
            record.is_proxy_error = true;
            not_awake_response(reason)
        }
        Err(LocalAnswer::Status(status)) => {
            record.is_proxy_error = status.is_server_error();
            text_response(status, format!("{status}\n"))
        }
    };
    edits.apply(&mut response, &record);
    record.record_response(&response);
    *response.version_mut() = Version::HTTP_11;
    if let Some(upgrades) = record.upgrades.take() {
        tokio::spawn(upgrade::relay(upgrades, record));
        return response.map(|_| ResponseBody::empty());
    }
    // A client that got no "100 Continue" may or may not send its body, so the next request's start is unknown.
    let must_close =
        || record.client.is_draining() || record.upload.as_ref().is_some_and(|it| it.awaits_continue());
    if version < Version::HTTP_2 && must_close() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response.map(|content| ResponseBody::new(content, record))
}

/// Returns the backend's response, or the answer of the first step that ends the request.
async fn handle(
    mut request: Request<RequestBody>,
    record: &mut RequestRecord,
    edits: &mut ResponseEdits,
    interim: Option<InterimSender>,
) -> Result<Response<BodySource>, LocalAnswer> {
    let route = find_route(&request, record)?;
    *edits = ResponseEdits::new(&request, &route);
    redirect::to_https(&request, &route, record)?;
    access::check_client(&request, &route, record)?;

    let upgrade = UpgradeOffer::take(&mut request, &route);
    headers::prepare_request(request.headers_mut(), &route, record);
    if route.rules.spec.basic_auth.is_some() {
        access::check_password(request.headers_mut(), &route, record).await?;
    }
    if let Some(auth) = &route.rules.forward_auth {
        edits.session_cookies = Box::pin(forward_auth::check(&mut request, auth, record)).await?;
    }
    redirect::by_rule(&request, &route, record)?;
    if route.spec.max_body_bytes.is_some_and(|it| request.body().size_hint().lower() > it) {
        return Err(StatusCode::PAYLOAD_TOO_LARGE.into());
    }
    let limits = &record.client.shared.limits;
    let permit = route.meter.request_quota.acquire(limits.requests_per_route);
    record.permit = Some(permit.ok_or(StatusCode::SERVICE_UNAVAILABLE)?);

    let affinity = affinity::read(&request, &route, &record.origin, edits);
    let target = ForwardTarget {
        authority: route
            .rules
            .host
            .clone()
            .or_else(|| record.authority.clone())
            .ok_or(StatusCode::BAD_REQUEST)?,
        path: headers::backend_path(request.uri(), &route).ok_or(StatusCode::BAD_REQUEST)?,
        affinity,
        interim,
    };
    route.rules.request_headers.apply(request.headers_mut(), |_| true);
    if let Some(offer) = &upgrade {
        offer.set_headers(request.headers_mut());
    }
    // hyper does not report the interim responses of HTTP/2 backends, so those get the body at once.
    let waits =
        !route.spec.h2c && request.version() != Version::HTTP_10 && expects_continue(request.headers());
    if !waits {
        request.headers_mut().remove(EXPECT);
    }
    let continue_timeout = waits.then_some(limits.continue_timeout);
    let request = request.map(|body| Upload::new(body, route.spec.max_body_bytes, continue_timeout));
    record.upload = request.body().progress();

    let mut response = forward::forward(request, &target, route.clone(), record).await?;

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        record.upgrades = Some(upgrade.ok_or(StatusCode::BAD_GATEWAY)?.accept(&mut response)?);
    } else {
        headers::prepare_response(response.headers_mut())?;
    }
    edits.affinity_cookies.extend(affinity::task_cookie(affinity, &route, record));
    Ok(BodySource::of_backend(response))
}

fn find_route(request: &Request<RequestBody>, record: &mut RequestRecord) -> Result<Arc<Route>, LocalAnswer> {
    if request.method() == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED.into());
    }
    let path = request.uri().path();
    if !path.starts_with('/') || !headers::has_unambiguous_framing(request.headers()) {
        return Err(StatusCode::BAD_REQUEST.into());
    }
    let host = record.authority.as_ref().and_then(headers::host_name).ok_or(StatusCode::BAD_REQUEST)?;
    let routing = record.client.shared.routing.load();
    if let Some(key_authorization) =
        path.strip_prefix(ACME_CHALLENGE_PREFIX).and_then(|it| routing.acme_challenges.get(it))
    {
        return Err(text_response(StatusCode::OK, key_authorization.clone()).into());
    }
    let route = routing.resolve(&host, path)?;
    Ok(record.route.insert(route.clone()).clone())
}
