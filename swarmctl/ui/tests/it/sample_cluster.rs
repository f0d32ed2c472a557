//! A fake cluster that serves the managers' gRPC API, for tests and for previewing the dashboard.

#[path = "sample_objects.rs"]
pub mod objects;

use std::pin::Pin;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::Stream;
use futures_util::stream::{self, StreamExt};
use swarm_proto::v1;
use swarm_proto::v1::node_summary::Share;
use swarm_proto::v1::service_summary::{Slot, State};
use swarm_proto::v1::{ObjectKind, Resources};
use tokio::sync::watch;
use tokio_stream::wrappers::{TcpListenerStream, WatchStream};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

use objects::{FixedService, Responses};

pub const MINUTE: u64 = 60_000_000;
const GIB: u64 = 1 << 30;
const NODE_GIB: u64 = 48;

/// Each node's tasks, as `service:reserved GiB`. A leading `!` marks a task with a problem.
const NODES: [(&str, &str); 12] = [
    ("ams-01", "data_clickhouse:32 shop_web:2"),
    ("ams-02", "data_clickhouse:32 shop_web:2"),
    ("ams-03", "shop_db:24 shop_api:4 auth_login:2 shop_web:2 shop_worker:2"),
    ("ams-04", "data_kafka:16 search_indexer:8 shop_api:4 media_upload:2 shop_web:2 auth_flags:1"),
    ("ams-05", "data_kafka:16 shop_cache:8 shop_api:4 media_upload:2 shop_web:2 auth_flags:0"),
    ("ams-06", "data_kafka:16 billing_ledger:4 media_thumbs:4 shop_api:4 shop_web:2 shop_web:2"),
    ("ams-07", "search_query:16 billing_ledger:4 media_thumbs:4 shop_api:4 shop_web:2 shop_worker:2"),
    ("ams-08", "search_query:16 billing_ledger:4 media_thumbs:4 shop_api:4 shop_web:2 !shop_worker:2"),
    ("ams-09", ""),
    (
        "ams-10",
        "search_query:16 media_thumbs:4 shop_api:4 auth_login:2 media_upload:2 shop_web:2 shop_worker:2",
    ),
    ("ams-11", "ops_loki:10 media_thumbs:4 auth_login:2 shop_web:2 shop_worker:2"),
    ("ams-12", "ops_prometheus:12 search_indexer:8 media_thumbs:4 shop_api:4 shop_web:2 !shop_worker:2"),
];

pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is later than 1970");
    u64::try_from(now.as_micros()).expect("and not much later")
}

fn memory(gib: u64) -> Option<Resources> {
    Some(Resources { memory_bytes: gib * GIB, cpu_nanos: gib * 250_000_000 })
}

pub fn subject(kind: ObjectKind, name: &str) -> Option<v1::Subject> {
    Some(v1::Subject { kind: kind as i32, id: format!("id-{name}"), name: name.to_owned() })
}

/// Returns a cluster in which two services and one node have problems.
pub fn shop() -> v1::ClusterOverview {
    let mut overview = v1::ClusterOverview {
        verdict: "Two services and one node need attention".to_owned(),
        detail: "The other 15 services are running normally. 11 of 12 nodes are ready, all 3 managers are reachable."
            .to_owned(),
        largest_free: memory(15),
        problems: problems(),
        ..healthy()
    };
    let going = v1::UnderWay {
        subject: subject(ObjectKind::Service, "shop_web"),
        what: "to 2.15.0".to_owned(),
        since: now() - 6 * MINUTE,
        progress: "5 of 12 done, 2 being monitored, none failed.".to_owned(),
        progress_parts: Vec::new(),
        expected_end: now() + 7 * MINUTE,
        undo: remedy("", "swarmctl service rollback shop_web"),
    };
    overview.under_way.push(going);
    for (service, state) in
        [("shop_worker", State::Bad), ("search_query", State::Bad), ("shop_web", State::Updated)]
    {
        let service = overview.services.iter_mut().find(|it| it.name == service).expect("it is there");
        service.has_problem = state == State::Bad;
        let states = match state {
            State::Updated => vec![State::Updated; 5].into_iter().chain([State::Watched; 2]).collect(),
            _ => vec![State::Runs, state],
        };
        service.running -= u32::from(service.has_problem);
        service.slots.iter_mut().zip(states).for_each(|(slot, state)| slot.state = state as i32);
    }
    let node = &mut overview.nodes[8];
    (node.state, node.state_since, node.has_problem) =
        (v1::NodeState::Down as i32, now() - 19 * MINUTE, true);
    overview
}

fn remedy(host: &str, command: &str) -> Option<v1::Remedy> {
    Some(v1::Remedy { command: command.to_owned(), host: host.to_owned(), caution: String::new() })
}

fn problems() -> Vec<v1::Problem> {
    let problem =
        |kind, name: &str, state: &str, cause: &str, remedies: [Option<v1::Remedy>; 2]| v1::Problem {
            id: name.to_owned(),
            subject: subject(kind, name),
            state: state.to_owned(),
            since: now() - 19 * MINUTE,
            cause: cause.to_owned(),
            remedies: remedies.into_iter().flatten().collect(),
            ..Default::default()
        };
    let mut worker = problem(
        ObjectKind::Service,
        "shop_worker",
        "4 of 6 run",
        "worker.2 and worker.5 are killed again and again: out of memory (limit 2 GiB).",
        ["swarmctl service rollback shop_worker", "swarmctl service update --limit-memory 3G shop_worker"]
            .map(|it| remedy("", it)),
    );
    worker.change = "ops-2 changed the image 5.2.0 → 5.3.0 six minutes before.".to_owned();
    let query = problem(
        ObjectKind::Service,
        "search_query",
        "3 of 4 run",
        "query.4 was on ams-09, and no other node has 16 GiB free. The closest is ams-06 with 15 GiB.",
        [remedy("", "swarmctl service update --reserve-memory 15G search_query"), None],
    );
    let node = problem(
        ObjectKind::Node,
        "ams-09",
        "down",
        "No heartbeat. Five of its six tasks run on other nodes. Start its daemon, or remove it if it never comes back.",
        [remedy("ams-09", "systemctl start swarmd"), remedy("", "swarmctl node rm ams-09")],
    );
    vec![worker, query, node]
}

/// Returns the same cluster as `shop`, without problems.
pub fn healthy() -> v1::ClusterOverview {
    let mut services: Vec<v1::ServiceSummary> = Vec::new();
    let nodes =
        NODES.iter().enumerate().map(|(at, (name, tasks))| node(at, name, tasks, &mut services)).collect();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    v1::ClusterOverview {
        at: now(),
        verdict: "All is well".to_owned(),
        detail: "17 services are running normally on 12 nodes, all 3 managers are reachable.".to_owned(),
        services,
        nodes,
        largest_free: memory(20),
        ..Default::default()
    }
}

fn node(at: usize, name: &str, tasks: &str, services: &mut Vec<v1::ServiceSummary>) -> v1::NodeSummary {
    let mut node = v1::NodeSummary {
        id: format!("id-{name}"),
        hostname: name.to_owned(),
        state: v1::NodeState::Ready as i32,
        availability: v1::NodeAvailability::Active as i32,
        manager: [v1::ManagerStatus::Leader, v1::ManagerStatus::Reachable, v1::ManagerStatus::Reachable]
            .get(at)
            .map_or(0, |status| *status as i32),
        total: memory(NODE_GIB),
        ..Default::default()
    };
    let mut reserved = 0;
    for task in tasks.split_whitespace() {
        let (service, gib) = task.trim_start_matches('!').split_once(':').expect("a size");
        let gib: u64 = gib.parse().expect("a number");
        reserved += gib;
        node.tasks += 1;
        node.shares.push(Share {
            service: service.to_owned(),
            tasks: 1,
            reserved: memory(gib),
            used: memory(gib / 2),
            is_bad: task.starts_with('!'),
        });
        add_replica(service, services);
    }
    node.reserved = memory(reserved);
    let disk = v1::FileSystemUsage {
        total_bytes: 251 * GIB,
        used_bytes: 20 * GIB,
        available_bytes: 60 * GIB,
        ..Default::default()
    };
    let (memory_total_bytes, memory_used_bytes) = (NODE_GIB * GIB, (reserved / 2 + 1) * GIB);
    node.usage =
        Some(v1::NodeUsage { memory_total_bytes, memory_used_bytes, disks: vec![disk], task_memory: None });
    node
}

fn add_replica(name: &str, services: &mut Vec<v1::ServiceSummary>) {
    let (stack, short) = name.split_once('_').expect("it is of a stack");
    let needs: &[&str] = match short {
        "web" => &["shop_api"],
        "api" | "worker" => &["shop_cache", "shop_db"],
        _ => &[],
    };
    let at = services.iter().position(|it| it.name == name).unwrap_or_else(|| {
        services.push(v1::ServiceSummary {
            id: format!("id-{name}"),
            name: name.to_owned(),
            stack: stack.to_owned(),
            version: "2.15.0".to_owned(),
            needs: needs.iter().map(|it| (*it).to_owned()).collect(),
            answers_on: if short == "web" { ":443 of every node".to_owned() } else { String::new() },
            ..Default::default()
        });
        services.len() - 1
    });
    let service = &mut services[at];
    (service.running, service.desired) = (service.running + 1, service.desired + 1);
    service.slots.push(Slot { number: service.desired, state: State::Runs as i32 });
}

pub fn large(nodes: u32, tasks: u32) -> v1::ClusterOverview {
    let each = tasks / nodes.max(1);
    let node = |at: u32| v1::NodeSummary {
        id: format!("id-{at}"),
        hostname: format!("{}-{:03}", ["fsn", "hel", "nbg"][at as usize % 3], at / 3 + 1),
        state: v1::NodeState::Ready as i32,
        availability: v1::NodeAvailability::Active as i32,
        total: memory(512),
        reserved: memory(u64::from(200 + at * 37 % 250)),
        tasks: each,
        of_service: at % 4,
        ..Default::default()
    };
    let service = |at: u32| v1::ServiceSummary {
        id: format!("id-s{at}"),
        name: format!("app{}_part{}", at / 10, at % 10),
        stack: format!("app{}", at / 10),
        running: tasks / 500,
        desired: tasks / 500,
        ..Default::default()
    };
    v1::ClusterOverview {
        verdict: "All is well".to_owned(),
        detail: format!("500 services are running normally on {nodes} nodes."),
        nodes: (0..nodes).map(node).collect(),
        services: (0..500).map(service).collect(),
        ..Default::default()
    }
}

#[derive(Clone)]
struct FakeManager(Arc<watch::Receiver<v1::ClusterOverview>>);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl v1::overview_server::Overview for FakeManager {
    type WatchStream = ResponseStream<v1::ClusterOverview>;

    async fn get(&self, _: Request<v1::GetOverviewRequest>) -> Result<Response<v1::ClusterOverview>, Status> {
        Ok(Response::new(self.0.borrow().clone()))
    }

    async fn watch(&self, _: Request<v1::GetOverviewRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(WatchStream::new((*self.0).clone()).map(Ok).boxed()))
    }

    async fn get_capacity(
        &self,
        _: Request<v1::GetCapacityRequest>,
    ) -> Result<Response<v1::CapacityReport>, Status> {
        let web = v1::ServiceSize {
            name: "shop_web".to_owned(),
            peak_bytes: Some(300 << 20),
            ..Default::default()
        };
        let compose = [("shop".to_owned(), "services:\n  <web>:".to_owned())].into();
        Ok(Response::new(v1::CapacityReport {
            summary: vec!["It cannot spare a node.".to_owned()],
            services: vec![web],
            nodes: Vec::new(),
            compose,
        }))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::Explanation>, Status> {
        let (kind, name) = (request.get_ref().kind(), request.into_inner().object);
        let overview = self.0.borrow();
        let is_known = match kind {
            ObjectKind::Node => overview.nodes.iter().any(|it| it.hostname == name),
            ObjectKind::Stack => overview.services.iter().any(|it| it.stack == name),
            _ => overview.services.iter().any(|it| name.starts_with(&it.name)),
        };
        if !is_known {
            return Err(Status::not_found(format!("there is no {name}")));
        }
        let has_part = |it: &&v1::Problem| it.subject.as_ref().is_some_and(|it| it.name.starts_with(&name));
        Ok(Response::new(v1::Explanation {
            subject: subject(kind, &name),
            verdict: format!("{name}: 4 of 6 run"),
            problems: overview.problems.iter().filter(has_part).cloned().collect(),
            facts: vec![
                fact("Answers on", ":443 of every node"),
                fact("Image", "registry.shop.example/web:2.15.0"),
            ],
            tasks: (1..=12).map(|slot| task(&name, slot)).collect(),
            history: history(&name),
            last_words: Vec::from_iter(
                (name == "shop_worker").then(|| "cannot allocate <buffer>".to_owned()),
            ),
            ..Default::default()
        }))
    }
}

fn fact(name: &str, value: &str) -> v1::explanation::Fact {
    v1::explanation::Fact { name: name.to_owned(), value: value.to_owned(), items: vec![value.to_owned()] }
}

fn task(service: &str, slot: u32) -> v1::Task {
    let state = if slot == 2 { v1::TaskState::Failed } else { v1::TaskState::Running };
    v1::Task {
        id: format!("id-{service}.{slot}"),
        service_name: service.to_owned(),
        slot,
        node_hostname: format!("ams-{slot:02}"),
        image: format!(
            "registry.shop.example/web:{}@sha256:1234",
            if slot < 6 { "2.15.0" } else { "2.14.0" }
        ),
        status: Some(v1::TaskStatus {
            state: state as i32,
            at: now() - u64::from(slot) * 400 * MINUTE,
            oom_killed: slot == 2,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn event(ago: u64, kind: ObjectKind, name: &str, verb: &str, difference: &str) -> v1::Event {
    v1::Event {
        time: now() - ago * MINUTE,
        kind: kind as i32,
        name: name.to_owned(),
        verb: verb.to_owned(),
        difference: difference.to_owned(),
        details: Some(v1::EventDetails { brief: difference.to_owned(), ..Default::default() }),
        actor: if kind == ObjectKind::Service { "ops-1".to_owned() } else { String::new() },
        ..Default::default()
    }
}

/// Changes the tag of the image `shop/IMAGE`.
fn image_event(ago: u64, name: &str, verb: &str, image: &str, [before, after]: [&str; 2]) -> v1::Event {
    let [image_before, image_after] = [before, after].map(|tag| format!("shop/{image}:{tag}"));
    let event =
        event(ago, ObjectKind::Service, name, verb, &format!("image {image_before} -> {image_after}"));
    let brief = format!("image {before} → {after}");
    v1::Event {
        details: Some(v1::EventDetails { image_before, image_after, brief, ..Default::default() }),
        ..event
    }
}

fn history(name: &str) -> Vec<v1::Event> {
    let message = "failed after 40 s on ams-02: out of memory";
    let failed = v1::Event {
        state: v1::TaskState::Failed as i32,
        ..event(300, ObjectKind::Task, &format!("{name}.11"), "finish", message)
    };
    vec![
        image_event(6, name, "update", "web", ["2.14.0", "2.15.0"]),
        failed,
        event(3_000, ObjectKind::Service, name, "update", "replicas 10 -> 12"),
        image_event(9_000, name, "rollback", "web", ["2.14.1", "2.14.0"]),
        image_event(9_200, name, "update", "web", ["2.13.0", "2.14.1"]),
    ]
}

impl v1::events_server::Events for FakeManager {
    type SubscribeStream = ResponseStream<v1::Event>;

    async fn subscribe(
        &self,
        _: Request<v1::SubscribeEventsRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let events = [
            event(555, ObjectKind::Service, "media_thumbs", "update", "replicas 4 -> 6"),
            image_event(40, "shop_worker", "update", "worker", ["5.2.0", "5.3.0"]),
            event(35, ObjectKind::Service, "shop_web", "update", "label.auth none -> hunter2"),
            event(30, ObjectKind::Service, "shop_web", "rollback", "manual rollback to revision 16"),
            event(19, ObjectKind::Node, "ams-09", "down", "host is unreachable"),
            image_event(6, "shop_web", "update", "web", ["2.14.0", "2.15.0"]),
        ];
        Ok(Response::new(stream::iter(events.map(Ok)).chain(stream::pending()).boxed()))
    }
}

impl v1::logs_server::Logs for FakeManager {
    type SubscribeStream = ResponseStream<v1::LogEntry>;

    async fn subscribe(
        &self,
        _: Request<v1::SubscribeLogsRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let entry = |number: u32| v1::LogEntry {
            at: now(),
            service_name: "shop_web".to_owned(),
            slot: number % 12 + 1,
            line: format!("GET /product/{number} 200 <b>18 ms</b>").into(),
            ..Default::default()
        };
        Ok(Response::new(
            stream::iter((0..100).map(move |number| Ok(entry(number)))).chain(stream::pending()).boxed(),
        ))
    }

    async fn publish(
        &self,
        _: Request<tonic::Streaming<v1::PublishLogsRequest>>,
    ) -> Result<Response<v1::PublishLogsResponse>, Status> {
        Err(Status::unimplemented("nobody publishes here"))
    }
}

/// Serves the current value of `overview` until the runtime shuts down.
pub async fn serve(overview: watch::Receiver<v1::ClusterOverview>) -> Channel {
    serve_with(overview, objects::responses("")).await
}

pub async fn serve_with(overview: watch::Receiver<v1::ClusterOverview>, responses: Responses) -> Channel {
    let responses = Arc::new(responses);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address");
    let manager = FakeManager(Arc::new(overview));
    let server = Server::builder()
        .add_service(v1::overview_server::OverviewServer::new(manager.clone()))
        .add_service(v1::events_server::EventsServer::new(manager.clone()))
        .add_service(v1::logs_server::LogsServer::new(manager))
        .add_service(FixedService::<0>(Arc::clone(&responses)))
        .add_service(FixedService::<1>(Arc::clone(&responses)))
        .add_service(FixedService::<2>(Arc::clone(&responses)))
        .add_service(FixedService::<3>(Arc::clone(&responses)))
        .add_service(FixedService::<4>(Arc::clone(&responses)))
        .add_service(FixedService::<5>(Arc::clone(&responses)))
        .add_service(FixedService::<6>(Arc::clone(&responses)))
        .add_service(FixedService::<7>(Arc::clone(&responses)))
        .add_service(FixedService::<8>(responses))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect_lazy()
}
