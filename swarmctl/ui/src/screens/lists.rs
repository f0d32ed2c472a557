//! The screens that list volumes, routes, images and secrets.

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;

use super::Screen;
use super::volume::copy_locations;
use crate::parts::{
    LiveElements, RenderContext, StatusMark, backup_status, copyable_command, headline, marked, object_link,
    object_table, query_status, service_links,
};
use crate::polled::Fetched;
use crate::queries::ListedImage;
use crate::text::{format_size, sanitize};
use crate::view::{object_url, url_encode};

const SHORT_DIGEST_CHARS: usize = 12;

/// An object that has a list screen.
pub trait Listed {
    /// The plural noun, which is also the screen's path.
    const NOUN: &'static str;
    const TITLE: &'static str;
    const DESCRIPTION: &'static str;
    const COLUMNS: &'static [&'static str];
    const LIST_COMMAND: &'static str;
    /// A command that creates the first object.
    const CREATE_COMMAND: &'static str;

    fn name(&self) -> String;
    fn cells(&self, ctx: &RenderContext<'_>) -> Html;

    fn url(&self) -> String {
        format!("/{}?name={}", Self::NOUN, url_encode(&self.name()))
    }
}

pub fn list_screen<T: Listed>(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    fetched: &Fetched<Vec<T>>,
) -> Screen {
    let (filter, url) = (ctx.view.field("name"), format!("/{}", T::NOUN));
    let needle = filter.trim().to_lowercase();
    let items: Vec<&T> =
        fetched.items().iter().filter(|it| it.name().to_lowercase().contains(&needle)).collect();
    let if_empty =
        html! { p { "The cluster has no " (T::NOUN) " yet." } (copyable_command("e.g.", T::CREATE_COMMAND)) };
    let main = html! {
        section {
            (headline(None, T::TITLE, &html! { (T::DESCRIPTION) }))
            form.fields role="search" action=(url) {
                label { "Name contains" input name="name" type="search" spellcheck="false" value=(filter); }
                button { "Filter" }
            }
        }
        (live.register(html! {
            section #list {
                (query_status(fetched, T::NOUN, &if_empty))
                @if items.is_empty() && !fetched.items().is_empty() {
                    p { "No " (T::NOUN) " match the filter. " a href=(url) { "Show all" } }
                }
                (object_table(T::COLUMNS, &items, |it| it.cells(ctx)))
            }
        }))
    };
    Screen::titled(ctx, vec![(T::NOUN.to_owned(), url)], T::LIST_COMMAND.to_owned(), main)
}

impl Listed for v1::Volume {
    const NOUN: &'static str = "volumes";
    const TITLE: &'static str = "Volumes";
    const DESCRIPTION: &'static str = "Open a volume to see its backups or to back it up.";
    const COLUMNS: &'static [&'static str] = &["Volume", "Data", "Used by", "Backups"];
    const LIST_COMMAND: &'static str = "swarmctl volume ls";
    const CREATE_COMMAND: &'static str = "swarmctl volume create NAME";

    fn url(&self) -> String {
        object_url(ObjectKind::Volume, &self.name).unwrap_or_default()
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, ctx: &RenderContext<'_>) -> Html {
        html! {
            th scope="row" { (object_link(ObjectKind::Volume, &self.name)) }
            td { (copy_locations(self)) }
            td { (service_links(&self.services)) }
            td { (backup_status(ctx, self.backups.as_ref())) }
        }
    }
}

impl Listed for v1::ListedRoute {
    const NOUN: &'static str = "routes";
    const TITLE: &'static str = "Routes";
    const DESCRIPTION: &'static str = "The addresses that the HTTP proxy serves, and their certificates.";
    const COLUMNS: &'static [&'static str] = &["Address", "Service", "Certificate", "Issuer", "Expires"];
    const LIST_COMMAND: &'static str = "swarmctl route ls";
    const CREATE_COMMAND: &'static str = "swarmctl service create --name web --route example.com:80 nginx";

    fn name(&self) -> String {
        self.route
            .as_ref()
            .map(|it| format!("{}{}", it.host, it.path.trim_end_matches('/')))
            .unwrap_or_default()
    }

    fn cells(&self, ctx: &RenderContext<'_>) -> Html {
        let certificate = self.certificate.clone().unwrap_or_default();
        let is_redirect = self.route.as_ref().is_some_and(|it| it.port == 0);
        html! {
            th scope="row" { (sanitize(&self.name())) }
            td {
                (object_link(ObjectKind::Service, &self.service_name))
                @if !self.standby_for.is_empty() { p.soft { "on standby for " (object_link(ObjectKind::Service, &self.standby_for)) } }
                @else if !self.auth_failure.is_empty() { p { (marked(StatusMark::Error, &format!("all requests fail: {}", self.auth_failure))) } }
                @else if is_redirect { p.soft { "redirect" } }
                @else if self.asleep { p.soft { "asleep" } }
                @else if self.running == 0 { p { (marked(StatusMark::Error, "no running task")) } }
            }
            td {
                @if self.certificate.is_none() { span.soft { "none (plain HTTP)" } }
                @else { (certificate_state(&certificate, ctx.clock.now_micros())) }
                @if !certificate.failure.is_empty() { p.soft { (sanitize(&certificate.failure)) } }
            }
            td { (sanitize(&certificate.issuer)) }
            td { time { (ctx.clock.format_full_time(certificate.valid_until)) } }
        }
    }
}

fn certificate_state(certificate: &v1::RouteCertificate, now_micros: u64) -> Html {
    match (certificate.valid_until, certificate.failure.is_empty()) {
        (0, true) => marked(StatusMark::InProgress, "pending"),
        (0, false) => marked(StatusMark::Error, "failed"),
        (until, _) if until <= now_micros => marked(StatusMark::Error, "expired"),
        _ if certificate.valid_from > now_micros => marked(StatusMark::Error, "not valid yet"),
        (_, true) => html! { "valid" },
        (_, false) => marked(StatusMark::Warning, "valid, but renewal failed"),
    }
}

impl Listed for ListedImage {
    const NOUN: &'static str = "images";
    const TITLE: &'static str = "Images";
    const DESCRIPTION: &'static str =
        "The images in the cluster's store, and those that services pull from registries.";
    const COLUMNS: &'static [&'static str] = &["Image", "Digest", "Size in the store", "Stored", "Used by"];
    const LIST_COMMAND: &'static str = "swarmctl image ls";
    const CREATE_COMMAND: &'static str = "swarmctl image pull nginx";

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, ctx: &RenderContext<'_>) -> Html {
        let digest: String =
            self.digest.trim_start_matches("sha256:").chars().take(SHORT_DIGEST_CHARS).collect();
        html! {
            th scope="row" { (sanitize(&self.name)) }
            td { code title=(self.digest) { (digest) } }
            @match &self.stored {
                Some(image) => {
                    td { (format_size(image.total_bytes)) }
                    td { time { (ctx.clock.format_time(image.meta.as_ref().map_or(0, |it| it.updated_at))) } }
                },
                None => { td.soft colspan="2" { "not in the store" } },
            }
            td { (service_links(&self.services)) }
        }
    }
}

impl Listed for v1::FileObject {
    const NOUN: &'static str = "secrets";
    const TITLE: &'static str = "Secrets";
    const DESCRIPTION: &'static str = "The dashboard shows the names of secrets, never their values.";
    const COLUMNS: &'static [&'static str] = &["Secret", "Version", "Updated", "Used by"];
    const LIST_COMMAND: &'static str = "swarmctl secret ls";
    const CREATE_COMMAND: &'static str = "swarmctl secret create NAME FILE";

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, ctx: &RenderContext<'_>) -> Html {
        html! {
            th scope="row" { (sanitize(&self.name)) }
            td { (self.current_version) }
            td { time { (ctx.clock.format_time(self.meta.as_ref().map_or(0, |it| it.updated_at))) } }
            td { (service_links(&self.used_by)) }
        }
    }
}
