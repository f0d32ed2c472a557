//! Runs a shell in a task for the terminal page, over the operator's own connection to the cluster. The managers check
//! the operator's permissions. Only a WebSocket handshake starts a shell; loading the page does not.

mod page;
mod session;

use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use swarm_client::Api;
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use tokio::sync::Semaphore;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::cluster_watch::ErrorFormatter;

pub use page::{SCRIPT, STYLE, XTERM_SCRIPT, XTERM_STYLE, render_page};
pub use session::parse_size;

/// The unread output of this many terminals fits into the flow control window of the connection to the manager.
const MAX_TERMINALS: usize = 8;
/// The maximum length of a task's name or ID in a URL. No valid name is longer.
const MAX_TASK_BYTES: usize = 512;

pub struct Terminals {
    api: Api,
    format_error: ErrorFormatter,
    permits: Semaphore,
}

impl Terminals {
    pub fn new(api: Api, format_error: ErrorFormatter) -> Self {
        Self { api, format_error, permits: Semaphore::new(MAX_TERMINALS) }
    }

    /// Completes a WebSocket handshake, and runs a shell until it exits or the browser disconnects.
    pub async fn serve(self: Arc<Self>, upgrade: OnUpgrade, task: String, size: v1::WindowSize) {
        let Ok(connection) = upgrade.await else { return };
        let limit = Some(CHUNK_BYTES);
        let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
        let mut socket =
            WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
        let result = match self.permits.try_acquire() {
            Ok(_permit) => session::run(&self.api, &mut socket, task, size).await,
            Err(_) => Err(session::SessionError::TooManyTerminals),
        };
        let outcome = match result {
            Ok(code) => format!("The shell exited with code {code}."),
            Err(error) => error.describe(self.format_error),
        };
        session::close(socket, &outcome).await;
    }
}

/// Returns the task of a terminal's path. The page puts the task into a command line, so it must need no quoting.
pub fn task_in_path(path: &str) -> Option<&str> {
    path.strip_prefix("/terminal/").filter(|task| {
        task.len() <= MAX_TASK_BYTES
            && task.starts_with(|first: char| first.is_ascii_alphanumeric())
            && task.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_name_or_id_is_a_task() {
        assert_eq!(task_in_path("/terminal/shop_web-2.1"), Some("shop_web-2.1"));
        for task in ["", "-H", "a/b", "a%20b", "a;id", "$(id)", &"a".repeat(MAX_TASK_BYTES + 1)] {
            assert_eq!(task_in_path(&format!("/terminal/{task}")), None, "{task}");
        }
    }
}
