//! The body for Alertmanager's `POST /api/v2/alerts`.
//!
//! Alertmanager identifies an alert by its labels, so they hold only what stays the same while a problem lasts. They are
//! stored with the announced problem, so that any later leader can repeat and resolve the alert.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use swarm_manager_core::api::Problem;
use swarm_model::{AnnouncedProblem, ClusterId};

use super::alert::{Alert, one_line, severity, title};

/// Alertmanager resolves an alert that is not repeated within this time, which outlasts two retries at the longest backoff.
const ALERT_LIFETIME: SignedDuration = SignedDuration::from_mins(15);
/// A test alert must outlast Alertmanager's `group_wait`, which defaults to 30 s, or no notification is sent.
const TEST_LIFETIME: SignedDuration = SignedDuration::from_mins(5);

type Labels = BTreeMap<String, String>;

pub fn labels(cluster: ClusterId, problem: &Problem) -> Labels {
    to_labels(&[
        ("alertname", "SwarmProblem"),
        ("cluster", &cluster.to_string()),
        ("problem", &problem.id),
        ("severity", severity(problem.is_warning)),
        ("kind", problem.subject.kind.name()),
        ("name", &problem.subject.name),
    ])
}

fn to_labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), one_line(value))).collect()
}

pub fn format_alerts(
    cluster: ClusterId,
    alerts: &[Alert],
    announced: &BTreeMap<String, AnnouncedProblem>,
    now: Timestamp,
) -> String {
    let mut entries = Vec::new();
    // Without `startsAt`, Alertmanager would use `endsAt`. It keeps the earliest start of a repeated alert.
    let mut add = |labels: &Labels, summary: &str, description: &str, lifetime: SignedDuration| {
        entries.push(json!({
            "labels": labels,
            "annotations": { "summary": one_line(summary), "description": one_line(description) },
            "startsAt": format!("{now:.3}"),
            "endsAt": format!("{:.3}", now + lifetime),
        }));
    };
    for alert in alerts {
        match alert {
            Alert::Firing(problem) => {
                // A warning that has become critical has other labels, so the warning's alert must end.
                if let Some(warning) = announced.get(&problem.id) {
                    add(&warning.labels, &warning.title, "", SignedDuration::ZERO);
                }
                add(&labels(cluster, problem), &title(problem), &problem.cause, ALERT_LIFETIME);
            }
            Alert::Resolved { sent, .. } => add(&sent.labels, &sent.title, "", SignedDuration::ZERO),
            Alert::Repeated { sent, cause, .. } => add(&sent.labels, &sent.title, cause, ALERT_LIFETIME),
            Alert::Recovered => {}
            Alert::Test => {
                let cluster = cluster.to_string();
                let labels = [("alertname", "SwarmTest"), ("cluster", &cluster), ("severity", "warning")];
                add(&to_labels(&labels), &super::alert::line(alert), "", TEST_LIFETIME);
            }
        }
    }
    Value::Array(entries).to_string()
}
