//! Makes a client that subscribes to events only after it has listed the containers list them again.
//!
//! Such a client misses any change in between, and has no route to a new container until the next event. Behind a
//! socket proxy, its listing cannot be matched to its subscription, so the server cannot know what it has missed.

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use swarm_client::ContainerState;

use super::containers::subject;
use super::event::Event;
use crate::container::Container;

/// The product name in the `User-Agent` of each such client. It must treat `start` only as a reason to list again.
const LATE_SUBSCRIBERS: [&str; 1] = ["Traefik"];

/// Repeats the latest `start` of a running container for such a client. Other clients expect no past event.
pub fn refresh_event<'a>(
    headers: &HeaderMap,
    containers: impl IntoIterator<Item = &'a Container>,
) -> Option<Event> {
    let product = headers.get(USER_AGENT)?.to_str().ok()?.split([' ', '/']).next()?;
    if !LATE_SUBSCRIBERS.contains(&product) {
        return None;
    }
    let started_at = |container: &Container| container.started_at().unwrap_or(container.status().at);
    let running = containers.into_iter().filter(|it| it.state() == ContainerState::Running);
    let latest = running.max_by_key(|it| started_at(it))?;
    Some(subject(latest).at("start", started_at(latest)))
}
