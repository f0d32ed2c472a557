//! Renders the state of the scheduled backups of a volume, or of all volumes of an application.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use super::{RenderContext, StatusMark, marked};
use crate::text::format_interval;
use crate::view::object_url;

pub fn backup_status(ctx: &RenderContext<'_>, schedule: Option<&v1::BackupSchedule>) -> Html {
    let Some(schedule) = schedule else { return html! { span.soft { "not scheduled" } } };
    let last = match schedule.made_at {
        0 => "no backup yet".to_owned(),
        at => format!("last backup {}", ctx.clock.format_time(at)),
    };
    match defect(ctx, schedule) {
        Some((mark, text)) => marked(mark, &format!("{text}, {last}")),
        None => html! { "every " (format_interval(schedule.every_ms)) ", " (last) },
    }
}

/// Renders the worst of the volumes' backups, so that a recent backup never hides a failed, old or missing one.
pub fn worst_backup(ctx: &RenderContext<'_>, volumes: &[&v1::Volume]) -> Html {
    let Some(first) = volumes.first() else { return html! { span.soft { "no volumes" } } };
    let scheduled: Vec<_> = volumes.iter().filter_map(|it| Some((&it.name, it.backups.as_ref()?))).collect();
    let worst =
        scheduled.iter().min_by_key(|(_, it)| (it.failure.is_empty(), defect(ctx, it).is_none(), it.made_at));
    let Some((name, schedule)) = worst else {
        return html! { a href=[object_url(ObjectKind::Volume, &first.name)] { "not scheduled" } };
    };
    html! {
        a href=[object_url(ObjectKind::Volume, name)] {
            @if defect(ctx, schedule).is_some() || schedule.made_at == 0 { (backup_status(ctx, Some(schedule))) }
            @else { time { (ctx.clock.format_time(schedule.made_at)) } }
        }
        @if scheduled.len() < volumes.len() { " " small { (scheduled.len()) " of " (volumes.len()) " volumes" } }
    }
}

/// A backup is overdue after two intervals.
fn defect(ctx: &RenderContext<'_>, schedule: &v1::BackupSchedule) -> Option<(StatusMark, String)> {
    let overdue_at = schedule.made_at.saturating_add(schedule.every_ms.saturating_mul(2_000));
    if schedule.is_paused {
        Some((StatusMark::Warning, "paused".to_owned()))
    } else if !schedule.failure.is_empty() {
        Some((StatusMark::Error, format!("failed {}", ctx.clock.format_time(schedule.failed_at))))
    } else if schedule.made_at > 0 && ctx.clock.now_micros() > overdue_at {
        Some((StatusMark::Warning, "overdue".to_owned()))
    } else {
        (!schedule.inconsistency.is_empty()).then(|| (StatusMark::Warning, "not consistent".to_owned()))
    }
}
