//! Extracts typed values from the messages of managers and agents up to commit b05ddb37, which send them only as text.
//!
//! Each function returns the typed field if the peer set it, and otherwise parses the released text. The strings are
//! those of the releases: do not change them when messages are reworded.

use swarm_model::legacy_text::{self, audit};

use crate::v1::{self, NetworkPart, RemarkKind};

pub fn status_reasons(service: &v1::Service) -> impl Iterator<Item = (RemarkKind, &str)> {
    service.remarks.iter().enumerate().map(|(at, text)| {
        let kind = match service.remark_kinds.get(at) {
            Some(kind) => RemarkKind::try_from(*kind).unwrap_or_default(),
            None if text.ends_with("waits for its delay") => RemarkKind::RestartDelay,
            None if text.contains("waits for ") => RemarkKind::Dependency,
            None => RemarkKind::Unspecified,
        };
        (kind, text.as_str())
    })
}

pub fn failed_service(stack: &v1::Stack) -> Option<&str> {
    let service = stack.failed_service.as_deref().or_else(|| legacy_text::failed_service(&stack.message));
    service.filter(|service| !service.is_empty())
}

/// Removes a service's revision number from the stored reason of a failed update, where it would pass for the stack's.
pub fn without_service_revision(reason: &str) -> String {
    let parts = reason.split_once("update to revision ").and_then(|(before, rest)| {
        Some((before, rest.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(" failed: ")?))
    });
    parts.map_or_else(|| reason.to_owned(), |(before, cause)| format!("{before}{cause}"))
}

/// Returns the event's details, parsing them from its text if a state format before 14 stored the event.
pub fn event_details(event: &v1::Event) -> v1::EventDetails {
    event.details.clone().unwrap_or_else(|| {
        let images =
            audit::image_change(&event.difference).filter(|_| event.kind() == v1::ObjectKind::Service);
        let (before, after) = images.unwrap_or_default();
        v1::EventDetails {
            image_before: before.unwrap_or_default().to_owned(),
            image_after: after.to_owned(),
            is_setback: event.verb == "progress" && audit::reports_failure(&event.difference),
            brief: audit::abbreviate(&event.difference),
            ..Default::default()
        }
    })
}

pub fn progress_parts(operation: &v1::UnderWay) -> Vec<&str> {
    items_or_split(&operation.progress_parts, &operation.progress)
}

pub fn fact_items(fact: &v1::explanation::Fact) -> Vec<&str> {
    items_or_split(&fact.items, &fact.value)
}

fn items_or_split<'a>(items: &'a [String], text: &'a str) -> Vec<&'a str> {
    if items.is_empty() { text.split(", ").collect() } else { items.iter().map(String::as_str).collect() }
}

pub fn network_part(finding: &v1::Finding) -> NetworkPart {
    match (finding.network_part(), finding.subject.as_str()) {
        (NetworkPart::Unspecified, "published ports") => NetworkPart::PublishedPorts,
        (NetworkPart::Unspecified, subject) if subject.starts_with("network ") => NetworkPart::Overlay,
        (part, _) => part,
    }
}

/// Nodes up to commit 8dd45b76 send no trailer.
pub fn reached_no_manager(error: &tonic::Status) -> bool {
    error.metadata().contains_key(crate::UNREACHABLE_TRAILER)
        || error.message().contains("no manager could be reached")
}

/// Nodes up to commit 8dd45b76 send no trailer.
pub fn has_foreign_address(error: &tonic::Status) -> bool {
    error.metadata().contains_key(crate::FOREIGN_ADDRESS_TRAILER)
        || error.message().contains("--data-path-addr")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts<const N: usize>(texts: [&str; N]) -> Vec<String> {
        texts.map(str::to_owned).into()
    }

    #[test]
    fn status_reason_kind_is_the_field_or_else_the_released_text() {
        use RemarkKind::{Dependency, RestartDelay, Unspecified};
        let kinds = |service: &v1::Service| status_reasons(service).map(|(kind, _)| kind).collect::<Vec<_>>();
        let released = texts([
            "slot 1: waits for db: it is not healthy yet",
            "update: 2 slots to go, waits for db: it is updated first",
            "slot 2: restart 3 in a row waits for its delay",
            "slot 3: its node is down",
        ]);
        let mut service = v1::Service { remarks: released, ..Default::default() };
        assert_eq!(kinds(&service), [Dependency, Dependency, RestartDelay, Unspecified]);
        service.remark_kinds = vec![Unspecified as i32, 99, Unspecified as i32, Dependency as i32];
        assert_eq!(kinds(&service), [Unspecified, Unspecified, Unspecified, Dependency]);
    }

    #[test]
    fn failed_service_is_the_field_or_else_the_released_text() {
        let mut stack =
            v1::Stack { message: "shop_web: slot 1: exit code 1".to_owned(), ..Default::default() };
        assert_eq!(failed_service(&stack), Some("shop_web"));
        stack.failed_service = Some("shop_db".to_owned());
        assert_eq!(failed_service(&stack), Some("shop_db"));
        stack.failed_service = Some(String::new());
        assert_eq!(failed_service(&stack), None);
    }

    #[test]
    fn event_details_are_the_field_or_else_the_released_text() {
        let event = |verb: &str, difference: &str| v1::Event {
            kind: v1::ObjectKind::Service as i32,
            verb: verb.to_owned(),
            difference: difference.to_owned(),
            ..Default::default()
        };
        let details = event_details(&event("update", "image web:1 -> web:2"));
        assert_eq!(
            [details.image_before, details.image_after, details.brief],
            ["web:1", "web:2", "image 1 → 2"]
        );
        let mut paused = event("progress", "update paused: slot 1: exit code 1 (1 of 2 slots failed)");
        assert!(event_details(&paused).is_setback);
        paused.details = Some(v1::EventDetails::default());
        assert!(!event_details(&paused).is_setback);
    }

    #[test]
    fn lists_are_the_field_or_else_the_released_text() {
        let mut operation =
            v1::UnderWay { progress: "5 of 12 done, none failed".to_owned(), ..Default::default() };
        assert_eq!(progress_parts(&operation), ["5 of 12 done", "none failed"]);
        operation.progress_parts = texts(["5,000 done, so far"]);
        assert_eq!(progress_parts(&operation), ["5,000 done, so far"]);
        let mut fact = v1::explanation::Fact { value: "db, cache".to_owned(), ..Default::default() };
        assert_eq!(fact_items(&fact), ["db", "cache"]);
        (fact.value, fact.items) = ("db and cache".to_owned(), texts(["db", "cache"]));
        assert_eq!(fact_items(&fact), ["db", "cache"]);
    }

    #[test]
    fn network_part_is_the_field_or_else_the_released_text() {
        let part = |subject: &str, part: NetworkPart| {
            let subject = subject.to_owned();
            network_part(&v1::Finding { subject, network_part: part as i32, ..Default::default() })
        };
        assert_eq!(part("published ports", NetworkPart::Unspecified), NetworkPart::PublishedPorts);
        assert_eq!(part("network app", NetworkPart::Unspecified), NetworkPart::Overlay);
        assert_eq!(part("network ingress", NetworkPart::PublishedPorts), NetworkPart::PublishedPorts);
    }
}
