//! The server-sent event stream that keeps a browser tab up to date. The event types are:
//! - `put`: elements that replace the elements with the same IDs.
//! - `log`: log lines.
//! - `title`: the tab's title.
//! - `beat`: the last time at which the cluster was reachable.
//! - `rest`: closes the stream until the user returns to the tab.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout_at};

use crate::screens::empty_logs;
use crate::shared_state::{Dashboard, RenderedPage, TabState};
use crate::text::{Clock, sanitize};
use crate::view::View;

/// How often a browser tab gets a heartbeat, and data without change notifications is polled.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(750);
/// Limits each type of event to four per second.
const MIN_EVENT_INTERVAL: Duration = Duration::from_millis(250);
/// The number of earlier log lines that are requested per task.
const LOG_TAIL_LINES: u64 = 50;
/// The maximum number of log lines in one event. A page keeps a thousand lines.
const MAX_LINES_PER_EVENT: usize = 1_000;
/// The maximum number of received lines from which the newest are chosen for one event.
const MAX_BATCH_LINES: usize = 50_000;
const MAX_LINE_BYTES: usize = 4_096;

/// Streams updates to a tab until it disconnects, or until `evicted` signals that a newer tab needs the connection.
pub async fn stream_updates(
    site: Arc<Dashboard>,
    view: View,
    out: mpsc::Sender<Bytes>,
    mut evicted: oneshot::Receiver<()>,
) {
    let mut snapshots = site.cluster.watch();
    let (mut tab, mut sent) = (TabState::default(), SentContent::default());
    let mut beat = interval(HEARTBEAT_INTERVAL);
    let mut logs = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut evicted => return drop(out.send(encode_event("rest", "")).await),
            _ = beat.tick() => {}
            changed = snapshots.changed() => if changed.is_err() { return },
        }
        let now = snapshots.borrow_and_update().clone();
        let page = site.render_page(&view, &now, &mut tab).await;
        sent.queue_changes(&page);
        if now.connection_error.is_none() {
            let clock = Clock::local();
            sent.pending_events.push(encode_event("beat", &clock.format_seconds(clock.now_micros())));
        }
        for event in sent.pending_events.drain(..) {
            if out.send(event).await.is_err() {
                return;
            }
        }
        if logs.is_empty()
            && let Some(request) = tab.subject().and_then(|subject| log_subscription(subject, &view))
        {
            logs.spawn(follow_logs(Arc::clone(&site), request, out.clone()));
        }
        sleep(MIN_EVENT_INTERVAL).await;
    }
}

/// The content that a tab has already received, and the events that are waiting to be sent to it.
#[derive(Default)]
struct SentContent {
    title: String,
    sent_elements: HashSet<String>,
    pending_events: Vec<Bytes>,
}

impl SentContent {
    fn queue_changes(&mut self, page: &RenderedPage) {
        if self.title != page.title {
            self.title.clone_from(&page.title);
            self.pending_events.push(encode_event("title", &page.title));
        }
        let changed = page.live_elements.0.iter().filter(|part| !self.sent_elements.contains(*part));
        let changed: String = changed.map(String::as_str).collect();
        if !changed.is_empty() {
            self.pending_events.push(encode_event("put", &changed));
            self.sent_elements = page.live_elements.0.iter().cloned().collect();
        }
    }
}

fn encode_event(name: &str, data: &str) -> Bytes {
    let mut text = format!("event: {name}\n");
    for line in data.split(['\n', '\r']) {
        text.extend(["data: ", line, "\n"]);
    }
    text.push('\n');
    text.into()
}

/// Returns the request for the logs of the displayed object, or `None` if the object has no logs.
fn log_subscription(subject: &v1::Subject, view: &View) -> Option<v1::SubscribeLogsRequest> {
    let mut request =
        v1::SubscribeLogsRequest { follow: true, tail: Some(LOG_TAIL_LINES), ..Default::default() };
    match subject.kind() {
        ObjectKind::Stack => {
            request.stack.clone_from(&subject.name);
            request.set_source(v1::LogSource::Output);
        }
        _ if !view.log_task_id.is_empty() => request.task_id.clone_from(&view.log_task_id),
        ObjectKind::Service => request.service_id.clone_from(&subject.id),
        ObjectKind::Task => request.task_id.clone_from(&subject.id),
        _ => return None,
    }
    Some(request)
}

/// Streams log lines to a tab. A failed subscription resumes after the last received line.
async fn follow_logs(site: Arc<Dashboard>, mut request: v1::SubscribeLogsRequest, out: mpsc::Sender<Bytes>) {
    let cleared = out.send(encode_event("put", &empty_logs().into_string())).await;
    let mut was_failing = false;
    while cleared.is_ok() && !out.is_closed() {
        let subscription = site.cluster.logs(request.clone()).await;
        if !was_failing && let Err(error) = &subscription {
            let notice = format!("Cannot follow the logs: {}", error.reason());
            let _ = out
                .send(encode_event(
                    "log",
                    &render_log_lines(&[v1::LogEntry { notice, ..Default::default() }]).into_string(),
                ))
                .await;
        }
        was_failing = subscription.is_err();
        if let Ok(mut stream) = subscription {
            while let Ok(Some(first)) = stream.message().await {
                let mut entries = vec![first];
                let end = Instant::now() + MIN_EVENT_INTERVAL;
                while entries.len() < MAX_BATCH_LINES
                    && let Ok(Ok(Some(entry))) = timeout_at(end, stream.message()).await
                {
                    entries.push(entry);
                }
                entries.sort_by_key(|entry| entry.at);
                request.since = entries.last().map_or(0, |entry| entry.at).max(request.since);
                if out.send(encode_event("log", &render_log_lines(&entries).into_string())).await.is_err() {
                    return;
                }
            }
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

fn render_log_lines(entries: &[v1::LogEntry]) -> Html {
    let clock = Clock::local();
    let excess = entries.len().saturating_sub(MAX_LINES_PER_EVENT);
    html! {
        @if excess > 0 { span { "… " (excess) " lines skipped: logs are arriving too fast\n" } }
        @for entry in &entries[excess..] {
            span {
                @if !entry.notice.is_empty() { b { (sanitize(&entry.notice)) } } @else {
                    time { (clock.format_seconds(entry.at)) } " " b { (entry.service_name) "." (entry.slot) } " "
                    (sanitize(&String::from_utf8_lossy(&entry.line[..entry.line.len().min(MAX_LINE_BYTES)])))
                }
                "\n"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_cannot_inject_events_or_html() {
        let line = |text: &'static str| v1::LogEntry {
            line: Bytes::from_static(text.as_bytes()),
            service_name: "web".to_owned(),
            slot: 1,
            ..Default::default()
        };
        let html = render_log_lines(&[line("<script>x</script>\r\n\nevent: put\ndata: <b>")]).into_string();
        assert!(html.contains("&lt;script&gt;") && !html.contains("<script"), "{html}");
        let sent = encode_event("log", &html);
        let sent = String::from_utf8_lossy(&sent);
        assert!(sent.lines().skip(1).all(|line| line.is_empty() || line.starts_with("data: ")), "{sent}");
        assert_eq!(sent.matches("\n\n").count(), 1, "{sent}");
    }

    #[test]
    fn a_flood_of_lines_is_bounded() {
        let entries = vec![
            v1::LogEntry { line: vec![b'x'; 10_000].into(), ..Default::default() };
            MAX_LINES_PER_EVENT + 7
        ];
        let html = render_log_lines(&entries).into_string();
        assert!(
            html.contains("7 lines skipped") && html.len() < MAX_LINES_PER_EVENT * (MAX_LINE_BYTES + 100)
        );
    }
}
