//! What the managers tell: one watch of the cluster, and the story and the logs of the object that is shown. What is followed is
//! made to match the state after each change of it.

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use swarm_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Streaming;

use super::rows::plain;
use super::state::{Link, News, State};
use crate::client::Client;
use crate::failure::Failure;

/// News that wait to be taken.
const QUEUE: usize = 16;
/// How often the story of one object is looked at again.
const STORY: Duration = Duration::from_secs(1);
/// Between a connection that broke and the next try.
const PAUSE: Duration = Duration::from_millis(500);
/// An overview comes every ten seconds at the latest.
const SILENCE: Duration = Duration::from_secs(13);
/// Without an answer for so long, what is shown may be old.
const STALE: Duration = Duration::from_secs(3);
const OFFLINE: Duration = Duration::from_secs(10);
/// Of each task, from before.
const LOG_LINES: u64 = 20;
/// Taken at once.
const LOG_BATCH: usize = 100;

pub struct Feeds {
    client: Client,
    /// Of which service the overview says where it runs. `None`: it is not followed yet.
    whose: Option<String>,
    overview: Feed,
    subject: Option<v1::Subject>,
    object: Feed,
}

/// What is told of one thing. It ends, with what was not read of it, when another one takes its place.
struct Feed {
    sender: mpsc::Sender<News>,
    news: mpsc::Receiver<News>,
    tasks: JoinSet<()>,
}

impl Feed {
    fn new() -> Self {
        let (sender, news) = mpsc::channel(QUEUE);
        Self { sender, news, tasks: JoinSet::new() }
    }
}

impl Feeds {
    pub fn new(client: &Client) -> Self {
        let (overview, object) = (Feed::new(), Feed::new());
        Self { client: client.clone(), whose: None, overview, subject: None, object }
    }

    /// Follows what is shown now, and nothing else.
    pub fn follow(&mut self, state: &State) {
        if self.whose.as_deref() != Some(state.whose()) {
            self.whose = Some(state.whose().to_owned());
            self.overview = Feed::new();
            let sender = self.overview.sender.clone();
            self.overview.tasks.spawn(watch(self.client.clone(), state.whose().to_owned(), sender));
        }
        if self.subject.as_ref() != state.subject() {
            self.subject = state.subject().cloned();
            self.object = Feed::new();
            if let Some(subject) = &self.subject {
                let (tasks, sender) = (&mut self.object.tasks, &self.object.sender);
                tasks.spawn(tell(self.client.clone(), subject.clone(), sender.clone()));
                tasks.spawn(follow_logs(self.client.clone(), subject.clone(), sender.clone()));
            }
        }
    }

    pub async fn next(&mut self) -> News {
        let news = tokio::select! {
            news = self.overview.news.recv() => news,
            news = self.object.news.recv() => news,
        };
        news.expect("we have a sender of each")
    }
}

async fn watch(client: Client, whose: String, news: mpsc::Sender<News>) {
    let mut heard = Instant::now();
    let mut told = Link::Live;
    let mut why = vec!["no manager is responding".to_owned()];
    loop {
        let mut overview = client.overview();
        let connecting = overview.watch(v1::GetOverviewRequest { r#where: whose.clone() });
        tokio::pin!(connecting);
        // Managers that are gone may take long to be known as that.
        let stream = loop {
            tokio::select! {
                stream = &mut connecting => break stream,
                () = tokio::time::sleep(PAUSE) => tell_link(&news, heard, &why, &mut told).await,
            }
        };
        let lost = match stream {
            Ok(stream) => listen(stream.into_inner(), &news, &mut heard).await,
            Err(status) => status.into(),
        };
        why = lost.lines();
        tell_link(&news, heard, &why, &mut told).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Says how old what is shown is, if it is, and has not been said.
async fn tell_link(news: &mpsc::Sender<News>, heard: Instant, why: &[String], told: &mut Link) {
    let link = match heard.elapsed() {
        silence if silence < STALE => Link::Live,
        silence if silence < OFFLINE => Link::Stale,
        _ => Link::Offline(why.to_vec()),
    };
    if link != *told {
        *told = link.clone();
        let _ = news.send(News::Link(link)).await;
    }
}

/// Until the connection breaks; returns why.
async fn listen(
    mut stream: Streaming<v1::ClusterOverview>,
    news: &mpsc::Sender<News>,
    heard: &mut Instant,
) -> Failure {
    loop {
        match tokio::time::timeout(SILENCE, stream.message()).await {
            Ok(Ok(Some(overview))) => {
                *heard = Instant::now();
                let _ = news.send(News::Overview(Box::new(overview))).await;
            }
            Ok(Ok(None)) => return Failure::failed("the manager closed the connection"),
            Ok(Err(status)) => return status.into(),
            Err(_) => return Failure::failed("the manager stopped responding"),
        }
    }
}

async fn tell(client: Client, subject: v1::Subject, news: mpsc::Sender<News>) {
    let object = if subject.id.is_empty() { subject.name } else { subject.id };
    // Of these there is no more to tell than their problems.
    if matches!(v1::ObjectKind::try_from(subject.kind), Ok(v1::ObjectKind::Cluster | v1::ObjectKind::Volume))
    {
        return;
    }
    loop {
        let request = v1::ExplainRequest { object: object.clone(), kind: subject.kind };
        let story = client.overview().explain(request).await;
        let story = story.map(|story| Box::new(story.into_inner())).map_err(|status| plain(status.message()));
        let _ = news.send(News::Story(story)).await;
        tokio::time::sleep(STORY).await;
    }
}

async fn follow_logs(client: Client, subject: v1::Subject, news: mpsc::Sender<News>) {
    let mut request = v1::SubscribeLogsRequest { follow: true, tail: Some(LOG_LINES), ..Default::default() };
    match subject.kind() {
        v1::ObjectKind::Service => request.service_id = subject.id,
        v1::ObjectKind::Task => request.task_id = subject.id,
        _ => return,
    }
    loop {
        if let Ok(lines) = client.logs().subscribe(request.clone()).await {
            let mut batches =
                lines.into_inner().filter_map(async |line| line.ok()).boxed().ready_chunks(LOG_BATCH);
            while let Some(lines) = batches.next().await {
                request.since = lines.last().map_or(request.since, |line| line.at.max(request.since));
                let _ = news.send(News::Logs(lines)).await;
            }
        }
        tokio::time::sleep(STORY).await;
    }
}
