//! The client end of a flow-controlled stream to a task.

use bytes::Bytes;
use swarm_proto::task_stream::{CHUNK_BYTES, QUEUE_CAPACITY, Window};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as Received;
use swarm_proto::v1::to_task::{InputEnd, Message as Sent};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::cluster::Cluster;
use crate::error::{Error, Result};

pub struct TaskStream {
    pub sender: TaskSender,
    messages: Streaming<v1::FromTask>,
}

#[derive(Clone)]
pub struct TaskSender {
    queue: mpsc::Sender<v1::ToTask>,
    flow_window: Window,
}

impl TaskStream {
    pub async fn open(cluster: &Cluster, task: &str, request: What) -> Result<Self> {
        let (queue, outgoing) = mpsc::channel(QUEUE_CAPACITY);
        let sender = TaskSender { queue, flow_window: Window::default() };
        sender
            .send(Sent::Begin(v1::BeginTaskStream { task: task.to_owned(), what: Some(request.clone()) }))
            .await;
        let (mut client, outgoing) = (cluster.task_streams(), ReceiverStream::new(outgoing));
        let response = match request {
            What::Attach(_) => client.attach(outgoing).await,
            What::Build(_) => client.build(outgoing).await,
            What::CopyIn(_) | What::CopyOut(_) => client.copy(outgoing).await,
            What::Stats(_) => client.stats(outgoing).await,
            What::Top(_) => client.top(outgoing).await,
            _ => client.exec(outgoing).await,
        };
        Ok(Self { sender, messages: response?.into_inner() })
    }

    /// Makes a request that has one reply.
    pub async fn request(cluster: &Cluster, task: &str, request: What) -> Result<Received> {
        match Self::open(cluster, task, request).await?.next().await? {
            Received::Refused(rejection) => Err(Error::conflict(rejection.reason)),
            reply => Ok(reply),
        }
    }

    /// Returns the next message other than flow control. The end of the stream is an error.
    pub async fn next(&mut self) -> Result<Received> {
        self.try_next()
            .await?
            .ok_or_else(|| Error::unavailable("the connection to the container's node was lost"))
    }

    pub async fn try_next(&mut self) -> Result<Option<Received>> {
        loop {
            match self.messages.message().await?.and_then(|message| message.message) {
                Some(Received::Taken(chunks)) => self.sender.flow_window.release(chunks),
                Some(Received::Begun(_)) => {}
                output @ Some(Received::Stdout(_) | Received::Stderr(_)) => {
                    self.sender.send(Sent::Taken(1)).await;
                    return Ok(output);
                }
                other => return Ok(other),
            }
        }
    }
}

impl TaskSender {
    /// Queues a message and ignores errors, because [`TaskStream::next`] reports a broken stream.
    pub async fn send(&self, message: Sent) {
        let _ = self.queue.send(v1::ToTask { message: Some(message) }).await;
    }

    /// Sends data to the task's stdin. Makes progress only while [`TaskStream::next`] is polled.
    pub async fn send_input(&self, mut data: Bytes) {
        while !data.is_empty() {
            self.flow_window.acquire().await;
            self.send(Sent::Input(data.split_to(data.len().min(CHUNK_BYTES)))).await;
        }
    }

    pub async fn close_input(&self) {
        self.send(Sent::InputEnd(InputEnd {})).await;
    }
}
