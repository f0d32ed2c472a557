//! What is known of the cluster: one watch for all tabs, made anew when it breaks. What was heard last stays.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1;
use swarm_proto::v1::subscribe_events_request::Begin;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

/// Events that are kept; a screen shows few of them.
const MAX_EVENTS: usize = 200;
/// Managers say something at least every ten seconds.
const SILENCE: Duration = Duration::from_secs(15);
/// Before it is tried again.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a page waits for the first word, and for an object's story.
const PATIENCE: Duration = Duration::from_secs(1);
const STORY: Duration = Duration::from_secs(5);
/// Of a thousand nodes and as many services.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Known {
    /// `None`: nothing was heard yet.
    pub overview: Option<Arc<v1::ClusterOverview>>,
    /// Who changed what: newest first, without tasks.
    pub events: Arc<VecDeque<v1::Event>>,
    /// Why no manager answers now. `None`: one does.
    pub lost: Option<Arc<str>>,
}

/// Why something is not told.
#[derive(Debug)]
pub enum Untold {
    /// There is nothing called so, or several things are.
    Unknown(String),
    /// No manager answers, or not to this operator.
    Unanswered(String),
}

/// Says of an answer that is none why that is so, in the words of the command line.
pub type Reason = fn(Status) -> String;

pub struct Cluster {
    channel: Channel,
    reason: Reason,
    known: watch::Receiver<Known>,
}

impl Cluster {
    /// Follows it as long as this is there.
    pub fn follow(channel: Channel, reason: Reason) -> Self {
        let (sender, known) = watch::channel(Known::default());
        let sender = Arc::new(sender);
        tokio::spawn(follow_overview(channel.clone(), Arc::clone(&sender), reason));
        tokio::spawn(follow_events(channel.clone(), sender));
        Self { channel, reason, known }
    }

    pub fn watch(&self) -> watch::Receiver<Known> {
        self.known.clone()
    }

    /// What is known now; at the beginning, once there is something to know.
    pub async fn known(&self) -> Known {
        let mut known = self.known.clone();
        let heard = known.wait_for(|known| known.overview.is_some() || known.lost.is_some());
        let _ = timeout(PATIENCE, heard).await;
        known.borrow().clone()
    }

    /// As the one that is watched, and each node says how many tasks of a service it has.
    ///
    /// # Errors
    /// Why it cannot be told.
    pub async fn spread(&self, service: &str) -> Result<v1::ClusterOverview, Untold> {
        let request = v1::GetOverviewRequest { r#where: service.to_owned() };
        let mut client = overview(&self.channel);
        self.told(client.get(request)).await
    }

    /// # Errors
    /// There is no such object, or why it cannot be told.
    pub async fn explain(&self, kind: v1::ObjectKind, name: &str) -> Result<v1::Explanation, Untold> {
        let request = v1::ExplainRequest { object: name.to_owned(), kind: kind as i32 };
        let mut client = overview(&self.channel);
        self.told(client.explain(request)).await
    }

    /// The revisions of a stack, oldest first. `None`: no manager responds, or the stack does not exist.
    pub async fn revisions(&self, stack: &str) -> Option<Vec<v1::stack::Revision>> {
        let mut stacks = v1::stacks_client::StacksClient::new(self.channel.clone());
        let stack = self.told(stacks.get(v1::GetStackRequest { name: stack.to_owned() })).await.ok()?;
        Some(stack.revisions)
    }

    /// What to type on a server that is to join; `None`: this operator may not know, or nobody answers.
    pub async fn join_command(&self) -> Option<String> {
        let mut clusters = v1::clusters_client::ClustersClient::new(self.channel.clone());
        let request = v1::GetJoinTokenRequest { role: v1::NodeRole::Worker as i32 };
        let join = self.told(clusters.get_join_token(request)).await.ok()?;
        Some(format!("swarmctl cluster join --token {} {}", join.token, join.managers.join(" ")))
    }

    /// # Errors
    /// Nobody answers.
    pub async fn logs(&self, request: v1::SubscribeLogsRequest) -> Result<Streaming<v1::LogEntry>, Untold> {
        let mut logs = v1::logs_client::LogsClient::new(self.channel.clone());
        self.told(logs.subscribe(request)).await
    }

    async fn told<T>(
        &self,
        asked: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Untold> {
        match timeout(STORY, asked).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(match status.code() {
                Code::NotFound | Code::InvalidArgument => Untold::Unknown((self.reason)(status)),
                _ => Untold::Unanswered((self.reason)(status)),
            }),
            Err(_) => Err(Untold::Unanswered(format!(
                "timed out after {} s waiting for a manager",
                STORY.as_secs()
            ))),
        }
    }
}

fn overview(channel: &Channel) -> v1::overview_client::OverviewClient<Channel> {
    v1::overview_client::OverviewClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

async fn follow_overview(channel: Channel, known: Arc<watch::Sender<Known>>, reason: Reason) {
    while !known.is_closed() {
        let why = match hear(&channel, &known).await {
            Some(status) => reason(status),
            None => format!("no update received from a manager for {} s", SILENCE.as_secs()),
        };
        known.send_if_modified(|known| {
            let is_new = known.lost.as_deref() != Some(why.as_str());
            known.lost = Some(why.into());
            is_new
        });
        tokio::time::sleep(PAUSE).await;
    }
}

/// Until the stream ends; `None`: it fell silent.
async fn hear(channel: &Channel, known: &watch::Sender<Known>) -> Option<Status> {
    let mut client = overview(channel);
    let mut stream = match timeout(SILENCE, client.watch(v1::GetOverviewRequest::default())).await.ok()? {
        Ok(stream) => stream.into_inner(),
        Err(status) => return Some(status),
    };
    loop {
        match timeout(SILENCE, stream.message()).await.ok()? {
            Ok(Some(overview)) => known.send_modify(|known| {
                known.overview = Some(Arc::new(overview));
                known.lost = None;
            }),
            Ok(None) => return Some(Status::unavailable("the manager closed the connection")),
            Err(status) => return Some(status),
        }
    }
}

/// Begins anew with the newest ones when it breaks.
async fn follow_events(channel: Channel, known: Arc<watch::Sender<Known>>) {
    let newest = u32::try_from(MAX_EVENTS).unwrap_or(u32::MAX);
    let kinds = (1..=i32::from(u8::MAX)).map_while(|kind| v1::ObjectKind::try_from(kind).ok());
    let request = v1::SubscribeEventsRequest {
        begin: Some(Begin::Newest(newest)),
        follow: true,
        kinds: kinds.filter(|kind| *kind != v1::ObjectKind::Task).map(i32::from).collect(),
    };
    while !known.is_closed() {
        let mut events = v1::events_client::EventsClient::new(channel.clone());
        if let Ok(stream) = events.subscribe(request.clone()).await {
            let mut stream = stream.into_inner();
            let mut heard = VecDeque::new();
            while let Ok(Some(event)) = stream.message().await {
                heard.push_front(event);
                heard.truncate(MAX_EVENTS);
                let heard = Arc::new(heard.clone());
                known.send_modify(|known| known.events = heard);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
