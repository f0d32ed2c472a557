//! The client's end of a task stream, which carries a request to a node's agent.

pub mod copy;
pub mod undo;

use swarm_proto::task_stream::QUEUE_CAPACITY;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

pub type TaskSender = mpsc::Sender<v1::ToTask>;

pub async fn new_request_stream(begin: v1::BeginTaskStream) -> (TaskSender, ReceiverStream<v1::ToTask>) {
    let (outbound, queue) = mpsc::channel(QUEUE_CAPACITY);
    send_to_task(&outbound, TaskRequest::Begin(begin)).await;
    (outbound, ReceiverStream::new(queue))
}

/// Sends a message to the task. Errors are ignored, because the reader of the responses detects a closed stream.
pub async fn send_to_task(outbound: &TaskSender, message: TaskRequest) {
    let _ = outbound.send(v1::ToTask { message: Some(message) }).await;
}

pub fn disconnected_error() -> Failure {
    Failure::new(FailureCode::Unreachable, "the manager closed the connection before the command finished")
        .cause("swarmd on the manager or the target node stopped or is restarting; containers keep running")
        .hint("retry in a few seconds")
}

/// Sends a request to the task's agent and waits for the `Ended` response.
pub async fn send_request(client: &Client, task: String, action: What) -> Result<()> {
    let first_message = v1::BeginTaskStream { task, what: Some(action) };
    // The sender must stay alive, because a closed request stream counts as a disconnected client.
    let (_sender, queue) = new_request_stream(first_message).await;
    let mut responses = client.task_streams().exec(queue).await?.into_inner();
    match responses.message().await?.and_then(|message| message.message) {
        Some(TaskReply::Ended(_)) => Ok(()),
        Some(TaskReply::Refused(refused)) => Err(Failure::failed(refused.reason)),
        _ => Err(disconnected_error()),
    }
}
