//! First do no harm: no task is given up for lost whose host was never off nor cut off, whatever befell managers, agents and
//! other hosts; but for guests, who go with their carriers. Faults last for less time than an agent may be silent on a host that answers.

use swarm_model::{Task, TaskState};

use super::Step;

pub fn check(step: &Step<'_>) -> Vec<String> {
    let was_there = |task: &Task| step.before.tasks.get(&task.id).is_some_and(|it| it.outcome.is_none());
    let ended = step.after.tasks.values().filter(|task| was_there(task));
    ended
        .filter_map(|task| {
            let outcome = task.outcome.as_ref()?;
            // A node that was removed takes its tasks with it.
            let node = task.node.filter(|node| step.after.nodes.contains_key(node))?;
            let (host, machine) = step.host(node)?;
            (outcome.state == TaskState::Orphaned && !machine.was_in_trouble && !step.after.is_cut_off(task))
                .then(|| {
                    format!(
                        "task {} is given up ({}), but nothing ever happened to host {host}",
                        task.id, outcome.reason
                    )
                })
        })
        .collect()
}
