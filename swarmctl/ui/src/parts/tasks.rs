//! Renders the task table of a service or node, with links to each task's logs and its shell.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::{DesiredState, HealthState, ObjectKind, TaskState};

use super::{AccessLevel, RenderContext, object_link, short_name};
use crate::text::sanitize;
use crate::view::{object_url, url_encode};

pub fn task_table(ctx: &RenderContext<'_>, stack: &str, tasks: &[v1::Task]) -> Html {
    html! {
        table {
            thead { tr {
                @for title in ["Task", "Version", "State", "Since", "Node"] { th scope="col" { (title) } }
                th scope="col" { span.sr { "Actions" } }
            } }
            tbody { @for task in tasks { (render_task_row(ctx, stack, task)) } }
        }
    }
}

fn render_task_row(look: &RenderContext<'_>, stack: &str, task: &v1::Task) -> Html {
    let name = task.name();
    let status = task.status.clone().unwrap_or_default();
    let is_running = status.state() == TaskState::Running;
    html! {
        tr {
            th scope="row" { a href=[object_url(ObjectKind::Task, &task.id)] title=(task.id) { (short_name(&name, stack)) } }
            td { span.slots aria-hidden="true" { i class=(css_class(task, &status)) {} } " " (image_version(&task.image)) }
            td title=(sanitize(&status.message)) { (state_label(task, &status)) }
            td { (look.clock.format_time(status.at)) }
            td { (object_link(ObjectKind::Node, &task.node_hostname)) }
            td {
                a href={ "?logs=" (url_encode(&task.id)) "#logs" } { "Logs" }
                @if is_running && look.access_level == AccessLevel::RunCommands {
                    a href={ "/terminal/" (url_encode(&task.id)) } { "Shell" }
                }
            }
        }
    }
}

fn css_class(task: &v1::Task, status: &v1::TaskStatus) -> &'static str {
    match status.state() {
        _ if status.is_paused => "wait",
        TaskState::Running if status.health() == HealthState::Unhealthy => "bad",
        TaskState::Running | TaskState::Complete => "",
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => "bad",
        TaskState::Shutdown => "done",
        _ if task.desired() == DesiredState::Shutdown => "done",
        _ => "wait",
    }
}

fn state_label(task: &v1::Task, status: &v1::TaskStatus) -> String {
    let state = status.state().as_str_name().trim_start_matches("TASK_STATE_").to_lowercase();
    let health = match status.health() {
        _ if status.is_paused => ", paused",
        HealthState::Starting => ", not healthy yet",
        HealthState::Unhealthy => ", unhealthy",
        HealthState::Unspecified | HealthState::Healthy => "",
    };
    let is_stopping = task.desired() == DesiredState::Shutdown && status.state() <= TaskState::Running;
    match (is_stopping, status.oom_killed, status.exit_code) {
        (true, ..) => format!("{state}, stopping"),
        (_, true, _) => format!("{state}: out of memory"),
        (_, _, Some(code)) if code != 0 => format!("{state}: exit code {code}"),
        _ if status.state() == TaskState::Running && health.is_empty() && !status.message.is_empty() => {
            format!("{state}, {}", sanitize(&status.message))
        }
        _ => format!("{state}{health}"),
    }
}

/// Returns an image's tag, e.g. `2.15.0` for `registry.example/web:2.15.0@sha256:…`, or its name if it has no tag.
pub fn image_version(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    let last = name.rsplit('/').next().unwrap_or(name);
    last.split_once(':').map_or(last, |(_, tag)| tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_an_image_is_its_tag_or_name() {
        assert_eq!(image_version("registry.example:5000/shop/web:2.15.0@sha256:ab"), "2.15.0");
        assert_eq!((image_version("nginx"), image_version("registry:5000/web")), ("nginx", "web"));
    }
}
