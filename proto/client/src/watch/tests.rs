//! Tests a watch against managers that send scripted streams.

use std::collections::VecDeque;

use futures_util::FutureExt;
use tonic::{Request, Response};

use super::*;

/// Each call gets the next stream, which ends after its events.
struct Manager(Mutex<VecDeque<Vec<Event>>>);

impl v1::watch_server::Watch for Manager {
    type WatchStream = BoxStream<'static, Result<v1::WatchEvent, Status>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let events = self.0.lock().await.pop_front().ok_or_else(|| Status::permission_denied("revoked"))?;
        Ok(Response::new(stream::iter(events).map(|it| Ok(message(it))).boxed()))
    }
}

fn message(event: Event) -> v1::WatchEvent {
    v1::WatchEvent { index: 0, event: Some(event) }
}

fn task(id: &str) -> Event {
    Event::Task(v1::Task { id: id.to_owned(), ..Default::default() })
}

fn batch(id: &str, is_partial: bool) -> Event {
    Event::Batch(v1::WatchBatch { events: vec![message(task(id))], is_partial })
}

async fn open(streams: [Vec<Event>; 2], needs_each_change: bool) -> Result<Watch, Status> {
    let api = Api::new(v1::watch_server::WatchServer::new(Manager(Mutex::new(streams.into()))));
    Watch::open(&api, WatchOptions { needs_each_change, ..Default::default() }).await
}

fn ids(watch: &Watch) -> String {
    watch.tasks.keys().cloned().collect()
}

#[tokio::test]
async fn a_reconnection_drops_a_partial_batch_and_reports_missed_removals_even_if_cancelled() {
    let streams = [vec![batch("a", true), batch("b", false), batch("c", true)], vec![batch("b", false)]];
    let mut watch = open(streams, false).await.unwrap();
    assert_eq!(watch.next().await.unwrap(), []);
    assert_eq!((watch.is_current(), ids(&watch).as_str()), (false, "ab"));
    assert!(watch.next().now_or_never().is_none());
    assert_eq!(watch.next().await.unwrap(), [Event::RemovedTaskId("a".to_owned()), task("b")]);
    assert_eq!((watch.is_current(), ids(&watch).as_str()), (true, "b"));
    assert_eq!(watch.refresh().await.unwrap_err().code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
async fn a_stream_without_batches_gives_each_change_or_whole_states() {
    for (needs_each_change, expected) in [(true, "ab"), (false, "c")] {
        let streams = [vec![task("a"), Event::Synced(true), task("b")], vec![task("c"), Event::Synced(true)]];
        let mut watch = open(streams, needs_each_change).await.unwrap();
        assert_eq!(ids(&watch), "a");
        watch.refresh().await.unwrap();
        assert_eq!(ids(&watch), expected);
    }
}

#[tokio::test]
async fn a_running_task_keeps_its_status_under_a_new_leader_only_on_request() {
    use v1::TaskState::{Assigned, Running};
    let state = |state: v1::TaskState| {
        let status = Some(v1::TaskStatus { state: state.into(), ..Default::default() });
        let events = vec![message(Event::Task(v1::Task { status, ..Default::default() }))];
        vec![Event::Batch(v1::WatchBatch { events, is_partial: false })]
    };
    for (keeps, expected) in [(true, Running), (false, Assigned)] {
        let mut watch = open([state(Running), state(Assigned)], false).await.unwrap();
        watch.keeps_known_status = keeps;
        watch.next().await.unwrap();
        watch.next().await.unwrap();
        assert_eq!(watch.tasks[""].state(), expected);
    }
}
