//! Fixed responses of the fake cluster to the calls that list objects, such as stacks, volumes and routes.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{self, BoxFuture, FutureExt};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use swarm_proto::v1;
use swarm_proto::v1::from_task::Message as TaskReply;
use tonic::Status;
use tonic::body::Body;

use super::{MINUTE, now};

const DAY: u64 = 24 * 60 * MINUTE;
const SERVICE_NAMES: [&str; 9] = [
    "swarm.v1.Volumes",
    "swarm.v1.Routes",
    "swarm.v1.Images",
    "swarm.v1.Files",
    "swarm.v1.Services",
    "swarm.v1.TaskStreams",
    "swarm.v1.Stacks",
    "swarm.v1.Nodes",
    "swarm.v1.Clusters",
];

/// The encoded messages or the error of each method, e.g. `Volumes/List`. Other methods never respond.
pub type Responses = HashMap<&'static str, Result<Vec<Vec<u8>>, Status>>;

/// Serves the gRPC service with index `SERVICE` in `SERVICE_NAMES`.
#[derive(Clone)]
pub struct FixedService<const SERVICE: usize>(pub Arc<Responses>);

impl<const SERVICE: usize> tonic::server::NamedService for FixedService<SERVICE> {
    const NAME: &'static str = SERVICE_NAMES[SERVICE];
}

impl<const SERVICE: usize> tonic::codegen::Service<http::Request<Body>> for FixedService<SERVICE> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = match self.0.get(request.uri().path().trim_start_matches("/swarm.v1.")) {
            None => return future::pending().boxed(),
            Some(Err(status)) => status.clone().into_http(),
            Some(Ok(messages)) => grpc_response(messages),
        };
        future::ready(Ok(response)).boxed()
    }
}

fn grpc_response(messages: &[Vec<u8>]) -> http::Response<Body> {
    let mut data = Vec::new();
    for message in messages {
        data.push(0);
        data.extend(u32::try_from(message.len()).expect("a short message").to_be_bytes());
        data.extend(message);
    }
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    let frames = [Frame::data(Bytes::from(data)), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
    let body = Body::new(StreamBody::new(stream::iter(frames)));
    http::Response::builder().header("content-type", "application/grpc").body(body).expect("a response")
}

/// Returns a few objects of each kind. `suffix` is appended to their texts.
pub fn responses(suffix: &str) -> Responses {
    let text = |text: &str| format!("{text}{suffix}");
    let stored =
        v1::Image { name: text("docker.io/library/web:2"), total_bytes: 5 << 20, ..Default::default() };
    let image = Some(v1::ImageRef { name: text("docker.io/library/postgres:17"), ..Default::default() });
    let container = Some(v1::ContainerSpec { image, ..Default::default() });
    let task = Some(v1::TaskSpec { container, ..Default::default() });
    let spec = Some(v1::ServiceSpec { name: text("shop_db"), task, ..Default::default() });
    let services = vec![v1::Service { spec, ..Default::default() }, web_service(suffix)];
    let secret = v1::FileObject {
        name: text("db_password"),
        used_by: vec![text("shop_api")],
        content: "hunter2".into(),
        ..Default::default()
    };
    let revision = |number, changes: &[&str]| v1::ServiceRevision {
        number,
        image: text("web:1"),
        changes: changes.iter().copied().map(text).collect(),
        is_current: number == 3,
    };
    let revisions = vec![
        revision(1, &[]),
        revision(2, &["env.MODE added"]),
        revision(3, &["image 1 → 2", "log-opt.token none → hunter2"]),
    ];
    let backup = v1::Backup {
        name: text("20261217T030000Z"),
        at: now(),
        bytes: 3 << 20,
        inconsistent: true,
        unverified: true,
        encrypted: true,
        ..Default::default()
    };
    let replies = [TaskReply::Backup(backup), TaskReply::Ended(Default::default())];
    let replies = replies.map(|reply| v1::FromTask { message: Some(reply) }.encode_to_vec());
    let unary = [
        ("Stacks/Get", stack().encode_to_vec()),
        (
            "Stacks/List",
            v1::ListStacksResponse { stacks: vec![v1::Stack { revisions: Vec::new(), ..stack() }] }
                .encode_to_vec(),
        ),
        ("Clusters/GetProxy", Vec::new()),
        ("Nodes/List", Vec::new()),
        ("Volumes/List", v1::ListVolumesResponse { volumes: volumes(suffix) }.encode_to_vec()),
        ("Volumes/ListUnregistered", Vec::new()),
        (
            "Routes/List",
            v1::ListRoutesResponse { routes: routes(suffix), ..Default::default() }.encode_to_vec(),
        ),
        ("Images/List", v1::ListImagesResponse { images: vec![stored] }.encode_to_vec()),
        ("Services/List", v1::ListServicesResponse { services }.encode_to_vec()),
        ("Services/ListRevisions", v1::ListServiceRevisionsResponse { revisions }.encode_to_vec()),
        ("Files/List", v1::ListFilesResponse { files: vec![secret] }.encode_to_vec()),
    ];
    let mut responses: Responses =
        unary.into_iter().map(|(method, message)| (method, Ok(vec![message]))).collect();
    responses.insert("TaskStreams/Copy", Ok(replies.into()));
    responses
}

/// Returns a stack whose last deployment was rolled back.
pub fn stack() -> v1::Stack {
    use v1::stack::revision::Outcome;
    let revision = |number, by: &str, summary: &str, outcome: Outcome, reason: &str| v1::stack::Revision {
        number,
        // This is in the middle of June 2020.
        at: 18_428 * DAY,
        by: by.to_owned(),
        summary: summary.to_owned(),
        outcome: outcome.into(),
        reason: reason.to_owned(),
        is_automatic_rollback: by.is_empty(),
    };
    let revisions = vec![
        revision(1, "ann", "+ shop_web", Outcome::Succeeded, ""),
        revision(
            2,
            "ann",
            "shop_web: container-label.auth a, b -> a, hunter2",
            Outcome::Failed,
            "shop_web: update to revision 17 failed: <exit code 3>",
        ),
        revision(3, "", "automatic rollback to revision 1", Outcome::Succeeded, ""),
    ];
    let state = v1::stack::State::RolledBack.into();
    v1::Stack { name: "shop".to_owned(), revision: 3, revisions, state, ..Default::default() }
}

/// Returns a service that has the password `hunter2` in each kind of free text.
fn web_service(suffix: &str) -> v1::Service {
    let password = || "hunter2".to_owned();
    let entries = || [("auth".to_owned(), password())];
    let command = v1::Command { form: Some(v1::command::Form::Shell(password())) };
    let nfs = v1::mount::Kind::Nfs(v1::mount::Nfs { source: password(), options: password() });
    let container = v1::ContainerSpec {
        entrypoint: vec![password()],
        args: vec![password()],
        env: vec![format!("DATABASE_URL{suffix}=postgres://shop:hunter2@db/?ssl=on")],
        labels: entries().into(),
        post_start: Some(v1::Hook { command: Some(command.clone()), timeout_micros: 0 }),
        health: Some(v1::HealthCheck {
            test: Some(v1::health_check::Test::Command(command)),
            ..Default::default()
        }),
        log_driver: Some(v1::LogDriver { name: "syslog".to_owned(), options: entries().into() }),
        mounts: vec![v1::Mount { target: "/media".to_owned(), kind: Some(nfs), ..Default::default() }],
        ..Default::default()
    };
    let route = |host: &str| v1::Route {
        host: host.to_owned(),
        path: "/".to_owned(),
        port: 80,
        ..Default::default()
    };
    let spec = v1::ServiceSpec {
        name: "shop_web".to_owned(),
        labels: entries().into(),
        routes: vec![route("shop.example"), route("*.shop.example")],
        docker_as_sent: password(),
        task: Some(v1::TaskSpec { container: Some(container), ..Default::default() }),
        ..Default::default()
    };
    v1::Service { spec: Some(spec), ..Default::default() }
}

fn volumes(suffix: &str) -> Vec<v1::Volume> {
    let schedule = |age, failure: String| v1::BackupSchedule {
        place: Some(v1::BackupPlace { to: format!("/mnt/nas{suffix}"), ..Default::default() }),
        every_ms: 6 * 3_600_000,
        keep: 14,
        keep_weekly: 4,
        made_at: now() - age,
        failure,
        failed_at: now(),
        ..Default::default()
    };
    let copy = v1::VolumeCopy {
        node_hostname: format!("ams-03{suffix}"),
        bytes: Some(1 << 30),
        ..Default::default()
    };
    let volume = |name: &str, backups| v1::Volume {
        name: name.to_owned(),
        services: vec![format!("shop_db{suffix}")],
        copies: vec![copy.clone()],
        backups,
        ..Default::default()
    };
    vec![
        volume("orders", Some(schedule(MINUTE, String::new()))),
        volume("ledger", Some(schedule(DAY, format!("no space left{suffix}")))),
        volume("archive", Some(schedule(DAY, String::new()))),
        volume(&format!("uploads{suffix}"), None),
    ]
}

fn routes(suffix: &str) -> Vec<v1::ListedRoute> {
    let route = |name: &str, certificate: Option<(u64, &str)>| v1::ListedRoute {
        route: Some(v1::Route {
            host: format!("{name}.shop.example{suffix}"),
            port: 80,
            ..Default::default()
        }),
        service_name: format!("shop_web{suffix}"),
        running: 12,
        certificate: certificate.map(|(valid_until, failure)| v1::RouteCertificate {
            issuer: format!("Example CA{suffix}"),
            valid_until,
            failure: if failure.is_empty() { String::new() } else { format!("{failure}{suffix}") },
            ..Default::default()
        }),
        ..Default::default()
    };
    vec![
        route("www", Some((now() + 60 * DAY, ""))),
        route("api", Some((now() + 9 * DAY, "rate limited"))),
        route("old", Some((now() - DAY, ""))),
        route("new", Some((0, ""))),
        route("typo", Some((0, "no DNS record"))),
        route("plain", None),
    ]
}
