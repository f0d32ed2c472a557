//! The screen of one volume, with its backup schedule and its backups.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use super::Screen;
use crate::parts::{
    AccessLevel, LiveElements, RenderContext, SeenProblems, StatusMark, backup_status, command_line,
    copyable_command, headline, marked, object_link, object_table, problem_list, query_status,
    runnable_command, service_links,
};
use crate::polled::Fetched;
use crate::text::{format_interval, format_size, sanitize};
use crate::view::{Action, object_url};

/// Renders the volume `name`. The screen has the same live elements while `volumes` is loading or lacks the volume.
pub fn volume_screen(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    seen: &SeenProblems,
    name: &str,
    volumes: &Fetched<Vec<v1::Volume>>,
    backups: &Fetched<Vec<v1::Backup>>,
) -> Screen {
    let volume = volumes.items().iter().find(|it| it.name == name);
    let is_relevant = |problem: &v1::Problem| {
        problem
            .subject
            .iter()
            .chain(&problem.others)
            .any(|it| it.kind() == ObjectKind::Volume && it.name == name)
    };
    let detail = html! {
        @match volume {
            Some(volume) => { "Backups: " (backup_status(ctx, volume.backups.as_ref())) },
            None => { @if volumes.value.is_some() { "The volume was not found." } },
        }
    };
    let is_scheduled = volume.is_some_and(|it| it.backups.is_some());
    let main = html! {
        div.split {
            section.column {
                (live.register(headline(None, name, &detail)))
                (problem_list(ctx, live, seen, is_relevant))
                (live.register(html! {
                    div #back-up {
                        (query_status(volumes, "volumes", &html! {}))
                        @if let Some(volume) = volume { (backup_controls(ctx, volume)) }
                    }
                }))
            }
            (live.register(html! { dl.facts #facts { @if let Some(volume) = volume { (render_facts(ctx, volume)) } } }))
        }
        (live.register_unless_loading(is_scheduled && backups.is_loading(), html! { section #backups hidden[!is_scheduled] { @if is_scheduled { (backup_list(ctx, name, backups)) } } }))
    };
    let url = object_url(ObjectKind::Volume, name).unwrap_or_default();
    let breadcrumbs = vec![("volumes".to_owned(), "/volumes".to_owned()), (name.to_owned(), url)];
    Screen::titled(ctx, breadcrumbs, command_line("volume inspect", &[], name), main)
}

/// Renders the nodes that have the volume's data, with its size on each.
pub fn copy_locations(volume: &v1::Volume) -> Html {
    const MAX_SHOWN: usize = 3;
    html! {
        @if volume.removed { "being removed " }
        @if volume.copies.is_empty() { span.soft { "on no node yet" } }
        @for (at, copy) in volume.copies.iter().take(MAX_SHOWN).enumerate() {
            @if at > 0 { ", " }
            @if let Some(bytes) = copy.bytes { @if copy.more { "over " } (format_size(bytes)) " " }
            "on "
            @if copy.node_hostname.is_empty() { "a removed node" } @else { (object_link(ObjectKind::Node, &copy.node_hostname)) }
            @if copy.node_state() == v1::NodeState::Down { " (down)" }
        }
        @if volume.copies.len() > MAX_SHOWN { " and " (volume.copies.len() - MAX_SHOWN) " more" }
    }
}

fn render_facts(ctx: &RenderContext<'_>, volume: &v1::Volume) -> Html {
    html! {
        dt { "Data" } dd { (copy_locations(volume)) }
        dt { "Used by" } dd { (service_links(&volume.services)) }
        @if let Some(schedule) = &volume.backups {
            dt { "Schedule" } dd {
                "every " (format_interval(schedule.every_ms)) ", keeps the newest " (schedule.keep)
                @if schedule.keep_daily > 0 { ", " (schedule.keep_daily) " daily" }
                @if schedule.keep_weekly > 0 { ", " (schedule.keep_weekly) " weekly" }
                @if !schedule.recipients.is_empty() { ", encrypted" }
            }
            @if !schedule.inconsistency.is_empty() { dt { "Not consistent" } dd { (sanitize(&schedule.inconsistency)) } }
            @if let Some(place) = &schedule.place { dt { "Destination" } dd { (sanitize(&place.to)) } }
            @if schedule.is_paused { dt { "Paused" } dd { (swarm_model::BackupSchedule::PAUSED_MESSAGE) } }
            @if !schedule.failure.is_empty() {
                dt { "Last failure" } dd { (ctx.clock.format_time(schedule.failed_at)) ": " (sanitize(&schedule.failure)) }
            }
        }
    }
}

fn backup_controls(ctx: &RenderContext<'_>, volume: &v1::Volume) -> Html {
    html! {
        @if ctx.access_level == AccessLevel::RunCommands && !volume.removed {
            h2 { "Back up now" }
            @if volume.backups.is_some() { (runnable_command(ctx, "", &command_line("volume backup", &[], &volume.name))) }
            @else { (destination_form(volume)) }
        }
    }
}

fn destination_form(volume: &v1::Volume) -> Html {
    html! {
        p.soft { "The volume has no backup schedule. Enter a directory on its node, or s3://BUCKET/PREFIX." }
        form.fields action=(Action::BackUp.url(&volume.name)) {
            label.wide { "Destination" input name="to" required spellcheck="false" placeholder="/mnt/nas/backups"; }
            button { "Back up…" }
            button formaction=(Action::ListBackups.url(&volume.name)) { "List backups…" }
            @if volume.scope() == v1::VolumeScope::PerNode && volume.copies.len() > 1 {
                label { "Node" select name="node" { @for copy in &volume.copies { option { (copy.node_hostname) } } } }
            }
            details {
                summary { "S3 options" b { "Show" } }
                div.fields {
                    label { "Name of the secret with the credentials" input name="secret" spellcheck="false"; }
                    label { "Endpoint" input name="endpoint" type="url"; }
                    label { "Region" input name="region" spellcheck="false"; }
                }
            }
        }
    }
}

fn backup_list(ctx: &RenderContext<'_>, name: &str, backups: &Fetched<Vec<v1::Backup>>) -> Html {
    let newest_first: Vec<&v1::Backup> = backups.items().iter().rev().collect();
    let cells = |backup: &v1::Backup| {
        html! {
            th scope="row" { (sanitize(&backup.name)) }
            td { time { (ctx.clock.format_full_time(backup.at)) } }
            td { (format_size(backup.bytes)) }
            td {
                @if backup.scheduled { "scheduled" } @else { "manual" }
                @if backup.encrypted { ", encrypted" }
                @if backup.inconsistent { ", " (marked(StatusMark::Warning, "not consistent")) }
                @if backup.incomplete { ", " (marked(StatusMark::Warning, "incomplete set")) }
                @if backup.unverified { ", " (marked(StatusMark::Error, "failed verification")) }
            }
        }
    };
    html! {
        h2 { "Backups" }
        (query_status(backups, "backups", &html! { p.soft { "The destination has no backups of this volume." } }))
        (object_table(&["Backup", "Created", "Size", "Notes"], &newest_first, cells))
        (copyable_command("", &command_line("volume backups", &[], name)))
    }
}
