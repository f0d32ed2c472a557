//! Formats numbers, names and durations for use in English sentences.

pub use swarm_model::units::{Precision, count_with_noun, duration_in_words};
use swarm_model::{ContainerSpec, Node, ServiceSpec};

use crate::store::{Store, stack_of};

const MAX_LISTED_NAMES: usize = 3;

/// Joins names into a list, e.g. `a`, `a and b` or `a, b, c and 7 more`.
pub fn join_names(names: &[String], count: usize) -> String {
    let shown = &names[..names.len().min(MAX_LISTED_NAMES)];
    match (shown, count.saturating_sub(shown.len())) {
        ([], more) => more.to_string(),
        ([only], 0) => only.clone(),
        ([first @ .., last], 0) => format!("{} and {last}", first.join(", ")),
        (shown, more) => format!("{} and {more} more", shown.join(", ")),
    }
}

pub fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// Reduces a message from a node or container to one line of limited length.
pub fn single_line(text: &str) -> String {
    const MAX_LINE_BYTES: usize = 240;
    let mut text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.len() > MAX_LINE_BYTES {
        text.truncate(text.floor_char_boundary(MAX_LINE_BYTES));
        text.push('…');
    }
    text
}

/// Returns the service name without its stack prefix, e.g. `worker` for `shop_worker`.
pub fn short_service_name(spec: &ServiceSpec) -> &str {
    let rest = stack_of(&spec.labels).and_then(|stack| spec.name.strip_prefix(stack)?.strip_prefix('_'));
    rest.unwrap_or(&spec.name)
}

/// Returns the image version: only the tag if the service is named after the image, else e.g. `redis 7.4`.
pub fn image_version(spec: &ServiceSpec) -> String {
    let (repository, tag) = repository_and_tag(&spec.task.container);
    match (repository == short_service_name(spec), tag) {
        (_, "") => repository.to_owned(),
        (true, tag) => tag.to_owned(),
        (false, tag) => format!("{repository} {tag}"),
    }
}

/// Returns the last component of the image's repository, and its tag.
pub fn repository_and_tag(container: &ContainerSpec) -> (&str, &str) {
    let name = container.image.name.split('@').next().unwrap_or_default();
    let last = name.rsplit('/').next().unwrap_or_default();
    last.split_once(':').unwrap_or((last, ""))
}

/// Returns the host name for display, or the ID if it has unusual characters. Commands need `Store::node_argument`.
pub(crate) fn node_name(node: &Node) -> String {
    let hostname = &node.engine.hostname;
    let is_plain = hostname.starts_with(|c: char| c.is_ascii_alphanumeric())
        && hostname.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_plain { hostname.clone() } else { node.id.to_string() }
}

/// Returns the host on which to run a command for the node: its name, or its address if the name is not unique.
pub(crate) fn command_host(store: &Store, node: &Node) -> String {
    let is_unique = store.nodes_by_hostname(&node.engine.hostname).all(|other| other.id == node.id);
    if is_unique { node_name(node) } else { node.engine.data_address.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_lists_and_counts() {
        let names = ["a", "b", "c", "d"].map(str::to_owned);
        assert_eq!(join_names(&names[..1], 1), "a");
        assert_eq!(join_names(&names[..3], 3), "a, b and c");
        assert_eq!(join_names(&names, 40), "a, b, c and 37 more");
        assert_eq!(capitalize(&count_with_noun(2, "service")), "Two services");
    }
}
