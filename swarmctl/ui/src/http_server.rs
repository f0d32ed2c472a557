//! The dashboard's HTTP server, which listens on the loopback interface.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, REFRESH,
    SET_COOKIE, UPGRADE,
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use swarm_proto::v1::ObjectKind;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use crate::access::{AccessGuard, Authentication};
use crate::connection_owner::is_own_connection;
use crate::event_stream::stream_updates;
use crate::screens::{exact_match_url, render_suggestions};
use crate::shared_state::{Dashboard, TabState};
use crate::terminal::{self, Terminals};
use crate::view::{View, query_value};

const STYLE: &str = concat!(include_str!("../assets/style.css"), include_str!("../assets/applications.css"));
const SCRIPT: &str = include_str!("../assets/live.js");

const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

const MAX_CONNECTIONS: usize = 64;
/// The maximum size of a request body, which holds one command line.
const MAX_BODY_BYTES: usize = 64 << 10;
const MAX_QUEUED_EVENTS: usize = 16;

/// Allows only the dashboard's own files and inline style attributes, and forbids framing.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; style-src-attr 'unsafe-inline'; \
     img-src data:; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
/// The terminal page adds this directive, because xterm.js creates `style` elements and cannot give them a nonce.
const TERMINAL_DIRECTIVE: &str = "style-src-elem 'self' 'unsafe-inline'";

/// The referrer policy is `same-origin`, because with `no-referrer` browsers would not send the origin of the
/// dashboard's own forms.
const SECURITY_HEADERS: [(HeaderName, &str); 5] = [
    (http::header::X_FRAME_OPTIONS, "DENY"),
    (http::header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (http::header::REFERRER_POLICY, "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Accepts connections until the future is dropped.
pub async fn serve(
    listener: TcpListener,
    guard: Arc<AccessGuard>,
    site: Arc<Dashboard>,
    terminals: Arc<Terminals>,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(place) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, peer)) = listener.accept().await else {
            // The usual cause is too many open files, which is temporary.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            continue;
        };
        let (guard, site, terminals) = (Arc::clone(&guard), Arc::clone(&site), Arc::clone(&terminals));
        // Nagle's algorithm would delay the echo of a key in the terminal.
        let _ = stream.set_nodelay(true);
        let is_same_user = stream.local_addr().is_ok_and(|server| is_own_connection(peer, server));
        tokio::spawn(async move {
            let reply = service_fn(move |request| {
                let (guard, site, terminals) =
                    (Arc::clone(&guard), Arc::clone(&site), Arc::clone(&terminals));
                async move {
                    let forbidden = "Forbidden: this dashboard was started by another user.\n";
                    Ok::<_, Infallible>(match is_same_user {
                        true => handle_request(&guard, site, terminals, request).await,
                        false => text_response(StatusCode::FORBIDDEN, forbidden.to_owned()),
                    })
                }
            });
            let mut http = http1::Builder::new();
            let _ = http
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), reply)
                .with_upgrades()
                .await;
            drop(place);
        });
    }
}

async fn handle_request(
    guard: &AccessGuard,
    site: Arc<Dashboard>,
    terminals: Arc<Terminals>,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let mut response = match guard.authenticate(&head) {
        Err(reason) => text_response(StatusCode::FORBIDDEN, format!("Forbidden: {reason}.\n")),
        // Use `Refresh`, because the browser would not send the cookie after an HTTP redirect from another site.
        Ok(Authentication::UrlKey) => {
            let mut response = text_response(StatusCode::OK, "Opening the dashboard …\n");
            let cookie = HeaderValue::try_from(guard.cookie()).expect("digits and names");
            response.headers_mut().insert(SET_COOKIE, cookie);
            response.headers_mut().insert(REFRESH, HeaderValue::from_static("0; url=/"));
            response
        }
        Ok(Authentication::Cookie) => match terminal::task_in_path(head.uri.path()).map(str::to_owned) {
            Some(_) if head.method != Method::GET => method_not_allowed(Method::GET),
            Some(task) if head.headers.contains_key(UPGRADE) => {
                handle_terminal_socket(terminals, task, Request::from_parts(head, body))
            }
            Some(task) => handle_terminal_page(&site, &task).await,
            None => route(site, &head, body).await,
        },
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response.headers_mut().entry(CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(CONTENT_POLICY));
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

async fn route(site: Arc<Dashboard>, head: &http::request::Parts, body: Incoming) -> Response<Body> {
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    match (&head.method, path) {
        (&Method::POST, "/run") => handle_run(&site, body).await,
        (&Method::GET, "/run") => method_not_allowed(Method::POST),
        (&Method::GET, "/style.css") => file_response(CSS, STYLE),
        (&Method::GET, "/live.js") => file_response(JAVASCRIPT, SCRIPT),
        (&Method::GET, "/terminal.css") => file_response(CSS, terminal::STYLE),
        (&Method::GET, "/terminal.js") => file_response(JAVASCRIPT, terminal::SCRIPT),
        (&Method::GET, "/xterm.css") => file_response(CSS, terminal::XTERM_STYLE),
        (&Method::GET, "/xterm.js") => file_response(JAVASCRIPT, terminal::XTERM_SCRIPT),
        (&Method::GET, "/find") => handle_search(&site, query).await,
        (&Method::GET, _) => match path.strip_prefix("/live") {
            Some(path) => handle_event_stream(site, path, query),
            None => handle_page(&site, path, query).await,
        },
        _ => method_not_allowed(Method::GET),
    }
}

async fn handle_run(site: &Dashboard, body: Incoming) -> Response<Body> {
    let Ok(body) = Limited::new(body, MAX_BODY_BYTES).collect().await else {
        return text_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "cannot run: the command is too long or was not fully received\n",
        );
    };
    let form = body.to_bytes();
    let line = query_value(&String::from_utf8_lossy(&form), "run").unwrap_or_default();
    text_response(StatusCode::OK, site.runner.run(&line).await + "\n")
}

async fn handle_search(site: &Dashboard, query: &str) -> Response<Body> {
    let search_text = query_value(query, "q").unwrap_or_default();
    let snapshot = site.cluster.snapshot().await;
    let found = site.find(&snapshot, &search_text).await;
    if query_value(query, "list").is_some() {
        return html_response(StatusCode::OK, render_suggestions(&found).into_string());
    }
    let Some(place) =
        exact_match_url(&found, &search_text).and_then(|place| HeaderValue::try_from(place).ok())
    else {
        return html_response(
            StatusCode::OK,
            site.render_search(&snapshot, &search_text, &found).html.into_string(),
        );
    };
    let mut response = text_response(StatusCode::SEE_OTHER, "");
    response.headers_mut().insert(LOCATION, place);
    response
}

async fn handle_page(site: &Dashboard, path: &str, query: &str) -> Response<Body> {
    let Some(view) = View::parse(path, query) else {
        return text_response(StatusCode::NOT_FOUND, "Page not found. The dashboard is at /\n");
    };
    let snapshot = site.cluster.snapshot().await;
    html_response(
        StatusCode::OK,
        site.render_page(&view, &snapshot, &mut TabState::default()).await.html.into_string(),
    )
}

fn handle_event_stream(site: Arc<Dashboard>, path: &str, query: &str) -> Response<Body> {
    let Some(view) = View::parse(path, query) else {
        return text_response(StatusCode::NOT_FOUND, "Page not found.\n");
    };
    let (sender, events) = mpsc::channel(MAX_QUEUED_EVENTS);
    let evicted = site.register_stream();
    tokio::spawn(stream_updates(site, view, sender, evicted));
    let frames = ReceiverStream::new(events).map(|event| Ok(Frame::data(event)));
    build_response(StatusCode::OK, "text/event-stream", StreamBody::new(frames).boxed_unsync())
}

async fn handle_terminal_page(site: &Dashboard, task: &str) -> Response<Body> {
    let subject = site.cluster.explain(ObjectKind::Task, task).await.ok().and_then(|it| it.subject);
    let name = subject.as_ref().map_or(task, |subject| subject.name.as_str());
    let page = terminal::render_page(&site.name, site.access_level, task, name);
    let mut response = html_response(StatusCode::OK, page.into_string());
    let policy =
        HeaderValue::try_from(format!("{CONTENT_POLICY}; {TERMINAL_DIRECTIVE}")).expect("ASCII text");
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    response
}

fn handle_terminal_socket(
    terminals: Arc<Terminals>,
    task: String,
    request: Request<Incoming>,
) -> Response<Body> {
    let value = |key| query_value(request.uri().query().unwrap_or_default(), key).unwrap_or_default();
    let Some(size) = terminal::parse_size(&value("columns"), &value("rows")) else {
        return text_response(StatusCode::BAD_REQUEST, "Invalid terminal size.\n");
    };
    match create_response_with_body(&request, Body::default) {
        Ok(response) => {
            tokio::spawn(terminals.serve(hyper::upgrade::on(request), task, size));
            response
        }
        Err(error) => text_response(StatusCode::BAD_REQUEST, format!("Invalid handshake: {error}.\n")),
    }
}

fn method_not_allowed(method: Method) -> Response<Body> {
    let mut response =
        text_response(StatusCode::METHOD_NOT_ALLOWED, format!("Method not allowed: use {method}.\n"));
    response.headers_mut().insert(ALLOW, HeaderValue::try_from(method.as_str()).expect("a word"));
    response
}

fn file_response(kind: &'static str, content: &'static str) -> Response<Body> {
    build_response(StatusCode::OK, kind, Full::from(content).boxed_unsync())
}

fn html_response(status: StatusCode, content: String) -> Response<Body> {
    build_response(status, "text/html; charset=utf-8", Full::from(content).boxed_unsync())
}

fn text_response(status: StatusCode, content: impl Into<Bytes>) -> Response<Body> {
    build_response(status, "text/plain; charset=utf-8", Full::new(content.into()).boxed_unsync())
}

fn build_response(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
