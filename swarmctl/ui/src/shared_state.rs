//! The state that all browser tabs share, and the state of each tab.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use maud::Html;
use swarm_proto::v1;
use swarm_proto::v1::ObjectKind;
use tokio::sync::oneshot;

use crate::applications::{Application, ApplicationDetails, ApplicationSources};
use crate::cluster_watch::{ClusterSnapshot, ClusterWatcher, QueryError};
use crate::failure_logs::{self, FailureLogs};
use crate::parts::{AccessLevel, LiveElements, RenderContext, SeenProblems};
use crate::polled::{Fetched, LIST_MAX_AGE, Polled};
use crate::queries::{self, ListedImage};
use crate::run_command::CommandRunner;
use crate::screens::{
    GettingStarted, Screen, SearchResult, action_screen, capacity_screen, document, find, list_results,
    list_screen, log_search_screen, nodes_screen, object_screen, overview_screen, search_screen,
    stack_screen, volume_screen,
};
use crate::text::Clock;
use crate::view::{ScreenKind, View};

/// The maximum number of event streams. Browsers open six connections per host, and page loads need the other two.
const MAX_EVENT_STREAMS: usize = 4;
/// How long an object's details are cached. A tab refreshes about once per second, and after each change.
const EXPLANATION_MAX_AGE: Duration = Duration::from_millis(200);
/// Like `LIST_MAX_AGE`, for backups. Object stores charge for each listing.
const BACKUPS_MAX_AGE: Duration = Duration::from_secs(60);
/// The maximum number of problems on a page whose logs are fetched. Each takes a request to a node.
const MAX_PROBLEMS_WITH_LOGS: usize = 10;

pub struct Dashboard {
    /// The cluster's display name.
    pub name: String,
    pub access_level: AccessLevel,
    pub cluster: ClusterWatcher,
    pub runner: CommandRunner,
    pub lists: ObjectLists,
    pub stream_evictors: Mutex<VecDeque<oneshot::Sender<()>>>,
}

/// The objects that the overview does not contain. They are fetched only while a page or a search needs them.
#[derive(Default)]
pub struct ObjectLists {
    applications: ApplicationSources,
    volumes: Polled<Vec<v1::Volume>>,
    capacity: Polled<Vec<v1::CapacityReport>>,
    routes: Polled<Vec<v1::ListedRoute>>,
    images: Polled<Vec<ListedImage>>,
    secrets: Polled<Vec<v1::FileObject>>,
}

#[derive(Default)]
pub struct TabState {
    seen_problems: SeenProblems,
    /// Whether the cluster had no services when the tab was opened.
    opened_without_services: Option<bool>,
    explanation: Option<(Instant, v1::Explanation)>,
    /// The stack that the tab shows, with its revisions.
    stack: Option<v1::Stack>,
    failure_logs: Polled<FailureLogs>,
    service_revisions: Polled<Vec<v1::ServiceRevision>>,
    backups: Polled<Vec<v1::Backup>>,
}

impl TabState {
    /// Returns the object that the tab shows.
    pub fn subject(&self) -> Option<&v1::Subject> {
        self.explanation.as_ref()?.1.subject.as_ref()
    }
}

/// A rendered page and its live-updated elements.
pub struct RenderedPage {
    pub title: String,
    pub html: Html,
    pub live_elements: LiveElements,
}

impl Dashboard {
    /// Registers an event stream, evicting the oldest at the limit. The receiver resolves on this one's eviction.
    pub fn register_stream(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut streams = self.stream_evictors.lock().unwrap_or_else(PoisonError::into_inner);
        streams.retain(|stream| !stream.is_closed());
        if streams.len() >= MAX_EVENT_STREAMS {
            streams.pop_front();
        }
        streams.push_back(sender);
        receiver
    }

    pub async fn render_page(
        &self,
        view: &View,
        snapshot: &ClusterSnapshot,
        tab: &mut TabState,
    ) -> RenderedPage {
        let mut live = LiveElements::default();
        let screen = self.render_screen(view, snapshot, tab, &mut live).await;
        self.with_layout(snapshot, &screen, live)
    }

    pub async fn find(&self, snapshot: &ClusterSnapshot, query: &str) -> Vec<SearchResult> {
        let Some(overview) = &snapshot.overview else { return Vec::new() };
        let (volumes, routes, images, secrets) = tokio::join!(
            self.poll(&self.lists.volumes, queries::volumes),
            self.poll(&self.lists.routes, queries::routes),
            self.poll(&self.lists.images, queries::images),
            self.poll(&self.lists.secrets, queries::secrets),
        );
        let listed = list_results(volumes.items())
            .chain(list_results(routes.items()))
            .chain(list_results(images.items()))
            .chain(list_results(secrets.items()));
        find(overview, listed.collect(), query)
    }

    async fn poll<T, F>(&self, list: &Polled<T>, query: impl FnOnce(ClusterWatcher) -> F) -> Fetched<T>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<T, QueryError>> + Send + 'static,
    {
        list.get(LIST_MAX_AGE, self.runner.finished_commands(), query(self.cluster.clone())).await
    }

    pub fn render_search(
        &self,
        snapshot: &ClusterSnapshot,
        query: &str,
        found: &[SearchResult],
    ) -> RenderedPage {
        let view = View::parse("/", "").expect("the first page is there");
        let mut live = LiveElements::default();
        let screen = match &snapshot.overview {
            Some(overview) => {
                search_screen(&self.render_context(&view, snapshot, overview), &self.runner, query, found)
            }
            None => no_data_screen(&mut live, snapshot),
        };
        self.with_layout(snapshot, &screen, live)
    }

    fn with_layout(
        &self,
        snapshot: &ClusterSnapshot,
        screen: &Screen,
        mut live_elements: LiveElements,
    ) -> RenderedPage {
        let html = document(&self.name, snapshot, screen, &mut live_elements);
        RenderedPage { title: screen.title(&self.name), html, live_elements }
    }

    fn render_context<'a>(
        &'a self,
        view: &'a View,
        snapshot: &'a ClusterSnapshot,
        overview: &'a v1::ClusterOverview,
    ) -> RenderContext<'a> {
        let clock = Clock::local();
        RenderContext { view, clock, access_level: self.access_level, overview, events: &snapshot.events }
    }

    async fn render_screen(
        &self,
        view: &View,
        snapshot: &ClusterSnapshot,
        tab: &mut TabState,
        live: &mut LiveElements,
    ) -> Screen {
        let Some(overview) = &snapshot.overview else { return no_data_screen(live, snapshot) };
        tab.seen_problems.update(&overview.problems);
        let ctx = self.render_context(view, snapshot, overview);
        match &view.screen {
            ScreenKind::Overview => {
                let first = if *tab.opened_without_services.get_or_insert(overview.services.is_empty()) {
                    Some(GettingStarted { join_command: self.cluster.join_command().await })
                } else {
                    None
                };
                let (details, logs) =
                    tokio::join!(self.application_details(&ctx), self.failure_logs(&ctx, tab, |_| true));
                tab.seen_problems.logs = logs;
                overview_screen(&ctx, live, &tab.seen_problems, &details, first.as_ref())
            }
            ScreenKind::Nodes if view.selected_service.is_empty() => nodes_screen(&ctx, live),
            ScreenKind::Nodes => match self.cluster.service_overview(&view.selected_service).await {
                Ok(overview) => nodes_screen(&RenderContext { overview: &overview, ..ctx }, live),
                Err(error) => Screen::error(
                    live,
                    &format!("Cannot list the nodes that run {}", view.selected_service),
                    error.reason(),
                ),
            },
            ScreenKind::Capacity => {
                capacity_screen(&ctx, live, &self.poll(&self.lists.capacity, queries::capacity).await)
            }
            ScreenKind::Volumes => {
                list_screen(&ctx, live, &self.poll(&self.lists.volumes, queries::volumes).await)
            }
            ScreenKind::Routes => {
                list_screen(&ctx, live, &self.poll(&self.lists.routes, queries::routes).await)
            }
            ScreenKind::Images => {
                list_screen(&ctx, live, &self.poll(&self.lists.images, queries::images).await)
            }
            ScreenKind::Secrets => {
                list_screen(&ctx, live, &self.poll(&self.lists.secrets, queries::secrets).await)
            }
            ScreenKind::Confirm(action, name) => action_screen(&ctx, &self.runner, *action, name),
            ScreenKind::LogSearch(scope, name) => log_search_screen(&ctx, &self.runner, *scope, name).await,
            ScreenKind::Object(ObjectKind::Volume, name) => self.render_volume(&ctx, live, tab, name).await,
            ScreenKind::Object(kind, name) => {
                if let Err(reason) = self.refresh_explanation(*kind, name, snapshot, tab).await {
                    return Screen::error(live, &format!("Cannot load {name}"), &reason);
                }
                let Some((_, explanation)) = &tab.explanation else { return no_data_screen(live, snapshot) };
                match kind {
                    ObjectKind::Stack => self.render_stack(&ctx, live, tab, name).await,
                    ObjectKind::Service => {
                        let query = |cluster| queries::service_revisions(cluster, name.clone());
                        let revisions = self.poll(&tab.service_revisions, query).await;
                        // The screen itself shows the lines that came with the explanation.
                        let lacks_lines = |it: &v1::Problem| {
                            explanation.last_words.is_empty() && it.subject == explanation.subject
                        };
                        tab.seen_problems.logs = self.failure_logs(&ctx, tab, lacks_lines).await;
                        object_screen(&ctx, live, &tab.seen_problems, explanation, &revisions)
                    }
                    _ => object_screen(&ctx, live, &tab.seen_problems, explanation, &Fetched::default()),
                }
            }
        }
    }

    async fn application_details(&self, ctx: &RenderContext<'_>) -> ApplicationDetails {
        let version =
            ctx.events.front().map_or(0, |it| it.time).wrapping_add(self.runner.finished_commands());
        let volumes = self.poll(&self.lists.volumes, queries::volumes);
        self.lists.applications.get(&self.cluster, version, volumes).await
    }

    async fn failure_logs(
        &self,
        ctx: &RenderContext<'_>,
        tab: &TabState,
        is_shown: impl Fn(&v1::Problem) -> bool,
    ) -> Fetched<FailureLogs> {
        let problems: Vec<_> = ctx
            .overview
            .problems
            .iter()
            .filter(|it| is_shown(it))
            .filter_map(|it| Some((it.id.clone(), it.subject.clone()?)))
            .filter(|(_, subject)| matches!(subject.kind(), ObjectKind::Service | ObjectKind::Stack))
            .take(MAX_PROBLEMS_WITH_LOGS)
            .collect();
        // A new problem does not wait for the cache to expire.
        let version = problems.len() as u64;
        tab.failure_logs.get(LIST_MAX_AGE, version, failure_logs::fetch(self.cluster.clone(), problems)).await
    }

    async fn render_stack(
        &self,
        ctx: &RenderContext<'_>,
        live: &mut LiveElements,
        tab: &mut TabState,
        name: &str,
    ) -> Screen {
        let application = Application::of_stack(ctx.overview, name, tab.stack.as_ref());
        let logs = self.failure_logs(ctx, tab, |it| application.has_problem(it));
        let (details, logs) = tokio::join!(self.application_details(ctx), logs);
        tab.seen_problems.logs = logs;
        stack_screen(ctx, live, &tab.seen_problems, &application, &details)
    }

    async fn render_volume(
        &self,
        ctx: &RenderContext<'_>,
        live: &mut LiveElements,
        tab: &TabState,
        name: &str,
    ) -> Screen {
        let volumes = self.poll(&self.lists.volumes, queries::volumes).await;
        let volume = volumes.items().iter().find(|it| it.name == name);
        let backups = match volume.and_then(|it| it.backups.as_ref()) {
            Some(schedule) => {
                // The list changes with each scheduled backup, and possibly with each command.
                let version = schedule.made_at.wrapping_add(self.runner.finished_commands());
                let query = queries::backups(self.cluster.clone(), name.to_owned(), schedule.place.clone());
                tab.backups.get(BACKUPS_MAX_AGE, version, query).await
            }
            None => Fetched::default(),
        };
        volume_screen(ctx, live, &tab.seen_problems, name, &volumes, &backups)
    }

    /// Refetches the details of the tab's object. The previous details are kept while no manager responds.
    async fn refresh_explanation(
        &self,
        kind: ObjectKind,
        name: &str,
        snapshot: &ClusterSnapshot,
        tab: &mut TabState,
    ) -> Result<(), String> {
        let Some(overview) = &snapshot.overview else { return Ok(()) };
        if tab
            .explanation
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < EXPLANATION_MAX_AGE || snapshot.connection_error.is_some())
        {
            return Ok(());
        }
        let result = match &snapshot.connection_error {
            None => self.cluster.explain(kind, name).await,
            Some(reason) => Err(QueryError::Unavailable(reason.to_string())),
        };
        if kind == ObjectKind::Stack
            && result.is_ok()
            && let Ok(stack) = queries::stack(self.cluster.clone(), name.to_owned()).await
        {
            tab.stack = Some(stack);
        }
        let explanation = match result {
            Ok(explanation) => explanation,
            Err(QueryError::Unavailable(_)) if tab.explanation.is_some() => return Ok(()),
            Err(error) => {
                fallback_explanation(kind, name, overview).ok_or_else(|| error.reason().to_owned())?
            }
        };
        tab.explanation = Some((Instant::now(), explanation));
        Ok(())
    }
}

/// Builds minimal details of an object from the cluster overview, for when the managers provide none.
fn fallback_explanation(
    kind: ObjectKind,
    name: &str,
    overview: &v1::ClusterOverview,
) -> Option<v1::Explanation> {
    let (id, state) = match kind {
        ObjectKind::Service => {
            let service = overview.services.iter().find(|it| it.name == name)?;
            let running = || format!("{} of {} running", service.running, service.desired);
            (service.id.clone(), service.current_lifecycle().stop_label().map_or_else(running, str::to_owned))
        }
        ObjectKind::Node => {
            let node = overview.nodes.iter().find(|it| it.hostname == name)?;
            (
                node.id.clone(),
                if node.has_problem { "needs attention".to_owned() } else { "ready".to_owned() },
            )
        }
        ObjectKind::Stack => {
            let services = overview.services.iter().filter(|it| it.stack == name).count();
            (String::new(), (services > 0).then(|| format!("{services} services"))?)
        }
        _ => return None,
    };
    let subject = Some(v1::Subject { kind: kind as i32, id, name: name.to_owned() });
    Some(v1::Explanation { subject, verdict: format!("{name}: {state}"), ..Default::default() })
}

fn no_data_screen(live: &mut LiveElements, snapshot: &ClusterSnapshot) -> Screen {
    Screen::error(
        live,
        "No data received from the cluster yet",
        snapshot.connection_error.as_deref().unwrap_or("waiting for a manager to respond"),
    )
}
