//! Renders tables of objects, and the states of a query: loading, empty, forbidden and failed.

use maud::{Html, html};
use swarm_proto::v1::ObjectKind;

use super::{StatusMark, object_link};
use crate::cluster_watch::QueryError;
use crate::polled::Fetched;
use crate::text::{format_count, sanitize};

const MAX_ROWS: usize = 500;
const MAX_LINKED_SERVICES: usize = 8;

/// Renders why a list of `noun` is missing or outdated, or else `if_empty` if the list has no items.
pub fn query_status<T>(fetched: &Fetched<Vec<T>>, noun: &str, if_empty: &Html) -> Html {
    html! {
        div role="status" {
            @match &fetched.error {
                Some(QueryError::Forbidden(reason)) => {
                    p { "You do not have permission to list " (noun) "." }
                    p.soft { (sanitize(reason)) }
                },
                Some(error) => {
                    p { (marked(StatusMark::Error, &format!("Cannot load {noun}: {}", error.reason()))) }
                    p.soft { @if fetched.value.is_some() { "Showing the last known state. " } "Retrying automatically." }
                },
                None => {
                    @if fetched.value.is_none() { p.soft { "Loading " (noun) " …" } }
                    @else if fetched.items().is_empty() { (if_empty) }
                },
            }
        }
    }
}

/// Renders a table of the first items, or nothing without items. `cells` renders the cells of one row.
pub fn object_table<T>(columns: &[&str], items: &[&T], cells: impl Fn(&T) -> Html) -> Html {
    html! {
        @if !items.is_empty() {
            div.list {
                table {
                    thead { tr { @for title in columns { th scope="col" { (title) } } } }
                    tbody { @for item in items.iter().copied().take(MAX_ROWS) { tr { (cells(item)) } } }
                }
            }
        }
        @if items.len() > MAX_ROWS { p.soft { (format_count(items.len() - MAX_ROWS)) " more are not shown." } }
    }
}

/// Renders untrusted text after a status mark.
pub fn marked(mark: StatusMark, text: &str) -> Html {
    html! { i class=(mark.class()) {} " " (sanitize(text)) }
}

/// Renders links to the services that use an object.
pub fn service_links(names: &[String]) -> Html {
    html! {
        @if names.is_empty() { span.soft { "no service" } }
        @for (at, name) in names.iter().take(MAX_LINKED_SERVICES).enumerate() {
            @if at > 0 { ", " }
            (object_link(ObjectKind::Service, name))
        }
        @if names.len() > MAX_LINKED_SERVICES { " and " (names.len() - MAX_LINKED_SERVICES) " more" }
    }
}
