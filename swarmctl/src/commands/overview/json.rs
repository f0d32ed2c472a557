//! The JSON output of `status` and `explain`. The format is a stable interface, so every field is spelled out.

use serde_json::{Value, json};
use swarm_docker::inspect;
use swarm_proto::v1;

use crate::commands::events;
use crate::display::output::rfc3339;

pub fn overview_json(overview: &v1::ClusterOverview, unscheduled_volumes: &[String]) -> Value {
    json!({
        "At": rfc3339(overview.at),
        "AllIsWell": overview.problems.is_empty(),
        "Verdict": overview.verdict,
        "Detail": overview.detail,
        "Problems": overview.problems.iter().map(problem_json).collect::<Vec<_>>(),
        "Notices": overview.notices.iter().map(problem_json).collect::<Vec<_>>(),
        "UnderWay": overview.under_way.iter().map(operation_json).collect::<Vec<_>>(),
        "Services": overview.services.iter().map(service_summary).collect::<Vec<_>>(),
        "Nodes": overview.nodes.iter().map(node_summary).collect::<Vec<_>>(),
        "VolumesWithoutBackupSchedule": unscheduled_volumes,
    })
}

pub fn explanation_json(explanation: &v1::Explanation, profile: v1::PrivilegeProfile) -> Value {
    let exclusion = |it: &v1::explanation::Exclusion| json!({ "Nodes": it.nodes, "Rule": it.rule, "Closest": it.closest });
    json!({
        "Subject": explanation.subject.as_ref().map(subject_json),
        "Verdict": explanation.verdict,
        "Problems": explanation.problems.iter().map(problem_json).collect::<Vec<_>>(),
        "Facts": facts_json(&explanation.facts),
        "Exclusions": explanation.exclusions.iter().map(exclusion).collect::<Vec<_>>(),
        "Tasks": explanation.tasks.iter().map(|it| inspect::task(it, profile)).collect::<Vec<_>>(),
        "History": explanation.history.iter().map(events::event_json).collect::<Vec<_>>(),
        "LastWords": explanation.last_words,
    })
}

fn subject_json(subject: &v1::Subject) -> Value {
    json!({ "Kind": events::kind_name(subject.kind()), "ID": subject.id, "Name": subject.name })
}

fn remedy_json(remedy: &v1::Remedy) -> Value {
    json!({ "Command": remedy.command, "Host": remedy.host, "Caution": remedy.caution })
}

fn problem_json(problem: &v1::Problem) -> Value {
    json!({
        "ID": problem.id,
        "Subject": problem.subject.as_ref().map(subject_json),
        "Others": problem.others.iter().map(subject_json).collect::<Vec<_>>(),
        "Warning": problem.is_warning,
        "State": problem.state,
        "Since": rfc3339(problem.since),
        "Cause": problem.cause,
        "Change": problem.change,
        "Remedies": problem.remedies.iter().map(remedy_json).collect::<Vec<_>>(),
    })
}

fn operation_json(progress: &v1::UnderWay) -> Value {
    json!({
        "Subject": progress.subject.as_ref().map(subject_json),
        "What": progress.what,
        "Since": rfc3339(progress.since),
        "Progress": progress.progress,
        "ExpectedEnd": rfc3339(progress.expected_end),
        "Undo": progress.undo.as_ref().map(remedy_json),
    })
}

fn service_summary(service: &v1::ServiceSummary) -> Value {
    json!({
        "ID": service.id,
        "Name": service.name,
        "Stack": service.stack,
        "Version": service.version,
        "Running": service.running,
        "Desired": service.desired,
        "Asleep": service.asleep,
        "Lifecycle": format!("{:?}", service.current_lifecycle()),
        "AnswersOn": service.answers_on,
        "HasProblem": service.has_problem,
    })
}

fn node_summary(node: &v1::NodeSummary) -> Value {
    json!({
        "ID": node.id,
        "Hostname": node.hostname,
        "State": state_name(node.state()),
        "Message": node.message,
        "Tasks": node.tasks,
        "HasProblem": node.has_problem,
    })
}

fn state_name(state: v1::NodeState) -> String {
    state.as_str_name().trim_start_matches("NODE_STATE_").to_lowercase()
}

/// Converts name-value facts to a JSON object. Values with the same name are joined with newlines.
fn facts_json(facts: &[v1::explanation::Fact]) -> serde_json::Map<String, Value> {
    let mut object = serde_json::Map::new();
    for fact in facts {
        match object.get_mut(&fact.name) {
            Some(Value::String(lines)) => lines.extend(["\n", &fact.value]),
            _ => drop(object.insert(fact.name.clone(), fact.value.clone().into())),
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_with_the_same_name_are_all_kept() {
        let fact = |value: &str| v1::explanation::Fact {
            name: "a".to_owned(),
            value: value.to_owned(),
            ..Default::default()
        };
        assert_eq!(Value::from(facts_json(&[fact("1"), fact("2")])), json!({ "a": "1\n2" }));
    }
}
