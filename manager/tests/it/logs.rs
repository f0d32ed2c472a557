//! Tests of relaying logs from agents to a subscribed operator.

use swarm_proto::v1;
use swarm_proto::v1::logs_client::LogsClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::support::{Agent, Cluster, WAIT_TIMEOUT, create, spec};

async fn start_task(cluster: &Cluster, agent: &mut Agent, replicas: u32) -> String {
    cluster.services().create(create(spec("web", "shop/web:1", replicas))).await.unwrap();
    let task = agent.expect_assignment().await.task_id;
    agent.report(&task, v1::TaskState::Running).await;
    crate::support::eventually(|| async {
        Some(cluster.service("web").await).filter(|web| web.running_tasks == 1)
    })
    .await;
    task
}

async fn subscribe(cluster: &Cluster, follow: bool) -> Streaming<v1::LogEntry> {
    let service_id = cluster.service("web").await.id;
    let request = v1::SubscribeLogsRequest { service_id, follow, ..Default::default() };
    LogsClient::new(cluster.operator.clone()).subscribe(request).await.unwrap().into_inner()
}

async fn expect_subscription(agent: &mut Agent) -> v1::LogSubscription {
    agent
        .expect(|message| match message {
            v1::manager_message::Message::SubscribeLogs(subscription) => Some(subscription),
            _ => None,
        })
        .await
}

fn line(task: &str, text: &str) -> v1::LogEntry {
    v1::LogEntry { task_id: task.to_owned(), at: 5, line: text.to_owned().into(), ..Default::default() }
}

async fn next(entries: &mut Streaming<v1::LogEntry>) -> Option<v1::LogEntry> {
    tokio::time::timeout(WAIT_TIMEOUT, entries.message()).await.expect("in time").unwrap()
}

#[tokio::test]
async fn lines_reach_the_subscriber_and_the_stream_ends_with_them() {
    let cluster = Cluster::new().await;
    let mut agent = cluster.agent("node-2").await;
    let task = start_task(&cluster, &mut agent, 1).await;
    let mut entries = subscribe(&cluster, false).await;
    let subscription = expect_subscription(&mut agent).await;
    assert_eq!(subscription.task_ids, [task.as_str()]);

    // The manager ignores the names that an agent puts in an entry.
    let posing = v1::LogEntry { service_name: "other".to_owned(), ..line(&task, "hello") };
    let batch =
        v1::PublishLogsRequest { subscription_id: subscription.id, entries: vec![posing], search: None };
    let mut logs = LogsClient::new(agent.channel.clone());
    logs.publish(tokio_stream::iter([batch.clone()])).await.unwrap();
    let entry = next(&mut entries).await.unwrap();
    assert_eq!((&entry.line[..], entry.service_name.as_str()), (&b"hello"[..], "web"));
    assert_eq!((entry.node_hostname.as_str(), entry.slot), ("node-2", 1));
    assert_eq!(next(&mut entries).await, None);

    let late = logs.publish(tokio_stream::iter([batch])).await.unwrap_err();
    assert_eq!(late.code(), Code::NotFound);
}

#[tokio::test]
async fn an_agent_may_send_only_the_requested_logs() {
    let cluster = Cluster::new().await;
    let mut agent = cluster.agent("node-2").await;
    let other = cluster.agent("node-3").await;
    // Two replicas give each agent a task. The other agent then tries to publish on the first agent's subscription.
    let task = start_task(&cluster, &mut agent, 2).await;
    let mut entries = subscribe(&cluster, true).await;
    let id = expect_subscription(&mut agent).await.id;
    let batch = |task: &str| v1::PublishLogsRequest {
        subscription_id: id,
        entries: vec![line(task, "x")],
        search: None,
    };
    let stolen = LogsClient::new(other.channel.clone()).publish(tokio_stream::iter([batch(&task)])).await;
    assert_eq!(stolen.unwrap_err().code(), Code::NotFound);
    let foreign = "0123456789abcdefghijklmno";
    let refused = LogsClient::new(agent.channel.clone()).publish(tokio_stream::iter([batch(foreign)])).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let notice = next(&mut entries).await.unwrap().notice;
    assert!(notice.contains("node-2 disconnected") && notice.contains("web."), "{notice}");
    // The agent receives a new request.
    assert_ne!(expect_subscription(&mut agent).await.id, id);
}

#[tokio::test]
async fn a_lost_node_causes_a_notice_and_follow_includes_new_tasks() {
    let cluster = Cluster::new().await;
    let mut agent = cluster.agent("node-2").await;
    let task = start_task(&cluster, &mut agent, 1).await;
    let mut following = subscribe(&cluster, true).await;
    let subscription = expect_subscription(&mut agent).await;
    let (batches, outgoing) = mpsc::channel(4);
    let hello = v1::PublishLogsRequest { subscription_id: subscription.id, ..Default::default() };
    batches.send(hello.clone()).await.unwrap();
    let channel = agent.channel.clone();
    let publishing =
        tokio::spawn(async move { LogsClient::new(channel).publish(ReceiverStream::new(outgoing)).await });
    let batch = v1::PublishLogsRequest { entries: vec![line(&task, "one")], ..hello };
    batches.send(batch).await.unwrap();
    assert_eq!(&next(&mut following).await.unwrap().line[..], b"one");

    let Agent { credentials, incoming, outgoing, channel } = agent;
    publishing.abort();
    drop((incoming, outgoing, channel));
    let notice = next(&mut following).await.unwrap().notice;
    assert!(notice.contains("node-2"), "{notice}");
    let mut once = subscribe(&cluster, false).await;
    let notice = next(&mut once).await.unwrap().notice;
    assert!(notice.contains("node-2 is not connected"), "{notice}");
    assert_eq!(next(&mut once).await, None);

    let mut back = Agent::open(&cluster.address(), credentials, "node-2").await;
    let again = expect_subscription(&mut back).await;
    assert_eq!((again.since, again.tail), (5, None));
}

type SearchResponse = Result<tonic::Response<Streaming<v1::LogEntry>>, tonic::Status>;

fn search(cluster: &Cluster, request: v1::SubscribeLogsRequest) -> tokio::task::JoinHandle<SearchResponse> {
    let mut logs = LogsClient::new(cluster.operator.clone());
    tokio::spawn(async move { logs.subscribe(request).await })
}

/// Responds to the agent's next log request with one message, and returns the request.
async fn respond(
    agent: &mut Agent,
    entries: Vec<v1::LogEntry>,
    search: Option<v1::LogSearchProgress>,
) -> v1::LogSubscription {
    let subscription = expect_subscription(agent).await;
    let batch = v1::PublishLogsRequest { subscription_id: subscription.id, entries, search };
    // The manager may end the call as soon as the search is complete.
    let _ = LogsClient::new(agent.channel.clone()).publish(tokio_stream::iter([batch])).await;
    subscription
}

#[tokio::test]
async fn a_search_asks_every_node_and_names_those_that_cannot_search() {
    let cluster = Cluster::new().await;
    let (mut agent, mut other) = (cluster.agent("node-2").await, cluster.agent("node-3").await);
    for agent in [&mut agent, &mut other] {
        // The manager can send requests to an agent once it has welcomed the agent.
        agent
            .expect(|message| matches!(message, v1::manager_message::Message::Welcome(_)).then_some(()))
            .await;
    }
    let request =
        v1::SubscribeLogsRequest { name: "gone".to_owned(), grep: "x".to_owned(), ..Default::default() };
    let done = v1::LogSearchProgress { caught_up_at: 9, ..Default::default() };

    let failed = v1::LogSearchProgress { error: "disk error".to_owned(), ..Default::default() };
    let found = search(&cluster, v1::SubscribeLogsRequest { mark_caught_up: true, ..request.clone() });
    assert!(respond(&mut other, Vec::new(), Some(failed)).await.task_ids.is_empty());
    let sent = respond(&mut agent, vec![line("", "x")], Some(done.clone())).await.search.unwrap();
    assert_eq!((sent.service.as_str(), sent.pattern.as_str(), sent.access_log), ("gone", "x", true));
    let response = found.await.unwrap().unwrap();
    assert!(response.metadata().contains_key(swarm_proto::LOG_SEARCH_HEADER));
    let (mut stream, mut entries) = (response.into_inner(), Vec::new());
    while let Some(entry) = next(&mut stream).await {
        entries.push(entry);
    }
    assert!(entries.iter().any(|it| it.line == "x" && it.node_hostname == "node-2"), "{entries:?}");
    assert!(entries.iter().any(|it| it.notice.starts_with("node-3 cannot search its logs")), "{entries:?}");
    assert!(entries.last().unwrap().caught_up);

    let unknown = search(&cluster, request.clone());
    respond(&mut agent, Vec::new(), Some(done)).await;
    respond(&mut other, Vec::new(), Some(v1::LogSearchProgress::default())).await;
    let error = unknown.await.unwrap().unwrap_err();
    assert!(error.code() == Code::NotFound && error.message().contains("node-3 disconnected"), "{error}");

    let invalid = search(&cluster, request.clone());
    let progress =
        v1::LogSearchProgress { invalid_pattern: "unclosed group".to_owned(), ..Default::default() };
    respond(&mut agent, Vec::new(), Some(progress)).await;
    let too_long = search(&cluster, v1::SubscribeLogsRequest { grep: "x".repeat(1025), ..request });
    for rejected in [invalid, too_long] {
        assert_eq!(rejected.await.unwrap().unwrap_err().code(), Code::InvalidArgument);
    }
}
