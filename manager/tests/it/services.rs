//! Tests of the service API, from the operator's request to the agent's status report and the watch stream.

use swarm_model::PREVIOUS_FORMAT;
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tonic::Code;

use crate::support::{Cluster, WAIT_TIMEOUT, create, eventually, spec};

fn update_web(version: u64, spec: v1::ServiceSpec, knows_format: u32) -> v1::UpdateServiceRequest {
    let (service_id, spec) = ("web".to_owned(), Some(spec));
    v1::UpdateServiceRequest { service_id, version, spec, knows_format, at_once: false }
}

#[tokio::test]
async fn a_service_reaches_an_agent_and_its_report_reaches_the_operator() {
    let cluster = Cluster::new().await;
    let mut agent = cluster.agent("node-2").await;
    let created = cluster.services().create(create(spec("web", "shop/web:1", 1))).await.unwrap();
    let service = created.into_inner().service.unwrap();
    assert_eq!((service.running_tasks, service.desired_tasks), (0, 1));
    let image = service.spec.unwrap().task.unwrap().container.unwrap().image.unwrap();
    assert_eq!(image.name, "docker.io/shop/web:1");

    let watch = v1::WatchRequest { tasks: true, service_id: service.id, ..Default::default() };
    let mut events =
        v1::watch_client::WatchClient::new(cluster.operator.clone()).watch(watch).await.unwrap().into_inner();
    let assignment = agent.expect_assignment().await;
    assert_eq!((assignment.service_name.as_str(), assignment.slot), ("web", 1));
    agent.report(&assignment.task_id, v1::TaskState::Running).await;
    let running = async {
        loop {
            let event = events.message().await.unwrap().expect("the watch goes on").event;
            if let Some(Event::Task(task)) = event
                && task.status.as_ref().is_some_and(|status| status.state() == v1::TaskState::Running)
            {
                return task;
            }
        }
    };
    let task = tokio::time::timeout(WAIT_TIMEOUT, running).await.unwrap();
    assert_eq!((task.node_hostname.as_str(), task.image.as_str()), ("node-2", "docker.io/shop/web:1"));
    eventually(|| async { Some(cluster.service("web").await).filter(|web| web.running_tasks == 1) }).await;
    cluster.manager.stop().await;
    let next = tokio::time::timeout(WAIT_TIMEOUT, agent.incoming.message()).await.unwrap();
    assert!(next.is_err(), "the session ends with the manager");
}

#[tokio::test]
async fn rejections_name_their_cause() {
    let cluster = Cluster::new().await;
    let mut services = cluster.services();
    let refused = |spec| {
        let mut services = cluster.services();
        async move {
            let status = services.create(create(spec)).await.unwrap_err();
            (status.code(), status.message().to_owned())
        }
    };
    let (code, message) = refused(spec("we b", "shop/web:1", 1)).await;
    assert_eq!(code, Code::InvalidArgument);
    assert!(message.contains("we b"), "{message}");

    let (code, message) = refused(spec("web", "Shop/Web:1", 1)).await;
    assert_eq!(code, Code::InvalidArgument);
    assert!(message.contains("Shop/Web"), "{message}");

    services.create(create(spec("web", "shop/web:1", 0))).await.unwrap();
    assert_eq!(refused(spec("web", "shop/web:1", 0)).await.0, Code::AlreadyExists);

    let status = services.get(v1::GetServiceRequest { service: "wep".to_owned() }).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    assert!(status.message().contains("did you mean web"), "{}", status.message());

    // No registry listens on localhost:1.
    let mut unknown = spec("other", "localhost:1/nothing:1", 1);
    unknown.task.as_mut().unwrap().container.as_mut().unwrap().image.as_mut().unwrap().no_resolve = false;
    let (code, message) = refused(unknown).await;
    assert_eq!(code, Code::FailedPrecondition);
    for part in ["localhost:1/nothing:1", "not in the cluster's image store", "image load"] {
        assert!(message.contains(part), "{message}");
    }
}

#[tokio::test]
async fn an_update_needs_the_current_version_and_keeps_unchanged_fields() {
    let cluster = Cluster::new().await;
    let mut services = cluster.services();
    services.create(create(spec("web", "shop/web:1", 1))).await.unwrap();
    let before = cluster.service("web").await;
    let mut changed = before.spec.clone().unwrap();
    let mode = v1::service_mode::Mode::Replicated(v1::service_mode::Replicated { replicas: 3 });
    changed.mode = Some(v1::ServiceMode { mode: Some(mode) });
    let update = |version| update_web(version, changed.clone(), PREVIOUS_FORMAT);
    let version = before.meta.unwrap().version;
    let stale = services.update(update(version + 1_000)).await.unwrap_err();
    assert_eq!(stale.code(), Code::Aborted);
    assert!(stale.message().contains("update out of sequence"), "{}", stale.message());
    let after = services.update(update(version)).await.unwrap().into_inner().service.unwrap();
    assert_eq!((after.desired_tasks, after.revision), (3, before.revision));
    assert_eq!(after.spec.unwrap().task, before.spec.unwrap().task);
}

#[tokio::test]
async fn an_update_without_docker_api_access_keeps_the_default() {
    let cluster = Cluster::new().await;
    let mut sent = spec("web", "shop/web:1", 1);
    let kind = Some(v1::mount::Kind::BindSource("/var/run/docker.sock".to_owned()));
    let mount = v1::Mount { target: "/s".to_owned(), kind, ..Default::default() };
    sent.task.as_mut().unwrap().container.as_mut().unwrap().mounts.push(mount);
    cluster.services().create(create(sent.clone())).await.unwrap();
    let version = cluster.service("web").await.meta.unwrap().version;
    let request = update_web(version, sent, PREVIOUS_FORMAT);
    let after = cluster.services().update(request).await.unwrap().into_inner().service.unwrap();
    assert_eq!(
        after.spec.unwrap().task.unwrap().container.unwrap().docker_api(),
        v1::DockerApiAccess::Restricted
    );
}

/// Regression test: `service scale` from an older swarmctl deleted the service's health check.
#[tokio::test]
async fn an_older_client_cannot_drop_fields_that_it_does_not_support() {
    let cluster = Cluster::new().await;
    let mut services = cluster.services();
    let mut checked = spec("web", "shop/web:1", 1);
    let test = Some(v1::health_check::Test::TcpPort(80));
    let health = Some(v1::HealthCheck { test, ..Default::default() });
    checked.task.as_mut().unwrap().container.as_mut().unwrap().health = health;
    services.create(create(checked.clone())).await.unwrap();
    let before = cluster.service("web").await;
    let update = |knows_format| {
        let mut changed = before.spec.clone().unwrap();
        changed.labels.insert("changed".to_owned(), "yes".to_owned());
        if knows_format < PREVIOUS_FORMAT {
            changed.task.as_mut().unwrap().container.as_mut().unwrap().health = None;
        }
        update_web(before.meta.unwrap().version, changed, knows_format)
    };
    let refused = services.update(update(PREVIOUS_FORMAT - 1)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("upgrade swarmctl"), "{}", refused.message());
    services.update(update(PREVIOUS_FORMAT)).await.unwrap();
    assert_eq!(cluster.service("web").await.spec.unwrap().task, before.spec.unwrap().task);
}

#[tokio::test]
async fn a_repeated_request_creates_one_service() {
    let cluster = Cluster::new().await;
    let request = v1::CreateServiceRequest {
        spec: Some(spec("web", "shop/web:1", 1)),
        request_id: "0123456789abcdefghijklmno".to_owned(),
    };
    let first = cluster.services().create(request.clone()).await.unwrap().into_inner().service.unwrap();
    let second = cluster.services().create(request).await.unwrap().into_inner().service.unwrap();
    assert_eq!(first.id, second.id);
    let list = cluster.services().list(v1::ListServicesRequest {}).await.unwrap().into_inner();
    assert_eq!(list.services.len(), 1);
}
