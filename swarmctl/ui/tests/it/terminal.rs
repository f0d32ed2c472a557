//! Tests the terminal's WebSocket. Each test plays both the browser and the manager.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use swarm_model::OperatorRole;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use swarm_ui::{DashboardConfig, DashboardServer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Status, Streaming};
use tower::service_fn;

use crate::screens::Browser;

const PATH: &str = "/terminal/web.1?columns=100&rows=30";

type Socket = WebSocketStream<TcpStream>;

async fn bounded<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("timed out")
}

/// The manager's end of an `Exec` call.
struct ExecCall {
    requests: Streaming<v1::ToTask>,
    replies: mpsc::UnboundedSender<Result<v1::FromTask, Status>>,
}

impl ExecCall {
    /// Returns `None` once the dashboard has hung up.
    async fn receive(&mut self) -> Option<TaskRequest> {
        bounded(self.requests.message()).await.ok()??.message
    }

    fn reply(&self, reply: Result<TaskReply, Status>) {
        self.replies.send(reply.map(|it| v1::FromTask { message: Some(it) })).expect("the call is open");
    }
}

/// Starts a manager that passes each `Exec` call to `calls`, and supports nothing else.
async fn start_manager(calls: mpsc::UnboundedSender<ExecCall>) -> Channel {
    let exec = service_fn(move |request: tonic::Request<Streaming<v1::ToTask>>| {
        let (replies, stream) = mpsc::unbounded_channel();
        let _ = calls.send(ExecCall { requests: request.into_inner(), replies });
        std::future::ready(Ok::<_, Status>(tonic::Response::new(UnboundedReceiverStream::new(stream))))
    });
    let manager = service_fn(move |request: http::Request<tonic::body::Body>| {
        let exec = exec.clone();
        async move {
            let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::default());
            Ok::<_, Infallible>(match request.uri().path() {
                "/swarm.v1.TaskStreams/Exec" => grpc.streaming(exec, request).await,
                _ => Status::unimplemented("only Exec is supported").into_http(),
            })
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address");
    tokio::spawn(Server::builder().serve_with_incoming(manager, TcpListenerStream::new(listener)));
    Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy()
}

struct Fixture {
    browser: Browser,
    calls: mpsc::UnboundedReceiver<ExecCall>,
}

impl Fixture {
    async fn start() -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        let server = DashboardServer::listen(0).await.expect("a port");
        let url: http::Uri = server.url().parse().expect("a URL");
        tokio::spawn(server.serve(DashboardConfig {
            cluster: "prod".to_owned(),
            role: OperatorRole::Admin,
            api: swarm_client::Api::new(start_manager(sender).await),
            format_error: |status| status.message().to_owned(),
            program: "/bin/false".into(),
            cluster_args: Vec::new(),
            check_command: |_| Ok(()),
        }));
        let mut browser = Browser {
            host: url.authority().expect("a host").to_string(),
            cookie: String::new(),
            cookie_attributes: String::new(),
            cluster: watch::Sender::default(),
        };
        let head = browser.get(url.path_and_query().expect("a key").as_str()).await.head;
        let cookie = head.split_once("set-cookie: ").and_then(|(_, rest)| rest.split(';').next());
        browser.cookie = cookie.expect("a cookie").to_owned();
        Self { browser, calls }
    }

    /// Sends a browser's handshake, with one header replaced or removed. An error is the HTTP status.
    async fn connect(&self, path: &str, change: Option<(&'static str, Option<&str>)>) -> Result<Socket, u16> {
        let Browser { host, cookie, .. } = &self.browser;
        let mut request = format!("ws://{host}{path}").into_client_request().expect("a URL");
        let origin = format!("http://{host}");
        let headers = [("origin", Some(origin.as_str())), ("cookie", Some(cookie.as_str()))];
        for (name, value) in headers.into_iter().chain(change) {
            match value {
                Some(value) => request.headers_mut().insert(name, value.parse().expect("a header")),
                None => request.headers_mut().remove(name),
            };
        }
        let stream = TcpStream::connect(host).await.expect("it listens");
        match bounded(tokio_tungstenite::client_async(request, stream)).await {
            Ok((socket, _)) => Ok(socket),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Opens a terminal, and checks that the manager's next call is the one for this terminal.
    async fn open(&mut self) -> (Socket, ExecCall) {
        let socket = self.connect(PATH, None).await.expect("a WebSocket");
        let mut call = bounded(self.calls.recv()).await.expect("a call");
        let Some(TaskRequest::Begin(v1::BeginTaskStream { task, what: Some(What::Exec(command)) })) =
            call.receive().await
        else {
            panic!("the first message starts no command");
        };
        let size = v1::WindowSize { columns: 100, rows: 30 };
        assert_eq!((task.as_str(), command.stdin, command.terminal), ("web.1", true, Some(size)));
        (socket, call)
    }
}

async fn receive(socket: &mut Socket) -> Message {
    bounded(socket.next()).await.expect("an open socket").expect("a message")
}

#[tokio::test]
async fn only_the_pages_own_handshake_starts_a_shell() {
    let mut fixture = Fixture::start().await;
    let other = "/terminal/other.1?columns=1&rows=1";
    for change in [
        ("origin", None),
        ("origin", Some("null")),
        ("origin", Some("http://127.0.0.1:1")),
        ("cookie", None),
        ("host", Some("other.example")),
        ("sec-fetch-site", Some("same-site")),
    ] {
        assert_eq!(fixture.connect(other, Some(change)).await.err(), Some(403), "{change:?}");
    }
    for query in ["", "columns=0&rows=1", "columns=1&rows=65536"] {
        assert_eq!(fixture.connect(&format!("/terminal/other.1?{query}"), None).await.err(), Some(400));
    }
    assert_eq!(fixture.browser.get(other).await.status, 200);
    fixture.open().await;
    assert!(fixture.calls.is_empty());
}

#[tokio::test]
async fn only_the_terminal_page_allows_style_elements() {
    let browser = Fixture::start().await.browser;
    let policy = async |path: &str| {
        let head = browser.get(path).await.head;
        head.lines().find(|line| line.starts_with("content-security-policy")).expect("a policy").to_owned()
    };
    let strict = policy("/").await;
    assert_eq!(policy(PATH).await, format!("{strict}; style-src-elem 'self' 'unsafe-inline'"));
    for path in ["/terminal/", "/terminal.js", "/task/web.1"] {
        assert_eq!(policy(path).await, strict, "{path}");
    }
}

#[tokio::test]
async fn bytes_and_acknowledgements_are_relayed_unchanged() {
    let (mut socket, mut call) = Fixture::start().await.open().await;
    let bytes = Bytes::from_static(b"\x03\x1b[A\xc3");
    for (reply, expected) in [
        (TaskReply::Stdout(bytes.clone()), Message::Binary(bytes.clone())),
        (TaskReply::Taken(2), Message::text("taken 2")),
        (TaskReply::Notice("\x1b[31mstopped".to_owned()), Message::text("notice stopped")),
    ] {
        call.reply(Ok(reply));
        assert_eq!(receive(&mut socket).await, expected);
    }
    // The output is acknowledged last: only the browser does that, so a slow browser pauses the shell.
    for (message, expected) in [
        (Message::Binary(bytes.clone()), TaskRequest::Input(bytes)),
        (Message::text("resize 80 24"), TaskRequest::Resize(v1::WindowSize { columns: 80, rows: 24 })),
        (Message::text("taken 1"), TaskRequest::Taken(1)),
    ] {
        socket.send(message).await.expect("an open socket");
        assert_eq!(call.receive().await, Some(expected));
    }
}

#[tokio::test]
async fn the_browser_learns_why_a_shell_ended() {
    let mut fixture = Fixture::start().await;
    let not_started = |exit_code| {
        Some(Ok(TaskReply::Refused(v1::TaskStreamRefused { exit_code, reason: "no such user".to_owned() })))
    };
    for (reply, expected) in [
        (Some(Ok(TaskReply::Ended(v1::TaskCommandEnded { exit_code: 127 }))), "exited with code 127"),
        (not_started(127), "image has no shell"),
        (not_started(125), "Cannot start a shell: no such user"),
        (Some(Err(Status::permission_denied("needs the admin role"))), "needs the admin role"),
        (None, "exit code is unknown"),
    ] {
        let (mut socket, ExecCall { requests: _requests, replies }) = fixture.open().await;
        if let Some(reply) = reply {
            replies.send(reply.map(|it| v1::FromTask { message: Some(it) })).expect("the call is open");
        }
        drop(replies);
        let text = receive(&mut socket).await.to_string();
        assert!(text.starts_with("ended ") && text.contains(expected), "{text}");
        assert!(receive(&mut socket).await.is_close());
    }
}

#[tokio::test]
async fn a_closed_tab_or_an_invalid_message_hangs_up_the_shell() {
    let mut fixture = Fixture::start().await;
    let (socket, mut call) = fixture.open().await;
    drop(socket);
    assert_eq!(call.receive().await, None);
    let too_large = Message::binary(vec![0; swarm_proto::task_stream::CHUNK_BYTES + 1]);
    for message in [Message::Close(None), Message::text("resize 0 0"), Message::text("detach"), too_large] {
        let (mut socket, mut call) = fixture.open().await;
        // The dashboard may close the socket before all of a large message is sent.
        let _ = socket.send(message).await;
        assert_eq!(call.receive().await, None);
    }
}

#[tokio::test]
async fn the_number_of_shells_is_limited() {
    let mut fixture = Fixture::start().await;
    let mut open = Vec::new();
    for _ in 0..8 {
        open.push(fixture.open().await);
    }
    let mut socket = fixture.connect(PATH, None).await.expect("a WebSocket");
    assert!(receive(&mut socket).await.to_string().contains("at most 8"));
    let (socket, call) = &mut open[0];
    call.reply(Ok(TaskReply::Ended(v1::TaskCommandEnded { exit_code: 0 })));
    assert_eq!(receive(socket).await, Message::text("ended The shell exited with code 0."));
    fixture.open().await;
}
