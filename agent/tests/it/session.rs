//! Tests the session: registration, assignments, statuses and reconnection.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use swarm_agent::{Agent, FakeExecutor, LinkState, OperationDelays};
use swarm_agent_core::Exit;
use swarm_agent_core::fake::test_assignment;
use swarm_model::{
    AgentMessage, ClusterId, DesiredState, ManagerMessage, ShutdownNotice, ShutdownResponse, TaskId,
    TaskState, TaskStreamCall, Welcome,
};
use swarm_test_support::Deadline;
use tokio::net::TcpListener;
use tonic::Status;

use crate::manager::{Manager, Session, WAIT_TIMEOUT, config, default_welcome, managers};

const TASK: TaskId = TaskId::from_u128(1);

fn start(addresses: &[SocketAddr], node: &FakeExecutor) -> Agent {
    let agent = Agent::start(config(addresses), managers(), |events| {
        let recovered = node.attach(events);
        Ok::<_, Infallible>((Arc::new(node.clone()), recovered))
    });
    agent.unwrap_or_else(|never| match never {})
}

async fn start_registered() -> (Manager, FakeExecutor, Agent, Session) {
    let mut manager = Manager::start(None).await;
    let node = FakeExecutor::new(OperationDelays::default());
    let agent = start(&[manager.address], &node);
    let mut session = manager.session().await;
    session.registration().await;
    (manager, node, agent, session)
}

async fn start_with_running_task() -> (Manager, FakeExecutor, Agent, Session) {
    let (manager, node, agent, mut session) = start_registered().await;
    session.welcome(&[]).await;
    session.assign(vec![test_assignment(TASK, DesiredState::Running)]).await;
    session.status(TASK, TaskState::Running).await;
    (manager, node, agent, session)
}

async fn wait_for_link(agent: &Agent, expect: impl Fn(&LinkState) -> bool) -> String {
    let mut status = agent.status();
    let reached = status.wait_for(|status| expect(&status.connection.link));
    let reached =
        tokio::time::timeout(WAIT_TIMEOUT, reached).await.expect("the link never came to that").unwrap();
    reached.connection.last_error.clone()
}

#[tokio::test]
async fn a_task_runs_and_its_exit_is_reported() {
    let mut manager = Manager::start(None).await;
    let node = FakeExecutor::new(OperationDelays::default());
    let _agent = start(&[manager.address], &node);
    let mut session = manager.session().await;
    let registration = session.registration().await;
    assert_eq!(registration.engine.hostname, "node-1");
    assert!(registration.statuses.is_empty());
    session.welcome(&[]).await;
    session.assign(vec![test_assignment(TASK, DesiredState::Running)]).await;
    // Intermediate states are superseded, so the first report already shows the running task.
    let AgentMessage::Statuses(statuses) = session.message().await else { panic!("no statuses came") };
    assert_eq!(statuses[0].1.state, TaskState::Running);
    node.exit_container(TASK, Exit::Code { code: 3, signal: None, oom_killed: false });
    let status = session.status(TASK, TaskState::Failed).await;
    assert_eq!((status.exit_code, status.error.as_str()), (Some(3), ""));
}

#[tokio::test]
async fn read_only_streams_do_not_crowd_out_other_streams() {
    let (_manager, _node, _agent, session) = start_registered().await;
    session.welcome(&[]).await;
    // These fake managers accept connections but never respond.
    let listen = || async { TcpListener::bind("127.0.0.1:0").await.unwrap() };
    let [read_only_listener, other_listener] = [listen().await, listen().await];
    let call = |listener: &TcpListener, is_read_only| {
        let manager = listener.local_addr().unwrap().to_string();
        let stream_id = "1".to_owned();
        let call =
            TaskStreamCall { stream_id, task: Some(TASK), manager, is_read_only, source: None, rules: None };
        ManagerMessage::OpenTaskStream(call)
    };
    for _ in 0..200 {
        session.send(call(&read_only_listener, true)).await;
    }
    session.send(call(&other_listener, false)).await;
    tokio::time::timeout(WAIT_TIMEOUT, other_listener.accept()).await.expect("nobody called").unwrap();
}

#[tokio::test]
async fn heartbeats_use_the_interval_set_by_the_manager() {
    let (_manager, _node, _agent, mut session) = start_registered().await;
    let welcome = Welcome { heartbeat_ms: 100, ..default_welcome() };
    session.send(ManagerMessage::Welcome(welcome)).await;
    for _ in 0..3 {
        assert_eq!(
            session.message().await,
            AgentMessage::Heartbeat { disk_shortage: None, shutdown_notice: None }
        );
    }
}

#[tokio::test]
async fn a_lost_session_is_opened_again_with_a_full_report() {
    let (mut manager, node, _agent, session) = start_with_running_task().await;
    session.close_with(Status::unavailable("going down")).await;
    let mut session = manager.session().await;
    let statuses = session.registration().await.statuses;
    assert_eq!((statuses.len(), statuses[0].0, statuses[0].1.state), (1, TASK, TaskState::Running));
    assert_eq!(node.running_tasks(), [TASK]);
}

#[tokio::test]
async fn a_redirect_to_the_leader_is_followed() {
    let (follower, mut leader) = (Manager::start(None).await, Manager::start(None).await);
    let mut rejection = Status::failed_precondition("not the leader");
    rejection.metadata_mut().insert("swarm-leader", leader.address.to_string().parse().unwrap());
    *follower.rejection.lock().unwrap() = Some(rejection);
    let node = FakeExecutor::new(OperationDelays::default());
    let agent = start(&[follower.address], &node);
    let mut session = leader.session().await;
    session.registration().await;
    session.welcome(&[follower.address, leader.address]).await;
    let expect = LinkState::Up { manager: leader.address.to_string() };
    wait_for_link(&agent, |link| *link == expect).await;
}

#[tokio::test]
async fn another_manager_is_tried_when_one_is_down() {
    let mut manager = Manager::start(None).await;
    // A port that no longer has a listener.
    let down = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    };
    let node = FakeExecutor::new(OperationDelays::default());
    let _agent = start(&[down, manager.address], &node);
    manager.session().await.registration().await;
}

#[tokio::test]
async fn a_manager_of_another_cluster_is_rejected_with_an_explanation() {
    let (_manager, _node, agent, session) = start_registered().await;
    let welcome = Welcome { cluster: ClusterId::from_u128(99), heartbeat_ms: 100, ..default_welcome() };
    session.send(ManagerMessage::Welcome(welcome)).await;
    let error = wait_for_link(&agent, |link| *link == LinkState::Down).await;
    assert!(error.contains(&ClusterId::from_u128(99).to_string()), "{error}");
}

#[tokio::test]
async fn a_stopped_agent_leaves_its_tasks_running() {
    let (mut manager, node, agent, _session) = start_with_running_task().await;
    agent.stop().await;
    assert_eq!(node.running_tasks(), [TASK]);
    let agent = start(&[manager.address], &node);
    let mut session = manager.session().await;
    assert_eq!(session.registration().await.statuses[0].1.state, TaskState::Running);
    agent.leave().await.unwrap();
    assert!(node.running_tasks().is_empty());
}

#[tokio::test]
async fn a_shutdown_waits_until_containers_have_stopped_and_the_manager_is_notified() {
    let (_manager, node, agent, mut session) = start_with_running_task().await;
    let shutdown_handle = agent.shutdown_handle();
    shutdown_handle.announce(Some(ShutdownNotice::Shutdown));
    let deadline = Deadline::start();
    let announced = loop {
        deadline.check("a heartbeat with a shutdown notice");
        if let AgentMessage::Heartbeat { shutdown_notice: Some(notice), .. } = session.message().await {
            break notice;
        }
    };
    assert_eq!(announced, ShutdownNotice::Shutdown);
    session
        .send(ManagerMessage::ShutdownResponse(ShutdownResponse { is_recorded: true, ..Default::default() }))
        .await;
    assert!(shutdown_handle.wait_until_ready(ShutdownNotice::Shutdown).await);
    assert!(node.running_tasks().is_empty());
    let stopped = tokio::spawn(agent.stop());
    let status = session.status(TASK, TaskState::Shutdown).await;
    assert_eq!(status.error, "the host was shut down");
    session.wait_for(&AgentMessage::Leaving).await;
    session.close_with(Status::cancelled("noted")).await;
    stopped.await.unwrap();
}

#[tokio::test]
async fn a_leaving_agent_sends_its_final_notice_again_after_a_demotion_closed_the_session() {
    let (mut manager, _node, agent, mut session) = start_registered().await;
    session.welcome(&[]).await;
    let shutdown_handle = agent.shutdown_handle();
    shutdown_handle.announce(Some(ShutdownNotice::Leave));
    let heartbeat =
        AgentMessage::Heartbeat { disk_shortage: None, shutdown_notice: Some(ShutdownNotice::Leave) };
    session.wait_for(&heartbeat).await;
    let response = ShutdownResponse { is_recorded: true, ..Default::default() };
    session.send(ManagerMessage::ShutdownResponse(response)).await;
    assert!(shutdown_handle.wait_until_ready(ShutdownNotice::Leave).await);
    let left = tokio::spawn(agent.leave());
    session.wait_for(&AgentMessage::Leaving).await;
    session.close_with(Status::aborted("the role changed")).await;

    let mut session = manager.session().await;
    session.registration().await;
    session.welcome(&[]).await;
    session.wait_for(&heartbeat).await;
    session.wait_for(&AgentMessage::Leaving).await;
    session.close_with(Status::cancelled("noted")).await;
    left.await.unwrap().unwrap();
}
