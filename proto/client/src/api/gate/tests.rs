//! Tests the gate against a manager that logs its calls.

use std::convert::Infallible;

use tokio::sync::{Notify, mpsc};
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::*;

type Format = Result<Option<u32>, Status>;

/// `format` answers `Clusters.Get`. Other calls fail with `error`, or get an empty message. Returns the calls' paths.
fn gated_api<F: Future<Output = Format> + Send + 'static>(
    format: impl Fn() -> F + Clone + Send + Sync + 'static,
    error: Option<Status>,
) -> (Api, mpsc::UnboundedReceiver<String>) {
    let (log, calls) = mpsc::unbounded_channel();
    let manager = service_fn(move |request: Request<Body>| {
        let operation = request.uri().path().trim_start_matches("/swarm.v1.").to_owned();
        let answer = match operation.as_str() {
            "Clusters/Get" => format().boxed(),
            _ => std::future::ready(error.clone().map_or(Ok(None), Err)).boxed(),
        };
        log.send(operation).unwrap();
        async move {
            let answer = answer.await.map(|state_format| v1::Cluster { state_format, ..Default::default() });
            let reply = service_fn(move |_: tonic::Request<()>| {
                std::future::ready(answer.clone().map(tonic::Response::new))
            });
            Ok::<_, Infallible>(
                Grpc::new(ProstCodec::<v1::Cluster, ()>::default()).unary(reply, request).await,
            )
        }
    });
    (Api::new(manager).gated(), calls)
}

fn answering(format: Format) -> (Api, mpsc::UnboundedReceiver<String>) {
    gated_api(move || std::future::ready(format.clone()), None)
}

fn received(calls: &mut mpsc::UnboundedReceiver<String>) -> Vec<String> {
    std::iter::from_fn(|| calls.try_recv().ok()).collect()
}

async fn read(api: &Api) -> Result<(), Status> {
    api.services().list(v1::ListServicesRequest {}).await.map(drop)
}

async fn change(api: &Api) -> Result<(), Status> {
    api.services().create(v1::CreateServiceRequest::default()).await.map(drop)
}

fn names_upgrade(result: Result<(), Status>) -> bool {
    result.is_err_and(|status| status.message().ends_with("swarmctl cluster upgrade"))
}

#[tokio::test]
async fn an_older_cluster_receives_no_change_and_its_reads_fail() {
    for format in [None, Some(PREVIOUS_FORMAT - 1)] {
        let (api, mut calls) = answering(Ok(format));
        assert!(names_upgrade(change(&api).await), "{format:?}");
        assert_eq!(received(&mut calls), ["Clusters/Get"]);
        assert!(names_upgrade(read(&api).await), "{format:?}");
    }
}

#[tokio::test]
async fn a_supported_format_is_requested_once() {
    for format in [PREVIOUS_FORMAT, swarm_model::STATE_FORMAT, swarm_model::STATE_FORMAT + 1] {
        let (api, mut calls) = answering(Ok(Some(format)));
        tokio::try_join!(change(&api), change(&api)).unwrap();
        read(&api).await.unwrap();
        let expected = ["Clusters/Get", "Services/Create", "Services/Create", "Services/List"];
        assert_eq!(received(&mut calls), expected);
    }
}

#[tokio::test]
async fn only_a_read_is_sent_before_the_format_is_known() {
    let answered = Arc::new(Notify::new());
    let signal = Arc::clone(&answered);
    let format =
        move || Arc::clone(&signal).notified_owned().map(|()| -> Format { Ok(Some(PREVIOUS_FORMAT)) });
    let (api, mut calls) = gated_api(format, None);
    let mut both = std::pin::pin!(join(read(&api), change(&api)));
    assert!(both.as_mut().now_or_never().is_none());
    assert_eq!(received(&mut calls), ["Clusters/Get", "Services/List"]);
    answered.notify_one();
    assert!(matches!(both.await, (Ok(()), Ok(()))));
    assert_eq!(received(&mut calls), ["Services/Create"]);
}

#[tokio::test]
async fn without_a_leader_only_changes_fail_and_the_check_is_repeated() {
    let (api, mut calls) = answering(Err(Status::unavailable("no leader")));
    for _ in 0..2 {
        assert_eq!(change(&api).await.unwrap_err().code(), Code::Unavailable);
        assert_eq!(received(&mut calls), ["Clusters/Get"]);
    }
    api.events().subscribe(v1::SubscribeEventsRequest::default()).await.unwrap();
    api.local().unlock(v1::UnlockRequest::default()).await.unwrap();
    assert_eq!(received(&mut calls), ["Events/Subscribe", "Local/Unlock"]);
    read(&api).await.unwrap();
}

#[tokio::test]
async fn only_an_unknown_call_names_the_upgrade() {
    for (error, expected) in [
        (Status::unimplemented(""), true),
        (Status::permission_denied("you are ann (admin); Services.Create is not a known operation"), true),
        (Status::permission_denied("Services.Create requires the deployer or admin role"), false),
    ] {
        let (api, _calls) = gated_api(|| std::future::ready(Ok(Some(PREVIOUS_FORMAT))), Some(error.clone()));
        assert_eq!(names_upgrade(change(&api).await), expected, "{error:?}");
    }
}
