//! Renders the facts of applications: as a table of all of them, or as the summary on a stack's page.

use maud::{Html, html};
use swarm_proto::v1::ObjectKind;
use swarm_proto::v1::stack::State;

use super::backups::worst_backup;
use super::{LiveElements, RenderContext, StatusMark, marked, object_link, short_name};
use crate::applications::{Application, ApplicationDetails, Health};
use crate::text::{format_count, pluralize, sanitize};

const MAX_LISTED_APPLICATIONS: usize = 200;
const MAX_ADDRESSES_IN_ROW: usize = 1;
const MAX_ADDRESSES_ON_PAGE: usize = 8;
/// The titles of the values that [`facts`] returns.
const FACTS: [&str; 5] = ["Health", "URL", "Version", "Last deployment", "Last backup"];

/// Lists the applications by name. If there are too many, those with problems come first.
pub fn application_list(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    details: &ApplicationDetails,
) -> Html {
    let mut all = Application::all(ctx.overview, details.stacks.items());
    let omitted = all.len().saturating_sub(MAX_LISTED_APPLICATIONS);
    if omitted > 0 {
        all.sort_by_cached_key(|it| {
            (!it.services.iter().any(|it| it.has_problem), it.kind != ObjectKind::Stack)
        });
    }
    let error =
        [&details.stacks.error, &details.services.error, &details.volumes.error].into_iter().flatten().next();
    live.register(html! {
        section #services hidden[all.is_empty()] aria-label="Applications" {
            table.applications {
                thead { tr { th scope="col" { "Application" } @for title in FACTS { th scope="col" { (title) } } } }
                tbody {
                    @for it in all.iter().take(MAX_LISTED_APPLICATIONS) {
                        tr {
                            th scope="row" { (object_link(it.kind, it.name)) " " small { (description(it)) } }
                            @for (title, value) in FACTS.iter().zip(facts(ctx, it, details, MAX_ADDRESSES_IN_ROW)) {
                                td data-title=(title) { (value) }
                            }
                        }
                    }
                }
            }
            @if omitted > 0 { p.soft { (format_count(omitted)) " more are not shown. Use the search box to find them." } }
            @if let Some(error) = error { p.soft { "Some details may be missing or outdated: " (sanitize(error.reason())) } }
        }
    })
}

pub fn application_facts(
    ctx: &RenderContext<'_>,
    application: &Application<'_>,
    details: &ApplicationDetails,
) -> Html {
    html! {
        dl.summary #summary {
            @for (title, value) in FACTS.iter().zip(facts(ctx, application, details, MAX_ADDRESSES_ON_PAGE)) {
                div { dt { (title) } dd { (value) } }
            }
        }
    }
}

pub fn health_label(health: Health) -> (Option<StatusMark>, &'static str) {
    match health {
        Health::Failing(label) => (Some(StatusMark::Error), label),
        Health::Warning(label) => (Some(StatusMark::Warning), label),
        Health::Changing(label) => (Some(StatusMark::InProgress), label),
        Health::Idle(label) => (None, label),
        Health::Healthy => (Some(StatusMark::Healthy), "healthy"),
    }
}

fn description(application: &Application<'_>) -> String {
    match application.stack.and_then(|it| it.preview.as_ref()) {
        Some(preview) => format!("preview of {}", preview.of),
        None if application.kind == ObjectKind::Stack => pluralize(application.services.len(), "service"),
        None => "standalone".to_owned(),
    }
}

fn facts(
    ctx: &RenderContext<'_>,
    application: &Application<'_>,
    details: &ApplicationDetails,
    max_addresses: usize,
) -> [Html; FACTS.len()] {
    let volumes = details.volumes.items().iter();
    let volumes: Vec<_> =
        volumes.filter(|it| it.services.iter().any(|name| application.has_service(name))).collect();
    [
        health(ctx, application),
        addresses(application, details, max_addresses),
        version(application, details),
        last_deployment(ctx, application, details),
        html! { @if details.volumes.value.is_some() { (worst_backup(ctx, &volumes)) } },
    ]
}

fn health(ctx: &RenderContext<'_>, application: &Application<'_>) -> Html {
    let (mark, label) = health_label(application.health(ctx.overview));
    let running: usize = application.services.iter().map(|it| it.running as usize).sum();
    html! {
        i class=(mark.map_or("mark idle", StatusMark::class)) {} " " (label)
        @if running > 0 { " " small { (format_count(running)) " running" } }
    }
}

fn addresses(application: &Application<'_>, details: &ApplicationDetails, limit: usize) -> Html {
    let names = || application.services.iter().map(|it| it.name.as_str());
    let routes = names().flat_map(|name| details.route_urls(name));
    let all: Vec<String> = routes.chain(names().flat_map(|name| details.port_addresses(name))).collect();
    let is_link = |address: &str| matches!(address.split_once("://"), Some(("http" | "https", rest)) if !rest.starts_with('*'));
    html! {
        @if all.is_empty() { span.soft { "–" } }
        @for address in all.iter().take(limit) {
            @if is_link(address) { a.address href=(address) target="_blank" rel="noreferrer" { (sanitize(address)) } }
            @else { span.address { (sanitize(address)) } }
        }
        @if all.len() > limit { " " small { "and " (all.len() - limit) " more" } }
    }
}

/// Renders the image version of the service closest to users: one with a route, a port or the most dependencies.
fn version(application: &Application<'_>, details: &ApplicationDetails) -> Html {
    let front = application.services.iter().rev().max_by_key(|it| {
        let spec = details.service(&it.name).and_then(|service| service.spec.as_ref());
        (
            spec.map(|spec| (!spec.routes.is_empty(), !spec.ports.is_empty())),
            it.job.is_empty(),
            it.needs.len(),
        )
    });
    html! {
        @if let Some(service) = front {
            (sanitize(&service.version))
            @if application.services.len() > 1 { " " small { (short_name(&service.name, &service.stack)) } }
        }
    }
}

fn last_deployment(
    ctx: &RenderContext<'_>,
    application: &Application<'_>,
    details: &ApplicationDetails,
) -> Html {
    let (at, revision) = match (application.stack, details.service(application.name)) {
        (Some(stack), _) => (
            stack.revisions.last().map(|it| it.at).or_else(|| details.deployed_at(&stack.name)),
            stack.revision,
        ),
        (None, Some(service)) if application.kind == ObjectKind::Service => {
            let updated_at = service.update.as_ref().map(|it| it.started_at);
            (updated_at.max(service.meta.map(|it| it.created_at)), service.revision)
        }
        (None, _) => return html! {},
    };
    html! {
        time { (ctx.clock.format_time(at.unwrap_or(0))) } " " small { "revision " (revision) }
        @if application.stack.is_some_and(|it| it.state() == State::RolledBack) {
            " " small { (marked(StatusMark::Warning, "rolled back")) }
        }
    }
}
