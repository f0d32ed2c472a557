//! Compares the webhook's body with the snapshot in `tests/interface`.

use swarm_interface::{Error, Facts, json};
use swarm_manager_core::api::Problem;
use swarm_model::{ClusterId, ObjectKind};

use super::alert::Alert;
use super::json::format_json;
use super::tests::{announced_problem, problem};

const KINDS: [ObjectKind; 5] =
    [ObjectKind::Cluster, ObjectKind::Node, ObjectKind::Service, ObjectKind::Stack, ObjectKind::Volume];

#[test]
fn webhook_body_is_compatible_with_releases() -> Result<(), Error> {
    let mut problems = vec![Problem { is_warning: true, ..problem("warning") }];
    problems.extend(KINDS.map(|kind| {
        let mut problem = problem("critical");
        problem.subject.kind = kind;
        problem
    }));
    let sent = announced_problem(false);
    let messages = [
        ("firing", problems.iter().map(Alert::firing).collect()),
        ("resolved", vec![Alert::resolved("id", &sent)]),
        ("no change", vec![Alert::Recovered]),
    ];
    let mut facts = Facts::new();
    for (name, changes) in &messages {
        let body = format_json(ClusterId::from_u128(1), changes);
        facts.extend(json::facts(name, &body, &[".severity", ".kind"]));
    }
    swarm_interface::check("alert-webhook", &facts)
}
