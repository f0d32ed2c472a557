//! The default body of a webhook request. It is a released interface, and Slack shows its `text` field.

use serde_json::{Value, json};
use swarm_model::ClusterId;

use super::alert::{Alert, severity, title};

pub fn format_json(cluster: ClusterId, alerts: &[Alert]) -> String {
    let (mut firing, mut resolved) = (Vec::<Value>::new(), Vec::<Value>::new());
    for alert in alerts {
        match alert {
            Alert::Firing(problem) => firing.push(json!({
                "id": problem.id,
                "title": title(problem),
                "severity": severity(problem.is_warning),
                "kind": problem.subject.kind.name(),
                "name": problem.subject.name,
                "cause": problem.cause,
            })),
            Alert::Resolved { id, sent } => resolved.push(json!({ "id": id, "title": sent.title })),
            Alert::Repeated { .. } | Alert::Recovered | Alert::Test => {}
        }
    }
    let text = alerts.iter().map(|alert| escape(&super::alert::line(alert))).collect::<Vec<_>>().join("\n");
    json!({ "text": text, "cluster": cluster.to_string(), "firing": firing, "resolved": resolved })
        .to_string()
}

/// Escapes a line, as container output in it must not add Slack links and mentions.
fn escape(line: &str) -> String {
    line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use swarm_manager_core::api::Problem;

    use super::*;
    use crate::alerts::tests::{announced_problem, problem};

    #[test]
    fn the_body_has_the_released_fields_and_one_escaped_line_per_change() {
        let problem = Problem { cause: "<!channel>\n&".to_owned(), ..problem("a") };
        let (cluster, sent) = (ClusterId::from_u128(1), announced_problem(false));
        let expected = json!({
            "text": "[critical] service web: 0 of 1 running (&lt;!channel&gt; &amp;)\n[resolved] node n1: down",
            "cluster": cluster.to_string(),
            "firing": [{
                "id": "a",
                "title": "service web: 0 of 1 running",
                "severity": "critical",
                "kind": "service",
                "name": "web",
                "cause": "<!channel>\n&",
            }],
            "resolved": [{ "id": "b", "title": "node n1: down" }],
        });
        let alerts = [Alert::firing(&problem), Alert::resolved("b", &sent)];
        assert_eq!(format_json(cluster, &alerts), expected.to_string());
    }
}
